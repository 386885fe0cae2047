//! The simulated state machines, each in the three kinds: an append-only list, and a shard that can split.

pub mod concurrent;
pub mod in_memory;
pub mod on_disk;
pub(crate) mod shard;
pub mod watched;
