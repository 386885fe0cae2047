//! Offline restores into a running cluster, and the reports of older releases. They keep working, and gain nothing.
//!
//! - `admission` checks the groups that were restored offline, and [`unchecked`] lists them.
//! - `kept` checks what a partial rollback has left as it was.
//! - `released` translates the survey's reports to and from releases 0.1.1 and 0.1.2.

mod admission;
mod kept;
pub(crate) mod released;
pub mod unchecked;

pub(crate) use admission::Refusals;
pub use admission::{Introduction, start};
