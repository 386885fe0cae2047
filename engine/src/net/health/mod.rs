//! Monitors this host's disk and workers from the polling thread, which keeps running if either stalls.
//! `net::leadership` sends the resulting health to the peers.
//!
//! A disk is judged by comparing its sync latency with the peers' latencies. So an idle host makes a small probe write
//! whenever a current measurement is needed.
//!
//! Invariant: while no disk looks slow and no worker or lookup is late, the watch causes no write and no wakeup.

mod judge;

use crate::group::reason;
use crate::state::HostShared;
use crate::status::health::{HostHealth, looks_slow};
use crate::util::NEVER;
use judge::{Judge, Progress, Sample};
use longboat_raft::{GroupId, Time};
use longboat_transport::wire::StalledWorkers;
use std::sync::atomic::Ordering;

/// The election timeout of a host without replicas, in nanoseconds.
const DEFAULT_TIMEOUT_NANOS: u64 = 1_000_000_000;
const SAMPLES_PER_TIMEOUT: u64 = 8;
/// The longest time between samples, so that a slow disk is found as quickly with long election timeouts.
const SAMPLE_NANOS_MAX: u64 = 250_000_000;
/// The time without a sync after which the disk is given a write, if its latency matters.
const PROBE_NANOS: u64 = 500_000_000;

#[derive(Default)]
pub(crate) struct HealthWatch {
    judge: Judge,
    /// The group through which the disk was last probed, and when.
    probe: (Option<GroupId>, Time),
    is_probing: bool,
}

impl HealthWatch {
    pub(crate) fn stalled_workers(&self) -> StalledWorkers {
        self.judge.stalled_workers()
    }

    /// The sync latency to report to the peers. While the disk is being probed, this is at least the latest sync's
    /// latency. The median lags behind, and a peer that compared itself with the old median might wrongly judge itself
    /// slow.
    pub(crate) fn sync_nanos(&self, host: &HostShared) -> u64 {
        host.vitals.sync_nanos().max(if self.is_probing { host.vitals.last_sync_nanos() } else { 0 })
    }

    /// Samples the disk and the workers, if a sample is due. Returns a deadline for the next sample only while
    /// something may be wrong. Otherwise the poller wakes often enough to send heartbeats.
    pub(crate) fn round(&mut self, now: Time, host: &HostShared) -> Time {
        let timeout = host.peers.shortest_timeout().unwrap_or(DEFAULT_TIMEOUT_NANOS);
        let interval = (timeout / SAMPLES_PER_TIMEOUT).clamp(1, SAMPLE_NANOS_MAX);
        if now.nanos_since(self.judge.sampled_at()) >= interval {
            host.peers.all().iter().for_each(|peer| host.refresh_health(now, peer));
            self.observe(now, host, timeout);
        }
        if self.is_probing || self.judge.is_waiting() { self.judge.sampled_at().plus_nanos(interval) } else { NEVER }
    }

    fn observe(&mut self, now: Time, host: &HostShared, timeout: u64) {
        let mut peers = host.peers.sync_latencies();
        peers.sort_unstable_by_key(|(_, nanos)| *nanos);
        let sample = Sample {
            disk: disk_progress(host),
            steps: host
                .mailboxes
                .all_step()
                .iter()
                .enumerate()
                .map(|(worker, inbox)| inbox.progress(host.calls.waits_for(worker)))
                .collect(),
            applies: host.mailboxes.all_apply().iter().map(|inbox| inbox.backlog()).collect(),
            apply_stall_nanos: host.config.apply_stall_nanos,
            snapshots: host.vitals.snapshot_calls.oldest(),
            store: host.vitals.store_writes.progress(),
            storage_reads: host.vitals.storage_reads.get().map(|reads| reads.progress()).unwrap_or_default(),
            syncs: host.vitals.syncs(),
            sync_nanos: host.vitals.sync_nanos(),
            fastest_sync_nanos: host.vitals.fastest_sync_nanos(),
            // Use the peers' median latency. With two peers that is the slower latency, since moving a leader helps
            // only if a whole quorum is faster than this host.
            peer_sync_nanos: peers.get(peers.len() / 2).map(|(_, nanos)| *nanos),
        };
        self.judge.observe(now, timeout, &sample);
        host.calls.set_has_stalled_worker(self.judge.is_step_worker_overdue());
        host.vitals.set_delays_proposals(self.judge.is_disk_or_apply_worker_overdue());
        if let Some(reads) = host.vitals.storage_reads.get() {
            reads.set_stuck(self.judge.overdue_storage_reads());
        }
        if self.judge.health() != host.vitals.judged() {
            announce(host, self.judge.health());
        }
        // If a peer looks slow compared with this host, measure this disk again: its latency may date from before all
        // disks became slow.
        let is_measure = peers.iter().any(|(health, nanos)| health.is_fit() && looks_slow(*nanos, sample.sync_nanos));
        // Keep probing after one slow sync, since an idle host would otherwise never make enough syncs for its disk to
        // be judged slow.
        let is_doubtful =
            sample.peer_sync_nanos.is_some_and(|peers| looks_slow(host.vitals.last_sync_nanos() / 2, peers));
        self.is_probing =
            host.vitals.take_disk_probe_request() || self.judge.needs_syncs() || is_measure || is_doubtful;
        let idle_nanos = now.nanos_since(host.vitals.synced_at().max(self.probe.1));
        if self.is_probing && sample.disk.is_none() && idle_nanos >= PROBE_NANOS {
            self.probe_disk(now, host);
        }
    }

    /// Makes one replica write its unchanged hard state.
    fn probe_disk(&mut self, now: Time, host: &HostShared) {
        let first = || host.registry.running().into_iter().min_by_key(|shared| shared.group);
        let replica = self.probe.0.and_then(|group| host.group(group)).or_else(first);
        replica.iter().for_each(|replica| replica.ready(reason::REWRITE));
        self.probe = (replica.map(|replica| replica.group), now);
    }
}

fn disk_progress(host: &HostShared) -> Progress {
    match host.peers.writing_since.load(Ordering::Relaxed) {
        // No write is in flight. If batches are waiting anyway, the log writer may be blocked in some other disk call,
        // so its round count measures the progress.
        0 => (host.budgets.unsynced_bytes() > 0).then(|| host.vitals.writer_rounds()),
        since => Some(since),
    }
}

fn announce(host: &HostShared, health: HostHealth) {
    host.vitals.set_judged(health);
    host.mailboxes.wake_step_workers();
    match health.cause() {
        Some(cause) => tracing::warn!(%health, remedy = cause.remedy(), "host is not fit to lead"),
        None => tracing::info!("disk and workers have recovered"),
    }
}
