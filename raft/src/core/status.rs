//! Accessors for a core's state. No accessor changes the core's behaviour.

use super::config::CoreConfig;
use super::progress::Progress;
use super::{Core, Guard, Role};
use crate::ids::{HardState, Index, LogPos, ReplicaId, Term};
use crate::log::run::Run;
use crate::membership::Membership;
use crate::message::Body;
use smallvec::SmallVec;
use std::sync::Arc;

impl Core {
    /// This replica.
    pub fn replica(&self) -> ReplicaId {
        self.id
    }

    /// The current role.
    pub fn role(&self) -> Role {
        self.role
    }

    /// The latest term that this replica has seen.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The candidate that this replica voted for in this term, or zero.
    pub fn vote(&self) -> ReplicaId {
        self.vote
    }

    /// The leader of this term, if it is known.
    pub fn leader(&self) -> Option<ReplicaId> {
        self.leader
    }

    /// The commit index.
    pub fn commit(&self) -> Index {
        self.commit
    }

    /// The group's commit index, if this replica has learned it from the current leader and has the log through that
    /// index. A heartbeat is not enough, because its commit index is capped at what the follower has acknowledged.
    pub fn group_commit(&self) -> Option<Index> {
        let is_told = self.role == Role::Leader
            || self.is_quiesced()
            || (!self.leader_commit.is_zero() && self.commit >= self.leader_commit);
        (is_told && self.log.term_at(self.commit) == Some(self.term)).then_some(self.commit)
    }

    /// The run that [`Core::propose`] has just forwarded.
    pub fn last_forwarded(&self) -> Option<&Run> {
        match &self.outbox.early.last()?.body {
            Body::Forward(run) => Some(run),
            _ => None,
        }
    }

    /// The last index of the log's durable prefix.
    pub fn durable(&self) -> Index {
        self.durability.durable()
    }

    /// The last index that was handed out to be applied.
    pub fn handed(&self) -> Index {
        self.apply.handed
    }

    /// The applied index reported by the state machine.
    pub fn applied_index(&self) -> Index {
        self.apply.applied
    }

    /// The last entry of the log.
    pub fn last(&self) -> LogPos {
        self.log.last()
    }

    /// The position just before the first entry of the log.
    pub fn start(&self) -> LogPos {
        self.log.start()
    }

    /// The log's start and the first entry of each term, as they would be after compacting through `to`.
    pub fn log_without(&self, to: Index) -> (LogPos, Vec<LogPos>) {
        let (start, terms) = self.log.without(to);
        (start, terms.into_vec())
    }

    /// The term of the entry at `index`. Never needs a disk. `None` outside of the log.
    pub fn term_at(&self, index: Index) -> Option<Term> {
        self.log.term_at(index)
    }

    /// The membership in effect.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// Term, vote and commit as they are now, durable or not.
    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.commit }
    }

    /// The membership in effect, for sharing between cores.
    pub fn shared_membership(&self) -> &Arc<Membership> {
        &self.membership
    }

    /// The settings without replica ID and seed, for sharing between cores.
    pub fn shared_config(&self) -> &Arc<CoreConfig> {
        &self.config
    }

    /// Saves memory by sharing the given membership and settings, where they equal the core's own.
    pub fn share(&mut self, membership: &Arc<Membership>, config: &Arc<CoreConfig>) {
        if *self.membership == **membership {
            self.membership = Arc::clone(membership);
        }
        if *self.config == **config {
            self.config = Arc::clone(config);
        }
    }

    /// The leader's view of a member. `None` for non-members, or if this replica is not the leader.
    #[inline]
    pub fn progress(&self, replica: ReplicaId) -> Option<&Progress> {
        self.peers.iter().find(|p| p.id == replica)
    }

    /// Whether this replica votes in the membership in effect.
    pub fn is_voter(&self) -> bool {
        self.is_voter
    }

    /// Whether this replica is a witness, which has no state machine and applies only membership changes.
    pub fn is_witness(&self) -> bool {
        self.is_witness
    }

    /// The current restrictions after data loss.
    pub fn guard(&self) -> Guard {
        self.guard
    }

    /// The target of the leader transfer in progress.
    pub fn transferee(&self) -> Option<ReplicaId> {
        self.transferee
    }

    /// The lowest index at which a snapshot for this member may end.
    pub fn snapshot_floor(&self, replica: ReplicaId) -> Index {
        let said = self.progress(replica).map_or(Index::ZERO, |p| p.snapshot_floor);
        said.max(self.log.start().index)
    }

    /// Whether the per-round byte limit left entries unsent. Those entries are sent in the next round, or on the next
    /// acknowledgement.
    pub fn has_more_to_send(&self) -> bool {
        self.role == Role::Leader && self.dirty
    }

    /// Bytes of log in memory.
    pub fn cached_bytes(&self) -> usize {
        self.log.cached_bytes()
    }

    /// The part of [`Core::cached_bytes`] that [`Core::trim_to`] cannot evict: entries not yet durable or reported
    /// applied.
    pub fn needed_bytes(&self) -> usize {
        self.log.cached_bytes_after(self.needed_after())
    }

    /// All runs from `index` to the log's end; `None` when some are not in memory. Used to encode the log's uncommitted
    /// entries again.
    pub fn tail_from(&self, index: Index) -> Option<SmallVec<Run, 1>> {
        self.log.tail_from(index)
    }

    /// How many messages were dropped: unknown senders, stale answers, malformed content.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    /// Whether a batch is sealed and not durable yet.
    pub fn persist_in_flight(&self) -> bool {
        self.durability.in_flight()
    }
}
