//! Deletes this host's managed replicas once they are removed or their group is deleted.
//!
//! A replica normally learns of its removal from a member. It cannot if it was invited after its removal, or if all
//! members that it knows moved away while its host was down or partitioned. So a replica is watched from its start, or
//! from a message to a former member, until it is a member with a leader, and its host searches the cluster for its group meanwhile.
//!
//! Invariant: the intent is durable before the tombstone, and the tombstone before the storage is deleted.

use super::operation::Search;
use super::{LOCAL_POLL, Placement, PlacementError, Result};
use crate::shared::calls::nanos;
use crate::shared::host::catalog::{DeletedGroup, Managed};
use crate::shared::host::hosted::{HostedReplica, HostedState};
use crate::util::NEVER;
use longboat_raft::{GroupId, History, ReplicaId, Time};
use longboat_rsm::RequestError;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a removed replica has to receive its notice, which gives its clients a better error than a stop does.
const NOTICE_WAIT: Duration = Duration::from_secs(1);
/// The interval of the watch, and the first delay of a search. Later delays double, up to the maximum.
const WATCH_INTERVAL: Duration = Duration::from_secs(2);
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(60);
const SEARCHES_PER_INTERVAL: usize = 64;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// The started replicas that have not been seen as members with a leader.
#[derive(Default)]
pub(super) struct Unsettled {
    /// When to search for each group, and the delay before that.
    groups: BTreeMap<GroupId, (Time, Duration)>,
    is_watching: bool,
}

impl Placement {
    /// Deletes a replica that is known to be removed, in the background.
    pub(super) fn delete_removed(self: &Arc<Self>, group: GroupId, replica: ReplicaId) {
        if self.host.factories.machine_of(group, replica).is_none() {
            return;
        }
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            match this.discard(group, replica, NEVER).await {
                Ok(_) | Err(PlacementError::Closed) => {}
                Err(error) => tracing::warn!(%group, %replica, %error, "cannot delete the data of a removed replica"),
            }
        });
    }

    /// Deletes a replica whose removal another host has seen confirmed. Returns whether data remains.
    pub(super) async fn discard_after_notice(
        self: &Arc<Self>,
        group: GroupId,
        history: History,
        replica: ReplicaId,
        deadline: Time,
    ) -> Result<bool> {
        let until = self.host.clock.now().plus_nanos(nanos(NOTICE_WAIT));
        while let Some(hosted) = self.host.hosted_replica(group).filter(|hosted| hosted.replica == replica) {
            if !hosted.may_share(history) {
                return Ok(true);
            }
            if hosted.state != HostedState::Running || hosted.is_blank() || self.host.clock.now() >= until {
                break;
            }
            self.sleep(LOCAL_POLL).await?;
        }
        self.discard(group, replica, deadline).await
    }

    /// Returns whether data remains, because no factory manages the replica.
    async fn discard(self: &Arc<Self>, group: GroupId, replica: ReplicaId, deadline: Time) -> Result<bool> {
        let _claim = self.claim(group, deadline).await?;
        let hosted = self.host.hosted_replica(group).filter(|hosted| hosted.replica == replica);
        if hosted.as_ref().is_some_and(|hosted| hosted.machine.is_none()) {
            return Ok(true);
        }
        self.purge(group, hosted).await.map(|()| false)
    }

    /// Records that a group is deleted, and deletes its replica.
    pub(super) async fn delete_here(
        self: &Arc<Self>,
        group: GroupId,
        deleted: DeletedGroup,
        exact: bool,
        deadline: Time,
    ) -> Result<()> {
        let _claim = self.claim(group, deadline).await?;
        let hosted = self.host.hosted_replica(group);
        if exact && hosted.as_ref().is_none_or(|hosted| hosted.history().0 != deleted.history) {
            return Ok(());
        }
        if hosted.as_ref().is_some_and(|hosted| hosted.machine.is_none()) {
            return Err(PlacementError::NoFactory { host: self.id(), machine: None });
        }
        let Some(catalog) = self.host.factories.catalog() else { return Ok(()) };
        catalog.set_deleted(group, Some(deleted));
        self.purge(group, hosted).await
    }

    /// Flushes the catalog, and deletes a managed replica with its storage. The caller has claimed the group.
    async fn purge(self: &Arc<Self>, group: GroupId, hosted: Option<HostedReplica>) -> Result<()> {
        let Some(catalog) = self.host.factories.catalog() else { return Ok(()) };
        let has_replica = hosted.is_some();
        if let Some(HostedReplica { replica, epoch, machine: Some(machine), membership, .. }) = hosted {
            let recorded = self.host.factories.record_of(group, replica);
            let witness = recorded.map_or(membership.is_witness(replica), |managed| managed.witness);
            catalog.set_replica(group, Some(Managed { replica, machine, witness, deleting: Some(epoch) }));
        }
        let removal = self.on_pool(move |this, starter| {
            this.host.factories.catalog().map_or(Ok(()), |catalog| catalog.flush()).map_err(|e| this.failed(e))?;
            if this.host.registry.is_quarantined(group) {
                return Err(this.failed("the replica is quarantined, and is deleted when the host restarts"));
            }
            Ok(has_replica.then(|| {
                starter.stop(group);
                starter.remove_data(group)
            }))
        });
        let removed = match removal.await? {
            Some(Ok(pending)) => pending.await,
            Some(Err(error)) => Err(error),
            None => Ok(()),
        };
        match removed {
            Ok(()) | Err(RequestError::NotHere(_)) => {}
            Err(RequestError::Stopped) => return Err(PlacementError::Closed),
            Err(error) => return Err(self.failed(error)),
        }
        // The removal only logs a failure of the factory, so this tries again and reports it.
        self.on_pool(move |this, _| this.host.delete_leftover_storage(group).map_err(|e| this.failed(e))).await
    }

    /// Watches a replica that has just started, or that writes to a former member.
    pub(super) fn watch(self: &Arc<Self>, group: GroupId) {
        let mut unsettled = self.unsettled.lock();
        let first = (self.host.clock.now().plus_nanos(nanos(WATCH_INTERVAL)), WATCH_INTERVAL);
        unsettled.groups.entry(group).or_insert(first);
        if std::mem::replace(&mut unsettled.is_watching, true) {
            return;
        }
        drop(unsettled);
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            while this.sleep(WATCH_INTERVAL).await.is_ok() {
                let Some(due) = this.take_due() else { return };
                for group in due {
                    this.delete_if_abandoned(group).await;
                }
            }
        });
    }

    /// Returns the groups to search for now, or `None` if the watch has ended.
    fn take_due(&self) -> Option<Vec<GroupId>> {
        let (now, mut unsettled) = (self.host.clock.now(), self.unsettled.lock());
        unsettled.groups.retain(|group, _| {
            self.host.group(*group).is_some_and(|s| s.leader().is_none() || !s.membership.lock().contains(s.replica))
        });
        unsettled.is_watching = !unsettled.groups.is_empty();
        let due = unsettled.groups.iter_mut().filter(|(_, (at, _))| *at <= now).take(SEARCHES_PER_INTERVAL);
        let due = due.map(|(group, (at, delay))| {
            *delay = SEARCH_DELAY_MAX.min(2 * *delay);
            *at = now.plus_nanos(nanos(*delay));
            *group
        });
        let due: Vec<_> = due.collect();
        unsettled.is_watching.then_some(due)
    }

    async fn delete_if_abandoned(self: &Arc<Self>, group: GroupId) {
        let search = self.operation(SEARCH_TIMEOUT).search(group).await;
        let Some(own) = self.host.hosted_replica(group) else { return };
        let is_abandoned = match search {
            Search::Found(_, view) => {
                let is_removed = view.removals_confirmed && view.leader.membership.removed.contains(&own.replica);
                is_removed && own.may_share(view.leader.history())
            }
            Search::NotFound { deleted, .. } => {
                deleted.is_some_and(|history| own.is_blank() || history == own.history())
            }
        };
        if is_abandoned {
            self.delete_removed(group, own.replica);
        }
    }
}
