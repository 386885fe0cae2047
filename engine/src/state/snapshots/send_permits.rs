//! Limits how many snapshots a host sends at once, and queues the groups that wait for a permit.
//!
//! Invariant: however a transfer ends, its permit is released once and its leader is notified once.

use crate::group::{GroupShared, reason};
use crate::mailbox::Command;
use longboat_raft::{HostId, ReplicaId, SnapshotMeta, Term};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

/// The permits for outgoing snapshot transfers.
#[derive(Debug)]
pub(crate) struct SendPermits {
    max: usize,
    running: AtomicUsize,
    next_ticket: AtomicU64,
    queue: Mutex<VecDeque<Arc<GroupShared>>>,
}

impl SendPermits {
    pub(crate) fn new(max: usize) -> Arc<Self> {
        Arc::new(Self { max, running: AtomicUsize::new(0), next_ticket: AtomicU64::new(1), queue: Mutex::default() })
    }

    /// Queues a group for a permit.
    pub(crate) fn enqueue(&self, shared: &Arc<GroupShared>) {
        self.queue.lock().push_back(Arc::clone(shared));
    }

    /// Whether a group waits for a permit.
    pub(crate) fn is_contended(&self) -> bool {
        !self.queue.lock().is_empty()
    }

    /// Wakes one queued group per free permit. Called after a release, and by a woken group that may not have used its
    /// turn.
    pub(crate) fn wake_queued(&self) {
        let room = self.max.saturating_sub(self.running.load(Ordering::Relaxed));
        let mut queue = self.queue.lock();
        queue.retain(|shared| !shared.is_closed());
        let at = room.min(queue.len());
        let next: Vec<_> = queue.drain(..at).collect();
        drop(queue);
        for shared in next {
            shared.ready(reason::MAY_SEND);
        }
    }
}

/// A permit to send one snapshot. It is released once: when the transfer ends, or earlier if the streamed state machine
/// stalls.
pub(crate) struct SendPermit {
    permits: Arc<SendPermits>,
    left: AtomicBool,
}

impl SendPermit {
    /// Releases the permit.
    pub(crate) fn leave(&self) {
        if !self.left.swap(true, Ordering::SeqCst) {
            self.permits.running.fetch_sub(1, Ordering::Relaxed);
            self.permits.wake_queued();
        }
    }
}

/// The right to send one snapshot to one follower. Notifies the leader's core when it ends or is dropped.
pub struct SendTicket {
    pub(crate) shared: Arc<GroupShared>,
    /// Distinguishes this transfer from earlier transfers to the same follower.
    pub(crate) number: u64,
    pub(crate) to: ReplicaId,
    pub(crate) host: HostId,
    pub(crate) term: Term,
    pub(crate) meta: SnapshotMeta,
    /// The file size, or `None` for a streamed view.
    pub(crate) bytes: Option<u64>,
    /// Bytes that the receiver has.
    pub(crate) received: Arc<AtomicU64>,
    pub(crate) permit: Arc<SendPermit>,
    ended: bool,
}

impl SendTicket {
    /// Takes a permit, or returns `None` at the limit.
    pub(crate) fn take(
        permits: &Arc<SendPermits>,
        shared: Arc<GroupShared>,
        term: Term,
        to: ReplicaId,
        host: HostId,
        (meta, bytes): (SnapshotMeta, Option<u64>),
    ) -> Option<Self> {
        let free = |n: usize| (n < permits.max).then_some(n + 1);
        permits.running.try_update(Ordering::Relaxed, Ordering::Relaxed, free).ok()?;
        let number = permits.next_ticket.fetch_add(1, Ordering::Relaxed);
        let permit = Arc::new(SendPermit { permits: Arc::clone(permits), left: AtomicBool::new(false) });
        let received = Arc::default();
        Some(Self { shared, number, to, host, term, meta, bytes, received, permit, ended: false })
    }

    /// Reports the transfer's outcome.
    pub(crate) fn end(&mut self, outcome: Result<(), Failed>) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        self.permit.leave();
        let (group, replica, index) = (self.shared.group, self.shared.replica, self.meta.pos.index);
        let ok = outcome.is_ok();
        match outcome {
            Ok(()) => tracing::info!(%group, %replica, to = %self.to, %index, "snapshot transfer done"),
            // Routine: the follower has caught up, or another snapshot is being sent.
            Err(why @ (Failed::Refused | Failed::ReceiverBusy | Failed::Stopped)) => {
                tracing::info!(%group, %replica, to = %self.to, %index, ?why, "snapshot transfer failed");
            }
            Err(why) => tracing::warn!(%group, %replica, to = %self.to, %index, ?why, "snapshot transfer failed"),
        }
        let command = Command::SnapshotSent { shared: Arc::clone(&self.shared), to: self.to, number: self.number, ok };
        self.shared.command(command);
    }
}

impl Drop for SendTicket {
    fn drop(&mut self) {
        self.end(Err(Failed::Stopped));
    }
}

impl std::fmt::Debug for SendTicket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SendTicket").field("to", &self.to).field("meta", &self.meta).finish_non_exhaustive()
    }
}

/// Why a transfer failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failed {
    /// The receiver does not need the snapshot, or the leader has replaced it.
    Refused,
    /// The receiver was busy for so long that the permit goes to another follower.
    ReceiverBusy,
    /// The snapshot does not fit on the receiver's disk.
    ReceiverDiskFull,
    /// The replica, the host or the job stopped.
    Stopped,
    /// The transfer made no progress for too long.
    Stalled,
    /// The snapshot could not be read.
    Unreadable,
}
