//! Operations on many replicas of a host: listing, restarting, and waiting for readiness.

use crate::after;
use crate::config::GroupConfig;
use crate::group::Group;
use crate::group::members::ReplicaStart;
use crate::group::replica::Replica;
use crate::host::NodeHost;
use longboat_engine::{StartError, StoredReplica};
use longboat_raft::{GroupId, Index, ReplicaId, ReplicaKind};
use longboat_rsm::{Machine, MachineKind};
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The polling interval of `wait_ready`.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The status of a running or stopped replica, returned by [`NodeHost::replicas`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct ReplicaInfo {
    /// The group's ID.
    pub group: GroupId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's role, or `None` if it is joining and has not yet heard from its group. For a stopped replica the
    /// role comes from the snapshot or the initial membership, so it may miss a later promotion or demotion.
    pub kind: Option<ReplicaKind>,
    /// The kind of state machine, or `None` for a witness or a stopped replica.
    pub machine: Option<MachineKind>,
    /// The applied index or, for a stopped replica, the index of its latest snapshot.
    pub applied: Index,
    /// The leader, if the replica is running and knows one.
    pub leader: Option<ReplicaId>,
    /// Whether the replica is running.
    pub running: bool,
}

/// The result of [`NodeHost::resume_all`] and [`NodeHost::resume_with`].
#[derive(Debug)]
#[must_use = "replicas may have failed to start; check `failed` and `unknown`"]
pub struct Resumed<S: Machine> {
    /// The restarted replicas that have a state machine.
    pub groups: Vec<Group<S>>,
    /// The restarted witnesses.
    pub witnesses: Vec<Replica>,
    /// The groups that failed to start, with their errors.
    pub failed: Vec<(GroupId, StartError)>,
    /// Groups whose replica was still joining and never learned its role. Start them again with [`ReplicaStart::Join`].
    pub unknown: Vec<GroupId>,
}

impl NodeHost {
    /// Returns the running and stopped replicas on this host, sorted by group ID.
    ///
    /// Quarantined replicas are listed in [`HostInfo::quarantined`](crate::HostInfo::quarantined) instead. The call
    /// waits for no worker. But if a stopped replica joined its group and has no snapshot, the call may block while it
    /// reads that replica's role from the log.
    pub fn replicas(&self) -> Vec<ReplicaInfo> {
        let running = self.running().into_iter().map(|r| {
            let info = r.info();
            ReplicaInfo {
                group: info.group,
                replica: info.replica,
                kind: r.membership().kind(info.replica),
                machine: (!r.shared.witness).then_some(r.shared.machine.kind()),
                applied: info.applied,
                leader: info.leader,
                running: true,
            }
        });
        let stored = self.stored().into_iter().map(|s| ReplicaInfo {
            group: s.group,
            replica: s.replica,
            kind: s.kind,
            machine: None,
            applied: s.snapshot,
            leader: None,
            running: false,
        });
        let mut all: Vec<_> = running.chain(stored).collect();
        all.sort_by_key(|r| (r.group, !r.running));
        all.dedup_by_key(|r| r.group);
        all
    }

    /// Returns `true` if this host has a running, stopped or quarantined replica of `group`.
    pub fn has_replica(&self, group: GroupId) -> bool {
        self.replica(group).is_ok() || self.starter().is_some_and(|starter| starter.has_replica(group))
    }

    /// Restarts every stopped replica in its stored role: voter, non-voting member or witness.
    ///
    /// Each replica uses `template` with its own group and replica IDs. `machine` creates an empty state machine for
    /// each replica except witnesses. A replica that fails to start does not affect the others.
    ///
    /// Up to 16 on-disk state machines are opened at once. `machine` runs on the calling thread, so leave slow work to
    /// [`DiskMachine::open`](crate::DiskMachine::open).
    pub fn resume_all<S: Machine>(
        &self,
        template: &GroupConfig,
        mut machine: impl FnMut(GroupId, ReplicaKind) -> S,
    ) -> Resumed<S> {
        self.resume_with(|stored, kind| {
            let config = GroupConfig { group: stored.group, replica: stored.replica, ..template.clone() };
            let machine = (kind != ReplicaKind::Witness).then(|| machine(stored.group, kind));
            Some((config, machine))
        })
    }

    /// Restarts stopped replicas like [`NodeHost::resume_all`], with a separate configuration for each.
    ///
    /// If `choose` returns `None`, the replica stays stopped. A state machine returned for a witness is ignored.
    pub fn resume_with<S: Machine>(
        &self,
        mut choose: impl FnMut(&StoredReplica, ReplicaKind) -> Option<(GroupConfig, Option<S>)>,
    ) -> Resumed<S> {
        let _starting = self.starting();
        let running: Vec<_> = self.running().iter().map(Replica::id).collect();
        self.await_stops(running);
        let mut resumed =
            Resumed { groups: Vec::new(), witnesses: Vec::new(), failed: Vec::new(), unknown: Vec::new() };
        let mut specs = Vec::new();
        let quarantined = self.starter().map_or_else(Vec::new, |s| s.quarantined());
        resumed.failed.extend(quarantined.into_iter().map(|q| (q.group, q.refusal())));
        for stored in self.stored() {
            let Some(kind) = stored.kind else {
                resumed.unknown.push(stored.group);
                continue;
            };
            match choose(&stored, kind) {
                None => {}
                Some((config, _)) if kind == ReplicaKind::Witness => {
                    match self.start_witness(ReplicaStart::Restart, config) {
                        Ok(witness) => resumed.witnesses.push(witness),
                        Err(error) => resumed.failed.push((stored.group, error)),
                    }
                }
                Some((config, Some(machine))) => specs.push((ReplicaStart::Restart, config, machine)),
                Some((_, None)) => resumed.failed.push((stored.group, StartError::NoMachine(stored.group))),
            }
        }
        for (group, outcome) in self.start_each(specs) {
            match outcome {
                Ok(started) => resumed.groups.push(started),
                Err(error) => resumed.failed.push((group, error)),
            }
        }
        resumed
    }

    /// Blocks until every running replica is ready.
    ///
    /// A replica is ready when it knows a leader and has applied a target index. The target is the replica's commit
    /// index at the moment when this call first sees that the replica has a leader. A joining replica must also have
    /// learned the membership. After a restart, that commit index may be far behind the group's. Use
    /// [`wait_caught_up`](Self::wait_caught_up) to wait for the remaining entries.
    ///
    /// # Errors
    /// Returns the groups that are not ready when `timeout` elapses, sorted. A replica that was stopped by a failure
    /// is not waited for, but is returned until it is restarted or its data is removed.
    pub fn wait_ready(&self, timeout: Duration) -> Result<(), Vec<GroupId>> {
        let until = after(timeout);
        let mut waiting: Vec<(Replica, Option<Index>)> = self.running().into_iter().map(|r| (r, None)).collect();
        loop {
            waiting.retain_mut(|(replica, target)| {
                let published = &replica.shared.published;
                let joined = || !replica.shared.membership().hosts.is_empty();
                if target.is_none() && replica.leader().is_some() && joined() {
                    *target = Some(Index(published.commit().0));
                }
                let ready = target.is_some_and(|t| published.applied() >= t);
                !ready && !replica.shared.is_closed()
            });
            if waiting.is_empty() || Instant::now() >= until {
                let unready = waiting.iter().map(|(replica, _)| replica.id());
                let unready: BTreeSet<_> = unready.chain(self.failed_groups()).collect();
                return if unready.is_empty() { Ok(()) } else { Err(unready.into_iter().collect()) };
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The application's stopped replicas.
    fn stored(&self) -> Vec<StoredReplica> {
        let stored = self.starter().map_or_else(Vec::new, |s| s.stored());
        stored.into_iter().filter(|stored| !self.is_catalog(stored.group)).collect()
    }

    fn running(&self) -> Vec<Replica> {
        self.shared_groups().into_iter().map(|shared| Replica { shared }).collect()
    }
}
