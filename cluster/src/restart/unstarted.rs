//! Finds the stored replicas that a restart has left stopped, although their managed groups still need them.
//!
//! Such a replica lacks its factory, or the record of its factory. The replica looks like an unmanaged or obsolete
//! replica, so the host keeps asking its peers while the replica stays stopped.

use super::pause_after;
use crate::Node;
use crate::survey::{Consult, Judged, MemberCondition, Scope, Selection, Survey};
use crate::timing::{CALL_TIMEOUT, CONNECT_GRACE};
use longboat_engine::HostShared;
use longboat_raft::{GroupId, ReplicaId};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;

type Replicas = BTreeMap<GroupId, ReplicaId>;

/// The stopped replicas that may be needed, once the host has resumed its other stored replicas.
#[derive(Debug, Default)]
pub struct UnstartedMembers(Mutex<Option<Replicas>>);

impl UnstartedMembers {
    /// Watches these `stopped` replicas until each runs or is removed. Only the first call has an effect.
    pub fn watch(node: &Arc<Node>, mut stopped: Replicas) {
        let (factories, has_factories) = (&node.host().factories, !node.host().factories.names().is_empty());
        let may_be_managed = |group, own| has_factories || factories.record_of(group, own).is_some();
        stopped.retain(|group, own| !factories.is_catalog(*group) && may_be_managed(*group, *own));
        let mut needed = node.unstarted_members.0.lock();
        if needed.is_none() {
            *needed = Some(stopped.clone());
            drop(needed);
            if !stopped.is_empty() {
                node.spawn(run(Arc::clone(node), stopped));
            }
        }
    }

    /// The groups that need a stopped replica of this host, or for which the peers have not been asked yet.
    pub fn groups(node: &Node) -> Vec<GroupId> {
        let needed = node.unstarted_members.0.lock().clone().into_iter().flatten();
        needed.filter(|(group, own)| is_stopped(node.host(), *group, *own)).map(|(group, _)| group).collect()
    }
}

async fn run(node: Arc<Node>, mut stopped: Replicas) {
    let began = node.rpc().now();
    while node.sleep(pause_after(&node, began)).await.is_ok() {
        stopped.retain(|group, own| is_stopped(node.host(), *group, *own));
        if stopped.is_empty() {
            break;
        }
        let only = Selection::Groups(stopped.keys().copied().collect());
        let scope = Scope { only, grace: CONNECT_GRACE, ..Scope::new(CALL_TIMEOUT, Consult::Never) };
        let Ok(survey) = Survey::take(&node, &scope).await else { break };
        let mut needed = Replicas::new();
        let listing = survey.each_group(|judged| {
            let own = stopped.get(&judged.group).filter(|own| is_needed(node.host(), &judged, **own));
            needed.extend(own.map(|own| (judged.group, *own)));
        });
        listing.await;
        *node.unstarted_members.0.lock() = Some(needed);
    }
    *node.unstarted_members.0.lock() = Some(Replicas::new());
}

/// Whether the replica is a member of a managed group that is still needed. Such a group runs elsewhere, or most of its
/// members are only stopped.
fn is_needed(host: &HostShared, judged: &Judged<'_>, own: ReplicaId) -> bool {
    let is_member = judged.members.iter().any(|member| (member.replica, member.host) == (own, host.config.host));
    let runs_elsewhere = judged.sightings.iter().any(|other| other.runs() && other.shape.machine.is_some());
    let stopped = judged.members.iter().filter(|member| member.condition == MemberCondition::Stopped).count();
    let is_recorded = host.factories.record_of(judged.group, own).is_some_and(|record| record.deleting.is_none());
    let is_stranded = is_recorded && !host.factories.is_deleted(judged.group) && 2 * stopped > judged.members.len();
    is_member && (runs_elsewhere || is_stranded)
}

fn is_stopped(host: &HostShared, group: GroupId, replica: ReplicaId) -> bool {
    matches!(host.registry.find(group), (None, Some(state)) if !state.removed && state.bootstrap.replica == replica)
}
