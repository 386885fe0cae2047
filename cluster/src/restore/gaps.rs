//! Finds the keys that a restore leaves without an owner. Makes no calls.
//!
//! A range's span may have grown or shrunk since the backup, so having every group does not mean having every key.

use super::OnlineRestoreError;
use super::census::Census;
use super::spans::meets;
use crate::ownership::{FAULTS_MAX, OwnershipFault, ownership_faults};
use longboat_raft::GroupId;
use longboat_rsm::{RangeDescriptor, RangeState};
use std::collections::{BTreeMap, BTreeSet};

/// The descriptors of a cluster's ranges.
#[derive(Clone)]
pub(super) struct Owners(BTreeMap<GroupId, RangeDescriptor>);

impl Owners {
    pub(super) fn of(census: &Census) -> Self {
        let described = |group| Some((group, census.descriptor(group)?.clone()));
        Self(census.groups().into_iter().filter_map(described).collect())
    }

    /// Becomes what it would be after these ranges have replaced any with their IDs.
    pub(super) fn with(mut self, restored: impl IntoIterator<Item = (GroupId, RangeDescriptor)>) -> Self {
        self.0.extend(restored);
        self
    }

    pub(super) fn gaps(&self) -> Vec<OwnershipFault> {
        let mut faults = ownership_faults(self.0.iter().map(|(group, keys)| (*group, keys)));
        faults.retain(|fault| fault.owners.is_empty());
        faults
    }

    /// The first gaps in the key spaces of these groups. A retired range may yet take back one that starts where it does.
    pub(super) fn lasting_gaps(&self, groups: impl Iterator<Item = GroupId>) -> Vec<OwnershipFault> {
        let spaces = BTreeSet::from_iter(groups.filter_map(|group| Some(&self.0.get(&group)?.space)));
        let retired = self.0.values().filter(|keys| keys.state == RangeState::Retired);
        let retired = BTreeSet::from_iter(retired.map(|keys| (&keys.space, &keys.start)));
        let lasts = |gap: &OwnershipFault| spaces.contains(&gap.space) && !retired.contains(&(&gap.space, &gap.start));
        self.gaps().into_iter().filter(lasts).take(FAULTS_MAX).collect()
    }

    /// Fails if one of the `replaced` ranges has keys that nothing owns `after` the restore.
    pub(super) fn check_kept(
        &self,
        replaced: impl Iterator<Item = GroupId>,
        after: &Self,
    ) -> Result<(), OnlineRestoreError> {
        let gaps = after.gaps();
        for (group, keys) in replaced.filter_map(|group| Some((group, self.0.get(&group)?))) {
            if let Some(gap) = gaps.iter().find(|gap| keys.state != RangeState::Retired && meets(gap, keys)) {
                return Err(OnlineRestoreError::RangeHasGrown { group, gap: Box::new(gap.clone()) });
            }
        }
        Ok(())
    }

    /// The error of a restore that has no group to restore. It reads the `exports` only if keys lack an owner.
    pub(super) fn refusal(&self, mut exports: impl Iterator<Item = (GroupId, RangeDescriptor)>) -> OnlineRestoreError {
        let gaps = self.lasting_gaps(self.0.keys().copied());
        let has_gap = |(group, keys): (GroupId, RangeDescriptor)| {
            let gap = gaps.iter().find(|gap| keys.state != RangeState::Retired && meets(gap, &keys))?;
            Some(OnlineRestoreError::RangeHasShrunk { group, gap: Box::new(gap.clone()) })
        };
        let found = if gaps.is_empty() { None } else { exports.find_map(has_gap) };
        found.unwrap_or(OnlineRestoreError::NothingToRestore)
    }
}
