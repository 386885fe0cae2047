//! The frames of replies to one peer that the transport has refused.
//!
//! Invariant: a frame is dropped only if the peer has no connection, which fails its calls, or takes nothing for long.

use bytes::Bytes;
use longboat_raft::Time;
use longboat_transport::Sent;
use std::collections::VecDeque;

/// How long a reply waits for its connection, which may be established later than the request's.
const CONNECT_WAIT_NANOS: u64 = 1_000_000_000;
/// How long replies wait for a connection that takes none of them.
const FULL_WAIT_NANOS: u64 = 30_000_000_000;

#[derive(Default)]
pub(super) struct Backlog {
    /// Each frame with the time at which it was refused.
    frames: VecDeque<(Bytes, Time)>,
    bytes: usize,
    /// Since when the link has been too full for the first frame.
    full_since: Option<Time>,
}

impl Backlog {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_link_full(&self) -> bool {
        self.full_since.is_some()
    }

    /// The frame to send next.
    pub(super) fn first(&self) -> Option<Bytes> {
        self.frames.front().map(|(frame, _)| frame.clone())
    }

    /// Adds a frame that was refused with `sent`.
    pub(super) fn push(&mut self, now: Time, frame: Bytes, sent: Sent) {
        self.bytes += frame.len();
        self.frames.push_back((frame, now));
        if sent == Sent::Full {
            self.full_since.get_or_insert(now);
        }
    }

    /// Records an attempt to send the first frame. Returns how many frames were given up.
    pub(super) fn attempted(&mut self, now: Time, sent: Sent) -> usize {
        let ended = match sent {
            Sent::Queued => 1,
            Sent::Full if now.nanos_since(*self.full_since.get_or_insert(now)) < FULL_WAIT_NANOS => return 0,
            Sent::Full => self.frames.len(),
            Sent::Unreachable => self.frames.partition_point(|(_, at)| now.nanos_since(*at) >= CONNECT_WAIT_NANOS),
        };
        self.full_since = None;
        self.bytes -= self.frames.drain(..ended).map(|(frame, _)| frame.len()).sum::<usize>();
        if sent == Sent::Queued { 0 } else { ended }
    }
}
