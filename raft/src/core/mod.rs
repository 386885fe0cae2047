//! The protocol state of one replica.
//!
//! [`Core`] is a state machine: every input is a method, and [`Core::take_output`] collects every output. Each
//! submodule implements one part of the protocol: `election`, `replication` (leader side), `follower`, `proposals`,
//! `pacing`, `forwards`, `read`, `lease`, `transfer`, `target_check`, `promotion`, `removal`, `delegation`, `quiesce`,
//! `stateless`, `witness_hold`, and `ready` (building the output).
//!
//! An entry is *handed out* when it is returned to the caller to be applied.
//!
//! Invariants: `start <= handed <= commit <= last`; the term never decreases and a vote within a term never changes;
//! only a leader has `peers`. The core must not depend on clocks, disks, sockets or hosts.

pub(crate) mod config;
mod contact;
mod delegation;
pub(crate) mod durability;
mod election;
mod follower;
mod forwards;
pub(crate) mod lease;
#[cfg(feature = "model")]
mod model;
pub(crate) mod output;
pub(crate) mod pacing;
pub(crate) mod progress;
mod promotion;
mod proposals;
mod quiesce;
mod read;
mod ready;
mod removal;
mod replication;
mod splits;
mod stateless;
mod status;
mod target_check;
mod transfer;
mod witness_hold;

use crate::error::Violation;
use crate::ids::{HardState, Index, LogPos, ReplicaId, Term, Time};
use crate::in_place::push_with;
use crate::lazy_box::{Emptied, LazyBox};
use crate::log::Log;
use crate::log::run::Run;
use crate::membership::Membership;
use crate::message::{Body, Message, SnapshotMeta};
use crate::plant;
use crate::rng::Rng;
use config::CoreConfig;
use delegation::Delegation;
use durability::{Ballot, Durability, PersistToken};
use election::Votes;
use forwards::Fences;
use output::{ClosedForwards, Event, Fetch, ReadReady, RefusedForward};
use progress::{InflightBounds, Progress};
use promotion::CatchUpRounds;
use quiesce::QuiesceState;
use read::Reads;
use ready::ColdRead;
use removal::Removal;
use std::borrow::Borrow;
use std::sync::Arc;
use transfer::TransferState;
use witness_hold::WitnessHold;

/// The highest term or index accepted in a message, so that incrementing cannot overflow. Reaching this limit would
/// take a billion elections a second for a century.
const NUMBER_MAX: u64 = 1 << 62;

/// The recovered state from which a core starts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The last durable term, vote and commit.
    pub hard_state: HardState,
    /// The membership in effect at `applied`: the snapshot's, or the bootstrap's.
    pub membership: Arc<Membership>,
    /// The position just before the first retained entry.
    pub start: LogPos,
    /// The last entry; `start` when there is none.
    pub last: LogPos,
    /// The position of the first entry of each term in the retained log, in order.
    pub terms: Vec<LogPos>,
    /// A suffix of the log to cache. Older entries are fetched on demand.
    pub runs: Vec<Run>,
    /// The snapshot's index, which may be after `start`. Committed entries after it are handed out again, because the
    /// core needs their membership changes. An on-disk state machine skips the entries that it has already applied.
    pub applied: Index,
    /// The applied index reported by an on-disk state machine; zero for other kinds. This index is known to be
    /// committed. If the index is past the end of the log, the replica does not campaign until it has caught up.
    pub machine: Index,
    /// Restrictions on this replica after data loss.
    pub guard: Guard,
}

/// Restrictions on a replica after data loss. The replica requests a snapshot from the leader, and the snapshot lifts
/// the restrictions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Guard {
    /// Nothing is lost.
    #[default]
    None,
    /// The state machine cannot be recovered locally: no snapshot is readable, or a committed entry that it needs is
    /// corrupt. The hard state and the log's indexes and terms are intact. The replica votes and acknowledges, but does
    /// not serve reads or hand out entries. The replica leads only in order to replicate entries that no other
    /// candidate has.
    NeedsSnapshot {
        /// The index of the corrupt entry, or zero. The snapshot must include the entry at this index.
        through: Index,
    },
    /// The log lost entries whose acknowledgements a leader may have counted towards a quorum, so the replica neither
    /// votes nor acknowledges. The hard state must be intact: otherwise the replica must be replaced under a new ID.
    LostLog {
        /// The last index that this replica may have acknowledged. An older snapshot does not help.
        through: Index,
    },
}

/// A replica's current role.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Runs a pre-vote.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

/// Whether a replica should lead, given the health of its host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Willingness {
    /// The replica may lead.
    #[default]
    Willing,
    /// The replica campaigns late. Leadership is not transferred to the replica merely because it is the preferred
    /// leader.
    Reluctant,
    /// The replica campaigns late, and declines leader transfers.
    Unwilling,
}

/// The typical number of voters.
const MEMBERS_USUAL: usize = 3;

/// Message vectors are freed after each output, so each new vector reserves only its likely size.
#[inline]
fn reserve_first(messages: &mut Vec<Message>, capacity: usize) {
    if messages.capacity() == 0 {
        messages.reserve_exact(capacity);
    }
}

/// Output waiting for [`Core::take_output`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Outbox {
    early: Vec<Message>,
    held: Vec<Message>,
    /// The newest of the messages that wait for a durable write, if that message is an acknowledgement. Storing it here
    /// instead of in `held` saves an allocation in most rounds of a follower.
    ack: Option<Ack>,
    cold: LazyBox<ColdOutput>,
}

impl Outbox {
    fn has_held(&self) -> bool {
        self.ack.is_some() || !self.held.is_empty()
    }
}

/// A [`Body::AppendAccepted`] that later acknowledgements can be merged into.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ack {
    to: ReplicaId,
    term: Term,
    matched: Index,
}

impl Ack {
    fn into_message(self, from: ReplicaId) -> Message {
        Message { from, to: self.to, term: self.term, body: Body::AppendAccepted { matched: self.matched } }
    }
}

/// Infrequent output, allocated on demand.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct ColdOutput {
    reads: Vec<ReadReady>,
    refused: Vec<RefusedForward>,
    closed: Vec<ClosedForwards>,
    snapshots_wanted: Vec<ReplicaId>,
    fetches: Vec<Fetch>,
    events: Vec<Event>,
    /// The snapshot that the log was reset to.
    install: Option<Box<SnapshotMeta>>,
    /// The snapshot to recover the state machine from, leaving the log unchanged.
    recover: Option<Box<SnapshotMeta>>,
}

impl Emptied for ColdOutput {
    const EMPTY: &'static Self = &Self {
        reads: Vec::new(),
        refused: Vec::new(),
        closed: Vec::new(),
        snapshots_wanted: Vec::new(),
        fetches: Vec::new(),
        events: Vec::new(),
        install: None,
        recover: None,
    };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

/// Tracks how far the committed entries have been handed out to the state machine and applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ApplyCursor {
    /// The last index that was returned to the caller to be applied.
    handed: Index,
    /// The applied index that this replica started with, or a later index that the state machine has reported.
    applied: Index,
    /// The highest index that the state machine has reached since this replica started. The replica refuses to recover
    /// from a snapshot below this index.
    reached: Index,
    /// The last index that was scanned for membership changes while the state machine's state is lost, or zero.
    scanned: Index,
    /// The first index of the last read of evicted entries from disk.
    cold_from: Index,
    cold: LazyBox<ColdRead>,
}

/// The protocol state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Core {
    /// The settings. Cores with equal settings share this value, so its replica ID and seed are zeroed.
    config: Arc<CoreConfig>,
    id: ReplicaId,
    rng: Rng,
    /// The latest time passed in.
    now: Time,
    role: Role,
    term: Term,
    vote: ReplicaId,
    leader: Option<ReplicaId>,
    log: Log,
    durability: Durability,
    commit: Index,
    apply: ApplyCursor,
    membership: Arc<Membership>,
    /// Whether this replica is a voter of `membership`, in either the incoming or the outgoing set.
    is_voter: bool,
    /// Fixed for the replica's lifetime, because a witness's log lacks the payloads that any other role needs. No
    /// membership change affects this flag.
    is_witness: bool,
    guard: Guard,
    /// The state machine's applied index at startup. The replica does not campaign with a shorter log.
    catch_up_to: Index,
    /// The host has no capacity for entries.
    overloaded: bool,
    machine_stalled: bool,
    /// See [`Core::set_spilling`].
    spilling: bool,
    willingness: Willingness,
    /// This replica is unwilling to lead, but has seen a candidate with an older log. So the group may need it as
    /// leader.
    is_needed: bool,
    /// The highest index at which the log may contain a membership change that is not in effect yet.
    pending_change: Index,
    /// The start of the election timeout; for a leader, the start of the check-quorum interval.
    election_base: Time,
    election_timeout_nanos: u64,
    heartbeat_base: Time,
    votes: LazyBox<Votes>,
    /// Follower: the last index at which the log is known to match the leader's log, in this term.
    verified: Index,
    /// Follower: the highest commit index received from the leader in this term.
    leader_commit: Index,
    /// Leader: the members, by id.
    peers: Vec<Progress>,
    /// Leader: there may be messages to send to members at the end of the round.
    dirty: bool,
    /// This replica was removed or has lost its state machine's state, but the other members may need it to lead once
    /// more.
    asked_to_help: bool,
    /// Leader: this replica was elected although it was removed or has lost its state machine's state. It leads only
    /// until the other members know what is committed.
    helps_out: bool,
    /// Leader: the target of the leader transfer in progress.
    transferee: Option<ReplicaId>,
    transfer: LazyBox<TransferState>,
    removal: LazyBox<Removal>,
    /// Leader: the progress of learners that await promotion.
    rounds: LazyBox<CatchUpRounds>,
    /// Leader: the bytes of entries sent in this round, and the member that is served first in the round.
    round_bytes: usize,
    first_peer: usize,
    reads: LazyBox<Reads>,
    lease: LazyBox<lease::Lease>,
    /// Leader: forwarded proposals that must no longer be appended.
    fences: LazyBox<Fences>,
    witness_hold: LazyBox<WitnessHold>,
    quiesce: QuiesceState,
    delegation: Delegation,
    /// The election timeout has passed, and the campaign waits for the caller's permission.
    campaign_due: bool,
    last_ticket: u64,
    outbox: Outbox,
    /// The role, leader and term last reported in events.
    announced: (Role, Option<ReplicaId>, Term),
    /// The number of stale or invalid messages.
    dropped: u64,
}

impl Core {
    /// Creates a follower with no known leader from recovered state.
    ///
    /// # Errors
    /// If the recovered state is inconsistent.
    pub fn new(config: CoreConfig, restored: Restored, now: Time) -> Result<Self, Violation> {
        let Restored { hard_state, membership, start, last, terms, runs, applied, machine, guard } = restored;
        let is_witness = config.witness || membership.is_witness(config.replica);
        if !is_witness && runs.iter().any(Run::is_stripped) {
            return Err(Violation::Restored(
                "the log of a replica with a state machine contains witness entries without payloads",
            ));
        }
        let log = Log::restored(start, last, &terms, runs)?;
        let lost_log = matches!(guard, Guard::LostLog { .. });
        if hard_state.commit > last.index && !lost_log {
            return Err(Violation::Restored("the saved commit index is past the log"));
        }
        if applied > last.index && !lost_log {
            return Err(Violation::Restored("the state machine is ahead of the log"));
        }
        // The state machine may be ahead of the saved commit index. If the state machine is also ahead of the log, it
        // did not get its entries from this log. A later leader may then have overwritten the entries after the saved
        // commit index.
        let given = if machine <= last.index { machine } else { Index::ZERO };
        let commit = hard_state.commit.max(start.index).max(applied).max(given).min(last.index);
        let applied = applied.max(start.index).min(last.index);
        let reached = if guard == Guard::None { applied } else { Index::ZERO };
        let apply = ApplyCursor { handed: applied, applied, reached, ..ApplyCursor::default() };
        let ballot = Ballot { term: hard_state.term, vote: hard_state.vote };
        let mut core = Self {
            id: config.replica,
            rng: Rng::new(config.seed),
            now,
            role: Role::Follower,
            term: hard_state.term,
            vote: hard_state.vote,
            leader: None,
            durability: Durability::restored(log.last().index, ballot),
            log,
            commit,
            apply,
            is_voter: membership.is_voter(config.replica),
            is_witness,
            guard,
            catch_up_to: machine,
            overloaded: false,
            machine_stalled: false,
            spilling: false,
            willingness: Willingness::Willing,
            is_needed: false,
            membership,
            pending_change: Index::ZERO,
            election_base: now,
            election_timeout_nanos: 0,
            heartbeat_base: now,
            votes: LazyBox::default(),
            verified: Index::ZERO,
            leader_commit: Index::ZERO,
            peers: Vec::new(),
            dirty: false,
            asked_to_help: false,
            helps_out: false,
            transferee: None,
            transfer: LazyBox::default(),
            removal: LazyBox::default(),
            rounds: LazyBox::default(),
            round_bytes: 0,
            first_peer: 0,
            reads: LazyBox::default(),
            lease: LazyBox::default(),
            fences: LazyBox::default(),
            witness_hold: LazyBox::default(),
            quiesce: QuiesceState::restored(hard_state.commit),
            delegation: Delegation::default(),
            campaign_due: false,
            last_ticket: 0,
            outbox: Outbox::default(),
            announced: (Role::Follower, None, hard_state.term),
            dropped: 0,
            config: Arc::new(CoreConfig { replica: ReplicaId::ZERO, seed: 0, ..config }),
        };
        core.election_timeout_nanos = core.rng.jittered(core.config.election_timeout_nanos);
        if !applied.is_zero() {
            core.forget_lease_setting();
        }
        Ok(core)
    }

    /// Processes a message.
    ///
    /// No message causes a panic. Invalid messages are dropped and counted.
    ///
    /// # Errors
    /// If the message reveals an invariant violation. The core must not be used afterwards.
    pub fn step(&mut self, now: Time, message: impl Borrow<Message>) -> Result<(), Violation> {
        self.step_message(now, message.borrow())
    }

    fn step_message(&mut self, now: Time, message: &Message) -> Result<(), Violation> {
        self.set_time(now);
        if !self.is_valid(message) {
            self.dropped += 1;
            return Ok(());
        }
        let Message { from, term, ref body, .. } = *message;
        if matches!(body, Body::RequestVote { .. }) && self.notify_if_removed(from) {
            return Ok(());
        }
        self.heard(from, body);
        self.note_contact(from);
        if !term.is_zero() {
            if term > self.term && !self.on_higher_term(from, term, body) {
                self.dropped += 1;
                return Ok(());
            }
            if term < self.term {
                self.on_lower_term(from, body);
                return Ok(());
            }
        }
        match *body {
            Body::Append { prev, commit, ref runs } => self.on_append(from, prev, commit, runs)?,
            Body::AppendAccepted { matched } => self.on_accepted(from, matched),
            Body::AppendRejected { rejected, hint } => self.on_rejected(from, rejected, hint),
            Body::Heartbeat { commit, read_round, delegate } => {
                self.on_heartbeat(from, commit, read_round, delegate)?
            }
            Body::AppendPaused { matched } => self.on_paused(from, matched),
            Body::HeartbeatResponse { read_round, overloaded, delegated } => {
                self.on_heartbeat_response(from, read_round, overloaded, delegated);
                if overloaded {
                    self.transfer_declined(from);
                }
            }
            Body::Commit { commit } => self.on_commit(from, commit)?,
            Body::RequestVote { pre, last, .. } => self.on_request_vote(from, term, pre, last),
            Body::VoteResponse { pre, granted } => self.on_vote_response(from, term, pre, granted),
            Body::Snapshot(ref meta) => self.on_snapshot(from, SnapshotMeta::clone(meta), false)?,
            Body::WitnessSnapshot(ref meta) => self.on_snapshot(from, SnapshotMeta::clone(meta), true)?,
            Body::SnapshotNeeded { at_least } => self.on_snapshot_needed(from, at_least),
            Body::ReadIndex { context } => self.on_read_index(from, context),
            Body::ReadIndexResponse { context, index } => self.on_read_index_response(context, index),
            Body::Forward(ref run) => self.on_forward(from, run),
            Body::ForwardRefused { first_sequence, count, reason } => {
                self.outbox.cold.refused.push(RefusedForward { first_sequence, count, reason });
            }
            Body::CloseForwards { term, forwards } => self.on_close_forwards(from, term, forwards),
            Body::ForwardsClosed { term, forwards, end } => {
                self.on_forwards_closed(ClosedForwards { term, forwards, end });
            }
            Body::TimeoutNow => self.on_timeout_now(from),
            Body::Transfer { .. } | Body::TransferAnswer { .. } => self.dropped += 1,
            Body::Check { .. } | Body::CheckAnswer { .. } => self.dropped += 1,
            Body::Quiesce { round, last, commit } => self.on_quiesce(from, round, last, commit)?,
            Body::QuiesceResponse { round, agreed } => self.on_quiesce_response(from, round, agreed),
            Body::Removed { change } => self.on_removed(change),
        }
        self.update_rest();
        Ok(())
    }

    /// Whether the message is valid. It must be addressed to this replica by another replica, and its numbers must be
    /// in range. Its kind determines whether it has a term, and whether the sender must be a member.
    fn is_valid(&self, message: &Message) -> bool {
        let Message { from, to, term, body } = message;
        let termless = matches!(
            body,
            Body::ReadIndex { .. }
                | Body::ReadIndexResponse { .. }
                | Body::Forward(_)
                | Body::ForwardRefused { .. }
                | Body::CloseForwards { .. }
                | Body::ForwardsClosed { .. }
                | Body::Removed { .. }
        );
        let addressed = *to == self.id && *from != *to && !from.is_zero();
        let known = !termless
            || self.membership.contains(*from)
            || matches!(
                body,
                Body::ForwardRefused { .. }
                    | Body::ForwardsClosed { .. }
                    | Body::ReadIndexResponse { .. }
                    | Body::Removed { .. }
            );
        addressed && known && termless == term.is_zero() && term.0 <= NUMBER_MAX && numbers_in_range(body)
    }

    /// Records the time, ignoring backward jumps.
    fn set_time(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// The last sealed term and vote, which will be on disk once all in-flight batches are durable.
    pub fn sealed_vote(&self) -> (Term, ReplicaId) {
        let Ballot { term, vote } = self.durability.sealed_ballot();
        (term, vote)
    }

    /// Reports that the oldest sealed batch is durable.
    ///
    /// # Errors
    /// Currently none. Reserved for violations that show only when a batch completes.
    #[inline]
    pub fn persisted(&mut self, token: PersistToken) -> Result<(), Violation> {
        let ballot = self.durability.complete(&token);
        // A candidate counts its own vote only once the vote is durable. Otherwise it could win, crash, forget the
        // vote, and help to elect another leader in the same term.
        if self.role == Role::Candidate && ballot.term == self.term && ballot.vote == self.id {
            self.count_vote(self.id, true);
        }
        // Likewise a leader's own entries count towards the quorum once they are on its disk.
        if self.role == Role::Leader {
            self.count_own_log();
        }
        self.maybe_quiesce();
        self.update_rest();
        Ok(())
    }

    /// Reports that the state machine has applied everything through `index`.
    #[inline]
    pub fn applied(&mut self, index: Index) {
        assert!(index <= self.apply.handed, "applied {index}, handed out {}", self.apply.handed);
        self.apply.reached = self.apply.reached.max(index);
        self.apply.applied = self.apply.applied.max(index);
    }

    /// Reports that the state machine has yet to recover to the applied index that this replica started with.
    pub fn recover_first(&mut self) {
        self.apply.reached = Index::ZERO;
    }

    /// Whether entries that the state machine stored before this replica started have yet to be handed out again.
    pub fn is_replaying(&self) -> bool {
        self.guard == Guard::None && self.apply.handed < self.catch_up_to && self.catch_up_to <= self.commit
    }

    /// Discards the entries through `to`, which must be applied. The caller persists the compaction.
    pub fn compact(&mut self, to: Index) {
        assert!(to <= self.apply.applied, "compacting to {to}, applied {}", self.apply.applied);
        self.log.compact(to);
    }

    /// Prefetches the memory that a message or proposal needs, other than the core itself.
    #[inline(always)]
    pub fn prefetch_heap(&self) {
        if !self.peers.is_empty() {
            // Prefetching a constant number of bytes compiles to code without a loop.
            crate::prefetch::prefetch_range(self.peers.as_ptr().addr(), MEMBERS_USUAL * size_of::<Progress>());
            self.peers.iter().skip(MEMBERS_USUAL).for_each(crate::prefetch::prefetch);
        }
        self.log.prefetch();
        self.durability.prefetch();
    }

    /// Prefetches the oldest cached entries and the appends in flight, after [`Core::prefetch_heap`].
    #[inline]
    pub fn prefetch_entries(&self) {
        self.log.prefetch_entries();
        self.peers.iter().for_each(Progress::prefetch);
    }

    /// Evicts durable, applied runs that every member has. Also evicts durable, applied runs beyond
    /// `log_cache_bytes_max`, which are fetched from disk if needed later. Nothing is kept for absent members. A
    /// non-leader evicts all durable, applied runs: it does not need them, and each run may pin a receive buffer that
    /// also holds other groups' entries.
    #[inline]
    pub fn trim(&mut self) {
        let evictable = self.needed_after();
        if self.log.cached_from() <= evictable {
            self.trim_through(evictable);
        }
    }

    fn trim_through(&mut self, evictable: Index) {
        let present = self.peers.iter().filter(|p| !self.is_absent(p.id));
        self.log.evict(present.map(|p| p.matched).fold(evictable, Index::min), 0);
        if self.log.cached_bytes() > self.config.log_cache_bytes_max {
            self.trim_to(self.config.log_cache_bytes_max);
        }
    }

    /// Like [`Core::trim`], with an explicit limit.
    #[inline(never)]
    pub fn trim_to(&mut self, bytes_max: usize) {
        self.log.evict(self.needed_after(), bytes_max);
    }

    /// Entries after this index must stay cached, because they are not durable or not applied. A spilling replica, and
    /// a replica that has lost its state, need not cache committed, durable entries: they read those entries from disk
    /// when they can apply them.
    #[inline]
    fn needed_after(&self) -> Index {
        let applied = if self.guard == Guard::None && !self.spills() { self.apply.applied } else { self.commit };
        applied.min(self.durability.durable())
    }

    /// Sets whether committed entries wait for the state machine on disk instead of in memory. The entries are then
    /// evicted once durable, and read back when the entries handed out so far are applied. A spilling replica campaigns
    /// last and declines transfers. If it is elected anyway, it keeps new entries in memory and transfers leadership as
    /// soon as it can.
    pub fn set_spilling(&mut self, spilling: bool) {
        if spilling && !self.spilling {
            self.apply.cold_from = self.apply.handed;
        }
        self.spilling = spilling;
    }

    /// Whether the state machine cannot answer clients for now.
    pub fn machine_is_unavailable(&self) -> bool {
        self.machine_stalled || self.spilling
    }

    #[inline]
    fn spills(&self) -> bool {
        self.spilling && self.role != Role::Leader
    }

    /// Sets whether the host has no capacity for entries. While set, proposals are rejected as busy and leaders stop
    /// sending entries. Leaders learn from the next heartbeat response that the flag has been cleared.
    pub fn set_overloaded(&mut self, now: Time, overloaded: bool) {
        self.set_time(now);
        self.overloaded = overloaded;
    }

    /// Sets whether this replica should lead, given the health of its host. The replica still votes, and leads until
    /// the caller moves its leadership with [`Core::hand_over`]. A change may move the core's deadline earlier.
    pub fn set_willingness(&mut self, willingness: Willingness) {
        (self.willingness, self.is_needed) = (willingness, false);
    }

    /// Sets whether the state machine is stalled in a call. A stalled leader cannot answer clients or apply membership
    /// changes, so it transfers leadership to any eligible voter. A stalled follower declines transfers.
    pub fn set_machine_stalled(&mut self, now: Time, hangs: bool) {
        self.set_time(now);
        self.machine_stalled = hangs;
    }

    /// Reports that the state machine's state is lost and cannot be recovered locally. The replica then behaves as if
    /// started with [`Guard::NeedsSnapshot`]: the entries handed out so far no longer count as applied, but its
    /// acknowledgements of entries remain valid.
    pub fn lose_machine(&mut self, now: Time) {
        self.set_time(now);
        self.need_snapshot(Index::ZERO);
    }

    fn need_snapshot(&mut self, through: Index) {
        self.wake(self.now);
        if self.guard == Guard::None {
            self.guard = Guard::NeedsSnapshot { through };
            if self.role != Role::Follower {
                self.become_follower(self.term, None);
            }
        } else if self.guard == (Guard::NeedsSnapshot { through: Index::ZERO }) {
            self.guard = Guard::NeedsSnapshot { through };
        }
    }

    /// Whether the replica has work to do once its in-flight writes are durable. If not, the caller need not wake the
    /// replica when those writes complete.
    #[inline]
    pub fn awaits_disk(&self) -> bool {
        let acts = || match self.role {
            Role::Follower => false,
            Role::PreCandidate | Role::Candidate => true,
            Role::Leader => self.own_log_decides(),
        };
        self.durability.in_flight() && (self.commit > self.durability.durable() || self.is_quiescing() || acts())
    }

    /// Whether this replica is a witness or has lost data, and so cannot serve as a leader in any configuration.
    fn cannot_lead(&self) -> bool {
        let witness = self.is_witness && !plant::is("witness-campaigns");
        witness || self.guard != Guard::None
    }

    fn bounds(&self) -> InflightBounds {
        InflightBounds { appends: self.config.inflight_appends_max, bytes: self.config.inflight_bytes_max }
    }

    fn next_ticket(&mut self) -> u64 {
        self.last_ticket += 1;
        self.last_ticket
    }

    #[inline(always)]
    fn send_early(&mut self, to: ReplicaId, term: Term, body: Body) {
        reserve_first(&mut self.outbox.early, MEMBERS_USUAL - 1);
        push_with(&mut self.outbox.early, || Message { from: self.id, to, term, body });
    }

    fn send_held(&mut self, to: ReplicaId, body: Body) {
        self.queue_ack();
        reserve_first(&mut self.outbox.held, 1);
        self.outbox.held.push(Message { from: self.id, to, term: self.term, body });
    }

    /// Moves the pending acknowledgement from `Outbox::ack` to `Outbox::held`, so that later messages are queued after
    /// it.
    #[inline]
    fn queue_ack(&mut self) {
        if let Some(ack) = self.outbox.ack.take() {
            self.outbox.held.push(ack.into_message(self.id));
        }
    }

    fn ballot(&self) -> Ballot {
        Ballot { term: self.term, vote: self.vote }
    }

    /// Moves the commit index forward.
    fn commit_to(&mut self, index: Index) {
        if index > self.commit {
            assert!(index <= self.log.last().index, "commit {index} past the log's end {:?}", self.log.last());
            self.commit = index;
        }
    }
}

/// Whether all indexes and terms in the body can be incremented without overflow.
fn numbers_in_range(body: &Body) -> bool {
    let index = |i: &Index| i.0 <= NUMBER_MAX;
    let pos = |p: &LogPos| p.term.0 <= NUMBER_MAX && p.index.0 <= NUMBER_MAX;
    match body {
        Body::Append { prev, commit, runs } => {
            pos(prev) && index(commit) && runs.last().is_none_or(|r| r.last().0 <= NUMBER_MAX)
        }
        Body::AppendAccepted { matched } | Body::AppendPaused { matched } => index(matched),
        Body::SnapshotNeeded { at_least } => index(at_least),
        Body::Removed { change } => index(change),
        Body::ForwardsClosed { end, .. } => index(end),
        Body::AppendRejected { rejected, hint } => index(rejected) && pos(hint),
        Body::Heartbeat { commit, .. } | Body::Commit { commit } => index(commit),
        Body::RequestVote { last, .. } => pos(last),
        Body::Quiesce { last, commit, .. } => pos(last) && index(commit),
        Body::Snapshot(meta) | Body::WitnessSnapshot(meta) => pos(&meta.pos),
        _ => true,
    }
}
