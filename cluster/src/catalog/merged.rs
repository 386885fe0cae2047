//! The groups that were merged into others and deleted in their first epoch. A queue leaves them without end, so they are
//! kept as intervals of IDs in place of records. IDs are allocated in order, so mostly the live groups part the intervals.

use super::{GroupRecord, GroupState};
use longboat_engine::config::FIRST_EPOCH;
use longboat_raft::{GroupId, Index};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// What is known of each of them.
static RECORD: GroupRecord = GroupRecord {
    state: GroupState::Deleted,
    factory: None,
    epoch: FIRST_EPOCH,
    origin: 0,
    parent: None,
    hosts: Vec::new(),
    change_id: Index::ZERO,
    voters: 0,
    is_regrowing: false,
};

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Merged {
    /// The first and the last ID of each interval.
    intervals: BTreeMap<u64, u64>,
    /// The factories that those groups had.
    factories: BTreeSet<String>,
}

impl Merged {
    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    pub(super) fn record(&self, group: GroupId) -> Option<&'static GroupRecord> {
        self.intervals.range(..=group.0).next_back().filter(|(_, last)| group.0 <= **last).map(|_| &RECORD)
    }

    /// Whether a reported replica may belong to one of them. Their origins are forgotten, so only its factory can tell.
    pub(super) fn may_own(&self, report: &GroupRecord) -> bool {
        report.factory.as_ref().is_some_and(|factory| self.factories.contains(factory))
    }

    pub(super) fn insert(&mut self, group: GroupId, factory: Option<String>) {
        self.factories.extend(factory);
        if self.record(group).is_some() {
            return;
        }
        let before = self.intervals.range(..group.0).next_back().filter(|(_, last)| **last + 1 == group.0);
        let first = before.map_or(group.0, |(first, _)| *first);
        let last = group.0.checked_add(1).and_then(|next| self.intervals.remove(&next));
        self.intervals.insert(first, last.unwrap_or(group.0));
    }
}
