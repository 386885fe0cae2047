//! Compares a host's replicas with the catalog. Reports the replicas that the catalog lacks, and handles the obsolete
//! replicas.
//!
//! Normally a host reports only the replicas that have changed locally. It reports all its replicas again after the
//! catalog has recorded a deletion or a new epoch of any group.
//!
//! Invariant: without an operator, data is deleted only if a factory manages it, and its epoch and origin match a
//! recorded deletion or its group's leader confirms its removal. The exceptions are a catalog that has been replaced,
//! and an empty replica that waits to join a group which has ended.

use super::merged::{self, Pruner};
use crate::catalog::state::{Command, Comparison, Query};
use crate::catalog::{Catalog, GroupRecord, GroupState, REQUEST_TIMEOUT, Result};
use crate::identity::ClusterRecord;
use crate::placement::GroupLocation;
use crate::rpc::Method;
use crate::survey::may_be_only_copy;
use crate::survey::{StrayReason, describe};
use crate::{ClusterError, Node};
use longboat_engine::calls::CallError;
use longboat_engine::{EpochOrder, HostShared, HostedReplica, HostedState};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, ReplicaId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The groups per request.
const BATCH_GROUPS: usize = 1024;
/// What each replica adds to the pause between two passes, so that the passes take a small share of the time.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(100);
/// The most leaderless replicas whose groups one pass searches for, and the longest pause between searches for one
/// group.
const SEARCHES_MAX: usize = 32;
const SEARCH_DELAY_MAX: Duration = Duration::from_secs(60);
/// The most stray replicas that a host lists in one reply.
const LISTED_MAX: usize = 100_000;

/// A *stray* replica: its host still stores its data, although the replica does not belong to the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StrayReplica {
    /// The replica's host.
    pub host: HostId,
    /// The replica's group.
    pub group: GroupId,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The replica's epoch.
    pub epoch: GroupEpoch,
    /// Why the replica does not belong to the cluster.
    pub reason: StrayReason,
}

/// The stray replicas of all hosts, at most 100,000 per host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StrayReport {
    /// The stray replicas that still have their data.
    pub remaining: Vec<StrayReplica>,
    /// The stray replicas whose data this call removed.
    pub removed: Vec<StrayReplica>,
    /// The hosts that did not answer, and may have more stray replicas.
    pub unreachable: Vec<HostId>,
}

pub(crate) type Strays = BTreeMap<GroupId, StrayReplica>;

/// Has a host compare all its replicas with the catalog, and register itself there.
#[derive(Serialize, Deserialize)]
struct Reconcile {
    record: ClusterRecord,
    remove: bool,
}

impl Reconcile {
    fn report(record: ClusterRecord) -> Self {
        Self { record, remove: false }
    }
}

impl Method for Reconcile {
    const ID: u8 = 2;
    type Reply = Result<StrayReport>;
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node, Reconcile { record, remove }, call| async move {
        // This host's groups and deletions would be mistaken for those of the caller's cluster.
        if node.catalog_record().is_some_and(|own| own.cluster != record.cluster) {
            return Err(ClusterError::ClusterMismatch { host: call.from, other: node.rpc().id() });
        }
        record.check_includes(node.host(), call.from)?;
        if node.catalog_record().is_none() {
            node.placement().forget_deletions_of_twins().await?;
        }
        let catalog = Catalog::new(&node, record);
        Reconciler::default().report_all(&catalog).await?;
        let mut report = StrayReport::default();
        for stray in node.stray_replicas().into_iter().take(LISTED_MAX) {
            let is_removed = remove && remove_data(&catalog, stray).await?;
            if is_removed { &mut report.removed } else { &mut report.remaining }.push(stray);
        }
        Ok(report)
    });
}

/// Keeps a superseded or removed replica while its group has no leader, since it may then be the only usable copy.
async fn remove_data(catalog: &Catalog, stray: StrayReplica) -> Result<bool> {
    let placement = catalog.node.placement();
    let may_remove = match stray.reason {
        StrayReason::Superseded | StrayReason::Removed => {
            let succeeds = |at: GroupLocation| at.epoch > stray.epoch || stray.reason == StrayReason::Removed;
            catalog.group(stray.group, REQUEST_TIMEOUT).await?.is_some_and(|record| record.is_deleted())
                || placement.locate_group(stray.group, REQUEST_TIMEOUT).await.is_ok_and(succeeds)
        }
        StrayReason::Deleted => true,
        StrayReason::Clash | StrayReason::Unfinished => false,
    };
    if may_remove {
        placement.remove_obsolete(stray.group, stray.replica, stray.epoch).await?;
    }
    Ok(may_remove)
}

impl Catalog {
    /// Has each host that the catalog does not list yet report its replicas now. A host that does not answer stays
    /// unlisted.
    pub(crate) async fn take_in_new_hosts(&self, timeout: Duration) -> Result<()> {
        self.node.check_one_cluster(timeout).await?;
        let known = self.summary(timeout).await?.hosts;
        let new = self.node.hosts().into_iter().filter(|host| !known.contains_key(host));
        self.node.rpc().call_all(new, &Reconcile::report(self.record()), timeout).all().await;
        Ok(())
    }

    /// Has a host report its replicas now.
    pub(crate) async fn take_in(&self, host: HostId, timeout: Duration) -> Result<()> {
        let answer = self.node.rpc().call(host, &Reconcile::report(self.record()), timeout).await;
        self.node.rpc().outcome(host, answer).map(drop)
    }

    /// Like [`Self::take_in`], but a paused host soon fails. Any other host is asked again with twice the time, in case
    /// a message was lost.
    pub(super) async fn await_report(&self, host: HostId, timeout: Duration) -> Result<()> {
        let (rpc, request) = (self.node.rpc(), Reconcile::report(self.record()));
        let (deadline, mut turn) = (rpc.after(timeout), 2 * REQUEST_TIMEOUT);
        loop {
            match rpc.ask(host, &request, turn.min(rpc.until(deadline))).await {
                Err(CallError::Timeout) if rpc.now() < deadline => turn = turn.saturating_mul(2),
                answer => return rpc.outcome(host, answer).map(drop),
            }
        }
    }

    /// Has every host compare its replicas with the catalog and, with `remove`, delete the stray replicas.
    pub(super) async fn strays(&self, remove: bool, timeout: Duration) -> Result<StrayReport> {
        let (rpc, mut all) = (self.node.rpc(), StrayReport::default());
        let deadline = rpc.after(timeout);
        self.summary(timeout).await?;
        self.node.check_one_cluster(rpc.until(deadline) / 4).await?;
        let request = Reconcile { record: self.record(), remove };
        for (host, answer) in rpc.call_all(self.node.hosts(), &request, rpc.until(deadline)).all().await {
            match rpc.outcome(host, answer) {
                Err(ClusterError::Unreachable(silent)) if silent == host => all.unreachable.push(host),
                outcome => {
                    let report = outcome?;
                    all.remaining.extend(report.remaining);
                    all.removed.extend(report.removed);
                }
            }
        }
        Ok(all)
    }
}

impl Node {
    /// This host's stray replicas, as of its last comparison with the catalog.
    pub fn stray_replicas(&self) -> Vec<StrayReplica> {
        let is_here = |stray: &StrayReplica| {
            let Some(own) = self.host().hosted_replica(stray.group) else { return false };
            // The replica may have fenced the other voters only after it was set aside.
            let is_needed =
                stray.reason == StrayReason::Removed && may_be_only_copy(own.replica, &own.membership, &own.fenced);
            (own.replica, own.epoch) == (stray.replica, stray.epoch) && !is_needed
        };
        let mut strays = self.strays.lock();
        strays.retain(|_, stray| is_here(stray));
        strays.values().copied().collect()
    }
}

pub(super) async fn run(node: Arc<Node>) {
    let (mut reconciler, mut last) = (Reconciler::default(), None);
    while node.sleep(node.timing().tick + PAUSE_PER_REPLICA * reconciler.replicas as u32).await.is_ok() {
        let Ok(catalog) = node.catalog() else { continue };
        // A recovered catalog may have lost what this host has reported.
        let identity = (catalog.record(), node.host().stores.recoveries.order(catalog.id()).map(|order| order.epoch));
        if last.replace(identity) != Some(identity) {
            reconciler = Reconciler::default();
        }
        if let Err(error) = crate::restore::staging::tidy(&catalog).await
            && matches!(error, ClusterError::Failed { .. })
        {
            tracing::warn!(%error, "cannot finish an interrupted restore");
        }
        if let Err(error) = reconciler.round(&catalog).await {
            tracing::debug!(%error, "cannot compare this host's replicas with the catalog");
        }
    }
}

/// A replica's epoch and origin, and its last membership change. The replica is reported to the catalog again whenever
/// this value changes.
type Version = (u64, Index);

#[derive(Default)]
struct Reconciler {
    /// The replicas that the catalog has confirmed since its count of retractions last changed.
    compared: BTreeMap<GroupId, Version>,
    retractions: u64,
    /// The number of replicas in the last scan.
    replicas: usize,
    has_reported_deletions: bool,
    pruner: Pruner,
    /// When to search for the group of each replica without a leader, and the pause before that search.
    searches: BTreeMap<GroupId, (longboat_raft::Time, Duration)>,
}

/// The result of a look at all local replicas.
#[derive(Default)]
struct Scan {
    unchanged: BTreeMap<GroupId, Version>,
    changed: Vec<(HostedReplica, GroupRecord)>,
    /// The groups whose replicas know no members yet.
    blank: Vec<GroupId>,
    leaderless: Vec<GroupId>,
    catalogs: Vec<HostedReplica>,
}

impl Scan {
    fn of(host: &HostShared, compared: &BTreeMap<GroupId, Version>) -> Self {
        let (mut scan, mut groups) = (Self::default(), host.registry.groups());
        groups.sort_unstable();
        groups.dedup();
        for hosted in groups.into_iter().filter_map(|group| host.hosted_replica(group)) {
            if host.factories.is_catalog(hosted.group) {
                scan.catalogs.push(hosted);
                continue;
            }
            if hosted.leader.is_none() || hosted.state != HostedState::Running {
                scan.leaderless.push(hosted.group);
            }
            if compared.get(&hosted.group) == Some(&version(&hosted)) {
                scan.unchanged.insert(hosted.group, version(&hosted));
            } else if hosted.is_blank() {
                scan.blank.push(hosted.group);
            } else {
                let record = describe(host, &hosted);
                scan.changed.push((hosted, record));
            }
        }
        scan
    }
}

fn version(hosted: &HostedReplica) -> Version {
    (hosted.history().0, hosted.membership.change_id)
}

impl Reconciler {
    async fn round(&mut self, catalog: &Catalog) -> Result<()> {
        let (node, scan) = (&catalog.node, self.report_all(catalog).await?);
        remove_replaced(catalog, &scan.catalogs).await?;
        if let Some(own) = scan.catalogs.iter().find(|own| own.group == catalog.id() && own.leader.is_none()) {
            let current = node.placement().locate_group(own.group, REQUEST_TIMEOUT).await?;
            if !own.is_blank() && own.epoch < current.epoch {
                node.placement().remove_obsolete(own.group, own.replica, own.epoch).await?;
            }
        }
        self.pruner.round(catalog).await?;
        self.find_removed(node, scan.leaderless).await
    }

    /// Reports what the catalog lacks, and only then registers this host.
    async fn report_all(&mut self, catalog: &Catalog) -> Result<Scan> {
        let summary = catalog.summary(REQUEST_TIMEOUT).await?;
        catalog.withdraw_peers(&summary).await?;
        if std::mem::replace(&mut self.retractions, summary.retractions) != summary.retractions {
            self.compared.clear();
        }
        let scan = self.pass(catalog).await?;
        end_rejoin(catalog).await?;
        catalog.register(&summary).await.map(|()| scan)
    }

    async fn pass(&mut self, catalog: &Catalog) -> Result<Scan> {
        let (node, compared) = (&catalog.node, std::mem::take(&mut self.compared));
        if !self.has_reported_deletions {
            merged::report(catalog).await?;
            if !node.host().factories.deletions().is_empty() {
                catalog.compare_records().await?;
            }
            let deleted = node.host().factories.deletions().into_iter();
            let deleted = deleted.map(|(group, history)| (group, GroupRecord::new(GroupState::Deleted, None, history)));
            for batch in Vec::from_iter(deleted).chunks(BATCH_GROUPS) {
                report(catalog, batch.to_vec()).await?;
            }
            self.has_reported_deletions = true;
        }
        let mut scan = node.placement().on_pool(move |placement, _| Ok(Scan::of(placement.host(), &compared))).await?;
        self.compared = std::mem::take(&mut scan.unchanged);
        self.replicas = self.compared.len() + scan.changed.len();
        let unconfirmed = scan.changed.iter().map(|(hosted, _)| &hosted.group).chain(&scan.blank);
        catalog.take_free_seats(&Vec::from_iter(unconfirmed.copied())).await?;
        for batch in scan.changed.chunks(BATCH_GROUPS) {
            let reports = batch.iter().map(|(hosted, record)| (hosted.group, record.clone())).collect();
            let comparisons = report(catalog, reports).await?;
            let superseded = batch.iter().zip(&comparisons).filter(|(_, found)| **found == Comparison::Superseded);
            let superseded = superseded.map(|((hosted, _), _)| hosted.group).collect();
            end_lives(catalog, superseded).await?;
            for ((hosted, _), comparison) in batch.iter().zip(comparisons) {
                match comparison {
                    Comparison::Known => {
                        self.compared.insert(hosted.group, version(hosted));
                        let mut strays = node.strays.lock();
                        if strays.get(&hosted.group).is_some_and(|stray| stray.reason != StrayReason::Removed) {
                            strays.remove(&hosted.group);
                        }
                    }
                    Comparison::New => {}
                    Comparison::Deleted if hosted.machine.is_some() => {
                        node.placement().delete_recorded(hosted, catalog.record()).await;
                    }
                    Comparison::Deleted => set_aside(node, hosted, StrayReason::Deleted).await?,
                    Comparison::Superseded => set_aside(node, hosted, StrayReason::Superseded).await?,
                    Comparison::Clash => set_aside(node, hosted, StrayReason::Clash).await?,
                }
            }
        }
        Ok(scan)
    }

    /// Asks the leaders of other hosts about the replicas that have known no leader for a while.
    async fn find_removed(&mut self, node: &Arc<Node>, leaderless: Vec<GroupId>) -> Result<()> {
        let (rpc, earlier, strays) = (node.rpc(), std::mem::take(&mut self.searches), node.strays.lock().clone());
        let mut running = Vec::new();
        for group in leaderless.into_iter().filter(|group| !strays.contains_key(group)) {
            let (mut due, mut delay) = earlier
                .get(&group)
                .copied()
                .unwrap_or((rpc.after(rpc.timing().search_delay), rpc.timing().search_delay));
            if due <= rpc.now() && running.len() < SEARCHES_MAX {
                delay = SEARCH_DELAY_MAX.min(2 * delay);
                due = rpc.after(delay);
                running.push(node.placement().find_if_removed(group));
            }
            self.searches.insert(group, (due, delay));
        }
        for search in running {
            match search.await? {
                Some(own) if own.machine.is_some() => {
                    node.placement().delete_removed(own.group, own.replica, own.epoch)
                }
                Some(own) => set_aside(node, &own, StrayReason::Removed).await?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Lets a host that rejoins after a rebuild restart, now that the catalog has its groups.
async fn end_rejoin(catalog: &Catalog) -> Result<()> {
    let (timeline, id) = (Arc::clone(&catalog.node.host().stores.timeline), catalog.record().id());
    if timeline.exclusion.is_rejoining()
        && let Err(error) = catalog.node.on_pool(move || timeline.exclusion.end_rejoin(id)).await?
    {
        tracing::warn!(%error, "cannot record that this host has rejoined");
    }
    Ok(())
}

/// Deletes the replicas of catalogs that have been replaced.
async fn remove_replaced(catalog: &Catalog, replicas: &[HostedReplica]) -> Result<()> {
    for old in replicas.iter().filter(|replica| replica.group != catalog.id()) {
        if catalog.node.is_replaced(old.group).await {
            catalog.node.placement().remove_obsolete(old.group, old.replica, old.epoch).await?;
        }
    }
    Ok(())
}

/// Compares the reports with the catalog, and commits those that are new.
async fn report(catalog: &Catalog, reports: Vec<(GroupId, GroupRecord)>) -> Result<Vec<Comparison>> {
    let query = Query::Compare(reports.clone());
    let comparisons: Vec<Comparison> = catalog.read(&query, 2 * REQUEST_TIMEOUT).await?;
    let new = reports.into_iter().zip(&comparisons).filter(|(_, comparison)| **comparison == Comparison::New);
    let new = Vec::from_iter(new.map(|(report, _)| report));
    if new.is_empty() {
        return Ok(comparisons);
    }
    catalog.propose::<()>(&Command::MirrorLines(new), 2 * REQUEST_TIMEOUT).await?;
    // Compare again, because another host's report of the same groups may have been committed first.
    catalog.read(&query, 2 * REQUEST_TIMEOUT).await
}

/// Keeps the superseded replicas of these groups from serving after a restart. A host with a member of the later epoch
/// is left out. That host may still import the later epoch, which must not count as used there.
async fn end_lives(catalog: &Catalog, groups: Vec<GroupId>) -> Result<()> {
    let (node, mut orders) = (&catalog.node, Vec::new());
    for group in groups {
        let is_listed = node.strays.lock().get(&group).is_some_and(|stray| stray.reason == StrayReason::Superseded);
        let is_ended =
            |own: HostedReplica| node.host().stores.recoveries.order(group).is_some_and(|it| it.epoch > own.epoch);
        if is_listed || node.host().hosted_replica(group).is_none_or(is_ended) {
            continue;
        }
        let record = catalog.group(group, REQUEST_TIMEOUT).await?;
        let elsewhere = record.filter(|record| !record.hosts.contains(&node.rpc().id()));
        orders.extend(elsewhere.map(|record| EpochOrder::ending(group, record.epoch)));
    }
    if orders.is_empty() {
        return Ok(());
    }
    let host = Arc::clone(node.host());
    // Only warn if the orders cannot be stored, because the superseded replicas must be stopped even on a full disk.
    if let Err(error) = node.on_pool(move || host.stores.recoveries.accept(orders)).await? {
        tracing::warn!(%error, "cannot record that replicas have been superseded");
    }
    Ok(())
}

/// Lists a replica as stray, and stops it unless the reason is a clash.
async fn set_aside(node: &Arc<Node>, hosted: &HostedReplica, reason: StrayReason) -> Result<()> {
    let (group, replica, epoch) = (hosted.group, hosted.replica, hosted.epoch);
    let running = node.host().group(group).filter(|shared| (shared.replica, shared.epoch()) == (replica, epoch));
    if let Some(shared) = running.filter(|_| reason != StrayReason::Clash) {
        let stop = node.placement().on_pool(move |_, starter| {
            starter.stop_incarnation(shared);
            Ok(())
        });
        stop.await?;
    }
    if reason == StrayReason::Superseded {
        node.host().stores.recoveries.note_successor(group, GroupEpoch(epoch.0 + 1));
    }
    let stray = StrayReplica { host: node.rpc().id(), group, replica, epoch, reason };
    if node.strays.lock().insert(group, stray) != Some(stray) {
        tracing::warn!(%group, %replica, %reason, "stray replica keeps its data; see `longboat cluster cleanup`");
    }
    Ok(())
}
