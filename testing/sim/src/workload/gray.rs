//! Runs with gray faults: calm periods alternate with periods of unchanging faults.
//!
//! In each period, every group with a healthy connected majority must acknowledge writes within a bound, leaders must
//! leave slow and stuck hosts, and no leader may move back and forth. See [`crate::check::availability`].
//!
//! Invariant: faults begin only when all replicas have caught up, so an outage has no cause in an earlier period.

use crate::check::availability::{healthy_voters, repeated_move};
use crate::env::host::Role;
use crate::env::network::Streams;
use crate::faults::gray::GrayFault;
use crate::swarm::{Swarm, members};
use crate::workload::client::applied_here;
use crate::world::World;
use longboat_engine::Balancing;
use longboat_raft::{GroupId, HostId, Index, ReplicaId, Rng, Time};
use std::sync::Arc;

/// The first seed with periods of gray faults. The seeds from here up to the mixed seeds have no other faults and no
/// operator.
pub const FIRST_SEED: u64 = 6_000_000;

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000 * MILLI;
/// A group must acknowledge a write within this many election timeouts. A failover takes up to three, and each split
/// vote two more.
const SERVE_TIMEOUTS: u64 = 10;
/// Leaders must have left a slow or stuck host after this time.
const LEAVE_NANOS: u64 = 12 * SECOND;
/// A calm period ends within this time. It allows for a snapshot transfer that is abandoned after 30 s.
const RECOVER_NANOS: u64 = 90 * SECOND;
/// A burst is this many commands of this size, on links of this rate. The leader is paused after `BURST_NANOS`, while
/// the burst is still in transit.
const BURST_COMMANDS: usize = 24;
const BURST_COMMAND_BYTES: usize = 24 << 10;
const BURST_BYTES_PER_S: u64 = 1 << 20;
const BURST_NANOS: u64 = 150 * MILLI;

/// The faults of one period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    SlowDisk,
    HungDisk,
    StuckWorker,
    Pause,
    /// A leader is paused while its links are full.
    PauseInBurst,
    /// One link is cut, in one direction or both.
    OneLink,
    /// All links into a host, or out of it, are cut.
    OneWayIsolation,
    /// A host keeps its link to only one peer.
    Bridge,
    /// Random links are cut, in one direction or both.
    RandomLinks,
    /// The links into a host are slow.
    SlowLinks,
    /// A fault of a host, and a second fault of a host or a link.
    Two,
}

const HOST_KINDS: [Kind; 4] = [Kind::SlowDisk, Kind::HungDisk, Kind::StuckWorker, Kind::Pause];
const OTHER_KINDS: [Kind; 7] = [
    Kind::PauseInBurst,
    Kind::OneLink,
    Kind::OneWayIsolation,
    Kind::Bridge,
    Kind::RandomLinks,
    Kind::SlowLinks,
    Kind::Two,
];

/// The gray faults of one run.
#[derive(Clone, Debug)]
pub struct GrayPlan {
    rng: Rng,
    balancing: Option<Balancing>,
}

impl Swarm {
    /// Draws the configuration of a run with gray faults. Its timeouts are near the defaults, because a host's health
    /// also depends on absolute times.
    pub(crate) fn draw_gray(rng: &mut Rng) -> Self {
        let mut swarm = Self::quiet(rng, 0);
        swarm.hosts = *rng.pick(&[3, 3, 4, 5, 5]);
        for group in (1..=rng.between(2, 6)).map(GroupId) {
            let mut hosts = members(rng, swarm.hosts);
            if hosts.len() == 4 {
                hosts.remove(rng.below(4) as usize);
            }
            // The witness is never the first member, because that member may be the preferred leader.
            if hosts.len() == 3 && rng.chance(400) {
                swarm.witnesses.insert((group, *rng.pick(&hosts[1..])));
            }
            swarm.groups.push((group, hosts));
        }
        swarm.set_heartbeat(*rng.pick(&[125, 250]) * MILLI, 4);
        swarm.quiesce_after_nanos = *rng.pick(&[0, 2, 2]) * swarm.election_timeout_nanos;
        swarm.timeout_nanos = 4 * swarm.election_timeout_nanos;
        swarm.request_every_nanos = rng.magnitude(100, 500) * MILLI;
        swarm.fault_nanos = rng.between(20, 50) * SECOND;
        (swarm.step_workers, swarm.apply_workers) = (*rng.pick(&[1, 2]), 1);
        swarm.ballast = swarm.ballast.min(1000);
        // The limits must allow a whole burst.
        (swarm.padding_max, swarm.large) = (swarm.padding_max.min(32), (0, BURST_COMMAND_BYTES));
        swarm.segment_bytes = 1 << 20;
        swarm.streams = rng.chance(600).then_some(Streams { window_bytes: 32 << 10, garble_permille: 0 });
        swarm.preferred = rng.chance(350).then_some(ReplicaId(1));
        let balancing = Balancing { interval_nanos: rng.magnitude(200, 2_000) * MILLI, tolerance_percent: 5 };
        swarm.gray = Some(GrayPlan { balancing: rng.chance(400).then_some(balancing), rng: rng.fork() });
        swarm
    }
}

impl World {
    /// Alternates between calm and faults until `until`, and ends the period that is then in progress.
    pub(crate) fn run_gray(&mut self, plan: &GrayPlan, until: Time) {
        let (mut rng, swarm) = (plan.rng.clone(), Arc::clone(&self.around.swarm));
        self.run_for(MILLI);
        for incarnation in self.hosts.iter().filter_map(|host| host.incarnation.as_ref()) {
            plan.balancing.into_iter().for_each(|balancing| incarnation.host.shared.leadership.balance(balancing));
        }
        loop {
            self.recover();
            if self.now() >= until || self.around.oracle.is_violated() {
                return;
            }
            if rng.chance(300) {
                // Stay idle for long enough that the faults hit quiesced groups.
                self.run_for(swarm.quiesce_after_nanos + swarm.election_timeout_nanos);
            }
            let group = rng.pick(&swarm.groups).0;
            let has_witness = swarm.witnesses.iter().any(|witness| witness.0 == group);
            let kind = if has_witness && rng.chance(300) {
                Kind::PauseInBurst
            } else {
                *if rng.chance(500) { rng.pick(&HOST_KINDS) } else { rng.pick(&OTHER_KINDS) }
            };
            let leader = self.leader_of(group).filter(|_| rng.chance(750));
            let host = leader.unwrap_or(HostId(rng.between(1, swarm.hosts)));
            if kind == Kind::PauseInBurst {
                self.burst(host, group);
            }
            let faults = draw_faults(&mut rng, kind, host, &swarm);
            let nanos = LEAVE_NANOS + rng.between(2, 8) * SECOND;
            faults.iter().for_each(|fault| self.inject(*fault, nanos));
            let end = self.now().plus_nanos(nanos);
            self.check_period(&faults, |w| w.now() >= end);
        }
    }

    fn run_for(&mut self, nanos: u64) {
        self.run_until(self.now().plus_nanos(nanos), |_| false);
    }

    /// Fills the links out of a host with commands for a group.
    fn burst(&mut self, host: HostId, group: GroupId) {
        let swarm = Arc::clone(&self.around.swarm);
        for to in others(&swarm, host) {
            self.inject(GrayFault::SlowLink { from: host, to, bytes_per_s: BURST_BYTES_PER_S }, 2 * BURST_NANOS);
        }
        let deadline = self.now_at(host).plus_nanos(swarm.timeout_nanos);
        if let Some(replica) = self.replica(host, group).filter(|replica| !replica.witness) {
            for _ in 0..BURST_COMMANDS {
                self.clients.write(host, &replica, BURST_COMMAND_BYTES, deadline);
            }
        }
        self.run_for(BURST_NANOS);
    }

    /// Runs a calm period, until every replica keeps up: it has what was applied an election timeout earlier.
    fn recover(&mut self) {
        let swarm = Arc::clone(&self.around.swarm);
        let applied = |w: &Self| Vec::from_iter(swarm.groups.iter().map(|group| w.around.oracle.last_applied(group.0)));
        let (start, mut targets) = (self.now(), applied(self));
        let obstacle = |w: &Self, targets: &[Index]| {
            swarm.groups.iter().zip(targets).find_map(|((group, hosts), target)| {
                let lags = |host: &&HostId| w.replica(**host, *group).is_none_or(|r| applied_here(&r) < *target);
                let leaderless = || w.leader_of(*group).is_none().then(|| format!("group {group} has no leader"));
                hosts.iter().find(lags).map(|host| format!("group {group} lags on host {host}")).or_else(leaderless)
            })
        };
        let (mut calm_since, mut checked_at, mut found) = (start, None, None);
        self.check_period(&[], |w| {
            if checked_at.replace(w.now()) != Some(w.now()) {
                found = obstacle(w, &std::mem::replace(&mut targets, applied(w)));
            }
            if found.is_some() {
                calm_since = w.now();
            }
            let is_calm = w.now().nanos_since(calm_since) >= 2 * swarm.election_timeout_nanos;
            is_calm || w.now().nanos_since(start) >= RECOVER_NANOS
        });
        if let Some(what) = found.filter(|_| self.now().nanos_since(start) >= RECOVER_NANOS) {
            self.around.oracle.violate(format!("no recovery from gray faults: {what}"));
        }
    }

    /// Runs under `faults` until `is_over`, and checks the groups that have a healthy connected majority.
    fn check_period(&mut self, faults: &[GrayFault], mut is_over: impl FnMut(&Self) -> bool) {
        let (swarm, oracle) = (Arc::clone(&self.around.swarm), Arc::clone(&self.around.oracle));
        let timeout = swarm.election_timeout_nanos;
        let groups = swarm.groups.iter().map(|(group, hosts)| {
            let witness = hosts.iter().copied().find(|host| swarm.is_witness(*group, *host));
            (*group, healthy_voters(hosts, witness, faults), oracle.leaders(*group).len().saturating_sub(1))
        });
        let groups: Vec<_> = groups.filter(|(_, voters, _)| !voters.is_empty()).collect();
        let violate = |w: &Self, what: &str, group: GroupId, detail: String| {
            oracle.violate(format!("{what}: group {group} {detail} under {faults:?}: {}", w.describe(group)));
        };
        let (start, mut round_start, mut round) = (self.now(), self.now(), 0);
        self.busy = true;
        self.clients.expect_progress();
        while !is_over(self) && !oracle.is_violated() {
            let waited = self.now().nanos_since(round_start);
            for (group, voters, _) in &groups {
                if self.clients.has_progressed(*group) {
                    continue;
                }
                if waited >= SERVE_TIMEOUTS * timeout {
                    let detail = format!("acknowledged no write in {} ms", waited / MILLI);
                    violate(self, "a healthy connected majority does not serve", *group, detail);
                }
                // Some voters may not reach the leader, so a retry goes through all of them.
                let through = if waited == 0 { &voters[round % voters.len()..][..1] } else { voters };
                through.iter().for_each(|host| self.probe(*group, *host));
            }
            self.run_for(timeout);
            if groups.iter().all(|(group, ..)| self.clients.has_progressed(*group)) {
                (round_start, round) = (self.now(), round + 1);
                self.clients.expect_progress();
            }
            // Require leaders to move only if no link is faulty, since a leader may be unable to reach a healthy voter
            // across a cut link.
            let must_have_left = self.now().nanos_since(start) >= LEAVE_NANOS
                && !is_over(self)
                && faults.iter().all(|fault| fault.host().is_some());
            for (group, _, first) in &groups {
                let leaders = &oracle.leaders(*group)[*first..];
                if repeated_move(leaders).is_some() {
                    violate(self, "leaders move back and forth", *group, format!("was led by {leaders:?}"));
                }
                let leader =
                    self.leader_of(*group).filter(|host| faults.iter().any(|fault| fault.hinders_leaders(*host)));
                if let Some(host) = leader.filter(|_| must_have_left) {
                    violate(self, "a leader stays on a slow or stuck host", *group, format!("is led by host {host}"));
                }
            }
        }
        self.busy = false;
    }
}

fn others(swarm: &Swarm, host: HostId) -> Vec<HostId> {
    (1..=swarm.hosts).map(HostId).filter(|other| *other != host).collect()
}

/// Draws gray faults of a random kind that involve `host`. Runs whose disks have no latency get no disk faults: see
/// [`Swarm::make_disks_prompt`].
pub(crate) fn draw_any_faults(rng: &mut Rng, host: HostId, swarm: &Swarm) -> Vec<GrayFault> {
    let kind = *if rng.chance(500) { rng.pick(&HOST_KINDS) } else { rng.pick(&OTHER_KINDS) };
    let is_of_disk = |fault: &GrayFault| matches!(fault, GrayFault::SlowDisk { .. } | GrayFault::HungDisk(_));
    let faults = draw_faults(rng, kind, host, swarm).into_iter();
    faults.filter(|fault| swarm.disk.latency_nanos > 0 || !is_of_disk(fault)).collect()
}

/// Draws faults of one kind around `host`.
fn draw_faults(rng: &mut Rng, kind: Kind, host: HostId, swarm: &Swarm) -> Vec<GrayFault> {
    let others = others(swarm, host);
    let peer = *rng.pick(&others);
    let cut = |rng: &mut Rng, one, other| match rng.below(4) {
        0 => GrayFault::OneWayCut { from: one, to: other },
        1 => GrayFault::OneWayCut { from: other, to: one },
        _ => GrayFault::Cut(one, other),
    };
    match kind {
        Kind::SlowDisk => vec![GrayFault::SlowDisk { host, sync_nanos: rng.magnitude(300, 1_500) * MILLI }],
        Kind::HungDisk => vec![GrayFault::HungDisk(host)],
        Kind::StuckWorker => {
            let step = Role::Step(rng.below(swarm.step_workers as u64) as usize);
            vec![GrayFault::StuckWorker(host, *rng.pick(&[step, step, Role::Apply(0), Role::Writer, Role::Poller]))]
        }
        Kind::Pause | Kind::PauseInBurst => vec![GrayFault::Paused(host)],
        Kind::OneLink => vec![cut(rng, host, peer)],
        Kind::OneWayIsolation => {
            let is_deaf = rng.chance(500);
            let ends = others.iter().map(|other| if is_deaf { (*other, host) } else { (host, *other) });
            ends.map(|(from, to)| GrayFault::OneWayCut { from, to }).collect()
        }
        Kind::Bridge => others.iter().filter(|other| **other != peer).map(|to| GrayFault::Cut(host, *to)).collect(),
        Kind::RandomLinks => {
            let pairs = (1..=swarm.hosts).flat_map(|one| (1..one).map(move |other| (HostId(one), HostId(other))));
            pairs.filter_map(|(one, other)| if rng.chance(350) { Some(cut(rng, one, other)) } else { None }).collect()
        }
        Kind::SlowLinks => {
            let bytes_per_s = rng.magnitude(20_000, 256 << 10);
            others.iter().map(|from| GrayFault::SlowLink { from: *from, to: host, bytes_per_s }).collect()
        }
        Kind::Two => {
            let first = *rng.pick(&HOST_KINDS);
            // Only a cluster of five gets a second faulty host. In a smaller one, half of the hosts or more would be
            // faulty, so they would not stand out from the rest.
            let second = if swarm.hosts == 5 && rng.chance(600) { *rng.pick(&HOST_KINDS) } else { Kind::OneLink };
            [draw_faults(rng, first, host, swarm), draw_faults(rng, second, peer, swarm)].concat()
        }
    }
}
