//! Messages between the replicas of a group.
//!
//! A message has a sender, a receiver and the sender's term. The transport adds the group and its epoch. The core
//! decides which messages must wait for a disk write; see [`crate::Output`].

use crate::ids::{Index, LogPos, ReplicaId, Term};
use crate::log::run::Run;
use crate::membership::Membership;
use crate::membership::changer::ChangeError;
use smallvec::SmallVec;

/// A message between two replicas of one group.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// The sender.
    pub from: ReplicaId,
    /// The receiver.
    pub to: ReplicaId,
    /// The sender's term, or the proposed term in a pre-vote request. Zero for forwarded proposals and reads, their
    /// responses, and removal notices.
    pub term: Term,
    /// The content.
    pub body: Body,
}

/// The kinds of message.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Body {
    /// AppendEntries (paper section 5.3). An append with empty `runs` is a probe.
    Append {
        /// The entry just before the first entry sent.
        prev: LogPos,
        /// The leader's commit index.
        commit: Index,
        /// Contiguous runs that start right after `prev`.
        runs: SmallVec<Run, 1>,
    },
    /// The follower accepted the append. Its log durably matches the leader's log through `matched`.
    AppendAccepted {
        /// The last index that is known to match.
        matched: Index,
    },
    /// The follower rejected the append, because its log has no entry that matches `prev`.
    AppendRejected {
        /// The `prev` index that was refused.
        rejected: Index,
        /// The largest position at or before `rejected` at which the logs can match, judging by terms. The hint lets
        /// the leader find the point of divergence in few round trips.
        hint: LogPos,
    },
    /// The follower's host has no capacity for the entries. Its log durably matches through `matched`, and its
    /// heartbeat responses report when it has capacity again.
    AppendPaused {
        /// The last index that is known to match.
        matched: Index,
    },
    /// A leader's heartbeat. Carries a commit index that the follower can safely adopt, and confirms reads (thesis
    /// section 6.4).
    Heartbeat {
        /// The leader's commit index, capped at the index through which this follower's log is known to match.
        commit: Index,
        /// The number of the leader's newest heartbeat round that confirms reads, or 0 if no such round is in progress.
        read_round: u64,
        /// Offers delegation: the follower may stop its election timer, and leave failure detection to its host.
        delegate: bool,
    },
    /// The answer to a heartbeat. Also sent unprompted, to revoke a delegation.
    HeartbeatResponse {
        /// The read round of the heartbeat.
        read_round: u64,
        /// Whether the follower's host has no capacity for entries.
        overloaded: bool,
        /// Whether the follower has stopped its election timer, and relies on its host to detect the leader's failure.
        delegated: bool,
    },
    /// Tells a follower that the commit index has advanced, when there are no entries to send.
    Commit {
        /// The leader's commit index. The follower adopts the index as far as its log is known to match the leader's
        /// log. The follower also remembers the full index, because this message may arrive before the appends that it
        /// refers to.
        commit: Index,
    },
    /// RequestVote (paper section 5.2), and pre-vote (thesis section 9.6).
    RequestVote {
        /// Only asks whether a vote would be given; changes no state.
        pre: bool,
        /// The leader asked for this election (thesis section 3.10), so a voter must not refuse it just because that
        /// leader is still live.
        transfer: bool,
        /// The last entry of the candidate's log.
        last: LogPos,
    },
    /// The answer to a vote request.
    VoteResponse {
        /// Whether this answers a pre-vote.
        pre: bool,
        /// Whether the vote was given.
        granted: bool,
    },
    /// A snapshot that replaces entries which the leader's log no longer has. The core gets this message once the
    /// snapshot's files are durable on its host, so that the core can install the snapshot.
    Snapshot(Box<SnapshotMeta>),
    /// A snapshot for a witness, which has no state machine: only a position and a membership.
    WitnessSnapshot(Box<SnapshotMeta>),
    /// A follower cannot recover from its own log and needs a snapshot.
    SnapshotNeeded {
        /// The lowest index at which the snapshot may end.
        at_least: Index,
    },
    /// Asks the leader for the index that must be applied before a linearizable read (thesis section 6.4).
    ReadIndex {
        /// The number of this request, unique for the requesting replica.
        context: u64,
    },
    /// The leader's answer.
    ReadIndexResponse {
        /// The number of the request.
        context: u64,
        /// The index that must be applied before reading. `None` if the responder cannot serve reads: retry with a new
        /// context.
        index: Option<Index>,
    },
    /// Proposals that a follower forwards. Only the leader of the run's term may append them. The run's index is zero.
    Forward(Run),
    /// The leader did not append a forwarded run, and never will.
    ForwardRefused {
        /// The sequence number of the run's first entry.
        first_sequence: u64,
        /// The number of its entries.
        count: u32,
        /// The reason.
        reason: RefusedReason,
    },
    /// Asks the leader of a term to stop accepting the sender's forwarded proposals up to a sequence number.
    CloseForwards {
        /// The term in which the proposals were forwarded.
        term: Term,
        /// The forwarded proposals that the leader should stop accepting.
        forwards: Forwards,
    },
    /// The leader's reply to `CloseForwards`. Closed proposals that are not in the leader's log by now will never be
    /// appended.
    ForwardsClosed {
        /// The leader's term.
        term: Term,
        /// The forwarded proposals that the leader no longer accepts.
        forwards: Forwards,
        /// The last index of the leader's log.
        end: Index,
    },
    /// Tells the receiver to campaign now (thesis section 3.10).
    TimeoutNow,
    /// Requests a leader transfer. Handled by the engine, not the core.
    Transfer {
        /// The target.
        to: ReplicaId,
        /// A request ID, unique for the sender.
        question: u64,
    },
    /// The result of a leader transfer request. Handled by the engine, not the core.
    TransferAnswer {
        /// The target.
        to: ReplicaId,
        /// The request ID.
        question: u64,
        /// The result.
        answer: TransferAnswer,
    },
    /// Requests the receiver's state hash at a consistency check. Handled by the engine, not the core.
    Check {
        /// The index of the check's entry.
        index: Index,
    },
    /// The response to `Check`. Handled by the engine, not the core.
    CheckAnswer {
        /// The index of the check's entry.
        index: Index,
        /// The result.
        answer: CheckAnswer,
    },
    /// An idle leader asks a follower to quiesce. Sent once the leader's commit index is durable.
    Quiesce {
        /// The number of this attempt to quiesce, within the leader's term.
        round: u64,
        /// The last entry of the leader's log. The follower's last entry must be the same.
        last: LogPos,
        /// The leader's commit index. The follower's commit index must be the same.
        commit: Index,
    },
    /// The response to `Quiesce`.
    QuiesceResponse {
        /// The `round` of the `Quiesce` request that this message answers.
        round: u64,
        /// Whether the follower quiesces. If so, its log and commit index are durable.
        agreed: bool,
    },
    /// The addressee was removed, and will never be needed again.
    Removed {
        /// The index of the change that removed the receiver, or of a later change.
        change: Index,
    },
}

/// The forwarded proposals of one replica incarnation, up to a sequence number. Commands and membership changes have
/// separate, increasing sequences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Forwards {
    /// The random number that the proposing replica drew when it started, as in [`crate::Origin`].
    pub start: u64,
    /// Includes the commands whose sequence numbers are below this value.
    pub commands: u64,
    /// Includes the membership changes whose sequence numbers are below this value.
    pub changes: u64,
}

/// The outcome of a leader transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransferOutcome {
    /// The target leads.
    Done,
    /// The target was told to campaign, but no new leader was heard within an election timeout. If this replica still
    /// leads, it keeps leading. The target may still win.
    TimedOut,
    /// The target's log was still not complete after an election timeout. This replica goes on leading.
    TooFarBehind {
        /// How far the target's log was known to match.
        matched: Index,
        /// The end of the leader's log.
        last: Index,
    },
    /// The target is no longer a voter.
    TargetGone,
    /// A replica other than the target leads, or this replica lost its quorum or was removed.
    LostLeadership,
}

/// The reason why a leader transfer did not start.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum TransferRefused {
    /// Only a leader hands leadership over.
    #[error("this replica is not the leader")]
    NotLeader,
    /// The target does not vote.
    #[error("replica {0} is not a voter")]
    NotAVoter(ReplicaId),
    /// The target is a witness.
    #[error("replica {0} is a witness and cannot lead")]
    Witness(ReplicaId),
    /// The target is already the leader.
    #[error("the transfer target is already the leader")]
    AlreadyLeader,
    /// A transfer to another replica is in progress.
    #[error("a leader transfer to replica {0} is in progress: retry after it ends")]
    Busy(ReplicaId),
}

/// A leader's response to a follower's leader transfer request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TransferAnswer {
    /// The transfer was not begun.
    Refused(TransferRefused),
    /// The transfer has ended.
    Ended(TransferOutcome),
}

impl TransferAnswer {
    /// Encodes the response as a code and two arguments.
    pub fn to_parts(self) -> (u8, u64, u64) {
        match self {
            Self::Refused(TransferRefused::NotLeader) => (1, 0, 0),
            Self::Refused(TransferRefused::NotAVoter(r)) => (2, r.0, 0),
            Self::Refused(TransferRefused::Witness(r)) => (3, r.0, 0),
            Self::Refused(TransferRefused::AlreadyLeader) => (4, 0, 0),
            Self::Refused(TransferRefused::Busy(r)) => (5, r.0, 0),
            Self::Ended(TransferOutcome::Done) => (6, 0, 0),
            Self::Ended(TransferOutcome::TimedOut) => (7, 0, 0),
            Self::Ended(TransferOutcome::TooFarBehind { matched, last }) => (8, matched.0, last.0),
            Self::Ended(TransferOutcome::TargetGone) => (9, 0, 0),
            Self::Ended(TransferOutcome::LostLeadership) => (10, 0, 0),
        }
    }

    /// The inverse of [`Self::to_parts`]. Returns `None` for an unknown code.
    pub fn from_parts(number: u8, a: u64, b: u64) -> Option<Self> {
        Some(match number {
            1 => Self::Refused(TransferRefused::NotLeader),
            2 => Self::Refused(TransferRefused::NotAVoter(ReplicaId(a))),
            3 => Self::Refused(TransferRefused::Witness(ReplicaId(a))),
            4 => Self::Refused(TransferRefused::AlreadyLeader),
            5 => Self::Refused(TransferRefused::Busy(ReplicaId(a))),
            6 => Self::Ended(TransferOutcome::Done),
            7 => Self::Ended(TransferOutcome::TimedOut),
            8 => Self::Ended(TransferOutcome::TooFarBehind { matched: Index(a), last: Index(b) }),
            9 => Self::Ended(TransferOutcome::TargetGone),
            10 => Self::Ended(TransferOutcome::LostLeadership),
            _ => return None,
        })
    }
}

/// A replica's result for a consistency check, which is an entry of kind [`crate::EntryKind::Check`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CheckAnswer {
    /// The hash of the replica's state at the check's index.
    Hash(u64),
    /// The replica's state machine does not compute a hash of its state.
    NoHash,
    /// The replica has applied only through this index.
    Behind(Index),
    /// No hash is or will be available. Either the replica skipped the entry because of a snapshot or its on-disk
    /// state, or the check is too old.
    Skipped,
}

impl CheckAnswer {
    /// Encodes the response as a code and an argument.
    pub fn to_parts(self) -> (u8, u64) {
        match self {
            Self::Hash(hash) => (1, hash),
            Self::NoHash => (2, 0),
            Self::Behind(applied) => (3, applied.0),
            Self::Skipped => (4, 0),
        }
    }

    /// The inverse of [`Self::to_parts`]. Returns `None` for an unknown code.
    pub fn from_parts(number: u8, argument: u64) -> Option<Self> {
        Some(match number {
            1 => Self::Hash(argument),
            2 => Self::NoHash,
            3 => Self::Behind(Index(argument)),
            4 => Self::Skipped,
            _ => return None,
        })
    }
}

/// Why a forwarded proposal was not appended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum RefusedReason {
    /// The addressee is not the leader, or not in the term that the proposal is meant for.
    NotLeader,
    /// The leader is at capacity or is transferring leadership.
    Busy,
    /// The membership change cannot be made.
    ConfigChange(ChangeError),
}

/// A snapshot's log position and membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct SnapshotMeta {
    /// The last entry that the snapshot covers.
    pub pos: LogPos,
    /// The membership effective at that entry.
    pub membership: Membership,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_answer_about_a_transfer_travels() {
        let all: Vec<_> = (0..=u8::MAX).filter_map(|n| Some((n, TransferAnswer::from_parts(n, 7, 9)?))).collect();
        assert_eq!(all.len(), 10, "{all:?}");
        for (number, answer) in all {
            let (sent, a, b) = answer.to_parts();
            assert_eq!((sent, TransferAnswer::from_parts(sent, a, b)), (number, Some(answer)));
        }
    }

    #[test]
    fn every_answer_about_a_check_travels() {
        let all: Vec<_> = (0..=u8::MAX).filter_map(|n| Some((n, CheckAnswer::from_parts(n, 7)?))).collect();
        assert_eq!(all.len(), 4, "{all:?}");
        for (number, answer) in all {
            let (sent, argument) = answer.to_parts();
            assert_eq!((sent, CheckAnswer::from_parts(sent, argument)), (number, Some(answer)));
        }
    }
}
