//! Gray faults: one host or link at a time is degraded for a whole period, so every group keeps a healthy connected
//! majority.
//!
//! Besides linearizability, each period checks that every group acknowledges writes within a bound, that no leader
//! moves back and forth, and that leaders leave a slow or hung disk. The hosts balance their leaders, and balancing
//! must not undo those moves.

mod tracer;
mod watch;

use crate::hosts::{self, FIRST_MEMBERS, HOSTS, Hosts, Settings};
use crate::network::Endpoint;
use crate::proxy::LinkFaults;
use longboat::driven::Rng;
use longboat_drivers::client::Reply;
use longboat_drivers::registers::{self, Load, check_histories, note};
use longboat_drivers::{DEADLINE, Result, retry};
use std::path::Path;
use std::time::{Duration, Instant};
use tracer::Tracer;
use watch::Observations;

/// The duration of a fault. Leaders must have left a slow or hung disk by its end.
const PERIOD: Duration = Duration::from_secs(12);
/// The longest time that a group may go without acknowledging a write. This time includes the timeouts of requests that
/// were sent to a leader before it was replaced.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The time between two faults, measured from when all hosts serve again.
const CALM: Duration = Duration::from_secs(2);
/// The duration of a sync on a slow disk.
const SLOW_SYNC: Duration = Duration::from_millis(300);
/// In groups up to this ID, a witness on the last host takes the place of the third voter.
const WITNESS_GROUPS: u64 = 4;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    SlowDisk,
    HungDisk,
    StuckWorker,
    Paused,
    /// Nothing passes between the host and one peer.
    PartialPartition,
    /// Nothing passes from the host to one peer.
    OneWayPartition,
    /// The host sends, but receives nothing.
    NoInput,
    /// The host receives, but sends nothing.
    NoOutput,
}

const KINDS: [Kind; 8] = [
    Kind::SlowDisk,
    Kind::HungDisk,
    Kind::StuckWorker,
    Kind::Paused,
    Kind::PartialPartition,
    Kind::OneWayPartition,
    Kind::NoInput,
    Kind::NoOutput,
];

#[derive(Clone, Copy, Debug)]
struct Fault {
    kind: Kind,
    host: usize,
    peer: usize,
}

impl Fault {
    fn cuts(self, from: usize, to: usize) -> bool {
        match self.kind {
            Kind::PartialPartition => [(from, to), (to, from)].contains(&(self.host, self.peer)),
            Kind::OneWayPartition => (from, to) == (self.host, self.peer),
            Kind::NoInput => to == self.host,
            Kind::NoOutput => from == self.host,
            Kind::SlowDisk | Kind::HungDisk | Kind::StuckWorker | Kind::Paused => false,
        }
    }

    fn is_of_one_link(self) -> bool {
        matches!(self.kind, Kind::PartialPartition | Kind::OneWayPartition)
    }

    /// Injects the fault for one period, or returns `None` if this machine cannot.
    fn observe(self, hosts: &mut Hosts, probes: &[String], rng: &mut Rng) -> Result<Option<Observations>> {
        let pid = hosts.pid(self.host).ok_or("the host does not run")?;
        let tracer = match self.kind {
            Kind::SlowDisk => Some(Tracer::delay_syncs(pid, SLOW_SYNC)),
            Kind::HungDisk => Some(Tracer::delay_syncs(pid, DEADLINE)),
            Kind::StuckWorker => Some(Tracer::stop_worker(pid, rng)),
            _ => None,
        };
        if let Some(Err(error)) = &tracer {
            println!("skipping {self}: {error}");
            return Ok(None);
        }
        hosts.set_stopped(self.host, self.kind == Kind::Paused)?;
        hosts.set_link_faults(|from, to| LinkFaults { held: self.cuts(from, to), ..LinkFaults::default() });
        let mut healthy = hosts.addresses()[..FIRST_MEMBERS].to_vec();
        if !self.is_of_one_link() {
            healthy.remove(self.host);
        }
        let observations = watch::observe(&healthy, probes, PERIOD);
        hosts.set_link_faults(|_, _| LinkFaults::default());
        hosts.set_stopped(self.host, false)?;
        Ok(Some(observations))
    }

    /// Describes each check that failed.
    fn violations(self, seen: &Observations) -> Vec<String> {
        let is_of_disk = matches!(self.kind, Kind::SlowDisk | Kind::HungDisk);
        let mut violations = Vec::new();
        for (group, seen) in seen {
            let leaders: Vec<u64> = seen.leaders.values().copied().collect();
            if seen.longest_pause > PAUSE_MAX {
                violations.push(format!("{self}: group {group} acknowledged no write for {:.1?}", seen.longest_pause));
            }
            if repeats_a_move(&leaders) {
                violations.push(format!("{self}: the leader of group {group} moved back and forth: {leaders:?}"));
            }
            // Each replica has the ID of its host.
            if is_of_disk && leaders.last() == Some(&(self.host as u64 + 1)) {
                violations.push(format!("{self}: that host still leads group {group} after {PERIOD:?}"));
            }
        }
        violations
    }
}

impl std::fmt::Display for Fault {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (host, peer) = (self.host + 1, self.peer + 1);
        match self.kind {
            Kind::SlowDisk => write!(f, "slow disk on host {host}"),
            Kind::HungDisk => write!(f, "hung disk on host {host}"),
            Kind::StuckWorker => write!(f, "stuck worker on host {host}"),
            Kind::Paused => write!(f, "pause of host {host}"),
            Kind::PartialPartition => write!(f, "cut between hosts {host} and {peer}"),
            Kind::OneWayPartition => write!(f, "cut from host {host} to {peer}"),
            Kind::NoInput => write!(f, "cut of all links into host {host}"),
            Kind::NoOutput => write!(f, "cut of all links out of host {host}"),
        }
    }
}

/// Whether a sequence of leaders makes one move twice. Under an unchanging fault, a leader may leave and return once.
fn repeats_a_move(leaders: &[u64]) -> bool {
    let moves: Vec<_> = leaders.windows(2).filter(|pair| pair[0] != pair[1]).collect();
    moves.iter().enumerate().any(|(at, one)| moves[..at].contains(one))
}

/// Starts a cluster in `dir`, and starts new fault periods until `lasts` has elapsed. Returns the availability checks
/// that failed.
pub(crate) fn run(dir: &Path, lasts: Duration, clients: u64, seed: u64, tls: bool) -> Result<Vec<String>> {
    println!("seed {seed}, gray faults for {lasts:.0?}, {HOSTS} hosts in {}", dir.display());
    std::fs::create_dir_all(dir)?;
    let data = std::array::from_fn(|n| dir.join(format!("host-{}", n + 1)));
    let settings = Settings { tls, compaction_overhead: 50, balance_leaders: true };
    let mut hosts = Hosts::start(dir, data, Endpoint::near(HOSTS)?, settings)?;
    let (addresses, epoch) = (hosts.addresses(), Instant::now());
    let members = &addresses[..FIRST_MEMBERS];
    let mut history = registers::ask_everything(members, 1, epoch, DEADLINE)?;
    hosts.stop_repairs()?;
    let probes = watch::probes(members[0])?;
    (1..=WITNESS_GROUPS).try_for_each(|group| swap_voter_for_witness(&hosts, group))?;

    let load = Load::start(clients, &addresses, seed, epoch)?;
    let (mut rng, mut deck, mut violations, began) = (Rng::new(seed), Vec::new(), Vec::new(), Instant::now());
    while began.elapsed() < lasts {
        std::thread::sleep(CALM);
        if deck.is_empty() {
            deck.extend(KINDS);
        }
        let kind = deck.swap_remove(rng.below(deck.len() as u64) as usize);
        let host = rng.below(FIRST_MEMBERS as u64) as usize;
        let fault = Fault { kind, host, peer: (host + rng.between(1, 2) as usize) % FIRST_MEMBERS };
        load.reconnect();
        let Some(seen) = fault.observe(&mut hosts, &probes, &mut rng)? else {
            violations
                .push(format!("{fault} was not injected: it needs strace, and the right to attach it to a process"));
            continue;
        };
        let pause = seen.values().map(|group| group.longest_pause).max().unwrap_or_default();
        let elections: usize = seen.values().map(|group| group.leaders.len().saturating_sub(1)).sum();
        println!("{:32} longest pause {:.1} s, {elections} new leaders", fault.to_string(), pause.as_secs_f64());
        violations.extend(fault.violations(&seen));
        history.extend(registers::read_everything(members, epoch, DEADLINE)?);
    }
    let mut keys = load.finish();
    note(&mut keys, history);
    note(&mut keys, registers::ask_everything(members, 2, epoch, DEADLINE)?);
    check_histories(&keys)?;
    hosts.check_logs()?;
    Ok(violations)
}

/// Leaves a group with two voters and a witness.
fn swap_voter_for_witness(hosts: &Hosts, group: u64) -> Result {
    retry("a witness", || {
        let Some(Reply::Array(lines)) = hosts::ask(hosts.addresses()[0], &format!("LONGBOAT MEMBERS {group}")) else {
            return Err("host 1 lists no members".into());
        };
        let has = |id: usize| {
            let prefix = format!("replica {id} ");
            lines.iter().any(|line| matches!(line, Reply::Bulk(Some(line)) if line.starts_with(prefix.as_bytes())))
        };
        if !has(HOSTS) {
            hosts.admin(HOSTS - 1, &format!("LONGBOAT JOIN {group} {HOSTS} WITNESS"));
            hosts.admin(0, &format!("LONGBOAT ADD {group} {HOSTS} {HOSTS} WITNESS"));
        } else if has(FIRST_MEMBERS) {
            hosts.admin(0, &format!("LONGBOAT REMOVE {group} {FIRST_MEMBERS}"));
        } else {
            return Ok(());
        }
        Err(format!("group {group} has the members {lines:?}").into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations(kind: Kind, pause_s: u64, leaders: &[u64]) -> Vec<String> {
        let leaders = (1..).zip(leaders.iter().copied()).collect();
        let seen = watch::Observation { longest_pause: Duration::from_secs(pause_s), leaders };
        Fault { kind, host: 0, peer: 1 }.violations(&[(7, seen)].into())
    }

    #[test]
    fn long_pauses_repeated_moves_and_leaders_on_slow_disks_are_flagged() {
        assert_eq!(violations(Kind::SlowDisk, 2, &[1, 2, 2, 3]), [""; 0]);
        assert_eq!(violations(Kind::PartialPartition, 2, &[1, 2, 1]), [""; 0]);
        assert_eq!(violations(Kind::Paused, 9, &[2]), ["pause of host 1: group 7 acknowledged no write for 9.0s"]);
        assert!(violations(Kind::SlowDisk, 2, &[1, 2, 1, 2])[0].contains("back and forth"));
        assert!(violations(Kind::SlowDisk, 2, &[1])[0].contains("still leads"));
    }
}
