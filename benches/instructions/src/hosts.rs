//! Three hosts with the default settings, on simulated disks and in-process links, whose workers run in a fixed order.

use crate::counter::Counter;
use longboat_engine::config::BACKLOG_REQUESTS_MIN;
use longboat_engine::{
    EngineConfig, GroupShared, Host, HostParts, Incarnations, Notifiers, PeerFile, PeerStores, ReplicaConfig, Start,
    StartSpec, Worker,
};
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_io::{Clock, Job, JobState, Spawner};
use longboat_logdb::{KeyValue, SharedLog, SharedLogConfig};
use longboat_raft::run::RUN_ENTRIES_MAX;
use longboat_raft::{GroupId, HostId, Member, Membership, ReplicaId, Time};
use longboat_rsm::Machine;
use longboat_rsm::snapshot::{Compression, SnapshotStore};
use longboat_transport::InProcessHub;
use parking_lot::Mutex;
use std::any::TypeId;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// Each host's replicas have its ID.
const HOSTS: [u64; 3] = [1, 2, 3];
const MILLI: u64 = 1_000_000;
/// The rounds in which leaders are elected, and then settle: longer than any election timeout.
const ELECTION_ROUNDS: u64 = 300;
const ELECTION_ROUND_NANOS: u64 = 10 * MILLI;
/// This limit is above the record size of every load, and below the size at which records use huge pages. For huge
/// pages, rustix looks up the page size and so reads the vDSO, which valgrind has unmapped.
const RECORD_BYTES_MAX: usize = 96 << 10;
const JOB_STEP_BYTES: usize = 64 << 20;

pub(crate) struct Hosts {
    hosts: [Host<SharedLog>; 3],
    groups: u64,
    clock: Arc<RoundClock>,
    jobs: Arc<Jobs>,
}

/// A clock that stands still during a round.
struct RoundClock(AtomicU64);

impl Clock for RoundClock {
    fn now(&self) -> Time {
        Time(self.0.load(Ordering::Relaxed))
    }
}

#[derive(Default)]
struct Jobs(Mutex<Vec<Box<dyn Job>>>);

impl Spawner for Jobs {
    fn spawn(&self, job: Box<dyn Job>) {
        self.0.lock().push(job);
    }
}

impl Hosts {
    /// Starts a replica of each of `groups` groups on each host.
    pub(crate) fn start(groups: u64) -> Self {
        let (clock, jobs) = (Arc::new(RoundClock(AtomicU64::new(1_000 * MILLI))), Arc::new(Jobs::default()));
        let hub = InProcessHub::new();
        let voters = HOSTS.map(|id| (ReplicaId(id), Member { host: HostId(id), ..Member::default() }));
        let members = Arc::new(Membership::from_voters(voters));
        let hosts = HOSTS.map(|id| {
            let host = open(HostId(id), &hub, &clock, &jobs);
            let spec = |group| StartSpec {
                start: Start::Bootstrap(Arc::clone(&members)),
                config: replica_config(GroupId(group), ReplicaId(id)),
                machine: Counter::default().into_dyn(),
                machine_type: TypeId::of::<Counter>(),
            };
            host.starter.start((1..=groups).map(spec).collect()).expect("the groups are new");
            host
        });
        Self { hosts, groups, clock, jobs }
    }

    /// Runs the elections, and returns each group's leader.
    pub(crate) fn elect(&mut self) -> Vec<Arc<GroupShared>> {
        for _ in 0..ELECTION_ROUNDS {
            self.run_round(ELECTION_ROUND_NANOS);
        }
        let leader = |group| {
            let (_, leader) = self.hosts[0].shared.group(group)?.leader()?;
            self.hosts[leader.0 as usize - 1].shared.group(group)
        };
        (1..=self.groups).map(|group| leader(GroupId(group)).expect("every group has a leader")).collect()
    }

    /// Advances the clock, and runs a round of each worker in the order of the compact thread layout.
    pub(crate) fn run_round(&mut self, nanos: u64) {
        self.clock.0.fetch_add(nanos, Ordering::Relaxed);
        let now = self.clock.now();
        for host in &mut self.hosts {
            host.poller.run_round(now);
            host.steps[0].run_round(now);
            if host.applies[0].run_round(now).did {
                host.steps[0].after_apply(now);
            }
            host.writer.run_round(now);
        }
        let jobs = std::mem::take(&mut *self.jobs.0.lock());
        for mut job in jobs {
            if job.step(JOB_STEP_BYTES) != JobState::Done {
                self.jobs.spawn(job);
            }
        }
    }
}

fn open(id: HostId, hub: &InProcessHub, clock: &Arc<RoundClock>, jobs: &Arc<Jobs>) -> Host<SharedLog> {
    let instant = SimDiskConfig { sector_bytes: 4096, latency_nanos: 0, jitter_nanos: 0, ..SimDiskConfig::default() };
    let (disk, dir) = (SimDisk::new(id.0, instant).process(), Path::new("/data"));
    let log = SharedLogConfig {
        key_value: KeyValue::Memory,
        seed: Some(id.0),
        record_bytes_max: RECORD_BYTES_MAX,
        ..SharedLogConfig::new(dir, id)
    };
    let log = SharedLog::open(Arc::clone(&disk), log).expect("the disk is empty");
    let file = PeerFile::new(Arc::clone(&disk), dir);
    let incarnations = Incarnations::begin(file.clone(), log.store, 1, log.place).expect("the disk has no faults");
    let config = engine_config(id);
    let notifiers = Notifiers::compact(&config);
    let parts = HostParts {
        config,
        clock: clock.clone(),
        transport: hub.join(id, log.store, incarnations.incarnation()),
        log,
        stores: PeerStores::open(file).expect("the disk has no faults"),
        incarnations,
        snapshots: SnapshotStore::new(disk, dir.join("snapshots")),
        spawner: jobs.clone(),
        housekeeping: jobs.clone(),
        cold_reads: jobs.clone(),
    };
    Host::new(parts, &notifiers)
}

fn engine_config(host: HostId) -> EngineConfig {
    EngineConfig {
        host,
        step_workers: 1,
        apply_workers: 1,
        payload_bytes_max: 4 << 20,
        chunk_entries_max: RUN_ENTRIES_MAX,
        queue_entries_max: 64 << 10,
        queue_bytes_max: 64 << 20,
        queue_reads_max: 64 << 10,
        backlog_nanos_max: 1_000 * MILLI,
        backlog_requests_min: BACKLOG_REQUESTS_MIN,
        snapshot_saves_max: 4,
        snapshot_sends_max: 8,
        snapshot_receives_max: 8,
        snapshot_send_bytes_per_s: 128 << 20,
        snapshot_receive_bytes_per_s: 128 << 20,
        log_cache_bytes_max: 1 << 20,
        log_memory_bytes_max: 1 << 30,
        disk_reserve_bytes: 256 << 20,
        sync_pacing: true,
        seed: host.0,
        incarnation: 1,
        suspect_after_nanos: 0,
        apply_stall_nanos: 1_000 * MILLI,
        snapshot_stall_nanos: 5_000 * MILLI,
        opens_max: 1,
        unsaved_log_bytes_max: u64::MAX,
        balances_new_cluster: false,
    }
}

fn replica_config(group: GroupId, replica: ReplicaId) -> ReplicaConfig {
    ReplicaConfig {
        group,
        replica,
        election_timeout_nanos: 1_000 * MILLI,
        heartbeat_interval_nanos: 250 * MILLI,
        unapplied_bytes_max: 64 << 20,
        snapshot_entries: 0,
        snapshot_compression: Compression::None,
        entry_compression: Compression::None,
        compaction_overhead: 1_000,
        auto_compaction: true,
        snapshots_kept: 1,
        pre_vote: true,
        check_quorum: true,
        quiesce_after_nanos: 5_000 * MILLI,
        preferred: None,
        witness: false,
        sessions_max: 4_096,
    }
}
