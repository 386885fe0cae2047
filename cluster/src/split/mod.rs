//! Requests a split. The files follow its steps:
//!
//! 1. `forward` finds a replica of the parent, if this host has none.
//! 2. `propose` asks the other hosts about the child's ID and factory, and proposes the split.
//! 3. `service` answers on those hosts, and reserves the ID.
//!
//! In a cluster with a catalog, `recorded` commits an intent before these steps and the outcome after them.
//!
//! From there the engine takes over: `replica::split` has the rules for the log, and `host::split` creates the child.

mod forward;
mod propose;
mod protocol;
mod recorded;
mod service;

pub use forward::split_group;
pub use propose::split;
pub use recorded::{split_range, split_recorded};
pub(crate) use service::{is_child_removed, serve};
