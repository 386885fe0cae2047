//! Finds the broken links between hosts that answer. Only a link's two ends can know that it is broken, so each host is
//! asked.
//!
//! Invariant: a link counts as broken only if calls over it have just failed, and one end knows why. A slow link does
//! not count as broken.

use crate::Node;
use crate::rpc::{FanOut, Method};
use longboat_raft::HostId;
use longboat_transport::LinkFault;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The pause before a link is tried again, in which a host that has just started connects.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Asks a host which of the listed hosts it cannot call. With an empty list, the request is a ping.
#[derive(Default, Serialize, Deserialize)]
struct Reach {
    hosts: BTreeSet<HostId>,
    /// How long the host may keep trying.
    patience: Duration,
    /// The host also tries the links that seem to work.
    tries_all: bool,
}

impl Method for Reach {
    const ID: u8 = 47;
    type Reply = Vec<(HostId, Option<Breach>)>;
}

/// Why a host cannot call a peer. A more informative reason sorts first.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum Breach {
    NoAddress,
    Fault(LinkFault),
    /// Connecting fails, for this reason.
    NoConnection(String),
    Silence,
}

/// A broken link between two hosts and its cause, as the host `from` reports it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BrokenLink {
    breach: Breach,
    pub(crate) from: HostId,
    pub(crate) to: HostId,
}

/// The links among some hosts that are not known to work. The keys have the lower ID first.
#[derive(Default)]
pub(crate) struct Mesh {
    broken: BTreeMap<(HostId, HostId), BrokenLink>,
    /// Calls have failed, or a host has not answered.
    doubtful: BTreeSet<(HostId, HostId)>,
}

impl Mesh {
    /// Asks each host about the others at once. Takes at most twice the `patience`.
    pub(crate) fn ask(
        node: &Node,
        hosts: BTreeSet<HostId>,
        patience: Duration,
        tries_all: bool,
    ) -> impl Future<Output = Self> + use<> {
        let request = Reach { hosts, patience, tries_all };
        let replies = node.rpc().call_all(request.hosts.clone(), &request, patience * 2);
        async move {
            let mut mesh = Self::default();
            for (from, reply) in replies.all().await {
                let failures = match reply {
                    Ok(failures) => failures,
                    Err(_) => request.hosts.iter().map(|to| (*to, None)).collect(),
                };
                failures.into_iter().for_each(|(to, breach)| mesh.add(from, to, breach));
            }
            mesh
        }
    }

    fn add(&mut self, from: HostId, to: HostId, breach: Option<Breach>) {
        let key = pair(from, to);
        self.doubtful.insert(key);
        let reports = self.broken.remove(&key).into_iter().chain(breach.map(|breach| BrokenLink { breach, from, to }));
        self.broken.extend(reports.min().map(|link| (key, link)));
    }

    pub(crate) fn works(&self, one: HostId, other: HostId) -> bool {
        one == other || !self.doubtful.contains(&pair(one, other))
    }

    pub(crate) fn broken_between(&self, one: HostId, other: HostId) -> Option<&BrokenLink> {
        self.broken.get(&pair(one, other))
    }

    pub(crate) fn broken(&self) -> impl Iterator<Item = &BrokenLink> {
        self.broken.values()
    }
}

impl BrokenLink {
    pub(crate) fn cause(&self) -> String {
        let Self { from, to, .. } = self;
        match &self.breach {
            Breach::NoAddress => format!("host {from} has no address for host {to}"),
            Breach::Fault(fault) => format!("host {from} reports that host {to} {fault}"),
            Breach::NoConnection(why) => format!("host {from} cannot connect to host {to}: {why}"),
            Breach::Silence => format!("host {from} hears nothing from host {to}"),
        }
    }

    pub(crate) fn remedy(&self) -> String {
        let Self { from, to, .. } = self;
        match &self.breach {
            Breach::NoAddress => {
                format!("add host {to} to the peers of host {from} and restart it, or check its seeds")
            }
            Breach::Fault(fault @ (LinkFault::Tls(_) | LinkFault::Refused(..))) => fault.remedy().to_owned(),
            Breach::Fault(_) | Breach::NoConnection(_) | Breach::Silence => {
                format!("correct the addresses that hosts {from} and {to} have for each other, or check the firewall")
            }
        }
    }
}

fn pair(one: HostId, other: HostId) -> (HostId, HostId) {
    (one.min(other), one.max(other))
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, Reach { mut hosts, patience, tries_all }, _| async move {
        let seems_to_work = |peer| node.host().peer_level(peer).is_some() && breach(&node, peer).is_none();
        hosts.retain(|peer| *peer != node.rpc().id() && (tries_all || !seems_to_work(*peer)));
        let tried = FanOut::new(hosts, |peer| answers(&node, peer, patience)).all().await;
        tried.into_iter().filter(|(_, answers)| !answers).map(|(peer, _)| (peer, breach(&node, peer))).collect()
    });
}

async fn answers(node: &Node, peer: HostId, patience: Duration) -> bool {
    let (rpc, until) = (node.rpc(), node.rpc().after(patience));
    loop {
        let reply = rpc.call(peer, &Reach::default(), rpc.until(until)).await;
        if reply.is_ok() {
            return true;
        } else if rpc.until(until) <= RETRY_PAUSE || node.sleep(RETRY_PAUSE).await.is_err() {
            return false;
        }
    }
}

fn breach(node: &Node, peer: HostId) -> Option<Breach> {
    let host = node.host();
    if !host.knows(peer) {
        return Some(Breach::NoAddress);
    }
    let known = host.link_fault(peer).map(Breach::Fault).or_else(|| host.link_failure(peer).map(Breach::NoConnection));
    known.or_else(|| node.rpc().is_unreachable(peer).then_some(Breach::Silence))
}
