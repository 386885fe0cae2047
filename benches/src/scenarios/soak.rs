//! An ordinary day of the range store: mixed requests on more data than memory, while hosts restart, join and leave.
//!
//! The hosts are processes with default settings. This process is one more host, without replicas, and sends all
//! requests.

mod hosts;
mod load;
mod meter;
mod rows;
#[cfg(feature = "steps")]
mod transactions;

use crate::BoxError;
use crate::report::timeline;
use clap::Args;
use hosts::{Hosts, Usage};
use load::Load;
use meter::Meter;
use serde::Serialize;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause after each planned operation is this part of the run.
const PAUSES_PER_RUN: u32 = 20;
/// A host's data as a multiple of its memory limit, with three hosts. With four, each has four times its limit.
const DATA_PER_MEMORY: f64 = 4.0 * 4.0 / 3.0;
/// Memory and disk have levelled off if their 90th percentile in the last third of the run has grown by at most this
/// factor.
const GROWTH_MAX: f64 = 1.15;
/// A shorter run ends before the journal and the caches are full.
const LEVELLING_MINUTES_MIN: u64 = 15;
/// The shortest run with transactions in which the disk and the leftovers level off. Such a run has small journals and
/// little data.
const TRANSACTIONS_LEVELLING_MINUTES_MIN: u64 = 6;
/// Leftovers have levelled off if their median in the last third of the run is at most twice their median in the first
/// third, plus this number. A steady leak would make it five times as high.
const LEFTOVERS_SLACK: usize = 20;

type Operation = fn(&Hosts, u64) -> Result<(), BoxError>;
/// Numbers of rows, by kind.
type Counts = BTreeMap<&'static str, usize>;

/// The soak's clients and their data.
trait Workload: Sync {
    /// Runs all clients until `is_over`, which the first error also sets.
    fn run(&self, is_over: &AtomicBool) -> Result<(), BoxError>;

    /// Checks all data, once the clients have ended.
    fn check_all(&self) -> Result<(), BoxError>;

    /// Counts, by kind, the leftover rows that the hosts must delete without a client's help.
    fn leftovers(&self) -> Result<Counts, BoxError> {
        Ok(Counts::new())
    }

    fn meter(&self) -> &Meter;
}

/// The options of `soak`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// How long the load runs after the data is loaded. Each planned operation runs at least once.
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u64).range(..=10_080))]
    pub minutes: u64,
    /// Each host's LONGBOAT_MEMORY_LIMIT, which its resident memory must not exceed.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u64).range(64..=1 << 20))]
    pub memory_mib: u64,
    /// The size of the rows [default: enough for four times the memory limit on each host]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1 << 22))]
    pub data_mib: Option<u64>,
    /// Send transactions instead: transfers with scans, keys that expire unread, and clients that die between steps.
    ///
    /// The run also fails if locks, records or expired keys remain at its end. From 6 minutes on, it fails if their
    /// numbers or the disk keep growing. It needs the feature `steps`, which `make soak` enables.
    #[arg(long, conflicts_with = "data_mib")]
    pub transactions: bool,
    /// The timeout of each request, in seconds. A request that times out fails the run.
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    pub timeout: u64,
    /// Where to write the plot, as SVG.
    #[arg(long)]
    pub plot: Option<PathBuf>,
    /// Run the host with this ID.
    #[arg(long, hide = true, requires_all = ["listen", "seed"])]
    pub host: Option<u64>,
    /// The address of the host that `--host` names.
    #[arg(long, hide = true)]
    pub listen: Option<SocketAddr>,
    /// The address of the process that sends the requests.
    #[arg(long, hide = true)]
    pub seed: Option<SocketAddr>,
}

/// One interval of the run.
#[derive(Clone, Debug, Serialize)]
pub struct Sample {
    /// The end of the interval, counted from when the data was loaded.
    pub seconds: f64,
    /// The requests of all kinds.
    pub per_s: f64,
    /// The 99th percentile of their latency.
    pub p99_ms: f64,
    /// The running hosts.
    pub hosts: Vec<Usage>,
    /// With transactions: the locks, the records, and the keys that have a deadline, whether or not it has passed.
    pub leftovers: Counts,
}

/// The result of `soak`.
#[derive(Clone, Debug, Serialize)]
pub struct SoakReport {
    /// The size of the rows that were loaded; 0 with transactions.
    pub data_mib: u64,
    /// Each planned operation, with its start in seconds.
    pub operations: Vec<(f64, String)>,
    /// The measurements.
    pub samples: Vec<Sample>,
    /// The most memory that any host has had resident, also while the data was loaded.
    pub peak_memory_mib: u64,
    /// The requests that have failed.
    pub requests_failed: u64,
    /// Why the run has failed. Wrong data ends it with an error instead.
    pub problems: Vec<String>,
}

impl SoakReport {
    /// The report as text.
    pub fn table(&self) -> String {
        let sorted = |figure: fn(&Sample) -> f64| {
            let mut figures = Vec::from_iter(self.samples.iter().map(figure));
            figures.sort_by(f64::total_cmp);
            figures
        };
        let (rates, latencies) = (sorted(|sample| sample.per_s), sorted(|sample| sample.p99_ms));
        let median = |figures: &[f64]| figures.get(figures.len() / 2).copied().unwrap_or_default();
        let peak_disk_mib = self.samples.iter().flat_map(|sample| &sample.hosts).map(|host| host.disk_mib).max();
        let mut lines = vec![
            format!("data                {}, all as expected", self.data()),
            format!("planned operations  {}", self.operations.len()),
            format!("requests per second {:.0} in the median interval", median(&rates)),
            format!(
                "p99                 {:.1} ms there, {:.1} ms in the worst",
                median(&latencies),
                latencies.last().unwrap_or(&0.0)
            ),
            format!("failed requests     {}", self.requests_failed),
            format!(
                "peak of a host      {} MiB of memory, {} MiB of disk",
                self.peak_memory_mib,
                peak_disk_mib.unwrap_or(0)
            ),
        ];
        lines.extend(levels(&self.samples).map(|(kind, thirds)| format!("{kind:19} {thirds:?}, the median by third")));
        lines.extend(self.problems.iter().map(|problem| format!("FAILED: {problem}")));
        lines.join("\n")
    }

    fn data(&self) -> String {
        if self.data_mib == 0 { "transactions".to_owned() } else { format!("{} MiB of rows", self.data_mib) }
    }

    fn plot(&self) -> Result<String, BoxError> {
        let of_all = |figure: fn(&Sample) -> f64| {
            self.samples.iter().map(|sample| (String::new(), sample.seconds / 60.0, figure(sample))).collect()
        };
        let by_host = |figure: fn(&Usage) -> u64| {
            let usages = self.samples.iter().flat_map(|sample| sample.hosts.iter().map(|host| (sample.seconds, host)));
            usages.map(|(seconds, host)| (format!("host {}", host.id), seconds / 60.0, figure(host) as f64)).collect()
        };
        let panels = [
            ("Requests per second", of_all(|sample| sample.per_s)),
            ("p99 latency in ms", of_all(|sample| sample.p99_ms)),
            ("Resident memory in MiB", by_host(|host| host.memory_mib)),
            ("Disk in MiB", by_host(|host| host.disk_mib)),
        ];
        let title = format!("The range store with {}; grey lines mark restarts, joins and departures", self.data());
        timeline::draw(&title, &panels, &Vec::from_iter(self.operations.iter().map(|(seconds, _)| seconds / 60.0)))
    }
}

/// Runs the soak, or one of its hosts, for which there is no report.
///
/// # Errors
/// If a host or a planned operation fails, or any data is wrong.
pub fn run(options: &Options, dir: &Path) -> Result<Option<SoakReport>, BoxError> {
    if let (Some(id), Some(listen), Some(seed)) = (options.host, options.listen, options.seed) {
        return hosts::serve(id, dir, listen, seed, options.transactions).map(|()| None);
    }
    #[cfg(not(feature = "steps"))]
    if options.transactions {
        return Err(super::transactions::NEEDS_STEPS.into());
    }
    let data_mib = options.data_mib.unwrap_or((options.memory_mib as f64 * DATA_PER_MEMORY) as u64);
    let data_mib = if options.transactions { 0 } else { data_mib };
    let hosts = Hosts::start(dir, options.memory_mib, options.transactions)?;
    let load = &*workload(&hosts, data_mib, Duration::from_secs(options.timeout))?;
    let (start, is_over) = (Instant::now(), AtomicBool::new(false));
    let (operations, samples) = std::thread::scope(|scope| {
        let sampler = scope.spawn(|| sample(&hosts, load, start, &is_over));
        let clients = scope.spawn(|| load.run(&is_over));
        let operations = operate(&hosts, start, Duration::from_secs(60 * options.minutes), &is_over);
        is_over.store(true, Ordering::Relaxed);
        clients.join().map_err(|_| "a client has panicked")??;
        Ok::<_, BoxError>((operations?, sampler.join().map_err(|_| "the sampler has panicked")??))
    })?;
    eprintln!("checking all rows");
    load.check_all()?;
    let mut problems = Vec::from_iter(hosts.verify().err().map(|error| error.to_string()));

    let (peak_memory_mib, requests_failed) = (hosts.stop()?, load.meter().failures());
    if requests_failed > 0 {
        problems.push(format!("{requests_failed} requests have failed"));
    }
    if peak_memory_mib > options.memory_mib {
        problems
            .push(format!("a host has used {peak_memory_mib} MiB of memory, with a limit of {}", options.memory_mib));
    }
    if options.minutes >= LEVELLING_MINUTES_MIN {
        problems.extend(growth(&samples, "memory", |host| host.memory_mib));
    }
    if options.minutes >= if options.transactions { TRANSACTIONS_LEVELLING_MINUTES_MIN } else { LEVELLING_MINUTES_MIN }
    {
        problems.extend(growth(&samples, "disk", |host| host.disk_mib));
        problems.extend(leaks(&samples));
    }
    let report = SoakReport { data_mib, operations, samples, peak_memory_mib, requests_failed, problems };
    if let Some(path) = &options.plot {
        std::fs::write(path, report.plot()?).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    }
    Ok(Some(report))
}

/// Creates the key space, and loads its data.
fn workload(hosts: &Hosts, data_mib: u64, timeout: Duration) -> Result<Box<dyn Workload>, BoxError> {
    #[cfg(feature = "steps")]
    if hosts.has_transactions {
        return Ok(Box::new(transactions::Transactions::new(hosts.create_db()?.with_timeout(timeout))?));
    }
    eprintln!("loading {data_mib} MiB");
    Ok(Box::new(Load::new(hosts.create_key_space()?.with_timeout(timeout), data_mib << 20)?))
}

/// Restarts a host, adds one, restarts another and retires it, again and again. Host 1 always runs, so that a leak
/// shows.
fn operate(
    hosts: &Hosts,
    start: Instant,
    length: Duration,
    is_over: &AtomicBool,
) -> Result<Vec<(f64, String)>, BoxError> {
    let mut operations = Vec::new();
    for oldest in 2.. {
        let steps: [(_, _, Operation); 4] = [
            ("restart", oldest + 1, Hosts::restart),
            ("add", oldest + 2, Hosts::add),
            ("restart", oldest, Hosts::restart),
            ("retire", oldest, Hosts::retire),
        ];
        for (name, host, step) in steps {
            std::thread::sleep(length / PAUSES_PER_RUN);
            if is_over.load(Ordering::Relaxed) || (oldest > 2 && start.elapsed() >= length) {
                return Ok(operations);
            }
            let (seconds, text) = (start.elapsed().as_secs_f64(), format!("{name} host {host}"));
            let usage = hosts.usage();
            let peak = |mib: fn(&Usage) -> u64| usage.iter().map(mib).max().unwrap_or(0);
            let (memory, disk) = (peak(|host| host.memory_mib), peak(|host| host.disk_mib));
            eprintln!("{seconds:6.0} s: up to {memory} MiB of memory and {disk} MiB of disk; next: {text}");
            step(hosts, host).map_err(|error| format!("cannot {text}: {error}"))?;
            operations.push((seconds, text));
        }
    }
    Ok(operations)
}

fn sample(hosts: &Hosts, load: &dyn Workload, start: Instant, is_over: &AtomicBool) -> Result<Vec<Sample>, BoxError> {
    let (mut samples, mut before) = (Vec::new(), 0.0);
    while !is_over.load(Ordering::Relaxed) {
        std::thread::sleep(SAMPLE_INTERVAL);
        let (seconds, latencies) = (start.elapsed().as_secs_f64(), load.meter().take_latencies());
        let per_s = latencies.len() as f64 / (seconds - std::mem::replace(&mut before, seconds));
        let p99_ms = latencies.value_at_quantile(0.99) as f64 / 1e3;
        let leftovers = load.leftovers().inspect_err(|_| is_over.store(true, Ordering::Relaxed))?;
        samples.push(Sample { seconds, per_s, p99_ms, hosts: hosts.usage(), leftovers });
    }
    // The load has ended during the last sample.
    samples.pop();
    Ok(samples)
}

/// Each kind of leftover, with its median in each third of the run.
fn levels(samples: &[Sample]) -> impl Iterator<Item = (&'static str, [usize; 3])> {
    let kinds = samples.get(2).into_iter().flat_map(|sample| sample.leftovers.keys());
    kinds.map(|&kind| {
        let median = |third: usize| {
            let part = &samples[third * samples.len() / 3..(third + 1) * samples.len() / 3];
            let mut counts = Vec::from_iter(part.iter().map(|sample| sample.leftovers[kind]));
            counts.sort_unstable();
            counts[counts.len() / 2]
        };
        (kind, [0, 1, 2].map(median))
    })
}

/// Describes each kind of leftover that has not levelled off.
fn leaks(samples: &[Sample]) -> impl Iterator<Item = String> {
    let growing = levels(samples).filter(|(_, [first, _, last])| *last > 2 * first + LEFTOVERS_SLACK);
    growing.map(|(kind, [first, _, last])| format!("the {kind} have grown from {first} to {last}"))
}

/// Describes the growth of a resource on host 1, unless it has levelled off.
fn growth(samples: &[Sample], resource: &str, mib: fn(&Usage) -> u64) -> Option<String> {
    // Not the peak, which one snapshot transfer can set.
    let level = |part: &[Sample]| {
        let mut sizes = Vec::from_iter(part.iter().flat_map(|it| &it.hosts).filter(|host| host.id == 1).map(mib));
        sizes.sort_unstable();
        sizes.get(sizes.len().saturating_sub(1) * 9 / 10).copied()
    };
    let (earlier, last) = samples.split_at(samples.len() / 3 * 2);
    let (earlier, last) = (level(earlier)?, level(last)?);
    (last as f64 > earlier as f64 * GROWTH_MAX)
        .then(|| format!("the {resource} of host 1 has grown from {earlier} to {last} MiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resource_that_keeps_growing_is_a_problem() {
        let run = |mib: fn(u64) -> u64| {
            let host = |at| Usage { id: 1, memory_mib: mib(at), disk_mib: 0 };
            let sample =
                |at| Sample { seconds: 0.0, per_s: 0.0, p99_ms: 0.0, hosts: vec![host(at)], leftovers: Counts::new() };
            growth(&Vec::from_iter((0..30).map(sample)), "memory", |host| host.memory_mib)
        };
        assert_eq!(run(|at| 100 + 10 * at.min(15) + at % 4), None);
        assert_eq!(run(|at| if at == 25 { 200 } else { 100 }), None);
        assert_eq!(run(|at| 100 + 10 * at).as_deref(), Some("the memory of host 1 has grown from 270 to 380 MiB"));
    }

    #[test]
    fn leftovers_that_keep_growing_are_a_problem() {
        let sample = |at: usize| {
            let leftovers =
                Counts::from([("locks", 30 + 10 * at), ("records", if at == 25 { 900 } else { 30 + at % 7 })]);
            Sample { seconds: 0.0, per_s: 0.0, p99_ms: 0.0, hosts: Vec::new(), leftovers }
        };
        let samples = Vec::from_iter((0..30).map(sample));
        assert_eq!(Vec::from_iter(leaks(&samples)), ["the locks have grown from 80 to 280"]);
        assert_eq!(leaks(&samples[..2]).count(), 0);
    }
}
