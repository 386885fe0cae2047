//! The health of this host and its peers.

use super::NodeHost;
use longboat_engine::HostHealth;
use longboat_raft::HostId;

impl NodeHost {
    /// Returns the health of this host or a peer, as this host knows it. The call sends nothing and does not wait.
    ///
    /// Hosts report their health only to the hosts that they share a group with. A host about which nothing is known is
    /// reported as fit, which means healthy. [`Cluster::health`](crate::Cluster::health) asks all hosts.
    pub fn health_of(&self, host: HostId) -> HostHealth {
        self.inner.shared.health_of(host)
    }
}
