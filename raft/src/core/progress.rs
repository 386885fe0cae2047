//! The leader's replication progress and flow control for one member.
//!
//! In `Probe`, the point where the logs diverge is unknown and one append is sent at a time. After an append is
//! accepted, `Replicate` pipelines appends within the in-flight limits. In `Snapshot`, the entries that the member
//! needs are compacted and a snapshot is being sent.
//!
//! Invariants: `matched < next`; `matched` never decreases under one leader; no snapshot index is pending outside
//! `Snapshot`. This module must not depend on the log, the membership or messages.

use super::contact::LastContact;
use super::ready::ColdRead;
use crate::ids::{Index, ReplicaId, Time};
use crate::lazy_box::LazyBox;
use crate::sometimes;
use smallvec::SmallVec;

/// The number of in-flight appends that are tracked without an allocation.
const SENT_INLINE: usize = 2;

/// How entries are sent to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ProgressState {
    /// The leader sends one append at a time, to find where the logs agree.
    Probe,
    /// Appends are pipelined.
    Replicate,
    /// No appends: a snapshot through `pending` is on its way.
    Snapshot {
        /// The last index that the snapshot covers.
        pending: Index,
    },
}

/// Who decides when entries are sent to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Pacing {
    /// The core always decides.
    Off,
    /// The core decides, as long as the member is up to date and its appends are small.
    Exempt,
    /// The caller decides, until the member has been sent the whole log.
    On,
}

/// The limits on in-flight appends to one member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InflightBounds {
    pub(super) appends: usize,
    pub(super) bytes: u64,
}

/// Appends that were sent and not yet acknowledged: the last index and the bytes of each, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Inflights {
    sent: SmallVec<(Index, u32), SENT_INLINE>,
    bytes: u64,
}

impl Inflights {
    #[inline]
    fn add(&mut self, last: Index, bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        self.sent.push((last, bytes));
        self.bytes += u64::from(bytes);
    }

    #[inline]
    fn free_through(&mut self, index: Index) {
        if self.sent.last().is_none_or(|(last, _)| *last <= index) {
            self.clear();
        } else {
            let acknowledged = self.sent.iter().take_while(|(last, _)| *last <= index).count();
            self.bytes -= self.sent.drain(..acknowledged).map(|(_, bytes)| u64::from(bytes)).sum::<u64>();
        }
        // Once a backlog of appends is acknowledged, move the list from the heap back to inline storage, to avoid a
        // cache miss.
        if self.sent.is_empty() && self.sent.capacity() > 2 * SENT_INLINE {
            self.sent.shrink_to_fit();
        }
    }

    fn free_after(&mut self, index: Index) {
        self.sent.retain(|(last, _)| *last <= index);
        self.bytes = self.sent.iter().map(|(_, bytes)| u64::from(*bytes)).sum();
    }

    fn full(&self, bounds: InflightBounds) -> bool {
        self.sent.len() >= bounds.appends || self.bytes >= bounds.bytes
    }

    fn clear(&mut self) {
        self.sent.clear();
        self.bytes = 0;
    }
}

/// A leader's view of one member.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Progress {
    pub(super) id: ReplicaId,
    pub(super) matched: Index,
    pub(super) next: Index,
    pub(super) state: ProgressState,
    /// The highest commit index sent to the member. Lowered if the member may not have been able to adopt that index.
    pub(super) sent_commit: Index,
    /// A probe is in flight or the limit on in-flight appends is reached: wait for an append or heartbeat response.
    pub(super) paused: bool,
    /// The member answered since this flag was last cleared.
    pub(super) active: bool,
    /// When entries were last sent to the member, and when the member last acknowledged new entries.
    pub(super) sent_at: Time,
    pub(super) acked_at: Time,
    /// A periodic heartbeat is unanswered. The heartbeat's response makes the leader retry appends that may be lost.
    pub(super) heartbeat_pending: bool,
    /// An append must be sent even if it has no entries.
    pub(super) owes_empty: bool,
    /// A snapshot for the member has been requested from the caller.
    pub(super) snapshot_wanted: bool,
    /// The disk read of the entries that the member needs. The result stays here until the caller allows it to be sent.
    pub(super) cold: LazyBox<ColdRead>,
    /// The newest read round that the member confirmed.
    pub(super) read_round: u64,
    /// A voter of the (incoming) configuration.
    pub(super) incoming: bool,
    /// A voter of the outgoing configuration.
    pub(super) outgoing: bool,
    /// The member is a witness. It gets stripped runs, and its snapshots hold only the membership.
    pub(super) witness: bool,
    /// The member's host has no capacity, so the member gets no entries until it reports otherwise.
    pub(super) overloaded: bool,
    /// The lowest index at which a snapshot for the member may end. Either the member requested this index, or the
    /// leader cannot read the entry at this index.
    pub(super) snapshot_floor: Index,
    /// The member lost its state machine's state but not its log, so replication continues while it awaits and receives
    /// a snapshot.
    pub(super) keeps_log: bool,
    /// A snapshot is being sent to the member.
    pub(super) is_sent_snapshot: bool,
    /// The number of periodic heartbeats since the member's last response. This field, `failures` and `backoff` are
    /// counted only if replication is paced.
    pub(super) unanswered: u16,
    /// The number of failed replication attempts since `matched` last advanced.
    pub(super) failures: u8,
    /// The number of heartbeat intervals to wait before the next replication attempt.
    pub(super) backoff: u8,
    /// As far as the leader knows, the member has stopped its election timer and relies on its host to detect the
    /// leader's failure.
    pub(super) delegated: bool,
    /// The member has answered a heartbeat of this leader.
    pub(super) has_answered: bool,
    pub(super) last_contact: LastContact,
    pacing: Pacing,
    inflights: Inflights,
}

impl Progress {
    /// Creates the progress of a member about which nothing is known yet.
    pub(super) fn new(id: ReplicaId, next: Index, active: bool, paced: bool) -> Self {
        Self {
            id,
            matched: Index::ZERO,
            next: next.max(Index(1)),
            state: ProgressState::Probe,
            sent_commit: Index::ZERO,
            paused: false,
            active,
            sent_at: Time::ZERO,
            acked_at: Time::ZERO,
            heartbeat_pending: false,
            owes_empty: false,
            snapshot_wanted: false,
            cold: LazyBox::default(),
            read_round: 0,
            incoming: false,
            outgoing: false,
            witness: false,
            overloaded: false,
            snapshot_floor: Index::ZERO,
            keeps_log: false,
            is_sent_snapshot: false,
            unanswered: 0,
            failures: 0,
            backoff: 0,
            delegated: false,
            has_answered: false,
            // `active` is initially true only for a member that this leader has added, so here it also means "added".
            last_contact: LastContact::never(active),
            pacing: if paced { Pacing::Exempt } else { Pacing::Off },
            inflights: Inflights::default(),
        }
    }

    /// The last index that is known to match the leader's log, durably.
    pub fn matched(&self) -> Index {
        self.matched
    }

    /// The next index to send.
    pub fn next(&self) -> Index {
        self.next
    }

    /// How entries are sent.
    pub fn state(&self) -> ProgressState {
        self.state
    }

    /// Whether the member answered recently.
    pub fn is_active(&self) -> bool {
        self.active
    }

    /// Whether, as far as the leader knows, the member has stopped its election timer and relies on its host to detect
    /// the leader's failure.
    pub fn is_delegated(&self) -> bool {
        self.delegated
    }

    /// The number of appends that were not acknowledged yet.
    pub fn inflight(&self) -> usize {
        self.inflights.sent.len()
    }

    /// Whether sending to the member is paused.
    pub fn is_paused(&self) -> bool {
        self.is_blocked() || self.cold.ticket.is_some()
    }

    /// Whether sending is paused for a reason other than a pending read of the member's entries from disk.
    pub(super) fn is_blocked(&self) -> bool {
        self.paused
            || self.backoff > 0
            || self.overloaded
            || (self.snapshot_wanted && !self.keeps_log)
            || matches!(self.state, ProgressState::Snapshot { .. })
    }

    /// When the last append was sent and when it was acknowledged, if no append is in flight.
    pub fn last_round_trip(&self) -> Option<(Time, Time)> {
        let is_known = self.inflight() == 0 && !self.sent_at.is_zero() && self.sent_at <= self.acked_at;
        is_known.then_some((self.sent_at, self.acked_at))
    }

    pub(super) fn inflight_bytes(&self) -> u64 {
        self.inflights.bytes
    }

    /// Whether the caller decides when the member's entries are sent.
    pub(super) fn is_paced(&self) -> bool {
        self.pacing == Pacing::On
    }

    /// Has no effect unless replication is paced.
    pub(super) fn set_paced(&mut self, paced: bool) {
        if self.pacing != Pacing::Off {
            self.pacing = if paced { Pacing::On } else { Pacing::Exempt };
        }
    }

    /// Whether the member has lost its state and has requested a snapshot, which it does not have yet.
    pub(super) fn lacks_state(&self) -> bool {
        self.keeps_log
    }

    /// Whether the member responded recently. `checked` says whether check-quorum clears `active` periodically; if not,
    /// an unanswered heartbeat decides.
    pub(super) fn is_responsive(&self, checked: bool) -> bool {
        self.active && (checked || !self.heartbeat_pending)
    }

    /// Releases unused capacity.
    pub(super) fn shrink(&mut self) {
        self.inflights.sent.shrink_to_fit();
        self.cold = LazyBox::default();
    }

    /// Prefetches the appends in flight, unless they are stored inline.
    #[inline]
    pub(super) fn prefetch(&self) {
        if self.inflights.sent.spilled() {
            crate::prefetch::prefetch_range(self.inflights.sent.as_ptr().addr(), 1);
        }
    }

    pub(super) fn is_full(&self, bounds: InflightBounds) -> bool {
        self.state == ProgressState::Replicate && self.inflights.full(bounds)
    }

    fn reset(&mut self, state: ProgressState) {
        self.state = state;
        self.paused = false;
        self.snapshot_wanted = false;
        self.owes_empty = false;
        // The change of state may move `next`, so discard any disk read of the entries at the old `next`.
        self.cold = LazyBox::default();
        if state != ProgressState::Replicate {
            self.set_paced(true);
        }
        self.inflights.clear();
    }

    pub(super) fn become_probe(&mut self) {
        // If the snapshot arrived, its index is a better guess of where the logs agree than `matched`. If not, the
        // member rejects the probe.
        let floor = match self.state {
            ProgressState::Snapshot { pending } => pending,
            _ => Index::ZERO,
        };
        self.reset(ProgressState::Probe);
        self.next = self.matched.max(floor).next();
        self.sent_commit = self.sent_commit.min(self.next.prev());
    }

    pub(super) fn become_replicate(&mut self) {
        self.reset(ProgressState::Replicate);
        self.next = self.matched.next();
    }

    pub(super) fn become_snapshot(&mut self, pending: Index) {
        self.reset(ProgressState::Snapshot { pending });
        self.next = pending.max(self.matched).next();
        self.sent_commit = pending;
    }

    /// Falls back to probing from `matched` after a failed snapshot.
    pub(super) fn snapshot_failed(&mut self) {
        self.state = ProgressState::Snapshot { pending: Index::ZERO };
        self.become_probe();
    }

    /// Records that an append was sent.
    #[inline(always)]
    pub(super) fn sent(&mut self, entries: u64, bytes: usize, bounds: InflightBounds) {
        match self.state {
            ProgressState::Replicate => {
                if entries > 0 {
                    self.next = Index(self.next.0 + entries);
                    self.inflights.add(self.next.prev(), bytes);
                }
                // While the window is full, only one empty append is sent per heartbeat response. If all in-flight
                // appends were lost, the member rejects the empty append, which restarts replication.
                self.paused = self.inflights.full(bounds);
            }
            ProgressState::Probe => self.paused |= entries > 0 || self.pacing != Pacing::Off,
            ProgressState::Snapshot { .. } => unreachable!("nothing is appended while a snapshot is in progress"),
        }
        self.owes_empty = false;
    }

    /// Forgets the appends after `prev`, which never left this host, and pauses until the next response.
    pub(super) fn unsent(&mut self, prev: Index) {
        if self.state != ProgressState::Replicate || !(self.matched..self.next.prev()).contains(&prev) {
            return;
        }
        self.next = prev.next();
        self.inflights.free_after(prev);
        self.sent_commit = self.sent_commit.min(self.matched);
        self.cold = LazyBox::default();
        self.paused = true;
        self.set_paced(true);
    }

    /// Records that the member's log matches the leader's through `index`. Returns whether `matched` advanced.
    pub(super) fn acknowledged(&mut self, index: Index) -> bool {
        if index <= self.matched {
            return false;
        }
        self.matched = index;
        self.failures = 0;
        self.next = self.next.max(index.next());
        self.paused = false;
        // A member that lost its state acknowledges entries but still needs the snapshot.
        self.snapshot_wanted &= self.keeps_log;
        true
    }

    /// Updates the state after an acknowledgement that advanced `matched` or answered a probe.
    #[inline(always)]
    pub(super) fn settle(&mut self, start: Index) {
        match self.state {
            ProgressState::Probe => self.become_replicate(),
            // The leader's log now has all the entries that the member still needs, whichever snapshot the member
            // installed. Waiting for the pending index would strand a member that got its snapshot from another
            // replica.
            ProgressState::Snapshot { .. } if self.matched >= start => {
                sometimes!("follower-needs-its-snapshot-no-more");
                self.is_sent_snapshot = false;
                self.become_replicate();
            }
            ProgressState::Snapshot { .. } => {}
            ProgressState::Replicate => self.inflights.free_through(self.matched),
        }
    }

    /// Handles the rejection of the append after `rejected`; the logs match at most through `hint`. Returns false for a
    /// stale or repeated rejection.
    pub(super) fn rejected(&mut self, rejected: Index, hint: Index) -> bool {
        if self.state == ProgressState::Replicate {
            // A rejection at or below the matched index must be stale.
            sometimes!(rejected <= self.matched, "stale-rejection");
            if rejected <= self.matched {
                return false;
            }
            self.become_probe();
            if self.is_paced() {
                // Acknowledgements may have been lost too, so probe at the member's hint instead of at `matched`. The
                // probe has no entries, so a wrong guess costs little.
                self.next = self.next.max(rejected.min(hint.next()));
            }
            return true;
        }
        if self.next.prev() != rejected {
            return false;
        }
        self.next = rejected.min(hint.next()).max(self.matched.next());
        self.sent_commit = self.sent_commit.min(self.next.prev());
        self.paused = false;
        self.cold = LazyBox::default();
        self.set_paced(true);
        true
    }

    /// Whether entries flow to the member and its acknowledgements flow back, both within the last `nanos` nanoseconds.
    /// Having sent entries does not prove that the member received them: they may be queued behind other entries.
    pub(super) fn flows(&self, now: Time, nanos: u64) -> bool {
        let recent = |at: Time| !at.is_zero() && now.nanos_since(at) < nanos;
        self.state == ProgressState::Replicate && !self.paused && recent(self.sent_at) && recent(self.acked_at)
    }

    /// Whether sending `commit` without entries can advance the member's commit index.
    pub(super) fn commit_due(&self, commit: Index) -> bool {
        commit > self.sent_commit && self.sent_commit < self.next.prev()
    }
}
