//! The simulated state machines: an append-only list, and a shard that can split. Each exists as an exclusive, a
//! concurrent and an on-disk state machine.

pub mod concurrent;
pub mod in_memory;
pub mod on_disk;
pub(crate) mod shard;
pub mod watched;
