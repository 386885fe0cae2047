//! Times the first start of many groups on three hosts (`create`), and their restart with retained logs (`restart`),
//! until all have leaders and each has completed a write.

use crate::harness::cluster::{BoxError, Cluster, ClusterConfig, HOSTS, leader_of};
use crate::harness::process;
use crate::machines::counter::{Counter, Load};
use crate::report::rows;
use longboat::{Group, RequestError};
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

/// The command of every entry that is written beforehand.
const PAYLOAD: &[u8] = &[7; 16];
/// The deadline of a write: groups may elect meanwhile.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Times that a refused or failed write is retried.
const ATTEMPTS: usize = 5;
/// The most writes at a time to one group, and to all. A host refuses too many.
const BATCH_MAX: u64 = 10_000;
const IN_FLIGHT_MAX: u64 = 1_000_000;

/// What is restarted.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with a replica on each of the three hosts.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
    /// Total log entries across all groups when the hosts stop.
    #[arg(long, default_value_t = 1_000_000)]
    pub entries: u64,
}

/// The results of `restart`. All times count from opening the first host.
#[derive(Clone, Debug, Serialize)]
pub struct RestartReport {
    /// Groups, each with three replicas.
    pub groups: u32,
    /// Entries in the logs of all groups together.
    pub entries: u64,
    /// Until all three hosts were open, one after the other.
    pub open_s: f64,
    /// Until all replicas were started.
    pub started_s: f64,
    /// Until all groups had leaders.
    pub leaders_s: f64,
    /// Until the first write was completed, made once all leaders were known.
    pub first_write_s: f64,
    /// Until every group had completed a write.
    pub all_written_s: f64,
    /// CPU time of the process, in seconds.
    pub cpu_s: f64,
}

impl RestartReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("restart: {} groups, {} entries, three hosts in this process\n", self.groups, self.entries);
        let table = [
            ("hosts open after", format!("{:.2} s", self.open_s)),
            ("all replicas started after", format!("{:.2} s", self.started_s)),
            ("all leaders elected after", format!("{:.2} s", self.leaders_s)),
            ("first write completed after", format!("{:.2} s", self.first_write_s)),
            ("all groups written after", format!("{:.2} s", self.all_written_s)),
            ("CPU time", format!("{:.2} s", self.cpu_s)),
        ];
        head + &rows(&table)
    }
}

/// Fills the groups, stops the hosts in order and opens them again, in directories under `dir`.
///
/// # Errors
/// When the cluster can't be started or closed, or a write fails.
pub fn run(options: &Options, dir: &Path) -> Result<RestartReport, BoxError> {
    let config = ClusterConfig { dir: dir.into(), groups: options.groups as usize, ..Default::default() };
    let cluster = Cluster::<Counter>::start(&config)?;
    // Every group has an entry already: its leader's first.
    let per_group = (options.entries / u64::from(options.groups)).max(2) - 1;
    write_everywhere(&cluster, per_group)?;
    cluster.stop()?;

    let (begun, cpu) = (Instant::now(), process::cpu_time());
    let cluster = Cluster::<Counter>::open(&config)?;
    write(&cluster.groups[..1], 1)?;
    let first_write = begun.elapsed();
    write_everywhere(&cluster, 1)?;
    let (all_written, cpu) = (begun.elapsed(), process::cpu_time() - cpu);
    let report = RestartReport {
        groups: options.groups,
        entries: (per_group + 1) * u64::from(options.groups),
        open_s: cluster.opened.as_secs_f64(),
        started_s: cluster.started.as_secs_f64(),
        leaders_s: cluster.elected.as_secs_f64(),
        first_write_s: first_write.as_secs_f64(),
        all_written_s: all_written.as_secs_f64(),
        cpu_s: cpu.as_secs_f64(),
    };
    cluster.close()?;
    Ok(report)
}

/// What is created.
#[derive(Clone, Debug, clap::Args)]
pub struct CreateOptions {
    /// Raft groups, each with a replica on each of the three hosts.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
}

/// The results of `create`.
#[derive(Clone, Debug, Serialize)]
pub struct CreateReport {
    /// Groups, each with three replicas.
    pub groups: u32,
    /// From the first call until all replicas were started on all hosts.
    pub create_s: f64,
    /// From the first call until all groups had leaders.
    pub leaders_s: f64,
    /// From the first call until every group had completed a write.
    pub all_written_s: f64,
    /// CPU time of the process from the first call to the last write, in seconds.
    pub cpu_s: f64,
    /// Memory per replica once each group has completed a write, in KiB.
    pub rss_per_replica_kb: f64,
    /// Bytes on the disk of all three hosts together, in MB.
    pub disk_mb: f64,
}

impl CreateReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("create: {} groups on three hosts in this process, fsync on\n", self.groups);
        let table = [
            ("all replicas started after", format!("{:.2} s", self.create_s)),
            ("all leaders elected after", format!("{:.2} s", self.leaders_s)),
            ("all groups written after", format!("{:.2} s", self.all_written_s)),
            ("CPU time", format!("{:.2} s", self.cpu_s)),
            ("memory per replica", format!("{:.1} KB", self.rss_per_replica_kb)),
            ("disk, all hosts", format!("{:.1} MB", self.disk_mb)),
        ];
        head + &rows(&table)
    }
}

/// Creates the groups in directories under `dir`.
///
/// # Errors
/// When the cluster can't be started or closed, or a write fails.
pub fn create(options: &CreateOptions, dir: &Path) -> Result<CreateReport, BoxError> {
    let (before, cpu) = (process::memory(), process::cpu_time());
    let config = ClusterConfig { dir: dir.into(), groups: options.groups as usize, ..Default::default() };
    let cluster = Cluster::<Counter>::start(&config)?;
    let elected = Instant::now();
    write_everywhere(&cluster, 1)?;
    let written = cluster.elected + elected.elapsed();
    let (after, cpu) = (process::memory(), process::cpu_time() - cpu);
    let since_open = |at: Duration| (at - cluster.opened).as_secs_f64();
    let report = CreateReport {
        groups: options.groups,
        create_s: since_open(cluster.started),
        leaders_s: since_open(cluster.elected),
        all_written_s: since_open(written),
        cpu_s: cpu.as_secs_f64(),
        rss_per_replica_kb: after.resident_kb.saturating_sub(before.resident_kb) as f64
            / (HOSTS as f64 * f64::from(options.groups)),
        disk_mb: cluster.disk_bytes() as f64 / 1e6,
    };
    cluster.close()?;
    Ok(report)
}

/// Writes `count` entries to every group and waits until all are completed.
///
/// # Errors
/// When a write fails again and again.
pub fn write_everywhere(cluster: &Cluster<Counter>, count: u64) -> Result<(), RequestError> {
    let batch = (IN_FLIGHT_MAX / cluster.groups.len() as u64).clamp(1, BATCH_MAX);
    (0..count).step_by(batch as usize).try_for_each(|written| write(&cluster.groups, batch.min(count - written)))
}

fn write(groups: &[[Group<Counter>; HOSTS]], count: u64) -> Result<(), RequestError> {
    let propose = |group: &[Group<Counter>; HOSTS]| {
        let commands = std::iter::repeat_n(Load::Sent(PAYLOAD), count as usize);
        group[leader_of(group).unwrap_or(0)].propose_batch(commands, TIMEOUT)
    };
    let batches = groups.iter().map(propose).collect::<Result<Vec<_>, _>>()?;
    for (group, mut batch) in groups.iter().zip(batches) {
        for attempt in 1.. {
            match batch.wait().into_iter().find_map(Result::err) {
                None => break,
                Some(error) if attempt == ATTEMPTS => return Err(error),
                Some(_) => batch = propose(group)?,
            }
        }
    }
    Ok(())
}
