//! Deletes a replica that is still a member, so that its host can take the replacement and the group keeps its size.
//!
//! Invariant: the replica has stopped first. Then a leader has served a linearizable read, and so has applied all that
//! was committed with the replica's help. Then the other voters have applied as much. The applied indexes prove nothing
//! if those voters have restarted the group from an empty log. If the replica's state suggests such a restart, the
//! replica is deleted only if an operator accepts the loss.

use super::operation::Operation;
use super::{LOCAL_POLL, Placement, Result};
use crate::error::PlacementError;
use crate::survey::{is_displaced, may_be_only_copy, may_precede};
use longboat_engine::error::StartError;
use longboat_engine::host::start::{Start, StartSpec};
use longboat_engine::state::registry::hosted::{HostedReplica, HostedState};
use longboat_engine::state::registry::placement_file::Managed;
use longboat_raft::{GroupEpoch, GroupId, HostId, Membership, ReplicaId, Time};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The member to delete.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Abandoned {
    pub(crate) group: GroupId,
    pub(crate) epoch: GroupEpoch,
    pub(crate) replica: ReplicaId,
}

/// How many of the other voters must have applied all committed entries before the replica is deleted.
#[derive(Clone, Copy)]
enum Holders {
    /// A quorum of voters, which is enough for a replica that can never take part again.
    Quorum,
    All,
}

/// What to do with a replica if the other members may have restarted its group from an empty log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum IfDisplaced {
    Keep,
    /// An operator has asked for the repair of its host, and accepts the loss.
    Delete,
}

impl IfDisplaced {
    /// Checks that the replica on `host` may be deleted, in a group that has the members `serving`.
    fn check(self, host: HostId, own: &HostedReplica, serving: &Membership) -> Result<()> {
        if self == Self::Keep && may_be_needed(own, serving) {
            let reason = "its replica may have the only copy of the earlier writes; check `data_dir` on the other \
                          members' hosts, and see `longboat cluster health`";
            return Err(PlacementError::Failed { host, reason: reason.to_owned() });
        }
        Ok(())
    }
}

/// Whether a replica may have writes that the members `serving` lack, because those members have restarted its group
/// from an empty log.
pub(super) fn may_be_needed(own: &HostedReplica, serving: &Membership) -> bool {
    may_be_only_copy(own.replica, &own.membership, &own.fenced)
        || is_displaced(own.replica, &own.membership, &own.fenced, serving)
        || !(may_precede(&own.membership, serving) || may_precede(serving, &own.membership))
}

impl Placement {
    /// Deletes a replica that has failed.
    pub(crate) async fn abandon_failed(self: &Arc<Self>, member: Abandoned, deadline: Time) -> Result<()> {
        let _claim = self.claim_to_delete(member.group, deadline).await?;
        let own = self.confirm_stopped(member, Holders::All, IfDisplaced::Keep, deadline).await?;
        self.purge(member.group, Some(own)).await
    }

    /// Stops and deletes a fenced replica. The replica is restarted if it cannot be deleted safely, because a peer that
    /// has not fenced the replica may depend on it.
    pub(super) async fn abandon_fenced(
        self: &Arc<Self>,
        member: Abandoned,
        if_displaced: IfDisplaced,
        deadline: Time,
    ) -> Result<()> {
        let (Abandoned { group, replica, .. }, _claim) = (member, self.claim_to_delete(member.group, deadline).await?);
        let Some(HostedReplica { state, machine: Some(machine), .. }) = self.managed(member) else {
            return Err(PlacementError::Busy(self.id()));
        };
        self.on_pool(move |_, starter| Ok(starter.stop(group))).await?;
        while self.host.group(group).is_some_and(|own| !own.is_closed()) {
            self.sleep(LOCAL_POLL).await?;
        }
        let error = match self.confirm_stopped(member, Holders::Quorum, if_displaced, deadline).await {
            Ok(own) => return self.purge(group, Some(own)).await,
            Err(error) => error,
        };
        if state == HostedState::Running {
            self.run_again(group, Managed { replica, machine, witness: false, deleting: None }).await?;
        }
        Err(error)
    }

    /// Restarts a replica as soon as it has finished stopping.
    async fn run_again(self: &Arc<Self>, group: GroupId, managed: Managed) -> Result<()> {
        while self.host.hosted_replica(group).is_some_and(|own| own.state == HostedState::Stopped) {
            let managed = managed.clone();
            let restart = self.on_pool(move |this, starter| {
                let built = this.host.factories.build(group, &managed);
                match built.and_then(|built| starter.start(vec![StartSpec::of(Start::Restart, built)])) {
                    Ok(_) => Ok(true),
                    Err(StartError::AlreadyStarted(_)) => Ok(false),
                    Err(error) => Err(this.failed(error)),
                }
            });
            if restart.await? {
                break;
            }
            self.sleep(LOCAL_POLL).await?;
        }
        Ok(())
    }

    /// Returns the local replica if it is stopped, both before and after the others have confirmed that they can spare
    /// it.
    async fn confirm_stopped(
        self: &Arc<Self>,
        member: Abandoned,
        holders: Holders,
        if_displaced: IfDisplaced,
        deadline: Time,
    ) -> Result<HostedReplica> {
        let busy = || PlacementError::Busy(self.id());
        let stopped = || self.managed(member).filter(|own| own.state != HostedState::Running);
        stopped().ok_or_else(busy)?;
        // Leave a fifth of the remaining time for the reply to the caller.
        let leader = self.operation(self.rpc.until(deadline) * 4 / 5).confirm_unneeded(member, holders).await?;
        let is_placed_here = leader.membership.host_of(member.replica) == Some(self.id());
        let own = stopped().filter(|own| is_placed_here && own.may_share(leader.history())).ok_or_else(busy)?;
        // This host has just heard from the other members, so it knows their current store IDs. A survey may predate
        // that contact.
        if_displaced.check(self.id(), &own, &leader.membership).map(|()| own)
    }

    fn managed(&self, Abandoned { group, epoch, replica }: Abandoned) -> Option<HostedReplica> {
        let own = self.host.hosted_replica(group)?;
        (own.replica == replica && own.machine.is_some() && (own.epoch == epoch || own.is_blank())).then_some(own)
    }
}

impl Operation {
    /// Waits until another replica leads, and the other voters have all that is committed by now. Returns that leader.
    async fn confirm_unneeded(&mut self, member: Abandoned, holders: Holders) -> Result<HostedReplica> {
        let Abandoned { group, epoch, replica } = member;
        let leader = self.find_leader(group).await?.1.leader;
        let m = &leader.membership;
        if leader.epoch != epoch {
            return Err(PlacementError::EpochMismatch { expected: epoch, found: leader.epoch });
        } else if leader.replica == replica || m.is_joint() {
            return Err(PlacementError::NoLeader(group));
        }
        let others = &m.voters - &[replica].into();
        let needed = match holders {
            Holders::Quorum => m.voters.len() / 2 + 1,
            Holders::All => others.len(),
        };
        let holds_all = |other: &&HostedReplica| m.is_witness(other.replica) || other.applied >= leader.applied;
        loop {
            if self.serving(&leader, &others).await.iter().filter(holds_all).count() >= needed {
                return Ok(leader);
            }
            self.pause(&format!("too few voters other than replica {replica} have the group's state")).await?;
        }
    }
}
