//! Offline restores into a running cluster. They keep working, and gain nothing.
//!
//! - `admission` checks the groups that were restored offline, and [`unchecked`] lists them.
//! - `kept` checks what a partial rollback has left as it was.

mod admission;
mod kept;
pub mod unchecked;

pub(crate) use admission::Refusals;
pub use admission::{Introduction, start};
