//! The synchronization primitives that `tests/interleavings` replaces with model-checked primitives.

pub(crate) use parking_lot::{Condvar, Mutex};
