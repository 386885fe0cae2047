//! A host's own part in rebalancing: answering the hosts that execute rebalancing plans, and running the controller.

use super::{NodeHost, OpenError};
use crate::{ClusterError, DiscoveryError};
use longboat_cluster::controller;
use longboat_cluster::rebalance::PlannerService;
use longboat_engine::PeerFile;
use std::sync::Arc;

impl NodeHost {
    /// Starts the controller, and starts answering the executors of rebalancing plans.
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
