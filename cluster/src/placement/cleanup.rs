//! Deletes this host's managed replicas once they are removed or their group is deleted.
//!
//! A replica normally learns of its removal from a member. That fails if the replica was invited after its removal. It
//! also fails if all members that the replica knows moved away while its host was down or partitioned. So the host
//! watches a replica that has just started, or that has sent a message to a former member. During the watch, the host
//! searches the cluster for the replica's group. The watch ends once the replica is a member with a leader.
//!
//! Invariants:
//! - The intent to delete is made durable before the tombstone is written, and the tombstone is durable before the
//!   storage is deleted.
//! - Nothing is deleted while a known host belongs to another cluster.
//! - The host does not switch to another catalog between checking a deletion notice and recording the deletion.
//! - A *twin* is a separate group that was created or restored identically in other data directories, and so has the
//!   same ID, epoch and origin. A twin's deletion must not delete this group. So a deletion record is ignored if it
//!   lists another store for the replica or for one of its members. It is also ignored if it comes from a member's host
//!   that finished the deletion on a different store than that member's. Two deletion records that list different
//!   stores for a member are never merged.

use super::abandon::may_be_needed;
use super::operation::{PendingPlacement, Search};
use super::protocol::{Notice, Receipt, SenderCatalog, View};
use super::{LOCAL_POLL, Placement, Result};
use crate::error::PlacementError;
use crate::identity::{ClusterId, ClusterRecord};
use crate::survey::{Survey, may_be_only_copy, recorded_store};
use longboat_engine::STORE_NOT_KNOWN;
use longboat_engine::calls::nanos;
use longboat_engine::group::admin::Reply;
use longboat_engine::mailbox::Command;
use longboat_engine::mailbox::deletion::{LastState, StoppedForDeletion};
use longboat_engine::state::registry::hosted::{HostedReplica, HostedState};
use longboat_engine::state::registry::merged::MergedGroups;
use longboat_engine::state::registry::placement_file::{DeletedGroup, Managed, Remains};
use longboat_engine::util::NEVER;
use longboat_raft::{GroupEpoch, GroupId, History, HostId, Index, Member, ReplicaId, StoreId, Time};
use longboat_rsm::RequestError;
use longboat_rsm::lineage::MemberStores;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long a removed replica may keep running to receive its removal notice. With the notice, its clients get a more
/// precise error than if the replica were just stopped.
const NOTICE_WAIT: Duration = Duration::from_secs(1);
/// The longest delay between two searches.
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(60);
const SEARCHES_PER_INTERVAL: usize = 64;
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a deleted group's replica may go on to finish a split or a membership change.
const DEFERRAL_MAX: Duration = Duration::from_secs(10);

/// A local replica of a deleted group, from the first notice until the group's final membership is known.
pub(super) struct Deleting {
    history: u64,
    defer_until: Time,
    /// The replica's state when it stopped, kept to answer repeated deletion notices.
    last_state: Option<LastState>,
}

/// The started replicas that have not been seen as members with a leader.
#[derive(Default)]
pub(super) struct Unsettled {
    /// When to search for each group, and the delay before that search.
    groups: BTreeMap<GroupId, (Time, Duration)>,
    is_watching: bool,
}

impl Placement {
    /// Deletes a replica that is known to be removed in `epoch`, in the background.
    pub(crate) fn delete_removed(self: &Arc<Self>, group: GroupId, replica: ReplicaId, epoch: GroupEpoch) {
        if self.host.factories.machine_of(group, replica).is_none() {
            return;
        }
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            match this.discard(group, replica, epoch, NEVER).await {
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
        let mut epoch = history.epoch();
        while let Some(hosted) = self.host.hosted_replica(group).filter(|hosted| hosted.replica == replica) {
            if !hosted.may_share(history) {
                return Ok(true);
            }
            epoch = epoch.max(hosted.epoch);
            if hosted.state != HostedState::Running || hosted.is_blank() || self.host.clock.now() >= until {
                break;
            }
            self.sleep(LOCAL_POLL).await?;
        }
        // Only the leader's membership shows whether fenced members were repaired, or have created the group anew.
        let is_apart = |own: HostedReplica| {
            own.replica == replica && !own.fenced.is_empty() && 2 * own.fenced.len() >= own.membership.voters.len()
        };
        if self.host.hosted_replica(group).is_some_and(is_apart) && self.find_if_removed(group).await?.is_none() {
            return Ok(true);
        }
        self.discard(group, replica, epoch, deadline).await
    }

    /// Deletes the replica unless it is of a later epoch, since a restore or a recovery may reuse its ID meanwhile.
    /// Returns whether data remains, because no factory manages the replica or it may be the only copy.
    pub(crate) async fn discard(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
        epoch: GroupEpoch,
        deadline: Time,
    ) -> Result<bool> {
        while self.host.group(group).is_some_and(|own| !own.is_closed() && own.published.awaits_last_results()) {
            self.sleep(LOCAL_POLL).await?;
        }
        let _claim = self.claim_to_delete(group, deadline).await?;
        let hosted = self.host.hosted_replica(group).filter(|own| own.replica == replica && own.epoch <= epoch);
        let is_kept =
            |own: &HostedReplica| own.machine.is_none() || may_be_only_copy(replica, &own.membership, &own.fenced);
        if hosted.as_ref().is_some_and(is_kept) {
            return Ok(true);
        }
        self.purge(group, hosted).await.map(|()| false)
    }

    /// Deletes this replica's data, whether or not a factory manages it.
    pub(crate) async fn remove_obsolete(
        self: &Arc<Self>,
        group: GroupId,
        replica: ReplicaId,
        epoch: GroupEpoch,
    ) -> Result<()> {
        let _claim = self.claim_to_delete(group, self.rpc.after(SEARCH_TIMEOUT)).await?;
        let hosted = self.host.hosted_replica(group).filter(|own| (own.replica, own.epoch) == (replica, epoch));
        self.purge(group, hosted).await
    }

    /// Deletes a replica whose group `catalog` records as deleted, with the same epoch and origin. The caller repeats
    /// this while the replica exists.
    pub(crate) async fn delete_recorded(self: &Arc<Self>, hosted: &HostedReplica, catalog: ClusterRecord) {
        let (group, deleted) = (hosted.group, DeletedGroup::new(hosted.history()));
        let notice = Notice { group, deleted, remains: Remains::default(), exact: true };
        if let Err(error) = self.delete_here(notice, Some(SenderCatalog(Some(catalog))), self.rpc.now()).await {
            tracing::debug!(%group, %error, "cannot delete the replica of a deleted group yet");
        }
    }

    /// Resolves to the local replica if its group's leader confirms its removal, or if the replica waits in vain.
    pub(crate) fn find_if_removed(self: &Arc<Self>, group: GroupId) -> PendingPlacement<Option<HostedReplica>> {
        self.run(SEARCH_TIMEOUT, move |mut op| async move {
            let search = op.search(group).await;
            let Some(own) = op.placement.host.hosted_replica(group) else { return Ok(None) };
            let is_unused = match search {
                Search::Found(_, view) => is_removed(op.placement.id(), &own, &view),
                Search::NotFound { .. } => op.placement.waits_in_vain(&own).await,
            };
            Ok(is_unused.then_some(own))
        })
    }

    /// Whether this is a managed replica that waits to join a group which the catalog records as deleted or displaced.
    /// After a rollback or a recovery, only the catalog may know that the group has ended.
    async fn waits_in_vain(&self, own: &HostedReplica) -> bool {
        let is_joining = own.is_blank() && own.machine.is_some() && own.state != HostedState::Quarantined;
        let Some(Ok(catalog)) = self.node().filter(|_| is_joining).map(|node| node.catalog()) else { return false };
        let record = catalog.group(own.group, SEARCH_TIMEOUT).await;
        matches!(record, Ok(Some(record)) if record.is_deleted() || record.is_displaced())
    }

    /// Deletes a group here on another host's deletion notice, unless the notice passes on a deletion that may belong
    /// to a twin of the group.
    pub(super) async fn delete_as_told(
        self: &Arc<Self>,
        by: HostId,
        notice: Notice,
        under: Option<SenderCatalog>,
        deadline: Time,
    ) -> Result<Receipt> {
        let Notice { group, deleted, remains, exact } = &notice;
        let records_twin = are_of_twins(&self.remains(*group), remains);
        let is_recorded = self.host.factories.deleted(*group).is_some_and(|own| own.history == deleted.history);
        let is_doubted = |own: HostedReplica| match exact {
            true => self.may_be_of_twin(&own, self.store(), by, deleted, remains),
            false => self.is_of_twin(&own, self.store(), remains),
        };
        if (!is_recorded || records_twin) && self.host.hosted_replica(*group).is_some_and(is_doubted) {
            let remedy = format!("to delete this one too, repeat the call at host {}", self.id());
            return Err(self.failed(format!("host {by} has deleted group {group} on another data directory; {remedy}")));
        }
        // This host has recorded the deletion of a twin. Only a deletion that an operator requested directly may
        // replace that record.
        if records_twin && *exact {
            return Ok(Receipt::Done { last_state: None, remains: Remains::default(), known: Default::default() });
        } else if records_twin {
            self.host.factories.catalog().into_iter().for_each(|file| file.forget_deletion(*group));
        }
        self.delete_here(notice, under, deadline).await
    }

    /// Whether the deletion that `teller` records may belong to a twin: a different group with the same ID, epoch and
    /// origin as this replica's group.
    ///
    /// A deletion whose final membership is not known yet has stopped no quorum. So it still applies to the group's
    /// members, unless the store IDs in `remains` reveal a twin.
    pub(super) fn may_be_of_twin(
        &self,
        replica: &HostedReplica,
        store: StoreId,
        teller: HostId,
        deleted: &DeletedGroup,
        remains: &Remains,
    ) -> bool {
        let has_other_store = |member: ReplicaId| {
            let store = self.host.last_store_of(teller);
            let recorded = recorded_store(&replica.membership, member);
            replica.fenced.contains(&member) || recorded.is_some_and(|recorded| !store.is_zero() && recorded != store)
        };
        let is_same = !replica.is_blank() && replica.history() == deleted.history();
        self.is_of_twin(replica, store, remains)
            || (is_same && deleted.is_final() && member_on(replica, teller).is_some_and(has_other_store))
    }

    /// Whether a deleted group's `remains` list other member stores than `replica` on `store` knows, which shows that
    /// the deleted group was a twin.
    pub(super) fn is_of_twin(&self, replica: &HostedReplica, store: StoreId, remains: &Remains) -> bool {
        self.member_stores(replica, store).contradict(remains.bytes())
    }

    /// Whether a survey has found a replica of a twin of the group that left these remains.
    pub(super) fn has_found_twin(&self, found: &Survey, remains: &Remains) -> bool {
        replicas_with_stores(found).any(|(replica, store)| self.is_of_twin(replica, store, remains))
    }

    /// The known stores of the members of the replica on `store`. The membership records no store for a restored or
    /// bootstrapped member. Only a host with a replica of the group remembers such a member's store ID, and fences the
    /// member if that ID changes.
    pub(super) fn member_stores(&self, replica: &HostedReplica, store: StoreId) -> MemberStores {
        let held = |id: ReplicaId, member: Member| {
            if id == replica.replica {
                return Some(store);
            }
            let is_held = store == self.store() && !replica.fenced.contains(&id);
            let held = is_held.then(|| self.host.stores.store_of(replica.group, replica.epoch, id, member));
            held.filter(|held| *held != STORE_NOT_KNOWN)
        };
        let members = &replica.membership;
        let known = |(id, member): (&ReplicaId, &Member)| {
            Some((*id, recorded_store(members, *id).or_else(|| held(*id, *member))?))
        };
        MemberStores::new(replica.history(), members.hosts.iter().filter_map(known))
    }

    fn store(&self) -> StoreId {
        self.host.incarnations.store()
    }

    /// What this host remembers of a deleted group.
    pub(super) fn remains(&self, group: GroupId) -> Remains {
        self.host.factories.catalog().map(|file| file.ranked_remains(group)).unwrap_or_default()
    }

    /// Builds what is remembered of a deleted replica, from the encoded data `known` and the log positions `progress`
    /// at which the replica had that data. Without a catalog, whose cluster ID would tell the group from a twin, the
    /// remains name all the given stores of the group's members.
    pub(super) fn remains_of(
        &self,
        stores: impl IntoIterator<Item = MemberStores>,
        progress: (Index, Index),
        mut known: Vec<u8>,
    ) -> Remains {
        // Remains with only store IDs get the lowest rank, so that they never replace the fuller remains of another
        // replica.
        let progress = if known.is_empty() { Default::default() } else { progress };
        if !self.has_catalog() {
            // Concatenated messages decode as their union, in which a later entry replaces an earlier one.
            let all = Vec::from_iter(stores.into_iter().flat_map(|stores| stores.to_bytes()));
            known.extend(MemberStores::in_remains(&all).to_bytes());
        }
        Remains::new(progress, known)
    }

    /// Forgets each deletion that may belong to a twin of a group that some host still has, so that no catalog records
    /// the deletion.
    pub(crate) async fn forget_deletions_of_twins(self: &Arc<Self>) -> Result<()> {
        let has_deletions = !self.host.factories.deletions().is_empty();
        let Some(file) = self.host.factories.catalog().filter(|_| has_deletions) else { return Ok(()) };
        for host in self.hosts() {
            let mut after = None;
            loop {
                let page = match self.list_replicas(host, after, SEARCH_TIMEOUT).await {
                    // A rebuild of the catalog goes on without the lost hosts.
                    Err(PlacementError::Unreachable(_) | PlacementError::UnknownHost(_)) => break,
                    page => page?,
                };
                for replica in &page.replicas {
                    let (group, remains) = (replica.group, self.remains(replica.group));
                    let is_doubted = |deleted| self.may_be_of_twin(replica, page.store, self.id(), &deleted, &remains);
                    if file.deleted(group).is_some_and(is_doubted) {
                        tracing::warn!(%group, %host, "forgetting a deletion, since the group began on another directory");
                        file.forget_deletion(group);
                    }
                }
                after = page.next;
                if after.is_none() {
                    break;
                }
            }
        }
        self.on_pool(|this, _| {
            this.host.factories.catalog().map_or(Ok(()), |file| file.flush()).map_err(|error| this.failed(error))
        })
        .await
    }

    /// Shrinks the deletion records of the `merged` groups to just their IDs. `merged` comes from the catalog of
    /// `cluster`.
    pub(crate) async fn keep_only_ids(self: &Arc<Self>, merged: MergedGroups, cluster: ClusterId) -> Result<()> {
        self.on_pool(move |this, starter| {
            let Some(file) = this.host.factories.catalog() else { return Ok(()) };
            file.keep_only_ids(&merged, cluster.0);
            file.flush().map_err(|error| this.failed(error))?;
            starter.drop_merged_tombstones();
            this.deleting.lock().retain(|group, _| !file.is_only_merged(*group));
            Ok(())
        })
        .await
    }

    /// Whether other hosts record the deletion of this replica's group, and not just the deletion of a twin with the
    /// same ID, epoch and origin.
    async fn is_deleted_elsewhere(self: &Arc<Self>, own: &HostedReplica) -> bool {
        let found = self.operation(SEARCH_TIMEOUT).survey(own.group, None, self.hosts()).await;
        let records = found.inspections().filter_map(|(host, answer)| Some((host, answer.deleted.as_ref()?)));
        let records = BTreeMap::from_iter(records.filter(|(_, deleted)| deleted.history() == own.history()));
        let remains = self.operation(SEARCH_TIMEOUT).remains_at(records.keys().copied().collect(), own.group).await;
        let (doubted, trusted): (Vec<_>, Vec<_>) =
            records.into_iter().partition(|(host, deleted)| match remains.get(host) {
                Some(Ok(remains)) => self.may_be_of_twin(own, self.store(), *host, deleted, remains),
                Some(Err(_)) | None => true,
            });
        // If any record is in doubt, trust only a member's host. For other hosts, there is no way to check that they
        // run on the right data directory.
        trusted.iter().any(|(host, _)| doubted.is_empty() || member_on(own, *host).is_some())
    }

    /// Records that a group is deleted, and deletes its replica.
    async fn delete_here(
        self: &Arc<Self>,
        notice: Notice,
        under: Option<SenderCatalog>,
        deadline: Time,
    ) -> Result<Receipt> {
        let (group, history) = (notice.group, notice.deleted.history());
        let _claim = self.claim_to_delete(group, deadline).await?;
        let hosted = self.host.hosted_replica(group);
        let is_spared = |r: &HostedReplica| r.epoch > history.epoch() || (notice.exact && !r.may_share(history));
        let known = self.hosts().into_iter().filter(|host| self.knows(*host)).collect();
        if hosted.as_ref().is_some_and(|hosted| !is_spared(hosted) && hosted.machine.is_none()) {
            return Err(PlacementError::NoFactory { host: self.id(), machine: None });
        }
        let Some(catalog) = self
            .host
            .factories
            .catalog()
            .filter(|_| self.host.factories.may_manage(group) && !hosted.as_ref().is_some_and(is_spared))
        else {
            return Ok(Receipt::Done { last_state: None, remains: Remains::default(), known });
        };
        let recorded = self.with_catalog_record(|own| {
            let is_valid = under.zip(own).is_none_or(|(theirs, own)| !theirs.may_differ_from(own));
            is_valid.then(|| catalog.record_deletion(group, notice.deleted.clone(), notice.remains.clone()))
        });
        recorded.flatten().ok_or(PlacementError::Busy(self.id()))?;
        self.spread_deletions();
        if let Some(hosted) = &hosted
            && !self.stop_deleted(hosted, &notice).await
        {
            return self.purge(group, None).await.map(|()| Receipt::Deferred);
        }
        self.purge(group, hosted).await?;
        let mut deleting = self.deleting.lock();
        let last_state = deleting
            .get(&group)
            .filter(|own| own.history == history.0)
            .and_then(|own| own.last_state.clone().map(Box::new));
        if catalog.deleted(group).is_none_or(|deleted| deleted.is_final()) {
            deleting.remove(&group);
        }
        Ok(Receipt::Done { last_state, remains: catalog.ranked_remains(group), known })
    }

    /// Updates the record of a deletion, unless it was forgotten or replaced since. Does not flush.
    pub(super) fn record_progress(&self, notice: &Notice) {
        let Some(catalog) = self.host.factories.catalog() else { return };
        catalog.update_deletion(notice.group, notice.deleted.clone(), notice.remains.clone());
    }

    /// Stops a deleted group's replica, and saves its last state and its remains. Returns false if it must run for a
    /// while longer.
    async fn stop_deleted(&self, hosted: &HostedReplica, notice: &Notice) -> bool {
        let Some(shared) = self.host.group(hosted.group) else { return true };
        let (now, history) = (self.host.clock.now(), notice.deleted.history);
        let fresh = || Deleting { history, defer_until: now.plus_nanos(nanos(DEFERRAL_MAX)), last_state: None };
        let may_defer = {
            let mut deleting = self.deleting.lock();
            let earlier = deleting.remove(&hosted.group).filter(|earlier| earlier.history == history);
            now < deleting.entry(hosted.group).or_insert(earlier.unwrap_or_else(fresh)).defer_until
        };
        let (stopped, reply) = Reply::new(NEVER);
        self.host.command(shared.worker(), Command::StopDeleted { shared: Arc::clone(&shared), may_defer, reply });
        match stopped.await {
            Ok(StoppedForDeletion { state, progress, is_splitting }) if hosted.may_share(History(history)) => {
                let known = shared.remains(!is_splitting && !state.may_change);
                let told = MemberStores::in_remains(notice.remains.bytes());
                let remains = self.remains_of([self.member_stores(hosted, self.store()), told], progress, known.into());
                self.record_progress(&Notice { remains, ..notice.clone() });
                self.deleting.lock().entry(hosted.group).and_modify(|deleting| deleting.last_state = Some(state));
                true
            }
            outcome => !matches!(outcome, Err(RequestError::Busy)),
        }
    }

    /// Flushes the host's file of managed replicas, and deletes a managed replica with its storage. The caller has
    /// claimed the group.
    pub(super) async fn purge(self: &Arc<Self>, group: GroupId, hosted: Option<HostedReplica>) -> Result<()> {
        let Some(catalog) = self.host.factories.catalog() else { return Ok(()) };
        let own = hosted.as_ref().map(|hosted| hosted.replica);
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
            Ok(own.map(|replica| {
                this.note_unstarted_children(starter, group, replica);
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
            Ok(()) | Err(RequestError::GroupNotFound(_)) => {}
            Err(RequestError::Stopped) => return Err(PlacementError::Closed),
            Err(error) => return Err(self.failed(error)),
        }
        // The removal only logs a failure of the factory, so this tries again and reports it.
        self.on_pool(move |this, _| this.host.delete_leftover_storage(group).map_err(|e| this.failed(e))).await
    }

    /// Watches a replica that has just started, or that has sent a message to a former member, in case it was removed
    /// without being told.
    pub(super) fn watch(self: &Arc<Self>, group: GroupId) {
        let mut unsettled = self.unsettled.lock();
        let delay = self.rpc.timing().search_delay;
        let first = (self.rpc.after(delay), delay);
        unsettled.groups.entry(group).or_insert(first);
        if std::mem::replace(&mut unsettled.is_watching, true) {
            return;
        }
        drop(unsettled);
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            while this.sleep(this.rpc.timing().search_delay).await.is_ok() {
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
            self.host.group(*group).is_some_and(|s| s.leader().is_none() || !s.membership().contains(s.replica))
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
            Search::Found(_, view) => is_removed(self.id(), &own, &view),
            Search::NotFound { deleted: None, .. } => false,
            Search::NotFound { .. } if own.is_blank() => true,
            // A catalog overrules another host's record, which may date from before a restore.
            Search::NotFound { deleted: Some(history), .. } => {
                history == own.history() && !self.has_catalog() && self.is_deleted_elsewhere(&own).await
            }
        };
        if is_abandoned {
            self.delete_removed(group, own.replica, own.epoch);
        }
    }
}

/// Whether these are the remains of twins: two separate groups with the same ID, epoch and origin.
pub(super) fn are_of_twins(one: &Remains, other: &Remains) -> bool {
    MemberStores::in_remains(one.bytes()).contradict(other.bytes())
}

/// The replicas that a survey has found, each with the store that it is on.
pub(super) fn replicas_with_stores(found: &Survey) -> impl Iterator<Item = (&HostedReplica, StoreId)> {
    found.inspections().filter_map(|(_, answer)| Some((answer.replica.as_ref()?, answer.store)))
}

/// The newest member that a replica knows on `host`.
fn member_on(replica: &HostedReplica, host: HostId) -> Option<ReplicaId> {
    replica.membership.hosts.iter().rfind(|(_, member)| member.host == host).map(|(id, _)| *id)
}

/// Whether the group has no more use for the replica on `host`.
fn is_removed(host: HostId, own: &HostedReplica, View { leader, removals_confirmed }: &View) -> bool {
    // A recovery can lose the entry that added a replica, and the group then gives its ID to another replica.
    let is_forgotten = own.is_blank()
        && leader.epoch > own.epoch
        && leader.membership.host_of(own.replica).is_some_and(|other| other != host);
    let is_confirmed = *removals_confirmed && (is_forgotten || leader.membership.removed.contains(&own.replica));
    is_confirmed && own.may_share(leader.history()) && !may_be_needed(own, &leader.membership)
}
