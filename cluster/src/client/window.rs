//! Limits the attempts in flight to one remote host. Further attempts would only wait at that host, and time out with
//! an unknown outcome.
//!
//! The window counts only the attempts that began after the newest finished attempt. An older, unfinished attempt is
//! waiting for its group, which may have no quorum. Such an attempt must not delay the calls to other groups.

use super::retries::Retries;
use longboat_raft::Time;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const WINDOW: u64 = 2_048;
/// Queued calls may fill this much of the window. The rest is kept for new calls.
const BACKLOG_WINDOW: u64 = WINDOW / 4 * 3;

pub(super) struct Window {
    /// The number of the newest attempt. `ended` is the number of the newest finished attempt.
    begun: AtomicU64,
    ended: AtomicU64,
    queue: Arc<Retries>,
}

impl Default for Window {
    fn default() -> Self {
        Self { begun: AtomicU64::new(0), ended: AtomicU64::new(0), queue: Retries::alone() }
    }
}

impl Window {
    /// The queue that a call must join, if the window is full.
    pub(super) fn obstacle(&self) -> Option<&Arc<Retries>> {
        (self.used() >= WINDOW).then_some(&self.queue)
    }

    /// Counts an attempt, and returns its number.
    pub(super) fn begin(&self) -> u64 {
        self.begun.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Records the end of an attempt, successful or not, and releases queued calls.
    pub(super) fn end(&self, number: u64, now: Time, took: Duration) {
        self.ended.fetch_max(number, Ordering::Relaxed);
        let spare = if self.used() < BACKLOG_WINDOW { BACKLOG_WINDOW } else { 0 };
        self.queue.answered_with_spare(now, took, spare as usize);
    }

    fn used(&self) -> u64 {
        self.begun.load(Ordering::Relaxed).saturating_sub(self.ended.load(Ordering::Relaxed))
    }
}
