//! The writes of a store that the host's state machines share, for the stores that report them.
//!
//! A shared store may buffer commands, so no single state machine shows that the store has stalled. `net::health`
//! samples the writes.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The counter counts the writes that finished at full speed in multiples of this value, and counts the writes in
/// progress in its lower bits.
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
