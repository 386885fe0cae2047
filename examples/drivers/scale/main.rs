//! `make demo-scale`: grows, splits, shrinks, repairs, restores and recovers a cluster of real servers under load, and checks the result.

#![forbid(unsafe_code)]

mod backup;
mod balance;
mod cluster;
mod connection;
mod consumer;
mod counters;
mod recovery;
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
use workload::{Record, Workload};

/// Grow a sharded_kv cluster from 3 hosts to 5, split its groups, kill a host in mid-split and decommission another,
/// lose a third and see it replaced, back up during splits, restore on four hosts, lose two of them and recover, all under
/// load. Check the client histories, the data, the balance and the change stream.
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

/// The hosts that bootstrap the groups, and those that join them.
const FOUNDERS: [u64; 3] = [1, 2, 3];
const JOINERS: [u64; 2] = [4, 5];
/// The host that is killed in mid-split.
const KILLED: u64 = 2;
/// The host that is decommissioned.
const DECOMMISSIONED: u64 = 3;
/// The host that is killed for good, and the one that takes its replicas.
const DEAD: u64 = 5;
const REPLACEMENT: u64 = 6;
/// The hosts on which the backup is restored.
const RESTORED: [u64; 4] = [11, 12, 13, 14];
/// Those of them that are lost. They have the majority of the catalog, and of many groups.
const LOST: [u64; 2] = [12, 13];
/// The hosts that join after the recovery.
const SPARES: [u64; 2] = [15, 16];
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
    let requests = REQUESTS_PER_GROUP * u64::from(options.groups);
    let others = [&JOINERS[..], &[REPLACEMENT]].concat();
    let cluster = Cluster::new(dir, &FOUNDERS, &others, options.groups, options.on_disk)?;
    let record = on(cluster, |cluster| {
        let workload = scale(options, cluster, requests, &say)?;
        repair_and_back_up(workload, cluster, requests, &say)
    })?;
    on(Cluster::new(dir, &RESTORED, &SPARES, options.groups, options.on_disk)?, |cluster| {
        backup::restore(cluster, &RESTORED)?;
        cluster.await_health()?;
        say(&format!("longboat restore on hosts {}; reading everything back\n", list(&RESTORED)));
        record.check_restored(&cluster.running_addresses())?;
        println!();
        recovery::lose_and_recover(cluster, (&LOST, &SPARES), (options.clients, requests), &say)
    })
}

/// Runs `steps`, checks the hosts' logs, and kills the hosts.
fn on<T>(mut cluster: Cluster, steps: impl FnOnce(&mut Cluster) -> Result<T>) -> Result<T> {
    // A host that failed is the more likely cause of any other error.
    match (steps(&mut cluster), cluster.check_health()) {
        (Err(error), Err(cause)) => Err(format!("{error}\n{cause}").into()),
        (outcome, health) => health.and(outcome),
    }
}

fn scale(options: &Options, cluster: &mut Cluster, requests: u64, say: &dyn Fn(&str)) -> Result<Workload> {
    cluster.start(&FOUNDERS)?;
    let workload = Workload::start(&cluster.addresses(), options.clients)?;
    let clients = &workload.clients;
    say(&format!("3 hosts serve {} groups; clients and a change stream consumer are running", options.groups));
    clients.await_progress(cluster, requests)?;

    cluster.start(&JOINERS)?;
    say("hosts 4 and 5 joined");
    clients.await_progress(cluster, requests)?;
    let moves = cluster.operate("rebalance")?;
    say(&format!("longboat rebalance: {moves} moves; replicas by host: {}", balance::await_even(cluster)?));
    clients.await_progress(cluster, requests)?;

    splits::split_and_kill(cluster, GROWTH * usize::from(options.groups), KILLED, say)?;
    clients.await_progress(cluster, requests)?;

    let moves = cluster.operate(&format!("decommission {DECOMMISSIONED}"))?;
    cluster.remove(DECOMMISSIONED)?;
    let replicas = balance::await_even(cluster)?;
    say(&format!("longboat decommission {DECOMMISSIONED}: {moves} moves; replicas by host: {replicas}"));
    clients.await_progress(cluster, requests)?;

    let hosts = cluster.running();
    cluster.kill(&hosts)?;
    cluster.start(&hosts)?;
    say("killed and restarted all hosts");
    clients.await_progress(cluster, requests)?;
    Ok(workload)
}

fn repair_and_back_up(workload: Workload, cluster: &mut Cluster, requests: u64, say: &dyn Fn(&str)) -> Result<Record> {
    cluster.start(&[REPLACEMENT])?;
    cluster.kill(&[DEAD])?;
    cluster.set_policy("--repair-after 2s --balance")?;
    say(&format!(
        "host {REPLACEMENT} joined; killed host {DEAD} for good; longboat cluster set --repair-after 2s --balance"
    ));
    say(&format!("the controller replaced host {DEAD}; replicas by host: {}", balance::await_even(cluster)?));
    cluster.set_policy("--repair-after 10m --balance off")?;
    cluster.operate(&format!("decommission {DEAD}"))?;
    cluster.await_health()?;
    workload.clients.await_progress(cluster, requests)?;

    let workload = workload.back_up(&cluster.addresses(), || {
        say(&format!("longboat cluster backup: {}", backup::back_up_during_splits(cluster)?));
        Ok(())
    })?;
    cluster.operate("rebalance")?;
    workload.clients.await_progress(cluster, requests)?;

    let mut record = workload.stop()?;
    say("reading everything back\n");
    let checked = record.check(&cluster.running_addresses());
    println!("{:28} {}\n", "replicas by host", balance::await_even(cluster)?);
    checked.map(|()| record)
}

/// Host IDs as `longboat` takes them.
fn list(hosts: &[u64]) -> String {
    hosts.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
