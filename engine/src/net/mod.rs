//! Traffic between hosts: batching of outgoing messages, host heartbeats and failure detection.

pub mod failure_detector;
pub mod outbox;
