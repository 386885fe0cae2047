//! The attempt at a backup of one moment: takes the moment, exports it, and takes another moment if an export is lost.
//!
//! Invariant: the attempt succeeds only if it has an export of each group of its last moment, with that moment's state,
//! and no other export.

use super::Attempt;
use crate::backup::exports::{ExportSpec, Exporter, Task};
use crate::backup::inventory::Inventory;
use crate::backup::moment::{Moment, Prover};
use crate::backup::remote::Sources;
use crate::backup::wait::{TICK, check_running, deadline};
use crate::backup::{BackupError, BackupGroup, BackupPhase, MomentObstacle, SkippedGroup};
use longboat_raft::GroupId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The feature level from which hosts can delay new commands and pin state, and manifests can record a consistent
/// backup.
pub(super) const MOMENT_LEVEL: u32 = 5;
/// The most moments that one attempt exports.
const MOMENTS_MAX: usize = 3;
/// The most write pauses that are tried in order to take one moment. Between two pauses, writes run for as long as the
/// last pause took, and at least for a tick.
const PAUSES_MAX: usize = 5;
/// How long replicas first get to catch up. The time doubles while a group has no replica that catches up.
const FIRST_PATIENCE: Duration = Duration::from_secs(1);

impl Attempt<'_, '_> {
    /// Returns the survey that preceded the exported moment.
    pub(super) async fn run_consistent(&mut self) -> Result<Inventory, BackupError> {
        let earlier = self.contents.entries().filter(|entry| !entry.stale);
        let earlier = BTreeMap::from_iter(earlier.map(|entry| (entry.group, entry)));
        let mut failed_before = None;
        for number in 1.. {
            let (survey, moment) = self.take_moment(&earlier).await?;
            let failures = self.export_moment(&survey, &moment, &earlier).await?;
            let Some(first) = failures.first() else { return Ok(survey) };
            if number == MOMENTS_MAX || failed_before.replace(first.group) == Some(first.group) {
                return Err(MomentObstacle::NotExported(failures).into());
            }
            tracing::warn!(group = %first.group, reason = first.reason, "the backup takes a new moment");
            drop(moment);
            self.read_catalog().await?;
        }
        unreachable!("the last moment ends the loop")
    }

    /// Waits until every group is ready, and only then pauses writes.
    async fn take_moment(
        &mut self,
        earlier: &BTreeMap<GroupId, BackupGroup>,
    ) -> Result<(Inventory, Moment), BackupError> {
        let node = &self.source.node;
        let timeout = self.options.barrier_timeout;
        let mut give_up_at = None;
        let mut patience = FIRST_PATIENCE;
        let mut pauses = 0;
        loop {
            let survey = self.survey_for_moment().await?;
            self.judge_earlier_exports(&survey)?;
            let groups = self.existing(&survey).into_iter().filter(|group| self.is_selected(*group));
            let groups = Vec::from_iter(groups);
            self.waiter.reporter.begin(BackupPhase::Barrier, groups.len())?;
            let give_up = *give_up_at.get_or_insert_with(|| deadline(node.host(), timeout));
            let token = self.cluster.remote.new_token();
            let mut prover =
                Prover::new(node, &self.cluster, &survey, token, groups.into_iter(), self.selected.is_none());
            let readiness = self.waiter.one(prover.prepare(patience.min(node.rpc().until(give_up).max(TICK)))).await?;
            let mut rest = TICK;
            if (readiness.lacking.is_empty() && readiness.is_settled) || node.rpc().now() >= give_up {
                for group in self.spare_or_refuse(&survey, readiness.lacking, earlier)? {
                    prover.spare(group);
                }
                // Do not use the waiter here: it calls the user's progress callback, which could block while writes are
                // paused.
                let began = node.rpc().now();
                let obstacle = match prover.prove(self.options.pause_max).await {
                    Ok(moment) => return Ok((survey, moment)),
                    Err(obstacle) => obstacle,
                };
                check_running(node.host())?;
                pauses += 1;
                if pauses == PAUSES_MAX || obstacle.outlasts_pauses() {
                    return Err(obstacle.into());
                }
                tracing::info!(%obstacle, "the backup has found no moment, and tries again");
                give_up_at = None;
                rest = rest.max(Duration::from_nanos(node.rpc().now().nanos_since(began)));
            } else {
                drop(prover);
                patience = patience.saturating_mul(2);
            }
            drop(self.waiter.one(node.sleep(rest)).await?);
            self.read_catalog().await?;
        }
    }

    /// Surveys the hosts. Fails if a host's release cannot pause writes, or if a silent host may have a group that no
    /// other host knows.
    async fn survey_for_moment(&mut self) -> Result<Inventory, BackupError> {
        let node = &self.source.node;
        self.waiter.reporter.expect(BackupPhase::Barrier, node.host().registry.running().len());
        let patience = if self.selected.is_some() { Duration::ZERO } else { self.options.barrier_timeout };
        let survey = Inventory::run(node, &self.cluster, patience, &mut self.waiter).await?;
        let is_older = |host: &_| node.host().peer_level(*host).is_some_and(|level| level < MOMENT_LEVEL);
        let older = Vec::from_iter(node.hosts().into_iter().filter(is_older));
        if !older.is_empty() {
            return Err(MomentObstacle::OlderBuild(older).into());
        }
        match survey.unreachable() {
            hosts if hosts.is_empty() || self.selected.is_some() => Ok(survey),
            hosts => Err(MomentObstacle::Unreachable(hosts).into()),
        }
    }

    /// Returns the `lacking` groups if all of them are ranges whose keys other ranges serve, as after a merge, and
    /// fails otherwise. The exports must later confirm that they have those keys.
    fn spare_or_refuse(
        &self,
        survey: &Inventory,
        lacking: Vec<(SkippedGroup, bool)>,
        earlier: &BTreeMap<GroupId, BackupGroup>,
    ) -> Result<Vec<GroupId>, BackupError> {
        if let Some((failure, _)) = lacking.iter().find(|(failure, _)| earlier.contains_key(&failure.group)) {
            return Err(self.unconfirmed(failure.group, Some(failure)));
        }
        let absent = BTreeSet::from_iter(lacking.iter().map(|(failure, _)| failure.group));
        let mut covered = BTreeSet::from_iter(absent.iter().filter_map(|group| self.merging_factory(*group)));
        covered.retain(|factory| survey.is_covered(factory, &absent));
        let may_be_merged = |(failure, serves): &(SkippedGroup, bool)| {
            let is_covered = self.merging_factory(failure.group).is_some_and(|factory| covered.contains(&factory));
            self.selected.is_none() && !serves && is_covered
        };
        if lacking.iter().all(may_be_merged) {
            return Ok(lacking.into_iter().map(|(failure, _)| failure.group).collect());
        }
        let explain = |(failure, _): (SkippedGroup, bool)| self.displaced(failure.group).unwrap_or(failure);
        Err(MomentObstacle::Unavailable(lacking.into_iter().map(explain).collect()).into())
    }

    /// Exports the groups that changed since their earlier exports. Returns why the backup lacks groups, if it does.
    async fn export_moment(
        &mut self,
        survey: &Inventory,
        moment: &Moment,
        earlier: &BTreeMap<GroupId, BackupGroup>,
    ) -> Result<Vec<SkippedGroup>, BackupError> {
        let reusable = self.reusable_exports(survey, moment, earlier)?;
        let mut known = self.existing(survey);
        known.extend(moment.groups.keys());
        known.retain(|group| !moment.ended.contains(group));
        self.contents.begin_moment(known, &reusable);
        self.record_known()?;
        self.failures.clear();
        self.factories.extend(moment.groups.keys().filter_map(|group| Some((*group, survey.factory(*group)?))));
        self.stores.save(self.dir)?;
        reusable.iter().for_each(|group| moment.note_exported(*group));
        moment.release_exported();
        let options = self.options;
        let tasks =
            moment.groups.iter().filter(|(group, _)| !reusable.contains(group)).map(|(&group, (span, hosts))| {
                let spec = ExportSpec {
                    group,
                    epoch: span.epoch,
                    barrier: Some(span.first),
                    barrier_timeout: options.barrier_timeout,
                    timeout: options.export_timeout,
                };
                let sources = Sources { holders: hosts.clone(), excluded: Vec::new(), life: None, pinned: Some(*span) };
                Task { spec, remote: &self.cluster.remote, sources }
            });
        let exporter = Exporter::new(self.source.node.host(), self.dir).of(moment);
        let mut failures = Vec::new();
        for result in exporter.run(tasks.collect(), &mut self.waiter).await? {
            result.map_or_else(|failure| failures.push(failure), |export| self.contents.insert(export));
        }
        failures.sort_by_key(|failure| failure.group);
        Ok(if failures.is_empty() { self.unaccounted(survey, moment) } else { failures })
    }

    /// The groups whose exports have the moment's state. Fails if the export of an earlier attempt would be lost,
    /// although it may be the only copy of its group.
    fn reusable_exports(
        &mut self,
        survey: &Inventory,
        moment: &Moment,
        earlier: &BTreeMap<GroupId, BackupGroup>,
    ) -> Result<BTreeSet<GroupId>, BackupError> {
        let doubtful = self.judge_earlier_exports(survey)?;
        let mut reusable = BTreeSet::new();
        for entry in self.contents.entries().filter(|entry| !entry.stale) {
            let group = entry.group;
            let is_earlier = earlier.get(&group) == Some(&entry);
            match moment.groups.get(&group) {
                Some((span, _)) if span.contains(entry.epoch, entry.index) && !doubtful.contains(&entry) => {
                    reusable.insert(group);
                }
                Some((span, _)) if (entry.epoch, entry.index) < (span.epoch, span.first) => {}
                None if !is_earlier || (moment.ended.contains(&group) && self.merging_factory(group).is_some()) => {}
                None if self.source.is_gone(&self.cluster, survey, group) || moment.ended.contains(&group) => {
                    return Err(self.deleted_since(group));
                }
                _ => return Err(self.unconfirmed(group, None)),
            }
        }
        Ok(reusable)
    }

    /// The groups that the moment lacks, although an export names them as a child, or no other export has their keys.
    fn unaccounted(&mut self, survey: &Inventory, moment: &Moment) -> Vec<SkippedGroup> {
        // The hosts have listed their groups after every split that the survey has seen.
        self.contents.add_children(|export, split| {
            let was_listed = split.index <= survey.applied(export.entry.group);
            let is_gone = was_listed && self.source.is_child_gone(&self.cluster, survey, export, split.child);
            is_gone || moment.ended.contains(&split.child)
        });
        self.leave_out_merged();
        self.contents.lacking().filter(|group| self.is_selected(*group)).map(|group| self.explain(group)).collect()
    }
}
