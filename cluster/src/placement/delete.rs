//! Deletes a group on all hosts, and repeats that in the background for the hosts that missed it.
//!
//! Every host with a factory records the deletion, so a concurrent move cannot carry the group to another host. The
//! record names the hosts that may still have a replica. At first that is any host, because the memberships that an
//! inspection finds may be stale.
//!
//! A membership is *final* once every quorum of it has a voter that was deleted with no later change in its log. No
//! later change can then have been committed, and nothing more will be. This needs neither a leader nor a log entry.
//!
//! Invariant: a deletion succeeds only when all hosts of the final membership, or all known hosts, have recorded the
//! deletion and deleted their replicas. A host that none of those hosts knows is retired. The deletion of a merged
//! group does not wait for unreachable hosts: no quorum of it can serve again, and the catalog has them delete their
//! replicas when they return.

use super::cleanup::{are_of_twins, replicas_with_stores};
use super::operation::{Operation, PendingPlacement, Search};
use super::protocol::{Ask, Notice, Receipt, SenderCatalog};
use super::{Placement, Result};
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, Intent};
use crate::error::PlacementError;
use crate::survey::Survey;
use crate::timing::CALL_TIMEOUT;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::mailbox::deletion::LastState;
use longboat_engine::state::registry::placement_file::{DeletedGroup, Remains};
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, HostId, Membership, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The progress of one deletion, as one host sees it.
struct Deletion {
    notice: Notice,
    /// The hosts that have durably recorded the deletion, and have no replica left.
    done: BTreeSet<HostId>,
    /// The hosts that have recorded the deletion, and still wait for their replica's split or membership change.
    deferring: BTreeSet<HostId>,
    /// The hosts that the answering hosts know.
    known: BTreeSet<HostId>,
    last_states: BTreeMap<ReplicaId, LastState>,
    is_merged: bool,
}

impl Placement {
    /// Deletes all replicas of a group, and their storage.
    pub fn delete_group(self: &Arc<Self>, group: GroupId, timeout: Duration) -> PendingPlacement<()> {
        self.run(timeout, move |mut op| async move {
            if op.placement.host.factories.is_catalog(group) {
                return Err(PlacementError::Invalid("the cluster's catalog cannot be deleted".to_owned()));
            }
            let (mut deleted, remains, catalog) = find(&op, group).await?;
            if let Some(catalog) = &catalog {
                op.catalog = Some(catalog.record());
                let record = |deleted: &DeletedGroup| GroupRecord::new(GroupState::Deleting, None, deleted.history());
                // The inspection may have reached only the replicas of an earlier epoch.
                while let Some(later) = catalog.begin(group, record(&deleted), Intent::Delete, op.remaining()).await? {
                    deleted = DeletedGroup::new(later.history());
                }
            }
            let history = deleted.history;
            Deletion::new(Notice { group, deleted, remains, exact: false }).run(&op).await?;
            if let Some(catalog) = catalog {
                catalog.finish(Command::Deleted(group, history)).await;
            }
            Ok(())
        })
    }

    /// Asks a host, once, which epoch of the group it records as deleted. The deletion of a twin of any replica does
    /// not count.
    pub(crate) fn deleted_life(
        self: &Arc<Self>,
        host: HostId,
        group: GroupId,
        timeout: Duration,
    ) -> PendingPlacement<Option<GroupIdentity>> {
        self.run(timeout, move |op| async move {
            let found = op.half().survey(group, None, op.placement.hosts()).await;
            found.inspection(host)?;
            let deleted = op.deletions(group, &found).await?.remove(&host);
            Ok(deleted.map(|deleted| GroupIdentity::new(group, deleted.history())))
        })
    }

    /// Tells these hosts, once, that an epoch of a group was deleted.
    pub(crate) fn announce_deletion(
        self: &Arc<Self>,
        life: GroupIdentity,
        hosts: BTreeSet<HostId>,
        timeout: Duration,
    ) -> PendingPlacement<()> {
        let deleted = DeletedGroup::new(life.history);
        let notice = Notice { group: life.group, deleted, remains: Remains::default(), exact: true };
        self.run(timeout, move |op| async move {
            let mut failures = send(&op, hosts, &notice).await.into_values().filter_map(|receipt| receipt.err());
            // A replica that no factory manages is left to the application.
            failures.find(|error| !matches!(error, PlacementError::NoFactory { .. })).map_or(Ok(()), Err)
        })
    }

    /// Whether a host records the deletion of `epoch` or a later epoch, and nothing shows that the group has come back.
    pub(crate) async fn is_deleted(self: &Arc<Self>, group: GroupId, epoch: GroupEpoch, timeout: Duration) -> bool {
        let op = self.operation(timeout);
        let Search::NotFound { deleted: Some(deleted), .. } = op.half().search(group).await else { return false };
        // A host that does not answer may have imported the group since, which only the catalog can tell.
        let is_confirmed = match self.node().and_then(|node| node.catalog().ok()) {
            Some(catalog) => catalog
                .group(group, op.remaining() / 2)
                .await
                .is_ok_and(|record| record.is_none_or(|record| record.is_deleted())),
            None => true,
        };
        is_confirmed && deleted.epoch() >= epoch
    }

    /// Repeats a deletion that the catalog has recorded.
    pub(crate) fn finish_deletion(
        self: &Arc<Self>,
        GroupIdentity { group, history }: GroupIdentity,
        intent: &Intent,
        timeout: Duration,
    ) -> PendingPlacement<()> {
        let notice = Notice { group, deleted: DeletedGroup::new(history), remains: Remains::default(), exact: true };
        let deletion = Deletion { is_merged: *intent == Intent::DeleteMerged, ..Deletion::new(notice) };
        self.run(timeout, move |op| async move { deletion.run(&op).await })
    }

    /// Keeps telling the hosts that may have missed a recorded deletion. Their replicas may be idle, and send nothing.
    pub(super) fn spread_deletions(self: &Arc<Self>) {
        if self.is_spreading.swap(true, Ordering::SeqCst) {
            return;
        }
        let this = Arc::clone(self);
        self.host.calls.spawn(async move {
            let Some(catalog) = this.host.factories.catalog() else { return };
            let mut deletions = BTreeMap::new();
            while this.sleep(this.rpc.timing().tick).await.is_ok() {
                // Cleared first, so that a deletion which is recorded meanwhile is not missed.
                this.is_spreading.store(false, Ordering::SeqCst);
                let (round, mut silent) = (this.operation(Duration::ZERO), this.uncompared_hosts());
                let unfinished = catalog.unfinished_deletions();
                if unfinished.is_empty() || this.is_spreading.swap(true, Ordering::SeqCst) {
                    return;
                }
                let mut earlier = std::mem::take(&mut deletions);
                for (group, deleted) in unfinished {
                    let is_same = |deletion: &Deletion| deletion.notice.deleted.history == deleted.history;
                    let deletion = earlier.remove(&group).filter(is_same);
                    let remains = catalog.ranked_remains(group);
                    let notice = Notice { group, deleted, remains, exact: true };
                    let mut deletion = deletion.unwrap_or_else(|| Deletion::new(notice.clone()));
                    deletion.notice = notice;
                    deletion.spread(&round.follow_up(2 * CALL_TIMEOUT), &mut silent).await;
                    deletions.insert(group, deletion);
                }
            }
        });
    }
}

impl Operation {
    /// Returns each surveyed host's record of the group's deletion. Omits the records that belong to a twin of a
    /// replica that the survey has found.
    pub(super) async fn deletions(&self, group: GroupId, found: &Survey) -> Result<BTreeMap<HostId, DeletedGroup>> {
        let records = found.inspections().filter_map(|(host, answer)| Some((host, answer.deleted.clone()?)));
        let mut records = BTreeMap::from_iter(records);
        if found.replicas().next().is_some() {
            for (host, remains) in self.remains_at(records.keys().copied().collect(), group).await {
                if self.placement.has_found_twin(found, &remains?) {
                    records.remove(&host);
                }
            }
        }
        Ok(records)
    }

    /// What these hosts remember of a deleted group.
    pub(super) async fn remains_at(&self, hosts: Vec<HostId>, group: GroupId) -> BTreeMap<HostId, Result<Remains>> {
        self.ask_all::<Remains>(hosts, &Ask::Remains { group }).await
    }
}

/// Finds the group to delete, on the hosts, or else in the catalog, an earlier recovery or restore, or its
/// parent's lineage.
async fn find(op: &Operation, group: GroupId) -> Result<(DeletedGroup, Remains, Option<Catalog>)> {
    loop {
        let found = op.half().survey(group, None, op.placement.hosts()).await;
        let earlier = match op.half().deletions(group, &found).await {
            Ok(records) => records.into_values().reduce(DeletedGroup::merge),
            Err(error) => {
                op.retry(error).await?;
                continue;
            }
        };
        let (planned, catalog) =
            (plan(&found, earlier)?, op.placement.catalog_after(&found, op.remaining() / 4).await?);
        if let Some(deleted) = planned {
            let remains = unfinished_remains(&op.placement, group, deleted.history())
                .unwrap_or_else(|| first_remains(&op.placement, &found, deleted.history()));
            return Ok((deleted, remains, catalog));
        }
        // A host that has not answered may have the group, and must then have its factory.
        let failure = found.failures().next();
        let catalog = catalog.filter(|_| failure.is_none() || !op.awaits_connections());
        let record = match &catalog {
            Some(catalog) => catalog.group(group, op.remaining()).await?,
            None => None,
        };
        if let Some(record) = record {
            if record.state != GroupState::Splitting && (failure.is_none() || record.factory.is_some()) {
                return Ok((DeletedGroup::new(record.history()), Remains::default(), catalog));
            }
        } else if failure.is_none() {
            // A recovery reports a group as gone if an earlier recovery has continued it.
            let recovered = op.placement.host.stores.recoveries.order(group).map(|order| order.used_epoch());
            if recovered.is_some() || is_named_here(&op.placement, group).await? {
                let deleted = DeletedGroup::new(recovered.unwrap_or(FIRST_EPOCH).into());
                return Ok((deleted, Remains::default(), catalog));
            }
        }
        op.retry(failure.ok_or(PlacementError::UnknownGroup(group))?).await?;
    }
}

/// The remains of a deletion that this host has begun. A repeated call is meant for the same group, even if it finds a
/// twin.
fn unfinished_remains(placement: &Placement, group: GroupId, history: History) -> Option<Remains> {
    let own = placement.host.factories.deleted(group).filter(|own| own.history() == history)?;
    let is_unfinished = !own.is_final() || !own.hosts.is_empty();
    Some(placement.remains(group)).filter(|remains| is_unfinished && !remains.bytes().is_empty())
}

/// The remains with which a deletion begins, so that no host records the deletion without the members' stores. If the
/// replicas that were found record different stores, the deletion applies to all those replicas.
fn first_remains(placement: &Placement, found: &Survey, history: History) -> Remains {
    let replicas = replicas_with_stores(found).filter(|(replica, _)| replica.history() == history);
    let stores = replicas.map(|(replica, store)| placement.member_stores(replica, store));
    let remains = placement.remains_of(stores, Default::default(), Vec::new());
    if placement.has_found_twin(found, &remains) { Remains::default() } else { remains }
}

/// Whether a replica on this host has split the group off, or has begun to. If no host has a replica of the child, its
/// parent's lineage may be the only trace of it.
async fn is_named_here(placement: &Arc<Placement>, group: GroupId) -> Result<bool> {
    placement
        .on_pool(move |this, starter| {
            let lineage = |parent| starter.readable_lineage(parent).unwrap_or_else(|| starter.known_lineage(parent));
            let has_split = |parent| lineage(parent).children().iter().any(|split| split.child == group);
            Ok(this.host.registry.groups().into_iter().any(has_split))
        })
        .await
}

/// Finds the group's epoch, origin and hosts, and checks that all its replicas are managed. Returns `None` if no
/// answering host knows the group.
fn plan(found: &Survey, earlier: Option<DeletedGroup>) -> Result<Option<DeletedGroup>> {
    if let Some((host, _)) = found.replicas().find(|(_, replica)| replica.machine.is_none()) {
        return Err(PlacementError::NoFactory { host, machine: None });
    }
    let newest = found.replicas().max_by_key(|(_, r)| (!r.is_blank(), r.epoch, r.membership.change_id));
    let mut deleted = match (earlier, newest) {
        (Some(earlier), Some((_, r)))
            if r.is_blank() || r.identity().ends_with(GroupIdentity::new(r.group, earlier.history())) =>
        {
            earlier
        }
        (_, Some((_, r))) => DeletedGroup::new(r.history()),
        (earlier, None) => return Ok(earlier),
    };
    // Release 0.1.1 may have recorded a stale membership as final.
    if let Some((_, r)) = newest.filter(|(host, _)| !deleted.is_final() || !deleted.hosts.contains(host)) {
        deleted.hosts.extend(r.membership.hosts.values().map(|member| member.host));
    }
    deleted.hosts.extend(found.replicas().map(|(host, _)| host));
    Ok(Some(deleted))
}

impl Deletion {
    fn new(notice: Notice) -> Self {
        let (done, deferring, known) = Default::default();
        Self { notice, done, deferring, known, last_states: BTreeMap::new(), is_merged: false }
    }

    async fn run(mut self, op: &Operation) -> Result<()> {
        let mut hosts = &op.placement.hosts() | &self.awaited(op);
        loop {
            let before = self.notice.clone();
            let mut failures = self.tell(&op.half(), hosts).await;
            hosts = self.awaited(op);
            if hosts.is_empty() {
                // A host that nobody knows is still told if it turns up.
                let unknown = self.notice.deleted.hosts.clone();
                self.notice.deleted.finalize(unknown);
            }
            self.share_progress(op, &before).await;
            let is_fatal =
                |error: &&_| matches!(error, PlacementError::Failed { .. } | PlacementError::NoFactory { .. });
            if let Some(error) = failures.values().find(is_fatal) {
                return Err(error.clone());
            }
            if self.is_merged {
                hosts.retain(|host| !matches!(failures.get(host), Some(PlacementError::Unreachable(_))));
            }
            let errors = hosts.iter().map(|host| failures.remove(host).unwrap_or(PlacementError::Busy(*host)));
            let Some(error) = errors.max_by_key(|error| matches!(error, PlacementError::Busy(_))) else {
                return Ok(());
            };
            match op.retry(error).await {
                Ok(()) => {}
                Err(error) if error == PlacementError::Closed || self.recorded().is_empty() => return Err(error),
                Err(_) => return Err(PlacementError::Incomplete(hosts.into_iter().collect())),
            }
        }
    }

    /// Sends the deletion notice once to the hosts that may still have a replica, except the hosts in `silent`. The
    /// attempt may add hosts to `silent`.
    ///
    /// The attempt never declares the deletion complete just because all known hosts have answered, because a host that
    /// has just opened may know only some hosts.
    async fn spread(&mut self, op: &Operation, silent: &mut BTreeSet<HostId>) {
        let (before, hosts) = (self.notice.clone(), &self.awaited(op) - silent);
        if hosts.is_empty() {
            return;
        }
        for (host, error) in self.tell(op, hosts).await {
            match error {
                PlacementError::Failed { .. } | PlacementError::NoFactory { .. } => {}
                _ if self.deferring.contains(&host) => {}
                _ => drop(silent.insert(host)),
            }
        }
        if self.notice != before {
            op.placement.record_progress(&self.notice);
        }
    }

    /// The hosts that may still have a replica.
    fn awaited(&self, op: &Operation) -> BTreeSet<HostId> {
        let mut hosts = self.notice.deleted.hosts.clone();
        if !self.notice.deleted.is_final() {
            hosts.extend(op.placement.hosts().union(&self.known));
        }
        hosts.retain(|host| {
            !self.done.contains(host) && (op.check_not_gone(*host).is_ok() || self.known.contains(host))
        });
        hosts
    }

    fn recorded(&self) -> BTreeSet<HostId> {
        &self.done | &self.deferring
    }

    /// Has `hosts` delete the group, and removes those that have finished from the deletion record. Returns an error
    /// for each host that has not finished.
    async fn tell(&mut self, op: &Operation, hosts: BTreeSet<HostId>) -> BTreeMap<HostId, PlacementError> {
        let mut failures = BTreeMap::new();
        for (host, receipt) in send(op, hosts, &self.notice).await {
            match receipt {
                Ok(Receipt::Done { last_state, remains, known }) => {
                    self.done.insert(host);
                    self.known.extend(known);
                    self.last_states.extend(last_state.map(|state| (state.replica, *state)));
                    if !are_of_twins(&self.notice.remains, &remains) {
                        self.notice.remains.merge(remains);
                    }
                }
                Ok(Receipt::Deferred) => {
                    self.deferring.insert(host);
                    failures.insert(host, PlacementError::Busy(host));
                }
                Err(error) => drop(failures.insert(host, error)),
            }
        }
        let deleted = &mut self.notice.deleted;
        if let Some(members) = final_membership(&self.last_states) {
            deleted.finalize(members.hosts.values().map(|member| member.host));
        }
        deleted.hosts.retain(|host| !self.done.contains(host));
        failures
    }

    /// Sends the deletion's progress to the hosts that have recorded the deletion, so that a repeated call need not
    /// reach the same hosts again. A lost update is harmless.
    async fn share_progress(&self, op: &Operation, before: &Notice) {
        if self.notice != *before {
            let notice = Notice { exact: true, ..self.notice.clone() };
            send(&op.follow_up(CALL_TIMEOUT), self.recorded(), &notice).await;
        }
    }
}

pub(super) async fn send(
    op: &Operation,
    hosts: BTreeSet<HostId>,
    notice: &Notice,
) -> BTreeMap<HostId, Result<Receipt>> {
    let boxed = Box::new(notice.clone());
    // Name the sender's catalog, because a rebuilt catalog may have reused this epoch number. A group's first epoch is
    // never reused.
    let request = match notice.deleted.history().epoch() > FIRST_EPOCH {
        true => Ask::NotifyUnder(boxed, SenderCatalog(op.catalog)),
        false => Ask::Notify(boxed),
    };
    op.ask_all(hosts, &request).await
}

/// The newest membership of the deleted replicas, if they prove that it is final.
fn final_membership(states: &BTreeMap<ReplicaId, LastState>) -> Option<&Membership> {
    let known = states.values().map(|state| &state.membership).filter(|members| !members.voters.is_empty());
    let newest = known.max_by_key(|members| members.change_id)?;
    let is_fenced = |voter: &ReplicaId| states.values().any(|state| state.fenced.contains(voter));
    let lacks_change =
        |voter: &&ReplicaId| states.get(*voter).is_some_and(|state| !state.may_change) && !is_fenced(voter);
    // A joint configuration also needs a quorum of these voters.
    (2 * newest.voters.iter().filter(lacks_change).count() >= newest.voters.len()).then_some(newest)
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{Index, Member};

    fn state(replica: u64, change_id: u64, voters: &[u64]) -> LastState {
        let member = |id: &u64| (ReplicaId(*id), Member { host: HostId(*id), ..Member::default() });
        let membership =
            Membership { change_id: Index(change_id), ..Membership::from_voters(voters.iter().map(member)) };
        LastState { replica: ReplicaId(replica), membership, fenced: Vec::new(), may_change: false }
    }

    fn final_change(states: impl IntoIterator<Item = LastState>) -> Option<u64> {
        let states = states.into_iter().map(|state| (state.replica, state)).collect();
        final_membership(&states).map(|members| members.change_id.0)
    }

    #[test]
    fn a_membership_is_final_once_the_deleted_voters_intersect_every_quorum() {
        let old = |replica| state(replica, 5, &[1, 2, 3]);
        assert_eq!(final_change([old(1)]), None);
        assert_eq!(final_change([old(1), old(2)]), Some(5));
        assert_eq!(final_change([state(1, 5, &[1, 2])]), Some(5));
        assert_eq!(final_change([old(1), state(2, 9, &[2, 4, 5])]), None, "replica 1 is no longer a voter");
        assert_eq!(final_change([old(1), state(2, 9, &[1, 2, 4])]), Some(9));
        assert_eq!(final_change([old(1), LastState { may_change: true, ..old(2) }]), None);
        assert_eq!(final_change([old(1), LastState { fenced: vec![ReplicaId(1)], ..old(2) }]), None);
        assert_eq!(final_change([state(1, 0, &[])]), None);
    }
}
