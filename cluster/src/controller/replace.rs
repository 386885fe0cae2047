//! Hands a host ID to a replacement machine at a new address, on all hosts at once.
//!
//! Invariant: a host that is connected to the old machine changes nothing.

use crate::rpc::Method;
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::HostId;
use longboat_transport::discovery::Address;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The pause between two attempts, in which the hosts connect to the new machine.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks a host to accept the machine at `address`, or else the one that claims the ID by gossip.
#[derive(Serialize, Deserialize)]
struct Admit {
    host: HostId,
    address: Option<Address>,
}

impl Method for Admit {
    const ID: u8 = 83;
    type Reply = Result<(), ClusterError>;
}

/// Sets how this host accepts a replacement. `admit` may block.
pub fn serve_replacements(
    node: &Node,
    admit: impl Fn(HostId, Option<Address>) -> Result<(), ClusterError> + Send + Sync + 'static,
) {
    let admit = Arc::new(admit);
    node.serve(move |node, Admit { host, address }, _| {
        let admit = Arc::clone(&admit);
        async move { node.placement().on_pool(move |_, _| Ok(admit(host, address))).await? }
    });
}

impl Cluster {
    /// Makes the other hosts accept a new machine under the ID `host`. **This fences the old machine's replicas.** The
    /// controller, or a repair, then rebuilds them on the new one.
    ///
    /// Start the new machine first. With gossip it needs a seed, and no `address`. With static peers pass its `address`,
    /// and also update the hosts' configuration, since they do not store it. Repeating the call is harmless.
    ///
    /// Fails with [`ClusterError::Invalid`] if `host` is this host, unknown or retired, or the old machine is still
    /// connected, and with [`ClusterError::Timeout`] if the new one does not answer.
    pub fn replace_host(&self, host: HostId, address: Option<Address>, timeout: Duration) -> PendingCluster<()> {
        let node = Arc::clone(&self.node);
        self.node.run(async move {
            let (rpc, deadline, request) = (node.rpc(), node.rpc().after(timeout), Admit { host, address });
            if host == rpc.id() || !(node.hosts().contains(&host) || node.host().is_banned(host)) {
                let problem = format!("host {host} is this host, unknown or retired; see `longboat cluster hosts`");
                return Err(ClusterError::Invalid(problem));
            }
            let answers = async || node.placement().list_replicas(host, None, CALL_TIMEOUT).await.is_ok();
            // Without an address, a host that answers has been accepted already, or needs no replacement.
            while request.address.is_some() || !answers().await {
                let local = rpc.call(rpc.id(), &request, CALL_TIMEOUT).await;
                local.map_err(|error| ClusterError::of_call(rpc.id(), error))??;
                let others = node.hosts().into_iter().filter(|other| ![host, rpc.id()].contains(other));
                // A host that is down learns of the change by gossip, or from its configuration.
                rpc.call_all(others, &request, CALL_TIMEOUT)
                    .all()
                    .await
                    .into_values()
                    .flatten()
                    .try_for_each(|reply| reply)?;
                if answers().await {
                    break;
                }
                if rpc.until(deadline) <= RETRY_PAUSE {
                    return Err(ClusterError::Timeout(format!(
                        "no new machine answers as host {host}; start it with a seed, or pass its --address"
                    )));
                }
                node.sleep(RETRY_PAUSE).await?;
            }
            Ok(())
        })
    }
}
