//! Host and replica events, and the queue that carries them to a listener.
//!
//! Invariants: emitting never waits for the listener. The queue is bounded and counts dropped events. Without a
//! listener, nothing is queued.

use crossbeam_channel::{Receiver, Sender};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, Membership, ReplicaId, StoreId, Term};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The queue's capacity. Further events are counted and dropped.
const EVENTS_MAX: usize = 64 * 1024;

/// An event on a host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HostEvent {
    /// An event of one of this host's replicas.
    Replica {
        /// The group.
        group: GroupId,
        /// The replica on this host.
        replica: ReplicaId,
        /// The event.
        what: ReplicaEvent,
    },
    /// Nothing was received from a peer within the timeout. Its replicas are presumed to be down.
    HostSuspected(HostId),
    /// A suspected peer is reachable again.
    HostReachable(HostId),
    /// A connection to or from a peer was made. The event is not repeated for further connections of that peer, unless
    /// a connection was lost or failed.
    #[non_exhaustive]
    ConnectionEstablished {
        /// The peer.
        host: HostId,
    },
    /// An attempt to connect to a peer failed. Attempts continue, and are not reported while the reason stays the same.
    #[non_exhaustive]
    ConnectionFailed {
        /// The peer.
        host: HostId,
        /// The error.
        reason: String,
    },
    /// The host has begun to close, and has not stopped its replicas yet.
    ShuttingDown,
    /// A peer's store ID changed: it was wiped, or another host took its ID. Its old replicas are fenced and must be
    /// replaced.
    StoreReplaced {
        /// The host.
        host: HostId,
        /// The previous store ID.
        before: StoreId,
        /// The new store ID.
        now: StoreId,
    },
    /// A peer's store lacks data that it is known to have had: its directory is an older copy. The peer is fenced.
    StoreRolledBack {
        /// The host.
        host: HostId,
    },
    /// A peer has seen a later state of this host's store: the data directory is an older copy. The host stops serving,
    /// and the directory cannot be opened again. Remove it and replace its replicas.
    RolledBack {
        /// The peer that reported the rollback.
        reported_by: HostId,
    },
    /// The log store failed or one of the host's threads panicked, and the host has stopped serving.
    ///
    /// A host also reports this event at each start if it has missed a restore or a rebuild of the catalog, or was
    /// declared lost. Exit the process, and follow the instructions in the event's text. After a disk error, restart
    /// once the disk works: no acknowledged write is lost.
    LogFailed(String),
    /// The free disk space is below the reserve. The host refuses proposals other than deletions, and moves its leaders
    /// to hosts with space. Take snapshots and compact logs, or add space.
    #[non_exhaustive]
    DiskSpaceLow {
        /// The free space.
        free_bytes: u64,
        /// The reserve in effect.
        reserve_bytes: u64,
    },
    /// The free disk space is below half of the reserve. The host also refuses deletions and entries from other hosts.
    #[non_exhaustive]
    DiskFull {
        /// The free space.
        free_bytes: u64,
        /// The reserve in effect.
        reserve_bytes: u64,
    },
    /// There is enough disk space again, and the host accepts proposals.
    #[non_exhaustive]
    DiskSpaceRecovered {
        /// The free space.
        free_bytes: u64,
        /// The reserve in effect.
        reserve_bytes: u64,
    },
}

/// An event of a replica on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ReplicaEvent {
    /// The known leader changed.
    LeaderChanged {
        /// The new leader, if known.
        leader: Option<ReplicaId>,
        /// The term.
        term: Term,
    },
    /// A membership took effect on this replica.
    MembershipChanged(Arc<Membership>),
    /// The replica has applied a split, and its state machine has dropped the child's part. An in-memory state machine
    /// repeats this if it replays the split after a restart.
    Split {
        /// The new group.
        child: GroupId,
        /// The index of the split.
        index: Index,
    },
    /// The replica started.
    Started,
    /// The replica was stopped on request, and can be restarted.
    Stopped,
    /// The replica was removed from its group and has stopped permanently. Its data can be removed.
    Removed {
        /// The index of the membership change that removed it, or of a later change.
        change: Index,
    },
    /// A restore or a rollback has stored this replica, and no factory manages it. Start it, as with `resume_all`.
    Restored {
        /// The group's new epoch.
        epoch: GroupEpoch,
    },
    /// The replica stopped because a restore or a recovery has moved the group to a later epoch.
    Superseded {
        /// The group's epoch.
        by: GroupEpoch,
    },
    /// A peer's replica of this group was created from other members or another export, so the two ignore each other.
    /// Both hosts report this, once per peer and start.
    #[non_exhaustive]
    OriginMismatch {
        /// The peer's host.
        host: HostId,
        /// The peer's replica.
        peer: ReplicaId,
        /// Instructions for the operator.
        remedy: &'static str,
    },
    /// The replica stopped after an [`OriginMismatch`](Self::OriginMismatch): too few voters share its origin for a
    /// quorum, or the replica is empty and the peer has data. The replica's data is kept. If the group has already
    /// added the replica, and the replica never had a log entry or snapshot, start it with `Join` under the same ID.
    /// Otherwise replace the replica under a new ID.
    OriginRejected,
    /// The replica was restarted with a bootstrap list that matches no membership it knows, and uses its stored
    /// members. Either the list is wrong, or the replica has missed a membership change.
    #[non_exhaustive]
    BootstrapIgnored {
        /// Instructions for the operator.
        remedy: &'static str,
    },
    /// The replica was stopped by an invariant violation in its input or its own state.
    Quarantined {
        /// The violation.
        reason: String,
    },
    /// The replica was quarantined when the host opened: part of its durable state is corrupt, so it may have lost
    /// votes or acknowledged entries. Replace it under a new ID. The event's replica ID is zero if the ID may be lost
    /// too.
    Corrupt {
        /// The corrupt journal record.
        record: u64,
    },
    /// The replica was stopped because its state machine failed.
    MachineFailed {
        /// The state machine's error.
        reason: String,
    },
    /// The state machine of a stopped replica returned an error or panicked when it was closed.
    #[non_exhaustive]
    MachineCloseFailed {
        /// The state machine's error.
        reason: String,
    },
    /// A state machine call has stalled, and blocks its thread.
    MachineStalled {
        /// Whether the stall is isolated: the worker's other groups continue on a spare thread. If no spare is left,
        /// they wait.
        isolated: bool,
    },
    /// The stalled state machine resumed.
    MachineResumed,
    /// The state machine has stalled while saving, recovering or streaming a snapshot, and blocks its thread.
    SnapshotStalled {
        /// Whether the stall is isolated: other snapshot jobs continue on a spare thread. If no spare is left, the pool
        /// is one thread short.
        isolated: bool,
    },
    /// The state machine resumed its stalled snapshot operation.
    SnapshotResumed,
    /// A corrupt snapshot was set aside. The state was recovered from an older snapshot and the log.
    SnapshotDamaged {
        /// The index of the corrupt snapshot.
        index: Index,
        /// The index of the snapshot used instead.
        used: Index,
    },
    /// A transfer to a follower found the newest snapshot corrupt or missing. A replacement is being saved.
    SnapshotLost {
        /// The index of the lost snapshot.
        index: Index,
    },
    /// No snapshot could be recovered. The replica serves no requests until it receives one from the leader.
    StateLost {
        /// The index of the newest snapshot that it had.
        index: Index,
    },
    /// A snapshot saved by this replica is durable.
    SnapshotSaved {
        /// The snapshot's index.
        index: Index,
    },
    /// A snapshot from the leader has replaced the replica's log.
    SnapshotInstalled {
        /// The snapshot's index.
        index: Index,
    },
    /// The replica cannot continue without a snapshot, and is requesting one from the leader.
    SnapshotNeeded,
    /// A snapshot transfer to or from the replica made progress.
    SnapshotProgress(SnapshotTransfer),
    /// An outgoing snapshot transfer began. [`SnapshotSent`](Self::SnapshotSent) reports its end.
    #[non_exhaustive]
    SnapshotSendStarted {
        /// The recipient.
        to: ReplicaId,
        /// The snapshot's index.
        index: Index,
    },
    /// A snapshot from the leader has arrived, and its files are verified and durable.
    #[non_exhaustive]
    SnapshotReceived {
        /// The sender.
        from: ReplicaId,
        /// The snapshot's index.
        index: Index,
    },
    /// The state machine has recovered from a snapshot, either at its start or from the leader's snapshot.
    #[non_exhaustive]
    SnapshotRecovered {
        /// The snapshot's index.
        index: Index,
    },
    /// The files of an old snapshot were deleted, because a newer one has replaced it.
    #[non_exhaustive]
    SnapshotCompacted {
        /// The old snapshot's index.
        index: Index,
    },
    /// A compaction of the log is durable. Its disk space is reclaimed later.
    #[non_exhaustive]
    LogCompacted {
        /// The last index that was discarded.
        through: Index,
    },
    /// An outgoing snapshot transfer ended.
    SnapshotSent {
        /// The recipient.
        to: ReplicaId,
        /// Whether the transfer succeeded.
        ok: bool,
    },
}

/// The direction of a snapshot transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// From this host.
    Sending,
    /// To this host.
    Receiving,
}

/// A snapshot transfer in progress between this host and a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SnapshotTransfer {
    /// The group.
    pub group: GroupId,
    /// Whether this host sends or receives.
    pub direction: Direction,
    /// The replica at the other end.
    pub peer: ReplicaId,
    /// The peer's host.
    pub host: HostId,
    /// The snapshot's index.
    pub index: Index,
    /// The bytes known to be on the receiver's disk.
    pub bytes: u64,
    /// The total size in bytes, or `None` while the snapshot is being generated as it is sent.
    pub total: Option<u64>,
}

/// Carries events to the listener's thread.
#[derive(Debug)]
pub struct EventQueue {
    listening: AtomicBool,
    /// `None` once closed. The channel is unbounded so that it allocates on demand; the lock makes the bound exact.
    sender: Mutex<Option<Sender<HostEvent>>>,
    receiver: Receiver<HostEvent>,
    dropped: AtomicU64,
}

impl Default for EventQueue {
    fn default() -> Self {
        let (sender, receiver) = crossbeam_channel::unbounded();
        Self {
            listening: AtomicBool::new(false),
            sender: Mutex::new(Some(sender)),
            receiver,
            dropped: AtomicU64::new(0),
        }
    }
}

impl EventQueue {
    /// Starts to queue events for a thread that calls [`EventQueue::next`].
    pub fn listen(&self) {
        self.listening.store(true, Ordering::SeqCst);
    }

    /// Whether there is a listener. Without one, events need not be built.
    pub fn is_listening(&self) -> bool {
        self.listening.load(Ordering::Relaxed)
    }

    /// Queues an event if there is a listener. A fatal event is kept until there is a listener, since a host can fail
    /// while it opens.
    pub fn emit(&self, event: HostEvent) {
        // Fatal events occur once and end the host's service, so they may exceed the queue's limit.
        let is_fatal =
            matches!(event, HostEvent::LogFailed(_) | HostEvent::RolledBack { .. } | HostEvent::ShuttingDown);
        if !is_fatal && !self.is_listening() {
            return;
        }
        let sender = self.sender.lock();
        let sender = sender.as_ref().filter(|sender| is_fatal || sender.len() < EVENTS_MAX);
        if sender.is_none_or(|sender| sender.send(event).is_err()) {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Blocks until the next event. Returns `None` once the queue is closed and empty.
    pub fn next(&self) -> Option<HostEvent> {
        self.receiver.recv().ok()
    }

    /// Accepts no further events.
    pub fn close(&self) {
        *self.sender.lock() = None;
    }

    /// The number of events dropped because the queue was full or closed.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_beyond_the_bound_are_counted_and_those_before_it_are_kept_in_order() {
        let queue = EventQueue::default();
        queue.emit(HostEvent::HostSuspected(HostId(1)));
        queue.listen();
        for n in 0..EVENTS_MAX as u64 + 3 {
            queue.emit(HostEvent::HostReachable(HostId(n)));
        }
        assert_eq!(queue.dropped(), 3, "events without a listener do not count as dropped");
        queue.emit(HostEvent::LogFailed("the disk".to_owned()));
        queue.close();
        for n in 0..EVENTS_MAX as u64 {
            assert_eq!(queue.next(), Some(HostEvent::HostReachable(HostId(n))));
        }
        assert_eq!(queue.next(), Some(HostEvent::LogFailed("the disk".to_owned())), "a fatal event is never dropped");
        assert_eq!(queue.next(), None);
    }
}
