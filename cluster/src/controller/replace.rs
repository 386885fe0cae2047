//! Hands a host ID to a replacement machine at a new address, on all hosts at once.
//!
//! Invariants:
//! - A host that is still connected to the old machine does not accept the new address.
//! - No host keeps an address at which no machine has answered under that ID.

use crate::rpc::Method;
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::HostId;
use longboat_transport::discovery::Address;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The pause between two attempts, in which the hosts connect to the new machine.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const REACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Asks a host to accept the machine at `address`, or else the machine that claims the ID by gossip.
#[derive(Clone, Serialize, Deserialize)]
struct Admit {
    host: HostId,
    address: Option<Address>,
}

impl Method for Admit {
    const ID: u8 = 83;
    type Reply = Result<(), ClusterError>;
}

/// Gives a peer its former address again.
pub type UndoAddress = Box<dyn FnOnce() + Send>;

pub(super) type Admitter = dyn Fn(HostId, Option<Address>) -> Result<Option<UndoAddress>, ClusterError> + Send + Sync;

/// Sets how this host accepts a replacement. `admit` may block.
pub fn serve_replacements(
    node: &Node,
    admit: impl Fn(HostId, Option<Address>) -> Result<Option<UndoAddress>, ClusterError> + Send + Sync + 'static,
) {
    node.controller.admitter.get_or_init(|| Arc::new(admit));
    node.serve(|node, request: Admit, _| async move { admit_here(&node, request).await.map(drop) });
}

async fn admit_here(node: &Node, Admit { host, address }: Admit) -> Result<Option<UndoAddress>, ClusterError> {
    let admit = Arc::clone(node.controller.admitter.get().ok_or(ClusterError::Closed)?);
    node.placement().on_pool(move |_, _| Ok(admit(host, address))).await?
}

/// Undoes a change of an address when it is dropped.
struct Trial(Option<UndoAddress>);

impl Drop for Trial {
    fn drop(&mut self) {
        if let Some(undo) = self.0.take() {
            undo();
        }
    }
}

impl Cluster {
    /// Makes the other hosts accept a new machine under the ID `host`. **This fences the old machine's replicas.** The
    /// controller, or a repair, then rebuilds those replicas on the new machine.
    ///
    /// Start the new machine first. With gossip, the new machine needs a seed, and the call needs no `address`. With
    /// static peers, pass the machine's `address`. Also update the hosts' configuration, because the hosts do not store
    /// that address. Repeating the call is harmless.
    ///
    /// Fails with [`ClusterError::Invalid`] if `host` is this host, unknown or retired, or if the old machine is still
    /// connected. Fails with [`ClusterError::Timeout`] if the new machine does not answer. The old address then stays.
    pub fn replace_host(&self, host: HostId, address: Option<Address>, timeout: Duration) -> PendingCluster<()> {
        let accepted = self.accept_replacement(host, address, timeout);
        self.node.run(async move { accepted.await.map(drop) })
    }

    /// Like [`Cluster::replace_host`], and also returns the other hosts that could not be told the `address`. Those
    /// hosts cannot reach the new machine until they restart with the new configuration, or the call is repeated.
    pub fn accept_replacement(
        &self,
        host: HostId,
        address: Option<Address>,
        timeout: Duration,
    ) -> PendingCluster<Vec<HostId>> {
        let node = Arc::clone(&self.node);
        self.node.run(async move {
            let (rpc, deadline, request) = (node.rpc(), node.rpc().after(timeout), Admit { host, address });
            if host == rpc.id() {
                return Err(ClusterError::Invalid(format!("host {host} is this host; run this on another one")));
            }
            if !(node.hosts().contains(&host) || node.host().is_banned(host)) {
                let problem = format!("host {host} is unknown or retired; see `longboat cluster hosts`");
                return Err(ClusterError::Invalid(problem));
            }
            let answers = async || node.placement().list_replicas(host, None, REACH_TIMEOUT).await.is_ok();
            let mut trial = Trial(None);
            // Without an address, a host that answers has been accepted already, or needs no replacement.
            while request.address.is_some() || !answers().await {
                let undo = admit_here(&node, request.clone()).await?;
                trial.0 = trial.0.take().or(undo);
                if request.address.is_none() || answers().await {
                    let others = node.hosts().into_iter().filter(|other| ![host, rpc.id()].contains(other));
                    let replies = rpc.call_all(others, &request, REACH_TIMEOUT).all().await;
                    // Without an address, the other hosts learn of the change by gossip.
                    let missed = replies.iter().filter(|(_, reply)| reply.is_err() && request.address.is_some());
                    let missed = missed.map(|(other, _)| *other).collect();
                    let mut replies = replies.into_iter().filter(|(_, reply)| reply.is_ok());
                    replies.try_for_each(|(other, reply)| rpc.outcome(other, reply))?;
                    if request.address.is_some() || answers().await {
                        trial.0 = None;
                        return Ok(missed);
                    }
                }
                if rpc.until(deadline) <= RETRY_PAUSE {
                    return Err(ClusterError::Timeout(format!(
                        "no new machine answers as host {host}; start it with a seed, or pass its --address, which a \
                         static peer always needs"
                    )));
                }
                node.sleep(RETRY_PAUSE).await?;
            }
            Ok(Vec::new())
        })
    }
}
