//! Runs one seed: the workload, the faults and the passage of time.

use super::host::{SimClock, SimHost};
use super::observed::{ObservedFactory, Observer, Process, Record, catching};
use super::references::{FIRST_GROUP, References};
use super::{Checkable, Failure, FailureKind, Machines, Report, Simulation};
use crate::GroupConfig;
use crate::group::members::member;
use crate::testing::{Random, Storage};
use longboat_engine::{GroupShared, SnapshotOptions, Start};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{GroupId, HostId, Membership, ProposeOptions, ReplicaId, Rng};
use longboat_rsm::{MachineError, RequestError};
use longboat_transport::InProcessHub;
use parking_lot::Mutex;
use std::error::Error;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

const HOSTS: [HostId; 3] = [HostId(1), HostId(2), HostId(3)];
/// The simulated time between two rounds of a host.
const TICK_MS: u64 = 2;
/// The simulated time without progress after which a run fails.
const STALL_MS: u64 = 60_000;
/// The chance of a proposal in a tick, in thousandths.
const PROPOSAL_PERMILLE: u32 = 150;
/// The chance of a crash or partition in a tick, in thousandths.
const FAULT_PERMILLE: u32 = 8;
/// The chance of a proposed split in a tick, in thousandths.
const SPLIT_PERMILLE: u32 = 10;
/// With more groups, few commands would reach the group that has their keys.
const GROUPS_MAX: usize = 5;
const SPLIT_TIMEOUT: Duration = Duration::from_millis(400);
/// The commands applied after the last restart, to expose lost state that queries do not show.
const FINAL_COMMANDS: u64 = 20;

/// The result of a seed that has passed.
pub(super) struct Outcome {
    pub(super) report: Report,
    /// Whether a command has changed a state machine.
    pub(super) has_effect: bool,
}

/// Runs `seed`, and adds what it did to `report`.
pub(super) fn run<S: Checkable>(simulation: &Simulation<S>, seed: u64, report: Report) -> Result<Outcome, Failure> {
    let record = Arc::new(Mutex::new(Record::default()));
    record.lock().report = report;
    let outcome = catching(|| {
        let mut world = World::new(simulation, seed, Arc::clone(&record))?;
        let outcome = catching(|| Ok(world.run()));
        world.end();
        outcome
    });
    let mut record = record.lock();
    if let Err(error) = &outcome {
        record.fail(FailureKind::Error, error.to_string());
    }
    match record.failure.take() {
        Some((kind, message)) => Err(Failure { seed, kind, message, events: record.events.drain(..).collect() }),
        None => Ok(Outcome { report: record.report, has_effect: matches!(outcome, Ok(Some(true))) }),
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Crash {
    /// Unsynced writes are lost or torn.
    PowerLoss,
    /// All completed writes survive.
    Kill,
    /// The state machine is closed first.
    Shutdown,
}

struct Node {
    running: Option<SimHost>,
    restart_at_ms: u64,
    storage: Storage,
}

struct World<'a, S: Checkable> {
    simulation: &'a Simulation<S>,
    rng: Rng,
    commands: Random,
    clock: Arc<SimClock>,
    now_ms: u64,
    hub: InProcessHub,
    /// The isolated host, and when the partition heals.
    partition: Option<(HostId, u64)>,
    nodes: Vec<Node>,
    config: GroupConfig,
    /// The chance that a background job runs in a tick, in thousandths. Slow saves overlap with many batches.
    job_permille: u32,
    record: Arc<Mutex<Record>>,
    references: Arc<Mutex<References<S>>>,
    /// The group ID of the child in the most recently proposed split.
    last_child: GroupId,
    /// Dropped after the reference, which uses it.
    _reference_storage: Storage,
}

impl<'a, S: Checkable> World<'a, S> {
    fn new(simulation: &'a Simulation<S>, seed: u64, record: Arc<Mutex<Record>>) -> Result<Self, MachineError> {
        let mut rng = Rng::new(seed);
        let mut storage = |host| Storage::new(host, FIRST_GROUP, SimDisk::new(rng.next(), SimDiskConfig::default()));
        let nodes = HOSTS.map(|host| Node { running: None, restart_at_ms: 0, storage: storage(host) }).into();
        let reference_storage = storage(HostId::ZERO);
        let (query, setup) = (Arc::clone(&simulation.query), simulation.first_command.is_some().into());
        let references = (simulation.machines)(&reference_storage)
            .and_then(|machines| References::new(machines, query, rng.next(), setup))
            .map_err(|error| MachineError::user(format!("open failed on the reference: {error}")))?;
        let config = GroupConfig {
            election_timeout_ms: 50,
            heartbeat_interval_ms: 10,
            snapshot_entries: rng.between(5, 40),
            compaction_overhead: rng.below(5),
            ..GroupConfig::default()
        };
        record.lock().crashes = Some(rng.fork());
        Ok(Self {
            simulation,
            commands: Random::new(rng.next()),
            job_permille: rng.between(100, 1000) as u32,
            rng,
            clock: Arc::new(SimClock::new()),
            now_ms: 0,
            hub: InProcessHub::new(),
            partition: None,
            nodes,
            config,
            record,
            references: Arc::new(Mutex::new(references)),
            last_child: FIRST_GROUP,
            _reference_storage: reference_storage,
        })
    }

    /// Runs the seed, and returns whether any command changed the state machine. Returns `None` at the first failure,
    /// whose details are stored in `self.record`.
    fn run(&mut self) -> Option<bool> {
        self.commit(self.simulation.commands, FAULT_PERMILLE)?;
        self.record.lock().crashes = None;
        self.nodes.iter().for_each(|node| node.storage.disk().clear_faults());
        self.converge()?;
        // However short the run, every replica saves or syncs its final state, and starts again from it.
        self.snapshot_all()?;
        (0..HOSTS.len()).for_each(|node| self.crash(node, Crash::PowerLoss));
        self.commit(FINAL_COMMANDS, 0)?;
        self.converge()?;
        let references = self.references.lock();
        let report = &mut self.record.lock().report;
        report.seeds += 1;
        report.commands += references.command_count();
        report.splits += references.applied().len() as u64 - 1;
        report.elapsed += Duration::from_millis(self.now_ms);
        Some(references.has_effect())
    }

    /// Stops each host's disk and then drops the host. Errors that state machines get from a stopped disk do not fail
    /// the simulation.
    fn end(&mut self) {
        for node in &mut self.nodes {
            node.storage.disk().discard();
            release(node.running.take());
        }
    }

    /// Proposes until `count` more commands are committed.
    fn commit(&mut self, count: u64, fault_permille: u32) -> Option<()> {
        let committed = |world: &Self| world.references.lock().command_count();
        let target = committed(self) + count;
        while committed(self) < target {
            let before = committed(self);
            self.until("no command was committed", |world| {
                if world.rng.chance(fault_permille) {
                    world.inject_fault();
                }
                if world.rng.chance(PROPOSAL_PERMILLE) {
                    world.propose();
                }
                if world.simulation.split.is_some() && fault_permille > 0 && world.rng.chance(SPLIT_PERMILLE) {
                    world.propose_split();
                }
                committed(world) > before
            })?;
        }
        Some(())
    }

    fn converge(&mut self) -> Option<()> {
        self.until("the replicas did not catch up", |world| {
            let is_current = |(group, applied)| {
                world.replicas(group).filter(|replica| replica.published.applied() >= applied).count() == HOSTS.len()
            };
            world.partition.is_none() && world.references.lock().applied().into_iter().all(is_current)
        })
    }

    fn snapshot_all(&mut self) -> Option<()> {
        let applied = self.references.lock().applied();
        self.until("the replicas did not save snapshots", |world| {
            let mut is_done = true;
            for (group, applied) in &applied {
                for replica in world.replicas(*group).filter(|replica| replica.published.snapshot() < *applied) {
                    // The request is refused or ignored while another save is in progress, so it is repeated in each
                    // tick.
                    let deadline = replica.deadline_after(Duration::from_millis(STALL_MS));
                    drop(replica.enqueue_snapshot(SnapshotOptions::default(), deadline));
                    is_done = false;
                }
            }
            is_done
        })
    }

    fn replicas(&self, group: GroupId) -> impl Iterator<Item = Arc<GroupShared>> {
        self.nodes.iter().filter_map(move |node| node.running.as_ref()?.replica(group))
    }

    /// Lets time pass until `step` returns `true`.
    fn until(&mut self, stall: &str, mut step: impl FnMut(&mut Self) -> bool) -> Option<()> {
        for _ in 0..STALL_MS / TICK_MS {
            self.tick();
            if self.record.lock().failure.is_some() {
                return None;
            }
            if step(self) {
                return Some(());
            }
        }
        self.record.lock().fail(FailureKind::Stalled, format!("{stall} in {STALL_MS} ms of simulated time"));
        None
    }

    fn tick(&mut self) {
        self.clock.advance(TICK_MS);
        self.now_ms += TICK_MS;
        self.record.lock().now_ms = self.now_ms;
        if let Some((host, _)) = self.partition.take_if(|(_, heals_at_ms)| *heals_at_ms <= self.now_ms) {
            self.isolate(host, false);
        }
        for (node, id) in HOSTS.into_iter().enumerate() {
            let disk = self.nodes[node].storage.disk().clone();
            disk.set_now(self.clock.now());
            let problem = match &mut self.nodes[node] {
                Node { running: Some(host), .. } => {
                    host.run_round(self.clock.now(), &mut self.rng, self.job_permille, || disk.is_stopped());
                    host.failure()
                }
                Node { restart_at_ms, .. } if *restart_at_ms > self.now_ms => None,
                _ => self.start(node).err().map(|error| format!("cannot start: {error}")),
            };
            if disk.is_stopped() {
                self.record.lock().note(id, "is interrupted during a write");
                let crash = *self.rng.pick(&[Crash::PowerLoss, Crash::Kill]);
                self.crash(node, crash);
            } else if let Some(problem) = problem {
                self.record.lock().fail(FailureKind::Error, format!("host {id}: {problem}"));
            }
        }
    }

    fn start(&mut self, node: usize) -> Result<(), Box<dyn Error>> {
        let (id, storage) = (HOSTS[node], &self.nodes[node].storage);
        self.record.lock().note(id, "starts");
        let process = Process::new(id, storage.disk(), &self.record);
        let observer = Observer { process, references: Arc::clone(&self.references), config: self.config.clone() };
        let machines = (self.simulation.machines)(storage)?;
        let mut host = SimHost::open(storage, &self.hub, &self.clock, self.rng.next())?;
        let members = Arc::new(Membership::from_voters(HOSTS.map(|host| (ReplicaId(host.0), member(host)))));
        let start = match self.simulation.first_command.clone() {
            Some(command) => Start::Create(members, command),
            None => Start::Bootstrap(members),
        };
        match machines {
            Machines::One(machine) => host.start_replica(start, observer.wrap(machine, FIRST_GROUP)?)?,
            Machines::Factory(factory) => {
                host.start_managed(start, Arc::new(ObservedFactory(factory, observer)), &HOSTS)?
            }
        }
        self.nodes[node].running = Some(host);
        Ok(())
    }

    /// A random group's replica on a random host, if it knows a leader.
    fn any_replica(&mut self) -> Option<(&SimHost, Arc<GroupShared>)> {
        let groups = Vec::from_iter(self.references.lock().applied().into_keys());
        let host = self.nodes[self.rng.below(HOSTS.len() as u64) as usize].running.as_ref()?;
        let group = if let [only] = groups[..] { only } else { *self.rng.pick(&groups) };
        Some((host, host.replica(group).filter(|replica| replica.leader().is_some())?))
    }

    /// Proposes a split, whose outcome is checked when a replica applies it.
    fn propose_split(&mut self) {
        let is_due = self.references.lock().applied().len() < GROUPS_MAX;
        let Some(argument) = self.simulation.split.as_ref().filter(|_| is_due) else { return };
        let Some((factory, parent)) = self.any_replica().and_then(|(host, it)| Some((host.factory()?, it))) else {
            return;
        };
        self.last_child = GroupId(self.last_child.0 + 1);
        let argument = argument(&mut self.commands);
        drop(longboat_cluster::split::split(&parent, self.last_child, &factory, &argument, SPLIT_TIMEOUT));
    }

    /// Proposes a batch at any replica. The results are dropped here, because `Observed` checks them when each replica
    /// applies the batch.
    fn propose(&mut self) {
        let Some((_, replica)) = self.any_replica() else { return };
        let count = *self.rng.pick(&[1, 1, 1, 2, 4, 8]);
        let commands: Vec<_> = (0..count).map(|_| (self.simulation.command)(&mut self.commands)).collect();
        let deadline = replica.deadline_after(Duration::from_millis(200));
        let proposed = replica.enqueue::<S>(commands.into_iter(), ProposeOptions::default(), deadline);
        if let Err(error @ RequestError::PayloadTooLarge { .. }) = proposed {
            self.record.lock().fail(FailureKind::Error, format!("cannot propose a generated command: {error}"));
        }
    }

    fn inject_fault(&mut self) {
        let node = self.rng.below(HOSTS.len() as u64) as usize;
        match self.rng.below(10) {
            0 => (0..HOSTS.len()).for_each(|node| self.crash(node, Crash::PowerLoss)),
            1 | 2 => self.crash(node, Crash::PowerLoss),
            3 => self.crash(node, Crash::Kill),
            4 => self.crash(node, Crash::Shutdown),
            _ if self.partition.is_none() => {
                // Usually long enough for the other hosts to compact their logs, so that the host needs a snapshot.
                self.partition = Some((HOSTS[node], self.now_ms + self.rng.between(50, 600)));
                self.record.lock().report.partitions += 1;
                self.isolate(HOSTS[node], true);
            }
            _ => {}
        }
    }

    fn isolate(&self, host: HostId, cut: bool) {
        self.record.lock().note(host, if cut { "is partitioned" } else { "is reconnected" });
        for other in HOSTS.into_iter().filter(|other| *other != host) {
            self.hub.set_cut(host, other, cut);
            self.hub.set_cut(other, host, cut);
        }
    }

    fn crash(&mut self, node: usize, crash: Crash) {
        let Node { running, restart_at_ms, storage } = &mut self.nodes[node];
        if running.is_none() && !storage.disk().is_stopped() {
            return;
        }
        *restart_at_ms = self.now_ms + self.rng.between(TICK_MS, 150);
        let mut record = self.record.lock();
        record.report.crashes += 1;
        record.note(
            HOSTS[node],
            match crash {
                Crash::PowerLoss => "loses power",
                Crash::Kill => "is killed",
                Crash::Shutdown => "shuts down",
            },
        );
        drop(record);
        match crash {
            Crash::PowerLoss => storage.disk().power_loss(),
            Crash::Kill => storage.disk().kill(),
            Crash::Shutdown => {
                release(running.take());
                return storage.disk().kill();
            }
        }
        if let Err(error) = storage.discarding_writes(|| release(running.take())) {
            self.record.lock().fail(FailureKind::Error, format!("cannot copy the real directory at a crash: {error}"));
        }
    }
}

/// Drops a host. A destructor may panic because its disk has stopped; in a real crash it would not have run.
fn release<T>(host: T) {
    drop(catch_unwind(AssertUnwindSafe(|| drop(host))));
}
