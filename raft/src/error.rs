//! Invariant violations detected in messages or recovered state.

use crate::ids::{Index, LogPos, ReplicaId, Term};

/// A violation of Raft's invariants, revealed by a message or by corrupt state. The replica cannot continue safely, and
/// its host quarantines it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Violation {
    /// A leader tried to overwrite a committed entry.
    #[error("leader {from} overwrites the committed entry {index} (commit index {commit})")]
    CommittedOverwritten {
        /// The leader.
        from: ReplicaId,
        /// The first index that the leader overwrites.
        index: Index,
        /// This replica's commit index.
        commit: Index,
    },
    /// A leader's log differs from this replica's committed entries.
    #[error(
        "leader {from} lacks the committed entry {index}, so the group has continued without writes that this replica \
         has, as after a host's start on an older copy of its directory"
    )]
    LeaderLacksCommitted {
        /// The leader.
        from: ReplicaId,
        /// An index at which the logs differ.
        index: Index,
    },
    /// A leader tried to overwrite an entry that it sent in the same term.
    #[error("leader {from} overwrites entry {index}, which it sent in the same term {term}")]
    LeaderRewroteLog {
        /// The leader.
        from: ReplicaId,
        /// The first index that the leader overwrites.
        index: Index,
        /// The leader's term.
        term: Term,
    },
    /// A leader committed entries that this replica acknowledged but no longer has.
    #[error("leader {from} commits through index {commit}, but the log ends at {last}: acknowledged entries were lost")]
    CommitPastLog {
        /// The leader.
        from: ReplicaId,
        /// The commit index that the leader sent.
        commit: Index,
        /// The last index of the local log.
        last: Index,
    },
    /// Two replicas claim to be leader in the same term.
    #[error("replicas {first} and {second} both lead in term {term}")]
    TwoLeaders {
        /// The leader known so far.
        first: ReplicaId,
        /// The second leader.
        second: ReplicaId,
        /// The term.
        term: Term,
    },
    /// A membership change entry cannot be decoded.
    #[error("the membership change at index {index} can't be decoded")]
    ConfigEntry {
        /// The entry's index.
        index: Index,
    },
    /// A snapshot's last entry has a different term than the committed local entry at that index.
    #[error("snapshot at {snapshot:?} contradicts the log, which has term {term} at that index")]
    Snapshot {
        /// The last entry that the snapshot covers.
        snapshot: LogPos,
        /// The term of the local entry.
        term: Term,
    },
    /// The recovered state is inconsistent.
    #[error("restored state is inconsistent: {0}")]
    Restored(&'static str),
}
