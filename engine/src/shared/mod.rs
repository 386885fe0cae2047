//! State shared between threads: the host, the handles of its groups, and the mailboxes of its workers.
//!
//! The three refer to each other and form one layer. None of them holds Raft state, which belongs to a single step
//! worker.

pub mod group;
pub mod host;
pub mod mailbox;
