//! Hosts in this process, over loopback TCP, with three replicas of each group spread over them.

use crate::harness::process;
use crate::harness::slow_link::{Link, Relay};
use longboat::{
    Client, Compression, Group, GroupConfig, GroupId, HostId, Machine, NodeHost, NodeHostConfig, RemoteMachine,
    ReplicaId, ReplicaStart, StateMachine, Threads,
};
use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

/// Replicas of each group, and hosts of a cluster unless it is configured with more.
pub const HOSTS: usize = 3;
/// The time between two polls for leaders.
const LEADER_LOOK: Duration = Duration::from_millis(2);
/// The run fails if a group has no leader after this long.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);
/// How long hosts may take to close.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Any error of a benchmark run. The error is only displayed, and never matched on.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// How the hosts and groups are set up. Zeros leave the engine's default.
#[derive(Clone, Debug, Default)]
pub struct ClusterConfig {
    /// Where the hosts' directories are made.
    pub dir: PathBuf,
    /// Groups.
    pub groups: usize,
    /// Hosts; at least [`HOSTS`] are opened.
    pub hosts: usize,
    /// Opens one more host, without replicas.
    pub client_host: bool,
    /// The time that relays add to a round trip between two hosts; zero for direct connections.
    pub round_trip: Duration,
    /// Step workers of a host.
    pub step_workers: usize,
    /// Apply workers of a host.
    pub apply_workers: usize,
    /// Which thread runs which worker.
    pub threads: Threads,
    /// Applied entries between snapshots; 0 for none.
    pub snapshot_entries: u64,
    /// Smallest election timeout.
    pub election_timeout_ms: u64,
    /// Between a leader's heartbeats.
    pub heartbeat_interval_ms: u64,
    /// How commands are compressed.
    pub entry_compression: Compression,
    /// Idle time before groups quiesce; 0 for never, `None` for the engine's default.
    pub quiesce_after_ms: Option<u64>,
    /// The directory of the hosts' certificates; `None` for plaintext.
    pub tls_dir: Option<PathBuf>,
    /// The longest backlog of a replica, if it differs from the default.
    pub backlog_ms: Option<u64>,
    /// Turns off the recording of request metrics.
    pub no_request_metrics: bool,
    /// The duration of read leases; zero for none.
    pub lease: Duration,
    /// Makes the state machine factory of each host.
    pub factory: Option<fn() -> longboat::Factory>,
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster<S: Machine> {
    hosts: Vec<NodeHost>,
    _relays: Vec<Relay>,
    /// A host that was closed.
    closed: Option<usize>,
    dirs: Vec<PathBuf>,
    /// Per group, the handles of its replicas in the order of their hosts.
    pub groups: Vec<[Group<S>; HOSTS]>,
    /// From the first host's opening until all hosts were open.
    pub opened: Duration,
    /// From the first host's opening until all replicas were started.
    pub started: Duration,
    /// From the first host's opening until every group had a leader.
    pub elected: Duration,
}

/// The hosts' traffic and quiescence counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFigures {
    /// Frames sent.
    pub frames_sent: u64,
    /// The bytes of the sent frames.
    pub bytes_sent: u64,
    /// The number of quiesced replicas.
    pub silent: u64,
    /// How often the hosts' threads were woken.
    pub wakes: u64,
}

/// What the hosts' journals have done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogFigures {
    /// Syncs, of all hosts.
    pub syncs: u64,
    /// Entries appended, on all hosts.
    pub entries: u64,
}

impl<S: StateMachine + Default> Cluster<S> {
    /// Opens the hosts, starts every group on each, and waits until all groups have leaders.
    ///
    /// # Errors
    /// When a host can't be opened, a replica not be started, or a group finds no leader.
    pub fn start(config: &ClusterConfig) -> Result<Self, BoxError> {
        for dir in host_dirs(config) {
            if dir.exists() {
                return Err(format!("{} exists already: pass an empty directory with --dir", dir.display()).into());
            }
        }
        Self::open(config)
    }

    /// As [`Cluster::start`], but the hosts may have existing directories. Their replicas then resume.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn open(config: &ClusterConfig) -> Result<Self, BoxError> {
        let begun = Instant::now();
        let mut cluster = Self::launch(config)?;
        cluster.require_leaders()?;
        cluster.elected = begun.elapsed();
        Ok(cluster)
    }

    /// As [`Cluster::open`], without waiting for leaders: `elected` stays zero.
    ///
    /// # Errors
    /// When a host can't be opened or a replica not be started.
    pub fn launch(config: &ClusterConfig) -> Result<Self, BoxError> {
        Self::launch_with(config, |_, _| S::default())
    }
}

impl<S: Machine> Cluster<S> {
    /// As [`Cluster::launch`], with state machines that `build` makes from a host's position and a group.
    ///
    /// # Errors
    /// As [`Cluster::launch`].
    pub fn launch_with(config: &ClusterConfig, build: impl Fn(usize, GroupId) -> S + Sync) -> Result<Self, BoxError> {
        let begun = Instant::now();
        let dirs = host_dirs(config);
        let mut hosts = Vec::new();
        for (n, dir) in dirs.iter().enumerate() {
            hosts.push(open_host(config, n as u64 + 1, dir)?);
        }
        let _relays = introduce(&hosts, config.round_trip)?;
        let opened = begun.elapsed();
        let groups = start_groups(config, &hosts[..config.hosts.max(HOSTS)], build)?;
        let started = begun.elapsed();
        Ok(Self { hosts, _relays, closed: None, dirs, groups, opened, started, elected: Duration::ZERO })
    }

    /// Waits until one pass finds a leader in every group. Returns the number of groups without one at `deadline`.
    pub fn await_leaders(&self, deadline: Instant) -> usize {
        let mut from = 0;
        // Each pass starts at the group where the previous pass stopped, so that most passes are short.
        while let Some(group) = (from..self.groups.len()).chain(0..from).find(|&group| !self.has_leader(group)) {
            if Instant::now() >= deadline {
                return (0..self.groups.len()).filter(|&group| !self.has_leader(group)).count();
            }
            from = group;
            thread::sleep(LEADER_LOOK);
        }
        0
    }

    fn has_leader(&self, group: usize) -> bool {
        // Ignore the stale view of a closed host.
        let is_closed =
            |replica: usize| self.closed.is_some_and(|host| host == placement(group, self.hosts.len())[replica]);
        self.groups[group].iter().enumerate().any(|(replica, handle)| handle.is_leader() && !is_closed(replica))
    }

    fn require_leaders(&self) -> Result<(), BoxError> {
        match self.await_leaders(Instant::now() + ELECTION_TIMEOUT) {
            0 => Ok(()),
            count => Err(format!("{count} groups have no leader after {ELECTION_TIMEOUT:?}").into()),
        }
    }

    /// Makes every host serve clients, and returns a client on each.
    ///
    /// # Errors
    /// If a host serves another type under the same name.
    pub fn clients(&self) -> Result<Vec<Client<S>>, BoxError>
    where
        S: RemoteMachine,
    {
        Ok(self.hosts.iter().map(|host| host.client("bench")).collect::<Result<_, _>>()?)
    }

    /// The sum of all groups' terms. Every election raises it.
    pub fn terms(&self) -> u64 {
        let term = |handles: &[Group<S>; HOSTS]| handles.iter().map(|handle| handle.info().term.0).max();
        self.groups.iter().filter_map(term).sum()
    }

    /// The number of committed entries that a group's shortest log lacks, summed over all groups.
    pub fn lag_entries(&self) -> u64 {
        let lag = |handles: &[Group<S>; HOSTS]| {
            let infos = handles.each_ref().map(|group| group.info());
            let commit = infos.iter().map(|info| info.commit.0).max().unwrap_or(0);
            infos.iter().map(|info| commit.saturating_sub(info.last_index.0)).max().unwrap_or(0)
        };
        self.groups.iter().map(lag).sum()
    }

    /// What the hosts' journals have done so far.
    pub fn log_figures(&self) -> LogFigures {
        let mut sum = LogFigures::default();
        for host in &self.hosts {
            let log = host.info().log;
            sum.syncs += log.syncs;
            sum.entries += log.entries;
        }
        sum
    }

    /// The time that each host's log writer has spent in writes and syncs so far.
    pub fn sync_times(&self) -> Vec<Duration> {
        self.hosts.iter().map(|host| Duration::from_micros(host.activity().fsyncs.sum_micros)).collect()
    }

    /// The counters of the running hosts.
    pub fn host_figures(&self) -> HostFigures {
        let mut sum = HostFigures::default();
        for host in self.hosts.iter().enumerate().filter(|(n, _)| Some(*n) != self.closed).map(|(_, host)| host) {
            let info = host.info();
            sum.frames_sent += info.transport.frames_sent;
            sum.bytes_sent += info.transport.bytes_sent;
            sum.silent += info.quiesced;
            sum.wakes += info.thread_wakes;
        }
        sum
    }

    /// Closes the hosts and removes their directories.
    ///
    /// # Errors
    /// If a host does not close, or a directory can't be removed.
    pub fn close(self) -> Result<(), BoxError> {
        let dirs = self.dirs.clone();
        self.stop()?;
        for dir in &dirs {
            std::fs::remove_dir_all(dir)?;
        }
        Ok(())
    }

    /// Closes the hosts and leaves their directories, to be opened again.
    ///
    /// # Errors
    /// If a host does not close.
    pub fn stop(self) -> Result<(), BoxError> {
        drop(self.groups);
        // Close all hosts at once, or the remaining hosts would hold elections.
        on_each(&self.hosts, |_, host| host.close(CLOSE_TIMEOUT)).into_iter().collect::<Result<(), _>>()?;
        Ok(())
    }

    /// Where a host listens.
    pub fn address(&self, host: usize) -> SocketAddr {
        self.hosts[host].local_address()
    }

    /// Makes the other hosts reach `host` at `address` from now on. Their current connections to `host` are dropped.
    pub fn reroute(&self, host: usize, address: SocketAddr) {
        for (n, other) in self.hosts.iter().enumerate() {
            if n != host {
                other.set_peer_address(HostId(host as u64 + 1), address);
            }
        }
    }

    /// Stops one host abruptly and for good, and waits until the others lead all groups.
    ///
    /// # Errors
    /// When the host does not close, or a group finds no leader.
    pub fn close_host(&mut self, host: usize) -> Result<(), BoxError> {
        self.hosts[host].abort()?;
        self.closed = Some(host);
        self.require_leaders()
    }

    /// Bytes on the disk under the hosts' directories.
    pub fn disk_bytes(&self) -> u64 {
        self.dirs.iter().map(|dir| process::disk_bytes(dir)).sum()
    }
}

fn host_dirs(config: &ClusterConfig) -> Vec<PathBuf> {
    (1..=config.hosts.max(HOSTS) + usize::from(config.client_host))
        .map(|n| config.dir.join(format!("host-{n}")))
        .collect()
}

/// Which host leads a group, as a position in its handles.
pub fn leader_of<S: Machine>(handles: &[Group<S>; HOSTS]) -> Option<usize> {
    handles.iter().position(|group| group.is_leader())
}

fn open_host(config: &ClusterConfig, id: u64, dir: &Path) -> Result<NodeHost, BoxError> {
    let mut builder = NodeHost::builder(NodeHostConfig {
        data_dir: dir.to_path_buf(),
        host_id: HostId(id),
        deployment_id: 1,
        listen_address: "127.0.0.1:0".parse()?,
        step_workers: config.step_workers,
        apply_workers: config.apply_workers,
        threads: config.threads,
        ..Default::default()
    });
    let mut options = longboat::HostOptions::default();
    options.metrics.record_requests = !config.no_request_metrics;
    options.admission.backlog_ms_max = config.backlog_ms.unwrap_or(options.admission.backlog_ms_max);
    builder = builder.options(options).waive_catalog();
    if !config.lease.is_zero() {
        builder = builder.read_leases(config.lease, |_| true);
    }
    if let Some(factory) = config.factory {
        builder = builder.factory(factory());
    }
    if let Some(certificates) = &config.tls_dir {
        builder = builder.tls(longboat::TlsOptions::in_dir(certificates, HostId(id)));
    }
    Ok(builder.open()?)
}

/// Tells every host the ports that the system chose for its peers. Returns the relays that delay the traffic, if any.
pub(crate) fn introduce(hosts: &[NodeHost], round_trip: Duration) -> Result<Vec<Relay>, BoxError> {
    let mut relays = Vec::new();
    for (n, target) in hosts.iter().enumerate() {
        let mut address = target.local_address();
        if !round_trip.is_zero() {
            let relay = Relay::start(address, &Link::new(u64::MAX, round_trip / 2))?;
            address = relay.address();
            relays.push(relay);
        }
        for host in hosts {
            host.set_peer_address(HostId(n as u64 + 1), address);
        }
    }
    Ok(relays)
}

/// The hosts of a group's replicas, in ascending order. They are random, but the same in every run.
fn placement(group: usize, hosts: usize) -> [usize; HOSTS] {
    let mut random = fastrand::Rng::with_seed(group as u64);
    loop {
        let mut chosen = [(); HOSTS].map(|()| random.usize(..hosts));
        chosen.sort_unstable();
        if chosen.is_sorted_by(|a, b| a < b) {
            return chosen;
        }
    }
}

/// Calls `work` for all hosts in parallel.
fn on_each<T: Send>(hosts: &[NodeHost], work: impl Fn(usize, &NodeHost) -> T + Sync) -> Vec<T> {
    thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = hosts.iter().enumerate().map(|(n, host)| scope.spawn(move || work(n, host))).collect();
        threads.into_iter().map(|thread| thread.join().expect("calls of a host do not panic")).collect()
    })
}

/// Starts all groups, on all hosts at once, each host's replicas in one batch. Existing replicas are resumed.
fn start_groups<S: Machine>(
    config: &ClusterConfig,
    hosts: &[NodeHost],
    build: impl Fn(usize, GroupId) -> S + Sync,
) -> Result<Vec<[Group<S>; HOSTS]>, BoxError> {
    let placements: Vec<_> = (0..config.groups).map(|group| placement(group, hosts.len())).collect();
    let start = |n: usize, host: &NodeHost| {
        if !host.stopped_groups().is_empty() {
            let template = group_config(config, GroupId::ZERO, ReplicaId::ZERO);
            let resumed = host.resume_all(&template, |group, _| build(n, group));
            return resumed.failed.into_iter().next().map_or(Ok(resumed.groups), |(_, error)| Err(error));
        }
        host.start_replicas((1..).zip(&placements).filter_map(|(group, placement)| {
            let replica = ReplicaId(placement.iter().position(|&host| host == n)? as u64 + 1);
            let members = (1..).zip(placement).map(|(replica, &host)| (ReplicaId(replica), HostId(host as u64 + 1)));
            Some((
                ReplicaStart::bootstrap(members),
                group_config(config, GroupId(group), replica),
                build(n, GroupId(group)),
            ))
        }))
    };
    let mut columns = Vec::new();
    for handles in on_each(hosts, start) {
        columns.push(handles?.into_iter());
    }
    let mut next = |host: usize| columns[host].next().expect("every host started its replicas, in order");
    Ok(placements.into_iter().map(|placement| placement.map(&mut next)).collect())
}

fn group_config(config: &ClusterConfig, group: GroupId, replica: ReplicaId) -> GroupConfig {
    let mut group = GroupConfig { group, replica, snapshot_entries: config.snapshot_entries, ..Default::default() };
    if config.election_timeout_ms > 0 {
        group.election_timeout_ms = config.election_timeout_ms;
    }
    group.entry_compression = config.entry_compression;
    if let Some(after) = config.quiesce_after_ms {
        group.quiesce_after_ms = after;
    }
    if config.heartbeat_interval_ms > 0 {
        group.heartbeat_interval_ms = config.heartbeat_interval_ms;
    }
    group
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_hosts_hold_replica_n_on_host_n() {
        assert!((0..100).all(|group| placement(group, HOSTS) == [0, 1, 2]));
    }

    #[test]
    fn replicas_are_spread_evenly_over_more_hosts() {
        let mut replicas = [0; 25];
        (0..10_000).flat_map(|group| placement(group, 25)).for_each(|host| replicas[host] += 1);
        assert!(replicas.iter().all(|count| (1_050..1_350).contains(count)), "{replicas:?}");
    }
}
