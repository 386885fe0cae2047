//! Counts and logs slow requests.
//!
//! Invariant: a host logs at most one line per kind of request and interval. An overload makes every request slow, so
//! this takes no lock either.

use super::Operation;
use crate::group::GroupShared;
use longboat_raft::Time;
use longboat_rsm::measure::StageTimes;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The time between two log lines.
const INTERVAL_NANOS: u64 = 5_000_000_000;

/// The slow requests of one kind.
#[derive(Debug, Default)]
pub(super) struct SlowRequests {
    total: AtomicU64,
    /// The total number of slow requests when the last line was logged.
    logged: AtomicU64,
    /// The earliest time at which the next line may be logged.
    next: AtomicU64,
}

impl SlowRequests {
    pub(super) fn total(&self) -> u64 {
        self.total.load(Relaxed)
    }

    #[cold]
    pub(super) fn record(&self, at: &GroupShared, operation: Operation, times: StageTimes, now: Time, requests: u64) {
        let total = self.total.fetch_add(requests, Relaxed) + requests;
        let take_turn = |next| (now.0 >= next).then(|| now.plus_nanos(INTERVAL_NANOS).0);
        if self.next.try_update(Relaxed, Relaxed, take_turn).is_err() {
            return;
        }
        let millis = |from: Time, to: Time| to.nanos_since(from) / 1_000_000;
        tracing::warn_each!(
            group = %at.group,
            replica = %at.replica,
            total_ms = millis(times.submitted, now),
            queued_ms = millis(times.submitted, times.started),
            replicating_ms = millis(times.started, times.handed),
            applying_ms = millis(times.handed, now),
            slow_requests = total.saturating_sub(self.logged.swap(total, Relaxed)),
            "slow {}",
            if operation == Operation::Read { "read" } else { "proposal" }
        );
    }
}
