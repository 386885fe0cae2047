//! Decides by descriptor whether a restored range would share keys with another. Makes no calls.
//!
//! A merge moves keys between groups regardless of their splits. So lineage cannot show who owns a key among groups
//! that have range descriptors.

use super::OnlineRestoreError;
use crate::backup::{BackupGroup, BackupManifest};
use crate::catalog::GroupRecord;
use crate::epochs::census::Census;
use crate::ownership::{OwnershipFault, gaps, ownership_faults};
use crate::survey::Links;
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupId, Index};
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};

/// A group's parent and the index of their split, if they are known.
type Split = Option<(GroupId, Index)>;

/// How the spans of the existing and the restored groups meet.
#[derive(Default)]
pub(super) struct Spans {
    /// For each group that shares keys, one of the groups with which it shares them.
    overlaps: BTreeMap<GroupId, GroupId>,
    /// For each factory, an existing group that cannot tell its keys now.
    unknown: BTreeMap<String, GroupId>,
    /// The restored groups whose keys are all owned by existing groups.
    taken_over: BTreeSet<GroupId>,
}

impl Spans {
    /// A range from a `backup` may overlap existing ranges, if the restored range checks its keys. The restored range
    /// gives up its span from the first shared key onward, so existing ranges must own all of that part. The owners'
    /// rows must be newer than the restored rows.
    pub(super) fn new(census: &Census, restored: &BTreeMap<GroupId, Links>, backup: &BackupManifest) -> Self {
        let mut spans = Self::default();
        let mut all = Vec::from_iter(restored.iter().filter_map(|(group, links)| Some((*group, links.keys.as_ref()?))));
        if all.is_empty() {
            return spans;
        }
        for group in census.groups().into_iter().filter(|group| !restored.contains_key(group)) {
            all.extend(census.descriptor(group).map(|keys| (group, keys)));
            if census.is_silent(group) {
                spans.unknown.extend(census.factory(group).map(|factory| (factory.to_owned(), group)));
            }
        }
        let (new, existing): (Vec<_>, Vec<_>) =
            all.iter().copied().partition(|(group, _)| restored.contains_key(group));
        let owning = existing.iter().filter(|(_, keys)| keys.state != RangeState::Retired);
        let spaces = BTreeSet::from_iter(owning.map(|(_, keys)| &keys.space));
        let gaps = gaps(existing.iter().copied());
        let is_owned =
            |keys: &RangeDescriptor| spaces.contains(&keys.space) && !gaps.iter().any(|gap| meets(gap, keys));
        spans.taken_over = new.iter().filter(|(_, keys)| is_owned(keys)).map(|(group, _)| *group).collect();
        let yielding = existing.iter().filter(|(group, _)| census.merges(*group));
        let yielding = BTreeSet::from_iter(yielding.map(|(_, keys)| &keys.space));
        let kept = |keys: &RangeDescriptor| {
            let (mut kept, met) = (keys.clone(), Vec::from_iter(gaps.iter().filter(|gap| meets(gap, keys)).take(2)));
            if let [gap] = met[..]
                && gap.start <= keys.start
                && yielding.contains(&keys.space)
            {
                kept.end = keys.end.iter().chain(&gap.end).min().cloned();
            }
            kept
        };
        let new = Vec::from_iter(new.into_iter().map(|(group, keys)| (group, kept(keys))));
        for fault in ownership_faults(new.iter().map(|(group, keys)| (*group, keys)).chain(existing.iter().copied())) {
            if let [one, other] = fault.owners[..] {
                spans.overlaps.extend([(one, other), (other, one)]);
            }
        }
        for (group, keys) in &new {
            let cutting = existing.iter().find(|(_, other)| would_cut_short(other, keys, &gaps));
            spans.overlaps.extend(cutting.map(|(other, _)| (*group, *other)));
        }
        spans.refuse_outdated(census, backup, restored, &existing);
        spans
    }

    /// Finds the existing ranges that overlap a restored range only because a recovery or a restore has taken them back
    /// to before the backup. Either range may have the newer rows, so an operator must choose.
    fn refuse_outdated(
        &mut self,
        census: &Census,
        backup: &BackupManifest,
        restored: &BTreeMap<GroupId, Links>,
        existing: &[(GroupId, &RangeDescriptor)],
    ) {
        // If a range has been merged away, its rows may now be in any range with lower keys.
        let may_be_merged = |group| {
            let is_retired = census.descriptor(group).is_some_and(|keys| keys.state == RangeState::Retired);
            is_retired || census.record(group).is_some_and(GroupRecord::is_deleted)
        };
        let merged = renewed_ranges(census, backup).filter(|group| may_be_merged(*group));
        let suspect = BTreeSet::from_iter(merged.map(|group| census.factory(group)));
        for (&group, keys) in restored.iter().filter_map(|(group, links)| Some((group, links.keys.as_ref()?))) {
            let is_outdated = |(other, range): &&(GroupId, &RangeDescriptor)| {
                let is_behind = range.generation <= keys.generation && census.last_epoch(*other) > FIRST_EPOCH;
                is_behind || has_gone_back(census, backup, *other, group, suspect.contains(&census.factory(*other)))
            };
            let mut rivals = existing.iter().filter(|(_, range)| claims_any(range, keys));
            if let Some((owner, _)) = rivals.find(is_outdated) {
                self.overlaps.insert(group, *owner);
                self.taken_over.remove(&group);
            }
        }
    }

    /// Whether existing groups own all keys of `group`.
    pub(super) fn is_taken_over(&self, group: GroupId) -> bool {
        self.taken_over.contains(&group)
    }

    /// Checks a restored group that has a descriptor.
    pub(super) fn check(&self, group: GroupId, factory: Option<&str>) -> Result<(), OnlineRestoreError> {
        if let Some(&owner) = self.overlaps.get(&group) {
            return Err(OnlineRestoreError::KeysOwned { group, owner });
        }
        let unknown = factory.and_then(|factory| self.unknown.get(factory));
        unknown.map_or(Ok(()), |&relative| Err(OnlineRestoreError::RelativeUnavailable { group, relative }))
    }
}

fn export_of(backup: &BackupManifest, group: GroupId) -> Option<BackupGroup> {
    backup.groups.binary_search_by_key(&group, |it| it.group).ok().map(|at| backup.groups[at])
}

/// Whether the group has begun an epoch that the backup does not have.
fn is_renewed(census: &Census, backup: &BackupManifest, group: GroupId) -> bool {
    census.last_epoch(group) > export_of(backup, group).map_or(FIRST_EPOCH, |export| export.epoch)
}

/// The ranges that have begun an epoch since the backup, including ranges that have since been deleted.
fn renewed_ranges<'a>(census: &'a Census, backup: &'a BackupManifest) -> impl Iterator<Item = GroupId> + 'a {
    let deleted = backup.cluster.iter().flat_map(|cluster| &cluster.deleted);
    let ended = BTreeMap::from_iter(deleted.map(|it| (it.group, it.epoch)));
    let had_ended = move |group: GroupId| ended.get(&group).is_some_and(|epoch| *epoch >= census.last_epoch(group));
    let ranges = census.groups().into_iter().filter(|group| census.merges(*group));
    ranges.filter(move |group| is_renewed(census, backup, *group) && !had_ended(*group))
}

/// Whether `owner` has keys of the `restored` range through a lineage that the backup rules out. With `has_new_epoch`,
/// `owner` may have rows from a new epoch without having begun a new epoch itself.
fn has_gone_back(
    census: &Census,
    backup: &BackupManifest,
    owner: GroupId,
    restored: GroupId,
    mut has_new_epoch: bool,
) -> bool {
    let export = |group| export_of(backup, group);
    let is_renewed = |group| is_renewed(census, backup, group);
    let is_listed = |group| export(group).is_some() || backup.skipped.iter().any(|skipped| skipped.group == group);
    let existed = |group: GroupId, split: Split| {
        let was_allocated = backup.cluster.as_ref().is_some_and(|cluster| group < cluster.next_id);
        match split.and_then(|(parent, index)| Some((export(parent)?, index))) {
            // A later epoch reuses the log indexes of an earlier epoch, so the indexes alone decide only in the
            // parent's first epoch.
            Some((parent, index)) => index <= parent.index || (parent.epoch > FIRST_EPOCH && was_allocated),
            None => was_allocated,
        }
    };
    // A merge leaves no record of a range that was in its first epoch.
    let is_lost =
        |record: &GroupRecord| !record.is_deleted() || (record.epoch == FIRST_EPOCH && record.factory.is_some());
    let line = line_of(census, owner);
    // A range that splits off after its ancestor's export may have got its ID before the end of the backup.
    let follows_export = |(parent, index): (GroupId, Index)| Some(index > export(parent)?.index);
    let is_later = line.iter().find_map(|(_, split)| split.and_then(follows_export)) == Some(true);
    for (group, split) in line {
        has_new_epoch |= is_renewed(group);
        if is_listed(group) {
            // Only a merge takes keys from one range of the backup to another.
            return has_new_epoch && group != restored && census.record(restored).is_some_and(is_lost);
        } else if (is_renewed(group) || (!is_later && census.merges(owner))) && existed(group, split) {
            // The range had merged into another range by the time of the backup. It has since been recovered, or has
            // returned from retirement.
            return true;
        }
    }
    false
}

/// The group and its known ancestors, nearest first.
fn line_of(census: &Census, group: GroupId) -> Vec<(GroupId, Split)> {
    let links = census.holders(group).into_iter().find_map(|holder| holder.trace.links.as_ref());
    let mut line = vec![(group, links.and_then(|links| links.parent))];
    line.extend(links.iter().flat_map(|links| links.ancestry()).map(|(group, split, _)| (group, Some(split))));
    line.extend(line.last().and_then(|(_, split)| *split).map(|(eldest, _)| (eldest, None)));
    line
}

pub(super) fn claims_any(range: &RangeDescriptor, keys: &RangeDescriptor) -> bool {
    range.state != RangeState::Retired
        && range.space == keys.space
        && range.end.as_ref().is_none_or(|end| *end > keys.start)
        && keys.end.as_ref().is_none_or(|end| *end > range.start)
}

/// Whether a retired range might leave keys of a restored range without an owner. The retired range revives if its
/// first key is free and it is the later of the two ranges. No generation shows which range is later. The restored
/// range then yields all keys from that first key on, including the keys beyond the revived range's end.
fn would_cut_short(other: &RangeDescriptor, restored: &RangeDescriptor, gaps: &[OwnershipFault]) -> bool {
    let is_before = |key: &Vec<u8>, end: &Option<Vec<u8>>| end.as_ref().is_none_or(|end| key < end);
    let has_start = |gap: &OwnershipFault| {
        gap.space == other.space && gap.start <= other.start && is_before(&other.start, &gap.end)
    };
    other.state == RangeState::Retired
        && other.space == restored.space
        && other.end.as_ref().is_some_and(|end| *end > restored.start && is_before(end, &restored.end))
        && gaps.iter().any(has_start)
}

pub(super) fn meets(gap: &OwnershipFault, keys: &RangeDescriptor) -> bool {
    gap.space == keys.space
        && gap.end.as_ref().is_none_or(|end| *end > keys.start)
        && keys.end.as_ref().is_none_or(|end| *end > gap.start)
}
