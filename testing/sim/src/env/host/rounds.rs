//! Scheduling within a host: finds the runnable workers and jobs, and runs one round of one of them.

use super::{Incarnation, Surroundings};
use crate::check::changes;
use crate::env::clock::HostClock;
use longboat_engine::{Work, Worker};
use longboat_io::{Clock, Job, JobState};
use longboat_raft::{HostId, Time};

/// The bytes that a job processes per step. It is small so that other events interleave.
const STEP_BYTES: usize = 16 << 10;
/// The initial backoff of a blocked job in nanoseconds, as in the production pool. It doubles each time, because most
/// waits are much longer.
const BLOCKED_NANOS: u64 = 500_000;
/// The maximum backoff of a blocked job.
const BLOCKED_NANOS_MAX: u64 = 16 * BLOCKED_NANOS;

/// The delay before the log writer polls a write that should have completed, in nanoseconds.
const REPOLL_NANOS: u64 = 5_000;

/// In runs that deschedule threads, how many of 1,000 rounds end with the thread being descheduled.
const DESCHEDULE_PERMILLE: u32 = 500;
/// The longest that a job waits for a thread of a busy pool.
const QUEUED_NANOS_MAX: u64 = 2_500_000_000;

pub(super) const NEVER: Time = Time(u64::MAX);

/// The workers of a host, in the order in which the driver counts them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The network poller.
    Poller,
    /// A step worker.
    Step(usize),
    /// An apply worker.
    Apply(usize),
    /// The log writer.
    Writer,
    /// A background job.
    Job(usize),
}

/// When a worker runs next.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Wake {
    /// The worker was notified.
    pending: bool,
    /// The worker's next deadline, on the host's clock.
    next: Option<Time>,
    /// The deadline `next` in global time, or `NEVER`.
    due: Time,
    /// The worker's thread is not scheduled before this time.
    paused_until: Time,
}

impl Wake {
    /// The state of a worker that is runnable at once.
    pub(super) fn told() -> Self {
        Self { pending: true, due: NEVER, ..Self::default() }
    }
}

/// An unfinished job.
pub(crate) struct RunningJob {
    job: Box<dyn Job>,
    not_before: Time,
    /// The backoff if the job blocks again.
    blocked_nanos: u64,
    /// The job waits for a thread of a busy pool.
    is_queued: bool,
}

/// Converts a deadline on the host's clock to global time.
fn due(clock: &HostClock, next: Option<Time>) -> Time {
    next.map_or(NEVER, |next| clock.in_world(next))
}

impl Incarnation {
    /// The workers that are runnable now.
    ///
    /// The workers are rescanned only when the runnable set may have changed. Invariant: every notification comes from
    /// a round of this host, an arrival or a driver action, each of which calls [`Self::rescan`].
    /// [`Self::is_surprised`] checks this invariant.
    pub fn runnable(&mut self, now: Time, job_step_nanos: u64) -> &[Role] {
        if self.stirred || self.next <= now || self.shipped.as_ref().is_some_and(|shipped| shipped.is_pending()) {
            self.scan_workers(now, job_step_nanos);
        }
        &self.ready
    }

    /// The result of the last call to [`Self::runnable`].
    pub(crate) fn ready(&self) -> &[Role] {
        &self.ready
    }

    /// Forces a rescan, because a worker may have been notified.
    pub fn rescan(&mut self) {
        self.stirred = true;
    }

    /// Whether a rescan finds a runnable worker that [`Self::runnable`] missed.
    pub(crate) fn is_surprised(&mut self, now: Time, job_step_nanos: u64) -> bool {
        let known = self.runnable(now, job_step_nanos).to_vec();
        self.scan_workers(now, job_step_nanos);
        known != self.ready
    }

    fn scan_workers(&mut self, now: Time, job_step_nanos: u64) {
        self.stirred = false;
        self.take_jobs(now, job_step_nanos);
        if self.clock.sets() != self.clock_sets {
            self.clock_sets = self.clock.sets();
            self.wakes.iter_mut().for_each(|wake| wake.due = due(&self.clock, wake.next));
        }
        self.ready.clear();
        self.next = NEVER;
        for at in 0..self.wakes.len() {
            let role = self.role(at);
            let (notified, due) = match role {
                Role::Step(i) => (self.notifiers.step[i].take(), NEVER),
                Role::Apply(i) => (self.notifiers.apply[i].take(), NEVER),
                Role::Writer => (self.notifiers.writer.take(), NEVER),
                // The transport has its own timers.
                Role::Poller => {
                    let is_pending = self.shipped.as_ref().is_some_and(|s| s.take_pending());
                    (is_pending || self.host.shared.calls.has_work(), self.shipped_due)
                }
                Role::Job(_) => (false, NEVER),
            };
            let wake = &mut self.wakes[at];
            wake.pending |= notified || due <= now;
            let at = if wake.pending { Time::ZERO } else { wake.due.min(due) }.max(wake.paused_until);
            if at <= now {
                self.ready.push(role);
            } else {
                self.next = self.next.min(at);
            }
        }
        for (i, job) in self.jobs.iter().enumerate() {
            if job.not_before <= now {
                self.ready.push(Role::Job(i));
            } else {
                self.next = self.next.min(job.not_before);
            }
        }
    }

    /// Stalls the disk: no job runs before `until`.
    pub fn stall(&mut self, until: Time) {
        self.stalled_until = self.stalled_until.max(until);
        self.jobs.iter_mut().for_each(|job| job.not_before = job.not_before.max(until));
    }

    /// Whether the host has no notified worker besides the poller, no job and no disk operation in flight.
    pub(crate) fn rests(&self) -> bool {
        let busy = self.wakes.iter().enumerate().any(|(at, wake)| wake.pending && self.role(at) != Role::Poller);
        !busy && self.jobs.is_empty() && self.disk.next_completion().is_none()
    }

    /// Whether a job waits for a thread of a busy pool.
    pub(crate) fn has_waiting_jobs(&self) -> bool {
        self.jobs.iter().any(|job| job.is_queued)
    }

    /// Schedules newly spawned jobs. Their first step is delayed like any other, or by a busy pool.
    fn take_jobs(&mut self, now: Time, takes_nanos_max: u64) {
        for job in self.spawner.take_new() {
            let is_queued = self.queued_permille > 0 && self.pace.chance(self.queued_permille);
            let nanos_max = if is_queued { QUEUED_NANOS_MAX } else { takes_nanos_max };
            let not_before = now.plus_nanos(self.pace.below(nanos_max + 1)).max(self.stalled_until);
            self.jobs.push(RunningJob { job, not_before, blocked_nanos: BLOCKED_NANOS, is_queued });
        }
    }

    fn role(&self, at: usize) -> Role {
        let steps = self.host.steps.len();
        match at {
            0 => Role::Poller,
            at if at <= steps => Role::Step(at - 1),
            at if at == self.wakes.len() - 1 => Role::Writer,
            at => Role::Apply(at - 1 - steps),
        }
    }

    /// The earliest time at which a waiting worker or job becomes runnable without a notification.
    pub fn next(&self) -> Option<Time> {
        (self.next != NEVER).then_some(self.next)
    }

    /// Notifies the poller that frames have arrived.
    pub fn arrived(&mut self) {
        self.wakes[0].pending = true;
        self.rescan();
    }

    /// Pauses one worker's thread until `until`.
    pub fn pause(&mut self, worker: u64, until: Time) {
        let at = (worker % self.wakes.len() as u64) as usize;
        self.wakes[at].paused_until = until;
    }

    /// Pauses the thread of a worker, or a job, until `until`.
    pub(crate) fn pause_role(&mut self, role: Role, until: Time) {
        match role {
            Role::Job(i) => self.jobs[i].not_before = until,
            role => {
                let at = (0..self.wakes.len()).find(|at| self.role(*at) == role).expect("the host has this worker");
                self.wakes[at].paused_until = until;
            }
        }
    }

    /// Pauses all of the host's threads until `until`.
    pub fn suspend(&mut self, until: Time) {
        self.wakes.iter_mut().for_each(|wake| wake.paused_until = until);
        self.jobs.iter_mut().for_each(|job| job.not_before = job.not_before.max(until));
    }

    /// Whether all of the host's workers are paused.
    pub(crate) fn is_suspended(&self, now: Time) -> bool {
        self.wakes.iter().all(|wake| wake.paused_until > now)
    }

    /// Runs one round of a worker, and the checks that follow it.
    pub fn run(&mut self, role: Role, now: Time, around: &Surroundings, id: HostId) {
        self.disk.set_now(now);
        self.rounds += 1;
        self.rescan();
        let at = match role {
            Role::Job(i) => return self.run_job(i, now, around.swarm.job_step_nanos),
            Role::Poller => 0,
            Role::Step(i) => 1 + i,
            Role::Apply(i) => 1 + self.host.steps.len() + i,
            Role::Writer => self.wakes.len() - 1,
        };
        self.wakes[at].pending = false;
        let here = self.clock.now();
        let work = match role {
            Role::Step(i) => {
                let worker = &mut self.host.steps[i];
                let work = worker.run_round(here);
                let show = |replica| around.oracle.observe(id, replica);
                changes::changed(&mut self.looks[i], worker.replicas(), show);
                work
            }
            Role::Apply(i) => {
                let work = self.host.applies[i].run_round(here);
                self.wakes[at].paused_until = now.plus_nanos(self.clock.take_spent_nanos());
                work
            }
            Role::Writer => self.write(now, here),
            Role::Poller | Role::Job(_) => {
                let work = self.host.poller.run_round(here);
                self.shipped_due = self.shipped.as_ref().and_then(|shipped| shipped.due()).unwrap_or(NEVER);
                work
            }
        };
        if around.swarm.deschedule_nanos > 0 && self.pace.chance(DESCHEDULE_PERMILLE) {
            let until = now.plus_nanos(self.pace.below(around.swarm.deschedule_nanos));
            self.wakes[at].paused_until = self.wakes[at].paused_until.max(until);
        }
        self.wakes[at].pending |= work.again;
        (self.wakes[at].next, self.wakes[at].due) = (work.next, due(&self.clock, work.next));
    }

    /// Runs the log writer, which then sleeps until its write in flight completes.
    fn write(&mut self, now: Time, here: Time) -> Work {
        let work = self.host.writer.run_round(here);
        if !work.again {
            return work;
        }
        // Wait for the next future completion. A disk operation that has already completed must belong to a job, since
        // the writer's round would have collected its own.
        let in_flight = self.disk.next_completion_after(now).map_or(0, |completes| completes.nanos_since(now));
        let completes = here.plus_nanos(in_flight.max(REPOLL_NANOS));
        let next = work.next.filter(|t| *t > here).map_or(completes, |t| t.min(completes));
        Work { again: false, next: Some(next), ..work }
    }

    fn run_job(&mut self, at: usize, now: Time, takes_nanos_max: u64) {
        let job = &mut self.jobs[at];
        job.is_queued = false;
        match job.job.step(STEP_BYTES) {
            JobState::Again => {
                let next = now.plus_nanos(self.pace.below(takes_nanos_max + 1));
                (job.not_before, job.blocked_nanos) = (next.max(self.stalled_until), BLOCKED_NANOS);
            }
            JobState::Blocked => {
                job.not_before = now.plus_nanos(job.blocked_nanos);
                job.blocked_nanos = (2 * job.blocked_nanos).min(BLOCKED_NANOS_MAX);
            }
            JobState::Done => drop(self.jobs.remove(at)),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::world::{Trace, World};
    use longboat_raft::HostId;

    #[test]
    fn unnoticed_worker_wakeup_is_detected() {
        let mut world = World::new(1, Trace::default());
        let until = world.now().plus_nanos(100_000_000);
        world.run_until(until, |_| false);
        let now = world.now();
        let incarnation = world.hosts[0].incarnation.as_mut().expect("it runs");
        for _ in 0..1000 {
            let Some(role) = incarnation.runnable(now, 0).first().copied() else { break };
            incarnation.run(role, now, &world.around, HostId(1));
        }
        assert!(incarnation.ready().is_empty());
        assert!(!incarnation.is_surprised(now, 0));
        incarnation.notifiers.step[0].notify();
        assert!(incarnation.is_surprised(now, 0));
        incarnation.notifiers.writer.notify();
        incarnation.rescan();
        assert!(!incarnation.is_surprised(now, 0), "this time it was said");
    }
}
