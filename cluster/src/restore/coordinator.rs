//! The calling host's side of a restore.

use super::plan::{Planned, Planner, life};
use super::reader::BackupReader;
use super::service::{Clear, Revive, ask};
use super::staging::Install;
use super::work::{Wanted, Work, unfinished};
use super::{
    Founding, KeptState, OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress,
    OnlineRestoreReport, REQUEST_TIMEOUT, RETRY_PAUSE, ReplacedGroup, RestoreOutcome, RestoredGroup, first_batch,
    rollback, send, turn,
};
use crate::backup::{BackupGroup, BackupManifest, check_cluster};
use crate::catalog::rollback::ROLLBACK_LEVEL;
use crate::catalog::{Catalog, CatalogLock, Command, GroupRecord, GroupState, LockKind};
use crate::epochs::ancestors::KeepAncestors;
use crate::epochs::census::Census;
use crate::error::PlacementError;
use crate::rpc::{FanOut, Method};
use crate::timing::CONNECT_GRACE;
use crate::{ClusterError, Node};
use longboat_raft::{GroupEpoch, GroupId, History, HostId, ReplicaId, StoreId, Time};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// A batch ends at this many groups, or once its exports have this many bytes. Its groups begin together.
const BATCH_GROUPS: usize = 64;
const BATCH_BYTES: u64 = 256 << 20;
/// The most IDs that one entry of the catalog reserves.
const BATCH_RECORDS: usize = 1024;
/// The most groups that a rollback names or replaces. One entry of the catalog has them all.
const ROLLBACK_GROUPS_MAX: usize = 10_000;

pub(crate) type Reporter = Box<dyn Fn(OnlineRestoreProgress) + Send + Sync>;
/// Says whether the caller of a rollback still wants it.
pub(crate) type IsWanted = Box<dyn Fn() -> bool + Send + Sync>;

struct Coordinator {
    node: Arc<Node>,
    backup: BackupReader,
    options: OnlineRestoreOptions,
    progress: Reporter,
    is_wanted: IsWanted,
    effect: parking_lot::Mutex<Effect>,
}

/// What a failure leaves behind.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    None,
    /// The restore may have changed something. Repeating the call continues the restore.
    Begun,
    /// The catalog may record a rollback, which its leader finishes.
    Rollback,
}

/// The catalog and its lock, while this restore excludes all other restores.
struct Turn {
    catalog: Catalog,
    lock: CatalogLock,
    /// The hosts, and the stores on which they ran during the checks.
    stores: BTreeMap<HostId, StoreId>,
}

pub(crate) async fn restore(
    node: Arc<Node>,
    backup: BackupReader,
    options: OnlineRestoreOptions,
    progress: Reporter,
    is_wanted: IsWanted,
) -> Result<OnlineRestoreReport> {
    let effect = Effect::None.into();
    let patience = backup.patience().clone();
    patience.note_progress();
    let mut coordinator = Coordinator { node: Arc::clone(&node), backup, options, progress, is_wanted, effect };
    let outcome = patience.limit(&node, coordinator.run()).await;
    outcome.map_err(|error| match *coordinator.effect.lock() {
        _ if matches!(error, OnlineRestoreError::Closed) => error,
        Effect::None => error,
        Effect::Begun => OnlineRestoreError::Interrupted(Box::new(error)),
        Effect::Rollback => OnlineRestoreError::RollbackUnfinished(Box::new(error)),
    })
}

impl Coordinator {
    async fn run(&mut self) -> Result<OnlineRestoreReport> {
        let (options, manifest) = (&self.options, self.backup.manifest());
        if options.groups.as_ref().map_or(options.is_rollback, BTreeSet::is_empty) {
            return Err(ClusterError::Invalid("the list of groups to restore is empty".to_owned()).into());
        }
        self.report(OnlineRestorePhase::Check, 0, manifest.groups.len());
        let catalog = self.node.find_catalog(REQUEST_TIMEOUT).await?;
        let Some(replaced) = self.finish_rollback(&catalog).await? else { return self.restore(catalog).await };
        // The groups of the finished rollback now count as restored by an earlier call.
        self.options.is_rollback = false;
        let mut report = OnlineRestoreReport { replaced, ..self.restore(catalog).await? };
        report.groups.iter_mut().for_each(|group| group.outcome = RestoreOutcome::Restored);
        Ok(report)
    }

    /// Finishes the rollback that the catalog records, if this call repeats it. Any other call must wait for it.
    async fn finish_rollback(&self, catalog: &Catalog) -> Result<Option<Vec<ReplacedGroup>>> {
        let locks = catalog.summary(REQUEST_TIMEOUT).await?.locks;
        let Some(lock) = locks.iter().find(|lock| lock.kind == LockKind::Rollback) else { return Ok(None) };
        let Some(rollback) = catalog.rollback(REQUEST_TIMEOUT).await? else { return Ok(None) };
        let (options, manifest) = (&self.options, self.backup.manifest());
        let new = BTreeMap::from_iter(rollback.restored());
        let is_from_here = |export: &BackupGroup| {
            new.get(&export.group).is_some_and(|it| *it == life(manifest, export, it.epoch(), lock.host).history)
        };
        let is_repeat = options.groups.iter().flatten().eq(new.keys())
            && manifest.groups.iter().filter(|export| is_from_here(export)).count() == new.len();
        if !is_repeat || !options.is_rollback || options.dry_run {
            return Err(OnlineRestoreError::RollbackInProgress(new.into_keys().next().unwrap_or_default()));
        }
        self.note(Effect::Rollback);
        let mut kept = rollback::finish(catalog, &rollback, options.overwrites_storage).await?;
        Ok(Some(rollback.ended.keys().map(|&group| ReplacedGroup { group, kept: kept.remove(&group) }).collect()))
    }

    fn note(&self, effect: Effect) {
        let mut known = self.effect.lock();
        *known = effect.max(*known);
    }

    async fn restore(&self, catalog: Catalog) -> Result<OnlineRestoreReport> {
        let (node, options, manifest) = (&self.node, &self.options, self.backup.manifest());
        let is_origin = catalog.record().cluster.is_founded_from(Some(manifest.id));
        if !is_origin {
            check_cluster(manifest, catalog.record().cluster)?;
        }
        let lock = self.take_lock(&catalog).await?;
        if let Some(named) = options.groups.as_ref().filter(|_| options.is_rollback) {
            // Verify the exports before the other checks, because the errors of those checks advise the operator to
            // delete groups.
            self.verify(|export| named.contains(&export.group)).await?;
        }
        let mut census = self.census(&catalog).await?;
        if lock.is_some() {
            // Install or discard the exports that an interrupted restore has staged, so that they cannot become
            // replicas during this restore.
            let install = || Install { awaited: Vec::new(), discards: true };
            self.ask_all(census.offers.keys().copied(), install).await?;
            census = self.census(&catalog).await?;
        }
        if let Some(host) = options.hosts.iter().flatten().find(|host| !census.offers.contains_key(host)) {
            return Err(PlacementError::UnknownHost(*host).into());
        }
        let other_timeline = !is_origin && manifest.cluster.as_ref().is_some_and(|it| !it.is_of(census.timeline));
        let stores = stores_of(&census);
        let named = match options.founding {
            Some(_) => Some(unfinished(&Planner { manifest, census: &census, own: node.rpc().id(), options })?),
            None => options.groups.clone(),
        };
        let wanted = match named {
            Some(groups) => Wanted::Named(groups),
            None => Wanted::Lost { merged: merged_groups(&catalog, manifest).await? },
        };
        let mut live = census.groups();
        live.retain(|group| !census.holders(*group).is_empty());
        let mut work = self.check(wanted, census).await?;
        let restored = work.plans.iter().map(|plan| plan.export.group);
        let changed = BTreeSet::from_iter(restored.chain(work.replaced.groups.iter().copied()));
        let leaves_others = options.founding.is_none() && live.iter().any(|group| !changed.contains(group));
        if options.is_rollback {
            for (host, needs) in work.needs() {
                ask(node, host, needs, self.deadline()).await?;
            }
        }
        let (groups, mut kept) = match lock.map(|lock| Turn { catalog, lock, stores }) {
            Some(turn) => self.carry_out(turn, &mut work).await?,
            None => (work.plans.iter().map(|plan| plan.report(|_| false)).collect(), BTreeMap::new()),
        };
        let Work { plans, replaced, unavailable, deleted, gaps, returning } = work;
        let existing = if options.groups.is_some() { 0 } else { manifest.groups.len() - plans.len() };
        Ok(OnlineRestoreReport {
            dry_run: options.dry_run,
            groups,
            existing: existing - unavailable.len() - deleted.len(),
            unavailable,
            deleted,
            gaps,
            returning,
            replaced: replaced
                .groups
                .into_iter()
                .map(|group| ReplacedGroup { group, kept: kept.remove(&group) })
                .collect(),
            other_timeline,
            consistent: manifest.consistent,
            leaves_others,
        })
    }

    /// A dry run takes no lock.
    async fn take_lock(&self, catalog: &Catalog) -> Result<Option<CatalogLock>> {
        if self.options.is_rollback && self.node.host().finalized_level() < ROLLBACK_LEVEL {
            return Err(ClusterError::NotFinalized.into());
        }
        if self.options.dry_run {
            return turn::yield_to_others(&self.node, catalog, None).await.map(|()| None);
        }
        let kind = if self.options.is_rollback { LockKind::Rollback } else { LockKind::Operation };
        turn::take(&self.node, catalog, kind).await.map(Some)
    }

    async fn census(&self, catalog: &Catalog) -> Result<Census> {
        let (rpc, grace) = (self.node.rpc(), self.node.rpc().after(CONNECT_GRACE.min(self.options.timeout / 2)));
        loop {
            match Census::take(&self.node, catalog).await?.complete() {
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

    /// Plans the restore, and verifies its exports.
    async fn check(&self, wanted: Wanted, census: Census) -> Result<Work> {
        let (work, is_verified) = (
            self.plan(wanted, census).await,
            self.options.is_rollback || self.options.founding == Some(Founding::Verified),
        );
        match &work {
            _ if is_verified => {}
            // This error advises deleting the group that owns the keys. Verify the export first, since only it could
            // then bring those keys back.
            Err(OnlineRestoreError::KeysOwned { group, .. }) => self.verify(|export| export.group == *group).await?,
            Err(_) => {}
            Ok(work) => {
                let new =
                    BTreeSet::from_iter(work.plans.iter().filter(|plan| plan.record.is_some()).map(|it| it.life.group));
                self.verify(|export| new.contains(&export.group)).await?;
            }
        }
        work
    }

    async fn plan(&self, wanted: Wanted, census: Census) -> Result<Work> {
        let (manifest, own, options) = (Arc::clone(self.backup.manifest()), self.node.rpc().id(), self.options.clone());
        let work = self.backup.read(move |dir| Work::plan(dir, &wanted, census, (&manifest, own, &options))).await?;
        if self.options.is_rollback && work.plans.len().max(work.replaced.groups.len()) > ROLLBACK_GROUPS_MAX {
            let text = format!("one rollback replaces at most {ROLLBACK_GROUPS_MAX} groups; name fewer");
            return Err(ClusterError::Invalid(text).into());
        }
        // Report these errors after all others, because the remedies that they advise lose data.
        match (work.replaced.unknown, work.replaced.at_risk) {
            _ if self.options.overwrites_storage => Ok(work),
            (Some(group), _) => Err(OnlineRestoreError::KeysUnknown(group)),
            (_, Some(group)) => Err(OnlineRestoreError::StorageNotKept(group)),
            _ => Ok(work),
        }
    }

    async fn verify(&self, is_needed: impl Fn(&BackupGroup) -> bool) -> Result<()> {
        let exports = Vec::from_iter(self.backup.manifest().groups.iter().copied().filter(is_needed));
        let report = |done| self.report(OnlineRestorePhase::Verify, done, exports.len());
        self.backup.verify_each(&exports, |dir, export| Ok(dir.verify(export)?), report).await.map(drop)
    }

    async fn carry_out(
        &self,
        turn: Turn,
        work: &mut Work,
    ) -> Result<(Vec<RestoredGroup>, BTreeMap<GroupId, KeptState>)> {
        self.reserve(&turn.catalog, &work.plans).await?;
        self.keep_ids(&turn, &work.plans).await?;
        let (mut groups, mut kept, total) = (Vec::new(), BTreeMap::new(), work.plans.len());
        if self.options.is_rollback {
            self.stage(&Vec::from_iter(&work.plans), 0, total).await?;
            kept = self.roll_back(&turn, work).await?;
            groups = self.install(&turn, &work.plans).await.map_err(|error| self.after_rollback(error))?;
            // Ignore a failure to delete the old replicas on other hosts, since they are now only stray replicas.
            let _ = self.clear(work.replaced.leftovers.iter().copied()).await;
        }
        while groups.len() < total {
            let next = &work.plans[groups.len()..total.min(groups.len() + BATCH_GROUPS)];
            let batch = first_batch(next, BATCH_BYTES, |plan| plan.export.bytes);
            let new = Vec::from_iter(batch.iter().filter(|plan| plan.record.is_some()));
            self.stage(&new, groups.len(), total).await?;
            self.record(&turn, &new).await?;
            groups.extend(self.install(&turn, batch).await?);
        }
        self.report(OnlineRestorePhase::Restore, total, total);
        // The groups are recorded and serve, so the lock has done its work even if it has expired since.
        let _ = turn.lock.release(REQUEST_TIMEOUT).await;
        Ok((groups, kept))
    }

    /// Keeps new groups from taking the IDs that the catalog does not know, as after a rollback. The catalog accepts a
    /// record of epoch zero only for an ID without a record.
    async fn reserve(&self, catalog: &Catalog, plans: &[Planned]) -> Result<()> {
        let reserved = GroupRecord::new(GroupState::Reserved, None, History::default());
        let groups = Vec::from_iter(plans.iter().filter(|plan| plan.is_unrecorded).map(|plan| plan.life.group));
        if groups.is_empty() {
            return Ok(());
        }
        self.note(Effect::Begun);
        for batch in groups.chunks(BATCH_RECORDS) {
            let records = batch.iter().map(|group| (*group, reserved.clone())).collect();
            catalog.propose::<()>(&Command::Mirror(records), REQUEST_TIMEOUT).await?;
        }
        let records = catalog.contents(REQUEST_TIMEOUT).await?.groups;
        // A missing record is no conflict: the catalog keeps the ID of a merged group in use without having a record
        // for it.
        groups
            .into_iter()
            .find(|group| records.get(group).is_some_and(|record| *record != reserved))
            .map_or(Ok(()), |group| Err(overtaken(group)))
    }

    /// Has all hosts refuse new groups with the IDs on which the plans rely, and then repeats every check. A group may
    /// have taken such an ID since the first checks, and may even have disappeared again and left a child.
    async fn keep_ids(&self, turn: &Turn, plans: &[Planned]) -> Result<()> {
        let imported = Vec::from_iter(plans.iter().filter(|plan| plan.record.is_some()));
        let kept = KeepAncestors(imported.iter().flat_map(|plan| &plan.kept_ids).copied().collect());
        if kept.0.is_empty() {
            return Ok(());
        }
        self.ask_all(turn.stores.keys().copied(), || kept.clone()).await?;
        // A rollback repeats its checks anyway.
        if !self.options.is_rollback {
            self.check_unchanged(turn, &imported).await?;
            self.plan(named(plans), self.census(&turn.catalog).await?).await?;
        }
        Ok(())
    }

    /// Sends the exports to their hosts. `done` of the `total` groups were sent before these exports.
    async fn stage(&self, plans: &[&Planned], done: usize, total: usize) -> Result<()> {
        for (at, few) in plans.chunks(BATCH_GROUPS).enumerate() {
            self.report(OnlineRestorePhase::Restore, done + at * BATCH_GROUPS, total);
            send::stage(&self.node, &self.backup, few).await?;
        }
        Ok(())
    }

    /// Records the new epochs of staged groups that do not exist.
    async fn record(&self, turn: &Turn, plans: &[&Planned]) -> Result<()> {
        if !plans.is_empty() {
            self.check_unchanged(turn, plans).await?;
            turn.lock.check(REQUEST_TIMEOUT).await?;
        }
        self.note(Effect::Begun);
        let leftovers = plans.iter().flat_map(|plan| {
            plan.leftovers.iter().map(|&(host, replica, epoch)| (host, plan.life.group, replica, epoch))
        });
        self.clear(Vec::from_iter(leftovers)).await?;
        let records = Vec::from_iter(plans.iter().flat_map(|plan| plan.records()));
        if !records.is_empty() {
            turn.catalog.propose::<()>(&Command::Mirror(records), REQUEST_TIMEOUT).await?;
        }
        self.check_recorded(turn, plans).await
    }

    /// Replaces the groups by their staged exports. The groups may have served, split and moved since the plan was
    /// made, so the restore plans again.
    async fn roll_back(&self, turn: &Turn, work: &mut Work) -> Result<BTreeMap<GroupId, KeptState>> {
        // Fix the deadline before the loop. Each new plan reads the backup, which would otherwise extend the deadline
        // forever.
        let deadline = self.deadline();
        let rollback = loop {
            let census = self.census(&turn.catalog).await?;
            check_stores(turn, &census)?;
            let latest = self.plan(named(&work.plans), census).await?;
            let Work { plans, .. } = std::mem::replace(work, latest);
            for (staged, plan) in plans.into_iter().zip(&mut work.plans) {
                if staged.life.history != plan.life.history {
                    return Err(overtaken(plan.life.group));
                }
                *plan = staged.displacing(std::mem::take(&mut plan.displaced));
            }
            turn.lock.check(REQUEST_TIMEOUT).await?;
            if !(self.is_wanted)() {
                return Err(ClusterError::Invalid("the caller of the rollback has left".to_owned()).into());
            }
            if let Some((rollback, children)) = work.rollback(turn.lock.token()) {
                let earlier = std::mem::replace(&mut *self.effect.lock(), Effect::Rollback);
                let begin = Command::BeginRollback(rollback.clone(), children);
                match turn.catalog.propose(&begin, REQUEST_TIMEOUT).await {
                    Ok(true) => break rollback,
                    Err(error @ (ClusterError::Timeout(_) | ClusterError::Closed)) => return Err(error.into()),
                    refused => {
                        *self.effect.lock() = earlier;
                        refused?;
                    }
                }
            }
            if self.node.rpc().now() >= deadline {
                return Err(self.backup.patience().exhausted());
            }
            self.node.sleep(RETRY_PAUSE).await?;
        };
        let kept = rollback::switch(&turn.catalog, &rollback, self.options.overwrites_storage, self.deadline()).await?;
        self.backup.patience().note_progress();
        let outcome = self.check_recorded(turn, &Vec::from_iter(&work.plans)).await;
        if matches!(outcome, Err(OnlineRestoreError::Cluster(ClusterError::Invalid(_)))) {
            *self.effect.lock() = Effect::Begun;
        }
        outcome.map(|()| kept)
    }

    /// Rewrites the error of a replica that failed after the rollback. Waiting would not help, so the error says where
    /// the old state is kept instead.
    fn after_rollback(&self, error: OnlineRestoreError) -> OnlineRestoreError {
        let OnlineRestoreError::Cluster(ClusterError::Failed { host, reason }) = error else { return error };
        *self.effect.lock() = Effect::None;
        let kept =
            "the rollback has replaced its groups, whose old state is in the directory `rolled-back` of their hosts";
        ClusterError::Failed { host, reason: format!("{reason}; {kept}") }.into()
    }

    async fn check_recorded(&self, turn: &Turn, plans: &[&Planned]) -> Result<()> {
        for plan in plans {
            let record = turn.catalog.group(plan.life.group, REQUEST_TIMEOUT).await?;
            if record.is_none_or(|record| record.is_deleted() || record.history() != plan.life.history) {
                return Err(overtaken(plan.life.group));
            }
        }
        Ok(())
    }

    /// Has the hosts turn their exports into replicas, and waits until each group whose replicas all run has a leader.
    async fn install(&self, turn: &Turn, plans: &[Planned]) -> Result<Vec<RestoredGroup>> {
        let revive = Revive(plans.iter().map(|plan| (plan.life.group, plan.life.epoch())).collect());
        let revived = self.ask_all(turn.stores.keys().copied(), || revive.clone()).await;
        let awaited = Vec::from_iter(plans.iter().map(|plan| (plan.life.group, plan.life.history.0)));
        let hosts =
            BTreeSet::from_iter(plans.iter().flat_map(Planned::hosts).filter(|it| turn.stores.contains_key(it)));
        let running = self.ask_all(hosts, || Install { awaited: awaited.clone(), discards: false }).await?;
        // A rollback ignores a failed `Revive`: its groups still existed, so no host has a deletion to forget.
        if !self.options.is_rollback {
            revived?;
        }
        let running =
            BTreeSet::from_iter(running.iter().flat_map(|(host, all)| all.iter().map(|group| (*group, *host))));
        let groups =
            Vec::from_iter(plans.iter().map(|plan| plan.report(|host| running.contains(&(plan.life.group, host)))));
        for group in groups.iter().filter(|group| group.stored.is_empty()) {
            self.node.placement().locate_group(group.group, REQUEST_TIMEOUT).await?;
        }
        self.backup.patience().note_progress();
        Ok(groups)
    }

    /// Deletes these replicas of earlier epochs.
    async fn clear(&self, replicas: impl IntoIterator<Item = (HostId, GroupId, ReplicaId, GroupEpoch)>) -> Result<()> {
        let mut by_host = BTreeMap::<_, Vec<_>>::new();
        for (host, group, replica, epoch) in replicas {
            by_host.entry(host).or_default().push((group, replica, epoch));
        }
        for (host, replicas) in by_host {
            ask(&self.node, host, Clear(replicas), self.deadline()).await?;
        }
        Ok(())
    }

    /// Fails if a recovery has touched these groups or their ancestors since the plan. A recovery takes no lock, since
    /// the catalog may be down. A recovery that begins later finds the restored groups.
    async fn check_unchanged(&self, turn: &Turn, plans: &[&Planned]) -> Result<()> {
        let own = plans.iter().map(|plan| (plan.life.group, plan.last_epoch));
        let expected = Vec::from_iter(own.chain(plans.iter().filter_map(|plan| plan.ancestor)));
        let groups = expected.iter().map(|(group, _)| *group).collect();
        let census =
            Census::of_hosts(&self.node, turn.stores.keys().copied().collect(), Some(&groups)).await?.complete()?;
        check_stores(turn, &census)?;
        let advanced = expected.into_iter().find(|(group, epoch)| census.last_epoch(*group) > *epoch);
        // Check again for replicas of the groups. The hosts answer a census at different times, so the first census may
        // have missed a group that was moving between hosts.
        let has_appeared = |plan: &&&Planned| !census.hosts_with_state(plan.life.group).is_subset(&plan.earlier_hosts);
        let appeared = || plans.iter().find(has_appeared).map(|plan| plan.life.group);
        advanced.map(|(group, _)| group).or_else(appeared).map_or(Ok(()), |group| Err(overtaken(group)))
    }

    /// Waits for all answers, and then returns the first error.
    async fn ask_all<T, M: Method<Reply = std::result::Result<T, ClusterError>>>(
        &self,
        hosts: impl IntoIterator<Item = HostId>,
        request: impl Fn() -> M,
    ) -> Result<BTreeMap<HostId, T>> {
        let answers = FanOut::new(hosts, |host| ask(&self.node, host, request(), self.deadline())).all().await;
        answers.into_iter().map(|(host, answer)| Ok((host, answer?))).collect()
    }

    fn deadline(&self) -> Time {
        self.backup.patience().deadline()
    }

    fn report(&self, phase: OnlineRestorePhase, done: usize, total: usize) {
        (self.progress)(OnlineRestoreProgress { phase, done, total });
    }
}

fn named(plans: &[Planned]) -> Wanted {
    Wanted::Named(plans.iter().map(|plan| plan.life.group).collect())
}

fn stores_of(census: &Census) -> BTreeMap<HostId, StoreId> {
    census.offers.iter().map(|(host, offer)| (*host, offer.facts.store)).collect()
}

/// Fails if a host is on another directory now. That directory lacks the staged exports, and may have groups that
/// seemed gone.
fn check_stores(turn: &Turn, census: &Census) -> Result<()> {
    let has_moved = |(host, store): &(HostId, StoreId)| turn.stores.get(host).is_some_and(|earlier| earlier != store);
    let Some((host, _)) = stores_of(census).into_iter().find(has_moved) else { return Ok(()) };
    let text = format!(
        "host {host} has changed its data directory during the restore; repeat the restore if it is still needed"
    );
    Err(ClusterError::Invalid(text).into())
}

/// The backup's groups for which the catalog keeps only the ID.
async fn merged_groups(catalog: &Catalog, manifest: &BackupManifest) -> Result<BTreeSet<GroupId>> {
    let (mut records, groups) = (BTreeMap::new(), manifest.groups.iter().map(|export| export.group).collect());
    catalog.add_merged(&mut records, groups, REQUEST_TIMEOUT).await?;
    Ok(records.into_keys().collect())
}

fn overtaken(group: GroupId) -> OnlineRestoreError {
    ClusterError::Invalid(format!(
        "group {group} was recovered, restored, created, moved or deleted during the restore"
    ))
    .into()
}
