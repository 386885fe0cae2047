//! Liveness checks after all faults have healed: groups make progress, converge, and quiesce if configured to.

use super::World;
use crate::env::host::SimHost;
use longboat_raft::{GroupId, HostId, Time};

/// After all faults healed, every group acknowledges a write within this time, in nanoseconds.
const PROGRESS_NANOS: u64 = 10_000_000_000;
/// The time limit for progress, as a number of election timeouts. It replaces `PROGRESS_NANOS` if it is longer.
const PROGRESS_ELECTIONS: u64 = 25;
/// After all faults healed, all replicas are equal within this time, in nanoseconds. It allows for the 30 s after which
/// a sender abandons a snapshot transfer whose last messages were lost.
const CONVERGE_NANOS: u64 = 45_000_000_000;
/// After convergence, all groups quiesce within this time plus their idle timeout, in nanoseconds.
const QUIESCE_NANOS: u64 = 20_000_000_000;
/// The interval between writes that probe for progress, in nanoseconds.
const PROBE_NANOS: u64 = 200_000_000;
/// The interval between checks for convergence, in nanoseconds.
const POLL_NANOS: u64 = 50_000_000;

impl World {
    /// Checks that every group makes progress and that its replicas converge. If quiescence is enabled, also checks
    /// that all groups quiesce and wake again.
    pub fn converge(&mut self) {
        let healed = self.now();
        self.progress();
        self.wait_for_consumers();
        self.converge_splits();
        if self.around.swarm.operations.is_on() {
            self.come_to_settle(self.now());
        }
        self.come_to_rest(self.now().max(healed));
        if self.around.swarm.quiesce_after_nanos > 0 {
            self.wait_for_quiescence();
            self.clients.expect_progress();
            let woken = self.now();
            self.progress();
            self.come_to_rest(woken);
        }
    }

    /// Checks that every group acknowledges a write.
    pub(crate) fn progress(&mut self) {
        let groups = self.around.swarm.groups.clone();
        let (healed, mut probe) = (self.now(), self.now());
        // After membership changes, a quorum member may need a snapshot first.
        let operated = self.around.swarm.operations.is_on();
        let elections = PROGRESS_ELECTIONS * self.around.swarm.election_timeout_nanos;
        let progress_by = healed.plus_nanos(if operated { CONVERGE_NANOS } else { PROGRESS_NANOS.max(elections) });
        while self.now() < progress_by && !self.around.oracle.is_violated() {
            let waiting: Vec<_> = groups.iter().filter(|g| !self.clients.has_progressed(g.0)).collect();
            if waiting.is_empty() {
                break;
            }
            for (group, _) in waiting {
                let hosts = self.hosts_of(*group);
                let host = *self.requests.pick(&hosts);
                self.probe(*group, host);
            }
            probe = probe.plus_nanos(PROBE_NANOS);
            self.run_until(probe, |_| false);
        }
        for (group, _) in &groups {
            if !self.clients.has_progressed(*group) && !self.around.oracle.is_violated() {
                let what = self.describe(*group);
                self.around.oracle.violate(format!("group {group}: no progress after all faults healed: {what}"));
            }
        }
    }

    /// Waits until no membership change is in progress and no data of non-members remains.
    pub(crate) fn come_to_settle(&mut self, healed: Time) {
        let by = healed.plus_nanos(CONVERGE_NANOS);
        let settled = self.poll_until(by, |w| w.clients.open() == 0 && w.unsettled().is_none());
        if !settled && !self.around.oracle.is_violated() {
            let what = self.unsettled().unwrap_or_else(|| self.clients.describe());
            let groups = self.around.swarm.groups.clone();
            let groups: Vec<String> = groups.iter().map(|g| format!("group {}: {}", g.0, self.describe(g.0))).collect();
            self.around.oracle.violate(format!(
                "membership does not converge after all faults healed: {what}; {}",
                groups.join("; ")
            ));
        }
    }

    /// Waits until all replicas have the same state and no requests or leftover files remain.
    pub(crate) fn come_to_rest(&mut self, healed: Time) {
        let groups = self.around.swarm.groups.clone();
        let by = healed.plus_nanos(CONVERGE_NANOS);
        let converged = self.poll_until(by, |w| {
            w.hosts.iter().for_each(|host| host.storages.lock().values().for_each(|it| it.lock().rest()));
            w.clients.open() == 0 && w.differing().or_else(|| w.leftover()).is_none()
        });
        if converged {
            self.compare();
            self.check_cursors();
        } else if !self.around.oracle.is_violated() {
            let groups: Vec<String> = groups.iter().map(|g| format!("group {}: {}", g.0, self.describe(g.0))).collect();
            let open = || format!("requests never complete: {}; {}", self.clients.describe(), groups.join("; "));
            let what = self.differing().or_else(|| self.leftover()).unwrap_or_else(open);
            self.around.oracle.violate(format!("no convergence after all faults healed: {what}"));
        }
    }

    /// Waits until every replica has quiesced.
    fn wait_for_quiescence(&mut self) {
        self.say(|_| "-- waiting for all groups to quiesce --".to_owned());
        let by = self.now().plus_nanos(QUIESCE_NANOS + self.around.swarm.quiesce_after_nanos);
        let quiesced = self.poll_until(by, |w| w.awake().is_none());
        if let Some((group, host)) = self.awake().filter(|_| !quiesced && !self.around.oracle.is_violated()) {
            let what = self.describe(group);
            self.around.oracle.violate(format!("group {group} does not quiesce on host {host}: {what}"));
        }
    }

    /// Runs until `holds` is true or until `by`, and returns whether it held. It is expensive, so it is polled every
    /// `POLL_NANOS`.
    fn poll_until(&mut self, by: Time, holds: impl Fn(&Self) -> bool) -> bool {
        let mut next_poll = self.now();
        // Each call of `run_until` begins by rescanning the workers, which is needed because `holds` may have notified
        // some.
        while self.run_until(by, |w| w.now() >= next_poll) {
            if holds(self) {
                return true;
            }
            next_poll = self.now().plus_nanos(POLL_NANOS);
        }
        false
    }

    /// Finds a replica that is not quiesced.
    pub fn awake(&self) -> Option<(GroupId, HostId)> {
        self.hosts.iter().find_map(|h| Some((h.incarnation.as_ref()?.awake()?, h.id)))
    }

    /// Proposes an empty write through a host.
    pub(crate) fn probe(&mut self, group: GroupId, host: HostId) {
        let deadline = self.now_at(host).plus_nanos(5 * PROBE_NANOS);
        if let Some(shared) = self.replica(host, group).filter(|s| !s.witness) {
            self.clients.write(host, &shared, 0, deadline);
        }
    }

    /// Describes the first replica that is down or has not applied every entry.
    fn differing(&self) -> Option<String> {
        for (group, _) in &self.around.swarm.groups {
            let hosts = &self.hosts_of(*group);
            let last = self.around.oracle.last_applied(*group);
            for host in hosts {
                let Some(shared) = self.replica(*host, *group) else { return Some(format!("host {host} is down")) };
                let applied = shared.published.applied().0;
                if applied != last.0 {
                    return Some(format!("group {group} on host {host} has applied {applied} of {last}"));
                }
            }
        }
        None
    }

    /// Describes the first leftover file on any host.
    fn leftover(&self) -> Option<String> {
        self.hosts.iter().find_map(SimHost::leftover)
    }

    fn compare(&self) {
        for (group, _) in &self.around.swarm.groups {
            for host in &self.hosts_of(*group) {
                if let Some(shared) = self.replica(*host, *group).filter(|s| !s.witness) {
                    let state = shared.machine.lock().state_hash();
                    self.around.oracle.at_rest(*host, *group, self.around.oracle.last_applied(*group), state);
                }
            }
        }
    }
}
