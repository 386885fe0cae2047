//! What only a host has: the replicas and their store, and the drivers that create, split and merge ranges.
//!
//! This layer is behind the feature `host`. The layer uses `client` for its own requests to ranges.

mod changes;
mod creation;
mod driver;
mod load;
pub(crate) mod local;
mod lookup;
pub(crate) mod machine;
pub(crate) mod merge;
mod open;
pub(crate) mod range_store;
mod reclaim;
mod rest;
mod split;
pub(crate) mod store;
mod stored;
