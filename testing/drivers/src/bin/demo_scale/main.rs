//! `make demo-scale`: grows, splits, shrinks, repairs, restores and recovers a cluster of `range_redis`
//! under load, and checks the result.

#![forbid(unsafe_code)]

mod backup;
mod cluster;
mod connection;
mod counters;
mod life;
mod ranges;
mod recovery;
mod rows;
mod task;
#[cfg(test)]
mod tests;
mod workload;

use clap::Parser;
use cluster::{Cluster, Origin};
use longboat_drivers::{Result, run_directory};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

/// Grow a cluster from 3 hosts to 5, split its ranges, decommission a host, lose another and see it replaced, back up
/// during splits, restore on four hosts, lose two of them and recover, all under load. Check the client histories, the
/// data and the balance.
#[derive(Debug, Parser)]
struct Options {
    /// The size of the run, 1 to 64. The first range gets the rows for about twice as many ranges.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=64))]
    groups: u16,
    /// Number of clients that record histories, 1 to 256.
    #[arg(long, default_value_t = 8, value_parser = clap::value_parser!(u64).range(1..=256))]
    clients: u64,
    /// Parent directory for host data and logs, which are kept only if the run fails [default: the temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

impl Options {
    /// The requests that each kind of client completes after every stage.
    fn requests(&self) -> u64 {
        REQUESTS_PER_GROUP * u64::from(self.groups)
    }
}

/// The hosts on which the backup is restored.
const RESTORED: [u64; 4] = [11, 12, 13, 14];
/// The restored hosts that are then lost. They hold a majority of the catalog, and of many groups.
const LOST: [u64; 2] = [12, 13];
/// The hosts that join after the recovery.
const SPARES: [u64; 2] = [15, 16];
/// The number of requests per stage is this number times `--groups`.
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
    let cluster = Cluster::new(dir, Origin::Empty, &life::FOUNDERS, &life::NEWCOMERS)?;
    let (mut record, rows) = on(cluster, |cluster| life::run(options, cluster, &say))?;
    on(Cluster::new(dir, Origin::Backup, &RESTORED, &SPARES)?, |cluster| {
        cluster.found()?;
        cluster.await_health()?;
        say(&format!("restored the backup on hosts {}; reading everything back\n", list(&RESTORED)));
        record.check_restored(&cluster.addresses())?;
        let check_ranges = |cluster: &Cluster| -> Result {
            println!("{:28} {}", "data of the backup", life::check_ranges(cluster, record.backed_up(), &rows)?);
            Ok(())
        };
        check_ranges(cluster)?;
        println!();
        // The first host has restored every range.
        ranges::await_spread(cluster)?;
        recovery::lose_and_recover(cluster, (&LOST, &SPARES), (options.clients, options.requests()), &say)?;
        check_ranges(cluster)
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

/// Host IDs as `longboat` takes them.
fn list(hosts: &[u64]) -> String {
    hosts.iter().map(u64::to_string).collect::<Vec<_>>().join(",")
}
