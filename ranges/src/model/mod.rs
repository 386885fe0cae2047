//! What clients and hosts share: spans, errors, the messages and descriptors of ranges, and the application's machine
//! with the rows that it sees.
//!
//! This layer makes no calls, and knows neither `client` nor `host`.

pub(crate) mod codec;
pub(crate) mod context;
pub(crate) mod descriptor;
pub(crate) mod error;
pub(crate) mod kv;
pub(crate) mod machine;
pub(crate) mod message;
pub(crate) mod names;
pub(crate) mod notes;
pub(crate) mod page;
pub(crate) mod rows;
pub(crate) mod snapshot;
pub(crate) mod span;
pub(crate) mod step;
pub(crate) mod store;
mod writes;
