//! Finds the keys that a restore leaves without an owner. Makes no calls.
//!
//! A range's span may have grown or shrunk since the backup, so having every group does not mean having every key. A
//! retired range owns nothing here, although it may yet take its keys back.

use super::census::Census;
use super::spans::meets;
use super::{OnlineRestoreError, ReplacedGroup};
use crate::ownership::{FAULTS_MAX, OwnershipFault, gaps};
use longboat_raft::GroupId;
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};

/// The descriptors of a cluster's ranges.
#[derive(Clone)]
pub(super) struct Owners {
    ranges: BTreeMap<GroupId, RangeDescriptor>,
    /// The key spaces in which an existing range cannot tell its keys now, so that a gap may be none.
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

    /// Becomes what it would be after these ranges have replaced any with their IDs.
    pub(super) fn with(mut self, restored: impl IntoIterator<Item = (GroupId, RangeDescriptor)>) -> Self {
        self.ranges.extend(restored);
        self
    }

    fn gaps(&self) -> Vec<OwnershipFault> {
        gaps(self.ranges.iter().map(|(group, keys)| (*group, keys)))
    }

    /// The first gaps in the key spaces of the `restored` groups, and the certain ones in those of the `others`.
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

    /// Becomes what it would be after the deletion of these groups.
    pub(super) fn without(mut self, deleted: &[ReplacedGroup]) -> Self {
        // A key space that is left without ranges is still one gap.
        for replaced in deleted {
            self.ranges.entry(replaced.group).and_modify(|keys| keys.state = RangeState::Retired);
        }
        self
    }

    /// Fails if one of the `replaced` ranges has keys that nothing owns `after` the restore.
    pub(super) fn check_kept(&self, replaced: &[ReplacedGroup], after: &Self) -> Result<(), OnlineRestoreError> {
        let gaps = after.gaps();
        for &ReplacedGroup { group, .. } in replaced {
            if let Some(gap) = self.ranges.get(&group).and_then(|keys| first_met(&gaps, keys)) {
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

/// The first of the `gaps` of which this range claims keys.
fn first_met(gaps: &[OwnershipFault], keys: &RangeDescriptor) -> Option<Box<OwnershipFault>> {
    gaps.iter().find(|gap| keys.state != RangeState::Retired && meets(gap, keys)).cloned().map(Box::new)
}
