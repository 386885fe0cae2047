//! Chooses the next step towards adding, moving or removing a member.
//!
//! The choice depends only on the membership and on the target host's answer, so concurrent and repeated requests
//! agree.
//!
//! | Kind | Steps of a move |
//! | --- | --- |
//! | voter | Add a non-voting member that replaces the old one. The leader swaps them once it has caught up. |
//! | non-voting | Add the new member, wait until it has caught up, and remove the old one. |
//! | witness | Swap them through a joint configuration: a witness can join only as a voter, and needs no state. |
//! | fenced voter, still stored on the target | Delete it once the others hold everything, and go on as for a voter. |
//! | any other that is fenced and stored there | Swap it for the new one, and delete it once its removal is confirmed. |

use super::Result;
use crate::error::PlacementError;
use crate::survey::{Inspection, recorded_store};
use longboat_engine::state::registry::hosted::{HostedReplica, HostedState};
use longboat_raft::{ChangeError, ConfigChange, HostId, Member, Membership, Promotion, ReplicaId, ReplicaKind};

/// The member that a host is to get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Wanted {
    InPlaceOf(ReplicaId),
    Additional(ReplicaKind),
}

/// What to do next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Add this member.
    Add(ReplicaId, ConfigChange),
    /// Invite this member.
    Invite(ReplicaId),
    /// Wait for this member to catch up or be promoted.
    Await(ReplicaId),
    /// Wait for another change to end.
    AwaitOther,
    /// Remove a non-voting member: the old member, or a new member whose host has lost it.
    Remove(ReplicaId),
    /// Delete the data of a former member on the target host.
    Discard(ReplicaId),
    /// Delete the data of a fenced voter on the target host, which is still a member.
    Abandon(ReplicaId),
    /// This member is in place.
    Done(ReplicaId),
}

/// The newest member on a host, other than `old`.
pub(super) fn member_on(m: &Membership, host: HostId, old: Option<ReplicaId>) -> Option<ReplicaId> {
    m.hosts.iter().rev().find(|(id, member)| member.host == host && Some(**id) != old).map(|(id, _)| *id)
}

/// Whether a member neither can take part on its host, nor can be invited there.
pub(super) fn is_lost(group: &HostedReplica, member: ReplicaId, target: &Inspection) -> bool {
    let recorded = |id| recorded_store(&group.membership, id);
    let hosted = target.replica.as_ref().filter(|hosted| hosted.replica == member);
    // A member that has fenced the leader cannot follow it.
    if recorded(group.replica).is_none() && hosted.is_some_and(|hosted| hosted.fenced.contains(&group.replica)) {
        return true;
    }
    match recorded(member) {
        None => group.fenced.contains(&member) || hosted.is_none(),
        Some(store) => store != target.store || target.tombstones.contains(&member),
    }
}

/// The next step towards a member on the host `to`. `group` is the leader, and `target` the answer of `to`.
pub(super) fn next(group: &HostedReplica, wanted: Wanted, to: HostId, target: &Inspection) -> Result<Step> {
    let m = &group.membership;
    let old = if let Wanted::InPlaceOf(old) = wanted { Some(old) } else { None };
    let new = member_on(m, to, old);
    if let Some(old) = old.filter(|old| !m.contains(*old))
        && !(m.removed.contains(&old) && new.is_some())
    {
        return Err(PlacementError::NotAMember(old));
    }
    if m.is_joint() && !m.auto_leave {
        return Err(PlacementError::Refused(ChangeError::AlreadyJoint));
    }
    if let Some(new) = new.filter(|new| !is_result(m, wanted, *new)) {
        return Err(PlacementError::HostOccupied { host: to, replica: new });
    }
    if let Some(hosted) = &target.replica {
        if hosted.may_share(group.history()) && m.removed.contains(&hosted.replica) && hosted.machine.is_some() {
            return Ok(Step::Discard(hosted.replica));
        } else if hosted.state == HostedState::Quarantined {
            return Err(PlacementError::Quarantined(to));
        } else if Some(hosted.replica) == old && is_fenced_on(group, hosted, to, target) {
            match new {
                None => {}
                Some(_) if m.is_joint() => return Ok(Step::AwaitOther),
                // The old replica was started after its replacement was added, so the replacement cannot start.
                Some(new) => return Ok(Step::Remove(new)),
            }
        } else if Some(hosted.replica) != new || !hosted.may_share(group.history()) {
            return Err(PlacementError::HostOccupied { host: to, replica: hosted.replica });
        }
    }
    match new {
        Some(new) => continue_with(group, old, new, (to, target)),
        None if m.is_joint() => Ok(Step::AwaitOther),
        None => begin(m, wanted, to, target),
    }
}

/// Whether a host stores a managed replica that is a member there, but can never take part again. That happens if the
/// replica was bootstrapped after a wipe, or if its host has run on another directory.
fn is_fenced_on(group: &HostedReplica, hosted: &HostedReplica, host: HostId, target: &Inspection) -> bool {
    group.membership.host_of(hosted.replica) == Some(host)
        && hosted.machine.is_some()
        && hosted.may_share(group.history())
        && is_lost(group, hosted.replica, target)
}

/// Whether the member that a host has is, or may be, the result of this request.
fn is_result(m: &Membership, wanted: Wanted, new: ReplicaId) -> bool {
    match (wanted, m.promotions.get(&new)) {
        (Wanted::Additional(kind), Some(replaced)) => kind == ReplicaKind::Voter && replaced.is_none(),
        (Wanted::Additional(kind), None) => m.kind(new) == Some(kind),
        (Wanted::InPlaceOf(old), Some(None)) => !m.voters.contains(&old) && !m.learners.contains(&old),
        (Wanted::InPlaceOf(old), Some(replaced)) => *replaced == Some(old),
        (Wanted::InPlaceOf(old), None) if !m.contains(old) => true,
        (Wanted::InPlaceOf(old), None) if m.is_voter(old) => !m.voters.contains(&old) && !m.outgoing.contains(&new),
        // The membership cannot record that one non-voting member replaces another. The new member of an interrupted
        // move has the highest ID.
        (Wanted::InPlaceOf(_), None) => {
            m.learners.contains(&new) && m.hosts.keys().chain(&m.removed).max() == Some(&new)
        }
    }
}

fn begin(m: &Membership, wanted: Wanted, host: HostId, target: &Inspection) -> Result<Step> {
    if let Some(&replica) = m.promotions.keys().next() {
        return Err(PlacementError::MoveInProgress { replica, host: m.host_of(replica).unwrap_or_default() });
    }
    if let Some(refusal) = &target.refusal {
        return Err(refusal.clone());
    }
    let highest = m.hosts.keys().chain(&m.removed).chain(&target.tombstones).max().map_or(0, |id| id.0);
    let new = highest.checked_add(1).map(ReplicaId);
    let new = new.ok_or_else(|| PlacementError::Invalid("the group has used the highest replica ID".to_owned()))?;
    let member = Member { host, store: target.store };
    let swap = |add: ConfigChange, old| ConfigChange {
        changes: [add.changes, ConfigChange::remove(old).changes].concat(),
        ..ConfigChange::default()
    };
    let change = match wanted {
        Wanted::Additional(ReplicaKind::Witness) => ConfigChange::add_witness(new, member),
        Wanted::Additional(ReplicaKind::NonVoting) => ConfigChange::add_learner(new, member),
        Wanted::Additional(ReplicaKind::Voter) => {
            let mut change = ConfigChange::add_learner(new, member);
            change.changes[0].promotion = Promotion::WhenCaughtUp;
            change
        }
        Wanted::InPlaceOf(old) if m.is_witness(old) => swap(ConfigChange::add_witness(new, member), old),
        // The fenced replica must be deleted before its host can start the new replica. The fenced replica stays a
        // voter, so that a failed repair cannot shrink the group.
        Wanted::InPlaceOf(old) if m.is_voter(old) && target.replica.is_some() => return Ok(Step::Abandon(old)),
        Wanted::InPlaceOf(old) if m.is_voter(old) => ConfigChange::replace(old, new, member),
        // The host has lost the old member's data, so there is nothing to keep meanwhile.
        Wanted::InPlaceOf(old) if m.host_of(old) == Some(host) => swap(ConfigChange::add_learner(new, member), old),
        Wanted::InPlaceOf(_) => ConfigChange::add_learner(new, member),
    };
    Ok(Step::Add(new, change))
}

fn continue_with(
    group: &HostedReplica,
    old: Option<ReplicaId>,
    new: ReplicaId,
    (host, target): (HostId, &Inspection),
) -> Result<Step> {
    let m = &group.membership;
    let old = old.filter(|old| m.contains(*old));
    if is_lost(group, new, target) {
        return match m.promotions.contains_key(&new) || (old.is_some() && m.learners.contains(&new)) {
            true => Ok(Step::Remove(new)),
            false if target.tombstones.contains(&new) => Err(PlacementError::Tombstone { host, replica: new }),
            false => Err(PlacementError::StoreChanged(host)),
        };
    }
    let Some(hosted) = &target.replica else { return Ok(Step::Invite(new)) };
    if hosted.state != HostedState::Running {
        let reason = format!("replica {new} has stopped; see the host's log");
        return Err(PlacementError::Failed { host, reason });
    }
    let has_caught_up = hosted.membership.kind(new) == m.kind(new)
        && hosted.membership.change_id >= m.change_id
        && (m.is_witness(new) || hosted.applied >= m.change_id);
    Ok(match old {
        _ if m.is_joint() || m.promotions.contains_key(&new) || !has_caught_up => Step::Await(new),
        Some(old) => Step::Remove(old),
        None => Step::Done(new),
    })
}
