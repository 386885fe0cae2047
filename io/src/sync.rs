//! The pool's synchronization primitives. The engine's `tests/interleavings` substitutes its own to control scheduling.

pub(crate) use parking_lot::Mutex;
