//! A single host whose workers and clock the test drives.

use crate::wire::Wire;
use longboat_engine::{
    EngineConfig, GroupShared, Host, HostEvent, HostParts, HostShared, Incarnations, Notifiers, PeerFile, PeerStores,
    ReplicaConfig, ReplicaEvent, Start, StartError, StartSpec, Worker,
};
use longboat_io::sim::SimDisk;
use longboat_io::{Clock, Job, JobState, Progress, RealDisk, Replaced, SharedDisk, Spawner};
use longboat_logdb::{GroupState, KeyValue, SharedLog, SharedLogConfig};
use longboat_raft::{GroupId, HostId, Member, Membership, ReplicaId, StoreId, Time};
use longboat_rsm::machine::WitnessMachine;
use longboat_rsm::snapshot::{Compression, SnapshotStore};
use longboat_rsm::{Machine, Pending, RequestError};
use longboat_transport::Transport;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

pub const GROUP: GroupId = GroupId(1);
const HOST: HostId = HostId(1);
pub const MILLI: u64 = 1_000_000;
/// A worker that still has work after this many rounds is considered to be spinning.
const ROUNDS_MAX: usize = 50;

#[derive(Debug)]
pub struct TestClock(pub AtomicU64);

impl Clock for TestClock {
    fn now(&self) -> Time {
        Time(self.0.load(Ordering::Relaxed))
    }
}

/// A job pool that the test steps. The test also sets what the pool reports about stalled jobs.
#[derive(Default)]
pub struct Jobs(Mutex<Vec<Box<dyn Job>>>, Mutex<Option<Replaced>>, AtomicBool);

impl Jobs {
    /// Runs one step of each job.
    pub fn step_all(&self) {
        self.step_from(0);
    }

    /// Runs one step of each job except the oldest.
    pub fn step_all_but_the_oldest(&self) {
        self.step_from(1);
    }

    /// Sets the result of later attempts to replace a stalled step.
    pub fn replaces(&self, replaced: Replaced) {
        *self.1.lock() = Some(replaced);
    }

    /// Sets whether the pool reports that all its threads are stalled.
    pub fn is_stuck(&self, stuck: bool) {
        self.2.store(stuck, Ordering::Relaxed);
    }

    /// The number of unfinished jobs.
    pub fn len(&self) -> usize {
        self.0.lock().len()
    }

    /// Drops all jobs, as closing the host does.
    pub fn clear(&self) {
        let jobs = std::mem::take(&mut *self.0.lock());
        drop(jobs);
    }

    fn step_from(&self, first: usize) {
        let mut jobs = std::mem::take(&mut *self.0.lock());
        let mut at = 0;
        jobs.retain_mut(|job| {
            at += 1;
            at <= first || job.step(1 << 20) != JobState::Done
        });
        self.0.lock().splice(0..0, jobs);
    }
}

impl Spawner for Jobs {
    fn spawn(&self, job: Box<dyn Job>) {
        self.0.lock().push(job);
    }

    fn replace(&self, _: &Arc<Progress>) -> Replaced {
        self.1.lock().unwrap_or(Replaced::Ended)
    }

    fn is_stuck(&self) -> bool {
        self.2.load(Ordering::Relaxed)
    }
}

/// Builds a host's parts, with journal segments of four maximum payloads. Returns `None` if the store fails to open.
pub fn parts(
    disk: SharedDisk,
    dir: &Path,
    key_value: KeyValue,
    config: EngineConfig,
    (clock, jobs, wire): (&Arc<TestClock>, &Arc<Jobs>, &Arc<Wire>),
) -> Option<HostParts<SharedLog>> {
    let store = SharedLogConfig {
        segment_bytes: 4 * config.payload_bytes_max as u64,
        journal_bytes_max: 64 * config.payload_bytes_max as u64,
        ballast_bytes: config.disk_reserve_bytes / 4,
        key_value,
        ..SharedLogConfig::new(dir, HOST)
    };
    let log = SharedLog::open(Arc::clone(&disk), store).ok()?;
    let file = PeerFile::new(Arc::clone(&disk), dir);
    Some(HostParts {
        config,
        clock: Arc::clone(clock) as Arc<dyn Clock>,
        incarnations: Incarnations::begin(file.clone(), log.store, 1, log.place).ok()?,
        log,
        stores: PeerStores::open(file).ok()?,
        snapshots: SnapshotStore::new(disk, dir.join("snapshots")),
        spawner: Arc::clone(jobs) as Arc<dyn Spawner>,
        housekeeping: Arc::clone(jobs) as Arc<dyn Spawner>,
        cold_reads: Arc::clone(jobs) as Arc<dyn Spawner>,
        transport: Arc::clone(wire) as Arc<dyn Transport>,
    })
}

/// A host without running peers.
pub struct SingleHost {
    pub host: Host<SharedLog>,
    pub clock: Arc<TestClock>,
    pub wire: Arc<Wire>,
    jobs: Arc<Jobs>,
    pub found: Vec<GroupState>,
    sim: Option<SimDisk>,
    pub store: StoreId,
    /// A temporary directory, which is deleted after the host is dropped.
    pub dir: Option<Box<dyn Send>>,
}

impl Drop for SingleHost {
    /// The jobs and the host refer to each other, so break the cycle.
    fn drop(&mut self) {
        self.jobs.clear();
    }
}

impl SingleHost {
    pub fn open(dir: &Path) -> Self {
        Self::open_on(Arc::new(RealDisk), dir, None).expect("opens")
    }

    /// Like [`SingleHost::open`], with these settings.
    pub fn open_set(dir: &Path, config: EngineConfig) -> Self {
        Self::open_with(Arc::new(RealDisk), dir, None, KeyValue::Memory, config).expect("opens")
    }

    /// Like [`SingleHost::open`], but returns `None` on failure.
    pub fn try_open(dir: &Path) -> Option<Self> {
        Self::open_on(Arc::new(RealDisk), dir, None)
    }

    /// Opens the host on a simulated disk. Returns `None` on failure, for example if the disk has stopped.
    pub fn open_simulated(disk: &SimDisk) -> Option<Self> {
        Self::open_on(disk.process(), Path::new("/data"), Some(disk.clone()))
    }

    fn open_on(disk: SharedDisk, dir: &Path, sim: Option<SimDisk>) -> Option<Self> {
        Self::open_with(disk, dir, sim, KeyValue::Memory, Self::engine())
    }

    /// Opens the host with these settings, which also determine the segment size. Returns `None` on failure.
    pub fn open_with(
        disk: SharedDisk,
        dir: &Path,
        sim: Option<SimDisk>,
        key_value: KeyValue,
        config: EngineConfig,
    ) -> Option<Self> {
        let (clock, jobs) = (Arc::new(TestClock(AtomicU64::new(1000 * MILLI))), Arc::new(Jobs::default()));
        let (wire, notifiers) = (Arc::new(Wire::default()), Notifiers::separate(&config));
        let parts = parts(disk, dir, key_value, config, (&clock, &jobs, &wire))?;
        let (found, store) = (parts.log.groups.clone(), parts.log.store);
        Some(Self { host: Host::new(parts, &notifiers), clock, wire, jobs, found, sim, store, dir: None })
    }

    /// Settings of a host with one worker of each kind.
    pub fn engine() -> EngineConfig {
        EngineConfig {
            host: HOST,
            step_workers: 1,
            apply_workers: 1,
            payload_bytes_max: 1 << 20,
            chunk_entries_max: 16,
            queue_entries_max: 256,
            queue_bytes_max: 4 << 20,
            queue_reads_max: 256,
            backlog_nanos_max: 0,
            backlog_requests_min: 0,
            snapshot_saves_max: 1,
            snapshot_sends_max: 1,
            snapshot_receives_max: 1,
            snapshot_send_bytes_per_s: 0,
            snapshot_receive_bytes_per_s: 0,
            log_cache_bytes_max: 1 << 20,
            log_memory_bytes_max: 1 << 30,
            disk_reserve_bytes: 0,
            sync_pacing: true,
            seed: 1,
            incarnation: 1,
            suspect_after_nanos: 0,
            apply_stall_nanos: 1000 * MILLI,
            snapshot_stall_nanos: 5000 * MILLI,
            opens_max: 1,
            unsaved_log_bytes_max: u64::MAX,
            balances_new_cluster: false,
        }
    }

    /// Starts a replica with a no-op state machine.
    pub fn start(&self, replica: u64, start: Start) -> Result<Arc<GroupShared>, StartError> {
        self.start_with(Self::config(replica), start)
    }

    /// Like [`SingleHost::start`], with these settings.
    pub fn start_with(&self, config: ReplicaConfig, start: Start) -> Result<Arc<GroupShared>, StartError> {
        let (machine, machine_type) = (Box::new(WitnessMachine), std::any::TypeId::of::<WitnessMachine>());
        Ok(self.host.starter.start(vec![StartSpec { start, config, machine, machine_type }])?.remove(0))
    }

    /// Starts replica 1 with this state machine.
    pub fn start_machine<S: Machine>(&self, config: ReplicaConfig, start: Start, machine: S) -> Arc<GroupShared> {
        self.host.starter.start(vec![spec(config, start, machine)]).expect("starts").remove(0)
    }

    pub fn config(replica: u64) -> ReplicaConfig {
        ReplicaConfig {
            group: GROUP,
            replica: ReplicaId(replica),
            election_timeout_nanos: 100 * MILLI,
            heartbeat_interval_nanos: 25 * MILLI,
            snapshot_entries: 0,
            compaction_overhead: 0,
            auto_compaction: true,
            snapshots_kept: 1,
            snapshot_compression: Compression::None,
            entry_compression: Compression::None,
            pre_vote: true,
            check_quorum: true,
            quiesce_after_nanos: 0,
            unapplied_bytes_max: 64 << 20,
            preferred: None,
            witness: false,
            sessions_max: 16,
        }
    }

    /// Runs the step worker until it has no immediate work. Returns the number of rounds.
    pub fn step(&mut self) -> usize {
        let now = self.clock.now();
        let again = |_: &usize| self.host.steps[0].run_round(now).again;
        let rounds = (1..=ROUNDS_MAX).take_while(again).count() + 1;
        assert!(rounds <= ROUNDS_MAX, "the step worker is still busy after {ROUNDS_MAX} rounds");
        rounds
    }

    pub fn write(&mut self) {
        for _ in 0..ROUNDS_MAX {
            // Bound the loop: after a store failure the writer always reports more work.
            (0..ROUNDS_MAX).find(|_| !self.host.writer.run_round(self.clock.now()).again);
            if !self.complete_writes() {
                return;
            }
        }
    }

    /// Advances a simulated disk to its next write completion. Returns whether a write was in flight.
    fn complete_writes(&self) -> bool {
        let Some((disk, at)) = self.sim.as_ref().and_then(|disk| Some((disk, disk.next_completion()?))) else {
            return false;
        };
        disk.set_now(at);
        true
    }

    /// A handle to the job pool, for stepping jobs while the host is borrowed.
    pub fn jobs(&self) -> Arc<Jobs> {
        Arc::clone(&self.jobs)
    }

    /// Runs one step of each job.
    pub fn step_jobs(&self) {
        let mut jobs = std::mem::take(&mut *self.jobs.0.lock());
        jobs.retain_mut(|job| job.step(1 << 20) != JobState::Done);
        self.jobs.0.lock().append(&mut jobs);
    }

    pub fn run_jobs(&self) {
        for _ in 0..10 * ROUNDS_MAX {
            self.step_jobs();
            self.complete_writes();
            if self.jobs.0.lock().is_empty() {
                return;
            }
        }
    }

    /// Repeats `rounds` times: runs the workers for `millis` milliseconds, then runs all pool jobs.
    pub fn pass_with_jobs(&mut self, rounds: u64, millis: u64) {
        for _ in 0..rounds {
            self.pass(millis);
            self.run_jobs();
        }
    }

    /// Runs the step worker, the log writer and the step worker again, without applying anything.
    pub fn commit(&mut self) {
        self.step();
        self.write();
        self.step();
    }

    /// Drops the workers and jobs as closing a host does, and checks that nothing else refers to the host.
    pub fn close(self) {
        let shared = Arc::clone(&self.host.shared);
        drop(self);
        shared.release_replicas();
        shared.mailboxes.close();
        let host = Arc::downgrade(&shared);
        drop(shared);
        assert_eq!(host.strong_count(), 0, "a reference to the host was leaked");
    }

    /// Advances the clock one millisecond at a time, running the step worker, log writer and apply worker.
    pub fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.clock.0.fetch_add(MILLI, Ordering::Relaxed);
            self.commit();
            self.host.applies[0].run_round(self.clock.now());
        }
    }
}

pub fn spec<S: Machine>(config: ReplicaConfig, start: Start, machine: S) -> StartSpec {
    StartSpec { start, config, machine: machine.into_dyn(), machine_type: std::any::TypeId::of::<S>() }
}

/// Stops recording a host's events, and returns the events recorded so far.
pub fn events(host: &HostShared) -> Vec<HostEvent> {
    host.events.close();
    std::iter::from_fn(|| host.events.next()).collect()
}

/// Like [`events`], for the events of replicas.
pub fn replica_events(host: &HostShared) -> impl Iterator<Item = (GroupId, ReplicaEvent)> + use<> {
    events(host).into_iter().filter_map(|event| match event {
        HostEvent::Replica { group, what, .. } => Some((group, what)),
        _ => None,
    })
}

pub fn voters(count: u64) -> Start {
    let member = |i| (ReplicaId(i), Member { host: HostId(i), store: StoreId::ZERO });
    Start::Bootstrap(Arc::new(Membership::from_voters((1..=count).map(member))))
}

pub fn outcome<T: std::fmt::Debug + Send + 'static>(pending: Pending<T>) -> Result<T, RequestError> {
    pending.wait_timeout(Duration::ZERO).expect("the request has completed")
}

/// Flips a bit in the middle of a file.
pub fn damage_file(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}
