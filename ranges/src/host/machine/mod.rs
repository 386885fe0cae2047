//! The on-disk state machine that runs the application's machine for one range.

mod command;
mod log_size;
mod query;
mod replica;
mod request;
mod snapshot;
mod space;

pub(crate) use replica::Replica;
pub(crate) use space::{Limits, Local, Space};
