//! Creates, splits, moves and deletes the replicas of any group, from any host.

use crate::Cluster;
use crate::placement::{GroupLocation, NewGroup, PendingPlacement, ReplicaChange};
use crate::split::split_recorded;
use longboat_engine::util::NEVER;
use longboat_engine::{ReplicaPage, Reply};
use longboat_raft::{GroupId, HostId, Index, ReplicaId, ReplicaKind};
use longboat_rsm::{Pending, SplitDone};
use std::time::Duration;

impl Cluster {
    /// Creates a group on chosen hosts through their factories. Resolves once it has a leader.
    ///
    /// All hosts are checked before any replica starts. The call is idempotent: it starts the members that an earlier
    /// call left out, and succeeds if the group exists with this state machine on exactly these hosts.
    ///
    /// Resolves to [`GroupExists`](crate::error::PlacementError::GroupExists) if a reachable host has the group with
    /// other members, as it does after a move, and to [`GroupDeleted`](crate::error::PlacementError::GroupDeleted) for
    /// a used ID. Resolves to [`Unreachable`](crate::error::PlacementError::Unreachable) if so many hosts do not answer
    /// that a group with this ID could exist on them alone: see [`NewGroup::unreachable_hosts_max`].
    ///
    /// The [catalog](Self::init) decides whether the ID is free, and finishes an interrupted creation. Without a
    /// catalog, a new group is refused with [`Invalid`](crate::error::PlacementError::Invalid), unless this host may
    /// found a cluster: see `ClusterOptions::strict`.
    ///
    /// If a factory or a host fails during the creation, repeat the call or delete the group. A group
    /// that loses its disks before the creation has finished is reported as missing, and not created again.
    ///
    /// Concurrent calls with the same arguments all succeed. If they name different hosts, at most one succeeds and the
    /// others return `GroupExists`.
    pub fn create_group(&self, group: NewGroup, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.node.placement().create_group(group, timeout)
    }

    /// Finds a group's leader on any host, and reads the membership there. The read is linearizable.
    pub fn locate_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.node.placement().locate_group(group, timeout)
    }

    /// Replaces the member `old` by a new member of the same kind on the host `to`, and deletes the old member's data.
    ///
    /// The new member is added before the old member is removed. The old member may lead, and its host may be down.
    /// With `after`, the move begins only if the membership's [change ID](longboat_raft::Membership::change_id) still
    /// equals `after`.
    ///
    /// Repeating the call on any host resumes the move, or reports that the move is complete. Once begun, the move of a
    /// voter or witness completes even if the caller stops waiting. If `to` cannot run a new non-voting or catching-up
    /// member, that member is removed again.
    ///
    /// The old replica's data is deleted once the other members have stored its removal. If its host is down, the
    /// result has `data_left`, and the host deletes the data when it returns.
    ///
    /// A group runs one move of a voter at a time. If the target loses its disk before the new member votes, the move
    /// starts over with another replica ID.
    ///
    /// The move of a non-voting member is not recorded, so an interruption can leave both members until you repeat the
    /// call. If `to` already has the group's newest member, and that member is non-voting too, the call assumes that it
    /// resumes such a move, and removes `old`.
    pub fn move_replica(
        &self,
        group: GroupId,
        old: ReplicaId,
        to: HostId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.node.placement().move_replica(group, old, to, after, timeout)
    }

    /// Replaces the member that `host` has lost by a new member on the same host.
    ///
    /// Call this method once a host runs again on an empty data directory, or after `NodeHost::remove_data`. The new
    /// member is recorded with the store ID that the host itself reports. If the member is intact, nothing changes. The
    /// call fails if the host keeps a replica that may have the only copy of some writes: see [`repair`](Self::repair).
    ///
    /// The other members must be a quorum.
    pub fn repair_replica(&self, group: GroupId, host: HostId, timeout: Duration) -> PendingPlacement<ReplicaChange> {
        self.node.placement().repair_replica(group, host, timeout)
    }

    /// Adds a member on the host `to`, and resolves once it has caught up. A voter does not vote until then.
    ///
    /// Succeeds without a change if `to` has a member of this kind. See [`move_replica`](Self::move_replica) for
    /// `after`.
    pub fn add_replica(
        &self,
        group: GroupId,
        to: HostId,
        kind: ReplicaKind,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.node.placement().add_replica(group, to, kind, after, timeout)
    }

    /// Removes a member and deletes its data, unless the running voters would then not be a quorum.
    ///
    /// Removing the new member of a move cancels that move. For a replica that was removed earlier, this only deletes
    /// its data. See [`move_replica`](Self::move_replica) for `after`.
    ///
    /// The leader is not removed until another voter has the state.
    pub fn remove_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.node.placement().remove_replica(group, replica, after, timeout)
    }

    /// Deletes all replicas of a group, with their state machines' storage. **The data and the group ID are lost for
    /// good.**
    ///
    /// The deletion needs only the catalog's quorum. The call is refused if a reachable host has an unmanaged replica.
    /// Resolves to [`Incomplete`](crate::error::PlacementError::Incomplete) if an unreachable host may have a member.
    /// Such hosts can serve requests until they are reachable again, and then delete their replicas. Repeating the call
    /// is harmless.
    ///
    /// This call deletes a range even if a merge has given it more keys since you last listed it, so prefer
    /// [`delete_range`](Self::delete_range).
    ///
    /// | Result | Meaning |
    /// | --- | --- |
    /// | `Ok` | Every member's replica and storage is deleted, except on retired hosts. No request that starts later succeeds. |
    /// | `Incomplete(hosts)` | The deletion is recorded and will finish, but these hosts may still have members. **A quorum of them keeps acknowledging writes, which are deleted with the group.** |
    /// | `Unreachable` | No answering host has the group, and nothing has changed. |
    /// | `NoFactory`, `Failed` | That host cannot delete its replica. **The deletion may have begun.** Fix the host or remove the replica's data there, and repeat the call. |
    ///
    /// The hosts repeat an incomplete deletion until the missing hosts are reachable or retired. Repeat the call to
    /// learn when the deletion is complete.
    ///
    /// A replica that is in a split or a membership change gets up to 10 seconds to finish it. The child of such a
    /// split is not deleted with its parent, provided that a replica of the parent has created the child within that
    /// time.
    pub fn delete_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<()> {
        self.node.placement().delete_group(group, timeout)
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
        self.node.placement().list_replicas(host, after, timeout)
    }

    /// Like `Replica::split`, but works on any host. Without a local replica of `parent`, the call asks a host that has
    /// such a replica. The catalog decides whether the child's ID is free.
    ///
    /// Resolves to the errors of `Replica::split`, and to [`GroupNotFound`](longboat_rsm::RequestError::GroupNotFound)
    /// if all hosts answer and none runs a replica of `parent`.
    pub fn split_group(
        &self,
        parent: GroupId,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
        timeout: Duration,
    ) -> Pending<SplitDone> {
        split_recorded(&self.node, (parent, child), (machine_type, argument), timeout).unwrap_or_else(|error| {
            let (refused, mut reply) = Reply::new(NEVER);
            reply.resolve(Err(error));
            refused
        })
    }
}
