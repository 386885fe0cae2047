//! The released names of the operations that are on [`Cluster`](crate::Cluster). Some of them block.
//!
//! They are hidden from the documentation, except from the JSON that `make compat` compares with each release.

use super::NodeHost;
use crate::planner::Layout;
use crate::{
    GroupId, GroupLocation, HostId, Index, NewGroup, Pending, PendingPlacement, RebalanceError, RebalanceOptions,
    RebalanceProgress, RebalanceReport, ReplicaChange, ReplicaId, ReplicaKind, ReplicaPage, RequestError, SplitDone,
};
use longboat_cluster::blocking::block_on;
use longboat_cluster::planner::Goal;
use std::ops::ControlFlow;
use std::time::Duration;

#[cfg_attr(not(api_check), doc(hidden))]
impl NodeHost {
    /// See `Cluster::create_group`.
    pub fn create_group(&self, group: NewGroup, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.cluster().create_group(group, timeout)
    }

    /// See `Cluster::locate_group`.
    pub fn locate_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<GroupLocation> {
        self.cluster().locate_group(group, timeout)
    }

    /// See `Cluster::move_replica`.
    pub fn move_replica(
        &self,
        group: GroupId,
        old: ReplicaId,
        to: HostId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.cluster().move_replica(group, old, to, after, timeout)
    }

    /// See `Cluster::repair_replica`.
    pub fn repair_replica(&self, group: GroupId, host: HostId, timeout: Duration) -> PendingPlacement<ReplicaChange> {
        self.cluster().repair_replica(group, host, timeout)
    }

    /// See `Cluster::add_replica`.
    pub fn add_replica(
        &self,
        group: GroupId,
        to: HostId,
        kind: ReplicaKind,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.cluster().add_replica(group, to, kind, after, timeout)
    }

    /// See `Cluster::remove_replica`.
    pub fn remove_replica(
        &self,
        group: GroupId,
        replica: ReplicaId,
        after: Option<Index>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.cluster().remove_replica(group, replica, after, timeout)
    }

    /// See `Cluster::delete_group`.
    pub fn delete_group(&self, group: GroupId, timeout: Duration) -> PendingPlacement<()> {
        self.cluster().delete_group(group, timeout)
    }

    /// See `Cluster::list_replicas`.
    pub fn list_replicas(
        &self,
        host: HostId,
        after: Option<GroupId>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaPage> {
        self.cluster().list_replicas(host, after, timeout)
    }

    /// See `Cluster::split_group`.
    pub fn split_group(
        &self,
        parent: GroupId,
        child: GroupId,
        machine_type: &str,
        argument: &[u8],
        timeout: Duration,
    ) -> Result<Pending<SplitDone>, RequestError> {
        longboat_cluster::split::split_recorded(&self.inner.node, (parent, child), (machine_type, argument), timeout)
    }

    /// Runs `Cluster::rebalance` on this thread.
    pub fn rebalance(
        &self,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        block_on(self.cluster().pursue(Goal::Rebalance, options.clone(), progress))
    }

    /// Runs `Cluster::decommission` on this thread.
    pub fn decommission(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        block_on(self.cluster().pursue(Goal::Decommission(host), options.clone(), progress))
    }

    /// Waits for `Cluster::cancel_decommission`.
    pub fn cancel_decommission(&self, host: HostId) -> Result<(), RebalanceError> {
        self.cluster().cancel_decommission(host).wait()
    }

    /// Runs `Cluster::repair` on this thread.
    pub fn repair(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        block_on(self.cluster().pursue(Goal::Repair(host), options.clone(), progress))
    }

    /// Waits for `Cluster::layout`.
    pub fn cluster_layout(&self) -> Result<Layout, RebalanceError> {
        self.cluster().layout().wait()
    }
}
