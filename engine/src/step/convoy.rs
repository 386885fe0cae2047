//! Batches a busy worker's client requests: after it has proposed to many groups at once, it takes no more requests
//! until those proposals are written and committed. Meanwhile each group's client queue grows, and the worker then
//! proposes the whole queue as one batch.
//!
//! The wait is bounded by a multiple of the time that the proposals took to process. So it persists only while that
//! work takes a large share of the worker's time, and a slow link or group cannot prolong it.

use crate::util::SlotRef;
use longboat_raft::{Index, Time};

/// Proposals to fewer groups in one round cause no wait.
const GROUPS_MIN: usize = 128;
/// The longest wait, both as a multiple of the proposing round's duration and as an absolute time.
const WAIT_ROUNDS_MAX: u64 = 16;
const WAIT_NANOS_MAX: u64 = 30_000_000;

/// The proposals of one round.
#[derive(Debug, Default)]
pub(super) struct Convoy {
    groups: usize,
    /// The replica and index of the last proposal. Messages and writes keep their order, so waiting for the last
    /// proposal amounts to waiting for all of them.
    last: Option<(SlotRef, Index)>,
    until: Option<Time>,
}

impl Convoy {
    /// Adds a group whose log now ends at `index`.
    pub(super) fn add(&mut self, at: SlotRef, index: Index) {
        self.groups += 1;
        self.last = Some((at, index));
    }

    /// Begins the wait if the round, which began at `began`, had enough groups.
    pub(super) fn end_round(&mut self, began: Time, now: impl FnOnce() -> Time) {
        if std::mem::take(&mut self.groups) >= GROUPS_MIN {
            self.until = Some(began.plus_nanos(WAIT_NANOS_MAX.min(WAIT_ROUNDS_MAX * now().nanos_since(began))));
        }
    }

    /// Whether new requests must wait. `is_pending` says whether an entry, or the worker's write, is still in flight.
    pub(super) fn holds(&mut self, now: Time, is_pending: impl FnOnce(SlotRef, Index) -> bool) -> bool {
        self.until =
            self.until.filter(|until| now < *until && self.last.is_some_and(|(at, index)| is_pending(at, index)));
        self.until.is_some()
    }

    /// When the wait ends at the latest, if there is one.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_round(groups: usize, nanos: u64) -> Convoy {
        let mut convoy = Convoy::default();
        (0..groups).for_each(|_| convoy.add(SlotRef { slot: 0, generation: 0 }, Index(1)));
        convoy.end_round(Time::ZERO, || Time(nanos));
        convoy
    }

    #[test]
    fn only_a_large_round_holds_requests_and_only_until_it_commits() {
        assert!(!after_round(GROUPS_MIN - 1, 1_000).holds(Time(1_000), |_, _| true));
        let mut convoy = after_round(GROUPS_MIN, 1_000);
        assert!(convoy.holds(Time(1_000), |_, _| true));
        assert!(!convoy.holds(Time(1_001), |_, _| false));
        assert_eq!(convoy.deadline(), None);
    }

    #[test]
    fn an_entry_that_never_commits_holds_requests_for_a_bounded_time() {
        for (round, bound) in [(1_000, WAIT_ROUNDS_MAX * 1_000), (WAIT_NANOS_MAX / 2, WAIT_NANOS_MAX)] {
            let mut convoy = after_round(GROUPS_MIN, round);
            assert_eq!([bound - 1, bound].map(|now| convoy.holds(Time(now), |_, _| true)), [true, false]);
        }
    }
}
