//! The replicas whose state machines wait for another group on this host to give up their keys.

use longboat_raft::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeMap;

/// What an operator can do about a deferred replica.
pub(crate) const REMEDY: &str = "wait for the other group's replica on this host; if it is stopped, start or remove it";

/// For each group, how many times in a row it was deferred, and the reason for the last deferral.
#[derive(Default)]
pub(crate) struct Deferrals(Mutex<BTreeMap<GroupId, (u32, String)>>);

impl Deferrals {
    /// Counts a deferral, and returns the group's count.
    pub(crate) fn add(&self, group: GroupId, reason: &str) -> u32 {
        let mut groups = self.0.lock();
        let count = groups.get(&group).map_or(1, |(count, _)| count + 1);
        groups.insert(group, (count, reason.to_owned()));
        count
    }

    /// Returns whether the group was waiting.
    pub(crate) fn remove(&self, group: GroupId) -> bool {
        self.0.lock().remove(&group).is_some()
    }

    /// The waiting groups, and their reasons.
    pub(crate) fn list(&self) -> BTreeMap<GroupId, String> {
        self.0.lock().iter().map(|(group, (_, reason))| (*group, reason.clone())).collect()
    }
}
