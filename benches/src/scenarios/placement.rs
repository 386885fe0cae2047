//! Times `create_group`, and the moves of empty replicas off a host.

use crate::harness::cluster::BoxError;
use crate::harness::process;
use crate::machines::counter::Counter;
use crate::report::{rows, time_or};
use longboat::{
    Factory, GroupId, HostId, InitOptions, NewGroup, NodeHost, NodeHostConfig, PolicyChange, RebalanceOptions,
};
use serde::Serialize;
use std::collections::VecDeque;
use std::ops::ControlFlow;
use std::path::Path;
use std::time::{Duration, Instant};

const TIMEOUT: Duration = Duration::from_secs(120);
const FACTORY: &str = "counter";

/// What is created and moved.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with a replica on the first three of four hosts.
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
    /// Creations in flight.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub creations: u32,
    /// Then decommission the third host, with this many moves in flight.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub moves: Option<u32>,
    /// The most moves that start per second.
    #[arg(long, default_value_t = RebalanceOptions::default().moves_per_second)]
    pub moves_per_second: u32,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct PlacementReport {
    /// Groups, each with three replicas.
    pub groups: u32,
    /// Until all groups had leaders.
    pub create_s: f64,
    /// CPU time of all hosts per creation.
    pub create_cpu_ms: f64,
    /// Bytes that all hosts wrote to storage per creation, in KiB.
    pub create_written_kb: f64,
    /// Until one replica of each group had moved, if that was asked for.
    pub move_s: Option<f64>,
}

impl PlacementReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("placement: {} groups on four hosts in this process, fsync on\n", self.groups);
        let table = [
            ("all created after", format!("{:.2} s", self.create_s)),
            ("CPU time per creation", format!("{:.2} ms", self.create_cpu_ms)),
            ("written per creation", format!("{:.1} KiB", self.create_written_kb)),
            ("one replica of each moved in", time_or(self.move_s, "not measured")),
        ];
        head + &rows(&table)
    }
}

/// Runs the hosts in directories under `dir`.
///
/// # Errors
/// When a host can't be opened or closed, or an operation fails.
pub fn run(options: &Options, dir: &Path) -> Result<PlacementReport, BoxError> {
    let dir = tempfile::tempdir_in(dir)?;
    let open = |id| {
        let data_dir = dir.path().join(format!("host-{id}"));
        let config = NodeHostConfig { data_dir, host_id: HostId(id), ..NodeHostConfig::default() };
        NodeHost::builder(config).factory(Factory::new(FACTORY, |_, _| Ok(Counter::default()))).open()
    };
    let hosts = (1..=4).map(open).collect::<Result<Vec<_>, _>>()?;
    testkit::connect(&hosts);
    hosts[0].cluster().init(InitOptions::default().new_cluster()).wait()?;
    // The moves that are measured must be the only moves.
    hosts[0].cluster().set_policy(PolicyChange::default().balance(false), TIMEOUT).wait()?;

    let (began, cpu, written) = (Instant::now(), process::cpu_time(), process::written_bytes());
    create(&hosts[0], options)?;
    let (create_s, groups) = (began.elapsed().as_secs_f64(), f64::from(options.groups));
    let report = PlacementReport {
        groups: options.groups,
        create_s,
        create_cpu_ms: (process::cpu_time() - cpu).as_secs_f64() * 1e3 / groups,
        create_written_kb: (process::written_bytes() - written) as f64 / 1024.0 / groups,
        move_s: options.moves.map(|moves| decommission(&hosts[0], options, moves as usize)).transpose()?,
    };
    hosts.iter().try_for_each(|host| host.close(TIMEOUT))?;
    Ok(report)
}

fn create(host: &NodeHost, options: &Options) -> Result<(), BoxError> {
    let mut open = VecDeque::new();
    for group in (1..=u64::from(options.groups)).map(GroupId) {
        open.push_back(host.cluster().create_group(NewGroup::new(group, FACTORY, (1..=3).map(HostId)), TIMEOUT));
        if open.len() >= options.creations as usize {
            open.pop_front().expect("one was just added").wait()?;
        }
    }
    Ok(open.into_iter().try_for_each(|creation| creation.wait().map(drop))?)
}

/// Returns the seconds that it took.
fn decommission(host: &NodeHost, options: &Options, moves: usize) -> Result<f64, BoxError> {
    let (mut limits, began) = (RebalanceOptions::default(), Instant::now());
    (limits.concurrent_moves, limits.concurrent_moves_per_host) = (moves, moves);
    limits.moves_per_second = options.moves_per_second;
    host.cluster().decommission(HostId(3), &limits, |_| ControlFlow::Continue(())).wait()?;
    Ok(began.elapsed().as_secs_f64())
}
