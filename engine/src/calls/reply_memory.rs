//! The memory that the replies to all external clients of a host share.
//!
//! The size of a reply is unknown until the reply is made. So requests are admitted by the expected size. A reply that
//! turns out not to fit is discarded if its request can be repeated.
//!
//! A peer has two limits: for beginning requests, and for keeping replies. Each limit is a fraction of the memory that
//! is still free, so peers that read slowly leave memory for the other peers.

/// A peer's unsent and expected replies may take the free memory divided by this number.
const FREE_DIVISOR: usize = 4;
/// A peer's next reply is expected to have at most this size, so that peers with smaller replies cannot starve it.
const NEXT_BYTES_MAX: usize = 1 << 20;

/// The memory of the replies to one peer, or to all.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    /// The replies that have been made.
    pub(super) unsent: usize,
    /// The replies to the requests that have begun.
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

    /// Records that a peer has begun or answered requests.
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

    /// Whether a reply that has been made may be kept.
    pub(super) fn fits(&self, peer: Usage, reply_bytes: usize) -> bool {
        self.bytes_max.is_none_or(|bytes_max| self.all.unsent + peer.unsent + reply_bytes <= bytes_max)
    }
}
