//! The fault schedule: which faults are injected, when, and for how long.
//!
//! At most two faults are active at once, so the cluster is usually available. Connection resets and admin commands are
//! instantaneous. A host that cannot write may exit, and is restarted when the fault ends.

use crate::hosts::{FIRST_MEMBERS, GROUPS, HOSTS, Hosts, SmallDisk};
use crate::losses::Loss;
use crate::proxy::LinkFaults;
use longboat::driven::Rng;
use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

/// The maximum number of concurrent faults.
const AT_ONCE: usize = 2;
/// The maximum duration of a fault.
pub(crate) const FAULT_MS_MAX: u64 = 60_000;
/// The host whose directory is on the small disk, if one could be mounted.
pub(crate) const SMALL: usize = 2;
/// Three levels of free space. The first rejects proposals, the second also rejects appends, and the third fails all
/// writes.
const FREE_BYTES: [u64; 3] = [200 << 20, 100 << 20, 0];
/// After the nth loss of a directory, the IDs of the replacement replicas start at n times this number.
const AFTER_A_LOSS: u64 = 1_000_000;

/// The size of the deck that faults are drawn from. Frequent faults appear in it twice.
const DRAWN: u64 = 16;

/// Restricts a run to one kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Only {
    /// Network partitions that isolate a host.
    Partitions,
    /// Loss of a data directory, one host at a time.
    Losses,
    /// Slow and hung disks, stuck workers, pauses, and partial and one-way partitions, with checks of availability.
    Gray,
    /// Kills, pauses and partitions of range_redis, while its ranges split, move and merge.
    RangeStore,
    /// Short partitions after which a follower installs a snapshot, under a stream of reads.
    Installs,
    /// Kills, pauses and partitions of hosts and clients that run transactions, while ranges split and merge.
    Transactions,
}

/// A fault with a duration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    Killed { host: usize },
    AllKilled,
    Stopped { host: usize },
    Isolated { host: usize },
    OneWay { from: usize, to: usize },
    Flapping { host: usize },
    Delayed { host: usize, ms: u64 },
    Slow { host: usize, bytes_per_s: u64 },
    Corrupt { host: usize },
    Unplugged { host: usize },
    NoHandles { host: usize },
    LowSpace { left: u64 },
    Wiped { host: usize },
}

/// One fault of each kind, for the coverage check.
const KINDS: [Fault; 14] = [
    Fault::Killed { host: 0 },
    Fault::AllKilled,
    Fault::Stopped { host: 0 },
    Fault::Isolated { host: 0 },
    Fault::OneWay { from: 0, to: 0 },
    Fault::Flapping { host: 0 },
    Fault::Delayed { host: 0, ms: 0 },
    Fault::Slow { host: 0, bytes_per_s: 0 },
    Fault::Corrupt { host: 0 },
    Fault::Unplugged { host: 0 },
    Fault::NoHandles { host: 0 },
    Fault::LowSpace { left: 0 },
    Fault::LowSpace { left: FREE_BYTES[0] },
    Fault::Wiped { host: 0 },
];

impl Fault {
    fn name(self) -> &'static str {
        match self {
            Self::Killed { .. } => "host killed",
            Self::AllKilled => "all hosts killed",
            Self::Stopped { .. } => "host paused",
            Self::Isolated { .. } => "host partitioned",
            Self::OneWay { .. } => "one-way partition",
            Self::Flapping { .. } => "flapping partition",
            Self::Delayed { .. } => "delays",
            Self::Slow { .. } => "slow links",
            Self::Corrupt { .. } => "network corruption",
            Self::Unplugged { .. } => "link down",
            Self::NoHandles { .. } => "out of file descriptors",
            Self::LowSpace { left: 0 } => "disk full",
            Self::LowSpace { .. } => "disk nearly full",
            Self::Wiped { .. } => "directory lost",
        }
    }

    /// Returns the fault's effect on the link from `from` to `to`.
    fn link_faults(self, from: usize, to: usize, now_ms: u64) -> LinkFaults {
        let clear = LinkFaults::default();
        let concerns = |host: usize| from == host || to == host;
        match self {
            Self::Isolated { host } if concerns(host) => LinkFaults { held: true, ..clear },
            Self::Flapping { host } if concerns(host) => LinkFaults { held: (now_ms / 400).is_multiple_of(2), ..clear },
            Self::OneWay { from: a, to: b } if (a, b) == (from, to) => LinkFaults { held: true, ..clear },
            Self::Delayed { host, ms } if concerns(host) => LinkFaults { delay: Duration::from_millis(ms), ..clear },
            Self::Slow { host, bytes_per_s } if concerns(host) => LinkFaults { bytes_per_s, ..clear },
            Self::Corrupt { host } if concerns(host) => LinkFaults { corrupt_one_in: 40, ..clear },
            _ => clear,
        }
    }
}

fn worse(a: LinkFaults, b: LinkFaults) -> LinkFaults {
    // For both fields, 0 means no fault and smaller is worse.
    let least = |a: u64, b: u64| if a == 0 || b == 0 { a.max(b) } else { a.min(b) };
    LinkFaults {
        held: a.held || b.held,
        delay: a.delay.max(b.delay),
        bytes_per_s: least(a.bytes_per_s, b.bytes_per_s),
        corrupt_one_in: least(a.corrupt_one_in, b.corrupt_one_in),
    }
}

/// The faults of a run.
#[derive(Debug)]
pub(crate) struct Faults {
    rng: Rng,
    only: Option<Only>,
    small: Option<SmallDisk>,
    /// The free space on the small disk while it is filled.
    left: Option<u64>,
    active: Vec<(Instant, Fault)>,
    /// The rest of the deck. Drawing without replacement ensures that a long run includes every kind.
    to_draw: Vec<u64>,
    /// The number of low disk space faults drawn.
    low_space_faults: usize,
    next: Instant,
    begun: Instant,
    /// Event counts by name.
    pub(crate) counts: BTreeMap<&'static str, u64>,
    /// The fourth host's replica ID in each group it has joined.
    joined: BTreeMap<u64, u64>,
    next_replica: u64,
    /// The replacement in progress, and the number of directories lost so far.
    loss: Option<Loss>,
    losses: u64,
    /// Each initial member's current replica IDs, by group.
    replicas: [Vec<u64>; FIRST_MEMBERS],
}

impl Faults {
    pub(crate) fn new(seed: u64, small: Option<SmallDisk>, only: Option<Only>) -> Self {
        let now = Instant::now();
        Self {
            rng: Rng::new(seed),
            only,
            small,
            left: None,
            active: Vec::new(),
            to_draw: Vec::new(),
            low_space_faults: 0,
            next: now,
            begun: now,
            counts: BTreeMap::new(),
            joined: BTreeMap::new(),
            next_replica: 100,
            loss: None,
            losses: 0,
            replicas: std::array::from_fn(|host| vec![host as u64 + 1; GROUPS as usize]),
        }
    }

    fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    /// Ends expired faults and injects those that are due. Fails if a host exits unexpectedly or injection fails.
    pub(crate) fn step(&mut self, hosts: &mut Hosts) -> io::Result<()> {
        for n in 0..HOSTS {
            if let Some(status) = hosts.ended(n)? {
                if !hosts.may_end(n) {
                    return Err(io::Error::other(format!("host {} exited unexpectedly: {status}", n + 1)));
                }
                self.count("host exited (no resources)");
            }
        }
        self.note_replaced();
        let now = Instant::now();
        self.active.retain(|(until, _)| *until > now);
        if now >= self.next {
            self.next = now + Duration::from_millis(self.rng.between(300, 3_000));
            if self.only.is_none() && (self.rng.below(3) == 0 || self.active.len() >= AT_ONCE) {
                self.at_once(hosts);
            } else {
                self.begin(hosts)?;
            }
        }
        self.apply(hosts)
    }

    /// Records the new replica IDs if the replacement has finished.
    fn note_replaced(&mut self) {
        if let Some(loss) = self.loss.take_if(|loss| loss.is_over()) {
            let host = loss.host;
            self.replicas[host] = loss.replaced();
            self.count("host's replicas replaced");
        }
    }

    /// Waits up to `within` for the lost replicas to be replaced.
    pub(crate) fn replaced(&mut self, within: Duration) -> Result<(), String> {
        let deadline = Instant::now() + within;
        while let Some(loss) = &self.loss {
            if Instant::now() > deadline {
                return Err(format!("the lost replicas of host {} were not replaced within {within:?}", loss.host + 1));
            }
            std::thread::sleep(Duration::from_millis(10));
            self.note_replaced();
        }
        Ok(())
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self, hosts: &mut Hosts) -> io::Result<()> {
        self.active.clear();
        // Restart the hosts that ran out of a resource, because the shortage could still make them exit.
        for host in 0..HOSTS {
            if hosts.may_end(host) {
                hosts.kill(host);
            }
        }
        self.apply(hosts)
    }

    /// Returns the supported kinds of fault that were never injected.
    pub(crate) fn missing(&self, hosts: &Hosts) -> Vec<&'static str> {
        KINDS
            .iter()
            .filter(|fault| self.is_supported(**fault, hosts))
            .map(|fault| fault.name())
            .filter(|name| !self.counts.contains_key(name))
            .collect()
    }

    /// Returns whether this machine supports the fault.
    fn is_supported(&self, fault: Fault, hosts: &Hosts) -> bool {
        match fault {
            Fault::Unplugged { .. } => hosts.have_cables(),
            Fault::LowSpace { .. } => self.small.is_some(),
            _ => true,
        }
    }

    fn draw(&mut self) -> Fault {
        if self.to_draw.is_empty() {
            self.to_draw.extend(0..DRAWN);
        }
        let rng = &mut self.rng;
        let host = rng.below(HOSTS as u64) as usize;
        let other = (host + 1 + rng.below(HOSTS as u64 - 1) as usize) % HOSTS;
        let drawn = rng.below(self.to_draw.len() as u64) as usize;
        match self.to_draw.swap_remove(drawn) {
            _ if self.only == Some(Only::Partitions) => Fault::Isolated { host },
            _ if self.only == Some(Only::Losses) => Fault::Wiped { host: rng.below(FIRST_MEMBERS as u64) as usize },
            0 | 1 => Fault::Killed { host },
            2 => Fault::AllKilled,
            3 | 4 => Fault::Stopped { host },
            5 => Fault::Isolated { host },
            6 => Fault::OneWay { from: host, to: other },
            7 => Fault::Flapping { host },
            8 => Fault::Delayed { host, ms: rng.between(1, 60) },
            9 => Fault::Slow { host, bytes_per_s: rng.between(20_000, 500_000) },
            10 => Fault::Corrupt { host },
            11 | 12 => Fault::Unplugged { host },
            13 => Fault::NoHandles { host },
            14 => Fault::Wiped { host: rng.below(FIRST_MEMBERS as u64) as usize },
            _ => {
                self.low_space_faults += 1;
                Fault::LowSpace { left: FREE_BYTES[self.low_space_faults % FREE_BYTES.len()] }
            }
        }
    }

    fn begin(&mut self, hosts: &mut Hosts) -> io::Result<()> {
        let fault = self.draw();
        let rng = &mut self.rng;
        let lasts = match fault {
            // The fault can outlast the transport's timeout for unacknowledged data.
            Fault::Unplugged { .. } => rng.between(1_000, 12_000),
            // Sometimes pause the host long enough that its peers drop their connections, although its kernel still
            // accepts their data.
            Fault::Stopped { .. } if rng.below(6) == 0 && self.loss.is_none() => rng.between(20_000, FAULT_MS_MAX),
            _ => rng.between(200, 6_000),
        };
        let soon = Instant::now() + Duration::from_secs(6);
        // Replacing a wiped host needs both other members, so avoid overlap with another loss or a long fault.
        let has_others = || self.loss.is_none() && self.active.iter().all(|(until, _)| *until < soon);
        let possible = self.is_supported(fault, hosts) && (!matches!(fault, Fault::Wiped { .. }) || has_others());
        if !possible {
            return Ok(());
        }
        self.count(fault.name());
        self.active.push((Instant::now() + Duration::from_millis(lasts), fault));
        if let Fault::Wiped { host } = fault {
            hosts.wipe(host)?;
            self.losses += 1;
            let lost = self.replicas[host].clone();
            self.loss = Some(Loss::begin(hosts.addresses(), host, lost, self.losses * AFTER_A_LOSS));
        }
        Ok(())
    }

    /// Applies the active faults to all hosts and links.
    fn apply(&mut self, hosts: &mut Hosts) -> io::Result<()> {
        let lasts = |fault: Fault| self.active.iter().any(|(_, active)| *active == fault);
        let left =
            self.active.iter().filter_map(|(_, f)| if let Fault::LowSpace { left } = f { Some(*left) } else { None });
        let left = left.min();
        if let Some(small) = self.small.as_ref().filter(|_| left != self.left) {
            small.empty();
            if let Some(left) = left {
                small.fill_to(left);
            }
            self.left = left;
        }
        for host in 0..HOSTS {
            let (disk_full, no_handles) = (host == SMALL && left == Some(0), lasts(Fault::NoHandles { host }));
            if lasts(Fault::AllKilled) || lasts(Fault::Killed { host }) || lasts(Fault::Wiped { host }) {
                hosts.kill(host);
            } else if !hosts.runs(host) && !disk_full && !no_handles {
                hosts.start_host(host)?;
            }
            hosts.set_stopped(host, lasts(Fault::Stopped { host }))?;
            hosts.set_plugged(host, !lasts(Fault::Unplugged { host }))?;
            hosts.set_starved(host, no_handles)?;
            if disk_full {
                hosts.allow_exit(host);
            }
        }
        let now_ms = self.begun.elapsed().as_millis() as u64;
        let of = |from, to| self.active.iter().map(move |(_, fault)| fault.link_faults(from, to, now_ms));
        hosts.set_link_faults(|from, to| of(from, to).fold(LinkFaults::default(), worse));
        Ok(())
    }

    /// Resets connections or runs an admin command.
    fn at_once(&mut self, hosts: &Hosts) {
        let asked = self.rng.below(HOSTS as u64) as usize;
        let group = self.rng.between(1, GROUPS);
        let done = match self.rng.below(5) {
            0 => {
                hosts.cut(asked);
                Some("connections dropped")
            }
            1 => {
                let to = self.replicas[self.rng.below(FIRST_MEMBERS as u64) as usize][group as usize - 1];
                hosts.admin(asked, &format!("LONGBOAT TRANSFER {group} {to}")).then_some("leader transferred")
            }
            2 => hosts.admin(asked, &format!("LONGBOAT SNAPSHOT {group}")).then_some("snapshot on request"),
            _ => self.change_members(asked, group, hosts),
        };
        if let Some(done) = done {
            self.count(done);
        }
    }

    /// Adds the fourth host to a group, or removes it.
    fn change_members(&mut self, asked: usize, group: u64, hosts: &Hosts) -> Option<&'static str> {
        if let Some(replica) = self.joined.get(&group) {
            let removed = hosts.admin(asked, &format!("LONGBOAT REMOVE {group} {replica}"));
            return removed.then(|| {
                self.joined.remove(&group);
                "replica removed"
            });
        }
        // A failed attempt also consumes its ID, because IDs are never reused.
        let replica = self.next_replica;
        self.next_replica += 1;
        hosts.admin(HOSTS - 1, &format!("LONGBOAT FORGET {group}"));
        let joins = hosts.admin(HOSTS - 1, &format!("LONGBOAT JOIN {group} {replica}"));
        let added = joins && hosts.admin(asked, &format!("LONGBOAT ADD {group} {replica} {HOSTS}"));
        added.then(|| {
            self.joined.insert(group, replica);
            "replica added"
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_two_faults_on_one_way_the_worse_one_counts() {
        let slow = |bytes_per_s| LinkFaults { bytes_per_s, ..LinkFaults::default() };
        let corrupt = |corrupt_one_in| LinkFaults { corrupt_one_in, ..LinkFaults::default() };
        for (a, b, both) in [
            (slow(20_000), slow(500_000), slow(20_000)),
            (slow(0), slow(500_000), slow(500_000)),
            (corrupt(40), corrupt(0), corrupt(40)),
            (corrupt(40), corrupt(8), corrupt(8)),
        ] {
            assert_eq!((worse(a, b), worse(b, a)), (both, both));
        }
    }
}
