//! The host-wide budget for log entries in memory.
//!
//! Over the limit, replicas take turns to evict durable, applied entries; followers that need them are served from the
//! store. Unapplied entries cannot be evicted, so proposals are refused as busy and, beyond `APPENDS_PERCENT` of the
//! limit, so are appends. That threshold is higher so that hosts full of their own proposals still accept each other's,
//! which could otherwise never be applied.
//!
//! Refusal ends well below the limit, so eviction continues in every round until then. Otherwise replicas that are each
//! within their own cache limit could keep the host refusing forever. Applying makes more entries evictable without
//! notifying a step worker, so each refused client wakes them all.
//!
//! Invariants:
//! - The total matches the replicas as of each worker's last round.
//! - A replica that was marked overloaded is unmarked when the pressure ends.
//! - Each refusal triggers an eviction round on every worker, so retrying clients are refused only while most entries
//!   cannot be evicted.

use crate::shared::host::HostShared;
use longboat_raft::sometimes;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Percent of the bound beyond which entries of other hosts' leaders are refused.
const APPENDS_PERCENT: u64 = 200;
/// The part of the bound beyond which a follower refuses entries of its own group, as long as it has some to apply: a state machine that
/// hangs would else take the whole host's memory, and its clients would be refused for as long as that lasts.
const OF_ONE_GROUP: u64 = 4;
/// Percent of a bound at which what was refused beyond it is taken again: so that it is not refused and taken by turns.
const RELIEF_PERCENT: u64 = 75;

/// The sum of a host, and whether it is too much.
#[derive(Debug)]
pub struct LogMemory {
    bytes: AtomicU64,
    bytes_max: u64,
    proposals_full: AtomicBool,
    appends_full: AtomicBool,
}

impl LogMemory {
    /// Nothing held, of this much.
    pub fn new(bytes_max: u64) -> Self {
        let (bytes, proposals_full, appends_full) = Default::default();
        Self { bytes, bytes_max, proposals_full, appends_full }
    }

    /// Bytes held, as of the workers' last rounds.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Whether proposals are refused.
    pub fn refuses_proposals(&self) -> bool {
        self.proposals_full.load(Ordering::Relaxed)
    }

    pub(crate) fn refuses_appends(&self) -> bool {
        self.appends_full.load(Ordering::Relaxed)
    }

    /// Bytes beyond which one replica is to take no more.
    pub(crate) fn share_bytes(&self) -> usize {
        (self.bytes_max / OF_ONE_GROUP) as usize
    }

    /// What a starting replica may read into memory: half of what is left.
    pub(crate) fn start_budget(&self) -> usize {
        (self.bytes_max.saturating_sub(self.bytes()) / 2) as usize
    }

    /// A worker's replicas hold so much more, or less, than after its round before. Workers that do this at once may mark the sum of
    /// whoever was first: while anything is refused each round does it again.
    pub(crate) fn add(&self, delta: i64) {
        let before = self.bytes.fetch_add(delta as u64, Ordering::Relaxed);
        let now = before.wrapping_add(delta as u64);
        for (flag, percent) in [(&self.proposals_full, 100), (&self.appends_full, APPENDS_PERCENT)] {
            let bound = self.bytes_max / 100 * percent;
            let full = if flag.load(Ordering::Relaxed) { now > bound / 100 * RELIEF_PERCENT } else { now > bound };
            if flag.load(Ordering::Relaxed) != full {
                flag.store(full, Ordering::Relaxed);
                sometimes!(full && percent < APPENDS_PERCENT, "clients-refused-for-memory");
                sometimes!(full && percent == APPENDS_PERCENT, "appends-refused-for-memory");
                let message = match (full, percent) {
                    (true, APPENDS_PERCENT) => "log memory limit exceeded; refusing appends",
                    (true, _) => "log memory limit exceeded; refusing proposals",
                    (false, APPENDS_PERCENT) => "log memory recovered; accepting appends",
                    (false, _) => "log memory recovered; accepting proposals",
                };
                tracing::info!(bytes = now, bound, full, "{message}");
            }
        }
    }
}

impl HostShared {
    /// Whether clients' proposals are refused for want of memory. If so, the workers look whether more can be let go of by now.
    pub(crate) fn is_out_of_memory(&self) -> bool {
        let refuses = self.budgets.memory().refuses_proposals();
        if refuses {
            self.wake_workers();
        }
        refuses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_refused_beyond_a_bound_is_taken_again_well_below_it() {
        let memory = LogMemory::new(1000);
        let said = |memory: &LogMemory| (memory.refuses_proposals(), memory.refuses_appends());
        memory.add(1000);
        assert_eq!(said(&memory), (false, false));
        memory.add(1);
        assert_eq!(said(&memory), (true, false));
        memory.add(1000);
        assert_eq!(said(&memory), (true, true));
        memory.add(-600);
        assert_eq!((said(&memory), memory.bytes()), ((true, false), 1401));
        memory.add(-650);
        assert_eq!(said(&memory), (true, false), "751 is above three quarters");
        memory.add(-101);
        assert_eq!(said(&memory), (false, false));
    }
}
