//! Decides what a restore is to do, from a census and the headers of the exports. Makes no calls.

use super::gaps::Owners;
use super::plan::{Header, Planned, Planner, Selected, is_removable};
use super::space::CheckSpace;
use super::spans::Spans;
use super::{OnlineRestoreError, OnlineRestoreOptions};
use crate::backup::{BackupDir, BackupGroup, BackupManifest};
use crate::catalog::rollback::Rollback;
use crate::catalog::{GroupRecord, GroupState};
use crate::epochs::census::Census;
use crate::ownership::OwnershipFault;
use crate::survey::Links;
use longboat_engine::EPOCH_MAX;
use longboat_raft::{GroupEpoch, GroupId, HostId, Membership, ReplicaId};
use longboat_rsm::MachineKind;
use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// What a restore is to do, and what it leaves alone.
pub(super) struct Work {
    pub(super) plans: Vec<Planned>,
    pub(super) replaced: Replaced,
    /// See [`OnlineRestoreReport::unavailable`](super::OnlineRestoreReport::unavailable).
    pub(super) unavailable: Vec<GroupId>,
    /// See [`OnlineRestoreReport::deleted`](super::OnlineRestoreReport::deleted).
    pub(super) deleted: Vec<GroupId>,
    pub(super) gaps: Vec<OwnershipFault>,
    pub(super) returning: Vec<GroupId>,
}

/// The existing groups that a rollback replaces.
#[derive(Default)]
pub(super) struct Replaced {
    pub(super) groups: Vec<GroupId>,
    /// A replaced group that is a range, and cannot report its keys.
    pub(super) unknown: Option<GroupId>,
    /// A replaced group whose state is only in the storage of replicas that cannot export it.
    pub(super) at_risk: Option<GroupId>,
    /// The replicas of the replaced groups that factories manage.
    pub(super) leftovers: Vec<(HostId, GroupId, ReplicaId, GroupEpoch)>,
    members: BTreeMap<GroupId, Membership>,
    /// For each replaced group, the epoch after the last epoch that the group has used.
    ends: BTreeMap<GroupId, GroupEpoch>,
    hosts: BTreeSet<HostId>,
    /// See [`Rollback::on_disk`].
    on_disk: BTreeSet<GroupId>,
    /// The catalog's records before the rollback.
    records: BTreeMap<GroupId, GroupRecord>,
}

impl Replaced {
    fn find(dir: &BackupDir, planner: &Planner<'_>, named: &BTreeSet<GroupId>) -> Result<Self> {
        let exports = planner.manifest.groups.iter().filter(|export| named.contains(&export.group));
        let exports = Vec::from_iter(exports);
        let read = |export: &&BackupGroup| read_header(dir, export).map(|header| (export.group, header.links));
        let lineages = BTreeMap::from_iter(dir.read_all(&exports, |_| 0, read)?);
        lineages.keys().try_for_each(|group| planner.check_lineage(*group, &lineages))?;
        let keys = Vec::from_iter(lineages.into_values().filter_map(|links| links.keys));
        let (census, groups) = (planner.census, planner.replaced(named, &keys));
        let replicas = || groups.iter().flat_map(|group| census.replicas(*group));
        let newest = |group: &GroupId| {
            let holder = census.holders(*group).into_iter().max_by_key(|holder| holder.replica.membership.change_id)?;
            Some((*group, holder.replica.membership.clone()))
        };
        let is_on_disk = |group: &GroupId| {
            let exports = &planner.manifest.groups;
            let export =
                exports.binary_search_by_key(group, |export| export.group).ok().filter(|_| named.contains(group));
            // A replaced group that was not named must be a range, so it counts as on-disk.
            export
                .is_none_or(|at| dir.open(&exports[at]).is_ok_and(|reader| reader.header().kind == MachineKind::OnDisk))
        };
        let Ok(on_disk) = dir.read_all(&groups, |_| 0, |it| Ok::<_, Infallible>(is_on_disk(it).then_some(*it)));
        let (at_risk, on_disk): (BTreeSet<_>, _) =
            on_disk.into_iter().flatten().partition(|group| census.is_silent(*group));
        let managed = replicas().filter(|own| is_removable(own.replica));
        Ok(Self {
            unknown: groups.iter().copied().find(|group| census.version(*group).is_none() && census.merges(*group)),
            at_risk: at_risk.into_iter().find(|group| named.contains(group)),
            on_disk,
            leftovers: managed.map(|it| (it.host, it.replica.group, it.replica.replica, it.replica.epoch)).collect(),
            members: groups.iter().filter_map(newest).collect(),
            ends: groups.iter().map(|it| (*it, GroupEpoch(census.last_epoch(*it).0 + 1).min(EPOCH_MAX))).collect(),
            hosts: replicas().map(|own| own.host).collect(),
            records: census.catalog.as_ref().map(|catalog| catalog.groups.clone()).unwrap_or_default(),
            groups,
        })
    }
}

impl Work {
    /// A rollback is planned as if the groups that it replaces were deleted.
    pub(super) fn plan(
        dir: &BackupDir,
        wanted: &Wanted,
        mut census: Census,
        (manifest, own, options): (&BackupManifest, HostId, &OnlineRestoreOptions),
    ) -> Result<Self> {
        let named = wanted.named();
        let (before, mut replaced) = (Owners::of(&census), Replaced::default());
        if let Some(named) = named.filter(|_| options.is_rollback) {
            replaced = Replaced::find(dir, &Planner { census: &census, manifest, own, options }, named)?;
            replaced.groups.iter().for_each(|group| census.assume_deleted(*group));
        }
        let planner = Planner { census: &census, manifest, own, options };
        let Selection { selected, headers, deleted } = match select(dir, &planner, wanted) {
            Err(OnlineRestoreError::NothingToRestore) => {
                let keys = |export: &BackupGroup| Some((export.group, read_header(dir, export).ok()?.links.keys?));
                let Ok(keys) = dir.read_all(&manifest.groups, |_| 0, |export| Ok::<_, Infallible>(keys(export)));
                return Err(before.refusal(keys.into_iter().flatten()));
            }
            selection => selection?,
        };
        let new = selected.iter().zip(&headers).filter(|(one, _)| one.is_new());
        let keys = Vec::from_iter(new.filter_map(|(one, header)| Some((one.export.group, header.links.keys.clone()?))));
        let plan = |census: &Census| {
            // Damage to the exports that are not restored does not fail the restore.
            let lineage = (!dir.is_plain()).then_some(|exports: &[BackupGroup]| {
                let read = |export: &BackupGroup| dir.lineage(export.name()).ok().map(|it| (export.group, it));
                let Ok(found) = dir.read_all(exports, |_| 0, |export| Ok::<_, Infallible>(read(export)));
                found.into_iter().flatten().collect()
            });
            let plans =
                Planner { census, manifest, own, options }.plan(&selected, &headers, &replaced.members, lineage)?;
            before.check_kept(&replaced.groups, &keys).map(|()| plans)
        };
        let plans = match plan(&census) {
            Ok(plans) => plans,
            Err(refusal) => return Err(refusal_to_report(refusal, census, plan)),
        };
        let unavailable = if named.is_none() { planner.unavailable(&plans) } else { Vec::new() };
        let returning = before.returning(&replaced.groups, &keys);
        let after = before.without(&replaced.groups).with(keys);
        let others = manifest.groups.iter().map(|export| export.group).filter(|_| named.is_none());
        let gaps = after.gaps_beside(plans.iter().map(|plan| plan.life.group), others);
        Ok(Self { plans, replaced, unavailable, deleted, gaps, returning })
    }

    /// What each host with an old or a new replica must store for this rollback.
    pub(super) fn needs(&self) -> BTreeMap<HostId, CheckSpace> {
        let exported = BTreeMap::from_iter(self.plans.iter().map(|plan| (plan.life.group, plan.export.bytes)));
        let kept = Vec::from_iter(self.replaced.groups.iter().map(|it| (*it, exported.get(it).copied().unwrap_or(0))));
        let mut needs = BTreeMap::from_iter(
            self.replaced.hosts.iter().map(|host| (*host, CheckSpace { kept: kept.clone(), staged_bytes: 0 })),
        );
        for plan in &self.plans {
            for (host, _) in plan.imports().into_iter().filter(|(_, import)| !import.is_witness()) {
                needs.entry(host).or_default().staged_bytes += plan.export.bytes;
            }
        }
        needs
    }

    /// The catalog's record of this rollback, with the children that its groups had. `None` while one of those groups
    /// splits.
    pub(super) fn rollback(&self, token: u64) -> Option<(Rollback, Vec<GroupId>)> {
        let Replaced { ends, hosts, on_disk, records: known, .. } = &self.replaced;
        let (mut records, mut ended) = (Vec::from_iter(self.plans.iter().flat_map(Planned::records)), ends.clone());
        let restored = BTreeMap::from_iter(self.plans.iter().map(|plan| (plan.life.group, plan.life.epoch())));
        for (group, end) in &mut ended {
            match restored.get(group) {
                Some(epoch) => *end = *epoch,
                None => {
                    records.push((*group, GroupRecord::new(GroupState::Deleted, None, known.get(group)?.history())))
                }
            }
        }
        let rollback = Rollback { token, ended, hosts: hosts.clone(), records, on_disk: on_disk.clone() };
        let children = rollback.children(known)?;
        Some((rollback, children))
    }
}

/// The backup's groups that a cluster founded from the backup still awaits. Groups that the cluster has since deleted
/// or recovered are left out. Fails if an imported group is missing, because a volume may have that group's later
/// writes.
pub(super) fn unfinished(planner: &Planner<'_>) -> Result<BTreeSet<GroupId>> {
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
    Ok(Header { links: Links::new(&lineage, keys), meta: reader.header().meta.clone() })
}

/// Chooses the refusal to report. The remedy for a conflict with a descendant is to delete the descendant. So such a
/// conflict is reported only if the plan would succeed without those descendants. Otherwise the refusal that would
/// remain is reported.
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
#[derive(Clone)]
pub(super) enum Wanted {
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

/// The groups to restore with their headers, and the deleted groups that are left out.
struct Selection {
    selected: Vec<Selected>,
    headers: Vec<Header>,
    deleted: Vec<GroupId>,
}

/// Selects the `wanted` groups. A deleted group is restored only if the caller names its ID.
fn select(dir: &BackupDir, planner: &Planner<'_>, wanted: &Wanted) -> Result<Selection> {
    let selected = planner.select(wanted.named())?;
    let headers = dir.read_all(&selected, |_| 0, |one| read_header(dir, &one.export))?;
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
