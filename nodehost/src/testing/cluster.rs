//! Real hosts in one process, with partitions, crashes and restarts.

use super::Storage;
use super::network::Network;
use crate::{
    Group, GroupConfig, InitOptions, NodeHost, NodeHostBuilder, NodeHostConfig, OpenError, ReplicaStart, after,
};
use bytes::BytesMut;
use longboat_engine::{CloseError, StartError};
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{GroupId, HostId, Index, ReplicaId};
use longboat_rsm::retry::{Attempts, NextStep};
use longboat_rsm::{Codec, CodecError, Machine, Payload, RequestError};
use std::collections::BTreeMap;
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};
use std::{fmt, io, thread};
use tempfile::TempDir;

const HOSTS: RangeInclusive<u64> = 1..=16;
const GROUPS: RangeInclusive<u64> = 1..=10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a replica that claims to be the leader may take to confirm this with a read index, before the search for
/// the leader starts again.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// The least time that the hosts get to found the cluster, however short the timeout of its calls is.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(60);

type Adjust<T> = Box<dyn Fn(&mut T) + Send + Sync>;

/// Real [`NodeHost`]s in this process, connected in memory, with temporary directories that are deleted on drop.
///
/// The cluster is [founded](InitOptions::new_cluster) when it starts, so it has a catalog.
///
/// Hosts and groups are numbered from 1. Every group has a voter on every host, whose replica ID equals the host ID.
/// Calls block until they succeed or the [timeout](ClusterBuilder::timeout) passes.
///
/// # Examples
/// ```
/// # use longboat::{GroupId, Machine, testing::{Cluster, ClusterError}};
/// # fn test<Counter: Machine<Command = u64, Output = u64> + Default>() -> Result<(), ClusterError> {
/// let mut cluster = Cluster::start(3, |_| Counter::default())?;
/// cluster.crash(cluster.leader(GroupId(1))?)?;
/// assert_eq!(cluster.propose(GroupId(1), 5)?, 5);
/// # Ok(()) }
/// ```
pub struct Cluster<S> {
    nodes: BTreeMap<HostId, Node>,
    network: Network,
    settings: ClusterBuilder<S>,
    replicas: Replicas<S>,
}

/// How a host gets its replicas.
enum Replicas<S> {
    /// The cluster starts one replica of each group on the host.
    Started(Box<dyn Fn(&Storage) -> S + Send + Sync>),
    /// The application registers factories on the host, and those factories start the replicas.
    Managed(Box<Configure>),
}

type Configure = dyn Fn(&Storage, NodeHostBuilder) -> NodeHostBuilder + Send + Sync;

struct Node {
    /// Declared first, so that the host closes before its directories are deleted.
    host: Option<NodeHost>,
    storages: Vec<Storage>,
    dir: TempDir,
}

/// The settings of a [`Cluster`]. Created by [`Cluster::builder`].
#[must_use = "call `start` to start the cluster"]
pub struct ClusterBuilder<S> {
    hosts: u64,
    groups: u64,
    timeout: Duration,
    host_config: Adjust<NodeHostConfig>,
    group_config: Adjust<GroupConfig>,
    machine: PhantomData<fn() -> S>,
}

/// An error of a [`Cluster`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// The number of hosts or groups is out of range.
    #[error("a cluster has from {} to {} hosts, and from {} to {} groups", HOSTS.start(), HOSTS.end(), GROUPS.start(), GROUPS.end())]
    Size,
    /// The cluster has no such host.
    #[error("the cluster has no host {0}")]
    UnknownHost(HostId),
    /// The host has crashed or stopped.
    #[error("host {0} is down; restart it first")]
    Down(HostId),
    /// The host to restart is running.
    #[error("host {0} is running; crash or stop it first")]
    Running(HostId),
    /// No leader reached a quorum before the timeout.
    #[error("group {0} has no leader with a quorum")]
    NoLeader(GroupId),
    /// A temporary directory could not be created.
    #[error("cannot create a temporary directory: {0}")]
    Io(#[from] io::Error),
    /// A host could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The hosts could not found the cluster.
    #[error("cannot found the cluster: {0}")]
    Founding(#[source] crate::ClusterError),
    /// A replica could not be started.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A host did not shut down cleanly.
    #[error(transparent)]
    Close(#[from] CloseError),
    /// A request failed. See [`RequestError::may_have_applied`].
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A command cannot be decoded from its own encoding, and was not proposed.
    #[error(transparent)]
    Codec(#[from] CodecError),
}

impl<S: Machine> ClusterBuilder<S> {
    /// Sets the number of groups. Default: 1. Range: 1 to 10,000.
    pub fn groups(self, groups: u64) -> Self {
        Self { groups, ..self }
    }

    /// Sets how long a call waits. Default: 60 seconds.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Adjusts each host's configuration. Leave its ID, data directory and addresses as they are.
    ///
    /// The cluster starts from the defaults, with a 64 MiB journal, 1 MiB proposals and no disk reserve.
    pub fn host_config(self, adjust: impl Fn(&mut NodeHostConfig) + Send + Sync + 'static) -> Self {
        Self { host_config: Box::new(adjust), ..self }
    }

    /// Adjusts each replica's configuration. Leave its IDs as they are.
    ///
    /// The cluster starts from the defaults, with a 300 ms election timeout, 50 ms heartbeats, a snapshot every 100
    /// entries and a compaction overhead of 10.
    pub fn group_config(self, adjust: impl Fn(&mut GroupConfig) + Send + Sync + 'static) -> Self {
        Self { group_config: Box::new(adjust), ..self }
    }

    /// Starts the hosts. `machine` creates an empty state machine at each start of a replica.
    ///
    /// # Errors
    /// Fails if a setting is out of range, or a host or replica cannot start.
    pub fn start(self, machine: impl Fn(&Storage) -> S + Send + Sync + 'static) -> Result<Cluster<S>, ClusterError> {
        self.start_with(Replicas::Started(Box::new(machine)))
    }

    /// Starts the hosts without any group. At each start of a host, `configure` adds factories or extensions to the
    /// host. The host's groups share the [`Storage`].
    ///
    /// Create, split and move groups through [`Cluster::host`]. The other methods work for the groups whose state
    /// machine is `S`.
    ///
    /// # Errors
    /// Fails if a setting is out of range, or a host cannot start.
    pub fn start_hosts(
        self,
        configure: impl Fn(&Storage, NodeHostBuilder) -> NodeHostBuilder + Send + Sync + 'static,
    ) -> Result<Cluster<S>, ClusterError> {
        self.groups(1).start_with(Replicas::Managed(Box::new(configure)))
    }

    fn start_with(self, replicas: Replicas<S>) -> Result<Cluster<S>, ClusterError> {
        if !HOSTS.contains(&self.hosts) || !GROUPS.contains(&self.groups) {
            return Err(ClusterError::Size);
        }
        let mut nodes = BTreeMap::new();
        for host in (1..=self.hosts).map(HostId) {
            let disk = |group| SimDisk::new(host.0 << 32 | group, SimDiskConfig::default());
            let storages = (1..=self.groups).map(|group| Storage::new(host, GroupId(group), disk(group))).collect();
            nodes.insert(host, Node { host: None, storages, dir: TempDir::new()? });
        }
        let mut cluster = Cluster { nodes, network: Network::new(self.hosts), settings: self, replicas };
        cluster.host_ids().into_iter().try_for_each(|host| cluster.open(host))?;
        let options = InitOptions::default().new_cluster().timeout(cluster.settings.timeout.max(FOUNDING_TIMEOUT));
        cluster.host(HostId(1))?.cluster().init(options).wait().map_err(ClusterError::Founding)?;
        cluster.host_ids().into_iter().try_for_each(|host| cluster.start_replicas(host))?;
        Ok(cluster)
    }
}

impl<S: Machine> Cluster<S> {
    /// Starts 1 to 16 hosts with one group, `GroupId(1)`.
    ///
    /// # Errors
    /// See [`ClusterBuilder::start`].
    pub fn start(hosts: u64, machine: impl Fn(&Storage) -> S + Send + Sync + 'static) -> Result<Self, ClusterError> {
        Self::builder(hosts).start(machine)
    }

    /// Returns a builder for 1 to 16 hosts.
    pub fn builder(hosts: u64) -> ClusterBuilder<S> {
        let (host_config, group_config): (Adjust<_>, Adjust<_>) = (Box::new(|_| {}), Box::new(|_| {}));
        ClusterBuilder {
            hosts,
            groups: 1,
            timeout: Duration::from_secs(60),
            host_config,
            group_config,
            machine: PhantomData,
        }
    }

    /// Returns the IDs of all hosts, running or not.
    pub fn host_ids(&self) -> Vec<HostId> {
        self.nodes.keys().copied().collect()
    }

    /// Returns a running host, for the rest of the API. A restart replaces the returned host.
    ///
    /// # Errors
    /// Fails if the host is unknown or down.
    pub fn host(&self, host: HostId) -> Result<&NodeHost, ClusterError> {
        self.node(host)?.host.as_ref().ok_or(ClusterError::Down(host))
    }

    /// Returns a handle to the replica of `group` on `host`. A restart invalidates the handle.
    ///
    /// # Errors
    /// Fails if the host is unknown or down, or does not run the group.
    pub fn group(&self, host: HostId, group: GroupId) -> Result<Group<S>, ClusterError> {
        Ok(self.host(host)?.group(group)?)
    }

    /// Waits for a leader that can reach a quorum, and returns its host. A partitioned former leader does not count.
    ///
    /// # Errors
    /// Fails at the timeout, or at once if no running host has a working replica of the group.
    pub fn leader(&self, group: GroupId) -> Result<HostId, ClusterError> {
        Ok(self.confirmed_leader(group, after(self.settings.timeout))?.0)
    }

    /// Proposes a command at the leader and returns its output. Retries only if the command was certainly not applied.
    ///
    /// # Errors
    /// Fails if there is no leader, the command is rejected, or its outcome is unknown.
    pub fn propose(&self, group: GroupId, command: S::Command) -> Result<S::Output, ClusterError> {
        let (deadline, mut attempts) = (after(self.settings.timeout), Attempts::without_session());
        // Each attempt decodes its own copy, so commands need not be `Clone`.
        let mut payload = BytesMut::new();
        command.encode(&mut payload);
        loop {
            let command = S::Command::decode(Payload::borrowed(&payload))?;
            let (_, leader, _) = self.confirmed_leader(group, deadline)?;
            let (next, error) = match leader.propose(command, remaining(deadline)).map(|pending| pending.wait()) {
                Ok(Ok(output)) => return Ok(output),
                Ok(Err(error)) => (attempts.failed(&error), error),
                Err(error) => (attempts.refused(&error), error),
            };
            match next {
                NextStep::Retry { after_ms } if Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(after_ms))
                }
                _ => return Err(error.into()),
            }
        }
    }

    /// Performs a linearizable read at the leader.
    ///
    /// # Errors
    /// Fails if there is no leader or the lookup fails.
    pub fn read(&self, group: GroupId, query: S::Query) -> Result<S::Answer, ClusterError> {
        let (_, leader, index) = self.confirmed_leader(group, after(self.settings.timeout))?;
        Ok(leader.local_read(index, query)?)
    }

    /// Waits until every running replica of `group` has applied all commands that completed before this call.
    ///
    /// # Errors
    /// Fails if there is no leader, or a replica fails or does not catch up, as in a partition.
    pub fn converge(&self, group: GroupId) -> Result<(), ClusterError> {
        let deadline = after(self.settings.timeout);
        let (_, _, index) = self.confirmed_leader(group, deadline)?;
        for (_, replica) in self.replicas(group) {
            replica.wait_applied(index, remaining(deadline))?.wait()?;
        }
        Ok(())
    }

    /// Cuts all links between the hosts in `side` and all other hosts. Links that are already cut stay cut.
    ///
    /// # Errors
    /// Fails, and cuts nothing, if a host is unknown.
    pub fn partition(&self, side: impl IntoIterator<Item = HostId>) -> Result<(), ClusterError> {
        let side = side.into_iter().map(|host| self.node(host).map(|_| host)).collect::<Result<Vec<_>, _>>()?;
        for &other in self.nodes.keys().filter(|host| !side.contains(host)) {
            side.iter().for_each(|&host| self.network.cut(host, other));
        }
        Ok(())
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.network.heal();
    }

    /// Stops a host without warning its peers or completing its requests.
    ///
    /// The [simulated file systems](Storage::file_system) of the host's state machines lose power. Real files,
    /// including the log, keep all that was written.
    ///
    /// # Errors
    /// Fails if the host is unknown or down, or its threads do not stop.
    pub fn crash(&mut self, host: HostId) -> Result<(), ClusterError> {
        let running = self.take(host)?;
        self.network.unplug(host);
        self.nodes[&host].storages.iter().for_each(|storage| storage.disk().power_loss());
        match running.abort() {
            // A state machine cannot close storage that has lost power.
            Ok(()) | Err(CloseError::MachineCloseFailed { .. }) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Shuts a host down cleanly, with [`NodeHost::close`].
    ///
    /// # Errors
    /// Fails if the host is unknown or down, or the shutdown is not clean.
    pub fn stop(&mut self, host: HostId) -> Result<(), ClusterError> {
        Ok(self.take(host)?.close(self.settings.timeout)?)
    }

    /// Opens a crashed or stopped host from its directory, and starts its original replicas with new state machines.
    /// Removed replicas are not started. Partitions stay in effect.
    ///
    /// # Errors
    /// Fails if the host is unknown or running, or cannot start.
    pub fn restart(&mut self, host: HostId) -> Result<(), ClusterError> {
        self.open(host)?;
        self.start_replicas(host).inspect_err(|_| drop(self.take(host)))
    }

    fn open(&mut self, host: HostId) -> Result<(), ClusterError> {
        let node = self.node(host)?;
        if node.host.is_some() {
            return Err(ClusterError::Running(host));
        }
        let mut config = NodeHostConfig {
            data_dir: node.dir.path().to_owned(),
            host_id: host,
            journal_segment_bytes: 4 << 20,
            journal_bytes_max: 64 << 20,
            payload_bytes_max: 1 << 20,
            disk_reserve_bytes: 0,
            ..NodeHostConfig::default()
        };
        (self.settings.host_config)(&mut config);
        let builder = self.network.plug(host, NodeHost::builder(config));
        let opened = match &self.replicas {
            Replicas::Managed(configure) => configure(&node.storages[0], builder).open()?,
            Replicas::Started(_) => builder.open()?,
        };
        // The network ignores addresses, but operations on the cluster ask only the hosts that have an address.
        let peers = self.nodes.keys().filter(|peer| **peer != host);
        peers.for_each(|peer| opened.set_peer_address(*peer, opened.local_address()));
        self.nodes.entry(host).and_modify(|node| node.host = Some(opened));
        Ok(())
    }

    fn start_replicas(&self, host: HostId) -> Result<(), ClusterError> {
        let Replicas::Started(machine) = &self.replicas else { return Ok(()) };
        let opened = self.host(host)?;
        let is_gone = |group| opened.starter().is_some_and(|starter| starter.is_gone(group, ReplicaId(host.0)));
        let members = ReplicaStart::bootstrap(self.nodes.keys().map(|&host| (ReplicaId(host.0), host)));
        let storages = self.node(host)?.storages.iter().filter(|storage| !is_gone(storage.group()));
        opened
            .start_replicas(storages.map(|storage| (members.clone(), self.group_config(storage), machine(storage))))?;
        Ok(())
    }

    fn group_config(&self, storage: &Storage) -> GroupConfig {
        let mut config = GroupConfig {
            group: storage.group(),
            replica: ReplicaId(storage.host().0),
            election_timeout_ms: 300,
            heartbeat_interval_ms: 50,
            snapshot_entries: 100,
            compaction_overhead: 10,
            ..GroupConfig::default()
        };
        (self.settings.group_config)(&mut config);
        config
    }

    fn node(&self, host: HostId) -> Result<&Node, ClusterError> {
        self.nodes.get(&host).ok_or(ClusterError::UnknownHost(host))
    }

    fn take(&mut self, host: HostId) -> Result<NodeHost, ClusterError> {
        self.nodes.get_mut(&host).ok_or(ClusterError::UnknownHost(host))?.host.take().ok_or(ClusterError::Down(host))
    }

    fn replicas(&self, group: GroupId) -> impl Iterator<Item = (HostId, Group<S>)> {
        self.nodes.iter().filter_map(move |(id, node)| Some((*id, node.host.as_ref()?.group(group).ok()?)))
    }

    /// Finds the leader, and a read index that it has applied.
    fn confirmed_leader(&self, group: GroupId, deadline: Instant) -> Result<(HostId, Group<S>, Index), ClusterError> {
        loop {
            if self.replicas(group).all(|(_, replica)| replica.shared.refusal().is_some()) {
                let refusal = self.replicas(group).find_map(|(_, replica)| replica.shared.refusal());
                return Err(refusal.unwrap_or(RequestError::GroupNotFound(group)).into());
            }
            let claimants = self.replicas(group).filter(|(_, replica)| replica.is_leader());
            if let Some((host, replica)) = claimants.max_by_key(|(_, replica)| replica.info().term)
                && let Ok(Ok(index)) = replica.read_index(CONFIRM_TIMEOUT).map(|pending| pending.wait())
                && replica.is_leader()
            {
                return Ok((host, replica, index));
            }
            if Instant::now() >= deadline {
                return Err(ClusterError::NoLeader(group));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

fn remaining(deadline: Instant) -> Duration {
    deadline.saturating_duration_since(Instant::now())
}

impl<S> Drop for Cluster<S> {
    /// Aborts each host, because a clean shutdown would wait to hand leaders to hosts that are also going away.
    fn drop(&mut self) {
        for host in self.nodes.values_mut().filter_map(|node| node.host.take()) {
            if let Err(error) = host.abort() {
                tracing::warn!(%error, "cannot stop a host of the test cluster");
            }
        }
    }
}

impl<S> fmt::Debug for Cluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Cluster").field("settings", &self.settings).finish_non_exhaustive()
    }
}

impl<S> fmt::Debug for ClusterBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterBuilder")
            .field("hosts", &self.hosts)
            .field("groups", &self.groups)
            .finish_non_exhaustive()
    }
}
