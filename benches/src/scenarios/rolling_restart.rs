//! Restarts three hosts one after another under load. Each host and the client run in their own process. The client
//! spreads its requests over the serving hosts regardless of the leaders, as a load balancer does, and never retries.

use crate::BoxError;
use crate::harness::child::{self, Groups, Reply, TIMEOUT};
use crate::harness::driver::{Driver, LOAD_MARGIN, Line};
use crate::machines::counter::{Counter, Load};
use crate::report::rows;
use longboat::{GroupConfig, HostOptions};
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

const HOSTS: [u64; 3] = [1, 2, 3];
/// The time between two polls of the leaders.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long the leaders may take to become even after the last restart.
const BALANCE_LIMIT: Duration = Duration::from_secs(60);
/// The deviation from equal shares at which the leaders count as even, in percent.
const EVEN_PERCENT: f64 = 10.0;
/// One request in this many is a linearizable read.
const READ_EVERY: u64 = 4;
const PAYLOAD: &[u8] = &[7; 16];

/// How many groups, under how much load.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Groups, each with a replica on every host.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub groups: u32,
    /// Pause between consecutive requests to a group, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100, value_parser = clap::value_parser!(u64).range(..=60_000))]
    pub every_ms: u64,
    /// Do not call `drain`, so that only `close` moves the leaders.
    #[arg(long)]
    pub close_only: bool,
    /// Internal: run as this host.
    #[arg(long, hide = true, value_name = "ID")]
    pub child: Option<u64>,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct RollingRestartReport {
    /// The number of groups.
    pub groups: u32,
    /// The restart of each host.
    pub restarts: Vec<Restart>,
    /// Requests that succeeded.
    pub requests: u64,
    /// Requests that failed.
    pub requests_failed: u64,
    /// The longest request before the first restart, in milliseconds.
    pub steady_ms_max: f64,
    /// The longest request from the first drain until the leaders were even, in milliseconds.
    pub pause_ms_max: f64,
    /// From the end of the last restart until the leaders were within 10 % of even; `None` if that took over a minute.
    pub balance_s: Option<f64>,
    /// The groups that each host led at the end.
    pub leaders: Vec<u64>,
}

/// The restart of one host.
#[derive(Clone, Debug, Serialize)]
pub struct Restart {
    /// The time to drain and close the host.
    pub stop_s: f64,
    /// The longest request meanwhile, in milliseconds.
    pub stop_ms_max: f64,
    /// From starting the process until it had caught up.
    pub start_s: f64,
    /// The longest request meanwhile, in milliseconds.
    pub start_ms_max: f64,
}

impl RollingRestartReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("rolling-restart: {} groups, three hosts and a client, each in a process\n", self.groups);
        let each = |show: fn(&Restart) -> String| self.restarts.iter().map(show).collect::<Vec<_>>().join(", ");
        head + &rows(&[
            ("stop (longest request)", each(|r| format!("{:.2} s ({:.0} ms)", r.stop_s, r.stop_ms_max))),
            ("start (longest request)", each(|r| format!("{:.2} s ({:.0} ms)", r.start_s, r.start_ms_max))),
            ("requests", self.requests.to_string()),
            ("requests failed", self.requests_failed.to_string()),
            ("longest request before", format!("{:.1} ms", self.steady_ms_max)),
            ("longest request", format!("{:.1} ms", self.pause_ms_max)),
            ("leaders even after", self.balance_s.map_or("never".to_owned(), |seconds| format!("{seconds:.2} s"))),
            ("leaders", format!("{:?}", self.leaders)),
        ])
    }
}

/// Runs the benchmark or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn run(options: &Options, dir: &Path) -> Result<Option<RollingRestartReport>, BoxError> {
    if let Some(id) = options.child {
        let mut host_options = HostOptions::default();
        host_options.leadership.balance = true;
        return child::serve_with(id, dir, host_options, &GroupConfig::default(), handle).map(|()| None);
    }
    let (groups, interval) = (u64::from(options.groups), Duration::from_millis(options.every_ms));
    let mut driver = Driver::start("rolling-restart", dir, HOSTS.len() as u64, 0)?;
    driver.start_groups(&HOSTS, groups)?;
    HOSTS.iter().try_for_each(|host| driver.call(*host, "catch-up").map(drop))?;
    await_balance(&mut driver, groups)?;
    // Stagger the requests, so that some are in flight at every moment.
    driver.start_writes(interval, (0..options.groups).map(|n| (HOSTS[0], interval * n / options.groups)));
    driver.spread_over(&HOSTS)?;
    driver.take_longest_ms();
    driver.run_for(LOAD_MARGIN)?;
    let steady_ms_max = driver.take_longest_ms();

    let restarts = HOSTS.iter().map(|host| restart(&mut driver, *host, options)).collect::<Result<Vec<_>, _>>()?;
    let balance_s = await_balance(&mut driver, groups)?;
    driver.run_for(LOAD_MARGIN)?;
    driver.stop_writes()?;
    let pause_ms_max =
        restarts.iter().map(|r| r.stop_ms_max.max(r.start_ms_max)).fold(driver.take_longest_ms(), f64::max);
    let leaders = count_leaders(&mut driver)?;
    let stats = driver.finish()?;
    stats.failures.iter().for_each(|failure| eprintln!("{failure}"));
    Ok(Some(RollingRestartReport {
        groups: options.groups,
        restarts,
        requests: stats.acknowledged,
        requests_failed: stats.failures.len() as u64,
        steady_ms_max,
        pause_ms_max,
        balance_s,
        leaders,
    }))
}

fn restart(driver: &mut Driver, host: u64, options: &Options) -> Result<Restart, BoxError> {
    driver.spread_over(&Vec::from_iter(HOSTS.into_iter().filter(|other| *other != host)))?;
    let begun = Instant::now();
    if !options.close_only {
        driver.call(host, "drain")?;
    }
    driver.stop(host)?;
    let stop_s = begun.elapsed().as_secs_f64();
    driver.run_for(LOAD_MARGIN)?;
    let (stop_ms_max, begun) = (driver.take_longest_ms(), Instant::now());
    driver.spawn(host)?;
    driver.call(host, "resume")?;
    driver.call(host, "catch-up")?;
    let start_s = begun.elapsed().as_secs_f64();
    driver.spread_over(&HOSTS)?;
    Ok(Restart { stop_s, stop_ms_max, start_s, start_ms_max: driver.take_longest_ms() })
}

/// Returns the seconds until the leaders were even, or `None` at the limit.
fn await_balance(driver: &mut Driver, groups: u64) -> Result<Option<f64>, BoxError> {
    let (begun, share) = (Instant::now(), groups as f64 / HOSTS.len() as f64);
    let is_even = |leaders: &u64| (*leaders as f64 - share).abs() <= (share * EVEN_PERCENT / 100.0).max(1.0);
    while begun.elapsed() < BALANCE_LIMIT {
        if count_leaders(driver)?.iter().all(is_even) {
            return Ok(Some(begun.elapsed().as_secs_f64()));
        }
        driver.run_for(POLL_PERIOD)?;
    }
    Ok(None)
}

fn count_leaders(driver: &mut Driver) -> Result<Vec<u64>, BoxError> {
    HOSTS.iter().map(|host| driver.call(*host, "leads")?.number(1)).collect()
}

/// Executes a command in a child process.
fn handle(groups: &Groups<Counter>, command: &Line) -> Result<Reply, BoxError> {
    // A counter has no history hash.
    let show = |count| format!("{count} 0");
    match command.word(0) {
        "leads" => Ok(child::ready(groups.values().filter(|g| g.is_leader()).count().to_string())),
        "write" if command.number(2)?.is_multiple_of(READ_EVERY) => {
            child::request(groups, command, |g| g.read((), TIMEOUT), show)
        }
        "write" => child::request(groups, command, |g| g.propose(Load::Sent(PAYLOAD), TIMEOUT), show),
        other => Err(format!("unknown command {other:?}").into()),
    }
}
