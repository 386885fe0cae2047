//! A simulated host: a disk that survives restarts, and the production engine's workers for each incarnation.

mod rounds;

pub use rounds::Role;
pub(crate) use rounds::RunningJob;
use rounds::{NEVER, Wake};

use crate::check::changes::ReplicaSummary;
use crate::check::oracle::Oracle;
use crate::check::recorder::Recorder;
use crate::env::clock::{HostClock, SimClock};
use crate::env::extension::ExtensionSource;
use crate::env::jobs::SimSpawner;
use crate::env::network::{Network, ShippedTransport};
use crate::env::placement::Placed;
use crate::faults::data_loss::Corruption;
use crate::faults::disk_counter::FaultCounter;
use crate::faults::shutdown::{Closing, Midway};
use crate::machines::in_memory;
use crate::machines::on_disk::{self, DiskStorage};
use crate::machines::watched::Watched;
use crate::swarm::Swarm;
use crate::workload::mixed::Feature;
use longboat_cluster::Node;
use longboat_cluster::rebalance::PlannerService;
use longboat_cluster::rpc::HostEntry;
use longboat_cluster::timing::Timing;
use longboat_engine::state::HostShared;
use longboat_engine::{
    GroupShared, Host, HostParts, Incarnations, MachineFactory, Notifiers, PeerFile, PeerStores, PlacementFile,
    QuarantinedReplica, Start, StartError, StartSpec, StorePosition,
};
use longboat_io::Clock;
use longboat_io::sim::SimDisk;
use longboat_logdb::{LogError, OpenError, Opened, SharedLog};
use longboat_raft::{Core, GroupId, HostId, ReplicaId, Rng, StoreId, Time, sometimes};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{DynMachine, WitnessMachine};
use longboat_transport::Transport;
use parking_lot::Mutex;
use std::any::TypeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

/// The delay before restarting a process that could not open its store, in nanoseconds.
const REOPEN_NANOS: u64 = 50_000_000;

/// What all incarnations of all hosts share.
#[derive(Clone, Debug)]
pub struct Surroundings {
    /// The run's configuration.
    pub swarm: Arc<Swarm>,
    /// The clock.
    pub clock: Arc<SimClock>,
    /// The network.
    pub network: Arc<Network>,
    /// The checkers.
    pub oracle: Arc<Oracle>,
}

/// An incarnation of a host.
pub struct Incarnation {
    pub(crate) host: Host<Recorder<SharedLog>>,
    pub(crate) node: Arc<Node>,
    notifiers: Notifiers,
    spawner: Arc<SimSpawner>,
    transport: Arc<dyn Transport>,
    /// `transport` as its concrete type, in runs with simulated connections.
    shipped: Option<Arc<ShippedTransport>>,
    /// The production transport's next timer deadline.
    shipped_due: Time,
    disk: SimDisk,
    clock: Arc<HostClock>,
    /// The clock's jump count when the workers' deadlines were last converted to global time.
    clock_sets: u64,
    /// Poller, step workers, apply workers, log writer.
    wakes: Vec<Wake>,
    /// The workers that were runnable at the last scan.
    ready: Vec<Role>,
    /// When the next worker becomes runnable without a notification.
    next: Time,
    /// A worker may have been notified since the last scan.
    stirred: bool,
    /// The last checked summaries of each step worker's replicas.
    looks: Vec<Vec<ReplicaSummary>>,
    pub(crate) jobs: Vec<RunningJob>,
    /// Rounds of its workers so far.
    pub(crate) rounds: u64,
    /// The clean shutdown in progress, if any.
    pub(crate) closing: Option<Closing>,
    /// Dropped when the process ends. Handles to its replicas can outlive the process.
    pub(crate) life: Arc<()>,
    /// The disk is stalled until this time.
    stalled_until: Time,
    /// Draws the durations of job steps.
    pace: Rng,
    /// How many of 1,000 new jobs wait for a thread, for up to a few seconds. Later jobs overtake them.
    pub(crate) queued_permille: u32,
    /// The replicas started in this incarnation.
    pub groups: BTreeMap<GroupId, Arc<GroupShared>>,
}

/// A simulated host.
pub struct SimHost {
    /// The host's ID.
    pub id: HostId,
    /// This host listens at the address that is registered for `address`. The two IDs differ only after an operator's
    /// mistake.
    pub(crate) address: HostId,
    /// The host's disk.
    pub disk: SimDisk,
    /// The host's clock, which keeps running while the process is down.
    pub clock: Arc<HostClock>,
    pub(crate) around: Surroundings,
    /// The host's replicas, whether or not its process runs.
    pub replicas: BTreeMap<GroupId, Placed>,
    /// The host's state machine factories, from its next start on.
    pub factories: Vec<Arc<dyn MachineFactory>>,
    /// A layer that adds factories and services, from its next start on.
    pub(crate) extension: Option<ExtensionSource>,
    /// Whether the host answers rebalancing executors, from its next start on.
    pub(crate) serves_planner: bool,
    /// Whether the host runs the catalog and the controller, from its next start on.
    pub(crate) runs_controller: bool,
    /// The zone of each host, if hosts have zones.
    pub(crate) zone_of: Option<fn(HostId) -> String>,
    /// Whether the host sends exports to a cluster backup, from its next start on.
    pub(crate) serves_backups: bool,
    starts: u64,
    seed: u64,
    /// The storage of its on-disk state machines.
    pub(crate) storages: Mutex<BTreeMap<(GroupId, ReplicaId), on_disk::Shared>>,
    /// The disk operations that failed because of injected faults.
    pub(crate) strikes: FaultCounter,
    /// A disk error is armed, or has occurred in this incarnation.
    pub(crate) disk_fails: bool,
    /// A permanent read error is armed, or has occurred in this incarnation.
    pub(crate) is_worn: bool,
    /// The disk has a space limit, and may fill up.
    pub(crate) tight: bool,
    /// Set while the disk is read-only or file descriptors are limited. From this time on, the process may have given
    /// up on an operation because of that limit.
    pub(crate) limited: Option<Time>,
    /// The planned crash of the running process during a disk mutation.
    pub(crate) dies: Option<Midway>,
    /// The planned crash of the next process during startup.
    pub(crate) dies_starting: Option<Midway>,
    /// The host's store failed, and its process will be stopped.
    pub is_failing: bool,
    /// A copy of its disk, and the store's position at that time.
    pub(crate) copy: Option<(SimDisk, StorePosition)>,
    /// The ID of the host's store when the store was last opened.
    pub(crate) store: StoreId,
    /// The host's directory was rolled back to an earlier copy.
    pub(crate) is_put_back: bool,
    /// The corruption state of its journal.
    pub(crate) corrupt: Corruption,
    /// Groups whose entries were found damaged when their replicas started.
    pub(crate) unreadable: BTreeSet<GroupId>,
    /// The host's store refuses to open.
    pub(crate) is_refused: bool,
    /// The operator lets the host rejoin whenever the host has been excluded.
    pub(crate) may_rejoin: bool,
    /// The host's own disk and seed, kept here while the host runs on an empty disk.
    volume: Option<(SimDisk, u64)>,
    /// The host was wiped, and runs with its former replica IDs.
    as_before: bool,
    /// The host's process, while it runs.
    pub incarnation: Option<Box<Incarnation>>,
    /// The state of past incarnations, released when the run ends: groups and jobs form reference cycles within a host.
    lived: Vec<(Arc<HostShared>, Arc<SimSpawner>)>,
    /// When its stopped process restarts.
    pub restart_at: Option<Time>,
}

impl SimHost {
    /// A host that never ran.
    pub fn new(id: HostId, seed: u64, around: Surroundings) -> Self {
        let disk = SimDisk::new(seed, around.swarm.disk());
        let here = around.swarm.groups.iter().filter(|(_, hosts)| hosts.contains(&id));
        let first = |group| Placed { witness: around.swarm.is_witness(group, id), ..Placed::first(ReplicaId(id.0)) };
        let replicas = here.map(|(group, _)| (*group, first(*group))).collect();
        let clock = HostClock::new(Arc::clone(&around.clock), around.swarm.drift_ppm(id));
        Self {
            id,
            address: id,
            disk,
            clock,
            around,
            replicas,
            factories: Vec::new(),
            extension: None,
            serves_planner: false,
            runs_controller: false,
            zone_of: None,
            serves_backups: false,
            starts: 0,
            seed,
            storages: Mutex::default(),
            strikes: FaultCounter::default(),
            disk_fails: false,
            is_worn: false,
            tight: false,
            limited: None,
            dies: None,
            dies_starting: None,
            is_failing: false,
            copy: None,
            store: StoreId::ZERO,
            is_put_back: false,
            corrupt: Corruption::None,
            unreadable: BTreeSet::new(),
            is_refused: false,
            may_rejoin: false,
            volume: None,
            as_before: false,
            incarnation: None,
            lived: Vec::new(),
            restart_at: Some(Time::ZERO),
        }
    }

    /// Starts the process: opens the store, starts all replicas.
    pub fn start(&mut self) {
        self.restart_at = None;
        self.starts += 1;
        self.disk_fails |= self.limited.is_some();
        let around = &self.around;
        self.disk.set_now(around.clock.now());
        self.begin_to_die();
        self.around.oracle.planned.started(self.id);
        let around = &self.around;
        let incarnation_seed = self.seed.wrapping_mul(0x9E37_79B9).wrapping_add(self.starts << 32);
        let disk = self.process();
        let opened = match SharedLog::open(Arc::clone(&disk), around.swarm.store_in(self.starts, self.id, self.seed)) {
            Ok(opened) => opened,
            Err(error) => return self.not_opened(error),
        };
        sometimes!(self.corrupt == Corruption::Unseen, "corrupt-host-opened");
        self.store = opened.store;
        // A replica with a durable tombstone counts as removed, even if its removal was never acknowledged.
        for state in &opened.groups {
            let gone = |placed: &Placed| state.bootstrap.gone.contains(&placed.replica);
            if self.replicas.get(&state.group).is_some_and(gone) {
                self.replicas.remove(&state.group);
            }
        }
        let found = self.note_corruption(&opened.groups);
        let around = &self.around;
        let is_outsider = around.oracle.timelines.is_outsider(self.id);
        let oracle = if is_outsider { Arc::default() } else { Arc::clone(&around.oracle) };
        oracle.recovered_store(self.id, &found);
        // On every second start, simulate an operator who has forgotten that a replica was told of its removal. The
        // replica is then started, and must be told again.
        if self.starts.is_multiple_of(2) {
            self.replicas.values_mut().filter(|p| p.told).for_each(|p| p.told = false);
        }
        let log = Recorder::new(opened.log, oracle, self.id);
        let log = Opened { log, store: opened.store, place: opened.place, groups: opened.groups };
        let file = PeerFile::new(Arc::clone(&disk), "/data");
        if self.may_rejoin
            && disk.exists(&file.path("excluded")).unwrap_or(true)
            && let Err(error) = file.write("rejoin", &[])
        {
            return self.not_opened(error.into());
        }
        let incarnations = match Incarnations::begin(file.clone(), log.store, self.clock.date(), log.place) {
            Ok(incarnations) => incarnations,
            Err(error) => return self.not_opened(error),
        };
        let config = around.swarm.engine_in(self.starts, self.id, incarnation_seed, incarnations.incarnation());
        let notifiers = Notifiers::separate(&config);
        let (spawner, incarnation) = (SimSpawner::new(), incarnations.incarnation());
        let shipped = around.swarm.streams.is_some();
        let shipped =
            shipped.then(|| around.network.connect(self.id, self.address, log.store, incarnation, around.swarm.hosts));
        let transport = match &shipped {
            Some(shipped) => Arc::clone(shipped) as Arc<dyn Transport>,
            None => around.network.join(self.id, log.store, incarnation),
        };
        let placement_file = match (!self.factories.is_empty()).then(|| PlacementFile::open(file.clone())).transpose() {
            Ok(placement_file) => placement_file,
            Err(error) => return self.not_opened(error.into()),
        };
        let stores = match PeerStores::open(file.clone()) {
            Ok(stores) => stores,
            Err(error) => return self.not_opened(error.into()),
        };
        let parts = HostParts {
            config,
            clock: Arc::clone(&self.clock) as Arc<dyn Clock>,
            log,
            stores,
            incarnations,
            snapshots: SnapshotStore::new(disk, "/data/snapshots".into()),
            spawner: Arc::clone(&spawner) as Arc<_>,
            housekeeping: Arc::clone(&spawner) as Arc<_>,
            cold_reads: Arc::clone(&spawner) as Arc<_>,
            transport: Arc::clone(&transport),
        };
        let host = Host::new(parts, &notifiers);
        if !around.swarm.splits.as_ref().is_some_and(|plan| plan.is_mixed && plan.features.has(Feature::Catalog)) {
            host.shared.waive_catalog();
        }
        if around.oracle.timelines.is_foreign(self.id) {
            // Handshakes use the first cluster ID that is established on a host, so set the foreign ID before the real
            // one.
            host.shared.stores.timeline.establish(u128::MAX);
        }
        if placement_file.is_none() {
            // A real host always resumes its managed replicas at startup, which deletes replaced replicas. This host
            // has no factories and skips that step, so delete them here.
            host.starter.delete_replaced();
        }
        let hosts = self.around.swarm.hosts;
        let zone_of = self.zone_of;
        let entry = move |host| HostEntry { zone: zone_of.map(|zone_of| zone_of(host)), ..host.into() };
        let (node, zone) = (
            Node::new(&host, Timing::DEFAULT, move || (1..=hosts).map(HostId).map(entry).collect()),
            entry(self.id).zone,
        );
        self.lived.push((Arc::clone(&host.shared), Arc::clone(&spawner)));
        if host.shared.is_banned(self.id) || host.shared.stores.timeline.exclusion.is_excluded() {
            return self.refuse("host-refused-as-lost");
        }
        if self.serves_backups {
            longboat_cluster::backup::serve(&node, self.process(), "/spool".into());
        }
        let wakes = vec![Wake::told(); host.steps.len() + host.applies.len() + 2];
        let groups = loop {
            match host.starter.start(self.specs()) {
                Ok(started) => break started.into_iter().map(|s| (s.group, s)).collect(),
                // A planned crash has just ended the process.
                Err(_) if self.disk.is_stopped() => return,
                // An injected error hit a read of the log or of a state machine's files.
                Err(StartError::Log { .. } | StartError::Machine { .. }) if self.may_not_read() => {
                    return self.try_again();
                }
                // Start the other replicas without this one.
                Err(StartError::Log { group, .. }) if self.may_be_unreadable(group) => {
                    self.unreadable.insert(group);
                }
                // The rolled-back directory holds a replica that has since been replaced, which reveals the rollback.
                Err(StartError::ReplicaMismatch { .. }) if self.is_put_back => {
                    return self.refuse("host-refused-as-an-older-copy");
                }
                Err(error) => {
                    let what = format!("host {} can't start its replicas: {error}", self.id);
                    return self.around.oracle.violate(what);
                }
            }
        };
        if self.serves_planner
            && let Err(error) =
                PlannerService::start(&host.shared, file.clone(), spawner.clone(), zone.clone(), Box::new(|_| Ok(())))
        {
            return self.not_opened(error);
        }
        host.shared.leases.get_or_init(|| longboat_engine::config::LeasePolicy {
            nanos: around.swarm.lease_nanos,
            covers: Arc::new(|_| true),
        });
        if let Some(placement_file) = placement_file {
            let (added, start_extension) = self.prepare_extension();
            host.shared.factories.install([self.factories.clone(), added].concat(), placement_file);
            if self.runs_controller
                && let Err(error) = node.start_catalog(file, zone)
            {
                return self.not_opened(error.into());
            }
            start_extension(&node);
            node.placement().subscribe();
            match node.placement().resume().pop() {
                None => {}
                Some(_) if self.disk.is_stopped() => return,
                Some(_) if self.may_not_read() => return self.try_again(),
                Some((group, error)) => {
                    return self
                        .around
                        .oracle
                        .violate(format!("host {} cannot resume group {group}: {error}", self.id));
                }
            }
        }
        if self.runs_controller {
            longboat_cluster::controller::start(&node, spawner.clone());
        }
        let (disk, jobs, looks) = (self.disk.clone(), Vec::new(), vec![Vec::new(); host.steps.len()]);
        let (clock, clock_sets, pace) = (Arc::clone(&self.clock), self.clock.sets(), Rng::new(incarnation_seed));
        self.incarnation = Some(Box::new(Incarnation {
            host,
            node,
            notifiers,
            spawner,
            transport,
            shipped,
            shipped_due: NEVER,
            disk,
            clock,
            clock_sets,
            wakes,
            ready: Vec::new(),
            next: Time::ZERO,
            stirred: true,
            looks,
            jobs,
            rounds: 0,
            closing: None,
            life: Arc::default(),
            stalled_until: Time::ZERO,
            pace,
            queued_permille: 0,
            groups,
        }));
    }

    fn not_opened(&mut self, error: OpenError) {
        match error {
            // A planned crash has just ended the process.
            _ if self.disk.is_stopped() => {}
            // An injected fault hit the open. Nothing was acknowledged, so restart the process.
            OpenError::Io(_) | OpenError::KeyValue(_) if self.may_not_read() || self.tight => self.try_again(),
            // A permanent read error on a record or segment header makes the open fail. The simulated error does not
            // recur after a restart.
            OpenError::Corrupt(_) if self.is_worn => self.try_again(),
            OpenError::RolledBack(_) => self.refuse("host-refused-as-an-older-copy"),
            OpenError::Corrupt(_) | OpenError::Format(_) if self.corrupt == Corruption::Unseen => {
                self.refuse("host-refused-as-corrupt")
            }
            error => self.around.oracle.violate(format!("host {} can't open its store: {error}", self.id)),
        }
    }

    /// Keeps the process down until an operator replaces its directory.
    fn refuse(&mut self, point: &str) {
        sometimes!(point == "host-refused-as-corrupt", "host-refused-as-corrupt");
        sometimes!(point == "host-refused-as-an-older-copy", "host-refused-as-an-older-copy");
        self.stop(false, Time::ZERO);
        self.restart_at = None;
        self.is_refused = true;
    }

    /// Replaces the host's directory with an empty one. It restarts without replicas, or with its former replica IDs if
    /// `as_before`.
    pub(crate) fn wipe(&mut self, seed: u64, as_before: bool) {
        self.replace_disk(SimDisk::new(seed, self.around.swarm.disk()));
        self.disk.set_now(self.around.clock.now());
        self.seed = seed;
        self.storages.lock().clear();
        if !as_before {
            self.replicas.clear();
        }
        // Replicas that keep their IDs run on a new store, which is not corrupt.
        self.replicas.values_mut().for_each(|placed| placed.corrupted = false);
        self.copy = None;
        self.unreadable.clear();
        (self.corrupt, self.is_put_back, self.is_refused, self.as_before) = (Corruption::None, false, false, as_before);
        if self.restart_at.is_none() {
            self.restart_at = Some(self.around.clock.now());
        }
    }

    pub(crate) fn is_mounted(&self) -> bool {
        self.volume.is_none()
    }

    /// Swaps a stopped host's own disk for an empty disk, or swaps it back.
    pub(crate) fn toggle_mount(&mut self) {
        self.clear_faults();
        self.lift_disk_limits();
        // When a slow-disk fault ends, it resets the delays of only the disk that is mounted then. So reset this disk's
        // delays before the swap.
        let usual = self.around.swarm.disk();
        self.disk.set_delays(usual.latency_nanos, usual.jitter_nanos);
        let (disk, seed) = self.volume.take().unwrap_or_else(|| {
            self.volume = Some((self.disk.clone(), self.seed));
            let seed = longboat_raft::stable_hash([self.seed, self.starts]);
            (SimDisk::new(seed, self.around.swarm.disk()), seed)
        });
        self.replace_disk(disk);
        self.disk.set_now(self.around.clock.now());
        self.seed = seed;
    }

    /// Schedules another start after an injected fault made this one fail.
    fn try_again(&mut self) {
        let restart_at = self.around.clock.now().plus_nanos(REOPEN_NANOS);
        self.stop(false, restart_at);
    }

    /// The seed from which its store draws IDs.
    pub(crate) fn store_seed(&self) -> u64 {
        self.seed
    }

    fn specs(&self) -> Vec<StartSpec> {
        let runs = |group: &GroupId, p: &Placed| {
            p.wanted && !p.told && !p.useless && !p.corrupted && !self.unreadable.contains(group)
        };
        let wanted = self.replicas.iter().filter(|(group, placed)| runs(group, placed));
        wanted.map(|(group, placed)| self.spec(*group, *placed)).collect()
    }

    pub(crate) fn spec(&self, group: GroupId, placed: Placed) -> StartSpec {
        let swarm = &self.around.swarm;
        let first = || Arc::new(swarm.first_members(group));
        let machine: (Box<dyn DynMachine>, TypeId) = if placed.witness {
            (Box::new(WitnessMachine), TypeId::of::<WitnessMachine>())
        } else if let Some(flush_every) = swarm.on_disk.get(&group) {
            let oracle = Arc::clone(&self.around.oracle);
            let new = || DiskStorage::new(*flush_every);
            let storage = Arc::clone(self.storages.lock().entry((group, placed.replica)).or_insert_with(new));
            let machine = on_disk::over(storage, swarm.ballast);
            (Box::new(Watched::new(oracle, group, self.id, machine)), TypeId::of::<DiskStorage>())
        } else {
            let oracle = Arc::clone(&self.around.oracle);
            let has_views = swarm.with_views.contains(&group);
            let machine = match swarm.apply_nanos.get(&group) {
                Some(nanos) => in_memory::slow(Arc::clone(&self.clock), *nanos),
                None => in_memory::empty(swarm.ballast, has_views),
            };
            (Box::new(Watched::new(oracle, group, self.id, machine)), TypeId::of::<Watched>())
        };
        StartSpec {
            start: match placed {
                Placed { joins: true, .. } => Start::Join,
                _ => Start::Bootstrap(first()),
            },
            config: swarm.replica(group, placed.replica, placed.witness),
            machine: machine.0,
            machine_type: machine.1,
        }
    }

    /// Ends the process, which loses its memory. With `power`, the disk also loses unsynced data.
    pub fn stop(&mut self, power: bool, restart_at: Time) {
        self.disk.set_now(self.around.clock.now());
        if power {
            self.disk.power_loss()
        } else {
            self.disk.kill()
        }
        self.clear_faults();
        (self.is_failing, self.dies) = (false, None);
        self.around.network.leave(self.address, power);
        if let Some(incarnation) = self.incarnation.take() {
            // Disable any remaining references to the previous incarnation.
            incarnation.transport.close();
        }
        self.storages.lock().values().for_each(|storage| storage.lock().stop(power));
        self.restart_at = Some(restart_at);
    }

    /// Releases all incarnations at the end of the run. Returns weak references for the leak check.
    pub fn end(&mut self) -> Vec<Weak<HostShared>> {
        self.disk.discard();
        self.incarnation = None;
        let end = |(shared, spawner): (Arc<HostShared>, Arc<SimSpawner>)| {
            // As in a clean shutdown, drop the jobs first, because they send messages to the workers as they end.
            while !spawner.take_new().is_empty() {}
            shared.mailboxes.close();
            shared.release_replicas();
            Arc::downgrade(&shared)
        };
        self.lived.drain(..).map(end).collect()
    }

    /// Whether the host has lost data without the operator noticing.
    pub(crate) fn lacks_something(&self) -> bool {
        self.as_before || self.is_put_back
    }
}

impl Incarnation {
    /// The host's quarantined replicas.
    pub(crate) fn quarantined(&self) -> Vec<QuarantinedReplica> {
        self.host.starter.quarantined()
    }

    /// The current position of this host's store.
    pub(crate) fn own_standing(&self) -> StorePosition {
        let incarnations = &self.host.shared.incarnations;
        StorePosition {
            incarnation: incarnations.incarnation(),
            place: incarnations.place(),
            ..StorePosition::default()
        }
    }

    /// The position of another host's store, as last known to this host.
    pub(crate) fn standing_of(&self, host: HostId) -> Option<StorePosition> {
        self.host.shared.stores.standing(host)
    }

    /// The protocol state of a group's replica here.
    pub fn core(&self, group: GroupId) -> Option<&Core> {
        let mut replicas = self.host.steps.iter().flat_map(|s| s.replicas());
        replicas.find(|r| r.config.group == group).map(|r| &r.core)
    }

    /// The protocol state of every replica here.
    pub(crate) fn cores(&self) -> impl Iterator<Item = &Core> {
        self.host.steps.iter().flat_map(|s| s.replicas()).map(|r| &r.core)
    }

    /// Whether this host suspects another of having failed.
    pub fn suspects(&self, other: HostId) -> bool {
        self.host.shared.peers.is_suspected(other)
    }

    /// Finds a group whose replica on this host is not quiesced. The catalog never quiesces, because the controller
    /// reads it.
    pub fn awake(&self) -> Option<GroupId> {
        let awake = self.host.steps.iter().flat_map(|s| s.replicas()).filter(|r| !r.core.is_quiesced());
        awake.map(|r| r.config.group).find(|group| !self.host.shared.factories.is_catalog(*group))
    }

    /// Describes the group's replica on this host.
    pub fn describe(&self, group: GroupId) -> Option<String> {
        let replica = self.host.steps.iter().flat_map(|s| s.replicas()).find(|r| r.config.group == group)?;
        let core = &replica.core;
        let applied = replica.shared.published.applied().0;
        Some(format!(
            "{}{} {:?} of term {} led by {:?}: log {:?} to {:?}, durable {}, commit {}, handed {}, applied {applied}",
            core.replica(),
            if core.is_quiesced() { ", silent," } else { "" },
            core.role(),
            core.term(),
            core.leader(),
            core.start(),
            core.last(),
            core.durable(),
            core.commit(),
            core.handed()
        ))
    }

    /// Closes the store and the transport.
    pub(crate) fn seal(self, now: Time) -> Result<(), LogError> {
        let sealed = self.host.writer.close(now);
        self.transport.close();
        sealed
    }
}
