//! Checks a host's resource usage: memory, requests, saves, transfers and open files while it runs, and leftover files
//! once it is idle.
//!
//! Each is compared with its configured limit plus the slack of one round, regardless of how the engine enforces it.
//! Expensive counts are taken every [`LOOK_EVERY`] rounds, which still detects unbounded growth.

use crate::env::host::{Life, SimHost};
use crate::swarm::Swarm;
use longboat_engine::events::Direction;
use longboat_io::SharedDisk;
use longboat_logdb::LogDb;
use longboat_raft::{Core, GroupId, ReplicaId};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

/// Rounds of a host between two looks at what has to be counted.
const LOOK_EVERY: u64 = 64;
/// Log in memory at which entries of other hosts' leaders are refused, too, as a multiple of the bound.
const LOG_MEMORY_TIMES: u64 = 2;
/// Files that a job has open at most: the one that it reads and the one that it writes.
const FILES_OF_A_JOB: usize = 2;
/// Files that are open besides those of jobs and of the journal: the rows of the store, those of received snapshots, and the
/// write handle of the one segment that is being zero-filled, which lasts across jobs.
const OTHER_FILES: usize = 5;

/// A host's directory.
const DATA: &str = "/data";
/// Where its users' exports are.
const EXPORTS: &str = "/data/exports";

impl SimHost {
    /// Describes an unexpected failure in this incarnation, if any.
    pub(crate) fn complaint(&self) -> Option<String> {
        let life = self.life.as_ref()?;
        let counters = &life.host.shared.counters;
        let count = |c: &std::sync::atomic::AtomicU64| c.load(Ordering::Relaxed);
        let (violations, machines, bad) =
            (count(&counters.violations), count(&counters.machine_failures), count(&counters.bad_frames));
        // Who forgot what it said is told of what it never heard of; a log with a hole in it can't be gone on with.
        let violations = if self.lacks_something() { 0 } else { violations };
        // Who can't read a snapshot to recover from it stops its replica, and the process is started again.
        let machines = if self.disk_fails { 0 } else { machines };
        // A byte of them changed on the way.
        let garbled = self.around.swarm.streams.is_some_and(|streams| streams.garble_permille > 0);
        let bad = if garbled { 0 } else { bad };
        let id = self.id;
        let machines = if machines == 0 { 0 } else { machines.saturating_sub(self.around.oracle.planned.struck(id)) };
        if violations + machines + bad > 0 {
            return Some(format!(
                "host {id} quarantined {violations} replicas, {machines} machines failed, {bad} frames were malformed"
            ));
        }
        let beyond = life.rounds.is_multiple_of(LOOK_EVERY).then(|| self.beyond_bounds(life))?;
        beyond.map(|what| format!("host {id} exceeds a resource limit: {what}"))
    }

    fn beyond_bounds(&self, life: &Life) -> Option<String> {
        let (shared, swarm) = (&life.host.shared, &self.around.swarm);
        let config = &shared.config;
        let over =
            |what: &str, holds: u64, max: u64| (holds > max).then(|| format!("{holds} {what}, the limit is {max}"));
        // It takes the command that goes beyond its bound.
        let queue_bytes_max = config.queue_bytes_max as u64 + swarm.command_bytes_max();
        let queue = |group: &longboat_engine::GroupShared| {
            let queue = group.inbox.lock();
            let inbox = queue.as_ref()?;
            let entries = over("entries wait in a queue", inbox.entries as u64, config.queue_entries_max as u64);
            entries.or_else(|| over("bytes wait in a queue", inbox.bytes as u64, queue_bytes_max))
        };
        let transfers = shared.transfers.list();
        let coming = transfers.iter().filter(|t| t.direction == Direction::Receiving);
        // One that a newer one of its group has replaced ends with its next step.
        let coming = coming.map(|t| t.group).collect::<BTreeSet<_>>().len() as u64;
        let sent = transfers.iter().filter(|t| t.direction == Direction::Sending).count() as u64;
        let saves = life.host.snapshots.save_permits.own() as u64;
        let (memory, memory_max) = log_in_memory(life, swarm);
        let log = life.host.writer.log().stats();
        let journal = log.segments + log.free_segments + log.archived_segments;
        let files = journal + (FILES_OF_A_JOB * life.jobs.len() + OTHER_FILES) as u64;
        over("bytes of log are in memory", memory, memory_max)
            .or_else(|| life.groups.values().find_map(|group| queue(group)))
            .or_else(|| over("automatic snapshots are being saved", saves, config.snapshot_saves_max as u64))
            .or_else(|| over("snapshots are being sent", sent, config.snapshot_sends_max as u64))
            .or_else(|| over("snapshots are being received", coming, config.snapshot_receives_max as u64))
            .or_else(|| over("files are open", self.disk.handles() as u64, files))
    }

    /// What this host has although nothing needs it any more, once all has come to rest.
    pub(crate) fn leftover(&self) -> Option<String> {
        let life = self.life.as_ref()?;
        let temporary = temporary(&self.disk.process(), Path::new(DATA));
        let found = temporary.map(|path| format!("{} was not removed", path.display()));
        let found = found.or_else(|| self.leftover_snapshot(life)).or_else(|| leftover_log(life, &self.around.swarm));
        found.map(|what| format!("host {}: {what}", self.id))
    }

    fn leftover_snapshot(&self, life: &Life) -> Option<String> {
        let store = life.host.snapshots.store();
        let replicas = match store.replicas() {
            Ok(replicas) => replicas,
            Err(error) => return Some(format!("snapshots can't be listed: {error}")),
        };
        replicas.into_iter().find_map(|(group, replica)| {
            if !life.has(group, replica) {
                return Some(format!("orphaned snapshots of replica {replica} of group {group}"));
            }
            let kept = store.list(group, replica).map_or(usize::MAX, |kept| kept.len());
            let max = self.around.swarm.snapshots_kept as usize;
            (kept > max).then(|| format!("{kept} snapshots of group {group} are kept, {max} at most"))
        })
    }
}

impl Life {
    /// Whether this replica runs here, or is stopped and may run again.
    fn has(&self, group: GroupId, replica: ReplicaId) -> bool {
        let shared = &self.host.shared;
        let is_stopped = shared.registry.stored(group).is_some_and(|s| !s.removed && s.bootstrap.replica == replica);
        is_stopped || shared.group(group).is_some_and(|running| running.replica == replica)
    }
}

/// What replicas have of their log in memory, as it is and not as it was counted, and the most that it may be.
///
/// After each of its rounds a host's only step worker is within the bound, or has nothing left that is durable and applied. Of several each
/// lets go in its own rounds: meanwhile there may be as much as all others' bounds allow, and what clients have left on each host that
/// forwards it.
fn log_in_memory(life: &Life, swarm: &Swarm) -> (u64, u64) {
    let cores = || life.host.steps.iter().flat_map(|step| step.replicas()).map(|replica| &replica.core);
    let held = cores().map(Core::cached_bytes).sum::<usize>() as u64;
    let bound = life.host.shared.config.log_memory_bytes_max;
    let max = if life.host.steps.len() == 1 {
        bound.max(cores().map(Core::needed_bytes).sum::<usize>() as u64)
    } else {
        LOG_MEMORY_TIMES * bound + life.groups.len() as u64 * swarm.hosts * swarm.queue_bytes()
    };
    (held, max)
}

/// The journal is within its bound, and the archive within what it may have for nothing, and four times what it keeps.
fn leftover_log(life: &Life, swarm: &Swarm) -> Option<String> {
    let log = life.host.writer.log().stats();
    let archive_max = swarm.journal_bytes_max() / 2 + 4 * log.log_bytes + swarm.segment_bytes;
    let (memory, memory_max) =
        (life.host.shared.budgets.memory().bytes(), life.host.shared.config.log_memory_bytes_max);
    let is_over = log.pressure_percent > 100 || log.archived_file_bytes > archive_max || memory > memory_max;
    is_over.then(|| format!("the log is too large: {memory} bytes in memory, {log:?} on disk"))
}

/// The first temporary file or directory below this one. Exports are their users', and so is what a crash leaves of them.
fn temporary(disk: &SharedDisk, dir: &Path) -> Option<PathBuf> {
    let names = disk.list(dir).ok()?;
    names.into_iter().map(|name| dir.join(name)).filter(|path| path != Path::new(EXPORTS)).find_map(|path| {
        let is_temporary = path.extension().is_some_and(|end| end == "tmp");
        if is_temporary { Some(path) } else { temporary(disk, &path) }
    })
}
