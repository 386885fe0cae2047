//! Decides when a removed replica can be told that it can safely delete its data.
//!
//! A removed replica R may be needed while a remaining member does not know that the removal is committed: under that
//! member's configuration R's vote may be required, and R may have the longest log.
//!
//! A leader's `Empty` entry k therefore carries, as its sequence number, the change ID s in effect at that leader.
//! Since s is committed at that leader, every append containing k has a commit index of at least s, and every replica
//! that persisted k persisted that commit index in the same frame. By induction this also holds when k comes from a
//! later leader, which itself received k with such a commit index. A snapshot that covers k covers s.
//!
//! Once k is committed, a majority of a configuration that includes change s has k, and so does every later leader. In
//! any live majority the replica with the longest log has k, puts s into effect before campaigning, and needs no vote
//! from a replica removed at or before s. Those replicas can then delete their logs and votes: s is *confirmed*.
//!
//! Every replica learns that s is confirmed when it hands out k. A leader with no such entry for the latest change
//! appends one, and notifies the replicas whose removal that leader saw. A replica that misses the notice sends a
//! pre-vote, as it would if unaware of its removal, and any member that knows of the confirmation responds.
//!
//! Invariants: no replica is notified before such an entry is committed. Only a member that has the state confirms a
//! change, since a removed replica may have the only copy. Deleting the data is the caller's job.

use super::output::Event;
use super::{Core, Guard, Role};
use crate::ids::{Index, ReplicaId, Term};
use crate::lazy_box::Emptied;
use crate::log::Slice;
use crate::log::run::{EntryKind, Origin, Run, RunBuilder};
use crate::membership::Membership;
use crate::membership::changer::ConfigChange;
use crate::message::Body;
use crate::sometimes;

/// The most removed replicas that are sent a removal notice without asking for it. Any further removed replicas must
/// ask for their notice.
const LEAVING_MAX: usize = 64;

/// The leader stops repeating removal notices after this many heartbeats.
const HEARTBEATS_MAX: u32 = 64;

/// The state of removal notices, sent and received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Removal {
    /// The index of the latest confirmed membership change. Replicas removed at or before this change can be deleted.
    confirmed: Index,
    /// The newest change that took effect on this replica through its log entry, and not through a snapshot.
    seen: Index,
    /// Replicas whose removal this replica saw, and which are being notified.
    leaving: Vec<ReplicaId>,
    /// The number of heartbeats since the first removal notice was sent.
    heartbeats: u32,
    /// Leader: the change ID in the newest empty entry that this leader has appended.
    pub(super) proposed: Index,
    /// This replica has received its own removal notice.
    pub(super) notified: bool,
    /// The last candidate whose log this replica could bring up to date while this replica's state machine has lost its
    /// state. The candidate may be a removed replica.
    pub(super) candidate: Option<ReplicaId>,
}

impl Emptied for Removal {
    const EMPTY: &'static Self = &Self {
        confirmed: Index::ZERO,
        seen: Index::ZERO,
        leaving: Vec::new(),
        heartbeats: 0,
        proposed: Index::ZERO,
        notified: false,
        candidate: None,
    };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

impl Core {
    /// Queues notices for the replicas that a membership change removed.
    pub(super) fn record_removed(&mut self, gone: &[ReplicaId]) {
        if !self.membership.removed.is_empty() {
            self.removal.seen = self.membership.change_id;
        }
        if self.config.see_off_removed && !gone.is_empty() {
            let capacity = LEAVING_MAX - self.removal.leaving.len().min(LEAVING_MAX);
            let others = gone.iter().filter(|r| **r != self.id);
            self.removal.leaving.extend(others.take(capacity).copied());
        }
    }

    /// Checks whether a single-entry run being handed out is an empty entry that confirms a change.
    pub(super) fn learn_confirmed_change(&mut self, run: &Run) {
        if let Some(entry) = run.entries().next()
            && entry.kind == EntryKind::Empty
            && !run.is_control()
            && entry.sequence > self.removal.confirmed.0
        {
            self.removal.confirmed = Index(entry.sequence);
            self.removal.heartbeats = 0;
            self.notify_removed();
        }
    }

    /// Whether this replica will apply the entry that confirms the latest membership change, and so learn that the
    /// removed replicas can be deleted. If the replica applied the change from its log, the confirming entry comes
    /// later in the log. A snapshot, however, may include both the change and that entry.
    pub fn will_hear_who_may_go(&self) -> bool {
        self.config.see_off_removed && self.removal.seen >= self.membership.change_id
    }

    /// Whether `replica` is removed, or this leader's log has the change that removes it. Such a replica is not sent
    /// the entries after that change, so it could not learn the outcome of a proposal that is appended after the
    /// change.
    pub fn is_leaving(&self, replica: ReplicaId) -> bool {
        self.membership.removed.contains(&replica)
            || self.pending_membership().is_some_and(|members| members.removed.contains(&replica))
    }

    /// The membership that results from this leader's pending changes. `None` if no pending change is in memory.
    fn pending_membership(&self) -> Option<Membership> {
        if self.role != Role::Leader || !self.has_pending_config() {
            return None;
        }
        let Slice::Runs(runs) = self.log.entries(self.apply.handed.next(), self.pending_change, usize::MAX) else {
            return None;
        };
        let entries = runs.iter().filter(|run| run.has_config()).flat_map(Run::entries);
        let mut members = Membership::clone(&self.membership);
        for entry in entries.filter(|entry| entry.kind == EntryKind::Config) {
            members = members.after(&ConfigChange::decode(entry.payload).ok()?, entry.index);
        }
        Some(members)
    }

    /// Whether all replicas removed so far can delete their logs and votes. Until then, members that do not know that
    /// the latest change is committed may need a quorum of the previous configuration.
    pub fn removed_may_go(&self) -> bool {
        self.removal.confirmed >= self.membership.change_id
    }

    /// Leader: sends removal notices after 0, 1, 2, 4, ... heartbeats, because notices can be lost and are not
    /// acknowledged.
    fn notify_removed(&mut self) {
        if self.role != Role::Leader || self.removal.leaving.is_empty() || !self.removed_may_go() {
            return;
        }
        let heartbeats = self.removal.heartbeats;
        self.removal.heartbeats += 1;
        if heartbeats.is_power_of_two() || heartbeats == 0 {
            let (change, leaving) = (self.membership.change_id, std::mem::take(&mut self.removal.leaving));
            leaving.iter().for_each(|to| self.send_removal_notice(*to, change));
            if heartbeats < HEARTBEATS_MAX {
                self.removal.leaving = leaving;
            }
        }
    }

    fn send_removal_notice(&mut self, to: ReplicaId, change: Index) {
        self.send_held(to, Body::Removed { change });
        self.outbox.held.last_mut().expect("just pushed").term = Term::ZERO;
    }

    /// Answers a vote request with a removal notice if the sender's removal is confirmed, whatever its term and log.
    pub(super) fn notify_if_removed(&mut self, from: ReplicaId) -> bool {
        let goes = self.membership.removed.contains(&from) && self.removed_may_go();
        if goes {
            sometimes!("removed-replica-asks-and-is-told");
            self.send_removal_notice(from, self.membership.change_id);
        }
        goes
    }

    /// Leader: appends an entry that confirms the latest change, unless such an entry exists, and sends removal
    /// notices. Called once per heartbeat.
    pub(super) fn confirm_removals(&mut self) {
        let change = self.membership.change_id;
        let due = self.config.see_off_removed
            && self.removal.proposed < change
            && self.has_state()
            && !self.membership.removed.is_empty()
            && !self.membership.is_joint()
            && self.pending_change <= self.apply.handed
            && self.refuses_change().is_none();
        if due {
            self.append_empty();
        }
        self.notify_removed();
    }

    /// Leader: whether [`Core::confirm_removals`] has an entry to append or notices to send.
    pub(super) fn has_removals_to_confirm(&self) -> bool {
        let is_unconfirmed = !self.membership.removed.is_empty() && self.removal.proposed < self.membership.change_id;
        self.config.see_off_removed && (is_unconfirmed || !self.removal.leaving.is_empty())
    }

    /// Whether the state machine has its state: the state is not lost, and no snapshot awaits recovery. The state
    /// machine must also have applied the last membership change. The reason is that a group's first command can be
    /// deferred like a snapshot, and can then turn out to be obsolete.
    pub fn has_state(&self) -> bool {
        let needed = self.log.start().index.max(self.membership.change_id).max(Index(1));
        self.guard == Guard::None && self.apply.reached >= needed.max(self.apply.applied)
    }

    /// Appends an empty entry, which confirms the membership in effect if this replica is a member that has the state.
    pub(super) fn append_empty(&mut self) {
        let confirms = self.has_state() && self.membership.contains(self.id);
        let change = if confirms { self.membership.change_id } else { Index::ZERO };
        if self.removal.proposed != change {
            self.removal.proposed = change;
        }
        let mut empty = RunBuilder::new();
        empty.push(EntryKind::Empty, change.0, b"");
        self.append_own(&mut empty, Origin { replica: self.id, start: 0 });
    }

    /// Transfers leadership from a removed leader to the voter with the longest log, to save an election timeout.
    pub(super) fn transfer_on_removal(&mut self) {
        if !self.config.see_off_removed {
            return;
        }
        let may = |p: &&crate::Progress| {
            p.active && self.membership.voters.contains(&p.id) && !self.membership.is_witness(p.id)
        };
        if let Some(successor) = self.peers.iter().filter(may).max_by_key(|p| p.matched).map(|p| p.id) {
            self.send_held(successor, Body::TimeoutNow);
        }
    }

    /// Whether this replica asks the voters whether it was removed, once it has not heard from a leader for an election
    /// timeout. A replica that can campaign needs no separate query, because its vote requests serve that purpose.
    pub(super) fn may_query_removal(&self) -> bool {
        let known = self.membership.voters.iter().any(|v| *v != self.id);
        self.config.see_off_removed && known && !self.removal.notified && (!self.is_voter || self.cannot_lead())
    }

    /// Sends a pre-vote, which changes nothing at the voters but prompts a notice if the removal is confirmed. If a
    /// quorum grants the pre-vote to a removed replica, the group has no leader and may be unable to elect one. For
    /// example, only a witness and this replica may hold some entries, or no voter may have the state. The removed
    /// replica then leads again, to supply the entries or the state.
    pub(super) fn query_removal(&mut self) {
        // After a split, the child's voters may have no state yet, and then cannot ask a non-voting member for its
        // state.
        let may_be_new_child = !self.commit.is_zero() && self.commit == self.log.start().index;
        if (self.membership.removed.contains(&self.id) || may_be_new_child) && self.could_campaign() {
            self.become_pre_candidate();
        } else {
            self.ask_for_votes(true, false);
        }
    }

    pub(super) fn on_removed(&mut self, change: Index) {
        // Ignore the notice if this replica is a member in a membership that is at least as recent as the notice.
        if self.membership.contains(self.id) && change <= self.membership.change_id {
            self.dropped += 1;
            return;
        }
        if self.removal.notified {
            return;
        }
        if self.role != Role::Follower {
            self.become_follower(self.term, None);
        }
        self.removal.notified = true;
        self.asked_to_help = false;
        self.outbox.cold.events.push(Event::Removed { change });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_without_removals_keeps_no_removal_state() {
        assert!(Removal::default().is_emptied());
        assert!(!Removal { notified: true, ..Removal::default() }.is_emptied());
        assert!(!Removal { leaving: vec![ReplicaId(1)], ..Removal::default() }.is_emptied());
    }
}
