//! Checks a host's resource usage: memory, requests, saves, transfers and open files while it runs, and leftover files
//! once it is idle.
//!
//! Each is compared with its configured limit plus the slack of one round, regardless of how the engine enforces it.
//! Expensive counts are taken every [`CHECK_EVERY_ROUNDS`] rounds, which still detects unbounded growth.

use crate::env::host::{Incarnation, SimHost};
use crate::swarm::Swarm;
use longboat_engine::events::{Direction, SnapshotTransfer};
use longboat_io::SharedDisk;
use longboat_logdb::LogDb;
use longboat_raft::{Core, GroupId, ReplicaId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// The number of a host's rounds between two checks of the expensive counts.
const CHECK_EVERY_ROUNDS: u64 = 64;
/// The multiple of the log memory limit at which a host also refuses entries from remote leaders.
const LOG_MEMORY_FACTOR: u64 = 2;
/// The most files that a job has open: one to read and one to write.
const FILES_PER_JOB: usize = 2;
/// Open files besides those of jobs and the journal: the store's rows, received snapshots, the three exports that a
/// restore is sending, and the write handle of the segment being zero-filled, which stays open across jobs.
const OTHER_FILES: usize = 8;

/// A host's data directory.
const DATA: &str = "/data";
/// The directory for user exports.
const EXPORTS: &str = "/data/exports";

impl SimHost {
    /// Describes an unexpected failure in this incarnation, if any.
    pub(crate) fn complaint(&self) -> Option<String> {
        let incarnation = self.incarnation.as_ref()?;
        let counters = &incarnation.host.shared.counters;
        let count = |c: &std::sync::atomic::AtomicU64| c.load(Ordering::Relaxed);
        let (violations, machines, bad) =
            (count(&counters.violations), count(&counters.machine_failures), count(&counters.bad_frames));
        // A host that lost data gets messages that contradict its state, and cannot use a log with a gap.
        let violations = if self.lacks_something() { 0 } else { violations };
        // A failed snapshot read during recovery stops the replica, and the process is then restarted.
        let machines = if self.disk_fails { 0 } else { machines };
        // Injected corruption produces malformed frames.
        let garbled = self.around.swarm.streams.is_some_and(|streams| streams.garble_permille > 0);
        let bad = if garbled { 0 } else { bad };
        let id = self.id;
        let machines = if machines == 0 { 0 } else { machines.saturating_sub(self.around.oracle.planned.struck(id)) };
        if violations + machines + bad > 0 {
            return Some(format!(
                "host {id} quarantined {violations} replicas, {machines} machines failed, {bad} frames were malformed"
            ));
        }
        let beyond = incarnation.rounds.is_multiple_of(CHECK_EVERY_ROUNDS).then(|| self.exceeded_limit(incarnation))?;
        beyond.map(|what| format!("host {id} exceeds a resource limit: {what}"))
    }

    fn exceeded_limit(&self, incarnation: &Incarnation) -> Option<String> {
        let (shared, swarm) = (&incarnation.host.shared, &self.around.swarm);
        let config = &shared.config;
        let over =
            |what: &str, holds: u64, max: u64| (holds > max).then(|| format!("{holds} {what}, the limit is {max}"));
        // A queue accepts the command that takes it over its limit.
        let queue_bytes_max = config.queue_bytes_max as u64 + swarm.command_bytes_max();
        let queue = |group: &longboat_engine::GroupShared| {
            let (entries, bytes) = group.queued(|inbox| (inbox.entries as u64, inbox.bytes as u64))?;
            let entries = over("entries wait in a queue", entries, config.queue_entries_max as u64);
            entries.or_else(|| over("bytes wait in a queue", bytes, queue_bytes_max))
        };
        let transfers = shared.transfers.list();
        // A receive job that still waits for a pool thread uses no resources yet, so it is not counted. Its transfer
        // stays in the list even after a newer transfer has replaced it and ended.
        let has_begun = |t: &&SnapshotTransfer| t.bytes > 0 || !incarnation.has_waiting_jobs();
        let receiving = transfers.iter().filter(|t| t.direction == Direction::Receiving).filter(has_begun);
        // Count groups: a transfer superseded by a newer one of the same group ends only in its next step.
        let receiving = receiving.map(|t| t.group).collect::<BTreeSet<_>>().len() as u64;
        let sent = transfers.iter().filter(|t| t.direction == Direction::Sending).count() as u64;
        let saves = incarnation.host.snapshots.save_permits.own() as u64;
        let (memory, memory_max) = log_in_memory(incarnation, swarm);
        let log = incarnation.host.writer.log().stats();
        let journal = log.segments + log.free_segments + log.archived_segments;
        let files = journal + (FILES_PER_JOB * incarnation.jobs.len() + OTHER_FILES) as u64;
        over("bytes of log are in memory", memory, memory_max)
            .or_else(|| incarnation.groups.values().find_map(|group| queue(group)))
            .or_else(|| over("automatic snapshots are being saved", saves, config.snapshot_saves_max as u64))
            .or_else(|| over("snapshots are being sent", sent, config.snapshot_sends_max as u64))
            .or_else(|| over("snapshots are being received", receiving, config.snapshot_receives_max as u64))
            .or_else(|| over("files are open", self.disk.handles() as u64, files))
    }

    /// Describes a file or log data that the host should have released by the time the cluster is idle.
    pub(crate) fn leftover(&self) -> Option<String> {
        let incarnation = self.incarnation.as_ref()?;
        let temporary = temporary(&self.disk.process(), Path::new(DATA));
        let found = temporary.map(|path| format!("{} was not removed", path.display()));
        let found = found
            .or_else(|| self.leftover_snapshot(incarnation))
            .or_else(|| leftover_log(incarnation, &self.around.swarm));
        found.map(|what| format!("host {}: {what}", self.id))
    }

    fn leftover_snapshot(&self, incarnation: &Incarnation) -> Option<String> {
        let store = incarnation.host.snapshots.store();
        let replicas = match store.replicas() {
            Ok(replicas) => replicas,
            Err(error) => return Some(format!("snapshots can't be listed: {error}")),
        };
        replicas.into_iter().find_map(|(group, replica)| {
            if !incarnation.has(group, replica) {
                return Some(format!("orphaned snapshots of replica {replica} of group {group}"));
            }
            let kept = store.list(group, replica).map_or(usize::MAX, |kept| kept.len());
            let max = self.around.swarm.snapshots_kept as usize;
            (kept > max).then(|| format!("{kept} snapshots of group {group} are kept, {max} at most"))
        })
    }
}

impl Incarnation {
    /// Whether the replica is running on this host, or is stopped and can be restarted.
    fn has(&self, group: GroupId, replica: ReplicaId) -> bool {
        let shared = &self.host.shared;
        let is_stopped = shared.registry.stored(group).is_some_and(|s| !s.removed && s.bootstrap.replica == replica);
        is_stopped || shared.group(group).is_some_and(|running| running.replica == replica)
    }
}

/// Returns the actual size of the in-memory logs, independent of the engine's accounting, and its limit.
///
/// A single step worker ends each round within the limit, or with nothing durable and applied left to evict. With
/// several workers, each evicts only in its own rounds. The total may then reach what the other hosts' limits allow,
/// plus the client proposals queued on each forwarding host.
fn log_in_memory(incarnation: &Incarnation, swarm: &Swarm) -> (u64, u64) {
    let cores = || incarnation.host.steps.iter().flat_map(|step| step.replicas()).map(|replica| &replica.core);
    let held = cores().map(Core::cached_bytes).sum::<usize>() as u64;
    let bound = incarnation.host.shared.config.log_memory_bytes_max;
    let max = if incarnation.host.steps.len() == 1 {
        bound.max(cores().map(Core::needed_bytes).sum::<usize>() as u64)
    } else {
        // `incarnation.groups` lacks the replicas that factories have started, so count the cores too.
        let replicas = cores().count().max(incarnation.groups.len());
        LOG_MEMORY_FACTOR * bound + replicas as u64 * swarm.hosts * swarm.queue_bytes()
    };
    (held, max)
}

/// Checks the log's memory and journal limits, and that the archive exceeds its allowance by at most four times the
/// live log.
fn leftover_log(incarnation: &Incarnation, swarm: &Swarm) -> Option<String> {
    let log = incarnation.host.writer.log().stats();
    let archive_max = swarm.journal_bytes_max() / 2 + 4 * log.log_bytes + swarm.segment_bytes;
    let (memory, memory_max) =
        (incarnation.host.shared.budgets.memory().bytes(), incarnation.host.shared.config.log_memory_bytes_max);
    let is_over = log.pressure_percent > 100 || log.archived_file_bytes > archive_max || memory > memory_max;
    is_over.then(|| format!("the log is too large: {memory} bytes in memory, {log:?} on disk"))
}

/// The first temporary file or directory under `dir`. Exports belong to users, even partial ones left by a crash.
fn temporary(disk: &SharedDisk, dir: &Path) -> Option<PathBuf> {
    let names = disk.list(dir).ok()?;
    names.into_iter().map(|name| dir.join(name)).filter(|path| path != Path::new(EXPORTS)).find_map(|path| {
        let is_temporary = path.extension().is_some_and(|end| end == "tmp");
        if is_temporary { Some(path) } else { temporary(disk, &path) }
    })
}
