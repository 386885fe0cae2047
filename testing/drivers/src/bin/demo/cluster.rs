//! Starts, kills and monitors three server processes.

use longboat_drivers::client::{Client, Reply};
use longboat_drivers::programs::{host_table, sibling};
use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};
use testkit::process::{Process, Servers, free_addresses};

pub(crate) const HOSTS: usize = 3;
/// The time a cluster has to become available.
const READY_WITHIN: Duration = Duration::from_secs(20);

/// Server settings.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) groups: u16,
    pub(crate) snapshot_entries: u64,
    pub(crate) compaction_overhead: u64,
    pub(crate) election_timeout_ms: u64,
}

/// A host's statistics, which are summed across restarts.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Stats {
    pub(crate) groups_led: u64,
    pub(crate) snapshots_saved: u64,
    pub(crate) snapshots_installed: u64,
    pub(crate) entries_truncated: u64,
}

impl Stats {
    /// Adds the statistics of another process.
    pub(crate) fn plus(self, other: Self) -> Self {
        Self {
            groups_led: self.groups_led + other.groups_led,
            snapshots_saved: self.snapshots_saved + other.snapshots_saved,
            snapshots_installed: self.snapshots_installed + other.snapshots_installed,
            entries_truncated: self.entries_truncated + other.entries_truncated,
        }
    }
}

#[derive(Debug)]
struct Host {
    id: u64,
    resp: SocketAddr,
    /// The totals of this host's earlier processes.
    before: Stats,
    /// The current process's statistics at the last poll.
    now: Stats,
}

/// The servers' processes. Dropping this value kills them.
#[derive(Debug)]
pub(crate) struct Cluster {
    binary: PathBuf,
    dir: PathBuf,
    /// The hosts that bootstrap every group, unless the groups are to be restored.
    members: Option<String>,
    groups: u16,
    hosts: Vec<Host>,
    servers: Servers,
}

/// An extra process outside a cluster. Dropping this value kills the process.
#[derive(Debug)]
pub(crate) struct Alone {
    resp: SocketAddr,
    _process: Process,
}

impl Alone {
    /// Whether the host answers for every group.
    pub(crate) fn serves(&self) -> bool {
        answers(self.resp)
    }
}

/// Where each host listens for the others.
pub(crate) type Ports = BTreeMap<u64, u16>;

/// Free ports for these hosts.
pub(crate) fn ports<const N: usize>(ids: [u64; N]) -> Result<Ports, Box<dyn Error>> {
    Ok(ids.into_iter().zip(free_ports(N)?).collect())
}

impl Cluster {
    /// Starts all hosts. `resp` has the ports for clients; if it is `None`, free ports are used.
    pub(crate) fn start(dir: &Path, plan: Plan, resp: Option<[u16; HOSTS]>) -> Result<Self, Box<dyn Error>> {
        Self::start_as(dir, plan, resp, ports([1, 2, 3])?, true)
    }

    /// Like [`Cluster::start`], for the three hosts in `raft`. Unless they bootstrap, they wait to be founded.
    pub(crate) fn start_as(
        dir: &Path,
        plan: Plan,
        resp: Option<[u16; HOSTS]>,
        raft: Ports,
        bootstraps: bool,
    ) -> Result<Self, Box<dyn Error>> {
        let ids = Vec::from_iter(raft.keys().copied());
        let binary = sibling("test_host")?;
        let resp: Vec<_> = match resp {
            Some(ports) => Vec::from(ports),
            None => free_ports(HOSTS)?,
        };
        let strict = if bootstraps { "" } else { "[cluster]\nstrict = true\n" };
        for &id in &ids {
            std::fs::write(dir.join(format!("host-{id}.toml")), config(id, &raft, &plan) + strict)?;
        }
        let host = |(id, port): (u64, &u16)| Host {
            id,
            resp: SocketAddr::from(([127, 0, 0, 1], *port)),
            before: Stats::default(),
            now: Stats::default(),
        };
        let hosts = ids.iter().copied().zip(&resp).map(host).collect();
        let members = bootstraps.then(|| Vec::from_iter(ids.iter().map(u64::to_string)).join(","));
        let servers = Servers::default();
        let mut cluster = Self { binary, dir: dir.to_owned(), members, groups: plan.groups, hosts, servers };
        for n in 0..HOSTS {
            cluster.start_host(n)?;
        }
        Ok(cluster)
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.hosts.iter().map(|host| host.resp).collect()
    }

    /// Restarts a killed host outside the cluster.
    pub(crate) fn restart_alone(&self, n: usize) -> Result<Alone, Box<dyn Error>> {
        Ok(Alone { resp: self.hosts[n].resp, _process: Process::server(&mut self.command(n), None)? })
    }

    /// Returns any running host.
    pub(crate) fn running(&self) -> Option<usize> {
        (0..HOSTS).find(|&n| self.servers.runs(self.hosts[n].id))
    }

    fn command(&self, n: usize) -> Command {
        let Host { id, resp, .. } = &self.hosts[n];
        let mut command = Command::new(&self.binary);
        command.arg("--config").arg(self.dir.join(format!("host-{id}.toml"))).args(["--listen", &resp.to_string()]);
        command.args(["--groups", &self.groups.to_string()]);
        command.args(self.members.iter().flat_map(|members| ["--members", members]));
        // The hosts would warn of every fault that the demo causes.
        if std::env::var_os("RUST_LOG").is_none() {
            command.env("RUST_LOG", "error");
        }
        command
    }

    pub(crate) fn start_host(&mut self, n: usize) -> Result<(), Box<dyn Error>> {
        let mut command = self.command(n);
        let host = &mut self.hosts[n];
        self.servers.start(host.id, &mut command, None)?;
        host.before = host.before.plus(std::mem::take(&mut host.now));
        Ok(())
    }

    /// Sends SIGKILL to all these hosts, and only then waits for them to exit.
    pub(crate) fn kill(&mut self, hosts: impl IntoIterator<Item = usize>) {
        self.servers.kill(hosts.into_iter().map(|n| self.hosts[n].id));
    }

    /// Waits until every host answers for every group.
    pub(crate) fn wait_ready(&mut self) -> Result<Duration, Box<dyn Error>> {
        let start = Instant::now();
        for n in 0..HOSTS {
            while !answers(self.hosts[n].resp) {
                self.check_running()?;
                if start.elapsed() > READY_WITHIN {
                    return Err(format!("host {} is not ready after {READY_WITHIN:?}", n + 1).into());
                }
                std::thread::sleep(Duration::from_millis(20));
            }
        }
        Ok(start.elapsed())
    }

    /// Fails if a host has exited unexpectedly.
    pub(crate) fn check_running(&mut self) -> Result<(), Box<dyn Error>> {
        self.servers.check_running()
    }

    /// Polls the statistics of every running host.
    pub(crate) fn poll_stats(&mut self) {
        for host in self.hosts.iter_mut().filter(|host| self.servers.runs(host.id)) {
            if let Some(stats) = ask_figures(host.resp) {
                host.now = stats;
            }
        }
    }

    /// Returns the last polled statistics of a host's current process.
    pub(crate) fn stats(&self, n: usize) -> Stats {
        self.hosts[n].now
    }

    /// Returns the totals across all hosts and restarts.
    pub(crate) fn totals(&self) -> Stats {
        self.hosts.iter().fold(Stats::default(), |sum, host| sum.plus(host.before).plus(host.now))
    }

    /// Returns the host that led the most groups at the last poll.
    pub(crate) fn busiest_leader(&self) -> usize {
        (0..HOSTS).max_by_key(|&n| self.hosts[n].now.groups_led).expect("there are hosts")
    }
}

fn answers(address: SocketAddr) -> bool {
    let asked = Client::connect(address, READY_WITHIN).and_then(|mut client| client.ask(&[b"DBSIZE"]));
    matches!(asked, Ok(Reply::Integer(_)))
}

fn config(id: u64, raft: &Ports, plan: &Plan) -> String {
    let address = |port: u16| SocketAddr::from(([127, 0, 0, 1], port));
    let peers = raft.iter().map(|(peer, port)| (*peer, address(*port)));
    let Plan { snapshot_entries, compaction_overhead, election_timeout_ms, .. } = plan;
    let mut text = host_table(id, Path::new(&format!("host-{id}")), address(raft[&id]), peers);
    text += &format!("[group]\nsnapshot_entries = {snapshot_entries}\ncompaction_overhead = {compaction_overhead}\n");
    text + &format!(
        "election_timeout_ms = {election_timeout_ms}\nheartbeat_interval_ms = {}\n",
        election_timeout_ms / 10
    )
}

fn fields(address: SocketAddr) -> Option<BTreeMap<String, String>> {
    let mut client = Client::connect(address, Duration::from_secs(1)).ok()?;
    let Ok(Reply::Bulk(Some(text))) = client.ask(&[b"INFO"]) else { return None };
    let text = String::from_utf8(text).ok()?;
    let fields = text.lines().filter_map(|line| line.trim_end().split_once(':'));
    Some(fields.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

fn ask_figures(address: SocketAddr) -> Option<Stats> {
    let fields = fields(address)?;
    let field = |name| fields.get(name).and_then(|value| value.parse().ok());
    Some(Stats {
        groups_led: field("groups_led")?,
        snapshots_saved: field("snapshots_saved")?,
        snapshots_installed: field("snapshots_installed")?,
        entries_truncated: field("entries_truncated")?,
    })
}

/// Returns distinct unused ports.
fn free_ports(count: usize) -> Result<Vec<u16>, Box<dyn Error>> {
    Ok(free_addresses(count)?.iter().map(SocketAddr::port).collect())
}
