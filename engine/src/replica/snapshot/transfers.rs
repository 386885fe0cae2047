//! Tracks a leader's outgoing snapshot transfers and the log that it retains for them.
//!
//! Invariant: the entries after a snapshot are retained until its receiver has caught up; otherwise it would need
//! another snapshot. If they grow too large, the transfer is aborted and a newer snapshot is sent. A transfer that
//! outpaces the log is never aborted, since a transfer of a newer snapshot would take as long.
//!
//! The receiver catches up in rounds, and each round covers the entries that existed when it began. The limit on
//! retained log bytes applies to each round separately.

use longboat_raft::lazy_box::{Emptied, LazyBox};
use longboat_raft::{Index, ReplicaId};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The log bytes retained for a transfer. If the receiver has already received more snapshot bytes than this, that
/// amount is the limit instead.
pub(crate) const KEPT_BYTES_MAX: u64 = 256 << 20;
/// A receiver has caught up once at most this much was appended during its last round.
const ROUND_BYTES_MAX: u64 = 16 << 10;

#[derive(Debug)]
struct RetainedLog {
    to: ReplicaId,
    index: Index,
    /// The total bytes appended when the transfer began, and then when the current round began.
    log_bytes: u64,
    /// The bytes of the snapshot that the receiver has acknowledged.
    received: Arc<AtomicU64>,
    /// Once the snapshot has arrived, the last index of the current round.
    arrived: Option<Index>,
}

impl RetainedLog {
    /// Whether the receiver has finished its round.
    fn is_over(&self, matched: Index) -> bool {
        self.arrived.is_some_and(|last| matched >= last.max(self.index.next()))
    }
}

#[derive(Debug, Default)]
pub(crate) struct OutgoingSnapshots {
    /// The bytes appended to the log since the replica started.
    log_bytes: u64,
    transfers: LazyBox<Transfers>,
}

/// Kept separate because most groups have no transfers.
#[derive(Debug, Default)]
struct Transfers {
    list: Vec<RetainedLog>,
    /// The newest transfer to each follower, until it has ended.
    under_way: Vec<(ReplicaId, u64)>,
    /// Followers that wait for a send permit.
    waiting: Vec<ReplicaId>,
    /// The group is queued for a permit.
    queued: bool,
    has_turn: bool,
}

impl Emptied for Transfers {
    const EMPTY: &'static Self =
        &Self { list: Vec::new(), under_way: Vec::new(), waiting: Vec::new(), queued: false, has_turn: false };

    fn is_emptied(&self) -> bool {
        let unlisted = self.list.is_empty() && self.under_way.is_empty() && self.waiting.is_empty();
        unlisted && !self.queued && !self.has_turn
    }
}

impl OutgoingSnapshots {
    /// Records that a follower waits for a permit. Returns whether the group must be queued for one.
    pub(crate) fn wait(&mut self, to: ReplicaId) -> bool {
        let transfers = &mut *self.transfers;
        if !transfers.waiting.contains(&to) {
            transfers.waiting.push(to);
        }
        !std::mem::replace(&mut transfers.queued, true)
    }

    /// Records that the group has reached the front of the permit queue.
    pub(crate) fn has_turn(&mut self) {
        let transfers = &mut *self.transfers;
        (transfers.queued, transfers.has_turn) = (false, true);
    }

    /// Whether no transfer is running or waiting.
    pub(crate) fn is_unused(&self) -> bool {
        self.transfers.get().is_none()
    }

    /// Removes and returns the followers that wait for a send permit, if the group has reached the front of the permit
    /// queue.
    pub(crate) fn take_turn(&mut self) -> Option<Vec<ReplicaId>> {
        let transfers = self.transfers.get_mut()?;
        let waited = std::mem::take(&mut transfers.has_turn).then(|| std::mem::take(&mut transfers.waiting));
        self.transfers.shrink();
        waited
    }

    pub(crate) fn logged(&mut self, bytes: u64) {
        self.log_bytes += bytes;
    }

    /// The bytes appended to the log since the replica started.
    pub(crate) fn log_bytes(&self) -> u64 {
        self.log_bytes
    }

    /// Whether a transfer is in progress.
    pub(crate) fn is_under_way(&self) -> bool {
        !self.transfers.under_way.is_empty()
    }

    /// Records the start of a transfer of the snapshot at `index`.
    pub(crate) fn begins(&mut self, to: ReplicaId, index: Index, number: u64, received: Arc<AtomicU64>) {
        let transfers = &mut *self.transfers;
        transfers.under_way.retain(|one| one.0 != to);
        transfers.under_way.push((to, number));
        transfers.list.retain(|one| one.to != to);
        transfers.list.push(RetainedLog { to, index, log_bytes: self.log_bytes, received, arrived: None });
    }

    /// Records the end of a transfer while the log ends at `last`. Returns false if a newer transfer to the follower
    /// has superseded it, as when it has been stalled since an earlier term.
    pub(crate) fn ended(&mut self, to: ReplicaId, number: u64, ok: bool, last: Index) -> bool {
        let transfers = &mut *self.transfers;
        let before = transfers.under_way.len();
        transfers.under_way.retain(|one| *one != (to, number));
        if transfers.under_way.len() == before {
            return false;
        }
        transfers.list.retain(|one| one.to != to || ok);
        transfers.list.iter_mut().filter(|one| one.to == to).for_each(|one| {
            (one.arrived, one.log_bytes) = (Some(last), self.log_bytes);
        });
        true
    }

    /// Whether log entries are retained for a follower that has finished its current catch-up round, or is no longer a
    /// member.
    pub(crate) fn has_caught_up(&self, matched: impl Fn(ReplicaId) -> Option<Index>) -> bool {
        self.transfers.list.iter().any(|one| matched(one.to).is_none_or(|matched| one.is_over(matched)))
    }

    /// Releases the log of followers that have caught up. Returns the followers whose transfers retain too much and
    /// must be aborted. The log ends at `last`.
    pub(crate) fn settle(&mut self, last: Index, matched: impl Fn(ReplicaId) -> Option<Index>) -> Vec<ReplicaId> {
        let (now, mut late) = (self.log_bytes, Vec::new());
        let Some(transfers) = self.transfers.get_mut() else { return late };
        transfers.list.retain_mut(|one| {
            let Some(matched) = matched(one.to) else { return false };
            if one.is_over(matched) {
                let is_behind = matched < last && now - one.log_bytes > ROUND_BYTES_MAX;
                (one.index, one.arrived, one.log_bytes) = (matched, Some(last), now);
                return is_behind;
            }
            let too_much = now - one.log_bytes > KEPT_BYTES_MAX.max(one.received.load(Ordering::Relaxed));
            if too_much && one.arrived.is_none() {
                late.push(one.to);
            }
            if one.arrived.is_some() {
                // The entries that the follower already has do not need to be retained.
                one.index = one.index.max(matched);
            }
            !too_much
        });
        self.transfers.shrink();
        late
    }

    /// The highest index that may be compacted, if limited.
    pub(crate) fn floor(&self) -> Option<Index> {
        self.transfers.list.iter().map(|one| one.index).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TO: ReplicaId = ReplicaId(2);

    #[test]
    fn log_is_retained_until_the_receiver_has_what_was_appended_while_it_caught_up() {
        let mut sending = OutgoingSnapshots::default();
        sending.begins(TO, Index(10), 1, Arc::default());
        assert!(sending.ended(TO, 1, true, Index(20)));
        for round_end in [20, 30, 40] {
            sending.logged(KEPT_BYTES_MAX);
            sending.settle(Index(round_end + 10), |_| Some(Index(round_end)));
            assert_eq!(sending.floor(), Some(Index(round_end)));
        }
        sending.logged(ROUND_BYTES_MAX);
        sending.settle(Index(51), |_| Some(Index(50)));
        assert_eq!(sending.floor(), None);
    }

    #[test]
    fn log_is_retained_for_a_snapshot_receiver_up_to_a_bound() {
        let mut sending = OutgoingSnapshots::default();
        let has = |index| move |_: ReplicaId| Some(Index(index));
        sending.logged(5);
        let received = Arc::<AtomicU64>::default();
        sending.begins(TO, Index(10), 1, Arc::clone(&received));
        sending.logged(KEPT_BYTES_MAX);
        assert_eq!((sending.settle(Index(15), has(0)), sending.floor()), (vec![], Some(Index(10))));
        // The snapshot has arrived, but its receiver has not caught up.
        assert!(sending.ended(TO, 1, true, Index(15)));
        assert_eq!((sending.settle(Index(15), has(10)), sending.floor()), (vec![], Some(Index(10))));
        assert_eq!(
            (sending.settle(Index(15), has(14)), sending.floor()),
            (vec![], Some(Index(14))),
            "the remaining entries are retained"
        );
        assert!(!sending.has_caught_up(has(14)) && sending.has_caught_up(has(15)));
        assert_eq!((sending.settle(Index(15), has(15)), sending.floor()), (vec![], None));
        // A transfer slower than the log's growth is aborted in favour of a newer snapshot.
        sending.begins(TO, Index(20), 2, Arc::clone(&received));
        received.store(2 * KEPT_BYTES_MAX, Ordering::Relaxed);
        sending.logged(2 * KEPT_BYTES_MAX);
        assert_eq!((sending.settle(Index(15), has(11)), sending.floor()), (vec![], Some(Index(20))));
        sending.logged(1);
        assert_eq!((sending.settle(Index(15), has(11)), sending.floor()), (vec![TO], None));
        // A removed member needs no log.
        sending.begins(TO, Index(30), 3, received);
        assert_eq!((sending.settle(Index(15), |_| None), sending.floor()), (vec![], None));
    }
}
