//! A host's bookkeeping of splits: the child IDs that it has reserved or is creating, and the hook that creates them.
//!
//! Nothing here is durable. A reservation only makes a conflict over a child's ID fail early. Without a reservation,
//! the origin check in `host::split` still keeps such a conflict safe.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::state::HostShared;
use crate::state::registry::deferrals::Deferrals;
use crate::state::registry::unstarted::Unstarted;
use longboat_logdb::GroupState;
use longboat_raft::{GroupId, GroupIdentity, History, LogPos, Time};
use longboat_rsm::SplitRefusal;
use longboat_rsm::split::SplitBegin;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

/// The most child IDs that a host reserves at a time.
const RESERVATIONS_MAX: usize = 65_536;
/// How long after a reservation the parent's replica is expected to create the child.
const EXPECTED_NANOS: u64 = 5_000_000_000;

/// The splits that concern a host.
#[derive(Default)]
pub struct Splits {
    reserved: Mutex<BTreeMap<GroupId, Reservation>>,
    /// The parent and child of each [`SplitTask`].
    seeding: Mutex<Vec<(GroupId, GroupId)>>,
    pub(super) unstarted: Unstarted,
    pub(crate) deferrals: Deferrals,
    runner: OnceLock<Weak<dyn SplitRunner>>,
}

#[derive(Clone, Copy)]
struct Reservation {
    parent: GroupId,
    since: Time,
    until: Time,
}

/// Applies committed splits. Implemented by the layer that can start replicas.
pub(crate) trait SplitRunner: Send + Sync {
    /// Applies the split with exclusive use of the parent's state machine, and then releases the state machine by
    /// reporting `MachineJob::Alone`. If the split could not be applied, the parent is closed before that release.
    fn run(self: Arc<Self>, task: SplitTask);

    /// Deletes the storage of the children that a replica has split off and not started, then requests the write of the
    /// replica's tombstone.
    fn abandon_children(self: Arc<Self>, parent: GroupState, reply: Reply<()>);
}

impl Splits {
    /// Whether a local parent replica is about to create this group.
    pub fn is_seeding(&self, child: GroupId) -> bool {
        self.seeding.lock().iter().any(|task| task.1 == child)
    }

    /// The groups that the local replica of `parent` is about to create.
    pub fn seeded_by(&self, parent: GroupId) -> Vec<GroupId> {
        self.seeding.lock().iter().filter(|task| task.0 == parent).map(|task| task.1).collect()
    }

    /// Whether a split has reserved this ID, or is about to create the group.
    pub fn is_reserved(&self, child: GroupId, now: Time) -> bool {
        self.reserved.lock().get(&child).is_some_and(|held| now < held.until) || self.is_seeding(child)
    }

    /// Reserves the ID `child` for a split of `parent`. Returns false if another parent has reserved the ID. If the
    /// table is full, returns true without reserving.
    pub fn reserve(&self, parent: GroupId, child: GroupId, now: Time, until: Time) -> bool {
        let mut reserved = self.reserved.lock();
        reserved.retain(|_, held| now < held.until);
        if reserved.get(&child).is_some_and(|held| held.parent != parent) {
            return false;
        }
        if reserved.len() < RESERVATIONS_MAX {
            reserved.insert(child, Reservation { parent, since: now, until });
        }
        true
    }

    /// Ends the reservation of `child`, if `parent` has it.
    pub fn release(&self, parent: GroupId, child: GroupId) {
        let mut reserved = self.reserved.lock();
        if reserved.get(&child).is_some_and(|held| held.parent == parent) {
            reserved.remove(&child);
        }
    }

    pub(crate) fn set_runner(&self, runner: Weak<dyn SplitRunner>) {
        assert!(self.runner.set(runner).is_ok(), "a host has one split runner");
    }

    /// The runner, unless the host has closed.
    pub(crate) fn runner(&self) -> Option<Arc<dyn SplitRunner>> {
        self.runner.get()?.upgrade()
    }
}

impl HostShared {
    /// Whether the group's replica was removed from this host.
    pub fn has_tombstone(&self, group: GroupId) -> bool {
        self.registry.stored(group).is_some_and(|stored| stored.removed)
            || self.factories.is_deleted(group)
            || self.factories.is_merged(group)
    }

    /// Whether a local replica is likely to create this group soon by a split. Joining the group by invitation instead
    /// would cause a needless snapshot transfer.
    pub fn expects_child(&self, group: GroupId) -> bool {
        let (now, held) = (self.clock.now(), self.splits.reserved.lock().get(&group).copied());
        let recent = held.filter(|held| now < held.until.min(held.since.plus_nanos(EXPECTED_NANOS)));
        recent.and_then(|held| self.group(held.parent)).is_some_and(|parent| !parent.witness)
            || self.splits.is_seeding(group)
    }

    /// Whether this host has or had a replica of the group, or may create one by a split of a group other than
    /// `parent`.
    ///
    /// A pending split of `parent` itself does not count: it may have been refused already, and the parent's leader
    /// admits no other split until it has ended.
    pub fn has_used(&self, parent: GroupId, group: GroupId) -> bool {
        // Check the states in the order in which a child passes through them, so that a child that changes state
        // meanwhile is not missed.
        let is_seeded_by_other = self.splits.seeding.lock().iter().any(|task| task.0 != parent && task.1 == group);
        is_seeded_by_other
            || !matches!(self.registry.find(group), (None, None))
            || self.registry.is_quarantined(group)
            || self.factories.is_merged(group)
    }
}

/// A committed split that a parent replica has yet to apply. Its child counts as being seeded while this task exists.
#[derive(Debug)]
pub struct SplitTask {
    pub(crate) parent: Arc<GroupShared>,
    pub(crate) pos: LogPos,
    pub(crate) begin: SplitBegin,
}

impl SplitTask {
    pub(crate) fn new(parent: Arc<GroupShared>, pos: LogPos, begin: SplitBegin) -> Self {
        parent.host.splits.seeding.lock().push((parent.group, begin.child));
        Self { parent, pos, begin }
    }

    /// The child's history. Its fingerprint covers the origin: the parent, its epoch and the split's position.
    pub(crate) fn child_history(&self) -> History {
        let parent = GroupIdentity::new(self.parent.group, self.parent.epoch());
        parent.child(self.begin.child, self.pos, &self.begin.members).history
    }
}

impl Drop for SplitTask {
    fn drop(&mut self) {
        let mut seeding = self.parent.host.splits.seeding.lock();
        if let Some(at) = seeding.iter().position(|task| *task == (self.parent.group, self.begin.child)) {
            seeding.swap_remove(at);
        }
    }
}

/// What a parent replica did at a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SplitOutcome {
    /// The state machine has dropped the child's part.
    Accepted,
    /// The state machine refused.
    Refused(SplitRefusal),
    /// The state machine's storage already reflected the split. The value says whether the split was accepted, or is
    /// `None` if that cannot be inferred from the host's replicas.
    Stored(Option<bool>),
}
