//! Creates, moves and deletes the replicas of any group, from any host.

use super::NodeHost;
use longboat_cluster::placement::{GroupLocation, NewGroup, PendingPlacement, ReplicaChange};
use longboat_engine::{ReplicaPage, StartError};
use longboat_raft::{GroupId, HostId, Index, ReplicaId, ReplicaKind};
use std::time::Duration;

impl NodeHost {
    /// Restarts the managed replicas, and begins to answer placement requests.
    pub(super) fn with_resumed(self) -> Self {
        self.inner.node.placement().subscribe();
        for (group, error) in self.resume_managed() {
            tracing::error!(%group, %error, "cannot resume a managed replica");
        }
        self
    }

    /// Restarts the stopped replicas that a [`Factory`](crate::Factory) manages, and returns those that fail to start.
    ///
    /// Opening the host does this and logs the failures, so call it only to retry. Blocks while logs are read.
    pub fn resume_managed(&self) -> Vec<(GroupId, StartError)> {
        let has_factories = !self.inner.shared.factories.names().is_empty();
        let _starting = has_factories.then(|| self.starting());
        self.await_stops(self.shared_groups().iter().map(|shared| shared.group));
        let failures = self.inner.node.placement().resume();
        if has_factories {
            longboat_cluster::restart::MissingReplicas::search(&self.inner.node);
        }
        failures
    }

    /// Creates a group on chosen hosts through their [factories](crate::Factory). Resolves once it has a leader.
    ///
    /// All hosts are checked before any replica starts. The call is idempotent: it starts the members that an earlier
    /// call left out, and succeeds if the group exists with this state machine on exactly these hosts.
    ///
    /// Resolves to [`GroupExists`](crate::PlacementError::GroupExists) if a reachable host has the group with other
    /// members, as it does after a move, and to [`GroupDeleted`](crate::PlacementError::GroupDeleted) for a used ID.
    /// Resolves to [`Unreachable`](crate::PlacementError::Unreachable) if the hosts that do not answer are enough to
    /// hide a group with this ID: see [`NewGroup::unreachable_hosts_max`].
    ///
    /// If the cluster has a [catalog](crate::Cluster::init), that decides the ID and finishes an interrupted creation.
    pub fn create_group(&self, group: NewGroup, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.inner.node.placement().create_group(group, timeout)
    }

    /// Finds a group's leader on any host, and reads the membership there. The read is linearizable.
    pub fn locate_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.inner.node.placement().locate_group(group, timeout)
    }

    /// Replaces the member `old` by a new one of the same kind on the host `to`, and deletes the old one's data.
    ///
    /// The new member is added before the old one is removed. The old one may lead, and its host may be down. With
    /// `after`, the move begins only if the membership's [change ID](crate::Membership::change_id) still equals it.
    ///
    /// Repeating the call on any host resumes the move, or reports that it is complete. The move of a voter or witness
    /// also completes without a caller. If `to` cannot run a new non-voting or catching-up member, that is removed again.
    pub fn move_replica(
        &self,
        group: GroupId,
        old: ReplicaId,
        to: HostId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.inner.node.placement().move_replica(group, old, to, after, timeout)
    }

    /// Replaces the member that `host` has lost by a new one on the same host.
    ///
    /// Use it once a host runs again on an empty data directory, or after [`remove_data`](Self::remove_data). The new
    /// member is recorded with the store ID that the host itself reports. If the member is intact, nothing changes.
    pub fn repair_replica(&self, group: GroupId, host: HostId, timeout: Duration) -> PendingPlacement<ReplicaChange> {
        self.inner.node.placement().repair_replica(group, host, timeout)
    }

    /// Adds a member on the host `to`, and resolves once it has caught up. A voter does not vote until then.
    ///
    /// Succeeds without a change if `to` has a member of this kind. See [`move_replica`](Self::move_replica) for `after`.
    pub fn add_replica(
        &self,
        group: GroupId,
        to: HostId,
        kind: ReplicaKind,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.inner.node.placement().add_replica(group, to, kind, after, timeout)
    }

    /// Removes a member and deletes its data, unless the running voters would then not be a quorum.
    ///
    /// Removing the new member of a move cancels that move. For a replica that was removed earlier, this only deletes
    /// its data. See [`move_replica`](Self::move_replica) for `after`.
    pub fn remove_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.inner.node.placement().remove_replica(group, replica, after, timeout)
    }

    /// Deletes all replicas of a group, with their state machines' storage. **The data and the group ID are lost for good.**
    ///
    /// It needs no quorum but the catalog's, and is refused if a reachable host has an unmanaged replica. Resolves to
    /// [`Incomplete`](crate::PlacementError::Incomplete) if an unreachable host may have a member. Such hosts can serve
    /// requests until they are reachable again, and then delete their replicas. Repeating the call is harmless.
    pub fn delete_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<()> {
        self.inner.node.placement().delete_group(group, timeout)
    }

    /// Lists up to 256 replicas of any host with their memberships, starting after the group `after`.
    ///
    /// Pass [`ReplicaPage::next`] to get the next page. This wakes no group, and does not retry an unreachable host.
    pub fn list_replicas(
        &self,
        host: HostId,
        after: Option<GroupId>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaPage> {
        self.inner.node.placement().list_replicas(host, after, timeout)
    }

    /// Sets whether this host refuses new groups and members, as one that is being decommissioned does.
    ///
    /// The setting is not persisted, and does not affect replicas that are started by hand.
    pub fn refuse_new_replicas(&self, refuse: bool) {
        self.inner.shared.factories.refuse_new_replicas(refuse);
    }
}
