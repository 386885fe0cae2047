//! Finds the keys that a restore leaves without an owner. Makes no calls.
//!
//! A range's span may have grown or shrunk since the backup, so having every group does not mean having every key. A
//! retired range owns nothing here, although it may yet take its keys back.

use super::OnlineRestoreError;
use super::spans::meets;
use crate::epochs::census::Census;
use crate::ownership::{FAULTS_MAX, OwnershipFault, gaps};
use longboat_raft::GroupId;
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};

/// The descriptors of a cluster's ranges.
#[derive(Clone)]
pub(super) struct Owners {
    ranges: BTreeMap<GroupId, RangeDescriptor>,
    /// The key spaces in which an existing range cannot tell its keys now, so that a gap may not be real.
    uncertain: BTreeSet<String>,
}

impl Owners {
    pub(super) fn of(census: &Census) -> Self {
        let described = |group| Some((group, census.descriptor(group)?.clone()));
        let ranges = BTreeMap::from_iter(census.groups().into_iter().filter_map(described));
        let silent = census.groups().into_iter().filter(|group| census.is_silent(*group));
        let factories = BTreeSet::from_iter(silent.map(|group| census.factory(group)));
        let uncertain = ranges.iter().filter(|(group, _)| factories.contains(&census.factory(**group)));
        let uncertain = uncertain.map(|(_, keys)| keys.space.clone()).collect();
        Self { ranges, uncertain }
    }

    /// Returns the owners as they would be after the `restored` ranges have replaced any ranges with the same IDs.
    pub(super) fn with(mut self, restored: impl IntoIterator<Item = (GroupId, RangeDescriptor)>) -> Self {
        self.ranges.extend(restored);
        self
    }

    fn gaps(&self) -> Vec<OwnershipFault> {
        gaps(self.ranges.iter().map(|(group, keys)| (*group, keys)))
    }

    /// The first gaps in the key spaces of the `restored` groups, and the certain gaps in the key spaces of the
    /// `others`.
    pub(super) fn gaps_beside(
        &self,
        restored: impl Iterator<Item = GroupId>,
        others: impl Iterator<Item = GroupId>,
    ) -> Vec<OwnershipFault> {
        let space = |group| Some(&self.ranges.get(&group)?.space);
        let certain = others.filter_map(space).filter(|space| !self.uncertain.contains(*space));
        let spaces = BTreeSet::from_iter(restored.filter_map(space).chain(certain));
        self.gaps().into_iter().filter(|gap| spaces.contains(&gap.space)).take(FAULTS_MAX).collect()
    }

    /// The first retired ranges that may serve again after the restore of these `exports`, unless they are `deleted`
    /// first. Such a range has no successor. It overlaps or follows an export, or another returning range.
    pub(super) fn returning(&self, deleted: &[GroupId], exports: &[(GroupId, RangeDescriptor)]) -> Vec<GroupId> {
        let gaps = self.clone().without(deleted).gaps();
        let is_replaced = |group| deleted.contains(&group) || exports.iter().any(|it| it.0 == group);
        let is_retired = |group, keys: &RangeDescriptor| keys.state == RangeState::Retired && !is_replaced(group);
        let mut retired = Vec::from_iter(self.ranges.iter().filter(|(group, keys)| is_retired(**group, keys)));
        retired.sort_by_key(|(_, keys)| (&keys.start, keys.generation));
        let (mut claims, mut returning) = (Vec::from_iter(exports.iter().map(|(_, keys)| keys)), Vec::new());
        for (group, own) in retired {
            let (space, start) = (&own.space, &own.start);
            let is_free = |gap: &OwnershipFault| {
                gap.space == *space && gap.start <= *start && gap.end.as_ref().is_none_or(|end| end > start)
            };
            let touches = |keys: &&RangeDescriptor| {
                keys.space == *space
                    && own.end.as_ref().is_none_or(|end| *end > keys.start)
                    && keys.end.as_ref().is_none_or(|end| end >= start)
            };
            if returning.len() < FAULTS_MAX && gaps.iter().any(is_free) && claims.iter().any(touches) {
                claims.push(own);
                returning.push(*group);
            }
        }
        returning
    }

    /// Returns the owners as they would be after the deletion of these groups.
    pub(super) fn without(mut self, deleted: &[GroupId]) -> Self {
        // Mark the ranges as retired instead of removing them, so that a key space that loses all its ranges is still
        // reported as a gap.
        for replaced in deleted {
            self.ranges.entry(*replaced).and_modify(|keys| keys.state = RangeState::Retired);
        }
        self
    }

    /// Fails if one of the `replaced` ranges has keys outside the `exports`. Other ranges do not count: the hosts
    /// answer at different moments, so another range may since have merged into a replaced range.
    pub(super) fn check_kept(
        &self,
        replaced: &[GroupId],
        exports: &[(GroupId, RangeDescriptor)],
    ) -> Result<(), OnlineRestoreError> {
        let gaps = gaps(exports.iter().map(|(group, keys)| (*group, keys)));
        for &group in replaced {
            if let Some(keys) = self.ranges.get(&group)
                && let Some(gap) = first_met(&gaps, keys)
            {
                return Err(OnlineRestoreError::RangeHasGrown { group, gap });
            }
        }
        Ok(())
    }

    /// The error of a restore that has no group to restore. It reads the `exports` only if keys lack an owner.
    pub(super) fn refusal(&self, mut exports: impl Iterator<Item = (GroupId, RangeDescriptor)>) -> OnlineRestoreError {
        let mut gaps = self.gaps();
        gaps.retain(|gap| !self.uncertain.contains(&gap.space));
        let has_gap = |(group, keys): (GroupId, RangeDescriptor)| {
            Some(OnlineRestoreError::RangeHasShrunk { group, gap: first_met(&gaps, &keys)? })
        };
        let found = if gaps.is_empty() { None } else { exports.find_map(has_gap) };
        found.unwrap_or(OnlineRestoreError::NothingToRestore)
    }
}

/// The keys that this range claims in the first of the `gaps` that the range overlaps.
fn first_met(gaps: &[OwnershipFault], keys: &RangeDescriptor) -> Option<Box<OwnershipFault>> {
    let gap = gaps.iter().find(|gap| keys.state != RangeState::Retired && meets(gap, keys))?;
    let (start, end) = ((&keys.start).max(&gap.start).clone(), keys.end.iter().chain(&gap.end).min().cloned());
    Some(Box::new(OwnershipFault { start, end, ..gap.clone() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_that_one_host_still_reports_does_not_excuse_the_keys_that_it_has_lost_in_a_merge() {
        let range = |start: &str, end: Option<&str>, generation| {
            RangeDescriptor::new("kv", start.into(), end.map(Vec::from), generation)
        };
        let ranges = [(GroupId(1), range("", None, 7)), (GroupId(2), range("m", None, 3))].into();
        let (owners, replaced) = (Owners { ranges, uncertain: BTreeSet::new() }, GroupId(1));
        let exports = [(GroupId(1), range("", Some("m"), 2)), (GroupId(2), range("m", None, 3))];
        let check = |exports| owners.check_kept(&[replaced], exports);
        assert!(
            matches!(check(&exports[..1]), Err(OnlineRestoreError::RangeHasGrown { gap, .. }) if gap.start == b"m")
        );
        assert!(check(&exports).is_ok());
    }
}
