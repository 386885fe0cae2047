//! Times the creation of many groups, the loss of a host and a restart of all hosts.
//!
//! Each host is a process, so that a lost host stops using the CPU at once, and a cluster that never becomes ready can
//! be killed at the limit.

use crate::harness::child::{self, Groups, Reply, TIMEOUT};
use crate::harness::cluster::{BoxError, HOSTS};
use crate::harness::driver::{Driver, Line};
use crate::machines::counter::{Counter, Load};
use crate::report::{rows, time_or};
use crate::scenarios::throughput::seconds;
use longboat::{Group, GroupConfig};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// The command of a probe.
const PAYLOAD: &[u8] = &[7; 128];
/// The time between two writes to a probed group, and between two polls for leaders. Writes overlap, so that a write
/// that was forwarded to the lost host does not delay the next.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);
/// In commands and replies: no host, or no group.
const NONE: u64 = 0;

/// The cluster and its probes.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Raft groups, each with a replica on each of the three hosts.
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    pub groups: u32,
    /// Random groups that are sent writes in each phase.
    #[arg(long, default_value_t = 32, value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub probes: u32,
    /// Seconds without requests before the host is lost. By default groups quiesce after 5.
    #[arg(long, value_name = "S", default_value_t = 8.0, value_parser = seconds)]
    pub idle: f64,
    /// Seconds that each phase may take.
    #[arg(long, value_name = "S", default_value_t = 60.0, value_parser = seconds)]
    pub limit: f64,
    /// Internal: run as this host.
    #[arg(long, hide = true)]
    pub child: Option<u64>,
}

/// The results of one run. `longboat-bench failover --help` describes the fields.
#[derive(Clone, Debug, Default, Serialize)]
pub struct FailoverReport {
    groups: u32,
    ready: bool,
    election_timeout_s: f64,
    groups_lost: u64,
    create: Phase,
    loss: Phase,
    restart: Phase,
}

/// The times of one phase, from its beginning.
#[derive(Clone, Copy, Debug, Default, Serialize)]
struct Phase {
    started_s: Option<f64>,
    leaders_s: Option<f64>,
    probes: usize,
    served: usize,
    served_p50_s: Option<f64>,
    served_max_s: Option<f64>,
    served_p50_timeouts: Option<f64>,
    served_max_timeouts: Option<f64>,
}

/// The host processes, and the phase that they are in.
struct Hosts {
    driver: Driver,
    running: Vec<u64>,
    /// The host that is down, or [`NONE`].
    lost: u64,
    begun: Instant,
    limit: Duration,
}

/// Runs the phases in a temporary directory under `dir`, or one host if this is a child process. A phase that does not
/// finish is a result, not an error.
///
/// # Errors
/// When a host can't be started, or fails.
pub fn run(options: &Options, dir: &Path) -> Result<Option<FailoverReport>, BoxError> {
    if let Some(id) = options.child {
        return child::serve(id, dir, &GroupConfig::default(), handle).map(|()| None);
    }
    let mut report = FailoverReport {
        groups: options.groups,
        election_timeout_s: election_timeout_s(),
        ..FailoverReport::default()
    };
    let (dir, limit) = (tempfile::tempdir_in(dir)?, Duration::from_secs_f64(options.limit));
    let probes = fastrand::choose_multiple(1..=u64::from(options.groups), options.probes as usize);

    let mut hosts = Hosts::spawn(dir.path(), limit)?;
    hosts.begun = Instant::now();
    report.create = hosts.start(&format!("start 1 {}", options.groups), &probes)?;
    if !report.create.is_finished() {
        return Ok(Some(report));
    }

    std::thread::sleep(Duration::from_secs_f64(options.idle));
    let (groups_lost, lost_probes) = hosts.kill_busiest(options.probes)?;
    (report.groups_lost, report.loss) = (groups_lost, hosts.await_service(0.0, &lost_probes)?);
    if !report.loss.is_finished() {
        return Ok(Some(report));
    }

    drop(hosts);
    report.restart = Hosts::spawn(dir.path(), limit)?.start("resume", &probes)?;
    report.ready = report.restart.is_finished();
    Ok(Some(report))
}

impl Hosts {
    fn spawn(dir: &Path, limit: Duration) -> Result<Self, BoxError> {
        let begun = Instant::now();
        let driver = Driver::start("failover", dir, HOSTS as u64, 0)?;
        Ok(Self { driver, running: (1..=HOSTS as u64).collect(), lost: NONE, begun, limit })
    }

    /// Starts the replicas of all hosts with `command`, and waits for service.
    fn start(&mut self, command: &str, probes: &[u64]) -> Result<Phase, BoxError> {
        self.running.iter().try_for_each(|&host| self.driver.send(host, command))?;
        let verb = command.split(' ').next().unwrap_or(command);
        let mut starting = self.running.len();
        while starting > 0 {
            if self.begun.elapsed() >= self.limit {
                return Ok(Phase::default());
            }
            self.driver.run_for(Duration::ZERO)?;
            starting -= usize::from(self.driver.try_reply(verb).is_some());
        }
        self.await_service(self.begun.elapsed().as_secs_f64(), probes)
    }

    /// Kills the host that leads the most groups. Returns their number, and up to `probes` of them.
    fn kill_busiest(&mut self, probes: u32) -> Result<(u64, Vec<u64>), BoxError> {
        let mut busiest = (0, NONE, Vec::new());
        for &host in &self.running {
            let reply = self.driver.call(host, &format!("led {probes}"))?;
            let sample = (2..).map_while(|word| reply.number(word).ok()).collect();
            busiest = busiest.max((reply.number(1)?, host, sample));
        }
        let (led, lost, sample) = busiest;
        self.running.retain(|&host| host != lost);
        (self.lost, self.begun) = (lost, Instant::now());
        self.driver.kill(lost, self.running[0])?;
        Ok((led, sample))
    }

    /// Waits until every running host knows all leaders and each probed group has completed a write, or the limit.
    fn await_service(&mut self, started_s: f64, probes: &[u64]) -> Result<Phase, BoxError> {
        // Drop the replies to an earlier phase's writes.
        while self.driver.try_reply("probe").is_some() {}
        let mut unserved: BTreeMap<u64, u64> =
            probes.iter().copied().zip(self.running.iter().copied().cycle()).collect();
        // The hosts to poll next, each with the group that last had no leader there.
        let mut to_poll: Vec<(u64, u64)> = self.running.iter().map(|&host| (host, 1)).collect();
        let (mut unready, mut leaders_s, mut served_s) = (to_poll.len(), None, Vec::new());
        let mut due = Instant::now();
        while (unready > 0 || !unserved.is_empty()) && self.begun.elapsed() < self.limit {
            if Instant::now() >= due {
                due = Instant::now() + PROBE_INTERVAL;
                unserved.iter().try_for_each(|(group, &host)| self.driver.send(host, &format!("probe {group}")))?;
                for (host, from) in to_poll.drain(..) {
                    self.driver.send(host, &format!("unready {host} {from} {}", self.lost))?;
                }
            }
            self.driver.run_for(Duration::ZERO)?;
            let now_s = self.begun.elapsed().as_secs_f64();
            while let Some(reply) = self.driver.try_reply("probe") {
                if reply.is_ok() && unserved.remove(&reply.number(1)?).is_some() {
                    served_s.push(now_s);
                }
            }
            while let Some(reply) = self.driver.try_reply("unready") {
                match reply.number(2)? {
                    NONE => unready -= 1,
                    group => to_poll.push((reply.number(1)?, group)),
                }
                leaders_s = (unready == 0).then_some(now_s);
            }
        }
        Ok(Phase::new(started_s, leaders_s, probes.len(), &served_s))
    }
}

/// The commands of a host:
/// - `probe GROUP` writes to the group.
/// - `led N` replies with the number of groups that the host leads, and up to N of them at random.
/// - `unready HOST FROM LOST` replies with HOST and a group that is not ready, searching all from FROM on.
fn handle(groups: &Groups<Counter>, command: &Line) -> Result<Reply, BoxError> {
    match command.word(0) {
        "probe" => {
            child::request(groups, command, |group| group.propose(Load::Sent(PAYLOAD), TIMEOUT), |n| n.to_string())
        }
        "led" => {
            let led: Vec<_> = groups.values().filter(|group| group.is_leader()).collect();
            let sample = fastrand::choose_multiple(&led, command.number(1)? as usize);
            let sample: String = sample.iter().map(|group| format!(" {}", group.id().0)).collect();
            Ok(child::ready(format!("{}{sample}", led.len())))
        }
        "unready" => {
            let (from, lost) = (command.number(2)?, command.number(3)?);
            let unready = groups.range(from..).chain(groups.range(..from)).find(|(_, group)| !is_ready(group, lost));
            Ok(child::ready(format!("{} {}", command.word(1), unready.map_or(NONE, |(&id, _)| id))))
        }
        verb => Err(format!("unknown command {verb:?}").into()),
    }
}

/// A replica has the ID of its host.
fn is_ready(group: &Group<Counter>, lost: u64) -> bool {
    let info = group.info();
    info.leader.is_some_and(|leader| leader.0 != lost) && info.applied >= info.commit
}

fn election_timeout_s() -> f64 {
    GroupConfig::default().election_timeout_ms as f64 / 1e3
}

impl Phase {
    /// `served_s` is in ascending order. A quantile that falls on an unserved probe is `None`.
    fn new(started_s: f64, leaders_s: Option<f64>, probes: usize, served_s: &[f64]) -> Self {
        let last = probes.saturating_sub(1);
        let [served_p50_s, served_max_s] = [last / 2, last].map(|rank| served_s.get(rank).copied());
        let in_timeouts = |seconds: f64| seconds / election_timeout_s();
        Self {
            started_s: Some(started_s),
            leaders_s,
            probes,
            served: served_s.len(),
            served_p50_s,
            served_max_s,
            served_p50_timeouts: served_p50_s.map(in_timeouts),
            served_max_timeouts: served_max_s.map(in_timeouts),
        }
    }

    fn is_finished(&self) -> bool {
        self.leaders_s.is_some() && self.served == self.probes
    }
}

impl FailoverReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let mut out = format!(
            "failover: {} groups on three host processes, election timeout {} s, fsync on\n",
            self.groups, self.election_timeout_s
        );
        let loss = format!("loss of the host that led {} groups", self.groups_lost);
        for (title, phase) in [("creation", &self.create), (&loss, &self.loss), ("restart of all hosts", &self.restart)]
        {
            out += &format!("{title}\n");
            out += &rows(&[
                ("all replicas running after", time_or(phase.started_s, "not started")),
                ("write served after, p50", time_or(phase.served_p50_s, "not served")),
                ("write served after, longest", time_or(phase.served_max_s, "not served")),
                ("all leaders known after", time_or(phase.leaders_s, "not ready")),
            ]);
            if !phase.is_finished() {
                break;
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unserved_probes_count_as_the_slowest() {
        let phase = Phase::new(0.0, Some(4.0), 5, &[1.0, 2.0, 3.0]);
        assert_eq!((phase.served_p50_s, phase.served_max_s, phase.is_finished()), (Some(3.0), None, false));
    }
}
