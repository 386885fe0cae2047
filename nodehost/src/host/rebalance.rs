//! The blocking calls that rebalance a cluster, and decommission or repair a host.

use super::{NodeHost, OpenError};
use crate::{
    ClusterError, DiscoveryError, HostId, RebalanceError, RebalanceOptions, RebalanceProgress, RebalanceReport,
};
use longboat_cluster::blocking::block_on;
use longboat_cluster::controller;
use longboat_cluster::planner::{Goal, Layout};
use longboat_cluster::rebalance::{Executor, PlannerService, Surveyor};
use longboat_engine::PeerFile;
use std::ops::ControlFlow;
use std::sync::Arc;

impl NodeHost {
    /// Moves replicas until the hosts are even and each group is spread over the zones. Also replaces lost replicas,
    /// and continues to empty the hosts that are being decommissioned. Blocks until nothing is left to do.
    ///
    /// Only groups that have a [`Factory`](crate::Factory) move. Any host can make this call, also while another does.
    /// Repeat it to resume after an error or a crash. Check [`RebalanceReport::complete`] for groups that were left out.
    ///
    /// `progress` is called about ten times per second, and can cancel. Steps that have started still finish.
    /// Never make this call inside a state machine or a factory.
    ///
    /// # Errors
    /// Fails without a change if `options` are invalid, or ask for more hosts or zones than there are. Also fails if
    /// the work stalls or is cancelled, or this host closes.
    pub fn rebalance(
        &self,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        block_on(Executor::new(self.surveyor(), Goal::Rebalance, options.clone()).run(progress))
    }

    /// Moves all replicas off another host, which may be down, and then retires it. **With gossip, its ID can never be
    /// used again.** Without gossip, the other hosts [remove it](Self::remove_peer) from their peers.
    ///
    /// From the start, the host refuses new replicas. Unless [`PlanOptions::balance`](crate::planner::PlanOptions) is
    /// off, this also does what [`rebalance`](Self::rebalance) does. It blocks, reports and resumes in the same way.
    ///
    /// # Errors
    /// Fails without a change if `host` is this host or unknown, or if one of its groups has no quorum, has no factory,
    /// or would have too few hosts or zones. Fails before the retirement if another host is down, or if a group may
    /// exist only on leaving hosts that are down: see [`RebalanceOptions::accept_data_loss`].
    pub fn decommission(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        block_on(Executor::new(self.surveyor(), Goal::Decommission(host), options.clone()).run(progress))
    }

    /// Undoes a [`decommission`](Self::decommission), so that the host takes replicas again. Blocks until the hosts
    /// that are up have stored that. Replicas that have moved stay where they are.
    ///
    /// # Errors
    /// Fails if `host` is unknown, or gossip has retired it.
    pub fn cancel_decommission(&self, host: HostId) -> Result<(), RebalanceError> {
        block_on(self.surveyor().undo(host))
    }

    /// Replaces the replicas that `host` has lost with its data directory by new ones on the same host. Start it first,
    /// with an empty directory, its old ID and its factories.
    ///
    /// It blocks, reports and resumes like [`rebalance`](Self::rebalance). Groups without a quorum are
    /// [skipped](RebalanceReport::skipped).
    ///
    /// # Errors
    /// Fails without a change if `host` is unknown, down or being decommissioned. See also `rebalance`.
    pub fn repair(
        &self,
        host: HostId,
        options: &RebalanceOptions,
        progress: impl FnMut(&RebalanceProgress) -> ControlFlow<()>,
    ) -> Result<RebalanceReport, RebalanceError> {
        let mut options = options.clone();
        options.plan = Default::default();
        block_on(Executor::new(self.surveyor(), Goal::Repair(host), options).run(progress))
    }

    /// Asks all known hosts for their replicas, and returns the [planner](crate::planner)'s input. This wakes no
    /// quiesced group. It blocks for 3 seconds if a host is down, and for 10 if one hangs.
    ///
    /// # Errors
    /// Fails if this host is closed.
    pub fn cluster_layout(&self) -> Result<Layout, RebalanceError> {
        block_on(self.surveyor().layout())
    }

    fn surveyor(&self) -> Surveyor {
        Surveyor::new(&self.inner.node)
    }

    /// Starts answering executors, and the controller.
    pub(super) fn with_planner(self, file: PeerFile, zone: Option<String>) -> Result<Self, OpenError> {
        let local = self.weak_handle();
        let retire = move |host| {
            let local = local().ok_or_else(|| ClusterError::Closed.to_string())?;
            match local.retire_host(host) {
                Ok(()) | Err(DiscoveryError::GossipOff | DiscoveryError::UnknownHost(_)) => {
                    local.remove_peer(host);
                    Ok(())
                }
                Err(error) => Err(error.to_string()),
            }
        };
        let [_, housekeeping, _] = &self.inner.pools;
        let pool = Arc::new(housekeeping.clone());
        PlannerService::start(&self.inner.shared, file, Arc::clone(&pool) as _, zone, Box::new(retire))?;
        let local = self.weak_handle();
        let admit = move |host, address| local().ok_or(ClusterError::Closed)?.admit_replacement(host, address);
        controller::serve_replacements(&self.inner.node, admit);
        controller::start(&self.inner.node, pool);
        Ok(self)
    }
}
