//! The reads that lookups have in progress in their storage, for the stores that report them.
//!
//! They tell a lookup that waits for a hung disk from a lookup that is merely long. `net::health` samples them, so a read
//! takes no lock and reads no clock.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};

/// More than the threads that usually run lookups. A busy thread hides the hung read of a thread that shares its counter.
const COUNTERS: usize = 128;
/// A counter has the finished reads in units of this, and the reads in progress in its lower bits.
const FINISHED: u64 = 1 << 16;

/// The storage reads of one host's lookups.
#[derive(Debug)]
pub struct StorageReads([Counter; COUNTERS]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Counter(AtomicU64);

struct InProgress<'a>(&'a Counter);

impl StorageReads {
    /// Runs `read`, which should need only a few disk accesses.
    #[inline]
    pub fn track<T>(&self, read: impl FnOnce() -> T) -> T {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local! {
            static INDEX: usize = THREADS.fetch_add(1, Relaxed) % COUNTERS;
        }
        let counter = &self.0[INDEX.with(|index| *index)];
        counter.0.fetch_add(1, Relaxed);
        let _in_progress = InProgress(counter);
        read()
    }

    /// For each counter with a read in progress, a number that changes whenever a read finishes.
    pub(crate) fn progress(&self) -> Vec<Option<u64>> {
        let values = self.0.iter().map(|counter| counter.0.load(Relaxed));
        values.map(|value| (value % FINISHED > 0).then_some(value / FINISHED)).collect()
    }
}

impl Default for StorageReads {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Counter::default()))
    }
}

impl Drop for InProgress<'_> {
    #[inline]
    fn drop(&mut self) {
        self.0.0.fetch_add(FINISHED - 1, Relaxed);
    }
}
