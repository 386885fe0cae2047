//! The groups whose replicas on this host a restore is retiring or installing.

use longboat_raft::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The groups that are being imported. During its import, a group may briefly have no replica although it exists.
#[derive(Default)]
pub struct Imports(Mutex<BTreeSet<GroupId>>);

impl Imports {
    /// Adds the group. Returns false if another task has added it.
    pub fn begin(&self, group: GroupId) -> bool {
        self.0.lock().insert(group)
    }

    /// Removes the group.
    pub fn end(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }

    /// Whether the group is being imported. Check this before looking up the group's replica, which may be missing
    /// during the import.
    pub fn contains(&self, group: GroupId) -> bool {
        self.0.lock().contains(&group)
    }
}
