//! The driver: one thread runs all workers of all hosts in seeded order over simulated time, and injects faults.
//!
//! Invariant: a run is determined by its seed. Every round takes some simulated time, so effects follow their causes
//! and nothing can loop forever at one instant.

mod convergence;

use crate::check::oracle::Oracle;
use crate::check::traffic;
use crate::env::clock::SimClock;
use crate::env::host::{Role, SimHost, Surroundings};
use crate::env::network::{Delivery, Network};
use crate::faults::FaultPlan;
use crate::faults::data_loss::Loss;
use crate::runner::timeline;
use crate::swarm::Swarm;
use crate::workload::client::{Clients, Outcomes};
use crate::workload::consumers::Consumers;
use crate::workload::gray;
use crate::workload::mixed::{self, Features};
use crate::workload::operator::Operator;
use crate::workload::sessions::Sessions;
use crate::workload::splits::Splits;
use longboat_engine::GroupShared;
use longboat_io::Clock;
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, ProposeOptions, Time};
use longboat_transport::wire;
use std::sync::Arc;

/// The longest that a round takes, in nanoseconds.
const ROUND_NANOS_MAX: u64 = 12_000;
/// The number of steps between checks for a missed worker notification.
const NOTIFICATION_CHECK_EVERY: u64 = 512;
/// The timeout of some writes, in nanoseconds. It exceeds the rest of the run, so the convergence check fails unless
/// the engine detects a lost proposal without a timeout.
const LONG_TIMEOUT_NANOS: u64 = 600_000_000_000;
/// One in this many write requests uses `LONG_TIMEOUT_NANOS`.
const LONG_TIMEOUT_SHARE: u64 = 4;

/// Derives the seed of the session clients. Each feature has its own generator, so that it does not affect the other
/// draws of a seed.
const SESSIONS: u64 = 0x5E55_1075;
/// Derives the seed for on-disk state machines.
const MACHINES: u64 = 0x0D15_C0DE;
/// Derives the seed for clock, scheduler and link faults.
const SURROUNDINGS: u64 = 0xC10C_0A7E;
/// Derives the seed for long runs and larger configurations.
const LENGTH: u64 = 0x0A6E_5EED;
/// Derives the seed for data loss.
const LOSSES: u64 = 0x105E_D15C;
/// Derives the seed for resource limits and permanent read errors.
const LIMITS: u64 = 0x0F11_E5EF;

/// The statistics of one run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    /// Rounds of workers and steps of jobs.
    pub steps: u64,
    /// Faults that took effect.
    pub faults: u64,
    /// Frames lost.
    pub frames_lost: u64,
    /// Frames that arrived twice.
    pub frames_doubled: u64,
    /// The outcomes of client requests.
    pub outcomes: Outcomes,
    /// The highest number of archived segments on any host.
    pub archived: u64,
    /// Simulated time, in nanoseconds.
    pub nanos: u64,
    /// The features that a mixed seed has drawn.
    pub features: Features,
}

/// The trace settings of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    /// Whether to print the timeline.
    pub on: bool,
    /// Restricts the timeline to this group, and adds its messages.
    pub group: Option<GroupId>,
}

/// The state of one simulation run.
pub struct World {
    /// What all hosts share.
    pub around: Surroundings,
    /// The hosts, in order of ID from 1.
    pub hosts: Vec<SimHost>,
    /// The clients.
    pub clients: Clients,
    pub(crate) consumers: Consumers,
    pub(crate) plan: FaultPlan,
    pub(crate) operator: Operator,
    pub(crate) loss: Option<Loss>,
    pub(crate) splits: Option<Splits>,
    schedule: Rng,
    requests: Rng,
    next_request: Time,
    next_traffic_check: Time,
    /// Whether clients make random requests.
    pub busy: bool,
    started: Time,
    steps: u64,
    trace: Trace,
}

impl World {
    /// Draws a seed's configuration, with operators if `attended`. Also returns the generator for the run.
    pub fn drawn(seed: u64, attended: bool) -> (Rng, Swarm) {
        Self::drawn_with(seed, attended, Some(Rng::new(seed.rotate_left(48) ^ LENGTH)))
    }

    /// Like [`World::drawn`], without the long runs, larger configurations and features that early regression seeds
    /// lack.
    pub fn drawn_narrow(seed: u64, attended: bool) -> (Rng, Swarm) {
        Self::drawn_with(seed, attended, None)
    }

    fn drawn_with(seed: u64, attended: bool, mut breadth: Option<Rng>) -> (Rng, Swarm) {
        let mut rng = Rng::new(seed);
        if seed >= gray::FIRST_SEED {
            let swarm =
                if seed >= mixed::FIRST_SEED { Swarm::draw_mixed(&mut rng) } else { Swarm::draw_gray(&mut rng) };
            return (rng, swarm);
        }
        let mut swarm = Swarm::draw(&mut rng);
        if let Some(breadth) = &mut breadth {
            swarm.draw_size(breadth);
        }
        swarm.draw_surroundings(&mut Rng::new(seed.rotate_left(24) ^ SURROUNDINGS));
        if attended {
            // Separate generators, so that runs without operators are unaffected.
            swarm.draw_operations(&mut Rng::new(!seed));
            swarm.draw_room(&mut Rng::new(!seed.rotate_left(17)));
            swarm.draw_losses(&mut Rng::new(seed.rotate_left(8) ^ LOSSES));
        }
        if let Some(breadth) = &mut breadth {
            swarm.draw_length(breadth);
            swarm.draw_kept_snapshots(breadth);
        }
        swarm.draw_machines(&mut Rng::new(seed.rotate_left(40) ^ MACHINES));
        if let Some(breadth) = &mut breadth {
            swarm.draw_views(breadth);
            // An unused draw, so that regression seeds keep their configurations.
            breadth.chance(400);
            swarm.draw_memory(breadth);
            swarm.draw_errors(breadth);
            swarm.draw_local_reads(breadth);
            swarm.draw_streams(breadth);
            swarm.draw_ends(breadth);
            swarm.draw_losses_among_operators(breadth);
            swarm.draw_limits(&mut Rng::new(seed.rotate_left(56) ^ LIMITS));
            swarm.draw_mistakes(breadth);
        }
        swarm.draw_consumers(seed);
        swarm.draw_leadership(seed);
        if attended {
            swarm.draw_splits(seed);
        }
        swarm.draw_leases(&mut Rng::new(seed.rotate_left(48) ^ SESSIONS));
        swarm.sessions = seed.rotate_left(32) ^ SESSIONS;
        (rng, swarm)
    }

    /// Builds the run of a seed.
    pub fn new(seed: u64, trace: Trace) -> Self {
        let (rng, swarm) = Self::drawn(seed, true);
        Self::with(rng, swarm, trace)
    }

    /// Builds the run of a seed without an operator.
    pub fn unattended(seed: u64, trace: Trace) -> Self {
        let (rng, swarm) = Self::drawn(seed, false);
        Self::with(rng, swarm, trace)
    }

    /// Builds a run with this configuration.
    pub fn with(mut rng: Rng, swarm: Swarm, trace: Trace) -> Self {
        let (clock, oracle) = (SimClock::new(), Arc::new(Oracle::default()));
        let network = Network::new(rng.fork(), swarm.network, Arc::clone(&clock), Arc::clone(&oracle));
        network.set_streams(swarm.streams.unwrap_or_default());
        if trace.group.is_some() {
            network.listen_in();
        }
        for (group, hosts) in &swarm.groups {
            oracle.group(*group, swarm.first_members(*group));
            let witnesses = hosts.iter().filter(|host| swarm.is_witness(*group, **host));
            witnesses.for_each(|host| oracle.placed(*host, *group, true));
        }
        let mut operators = rng.clone();
        let operations = swarm.operations.clone();
        let sessions = {
            // On-disk state machines have no sessions.
            let groups = swarm.groups.iter().map(|g| g.0).filter(|g| !swarm.on_disk.contains_key(g));
            Sessions::draw(swarm.sessions, groups)
        };
        let around = Surroundings { swarm: Arc::new(swarm), clock, network, oracle };
        let mut hosts: Vec<_> =
            (1..=around.swarm.hosts).map(|id| SimHost::new(HostId(id), rng.next(), around.clone())).collect();
        let splits = around.swarm.splits.as_ref().map(|plan| Splits::new(plan, &around, &mut hosts));
        let started = around.clock.now();
        let plan = FaultPlan::new(rng.fork(), &around.swarm, started);
        let mut world = Self {
            busy: !around.swarm.groups.is_empty(),
            clients: Clients::new(&around, sessions),
            consumers: Consumers::new(&around.swarm, started),
            around,
            hosts,
            plan,
            operator: Operator::new(operators.fork(), &operations, started),
            loss: None,
            splits,
            schedule: rng.fork(),
            requests: rng.fork(),
            next_request: started,
            next_traffic_check: started,
            started,
            steps: 0,
            trace,
        };
        world.say(|w| format!("{:?}", w.around.swarm));
        world
    }

    /// The current global time.
    pub fn now(&self) -> Time {
        self.around.clock.now()
    }

    /// The current time on a host's clock.
    pub fn now_at(&self, host: HostId) -> Time {
        self.hosts[host.0 as usize - 1].clock.now()
    }

    /// Counts so far.
    pub fn counts(&self) -> Counts {
        let (frames_lost, frames_doubled) = self.around.network.losses();
        let of_disks: u64 = self.hosts.iter().map(|host| host.strikes.count()).sum();
        let mixed = self.around.swarm.splits.as_ref().filter(|plan| plan.is_mixed);
        Counts {
            steps: self.steps,
            faults: self.plan.made() + of_disks,
            frames_lost,
            frames_doubled,
            outcomes: self.clients.outcomes,
            archived: self.around.oracle.archived_max(),
            nanos: self.now().nanos_since(self.started),
            features: mixed.map(|plan| plan.features).unwrap_or_default(),
        }
    }

    /// Writes a line of the timeline.
    pub(crate) fn say(&mut self, line: impl FnOnce(&Self) -> String) {
        if self.trace.on {
            let line = line(self);
            if timeline::concerns(&line, self.trace.group) {
                println!("{:>12.6} {line}", self.now().nanos_since(self.started) as f64 / 1e9);
            }
        }
    }

    /// Attributes subsequent engine log lines to this host and the current time.
    fn stamp(&self, host: HostId) {
        if self.trace.on {
            timeline::stamp(Time(self.now().nanos_since(self.started)), host);
        }
    }

    fn say_messages(&mut self, delivery: &Delivery, group: GroupId) {
        let Some(frame) = wire::timeline::unsealed(delivery.frame.clone()) else { return };
        for incoming in wire::messages(frame).flatten().filter(|m| m.group == group) {
            let (from, to, message) = (delivery.from, delivery.to, incoming.message);
            self.say(|_| format!("{from} -> {to} in term {}: {:?}", message.term, message.body));
        }
    }

    /// Runs until `until`, a violation, or a step after which `stop` is true. Returns whether `stop` ended it.
    pub fn run_until(&mut self, until: Time, mut stop: impl FnMut(&Self) -> bool) -> bool {
        self.rescan();
        while self.now() < until && !self.around.oracle.is_violated() {
            self.turn(until);
            if stop(self) {
                return true;
            }
        }
        false
    }

    /// Ends the run and releases its hosts. Returns the number of host incarnations, and a description of any leak.
    pub fn end(mut self) -> (usize, Option<String>) {
        let lived: Vec<_> = self.hosts.iter_mut().flat_map(SimHost::end).collect();
        let network = Arc::downgrade(&self.around.network);
        drop(self);
        let host =
            lived.iter().find_map(|host| Some(format!("an incarnation of host {}", host.upgrade()?.config.host)));
        let held = host.or_else(|| (network.strong_count() > 0).then(|| "the network".to_owned()));
        (lived.len(), held)
    }

    /// Runs the seed: injects faults, heals them, then checks progress.
    pub fn live(&mut self) {
        let healing = self.started.plus_nanos(self.around.swarm.fault_nanos);
        match self.around.swarm.gray.clone() {
            Some(plan) => self.run_gray(&plan, healing),
            None => _ = self.run_until(healing, |world| world.splits.as_ref().is_some_and(Splits::has_ended)),
        }
        self.heal();
        self.converge();
    }

    /// Ends all faults.
    pub fn heal(&mut self) {
        self.say(|_| "-- all faults heal --".to_owned());
        self.plan.end();
        self.splits.iter().for_each(Splits::heal);
        self.around.network.mend();
        self.around.oracle.planned.clear();
        self.around.network.set_faults(self.around.swarm.healed_network());
        let now = self.now();
        (1..=self.hosts.len() as u64).for_each(|host| self.lift_disk_limits(HostId(host)));
        for host in &mut self.hosts {
            host.disk.clear_faults();
            host.spare();
            host.clock.resume();
            host.restart_at = host.restart_at.map(|_| now);
        }
        self.busy = false;
        self.consumers.stop();
        self.operator.settling = Some(now);
        self.clients.expect_progress();
    }

    /// The replica of a group on a host, if its process runs.
    pub fn replica(&self, host: HostId, group: GroupId) -> Option<Arc<GroupShared>> {
        self.hosts[host.0 as usize - 1].incarnation.as_ref()?.groups.get(&group).cloned()
    }

    /// The host whose replica leads the group in the highest term, if any does.
    pub fn leader_of(&self, group: GroupId) -> Option<HostId> {
        let cores = self.hosts.iter().filter_map(|host| Some((host.incarnation.as_ref()?.core(group)?, host.id)));
        let leaders = cores.filter(|(core, _)| core.role() == longboat_raft::Role::Leader);
        leaders.max_by_key(|(core, _)| core.term()).map(|(_, host)| host)
    }

    /// Describes each replica of a group.
    pub(crate) fn describe(&self, group: GroupId) -> String {
        let describe = |h: &SimHost| {
            let running = h.incarnation.as_ref().and_then(|incarnation| incarnation.describe(group));
            running.or_else(|| Some(format!("{:?} on host {} does not run", h.replicas.get(&group)?, h.id)))
        };
        self.hosts.iter().filter_map(describe).collect::<Vec<String>>().join(", ")
    }

    /// Makes every host rescan its workers, after an action that may have notified them.
    fn rescan(&mut self) {
        self.hosts.iter_mut().filter_map(|host| host.incarnation.as_mut()).for_each(|incarnation| incarnation.rescan());
    }

    /// Runs one round of a random runnable worker, or advances time if there is none.
    fn turn(&mut self, until: Time) {
        self.due();
        let (now, job_step_nanos) = (self.now(), self.around.swarm.job_step_nanos);
        if self.steps.is_multiple_of(NOTIFICATION_CHECK_EVERY) {
            self.check_notifications(now);
        }
        let incarnations = self.hosts.iter_mut().filter_map(|host| host.incarnation.as_mut());
        let runnable: usize = incarnations.map(|incarnation| incarnation.runnable(now, job_step_nanos).len()).sum();
        if runnable == 0 {
            let next = self.next().max(now.plus_nanos(1)).min(until);
            self.around.clock.advance_to(next);
            return;
        }
        let nth = self.schedule.below(runnable as u64) as usize;
        let (at, role) = self.nth_runnable(nth);
        self.stamp(self.hosts[at].id);
        let host = &mut self.hosts[at];
        let incarnation = host.incarnation.as_mut().expect("its worker can run");
        incarnation.run(role, now, &self.around, host.id);
        self.steps += 1;
        self.around.clock.advance_to(now.plus_nanos(1 + self.schedule.below(ROUND_NANOS_MAX)));
        self.after_round(at);
    }

    /// The host and role of the nth runnable worker.
    fn nth_runnable(&self, mut nth: usize) -> (usize, Role) {
        for (at, host) in self.hosts.iter().enumerate() {
            let ready = host.incarnation.as_ref().map_or(&[][..], |incarnation| incarnation.ready());
            match ready.get(nth) {
                Some(role) => return (at, *role),
                None => nth -= ready.len(),
            }
        }
        unreachable!("there are as many as were counted")
    }

    /// Checks that no host has missed a worker notification.
    fn check_notifications(&mut self, now: Time) {
        let job_step_nanos = self.around.swarm.job_step_nanos;
        let incarnations = self.hosts.iter_mut().filter_map(|host| Some((host.id, host.incarnation.as_mut()?)));
        for (id, incarnation) in incarnations {
            if incarnation.is_surprised(now, job_step_nanos) {
                self.around
                    .oracle
                    .violate(format!("a worker of host {id} has new input, but the driver was not notified"));
            }
        }
    }

    fn after_round(&mut self, at: usize) {
        self.splits.iter().for_each(|splits| splits.context.follow_rollback(&self.hosts, at));
        if self.clients.collect() | self.splits.as_ref().is_some_and(Splits::take_has_acted) {
            self.rescan();
        }
        self.reap(HostId(at as u64 + 1));
        let host = &mut self.hosts[at];
        if let Some(complaint) = host.complaint() {
            self.around.oracle.violate(complaint);
        }
        if host.has_failed() && !host.is_failing {
            let id = host.id;
            self.say(|_| format!("host {id}: its log store failed"));
            if self.around.swarm.operations.is_on() {
                // An operator may take a while to notice the failure.
                self.hosts[at].is_failing = true;
                self.plan.stop_later(id, self.around.clock.now());
            } else {
                let after = self.plan.downtime_nanos();
                self.stop(id, false, after);
            }
        }
    }

    /// Stops a host's process; it starts again after `nanos`.
    pub fn stop(&mut self, id: HostId, power: bool, nanos: u64) {
        let restart_at = self.now().plus_nanos(nanos);
        self.say(|_| format!("host {id}: {}", if power { "power loss" } else { "killed" }));
        self.hosts[id.0 as usize - 1].stop(power, restart_at);
        self.clients.forget(id);
        if power {
            self.splits.iter().for_each(|splits| splits.lose_power(id));
            // Exports may be lost, because the user did not sync their parent directories.
            self.clients.exports.retain(|export| export.host != id);
        }
    }

    /// The time of the next event.
    fn next(&self) -> Time {
        let mut next = self.plan.next().min(self.consumers.next).min(self.operator.next);
        if self.busy {
            next = next.min(self.next_request);
        }
        let incarnations = self.hosts.iter().filter_map(|h| match &h.incarnation {
            Some(incarnation) => incarnation.next(),
            None => h.restart_at,
        });
        let splits = self.splits.as_ref().and_then(Splits::next);
        incarnations.chain(self.around.network.next()).chain(splits).fold(next, Time::min)
    }

    /// Runs the deliveries, restarts, faults and requests that are due.
    fn due(&mut self) {
        let now = self.now();
        if let Some(group) = self.trace.group {
            for delivery in self.around.network.overheard() {
                self.say_messages(&delivery, group);
            }
        }
        for delivery in self.around.network.deliver(now) {
            if let Some(group) = self.trace.group {
                self.say_messages(&delivery, group);
            }
            if let Some(incarnation) = &mut self.hosts[delivery.to.0 as usize - 1].incarnation {
                incarnation.arrived();
            }
        }
        for at in 0..self.hosts.len() {
            let host = &self.hosts[at];
            if host.incarnation.is_none() && host.restart_at.is_some_and(|t| t <= now) {
                let id = host.id;
                self.stamp(id);
                self.hosts[at].start();
                self.say(|_| format!("host {id}: started"));
                self.reap(id);
            }
        }
        if self.next_traffic_check <= now {
            self.next_traffic_check = now.plus_nanos(traffic::WINDOW_NANOS);
            let Surroundings { oracle, swarm, .. } = &self.around;
            if let Err(what) = oracle.traffic.lock().end_window(now, swarm.hosts, swarm.heartbeat_interval_nanos) {
                oracle.violate(what);
            }
        }
        if self.consumers.next <= now {
            self.consume(now);
            self.rescan();
        }
        if self.plan.next() <= now {
            self.make_faults(now);
            self.rescan();
        }
        if self.operator.next <= now {
            self.operate(now);
            self.rescan();
        }
        if self.poll_splits(now) {
            self.rescan();
        }
        if self.busy && self.next_request <= now {
            let every = self.around.swarm.request_every_nanos;
            self.next_request = now.plus_nanos(1 + self.requests.below(2 * every));
            self.request();
            self.rescan();
        }
    }

    /// Performs the next action of a retrying client, through a random replica of its group.
    fn session_request(&mut self) {
        let (at, act) = self.clients.sessions.next();
        let group = self.clients.sessions.clients[at].group;
        let hosts = self.hosts_of(group);
        let swarm = &self.around.swarm;
        let rng = &mut self.clients.sessions.rng;
        let host = *rng.pick(&hosts);
        let by = swarm.timeout_nanos / 2 + rng.below(swarm.timeout_nanos);
        let by = self.hosts[host.0 as usize - 1].clock.now().plus_nanos(by);
        let padding = rng.below(swarm.padding_max as u64 + 1) as usize;
        if let Some(shared) = self.replica(host, group).filter(|s| !s.witness) {
            self.clients.act(host, &shared, at, act, padding, by);
        }
    }

    /// Makes a random request to a random replica.
    fn request(&mut self) {
        let sessions = &mut self.clients.sessions;
        if sessions.permille > 0 && sessions.rng.chance(sessions.permille) {
            return self.session_request();
        }
        let swarm = Arc::clone(&self.around.swarm);
        let (group, _) = self.requests.pick(&swarm.groups);
        let hosts = self.hosts_of(*group);
        let host = *self.requests.pick(&hosts);
        let Some(shared) = self.replica(host, *group).filter(|s| !s.witness) else { return };
        let here = self.now_at(host);
        let more = self.requests.below(swarm.timeout_nanos);
        let deadline = here.plus_nanos(swarm.timeout_nanos / 2 + more);
        if swarm.local_permille > 0 && self.requests.chance(swarm.local_permille) {
            return self.clients.look_here(host, &shared, more % 4, deadline);
        }
        if self.requests.chance(swarm.snapshot_permille) {
            return self.clients.snapshot(host, &shared, deadline);
        }
        if swarm.operations.index_read_permille > 0 && self.operator.rng.chance(swarm.operations.index_read_permille) {
            return self.clients.read_index(host, &shared, deadline);
        }
        if self.requests.chance(swarm.read_permille) {
            return self.clients.read(host, &shared, deadline);
        }
        let deadline =
            if more.is_multiple_of(LONG_TIMEOUT_SHARE) { here.plus_nanos(LONG_TIMEOUT_NANOS) } else { deadline };
        let large = self.requests.chance(swarm.large.0);
        let count = if large { self.requests.between(2, 3) } else { self.requests.magnitude(1, 12) };
        for _ in 0..count {
            let padding =
                if large { swarm.large.1 } else { self.requests.below(swarm.padding_max as u64 + 1) as usize };
            let options = self.options(&shared);
            self.clients.write_with(host, &shared, padding, options, deadline);
        }
    }

    /// Draws the options of a write.
    fn options(&mut self, shared: &GroupShared) -> ProposeOptions {
        let (permille, rng) = (self.around.swarm.operations.options_permille, &mut self.operator.rng);
        if permille == 0 || !rng.chance(permille) {
            return ProposeOptions::default();
        }
        let term = shared.leader().map(|l| l.0).filter(|_| rng.chance(600));
        ProposeOptions { forward: rng.chance(400), expected_term: term }
    }
}
