//! The replicas placed on a host, tracked across restarts, and starting, stopping and removing them individually.

use crate::env::host::{Life, SimHost};
use longboat_engine::StartError;
use longboat_raft::{GroupId, Membership, ReplicaId};
use longboat_rsm::{Pending, RequestError};

/// A replica that a host has, or is to have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Placed {
    /// Which.
    pub replica: ReplicaId,
    /// It was added later: it does not know the first members.
    pub joins: bool,
    /// It is a witness.
    pub witness: bool,
    /// It is to run.
    pub wanted: bool,
    /// It was told that it was removed.
    pub told: bool,
    /// It never will be a member.
    pub useless: bool,
    /// It was imported: it knows its members from there.
    pub imported: bool,
    /// It is quarantined: a part of what it had is damaged. It never runs again.
    pub rotten: bool,
}

impl Placed {
    /// One of the first members.
    pub fn first(replica: ReplicaId) -> Self {
        let (told, useless, imported, rotten) = (false, false, false, false);
        Self { replica, joins: false, witness: false, wanted: true, told, useless, imported, rotten }
    }

    /// One that comes later.
    pub fn joining(replica: ReplicaId, witness: bool) -> Self {
        Self { joins: true, witness, ..Self::first(replica) }
    }
}

impl SimHost {
    /// What a state machine has in its storage stays there, for that of another replica of the group.
    pub(crate) fn hand_storage_on(&self, group: GroupId, from: ReplicaId, to: ReplicaId) {
        let mut cabinets = self.cabinets.lock();
        if let Some(cabinet) = cabinets.remove(&(group, from)) {
            cabinets.insert((group, to), cabinet);
        }
    }

    /// Stops one replica; the process goes on.
    pub fn stop_replica(&self, group: GroupId) {
        if let Some(life) = &self.life {
            life.host.starter.stop(group);
        }
    }

    /// Starts a replica that is to run and does not, unless it is still on its way down.
    pub fn start_wanted(&mut self, group: GroupId) {
        let down =
            |l: &Life| l.closing.is_none() && l.host.shared.group(group).is_none() && !self.unreadable.contains(&group);
        if self.life.as_deref().is_some_and(down) {
            self.start_replica(group);
        }
    }

    /// Whether the replica of this group has now been told that it was removed; it is remembered.
    pub fn note_told(&mut self, group: GroupId) -> bool {
        let shared = self.life.as_ref().and_then(|l| l.groups.get(&group));
        let told = shared.is_some_and(|s| s.refusal() == Some(RequestError::Removed));
        let Some(placed) = self.replicas.get_mut(&group).filter(|p| told && !p.told) else { return false };
        let its = shared.is_some_and(|s| s.replica == placed.replica);
        placed.told = its;
        its
    }

    /// Whether the replica of this group runs and takes none of these members for a voter.
    pub fn knows_none_of(&self, group: GroupId, members: &Membership) -> bool {
        let core = self.life.as_ref().and_then(|l| l.core(group));
        core.is_some_and(|c| !c.membership().voters.iter().any(|v| members.contains(*v)))
    }

    /// Removes the data of a replica, which is stopped first if it runs. Nothing while the process does not run.
    pub fn remove_data(&mut self, group: GroupId) -> Option<Result<Pending<()>, RequestError>> {
        let starter = &self.life.as_ref()?.host.starter;
        starter.stop(group);
        Some(starter.remove_data(group))
    }

    /// Starts one replica that was stopped.
    pub fn start_replica(&mut self, group: GroupId) {
        let Some(placed) = self.replicas.get(&group).copied() else { return };
        let specs = vec![self.spec(group, placed)];
        // A host whose store has just failed starts nothing; it is about to be started again itself.
        if self.has_failed() {
            return;
        }
        let Some(life) = self.life.as_mut().filter(|life| life.closing.is_none()) else { return };
        self.around.oracle.started(self.id, group);
        match life.host.starter.start(specs) {
            Ok(started) => life.groups.extend(started.into_iter().map(|s| (s.group, s))),
            // It was quarantined for what it lacks, and stays so until somebody replaces it.
            Err(StartError::Quarantined(_)) if self.lacks_something() => {}
            // It is asked for again.
            Err(StartError::Log { .. } | StartError::Machine { .. }) if self.may_not_read() => {}
            Err(StartError::Log { group, .. }) if self.may_be_unreadable(group) => drop(self.unreadable.insert(group)),
            Err(_) if self.disk.is_stopped() => {}
            Err(error) => self.around.oracle.violate(format!("host {} can't start a replica: {error}", self.id)),
        }
    }
}
