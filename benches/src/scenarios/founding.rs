//! Times the founding of three hosts, and what their catalog adds to the start of new groups by hand.

use crate::harness::cluster::BoxError;
use crate::machines::counter::Counter;
use crate::report::rows;
use longboat::{GroupConfig, GroupId, HostId, InitOptions, NodeHost, NodeHostBuilder, NodeHostConfig};
use longboat::{ReplicaId, ReplicaStart};
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

const HOSTS: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(600);

/// What is started.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with a replica on all three hosts.
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct FoundingReport {
    /// Groups, each with three replicas.
    pub groups: u32,
    /// Until `init` had founded the cluster.
    pub founding_s: f64,
    /// The start of the groups in that cluster.
    pub with_catalog: StartTimes,
    /// The start of the groups on hosts that ask no catalog, as in release 0.1.4.
    pub without_catalog: StartTimes,
}

/// How long new groups took to start, when all hosts began at once.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct StartTimes {
    /// Until `start_replicas` had returned on all hosts.
    pub started_s: f64,
    /// Until all replicas knew a leader.
    pub ready_s: f64,
}

impl FoundingReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("founding: {} groups on three hosts in this process, fsync on\n", self.groups);
        let compare = |time: fn(StartTimes) -> f64| {
            let (with, without) = (time(self.with_catalog), time(self.without_catalog));
            format!("{with:.2} s, {:.2} times the {without:.2} s without a catalog", with / without)
        };
        let table = [
            ("founded after", format!("{:.2} s", self.founding_s)),
            ("all started after", compare(|times| times.started_s)),
            ("all had leaders after", compare(|times| times.ready_s)),
        ];
        head + &rows(&table)
    }
}

/// Runs the hosts in directories under `dir`.
///
/// # Errors
/// When a host can't be opened or closed, or the founding or a start fails.
pub fn run(options: &Options, dir: &Path) -> Result<FoundingReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let hosts = open(&dir.path().join("without-catalog"), NodeHostBuilder::waive_catalog)?;
    let without_catalog = start_groups(hosts, options.groups)?;

    let (hosts, began) = (open(&dir.path().join("with-catalog"), |builder| builder)?, Instant::now());
    hosts[0].cluster().init(InitOptions::default().new_cluster()).wait()?;
    let founding_s = began.elapsed().as_secs_f64();
    let with_catalog = start_groups(hosts, options.groups)?;
    Ok(FoundingReport { groups: options.groups, founding_s, with_catalog, without_catalog })
}

fn open(dir: &Path, change: fn(NodeHostBuilder) -> NodeHostBuilder) -> Result<Vec<NodeHost>, BoxError> {
    let open = |id| {
        let data_dir = dir.join(format!("host-{id}"));
        change(NodeHost::builder(NodeHostConfig { data_dir, host_id: HostId(id), ..NodeHostConfig::default() })).open()
    };
    let hosts = HOSTS.into_iter().map(open).collect::<Result<Vec<_>, _>>()?;
    testkit::connect(&hosts);
    Ok(hosts)
}

/// Starts the groups on all hosts at once, and then stops the hosts.
fn start_groups(hosts: Vec<NodeHost>, groups: u32) -> Result<StartTimes, BoxError> {
    let members = ReplicaStart::bootstrap(HOSTS.map(|id| (ReplicaId(id), HostId(id))));
    let start = |host: &NodeHost, id| {
        let config = |group| GroupConfig { group: GroupId(group), replica: ReplicaId(id), ..GroupConfig::default() };
        let specs = (1..=u64::from(groups)).map(|group| (members.clone(), config(group), Counter::default()));
        host.start_replicas(specs).map(drop)
    };
    let began = Instant::now();
    std::thread::scope(|scope| {
        let calls = Vec::from_iter(hosts.iter().zip(HOSTS).map(|(host, id)| scope.spawn(move || start(host, id))));
        calls.into_iter().try_for_each(|call| call.join().expect("a start does not panic"))
    })?;
    let started_s = began.elapsed().as_secs_f64();
    for host in &hosts {
        host.wait_ready(TIMEOUT).map_err(|groups| format!("{} groups have no leader", groups.len()))?;
    }
    let ready_s = began.elapsed().as_secs_f64();
    hosts.iter().try_for_each(NodeHost::abort)?;
    Ok(StartTimes { started_s, ready_s })
}
