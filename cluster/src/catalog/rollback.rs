//! The catalog's record of a rollback that has begun. Pure and deterministic.
//!
//! Invariant: while a rollback is recorded, it holds the lock, so no merge or backup runs.

use super::{GroupRecord, GroupState};
use longboat_raft::{GroupEpoch, GroupId, History, HostId};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// The feature level from which the catalog records rollbacks.
pub(crate) const ROLLBACK_LEVEL: u32 = 5;

/// What is left to do once the exports of a rollback are staged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rollback {
    /// The token of the rollback's lock.
    pub(crate) token: u64,
    /// The groups to stop, each with an epoch. All replicas of earlier epochs are stopped.
    pub(crate) ended: BTreeMap<GroupId, GroupEpoch>,
    /// The hosts that were known to have replicas of those groups.
    pub(crate) hosts: BTreeSet<HostId>,
    /// The records that take effect once those replicas have stopped.
    pub(crate) records: Vec<(GroupId, GroupRecord)>,
    /// The groups whose old state only a running replica can copy, because their storage holds it.
    pub(crate) on_disk: BTreeSet<GroupId>,
}

impl Rollback {
    /// The groups that begin again from their exports, with their new histories.
    pub(crate) fn restored(&self) -> impl Iterator<Item = (GroupId, History)> {
        let new = self.records.iter().filter(|(_, record)| record.state == GroupState::Live && !record.is_displaced());
        new.map(|(group, record)| (*group, record.history()))
    }

    /// The recorded children of the groups to stop, or `None` while a child is being split off.
    pub(crate) fn children(&self, groups: &BTreeMap<GroupId, GroupRecord>) -> Option<Vec<GroupId>> {
        let is_child = |record: &GroupRecord| record.parent.is_some_and(|parent| self.ended.contains_key(&parent));
        let children = groups.iter().filter(|(_, record)| is_child(record) && !record.is_deleted());
        children.map(|(child, record)| (record.state != GroupState::Splitting).then_some(*child)).collect()
    }
}
