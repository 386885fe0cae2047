//! Fault injection: chooses faults, schedules them and heals them.

pub(crate) mod data_loss;
pub(crate) mod disk;
pub(crate) mod disk_counter;
pub mod machine;
pub(crate) mod shutdown;

use crate::faults::machine::Failure;
use crate::swarm::{FaultKind, Swarm};
use crate::world::World;
use longboat_io::sim::SimOp;
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, Time, sometimes};
use std::sync::Arc;

const MILLI: u64 = 1_000_000;
/// How long a disk hangs that nobody would wait for, in nanoseconds.
const DEAD_DISK_NANOS: u64 = 60_000 * MILLI;
/// Reads that go well before the one that is lost, at most: a process opens its store with some twenty, and those after that bring back
/// what its replicas had.
const READS_MAX: u64 = 60;
/// Files that a process can still open when it has hardly any handles left, at most.
const HANDLES_LEFT_MAX: u64 = 3;
/// About how long it is from one fault to the next at most when they begin again, in nanoseconds, and how long they last.
const AGAIN_EVERY_NANOS_MAX: u64 = 400 * MILLI;
const AGAIN_LASTS_NANOS_MAX: u64 = 1_000 * MILLI;

/// Faults that take nothing from anybody for good, and that time alone mends: those that begin again in the end of a world.
const PASSING: [FaultKind; 12] = [
    FaultKind::Cut,
    FaultKind::Partition,
    FaultKind::IsolateLeader,
    FaultKind::Kill,
    FaultKind::PowerLoss,
    FaultKind::KillThenPowerLoss,
    FaultKind::Blackout,
    FaultKind::Pause,
    FaultKind::Suspend,
    FaultKind::Reset,
    FaultKind::SlowLink,
    FaultKind::Close,
];

/// What is done later: the second half of a fault, or its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Later {
    Mend { from: HostId, to: HostId },
    Hasten { from: HostId, to: HostId },
    PowerLoss { host: HostId },
    Room { host: HostId },
    Stop { host: HostId },
    PutBack { host: HostId },
    GiveUp { host: HostId },
}

/// The faults of one simulation.
#[derive(Clone, Debug)]
pub(crate) struct FaultPlan {
    rng: Rng,
    every_nanos: u64,
    lasts_nanos: u64,
    is_long: bool,
    kinds: Vec<FaultKind>,
    next: Time,
    ends: Time,
    later: Vec<(Time, Later)>,
    made: u64,
}

const NEVER: Time = Time(u64::MAX);

impl FaultPlan {
    pub(crate) fn new(mut rng: Rng, swarm: &Swarm, now: Time) -> Self {
        let next = if swarm.faults.is_empty() { NEVER } else { now.plus_nanos(rng.below(2 * swarm.fault_every_nanos)) };
        Self {
            rng,
            every_nanos: swarm.fault_every_nanos,
            lasts_nanos: swarm.fault_lasts_nanos,
            is_long: swarm.is_long,
            kinds: swarm.faults.clone(),
            next,
            ends: now.plus_nanos(swarm.fault_nanos),
            later: Vec::new(),
            made: 0,
        }
    }

    /// When the next thing is due.
    pub(crate) fn next(&self) -> Time {
        self.later.iter().map(|l| l.0).fold(self.next, Time::min)
    }

    /// Faults that have struck so far.
    pub(crate) fn made(&self) -> u64 {
        self.made
    }

    /// No more faults.
    pub(crate) fn end(&mut self) {
        self.next = NEVER;
        // Whoever is down comes back soon.
        self.is_long = false;
        // Whose store failed is yet to be started again.
        self.later.retain(|(_, what)| matches!(what, Later::Stop { .. }));
    }

    /// Faults begin again until `ends`: those that pass, and that this world had before.
    pub(crate) fn begin_again(&mut self, now: Time, ends: Time) {
        self.kinds.retain(|kind| PASSING.contains(kind));
        if self.kinds.is_empty() {
            return;
        }
        self.every_nanos = self.every_nanos.min(AGAIN_EVERY_NANOS_MAX);
        self.lasts_nanos = self.lasts_nanos.min(AGAIN_LASTS_NANOS_MAX);
        (self.next, self.ends) = (now.plus_nanos(1 + self.rng.below(2 * self.every_nanos)), ends);
    }

    /// Another fault has struck.
    pub(crate) fn strike(&mut self) {
        self.made += 1;
    }

    /// How long a process stays down, in nanoseconds.
    pub(crate) fn downtime_nanos(&mut self) -> u64 {
        if self.is_long && self.rng.chance(100) {
            // Until its machine was replaced, or somebody has looked.
            return self.rng.magnitude(1_500, 60_000) * MILLI;
        }
        self.rng.magnitude(20, 1500) * MILLI
    }

    /// The process is stopped within some milliseconds.
    pub(crate) fn stop_later(&mut self, host: HostId, now: Time) {
        let after = self.rng.magnitude(1, 50) * MILLI;
        self.later.push((now.plus_nanos(after), Later::Stop { host }));
    }

    pub(crate) fn rng_mut(&mut self) -> &mut Rng {
        &mut self.rng
    }

    fn duration_nanos(&mut self) -> u64 {
        self.rng.magnitude(30 * MILLI, self.lasts_nanos.max(31 * MILLI))
    }
}

impl World {
    /// Does what is due of the plan.
    pub(crate) fn make_faults(&mut self, now: Time) {
        let (due, later) = std::mem::take(&mut self.plan.later).into_iter().partition(|l| l.0 <= now);
        self.plan.later = later;
        for (_, what) in due {
            match what {
                Later::Mend { from, to } => self.around.network.set_cut(from, to, false),
                Later::Hasten { from, to } => self.around.network.set_bandwidth(from, to, 0),
                Later::PowerLoss { host } => {
                    self.power_loss(host);
                }
                Later::Stop { host } => {
                    self.kill(host);
                }
                Later::PutBack { host } => self.plan.made += u64::from(self.loses(|w| w.put_back(host))),
                Later::GiveUp { host } => self.lose(host),
                Later::Room { host } => self.make_room(host),
            }
        }
        if self.plan.next <= now {
            self.plan.next = now.plus_nanos(1 + self.plan.rng.below(2 * self.plan.every_nanos));
            let kind = *self.plan.rng.pick(&self.plan.kinds);
            self.plan.made += u64::from(self.fault(kind, now));
        }
    }

    fn any_host(&mut self) -> HostId {
        HostId(1 + self.plan.rng.below(self.hosts.len() as u64))
    }

    /// The host of some group's leader, as far as anybody knows; else any host.
    fn leading_host(&mut self) -> HostId {
        let swarm = Arc::clone(&self.around.swarm);
        let (group, _) = self.plan.rng.pick(&swarm.groups);
        let group = *group;
        let hosts = self.hosts_of(group);
        let leads = |host: &&HostId| self.leads(**host, group);
        let leader = hosts.iter().find(leads).copied();
        leader.unwrap_or_else(|| self.any_host())
    }

    pub(crate) fn leads(&self, host: HostId, group: GroupId) -> bool {
        let leader = self.replica(host, group).and_then(|r| r.leader());
        let here = self.replica(host, group).map(|r| r.replica);
        leader.is_some_and(|l| Some(l.1) == here)
    }

    /// Makes a fault. Returns whether it has struck: who does not run can't be killed, and no host is cut off from itself. Calls of
    /// disks that are to fail count when they do.
    fn fault(&mut self, kind: FaultKind, now: Time) -> bool {
        let (host, lasts) = (self.any_host(), self.plan.duration_nanos());
        match kind {
            FaultKind::Cut => {
                let to = self.any_host();
                self.cut(host, to, now.plus_nanos(lasts))
            }
            FaultKind::Partition => self.partition(now.plus_nanos(lasts)),
            FaultKind::IsolateLeader => {
                let host = self.leading_host();
                self.isolate(host, now.plus_nanos(lasts))
            }
            FaultKind::Kill => self.kill(host),
            FaultKind::PowerLoss => self.power_loss(host),
            FaultKind::KillThenPowerLoss => {
                let killed = self.kill(host);
                self.power_loss_soon(host, now);
                killed
            }
            FaultKind::Blackout => {
                (1..=self.hosts.len() as u64).fold(false, |any, id| self.power_loss(HostId(id)) | any)
            }
            FaultKind::FailedSync | FaultKind::FailedWrite | FaultKind::FailedRead | FaultKind::FailedNaming => {
                self.fail(host, failing_call(kind));
                false
            }
            FaultKind::FailedSyncThenPowerLoss => {
                self.fail(host, failing_call(kind));
                self.power_loss_soon(host, now);
                false
            }
            FaultKind::LostRead => self.lose_read(),
            FaultKind::Midway => {
                self.end_midway(host);
                false
            }
            FaultKind::Close => self.close(host),
            FaultKind::MachineFails => {
                let swarm = Arc::clone(&self.around.swarm);
                let group = self.plan.rng.pick(&swarm.groups).0;
                let failure = if self.plan.rng.chance(500) { Failure::Error } else { Failure::Panic };
                self.say(|_| format!("group {group} on host {host}: the state machine will fail: {failure:?}"));
                self.around.oracle.planned.plan(host, group, failure);
                false
            }
            FaultKind::Stall => {
                let is_dead = self.plan.is_long && self.plan.rng.chance(100);
                self.stall(host, now.plus_nanos(if is_dead { DEAD_DISK_NANOS } else { lasts }))
            }
            FaultKind::StallLeader => {
                let host = self.leading_host();
                let stalls = self.stall(host, now.plus_nanos(lasts));
                let cut = lasts / 2 + self.plan.rng.below(lasts / 2 + 1);
                self.isolate(host, now.plus_nanos(cut)) | stalls
            }
            FaultKind::LittleRoom => {
                let percent = self.plan.rng.between(20, 120);
                self.fill_disk(host, percent, now.plus_nanos(lasts))
            }
            FaultKind::NoRoom => self.fill_disk(host, 0, now.plus_nanos(lasts)),
            FaultKind::NoHandles => {
                let more = self.plan.rng.below(HANDLES_LEFT_MAX + 1) as usize;
                self.limit(host, Some(more), now.plus_nanos(lasts))
            }
            FaultKind::ReadOnly => self.limit(host, None, now.plus_nanos(lasts)),
            FaultKind::Wipe => self.loses(|w| w.wipe(host)),
            FaultKind::PutBack => {
                if let Some(at) = self.copy_directory(host, now) {
                    self.plan.later.push((at, Later::PutBack { host }));
                }
                // It strikes when the copy takes the place of what is there.
                false
            }
            FaultKind::Rot => {
                let rots = self.rot(host, now);
                self.plan.later.extend(rots.map(|at| (at, Later::GiveUp { host })));
                rots.is_some()
            }
            FaultKind::RotSnapshot => self.rot_snapshot(),
            FaultKind::ClockForward => {
                let nanos = self.plan.rng.magnitude(10, 60_000) * MILLI;
                self.set_clock(host, nanos as i64)
            }
            FaultKind::ClockBack => {
                let nanos = self.plan.rng.magnitude(10, 2_000) * MILLI;
                self.set_clock(host, -(nanos as i64))
            }
            FaultKind::Suspend => {
                let until = self.while_faults_last(now.plus_nanos(lasts));
                self.say(|_| format!("host {host}: the process is stopped for {} ms", until.nanos_since(now) / MILLI));
                let life = self.hosts[host.0 as usize - 1].life.as_mut();
                sometimes!(life.is_some(), "process-suspended");
                life.map(|life| life.suspend(until)).is_some()
            }
            FaultKind::Reset => {
                let other = self.any_host();
                self.say(|_| format!("the connections between {host} and {other} break"));
                self.around.network.reset(host, other);
                self.both_run(host, other)
            }
            FaultKind::SlowLink => {
                let (to, bytes_per_s) = (self.any_host(), self.plan.rng.magnitude(20_000, 5_000_000));
                self.say(|_| format!("{host} -> {to} carries {bytes_per_s} bytes a second for {} ms", lasts / MILLI));
                self.around.network.set_bandwidth(host, to, bytes_per_s);
                self.plan.later.push((now.plus_nanos(lasts), Later::Hasten { from: host, to }));
                self.both_run(host, to)
            }
            FaultKind::Pause => {
                let (worker, until) = (self.plan.rng.next(), self.while_faults_last(now.plus_nanos(lasts)));
                self.say(|_| format!("host {host}: a thread pauses for {} ms", until.nanos_since(now) / MILLI));
                let life = self.hosts[host.0 as usize - 1].life.as_mut();
                life.map(|life| life.pause(worker, until)).is_some()
            }
        }
    }

    /// What nobody mends, a sync or a thread that hangs, ends by itself before the faults do: progress is expected from then on, and
    /// a group whose only process stands still can make none.
    fn while_faults_last(&self, until: Time) -> Time {
        until.min(self.plan.ends)
    }

    /// Whether this has a host lose what it had.
    fn loses(&mut self, fault: impl FnOnce(&mut Self)) -> bool {
        let before = self.loss.is_some();
        fault(self);
        !before && self.loss.is_some()
    }

    fn runs(&self, host: HostId) -> bool {
        self.hosts[host.0 as usize - 1].life.is_some()
    }

    fn both_run(&self, one: HostId, other: HostId) -> bool {
        one != other && self.runs(one) && self.runs(other)
    }

    fn set_clock(&mut self, host: HostId, nanos: i64) -> bool {
        sometimes!(nanos > 0, "clock-set-on");
        sometimes!(nanos < 0, "clock-set-back");
        self.say(|_| format!("host {host}: its clock jumps by {} ms", nanos / MILLI as i64));
        self.hosts[host.0 as usize - 1].clock.set(nanos);
        self.runs(host)
    }

    /// Returns whether somebody was heard that way until now.
    fn cut(&mut self, from: HostId, to: HostId, until: Time) -> bool {
        let strikes = self.both_run(from, to) && !self.around.network.is_cut(from, to);
        if from != to {
            self.say(|w| format!("cut {from} -> {to} for {} ms", until.nanos_since(w.now()) / MILLI));
            self.around.network.set_cut(from, to, true);
            self.plan.later.push((until, Later::Mend { from, to }));
        }
        strikes
    }

    fn partition(&mut self, until: Time) -> bool {
        let sides: Vec<bool> = self.hosts.iter().map(|_| self.plan.rng.chance(500)).collect();
        let (hosts, mut any) = (1..=self.hosts.len() as u64, false);
        for (a, b) in hosts.clone().flat_map(|a| hosts.clone().map(move |b| (a, b))) {
            if sides[a as usize - 1] != sides[b as usize - 1] {
                any |= self.cut(HostId(a), HostId(b), until);
            }
        }
        any
    }

    fn isolate(&mut self, host: HostId, until: Time) -> bool {
        let ways = *self.plan.rng.pick(&[(true, true), (true, true), (true, false), (false, true)]);
        let mut any = false;
        for other in (1..=self.hosts.len() as u64).map(HostId) {
            if ways.0 {
                any |= self.cut(host, other, until);
            }
            if ways.1 {
                any |= self.cut(other, host, until);
            }
        }
        any
    }

    pub(crate) fn kill(&mut self, host: HostId) -> bool {
        let runs = self.runs(host);
        if runs {
            let nanos = self.plan.downtime_nanos();
            self.stop(host, false, nanos);
        }
        runs
    }

    /// Also of a host whose process does not run: its page cache goes.
    fn power_loss(&mut self, host: HostId) -> bool {
        let (runs, nanos) = (self.runs(host), self.plan.downtime_nanos());
        self.stop(host, true, nanos);
        runs
    }

    fn power_loss_soon(&mut self, host: HostId, now: Time) {
        let after = self.plan.rng.magnitude(20, 2500) * MILLI;
        self.plan.later.push((now.plus_nanos(after), Later::PowerLoss { host }));
    }

    fn fail(&mut self, host: HostId, op: SimOp) {
        self.say(|_| format!("host {host}: a {op:?} will fail"));
        self.hosts[host.0 as usize - 1].fail(op);
    }

    /// One host's disk, always the same one's, can't read something any more: the others have what it asks for then. Returns whether its
    /// process was killed for that: much of what a host has is read only as it starts.
    fn lose_read(&mut self) -> bool {
        let host = self.around.swarm.worn_host();
        let skip = self.plan.rng.magnitude(1, READS_MAX) - 1;
        let killed = self.plan.rng.chance(500) && self.kill(host);
        self.say(|_| format!("host {host}: a read will fail after {skip} more"));
        self.hosts[host.0 as usize - 1].lose_read(skip);
        killed
    }

    /// The host's process can open so many more files, or, without a number, can change nothing on its disk.
    fn limit(&mut self, host: HostId, handles: Option<usize>, until: Time) -> bool {
        let (now, until) = (self.now(), self.while_faults_last(until));
        self.say(|_| {
            let what = handles.map_or("its disk is read-only".to_owned(), |n| format!("it can open {n} more files"));
            format!("host {host}: {what}, for {} ms", until.nanos_since(now) / MILLI)
        });
        let limited = &mut self.hosts[host.0 as usize - 1];
        match handles {
            Some(more) => limited.limit_handles(more, now),
            None => limited.make_read_only(now),
        }
        self.plan.later.push((until, Later::Room { host }));
        self.runs(host)
    }

    /// Lifts the space and access limits of the host's disk, and restarts the host if they made something fail.
    pub(crate) fn make_room(&mut self, host: HostId) {
        let (now, limited) = (self.now(), &mut self.hosts[host.0 as usize - 1]);
        let gives_up = limited.limited;
        limited.make_room();
        if gives_up.is_some_and(|at| at <= now) {
            self.kill(host);
        }
    }

    /// The disk has this much of the host's reserve left.
    fn fill_disk(&mut self, host: HostId, percent: u64, until: Time) -> bool {
        let left = self.around.swarm.disk_reserve_bytes() * percent / 100;
        self.say(|w| format!("host {host}: {left} bytes of disk left, for {} ms", until.nanos_since(w.now()) / MILLI));
        self.hosts[host.0 as usize - 1].fill_disk(left);
        self.plan.later.push((until, Later::Room { host }));
        self.runs(host)
    }

    fn stall(&mut self, host: HostId, until: Time) -> bool {
        let until = self.while_faults_last(until);
        self.say(|w| format!("host {host}: syncs hang for {} ms", until.nanos_since(w.now()) / MILLI));
        let host = &mut self.hosts[host.0 as usize - 1];
        host.disk.stall_until(until);
        host.life.as_mut().map(|life| life.stall(until)).is_some()
    }
}

/// The call of a disk that is to fail.
fn failing_call(kind: FaultKind) -> SimOp {
    match kind {
        FaultKind::FailedWrite => SimOp::Write,
        FaultKind::FailedRead => SimOp::Read,
        FaultKind::FailedNaming => SimOp::Metadata,
        _ => SimOp::Sync,
    }
}
