//! Throttles a host as its disk fills up.
//!
//! - Below one and a half times the reserve, the log store frees all the space that it can.
//! - Below the reserve, local proposals other than deletions are refused, and leaders move to other hosts.
//! - Below half of the reserve, deletions and appends are refused too, and leaders are notified. The remaining space is
//!   kept for votes, membership changes, snapshots (which allow compaction) and other work that helps the host recover.
//! - Below a quarter, saves and incoming snapshots are aborted: a snapshot could fill the disk, which fails the store
//!   and the host.
//!
//! Invariants: proposals and appends resume automatically, once the free space is well above the threshold that stopped
//! them or has stayed above it for a while. A worker updates its replicas in the round that sees the change.

use crate::events::HostEvent;
use crate::state::HostShared;
use longboat_raft::{Time, plant};
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// The percentage of a threshold at which its restriction is lifted.
const RELIEF_PERCENT: u64 = 125;
/// The time above a threshold after which its restriction is lifted anyway: a small volume may never have more space.
const RELIEF_NANOS: u64 = 3_000_000_000;
/// The free space that must remain when logs are kept for absent followers, however small the reserve is.
const LOG_ROOM_BYTES_MIN: u64 = 256 << 20;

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
    /// The last time that the free space was below the threshold of `level`.
    below_at: AtomicU64,
    needs_reclaim: AtomicBool,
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
            below_at: AtomicU64::new(0),
            needs_reclaim: AtomicBool::new(false),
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

    /// The free space, once it is measured.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        Some(self.free_bytes.load(Ordering::Relaxed)).filter(|&free| free != u64::MAX)
    }

    /// Whether the log store should free disk space, and backups should release their pins. This becomes true early
    /// enough that reclaimable data alone never causes writes to be refused.
    pub fn needs_reclaim(&self) -> bool {
        self.needs_reclaim.load(Ordering::Relaxed)
    }

    /// The free space below which a backup's pin that is taken now must be released. A host that is already short of
    /// space can still be backed up, but the pin may use only a quarter of the space that is left until the next
    /// threshold for refusing writes.
    pub(crate) fn pin_floor_bytes(&self) -> u64 {
        let (free, reserve) = (self.free_bytes.load(Ordering::Relaxed), self.reserve_bytes);
        let refusal = [reserve, reserve / 2].into_iter().find(|&threshold| free >= threshold).unwrap_or(0);
        (free - (free - refusal) / 4).min(reserve / 2 * 3)
    }

    /// Whether logs may be kept for absent followers.
    pub(crate) fn has_room_for_logs(&self) -> bool {
        self.free_bytes.load(Ordering::Relaxed) >= (4 * self.reserve_bytes).max(LOG_ROOM_BYTES_MIN)
    }

    /// The free space below which snapshots are aborted.
    pub(crate) fn kept_bytes(&self) -> u64 {
        self.reserve_bytes / 4
    }

    /// Whether a new snapshot may be received.
    pub fn takes_snapshots(&self) -> bool {
        !self.blocks_snapshots.load(Ordering::Relaxed)
    }

    /// The error for proposals, if they are refused.
    pub(crate) fn refuses_commands(&self) -> Option<RequestError> {
        self.refuses_at(DiskLevel::Low)
    }

    /// The error for deletions, if they are refused.
    pub(crate) fn refuses_deletions(&self) -> Option<RequestError> {
        self.refuses_at(DiskLevel::Full)
    }

    fn refuses_at(&self, level: DiskLevel) -> Option<RequestError> {
        let refuses = self.level() >= level && !plant::is("commands-fill-the-disk");
        let free_bytes = self.free_bytes.load(Ordering::Relaxed);
        refuses.then_some(RequestError::DiskFull { free_bytes, reserve_bytes: self.reserve_bytes })
    }

    /// Records a measurement. Returns whether the level changed.
    fn note(&self, now: Time, free_bytes: u64) -> bool {
        let level_for = |reserve_bytes: u64| match free_bytes {
            free if free < reserve_bytes / 2 => DiskLevel::Full,
            free if free < reserve_bytes => DiskLevel::Low,
            _ => DiskLevel::Enough,
        };
        let (before, mut level) = (self.level(), level_for(self.reserve_bytes));
        if level >= before {
            self.below_at.store(now.0, Ordering::Relaxed);
        } else if now.nanos_since(Time(self.below_at.load(Ordering::Relaxed))) < RELIEF_NANOS {
            level = before.min(level_for(self.reserve_bytes / 100 * RELIEF_PERCENT));
        }
        self.free_bytes.store(free_bytes, Ordering::Relaxed);
        self.level.store(level as u8, Ordering::Relaxed);
        // With a single threshold, the log store would delete a spare segment below the threshold, and create the
        // segment again above it.
        let reclaim_below = self.reserve_bytes / 2 * if self.needs_reclaim() { 4 } else { 3 };
        self.needs_reclaim.store(free_bytes < reclaim_below, Ordering::Relaxed);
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
    /// Records the free disk space, and reports a change of the level.
    pub(crate) fn note_free_bytes(&self, now: Time, free_bytes: u64) {
        let disk = self.budgets.disk();
        if disk.note(now, free_bytes) {
            let reserve_bytes = disk.reserve_bytes;
            self.events.emit(match disk.level() {
                DiskLevel::Enough => HostEvent::DiskSpaceRecovered { free_bytes, reserve_bytes },
                DiskLevel::Low => HostEvent::DiskSpaceLow { free_bytes, reserve_bytes },
                DiskLevel::Full => HostEvent::DiskFull { free_bytes, reserve_bytes },
            });
            self.mailboxes.wake_step_workers();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_space_thresholds_have_hysteresis() {
        let space = DiskSpace::new(1000);
        assert!(!space.note(Time::ZERO, 1000) && space.refuses_commands().is_none());
        assert!(space.note(Time::ZERO, 999) && space.level() == DiskLevel::Low);
        let refused = RequestError::DiskFull { free_bytes: 999, reserve_bytes: 1000 };
        assert_eq!(space.refuses_commands(), Some(refused.clone()));
        assert!(!refused.may_have_applied());
        assert!(space.note(Time::ZERO, 499) && space.level() == DiskLevel::Full);
        assert!(!space.note(Time::ZERO, 600));
        assert!(space.note(Time::ZERO, 625) && space.level() == DiskLevel::Low);
        assert!(!space.note(Time::ZERO, 1249));
        assert!(space.note(Time::ZERO, 1250) && space.level() == DiskLevel::Enough);
    }

    #[test]
    fn reclaiming_goes_on_after_a_spare_segment_is_deleted() {
        let space = DiskSpace::new(256);
        for (free, reclaims) in [(415, false), (351, true), (415, true), (512, false), (448, false)] {
            space.note(Time::ZERO, free);
            assert_eq!(space.needs_reclaim(), reclaims, "{free}");
        }
    }

    #[test]
    fn a_pin_is_released_before_it_makes_the_host_refuse_more_writes() {
        let space = DiskSpace::new(1000);
        assert_eq!(space.pin_floor_bytes(), 1500);
        for (free, floor) in [(9000, 1500), (1400, 1300), (1040, 1030), (1000, 1000), (900, 800), (400, 300)] {
            space.note(Time::ZERO, free);
            assert_eq!(space.pin_floor_bytes(), floor, "{free}");
        }
        assert_eq!(DiskSpace::new(0).pin_floor_bytes(), 0);
    }

    #[test]
    fn without_a_reserve_nothing_is_refused() {
        let space = DiskSpace::new(0);
        assert!(!space.note(Time::ZERO, 0) && space.refuses_commands().is_none());
    }

    #[test]
    fn proposals_resume_when_the_free_space_stays_just_above_the_reserve() {
        let space = DiskSpace::new(1000);
        assert!(space.note(Time(1), 999));
        assert!(!space.note(Time(RELIEF_NANOS), 1001));
        assert!(space.note(Time(RELIEF_NANOS + 1), 1001) && space.refuses_commands().is_none());
    }
}
