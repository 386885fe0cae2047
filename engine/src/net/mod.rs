//! Traffic between hosts: batching of outgoing messages, host heartbeats and failure detection.

mod commit_queue;
pub(crate) mod failure_detector;
pub(crate) mod health;
mod host_numbers;
pub(crate) mod leadership;
pub(crate) mod origin;
pub(crate) mod outbound;
pub mod outbox;
pub(crate) mod read_checks;
pub(crate) mod timeline;
pub(crate) mod upgrade;
