//! The bounded queues between a custom transport's threads and the polling thread.

use super::Identity;
use super::envelope::{ENVELOPE_BYTES, ENVELOPE_BYTES_MAX, Envelope};
use crate::Lane;
use crate::counters::{Counters, bump};
use crate::wire::FRAME_BYTES_LIMIT;
use bytes::Bytes;
use longboat_raft::HostId;
use parking_lot::{Condvar, Mutex};
use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

/// The most bytes that one poll dequeues from each lane, so that bulk traffic does not delay the next control frames.
const BYTES_PER_POLL: usize = 1 << 20;

/// Where a [`CustomTransport`](super::CustomTransport) puts the frames that it receives. Cheap to clone. No method
/// blocks.
#[derive(Clone)]
pub struct TransportInbox(Arc<Shared>);

/// The reason why a host did not accept a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DeliverError {
    /// The receive queue is full. Drop the frame, or retry it before the sender's later frames.
    #[error("the receive queue is full")]
    Full,
    /// The frame is malformed, so no host can have sent it in this form.
    #[error("the frame is corrupt, truncated, oversized or of an unknown version")]
    Corrupt,
    /// The frame names an unexpected sender, receiver or deployment.
    #[error("the frame is from host {from} of deployment {deployment_id} to host {to}; check the routing")]
    #[non_exhaustive]
    Misrouted {
        /// The sender that the frame names.
        from: HostId,
        /// The receiver that the frame names.
        to: HostId,
        /// The sender's deployment.
        deployment_id: u64,
    },
    /// The host is closed.
    #[error("the host is closed")]
    Closed,
}

struct Shared {
    local: Identity,
    queue_bytes_max: usize,
    counters: Counters,
    closed: AtomicBool,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    lanes: [Queue; Lane::ALL.len()],
    lost: BTreeSet<HostId>,
    woken: bool,
}

#[derive(Default)]
struct Queue {
    frames: VecDeque<(Envelope, Bytes)>,
    bytes: usize,
}

impl TransportInbox {
    /// The size limit of a frame: 28 MiB and a small header.
    pub const FRAME_BYTES_MAX: usize = ENVELOPE_BYTES_MAX + FRAME_BYTES_LIMIT;

    /// Hands over a frame that `from` has sent.
    ///
    /// The caller must have authenticated `from`. A frame from a second process with that ID and an empty data
    /// directory makes this host permanently ignore the real host's replicas.
    ///
    /// # Errors
    /// Returns why the frame was dropped.
    pub fn deliver(&self, from: HostId, frame: Bytes) -> Result<(), DeliverError> {
        let shared = &*self.0;
        let (envelope, body) = self.open(from, frame).inspect_err(|_| bump(&shared.counters.closed_bad))?;
        let len = ENVELOPE_BYTES + body.len();
        let mut state = shared.state.lock();
        let queue = &mut state.lanes[envelope.lane as usize];
        if self.is_closed() {
            return Err(DeliverError::Closed);
        }
        if !queue.frames.is_empty() && queue.bytes + len > shared.queue_bytes_max {
            return Err(DeliverError::Full);
        }
        queue.bytes += len;
        queue.frames.push_back((envelope, body));
        shared.changed.notify_one();
        Ok(())
    }

    /// Reports that the connection to `host` broke. That host may then reconnect with a different store.
    pub fn disconnected(&self, host: HostId) {
        self.0.state.lock().lost.insert(host);
        self.0.changed.notify_one();
    }

    fn open(&self, sender: HostId, frame: Bytes) -> Result<(Envelope, Bytes), DeliverError> {
        let opened = Some(frame).filter(|frame| frame.len() <= Self::FRAME_BYTES_MAX).and_then(Envelope::open);
        let (envelope, body) = opened.ok_or(DeliverError::Corrupt)?;
        let (Identity { host: from, deployment_id, .. }, to, local) = (envelope.from, envelope.to, self.0.local);
        if (from, to, deployment_id) != (sender, local.host, local.deployment_id) || from == to {
            return Err(DeliverError::Misrouted { from, to, deployment_id });
        }
        Ok((envelope, body))
    }

    pub(super) fn new(local: Identity, queue_bytes_max: usize) -> Self {
        Self(Arc::new(Shared {
            local,
            queue_bytes_max,
            counters: Counters::default(),
            closed: AtomicBool::new(false),
            state: Mutex::default(),
            changed: Condvar::new(),
        }))
    }

    pub(super) fn counters(&self) -> &Counters {
        &self.0.counters
    }

    /// Dequeues the frames for one poll, with control frames first, and the set of hosts that have disconnected.
    pub(super) fn take(&self) -> (Vec<(Envelope, Bytes)>, BTreeSet<HostId>) {
        let (mut state, mut frames) = (self.0.state.lock(), Vec::new());
        for queue in &mut state.lanes {
            let end = queue.bytes.saturating_sub(BYTES_PER_POLL);
            while queue.bytes > end
                && let Some((envelope, body)) = queue.frames.pop_front()
            {
                queue.bytes -= ENVELOPE_BYTES + body.len();
                frames.push((envelope, body));
            }
        }
        (frames, std::mem::take(&mut state.lost))
    }

    pub(super) fn wait(&self, timeout: Duration) {
        let mut state = self.0.state.lock();
        if !state.woken && state.lost.is_empty() && state.lanes.iter().all(|queue| queue.frames.is_empty()) {
            self.0.changed.wait_for(&mut state, timeout);
        }
        state.woken = false;
    }

    pub(super) fn wake(&self) {
        self.0.state.lock().woken = true;
        self.0.changed.notify_one();
    }

    pub(super) fn is_closed(&self) -> bool {
        self.0.closed.load(SeqCst)
    }

    /// Drops the queued frames and refuses further ones. Returns whether the inbox was open.
    pub(super) fn close(&self) -> bool {
        let was_open = !self.0.closed.swap(true, SeqCst);
        *self.0.state.lock() = State::default();
        self.wake();
        was_open
    }
}

impl fmt::Debug for TransportInbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TransportInbox").field("host", &self.0.local.host).finish_non_exhaustive()
    }
}
