//! Transfers the leadership of all groups from one host to another under load. Three hosts and the client each run in
//! their own process, and the client writes to the host that it last knew as the group's leader.

use crate::BoxError;
use crate::harness::child::{self, Groups, Reply, TIMEOUT};
use crate::harness::driver::{Driver, LOAD_MARGIN, Line};
use crate::machines::counter::{Counter, Load};
use crate::report::rows;
use longboat::{GroupConfig, ReplicaId};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

const HOSTS: u64 = 3;
/// The hosts that lead before and after the transfers.
const FROM: u64 = 1;
const TO: u64 = 2;
/// Retries of a write that was refused without effect.
const RETRIES_MAX: u32 = 200;
/// The time between two polls of the leaders.
const POLL_PERIOD: Duration = Duration::from_millis(100);
const PAYLOAD: &[u8] = &[7; 16];

/// How many groups, under how much load.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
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

/// The results of the benchmark.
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
    /// Of these, while leadership moved.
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
}

/// Runs the benchmark or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn run(options: &Options, dir: &Path) -> Result<Option<TransferReport>, BoxError> {
    if let Some(id) = options.child {
        return child::serve(id, dir, &GroupConfig::default(), handle).map(|()| None);
    }
    let (groups, interval) = (u64::from(options.groups), Duration::from_millis(options.every_ms));
    let mut driver = Driver::start("transfer", dir, HOSTS, RETRIES_MAX)?;
    driver.start_groups(&Vec::from_iter(1..=HOSTS), groups)?;
    gather_leadership(&mut driver, groups)?;
    // Stagger the writes, so that some are in flight at every moment.
    driver.start_writes(interval, (0..options.groups).map(|n| (FROM, interval * n / options.groups)));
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
    let led_by_target = groups_led(&mut driver, TO)?;
    let writes = driver.finish()?;
    writes.failures.iter().for_each(|failure| eprintln!("{failure}"));
    Ok(Some(TransferReport {
        groups: options.groups,
        processes: HOSTS + 1,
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
        let led = (1..=HOSTS).map(|host| groups_led(driver, host)).collect::<Result<Vec<_>, _>>()?;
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

fn groups_led(driver: &mut Driver, host: u64) -> Result<u64, BoxError> {
    driver.call(host, "leads")?.number(1)
}

/// Executes a command in a child process.
fn handle(groups: &Groups<Counter>, command: &Line) -> Result<Reply, BoxError> {
    match command.word(0) {
        "leads" => Ok(child::ready(groups.values().filter(|g| g.is_leader()).count().to_string())),
        // A counter has no history hash.
        "write" => child::request(groups, command, |g| g.propose(Load::Sent(PAYLOAD), TIMEOUT), |n| format!("{n} 0")),
        "transfer" => {
            let to = ReplicaId(command.number(2)?);
            child::request(groups, command, |g| g.transfer_leader(to, TIMEOUT), |_| "done".to_owned())
        }
        other => Err(format!("unknown command {other:?}").into()),
    }
}
