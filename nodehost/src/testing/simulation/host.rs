//! One process of a simulated host: the production engine on a simulated disk, run in rounds by the caller.

use super::references::FIRST_GROUP;
use crate::NodeHostConfig;
use crate::testing::Storage;
use longboat_cluster::Node;
use longboat_cluster::timing::Timing;
use longboat_engine::{BuiltReplica, MachineFactory, PlacementFile};
use longboat_engine::{
    GroupShared, Host, HostParts, Incarnations, Notifiers, PeerFile, PeerStores, Start, StartSpec, Worker,
};
use longboat_io::{Clock, Job, JobState, RealDisk, Spawner};
use longboat_logdb::{KeyValue, SharedLog, SharedLogConfig};
use longboat_raft::{GroupId, HostId, ReplicaId, Rng, Time};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_transport::{InProcessHub, InProcessTransport, Transport};
use parking_lot::Mutex;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The work of one step of a background job, in bytes.
const JOB_STEP_BYTES: usize = 256 << 10;
/// The chance that a worker runs in a round, in thousandths. Skipping rounds at random varies how entries are batched.
const WORKER_PERMILLE: u32 = 800;

/// The time of all hosts, which only the simulation advances.
#[derive(Debug)]
pub(super) struct SimClock(AtomicU64);

impl SimClock {
    /// Starts one second above zero, as the real clock does.
    pub(super) fn new() -> Self {
        Self(AtomicU64::new(1_000_000_000))
    }

    pub(super) fn advance(&self, millis: u64) {
        self.0.fetch_add(millis * 1_000_000, Ordering::Relaxed);
    }
}

impl Clock for SimClock {
    fn now(&self) -> Time {
        Time(self.0.load(Ordering::Relaxed))
    }
}

#[derive(Default)]
struct Jobs(Mutex<Vec<Box<dyn Job>>>);

impl Jobs {
    fn take(&self) -> Vec<Box<dyn Job>> {
        std::mem::take(&mut *self.0.lock())
    }
}

impl Spawner for Jobs {
    fn spawn(&self, job: Box<dyn Job>) {
        self.0.lock().push(job);
    }
}

pub(super) struct SimHost {
    host: Host<SharedLog>,
    jobs: Arc<Jobs>,
    transport: Arc<InProcessTransport>,
    file: PeerFile,
    /// The cluster layer, which only splits need.
    node: Option<Arc<Node>>,
}

impl SimHost {
    pub(super) fn open(
        storage: &Storage,
        hub: &InProcessHub,
        clock: &Arc<SimClock>,
        seed: u64,
    ) -> Result<Self, Box<dyn Error>> {
        let config = NodeHostConfig {
            data_dir: "/data".into(),
            host_id: storage.host(),
            step_workers: 1,
            apply_workers: 1,
            journal_segment_bytes: 1 << 20,
            payload_bytes_max: 256 << 10,
            // The default limit depends on the computer that runs the test.
            log_memory_bytes_max: 1 << 30,
            disk_reserve_bytes: 0,
            ..NodeHostConfig::default()
        };
        let disk = storage.disk().process();
        let log_config = SharedLogConfig { key_value: KeyValue::Memory, seed: Some(seed), ..config.log() };
        let log = SharedLog::open(Arc::clone(&disk), log_config)?;
        let file = PeerFile::new(Arc::clone(&disk), &config.data_dir);
        let incarnations = Incarnations::begin(file.clone(), log.store, clock.now().0, log.place)?;
        let stores = PeerStores::open(file.clone())?;
        // A snapshot's external files must be on the file system that the state machine uses.
        let snapshots = match storage.real_root() {
            Some(root) => SnapshotStore::new(Arc::new(RealDisk), root.join("snapshots")),
            None => SnapshotStore::new(disk, config.data_dir.join("snapshots")),
        };
        let mut engine = config.engine(&crate::HostOptions::default(), seed, incarnations.incarnation());
        // Open state machines one at a time, because extra threads would make the run nondeterministic.
        engine.opens_max = 1;
        let notifiers = Notifiers::separate(&engine);
        let (jobs, transport) =
            (Arc::new(Jobs::default()), hub.join(config.host_id, log.store, incarnations.incarnation()));
        let parts = HostParts {
            config: engine,
            clock: clock.clone(),
            log,
            stores,
            incarnations,
            snapshots,
            spawner: jobs.clone(),
            housekeeping: jobs.clone(),
            cold_reads: jobs.clone(),
            transport: transport.clone(),
        };
        Ok(Self { host: Host::new(parts, &notifiers), jobs, transport, file, node: None })
    }

    pub(super) fn start_replica(&self, start: Start, built: BuiltReplica) -> Result<(), Box<dyn Error>> {
        Ok(self.host.starter.start(vec![StartSpec::of(start, built)]).map(drop)?)
    }

    /// Starts the first group and restarts its descendants. Other replicas start when their groups invite this host.
    pub(super) fn start_managed(
        &mut self,
        start: Start,
        factory: Arc<dyn MachineFactory>,
        hosts: &'static [HostId],
    ) -> Result<(), Box<dyn Error>> {
        let (shared, name) = (&self.host.shared, factory.name().to_owned());
        shared.waive_catalog();
        let node = Node::new(&self.host, Timing::DEFAULT, || hosts.iter().map(|host| (*host).into()).collect());
        self.node = Some(Arc::clone(&node));
        shared.factories.install(vec![factory], PlacementFile::open(self.file.clone())?);
        node.placement().subscribe();
        self.start_replica(start, shared.prepare_replica(&name, FIRST_GROUP, ReplicaId(shared.config.host.0), false)?)?;
        node.placement().resume().pop().map_or(Ok(()), |(_, error)| Err(error.into()))
    }

    pub(super) fn replica(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.host.shared.group(group)
    }

    /// The name of the factory, if there is one.
    pub(super) fn factory(&self) -> Option<String> {
        self.host.shared.factories.names().pop()
    }

    /// Gives each worker and job a chance to run, until the host crashes.
    pub(super) fn run_round(&mut self, now: Time, rng: &mut Rng, job_permille: u32, has_crashed: impl Fn() -> bool) {
        let Host { poller, steps, applies, writer, .. } = &mut self.host;
        let workers: [&mut dyn Worker; 4] = [poller, &mut steps[0], &mut applies[0], writer];
        for worker in workers {
            if rng.chance(WORKER_PERMILLE) && !has_crashed() {
                worker.run_round(now);
            }
        }
        for mut job in self.jobs.take() {
            if !rng.chance(job_permille) || has_crashed() || job.step(JOB_STEP_BYTES) != JobState::Done {
                self.jobs.spawn(job);
            }
        }
    }

    /// Why the host or one of its replicas has stopped serving, if so.
    pub(super) fn failure(&self) -> Option<String> {
        let shared = &self.host.shared;
        let of_first =
            || self.replica(FIRST_GROUP).map_or(Some(shared.not_running(FIRST_GROUP)), |first| first.refusal());
        let of_any = || Some(shared.not_running(shared.registry.failed().pop()?));
        shared.lifecycle.failure().or_else(|| Some(of_first().or_else(of_any)?.to_string()))
    }
}

impl Drop for SimHost {
    /// Breaks the reference cycles between jobs, replicas and the host, which drops the state machine.
    fn drop(&mut self) {
        self.transport.close();
        while !self.jobs.take().is_empty() {}
        self.host.shared.mailboxes.close();
        self.host.shared.release_replicas();
        self.host.shared.factories.release();
        while !self.jobs.take().is_empty() {}
    }
}
