//! Linearizable reads with ReadIndex (thesis section 6.4).
//!
//! A leader can serve a read at its commit index once a quorum confirms its leadership after the read arrived. Reads
//! are batched: one round of heartbeats confirms all reads that arrived before the round started. Responses carry the
//! round number, which restarts in each term; messages from other terms are dropped.
//!
//! A follower's request needs no round if the follower and the leader are a quorum. The request shows that the follower
//! was still in the leader's term after its read arrived.
//!
//! Invariants: a read joins only a round that starts after the read arrived; a round's index is the commit index at its
//! start; no round starts before the leader commits an entry of its own term, because until then it does not know which
//! earlier entries are committed.

use super::output::ReadReady;
use super::{Core, Role};
use crate::ids::{Index, ReplicaId, Term, Time};
use crate::lazy_box::Emptied;
use crate::membership::quorum;
use crate::message::Body;
use crate::plant;
use crate::sometimes;
use std::collections::VecDeque;

/// The most reads that a leader batches or a follower has pending. Further reads are told to retry.
const READS_MAX: usize = 64 * 1024;

/// The most rounds in flight. Beyond that, reads are batched for the next round.
const ROUNDS_MAX: usize = 256;

/// A read's requester (`None` for this replica) and context.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct ReadRequest {
    by: Option<ReplicaId>,
    context: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    number: u64,
    index: Index,
    reads: Vec<ReadRequest>,
}

/// The reads of one replica that are not answered yet.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reads {
    /// Leader: the reads that have arrived since the last round started.
    gathered: Vec<ReadRequest>,
    /// Leader: rounds that are not confirmed, oldest first.
    rounds: VecDeque<Round>,
    /// Leader: the number of the newest read round since this replica became leader.
    newest: u64,
    /// Follower: the IDs (contexts) of the read requests that were sent to the leader and are not answered yet.
    sent: Vec<u64>,
}

impl Emptied for Reads {
    const EMPTY: &'static Self = &Self { gathered: Vec::new(), rounds: VecDeque::new(), newest: 0, sent: Vec::new() };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

impl Reads {
    pub(super) fn is_idle(&self) -> bool {
        self.gathered.is_empty() && self.rounds.is_empty() && self.sent.is_empty()
    }

    /// Releases unused capacity.
    pub(super) fn shrink(&mut self) {
        self.gathered.shrink_to_fit();
        self.rounds.shrink_to_fit();
        self.sent.shrink_to_fit();
    }

    /// The number of the newest heartbeat round for reads since this replica became leader.
    pub(super) fn newest_round(&self) -> u64 {
        self.newest
    }

    /// The newest unconfirmed round, or 0 if there is none.
    fn open_round(&self) -> u64 {
        self.rounds.back().map_or(0, |r| r.number)
    }
}

impl Core {
    /// Requests an index for a linearizable read. The result arrives in [`crate::Output::reads`]. Never reuse a
    /// context: a stale response would be mistaken for the response to the new request.
    pub fn read_index(&mut self, now: Time, context: u64) {
        self.set_time(now);
        self.wake_for_read();
        // Neither a witness nor a replica that has lost its state can serve reads.
        if self.cannot_lead() {
            return self.outbox.cold.reads.push(ReadReady { context, index: None });
        }
        match (self.role, self.leader) {
            (Role::Leader, _) => self.gather_read(ReadRequest { by: None, context }),
            (_, Some(leader)) if self.reads.sent.len() < READS_MAX => {
                self.reads.sent.push(context);
                self.send_early(leader, Term::ZERO, Body::ReadIndex { context });
            }
            _ => self.outbox.cold.reads.push(ReadReady { context, index: None }),
        }
    }

    /// The index at which pending reads can be served. `confirmed` selects the members that have followed this leader
    /// in its current term at some time after the reads arrived. Returns `None` if those members are not a quorum, or
    /// if this replica is not a leader that knows the commit index.
    #[inline(always)]
    pub fn confirmed_read_index(&self, confirmed: impl Fn(ReplicaId) -> bool) -> Option<Index> {
        let is_confirmed = self.role == Role::Leader && self.is_quorum(|p| p.id == self.id || confirmed(p.id));
        (is_confirmed && self.knows_commit()).then_some(self.commit)
    }

    /// The answer to a [`Body::ReadIndex`] that has just come from `follower`, if the request needs no heartbeat round.
    pub fn read_index_for(&self, follower: ReplicaId) -> Option<Index> {
        let may_read = self.membership.contains(follower) && !self.membership.is_witness(follower);
        self.confirmed_read_index(|id| id == follower).filter(|_| may_read)
    }

    /// The leader to which the caller may send a [`Body::ReadIndex`] directly, bypassing the core. `None` unless a read
    /// would leave this replica's state unchanged.
    pub fn leader_for_reads(&self) -> Option<ReplicaId> {
        self.leader.filter(|_| self.role == Role::Follower && self.is_delegated() && !self.cannot_lead())
    }

    /// Until a leader commits an entry in its own term, it may not know what earlier leaders committed.
    #[inline]
    fn knows_commit(&self) -> bool {
        self.log.term_at(self.commit) == Some(self.term) || plant::is("read-before-own-commit")
    }

    /// Wakes the replica for a read, unless the group is delegated. In a delegated group the read's heartbeats change
    /// nothing, and the caller retries if they are lost.
    ///
    /// A follower that can delegate does not wake for a read. It relies on its leader, whose heartbeats wake the
    /// follower if necessary. Otherwise the follower would stay awake forever while its leader wrongly counts it as
    /// delegated.
    pub(super) fn wake_for_read(&mut self) {
        let stays = if self.role == Role::Leader { self.all_delegated() } else { self.config.delegates };
        if !stays {
            self.unquiesce();
        }
    }

    /// Cancels a read that the caller has retried or timed out.
    pub fn give_up_read(&mut self, context: u64) {
        let Some(Reads { gathered, rounds, sent, .. }) = self.reads.get_mut() else { return };
        sent.retain(|c| *c != context);
        let others = |read: &ReadRequest| read.by.is_some() || read.context != context;
        gathered.retain(others);
        rounds.iter_mut().for_each(|round| round.reads.retain(others));
        // Drop the rounds that have no reads left. Later rounds get their own confirmation from a majority.
        rounds.retain(|round| !round.reads.is_empty());
    }

    /// The number of pending local and forwarded reads.
    pub fn open_reads(&self) -> usize {
        let Reads { gathered, rounds, sent, .. } = &*self.reads;
        gathered.len() + sent.len() + rounds.iter().map(|round| round.reads.len()).sum::<usize>()
    }

    pub(super) fn on_read_index(&mut self, from: ReplicaId, context: u64) {
        if let Some(index) = self.read_index_for(from) {
            self.note_read();
            self.answer_read(ReadRequest { by: Some(from), context }, Some(index));
        } else if self.role == Role::Leader && !self.membership.is_witness(from) {
            self.gather_read(ReadRequest { by: Some(from), context });
        } else {
            self.answer_read(ReadRequest { by: Some(from), context }, None);
        }
    }

    pub(super) fn on_read_index_response(&mut self, context: u64, index: Option<Index>) {
        // An unknown context belongs to a read that was cancelled, or that failed because the leader changed.
        if let Some(at) = self.reads.sent.iter().position(|c| *c == context) {
            self.reads.sent.swap_remove(at);
            self.outbox.cold.reads.push(ReadReady { context, index });
        } else {
            self.dropped += 1;
        }
    }

    fn gather_read(&mut self, read: ReadRequest) {
        let knows = self.knows_commit();
        sometimes!(!knows, "read-before-the-terms-first-commit");
        if !knows || self.reads.gathered.len() >= READS_MAX {
            return self.answer_read(read, None);
        }
        match self.reads.rounds.back_mut() {
            Some(round) if plant::is("read-joins-a-running-round") => round.reads.push(read),
            _ => self.reads.gathered.push(read),
        }
        self.dirty = true;
    }

    /// Starts one round for all reads gathered since the last round.
    pub(super) fn start_read_round(&mut self) {
        if self.reads.gathered.is_empty() || self.reads.rounds.len() >= ROUNDS_MAX {
            return;
        }
        let index = self.commit;
        let Reads { gathered, rounds, newest, .. } = &mut *self.reads;
        *newest += 1;
        rounds.push_back(Round { number: *newest, index, reads: std::mem::take(gathered) });
        for at in 0..self.peers.len() {
            if self.peers[at].incoming || self.peers[at].outgoing {
                self.send_heartbeat(at);
            }
        }
        // If this replica is the only voter, it is a majority by itself.
        self.confirm_reads();
    }

    /// The read round to send in heartbeats.
    pub(super) fn open_read_round(&self) -> u64 {
        self.reads.open_round()
    }

    /// Records that a member answered a heartbeat of `round`, and so followed this leader after that round started.
    pub(super) fn confirm_read_round(&mut self, at: usize, round: u64) {
        if round > self.peers[at].read_round && round <= self.reads.newest {
            self.peers[at].read_round = round;
            self.confirm_reads();
        }
    }

    /// Answers the reads of all rounds that a majority has confirmed.
    pub(super) fn confirm_reads(&mut self) {
        if self.reads.rounds.is_empty() {
            return;
        }
        let id = self.id;
        let is_sure = |p: &crate::Progress| p.id == id || plant::is("leader-reads-alone");
        let reached = |p: &crate::Progress| Index(if is_sure(p) { u64::MAX } else { p.read_round });
        let confirmed = quorum::joint_index(
            self.peers.iter().filter(|p| p.incoming).map(reached),
            self.peers.iter().filter(|p| p.outgoing).map(reached),
        );
        while self.reads.rounds.front().is_some_and(|r| r.number <= confirmed.0) {
            let round = self.reads.rounds.pop_front().expect("the queue is not empty");
            for read in round.reads {
                self.answer_read(read, Some(round.index));
            }
            // The reads that arrived in the meantime can now be confirmed by a new heartbeat round.
            self.dirty |= !self.reads.gathered.is_empty();
        }
    }

    fn answer_read(&mut self, read: ReadRequest, index: Option<Index>) {
        match read.by {
            None => self.outbox.cold.reads.push(ReadReady { context: read.context, index }),
            Some(by) => self.send_early(by, Term::ZERO, Body::ReadIndexResponse { context: read.context, index }),
        }
    }

    /// Fails all pending reads after the leader changed or was lost.
    pub(super) fn fail_reads(&mut self) {
        if self.reads.is_idle() {
            drop(self.reads.take());
            return;
        }
        let Reads { gathered, rounds, sent, .. } = self.reads.take();
        sometimes!(!rounds.is_empty(), "read-round-cut-short");
        sometimes!(!sent.is_empty(), "forwarded-read-given-up");
        for read in rounds.into_iter().flat_map(|r| r.reads).chain(gathered) {
            self.answer_read(read, None);
        }
        for context in sent {
            self.outbox.cold.reads.push(ReadReady { context, index: None });
        }
    }
}
