//! Measures a database's load: independent clients with single calls to random groups, and the recovery from a surge.

mod report;

pub use report::ClientsReport;

use crate::harness::cluster::{BoxError, Cluster, ClusterConfig, HOSTS};
use crate::harness::generator::{Arrivals, Entry, Generator, Loadable, Requests, Tally, Targets};
use crate::harness::process;
use crate::harness::roles::ThreadTimes;
use crate::harness::tuning::Tuning;
use crate::machines::counter::Counter;
use crate::machines::stored::Stored;
use crate::scenarios::throughput::{rate, seconds};
use clap::value_parser;
use longboat::{GroupId, Machine, OnDisk};
use report::{SerialThread, Surge};
use rocksdb::DB;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

/// The most hosts with --rtt-ms: every relayed connection takes four threads.
const RELAYED_HOSTS_MAX: u32 = 9;
/// A surge offers this multiple of the measured rate.
const SURGE_FACTOR: f64 = 5.0;
/// The share of the measured rate that counts as recovered.
const RECOVERED_SHARE: f64 = 0.9;
/// The seconds for which that share must hold on average, so that one burst does not count.
const RECOVERED_SECONDS: usize = 3;
/// Followers count as caught up if they lag by at most this many seconds' worth of the ordinary load. The lag is never
/// zero, because some entries are always in transit.
const CAUGHT_UP_S: f64 = 0.1;

/// The cluster and its load.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with three replicas.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
    /// Clients, each with one request at a time; 0 leaves the groups idle.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(0..=1_000_000))]
    pub clients: u32,
    /// Size of a command, in bytes.
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(0..=4 << 20))]
    pub payload: u32,
    /// Percentage of requests that are linearizable reads; the rest are proposals.
    #[arg(long, value_name = "PCT", default_value_t = 0, value_parser = value_parser!(u32).range(0..=100))]
    pub reads: u32,
    /// Hosts in this process. Each group has replicas on three of them, chosen at random.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u32).range(3..=64))]
    pub hosts: u32,
    /// Send all requests through a `Client` on one more host, which has no replicas. Proposals use client sessions.
    #[arg(long)]
    pub remote: bool,
    /// With --remote, propose without client sessions, as the local load does.
    #[arg(long, requires = "remote")]
    pub no_sessions: bool,
    /// Where requests are submitted, without --remote.
    #[arg(long, value_enum, default_value_t = At::Leader, conflicts_with = "remote")]
    pub at: At,
    /// Use an on-disk state machine instead of a counter in memory.
    #[arg(long, value_enum, value_name = "STORE", num_args = 0..=1, default_missing_value = "rocksdb")]
    pub on_disk: Option<DiskStore>,
    /// Give the groups read leases of this many milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = value_parser!(u32).range(0..=2_000))]
    pub lease_ms: u32,
    /// Choose groups by Zipf's law with this exponent, such as 0.99; 0 is uniform.
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0, value_parser = exponent)]
    pub zipf: f64,
    /// Add this many milliseconds to each round trip between hosts, with relays in this process (at most 9 hosts).
    #[arg(long, value_name = "MS", default_value_t = 0, value_parser = value_parser!(u32).range(0..=1_000))]
    pub rtt_ms: u32,
    /// Send this many requests per second, whether or not earlier ones have completed (open loop).
    #[arg(long, value_name = "N", value_parser = rate, conflicts_with = "clients")]
    pub rate: Option<f64>,
    /// After the measurement, offer five times its rate for S seconds (30 without a value), then time the recovery.
    #[arg(long, value_name = "S", num_args = 0..=1, default_missing_value = "30", value_parser = seconds)]
    pub surge: Option<f64>,
    /// The most requests in flight from --rate, and from --surge.
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1..=10_000_000))]
    pub inflight_max: u32,
    /// Timeout of a request, in seconds.
    #[arg(long, value_name = "S", default_value_t = 5.0, value_parser = seconds)]
    pub timeout: f64,
    /// Seconds of load before the measurement starts.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    pub warmup: f64,
    /// Duration of the measurement, in seconds.
    #[arg(long, value_name = "S", default_value_t = 10.0, value_parser = seconds)]
    pub duration: f64,
    /// Seconds to wait until all groups have leaders, and for the recovery from a surge.
    #[arg(long, value_name = "S", default_value_t = 60.0, value_parser = seconds)]
    pub ready_limit: f64,
    /// Threads that run the clients, each with its own tokio runtime [default: a quarter of the cores, at least 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    pub client_threads: Option<u32>,
    /// The settings of hosts and groups.
    #[command(flatten)]
    pub tuning: Tuning,
}

/// Where requests are submitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum At {
    /// The group's leader.
    Leader,
    /// The group's leader, with `read_inline` for reads.
    LeaderInline,
    /// A random replica of the group.
    Replica,
    /// The `Client` of a random host.
    Client,
}

/// The storage of an on-disk state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum DiskStore {
    /// One RocksDB per host, with its write-ahead log.
    Rocksdb,
    /// None.
    Empty,
}

/// A cluster under its ordinary load.
struct Loaded<'a, S: Machine> {
    options: &'a Options,
    cluster: &'a Cluster<S>,
    targets: Arc<Targets>,
    requests: Requests,
    generator: Generator,
}

/// Runs the load in a temporary directory under `dir`. A cluster that does not become ready is a result, not an error.
///
/// # Errors
/// When the options conflict, or the cluster or the clients can't be started.
pub fn run(options: &Options, dir: &Path) -> Result<ClientsReport, BoxError> {
    if options.rtt_ms > 0 && options.hosts > RELAYED_HOSTS_MAX {
        return Err(
            format!("--rtt-ms supports at most {RELAYED_HOSTS_MAX} hosts, got --hosts {}", options.hosts).into()
        );
    }
    let dir = tempfile::tempdir_in(dir)?;
    let Some(store) = options.on_disk else { return run_with(options, dir.path(), |_, _| Counter::default()) };
    let open = |host| {
        (store == DiskStore::Rocksdb).then(|| DB::open_default(dir.path().join(format!("store-{host}"))).map(Arc::new))
    };
    let stores = (0..options.hosts).map(|host| open(host).transpose()).collect::<Result<Vec<_>, _>>()?;
    run_with(options, dir.path(), move |host, group| OnDisk(Stored::new(stores[host].clone(), group)))
}

fn run_with<S: Loadable>(
    options: &Options,
    dir: &Path,
    build: impl Fn(usize, GroupId) -> S + Send + Sync + 'static,
) -> Result<ClientsReport, BoxError> {
    let mut report = ClientsReport::new(options);
    let (before, begun) = (process::memory(), Instant::now());
    let deadline = begun + Duration::from_secs_f64(options.ready_limit);
    let cluster = Cluster::launch_with(&options.cluster_config(dir), build)?;
    // A start cannot be cancelled. Left running, it would race with the removal of `dir` and with the exit.
    if Instant::now() < deadline {
        report.start_s = Some(cluster.started.as_secs_f64());
        report.leaderless = cluster.await_leaders(deadline);
    }
    let memory = process::memory();
    (report.rss_mb, report.peak_rss_mb) = (megabytes(memory.resident_kb), megabytes(memory.peak_kb));
    if report.leaderless == 0 {
        (report.ready, report.elected_s) = (true, Some(begun.elapsed().as_secs_f64()));
        let replicas = (HOSTS * cluster.groups.len()) as f64;
        report.rss_per_replica_kb = memory.resident_kb.saturating_sub(before.resident_kb) as f64 / replicas;
        let loaded = Loaded::start(options, &cluster)?;
        thread::sleep(Duration::from_secs_f64(options.warmup));
        loaded.measure(&mut report);
        report.surge = options.surge.map(|lasts_s| loaded.surge(lasts_s, report.ops_per_s)).transpose()?;
    }
    // An overloaded host may miss its deadline, which does not invalidate the measurement.
    if let Err(error) = cluster.stop() {
        eprintln!("note: {error}");
    }
    Ok(report)
}

impl Options {
    fn cluster_config(&self, dir: &Path) -> ClusterConfig {
        ClusterConfig {
            hosts: self.hosts as usize,
            client_host: self.remote,
            lease: Duration::from_millis(self.lease_ms.into()),
            round_trip: Duration::from_millis(self.rtt_ms.into()),
            ..self.tuning.cluster_config(dir.to_path_buf(), self.groups as usize)
        }
    }

    /// A write passes through the hosts of all its replicas, and a read through one. All pass through the client's
    /// host.
    fn operations_through(&self, host: u32, tally: &Tally) -> u64 {
        if host > self.hosts {
            return tally.completed();
        }
        (HOSTS as u64 * tally.proposals + tally.reads) / u64::from(self.hosts)
    }

    fn client_threads(&self) -> usize {
        let cores = thread::available_parallelism().map_or(1, usize::from);
        self.client_threads.map_or((cores / 4).max(1), |threads| threads as usize)
    }
}

impl<'a, S: Loadable> Loaded<'a, S> {
    fn start(options: &'a Options, cluster: &'a Cluster<S>) -> Result<Self, BoxError> {
        let entry = match options.at {
            _ if options.remote => {
                let client = cluster.clients()?.pop().expect("a cluster has hosts");
                Entry::Clients(vec![if options.no_sessions { client.without_sessions() } else { client }])
            }
            At::Leader => Entry::Leader,
            At::LeaderInline => Entry::LeaderInline,
            At::Replica => Entry::AnyReplica,
            At::Client => Entry::Clients(cluster.clients()?),
        };
        let targets = Targets::new(entry, cluster.groups.clone(), options.zipf);
        // Lives as long as the process: commands share it without counting references.
        let payload = Vec::leak(vec![7; options.payload as usize]);
        let requests =
            Requests { payload, reads_percent: options.reads, timeout: Duration::from_secs_f64(options.timeout) };
        let closed = Arrivals::Closed { clients: options.clients as usize };
        let inflight_max = options.inflight_max as usize;
        let arrivals =
            options.rate.map_or(closed, |per_s| Arrivals::Open { per_s, lasts: Duration::MAX, inflight_max });
        let generator = Generator::start(&targets, requests, arrivals, options.client_threads())?;
        Ok(Self { options, cluster, targets, requests, generator })
    }

    fn measure(&self, report: &mut ClientsReport) {
        // `terms` and `log_figures` visit every group, so they stay outside the interval whose CPU time is measured.
        let (terms, log) = (self.cluster.terms(), self.cluster.log_figures());
        let (threads, cpu, syncs) = (ThreadTimes::read(), process::cpu_time(), self.cluster.sync_times());
        self.generator.take();
        let (begun, mut sum) = (Instant::now(), Tally::default());
        for (tally, elapsed_s) in self.each_second(self.options.duration) {
            report.series.ops_per_s.push((tally.completed() as f64 / elapsed_s).round());
            report.series.p99_us.push(tally.latencies.micros(0.99).round());
            report.series.rss_mb.push(megabytes(process::memory().resident_kb).round());
            sum.merge(&tally);
        }
        let (elapsed_s, cpu_s) = (begun.elapsed().as_secs_f64(), (process::cpu_time() - cpu).as_secs_f64());
        let threads_after = ThreadTimes::read();
        report.roles = threads_after.since(&threads, elapsed_s, sum.completed());
        for (host, (after, before)) in (1..).zip(self.cluster.sync_times().into_iter().zip(syncs)) {
            let operations = self.options.operations_through(host, &sum);
            let roles = threads_after.of_host(host).since(&threads, elapsed_s, operations);
            report.serial_threads.extend(SerialThread::of_host(host, &roles, after - before, operations));
        }
        let (memory, log_after) = (process::memory(), self.cluster.log_figures());
        (report.rss_mb, report.peak_rss_mb) = (megabytes(memory.resident_kb), megabytes(memory.peak_kb));
        report.elections = self.cluster.terms() - terms;
        report.fdatasyncs = log_after.syncs - log.syncs;
        report.entries_per_fdatasync = (log_after.entries - log.entries) as f64 / report.fdatasyncs.max(1) as f64;
        report.record(sum, elapsed_s, cpu_s);
    }

    /// Adds an open-loop load for `lasts_s`. It is tallied apart, so that draining its backlog does not count as
    /// recovery.
    fn surge(&self, lasts_s: f64, before_per_s: f64) -> Result<Surge, BoxError> {
        let options = self.options;
        let terms = self.cluster.terms();
        let ordinary_per_s = options.rate.unwrap_or(0.0);
        let offered_per_s = (SURGE_FACTOR * before_per_s).max(ordinary_per_s);
        let (lasts, inflight_max) = (Duration::from_secs_f64(lasts_s), options.inflight_max as usize);
        let arrivals = Arrivals::Flood { per_s: offered_per_s - ordinary_per_s, lasts, inflight_max };
        let extra = Generator::start(&self.targets, self.requests, arrivals, options.client_threads())?;
        self.generator.take();
        let begun = Instant::now();
        thread::sleep(lasts);
        let mut sum = self.generator.take();
        sum.merge(&extra.take());
        let ops_per_s = sum.completed() as f64 / begun.elapsed().as_secs_f64();
        let (mut after_per_s, mut recovered_s) = (Vec::new(), None);
        let mut lag_entries = vec![self.cluster.lag_entries()];
        let caught_up = |lags: &[u64]| lags.iter().position(|lag| *lag as f64 <= CAUGHT_UP_S * before_per_s);
        for (tally, elapsed_s) in self.each_second(options.ready_limit) {
            after_per_s.push((tally.completed() as f64 / elapsed_s).round());
            sum.merge(&tally);
            recovered_s = recovery(&after_per_s, before_per_s);
            lag_entries.push(self.cluster.lag_entries());
            if recovered_s.is_some() && caught_up(&lag_entries).is_some() {
                break;
            }
        }
        sum.merge(&extra.take());
        let (elections, peak_rss_mb) = (self.cluster.terms() - terms, megabytes(process::memory().peak_kb));
        Ok(Surge {
            offered_per_s,
            ops_per_s,
            recovered_s,
            after_per_s,
            caught_up_s: caught_up(&lag_entries),
            lag_entries,
            errors_by_cause: sum.errors,
            elections,
            peak_rss_mb,
        })
    }

    /// Sleeps through `duration_s`, and yields the ordinary load's tally of each second with its exact length.
    fn each_second(&self, duration_s: f64) -> impl Iterator<Item = (Tally, f64)> {
        let begun = Instant::now();
        let mut last = begun;
        (1..=duration_s.ceil() as u32).map(move |second| {
            let end = begun + Duration::from_secs_f64(duration_s.min(second.into()));
            thread::sleep(end.saturating_duration_since(Instant::now()));
            let (tally, now) = (self.generator.take(), Instant::now());
            (tally, (now - std::mem::replace(&mut last, now)).as_secs_f64())
        })
    }
}

/// Returns the first second, counted from 1, in which the rate has recovered and stays recovered.
fn recovery(after_per_s: &[f64], before_per_s: f64) -> Option<usize> {
    let needed = RECOVERED_SHARE * before_per_s;
    let is_back = |rates: &[f64]| rates[0] >= needed && rates.iter().sum::<f64>() >= needed * rates.len() as f64;
    after_per_s.windows(RECOVERED_SECONDS).position(is_back).map(|second| second + 1)
}

fn megabytes(kb: u64) -> f64 {
    kb as f64 / 1024.0
}

fn exponent(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(exponent) if (0.0..=10.0).contains(&exponent) => Ok(exponent),
        Ok(exponent) => Err(format!("expected an exponent from 0 to 10, got {exponent}")),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_good_second_is_not_a_recovery() {
        assert_eq!(recovery(&[0.0, 120.0, 10.0, 50.0, 95.0, 85.0, 100.0], 100.0), Some(5));
        assert_eq!(recovery(&[90.0, 90.0, 90.0], 100.0), Some(1));
        assert_eq!(recovery(&[89.0, 89.0, 89.0, 200.0], 100.0), None);
    }
}
