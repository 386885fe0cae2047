//! Limits how many snapshots a host sends at once, and queues the groups that wait for a permit.
//!
//! Invariant: however a transfer ends, its permit is released once and its leader is notified once.

use crate::shared::group::{GroupShared, reason};
use crate::shared::mailbox::Command;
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

    /// Joins the line of those that wait until there is room.
    pub(crate) fn enqueue(&self, shared: &Arc<GroupShared>) {
        self.queue.lock().push_back(Arc::clone(shared));
    }

    /// Gives as many groups a turn as there is room for. Called when room was made, and by whoever had a turn and may have made
    /// no use of it.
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

/// One of the host's places for transfers. Left once: when the transfer ends, or before, when the state machine hangs whose view it
/// sends.
pub(crate) struct SendPermit {
    permits: Arc<SendPermits>,
    left: AtomicBool,
}

impl SendPermit {
    /// The place is somebody else's.
    pub(crate) fn leave(&self) {
        if !self.left.swap(true, Ordering::SeqCst) {
            self.permits.running.fetch_sub(1, Ordering::Relaxed);
            self.permits.wake_queued();
        }
    }
}

/// The right to send one snapshot to one follower. However it ends, also by being dropped, the leader's core is told.
pub struct SendTicket {
    pub(crate) shared: Arc<GroupShared>,
    /// What tells the end of this transfer from that of an earlier one to the same follower.
    pub(crate) number: u64,
    pub(crate) to: ReplicaId,
    pub(crate) host: HostId,
    pub(crate) term: Term,
    pub(crate) meta: SnapshotMeta,
    /// Bytes of the file; `None` for what is made as it is sent.
    pub(crate) bytes: Option<u64>,
    /// Bytes that the receiver has.
    pub(crate) received: Arc<AtomicU64>,
    pub(crate) permit: Arc<SendPermit>,
    ended: bool,
}

impl SendTicket {
    /// Takes one of the host's places; `None` when it sends as many as it may.
    pub(crate) fn take(
        permits: &Arc<SendPermits>,
        shared: Arc<GroupShared>,
        term: Term,
        to: ReplicaId,
        host: HostId,
        (meta, bytes): (SnapshotMeta, Option<u64>),
    ) -> Option<Self> {
        let free = |n: usize| (n < permits.max).then_some(n + 1);
        permits.running.fetch_update(Ordering::Relaxed, Ordering::Relaxed, free).ok()?;
        let number = permits.next_ticket.fetch_add(1, Ordering::Relaxed);
        let permit = Arc::new(SendPermit { permits: Arc::clone(permits), left: AtomicBool::new(false) });
        let received = Arc::default();
        Some(Self { shared, number, to, host, term, meta, bytes, received, permit, ended: false })
    }

    /// The transfer ended, or why it failed.
    pub(crate) fn end(&mut self, outcome: Result<(), Failed>) {
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        self.permit.leave();
        let (group, replica, index) = (self.shared.group, self.shared.replica, self.meta.pos.index);
        let ok = outcome.is_ok();
        match outcome {
            Ok(()) => tracing::info!(%group, %replica, to = %self.to, %index, "snapshot transfer done"),
            // The follower has gone on, or another snapshot is on its way: nothing that anybody had to look into.
            Err(why @ (Failed::Refused | Failed::ReceiverBusy | Failed::Stopped)) => {
                tracing::info!(%group, %replica, to = %self.to, %index, ?why, "snapshot transfer failed");
            }
            Err(why) => tracing::warn!(%group, %replica, to = %self.to, %index, ?why, "snapshot transfer failed"),
        }
        let command = Command::SnapshotSent { shared: Arc::clone(&self.shared), to: self.to, number: self.number, ok };
        self.shared.host.workers[self.shared.worker()].command(command);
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
    /// The receiver has no use for it, or the leader has another one for it.
    Refused,
    /// The receiver had no room for so long that somebody else is to have the place.
    ReceiverBusy,
    /// The replica, the host or the job ends.
    Stopped,
    /// Without progress for too long.
    Stalled,
    /// It could not be read.
    Unreadable,
}
