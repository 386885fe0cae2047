//! The host-wide budget for log entries in memory.
//!
//! Over the cache budget, replicas take turns to evict durable, applied entries; followers that need them are served
//! from the store. Unapplied entries cannot be evicted, so over the limit proposals are refused as busy and, beyond
//! `APPENDS_PERCENT` of the limit, so are appends. That threshold is higher so that hosts full of their own proposals
//! still accept each other's appends, which could otherwise never be applied.
//!
//! Refusal ends well below the limit, so eviction continues in every round until then. Otherwise replicas that are each
//! within their own cache limit could keep the host refusing forever. Applying makes more entries evictable without
//! notifying a step worker, so each refused client wakes them all.
//!
//! Proposals that are still queued or parked count against the same limit, but only the groups in which they pile up
//! refuse further proposals. Otherwise a few groups without a leader would block all others. Clients add a chunk's size
//! to the host's total in large steps, and the worker adds the remainder only if the chunk has to wait. So small
//! proposals that do not wait never write to the shared counter. Copies of forwarded proposals are charged in the same
//! way, and are not kept while the host is over the limit.
//!
//! Invariants:
//! - The total matches the replicas as of each worker's last round.
//! - A replica that was marked overloaded is unmarked when the pressure ends.
//! - Each refusal triggers an eviction round on every worker, so retrying clients are refused only while most entries
//!   cannot be evicted.

use crate::state::HostShared;
use longboat_raft::sometimes;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The percentage of the limit above which appends are refused.
const APPENDS_PERCENT: u64 = 200;
/// A follower with unapplied entries refuses appends above the limit divided by this. Otherwise one stalled state
/// machine could use the whole budget and block all clients of the host.
const OF_ONE_GROUP: u64 = 4;
/// The bytes that a chunk, or a replica's forwarded proposals, may use without being added to the host's total. Copying
/// this many bytes takes far longer than updating that total.
pub(crate) const UNCHARGED_BYTES_MAX: usize = 32 << 10;
/// A group's queue counts as piled up if it exceeds the memory limit divided by this number, even if the group has a
/// leader.
const OF_ONE_QUEUE: u64 = 16;
/// The multiple of the limit above which queued proposals alone make all groups refuse more.
const QUEUED_TIMES_LIMIT: u64 = 2;
/// Applied entries are cached only while the total is below the limit divided by this.
const CACHE_SHARE: u64 = 8;
/// The percentage of a threshold at which its restriction is lifted, to avoid flapping.
const RELIEF_PERCENT: u64 = 75;

/// A host's total of log bytes in memory, and the resulting restrictions.
#[derive(Debug)]
pub struct LogMemory {
    bytes: AtomicU64,
    /// The sum of all [`QueueCharge`]s.
    queued_bytes: Arc<AtomicU64>,
    bytes_max: u64,
    proposals_full: AtomicBool,
    appends_full: AtomicBool,
}

impl LogMemory {
    /// An unused budget of `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        let (bytes, queued_bytes, proposals_full, appends_full) = Default::default();
        Self { bytes, queued_bytes, bytes_max, proposals_full, appends_full }
    }

    /// Bytes held, as of the workers' last rounds.
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// The bytes of queued, parked and forwarded proposals that count against the limit.
    pub fn queued_bytes(&self) -> u64 {
        self.queued_bytes.load(Ordering::Relaxed)
    }

    /// Whether queued proposals take the host over its limit.
    pub(crate) fn is_queue_full(&self) -> bool {
        let queued = self.queued_bytes();
        queued > 0 && queued + self.bytes() > self.bytes_max
    }

    /// Whether a group with `queue_bytes` in its queue must refuse further proposals.
    pub(crate) fn refuses_queueing(&self, queue_bytes: usize, has_leader: impl FnOnce() -> bool) -> bool {
        let has_piled_up = || queue_bytes as u64 > self.bytes_max / OF_ONE_QUEUE || !has_leader();
        self.is_queue_full() && (has_piled_up() || self.queued_bytes() > QUEUED_TIMES_LIMIT * self.bytes_max)
    }

    /// Whether proposals are refused.
    pub fn refuses_proposals(&self) -> bool {
        self.proposals_full.load(Ordering::Relaxed)
    }

    /// Whether applied entries are to be evicted, although a follower may still need them.
    pub(crate) fn is_over_cache_budget(&self) -> bool {
        self.bytes() > self.bytes_max / CACHE_SHARE || self.refuses_proposals()
    }

    pub(crate) fn refuses_appends(&self) -> bool {
        self.appends_full.load(Ordering::Relaxed)
    }

    /// The limit for a single replica.
    pub(crate) fn share_bytes(&self) -> usize {
        (self.bytes_max / OF_ONE_GROUP) as usize
    }

    /// The bytes that a starting replica may load: half of the remaining budget.
    pub(crate) fn start_budget(&self) -> usize {
        (self.bytes_max.saturating_sub(self.bytes()) / 2) as usize
    }

    /// Adds the change in a worker's log bytes since its last round. Concurrent calls may set the refusal flags from a
    /// stale total, so every round calls this again while anything is refused.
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

/// The share of some proposals in their host's queued bytes. Dropping the charge releases the share.
#[derive(Debug, Default)]
pub struct QueueCharge {
    bytes: usize,
    total: Option<Arc<AtomicU64>>,
}

impl QueueCharge {
    pub(crate) const NONE: Self = Self { bytes: 0, total: None };

    /// Raises the charge to `bytes`, if that adds more than `slack_bytes`.
    pub(crate) fn raise(&mut self, memory: &LogMemory, bytes: usize, slack_bytes: usize) {
        if bytes > self.bytes + slack_bytes {
            let added = bytes - std::mem::replace(&mut self.bytes, bytes);
            self.total
                .get_or_insert_with(|| Arc::clone(&memory.queued_bytes))
                .fetch_add(added as u64, Ordering::Relaxed);
        }
    }
}

impl Drop for QueueCharge {
    fn drop(&mut self) {
        if let Some(total) = &self.total {
            total.fetch_sub(self.bytes as u64, Ordering::Relaxed);
        }
    }
}

impl HostShared {
    /// Whether proposals are refused for lack of memory. If so, wakes the workers to evict more.
    pub(crate) fn is_out_of_memory(&self) -> bool {
        let refuses = self.budgets.memory().refuses_proposals();
        if refuses {
            self.mailboxes.wake_step_workers();
        }
        refuses
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_limit_has_hysteresis() {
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
