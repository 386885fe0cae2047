//! The acknowledgements that the log writer leaves to the step workers, which send them together with their own frames.
//!
//! Invariant: each frame is taken once. If no step worker takes a frame in time, the log writer sends that frame
//! itself.

use crate::util::sync::{AtomicBool, Mutex, Ordering};
use bytes::Bytes;
use longboat_raft::HostId;

/// Frames of acknowledgements, with their hosts.
#[derive(Default)]
pub(crate) struct Acks {
    frames: Mutex<Vec<(HostId, Bytes)>>,
    has_frames: AtomicBool,
}

impl Acks {
    /// Queues a frame. Returns whether earlier frames were already queued.
    pub(crate) fn add(&self, to: HostId, frame: Bytes) -> bool {
        let mut frames = self.frames.lock();
        frames.push((to, frame));
        self.has_frames.swap(true, Ordering::SeqCst)
    }

    pub(crate) fn is_empty(&self) -> bool {
        !self.has_frames.load(Ordering::SeqCst)
    }

    /// Swaps the frames into `out`, which is empty.
    pub(crate) fn take(&self, out: &mut Vec<(HostId, Bytes)>) {
        if !self.is_empty() {
            let mut frames = self.frames.lock();
            std::mem::swap(&mut *frames, out);
            self.has_frames.store(false, Ordering::SeqCst);
        }
    }
}
