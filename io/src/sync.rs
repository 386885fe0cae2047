//! The pool's synchronization primitives. The engine's `tests/interleavings` substitutes other primitives to control
//! scheduling.

pub(crate) use parking_lot::Mutex;
