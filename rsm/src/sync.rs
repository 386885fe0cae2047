//! The synchronization primitives that `tests/interleavings` replaces with model-checked ones.

pub(crate) use parking_lot::{Condvar, Mutex};
