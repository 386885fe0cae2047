//! Adapts the size of a replica's apply batches to their duration.
//!
//! A time slice cannot interrupt the batch of a state machine that first collects all its commands and then executes
//! them. So batches start at one entry, and grow only while they are fast. Smaller batches do not reduce a fixed cost
//! per batch, such as an fsync, so the time allowed for a batch grows with that cost.

use std::sync::atomic::{AtomicU16, Ordering::Relaxed};

/// The time allowed for a batch, in addition to twice its fixed cost.
const TARGET_NANOS: u64 = 8_000_000;
/// After a batch, the limit on entries rises to at most this many times the number of entries in that batch.
const GROWTH_MAX: u64 = 16;
/// The unit of the fixed cost, about 0.13 ms.
const UNIT_NANOS: u64 = 1 << 17;

/// The limit on a replica's apply batches. It is written only under the state machine's lock, and is small enough to
/// fit in the padding of the state machine's handle.
#[derive(Debug)]
pub(crate) struct BatchSize {
    entries_max: AtomicU16,
    /// The duration of the fastest batch since, and including, the last batch with a single entry.
    fixed_units: AtomicU16,
}

impl BatchSize {
    pub(crate) fn new() -> Self {
        Self { entries_max: AtomicU16::new(1), fixed_units: AtomicU16::new(0) }
    }

    pub(crate) fn entries_max(&self) -> u32 {
        self.entries_max.load(Relaxed).into()
    }

    /// The estimated duration of the smallest batch.
    pub(crate) fn fixed_nanos(&self) -> u64 {
        u64::from(self.fixed_units.load(Relaxed)) * UNIT_NANOS
    }

    /// Records a batch of `entries` that took `nanos`.
    pub(crate) fn record(&self, entries: u32, nanos: u64) {
        // A fast batch far below the limit changes nothing.
        if nanos < UNIT_NANOS && self.fixed_nanos() == 0 && u64::from(entries) * GROWTH_MAX <= self.entries_max().into()
        {
            return;
        }
        let fixed = if entries == 1 { nanos } else { nanos.min(self.fixed_nanos()) };
        let (entries, target) = (u64::from(entries), TARGET_NANOS + 2 * fixed);
        let fitting = if nanos <= target / GROWTH_MAX { entries * GROWTH_MAX } else { entries * target / nanos };
        let floor = if nanos <= target { self.entries_max().into() } else { 1 };
        self.entries_max.store(fitting.max(floor).try_into().unwrap_or(u16::MAX), Relaxed);
        self.fixed_units.store((fixed / UNIT_NANOS).try_into().unwrap_or(u16::MAX), Relaxed);
    }
}
