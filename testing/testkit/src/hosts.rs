//! Real hosts in this process.

use crate::network::{Network, Port};
use crate::{Probe, TIMEOUT, TestMachine, await_closed_store, group_config, host_config, temp_dir, until, wait_for};
use longboat::driven::Timing;
use longboat::*;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tempfile::TempDir;

/// Shorter than [`TIMEOUT`], because a host waits this long for requests that cannot complete.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes all these hosts peers of each other.
pub fn connect<'a>(hosts: impl IntoIterator<Item = &'a NodeHost>) {
    let hosts: Vec<_> = hosts.into_iter().map(|host| (host.info().host, host)).collect();
    for (id, host) in &hosts {
        hosts
            .iter()
            .filter(|peer| peer.0 != *id)
            .for_each(|peer| host.set_peer_address(peer.0, peer.1.local_address()));
    }
}

/// Makes a host that never runs known to `host`. The absent host gets the address of `host`, so `host` refuses the
/// handshake.
pub fn add_absent_peer(host: &NodeHost, id: u64) {
    host.set_peer_address(HostId(id), host.local_address());
}

/// The settings of a host that is about to open.
#[allow(missing_docs, reason = "named after the methods of `NodeHostBuilder`")]
pub struct Setup {
    pub id: u64,
    pub config: NodeHostConfig,
    pub options: HostOptions,
    pub listeners: Listeners,
    pub factories: Vec<Factory>,
    /// Default: [`Timing::SHORT`].
    pub timing: Timing,
    /// The directory for the files of on-disk state machines.
    pub storage: PathBuf,
    /// The probe of the host's test machines.
    pub probe: Probe,
    /// Whether this host and the running hosts become static peers of each other. Default: true.
    pub is_introduced: bool,
    /// Whether the host may start new groups while it knows of no catalog, as release 0.1.4 did. A strict host ignores
    /// this.
    ///
    /// Until any of the hosts has had a catalog, the default is true, and the host is not strict. So a test of a group
    /// needs no catalog, and a host that opens in a founded cluster has the settings of production.
    pub waives_catalog: bool,
    steps: Vec<Box<dyn FnOnce(NodeHostBuilder) -> NodeHostBuilder>>,
}

impl Setup {
    /// Registers a factory of a test machine, with fast elections. An on-disk machine has a file named after its group.
    pub fn factory<M: TestMachine>(&mut self, name: &str) {
        self.factory_with::<M>(name, |factory| factory);
    }

    /// Registers a factory like [`factory`](Self::factory), with changes.
    pub fn factory_with<M: TestMachine>(&mut self, name: &str, change: impl FnOnce(Factory) -> Factory) {
        let (probe, storage, to_delete) = (self.probe.clone(), self.storage.clone(), self.storage.clone());
        let factory = Factory::new(name, move |group, _| Ok(M::new(&probe, Some(storage.join(group.to_string())))))
            .config(|group| group_config(group.0, 0))
            .on_delete(move |group, _| match std::fs::remove_file(to_delete.join(group.to_string())) {
                Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
                _ => Ok(()),
            });
        self.factories.push(change(factory));
    }

    /// Gives the host the cluster settings and the waits of production.
    pub fn production(&mut self) {
        self.options.cluster = ClusterOptions::default();
        self.timing = Timing::DEFAULT;
        self.waives_catalog = false;
    }

    /// Lets the host start new groups while it knows of no catalog, as release 0.1.4 did. This applies even if other
    /// hosts have had a catalog.
    pub fn older_release(&mut self) {
        self.options.cluster.strict = false;
        self.waives_catalog = true;
    }

    /// Gives the host an insecure endpoint on a free port.
    pub fn endpoint(&mut self) {
        self.options.admin.enabled = true;
        self.options.endpoint.listen_address = Some(([127, 0, 0, 1], 0).into());
        self.options.endpoint.insecure = true;
    }

    /// Applies `change` to the host's builder after all other settings. Use this for settings that have no field here.
    pub fn builder(&mut self, change: impl FnOnce(NodeHostBuilder) -> NodeHostBuilder + 'static) {
        self.steps.push(Box::new(change));
    }
}

/// The parts of a host that survive when it stops.
struct Store {
    dir: TempDir,
    storage: TempDir,
    probe: Probe,
}

/// Hosts on temporary directories. Indexing with a host ID returns the running host.
///
/// Unlike `longboat::testing::Cluster`, this type starts no groups and can use TCP. Its hosts can differ, join and
/// leave.
pub struct Hosts {
    running: BTreeMap<u64, NodeHost>,
    stores: BTreeMap<u64, Store>,
    configure: Box<dyn Fn(&mut Setup) + Send + Sync>,
    network: Option<Arc<Network>>,
    /// Whether any host has had a catalog, even if that host has since been closed or wiped.
    is_founded: bool,
}

impl Hosts {
    /// Opens the hosts 1 to `count` on loopback TCP. `configure` runs each time that a host opens.
    pub fn start(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Self {
        Self::on(None, count, Box::new(configure))
    }

    /// Like [`Hosts::start`], with the waits of production. The CLI's tests run each cluster operation this way.
    pub fn with_default_timing(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Self {
        Self::start(count, move |setup| {
            setup.timing = Timing::DEFAULT;
            configure(setup);
        })
    }

    /// Opens the hosts on an in-memory network, which can be partitioned.
    pub fn in_memory(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Self {
        Self::on(Some(Arc::default()), count, Box::new(configure))
    }

    fn on(network: Option<Arc<Network>>, count: u64, configure: Box<dyn Fn(&mut Setup) + Send + Sync>) -> Self {
        let mut hosts =
            Self { running: BTreeMap::new(), stores: BTreeMap::new(), configure, network, is_founded: false };
        (1..=count).for_each(|id| hosts.open(id));
        hosts
    }

    /// Creates the directories of one more host without opening it, and returns its ID.
    pub fn add_closed(&mut self) -> u64 {
        let id = self.stores.keys().next_back().map_or(1, |last| last + 1);
        self.wipe(id);
        id
    }

    /// Opens one more host, and returns its ID.
    pub fn add_host(&mut self) -> u64 {
        let id = self.add_closed();
        self.open(id);
        id
    }

    /// Opens a new host, or one that was closed or aborted.
    #[track_caller]
    pub fn open(&mut self, id: u64) {
        self.open_with(id, |_| {});
    }

    /// Opens a host, with changes to its settings that apply to this start only.
    #[track_caller]
    pub fn open_with(&mut self, id: u64, change: impl FnOnce(&mut Setup)) {
        self.try_open_with(id, change).unwrap();
    }

    /// Opens an empty host, and calls `begin` before the host hears of its cluster. The groups that `begin` starts
    /// there have no seat in the catalog, like the groups of release 0.1.4. This method also heals any network
    /// partition.
    #[track_caller]
    pub fn open_without_seats(&mut self, id: u64, begin: impl FnOnce(&Self)) {
        self.open_without_seats_with(id, |_| {}, begin);
    }

    /// Like [`open_without_seats`](Self::open_without_seats), with changes to the settings that apply to this start
    /// only.
    #[track_caller]
    pub fn open_without_seats_with(&mut self, id: u64, change: impl FnOnce(&mut Setup), begin: impl FnOnce(&Self)) {
        self.network.iter().for_each(|network| network.partition(&[id]));
        self.open_with(id, |setup| {
            setup.older_release();
            setup.is_introduced = false;
            change(setup);
        });
        begin(self);
        self.network.iter().for_each(|network| network.partition(&[]));
        connect(self.iter());
    }

    /// Tries to open a host.
    pub fn try_open_with(&mut self, id: u64, change: impl FnOnce(&mut Setup)) -> Result<(), OpenError> {
        if !self.stores.contains_key(&id) {
            self.wipe(id);
        }
        self.note_founding();
        let mut setup = self.setup(id);
        change(&mut setup);
        let waives_catalog = setup.waives_catalog && !setup.options.cluster.strict;
        let mut builder =
            NodeHost::builder(setup.config).options(setup.options).listeners(setup.listeners).timing(setup.timing);
        builder = setup.factories.into_iter().fold(builder, NodeHostBuilder::factory);
        if waives_catalog {
            builder = builder.waive_catalog();
        }
        if let Some(network) = &self.network {
            builder = builder.transport(Arc::new(Port(id, Arc::clone(network))));
        }
        let host = setup.steps.into_iter().fold(builder, |builder, step| step(builder)).open()?;
        self.iter().filter(|_| setup.is_introduced).for_each(|other| connect([other, &host]));
        self.running.insert(id, host);
        Ok(())
    }

    fn note_founding(&mut self) {
        self.is_founded |= self.running.values().any(|host| host.cluster().record().is_some());
    }

    fn setup(&self, id: u64) -> Setup {
        let mut setup = Setup {
            id,
            config: host_config(self.dir(id), id),
            options: HostOptions::default(),
            listeners: Listeners::default(),
            factories: Vec::new(),
            timing: Timing::SHORT,
            storage: self.storage(id).to_owned(),
            probe: self.probe(id).clone(),
            is_introduced: true,
            waives_catalog: !self.is_founded,
            steps: Vec::new(),
        };
        // Most tests decide where replicas and leaders are.
        setup.options.cluster.balance = false;
        setup.options.cluster.strict = self.is_founded;
        (self.configure)(&mut setup);
        setup
    }

    /// Removes a running host from the set, for the caller to stop.
    #[track_caller]
    pub fn take(&mut self, id: u64) -> NodeHost {
        self.note_founding();
        self.running.remove(&id).unwrap_or_else(|| panic!("host {id} is not running"))
    }

    /// Shuts a host down cleanly.
    #[track_caller]
    pub fn close(&mut self, id: u64) {
        self.take(id).close(CLOSE_TIMEOUT).unwrap();
    }

    /// Shuts all running hosts down cleanly.
    #[track_caller]
    pub fn close_all(&mut self) {
        self.ids().into_iter().for_each(|id| self.close(id));
    }

    /// Stops a host as if it had crashed.
    #[track_caller]
    pub fn abort(&mut self, id: u64) {
        self.take(id).abort().unwrap();
    }

    /// Aborts a host and opens it again.
    #[track_caller]
    pub fn restart(&mut self, id: u64) {
        self.abort(id);
        self.open(id);
    }

    /// Aborts a host if it runs, and gives it empty directories and a new probe.
    pub fn wipe(&mut self, id: u64) {
        if self.running.contains_key(&id) {
            self.abort(id);
        }
        self.stores.insert(id, Store { dir: temp_dir(), storage: temp_dir(), probe: Probe::default() });
    }

    /// A running host.
    #[track_caller]
    pub fn host(&self, id: u64) -> &NodeHost {
        self.running.get(&id).unwrap_or_else(|| panic!("host {id} is not running"))
    }

    /// The running hosts, by ID.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &NodeHost> + Clone {
        self.running.values()
    }

    /// The IDs of the running hosts.
    pub fn ids(&self) -> Vec<u64> {
        self.running.keys().copied().collect()
    }

    /// A host's data directory.
    pub fn dir(&self, id: u64) -> &Path {
        self.stores[&id].dir.path()
    }

    /// The directory of a host's on-disk state machines.
    pub fn storage(&self, id: u64) -> &Path {
        self.stores[&id].storage.path()
    }

    /// The probe of a host's test machines.
    pub fn probe(&self, id: u64) -> &Probe {
        &self.stores[&id].probe
    }

    /// A host's configuration, for offline operations.
    pub fn config(&self, id: u64) -> NodeHostConfig {
        self.setup(id).config
    }

    /// An empty machine like those that the host's factories build.
    pub fn machine<M: TestMachine>(&self, id: u64, group: GroupId) -> M {
        M::new(self.probe(id), Some(self.storage(id).join(group.to_string())))
    }

    /// The settings of an external client that begins with the endpoint of one host.
    #[track_caller]
    pub fn connect_options(&self, id: u64) -> ConnectOptions {
        ConnectOptions::new(self[id].endpoint_address()).timeout(TIMEOUT)
    }

    /// Opens an external client through one host, and waits until it is connected to all running hosts that have an
    /// endpoint.
    #[track_caller]
    pub fn external(&self, id: u64) -> Connection {
        let connection = Connection::open(self.connect_options(id)).unwrap();
        self.await_reached(&connection);
        connection
    }

    /// Waits until an external client is connected to the running hosts that have an endpoint.
    #[track_caller]
    pub fn await_reached(&self, connection: &Connection) {
        let is_reached = |id: u64| connection.hosts().iter().any(|it| it.host.0 == id && it.problem.is_none());
        let mut ids = self.ids();
        ids.retain(|id| self[*id].endpoint_address().is_some());
        wait_for("the client's connections", || ids.iter().copied().all(is_reached));
    }

    /// The in-memory network.
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("the hosts were started with `in_memory`")
    }

    /// Cuts these hosts off from the others, in place of any earlier partition.
    pub fn partition(&self, side: &[u64]) {
        self.network().partition(side);
    }

    /// Waits until each running host is connected to all others.
    #[track_caller]
    pub fn connected(&self) {
        let knows = |host: &NodeHost, id: &u64| host.hosts().iter().any(|peer| peer.host.0 == *id && peer.connected);
        wait_for("connections", || self.iter().all(|host| self.running.keys().all(|id| knows(host, id))));
    }

    /// Founds a new cluster on the running hosts, as an operator does.
    #[track_caller]
    pub fn found(&self) -> InitReport {
        self.iter().next().unwrap().cluster().init(InitOptions::default().new_cluster()).wait().unwrap()
    }

    /// Finalizes this build's feature level, and waits until every running host has it.
    #[track_caller]
    pub fn finalized(&self) {
        self.iter().for_each(|host| wait_for("finalization", || host.finalize_upgrade().is_ok()));
    }

    /// Creates a managed group through the last running host.
    pub fn create(&self, group: GroupId, machine: &str, on: &[u64]) -> Result<GroupLocation, PlacementError> {
        let new = NewGroup::new(group, machine, on.iter().copied().map(HostId));
        self.iter().next_back().unwrap().cluster().create_group(new, TIMEOUT).wait()
    }

    /// The running hosts that have data of a group.
    pub fn holders(&self, group: GroupId) -> Vec<u64> {
        self.ids().into_iter().filter(|id| self[*id].has_replica(group)).collect()
    }

    /// The host that leads a group, once all its running replicas agree on it.
    #[track_caller]
    pub fn leader(&self, group: GroupId) -> u64 {
        until("a leader", || {
            let replicas = self.running.iter().filter_map(|(id, host)| Some((*id, host.replica(group).ok()?)));
            let (id, leader) = replicas.clone().find(|(_, replica)| replica.is_leader())?;
            let leader = leader.leader()?;
            replicas.map(|(_, replica)| replica.leader()).all(|known| known == Some(leader)).then_some(id)
        })
    }

    /// A host's replica of a group, once it runs.
    #[track_caller]
    pub fn group<M: Machine>(&self, id: u64, group: GroupId) -> Group<M> {
        until("the replica", || self[id].group(group).ok())
    }

    /// Applies a command exactly once through a host's replica, which may be restarting.
    #[track_caller]
    pub fn put<M: Machine<Command = u64>>(&self, id: u64, group: GroupId, value: u64) -> M::Output {
        until("a write", || match self.group::<M>(id, group).propose(value, TIMEOUT).ok()?.wait() {
            Err(error) if error.may_have_applied() => panic!("proposal of {value}: {error}"),
            outcome => outcome.ok(),
        })
    }

    /// Reads through a host's replica, which may be restarting.
    #[track_caller]
    pub fn read<M: Machine<Query = ()>>(&self, id: u64, group: GroupId) -> M::Answer {
        until("a read", || self.group::<M>(id, group).read((), TIMEOUT).ok()?.wait().ok())
    }
}

impl std::ops::Index<u64> for Hosts {
    type Output = NodeHost;

    #[track_caller]
    fn index(&self, id: u64) -> &NodeHost {
        self.host(id)
    }
}

impl Drop for Hosts {
    /// Aborts the hosts, because a clean shutdown would transfer leadership to hosts that are also stopping.
    fn drop(&mut self) {
        self.iter().for_each(|host| drop(host.abort()));
        self.running.keys().for_each(|id| await_closed_store(self.dir(*id)));
    }
}
