//! The call in which a host asks a peer which of the calling host's replicas the peer has fenced.
//!
//! Invariant: a replica that is stopped or replays its log has an old membership, so the absence of a member from that
//! membership proves nothing. A fence ends with the member's recorded removal, a later epoch, or the group's deletion.

use crate::Node;
use crate::rpc::{Method, Rpc};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::{HostShared, HostedReplica, HostedState};
use longboat_raft::{GroupId, GroupIdentity, History, HostId, Relation, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The most items in each list of a request or an answer: at most 3 MB.
pub(super) const ITEMS_MAX: usize = 100_000;

/// A fenced member on the calling host.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Fence {
    pub(super) group: GroupId,
    history: u64,
    pub(crate) replica: ReplicaId,
}

impl Fence {
    pub(crate) fn life(self) -> GroupIdentity {
        GroupIdentity::new(self.group, History(self.history))
    }
}

/// Asks which members on the calling host are fenced, and what has become of the `known` fences.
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
    /// The known fences that the peer's replicas can neither confirm nor deny.
    pub(super) undecided: BTreeSet<Fence>,
    /// The groups whose replica may show a fence later, because it is stopped or has no leader.
    pub(super) pending: BTreeSet<GroupId>,
    /// The peer has started none of its replicas, or a stopped replica shows a fence that may have ended.
    is_unsure: bool,
}

impl Answer {
    /// Whether the answer settles whether the calling host is fenced.
    pub(super) fn is_conclusive(&self) -> bool {
        !self.fenced.is_empty() || !self.is_unsure
    }

    fn examine(&mut self, hosted: &HostedReplica, caller: HostId) {
        let (group, is_running) = (hosted.group, hosted.state == HostedState::Running);
        for &replica in hosted.fenced.iter().filter(|id| hosted.membership.host_of(**id) == Some(caller)) {
            self.is_unsure |= !is_running;
            if is_running && self.fenced.len() < ITEMS_MAX {
                self.fenced.insert(Fence { group, history: hosted.history().0, replica });
            }
        }
        if (!is_running || hosted.leader.is_none()) && self.pending.len() < ITEMS_MAX {
            self.pending.insert(group);
        }
    }

    fn judge(&mut self, fence: Fence, hosted: &HostedReplica) {
        let (members, is_running) = (&hosted.membership, hosted.state == HostedState::Running);
        let verdicts = match hosted.identity().relation_to(fence.life()) {
            // A later epoch ends the fence only if it has a leader. Without one, the replica may come from a restore
            // that the cluster will refuse.
            Relation::Supersedes if hosted.leader.is_some() => &mut self.ended,
            Relation::Same if members.removed.contains(&fence.replica) => &mut self.ended,
            Relation::Same if !is_running || !members.contains(fence.replica) => &mut self.undecided,
            _ => return,
        };
        verdicts.insert(fence);
    }
}

impl CheckFences {
    /// Returns `None` if the peer did not answer.
    pub(super) async fn ask(self, rpc: &Rpc, peer: HostId) -> Option<Answer> {
        rpc.ask(peer, &self, CALL_TIMEOUT).await.ok()?
    }

    /// Returns `None` if this host closes.
    pub(super) async fn answer(self, node: &Node, caller: HostId) -> Option<Answer> {
        let host = Arc::clone(node.host());
        node.placement().on_pool(move |_, _| Ok(self.check(&host, caller))).await.ok()
    }

    fn check(mut self, host: &HostShared, caller: HostId) -> Answer {
        let groups = self.only.take().unwrap_or_else(|| BTreeSet::from_iter(host.registry.groups()));
        let (mut answer, has_started) = (Answer::default(), host.peers.starts() > 0);
        for group in self.with_known(groups) {
            let hosted = host.hosted_replica(group);
            answer.is_unsure |= hosted.is_some() && !has_started;
            self.add(&mut answer, hosted.as_ref(), host.deleted_life(group), caller);
        }
        answer
    }

    /// Adds what a host has of one group.
    fn add(&self, answer: &mut Answer, hosted: Option<&HostedReplica>, deleted: Option<GroupIdentity>, caller: HostId) {
        if let Some(hosted) = hosted {
            answer.examine(hosted, caller);
            self.known_in(hosted.group).for_each(|fence| answer.judge(fence, hosted));
        } else if let Some(deleted) = deleted {
            answer.ended.extend(self.known_in(deleted.group).filter(|fence| fence.life().ends_with(deleted)));
        }
    }

    fn with_known(&self, mut groups: BTreeSet<GroupId>) -> BTreeSet<GroupId> {
        groups.extend(self.known.iter().map(|fence| fence.group));
        groups
    }

    fn known_in(&self, group: GroupId) -> impl Iterator<Item = Fence> {
        let first = Fence { group, history: 0, replica: ReplicaId::ZERO };
        self.known.range(first..).copied().take_while(move |fence| fence.group == group)
    }
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node, request: CheckFences, call| async move { request.answer(&node, call.from).await });
}
