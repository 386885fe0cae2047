//! This host's own health, and the measurements of its log writer from which `net::health` judges it.
//!
//! Invariant: draining, low disk space and failure change the host's health at once. Only a slow or stalled disk or
//! worker is detected later, by the poller.

use crate::state::HostShared;
use crate::state::flow::disk_space::DiskLevel;
use crate::state::snapshots::disk_calls::DiskCalls;
use crate::state::storage_reads::StorageReads;
use crate::state::store_writes::StoreWrites;
use crate::status::health::{HealthCause, HostHealth};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, Time};
use std::path::Path;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::sync::{Arc, OnceLock};

/// The number of recent syncs whose median is the host's sync latency, so that one or two outliers change nothing.
const SYNCS_KEPT: usize = 5;
/// The time per written byte that is subtracted from a sync's duration to get its latency. It corresponds to 100 MB/s.
const NANOS_PER_BYTE: u64 = 10;

/// The least delay at which the poller counts as stalled. Shorter delays are normal on a busy machine, whatever the
/// election timeout.
const POLLER_STALL_NANOS_MIN: u64 = 300_000_000;

/// What the log writer and the snapshot store measure, and what the poller has concluded.
#[derive(Debug, Default)]
pub(crate) struct Vitals {
    pub(crate) snapshot_calls: DiskCalls,
    judged: AtomicU8,
    pub(crate) storage_reads: OnceLock<Arc<StorageReads>>,
    pub(crate) store_writes: Arc<StoreWrites>,
    delays_proposals: AtomicBool,
    wants_disk_probe: AtomicBool,
    /// When the poller's next round is due, or zero before its first round.
    poll_at: AtomicU64,
    writer_rounds: AtomicU64,
    syncs: AtomicU64,
    synced_at: AtomicU64,
    sync_nanos: [AtomicU64; SYNCS_KEPT],
}

impl Vitals {
    /// Records when the poller's next round is due. Only the poller's thread calls this.
    pub(crate) fn expect_poll(&self, at: Time) {
        self.poll_at.store(at.0, Relaxed);
    }

    /// Whether the disk or an apply worker is stuck, even if not yet for long enough to count as stalled.
    pub(crate) fn delays_proposals(&self) -> bool {
        self.delays_proposals.load(Relaxed)
    }

    /// Whether the running lookup of `group` may be waiting for a hung disk.
    pub(crate) fn delays_lookup(&self, group: GroupId) -> bool {
        self.judged() == HostHealth::Unfit(HealthCause::DiskStalled)
            || self.storage_reads.get().is_some_and(|reads| reads.is_stuck(group))
    }

    /// Asks for a small write, without which an idle host would not notice that its disk has stalled.
    pub(crate) fn request_disk_probe(&self) {
        self.wants_disk_probe.store(true, Relaxed);
    }

    pub(crate) fn take_disk_probe_request(&self) -> bool {
        self.wants_disk_probe.swap(false, Relaxed)
    }

    pub(crate) fn set_delays_proposals(&self, delays_proposals: bool) {
        self.delays_proposals.store(delays_proposals, Relaxed);
    }

    /// Counts a round of the log writer. Only the log writer's thread calls this.
    pub(crate) fn count_writer_round(&self) {
        self.writer_rounds.store(self.writer_rounds() + 1, Relaxed);
    }

    pub(crate) fn writer_rounds(&self) -> u64 {
        self.writer_rounds.load(Relaxed)
    }

    /// Records a sync of the log. Only the log writer's thread calls this.
    pub(crate) fn record_sync(&self, began: Time, ended: Time, bytes: u64) {
        let latency = ended.nanos_since(began).saturating_sub(bytes.saturating_mul(NANOS_PER_BYTE));
        let syncs = self.syncs();
        self.sync_nanos[syncs as usize % SYNCS_KEPT].store(latency.max(1), Relaxed);
        self.synced_at.store(ended.0, Relaxed);
        self.syncs.store(syncs + 1, Relaxed);
    }

    pub(crate) fn syncs(&self) -> u64 {
        self.syncs.load(Relaxed)
    }

    /// When the last sync ended.
    pub(crate) fn synced_at(&self) -> Time {
        Time(self.synced_at.load(Relaxed))
    }

    /// The latency of the last sync.
    pub(crate) fn last_sync_nanos(&self) -> u64 {
        self.sync_nanos[self.syncs().saturating_sub(1) as usize % SYNCS_KEPT].load(Relaxed)
    }

    /// The latency of the recent syncs, or 0 if there have been too few.
    pub(crate) fn sync_nanos(&self) -> u64 {
        let mut recent = self.sync_nanos.each_ref().map(|nanos| nanos.load(Relaxed));
        recent.sort_unstable();
        recent[SYNCS_KEPT / 2]
    }

    /// The latency of the fastest of the recent syncs.
    pub(crate) fn fastest_sync_nanos(&self) -> u64 {
        self.sync_nanos.iter().map(|nanos| nanos.load(Relaxed)).min().unwrap_or(0)
    }

    /// The health that follows from the speed of the disk and the progress of the workers.
    pub(crate) fn judged(&self) -> HostHealth {
        HostHealth::from_code(self.judged.load(Relaxed)).unwrap_or_default()
    }

    pub(crate) fn set_judged(&self, health: HostHealth) {
        self.judged.store(health.code(), Relaxed);
    }
}

impl HostShared {
    /// Where a store reports the reads of its lookups.
    pub fn storage_reads(&self) -> Arc<StorageReads> {
        Arc::clone(self.vitals.storage_reads.get_or_init(Arc::default))
    }

    /// Where a shared store reports its writes.
    pub fn store_writes(&self) -> Arc<StoreWrites> {
        Arc::clone(&self.vitals.store_writes)
    }

    /// Whether the poller is so late that it counts as stalled. The poller cannot report its own stall.
    pub fn has_stalled_poller(&self, now: Time) -> bool {
        let (due, timeout) = (self.vitals.poll_at.load(Relaxed), self.peers.shortest_timeout().unwrap_or(u64::MAX));
        due > 0 && now.nanos_since(Time(due)) > POLLER_STALL_NANOS_MIN.max(timeout / 2) && !self.lifecycle.is_closing()
    }

    /// Wraps a disk for [`Self::oldest_disk_call`].
    pub fn watch_disk(&self, disk: &SharedDisk) -> SharedDisk {
        self.vitals.snapshot_calls.watch(disk, None)
    }

    /// Identifies the oldest call on `dir` that has not returned, among the calls of exports and of watched disks.
    pub fn oldest_disk_call(&self, dir: &Path) -> Option<u64> {
        self.vitals.snapshot_calls.oldest_at(dir)
    }

    /// This host's health.
    pub fn own_health(&self) -> HostHealth {
        let judged = self.vitals.judged();
        match self.budgets.disk().level() {
            _ if self.lifecycle.has_failed() => HostHealth::Unfit(HealthCause::Failed),
            _ if judged.is_unfit() => judged,
            DiskLevel::Full => HostHealth::Unfit(HealthCause::LowDiskSpace),
            _ if self.leadership.is_draining() => HostHealth::Degraded(HealthCause::Draining),
            DiskLevel::Low => HostHealth::Degraded(HealthCause::LowDiskSpace),
            DiskLevel::Enough => judged,
        }
    }
}
