//! Throttles a host as its disk fills up.
//!
//! - Below the reserve, local and forwarded proposals are refused.
//! - Below half of it, appends are refused too, and their leaders are notified. The rest is for votes, membership
//!   changes, snapshots (which allow compaction) and other work that helps.
//! - Below a quarter, saves and incoming snapshots are aborted: one could fill the disk, which fails the store and the
//!   host.
//!
//! Invariants: proposals and appends resume automatically, well above the threshold that stopped them. A worker updates
//! its replicas in the round that sees the change.

use crate::shared::HostShared;
use longboat_raft::plant;
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// The percentage of a threshold at which its restriction is lifted.
const RELIEF_PERCENT: u64 = 125;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DiskLevel {
    #[default]
    Enough,
    /// Below the reserve: proposals are refused.
    Low,
    /// Below half the reserve: appends are refused too.
    Full,
}

/// The last measured free disk space.
#[derive(Debug)]
pub struct DiskSpace {
    reserve_bytes: u64,
    free_bytes: AtomicU64,
    level: AtomicU8,
    /// Set while there is no space for snapshots.
    pub(crate) blocks_snapshots: Arc<AtomicBool>,
}

impl DiskSpace {
    /// Assumes enough space until it is measured. A reserve of 0 disables throttling.
    pub fn new(reserve_bytes: u64) -> Self {
        Self {
            reserve_bytes,
            free_bytes: AtomicU64::new(u64::MAX),
            level: AtomicU8::new(0),
            blocks_snapshots: Arc::default(),
        }
    }

    pub(crate) fn level(&self) -> DiskLevel {
        match self.level.load(Ordering::Relaxed) {
            0 => DiskLevel::Enough,
            1 => DiskLevel::Low,
            _ => DiskLevel::Full,
        }
    }

    /// The free space below which snapshots are aborted.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.reserve_bytes / 4
    }

    /// Whether a new snapshot may be received.
    pub(crate) fn takes_snapshots(&self) -> bool {
        !self.blocks_snapshots.load(Ordering::Relaxed)
    }

    /// The error for proposals, if they are refused.
    pub(crate) fn refuses_commands(&self) -> Option<RequestError> {
        let refuses = self.level() != DiskLevel::Enough && !plant::is("commands-fill-the-disk");
        let free_bytes = self.free_bytes.load(Ordering::Relaxed);
        refuses.then_some(RequestError::DiskFull { free_bytes, reserve_bytes: self.reserve_bytes })
    }

    /// Records a measurement. Returns whether the level changed.
    pub(crate) fn note(&self, free_bytes: u64) -> bool {
        let before = self.level();
        let bound = |bound: u64, refused: bool| if refused { bound / 100 * RELIEF_PERCENT } else { bound };
        let level = if free_bytes < bound(self.reserve_bytes / 2, before == DiskLevel::Full) {
            DiskLevel::Full
        } else if free_bytes < bound(self.reserve_bytes, before != DiskLevel::Enough) {
            DiskLevel::Low
        } else {
            DiskLevel::Enough
        };
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.level.store(level as u8, Ordering::Relaxed);
        self.blocks_snapshots.store(free_bytes < self.kept_bytes(), Ordering::Relaxed);
        if level != before {
            let message = match level {
                DiskLevel::Enough => "disk space recovered",
                DiskLevel::Low => "disk space low",
                DiskLevel::Full => "disk full",
            };
            tracing::warn!(free_bytes, reserve_bytes = self.reserve_bytes, ?level, "{message}");
        }
        level != before
    }
}

impl HostShared {
    /// Records the free disk space, and wakes the workers if the level changed.
    pub(crate) fn note_free_bytes(&self, free_bytes: u64) {
        if self.budgets.disk().note(free_bytes) {
            self.wake_workers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_refused_below_a_bound_is_taken_again_well_above_it() {
        let space = DiskSpace::new(1000);
        assert!(!space.note(1000) && space.refuses_commands().is_none());
        assert!(space.note(999) && space.level() == DiskLevel::Low);
        let refused = RequestError::DiskFull { free_bytes: 999, reserve_bytes: 1000 };
        assert_eq!(space.refuses_commands(), Some(refused.clone()));
        assert!(!refused.may_have_applied());
        assert!(space.note(499) && space.level() == DiskLevel::Full);
        assert!(!space.note(600));
        assert!(space.note(625) && space.level() == DiskLevel::Low);
        assert!(!space.note(1249));
        assert!(space.note(1250) && space.level() == DiskLevel::Enough);
    }

    #[test]
    fn without_a_reserve_nothing_is_refused() {
        let space = DiskSpace::new(0);
        assert!(!space.note(0) && space.refuses_commands().is_none());
    }
}
