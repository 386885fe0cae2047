//! The resource budgets of a host, from which its workers derive backpressure.

use crate::config::{EngineConfig, UNSYNCED_BYTES_MAX};
use crate::state::flow::disk_space::{DiskLevel, DiskSpace};
use crate::state::flow::memory::LogMemory;
use longboat_raft::Time;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The rate at which uncommitted entries may be rewritten, after a burst of one second's worth. Without a limit, tails
/// that fill half of the journal would make the next checkpoint due at once, and their rewrites would saturate the
/// disk.
const REWRITE_BYTES_PER_S: u64 = 16 << 20;
const NANOS_PER_S: u64 = 1_000_000_000;

/// How much memory, disk space and journal capacity the host has left.
#[derive(Debug)]
pub struct Budgets {
    memory: LogMemory,
    disk: DiskSpace,
    /// Bytes that are sealed and not yet durable.
    unsynced_bytes: AtomicU64,
    /// The journal is so far over its bound that proposals wait.
    journal_overfull: AtomicBool,
    /// The journal is so far over its bound that appends from other hosts are refused too.
    journal_flooded: AtomicBool,
    /// The time at which the rewrites admitted so far would end if they ran at `REWRITE_BYTES_PER_S`, in nanoseconds.
    rewritten_until: AtomicU64,
}

impl Budgets {
    pub(crate) fn new(config: &EngineConfig) -> Self {
        Self {
            memory: LogMemory::new(config.log_memory_bytes_max),
            disk: DiskSpace::new(config.disk_reserve_bytes),
            unsynced_bytes: AtomicU64::new(0),
            journal_overfull: AtomicBool::new(false),
            journal_flooded: AtomicBool::new(false),
            rewritten_until: AtomicU64::new(0),
        }
    }

    /// The budget for log entries in memory.
    pub fn memory(&self) -> &LogMemory {
        &self.memory
    }

    /// The free disk space.
    pub fn disk(&self) -> &DiskSpace {
        &self.disk
    }

    /// The free disk space, once it is measured.
    pub fn disk_free_bytes(&self) -> Option<u64> {
        self.disk.free_bytes()
    }

    /// Bytes that are sealed and not yet durable.
    pub fn unsynced_bytes(&self) -> u64 {
        self.unsynced_bytes.load(Ordering::Relaxed)
    }

    /// Counts a sealed batch.
    pub fn add_unsynced(&self, bytes: u64) {
        self.unsynced_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Releases a durable batch. Returns whether this brought the total back under its bound.
    pub(crate) fn release_unsynced(&self, bytes: u64) -> bool {
        let before = self.unsynced_bytes.fetch_sub(bytes, Ordering::Relaxed);
        before >= UNSYNCED_BYTES_MAX && before - bytes < UNSYNCED_BYTES_MAX
    }

    /// Records the pressure on the journal. Returns whether a restriction was lifted.
    pub fn set_journal_pressure(&self, overfull: bool, flooded: bool) -> bool {
        let was_overfull = self.journal_overfull.swap(overfull, Ordering::Relaxed);
        let was_flooded = self.journal_flooded.swap(flooded, Ordering::Relaxed);
        was_overfull && !overfull || was_flooded && !flooded
    }

    pub(crate) fn is_journal_overfull(&self) -> bool {
        self.journal_overfull.load(Ordering::Relaxed)
    }

    pub(crate) fn is_journal_flooded(&self) -> bool {
        self.journal_flooded.load(Ordering::Relaxed)
    }

    /// Whether a log tail may be rewritten now. The rate limit is lifted while the journal is overfull or the disk is
    /// low on space, since proposals then depend on the freed segments.
    pub(crate) fn admit_rewrite(&self, now: Time, bytes: usize) -> bool {
        let nanos = (bytes as u64).saturating_mul(NANOS_PER_S) / REWRITE_BYTES_PER_S;
        let charge = |until: u64| (until <= now.0 + NANOS_PER_S).then(|| until.max(now.0) + nanos);
        self.is_journal_overfull()
            || self.disk.level() != DiskLevel::Enough
            || self.rewritten_until.try_update(Ordering::Relaxed, Ordering::Relaxed, charge).is_ok()
    }

    /// Whether the disk keeps up, so that workers may take proposals.
    pub fn takes_proposals(&self) -> bool {
        self.unsynced_bytes() < UNSYNCED_BYTES_MAX && !self.is_journal_overfull()
    }
}
