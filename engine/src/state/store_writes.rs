//! Tracks the writes of a store that the host's state machines share. Only stores that report their writes are tracked.
//!
//! A shared store may buffer the commands' writes, so state machine calls keep returning even while the store is
//! stalled. `net::health` therefore samples the store's own writes.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The amount that a finished, unthrottled write adds to the counter. The bits below this value count the writes in
/// progress.
const FINISHED: u64 = 1 << 16;

/// The writes of one host's store.
#[derive(Debug, Default)]
pub struct StoreWrites(AtomicU64);

impl StoreWrites {
    /// Runs `write`. A throttled write does not count as progress, so a store that is always busy with throttled writes
    /// counts as stalled too.
    pub fn track<T>(&self, is_throttled: bool, write: impl FnOnce() -> T) -> T {
        self.0.fetch_add(1, Relaxed);
        let result = write();
        self.0.fetch_add(if is_throttled { u64::MAX } else { FINISHED - 1 }, Relaxed);
        result
    }

    /// While a write is in progress, a number that changes with the store's progress.
    pub(crate) fn progress(&self) -> Option<u64> {
        Some(self.0.load(Relaxed)).filter(|writes| writes % FINISHED > 0).map(|writes| writes / FINISHED)
    }
}
