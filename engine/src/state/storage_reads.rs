//! Tracks the storage reads that lookups have in progress. Only stores that report their reads are tracked.
//!
//! The reports distinguish a lookup that waits for a stalled disk from a lookup that is merely long. `net::health`
//! samples the reads, so a read takes no lock and reads no clock. A single read can step over millions of deleted rows,
//! so its thread's CPU time counts as progress too.

use longboat_io::platform::{cpu_nanos, thread_cpu_clock};
use longboat_raft::GroupId;
use parking_lot::Mutex;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU64};

/// The number of counters, which is more than the number of threads that usually run lookups at a time. If two threads
/// share a counter, one thread's progress hides the other thread's hung read.
const COUNTERS: usize = 128;
/// The amount that a finished read adds to a counter. The bits below this value count the reads in progress.
const FINISHED: u64 = 1 << 16;
/// The CPU time that counts as progress. A thread that only wakes to retry uses less.
const PROGRESS_CPU_NANOS: u64 = 2_000_000;

/// The storage reads of one host's lookups.
#[derive(Debug)]
pub struct StorageReads([Counter; COUNTERS]);

#[derive(Debug, Default)]
#[repr(align(64))]
struct Counter {
    reads: AtomicU64,
    /// The group of the latest read, and the CPU clock of its thread or 0.
    group: AtomicU64,
    cpu_clock: AtomicI32,
    is_stuck: AtomicBool,
}

struct InProgress<'a>(&'a Counter);

/// The index of a thread's counter, which it gives back when it ends. Each long lookup starts a new thread.
struct Slot(usize);

/// The number of live threads that use each index.
static USERS: Mutex<[u32; COUNTERS]> = Mutex::new([0; COUNTERS]);

impl StorageReads {
    /// Runs `read` for a lookup of `group`.
    #[inline]
    pub fn track<T>(&self, group: GroupId, read: impl FnOnce() -> T) -> T {
        thread_local! {
            static SLOT: Slot = Slot::take();
            static CPU_CLOCK: i32 = thread_cpu_clock().unwrap_or(0);
        }
        let counter = &self.0[SLOT.with(|slot| slot.0)];
        counter.group.store(group.0, Relaxed);
        counter.cpu_clock.store(CPU_CLOCK.with(|clock| *clock), Relaxed);
        counter.reads.fetch_add(1, Relaxed);
        let _in_progress = InProgress(counter);
        read()
    }

    /// For each counter with a read in progress, a number that changes whenever that thread advances.
    pub(crate) fn progress(&self) -> Vec<Option<u64>> {
        self.0.iter().map(Counter::progress).collect()
    }

    /// Records for each counter whether its progress has stopped.
    pub(crate) fn set_stuck(&self, stuck: impl Iterator<Item = bool>) {
        self.0.iter().zip(stuck).for_each(|(counter, is_stuck)| counter.is_stuck.store(is_stuck, Relaxed));
    }

    pub(crate) fn is_stuck(&self, group: GroupId) -> bool {
        self.0.iter().any(|counter| counter.is_stuck.load(Relaxed) && counter.group.load(Relaxed) == group.0)
    }
}

impl Counter {
    fn progress(&self) -> Option<u64> {
        let reads = Some(self.reads.load(Relaxed)).filter(|reads| reads % FINISHED > 0)?;
        let clock = Some(self.cpu_clock.load(Relaxed)).filter(|clock| *clock != 0);
        Some(reads / FINISHED + clock.and_then(cpu_nanos).unwrap_or(0) / PROGRESS_CPU_NANOS)
    }
}

impl Slot {
    fn take() -> Self {
        let mut users = USERS.lock();
        let index = (0..COUNTERS).min_by_key(|index| users[*index]).expect("there are counters");
        users[index] += 1;
        Self(index)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        USERS.lock()[self.0] -= 1;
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
        self.0.reads.fetch_add(FINISHED - 1, Relaxed);
        self.0.is_stuck.store(false, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_read_that_uses_the_cpu_makes_progress() {
        let Some(clock) = thread_cpu_clock() else { return };
        let reads = StorageReads::default();
        reads.track(GroupId(1), || {
            let before = reads.progress();
            let until = cpu_nanos(clock).map(|nanos| nanos + PROGRESS_CPU_NANOS);
            while cpu_nanos(clock) < until {}
            assert_ne!(reads.progress(), before);
        });
    }

    #[test]
    fn threads_that_come_and_go_do_not_hide_a_stuck_read() {
        let reads = StorageReads::default();
        reads.track(GroupId(1), || {
            for _ in 0..2 * COUNTERS {
                let read = || reads.track(GroupId(2), || {});
                std::thread::scope(|scope| scope.spawn(read).join().expect("it does not panic"));
            }
            reads.set_stuck(reads.progress().iter().map(Option::is_some));
            assert!(reads.is_stuck(GroupId(1)));
        });
    }

    #[test]
    fn a_stuck_read_concerns_only_its_group_until_it_returns() {
        let reads = StorageReads::default();
        reads.track(GroupId(1), || {
            reads.set_stuck(reads.progress().iter().map(Option::is_some));
            assert!(reads.is_stuck(GroupId(1)) && !reads.is_stuck(GroupId(2)));
        });
        assert!(!reads.is_stuck(GroupId(1)));
    }
}
