//! What restores and recoveries need in order to begin a new epoch of a group.
//!
//! - `census` asks which epochs the hosts and the catalog have used.
//! - `orders` ends the earlier ones on a host.
//! - `ancestors` keeps the IDs of a restored group's ancestors in use, in a `list`.

pub(crate) mod ancestors;
pub(crate) mod census;
mod list;
pub(crate) mod orders;

pub use list::List;

use std::time::Duration;

/// The longest wait for one answer of the catalog or of a host.
pub(crate) const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
