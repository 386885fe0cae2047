//! The calling host's side of an online restore.

use super::gaps::Owners;
use super::grow::grow;
use super::plan::{Header, Planned, Planner, Selected};
use super::reader::BackupReader;
use super::service::{Clear, Revive};
use super::spans::Spans;
use super::{
    Founding, OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport,
    REQUEST_TIMEOUT, RETRY_PAUSE, ReplacedGroup, RestoredGroup, turn,
};
use crate::backup::{BackupDir, BackupGroup, BackupManifest, check_cluster};
use crate::catalog::{Catalog, CatalogLock, Command, GroupRecord, GroupState};
use crate::epochs::ancestors::KeepAncestors;
use crate::epochs::census::Census;
use crate::ownership::OwnershipFault;
use crate::rpc::{FanOut, Method};
use crate::survey::Links;
use crate::timing::CONNECT_GRACE;
use crate::{ClusterError, Node};
use longboat_engine::Starter;
use longboat_engine::host::recovery::StagedReplica;
use longboat_raft::{GroupId, History, HostId, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// A batch ends at this many groups, or once its exports have this many bytes. Its groups grow at the same time.
const BATCH_GROUPS: usize = 64;
const BATCH_BYTES: u64 = 256 << 20;
/// The most IDs that one entry of the catalog reserves.
const BATCH_RECORDS: usize = 1024;

pub(crate) type Reporter = Box<dyn Fn(OnlineRestoreProgress) + Send + Sync>;

struct Coordinator {
    node: Arc<Node>,
    backup: BackupReader,
    options: OnlineRestoreOptions,
    progress: Reporter,
    deadline: Time,
    /// Something may have changed.
    has_begun: AtomicBool,
}

/// The cluster, while this restore has its turn.
struct Turn {
    catalog: Catalog,
    lock: CatalogLock,
    hosts: BTreeSet<HostId>,
    /// The stores on which they ran during the checks.
    stores: BTreeMap<HostId, StoreId>,
}

/// What a restore is to do, and what it leaves alone.
struct Work {
    plans: Vec<Planned>,
    to_delete: Vec<ReplacedGroup>,
    /// One of those that is a range, and cannot tell its keys.
    unknown: Option<GroupId>,
    /// See [`OnlineRestoreReport::unavailable`].
    unavailable: Vec<GroupId>,
    /// See [`OnlineRestoreReport::deleted`].
    deleted: Vec<GroupId>,
    gaps: Vec<OwnershipFault>,
    returning: Vec<GroupId>,
}

pub(crate) async fn restore(
    node: Arc<Node>,
    dir: PathBuf,
    options: OnlineRestoreOptions,
    progress: Reporter,
) -> Result<OnlineRestoreReport> {
    let deadline = node.rpc().after(options.timeout);
    let backup = within(&node, options.timeout, BackupReader::open(Arc::clone(&node), dir)).await?;
    let coordinator = Coordinator { node, backup, options, progress, deadline, has_begun: AtomicBool::new(false) };
    let outcome = within(&coordinator.node, coordinator.node.rpc().until(deadline), coordinator.run());
    outcome.await.map_err(|error| match error {
        OnlineRestoreError::Closed => error,
        _ if coordinator.has_begun.load(Ordering::Relaxed) => OnlineRestoreError::Interrupted(Box::new(error)),
        _ => error,
    })
}

/// Ends `work` after `timeout`. Any step can outlast its deadline, since the backup's volume may hang.
pub(crate) async fn within<T>(node: &Node, timeout: Duration, work: impl Future<Output = Result<T>>) -> Result<T> {
    let expiry = async {
        node.sleep(timeout).await?;
        Err(ClusterError::Timeout("the restore needs more time".to_owned()).into())
    };
    futures_lite::future::or(work, expiry).await
}

impl Coordinator {
    async fn run(&self) -> Result<OnlineRestoreReport> {
        let (node, dry_run) = (&self.node, self.options.dry_run || self.options.checks_rollback);
        if self.options.groups.as_ref().map_or(self.options.checks_rollback, BTreeSet::is_empty) {
            return Err(ClusterError::Invalid("the list of groups to restore is empty".to_owned()).into());
        }
        let manifest = Arc::new(self.backup.read(|dir, _| Ok(dir.read_finished_manifest()?)).await?);
        let cluster = manifest.cluster.as_ref().ok_or(OnlineRestoreError::NotClusterBackup)?;
        self.report(OnlineRestorePhase::Check, 0, manifest.groups.len());
        let catalog = node.find_catalog(REQUEST_TIMEOUT).await?;
        let is_origin = catalog.record().cluster.is_founded_from(Some(manifest.id));
        if !is_origin {
            check_cluster(&manifest, catalog.record().cluster)?;
        }
        let lock = match dry_run {
            true => turn::yield_to_others(node, &catalog, None).await.map(|()| None)?,
            false => Some(turn::take(node, &catalog).await?),
        };
        if let Some(named) = self.options.groups.as_ref().filter(|_| self.options.checks_rollback) {
            // First, since the remedies of later refusals delete groups.
            self.verify(manifest.groups.iter().copied().filter(|export| named.contains(&export.group)).collect())
                .await?;
        }
        let census = self.census(&catalog).await?;
        let other_timeline = !is_origin && !cluster.is_of(census.timeline);
        let hosts = census.offers.keys().copied().collect();
        let stores = census.offers.iter().map(|(host, offer)| (*host, offer.facts.store)).collect();
        let named = match self.options.founding {
            Some(_) => Some(unfinished(&Planner { manifest: &manifest, census: &census, own: node.rpc().id() })?),
            None => self.options.groups.clone(),
        };
        let wanted = match named {
            Some(groups) => Wanted::Named(groups),
            None => Wanted::Lost { merged: merged_groups(&catalog, &manifest).await? },
        };
        let work = self.plan(Arc::clone(&manifest), wanted, census).await;
        if let Err(OnlineRestoreError::KeysOwned { group, .. }) = work
            && !self.options.checks_rollback
        {
            // Its remedy deletes the owner, whose keys this export must then bring back.
            self.verify(manifest.groups.iter().copied().filter(|export| export.group == group).collect()).await?;
        }
        let Work { plans, to_delete, unknown, unavailable, deleted, gaps, returning } = work?;
        if !self.options.checks_rollback && self.options.founding != Some(Founding::Verified) {
            self.verify(plans.iter().filter(|plan| plan.record.is_some()).map(|plan| plan.export).collect()).await?;
        }
        // Last, since its remedy deletes the range.
        if let Some(group) = unknown {
            return Err(OnlineRestoreError::KeysUnknown(group));
        }
        let groups = match lock {
            Some(lock) => self.carry_out(Turn { catalog, lock, hosts, stores }, &manifest, &plans).await?,
            None => plans.iter().map(|plan| plan.report(plan.hosts.iter().copied())).collect(),
        };
        let existing = if self.options.groups.is_some() { 0 } else { manifest.groups.len() - plans.len() };
        let existing = existing - unavailable.len() - deleted.len();
        Ok(OnlineRestoreReport {
            dry_run,
            groups,
            existing,
            unavailable,
            deleted,
            gaps,
            returning,
            to_delete,
            other_timeline,
        })
    }

    async fn census(&self, catalog: &Catalog) -> Result<Census> {
        let (rpc, grace) = (self.node.rpc(), self.node.rpc().after(CONNECT_GRACE.min(self.options.timeout / 2)));
        loop {
            match Census::take(&self.node, Some(catalog)).await?.complete() {
                Err(ClusterError::HostsUnreachable { .. }) if rpc.now() < grace => {
                    self.node.sleep(4 * RETRY_PAUSE).await?
                }
                Err(ClusterError::HostsUnreachable { hosts }) => {
                    let refusal = hosts.iter().find_map(|host| ClusterError::of_foreign(self.node.host(), *host));
                    return Err(refusal.unwrap_or(ClusterError::HostsUnreachable { hosts }).into());
                }
                census => return Ok(census?),
            }
        }
    }

    /// The check of a rollback plans as if the groups that it replaces were deleted.
    async fn plan(&self, manifest: Arc<BackupManifest>, wanted: Wanted, mut census: Census) -> Result<Work> {
        let (own, checks_rollback) = (self.node.rpc().id(), self.options.checks_rollback);
        self.backup
            .read(move |dir, _| {
                let read = |export: &BackupGroup| read_header(dir, export);
                let (before, mut to_delete, mut unknown) = (Owners::of(&census), Vec::new(), None);
                let named = wanted.named();
                if let Some(named) = named.filter(|_| checks_rollback) {
                    let planner = Planner { manifest: &manifest, census: &census, own };
                    let exports = manifest.groups.iter().filter(|export| named.contains(&export.group));
                    let lineages = exports.map(|export| Ok((export.group, read(export)?.links)));
                    let lineages = lineages.collect::<Result<BTreeMap<_, _>>>()?;
                    lineages.keys().try_for_each(|group| planner.check_lineage(*group, &lineages))?;
                    let keys = Vec::from_iter(lineages.into_values().filter_map(|links| links.keys));
                    to_delete = planner.replaced(named, &keys);
                    unknown =
                        to_delete.iter().find(|it| it.version.is_none() && census.merges(it.group)).map(|it| it.group);
                    to_delete.iter().for_each(|replaced| census.assume_deleted(replaced.group));
                }
                let planner = Planner { manifest: &manifest, census: &census, own };
                let Selection { selected, headers, deleted } = match select(&planner, &wanted, read) {
                    Err(OnlineRestoreError::NothingToRestore) => {
                        let keys = |export: &BackupGroup| Some((export.group, read(export).ok()?.links.keys?));
                        return Err(before.refusal(manifest.groups.iter().filter_map(keys)));
                    }
                    selection => selection?,
                };
                let new = selected.iter().zip(&headers).filter(|(one, _)| one.is_new());
                let keys = Vec::from_iter(
                    new.filter_map(|(one, header)| Some((one.export.group, header.links.keys.clone()?))),
                );
                let plan = |census: &Census| {
                    let planner = Planner { manifest: &manifest, census, own };
                    // The backup need not be intact in what is not restored.
                    let plans = planner.plan(&selected, &headers, |export| dir.lineage(export.name()).ok())?;
                    before.check_kept(&to_delete, &keys).map(|()| plans)
                };
                let plans = match plan(&census) {
                    Ok(plans) => plans,
                    Err(refusal) => return Err(refusal_to_report(refusal, census, plan)),
                };
                let unavailable = if named.is_none() { planner.unavailable(&plans) } else { Vec::new() };
                let returning = before.returning(&to_delete, &keys);
                let after = before.without(&to_delete).with(keys);
                let others = manifest.groups.iter().map(|export| export.group).filter(|_| named.is_none());
                let gaps = after.gaps_beside(plans.iter().map(|plan| plan.life.group), others);
                Ok(Work { plans, to_delete, unknown, unavailable, deleted, gaps, returning })
            })
            .await
    }

    async fn verify(&self, exports: Vec<BackupGroup>) -> Result<()> {
        for (done, &export) in exports.iter().enumerate() {
            self.report(OnlineRestorePhase::Verify, done, exports.len());
            self.backup.read(move |dir, _| Ok(dir.verify(&export)?)).await?;
        }
        Ok(())
    }

    async fn carry_out(
        &self,
        turn: Turn,
        manifest: &Arc<BackupManifest>,
        plans: &[Planned],
    ) -> Result<Vec<RestoredGroup>> {
        self.reserve(&turn.catalog, plans).await?;
        self.keep_ids(&turn, manifest, plans).await?;
        let mut groups = Vec::new();
        while groups.len() < plans.len() {
            self.report(OnlineRestorePhase::Restore, groups.len(), plans.len());
            let batch = first_batch(&plans[groups.len()..]);
            self.import(&turn, &Vec::from_iter(batch.iter().filter(|plan| plan.record.is_some()))).await?;
            self.has_begun.store(true, Ordering::Relaxed);
            let revive = Revive(batch.iter().map(|plan| (plan.life.group, plan.life.epoch())).collect());
            for (_, outcome) in FanOut::new(turn.hosts.clone(), |host| self.ask(host, &revive)).all().await {
                outcome?;
            }
            let growing = batch.iter().cloned().map(|plan| {
                let (node, deadline) = (Arc::clone(&self.node), self.deadline);
                self.node.run(async move { grow(&node, &plan, deadline).await })
            });
            for (plan, voters) in batch.iter().zip(Vec::from_iter(growing)) {
                groups.push(plan.report(voters.await?));
                self.report(OnlineRestorePhase::Restore, groups.len(), plans.len());
            }
        }
        // The groups are recorded and serve, so the lock has done its work even if it has expired since.
        let _ = turn.lock.release(REQUEST_TIMEOUT).await;
        Ok(groups)
    }

    /// Keeps new groups from taking the IDs that the catalog does not know, as after a rollback. It accepts a record of
    /// epoch zero only for an ID that has none.
    async fn reserve(&self, catalog: &Catalog, plans: &[Planned]) -> Result<()> {
        let reserved = GroupRecord::new(GroupState::Reserved, None, History::default());
        let groups = Vec::from_iter(plans.iter().filter(|plan| plan.is_unrecorded).map(|plan| plan.life.group));
        if groups.is_empty() {
            return Ok(());
        }
        self.has_begun.store(true, Ordering::Relaxed);
        for batch in groups.chunks(BATCH_RECORDS) {
            let records = batch.iter().map(|group| (*group, reserved.clone())).collect();
            catalog.propose::<()>(&Command::Mirror(records), REQUEST_TIMEOUT).await?;
        }
        let records = catalog.contents(REQUEST_TIMEOUT).await?.groups;
        // The ID of a merged group is taken without a record.
        groups
            .into_iter()
            .find(|group| records.get(group).is_some_and(|record| *record != reserved))
            .map_or(Ok(()), |group| Err(overtaken(group)))
    }

    /// Has all hosts refuse new groups with the IDs on which the plans rely, and then repeats every check. A group may
    /// have taken such an ID since the first checks, and may even have disappeared again and left a child.
    async fn keep_ids(&self, turn: &Turn, manifest: &Arc<BackupManifest>, plans: &[Planned]) -> Result<()> {
        let imported = Vec::from_iter(plans.iter().filter(|plan| plan.record.is_some()));
        let kept = KeepAncestors(imported.iter().flat_map(|plan| &plan.kept_ids).copied().collect());
        if kept.0.is_empty() {
            return Ok(());
        }
        for (_, outcome) in FanOut::new(turn.hosts.clone(), |host| self.ask(host, &kept)).all().await {
            outcome?;
        }
        self.check_unchanged(turn, &imported).await?;
        let planned = plans.iter().map(|plan| plan.life.group).collect();
        self.plan(Arc::clone(manifest), Wanted::Named(planned), self.census(&turn.catalog).await?).await.map(drop)
    }

    /// Starts each group as the only voter.
    async fn import(&self, turn: &Turn, plans: &[&Planned]) -> Result<()> {
        if plans.is_empty() {
            return Ok(());
        }
        let mut staged = Vec::new();
        for &&Planned { export, life, .. } in plans {
            let stage = move |dir: &BackupDir, starter: &Starter| {
                let copy = starter.stage_import(dir.open(&export)?, life);
                Ok(copy.map_err(|error| dir.unusable(export.name(), error))?)
            };
            staged.push(self.backup.read(stage).await?);
        }
        self.check_unchanged(turn, plans).await?;
        turn.lock.check(REQUEST_TIMEOUT).await?;
        self.has_begun.store(true, Ordering::Relaxed);
        for &host in &turn.hosts {
            let leftovers = plans.iter().flat_map(|plan| {
                let here = plan.leftovers.iter().filter(move |(at, ..)| *at == host);
                here.map(|&(_, replica, epoch)| (plan.life.group, replica, epoch))
            });
            let clear = Clear(leftovers.collect());
            if !clear.0.is_empty() {
                self.ask(host, &clear).await?;
            }
        }
        let records = plans.iter().filter_map(|plan| Some((plan.life.group, plan.record.clone()?)));
        let records = records.chain(plans.iter().flat_map(|plan| plan.displaced.clone())).collect();
        turn.catalog.propose::<()>(&Command::Mirror(records), REQUEST_TIMEOUT).await?;
        for (plan, staged) in plans.iter().zip(staged) {
            self.start(&turn.catalog, plan, staged).await?;
        }
        Ok(())
    }

    /// Fails if a recovery has touched these groups or their ancestors since the plan. A recovery takes no lock, since the
    /// catalog may be down. One that begins later finds the restored groups.
    ///
    /// Also fails if a host is on another directory now, since that directory may have any of the groups that seemed
    /// gone.
    async fn check_unchanged(&self, turn: &Turn, plans: &[&Planned]) -> Result<()> {
        let own = plans.iter().map(|plan| (plan.life.group, plan.last_epoch));
        let expected = Vec::from_iter(own.chain(plans.iter().filter_map(|plan| plan.ancestor)));
        let groups = expected.iter().map(|(group, _)| *group).collect();
        let census = Census::of_hosts(&self.node, turn.hosts.clone(), Some(&groups)).await?.complete()?;
        let has_moved = |host: &&HostId| turn.stores.get(*host) != Some(&census.offers[*host].facts.store);
        if let Some(host) = census.offers.keys().find(has_moved) {
            return Err(ClusterError::Invalid(format!(
                "host {host} has changed its data directory during the restore; repeat the restore if groups are \
                 still gone"
            ))
            .into());
        }
        let advanced = expected.into_iter().find(|(group, epoch)| census.last_epoch(*group) > *epoch);
        // The hosts answer at different moments, so a moving group can seem gone. A group that is started by hand asks
        // the catalog for nothing.
        let has_appeared = |plan: &&&Planned| !census.hosts_with_state(plan.life.group).is_subset(&plan.earlier_hosts);
        let appeared = || plans.iter().find(has_appeared).map(|plan| plan.life.group);
        advanced.map(|(group, _)| group).or_else(appeared).map_or(Ok(()), |group| Err(overtaken(group)))
    }

    async fn start(&self, catalog: &Catalog, plan: &Planned, staged: StagedReplica) -> Result<()> {
        let (group, factory, placement) = (plan.life.group, plan.factory.clone(), self.node.placement());
        let record = catalog.group(group, REQUEST_TIMEOUT).await?;
        if record.is_none_or(|record| record.is_deleted() || record.history() != plan.life.history) {
            return Err(overtaken(group));
        }
        let claim = placement.claim(group, self.node.rpc().after(REQUEST_TIMEOUT)).await?;
        let start = move |_: &BackupDir, starter: &Starter| {
            let _claim = claim;
            Ok(starter.start_import(staged, &factory))
        };
        let started = self.backup.read(start).await?;
        started.map_err(|error| ClusterError::Failed { host: self.node.rpc().id(), reason: error.to_string() })?;
        tracing::info!(%group, epoch = %plan.life.epoch(), index = %plan.export.index, "restored from a backup");
        Ok(())
    }

    async fn ask<M: Method<Reply = std::result::Result<(), ClusterError>>>(
        &self,
        host: HostId,
        request: &M,
    ) -> Result<()> {
        let reply = self.node.rpc().ask(host, request, REQUEST_TIMEOUT).await;
        match reply.map_err(|error| ClusterError::of_call(host, error))? {
            Err(ClusterError::Closed) if host != self.node.rpc().id() => Err(ClusterError::Unreachable(host).into()),
            reply => Ok(reply?),
        }
    }

    fn report(&self, phase: OnlineRestorePhase, done: usize, total: usize) {
        (self.progress)(OnlineRestoreProgress { phase, done, total });
    }
}

/// The groups of the backup that the cluster which was founded from it still awaits. Not those that it has deleted
/// or recovered since. Fails if one was imported and is missing, since a volume may have its later writes.
fn unfinished(planner: &Planner<'_>) -> Result<BTreeSet<GroupId>> {
    let Planner { manifest, census, .. } = planner;
    let is_awaited = |group: &GroupId| {
        let live = census.record(*group).filter(|record| record.state == GroupState::Live);
        live.is_some_and(|record| record.is_regrowing || record.is_unimported())
    };
    let is_live = |group| census.record(group).is_some_and(|record| record.state == GroupState::Live);
    let is_lost = |group: &GroupId| is_live(*group) && !is_awaited(group) && census.holders(*group).is_empty();
    if let Some(group) = manifest.groups.iter().map(|export| export.group).find(is_lost) {
        return Err(OnlineRestoreError::MissingSinceImport(group));
    }
    let exports = manifest.groups.iter().filter(|export| is_awaited(&export.group) && !planner.is_continued(export));
    let groups = BTreeSet::from_iter(exports.map(|export| export.group));
    if groups.is_empty() { Err(OnlineRestoreError::AlreadyRestored) } else { Ok(groups) }
}

fn read_header(dir: &BackupDir, export: &BackupGroup) -> Result<Header> {
    let mut reader = dir.open(export)?;
    let (lineage, keys) = reader.lineage_and_descriptor().map_err(|error| dir.unusable(export.name(), error))?;
    Ok(Header { links: Links::new(&lineage, keys), members: reader.header().meta.membership.clone() })
}

/// The remedy for a conflict with a descendant is to delete it. So that is reported only if the plan would succeed without
/// such descendants, and otherwise the refusal that would remain.
fn refusal_to_report(
    first: OnlineRestoreError,
    mut census: Census,
    plan: impl Fn(&Census) -> Result<Vec<Planned>>,
) -> OnlineRestoreError {
    let mut later = None;
    while let &OnlineRestoreError::KeysOwned { group, owner } = later.as_ref().unwrap_or(&first) {
        let descends = |own: &Links| own.keys.is_none() && own.line(owner).any(|(_, (above, _), _)| above == group);
        if !census.lineages(owner).any(descends) {
            break;
        }
        census.assume_deleted(owner);
        match plan(&census) {
            Ok(_) => return first,
            Err(refusal) => later = Some(refusal),
        }
    }
    later.unwrap_or(first)
}

/// The groups that a restore asks for.
enum Wanted {
    Named(BTreeSet<GroupId>),
    /// The groups that are lost. A range that has `merged` counts as deleted, since the range that took its keys may
    /// have been deleted on purpose.
    Lost {
        merged: BTreeSet<GroupId>,
    },
}

impl Wanted {
    fn named(&self) -> Option<&BTreeSet<GroupId>> {
        match self {
            Self::Named(groups) => Some(groups),
            Self::Lost { .. } => None,
        }
    }
}

/// The groups of the backup of which the catalog keeps only the ID.
async fn merged_groups(catalog: &Catalog, manifest: &BackupManifest) -> Result<BTreeSet<GroupId>> {
    let (mut records, groups) = (BTreeMap::new(), manifest.groups.iter().map(|export| export.group).collect());
    catalog.add_merged(&mut records, groups, REQUEST_TIMEOUT).await?;
    Ok(records.into_keys().collect())
}

/// The groups to restore with their headers, and the deleted groups that are left out.
struct Selection {
    selected: Vec<Selected>,
    headers: Vec<Header>,
    deleted: Vec<GroupId>,
}

/// Selects the `wanted` groups. A deleted group returns only by its ID.
fn select(planner: &Planner<'_>, wanted: &Wanted, read: impl Fn(&BackupGroup) -> Result<Header>) -> Result<Selection> {
    let selected = planner.select(wanted.named())?;
    let headers = selected.iter().map(|one| read(&one.export)).collect::<Result<Vec<_>>>()?;
    let Wanted::Lost { merged } = wanted else { return Ok(Selection { selected, headers, deleted: Vec::new() }) };
    let mut all = without_merged(planner, selected, headers);
    let deleted = all.extract_if(.., |(one, _)| planner.was_deleted(one, merged));
    let deleted = Vec::from_iter(deleted.map(|(one, _)| one.export.group));
    match (&all[..], &deleted[..]) {
        ([], []) => Err(OnlineRestoreError::NothingToRestore),
        ([], _) => Err(OnlineRestoreError::OnlyDeleted(deleted)),
        _ => {
            let (selected, headers) = all.into_iter().unzip();
            Ok(Selection { selected, headers, deleted })
        }
    }
}

/// Leaves out each deleted or gone range whose keys have all been taken over by existing ranges.
fn without_merged(
    &Planner { census, manifest, .. }: &Planner<'_>,
    selected: Vec<Selected>,
    headers: Vec<Header>,
) -> Vec<(Selected, Header)> {
    let mut all = Vec::from_iter(selected.into_iter().zip(headers));
    let is_deleted = |group| census.record(group).is_none_or(GroupRecord::is_deleted);
    let may_be_merged = |group| !census.exists(group) && (is_deleted(group) || census.merges(group));
    let absent = all.iter().filter(|(one, _)| may_be_merged(one.export.group));
    let absent = BTreeMap::from_iter(absent.map(|(one, header)| (one.export.group, header.links.clone())));
    let spans = Spans::new(census, &absent, manifest);
    all.retain(|(one, _)| !spans.is_taken_over(one.export.group));
    all
}

fn first_batch(plans: &[Planned]) -> &[Planned] {
    let (mut count, mut bytes) = (0, 0);
    while count < plans.len().min(BATCH_GROUPS) && bytes < BATCH_BYTES {
        bytes += plans[count].export.bytes;
        count += 1;
    }
    &plans[..count]
}

fn overtaken(group: GroupId) -> OnlineRestoreError {
    ClusterError::Invalid(format!(
        "group {group} was recovered, restored, created, moved or deleted during the restore"
    ))
    .into()
}
