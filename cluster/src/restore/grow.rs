//! Gives an imported group its voters. The controller may do the same meanwhile, so each step names the membership that
//! it was derived from.

use super::RETRY_PAUSE;
use super::plan::Planned;
use crate::error::PlacementError;
use crate::placement::{Basis, GroupLocation};
use crate::{ClusterError, Node};
use longboat_engine::HostedState;
use longboat_raft::{GroupId, HostId, ReplicaKind, Time};
use std::time::Duration;

/// How long a step is awaited before the group is looked at again. That does not cancel it.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);
/// The steps in a row that may fail for another reason than a concurrent change or a new voter's progress.
const FAILURES_MAX: usize = 3;

/// Returns the hosts of the voters, once there are as many as the plan wants and has hosts for, and the group serves.
pub(super) async fn grow(node: &Node, plan: &Planned, deadline: Time) -> Result<Vec<HostId>, ClusterError> {
    let mut failures = 0;
    while node.rpc().now() < deadline {
        match step(node, plan).await {
            Ok(Some(voters)) => return Ok(voters),
            Ok(None) => failures = 0,
            Err(_) if has_stopped_alone(node, plan.life.group) => {
                let reason = format!("the only voter of group {} has stopped; see the host's log", plan.life.group);
                return Err(ClusterError::Failed { host: node.rpc().id(), reason });
            }
            Err(error) if failures == FAILURES_MAX => return Err(error.into()),
            Err(_) => {
                failures += 1;
                node.sleep(RETRY_PAUSE * (4 << failures)).await?;
            }
        }
    }
    Err(ClusterError::Timeout(format!("group {} still lacks voters", plan.life.group)))
}

/// Whether the local replica has stopped, and knows no other voter. That alone is no failure: a replica that was moved
/// away looks the same until it is deleted.
fn has_stopped_alone(node: &Node, group: GroupId) -> bool {
    let own = node.host().hosted_replica(group);
    own.is_some_and(|own| own.state != HostedState::Running && own.membership.voters.iter().eq([&own.replica]))
}

async fn step(node: &Node, plan: &Planned) -> Result<Option<Vec<HostId>>, PlacementError> {
    let (placement, group) = (node.placement(), plan.life.group);
    // A large snapshot takes long to load, and the group may have a leader before that.
    let is_loading = node
        .host()
        .group(group)
        .is_some_and(|own| !own.is_closed() && own.published.applied() < own.published.snapshot());
    if is_loading {
        return placement.sleep(RETRY_PAUSE / 5).await.map(|()| None);
    }
    let GroupLocation { epoch, membership, .. } = placement.locate_group(group, STEP_TIMEOUT).await?;
    if epoch != plan.life.epoch() {
        return Err(PlacementError::Invalid(format!("group {group} has begun epoch {epoch} meanwhile")));
    }
    let voters = Vec::from_iter(membership.voters.iter().filter_map(|voter| membership.host_of(*voter)));
    let joining = membership.promotions.keys().find_map(|new| membership.host_of(*new));
    let next = joining.or_else(|| plan.hosts.iter().copied().find(|host| !voters.contains(host)));
    let wanted = plan.voters_wanted.min(plan.hosts.len());
    let Some(to) = next.filter(|_| voters.len() < wanted) else { return Ok(Some(voters)) };
    let after = Basis { epoch: Some(epoch), change_id: Some(membership.change_id) };
    match placement.add_replica(group, to, ReplicaKind::Voter, after, STEP_TIMEOUT).await {
        Err(PlacementError::Timeout(_)) if node.rpc().is_unreachable(to) => Err(PlacementError::Unreachable(to)),
        // The controller is moving the first voter to that host, or has just moved it away from this one.
        Err(PlacementError::HostOccupied { .. }) if joining.is_some() || to == node.rpc().id() => {
            placement.sleep(RETRY_PAUSE).await.map(|()| None)
        }
        Ok(_)
        | Err(
            PlacementError::Timeout(_)
            | PlacementError::MembershipChanged { .. }
            | PlacementError::MoveInProgress { .. },
        ) => Ok(None),
        Err(error) => Err(error),
    }
}
