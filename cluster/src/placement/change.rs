//! Adds, moves, repairs and removes a member, by carrying out the steps that `steps` chooses.

use super::abandon::{Abandoned, IfDisplaced};
use super::operation::{Operation, PendingPlacement, Search};
use super::protocol::{Ask, Invitation, View};
use super::steps::{self, Step, Wanted};
use super::{Placement, Result};
use crate::error::PlacementError;
use crate::survey::{Inspection, recorded_store};
use longboat_engine::group::admin::{Changed, Replacement, Reply};
use longboat_engine::replica::admin::replace::is_done;
use longboat_engine::state::registry::hosted::HostedReplica;
use longboat_raft::{
    ChangeError, ConfigChange, GroupEpoch, GroupId, HostId, Index, Membership, ReplicaId, ReplicaKind, StoreId, changer,
};
use longboat_rsm::RequestError;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How long a replaced replica's host searches for the group, to report the resulting membership.
const REPLACEMENT_SEARCH: Duration = Duration::from_secs(5);

/// The result of adding, moving, repairing or removing a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ReplicaChange {
    /// The new member or, after a removal, the removed member.
    pub replica: ReplicaId,
    /// The resulting membership.
    pub membership: Membership,
    /// Whether the removed replica's data may remain: its host is unreachable, no factory manages it there, or the
    /// deletion failed. A managed replica deletes its data when its host returns.
    pub data_left: bool,
}

/// The epoch and membership version that a request expects the group to have. A change ID alone is ambiguous, since
/// each epoch has its own log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Basis {
    /// The only epoch to change. By default, the epoch of the first leader that the request finds.
    pub epoch: Option<GroupEpoch>,
    /// The change ID that the first change requires.
    pub change_id: Option<Index>,
}

impl From<Option<Index>> for Basis {
    fn from(change_id: Option<Index>) -> Self {
        Self { epoch: None, change_id }
    }
}

/// A request in progress.
struct Changer {
    op: Operation,
    group: GroupId,
    /// The only epoch that the request changes, once known.
    epoch: Option<GroupEpoch>,
    /// The change ID that the first change requires.
    after: Option<Index>,
    /// The new member, and the store that it was last seen on.
    new: Option<(ReplicaId, StoreId)>,
    /// The host of the member to remove, once known.
    old_host: Option<HostId>,
    if_displaced: IfDisplaced,
    /// The non-voting member that is removed by the change that adds the new one.
    swapped: Option<ReplicaId>,
}

impl Placement {
    /// Replaces the member `old` by one of the same kind on the host `to`.
    pub fn move_replica(
        self: &Arc<Self>,
        group: GroupId,
        old: ReplicaId,
        to: HostId,
        after: impl Into<Basis>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.run(timeout, move |op| Changer::new(op, group, after.into()).place(Some(Wanted::InPlaceOf(old)), to))
    }

    /// Replaces the member on `host` by a new member on the same host, if the host has lost the old member.
    pub fn repair_replica(
        self: &Arc<Self>,
        group: GroupId,
        host: HostId,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.run(timeout, move |op| Changer::new(op, group, None.into()).place(None, host))
    }

    /// Like [`Self::move_replica`], for the repair of `host` by an operator who gives up any writes that only `host`
    /// has.
    pub(crate) fn rebuild_replica(
        self: &Arc<Self>,
        group: GroupId,
        old: ReplicaId,
        host: HostId,
        after: Basis,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.run(timeout, move |op| {
            let changer = Changer { if_displaced: IfDisplaced::Delete, ..Changer::new(op, group, after) };
            changer.place(Some(Wanted::InPlaceOf(old)), host)
        })
    }

    /// Replaces a non-voting member by one on another host in a single change, so that an interruption cannot leave
    /// both.
    pub(crate) fn swap_replica(
        self: &Arc<Self>,
        group: GroupId,
        old: ReplicaId,
        to: HostId,
        after: Basis,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.run(timeout, move |op| {
            Changer { swapped: Some(old), ..Changer::new(op, group, after) }.place(Some(Wanted::InPlaceOf(old)), to)
        })
    }

    /// Adds a member on the host `to`.
    pub fn add_replica(
        self: &Arc<Self>,
        group: GroupId,
        to: HostId,
        kind: ReplicaKind,
        after: impl Into<Basis>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        self.run(timeout, move |op| Changer::new(op, group, after.into()).place(Some(Wanted::Additional(kind)), to))
    }

    /// Removes a member and deletes its data.
    pub fn remove_replica(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
        after: impl Into<Basis>,
        timeout: Duration,
    ) -> PendingPlacement<ReplicaChange> {
        let after = after.into();
        self.run(timeout, move |op| async move { Changer::new(op, group, after).remove(replica, true).await })
    }

    /// Resolves a replacement that was requested at the old replica, which may have stopped before seeing the result.
    pub(super) fn finish_replacement(
        self: &Arc<Self>,
        group: GroupId,
        what: Replacement,
        known: Option<Changed>,
        mut reply: Reply<Changed>,
    ) {
        let remaining = Duration::from_nanos(reply.deadline.0.saturating_sub(self.host.clock.now().0));
        let mut op = self.operation(remaining.min(REPLACEMENT_SEARCH));
        self.host.calls.spawn(async move {
            let changed = loop {
                if let Search::Found(_, view) = op.search(group).await
                    && view.leader.membership.removed.contains(&what.old)
                {
                    let membership = Arc::new(view.leader.membership);
                    let is_done = is_done(&what, &membership);
                    break is_done.then(|| Changed { change_id: membership.change_id, membership }).or(known);
                }
                if op.pause("no leader").await.is_err() {
                    break known;
                }
            };
            reply.resolve(changed.ok_or(RequestError::Removed));
        });
    }
}

impl Changer {
    fn new(op: Operation, group: GroupId, Basis { epoch, change_id }: Basis) -> Self {
        Self {
            op,
            group,
            epoch,
            after: change_id,
            new: None,
            old_host: None,
            if_displaced: IfDisplaced::Keep,
            swapped: None,
        }
    }

    /// Finds the leader, which must be in the request's epoch. A superseded leader may still run beside its successor.
    async fn find_leader(&mut self) -> Result<(HostId, View)> {
        let (leader, view) = self.op.find_leader(self.group).await?;
        let (expected, found) = (*self.epoch.get_or_insert(view.leader.epoch), view.leader.epoch);
        if found == expected { Ok((leader, view)) } else { Err(PlacementError::EpochMismatch { expected, found }) }
    }

    /// Gives the host `to` a member. Without `wanted`, the new member replaces the member that the host has lost.
    async fn place(mut self, mut wanted: Option<Wanted>, to: HostId) -> Result<ReplicaChange> {
        self.op.check_known(to)?;
        loop {
            let (leader, mut view) = self.find_leader().await?;
            let fenced = self.fenced_elsewhere(&view.leader, to).await;
            view.leader.fenced.extend(fenced);
            let error = match self.advance(&mut wanted, to, leader, &view).await {
                Ok(Some(change)) => return Ok(change),
                Ok(None) => continue,
                Err(error) => error,
            };
            // The target was inspected after the membership was read, and may reflect a later change.
            if matches!(error, PlacementError::HostOccupied { .. } | PlacementError::Failed { .. })
                && self.find_leader().await?.1.leader.membership != view.leader.membership
            {
                continue;
            }
            if let Err(error) = self.op.retry(error).await {
                return Err(self.roll_back(error).await);
            }
        }
    }

    /// The member on `host`, if the membership records no store ID for it and some host has fenced it, but the leader's
    /// host has not. Only a host that has seen the member's former store ID knows that such a member is lost.
    async fn fenced_elsewhere(&self, group: &HostedReplica, host: HostId) -> Option<ReplicaId> {
        let members = &group.membership;
        let member = steps::member_on(members, host, None).filter(|id| !group.fenced.contains(id))?;
        if recorded_store(members, member).is_some() {
            return None;
        }
        let hosts = members.hosts.values().map(|member| member.host).collect();
        self.op.survey(self.group, None, hosts).await.is_fenced(group, member).then_some(member)
    }

    /// Takes one step, and returns the result after the last step.
    async fn advance(
        &mut self,
        wanted: &mut Option<Wanted>,
        to: HostId,
        leader: HostId,
        view: &View,
    ) -> Result<Option<ReplicaChange>> {
        let (group, m) = (&view.leader, &view.leader.membership);
        let inspect = Ask::Inspect { group: self.group, machine: group.machine.clone() };
        let target: Inspection = self.op.ask(to, &inspect).await?;
        let wanted = *wanted.insert(wanted.map_or_else(|| to_repair(group, to, &target), Ok)?);
        let old = if let Wanted::InPlaceOf(old) = wanted { Some(old) } else { None };
        self.old_host = self.old_host.or(old.and_then(|old| m.host_of(old)));
        let was_removed = |(new, store)| m.removed.contains(&new) && store == target.store;
        if self.new.is_some_and(was_removed) {
            return Err(PlacementError::Cancelled);
        }
        let step = steps::next(group, wanted, to, &target);
        // Check the caller's change ID only before the request's first membership change. Any other step shows that
        // this call or an earlier one has already changed the membership.
        match step {
            Ok(Step::Add(..) | Step::Discard(_) | Step::Abandon(_) | Step::AwaitOther) | Err(_) => {
                self.check_after(m)?
            }
            Ok(_) => self.after = None,
        }
        // A request that takes over a move must be able to roll it back.
        if step.is_err() && matches!(wanted, Wanted::InPlaceOf(_) | Wanted::Additional(ReplicaKind::Voter)) {
            let begun = steps::member_on(m, to, old).filter(|new| m.promotions.get(new) == Some(&old));
            self.new = begun.map(|new| (new, target.store)).or(self.new);
        }
        match step? {
            Step::Add(new, mut change) => {
                if let Some(old) = self.swapped.filter(|old| m.learners.contains(old)) {
                    change.changes.extend(ConfigChange::remove(old).changes);
                }
                self.check_quorum(group, &change, Some(new)).await?;
                self.propose(leader, group, change).await?;
                self.new = Some((new, target.store));
            }
            Step::Invite(new) => {
                (self.new, self.op.has_begun) = (Some((new, target.store)), true);
                match self.op.ask::<()>(to, &Ask::Invite(Box::new(Invitation::of(group, new)))).await {
                    // Retry: the next inspection shows that the host has lost the new member, and the step after it
                    // removes the member.
                    Err(PlacementError::StoreChanged(_) | PlacementError::Tombstone { .. }) => {
                        return Err(PlacementError::Busy(to));
                    }
                    invited => invited?,
                }
            }
            Step::Await(new) => {
                (self.new, self.op.has_begun) = (Some((new, target.store)), true);
                self.op
                    .await_change(self.group, Some(new), &format!("replica {new} on host {to} has not caught up"))
                    .await?;
            }
            Step::Remove(replica) => {
                self.new = self.new.filter(|(new, _)| *new != replica);
                self.propose(leader, group, ConfigChange::remove(replica)).await?;
            }
            Step::Discard(replica) if view.removals_confirmed => {
                let discard = Ask::Discard { group: self.group, history: group.history().0, replica };
                if self.op.ask::<bool>(to, &discard).await? {
                    return Err(PlacementError::HostOccupied { host: to, replica });
                }
            }
            Step::Abandon(replica) => self.abandon(group, replica, to).await?,
            Step::Done(replica) if old.is_none() || view.removals_confirmed => {
                let data_left = match old {
                    Some(old) => self.discard(group, old).await,
                    None => false,
                };
                return Ok(Some(ReplicaChange { replica, membership: m.clone(), data_left }));
            }
            Step::AwaitOther | Step::Discard(_) | Step::Done(_) => {
                self.op.await_change(self.group, None, "a membership change is not complete").await?;
            }
        }
        Ok(None)
    }

    /// Asks `host` to delete a fenced voter. The next inspection shows whether the voter was deleted.
    async fn abandon(&mut self, group: &HostedReplica, replica: ReplicaId, host: HostId) -> Result<()> {
        self.check_quorum(group, &ConfigChange::remove(replica), None).await?;
        let member = Abandoned { group: self.group, epoch: group.epoch, replica };
        match self.op.ask::<()>(host, &Ask::Abandon(member, self.if_displaced)).await {
            Err(PlacementError::Timeout(reason)) => self.op.pause(&reason).await,
            outcome => outcome,
        }
    }

    /// Removes the new member if its host cannot run it, so that a failed request leaves the members as they were.
    async fn roll_back(&mut self, error: PlacementError) -> PlacementError {
        use PlacementError::{Decommissioning, Failed, GroupExists, HostOccupied, NoFactory, Quarantined};
        let is_final = matches!(
            error,
            Decommissioning(_)
                | Failed { .. }
                | GroupExists { .. }
                | HostOccupied { .. }
                | NoFactory { .. }
                | Quarantined(_)
        );
        // Do not roll back a swap: the old member is gone, so only the new member shows that the group needs a
        // non-voting member. A later repair moves it to another host.
        if let Some((new, _)) = self.new.filter(|_| is_final && self.swapped.is_none()) {
            (self.after, self.old_host) = (None, None);
            if let Err(error) = self.remove(new, false).await {
                tracing::warn!(group = %self.group, replica = %new, %error, "cannot remove a new member that does not run");
            }
        }
        error
    }

    async fn remove(&mut self, replica: ReplicaId, may_vote: bool) -> Result<ReplicaChange> {
        let mut state_at = None;
        loop {
            let (leader, view) = self.find_leader().await?;
            let (group, m) = (&view.leader, &view.leader.membership);
            self.old_host = self.old_host.or(m.host_of(replica));
            if m.removed.contains(&replica) && view.removals_confirmed {
                let data_left = self.discard(group, replica).await;
                return Ok(ReplicaChange { replica, membership: m.clone(), data_left });
            } else if m.removed.contains(&replica) || (m.is_joint() && m.auto_leave) {
                self.op.await_change(self.group, None, "a membership change is not complete").await?;
                continue;
            } else if !m.contains(replica) {
                return Err(PlacementError::NotAMember(replica));
            } else if m.is_joint() {
                return Err(PlacementError::Refused(ChangeError::AlreadyJoint));
            } else if m.is_voter(replica) && !may_vote {
                return Err(PlacementError::Refused(ChangeError::Exists(replica)));
            }
            self.check_after(m)?;
            let change = ConfigChange::remove(replica);
            let remaining = self.check_quorum(group, &change, None).await?;
            // Compare applied indexes, not log positions: a replica acknowledges a snapshot that it may never be able
            // to recover from.
            let needed = *state_at.get_or_insert(group.applied.max(Index(1)));
            let has_state = |voter: &HostedReplica| voter.applied >= needed;
            if group.replica == replica
                && !remaining.iter().any(|voter| !m.is_witness(voter.replica) && has_state(voter))
            {
                self.op.pause(&format!("no voter other than replica {replica} has the group's state")).await?;
            } else if let Err(error) = self.propose(leader, group, change).await {
                self.op.retry(error).await?;
            }
        }
    }

    fn check_after(&self, m: &Membership) -> Result<()> {
        match self.after.filter(|expected| *expected != m.change_id) {
            Some(expected) => Err(PlacementError::MembershipChanged { expected, current: m.change_id }),
            None => Ok(()),
        }
    }

    /// Checks that a change of the voters leaves a majority of them running. `new` is about to be started.
    /// Returns the voters that run, or none if the change leaves the voters as they are.
    async fn check_quorum(
        &self,
        group: &HostedReplica,
        change: &ConfigChange,
        new: Option<ReplicaId>,
    ) -> Result<Vec<HostedReplica>> {
        let after = changer::apply(&group.membership, change).map_err(PlacementError::Refused)?;
        if after.voters == group.membership.voters {
            return Ok(Vec::new());
        }
        let running = self.op.serving(group, &after.voters).await;
        let count = running.len() + usize::from(new.is_some_and(|new| after.voters.contains(&new)));
        if count > after.voters.len() / 2 { Ok(running) } else { Err(PlacementError::WouldLoseQuorum) }
    }

    async fn propose(&mut self, leader: HostId, group: &HostedReplica, change: ConfigChange) -> Result<()> {
        let change = ConfigChange { after: Some(group.membership.change_id), ..change }.encode();
        match self.op.ask::<()>(leader, &Ask::Change { group: self.group, history: group.history().0, change }).await {
            // The change may take effect, so the request must find out from the next leader.
            Err(PlacementError::Unreachable(_)) => return Err(PlacementError::NoLeader(self.group)),
            proposed => proposed?,
        }
        (self.after, self.op.has_begun) = (None, true);
        Ok(())
    }

    /// Requests the deletion of a replica whose removal is confirmed. Returns whether its data may remain.
    async fn discard(&self, group: &HostedReplica, replica: ReplicaId) -> bool {
        // The membership does not record the hosts of removed replicas.
        let hosts = self.old_host.map_or_else(|| self.op.placement.hosts(), |host| [host].into());
        let request = Ask::Discard { group: self.group, history: group.history().0, replica };
        self.op.ask_all::<bool>(hosts, &request).await.values().any(|remains| *remains != Ok(false))
    }
}

/// Determines which member a repair must place on `host`.
fn to_repair(group: &HostedReplica, host: HostId, target: &Inspection) -> Result<Wanted> {
    let m = &group.membership;
    let newest = steps::member_on(m, host, None).ok_or(PlacementError::NoMemberOn(host))?;
    Ok(match (steps::member_on(m, host, Some(newest)), m.promotions.get(&newest)) {
        (_, Some(Some(old))) => Wanted::InPlaceOf(*old),
        (_, Some(None)) => Wanted::Additional(ReplicaKind::Voter),
        (Some(old), None) => Wanted::InPlaceOf(old),
        (None, None) if steps::is_lost(group, newest, target) => Wanted::InPlaceOf(newest),
        (None, None) => Wanted::Additional(m.kind(newest).ok_or(PlacementError::NoMemberOn(host))?),
    })
}
