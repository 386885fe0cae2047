//! The frames of replies to one peer that the transport has refused.
//!
//! Invariant: a frame is dropped in only two cases. Either the peer has no connection, which fails the peer's calls, or
//! the connection accepts nothing for `FULL_WAIT_NANOS`.

use bytes::Bytes;
use longboat_raft::Time;
use longboat_transport::Sent;
use std::collections::{BTreeSet, VecDeque};

/// How long a reply waits for its connection, which may be established later than the request's.
const CONNECT_WAIT_NANOS: u64 = 1_000_000_000;
/// How long replies are kept while their connection's send queue stays too full to accept any of them.
const FULL_WAIT_NANOS: u64 = 30_000_000_000;

#[derive(Default)]
pub(super) struct Backlog {
    frames: VecDeque<Refused>,
    /// The call numbers of all replies in the frames.
    numbers: BTreeSet<u64>,
    bytes: usize,
    /// Since when the connection's send queue has been too full to accept the first frame.
    full_since: Option<Time>,
}

struct Refused {
    frame: Bytes,
    numbers: Vec<u64>,
    at: Time,
}

impl Backlog {
    pub(super) fn has_reply(&self, number: u64) -> bool {
        self.numbers.contains(&number)
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn is_link_full(&self) -> bool {
        self.full_since.is_some()
    }

    /// The frame to send next.
    pub(super) fn first(&self) -> Option<Bytes> {
        self.frames.front().map(|refused| refused.frame.clone())
    }

    /// Adds a frame that the transport has refused with the result `sent`. `numbers` are the numbers of the calls that
    /// the frame answers.
    pub(super) fn push(&mut self, now: Time, frame: Bytes, numbers: Vec<u64>, sent: Sent) {
        self.bytes += frame.len();
        self.numbers.extend(&numbers);
        self.frames.push_back(Refused { frame, numbers, at: now });
        if sent == Sent::Full {
            self.full_since.get_or_insert(now);
        }
    }

    /// Records the result of an attempt to send the first frame. Returns how many frames were dropped unsent.
    pub(super) fn attempted(&mut self, now: Time, sent: Sent) -> usize {
        let ended = match sent {
            Sent::Queued => 1,
            Sent::Full if now.nanos_since(*self.full_since.get_or_insert(now)) < FULL_WAIT_NANOS => return 0,
            Sent::Full => self.frames.len(),
            Sent::Unreachable => {
                self.frames.partition_point(|refused| now.nanos_since(refused.at) >= CONNECT_WAIT_NANOS)
            }
        };
        self.full_since = None;
        for refused in self.frames.drain(..ended) {
            self.bytes -= refused.frame.len();
            for number in &refused.numbers {
                self.numbers.remove(number);
            }
        }
        if sent == Sent::Queued { 0 } else { ended }
    }
}
