//! Returns memory to the operating system after many groups have quiesced or been removed.
//!
//! Thousands of groups that start, elect and write at once briefly use tens of megabytes. Worker buffers and per-thread
//! heaps would retain that while the groups stay quiesced, possibly for days. So the workers first shrink their
//! buffers, and the allocator is trimmed a little later.
//!
//! Under a memory limit, the allocator is also trimmed whenever the process has grown near that limit. Each thread's
//! heap stays at its peak size, so together the heaps can be several times as large as the memory in use.
//!
//! Invariant: apart from that limit, a trim runs once per trigger. One trigger is that many replicas have quiesced and
//! most of the host's replicas are quiesced. The other trigger is that many replicas have been removed. The slow part
//! runs on the pool.

use longboat_io::{Job, JobState, Spawner, heap};
use longboat_raft::Time;
use std::sync::atomic::{AtomicU64, Ordering};

/// The check interval. Quiescing takes seconds.
const LOOK_NANOS: u64 = 1_000_000_000;
/// The fewest newly quiesced or removed replicas that make a trim worthwhile.
const QUIESCED_MIN: u64 = 1_000;

/// Asks every worker of a host to free its unused buffers in its next round.
#[derive(Debug, Default)]
pub struct ShrinkSignal(AtomicU64);

impl ShrinkSignal {
    /// Whether the signal was raised since the last call with this `heard`.
    pub(crate) fn is_new(&self, heard: &mut u64) -> bool {
        let calls = self.0.load(Ordering::Relaxed);
        std::mem::replace(heard, calls) != calls
    }
}

/// Decides when to trim.
#[derive(Debug, Default)]
pub(crate) struct HeapTrim {
    next_look: Time,
    /// Whether the last check asked the workers to shrink their buffers, so that this check must trim the allocator.
    called: bool,
    /// The number of quiesced replicas at the last check.
    seen: u64,
    /// How many of the quiesced replicas were already quiesced at the last trim.
    done_for: u64,
    /// Like `seen` and `done_for`, but for removals.
    removals_seen: u64,
    removals_done: u64,
    /// The least resident memory since the last trim for the memory limit.
    resident_floor: u64,
}

impl HeapTrim {
    /// Checks the number of quiesced replicas, if a check is due.
    pub(crate) fn look(
        &mut self,
        now: Time,
        counts: impl FnOnce() -> (u64, u64, u64),
        call: &ShrinkSignal,
        spawner: &dyn Spawner,
    ) {
        if now < self.next_look {
            return;
        }
        self.next_look = now.plus_nanos(LOOK_NANOS);
        let has_grown = heap::usage().is_some_and(|(resident, limit)| self.has_grown(resident, limit));
        if std::mem::take(&mut self.called) || has_grown {
            // The workers have shrunk by now: they run a round per host heartbeat, which is more often than this check.
            spawner.spawn(Box::new(HeapTrimJob));
        }
        let (silent, all, removals) = counts();
        if self.is_due(silent, all) | self.is_due_after(removals) {
            tracing::debug!(silent, all, "returning unused memory to the operating system");
            call.0.fetch_add(1, Ordering::Relaxed);
            self.called = true;
        }
    }

    /// Whether the process uses over half of its memory limit, and has grown by a sixteenth of the limit since the last
    /// trim.
    fn has_grown(&mut self, resident: u64, limit: u64) -> bool {
        let has_grown = resident > (limit / 2).max(self.resident_floor + limit / 16);
        self.resident_floor = if has_grown { resident } else { resident.min(self.resident_floor) };
        has_grown
    }

    fn is_due_after(&mut self, removals: u64) -> bool {
        let settled = std::mem::replace(&mut self.removals_seen, removals) == removals;
        let due = settled && removals - self.removals_done >= QUIESCED_MIN;
        if due {
            self.removals_done = removals;
        }
        due
    }

    fn is_due(&mut self, silent: u64, all: u64) -> bool {
        let settled = std::mem::replace(&mut self.seen, silent) == silent;
        // Replicas that woke may quiesce again.
        self.done_for = self.done_for.min(silent);
        let due = settled && silent - self.done_for >= QUIESCED_MIN && 2 * silent >= all;
        if due {
            self.done_for = silent;
        }
        due
    }
}

struct HeapTrimJob;

impl Job for HeapTrimJob {
    fn step(&mut self, _budget: usize) -> JobState {
        heap::trim();
        JobState::Done
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn heap_is_trimmed_once_after_many_replicas_quiesce() {
        let mut give_back = HeapTrim::default();
        let due: Vec<bool> = [(400, 3_000), (2_900, 3_000), (3_000, 3_000), (3_000, 3_000), (3_000, 3_000)]
            .map(|(silent, all)| give_back.is_due(silent, all))
            .into();
        assert_eq!(due, [false, false, false, true, false], "due once, when the count stops growing");
        assert!(!give_back.is_due(2_500, 3_000) && !give_back.is_due(3_000, 3_000) && !give_back.is_due(3_000, 3_000));
        assert!(!give_back.is_due(100, 3_000) && !give_back.is_due(3_000, 3_000), "they woke");
        assert!(give_back.is_due(3_000, 3_000), "due again after they quiesce again");
    }

    #[test]
    fn near_its_limit_the_heap_is_trimmed_only_after_it_has_grown() {
        let mut trim = HeapTrim::default();
        let due = [700, 900, 600, 750, 850, 850, 940, 960].map(|resident| trim.has_grown(resident, 1600));
        assert_eq!(due, [false, true, false, false, true, false, false, true]);
    }

    #[test]
    fn a_busy_host_keeps_its_memory() {
        let mut give_back = HeapTrim::default();
        assert!((0..5).all(|_| !give_back.is_due(4_000, 10_000)), "most replicas are still active");
        assert!((0..5).all(|_| !give_back.is_due(900, 900)), "too few replicas");
    }
}
