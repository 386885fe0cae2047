//! Kills hosts under load, and checks that every replica then has every acknowledged write. A hash
//! chain reveals lost, duplicated and reordered writes. The hosts and the client each run in their own process.
//!
//! - `kill` repeatedly kills all three hosts at a random time. That preserves the page cache; the simulator covers
//!   power loss.
//! - `replace` replaces the replicas on host 3 by new ones on host 4. Host 2 requests this, and is killed once all
//!   replacements have started and some are unfinished. Host 1 then repeats the requests.

use crate::BoxError;
use crate::harness::child::{self, Groups, Reply, TIMEOUT};
use crate::harness::driver::{Driver, LOAD_MARGIN, Line, RETRY_DELAY};
use crate::machines::chain::{Chain, Link};
use crate::report::rows;
use longboat::{GroupConfig, HostId, ReplicaId};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::{Duration, Instant};

const HOSTS: [u64; 3] = [1, 2, 3];
/// The groups of `kill`.
const KILL_GROUPS: u64 = 16;
/// How long the hosts of `kill` run under load before each kill.
const LIFE_MS: std::ops::Range<u64> = 100..1500;
/// The host that requests the replacements first, and is killed.
const CALLER: u64 = 2;
/// The host that repeats the requests.
const SUCCESSOR: u64 = 1;
/// The replica to remove, and its host.
const OLD: u64 = 3;
/// The replica to add, and its host.
const NEW: u64 = 4;
/// Retries of a request or write that was refused without effect.
const RETRIES_MAX: u32 = 1000;
/// The time between two polls of the groups' progress.
const POLL_PERIOD: Duration = Duration::from_millis(5);
/// Long, because the new replica may need the entire state.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(120);
/// The applied entries between snapshots. The number is small, so that kills interrupt saves and new replicas need a
/// snapshot.
const SNAPSHOT_ENTRIES: u64 = 200;

/// How often.
#[derive(Clone, Debug, clap::Args)]
pub struct KillOptions {
    /// How many times to kill the hosts.
    #[arg(long, default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub rounds: u32,
    /// Internal: run as this host.
    #[arg(long, hide = true, value_name = "ID")]
    pub child: Option<u64>,
    /// Seed for the kill times [default: random]
    #[arg(long)]
    pub seed: Option<u64>,
}

/// The results of all rounds.
#[derive(Clone, Debug, Default, Serialize)]
pub struct KillReport {
    /// Times that the hosts were killed. The run ends at the first loss.
    pub rounds: u32,
    /// Proposals that were acknowledged.
    pub acknowledged: u64,
    /// An estimate of the proposals that a host lacked after a reopening: 0 only if every acknowledged one was in its
    /// place.
    pub lost: u64,
    /// The longest that opening, electing and reading everything took, in seconds.
    pub reopen_s_max: f64,
}

impl KillReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let table = [
            ("acknowledged proposals", format!("{}", self.acknowledged)),
            ("lost", format!("{}", self.lost)),
            ("longest reopening", format!("{:.2} s", self.reopen_s_max)),
        ];
        format!("kill: {} times SIGKILL under load, three hosts and a client, each in a process\n", self.rounds)
            + &rows(&table)
    }
}

/// How many groups, under how much load.
#[derive(Clone, Debug, clap::Args)]
pub struct ReplaceOptions {
    /// Raft groups; one replica of each is replaced.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub groups: u32,
    /// Pause between consecutive writes to a group, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 5)]
    pub every_ms: u64,
    /// Internal: run as this host.
    #[arg(long, hide = true, value_name = "ID")]
    pub child: Option<u64>,
}

/// The results of the benchmark.
#[derive(Clone, Debug, Default, Serialize)]
pub struct ReplaceReport {
    /// Groups of which one replica was to be replaced.
    pub groups: u32,
    /// Processes: the hosts and this one.
    pub processes: u64,
    /// From the first call to the last outcome, the death of the first caller included.
    pub seconds: f64,
    /// Groups whose replica was replaced.
    pub replaced: u64,
    /// The replacements that were unfinished when the first caller died, and that the second caller completed.
    pub resumed: u64,
    /// Calls that were refused without effect, and retried.
    pub retries: u64,
    /// Calls that failed otherwise.
    pub failed: u64,
    /// Writes that were acknowledged.
    pub acknowledged: u64,
    /// An estimate of the writes that a host lacked in the end: 0 only if every acknowledged one was in its place.
    pub lost: u64,
    /// Writes that were refused without effect, and retried.
    pub writes_repeated: u64,
    /// Writes whose outcome is not known: most were at the host that was killed. They are not retried.
    pub writes_unknown: u64,
    /// The longest that an acknowledged write took, its repetitions included, in milliseconds.
    pub write_ms_max: f64,
}

impl ReplaceReport {
    /// The report as a table.
    pub fn table(&self) -> String {
        let head = format!("replace: {} groups, four hosts and a client, each in a process\n", self.groups);
        head + &rows(&[
            ("replaced", self.replaced.to_string()),
            ("elapsed", format!("{:.2} s", self.seconds)),
            ("resumed after the caller's death", self.resumed.to_string()),
            ("calls retried", self.retries.to_string()),
            ("calls failed", self.failed.to_string()),
            ("writes acknowledged", self.acknowledged.to_string()),
            ("writes lost", self.lost.to_string()),
            ("writes retried", self.writes_repeated.to_string()),
            ("writes of unknown outcome", self.writes_unknown.to_string()),
            ("longest write", format!("{:.1} ms", self.write_ms_max)),
        ])
    }

    /// Whether every replica was replaced, some by the second caller, and nothing was lost.
    pub fn is_good(&self) -> bool {
        self.lost == 0 && self.failed == 0 && self.resumed > 0 && self.replaced == u64::from(self.groups)
    }
}

/// Runs `kill` or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn kill(options: &KillOptions, dir: &Path, is_json: bool) -> Result<Option<KillReport>, BoxError> {
    if let Some(id) = options.child {
        return serve(id, dir).map(|()| None);
    }
    let seed = options.seed.unwrap_or_else(|| fastrand::u64(..));
    let (mut random, mut driver) = (fastrand::Rng::with_seed(seed), Driver::start("kill", dir, 0, RETRIES_MAX)?);
    let open = |driver: &mut Driver| {
        HOSTS.into_iter().try_for_each(|host| driver.spawn(host))?;
        driver.start_groups(&HOSTS, KILL_GROUPS)?;
        await_leaders(driver, KILL_GROUPS)
    };
    open(&mut driver)?;
    let mut report = KillReport::default();
    for round in 1..=options.rounds {
        let hosts = HOSTS.into_iter().cycle().take(KILL_GROUPS as usize);
        driver.start_writes(Duration::ZERO, hosts.map(|host| (host, Duration::ZERO)));
        driver.run_until(
            "a write",
            Duration::ZERO,
            |it| Ok((it.acknowledged() > report.acknowledged).then_some(())),
        )?;
        driver.run_for(Duration::from_millis(random.u64(LIFE_MS)))?;
        driver.kill_all()?;
        let begun = Instant::now();
        open(&mut driver)?;
        (report.rounds, report.lost) = (round, count_lost(&mut driver, HOSTS, KILL_GROUPS)?);
        report.reopen_s_max = report.reopen_s_max.max(begun.elapsed().as_secs_f64());
        report.acknowledged = driver.acknowledged();
        if !is_json {
            eprintln!("seed {seed}, round {round}: {} acknowledged so far, {} lost", report.acknowledged, report.lost);
        }
        if report.lost > 0 {
            break;
        }
        (1..=KILL_GROUPS).for_each(|group| driver.writes_of(group).set_verified());
    }
    driver.finish().map(|_| Some(report))
}

/// Runs `replace` or, with `--child`, one of its hosts.
///
/// # Errors
/// If a host fails, sends a malformed reply or does not reply in time.
pub fn replace(options: &ReplaceOptions, dir: &Path) -> Result<Option<ReplaceReport>, BoxError> {
    if let Some(id) = options.child {
        return serve(id, dir).map(|()| None);
    }
    let groups = u64::from(options.groups);
    let mut driver = Driver::start("replace", dir, NEW, RETRIES_MAX)?;
    driver.start_groups(&HOSTS, groups)?;
    // Only half of the new replicas start now, so the other replacements cannot finish before the caller dies.
    driver.call(NEW, &format!("join 1 {}", groups / 2))?;
    await_leaders(&mut driver, groups)?;
    driver.start_writes(Duration::from_millis(options.every_ms), (0..groups).map(|n| (1 + n % 2, Duration::ZERO)));
    driver.run_for(LOAD_MARGIN)?;

    let begun = Instant::now();
    let mut requests = Requests::default();
    requests.reset(groups);
    driver.run_until("all replacements to start", POLL_PERIOD, |driver| {
        requests.advance(driver, CALLER)?;
        let (running, done) = progress(driver)?;
        Ok((running + done == groups).then_some(()))
    })?;
    driver.kill(CALLER, SUCCESSOR)?;
    requests.take_replies(&mut driver)?;
    let (resumed, _) = progress(&mut driver)?;
    driver.send(NEW, &format!("join {} {groups}", groups / 2 + 1))?;
    requests.reset(groups);
    driver.run_until("all replacements to finish", Duration::ZERO, |driver| {
        requests.advance(driver, SUCCESSOR)?;
        Ok(requests.open.is_empty().then_some(()))
    })?;
    let seconds = begun.elapsed().as_secs_f64();

    driver.run_for(LOAD_MARGIN)?;
    driver.stop_writes()?;
    driver.spawn(CALLER)?;
    driver.start_groups(&[CALLER], groups)?;
    let lost = count_lost(&mut driver, [SUCCESSOR, CALLER, NEW], groups)?;
    let writes = driver.finish()?;
    Ok(Some(ReplaceReport {
        groups: options.groups,
        processes: NEW + 1,
        seconds,
        replaced: requests.replaced.len() as u64,
        resumed,
        retries: requests.retries,
        failed: requests.failed,
        acknowledged: writes.acknowledged,
        lost,
        writes_repeated: writes.retries,
        writes_unknown: writes.failures.len() as u64,
        write_ms_max: writes.acknowledged_ms_max,
    }))
}

/// The replacement requests of all groups.
#[derive(Default)]
struct Requests {
    /// The groups with an unfinished request, and how often it was retried.
    open: BTreeMap<u64, u32>,
    /// The groups whose request must be sent, and when.
    unsent: Vec<(u64, Instant)>,
    replaced: BTreeSet<u64>,
    retries: u64,
    failed: u64,
}

impl Requests {
    /// Schedules a new request for every group.
    fn reset(&mut self, groups: u64) {
        self.open = (1..=groups).map(|group| (group, 0)).collect();
        self.unsent = (1..=groups).map(|group| (group, Instant::now())).collect();
    }

    /// Takes the replies, and sends the requests that are due to `host`.
    fn advance(&mut self, driver: &mut Driver, host: u64) -> Result<(), BoxError> {
        self.take_replies(driver)?;
        let now = Instant::now();
        let mut due = self.unsent.extract_if(.., |(_, due)| *due <= now);
        due.try_for_each(|(group, _)| driver.send(host, &format!("replace {group}")))
    }

    fn take_replies(&mut self, driver: &mut Driver) -> Result<(), BoxError> {
        while let Some(reply) = driver.try_reply("replace") {
            let group = reply.number(1)?;
            let retries = self.open.remove(&group).ok_or_else(|| format!("unexpected reply {:?}", reply.0))?;
            if reply.is_ok() {
                self.replaced.insert(group);
            } else if reply.is_refused() && retries < RETRIES_MAX {
                self.retries += 1;
                self.open.insert(group, retries + 1);
                self.unsent.push((group, Instant::now() + RETRY_DELAY));
            } else {
                self.failed += 1;
                eprintln!("the replica of group {group} was not replaced: {}", reply.detail());
            }
        }
        Ok(())
    }
}

/// The numbers of running and finished replacements, as the successor sees them.
fn progress(driver: &mut Driver) -> Result<(u64, u64), BoxError> {
    let reply = driver.call(SUCCESSOR, "progress")?;
    Ok((reply.number(1)?, reply.number(2)?))
}

fn await_leaders(driver: &mut Driver, groups: u64) -> Result<(), BoxError> {
    driver.run_until("all groups to elect a leader", POLL_PERIOD, |driver| {
        Ok((driver.call(HOSTS[0], "leaders")?.number(1)? == groups).then_some(()))
    })
}

/// Counts the acknowledged writes that are missing or out of order, on the worst replica of each group.
fn count_lost(driver: &mut Driver, hosts: [u64; 3], groups: u64) -> Result<u64, BoxError> {
    let mut lost = BTreeMap::<u64, u64>::new();
    let links_max = (1..=groups).map(|group| driver.writes_of(group).links().len()).max().unwrap_or(0);
    for at in 0..links_max {
        let links = (1..=groups).filter_map(|group| Some((group, *driver.writes_of(group).links().get(at)?))).collect();
        for host in hosts {
            for (group, missing) in check_links(driver, host, &links)? {
                lost.entry(group).and_modify(|most| *most = missing.max(*most)).or_insert(missing);
            }
        }
    }
    Ok(lost.values().sum())
}

/// Returns the groups whose hash chain on `host` does not contain the group's link in `links`, each with an estimate of
/// the number of missing writes.
fn check_links(driver: &mut Driver, host: u64, links: &BTreeMap<u64, Link>) -> Result<Vec<(u64, u64)>, BoxError> {
    let check = |driver: &mut Driver, group| driver.send(host, &format!("check {group} {}", links[&group].count));
    links.keys().try_for_each(|group| check(driver, *group))?;
    let (mut open, mut lost) = (links.len(), Vec::new());
    driver.run_until(&format!("the final reads on host {host}"), RETRY_DELAY, |driver| {
        while let Some(reply) = driver.try_reply("check") {
            let group = reply.number(1)?;
            if reply.is_refused() {
                // The replica has not caught up yet.
                check(driver, group)?;
                continue;
            }
            open -= 1;
            let (expected, found) = (links[&group], if reply.is_ok() { reply.link()? } else { Link::default() });
            if found != expected {
                eprintln!("group {group} on host {host}: expected {expected:?}, found {}", reply.detail());
                lost.push((group, expected.count.saturating_sub(found.count).max(1)));
            }
        }
        Ok((open == 0).then_some(()))
    })?;
    Ok(lost)
}

fn serve(id: u64, dir: &Path) -> Result<(), BoxError> {
    child::serve(id, dir, &GroupConfig { snapshot_entries: SNAPSHOT_ENTRIES, ..GroupConfig::default() }, handle)
}

/// Executes a command in a child process.
fn handle(groups: &Groups<Chain>, command: &Line) -> Result<Reply, BoxError> {
    let (old, new) = (ReplicaId(OLD), ReplicaId(NEW));
    let show = |link: Link| format!("{} {}", link.count, link.hash);
    match command.word(0) {
        "leaders" => Ok(child::ready(groups.values().filter(|g| g.leader().is_some()).count().to_string())),
        "progress" => {
            let memberships: Vec<_> = groups.values().map(|g| g.membership()).collect();
            let running = memberships.iter().filter(|m| m.contains(new) && m.contains(old)).count();
            let done = memberships.iter().filter(|m| m.voters.contains(&new) && !m.contains(old)).count();
            Ok(child::ready(format!("{running} {done}")))
        }
        "write" => {
            let serial = command.number(2)?;
            child::request(groups, command, |g| g.propose(serial, TIMEOUT), show)
        }
        "check" => {
            let count = command.number(2)?;
            child::request(groups, command, |g| g.read(count, TIMEOUT), show)
        }
        "replace" => child::request(
            groups,
            command,
            |g| g.replace_replica(old, new, HostId(NEW), REPLACE_TIMEOUT),
            |_| String::new(),
        ),
        other => Err(format!("unknown command {other:?}").into()),
    }
}
