//! A *hold* pauses new commands in their client queues, while a backup establishes the point in time that it captures.
//! `step::held` enforces the holds.
//!
//! Invariants: a hold is neither stored nor replicated, and ends by itself at its deadline. The catalog's commands are
//! never paused. No safety property depends on a hold.

use crate::state::HostShared;
use longboat_raft::{GroupId, Time};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

/// The holds of one host.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// The latest deadline among the holds, so that a worker needs no lock while nothing is held.
    until: AtomicU64,
    by_owner: Mutex<BTreeMap<u64, Hold>>,
}

#[derive(Debug)]
struct Hold {
    until: Time,
    /// `None` stands for all groups.
    groups: Option<BTreeSet<GroupId>>,
}

impl Holds {
    /// When the last hold ends, or has ended.
    pub(crate) fn until(&self) -> Time {
        Time(self.until.load(Ordering::Acquire))
    }
}

impl HostShared {
    /// Pauses the new commands of `groups`, or of all groups, until `until`. Replaces the earlier hold of `owner`, so a
    /// deadline in the past releases that hold. Returns whether a new hold has begun.
    pub fn hold_commands(&self, owner: u64, groups: Option<BTreeSet<GroupId>>, until: Time) -> bool {
        let now = self.clock.now();
        let mut holds = self.holds.by_owner.lock();
        let earlier = holds.insert(owner, Hold { until, groups });
        holds.retain(|_, hold| now < hold.until);
        let latest = holds.values().map(|hold| hold.until).max().unwrap_or(Time::ZERO);
        self.holds.until.store(latest.0, Ordering::Release);
        drop(holds);
        self.mailboxes.wake_step_workers();
        now < until && earlier.is_none()
    }

    /// Whether the new commands of `group` wait for the end of a hold.
    pub fn holds_commands(&self, group: GroupId, now: Time) -> bool {
        let covers = |hold: &Hold| now < hold.until && hold.groups.as_ref().is_none_or(|set| set.contains(&group));
        !self.factories.is_catalog(group) && self.holds.by_owner.lock().values().any(covers)
    }
}
