//! The memory that the replies to all external clients of a host share.
//!
//! The size of a reply is unknown until the reply is made. So requests are admitted by the expected size. A reply that
//! turns out not to fit is discarded if its request can be repeated.
//!
//! Each peer has two limits: one decides whether a new request may begin, and the other whether a finished reply may be
//! kept for sending. Each limit is a fraction of the memory that is still free, so peers that read their replies slowly
//! leave memory for the other peers.

/// A peer's unsent and expected replies may use at most the free memory divided by this number.
const FREE_DIVISOR: usize = 4;
/// The cap on the size that is assumed for a peer's next reply. Without the cap, peers with small replies could starve
/// a peer with large replies.
const NEXT_BYTES_MAX: usize = 1 << 20;

/// The memory of the replies to one peer, or to all.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    /// The bytes of the replies that are finished but not sent yet.
    pub(super) unsent: usize,
    /// The estimated bytes of the replies to the requests that are still running.
    pub(super) expected: usize,
}

impl Usage {
    fn total(self) -> usize {
        self.unsent + self.expected
    }
}

/// The memory budget for replies. The default has no limit, and is used for the calls between hosts.
#[derive(Default)]
pub(super) struct ReplyMemory {
    bytes_max: Option<usize>,
    /// The usage of all peers, which may be overestimated. Only [`ReplyMemory::recount`] lowers the unsent bytes.
    all: Usage,
}

impl ReplyMemory {
    pub(super) fn limited(bytes_max: usize) -> Self {
        Self { bytes_max: Some(bytes_max), all: Usage::default() }
    }

    /// Recomputes the total usage. `in_links` is the memory of the connections' own buffers.
    pub(super) fn recount(&mut self, in_links: usize, peers: impl Iterator<Item = Usage>) {
        if self.bytes_max.is_some() {
            self.all = Usage { unsent: in_links, expected: 0 };
            peers.for_each(|peer| self.replace(Usage::default(), peer));
        }
    }

    /// Updates the total after one peer's usage has changed from `before` to `after`.
    pub(super) fn replace(&mut self, before: Usage, after: Usage) {
        if self.bytes_max.is_some() {
            self.all.unsent += after.unsent - before.unsent;
            self.all.expected = (self.all.expected + after.expected).saturating_sub(before.expected);
        }
    }

    /// How many requests a peer may begin, if their replies are expected to have `reply_bytes` each.
    pub(super) fn room(&self, peer: Usage, reply_bytes: usize) -> usize {
        let Some(bytes_max) = self.bytes_max else { return usize::MAX };
        let needed = self.all.total() + FREE_DIVISOR * (peer.total() + reply_bytes.min(NEXT_BYTES_MAX));
        // Each further request also reduces the free memory.
        bytes_max.checked_sub(needed).map_or(0, |spare| 1 + spare / ((FREE_DIVISOR + 1) * reply_bytes.max(1)))
    }

    /// Whether a finished reply of this size fits in memory, so that it may be queued for sending.
    pub(super) fn fits(&self, peer: Usage, reply_bytes: usize) -> bool {
        self.bytes_max.is_none_or(|bytes_max| self.all.unsent + peer.unsent + reply_bytes <= bytes_max)
    }
}
