//! The replicas placed on a host, tracked across restarts, and starting, stopping and removing them individually.

use crate::env::host::{Incarnation, SimHost};
use longboat_engine::StartError;
use longboat_raft::{GroupId, Membership, ReplicaId};
use longboat_rsm::{Pending, RequestError};

/// A replica that a host has, or is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placed {
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica joins an existing group, and does not know the initial members.
    pub joins: bool,
    /// The replica is a witness.
    pub witness: bool,
    /// The replica should be running.
    pub wanted: bool,
    /// The replica was notified of its removal.
    pub told: bool,
    /// The replica will never be a member.
    pub useless: bool,
    /// The replica is quarantined because of corruption, and never runs again.
    pub corrupted: bool,
}

impl Placed {
    /// An initial member.
    pub fn first(replica: ReplicaId) -> Self {
        let (told, useless, corrupted) = (false, false, false);
        Self { replica, joins: false, witness: false, wanted: true, told, useless, corrupted }
    }

    /// A replica that joins later.
    pub fn joining(replica: ReplicaId, witness: bool) -> Self {
        Self { joins: true, witness, ..Self::first(replica) }
    }
}

impl SimHost {
    /// Stops one replica while the process keeps running.
    pub fn stop_replica(&self, group: GroupId) {
        if let Some(incarnation) = &self.incarnation {
            incarnation.host.starter.stop(group);
        }
    }

    /// Starts a replica that should run, unless it is running or still stopping.
    pub fn start_wanted(&mut self, group: GroupId) {
        let down = |l: &Incarnation| {
            l.closing.is_none() && l.host.shared.group(group).is_none() && !self.unreadable.contains(&group)
        };
        if self.incarnation.as_deref().is_some_and(down) {
            self.start_replica(group);
        }
    }

    /// Records a removal notice for the group's replica. Returns whether one is new.
    pub fn note_told(&mut self, group: GroupId) -> bool {
        let shared = self.incarnation.as_ref().and_then(|l| l.groups.get(&group));
        let told = shared.is_some_and(|s| s.refusal() == Some(RequestError::Removed));
        let Some(placed) = self.replicas.get_mut(&group).filter(|p| told && !p.told) else { return false };
        let its = shared.is_some_and(|s| s.replica == placed.replica);
        placed.told = its;
        its
    }

    /// Whether the group's replica runs, and none of the voters that it knows is among `members`.
    pub fn knows_none_of(&self, group: GroupId, members: &Membership) -> bool {
        let core = self.incarnation.as_ref().and_then(|l| l.core(group));
        core.is_some_and(|c| !c.membership().voters.iter().any(|v| members.contains(*v)))
    }

    /// Stops a replica and removes its data. Returns `None` while the process is down.
    pub fn remove_data(&mut self, group: GroupId) -> Option<Result<Pending<()>, RequestError>> {
        let starter = &self.incarnation.as_ref()?.host.starter;
        starter.stop(group);
        Some(starter.remove_data(group))
    }

    /// Starts one replica that was stopped.
    pub fn start_replica(&mut self, group: GroupId) {
        let Some(placed) = self.replicas.get(&group).copied() else { return };
        let specs = vec![self.spec(group, placed)];
        // A host whose store has just failed starts nothing, and is about to be restarted.
        if self.has_failed() {
            return;
        }
        let Some(incarnation) = self.incarnation.as_mut().filter(|incarnation| incarnation.closing.is_none()) else {
            return;
        };
        self.around.oracle.started(self.id, group);
        match incarnation.host.starter.start(specs) {
            Ok(started) => incarnation.groups.extend(started.into_iter().map(|s| (s.group, s))),
            // The replica was quarantined for its lost data, and stays so until it is replaced.
            Err(StartError::Quarantined(_)) if self.lacks_something() => {}
            // The operator retries later.
            Err(StartError::Log { .. } | StartError::Machine { .. }) if self.may_not_read() => {}
            Err(StartError::Log { group, .. }) if self.may_be_unreadable(group) => drop(self.unreadable.insert(group)),
            Err(_) if self.disk.is_stopped() => {}
            Err(error) => self.around.oracle.violate(format!("host {} can't start a replica: {error}", self.id)),
        }
    }
}
