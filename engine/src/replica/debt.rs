//! Tracks each peer host's *debt*: the bytes of committed entries that this host's leaders have yet to send to voters
//! on that peer.
//!
//! Invariant: a host's debt is the sum of the [`Debt`]s that exist for it. Dropping a `Debt` removes its part of the
//! sum.

use crate::state::HostShared;
use crate::state::flow::catch_up::CatchUp;
use crate::state::peers::Peer;
use longboat_raft::{Core, Index, ReplicaId, Time};
use std::sync::Arc;

/// One voter's part of its host's debt, which is the size of the committed entries that the voter has not been sent.
/// Tracking begins when some committed entries have not even been sent to the voter. It ends once the voter has been
/// sent all of them and writes are not slowed, or once the voter stops responding or advancing.
pub(super) struct Debt {
    host: Arc<HostShared>,
    peer: Arc<Peer>,
    bytes: u64,
    /// The bytes and entries appended or sent. The log knows no sizes of evicted entries, so they are estimated.
    sample: (u64, u64),
    /// The bytes that the leader had appended at the last update, and its last index.
    log_bytes: u64,
    last: Index,
    /// The voter's match index, and the time at which that index last advanced.
    matched: (Index, Time),
    /// While writes are slowed, when the group's next turn begins and how many bytes it may append then.
    turn: Option<(Time, usize)>,
}

impl Debt {
    /// Whether the member is a voter that lacks committed entries, other than those in flight.
    pub(super) fn is_owed(core: &Core, member: ReplicaId) -> bool {
        core.progress(member).is_some_and(|progress| progress.next() <= core.commit())
            && core.membership().is_voter(member)
            && !core.membership().is_witness(member)
    }

    pub(super) fn new(host: &Arc<HostShared>, peer: &Arc<Peer>, log_bytes: u64, last: Index, matched: Index) -> Self {
        let (host, peer) = (Arc::clone(host), Arc::clone(peer));
        Self { host, peer, bytes: 0, sample: (0, 0), log_bytes, last, matched: (matched, Time::ZERO), turn: None }
    }

    /// Adds entries to the sample from which the average entry size is estimated.
    pub(super) fn sample(&mut self, bytes: u64, entries: u64) {
        self.sample = (self.sample.0 + bytes, self.sample.1 + entries);
    }

    /// When the group may append again and how many bytes, if writes are slowed.
    pub(super) fn turn(&self) -> Option<(Time, usize)> {
        self.turn
    }

    /// Recomputes the debt, and charges the group for what it has appended. Returns whether this voter's debt must
    /// still be tracked.
    pub(super) fn update(&mut self, now: Time, core: &Core, member: ReplicaId, log_bytes: u64) -> bool {
        let responds = !core.is_absent(member) && !core.awaits_answer_of(member);
        let Some(progress) = core.progress(member).filter(|_| responds) else { return false };
        let acknowledged = progress.matched().0.saturating_sub(self.matched.0.0);
        if acknowledged > 0 {
            self.matched = (progress.matched(), now);
        }
        let advances = core.replicating(member).is_some()
            || now.nanos_since(self.matched.1) < core.shared_config().election_timeout_nanos;
        let appended = log_bytes - std::mem::replace(&mut self.log_bytes, log_bytes);
        let last_before = std::mem::replace(&mut self.last, core.last().index);
        self.sample(appended, self.last.0.saturating_sub(last_before.0));
        let entry_bytes = self.sample.0.checked_div(self.sample.1).unwrap_or(0);
        let bytes = core.commit().0.saturating_sub(progress.next().prev().0).saturating_mul(entry_bytes);
        let before = std::mem::replace(&mut self.bytes, bytes);
        let waits_until = self.turn.map(|(at, _)| at);
        let (turn, is_lagging) = self.change(|catch_up| {
            catch_up.change_debt(before, bytes);
            catch_up.acknowledged(acknowledged.saturating_mul(entry_bytes));
            let next = if appended > 0 { catch_up.appended(now, appended) } else { waits_until };
            catch_up.review(now);
            (catch_up.turn_bytes().map(|bytes| (next.unwrap_or(now), bytes)), catch_up.is_lagging())
        });
        self.turn = turn;
        // A host that has fallen behind the log's start is still lagging while it gets a snapshot.
        let is_behind = Self::is_owed(core, member) && (advances || is_lagging);
        // Keep throttling a group that has just caught up, or it would fall behind again and take bandwidth from the
        // other groups.
        is_behind || (advances && turn.is_some())
    }

    /// Changes the host's debt, and reports if the host starts or stops lagging as a result.
    fn change<T>(&self, change: impl FnOnce(&mut CatchUp) -> T) -> T {
        let mut catch_up = self.peer.catch_up.lock();
        let was_lagging = catch_up.is_lagging();
        let result = change(&mut catch_up);
        if catch_up.is_lagging() != was_lagging {
            self.host.report_lagging(self.peer.host, !was_lagging);
        }
        result
    }
}

impl Drop for Debt {
    fn drop(&mut self) {
        self.change(|catch_up| catch_up.change_debt(self.bytes, 0));
    }
}
