//! The follower's side of replication (paper section 5.3) and snapshot installation (section 7).
//!
//! Invariants: entries are appended only after an entry that matches the leader's; committed entries are never
//! overwritten; the commit index advances only over entries known to match the leader's.

use super::{Ack, Core, Guard, Role};
use crate::error::Violation;
use crate::ids::{Index, LogPos, ReplicaId, Term};
use crate::lazy_box::LazyBox;
use crate::log::configs_decode;
use crate::log::run::Run;
use crate::membership::ReplicaKind;
use crate::message::{Body, SnapshotMeta};
use crate::sometimes;
use std::sync::Arc;

impl Core {
    /// Handles a message from the leader of the current term.
    pub(super) fn hear_leader(&mut self, from: ReplicaId) -> Result<(), Violation> {
        let term = self.term;
        if self.role == Role::Leader {
            return Err(Violation::TwoLeaders { first: self.id, second: from, term });
        }
        match self.leader {
            Some(leader) if leader == from => {
                self.election_base = self.now;
                self.asked_to_help = false;
                self.campaign_due = false;
            }
            Some(first) => return Err(Violation::TwoLeaders { first, second: from, term }),
            // This term has a leader, so a candidate has lost. A follower that knew no leader now learns who leads.
            None => self.become_follower(term, Some(from)),
        }
        Ok(())
    }

    pub(super) fn on_append(
        &mut self,
        from: ReplicaId,
        prev: LogPos,
        commit: Index,
        runs: &[Run],
    ) -> Result<(), Violation> {
        // A witness accepts only stripped runs. Other replicas reject stripped runs, because they could not apply such
        // runs.
        let of_its_kind = runs.iter().all(|r| r.is_stripped() == self.is_witness);
        if !of_its_kind || !is_well_formed(prev, runs, self.term) {
            self.dropped += 1;
            return Ok(());
        }
        if let Some(run) = runs.iter().find(|r| !configs_decode(r)) {
            return Err(Violation::ConfigEntry { index: run.first() });
        }
        self.hear_leader(from)?;
        if self.guard != Guard::None {
            // The leader may send no heartbeat while it is sending entries, so an append must trigger the snapshot
            // request too.
            self.ask_for_snapshot(from);
        }
        if self.has_lost_log() {
            return Ok(());
        }
        if prev.index < self.commit {
            sometimes!("append-of-what-is-committed");
            // A late or repeated append. Every leader has all committed entries, so acknowledge the commit index.
            self.check_committed(from, prev, runs)?;
            self.accept(from, self.commit);
            return Ok(());
        }
        // A joining replica has no membership and cannot derive it from the log, which lacks the initial members. The
        // replica would mistake the members added later for the whole group. So it requests a snapshot by rejecting
        // even the start of the log.
        let knows_members = !self.membership.voters.is_empty();
        if !knows_members || self.log.term_at(prev.index) != Some(prev.term) {
            sometimes!(!knows_members, "append-before-the-first-snapshot");
            sometimes!(prev.index > self.log.last().index, "append-beyond-the-log");
            sometimes!(prev.index <= self.log.last().index, "append-after-a-conflict");
            self.check_committed(from, prev, runs)?;
            let hint = self.log.find_conflict(prev.index, prev.term);
            self.send_held(from, Body::AppendRejected { rejected: prev.index, hint });
            return Ok(());
        }
        if self.overloaded && runs.last().is_some_and(|r| self.first_new(r).is_some()) {
            sometimes!("append-without-room");
            // The host has no capacity for entries. The log is still known to match the leader's through `prev`, so the
            // commit index can advance that far.
            self.verified = self.verified.max(prev.index);
            self.learn_commit(commit);
            self.send_held(from, Body::AppendPaused { matched: prev.index });
            return Ok(());
        }
        self.take_entries(from, runs)?;
        // By log matching, the local log equals the leader's log through this index.
        let matched = runs.last().map_or(prev.index, Run::last);
        self.verified = self.verified.max(matched);
        self.learn_commit(commit);
        self.accept(from, matched);
        Ok(())
    }

    /// Fails if an append contradicts the committed entries. Such a leader could never advance this replica, whose
    /// reads would meanwhile return data that conflicts with the leader's log. By log matching, it is enough to compare
    /// the last entry of the append that is committed locally.
    #[cold]
    fn check_committed(&self, from: ReplicaId, prev: LogPos, runs: &[Run]) -> Result<(), Violation> {
        let run = runs.iter().rfind(|run| run.first() <= self.commit);
        let LogPos { term, index } = run.map_or(prev, |run| LogPos::new(run.term(), run.last().min(self.commit)));
        // Terms never decrease, so a compacted entry has at most the term of the log's start.
        let agrees = self.log.term_at(index).map_or(term <= self.log.start().term, |own| own == term);
        if agrees || index > self.commit { Ok(()) } else { Err(Violation::LeaderLacksCommitted { from, index }) }
    }

    /// Appends the new entries of `runs`, truncating any conflicting tail.
    #[inline(always)]
    fn take_entries(&mut self, from: ReplicaId, runs: &[Run]) -> Result<(), Violation> {
        for run in runs {
            let Some(new_from) = self.first_new(run) else {
                continue;
            };
            if new_from <= self.log.last().index {
                if new_from <= self.commit {
                    return Err(Violation::CommittedOverwritten { from, index: new_from, commit: self.commit });
                }
                // A leader only appends to its log, so it cannot replace an entry that it has already sent in this
                // term.
                if new_from <= self.verified {
                    return Err(Violation::LeaderRewroteLog { from, index: new_from, term: self.term });
                }
                sometimes!("conflicting-tail-cut");
                sometimes!(self.durability.in_flight(), "tail-cut-while-being-written");
                self.log.cut_tail(new_from);
                self.durability.cut_tail(new_from);
            }
            self.log.append_from(run, new_from);
        }
        Ok(())
    }

    /// The first index at which the run has an entry that the log lacks, or stores with a different term. Entries with
    /// equal index and term are equal, so it is enough to compare term boundaries, without reading any entry.
    fn first_new(&self, run: &Run) -> Option<Index> {
        match self.log.term_end(run.first()) {
            Some((term, end)) if term == run.term() => (end < run.last()).then(|| end.next()),
            _ => Some(run.first()),
        }
    }

    /// Queues an acknowledgement, which is sent only once the log is durable. Consecutive acknowledgements to the same
    /// leader are merged.
    #[inline(always)]
    fn accept(&mut self, to: ReplicaId, matched: Index) {
        let term = self.term;
        match &mut self.outbox.ack {
            Some(ack) if (ack.to, ack.term) == (to, term) => ack.matched = ack.matched.max(matched),
            _ => {
                self.queue_ack();
                self.outbox.ack = Some(Ack { to, term, matched });
            }
        }
    }

    /// Adopts the leader's commit index, as far as the local log is known to match the leader's.
    #[inline(always)]
    fn learn_commit(&mut self, commit: Index) {
        self.leader_commit = self.leader_commit.max(commit);
        sometimes!(self.leader_commit > self.verified, "commit-beyond-the-verified");
        self.commit_to(self.leader_commit.min(self.verified));
    }

    pub(super) fn on_commit(&mut self, from: ReplicaId, commit: Index) -> Result<(), Violation> {
        self.hear_leader(from)?;
        self.learn_commit(commit);
        Ok(())
    }

    #[inline(never)]
    pub(super) fn on_heartbeat(
        &mut self,
        from: ReplicaId,
        commit: Index,
        read_round: u64,
        delegate: bool,
    ) -> Result<(), Violation> {
        self.hear_leader(from)?;
        self.on_offer(delegate);
        if self.guard != Guard::None {
            self.ask_for_snapshot(from);
            if self.has_lost_log() {
                return Ok(());
            }
        }
        // A heartbeat's commit index never exceeds what this replica acknowledged in this term. So if the local log
        // ends before that index, it has lost acknowledged entries.
        let last = self.log.last().index;
        if commit > last {
            return Err(Violation::CommitPastLog { from, commit, last });
        }
        self.commit_to(commit);
        self.respond_to_heartbeat(from, read_round);
        Ok(())
    }

    pub(super) fn respond_to_heartbeat(&mut self, leader: ReplicaId, read_round: u64) {
        let body = Body::HeartbeatResponse { read_round, overloaded: self.overloaded, delegated: self.is_delegated() };
        self.send_early(leader, self.term, body);
    }

    /// Whether entries that this replica acknowledged may have been lost.
    fn has_lost_log(&self) -> bool {
        matches!(self.guard, Guard::LostLog { .. })
    }

    /// Requests a snapshot from the leader. If the log was lost, the snapshot must include all acknowledged entries.
    /// Otherwise it must be recent enough that the local log has all the entries after it.
    #[inline(never)]
    pub(super) fn ask_for_snapshot(&mut self, leader: ReplicaId) {
        if self.outbox.held.iter().any(|m| m.to == leader && matches!(m.body, Body::SnapshotNeeded { .. })) {
            return;
        }
        let at_least = match self.guard {
            Guard::LostLog { through } => through,
            Guard::NeedsSnapshot { through } => through.max(self.log.start().index).max(self.apply.reached),
            Guard::None => self.log.start().index,
        };
        self.send_held(leader, Body::SnapshotNeeded { at_least });
    }

    /// `bare` marks a witness snapshot, which has only a position and a membership.
    #[inline(never)]
    pub(super) fn on_snapshot(&mut self, from: ReplicaId, meta: SnapshotMeta, bare: bool) -> Result<(), Violation> {
        let bad_pos = meta.pos.term > self.term || meta.pos.term.is_zero() || meta.pos.index.is_zero();
        if bad_pos || !meta.membership.is_consistent() || bare != self.is_witness || self.is_of_other_kind(&meta) {
            self.dropped += 1;
            return Ok(());
        }
        self.hear_leader(from)?;
        let pos = meta.pos;
        let here = self.log.term_at(pos.index);
        match self.guard {
            Guard::LostLog { through } | Guard::NeedsSnapshot { through } if pos.index < through => {
                self.dropped += 1;
                return Ok(());
            }
            Guard::NeedsSnapshot { .. } if pos.index < self.apply.reached => {
                self.dropped += 1;
                return Ok(());
            }
            Guard::LostLog { .. } if meta.membership.contains(self.id) => {
                self.restore(meta);
                self.accept(from, pos.index);
                return Ok(());
            }
            // Drop a snapshot that is ahead of the durable log: a crash could leave the state machine ahead of the log.
            // The replica will request a snapshot again.
            Guard::NeedsSnapshot { .. } if here == Some(pos.term) && pos.index > self.durability.durable() => {
                self.dropped += 1;
                return Ok(());
            }
            Guard::NeedsSnapshot { .. } if here == Some(pos.term) => {
                self.recover_machine(meta);
                self.accept(from, self.commit);
                return Ok(());
            }
            _ => {}
        }
        if pos.index <= self.commit {
            // The snapshot is stale. If its term differs, a committed entry was lost somewhere.
            if let Some(term) = here.filter(|term| *term != pos.term) {
                return Err(Violation::Snapshot { snapshot: pos, term });
            }
            sometimes!("stale-snapshot");
            self.accept(from, self.commit);
            return Ok(());
        }
        if here == Some(pos.term) {
            sometimes!("snapshot-of-what-the-log-has");
            // The log has every entry that the snapshot includes, and maybe later entries that this replica has
            // acknowledged. So keep the log, and only advance the commit index.
            self.verified = self.verified.max(pos.index);
            self.commit_to(pos.index);
            self.accept(from, self.commit);
            return Ok(());
        }
        // Ignore a snapshot that does not include this replica. Accept a snapshot that demotes this replica: the change
        // is committed, and the replica's vote stays in the hard state. Rejecting such a snapshot would loop forever,
        // because the change's entry is compacted.
        if !meta.membership.contains(self.id) {
            self.accept(from, self.commit);
            return Ok(());
        }
        self.restore(meta);
        self.accept(from, pos.index);
        Ok(())
    }

    /// Whether the snapshot's membership lists this full replica as a witness, or this witness as a full replica.
    fn is_of_other_kind(&self, meta: &SnapshotMeta) -> bool {
        let kind = meta.membership.kind(self.id);
        kind.is_some_and(|kind| (kind == ReplicaKind::Witness) != self.is_witness)
    }

    /// Recovers the state machine from a snapshot whose last entry is also in the local log. The log is kept, since
    /// this replica may have acknowledged later entries.
    fn recover_machine(&mut self, meta: SnapshotMeta) {
        let pos = meta.pos;
        self.verified = self.verified.max(pos.index);
        self.commit_to(pos.index);
        self.hand_out_after(pos.index, &meta);
        self.outbox.cold.recover = Some(Box::new(meta));
    }

    /// Adopts the snapshot's membership and resumes applying after its index.
    fn hand_out_after(&mut self, index: Index, meta: &SnapshotMeta) {
        self.guard = Guard::None;
        (self.apply.handed, self.apply.scanned) = (index, Index::ZERO);
        self.forget_lease_setting();
        self.apply.cold = LazyBox::default();
        self.membership = Arc::new(meta.membership.clone());
        self.is_voter = self.membership.is_voter(self.id);
        self.outbox.cold.events.push(crate::Event::MembershipChanged(self.membership.change_id));
    }

    /// Replaces the log by a snapshot. The membership comes from the snapshot, never from the discarded entries.
    fn restore(&mut self, meta: SnapshotMeta) {
        let pos = meta.pos;
        sometimes!(meta.membership.is_joint(), "install-of-a-joint-configuration");
        sometimes!(self.durability.in_flight(), "install-while-writes-are-under-way");
        sometimes!(self.log.last().index > self.log.start().index, "install-over-a-log");
        self.log.reset(pos);
        self.durability.reset(pos.index);
        self.commit = pos.index;
        self.verified = pos.index;
        self.hand_out_after(pos.index, &meta);
        (self.outbox.cold.recover, self.catch_up_to) = (None, Index::ZERO);
        self.outbox.cold.install = Some(Box::new(meta));
    }
}

/// Whether the runs are contiguous and start right after `prev`. Their terms must not decrease or exceed the leader's
/// term.
fn is_well_formed(prev: LogPos, runs: &[Run], term: Term) -> bool {
    let mut last = prev;
    for run in runs {
        if run.first() != last.index.next() || run.term() < last.term || run.term().is_zero() || run.term() > term {
            return false;
        }
        last = LogPos::new(run.term(), run.last());
    }
    last.term <= term
}
