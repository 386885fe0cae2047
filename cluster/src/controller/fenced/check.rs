//! The call in which a host asks a peer about its fences.
//!
//! Invariant: a replica that is stopped or replays its log has an old membership, so the absence of a member from it
//! proves nothing. A fence ends with the member's recorded removal, a later epoch, or the group's deletion.

use crate::Node;
use crate::rpc::{Method, Rpc};
use longboat_engine::calls::CallError;
use longboat_engine::{HostShared, HostedReplica, HostedState};
use longboat_raft::{GroupId, GroupIdentity, History, HostId, Relation, ReplicaId};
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

impl Fence {
    fn ends_with(self, deleted: GroupIdentity) -> bool {
        self.member.is_none_or(|(history, _)| GroupIdentity::new(self.group, History(history)).ends_with(deleted))
    }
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
    /// The known fences whose member is removed, or whose group has a later epoch or is deleted.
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
        for id in fenced_on(hosted, caller) {
            self.is_unsure |= !is_running;
            if is_running && self.fenced.len() < ITEMS_MAX {
                self.fenced.insert(Fence { group, member: Some((hosted.history().0, id)) });
            }
        }
        if (!is_running || hosted.leader.is_none()) && self.pending.len() < ITEMS_MAX {
            self.pending.insert(group);
        }
    }

    fn judge(&mut self, fence: Fence, hosted: &HostedReplica, caller: HostId) {
        let (members, is_running) = (&hosted.membership, hosted.state == HostedState::Running);
        // Without a leader, it may be a restored replica that the cluster will refuse.
        let has_leader = hosted.leader.is_some();
        // A group that wiped hosts have begun anew shows no fence either, but has removed no member.
        let is_repaired = has_leader && !members.removed.is_empty() && fenced_on(hosted, caller).next().is_none();
        let verdicts = match fence.member.map(|(history, id)| (Relation::of(hosted.history(), History(history)), id)) {
            Some((Relation::Supersedes, _)) if has_leader => &mut self.ended,
            Some((Relation::Same, id)) if members.removed.contains(&id) => &mut self.ended,
            Some((Relation::Same, id)) if !is_running || !members.contains(id) => &mut self.undecided,
            None if is_repaired => &mut self.ended,
            None if !is_running => &mut self.undecided,
            _ => return,
        };
        verdicts.insert(fence);
    }
}

fn fenced_on(hosted: &HostedReplica, host: HostId) -> impl Iterator<Item = ReplicaId> {
    hosted.fenced.iter().copied().filter(move |id| hosted.membership.host_of(*id) == Some(host))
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

    /// Returns `None` if this host closes.
    pub(super) async fn answer(self, node: &Node, caller: HostId) -> Option<Answer> {
        let host = Arc::clone(node.host());
        node.placement().on_pool(move |_, _| Ok(self.check(&host, caller))).await.ok()
    }

    fn check(self, host: &HostShared, caller: HostId) -> Answer {
        let mut groups = self.only.unwrap_or_else(|| BTreeSet::from_iter(host.registry.groups()));
        groups.extend(self.known.iter().map(|fence| fence.group));
        let (mut answer, has_started) = (Answer::default(), host.peers.starts() > 0);
        for group in groups {
            let known = self.known.range(Fence { group, member: None }..).take_while(|fence| fence.group == group);
            if let Some(hosted) = host.hosted_replica(group) {
                answer.is_unsure |= !has_started;
                answer.examine(&hosted, caller);
                known.for_each(|fence| answer.judge(*fence, &hosted, caller));
            } else if let Some(deleted) = host.deleted_life(group) {
                answer.ended.extend(known.filter(|fence| fence.ends_with(deleted)));
            }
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
