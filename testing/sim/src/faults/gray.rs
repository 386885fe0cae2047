//! Gray faults: a host is alive, but slow, stuck or partly connected.

use super::{Deferred, MILLI};
use crate::env::host::Role;
use crate::world::World;
use longboat_raft::HostId;

/// A fault that stops no process and loses no data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrayFault {
    /// The journal's syncs are slow.
    SlowDisk {
        /// The host.
        host: HostId,
        /// The least duration of a sync.
        sync_nanos: u64,
    },
    /// No sync completes, and no background job runs.
    HungDisk(HostId),
    /// One worker runs no round.
    StuckWorker(HostId, Role),
    /// No thread runs, as after SIGSTOP. The kernel still accepts connections and data.
    Paused(HostId),
    /// Nothing passes between two hosts.
    Cut(HostId, HostId),
    /// Nothing passes in one direction.
    OneWayCut {
        /// The sender.
        from: HostId,
        /// The receiver.
        to: HostId,
    },
    /// One direction of a link has a limited rate.
    SlowLink {
        /// The sender.
        from: HostId,
        /// The receiver.
        to: HostId,
        /// The rate.
        bytes_per_s: u64,
    },
}

impl GrayFault {
    /// The host that has the fault, or `None` for a fault of a link.
    pub(crate) fn host(self) -> Option<HostId> {
        match self {
            Self::SlowDisk { host, .. } | Self::HungDisk(host) | Self::StuckWorker(host, _) | Self::Paused(host) => {
                Some(host)
            }
            Self::Cut(..) | Self::OneWayCut { .. } | Self::SlowLink { .. } => None,
        }
    }

    /// Whether the fault cuts or slows the link from `sender` to `receiver`.
    pub(crate) fn impairs(self, sender: HostId, receiver: HostId) -> bool {
        match self {
            Self::Cut(one, other) => [(one, other), (other, one)].contains(&(sender, receiver)),
            Self::OneWayCut { from, to } | Self::SlowLink { from, to, .. } => (from, to) == (sender, receiver),
            _ => false,
        }
    }

    /// Whether the fault slows or stops every leader on `host`. A stuck step worker affects only some leaders.
    pub(crate) fn hinders_leaders(self, host: HostId) -> bool {
        self.host() == Some(host) && !matches!(self, Self::StuckWorker(_, Role::Step(_)))
    }
}

impl World {
    /// Injects a fault that heals after `nanos`. [`World::heal`] ends only the faults of links early.
    pub fn inject(&mut self, fault: GrayFault, nanos: u64) {
        let until = self.now().plus_nanos(nanos);
        self.say(|_| format!("{fault:?} for {} ms", nanos / MILLI));
        self.plan.strike();
        let at = |host: HostId| host.0 as usize - 1;
        match fault {
            GrayFault::SlowDisk { host, sync_nanos } => {
                self.hosts[at(host)].disk.set_delays(sync_nanos, self.around.swarm.disk().jitter_nanos);
                self.plan.deferred.push((until, Deferred::RestoreDiskSpeed { host }));
            }
            GrayFault::HungDisk(host) => {
                let host = &mut self.hosts[at(host)];
                host.disk.stall_until(until);
                host.incarnation.iter_mut().for_each(|incarnation| incarnation.stall(until));
            }
            GrayFault::StuckWorker(host, role) => {
                self.hosts[at(host)].incarnation.iter_mut().for_each(|incarnation| incarnation.pause_role(role, until));
            }
            GrayFault::Paused(host) => {
                self.hosts[at(host)].incarnation.iter_mut().for_each(|incarnation| incarnation.suspend(until))
            }
            GrayFault::Cut(one, other) => {
                self.cut(one, other, until);
                self.cut(other, one, until);
            }
            GrayFault::OneWayCut { from, to } => _ = self.cut(from, to, until),
            GrayFault::SlowLink { from, to, bytes_per_s } => {
                self.around.network.set_bandwidth(from, to, bytes_per_s);
                self.plan.deferred.push((until, Deferred::RestoreBandwidth { from, to }));
            }
        }
    }
}
