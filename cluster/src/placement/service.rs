//! Answers the placement requests of other hosts, and of this one.

use super::operation::SETTLE_WAIT;
use super::protocol::{Ask, Role, View, decode, encode};
use super::{LOCAL_POLL, Placement, Result};
use crate::error::PlacementError;
use crate::survey::{Inspection, Links, loaded};
use bytes::Bytes;
use longboat_engine::calls::Request;
use longboat_engine::group::admin::AdminRequest;
use longboat_raft::{ChangeError, ConfigChange, GroupId, History, HostId, Membership, ReplicaId, Time};
use longboat_rsm::RequestError;
use serde::Serialize;
use std::sync::Arc;
use std::sync::atomic::Ordering;

impl Placement {
    pub(super) fn serve(self: &Arc<Self>, request: Request) {
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            let reply =
                this.answer(request.from(), request.payload(), request.deadline()).await.unwrap_or_else(|error| {
                    let error = if error == PlacementError::Closed { PlacementError::Busy(this.id()) } else { error };
                    encode(&Err::<(), _>(error))
                });
            request.reply(reply);
        });
    }

    async fn answer(self: &Arc<Self>, from: HostId, request: &[u8], deadline: Time) -> Result<Bytes> {
        if !self.is_serving() || !self.is_resumed.load(Ordering::SeqCst) {
            return Err(PlacementError::Busy(self.id()));
        }
        Ok(match decode::<Ask>(request)? {
            Ask::List { after } => ok(self.on_pool(move |this, _| Ok(this.host.replica_page(after))).await?),
            Ask::Inspect { group, machine } => ok(self.inspect(group, machine)),
            Ask::Lead { group } => ok(self.role(group, deadline).await?),
            Ask::Change { group, history, change } => {
                self.propose(group, History(history), &change, deadline).await.map(ok)?
            }
            Ask::Invite(invitation) => self.accept(*invitation, None, deadline).await.map(ok)?,
            Ask::Create(invitation, command) => self.accept(*invitation, Some(command), deadline).await.map(ok)?,
            Ask::Discard { group, history, replica } => {
                ok(self.discard_after_notice(group, History(history), replica, deadline).await?)
            }
            Ask::Abandon(member, if_displaced) => self.abandon_fenced(member, if_displaced, deadline).await.map(ok)?,
            Ask::Watch { group } => {
                self.watch(group);
                ok(())
            }
            Ask::Unused => return Err(PlacementError::Invalid("unknown placement request".to_owned())),
            Ask::Notify(notice) => self.delete_as_told(from, *notice, None, deadline).await.map(ok)?,
            Ask::NotifyUnder(notice, under) => {
                self.delete_as_told(from, *notice, Some(under), deadline).await.map(ok)?
            }
            Ask::Remains { group } => ok(self.remains(group)),
            Ask::Links { group } => {
                let running = loaded(&self.host, group).ok_or(PlacementError::Busy(self.id()))?;
                ok(Links::new(&running.lineage(), None))
            }
            Ask::Settle { group, member } => ok(self.settle(group, member).await),
            Ask::Elect { group } => ok(self.elect(group, deadline).await?),
            Ask::FirstCommand { group } => ok(self
                .on_pool(move |this, starter| starter.first_command(group).map_err(|_| PlacementError::Busy(this.id())))
                .await?),
        })
    }

    async fn settle(&self, group: GroupId, member: Option<ReplicaId>) -> bool {
        let (until, request) = (self.rpc.after(SETTLE_WAIT), |reply| AdminRequest::Settle(member, reply));
        let Some(Ok(waited)) = self.host.group(group).map(|shared| shared.request(until, request)) else {
            return false;
        };
        waited.await.unwrap_or(false)
    }

    async fn elect(&self, group: GroupId, deadline: Time) -> Result<Role> {
        let until = self.rpc.after(SETTLE_WAIT);
        if let Some(shared) = self.host.group(group).filter(|shared| shared.request(until, AdminRequest::Elect).is_ok())
        {
            while shared.leader().is_none() && self.rpc.now() < until {
                self.sleep(LOCAL_POLL).await?;
            }
        }
        self.role(group, deadline).await
    }

    pub(super) fn inspect(&self, group: GroupId, machine: Option<String>) -> Inspection {
        let mut tombstones = self.host.registry.stored(group).map(|state| state.bootstrap.gone).unwrap_or_default();
        tombstones.extend(self.host.registry.ancestors.contains(group).then_some(ReplicaId::ZERO));
        Inspection {
            store: self.host.incarnations.store(),
            replica: self.host.hosted_replica(group),
            tombstones,
            deleted: self.host.factories.deleted(group),
            is_reserved: self.host.splits.is_reserved(group, self.host.clock.now()),
            refusal: self.check_admits(group, machine).err(),
        }
    }

    async fn role(&self, group: GroupId, deadline: Time) -> Result<Role> {
        if let Some(view) = self.view(group, deadline).await {
            return Ok(Role::Leader(Box::new(view)));
        }
        let is_imported = self.host.registry.imports.contains(group);
        match (self.host.hosted_replica(group), self.host.factories.deleted(group)) {
            (Some(hosted), _) => Ok(Role::Member(hosted.epoch)),
            (None, _) if is_imported => Err(PlacementError::Busy(self.id())),
            (None, Some(deleted)) => Ok(Role::Deleted(deleted.history)),
            (None, None) => Ok(Role::Absent),
        }
    }

    async fn view(&self, group: GroupId, deadline: Time) -> Option<View> {
        let shared = self.host.group(group).filter(|s| s.leader().is_some_and(|(_, leader)| leader == s.replica))?;
        shared.enqueue_membership_read(deadline).ok()?.await.ok()?;
        let (changed, removals_confirmed) = shared.request(deadline, AdminRequest::Removals).ok()?.await.ok()?;
        let mut leader = self.host.hosted_replica(group).filter(|hosted| hosted.replica == shared.replica)?;
        // The published membership may be newer than the confirmation.
        leader.membership = Membership::clone(&changed.membership);
        Some(View { leader, removals_confirmed })
    }

    async fn propose(&self, group: GroupId, history: History, change: &[u8], deadline: Time) -> Result<()> {
        let change = ConfigChange::decode(change).map_err(|error| PlacementError::Invalid(error.to_string()))?;
        let busy = || PlacementError::Busy(self.id());
        let shared = self.host.group(group).filter(|shared| shared.history() == history).ok_or_else(busy)?;
        let pending = shared.request(deadline, |reply| AdminRequest::Change(change, reply)).map_err(|_| busy())?;
        pending.await.map(drop).map_err(|error| match error {
            RequestError::ConfigRefused(
                ChangeError::InFlight | ChangeError::AlreadyJoint | ChangeError::ChangeId { .. },
            ) => busy(),
            RequestError::ConfigRefused(why) => PlacementError::Refused(why),
            RequestError::DiskFull { .. } => self.failed(error),
            _ => busy(),
        })
    }
}

fn ok(reply: impl Serialize) -> Bytes {
    encode(&Ok::<_, PlacementError>(reply))
}
