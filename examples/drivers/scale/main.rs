//! `make demo-scale`: grows, splits and shrinks a cluster of real servers under load, and checks the result.

#![forbid(unsafe_code)]

mod balance;
mod cluster;
mod connection;
mod consumer;
mod counters;
mod slot_map;
mod splits;
mod task;
#[cfg(test)]
mod tests;
mod workload;

use clap::Parser;
use cluster::Cluster;
use longboat_examples::drivers::{Result, run_directory};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;
use workload::Workload;

/// Grow a sharded_kv cluster from 3 hosts to 5, split its groups, kill a host in mid-split and decommission another,
/// all under load. Then check the client histories, the data, the balance and the change stream.
#[derive(Debug, Parser)]
struct Options {
    /// Initial number of groups, 1 to 64. Splits make four times as many.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=64))]
    groups: u16,
    /// Number of clients that record histories, 1 to 256.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    clients: u64,
    /// Keep the keys in RocksDB instead of memory.
    #[arg(long)]
    on_disk: bool,
    /// Parent directory for host data and logs, which are kept only if the run fails [default: the temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// The host that is killed in mid-split.
const KILLED: u64 = 2;
/// The host that is decommissioned.
const DECOMMISSIONED: u64 = 3;
/// The factor by which splits increase the number of groups.
const GROWTH: usize = 4;
/// The requests that each kind of client completes after every step, per initial group: enough for a snapshot.
const REQUESTS_PER_GROUP: u64 = 100;

fn main() -> ExitCode {
    let options = Options::parse();
    let start = Instant::now();
    let outcome = run_directory("scale", options.dir.as_deref()).and_then(|mut dir| {
        run(&options, dir.path(), start).inspect_err(|_| {
            dir.disable_cleanup(true);
            eprintln!("logs and data are kept in {}", dir.path().display());
        })
    });
    match outcome {
        Ok(()) => {
            println!("\nPASSED in {:.0} s", start.elapsed().as_secs_f64());
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("FAILED: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options, dir: &Path, start: Instant) -> Result {
    let say = |text: &str| println!("{:5.1} s  {text}", start.elapsed().as_secs_f64());
    let mut cluster = Cluster::new(dir, options.groups, options.on_disk)?;
    let outcome = scale(options, &mut cluster, &say);
    // A host that failed is the more likely cause of any other error.
    match (outcome, cluster.check_health()) {
        (Err(error), Err(cause)) => Err(format!("{error}\n{cause}").into()),
        (outcome, health) => outcome.and(health),
    }
}

fn scale(options: &Options, cluster: &mut Cluster, say: &dyn Fn(&str)) -> Result {
    let requests = REQUESTS_PER_GROUP * u64::from(options.groups);
    cluster.start(&cluster::FOUNDERS)?;
    let workload = Workload::start(&cluster.addresses(), options.clients)?;
    say(&format!("3 hosts serve {} groups; clients and a change stream consumer are running", options.groups));
    workload.await_progress(cluster, requests)?;

    cluster.start(&cluster::JOINERS)?;
    say("hosts 4 and 5 joined");
    workload.await_progress(cluster, requests)?;
    let moves = cluster.operate("rebalance")?;
    say(&format!("longboat rebalance: {moves} moves; replicas by host: {}", balance::await_even(cluster)?));
    workload.await_progress(cluster, requests)?;

    splits::split_and_kill(cluster, GROWTH * usize::from(options.groups), KILLED, say)?;
    workload.await_progress(cluster, requests)?;

    let moves = cluster.operate(&format!("decommission {DECOMMISSIONED}"))?;
    cluster.remove(DECOMMISSIONED)?;
    let replicas = balance::await_even(cluster)?;
    say(&format!("longboat decommission {DECOMMISSIONED}: {moves} moves; replicas by host: {replicas}"));
    workload.await_progress(cluster, requests)?;

    let hosts = cluster.running();
    cluster.kill(&hosts)?;
    cluster.start(&hosts)?;
    say("killed and restarted all hosts");
    workload.await_progress(cluster, requests)?;

    let mut record = workload.stop()?;
    say("reading everything back\n");
    let checked = record.check(&cluster.running_addresses());
    println!("{:28} {}", "replicas by host", balance::await_even(cluster)?);
    checked
}
