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
    /// Messages to send once `token`'s batch is durable. Every change to the log, term or vote that the core made
    /// before it created these messages is then durable too.
    pub held: Vec<Message>,
    /// What to make durable now.
    pub persist: Option<Persist>,
    /// Present exactly if `persist` is present or `held` is not empty. An empty batch completes after the earlier
    /// batches.
    pub token: Option<PersistToken>,
    /// Contiguous entries to apply. All are committed and locally durable, and each is handed out once.
    pub committed: Vec<Run>,
    /// The snapshot that the log was reset to. Except on a witness, the state machine must recover from this snapshot
    /// before it applies any of `committed`.
    pub install: Option<SnapshotMeta>,
    /// The state machine must recover from this snapshot before applying `committed`; the log is kept. Occurs only
    /// under [`crate::Guard::NeedsSnapshot`]. The caller records the snapshot like a locally saved snapshot.
    pub recover: Option<SnapshotMeta>,
    /// The results of read requests: an index to read at, or a failure.
    pub reads: Vec<ReadReady>,
    /// Forwarded proposals that the leader will never append.
    pub refused: Vec<RefusedForward>,
    /// Replies to [`crate::Core::close_forwards`].
    pub closed: Vec<ClosedForwards>,
    /// Members that need a snapshot. Each member is reported once, and not again before a call of
    /// [`crate::Core::snapshot_sending`] or `snapshot_finished`.
    pub snapshots_wanted: Vec<ReplicaId>,
    /// Reads of evicted entries that the caller must perform, and complete with [`crate::Core::fetched`].
    pub fetches: Vec<Fetch>,
    /// State changes to report.
    pub events: Vec<Event>,
}

impl Output {
    /// Empties the output and keeps its allocations.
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

    /// Whether the output has anything besides messages, writes and committed entries.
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

    /// Whether the output is empty.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// What to make durable, in this order: `install`, `cut_tail`, `runs`. The hard state is written together with them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Persist {
    /// The term, vote and commit index. Present in every write, even if they are unchanged.
    pub hard_state: HardState,
    /// Removes the entries from this index on.
    pub cut_tail: Option<Index>,
    /// The runs to append right after the last entry.
    pub runs: SmallVec<Run, 1>,
    /// The snapshot to reset the log to, before any other change. Boxed, because it is rare and large.
    pub install: Option<Box<SnapshotMeta>>,
}

/// The answer to [`crate::Core::read_index`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadReady {
    /// The number with which the caller identified the read request.
    pub context: u64,
    /// The index that must be applied before reading. `None` if the read cannot be served: retry with a new context.
    pub index: Option<Index>,
}

/// A run that this replica forwarded and the leader refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RefusedForward {
    /// The sequence number of the run's first entry.
    pub first_sequence: u64,
    /// The number of its entries.
    pub count: u32,
    /// The reason.
    pub reason: RefusedReason,
}

/// The leader of `term` no longer accepts these proposals. Proposals that are not in its log through `end` will never
/// commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClosedForwards {
    /// The leader's term.
    pub term: Term,
    /// The forwarded proposals of this replica that were closed.
    pub forwards: Forwards,
    /// The last index at which the leader may have appended one of the closed proposals.
    pub end: Index,
}

/// A cold read: a request to read evicted entries from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fetch {
    /// Identifies the read in [`crate::Core::fetched`].
    pub ticket: u64,
    /// The first index wanted.
    pub lo: Index,
    /// The last index wanted.
    pub hi: Index,
    /// The approximate limit on the bytes to read. At least one entry must be read.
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
    /// The known leader has changed, or the replica no longer knows a leader.
    LeaderChanged {
        /// The leader, if one is known.
        leader: Option<ReplicaId>,
        /// The term.
        term: Term,
    },
    /// The replica's role has changed.
    RoleChanged {
        /// The role.
        role: Role,
        /// The term.
        term: Term,
    },
    /// A membership took effect. The value is the config entry's index, or the snapshot's change ID.
    MembershipChanged(Index),
    /// A member responds, but repeated attempts to replicate to it have failed. Reported once until the member's log
    /// advances.
    ReplicationStalled {
        /// The member.
        to: ReplicaId,
        /// The last index that the member acknowledged.
        matched: Index,
    },
    /// A requested or automatic leader transfer ended; see [`crate::Core::transfer_leader`].
    TransferEnded {
        /// The replica that was to lead.
        to: ReplicaId,
        /// The outcome.
        outcome: TransferOutcome,
    },
    /// This replica was removed for good, and will never be needed again. The caller stops the replica, and may delete
    /// its data.
    Removed {
        /// The index of the change that removed the replica, or of a later change.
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
    /// The rejected chunk, returned to the caller. Empty for a membership change.
    pub chunk: Box<RunBuilder>,
}

/// The reason why a proposal was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RefusedWhy {
    /// No leader is known.
    #[error("no leader is known")]
    NoLeader,
    /// This replica does not lead, and the proposal was not to be forwarded.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The current term differs from the proposal's expected term.
    #[error("the current term {current} is not the proposal's expected term")]
    TermChanged {
        /// The current term.
        current: Term,
    },
    /// This replica is a witness, and a witness accepts no proposals.
    #[error("this replica is a witness: propose on another replica")]
    Witness,
    /// Too many entries are uncommitted.
    #[error("too many proposals are waiting to be applied: retry later")]
    Busy,
    /// Leadership is being handed over.
    #[error("a leader transfer is in progress: retry after it ends")]
    Transferring,
    /// The membership change cannot be made.
    #[error("membership change refused: {0}")]
    ConfigChange(#[source] crate::changer::ChangeError),
}
