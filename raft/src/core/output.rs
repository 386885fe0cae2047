//! The output of a core's round, and the types that its methods take and return.

use super::Role;
use super::durability::PersistToken;
use crate::ids::{HardState, Index, ReplicaId, Term};
use crate::log::run::{Run, RunBuilder};
use crate::message::{Forwards, Message, RefusedReason, SnapshotMeta, TransferOutcome};
use smallvec::SmallVec;

/// The actions that the caller must take. Reusable: [`crate::Core::take_output`] appends to it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Output {
    /// Messages to send at once, because they depend on no pending write.
    pub early: Vec<Message>,
    /// Messages to send once `token`'s batch is durable, and with it everything accepted before they were created.
    pub held: Vec<Message>,
    /// What to make durable now.
    pub persist: Option<Persist>,
    /// Present exactly if `persist` is present or `held` is not empty. An empty batch completes after the earlier ones.
    pub token: Option<PersistToken>,
    /// Entries to apply, contiguous, each handed out once, all committed and durable here.
    pub committed: Vec<Run>,
    /// The log was reset: the state machine, if this is no witness, must recover from this snapshot before it applies
    /// any of `committed`.
    pub install: Option<SnapshotMeta>,
    /// The state machine must recover from this snapshot before applying `committed`; the log is kept. Occurs only
    /// under [`crate::Guard::NeedsSnapshot`]. The caller records it like a locally saved snapshot.
    pub recover: Option<SnapshotMeta>,
    /// Reads that may be served, or cannot be.
    pub reads: Vec<ReadReady>,
    /// Forwarded proposals that the leader will never append.
    pub refused: Vec<RefusedForward>,
    /// Replies to [`crate::Core::close_forwards`].
    pub closed: Vec<ClosedForwards>,
    /// Members that need a snapshot. Each is reported once, until [`crate::Core::snapshot_sending`] or
    /// `snapshot_finished`.
    pub snapshots_wanted: Vec<ReplicaId>,
    /// Cold reads to make, for [`crate::Core::fetched`].
    pub fetches: Vec<Fetch>,
    /// State changes to report.
    pub events: Vec<Event>,
}

impl Output {
    /// Empties it and keeps its memory.
    #[inline]
    pub fn clear(&mut self) {
        let Self { early, held, persist, token, committed, reads, refused, closed, snapshots_wanted, fetches, .. } =
            self;
        early.clear();
        held.clear();
        *persist = None;
        *token = None;
        committed.clear();
        reads.clear();
        refused.clear();
        closed.clear();
        snapshots_wanted.clear();
        fetches.clear();
        self.events.clear();
        (self.install, self.recover) = (None, None);
    }

    /// Like [`Output::clear`], for only the messages and writes.
    #[inline]
    pub fn clear_sent(&mut self) {
        self.early.clear();
        self.held.clear();
        (self.persist, self.token) = (None, None);
    }

    /// Whether it has more than messages, writes and committed entries.
    #[inline]
    pub fn has_notices(&self) -> bool {
        let Self {
            early: _,
            held: _,
            persist: _,
            token: _,
            committed: _,
            install,
            recover,
            reads,
            refused,
            closed,
            snapshots_wanted,
            fetches,
            events,
        } = self;
        let listed = reads.len() | refused.len() | closed.len() | snapshots_wanted.len() | fetches.len() | events.len();
        listed != 0 || install.is_some() || recover.is_some()
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What to make durable, in this order: `install`, `cut_tail`, `runs`; the hard state with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Persist {
    /// Term, vote and commit. Always given.
    pub hard_state: HardState,
    /// Removes the entries from this index on.
    pub cut_tail: Option<Index>,
    /// Appended right after the last entry.
    pub runs: SmallVec<Run, 1>,
    /// First of all resets the log to this snapshot. Boxed, because it is rare and large.
    pub install: Option<Box<SnapshotMeta>>,
}

/// The answer to [`crate::Core::read_index`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The number of the request.
    pub context: u64,
    /// The index that must be applied before reading; `None` if it cannot be served: ask again under a new number.
    pub index: Option<Index>,
}

/// The leader refused a run of this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedForward {
    /// The sequence number of the run's first entry.
    pub first_sequence: u64,
    /// The number of its entries.
    pub count: u32,
    /// The reason.
    pub reason: RefusedReason,
}

/// The leader of `term` no longer accepts these proposals. Those not in its log through `end` will never commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedForwards {
    /// The leader's term.
    pub term: Term,
    /// Which of this replica's forwarded proposals.
    pub forwards: Forwards,
    /// The last index that may hold one of them.
    pub end: Index,
}

/// A cold read: a request to read evicted entries from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Names the read in [`crate::Core::fetched`].
    pub ticket: u64,
    /// The first index wanted.
    pub lo: Index,
    /// The last index wanted.
    pub hi: Index,
    /// About how many bytes; at least one entry.
    pub bytes_max: usize,
}

/// The reason why a cold read failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FetchError {
    /// The entries were compacted meanwhile, or cannot be read at present.
    Gone,
    /// The entries are corrupt on disk and cannot be recovered locally.
    Damaged,
}

/// Something that happened to a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Event {
    /// Another leader is known, or none.
    LeaderChanged {
        /// The leader, if one is known.
        leader: Option<ReplicaId>,
        /// The term.
        term: Term,
    },
    /// The replica has another role.
    RoleChanged {
        /// The role.
        role: Role,
        /// The term.
        term: Term,
    },
    /// A membership took effect: the config entry's index, or the snapshot's change id.
    MembershipChanged(Index),
    /// A member responds, but repeated attempts to replicate to it have failed. Reported once until it advances.
    ReplicationStalled {
        /// The member.
        to: ReplicaId,
        /// The last index that it acknowledged.
        matched: Index,
    },
    /// A requested or automatic leader transfer ended; see [`crate::Core::transfer_leader`].
    TransferEnded {
        /// The replica that was to lead.
        to: ReplicaId,
        /// The outcome.
        outcome: TransferOutcome,
    },
    /// This replica was removed for good, and will never be needed again: its owner stops it, and may delete its data.
    Removed {
        /// The index of the change that removed it, or of a later change.
        change: Index,
    },
}

/// Options for a proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposeOptions {
    /// Whether a follower forwards the proposal to the leader. The default is `true`.
    pub forward: bool,
    /// If set, the proposal is appended only in this term.
    pub expected_term: Option<Term>,
}

impl Default for ProposeOptions {
    fn default() -> Self {
        Self { forward: true, expected_term: None }
    }
}

/// The status of an accepted proposal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Proposed {
    /// The proposal is in this leader's log.
    Appended {
        /// The leader's term. If entries of another term are applied at these indexes, the proposal was lost.
        term: Term,
        /// The index of its first entry.
        first: Index,
        /// The number of its entries.
        count: u32,
    },
    /// The proposal is on its way to the leader.
    Forwarded {
        /// The leader.
        to: ReplicaId,
    },
}

/// A rejected proposal, which is guaranteed not to be appended.
#[derive(Debug)]
pub struct Refused {
    /// The reason.
    pub reason: RefusedWhy,
    /// The proposal, back; empty for a membership change.
    pub chunk: Box<RunBuilder>,
}

/// Why a proposal was not taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusedWhy {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// This replica does not lead, and the proposal was not to be forwarded.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The term is not the one that the proposal was meant for.
    #[error("the current term {current} is not the proposal's expected term")]
    TermChanged {
        /// The current term.
        current: Term,
    },
    /// A witness takes no proposals.
    #[error("this replica is a witness: propose on another replica")]
    Witness,
    /// Too much is uncommitted.
    #[error("too many proposals are waiting to be applied: retry later")]
    Busy,
    /// Leadership is being handed over.
    #[error("a leader transfer is in progress: retry after it ends")]
    Transferring,
    /// The membership change cannot be made.
    #[error("membership change refused: {0}")]
    ConfigChange(#[source] crate::changer::ChangeError),
}
