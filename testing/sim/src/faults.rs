//! Fault injection: chooses faults, schedules them and heals them.

pub(crate) mod data_loss;
pub(crate) mod disk;
pub(crate) mod disk_counter;
pub mod gray;
pub mod machine;
pub(crate) mod shutdown;

use crate::faults::machine::Failure;
use crate::swarm::{FaultKind, Swarm};
use crate::workload::gray::draw_any_faults;
use crate::world::World;
use longboat_io::sim::SimOp;
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, Time, sometimes};
use std::sync::Arc;

const MILLI: u64 = 1_000_000;
/// The length of a stall that amounts to a dead disk, in nanoseconds.
const DEAD_DISK_NANOS: u64 = 60_000 * MILLI;
/// The maximum number of successful reads before a permanent read error. Opening the store takes about twenty, and
/// later ones recover the replicas.
const READS_MAX: u64 = 60;
/// The most files that a process can still open under a descriptor limit.
const HANDLES_LEFT_MAX: u64 = 3;

/// A deferred action: the second half of a fault, or its end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deferred {
    RestoreLink { from: HostId, to: HostId },
    RestoreBandwidth { from: HostId, to: HostId },
    RestoreDiskSpeed { host: HostId },
    PowerLoss { host: HostId },
    LiftDiskLimits { host: HostId },
    Stop { host: HostId },
    PutBack { host: HostId },
    AbandonCorrupt { host: HostId },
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
    deferred: Vec<(Time, Deferred)>,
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
            deferred: Vec::new(),
            made: 0,
        }
    }

    /// When the next fault or deferred action is due.
    pub(crate) fn next(&self) -> Time {
        self.deferred.iter().map(|l| l.0).fold(self.next, Time::min)
    }

    /// The number of faults that have taken effect.
    pub(crate) fn made(&self) -> u64 {
        self.made
    }

    /// Stops injecting faults.
    pub(crate) fn end(&mut self) {
        self.next = NEVER;
        // No more long outages: from now on, a stopped host restarts soon.
        self.is_long = false;
        // A host whose store failed must still be restarted, and a slow disk must still recover.
        self.deferred.retain(|(_, what)| matches!(what, Deferred::Stop { .. } | Deferred::RestoreDiskSpeed { .. }));
    }

    /// Counts a fault that took effect.
    pub(crate) fn strike(&mut self) {
        self.made += 1;
    }

    /// How long a process stays down, in nanoseconds.
    pub(crate) fn downtime_nanos(&mut self) -> u64 {
        if self.is_long && self.rng.chance(100) {
            // A long outage, as when a machine is replaced or an operator must intervene.
            return self.rng.magnitude(1_500, 60_000) * MILLI;
        }
        self.rng.magnitude(20, 1500) * MILLI
    }

    /// Schedules a kill of the process within 50 ms.
    pub(crate) fn stop_later(&mut self, host: HostId, now: Time) {
        let after = self.rng.magnitude(1, 50) * MILLI;
        self.deferred.push((now.plus_nanos(after), Deferred::Stop { host }));
    }

    pub(crate) fn rng_mut(&mut self) -> &mut Rng {
        &mut self.rng
    }

    fn duration_nanos(&mut self) -> u64 {
        self.rng.magnitude(30 * MILLI, self.lasts_nanos.max(31 * MILLI))
    }

    /// Makes no random fault before this time.
    pub(crate) fn postpone(&mut self, until: Time) {
        self.next = self.next.max(until);
    }
}

impl World {
    /// Runs the deferred actions and the fault that are due.
    pub(crate) fn make_faults(&mut self, now: Time) {
        let (due, deferred) = std::mem::take(&mut self.plan.deferred).into_iter().partition(|l| l.0 <= now);
        self.plan.deferred = deferred;
        for (_, what) in due {
            match what {
                Deferred::RestoreLink { from, to } => self.around.network.set_cut(from, to, false),
                Deferred::RestoreBandwidth { from, to } => self.around.network.set_bandwidth(from, to, 0),
                Deferred::RestoreDiskSpeed { host } => {
                    let usual = self.around.swarm.disk();
                    self.hosts[host.0 as usize - 1].disk.set_delays(usual.latency_nanos, usual.jitter_nanos);
                }
                Deferred::PowerLoss { host } => {
                    self.power_loss(host);
                }
                Deferred::Stop { host } => {
                    self.kill(host);
                }
                Deferred::PutBack { host } => self.plan.made += u64::from(self.causes_loss(|w| w.put_back(host))),
                Deferred::AbandonCorrupt { host } => self.lose(host),
                Deferred::LiftDiskLimits { host } => self.lift_disk_limits(host),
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

    /// The host that leads a random group, or a random host if that group has no leader.
    fn leading_host(&mut self) -> HostId {
        let swarm = Arc::clone(&self.around.swarm);
        if let Some(splits) = self.splits.as_ref().filter(|_| swarm.groups.is_empty()) {
            let group = *self.plan.rng.pick(&splits.context.groups());
            return self.leader_of(group).unwrap_or_else(|| self.any_host());
        }
        let group = self.plan.rng.pick(&swarm.groups).0;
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

    /// Injects a fault and returns whether it took effect. Killing a stopped process or cutting a host off from itself
    /// has none. An armed disk error is counted when it fires.
    fn fault(&mut self, kind: FaultKind, now: Time) -> bool {
        let (host, duration) = (self.any_host(), self.plan.duration_nanos());
        match kind {
            FaultKind::Cut => {
                let to = self.any_host();
                self.cut(host, to, now.plus_nanos(duration))
            }
            FaultKind::Partition => self.partition(now.plus_nanos(duration)),
            FaultKind::IsolateLeader => {
                let host = self.leading_host();
                self.isolate(host, now.plus_nanos(duration))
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
                self.stall(host, now.plus_nanos(if is_dead { DEAD_DISK_NANOS } else { duration }))
            }
            FaultKind::StallLeader => {
                let host = self.leading_host();
                let stalls = self.stall(host, now.plus_nanos(duration));
                let cut = duration / 2 + self.plan.rng.below(duration / 2 + 1);
                self.isolate(host, now.plus_nanos(cut)) | stalls
            }
            FaultKind::LowDiskSpace => {
                let percent = self.plan.rng.between(20, 120);
                self.fill_disk(host, percent, now.plus_nanos(duration))
            }
            FaultKind::NoDiskSpace => self.fill_disk(host, 0, now.plus_nanos(duration)),
            FaultKind::NoHandles => {
                let more = self.plan.rng.below(HANDLES_LEFT_MAX + 1) as usize;
                self.limit(host, Some(more), now.plus_nanos(duration))
            }
            FaultKind::ReadOnly => self.limit(host, None, now.plus_nanos(duration)),
            FaultKind::Gray => {
                let host = if self.plan.rng.chance(500) { self.leading_host() } else { host };
                let nanos = self.cap_to_fault_phase(now.plus_nanos(2 * duration)).nanos_since(now);
                draw_any_faults(&mut self.plan.rng, host, &self.around.swarm)
                    .into_iter()
                    .for_each(|f| self.inject(f, nanos));
                // `inject` has already counted each fault, so do not count one here.
                false
            }
            FaultKind::Wipe => self.causes_loss(|w| w.wipe(host)),
            FaultKind::PutBack => {
                if let Some(at) = self.copy_directory(host, now) {
                    self.plan.deferred.push((at, Deferred::PutBack { host }));
                }
                // This fault is counted later, when the copy replaces the directory.
                false
            }
            FaultKind::Corruption => {
                let abandon_at = self.corrupt(host, now);
                self.plan.deferred.extend(abandon_at.map(|at| (at, Deferred::AbandonCorrupt { host })));
                abandon_at.is_some()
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
                let until = self.cap_to_fault_phase(now.plus_nanos(duration));
                self.say(|_| format!("host {host}: the process is stopped for {} ms", until.nanos_since(now) / MILLI));
                let incarnation = self.hosts[host.0 as usize - 1].incarnation.as_mut();
                sometimes!(incarnation.is_some(), "process-suspended");
                incarnation.map(|incarnation| incarnation.suspend(until)).is_some()
            }
            FaultKind::Reset => {
                let other = self.any_host();
                self.say(|_| format!("the connections between {host} and {other} break"));
                self.around.network.reset(host, other);
                self.both_run(host, other)
            }
            FaultKind::SlowLink => {
                let (to, bytes_per_s) = (self.any_host(), self.plan.rng.magnitude(20_000, 5_000_000));
                self.say(|_| {
                    format!("{host} -> {to} carries {bytes_per_s} bytes a second for {} ms", duration / MILLI)
                });
                self.around.network.set_bandwidth(host, to, bytes_per_s);
                self.plan.deferred.push((now.plus_nanos(duration), Deferred::RestoreBandwidth { from: host, to }));
                self.both_run(host, to)
            }
            FaultKind::Pause => {
                let (worker, until) = (self.plan.rng.next(), self.cap_to_fault_phase(now.plus_nanos(duration)));
                self.say(|_| format!("host {host}: a thread pauses for {} ms", until.nanos_since(now) / MILLI));
                let incarnation = self.hosts[host.0 as usize - 1].incarnation.as_mut();
                incarnation.map(|incarnation| incarnation.pause(worker, until)).is_some()
            }
        }
    }

    /// Limits a stall or pause to the fault phase. Nothing heals these early, and the progress checks that follow would
    /// fail for a group whose only process is stalled.
    fn cap_to_fault_phase(&self, until: Time) -> Time {
        until.min(self.plan.ends)
    }

    /// Runs `fault` and returns whether it started a data loss.
    fn causes_loss(&mut self, fault: impl FnOnce(&mut Self)) -> bool {
        let before = self.loss.is_some();
        fault(self);
        !before && self.loss.is_some()
    }

    fn runs(&self, host: HostId) -> bool {
        self.hosts[host.0 as usize - 1].incarnation.is_some()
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

    /// Cuts a link. Returns whether it was open between two running hosts.
    fn cut(&mut self, from: HostId, to: HostId, until: Time) -> bool {
        let takes_effect = self.both_run(from, to) && !self.around.network.is_cut(from, to);
        if from != to {
            self.say(|w| format!("cut {from} -> {to} for {} ms", until.nanos_since(w.now()) / MILLI));
            self.around.network.set_cut(from, to, true);
            self.plan.deferred.push((until, Deferred::RestoreLink { from, to }));
        }
        takes_effect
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

    /// Cuts the power and returns whether the process was running. A stopped host still loses its page cache.
    fn power_loss(&mut self, host: HostId) -> bool {
        let (runs, nanos) = (self.runs(host), self.plan.downtime_nanos());
        self.stop(host, true, nanos);
        runs
    }

    fn power_loss_soon(&mut self, host: HostId, now: Time) {
        let after = self.plan.rng.magnitude(20, 2500) * MILLI;
        self.plan.deferred.push((now.plus_nanos(after), Deferred::PowerLoss { host }));
    }

    fn fail(&mut self, host: HostId, op: SimOp) {
        self.say(|_| format!("host {host}: a {op:?} will fail"));
        self.hosts[host.0 as usize - 1].fail(op);
    }

    /// Arms a permanent read error. The error is always on the same host, so that peers still have the data. The
    /// process is sometimes killed too, since it reads much of its data only at startup. Returns whether it was killed.
    fn lose_read(&mut self) -> bool {
        let host = self.around.swarm.worn_host();
        let skip = self.plan.rng.magnitude(1, READS_MAX) - 1;
        let killed = self.plan.rng.chance(500) && self.kill(host);
        self.say(|_| format!("host {host}: a read will fail after {skip} more"));
        self.hosts[host.0 as usize - 1].lose_read(skip);
        killed
    }

    /// Lets the process open only `handles` more files, or makes its disk read-only if `handles` is `None`.
    fn limit(&mut self, host: HostId, handles: Option<usize>, until: Time) -> bool {
        let (now, until) = (self.now(), self.cap_to_fault_phase(until));
        self.say(|_| {
            let what = handles.map_or("its disk is read-only".to_owned(), |n| format!("it can open {n} more files"));
            format!("host {host}: {what}, for {} ms", until.nanos_since(now) / MILLI)
        });
        let limited = &mut self.hosts[host.0 as usize - 1];
        match handles {
            Some(more) => limited.limit_handles(more, now),
            None => limited.make_read_only(now),
        }
        self.plan.deferred.push((until, Deferred::LiftDiskLimits { host }));
        self.runs(host)
    }

    /// Lifts the space and access limits of the host's disk, and restarts the host if they made something fail.
    pub(crate) fn lift_disk_limits(&mut self, host: HostId) {
        let (now, limited) = (self.now(), &mut self.hosts[host.0 as usize - 1]);
        let gives_up = limited.limited;
        limited.lift_disk_limits();
        if gives_up.is_some_and(|at| at <= now) {
            self.kill(host);
        }
    }

    /// Fills the disk until its free space is `percent` of the host's reserve.
    fn fill_disk(&mut self, host: HostId, percent: u64, until: Time) -> bool {
        let left = self.around.swarm.disk_reserve_bytes() * percent / 100;
        self.say(|w| format!("host {host}: {left} bytes of disk left, for {} ms", until.nanos_since(w.now()) / MILLI));
        self.hosts[host.0 as usize - 1].fill_disk(left);
        self.plan.deferred.push((until, Deferred::LiftDiskLimits { host }));
        self.runs(host)
    }

    fn stall(&mut self, host: HostId, until: Time) -> bool {
        let until = self.cap_to_fault_phase(until);
        self.say(|w| format!("host {host}: syncs hang for {} ms", until.nanos_since(w.now()) / MILLI));
        let host = &mut self.hosts[host.0 as usize - 1];
        host.disk.stall_until(until);
        host.incarnation.as_mut().map(|incarnation| incarnation.stall(until)).is_some()
    }
}

/// The disk operation that a fault of this kind fails.
fn failing_call(kind: FaultKind) -> SimOp {
    match kind {
        FaultKind::FailedWrite => SimOp::Write,
        FaultKind::FailedRead => SimOp::Read,
        FaultKind::FailedNaming => SimOp::Metadata,
        _ => SimOp::Sync,
    }
}
