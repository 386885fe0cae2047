//! The call in which a host asks a peer about its fences.
//!
//! Invariant: a replica that is stopped or replays its log has an old membership, so the absence of a member from it
//! proves nothing. Only the member's recorded removal or a later epoch shows that a fence has ended.

use crate::Node;
use crate::rpc::{Method, Rpc};
use longboat_engine::calls::CallError;
use longboat_engine::{HostShared, HostedReplica, HostedState};
use longboat_raft::{GroupId, History, HostId, Relation, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// The most items in each list of a request or an answer: at most 3 MB.
pub(super) const ITEMS_MAX: usize = 100_000;

/// A fenced member on the calling host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Fence {
    pub(super) group: GroupId,
    /// The group's history and the member's ID. Release 0.1.2 reports neither.
    member: Option<(u64, ReplicaId)>,
}

/// Asks which members on the calling host are fenced, and what has become of the `known` ones.
#[derive(Serialize, Deserialize)]
pub(super) struct CheckFences {
    /// The groups to examine besides those of `known`, or `None` for all.
    pub(super) only: Option<BTreeSet<GroupId>>,
    pub(super) known: BTreeSet<Fence>,
}

impl Method for CheckFences {
    const ID: u8 = 89;
    /// `None` if the host closes.
    type Reply = Option<Answer>;
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Answer {
    /// What the peer's running replicas report.
    pub(super) fenced: BTreeSet<Fence>,
    /// The known fences whose member is removed, or whose group has a later epoch.
    pub(super) ended: BTreeSet<Fence>,
    /// The known fences that its replicas can neither confirm nor deny.
    pub(super) undecided: BTreeSet<Fence>,
    /// The groups whose replica may show a fence later, because it is stopped or has no leader.
    pub(super) pending: BTreeSet<GroupId>,
    /// The peer has started none of its replicas, or a stopped one shows a fence that may have ended.
    is_unsure: bool,
}

impl Answer {
    /// Whether it tells the host if it is fenced.
    pub(super) fn is_conclusive(&self) -> bool {
        !self.fenced.is_empty() || !self.is_unsure
    }

    fn examine(&mut self, hosted: &HostedReplica, caller: HostId) {
        let (group, is_running) = (hosted.group, hosted.state == HostedState::Running);
        for &id in hosted.fenced.iter().filter(|id| hosted.membership.host_of(**id) == Some(caller)) {
            self.is_unsure |= !is_running;
            if is_running && self.fenced.len() < ITEMS_MAX {
                self.fenced.insert(Fence { group, member: Some((hosted.history().0, id)) });
            }
        }
        if (!is_running || hosted.leader.is_none()) && self.pending.len() < ITEMS_MAX {
            self.pending.insert(group);
        }
    }

    fn judge(&mut self, fence: Fence, hosted: &HostedReplica) {
        let is_running = hosted.state == HostedState::Running;
        let Some((history, id)) = fence.member else {
            return self.undecided.extend((!is_running).then_some(fence));
        };
        match Relation::of(hosted.history(), History(history)) {
            // Without a leader, it may be a restored replica that the cluster will refuse.
            Relation::Supersedes if hosted.leader.is_some() => self.ended.insert(fence),
            Relation::Same if hosted.membership.removed.contains(&id) => self.ended.insert(fence),
            Relation::Same if !is_running || !hosted.membership.contains(id) => self.undecided.insert(fence),
            _ => return,
        };
    }
}

impl CheckFences {
    /// Returns `None` if the peer did not answer. One whose release has no such call reports no fence.
    pub(super) async fn ask(self, rpc: &Rpc, peer: HostId) -> Option<Answer> {
        let reply = match rpc.ask(peer, &self, CALL_TIMEOUT).await {
            Err(CallError::NoService) => rpc.ask(peer, &ListFenced, CALL_TIMEOUT).await.map(|groups| {
                let fenced = groups?.into_iter().map(|group| Fence { group, member: None }).collect();
                Some(Answer { fenced, ..Answer::default() })
            }),
            reply => reply,
        };
        reply
            .unwrap_or_else(|error| matches!(error, CallError::NoService | CallError::OlderBuild).then(Answer::default))
    }

    async fn answer(self, node: &Node, caller: HostId) -> Option<Answer> {
        let host = Arc::clone(node.host());
        node.placement().on_pool(move |_, _| Ok(self.check(&host, caller))).await.ok()
    }

    fn check(self, host: &HostShared, caller: HostId) -> Answer {
        let mut groups = self.only.unwrap_or_else(|| BTreeSet::from_iter(host.registry.groups()));
        groups.extend(self.known.iter().map(|fence| fence.group));
        let (mut answer, has_started) = (Answer::default(), host.peers.starts() > 0);
        for hosted in groups.into_iter().filter_map(|group| host.hosted_replica(group)) {
            answer.is_unsure |= !has_started;
            answer.examine(&hosted, caller);
            let later = self.known.range(Fence { group: hosted.group, member: None }..);
            later.take_while(|fence| fence.group == hosted.group).for_each(|fence| answer.judge(*fence, &hosted));
        }
        answer
    }
}

/// Release 0.1.2's request for the groups that have a fenced member on the calling host.
#[derive(Serialize, Deserialize)]
struct ListFenced;

impl Method for ListFenced {
    const ID: u8 = 81;
    /// `None` if the host cannot tell yet, or closes.
    type Reply = Option<BTreeSet<GroupId>>;
}

pub(in crate::controller) fn serve(node: &Arc<Node>) {
    node.serve(|node, request: CheckFences, call| async move { request.answer(&node, call.from).await });
    node.serve(|node, ListFenced, call| async move {
        let answer = CheckFences { only: None, known: BTreeSet::new() }.answer(&node, call.from).await;
        Some(answer.filter(Answer::is_conclusive)?.fenced.into_iter().map(|fence| fence.group).collect())
    });
}
