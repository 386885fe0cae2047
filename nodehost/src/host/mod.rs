//! `NodeHost`: opening a host, starting and stopping replicas, peers and statistics.

mod admin;
mod begin;
mod builder;
mod catch_up;
mod client;
mod close;
mod close_replica;
pub(crate) mod discovery;
mod drain;
pub(crate) mod events;
pub(crate) mod extension;
pub(crate) mod factory;
mod health;
pub(crate) mod lifecycle;
mod metrics;
mod network;
mod offline_restore;
mod placement;
mod privacy;
mod rebalance;
pub(crate) mod serve;
mod status;
mod stopping;
mod storage;
mod stream;
mod tls;
mod upgrade;
mod warnings;

pub use builder::NodeHostBuilder;
pub use discovery::{HostConflict, KnownHost};
pub use drain::DrainReport;

use crate::config::options::HostOptions;
use crate::config::{ConfigError, GroupConfig, NodeHostConfig};
use crate::external::tls::TlsError;
use crate::group::Group;
use crate::group::members::ReplicaStart;
use crate::group::replica::Replica;
use crate::host::events::Listeners;
use longboat_cluster::timing::Timing;
use longboat_cluster::{Cluster, Node};
use longboat_engine::events::SnapshotTransfer;
use longboat_engine::log::inbox::WriterInbox;
use longboat_engine::util::parallel::map_in_parallel;
use longboat_engine::{
    CloseError, GroupShared, Host, HostParts, HostShared, Incarnations, PeerFile, PeerStores, PlacementFile,
    QuarantinedReplica, ReplicaConfig, StartError, StartSpec, Starter, ThreadLayout, Threads, TimelineStatus,
};
use longboat_io::{Clock, MonotonicClock, RayonSpawner};
use longboat_logdb::{LogStats, SharedLog, SharedLogConfig};
use longboat_raft::{GroupId, HostId, ReplicaId, StoreId};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{Machine, MachineKind, Pending, RequestError, WitnessMachine};
use longboat_transport::custom::Identity;
use longboat_transport::{Registry, TransportStats};
use parking_lot::Mutex;
use std::any::TypeId;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The error returned by [`NodeHost::open`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory could not be opened.
    #[error(transparent)]
    Log(#[from] longboat_logdb::OpenError),
    /// The listen address could not be bound.
    #[error(transparent)]
    Bind(#[from] longboat_transport::BindError),
    /// A thread could not be spawned.
    #[error("cannot spawn the host's threads: {0}")]
    Threads(#[from] std::io::Error),
    /// A TLS file is unreadable or invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A custom transport could not be started.
    #[error("cannot start the custom transport: {0}")]
    Transport(#[source] std::io::Error),
    /// The metrics listener could not be started.
    #[error("cannot serve metrics on {address}: {source}; check metrics.listen_address")]
    #[non_exhaustive]
    Metrics {
        /// The configured address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// The admin socket could not be created.
    #[error("cannot create the admin socket {}: {source}", path.display())]
    #[non_exhaustive]
    Admin {
        /// The socket.
        path: std::path::PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The [endpoint](crate::EndpointOptions) could not be bound.
    #[error("cannot listen on {address}, which is endpoint.listen_address: {source}")]
    #[non_exhaustive]
    Endpoint {
        /// The address.
        address: SocketAddr,
        /// The cause.
        source: std::io::Error,
    },
    /// A factory has a lower [version](crate::Factory::version) than the cluster has finalized. The text names the
    /// factory.
    #[error("{0}")]
    OlderFactory(String),
    /// An [extension](NodeHostBuilder::extension) could not start.
    #[error(transparent)]
    Extension(Box<dyn std::error::Error + Send + Sync>),
}

/// A replica for [`NodeHost::start_replicas`]: its start mode, configuration and empty state machine.
pub type ReplicaSpec<S> = (ReplicaStart, GroupConfig, S);

/// A state machine call that has exceeded its stall threshold. See [`HostInfo::stalled`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct StalledMachine {
    /// The group's ID.
    pub group: GroupId,
    /// The local replica's ID.
    pub replica: ReplicaId,
    /// The time elapsed in the call so far.
    pub elapsed: Duration,
    /// Whether the stall is isolated: the worker's other groups continue on a spare thread. If `false`, all spare
    /// threads are in use and those groups are blocked.
    pub isolated: bool,
    /// Whether the call saves, recovers or sends a snapshot. If so, `isolated` refers to other snapshot jobs.
    pub in_snapshot: bool,
}

/// The status and statistics of a host, returned by [`NodeHost::info`].
#[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct HostInfo {
    /// The host's ID.
    pub host: HostId,
    /// The store ID, which identifies the data directory.
    pub store: StoreId,
    /// Always `true`. An upgrade has ended when `finalized_level` is [`FEATURE_LEVEL`](crate::FEATURE_LEVEL).
    pub upgrade_finalized: bool,
    /// The feature level below which this host refuses other builds. See [`NodeHost::finalize_upgrade`].
    #[serde(default)]
    pub finalized_level: u32,
    /// The number of running replicas.
    pub groups: usize,
    /// The number of running replicas that are leaders.
    pub leaders: usize,
    /// The number of quiesced replicas, which use no CPU time.
    pub quiesced: u64,
    /// Peers that have been unreachable for longer than [`NodeHostConfig::suspect_after_ms`].
    pub suspected_hosts: Vec<HostId>,
    /// Log store statistics.
    pub log: LogStats,
    /// Transport statistics.
    pub transport: TransportStats,
    /// The number of messages dropped because their group or replica is not on this host.
    pub dropped_unknown: u64,
    /// The number of messages dropped because the sender is fenced: its host lost the store that held the replica.
    pub dropped_fenced: u64,
    /// The number of messages dropped for a group epoch mismatch, which means that one of the hosts missed a restore,
    /// or for an [origin mismatch](crate::ReplicaEvent::OriginMismatch).
    pub dropped_epoch: u64,
    /// The number of malformed frames received.
    pub bad_frames: u64,
    /// Replicas whose durable state is corrupt. They cannot run and must be replaced under new replica IDs.
    pub quarantined: Vec<QuarantinedReplica>,
    /// The number of replicas stopped by a Raft invariant violation.
    pub violations: u64,
    /// The number of replicas stopped by a state machine failure.
    pub machine_failures: u64,
    /// Stalled state machines: first the calls that exceed [`NodeHostConfig::apply_stall_ms`], then the calls that
    /// exceed [`NodeHostConfig::snapshot_stall_ms`]. Each part is ordered oldest first.
    pub stalled: Vec<StalledMachine>,
    /// The total size of the log entries and queued proposals that replicas hold in memory.
    pub log_memory_bytes: u64,
    /// The number of times a step, apply or log writer thread was woken by another thread or a socket.
    pub thread_wakes: u64,
    /// The number of events dropped because a listener was too slow. [`LogFailed`](crate::HostEvent::LogFailed) and
    /// [`RolledBack`](crate::HostEvent::RolledBack) are never dropped.
    pub events_dropped: u64,
    /// The reason the host stopped serving, if its log store failed.
    pub failed: Option<String>,
    /// The cluster's timeline, which identifies the history of the cluster's data since its last offline restore. Also
    /// lists the peers that are refused because they have another timeline.
    #[serde(default)]
    pub timeline: TimelineStatus,
}

struct Inner {
    admin: Mutex<Option<crate::ops::admin::Server>>,
    external_clients: Mutex<Option<crate::external::Service>>,
    shared: Arc<HostShared>,
    /// `None` after close, because the starter holds the log store and therefore the directory lock.
    starter: Mutex<Option<Arc<Starter>>>,
    node: Arc<Node>,
    writer: Arc<WriterInbox>,
    transport: network::Network,
    tls: Arc<tls::Tls>,
    checks: warnings::Checks,
    discovery: discovery::Discovery,
    store: StoreId,
    /// The pools for snapshots, housekeeping and cold reads.
    pools: [RayonSpawner; 3],
    snapshots: SnapshotStore,
    threads: Mutex<Option<Threads>>,
    /// The thread that is closing the host.
    closer: Mutex<Option<std::thread::ThreadId>>,
    listener: Mutex<Option<JoinHandle<()>>>,
    metrics_listener: Mutex<Option<crate::ops::metrics::Listener>>,
    hottest: Mutex<crate::ops::metrics::Hottest>,
    catch_up: catch_up::CatchUp,
    /// The longest that closing spends moving leaders away.
    close_drain: Duration,
}

/// A handle to a host, which owns a set of replicas and their log store, transport and threads.
///
/// The handle is cheap to clone. Dropping the last clone closes the host; call [`close`](Self::close) to find out
/// whether the shutdown was clean. See the [crate documentation](crate) for an example.
#[derive(Clone)]
pub struct NodeHost {
    inner: Arc<Inner>,
    /// `None` in the handles of the host's own threads.
    _owner: Option<Arc<close::Owner>>,
}

/// The minimum default size of the snapshot pool. Its threads mostly wait for disks and rate limits.
const SNAPSHOT_THREADS: usize = 4;
/// Threads that checkpoint the journal and answer log queries. They mostly wait for the disk.
const HOUSEKEEPING_THREADS: usize = 2;
/// Threads that read uncached entries for lagging followers and state machines. They mostly wait for small reads.
const COLD_READ_THREADS: usize = 8;

impl NodeHost {
    /// Opens or creates the data directory and starts the host's threads, blocking until that is done.
    ///
    /// No replica runs yet: call [`start_replica`](Self::start_replica) or [`resume_all`](Self::resume_all) next. A
    /// host that is opened with a [`factory`](NodeHostBuilder::factory) restarts that factory's replicas by itself.
    ///
    /// The call raises the process's open file limit to the system's maximum, because the journal and connections need
    /// many file descriptors. The host also reserves 24 descriptors, so that the journal can grow when the process has
    /// run out of descriptors.
    ///
    /// If an earlier release left an offline restore unfinished in the directory, the host opens but does not serve.
    /// [`HostInfo::failed`] then gives the remedy.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, the address cannot be bound, or the data directory belongs to another
    /// host, is in use, is corrupt or has an unsupported format.
    pub fn open(config: NodeHostConfig) -> Result<Self, OpenError> {
        Self::builder(config).open()
    }

    /// Opens a host with validated settings.
    fn assemble(
        config: NodeHostConfig,
        options: HostOptions,
        listeners: Listeners,
        storage: &storage::Storage,
        network: network::NetworkParts,
        factories: &[crate::Factory],
        timing: Timing,
    ) -> Result<Self, OpenError> {
        let factories = factory::checked(factories)?;
        network.validate(&options)?;
        let discovery = discovery::Discovery::new(&config, &options.discovery, &network)?;
        let founding_scope = begin::founding_scope(&config, &options, &network);
        let (tls, credentials) = tls::Tls::open(&config, &options)?;
        longboat_io::allow_open_files();
        let clock: Arc<dyn Clock> = Arc::new(MonotonicClock::new());
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let disk = storage.disk(&config);
        let log_config = SharedLogConfig { rocks_limits: options.rocksdb.limits(), ..storage.log_config(&config) };
        let log = SharedLog::open(disk.clone(), log_config)?;
        privacy::restrict_stored(&config).map_err(longboat_logdb::OpenError::from)?;
        let checks = warnings::Checks::new(disk.clone(), &config.log(), &options.streams);
        let store = log.store;
        let file = PeerFile::new(disk.clone(), &config.data_dir);
        let incarnations = Incarnations::begin(file.clone(), store, since_epoch.as_nanos() as u64, log.place)?;
        let incarnation = incarnations.incarnation();
        let placement_file = PlacementFile::open(file.clone()).map_err(longboat_logdb::OpenError::from)?;
        offline_restore::end_deletions(&placement_file, &log.groups);
        let stores = PeerStores::open(file.clone()).map_err(longboat_logdb::OpenError::from)?;
        if offline_restore::is_unfinished(&disk, &config.data_dir, &log.groups)
            .map_err(longboat_logdb::OpenError::from)?
        {
            stores.timeline.hold_back();
        }
        let gossiped = discovery.load(&file)?;
        let local = Identity { deployment_id: config.deployment_id, host: config.host_id, store, incarnation };
        let transport =
            network::Network::open(&config, &options, network, local, discovery.directory.clone(), credentials)?;
        transport.tcp().map(|tcp| tls.watch(tcp)).transpose()?;
        let (store_disk, dir, id) = (disk.clone(), config.data_dir.clone(), config.host_id);
        let level = longboat_logdb::finalized_level(&disk, &dir, id)?;
        transport.attach_store(level, move |level| longboat_logdb::finalize(&store_disk, &dir, id, store, level));
        let engine = config.engine(&options, incarnation ^ config.host_id.0.rotate_left(48), incarnation);
        let layout = layout(&config);
        let notifiers = layout.notifiers(&engine);
        // Each rate-limited save occupies a thread, so keep one more thread for transfers and recovery.
        let enough = SNAPSHOT_THREADS.max(config.snapshot_saves_max + 1);
        let snapshot_threads = if config.snapshot_workers > 0 { config.snapshot_workers } else { enough };
        let spawner = RayonSpawner::new(&format!("lb{}-snap", config.host_id), snapshot_threads)?;
        let housekeeping = RayonSpawner::new(&format!("lb{}-keep", config.host_id), HOUSEKEEPING_THREADS)?;
        let cold_reads = RayonSpawner::foreground(&format!("lb{}-read", config.host_id), COLD_READ_THREADS)?;
        let snapshots = SnapshotStore::new(disk.clone(), config.data_dir.join("snapshots"))
            .with_write_limit(config.snapshot_save_bytes_per_s);
        let parts = HostParts {
            config: engine,
            clock,
            log,
            stores,
            incarnations,
            snapshots: snapshots.clone(),
            spawner: Arc::new(spawner.clone()),
            housekeeping: Arc::new(housekeeping.clone()),
            cold_reads: Arc::new(cold_reads.clone()),
            transport: transport.handle(),
        };
        let host = Host::new(parts, &notifiers);
        let (shared, starter, writer) =
            (Arc::clone(&host.shared), Arc::clone(&host.starter), Arc::clone(&host.writer_inbox));
        let node = Node::new(&host, timing, discovery.lister(config.host_id, &transport));
        founding_scope.into_iter().for_each(|scope| node.allow_founding(scope));
        longboat_cluster::backup::serve(&node, disk.clone(), config.data_dir.join(longboat_cluster::backup::SPOOL_DIR));
        shared.factories.install([vec![longboat_cluster::catalog::factory()], factories].concat(), placement_file);
        shared
            .mailboxes
            .all_step()
            .iter()
            .for_each(|inbox| inbox.limit_frames(options.transport.receive_queue_bytes_max));
        let versions = longboat_cluster::versions::start(&node, file.clone());
        versions.map_err(longboat_logdb::OpenError::from)?.map_err(OpenError::OlderFactory)?;
        node.start_catalog(file.clone(), options.discovery.zone.clone()).map_err(longboat_logdb::OpenError::from)?;
        shared.metrics.set_recording(options.metrics.record_requests);
        if options.metrics.slow_request_ms > 0 {
            shared.metrics.set_slow_threshold(Duration::from_millis(options.metrics.slow_request_ms));
        }
        if options.leadership.balance {
            shared.leadership.balance(options.leadership.balancing());
        } else if shared.factories.names().iter().any(|name| !shared.factories.merges(name)) {
            shared.leadership.balance_factory_groups(options.leadership.balancing());
        }
        let listener = Mutex::new(listeners.start(&shared)?);
        starter.emit_quarantined();
        if let Some((table, tcp)) = gossiped.zip(transport.tcp()) {
            discovery.start(tcp, table, file, &shared).inspect_err(|_| shared.events.close())?;
        }
        let threads =
            Threads::start(host, &notifiers, layout, transport.handle()).inspect_err(|_| shared.events.close())?;
        discovery.directory.hosts().into_iter().for_each(|peer| transport.connect(peer));
        tracing::info!(host = %config.host_id, address = %transport.local_address(), "host opened");
        let (threads, starter) = (Mutex::new(Some(threads)), Mutex::new(Some(starter)));
        Ok(Self::owning(Inner {
            admin: Mutex::new(None),
            closer: Mutex::new(None),
            external_clients: Mutex::new(None),
            hottest: Mutex::default(),
            shared,
            starter,
            node,
            writer,
            transport,
            tls,
            checks,
            discovery,
            store,
            pools: [spawner, housekeeping, cold_reads],
            snapshots,
            threads,
            listener,
            metrics_listener: Mutex::new(None),
            catch_up: catch_up::CatchUp::default(),
            close_drain: Duration::from_millis(options.leadership.close_drain_ms),
        }))
    }

    /// Returns the handle for operations on the whole cluster.
    pub fn cluster(&self) -> Cluster {
        Cluster::new(Arc::clone(&self.inner.node))
    }

    /// Starts a replica with the empty state machine that `machine` returns. Blocks while the replica's log is read.
    ///
    /// A host that lacks the replica creates it only if the cluster's catalog agrees. The call waits up to 30 seconds
    /// for the catalog. The call is therefore safe at every start of the host: it fails with [`StartError::NotFounded`]
    /// on a host without a cluster, and with [`StartError::SeatTaken`] on a host that has lost its data directory. Keep
    /// such a host running, so that it can be repaired. Restarting a stored replica does not need the catalog, and
    /// neither does [`ReplicaStart::Join`].
    ///
    /// The call does not wait for the catalog if it is made from inside a state machine, or on an empty host that is
    /// not [strict](crate::ClusterOptions::strict). The new replica then stores nothing until the catalog has agreed,
    /// and its requests wait as if the group had no leader. If the catalog refuses, the replica stops, the host logs an
    /// error, and requests fail with [`RequestError::NotBegun`].
    ///
    /// If the group's replica is stopping, every call that starts replicas first waits up to 30 seconds for it to stop.
    /// A call from a state machine's `apply` cannot wait, and returns [`StartError::AlreadyStarted`] instead.
    ///
    /// # Errors
    /// Fails if `config` is invalid, the replica is already running, or the arguments do not match its stored state.
    pub fn start_replica<S: Machine>(
        &self,
        start: ReplicaStart,
        config: GroupConfig,
        machine: impl FnOnce() -> S,
    ) -> Result<Group<S>, StartError> {
        // Wait for the stop first, because `machine` may open the storage that a stopping replica still holds.
        self.await_stops([config.group]);
        let mut started = self.start_now([(start, config, machine())])?;
        Ok(started.pop().expect("one was started"))
    }

    /// Starts several replicas with batched journal writes. Opens up to 16 on-disk state machines at once.
    ///
    /// Either all replicas start or none does, with one exception. If an on-disk state machine cannot open its storage
    /// during a restart or join, its replica stops with [`MachineFailed`](crate::ReplicaEvent::MachineFailed) and the
    /// others start. If that replica is the only replica in the call, or its group is new, the call fails with
    /// [`StartError::Machine`].
    ///
    /// If the catalog refuses one new group, no replica starts. After [`StartError::SeatTaken`], keep the host running,
    /// and repeat the call with only the groups for which [`has_replica`](Self::has_replica) is true. Then start each
    /// remaining group with [`start_replica`](Self::start_replica), which creates a new group and refuses a group that
    /// needs a repair.
    ///
    /// # Errors
    /// Returns the error of the first replica that cannot be started.
    pub fn start_replicas<S: Machine>(
        &self,
        replicas: impl IntoIterator<Item = ReplicaSpec<S>>,
    ) -> Result<Vec<Group<S>>, StartError> {
        // Replicas are consumed one at a time, to save memory: each has its own copy of the member list until that list
        // is interned.
        let mut await_stop = self.stop_waiter();
        self.start_now(replicas.into_iter().inspect(|(_, config, _)| await_stop(config.group)))
    }

    fn start_now<S: Machine>(
        &self,
        replicas: impl IntoIterator<Item = ReplicaSpec<S>>,
    ) -> Result<Vec<Group<S>>, StartError> {
        let (mut specs, mut exports) = (Vec::new(), begin::Exports::new());
        for (start, config, machine) in replicas {
            let config = config.checked()?;
            specs.push(StartSpec {
                start: self.engine_start(start, &config, &mut exports)?,
                config,
                machine: machine.into_dyn(),
                machine_type: TypeId::of::<S>(),
            });
        }
        Ok(self.start(specs, exports)?.into_iter().map(Group::new).collect())
    }

    /// Starts a witness: a voter that has no state machine, stores no commands, never leads and sends no snapshots.
    ///
    /// The group's membership must list the replica as a witness.
    ///
    /// # Errors
    /// See [`NodeHost::start_replica`].
    pub fn start_witness(&self, start: ReplicaStart, config: GroupConfig) -> Result<Replica, StartError> {
        let config = ReplicaConfig { witness: true, ..config.checked()? };
        self.await_stops([config.group]);
        let mut exports = begin::Exports::new();
        let spec = StartSpec {
            start: self.engine_start(start, &config, &mut exports)?,
            config,
            machine: Box::new(WitnessMachine),
            machine_type: TypeId::of::<WitnessMachine>(),
        };
        let mut started = self.start(vec![spec], exports)?;
        Ok(Replica { shared: started.pop().expect("one was started") })
    }

    /// Starts each replica separately, so that one failure does not affect the others.
    pub(crate) fn start_each<S: Machine>(
        &self,
        replicas: Vec<ReplicaSpec<S>>,
    ) -> Vec<(GroupId, Result<Group<S>, StartError>)> {
        // Wait on the calling thread, because only this thread knows whether it is allowed to wait.
        self.await_stops(replicas.iter().map(|(_, config, _)| config.group));
        let start = |spec: ReplicaSpec<S>| (spec.1.group, self.start_now([spec]).map(|mut started| started.remove(0)));
        let threads = if S::KIND == MachineKind::OnDisk { self.inner.shared.config.opens_max } else { 1 };
        map_in_parallel(replicas, threads, start)
    }

    pub(crate) fn starter(&self) -> Option<Arc<Starter>> {
        self.inner.starter()
    }

    pub(crate) fn is_catalog(&self, group: GroupId) -> bool {
        self.inner.shared.factories.is_catalog(group)
    }

    pub(crate) fn failed_groups(&self) -> Vec<GroupId> {
        self.inner.shared.registry.failed().into_iter().filter(|group| !self.is_catalog(*group)).collect()
    }

    /// The application's running replicas.
    pub(crate) fn shared_groups(&self) -> Vec<Arc<GroupShared>> {
        self.inner.shared.registry.running().into_iter().filter(|shared| !self.is_catalog(shared.group)).collect()
    }

    /// Returns an untyped handle to the local replica of `group`, which may be a witness.
    ///
    /// # Errors
    /// Returns [`RequestError::MachineFailed`] if the replica has stopped because its state machine failed, or
    /// [`RequestError::GroupNotFound`] if the group is not running on this host for another reason.
    pub fn replica(&self, group: GroupId) -> Result<Replica, RequestError> {
        Ok(Replica { shared: self.shared(group)? })
    }

    /// Returns a typed handle to the local replica of `group`.
    ///
    /// # Errors
    /// Returns [`RequestError::MachineMismatch`] if its state machine is not an `S`. See also [`NodeHost::replica`].
    pub fn group<S: Machine>(&self, group: GroupId) -> Result<Group<S>, RequestError> {
        let shared = self.shared(group)?;
        if !shared.machine.is::<S>() {
            return Err(RequestError::MachineMismatch { group, asked: std::any::type_name::<S>() });
        }
        Ok(Group::new(shared))
    }

    fn shared(&self, group: GroupId) -> Result<Arc<GroupShared>, RequestError> {
        self.inner.shared.group(group).ok_or_else(|| self.inner.shared.not_running(group))
    }

    /// Stops the local replica of `group` and keeps its data. Does not wait for the replica to stop; to wait, use
    /// [`close_replica`](Self::close_replica).
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group is not running on this host.
    pub fn stop_replica(&self, group: GroupId) -> Result<(), RequestError> {
        if !self.is_catalog(group) && self.inner.starter().is_some_and(|s| s.stop(group)) {
            Ok(())
        } else {
            Err(RequestError::GroupNotFound(group))
        }
    }

    /// Deletes all local data of a stopped, quarantined or removed replica.
    ///
    /// The request waits for the replica to unload, writes a durable tombstone and deletes the files. The replica ID
    /// cannot be used on this host again, but the group can return under a new replica ID. If a
    /// [`Factory`](crate::Factory) manages the replica, its state machine's storage is deleted too.
    ///
    /// A replica learns of its removal shortly after [`Replica::remove`] resolves. So if the replica is still running
    /// and knows a leader, this call first checks the membership, which blocks for a read round trip of at most 5
    /// seconds. If the replica was removed, the call then blocks for up to 30 seconds until the replica stops. A call
    /// from a state machine's `apply` does not wait.
    ///
    /// # Errors
    /// Returns [`RequestError::StillRunning`] if the replica is neither stopping nor removed, or
    /// [`RequestError::GroupNotFound`] if the host has no data for it. Resolves to [`RequestError::MachineStalled`] if
    /// a stalled on-disk state machine still holds its storage; retry after the stalled call returns. Resolves to
    /// [`RequestError::Busy`] while a quarantined replica is still unloading.
    pub fn remove_data(&self, group: GroupId) -> Result<Pending<()>, RequestError> {
        let request = || self.inner.starter().ok_or(RequestError::Stopped)?.remove_data(group);
        let replica = self.replica(group);
        match request() {
            Err(RequestError::StillRunning(_)) if replica.is_ok_and(|replica| replica.await_removal()) => request(),
            outcome => outcome,
        }
    }

    /// Returns the groups that have a stored replica that is not running, including
    /// [quarantined](HostInfo::quarantined) replicas.
    pub fn stopped_groups(&self) -> Vec<GroupId> {
        self.stopped_replicas().into_iter().map(|(group, _)| group).collect()
    }

    /// Returns the same groups as [`NodeHost::stopped_groups`], each with its replica ID.
    pub fn stopped_replicas(&self) -> Vec<(GroupId, ReplicaId)> {
        let stopped = self.inner.starter().map_or_else(Vec::new, |s| s.stopped_replicas());
        stopped.into_iter().filter(|(group, _)| !self.is_catalog(*group)).collect()
    }

    /// Adds a peer or changes its address. The change is not persisted, so also update [`NodeHostConfig::peers`].
    ///
    /// [`set_peer`](Self::set_peer) also takes DNS names.
    ///
    /// Without [gossip](crate::DiscoveryOptions), hosts reject connections from unknown peers. To add a host to a
    /// cluster:
    ///
    /// 1. Call this method on every running host.
    /// 2. Open the new host with all other hosts in its `peers`.
    /// 3. Start its replicas with [`ReplicaStart::Join`].
    /// 4. Add them to their groups with [`Replica::add_voter`] or [`Replica::replace_replica`].
    pub fn set_peer_address(&self, host: HostId, address: SocketAddr) {
        self.set_peer(host, address.into());
    }

    /// Removes a peer that no longer has replicas. Its connections are closed, and no new connections are made or
    /// accepted.
    ///
    /// With gossip, the call removes only the static address; use [`retire_host`](Self::retire_host) to remove the
    /// host.
    pub fn remove_peer(&self, host: HostId) {
        self.inner.discovery.directory.remove_static(host);
    }

    /// Returns the last known store ID of a peer, or `None` if it has never connected.
    ///
    /// After a peer loses its data directory, prefer [`repair_replica`](Cluster::repair_replica), which needs no such
    /// check. Call [`Replica::replace_replica`] or [`Replica::add_voter`] only on a
    /// host where this value equals the peer's new [`HostInfo::store`]. Otherwise the new member is recorded with the
    /// lost store ID and is permanently fenced.
    pub fn peer_store(&self, host: HostId) -> Option<StoreId> {
        self.inner.shared.stores.standing(host).map(|standing| standing.store)
    }

    /// Returns the address on which this host listens for peers.
    pub fn local_address(&self) -> SocketAddr {
        self.inner.transport.local_address()
    }

    /// Returns the incoming and outgoing snapshot transfers in progress, oldest first.
    pub fn snapshot_transfers(&self) -> Vec<SnapshotTransfer> {
        self.inner.shared.transfers.list()
    }

    /// Returns the host's status and statistics, without waiting for any worker.
    pub fn info(&self) -> HostInfo {
        let shared = &self.inner.shared;
        let groups = self.shared_groups();
        let c = &shared.counters;
        HostInfo {
            host: shared.config.host,
            store: self.inner.store,
            upgrade_finalized: true,
            finalized_level: self.finalized_level(),
            groups: groups.len(),
            quiesced: shared.peers.quiesced.load(Ordering::Relaxed),
            suspected_hosts: shared.peers.suspected(),
            leaders: groups.iter().filter(|g| g.leader().is_some_and(|l| l.1 == g.replica)).count(),
            log: self.inner.writer.stats(),
            transport: self.inner.transport.stats(),
            dropped_unknown: c.dropped_unknown.load(Ordering::Relaxed),
            dropped_fenced: c.dropped_fenced.load(Ordering::Relaxed),
            dropped_epoch: c.dropped_epoch.load(Ordering::Relaxed),
            bad_frames: c.bad_frames.load(Ordering::Relaxed),
            quarantined: self.inner.starter().map_or_else(Vec::new, |s| s.quarantined()),
            violations: c.violations.load(Ordering::Relaxed),
            machine_failures: c.machine_failures.load(Ordering::Relaxed),
            stalled: self.stalled(),
            log_memory_bytes: shared.budgets.memory().bytes() + shared.budgets.memory().queued_bytes(),
            thread_wakes: shared.mailboxes.thread_wakes() + self.inner.writer.notifier.wakes(),
            events_dropped: shared.events.dropped(),
            failed: shared.lifecycle.failure(),
            timeline: shared.timeline_status(),
        }
    }

    fn stalled(&self) -> Vec<StalledMachine> {
        let shared = &self.inner.shared;
        let now = shared.clock.now();
        let public = |s: longboat_engine::StalledMachine| StalledMachine {
            group: s.group,
            replica: s.replica,
            elapsed: Duration::from_nanos(now.nanos_since(s.since)),
            isolated: s.isolated,
            in_snapshot: s.in_snapshot,
        };
        shared.stalls.list().into_iter().chain(shared.snapshot_stalls.list()).map(public).collect()
    }

    /// Shuts the host down, blocking until it has stopped.
    ///
    /// New requests are rejected. Leaders move to replicas that can take over at once, for at most
    /// [`close_drain_ms`](crate::LeadershipOptions::close_drain_ms). In-flight requests have until `deadline` to
    /// complete, and then fail. A client's request fails at once if it still has to find its group, register a session
    /// or retry. The host then closes its log and joins its threads.
    ///
    /// Only the first call shuts the host down. Later calls wait for the first call until their own `deadline`. A later
    /// call from a state machine, a factory or a listener does not wait.
    ///
    /// After a clean shutdown, the data directory and listen address can be reused immediately, and the state machines
    /// and [factories](crate::Factory) have been dropped, whichever handles remain.
    ///
    /// When it transfers a leadership, the host does not wait for a target replica that is down or draining, and waits
    /// only about 70 ms for a target that lags. With more than about 3,000 leaders per step worker, call `drain` first
    /// or raise `close_drain_ms`. Replies to other hosts get a second to arrive, and a write that needs longer fails
    /// with `may_have_applied`.
    ///
    /// # Errors
    /// Fails if the log cannot be closed cleanly, or if a host thread or a concurrent call does not finish in time. The
    /// host is closed regardless, but that thread or call may hold the data directory lock until it finishes. Also
    /// fails with [`CloseError::MachineCloseFailed`] if a state machine could not be closed.
    pub fn close(&self, deadline: Duration) -> Result<(), CloseError> {
        self.inner.close(deadline)
    }

    /// Stops the host abruptly, for tests and benchmarks. To its peers this looks like a crash.
    ///
    /// The connections close first, so no leader moves and no peer is notified. In-flight requests fail. The threads
    /// are then joined as in [`close`](Self::close), and the data directory can be reopened.
    ///
    /// The host still closes its log cleanly, so an abort does not imitate a power loss.
    ///
    /// # Errors
    /// See [`close`](Self::close).
    pub fn abort(&self) -> Result<(), CloseError> {
        self.inner.abort()
    }
}

fn closed() -> StartError {
    StartError::Closed("NodeHost::close was called".to_owned())
}

impl std::fmt::Debug for NodeHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeHost").field("host", &self.inner.shared.config.host).finish_non_exhaustive()
    }
}

impl Inner {
    fn starter(&self) -> Option<Arc<Starter>> {
        self.starter.lock().clone()
    }
}

/// Chooses the thread layout. With few cores, extra threads cost more than the latency they hide.
fn layout(config: &NodeHostConfig) -> ThreadLayout {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    match config.threads {
        crate::Threads::Compact => ThreadLayout::Compact,
        crate::Threads::Auto if cores < 4 => ThreadLayout::Compact,
        _ => ThreadLayout::Separate,
    }
}
