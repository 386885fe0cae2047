//! Measures external clients of the range store: many at once, and many in turn. Their rate and their recovery from an
//! outage are compared with a host without replicas.

mod outage;
pub(crate) mod processes;

use crate::BoxError;
use crate::report::rows;
use crate::scenarios::throughput::seconds;
use clap::{Args, value_parser};
use longboat_ranges::{Kv, Ranges};
use outage::Outage;
use processes::{Child, Client, Hosts};
use serde::Serialize;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use testkit::SetOnDrop;

const ROWS: u32 = 16_000;
const VALUE_BYTES: usize = 128;
/// The clients that come and go together. Half of them are in a process that is killed.
const WAVE: u32 = 50;
/// A host's memory has levelled off if its peak grows by at most this factor from the second third of the waves to the
/// last third.
const GROWTH_MAX: f64 = 1.15;
/// A run with fewer clients than this ends before the hosts' caches are full.
const LEVELLING_CLIENTS_MIN: u32 = 5_000;

/// The options of `external-clients`.
#[derive(Args, Clone, Debug)]
pub struct Options {
    /// The ranges of the key space.
    #[arg(long, default_value_t = 16, value_parser = value_parser!(u32).range(1..=ROWS.into()))]
    pub ranges: u32,
    /// The clients that are connected at once.
    #[arg(long, default_value_t = 1_000, value_parser = value_parser!(u32).range(..=4_000))]
    pub connected: u32,
    /// The clients that come, write and go, in waves of 50.
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(..=10_000_000))]
    pub churn: u32,
    /// Requests in flight while a rate is measured.
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=100_000))]
    pub requests: u32,
    /// The alternating measurements of each rate.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    pub pairs: u32,
    /// Duration of each, in seconds.
    #[arg(long, value_name = "S", default_value_t = 3.0, value_parser = seconds)]
    pub duration: f64,
    #[command(flatten)]
    outage: outage::Options,
    #[command(flatten)]
    child: Child,
}

/// The medians of one kind of request.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Rates {
    /// Through an external client.
    pub external_per_s: f64,
    /// Through a host without replicas.
    pub host_per_s: f64,
    /// The external client's rate divided by the host's rate, for each pair of measurements.
    pub ratio: f64,
}

/// The result of `external-clients`.
#[derive(Clone, Debug, Serialize)]
pub struct ExternalReport {
    /// The clients that were connected to every host at once, and have each written and read then.
    pub connected: u32,
    /// The rate of an additional client's puts while those clients are connected.
    pub puts_beside_them_per_s: f64,
    /// The clients that have come and gone.
    pub churned: u32,
    /// The most resident memory of a host in each third of that phase.
    pub memory_mib: [u64; 3],
    /// The long-lived client's puts in that phase.
    pub long_lived_puts: u64,
    /// Puts of 128 bytes.
    pub puts: Rates,
    /// Linearizable reads.
    pub gets: Rates,
    /// The outage, through an external client.
    pub external_outage: Outage,
    /// The outage, through a host without replicas.
    pub host_outage: Outage,
    /// Why the run has failed.
    pub problems: Vec<String>,
}

impl ExternalReport {
    /// The report as text.
    pub fn table(&self) -> String {
        let rates =
            |it: Rates| format!("{:.0}/s, {:.2} of a host's {:.0}/s", it.external_per_s, it.ratio, it.host_per_s);
        rows(&[
            ("puts", rates(self.puts)),
            ("gets", rates(self.gets)),
            ("outage", self.external_outage.to_string()),
            ("outage, through a host", self.host_outage.to_string()),
            ("connected at once", format!("{}, beside {:.0} puts/s", self.connected, self.puts_beside_them_per_s)),
            ("come and gone", format!("{}, beside {} puts of a long-lived client", self.churned, self.long_lived_puts)),
            ("a host's MiB, by third", format!("{:?}", self.memory_mib)),
        ])
    }
}

/// Runs the benchmark, or one of its processes, for which there is no report.
///
/// # Errors
/// If a process or a request fails.
pub fn run(options: &Options, dir: &Path) -> Result<Option<ExternalReport>, BoxError> {
    longboat_io::allow_open_files();
    if options.child.run(dir)? {
        return Ok(None);
    }
    let mut hosts = Hosts::start(dir, false)?;
    let own = Client::open(hosts.endpoint())?;
    (1..options.ranges).try_for_each(|range| own.kv.split_at((range * ROWS / options.ranges).to_be_bytes()).wait())?;
    // This unmeasured load fills the memtables and caches, whose growth would otherwise look like a memory leak.
    rate(&own.kv, Request::Put, options)?;

    let waves = options.churn.div_ceil(WAVE);
    let (memory_mib, long_lived_puts) = churn(&hosts, &own.kv, waves)?;
    let mut problems = Vec::from_iter(hosts.check_health().err());
    if options.churn >= LEVELLING_CLIENTS_MIN && memory_mib[2] as f64 > GROWTH_MAX * memory_mib[1] as f64 {
        problems.push(format!("a host's memory keeps growing: {memory_mib:?} MiB"));
    }

    let many = (0..options.connected).map(|_| Client::open(hosts.endpoint())).collect::<Result<Vec<_>, _>>()?;
    many.iter().try_for_each(Client::exercise)?;
    let puts_beside_them_per_s = rate(&own.kv, Request::Put, options)?;
    let connected = many.iter().filter(|client| client.is_fully_connected()).count() as u32;
    drop(many);

    let (member, member_kv) = hosts.join_without_replicas()?;
    let [puts, gets] = [Request::Put, Request::Get].map(|request| compare(&own.kv, &member_kv, request, options));
    let (puts, gets, churned) = (puts?, gets?, waves * WAVE);
    let external_outage = outage::run(&mut hosts, &own.kv, puts.external_per_s, &options.outage)?;
    let host_outage = outage::run(&mut hosts, &member_kv, puts.host_per_s, &options.outage)?;
    member.close(processes::TIMEOUT)?;
    hosts.stop()?;
    Ok(Some(ExternalReport {
        connected,
        puts_beside_them_per_s,
        churned,
        memory_mib,
        long_lived_puts,
        puts,
        gets,
        external_outage,
        host_outage,
        problems,
    }))
}

/// Returns the peak memory of each third, and the puts of `long_lived`.
fn churn(hosts: &Hosts, long_lived: &Ranges<Kv>, waves: u32) -> Result<([u64; 3], u64), BoxError> {
    let (is_over, mut memory_mib) = (AtomicBool::new(false), [0; 3]);
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            let mut puts = 0;
            while !is_over.load(Ordering::Relaxed) {
                long_lived.put(random_key(), [7; VALUE_BYTES]).wait()?;
                puts += 1;
                std::thread::sleep(Duration::from_millis(10));
            }
            Ok::<_, BoxError>(puts)
        });
        let stop = SetOnDrop(&is_over);
        for wave in 0..waves {
            let doomed = hosts.start_clients(WAVE / 2)?;
            (0..WAVE / 2).try_for_each(|_| Client::open(hosts.endpoint())?.exercise())?;
            doomed.kill_when_ready()?;
            let peak = &mut memory_mib[(3 * wave / waves) as usize];
            *peak = hosts.memory_mib().max(*peak);
        }
        drop(stop);
        let puts = writer.join().expect("a put does not panic");
        Ok((memory_mib, puts.map_err(|error| format!("the long-lived client has failed: {error}"))?))
    })
}

#[derive(Clone, Copy)]
enum Request {
    Put,
    Get,
}

fn random_key() -> Vec<u8> {
    fastrand::u32(..ROWS).to_be_bytes().to_vec()
}

fn compare(external: &Ranges<Kv>, member: &Ranges<Kv>, request: Request, options: &Options) -> Result<Rates, BoxError> {
    let pair = |number: u32| {
        let order = if number.is_multiple_of(2) { [external, member] } else { [member, external] };
        let (first, second) = (rate(order[0], request, options)?, rate(order[1], request, options)?);
        Ok(if number.is_multiple_of(2) { (first, second) } else { (second, first) })
    };
    let pairs = (0..options.pairs).map(pair).collect::<Result<Vec<_>, BoxError>>()?;
    let median = |figure: fn(&(f64, f64)) -> f64| {
        let mut figures = Vec::from_iter(pairs.iter().map(figure));
        figures.sort_by(f64::total_cmp);
        figures[figures.len() / 2]
    };
    Ok(Rates { external_per_s: median(|it| it.0), host_per_s: median(|it| it.1), ratio: median(|it| it.0 / it.1) })
}

/// Requests per second, from tasks that each have one in flight.
fn rate(kv: &Ranges<Kv>, request: Request, options: &Options) -> Result<f64, BoxError> {
    let (begun, duration) = (Instant::now(), Duration::from_secs_f64(options.duration));
    let task = |kv: Ranges<Kv>| async move {
        let mut done = 0_u64;
        while done == 0 || begun.elapsed() < duration {
            match request {
                Request::Put => kv.put(random_key(), [7; VALUE_BYTES]).await?,
                Request::Get => drop(kv.get(random_key()).await?),
            }
            done += 1;
        }
        Ok::<_, longboat_ranges::Error>(done)
    };
    tokio::runtime::Builder::new_current_thread().build()?.block_on(async {
        let mut done = 0;
        for task in Vec::from_iter((0..options.requests).map(|_| tokio::spawn(task(kv.clone())))) {
            done += task.await??;
        }
        Ok(done as f64 / begun.elapsed().as_secs_f64())
    })
}
