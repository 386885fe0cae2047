//! Process exits other than a kill between rounds: a crash during a disk operation, including at startup, and a clean
//! shutdown.

use crate::env::host::{Incarnation, SimHost};
use crate::world::World;
use longboat_io::Clock;
use longboat_raft::{HostId, Time, sometimes};

const SECOND: u64 = 1_000_000_000;
/// The maximum number of disk mutations that complete before the one that crashes.
const CHANGES_MAX: u64 = 60;
/// How long a closing host waits for pending client requests, in nanoseconds.
const DRAIN_NANOS: u64 = SECOND;
/// The timeout for closing a host.
const CLOSE_NANOS: u64 = 10 * SECOND;

/// A planned crash during a disk mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Midway {
    /// The mutations that complete before the crash.
    changes: u64,
    /// Whether the crash is a power loss.
    power: bool,
}

/// The progress of a clean shutdown.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Closing {
    drains_until: Time,
    by: Time,
    stopped: bool,
}

impl SimHost {
    /// Arms the crash that was planned for the starting process, if any.
    pub(crate) fn begin_to_die(&mut self) {
        if let Some(midway) = self.dies_starting.take() {
            self.disk.stop_after(midway.changes);
            self.dies = Some(midway);
        }
    }

    /// Cancels planned crashes that have not happened yet.
    pub(crate) fn spare(&mut self) {
        self.dies_starting = None;
        if !self.disk.is_stopped() {
            self.dies = None;
        }
    }

    /// Seals the store, as the last step of a clean shutdown. Disk faults may make this fail.
    fn seal(&mut self) {
        let Some(incarnation) = self.incarnation.take() else { return };
        // Closing a store blocks on the disk, so its operations must complete at once.
        self.disk.set_now(self.around.clock.now());
        self.disk.set_delays(0, 0);
        let sealed = incarnation.seal(self.clock.now());
        let delays = self.around.swarm.disk();
        self.disk.set_delays(delays.latency_nanos, delays.jitter_nanos);
        sometimes!(sealed.is_ok(), "host-closed-in-order");
        let may_fail = self.may_not_read() || self.tight || self.disk.is_stopped();
        if let Err(error) = sealed.map_err(|e| e.to_string())
            && !may_fail
        {
            self.around.oracle.violate(format!("host {} can't be closed: {error}", self.id));
        }
    }
}

impl Incarnation {
    /// Starts a clean shutdown: refuse new requests, drain pending ones, stop the replicas and exit.
    pub(crate) fn close(&mut self, now: Time) {
        self.host.shared.lifecycle.begin_closing();
        let (drains_until, by) = (now.plus_nanos(DRAIN_NANOS), now.plus_nanos(CLOSE_NANOS));
        self.closing.get_or_insert(Closing { drains_until, by, stopped: false });
    }

    /// Advances the shutdown. Returns whether only the store remains open.
    fn has_closed(&mut self, now: Time) -> bool {
        let Some(closing) = self.closing else { return false };
        let mut groups: Vec<_> = self.host.shared.registry.running();
        groups.sort_unstable_by_key(|group| group.group);
        if !closing.stopped {
            let drained = groups.iter().all(|group| !group.has_queued() && !group.published.has_requests());
            if !drained && now < closing.drains_until {
                return false;
            }
            for group in groups {
                self.host.starter.stop(group.group);
            }
            self.closing = Some(Closing { stopped: true, ..closing });
            return false;
        }
        groups.is_empty() && self.rests()
    }
}

impl World {
    /// Plans a crash during an upcoming disk mutation of the running process, or of the next one as it starts.
    pub(crate) fn end_midway(&mut self, host: HostId) {
        let rng = self.plan.rng_mut();
        let midway = Midway { changes: rng.magnitude(1, CHANGES_MAX), power: rng.chance(500) };
        let (starting, at) = (rng.chance(500), host.0 as usize - 1);
        self.say(|_| {
            let when = if starting { "its next process will crash" } else { "it will crash" };
            format!("host {host}: {when} in the middle of change {} of its disk", midway.changes)
        });
        if starting {
            self.hosts[at].dies_starting = Some(midway);
            self.kill(host);
        } else if self.hosts[at].incarnation.is_some() {
            self.hosts[at].disk.stop_after(midway.changes);
            self.hosts[at].dies = Some(midway);
        }
    }

    /// Starts a clean shutdown, followed by a restart. Returns whether the host was running.
    pub(crate) fn close(&mut self, host: HostId) -> bool {
        let now = self.now();
        let Some(incarnation) = &mut self.hosts[host.0 as usize - 1].incarnation else { return false };
        incarnation.close(now);
        self.say(|_| format!("host {host}: closing"));
        true
    }

    /// Stops the host if it has hit a planned crash, or if its shutdown has finished or timed out.
    pub(crate) fn reap(&mut self, host: HostId) {
        let (now, at) = (self.now(), host.0 as usize - 1);
        if self.hosts[at].dies.is_some()
            && self.hosts[at].disk.is_stopped()
            && let Some(midway) = self.hosts[at].dies.take()
        {
            sometimes!(self.hosts[at].incarnation.is_none(), "process-ended-while-starting");
            sometimes!("process-ended-midway");
            self.plan.strike();
            let nanos = self.plan.downtime_nanos();
            return self.stop(host, midway.power, nanos);
        }
        let Some(incarnation) = &mut self.hosts[at].incarnation else { return };
        if incarnation.has_closed(now) {
            self.hosts[at].seal();
            let nanos = self.plan.downtime_nanos();
            self.stop(host, false, nanos);
        } else if incarnation.closing.is_some_and(|closing| closing.by <= now) {
            let nanos = self.plan.downtime_nanos();
            self.stop(host, false, nanos);
        }
    }
}
