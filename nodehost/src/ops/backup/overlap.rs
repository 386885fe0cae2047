//! Refuses a restore that would put a parent from before a split beside that split's child, or leave a replica of a
//! restored group's old epoch behind.
//!
//! A stored parent names its children, wherever they are, and a child names its parent. Where a split may predate
//! lineage, or a link of the chain is not in this directory, every group that could be such a child is refused.
//! What only other hosts know is checked by the running cluster, before the restored replicas campaign.

use super::BackupDir;
use super::cluster::read_intact_record;
use super::{BackupError, BackupGroup, BackupManifest, RestoreOptions, RestorePlacement};
use crate::ops::import::{Planned, may_have_grown, outlives_deletion};
use longboat_cluster::epochs::ANCESTORS;
use longboat_cluster::identity::ClusterId;
use longboat_cluster::legacy::unchecked::{ID_LISTS, REFUSED, SOURCE_BACKUPS, SOURCES, TOGETHER, UNCHECKED};
use longboat_cluster::ownership::{KeySpace, OwnershipFault, ownership_faults};
use longboat_cluster::restore::source::{SourceBackup, disowned};
use longboat_engine::state::registry::ancestors::Ancestors;
use longboat_engine::{PeerFile, PeerStores, PlacementFile, Recoveries, stored_lineage};
use longboat_io::SharedDisk;
use longboat_logdb::{GroupState, LogReader};
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, Index};
use longboat_rsm::lineage::{Lineage, Remains, SplitChild, SplitParent, nonces_agree};
use longboat_rsm::snapshot::SnapshotStore;
use std::collections::{BTreeMap, BTreeSet};
use std::io;

/// The epoch of a group that has never been imported, such as a split's child.
const FIRST_EPOCH: GroupEpoch = GroupEpoch(1);

/// A backup, and the data directory into which it is about to be restored.
pub(super) struct Overlap<'a> {
    pub(super) disk: &'a SharedDisk,
    pub(super) dir: &'a BackupDir,
    pub(super) manifest: &'a BackupManifest,
    /// The groups that are restored, on this host or on others.
    pub(super) exports: BTreeMap<GroupId, &'a BackupGroup>,
    pub(super) found: &'a BTreeMap<GroupId, GroupState>,
    pub(super) store: &'a SnapshotStore,
    /// `None` if the directory is new.
    pub(super) reader: Option<&'a dyn LogReader>,
    pub(super) placement: &'a PlacementFile,
    pub(super) recoveries: &'a Recoveries,
}

impl Overlap<'_> {
    /// Checks the exports against each other and the skipped groups, for a restore that replaces all else in the directory.
    /// Returns the gaps between the exported ranges.
    pub(super) fn check_exports(&self) -> Result<Vec<OwnershipFault>, BackupError> {
        let mut lineages = self.exported_lineages()?;
        // The groups that a partial backup has skipped stay in the directory.
        let kept = self.manifest.skipped.iter().filter_map(|skipped| self.live(skipped.group));
        lineages.extend(kept.filter_map(|state| Some((state.group, self.lineage(state)?))));
        let mut splits = self.undone_splits(&lineages);
        if splits.is_empty() {
            // The restored catalog would not know that the incarnation of such a replica has ended.
            let displaced = self.manifest.skipped.iter().filter(|skipped| skipped.is_displaced());
            let links =
                displaced.filter_map(|skipped| Some((lineages.get(&skipped.group)?.parent()?.parent, skipped.group)));
            splits.extend(links.filter(|(parent, _)| !self.exports.contains_key(parent)));
        }
        if !splits.is_empty() {
            return Err(BackupError::SplitSinceBackup(splits));
        }
        self.check_forks(&lineages)?;
        self.check_descriptors()
    }

    /// Refuses groups that descend from two histories of an ancestor.
    fn check_forks(&self, lineages: &BTreeMap<GroupId, Lineage>) -> Result<(), BackupError> {
        let mut forks =
            longboat_cluster::ownership::forks::among(lineages.iter().map(|(group, own)| (*group, own))).into_iter();
        // Two kept replicas are compared once the hosts run.
        let is_restored = |groups: &[GroupId; 2]| groups.iter().any(|group| self.exports.contains_key(group));
        if let Some((ancestor, groups)) = forks.find(|(_, groups)| is_restored(groups) && !self.are_ranges(*groups)) {
            return Err(BackupError::SplitOffTwoLives { ancestor, groups });
        }
        Ok(())
    }

    /// The pairs of an ancestor and a descendant in `lineages` that would share keys, because the ancestor lacks their split.
    fn undone_splits(&self, lineages: &BTreeMap<GroupId, Lineage>) -> Vec<(GroupId, GroupId)> {
        let has_keys = |link: SplitParent, child| {
            let lacks_split = lineages.get(&link.parent).is_some_and(|parent| !parent.has_split(link, child));
            match self.exports.get(&link.parent) {
                // Indexes prove nothing if another incarnation of the parent has made the split.
                Some(export) => export.index < link.index || (link.nonce != 0 && lacks_split),
                None => lacks_split && self.live(link.parent).is_some_and(|it| it.bootstrap.epoch > FIRST_EPOCH),
            }
        };
        let mut splits = Vec::new();
        for (&group, lineage) in lineages {
            // A replica that is kept beside a kept ancestor may only be ahead of it.
            let is_restored = |link: &SplitParent| [link.parent, group].iter().any(|it| self.exports.contains_key(it));
            let mut owners =
                lineage.descent(group).filter(|(link, child)| is_restored(link) && has_keys(*link, *child));
            let owner = owners.find(|(link, _)| !self.are_ranges([link.parent, group]));
            splits.extend(owner.map(|(link, _)| (link.parent, group)));
        }
        splits
    }

    /// Refuses to overwrite ranges with exports that leave a gap. The keys of the gap may have been merged into them since,
    /// or a range that stays may have taken theirs. Only the running cluster knows the present descriptors.
    pub(super) fn check_gaps(&self, faults: &[OwnershipFault]) -> Result<(), BackupError> {
        let is_range = |state: &&GroupState| {
            self.placement.replica(state.group).is_some_and(|own| own.machine.starts_with(KeySpace::FACTORY_PREFIX))
        };
        let has_ranges = self
            .found
            .values()
            .filter(is_range)
            .any(|state| !state.removed && (is_used(state) || self.is_past_export(state)));
        faults.first().filter(|_| has_ranges).map_or(Ok(()), |gap| Err(BackupError::PartialRanges(gap.to_string())))
    }

    fn is_past_export(&self, state: &GroupState) -> bool {
        self.exports.get(&state.group).is_none_or(|export| export.index != state.last.index)
    }

    /// Refuses to keep replicas of the skipped groups if they are of another timeline, where an ID may mean another group.
    pub(super) fn check_kept_timeline(&self, peers: &PeerStores) -> Result<(), BackupError> {
        let kept = self.manifest.skipped.iter().filter_map(|skipped| self.live(skipped.group));
        let kept = Vec::from_iter(kept.map(|state| state.group));
        let has_taken_it = |timeline| self.manifest.cluster.as_ref().is_some_and(|cluster| cluster.is_of(timeline));
        let is_own = kept.is_empty() || peers.timeline.continues(self.manifest.id, has_taken_it);
        if is_own { Ok(()) } else { Err(BackupError::TimelineMismatch(kept)) }
    }

    /// Refuses to remove a group whose keys no restored ancestor has.
    pub(super) fn check_removals<'s>(&self, states: impl Iterator<Item = &'s GroupState>) -> Result<(), BackupError> {
        let known = self.manifest.known_groups();
        let skipped = |state: &GroupState| {
            let nearest = self.lineage(state)?.ancestors().find(|link| known.contains(&link.parent))?.parent;
            (!self.exports.contains_key(&nearest)).then_some((nearest, state.group))
        };
        let splits = Vec::from_iter(states.filter(|_| !self.manifest.skipped.is_empty()).filter_map(skipped));
        if splits.is_empty() { Ok(()) } else { Err(BackupError::SplitOffSkipped(splits)) }
    }

    /// Refuses to overwrite replicas that have run, in a directory that nothing ties to the backup's cluster.
    pub(super) fn check_foreign(&self) -> Result<(), BackupError> {
        // A new host can have a replica of the catalog before it has recorded the cluster.
        if self.manifest.cluster.as_ref().is_some_and(|cluster| self.live(cluster.catalog).is_some()) {
            return Ok(());
        }
        let groups = Vec::from_iter(
            self.exports.keys().filter_map(|group| self.live(*group)).filter(|s| is_used(s)).map(|s| s.group),
        );
        if groups.is_empty() { Ok(()) } else { Err(BackupError::ForeignDirectory(groups)) }
    }

    /// Whether both are restored with descriptors, which then decide. A range may continue from before a split, and yet
    /// lack the child's keys.
    fn are_ranges(&self, groups: [GroupId; 2]) -> bool {
        let has_descriptor = |export: &&BackupGroup| matches!(self.dir.descriptor(export.name()), Ok(Some(_)));
        groups.iter().all(|group| self.exports.get(group).is_some_and(has_descriptor))
    }

    /// Refuses exports that hold the same keys, and returns the gaps between them.
    fn check_descriptors(&self) -> Result<Vec<OwnershipFault>, BackupError> {
        let mut ranges = Vec::new();
        for (&group, export) in &self.exports {
            let descriptor =
                self.dir.descriptor(export.name()).map_err(|error| self.dir.unusable(export.name(), error))?;
            ranges.extend(descriptor.map(|descriptor| (group, descriptor)));
        }
        let faults = ownership_faults(ranges.iter().map(|(group, descriptor)| (*group, descriptor)));
        let overlap = faults.iter().find(|fault| !fault.owners.is_empty()).map(ToString::to_string);
        overlap.map_or(Ok(faults), |fault| Err(BackupError::KeyOwnership(fault)))
    }

    /// Refuses the ranges of the range store. Their exports may lack keys that they have.
    fn check_merges(&self) -> Result<(), BackupError> {
        let described = self.manifest.cluster.iter().flat_map(|cluster| &cluster.groups);
        let factories = BTreeMap::from_iter(described.filter_map(|it| Some((it.group, it.factory.clone()?))));
        for (&group, export) in &self.exports {
            let factory = factories.get(&group).cloned().or_else(|| Some(self.placement.replica(group)?.machine));
            let is_range = may_have_grown(self.disk, &export.export_dir(self.dir.path()), factory.as_deref());
            if is_range.map_err(|error| self.dir.unusable(export.name(), error))? {
                return Err(BackupError::RangeNeedsCluster(group));
            }
        }
        Ok(())
    }

    /// Refuses descendants of two incarnations of a group that is not restored, if its export in a host's backup tells
    /// them apart. One of the descendants may be in the directory already.
    fn check_siblings(&self) -> Result<(), BackupError> {
        let is_plain = |export: &&BackupGroup| matches!(self.dir.descriptor(export.name()), Ok(None));
        let all = self.manifest.groups.iter().filter(|_| self.manifest.cluster.is_none());
        // The backup need not be intact in what is not restored.
        let all = all.filter(is_plain).filter_map(|export| Some((export.group, self.exported_lineage(export).ok()?)));
        let lineages = BTreeMap::from_iter(all);
        let disowned = disowned(self.manifest, &lineages);
        let is_restored = |group: GroupId| self.exports.contains_key(&group);
        let will_exist = |group: GroupId| is_restored(group) || self.live(group).is_some();
        for (&group, &ancestor) in disowned.iter().filter(|(group, it)| will_exist(**group) && !is_restored(**it)) {
            let is_rival = |&(&other, lineage): &(&GroupId, &Lineage)| {
                disowned.get(&other) != Some(&ancestor)
                    && lineage.ancestors().any(|link| link.parent == ancestor)
                    && (is_restored(other) || (is_restored(group) && will_exist(other)))
            };
            if let Some((other, _)) = lineages.iter().find(is_rival) {
                return Err(BackupError::SplitOffTwoLives { ancestor, groups: [group, *other] });
            }
        }
        Ok(())
    }

    pub(super) fn check(&self, allow_unknown_groups: bool) -> Result<(), BackupError> {
        self.check_merges()?;
        self.check_siblings()?;
        let (known, catalog) = (self.manifest.known_groups(), self.placement);
        let mut lineages = self.exported_lineages()?;
        if self.manifest.cluster.is_none() && self.exports.len() == self.manifest.groups.len() {
            // An ancestor that the backup does not know was deleted by then, so a replica of it does not merely lag.
            let links = lineages.values().flat_map(Lineage::ancestors).filter(|link| link.nonce != 0);
            let deleted = &BTreeSet::from_iter(links.map(|link| link.parent)) - &known;
            lineages.extend(deleted.into_iter().filter_map(|group| Some((group, self.lineage(self.live(group)?)?))));
        }
        let (mut splits, mut unknown) = (BTreeSet::from_iter(self.undone_splits(&lineages)), Vec::new());
        if splits.is_empty() {
            self.check_forks(&lineages)?;
        }
        // The oldest export whose group may have descendants that this directory does not name.
        let mut oldest_uncertain = None::<Index>;
        for (&group, export) in &self.exports {
            let exported = &lineages[&group];
            let parent = exported.parent().filter(|link| self.precedes(link.parent, link.index));
            let parent = parent.filter(|link| !self.are_ranges([link.parent, group]));
            splits.extend(parent.map(|link| (link.parent, group)));
            let owner = self.stored_owner(group, exported.parent()).or_else(|| self.recorded_owner(group));
            splits.extend(owner.map(|owner| (owner, group)));
            let mut is_certain = false;
            if let Some((state, stored)) = self.live(group).and_then(|state| Some((state, self.lineage(state)?))) {
                // The indexes of two epochs are not comparable.
                let later = stored.children().iter().filter(|split| match state.bootstrap.epoch == export.epoch {
                    true => split.index > export.index,
                    false => !known.contains(&split.child) && !exported.children().contains(split),
                });
                let later: Vec<_> = later.map(|split| split.child).collect();
                is_certain = later.is_empty() && state.start.index <= export.index;
                splits.extend(self.survivors(later).into_iter().map(|child| (group, child)));
            }
            if !is_certain {
                oldest_uncertain = Some(oldest_uncertain.map_or(export.index, |index| index.min(export.index)));
            }
        }
        for state in self.found.values().filter(|state| !state.removed && !self.exports.contains_key(&state.group)) {
            let (group, lineage) = (state.group, self.lineage(state));
            let is_unknown = !known.contains(&group) && !catalog.is_catalog(group);
            let may_be_child = match lineage.as_ref().and_then(Lineage::parent) {
                Some(link) if self.exports.contains_key(&link.parent) => {
                    let is_later = self.precedes(link.parent, link.index) || (is_unknown && self.manifest.lineage);
                    splits.extend(is_later.then_some((link.parent, group)));
                    false
                }
                // A parent that is here is checked in its own turn.
                Some(link) => {
                    !known.contains(&link.parent) && self.live(link.parent).and_then(|p| self.lineage(p)).is_none()
                }
                None if lineage.is_some() && self.manifest.lineage => false,
                // A factory starts a child from a snapshot, which continues its parent's indexes.
                None => {
                    let index = state.snapshot.as_ref().map(|snapshot| snapshot.meta.pos.index);
                    state.bootstrap.epoch == FIRST_EPOCH
                        && state.bootstrap.membership.voters.is_empty()
                        && oldest_uncertain.is_some_and(|oldest| index > Some(oldest))
                }
            };
            unknown.extend((is_unknown && may_be_child).then_some(group));
        }
        if !splits.is_empty() {
            return Err(BackupError::SplitSinceBackup(Vec::from_iter(splits)));
        }
        self.check_descriptors()?;
        if unknown.is_empty() || allow_unknown_groups { Ok(()) } else { Err(BackupError::UnknownGroups(unknown)) }
    }

    /// Refuses replicas that have come here since the export of one of the `foreign` groups. The restored members do not
    /// know them, and so would never supersede them.
    pub(super) fn check_moves(&self, foreign: &[BackupGroup]) -> Result<(), BackupError> {
        let is_here =
            |export: &&BackupGroup| self.live(export.group).is_some_and(|s| s.bootstrap.epoch <= export.epoch);
        let moved: Vec<_> = foreign.iter().filter(is_here).map(|export| export.group).collect();
        if moved.is_empty() { Ok(()) } else { Err(BackupError::MovedSinceBackup(moved)) }
    }

    /// The nearest ancestor of a restored group that this directory keeps, if a later incarnation of the ancestor lacks
    /// the split towards the group.
    fn stored_owner(&self, mut child: GroupId, mut link: Option<SplitParent>) -> Option<GroupId> {
        // Imports can make the ancestors form a cycle.
        let mut seen = BTreeSet::new();
        while let Some(SplitParent { parent, index, nonce, .. }) = link
            && !self.exports.contains_key(&parent)
            && seen.insert(parent)
        {
            let is_it =
                |split: &SplitChild| (split.child, split.index) == (child, index) && nonces_agree(split.nonce, nonce);
            let has_split = |lineage: &Lineage| lineage.children().iter().any(is_it);
            let export = self.export(parent);
            // The backup need not be intact in what is not restored.
            let exported = export.and_then(|export| Some((export.epoch, self.exported_lineage(export).ok()?)));
            if let Some((state, stored)) = self.live(parent).and_then(|state| Some((state, self.lineage(state)?))) {
                // A replica of the incarnation that has split may merely lag.
                let should_have_it = match &exported {
                    Some((epoch, lineage)) => state.bootstrap.epoch > *epoch && has_split(lineage),
                    None => state.bootstrap.epoch > FIRST_EPOCH && state.last.index >= index,
                };
                return (should_have_it && !has_split(&stored)).then_some(parent);
            }
            (child, link) = (parent, exported.and_then(|(_, lineage)| lineage.parent()));
        }
        None
    }

    /// The ancestor to which a recovery has returned the group's keys, unless the directory or the backup knows better.
    fn recorded_owner(&self, group: GroupId) -> Option<GroupId> {
        let order = self.recoveries.order(group)?;
        let owner = order.absorbed_by()?;
        let has_reached = |group, epoch| self.live(group).is_some_and(|state| state.bootstrap.epoch >= epoch);
        let was_exported = |group, epoch| self.export(group).is_some_and(|export| export.epoch >= epoch);
        let after_owner = GroupEpoch(owner.epoch().0 + 1);
        let is_outdated = self.exports.contains_key(&owner.group)
            || has_reached(owner.group, after_owner)
            || was_exported(owner.group, after_owner)
            || has_reached(group, order.epoch)
            || was_exported(group, order.epoch)
            || self.placement.deleted(group).is_some_and(|deleted| deleted.history().epoch() >= order.epoch)
            || self.placement.deleted(owner.group).is_some_and(|deleted| {
                owner.ends_with(GroupIdentity::new(owner.group, deleted.history()))
                    && self.survivors(vec![owner.group]).is_empty()
            });
        (!is_outdated).then_some(owner.group)
    }

    /// The group's export, whether or not it is restored.
    fn export(&self, group: GroupId) -> Option<&BackupGroup> {
        let groups = &self.manifest.groups;
        groups.binary_search_by_key(&group, |export| export.group).ok().map(|at| &groups[at])
    }

    fn exported_lineages(&self) -> Result<BTreeMap<GroupId, Lineage>, BackupError> {
        self.exports.iter().map(|(group, export)| Ok((*group, self.exported_lineage(export)?))).collect()
    }

    fn exported_lineage(&self, export: &BackupGroup) -> Result<Lineage, BackupError> {
        self.dir.lineage(export.name()).map_err(|error| self.dir.unusable(export.name(), error))
    }

    fn live(&self, group: GroupId) -> Option<&GroupState> {
        self.found.get(&group).filter(|state| !state.removed)
    }

    /// Whether `parent` will continue from before its split at `index`: by this restore, or by one that it has not run
    /// since. A replica that merely lags will get to the split.
    fn precedes(&self, parent: GroupId, index: Index) -> bool {
        let is_imported = |state: &&GroupState| {
            state.bootstrap.epoch > FIRST_EPOCH && state.snapshot.as_ref().is_some_and(|s| s.meta.pos == state.last)
        };
        let imported = || self.live(parent).filter(is_imported).map(|state| state.last.index);
        self.exports.get(&parent).map(|export| export.index).or_else(imported).is_some_and(|at| at < index)
    }

    /// The replica's lineage, if it has state that is readable. Corruption is a reason to restore, so it is no error.
    fn lineage(&self, state: &GroupState) -> Option<Lineage> {
        let members = state.snapshot.as_ref().map_or(&state.bootstrap.membership, |s| &s.meta.membership);
        let is_blank = members.voters.is_empty() && state.last.index.is_zero();
        if is_blank || state.quarantined.is_some() || members.is_witness(state.bootstrap.replica) {
            return None;
        }
        let lineage = stored_lineage(self.store, self.reader?, state);
        lineage.inspect_err(|error| tracing::warn!(group = %state.group, %error, "cannot read the group's splits")).ok()
    }

    /// Replaces each deleted group by its descendants that are not.
    fn survivors(&self, mut groups: Vec<GroupId>) -> BTreeSet<GroupId> {
        let mut seen = BTreeSet::new();
        while let Some(group) = groups.pop() {
            let remains = self.placement.remains(group).filter(|_| !seen.contains(&group));
            groups.extend(remains.and_then(|bytes| Remains::decode(&bytes)).iter().flat_map(Remains::children));
            seen.insert(group);
        }
        let is_back = |group| self.live(group).is_some_and(|state| outlives_deletion(self.placement, state));
        seen.retain(|group| !self.placement.is_deleted(*group) || is_back(*group));
        seen
    }
}

/// Whether a replica is more than an import that has never run.
fn is_used(state: &GroupState) -> bool {
    state.bootstrap.epoch == FIRST_EPOCH || state.snapshot.as_ref().is_none_or(|at| at.meta.pos != state.last)
}

/// Lists the replicas that the running cluster must check. A timeline does that for the restore of a whole cluster.
pub(super) fn record_unchecked(
    file: &PeerFile,
    dir: &BackupDir,
    manifest: &BackupManifest,
    is_whole: bool,
    options: &RestoreOptions,
    planned: &[Planned],
) -> io::Result<()> {
    if is_whole {
        SOURCES.write(file, &BTreeSet::new())?;
        SOURCE_BACKUPS.write(file, &BTreeSet::new())?;
        return ID_LISTS.into_iter().try_for_each(|list| list.write(file, &BTreeSet::new()));
    }
    let all = BTreeSet::from_iter(planned.iter().map(|plan| plan.done().group));
    let new = planned.iter().map(Planned::done).filter(|imported| !imported.was_done);
    let new = BTreeSet::from_iter(new.map(|imported| imported.group));
    // A repeat asks anew for the group to be replaced.
    REFUSED.write(file, &(&REFUSED.read(file)? - &all))?;
    let (is_in_cluster, mut sources) = (read_intact_record(file)?.is_some(), SOURCES.read(file)?);
    sources.retain(|(group, _)| !all.contains(group));
    if let Some(cluster) = manifest.cluster.as_ref().filter(|_| !is_in_cluster) {
        sources.extend(all.iter().map(|group| (*group, ClusterId(cluster.id))));
    }
    SOURCES.write(file, &sources)?;
    let others = &UNCHECKED.read(file)? - &all;
    let earlier = SOURCE_BACKUPS.read(file)?.into_iter().filter_map(|backup| backup.restricted_to(&others));
    // The backup need not be intact in what is not restored.
    let backup = SourceBackup::new(manifest, all, |export| dir.lineage(export.name()).ok());
    let names_members = !matches!(options.placement, RestorePlacement::SameHosts | RestorePlacement::Onto(_));
    let backup = backup.yielding(options.groups.is_none() && !names_members);
    SOURCE_BACKUPS.write(file, &earlier.chain([backup]).collect())?;
    let joins_others =
        options.groups.is_some() || matches!(options.placement, RestorePlacement::Onto(_)) || is_in_cluster;
    let together = TOGETHER.read(file)?;
    TOGETHER.write(file, &if joins_others { &together - &new } else { &together | &new })?;
    UNCHECKED.write(file, &(&UNCHECKED.read(file)? | &new))
}

/// Keeps the IDs of these exports' ancestors in use.
pub(super) fn record_ancestors<'a>(
    file: &PeerFile,
    dir: &BackupDir,
    exports: impl Iterator<Item = &'a BackupGroup>,
) -> Result<(), BackupError> {
    let mut ancestors = ANCESTORS.read(file)?;
    for export in exports {
        let lineage = dir.lineage(export.name()).map_err(|error| dir.unusable(export.name(), error))?;
        ancestors.extend(Ancestors::of(&lineage));
    }
    Ok(ANCESTORS.write(file, &ancestors)?)
}
