//! `MergedGroups`: the groups that were merged into others, and deleted in their first epoch.
//!
//! A key space that is used as a queue merges ranges without end. So the catalog and each host store intervals of
//! merged group IDs, instead of a record per group. IDs are allocated in order, so the gaps between the intervals are
//! mostly the live groups.

use longboat_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

/// A set of merged groups. It is stored and sent, so the order of its fields is fixed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergedGroups {
    /// The first and the last ID of each interval. No two intervals are adjacent.
    intervals: BTreeMap<u64, u64>,
    /// The factories that the merged groups had.
    factories: BTreeSet<String>,
}

impl MergedGroups {
    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Whether the set contains this group.
    pub fn contains(&self, group: GroupId) -> bool {
        self.intervals.range(..=group.0).next_back().is_some_and(|(_, last)| group.0 <= *last)
    }

    /// Whether some group in the set belonged to this factory. The set does not store the groups' origins, so the
    /// factory is the only remaining evidence of a group's identity.
    pub fn has_factory(&self, factory: Option<&str>) -> bool {
        factory.is_some_and(|factory| self.factories.contains(factory))
    }

    /// The intervals of the groups' IDs, in ascending order.
    pub fn intervals(&self) -> impl Iterator<Item = RangeInclusive<GroupId>> {
        let valid = self.intervals.iter().filter(|(first, last)| first <= last);
        valid.map(|(first, last)| GroupId(*first)..=GroupId(*last))
    }

    /// Adds a group.
    pub fn insert(&mut self, group: GroupId, factory: Option<String>) {
        self.factories.extend(factory);
        self.add(group..=group);
    }

    /// Adds the groups of another set.
    pub fn union(&mut self, other: &Self) {
        self.factories.extend(other.factories.iter().cloned());
        other.intervals().for_each(|ids| self.add(ids));
    }

    /// Returns the intersection of this set and `groups`.
    #[must_use]
    pub fn among(&self, groups: impl IntoIterator<Item = GroupId>) -> Self {
        self.with(groups.into_iter().filter(|group| self.contains(*group)).map(|group| group..=group))
    }

    /// Divides the set into sets of at most `intervals_max` intervals.
    pub fn parts(&self, intervals_max: usize) -> Vec<Self> {
        Vec::from_iter(self.intervals()).chunks(intervals_max).map(|part| self.with(part.iter().cloned())).collect()
    }

    fn with(&self, intervals: impl Iterator<Item = RangeInclusive<GroupId>>) -> Self {
        let mut part = Self { intervals: BTreeMap::new(), factories: self.factories.clone() };
        intervals.for_each(|ids| part.add(ids));
        part
    }

    fn add(&mut self, ids: RangeInclusive<GroupId>) {
        let (mut first, mut last) = (ids.start().0, ids.end().0);
        while let Some((&start, &end)) = self.intervals.range(..=last.saturating_add(1)).next_back()
            && end.saturating_add(1) >= first
        {
            self.intervals.remove(&start);
            (first, last) = (first.min(start), last.max(end));
        }
        self.intervals.insert(first, last);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(ids: &[u64]) -> MergedGroups {
        let mut set = MergedGroups::default();
        ids.iter().for_each(|id| set.insert(GroupId(*id), None));
        set
    }

    #[test]
    fn intervals_that_touch_become_one() {
        let mut set = of(&[1, 3, 2, 2, 7, 9, u64::MAX]);
        assert_eq!(set.intervals, [(1, 3), (7, 7), (9, 9), (u64::MAX, u64::MAX)].into());
        set.union(&of(&[0, 6, 7, 8, 9, 10]));
        assert_eq!(set.intervals, [(0, 3), (6, 10), (u64::MAX, u64::MAX)].into());
        assert_eq!(set.among([3, 4, 6, 7].map(GroupId)), of(&[3, 6, 7]));
        assert_eq!(set.parts(2), [of(&[0, 1, 2, 3, 6, 7, 8, 9, 10]), of(&[u64::MAX])]);
    }
}
