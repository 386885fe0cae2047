//! Moves a group's leadership away from a leader that cannot save the snapshot for a new member.
//!
//! The voters take turns to lead. A save continues after its leader's term ends. So a voter whose save was merely slow
//! has the snapshot ready when it next leads.

use crate::Node;
use crate::planner::{GroupLayout, Layout, MemberLayout, MemberState, Source};
use crate::rpc::Method;
use crate::survey::service::CALL_TIMEOUT;
use longboat_engine::group::admin::AdminRequest;
use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId, ReplicaKind};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The pause after a group's first handover. It doubles with each further handover, since no voter may be able to save.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);

/// The groups that have a new member.
#[derive(Default)]
pub(crate) struct Handovers(BTreeMap<GroupId, Record>);

#[derive(Default)]
struct Record {
    /// The leader from which the new member awaits a snapshot, as of the last survey.
    source: Option<Source>,
    /// A leader could not save, and no new member has received anything since.
    is_blocked: bool,
    pause: Duration,
    due: Duration,
}

impl Handovers {
    /// Whether the group's move transfers nothing, because its snapshot cannot be saved.
    pub(super) fn is_blocked(&self, group: GroupId) -> bool {
        self.0.get(&group).is_some_and(|record| record.is_blocked)
    }

    /// Updates the state from a survey, and transfers leadership away from each leader whose snapshot saves hang or
    /// fail.
    pub(crate) fn review(&mut self, node: &Node, layout: &Layout, now: Duration) {
        self.0.retain(|id, _| layout.groups.get(id).is_some_and(|group| !group.joiners.is_empty()));
        for (&id, group) in layout.groups.iter().filter(|(_, group)| group.machine_type.is_some()) {
            if group.joiners.iter().all(|joiner| joiner.received_bytes > 0 || !joiner.applied.is_zero()) {
                self.0.entry(id).and_modify(|record| record.is_blocked = false);
            }
            let Some(source) = group.joiners.iter().find_map(|joiner| joiner.source) else { continue };
            let record = self.0.entry(id).or_default();
            let earlier = record.source.replace(source).filter(|earlier| earlier.host == source.host);
            let failures = earlier.and_then(|earlier| earlier.failed_saves.zip(source.failed_saves));
            let cannot_save = source.is_stalled || failures.is_some_and(|(before, after)| after > before);
            record.is_blocked |= cannot_save;
            if cannot_save
                && now >= record.due
                && let Some(to) = successor(layout, group, source.host)
            {
                tracing::warn!(group = %id, from = %source.host, %to, "moving a leader that cannot save a snapshot");
                drop(node.rpc().ask(source.host, &HandOver { group: id, epoch: group.epoch, to }, CALL_TIMEOUT));
                record.pause = (2 * record.pause).clamp(PAUSE_MIN, PAUSE_MAX);
                record.due = now + record.pause;
            }
        }
    }
}

/// The next voter after the leader that can serve.
fn successor(layout: &Layout, group: &GroupLayout, leader: HostId) -> Option<ReplicaId> {
    let can_lead = |member: &&MemberLayout| {
        (member.kind, member.state, member.change) == (ReplicaKind::Voter, MemberState::Running, None)
            && member.host != leader
            && !group.ailing.contains(&member.host)
            && layout.hosts.get(&member.host).is_some_and(|host| host.up && !host.health.is_unfit())
    };
    let next = group.members.iter().filter(can_lead).min_by_key(|member| (member.host < leader, member.host));
    next.map(|member| member.replica)
}

/// Has a host transfer a group's leadership.
#[derive(Serialize, Deserialize)]
struct HandOver {
    group: GroupId,
    epoch: GroupEpoch,
    to: ReplicaId,
}

impl Method for HandOver {
    const ID: u8 = 88;
    /// The next survey shows the outcome.
    type Reply = ();
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, HandOver { group, epoch, to }, _| async move {
        if let Some(own) = node.host().group(group).filter(|own| own.epoch() == epoch)
            && let Ok(transfer) = own.request(node.rpc().after(CALL_TIMEOUT), |reply| AdminRequest::Transfer(to, reply))
            && let Err(error) = transfer.await
        {
            tracing::debug!(%group, %to, %error, "the leadership was not transferred");
        }
    });
}
