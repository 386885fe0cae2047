//! The mailboxes of the step and apply workers, and the messages that they carry.

pub mod apply;
pub(crate) mod apply_queue;
pub mod step;
