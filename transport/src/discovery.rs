//! Finds the addresses of hosts: DNS names, their resolution, and the table that hosts gossip.
//! See `docs/reference/discovery.md`.
//!
//! This module opens no sockets. [`crate::tcp::gossip`] exchanges the table.

mod address;
pub(crate) mod codec;
mod directory;
#[cfg(any(test, feature = "fuzz"))]
pub mod fuzzing;
mod labels;
pub(crate) mod names;
pub(crate) mod table;

pub use address::{Address, AddressError};
pub use codec::ENCODED_BYTES_MAX;
pub use directory::{AddressSource, Directory};
pub use labels::{LabelError, Labels};
pub use names::{Resolver, SystemResolver};
pub use table::{Record, Table};
