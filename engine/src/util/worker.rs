//! The worker interface that threads and the simulator drive.

use longboat_raft::{GroupId, Time};

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Work {
    /// Something was done.
    pub did: bool,
    /// There is more to do at once.
    pub again: bool,
    /// When the worker needs a round even without a notification.
    pub next: Option<Time>,
}

impl Work {
    /// Nothing done, nothing to wait for but a notification.
    pub const fn idle() -> Self {
        Self { did: false, again: false, next: None }
    }

    /// There is more to do at once.
    pub const fn again() -> Self {
        Self { did: true, again: true, next: None }
    }
}

/// A worker of a host.
pub trait Worker: Send {
    /// Runs one round. Never blocks on other workers; only the log writer may block, on its disk.
    fn run_round(&mut self, now: Time) -> Work;

    /// Called after an apply round on the same thread, while its memory is in the CPU cache. The next round must do the
    /// same work if this method is not called. The method may only postpone deadlines.
    fn after_apply(&mut self, _now: Time) {}
}

/// Spreads groups over workers, regardless of patterns in their IDs.
pub(crate) const fn spread(group: GroupId) -> usize {
    (group.0.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32) as usize
}
