//! What only its peers can tell a host that restarts: which groups need it before, and which replicas it lacks after.
//!
//! Both follow from its *counterparts*: the running replicas on other hosts whose membership names it.

mod missing;
mod quorum;

pub use missing::MissingReplicas;
pub use quorum::groups_at_risk;

use crate::Node;
use crate::placement::PlacementError;
use crate::rpc::Method;
use longboat_engine::calls::CallError;
use longboat_engine::{HostedReplica, HostedState};
use longboat_raft::{GroupId, HostId, Index, Member, ReplicaId, StoreId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The most groups that a host looks at for one reply, which takes its poller a few milliseconds.
const PAGE_GROUPS: usize = 4096;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The shortest pause between two listings of a host.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// A running replica whose membership names the caller's host.
#[derive(Serialize, Deserialize)]
struct Counterpart {
    group: GroupId,
    history: u64,
    replica: ReplicaId,
    applied: Index,
    machine: Option<String>,
    /// The newest member on the caller's host, if it was placed on the caller's store.
    invites: Option<ReplicaId>,
}

impl Counterpart {
    fn of(hosted: HostedReplica, caller: Member) -> Option<Self> {
        let (id, member) = hosted.membership.hosts.iter().rev().find(|(_, member)| member.host == caller.host)?;
        let (invites, history) = ((*member == caller).then_some(*id), hosted.history().0);
        let HostedReplica { group, replica, applied, machine, state, .. } = hosted;
        (state == HostedState::Running).then_some(Self { group, history, replica, applied, machine, invites })
    }
}

/// Asks for a page of the caller's counterparts.
#[derive(Serialize, Deserialize)]
struct ListCounterparts {
    store: StoreId,
    after: Option<GroupId>,
}

impl Method for ListCounterparts {
    const ID: u8 = 120;
    /// The page, and the group after which the next starts. `None` while the host is starting its replicas.
    type Reply = Option<(Vec<Counterpart>, Option<GroupId>)>;
}

pub(crate) fn serve(node: &Arc<Node>) {
    node.serve(|node, ListCounterparts { store, after }, context| async move {
        let (host, caller) = (node.host(), Member { host: context.from, store });
        let mut groups = host.registry.groups();
        groups.retain(|group| Some(*group) > after);
        let next = (groups.len() > PAGE_GROUPS).then(|| *groups.select_nth_unstable(PAGE_GROUPS - 1).1);
        groups.truncate(PAGE_GROUPS);
        groups.sort_unstable();
        let page = groups.into_iter().filter_map(|group| Counterpart::of(host.hosted_replica(group)?, caller));
        node.placement().is_resumed().then(|| (page.collect(), next))
    });
}

/// Lists this host's counterparts on `host`.
async fn counterparts(node: &Node, host: HostId) -> Result<Vec<Counterpart>, PlacementError> {
    let own = Member { host: node.rpc().id(), store: node.host().incarnations.store() };
    let (mut all, mut after) = (Vec::new(), None);
    loop {
        let request = ListCounterparts { store: own.store, after };
        let (page, next) = match node.rpc().ask(host, &request, CALL_TIMEOUT).await {
            Ok(page) => page.ok_or(PlacementError::Busy(host))?,
            // Release 0.1.1 can only list all its replicas.
            Err(CallError::NoService) => {
                let page = node.placement().list_replicas(host, after, CALL_TIMEOUT).await?;
                (page.replicas.into_iter().filter_map(|hosted| Counterpart::of(hosted, own)).collect(), page.next)
            }
            Err(CallError::OlderBuild) => return Err(PlacementError::OlderBuild(host)),
            Err(_) => return Err(PlacementError::Unreachable(host)),
        };
        all.extend(page);
        if next <= after {
            return Ok(all);
        }
        after = next;
    }
}
