//! Planned changes of leadership under load. Three hosts and the client each run in their own process.
//!
//! - `rolling-restart` restarts the hosts one after another. The client spreads its requests over the serving hosts
//!   regardless of the leaders, as a load balancer does, and never retries.
//! - `transfer` moves all leaders from one host to another. The client writes to the leader that it last knew.

use crate::BoxError;
use crate::harness::child::{self, Groups, Reply, TIMEOUT};
use crate::harness::driver::{Driver, LOAD_MARGIN, Line};
use crate::machines::counter::{Counter, Load};
use crate::report::rows;
use longboat::{GroupConfig, HostOptions, ReplicaId};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

const HOSTS: [u64; 3] = [1, 2, 3];
/// The hosts that lead before and after the transfers.
const FROM: u64 = 1;
const TO: u64 = 2;
/// How often `transfer` retries a write that was refused without effect.
const RETRIES_MAX: u32 = 200;
/// The time between two polls of the leaders.
const POLL_PERIOD: Duration = Duration::from_millis(100);
/// How long the leaders may take to become even after the last restart.
const BALANCE_LIMIT: Duration = Duration::from_secs(60);
/// The deviation from equal shares at which the leaders count as even, in percent.
const EVEN_PERCENT: f64 = 10.0;
/// In a rolling restart, one request in this many is a linearizable read.
const READ_EVERY: u64 = 4;
const PAYLOAD: &[u8] = &[7; 16];

/// How many groups, under how much load.
#[derive(Clone, Debug, clap::Args)]
pub struct RollingRestartOptions {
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

/// The results of `rolling-restart`.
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

/// Runs `rolling-restart` or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn rolling_restart(options: &RollingRestartOptions, dir: &Path) -> Result<Option<RollingRestartReport>, BoxError> {
    if let Some(id) = options.child {
        let mut host_options = HostOptions::default();
        host_options.leadership.balance = true;
        return child::serve_with(id, dir, host_options, &GroupConfig::default(), handle_with_reads).map(|()| None);
    }
    let groups = u64::from(options.groups);
    let mut driver = Driver::start("rolling-restart", dir, HOSTS.len() as u64, 0)?;
    driver.start_groups(&HOSTS, groups)?;
    HOSTS.iter().try_for_each(|host| driver.call(*host, "catch-up").map(drop))?;
    await_balance(&mut driver, groups)?;
    start_load(&mut driver, options.groups, options.every_ms);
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

fn restart(driver: &mut Driver, host: u64, options: &RollingRestartOptions) -> Result<Restart, BoxError> {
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

/// How many groups, under how much load.
#[derive(Clone, Debug, clap::Args)]
pub struct TransferOptions {
    /// Groups whose leadership moves.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub groups: u32,
    /// Pause between consecutive writes to a group, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    pub every_ms: u64,
    /// Internal: run as this host.
    #[arg(long, hide = true, value_name = "ID")]
    pub child: Option<u64>,
}

/// The results of `transfer`.
#[derive(Clone, Debug, Default, Serialize)]
pub struct TransferReport {
    /// Groups whose leadership was to move.
    pub groups: u32,
    /// Processes: the hosts and this one.
    pub processes: u64,
    /// From the first transfer's call to the last one's outcome.
    pub seconds: f64,
    /// Transfers that ended with the target leading.
    pub moved: u64,
    /// Transfers by outcome.
    pub outcomes: BTreeMap<String, u64>,
    /// Groups that the target led at the end.
    pub led_by_target: u64,
    /// Writes that were acknowledged, from before the transfers until after them.
    pub writes: u64,
    /// The acknowledged writes while leadership moved.
    pub writes_meanwhile: u64,
    /// Writes that were refused without effect, and retried.
    pub writes_repeated: u64,
    /// Writes whose outcome is not known, or that were refused for too long.
    pub writes_failed: u64,
    /// The longest that a write took, its repetitions included, in milliseconds.
    pub write_ms_max: f64,
}

impl TransferReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("transfer: {} groups, three hosts and a client, each in a process\n", self.groups);
        let outcomes: Vec<String> = self.outcomes.iter().map(|(what, n)| format!("{n} {what}")).collect();
        head + &rows(&[
            ("leadership moved in", format!("{:.2} s", self.seconds)),
            ("transfers", outcomes.join(", ")),
            ("led by the target after", self.led_by_target.to_string()),
            ("writes", self.writes.to_string()),
            ("writes during the transfers", self.writes_meanwhile.to_string()),
            ("writes retried", self.writes_repeated.to_string()),
            ("writes failed", self.writes_failed.to_string()),
            ("longest write", format!("{:.1} ms", self.write_ms_max)),
        ])
    }

    /// Whether every transfer succeeded and lasted, and no write failed.
    pub fn is_good(&self) -> bool {
        self.moved == u64::from(self.groups) && self.led_by_target == self.moved && self.writes_failed == 0
    }
}

/// Runs `transfer` or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn transfer(options: &TransferOptions, dir: &Path) -> Result<Option<TransferReport>, BoxError> {
    if let Some(id) = options.child {
        return child::serve(id, dir, &GroupConfig::default(), handle).map(|()| None);
    }
    let groups = u64::from(options.groups);
    let mut driver = Driver::start("transfer", dir, HOSTS.len() as u64, RETRIES_MAX)?;
    driver.start_groups(&HOSTS, groups)?;
    gather_leadership(&mut driver, groups)?;
    start_load(&mut driver, options.groups, options.every_ms);
    driver.run_for(LOAD_MARGIN)?;

    let (begun, writes_before) = (Instant::now(), driver.acknowledged());
    request_transfers(&mut driver, groups, TO)?;
    let mut outcomes = BTreeMap::new();
    for _ in 0..groups {
        let reply = driver.reply("transfer")?;
        if reply.is_ok() {
            driver.redirect(reply.number(1)?, TO);
        }
        *outcomes.entry(reply.detail().to_owned()).or_default() += 1;
    }
    let (seconds, writes_meanwhile) = (begun.elapsed().as_secs_f64(), driver.acknowledged() - writes_before);

    driver.run_for(LOAD_MARGIN)?;
    driver.stop_writes()?;
    let led_by_target = count_leaders(&mut driver)?[TO as usize - 1];
    let writes = driver.finish()?;
    writes.failures.iter().for_each(|failure| eprintln!("{failure}"));
    Ok(Some(TransferReport {
        groups: options.groups,
        processes: HOSTS.len() as u64 + 1,
        seconds,
        moved: outcomes.get("done").copied().unwrap_or(0),
        outcomes,
        led_by_target,
        writes: writes.acknowledged,
        writes_meanwhile,
        writes_repeated: writes.retries,
        writes_failed: writes.failures.len() as u64,
        write_ms_max: writes.answered_ms_max,
    }))
}

/// Makes [`FROM`] the leader of all groups.
fn gather_leadership(driver: &mut Driver, groups: u64) -> Result<(), BoxError> {
    driver.run_until(&format!("host {FROM} to lead all groups"), POLL_PERIOD, |driver| {
        let led = count_leaders(driver)?;
        if led.iter().sum::<u64>() == groups {
            if led[FROM as usize - 1] == groups {
                return Ok(Some(()));
            }
            request_transfers(driver, groups, FROM)?;
            (0..groups).try_for_each(|_| driver.reply("transfer").map(drop))?;
        }
        Ok(None)
    })
}

fn request_transfers(driver: &mut Driver, groups: u64, to: u64) -> Result<(), BoxError> {
    let commands: Vec<_> = (1..=groups).map(|group| format!("transfer {group} {to}")).collect();
    driver.send(FROM, &commands.join("\n"))
}

/// Starts the load at [`FROM`]. The requests are staggered, so that some are in flight at every moment.
fn start_load(driver: &mut Driver, groups: u32, every_ms: u64) {
    let interval = Duration::from_millis(every_ms);
    driver.start_writes(interval, (0..groups).map(|n| (FROM, interval * n / groups)));
}

fn count_leaders(driver: &mut Driver) -> Result<Vec<u64>, BoxError> {
    HOSTS.iter().map(|host| driver.call(*host, "leads")?.number(1)).collect()
}

/// Executes a command in a child process.
fn handle(groups: &Groups<Counter>, command: &Line) -> Result<Reply, BoxError> {
    match command.word(0) {
        "leads" => Ok(child::ready(groups.values().filter(|g| g.is_leader()).count().to_string())),
        "transfer" => {
            let to = ReplicaId(command.number(2)?);
            child::request(groups, command, |g| g.transfer_leader(to, TIMEOUT), |_| "done".to_owned())
        }
        "write" => child::request(groups, command, |g| g.propose(Load::Sent(PAYLOAD), TIMEOUT), show),
        other => Err(format!("unknown command {other:?}").into()),
    }
}

fn handle_with_reads(groups: &Groups<Counter>, command: &Line) -> Result<Reply, BoxError> {
    let is_read = command.word(0) == "write" && command.number(2)?.is_multiple_of(READ_EVERY);
    if is_read { child::request(groups, command, |g| g.read((), TIMEOUT), show) } else { handle(groups, command) }
}

/// A counter has no history hash.
fn show(count: u64) -> String {
    format!("{count} 0")
}
