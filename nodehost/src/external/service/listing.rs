//! Tells external clients which hosts there are, and where their endpoints are.

use crate::external::Identity;
use crate::external::listing::{ListHosts, Listing};
use crate::{Address, NodeHost};
use longboat_cluster::Node;
use longboat_cluster::rpc::Method;
use longboat_raft::{HostId, Time};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

/// How long a host's answer is cached. An endpoint changes only when its host restarts, and the reconnection then
/// invalidates the cached answer. So the expiry only corrects an answer that raced with a restart.
const ANSWER_LIFETIME: Duration = Duration::from_secs(60);
const ASK_TIMEOUT: Duration = Duration::from_millis(500);

/// A host's request for another host's endpoint.
#[derive(Serialize, Deserialize)]
struct AskEndpoint;

impl Method for AskEndpoint {
    const ID: u8 = 176;
    type Reply = Option<Advertised>;
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Advertised {
    Address(Address),
    /// The endpoint listens on this port on all interfaces.
    Port(u16),
}

impl Advertised {
    /// `peer_address` is the address at which peers reach the endpoint's host.
    fn resolve(&self, peer_address: Option<&Address>) -> Option<Address> {
        match self {
            Self::Address(address) => Some(address.clone()),
            Self::Port(port) => {
                let known = peer_address.filter(|it| it.socket_addr().is_none_or(|it| !it.ip().is_unspecified()))?;
                format!("{}:{port}", known.to_string().rsplit_once(':')?.0).parse().ok()
            }
        }
    }
}

/// The last answer of each host, and when to ask again.
type Answers = Mutex<BTreeMap<HostId, (Option<Advertised>, Time)>>;

/// Answers the requests for the list of hosts and for this host's endpoint, for as long as `host` returns a handle. A
/// host without an endpoint replies with `None`.
pub fn serve(
    node: &Node,
    host: impl Fn() -> Option<NodeHost> + Send + Sync + 'static,
    listening: Option<SocketAddr>,
    advertised: Option<Address>,
) {
    let own = listening.map(|listening| match advertised {
        Some(address) => Advertised::Address(address),
        None if listening.ip().is_unspecified() => Advertised::Port(listening.port()),
        None => Advertised::Address(listening.into()),
    });
    node.serve(move |_, AskEndpoint, _| std::future::ready(own.clone()));
    let answers = Arc::<Answers>::default();
    let outdated = Arc::clone(&answers);
    node.host().calls.on_connect(move |peer| {
        outdated.lock().entry(peer).and_modify(|(_, ask_at)| *ask_at = Time::ZERO);
    });
    node.serve(move |node, ListHosts, _| {
        let known = host().map(|host| host.hosts()).unwrap_or_default();
        let addresses = known.into_iter().filter_map(|known| Some((known.host, known.address?)));
        list(node, Arc::clone(&answers), addresses.collect())
    });
}

async fn list(node: Arc<Node>, answers: Arc<Answers>, peer_addresses: BTreeMap<HostId, Address>) -> Option<Listing> {
    let (rpc, hosts) = (node.rpc(), node.hosts());
    let is_due = |host: &&HostId| answers.lock().get(host).is_none_or(|(_, ask_at)| *ask_at <= rpc.now());
    let due = Vec::from_iter(hosts.iter().filter(is_due).copied());
    let replies = rpc.call_all(due, &AskEndpoint, ASK_TIMEOUT).all().await;
    let mut answers = answers.lock();
    answers.retain(|host, _| hosts.contains(host));
    for (host, reply) in replies {
        if !reply.as_ref().is_err_and(|error| error.is_transient()) {
            answers.insert(host, (reply.ok().flatten(), rpc.after(ANSWER_LIFETIME)));
        }
    }
    let endpoint = |host| answers.get(&host)?.0.as_ref()?.resolve(peer_addresses.get(&host));
    Some(Listing {
        identity: Identity::of(&node)?,
        hosts: hosts.iter().map(|host| (*host, endpoint(*host))).collect(),
        finalized_level: rpc.finalized_level(),
        losses: node.clients().losses(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_endpoint_on_all_interfaces_is_reached_where_peers_reach_its_host() {
        let resolved = ["db-1.example:7000", "[::1]:7000", "0.0.0.0:7000"]
            .map(|peer| Advertised::Port(7100).resolve(peer.parse().ok().as_ref()).map(String::from));
        assert_eq!(resolved, [Some("db-1.example:7100".to_owned()), Some("[::1]:7100".to_owned()), None]);
    }
}
