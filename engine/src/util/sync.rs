//! Synchronization primitives, in one place so that `tests/interleavings` can substitute instrumented ones.

pub(crate) use parking_lot::{Mutex, MutexGuard};
pub(crate) use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
pub(crate) use std::thread::{Thread, current, park_timeout};
