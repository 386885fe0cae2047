//! Builds the [`Output`] of a round: hands out committed entries, puts membership changes into effect, seals a batch
//! and releases messages.
//!
//! Invariants: entries are handed out once, in order, and only when committed and locally durable; a membership change
//! takes effect exactly when its entry is handed out; a held message is sent only once all changes to the log, term and
//! vote made before the message was created are durable.

use super::output::{Event, Fetch, Output, Persist};
use super::{ApplyCursor, Core, Guard, Role};
use crate::ids::{Index, ReplicaId, Time};
use crate::in_place::push_with;
use crate::lazy_box::Emptied;
use crate::log::Slice;
use crate::log::run::{EntryKind, Run};
use crate::membership::changer::ConfigChange;
#[cfg(feature = "plant")]
use crate::message::Body;
use crate::message::{Message, SnapshotMeta};
use crate::plant;
use crate::sometimes;
use smallvec::SmallVec;
use std::sync::Arc;

/// The approximate size of one cold read for the state machine, in bytes.
const FETCH_BYTES_MAX: usize = 1 << 20;

/// Appends `from` to `to`, and frees the buffer of `from`. Otherwise thousands of cores would each keep a buffer that
/// is out of the CPU cache by its next use.
#[inline]
fn move_all(from: &mut Vec<Message>, to: &mut Vec<Message>) {
    if !from.is_empty() {
        to.append(&mut std::mem::take(from));
    }
}

/// Whether the core itself acts on the run once it is committed.
#[inline]
fn concerns_protocol(run: &Run) -> bool {
    run.has_config() || run.is_empty_entry() || run.is_control()
}

/// Entries read back from disk to be applied. Rarely used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ColdRead {
    /// The ticket of the disk read in progress, if any.
    pub(super) ticket: Option<u64>,
    /// The result of the read.
    pub(super) fetched: Vec<Run>,
}

impl Emptied for ColdRead {
    const EMPTY: &'static Self = &Self { ticket: None, fetched: Vec::new() };

    fn is_emptied(&self) -> bool {
        self.ticket.is_none() && self.fetched.is_empty()
    }
}

impl Core {
    /// Ends the replica's round: generates the messages that are due and appends all output to `out`.
    ///
    /// For an idle replica this only checks a few fields.
    pub fn take_output(&mut self, now: Time, out: &mut Output) {
        self.set_time(now);
        if self.has_output() {
            self.collect_output(out);
        }
        self.update_rest();
    }

    fn collect_output(&mut self, out: &mut Output) {
        // The round's messages are queued straight into the caller's buffer.
        move_all(&mut self.outbox.early, &mut out.early);
        std::mem::swap(&mut self.outbox.early, &mut out.early);
        self.round_bytes = 0;
        // Send the commit index before membership changes take effect. Otherwise a member that a change removes would
        // never learn that the change is committed.
        self.end_round();
        self.hand_out(&mut out.committed);
        self.scan();
        self.resume_deferred_campaign();
        if self.has_news() {
            self.announce();
        }
        let install = self.outbox.cold.get_mut().and_then(|cold| cold.install.take());
        if let Some(meta) = &install {
            out.install = Some(SnapshotMeta::clone(meta));
        }
        self.seal(install, out);
        std::mem::swap(&mut self.outbox.early, &mut out.early);
        if self.outbox.cold.get().is_some() {
            self.take_cold_output(out);
        }
        self.maybe_quiesce();
    }

    #[inline(never)]
    fn take_cold_output(&mut self, out: &mut Output) {
        let cold = &mut *self.outbox.cold;
        if let Some(meta) = cold.recover.take() {
            out.recover = Some(*meta);
        }
        out.reads.append(&mut cold.reads);
        out.refused.append(&mut cold.refused);
        out.closed.append(&mut cold.closed);
        out.snapshots_wanted.append(&mut cold.snapshots_wanted);
        out.fetches.append(&mut cold.fetches);
        out.events.append(&mut cold.events);
        // Keep the cold output's allocation if it has carried the results of client reads, since more reads are likely.
        if cold.reads.capacity() == 0 {
            self.outbox.cold.shrink();
        }
    }

    /// Whether [`Core::take_output`] would do anything.
    #[inline(always)]
    pub fn has_output(&self) -> bool {
        let o = &self.outbox;
        self.dirty
            || !o.early.is_empty()
            || o.has_held()
            || !o.cold.is_empty()
            || (self.apply.handed < self.may_hand_out()
                && self.apply.cold.ticket.is_none()
                && self.reads_on_when_applied().is_none())
            || self.must_scan()
            || self.durability.is_dirty(self.log.last().index, self.ballot())
            || self.quiesce.save_commit
            || self.has_news()
            || (self.role == Role::Leader && self.membership.auto_leave && self.pending_change <= self.apply.handed)
    }

    /// The last index that may be applied: committed, and locally durable. If an entry were applied before it is
    /// durable, a crash could leave the state machine ahead of the log.
    #[inline]
    fn may_hand_out(&self) -> Index {
        if plant::is("apply-before-durable") {
            return self.commit;
        }
        if self.guard != Guard::None {
            // The replica has no state machine that could apply the entries.
            return self.apply.handed;
        }
        self.commit.min(self.durability.durable())
    }

    /// The index that must be applied before more committed entries are read from disk. This limits outstanding data to
    /// two reads, so that a slow state machine cannot pull a log larger than memory off the disk.
    #[inline]
    pub fn reads_on_when_applied(&self) -> Option<Index> {
        let ApplyCursor { handed, applied, cold_from, .. } = self.apply;
        let is_cold = self.spills() || (handed < self.may_hand_out() && handed.next() < self.log.cached_from());
        (is_cold && self.guard == Guard::None && applied < cold_from && cold_from <= handed).then_some(cold_from)
    }

    fn hand_out(&mut self, committed: &mut Vec<Run>) {
        let mut left = self.config.handout_bytes_max;
        while left > 0 && self.apply.handed < self.may_hand_out() {
            let (lo, hi) = (self.apply.handed.next(), self.may_hand_out());
            let is_from_memory = self.apply.cold.get().is_none() && !self.spills();
            if let Some(run) = self.log.whole_run(lo, hi, left).filter(|run| is_from_memory && !concerns_protocol(run))
            {
                left -= run.encoded_len();
                self.apply.handed = run.last();
                committed.push(run.clone());
                continue;
            }
            let Some(runs) = self.next_committed(lo, hi, left) else { break };
            for run in runs {
                left = left.saturating_sub(run.encoded_len());
                self.hand_out_run(run, committed);
            }
        }
        self.review_lease_wait();
        self.maybe_leave_joint();
        self.end_round();
    }

    /// The committed runs from `lo` on. They come from memory, or from a completed disk read, in which case `bytes_max`
    /// is ignored. Returns `None` if the runs must be read from disk first.
    #[inline(never)]
    pub(super) fn next_committed(&mut self, lo: Index, hi: Index, bytes_max: usize) -> Option<SmallVec<Run, 1>> {
        let fetched = self.apply.cold.get_mut().map(|cold| std::mem::take(&mut cold.fetched)).unwrap_or_default();
        self.apply.cold.shrink();
        if fetched.first().is_some_and(|r| r.first() <= lo && r.last() >= lo) {
            self.apply.cold_from = lo;
            let within = fetched.iter().filter(|r| r.first() <= hi && r.last() >= lo);
            return Some(within.map(|r| r.slice(r.first().max(lo)..=r.last().min(hi))).collect());
        }
        let slice = if self.spills() { Slice::Cold { hi } } else { self.log.entries(lo, hi, bytes_max) };
        match slice {
            Slice::Runs(runs) => Some(runs),
            Slice::Cold { hi } => {
                if self.apply.cold.ticket.is_none() && self.reads_on_when_applied().is_none() {
                    let ticket = self.next_ticket();
                    self.apply.cold.ticket = Some(ticket);
                    self.outbox.cold.fetches.push(Fetch { ticket, lo, hi, bytes_max: FETCH_BYTES_MAX });
                }
                None
            }
            Slice::Compacted => unreachable!("entry {lo} was compacted before it was applied"),
        }
    }

    #[inline(never)]
    fn hand_out_run(&mut self, run: Run, committed: &mut Vec<Run>) {
        assert_eq!(run.first(), self.apply.handed.next(), "entries are handed out in order, each once");
        if concerns_protocol(&run) {
            self.interpret(&run);
        }
        self.apply.handed = run.last();
        committed.push(run);
    }

    /// Acts on the entries of a committed run that concern the protocol.
    #[cold]
    #[inline(never)]
    fn interpret(&mut self, run: &Run) {
        for entry in run.entries().filter(|e| e.kind == EntryKind::Config) {
            self.apply.handed = entry.index;
            let change =
                ConfigChange::decode(entry.payload).expect("config entries were decoded when they came into the log");
            self.put_into_effect(&change, entry.index);
        }
        self.apply.handed = run.last();
        if run.count() == 1 {
            self.learn_confirmed_change(run);
            run.lease_nanos().into_iter().for_each(|nanos| self.set_lease(nanos));
        }
    }

    /// Puts the committed change at `index` into effect. A change of a single voter is safe only because it takes
    /// effect after its commit and the commit index is saved. A joint change would also be safe if it took effect
    /// earlier.
    pub(super) fn put_into_effect(&mut self, change: &ConfigChange, index: Index) {
        let next = self.membership.after(change, index);
        let gone: SmallVec<ReplicaId, 4> = self.membership.replicas().filter(|r| !next.contains(*r)).collect();
        self.membership = Arc::new(next);
        self.is_voter = self.membership.is_voter(self.id);
        self.record_removed(&gone);
        self.outbox.cold.events.push(Event::MembershipChanged(index));
        self.delegation.changed = true;
        if self.role != Role::Leader {
            if !self.membership.contains(self.id) {
                self.revoke();
            }
            return;
        }
        sometimes!(self.membership.is_joint(), "leader-enters-a-joint-configuration");
        if !self.is_voter && self.config.step_down_on_removal {
            sometimes!("leader-removed");
            self.transfer_on_removal();
            return self.become_follower(self.term, None);
        }
        // A new member is probed with the last entry. The member counts as active, because it has had no chance to
        // answer yet.
        self.rebuild_peers(self.log.last().index, true);
        self.maybe_commit();
        // The heartbeat responses received so far for pending reads may form a quorum of the new configuration, and no
        // further response may come. The responses remain valid: a member that responded after a read arrived cannot
        // have elected another leader without this leader knowing.
        self.confirm_reads();
        self.dirty = true;
        self.end_round();
    }

    /// Whether the role, the leader or the term has changed since the last output.
    #[inline]
    fn has_news(&self) -> bool {
        self.announced != (self.role, self.leader, self.term)
    }

    #[cold]
    fn announce(&mut self) {
        let (role, leader, term) = self.announced;
        self.announced = (self.role, self.leader, self.term);
        if self.role != role {
            self.outbox.cold.events.push(Event::RoleChanged { role: self.role, term: self.term });
        }
        if self.leader != leader || (self.term != term && self.leader.is_some()) {
            self.outbox.cold.events.push(Event::LeaderChanged { leader: self.leader, term: self.term });
        }
    }

    /// Whether there are changes that the next output will seal into a batch.
    pub fn has_unsealed(&self) -> bool {
        self.durability.is_dirty(self.log.last().index, self.ballot())
    }

    /// Declares that the state from which this core was restored is still being written. The next output then includes
    /// a write, which completes after that earlier write. So messages that wait for durability wait for both.
    pub fn await_restored_state(&mut self) {
        self.quiesce.save_commit = true;
    }

    /// Writes the commit index with the next output, even if nothing else has changed.
    pub fn persist_commit(&mut self) {
        self.quiesce.save_commit = true;
    }

    /// Seals the unwritten changes of the log, term and vote into a batch, together with the messages that wait for
    /// that batch.
    fn seal(&mut self, install: Option<Box<SnapshotMeta>>, out: &mut Output) {
        #[cfg(feature = "plant")]
        self.let_planted_messages_out();
        let (last, ballot) = (self.log.last().index, self.ballot());
        let dirty = self.durability.is_dirty(last, ballot) || self.quiesce.save_commit;
        if !dirty && !self.durability.in_flight() {
            // All changes are durable already, so the messages that wait for durability can be sent at once.
            move_all(&mut self.outbox.held, &mut self.outbox.early);
            if let Some(ack) = self.outbox.ack.take() {
                self.outbox.early.push(ack.into_message(self.id));
            }
        }
        if !dirty && !self.outbox.has_held() {
            return;
        }
        let (unsealed, token) = self.durability.seal(self.now, last, ballot);
        if dirty {
            let (hard_state, from) = (self.hard_state(), unsealed.append_from);
            self.quiesce.sealed(hard_state.commit);
            let cut_tail = unsealed.cut_tail;
            match self.log.whole_run(from, last, usize::MAX) {
                Some(run) if out.persist.is_none() => {
                    out.persist.get_or_insert_with(|| Persist {
                        hard_state,
                        cut_tail,
                        runs: SmallVec::inline([run.clone()]),
                        install,
                    });
                }
                _ => {
                    let runs = self.log.tail_from(from).expect("entries stay cached until they are durable");
                    out.persist = Some(Persist { hard_state, cut_tail, runs, install });
                }
            }
        }
        out.token = Some(token);
        move_all(&mut self.outbox.held, &mut out.held);
        if let Some(ack) = self.outbox.ack.take() {
            push_with(&mut out.held, || ack.into_message(self.id));
        }
    }

    /// Planted bugs: releases messages before the state they depend on is durable.
    #[cfg(feature = "plant")]
    fn let_planted_messages_out(&mut self) {
        let clean = !self.durability.is_dirty(self.log.last().index, self.ballot());
        let mut kept = Vec::new();
        self.queue_ack();
        for message in std::mem::take(&mut self.outbox.held) {
            let too_early = match &message.body {
                Body::RequestVote { .. } => plant::is("request-vote-before-durable"),
                Body::AppendAccepted { .. } if clean && plant::is("duplicate-append-acked-in-flight") => true,
                _ => plant::is("ack-before-durable"),
            };
            if too_early { self.outbox.early.push(message) } else { kept.push(message) }
        }
        self.outbox.held = kept;
    }
}
