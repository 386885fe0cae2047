//! The limit on an overloaded replica's unfinished requests. `step::admission` sets it, and clients check it.
//!
//! Between two updates, each request that the apply worker finishes makes room for another. A request that fails before
//! it reaches the apply worker makes room only at the next update of the limit, which also keeps the count from
//! drifting. Counters wrap.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

/// The highest limit, which keeps differences of counters far from wrapping.
const LIMIT_MAX: usize = 1 << 30;

/// A replica's finished proposals and reads, and the limit on its unfinished ones.
#[derive(Debug, Default)]
pub(crate) struct Backlog {
    finished: AtomicU32,
    /// New requests are admitted once `finished` exceeds this value.
    full_through: AtomicU32,
    is_limited: AtomicBool,
    has_refused: AtomicBool,
}

impl Backlog {
    /// Whether a client may add these requests. If there is room for one request, the whole batch is admitted.
    pub(crate) fn admit(&self, requests: usize) -> bool {
        if !self.is_limited.load(Relaxed) {
            return true;
        }
        let has_room = self.finished().wrapping_sub(self.full_through.load(Relaxed)).cast_signed() > 0;
        if has_room {
            self.full_through.fetch_add(requests.min(LIMIT_MAX) as u32, Relaxed);
        } else if !self.has_refused.load(Relaxed) {
            self.has_refused.store(true, Relaxed);
        }
        has_room
    }

    /// Counts requests that the apply worker has finished.
    pub(crate) fn finish(&self, requests: u64) {
        self.finished.fetch_add(requests as u32, Relaxed);
    }

    /// The requests finished so far.
    pub(crate) fn finished(&self) -> u32 {
        self.finished.load(Relaxed)
    }

    /// Sets or lifts the limit of a replica with this many unfinished requests.
    pub(crate) fn set_limit(&self, limit: Option<usize>, unfinished: usize) {
        if let Some(limit) = limit {
            let excess = (unfinished.min(LIMIT_MAX) as u32).wrapping_sub(limit.min(LIMIT_MAX) as u32);
            self.full_through.store(self.finished().wrapping_add(excess), Relaxed);
        }
        self.is_limited.store(limit.is_some(), Relaxed);
    }

    /// Whether a client was refused since the last call.
    pub(crate) fn take_refused(&self) -> bool {
        self.has_refused.swap(false, Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finished_requests_make_room_below_the_limit() {
        let backlog = Backlog { finished: AtomicU32::new(u32::MAX), ..Backlog::default() };
        backlog.set_limit(Some(2), 3);
        backlog.finish(1);
        assert_eq!((backlog.admit(1), backlog.take_refused()), (false, true));
        backlog.finish(1);
        assert_eq!((backlog.admit(5), backlog.take_refused()), (true, false));
        backlog.finish(4);
        assert!(!backlog.admit(1), "two are unfinished");
        backlog.set_limit(Some(2), 0);
        assert_eq!([(); 3].map(|()| backlog.admit(1)), [true, true, false]);
        backlog.set_limit(None, 2);
        assert!(backlog.admit(1));
    }
}
