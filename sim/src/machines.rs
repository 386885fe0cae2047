//! The simulated state machine, an append-only list, in each of the three kinds.

pub mod concurrent;
pub mod in_memory;
pub mod on_disk;
