//! One replica's protocol state, and what its owner gives it and sees of it.
//!
//! [`Core`] is a state machine: every input is a method, every output is collected and moved out by
//! [`Core::take_output`]. The protocol's parts are in modules of their own, each an `impl Core`: `election`,
//! `replication` (the leader's side), `follower`, `proposals`, `read`, `handout`.
//!
//! Invariants: `start <= handed <= commit <= last`; `term` never falls and a vote in it never changes; only a leader has
//! `peers`. Must not know: time beyond what it is told, disks, sockets, hosts.

pub(crate) mod config;
pub(crate) mod durability;
mod election;
mod follower;
mod forwards;
#[cfg(feature = "model")]
mod model;
pub(crate) mod output;
pub(crate) mod progress;
mod promotion;
mod proposals;
mod quiesce;
mod read;
mod ready;
mod removal;
mod replication;
mod status;
mod transfer;

use crate::error::Violation;
use crate::ids::{HardState, Index, LogPos, ReplicaId, Term, Time};
use crate::log::Log;
use crate::log::run::Run;
use crate::membership::Membership;
use crate::message::{Body, Message, SnapshotMeta};
use crate::plant;
use crate::rng::Rng;
use crate::spare::{Emptied, Spare};
use config::CoreConfig;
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
use std::sync::Arc;
use transfer::TransferState;

/// The highest term and index that a message may name. Beyond it counting up would overflow, and nobody gets there: it
/// would take a billion elections a second for a century.
const NUMBER_MAX: u64 = 1 << 62;

/// What recovery found, for a new core.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Restored {
    /// The last durable term, vote and commit.
    pub hard_state: HardState,
    /// The membership in effect at `applied`: the snapshot's, or the bootstrap's.
    pub membership: Arc<Membership>,
    /// The place just before the first entry that is kept.
    pub start: LogPos,
    /// The last entry; `start` when there is none.
    pub last: LogPos,
    /// The first entry of every term of the kept log, in order.
    pub terms: Vec<LogPos>,
    /// A suffix of the log to hold in memory. What is missing is read by tickets when it is needed.
    pub runs: Vec<Run>,
    /// What the state machine has already: the snapshot's index, which may be after `start`. Entries after it, through the
    /// commit index, are handed out again. A machine that keeps more on a disk of its own skips those it has: their
    /// membership changes are needed here.
    pub applied: Index,
    /// What a state machine with a disk of its own says it has applied; zero for others. It is known to be committed. If it
    /// is past the log's end, this replica does not campaign before it has caught up.
    pub machine: Index,
    /// What this replica must not do, because part of what it had is lost.
    pub guard: Guard,
}

/// What a replica must not do because part of what it had is lost. A snapshot of the leader's, which it asks for, ends it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Guard {
    /// Nothing is lost.
    #[default]
    None,
    /// The state machine can't go on by what is here: no snapshot can be read from which it could begin, or a committed entry
    /// that it needs is damaged. Hard state, and which entries the log has, are whole. It votes and acknowledges, and neither
    /// campaigns, nor serves reads, nor hands entries out.
    NeedsSnapshot {
        /// The entry that is damaged, or zero. An older snapshot does not help.
        through: Index,
    },
    /// The log lost entries, whose acknowledgements may have been counted. It neither votes nor acknowledges. Hard state
    /// is whole: where that may be lost too, the replica must be replaced under a new id.
    LostLog {
        /// The last index that this replica may have acknowledged. An older snapshot does not help.
        through: Index,
    },
}

/// What a replica is at the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks whether it could win.
    PreCandidate,
    /// Asks for votes.
    Candidate,
    /// Leads.
    Leader,
}

/// Voters of most groups.
const MEMBERS_USUAL: usize = 3;

/// Lists of messages leave with what is in them: the next one takes no more memory than it is likely to need.
fn reserve_first(messages: &mut Vec<Message>, capacity: usize) {
    if messages.capacity() == 0 {
        messages.reserve_exact(capacity);
    }
}

/// What waits to be moved out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Outbox {
    early: Vec<Message>,
    held: Vec<Message>,
    cold: Spare<ColdOutput>,
}

/// What few visits put out.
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
    /// The snapshot that the state machine begins from again, with the log as it was.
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

/// Entries on the way to the state machine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct ApplyCursor {
    /// The last index that was handed out.
    handed: Index,
    /// What the state machine said it has applied.
    applied: Index,
    /// The first entry of what the last cold read brought.
    cold_from: Index,
    cold: Spare<ColdRead>,
}

/// The protocol state of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Core {
    /// Shared with cores of the same settings: which replica this is, and its seed, are not in it.
    config: Arc<CoreConfig>,
    id: ReplicaId,
    rng: Rng,
    /// The latest time that it was told.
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
    /// Whether this replica is a voter of `membership`, in either half.
    is_voter: bool,
    /// Whether it is a witness.
    is_witness: bool,
    guard: Guard,
    /// It does not campaign with a log that ends before this: its state machine had more.
    catch_up_to: Index,
    /// This replica's host has no room for entries.
    overloaded: bool,
    /// The host takes no commands of clients at present.
    full: bool,
    machine_stalled: bool,
    /// The last index at which the log may hold a config entry that is not in effect.
    pending_change: Index,
    /// Since when the election timeout runs; for a leader, the start of its quorum check's interval.
    election_base: Time,
    election_timeout_nanos: u64,
    heartbeat_base: Time,
    votes: Spare<Votes>,
    /// Follower: the last index at which the log is known to be the leader's, in this term.
    verified: Index,
    /// Follower: the leader's commit index, as far as it was told in this term.
    leader_commit: Index,
    /// Leader: the members, by id.
    peers: Vec<Progress>,
    /// Leader: something may be due to members at the end of the round.
    dirty: bool,
    /// A replica that was removed: the others may need it to be elected once more.
    asked_to_help: bool,
    /// Leader: elected after it was removed, until the others know what is committed.
    helps_out: bool,
    /// Leader: whom leadership is being handed to.
    transferee: Option<ReplicaId>,
    transfer: Spare<TransferState>,
    removal: Spare<Removal>,
    /// Leader: how non-voting members that are to become voters catch up.
    rounds: Spare<CatchUpRounds>,
    /// Leader: bytes of entries sent in this round, and the member that comes first in it.
    round_bytes: usize,
    first_peer: usize,
    reads: Spare<Reads>,
    /// Leader: forwarded proposals that it appends no more.
    fences: Spare<Fences>,
    quiesce: QuiesceState,
    last_ticket: u64,
    outbox: Outbox,
    /// Role, leader and term as last told in events.
    announced: (Role, Option<ReplicaId>, Term),
    /// Messages that were of no use or made no sense.
    dropped: u64,
}

impl Core {
    /// A replica as recovery found it: a follower that knows no leader.
    ///
    /// # Errors
    /// When what was restored does not hang together.
    pub fn new(config: CoreConfig, restored: Restored, now: Time) -> Result<Self, Violation> {
        let Restored { hard_state, membership, start, last, terms, runs, applied, machine, guard } = restored;
        let is_witness = config.witness || membership.is_witness(config.replica);
        if !is_witness && runs.iter().any(Run::is_stripped) {
            return Err(Violation::Restored("the log of a replica with a state machine has a witness's runs"));
        }
        let log = Log::restored(start, last, &terms, runs)?;
        let lost_log = matches!(guard, Guard::LostLog { .. });
        if hard_state.commit > last.index && !lost_log {
            return Err(Violation::Restored("the saved commit index is past the log"));
        }
        if applied > last.index && !lost_log {
            return Err(Violation::Restored("the state machine is ahead of the log"));
        }
        // The saved commit index may be older than what a state machine was given. If that is past the log's end, this log is not
        // the one that it was given: what it has after the saved commit index may be what a later leader has overwritten.
        let given = if machine <= last.index { machine } else { Index::ZERO };
        let commit = hard_state.commit.max(start.index).max(applied).max(given).min(last.index);
        let applied = applied.max(start.index).min(last.index);
        let apply = ApplyCursor { handed: applied, applied, ..ApplyCursor::default() };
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
            full: false,
            machine_stalled: false,
            membership,
            pending_change: Index::ZERO,
            election_base: now,
            election_timeout_nanos: 0,
            heartbeat_base: now,
            votes: Spare::default(),
            verified: Index::ZERO,
            leader_commit: Index::ZERO,
            peers: Vec::new(),
            dirty: false,
            asked_to_help: false,
            helps_out: false,
            transferee: None,
            transfer: Spare::default(),
            removal: Spare::default(),
            rounds: Spare::default(),
            round_bytes: 0,
            first_peer: 0,
            reads: Spare::default(),
            fences: Spare::default(),
            quiesce: QuiesceState::restored(hard_state.commit),
            last_ticket: 0,
            outbox: Outbox::default(),
            announced: (Role::Follower, None, hard_state.term),
            dropped: 0,
            config: Arc::new(CoreConfig { replica: ReplicaId::ZERO, seed: 0, ..config }),
        };
        core.election_timeout_nanos = core.rng.jittered(core.config.election_timeout_nanos);
        Ok(core)
    }

    /// Takes a message.
    ///
    /// Whatever the message says, this does not panic. What makes no sense is dropped and counted.
    ///
    /// # Errors
    /// On a contradiction that can only mean that somebody broke the rules; the core must not be used any more.
    pub fn step(&mut self, now: Time, message: Message) -> Result<(), Violation> {
        self.set_time(now);
        if !self.is_valid(&message) {
            self.dropped += 1;
            return Ok(());
        }
        let Message { from, term, body, .. } = message;
        if matches!(body, Body::RequestVote { .. }) && self.notify_if_removed(from) {
            return Ok(());
        }
        self.heard(from, &body);
        if !term.is_zero() {
            if term > self.term && !self.on_higher_term(from, term, &body) {
                self.dropped += 1;
                return Ok(());
            }
            if term < self.term {
                self.on_lower_term(from, &body);
                return Ok(());
            }
        }
        match body {
            Body::Append { prev, commit, runs } => self.on_append(from, prev, commit, &runs)?,
            Body::AppendAccepted { matched } => self.on_accepted(from, matched),
            Body::AppendRejected { rejected, hint } => self.on_rejected(from, rejected, hint),
            Body::Heartbeat { commit, read_round } => self.on_heartbeat(from, commit, read_round)?,
            Body::AppendPaused { matched } => self.on_paused(from, matched),
            Body::HeartbeatResponse { read_round, overloaded } => {
                self.on_heartbeat_response(from, read_round, overloaded);
            }
            Body::Commit { commit } => self.on_commit(from, commit)?,
            Body::RequestVote { pre, last, .. } => self.on_request_vote(from, term, pre, last),
            Body::VoteResponse { pre, granted } => self.on_vote_response(from, term, pre, granted),
            Body::Snapshot(meta) => self.on_snapshot(from, *meta, false)?,
            Body::WitnessSnapshot(meta) => self.on_snapshot(from, *meta, true)?,
            Body::SnapshotNeeded { at_least } => self.on_snapshot_needed(from, at_least),
            Body::ReadIndex { context } => self.on_read_index(from, context),
            Body::ReadIndexResponse { context, index } => self.on_read_index_response(context, index),
            Body::Forward(run) => self.on_forward(from, &run),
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
        Ok(())
    }

    /// Whether the message can be looked at without fear: addressed here, by somebody else, of countable numbers, with a
    /// term where one is claimed and none where none is, and from a member where only members have a say.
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

    /// Notes the time. A clock that goes back is taken to stand still.
    fn set_time(&mut self, now: Time) {
        self.now = self.now.max(now);
    }

    /// The term and the vote that were sealed last: what the disk holds once all batches under way are durable.
    pub fn sealed_vote(&self) -> (Term, ReplicaId) {
        let Ballot { term, vote } = self.durability.sealed_ballot();
        (term, vote)
    }

    /// The oldest batch that was sealed is durable.
    ///
    /// # Errors
    /// None yet: room for contradictions that only show when a batch completes.
    pub fn persisted(&mut self, token: PersistToken) -> Result<(), Violation> {
        let ballot = self.durability.complete(&token);
        // A candidate counts its own vote only now. Had it counted it before, it could win, crash, forget that it voted
        // and help to elect another leader of the same term.
        if self.role == Role::Candidate && ballot.term == self.term && ballot.vote == self.id {
            self.count_vote(self.id, true);
        }
        // Likewise a leader's own entries count towards the quorum once they are on its disk.
        if self.role == Role::Leader {
            self.count_own_log();
        }
        self.maybe_quiesce();
        Ok(())
    }

    /// The state machine has applied everything through `index`.
    pub fn applied(&mut self, index: Index) {
        assert!(index <= self.apply.handed, "applied {index}, handed out {}", self.apply.handed);
        self.apply.applied = self.apply.applied.max(index);
    }

    /// Forgets the entries through `to`, which must be applied. The owner makes that durable by itself.
    pub fn compact(&mut self, to: Index) {
        assert!(to <= self.apply.applied, "compacting to {to}, applied {}", self.apply.applied);
        self.log.compact(to);
    }

    /// Reads a word here and there of its own memory and returns their mix, which means nothing: an owner of thousands
    /// calls it for several cores in a row, so that their memory is fetched side by side before each is used.
    pub fn warm(&self) -> u64 {
        let ids = self.id.0 ^ self.term.0 ^ self.commit.0 ^ self.log.last().index.0 ^ self.last_ticket;
        let times = self.election_base.0 ^ self.heartbeat_base.0 ^ self.announced.2.0 ^ self.apply.handed.0;
        let lens = self.outbox.early.len() ^ self.log.cached_bytes();
        ids ^ times ^ lens as u64 ^ self.durability.durable().0
    }

    /// As [`Core::warm`], for what [`Core::persisted`] looks at.
    pub fn warm_durable(&self) -> u64 {
        self.durability.warm() ^ self.log.last().index.0 ^ self.commit.0 ^ self.term.0
    }

    /// As [`Core::warm`], for what is a pointer further: members, the newest run.
    pub fn warm_deep(&self) -> u64 {
        let peers = self.peers.iter().map(|p| p.matched.0 ^ p.read_round).fold(0, |a, b| a ^ b);
        peers ^ self.log.newest_run_bytes() as u64
    }

    /// Drops runs beyond `log_cache_bytes_max` that are durable and applied, whatever members still need: those are read
    /// back by tickets. A replica that does not lead keeps none of them: nobody needs them, and each may keep all of what came with it
    /// in memory, other groups' entries included.
    pub fn trim(&mut self) {
        self.trim_to(if self.role == Role::Leader { self.config.log_cache_bytes_max } else { 0 });
    }

    /// As [`Core::trim`], with another bound than the configured one.
    pub fn trim_to(&mut self, bytes_max: usize) {
        self.log.evict(self.needed_after(), bytes_max);
    }

    /// What comes after this is needed in memory: it is not durable, or is to be applied. A replica without state applies nothing before it
    /// has some, and reads its log then.
    fn needed_after(&self) -> Index {
        let applied = if self.guard == Guard::None { self.apply.applied } else { self.commit };
        applied.min(self.durability.durable())
    }

    /// Whether this replica's host has no room for entries: then its log takes none. Proposals are refused as busy, and
    /// leaders stop sending it entries until it has room again, which they learn by the next heartbeat.
    pub fn set_overloaded(&mut self, now: Time, overloaded: bool) {
        self.set_time(now);
        self.overloaded = overloaded;
    }

    /// Whether this replica's host is short of what entries need, and keeps what is left for membership changes: as a leader it
    /// refuses commands as busy, its clients' own and forwarded ones. Another leader's entries it takes.
    pub fn set_full(&mut self, now: Time, full: bool) {
        self.set_time(now);
        self.full = full;
    }

    /// Whether the state machine is in a call that does not return. Such a leader answers nobody, and no change of members takes effect
    /// there: it hands leadership to whoever can take it. A follower does not take it over.
    pub fn set_machine_hangs(&mut self, now: Time, hangs: bool) {
        self.set_time(now);
        self.machine_stalled = hangs;
    }

    /// The state machine lost its state, and nothing here brings it back: from now on this replica is as one that started with
    /// [`Guard::NeedsSnapshot`]. What it was handed counts no more; what it has acknowledged does.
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
        }
    }

    /// Whether this replica does something as soon as what is being written is durable. Of others nobody has to be told.
    pub fn awaits_disk(&self) -> bool {
        let acts = || match self.role {
            Role::Follower => false,
            Role::PreCandidate | Role::Candidate => true,
            Role::Leader => self.own_log_decides(),
        };
        self.durability.in_flight() && (self.commit > self.durability.durable() || self.is_falling_quiet() || acts())
    }

    /// Whether this replica can't lead whatever the configuration says: a witness, or one that lost part of what it had.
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

    fn send_early(&mut self, to: ReplicaId, term: Term, body: Body) {
        reserve_first(&mut self.outbox.early, MEMBERS_USUAL - 1);
        self.outbox.early.push(Message { from: self.id, to, term, body });
    }

    fn send_held(&mut self, to: ReplicaId, body: Body) {
        reserve_first(&mut self.outbox.held, 1);
        self.outbox.held.push(Message { from: self.id, to, term: self.term, body });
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

/// Whether all indexes and terms in the body can be counted up from without overflow.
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
