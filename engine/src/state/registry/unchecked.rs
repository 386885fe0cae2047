//! The groups whose replicas were restored offline, and wait for the cluster layer to check them.
//!
//! Invariant: such a replica neither campaigns nor stops the replicas of an earlier epoch. It votes and follows, since a
//! member that campaigns has passed the checks. So it counts as checked from its first leader on, also once it has stopped.

use longboat_raft::GroupId;
use parking_lot::Mutex;
use std::collections::BTreeSet;

/// The unchecked groups of a host. The cluster layer stores them.
#[derive(Debug, Default)]
pub struct Unchecked(Mutex<BTreeSet<GroupId>>);

impl Unchecked {
    /// Whether the group's replica is kept from campaigning.
    pub fn contains(&self, group: GroupId) -> bool {
        self.0.lock().contains(&group)
    }

    /// The groups.
    pub fn groups(&self) -> BTreeSet<GroupId> {
        self.0.lock().clone()
    }

    /// Adds groups whose replicas have not started.
    pub fn extend(&self, groups: impl IntoIterator<Item = GroupId>) {
        self.0.lock().extend(groups);
    }

    /// Lets the group's replica campaign, from its next round on.
    pub fn remove(&self, group: GroupId) {
        self.0.lock().remove(&group);
    }
}
