//! What the replicas of one key space share on a host.

use crate::client::route::lacks_space;
use crate::host::changes::Recorders;
use crate::host::load::Meters;
use crate::host::store::Storage;
use crate::model::descriptor::{Descriptor, State, Version};
use crate::model::names::first_group;
use crate::model::notes::Notes;
use longboat::{GroupId, Index, SnapshotOptions};
use longboat_cluster::monitor::EventCounts;
use longboat_engine::state::storage_reads::StorageReads;
use longboat_engine::{GroupShared, HostShared};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// How long a snapshot may wait for its turn.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) split_bytes: u64,
    pub(crate) log_bytes: u64,
    /// Zero turns automatic merges off.
    pub(crate) merge_bytes: u64,
    pub(crate) merge_delay: Duration,
}

impl Limits {
    /// The size up to which two ranges merge by themselves. The merged range is then far below the size at which it
    /// would split again.
    pub(crate) fn merged_bytes_max(self) -> u64 {
        self.merge_bytes.min(self.split_bytes / 4)
    }
}

pub(crate) struct Space {
    pub(crate) name: String,
    pub(crate) factory: String,
    pub(crate) limits: Limits,
    pub(crate) storage: Arc<Storage>,
    pub(super) storage_reads: Arc<StorageReads>,
    pub(super) meters: Arc<Meters>,
    pub(super) recorders: Arc<Recorders>,
    pub(crate) events: Arc<EventCounts>,
    host: Weak<HostShared>,
    /// The stored replicas that the `placement` file did not list when the host opened, for example because the file
    /// was lost.
    unrecorded: BTreeSet<GroupId>,
    open: Mutex<BTreeMap<GroupId, Local>>,
    held_until: Mutex<Duration>,
    /// The replicas whose size may have changed.
    pub(crate) resized: Notes<GroupId>,
    /// The replicas that may have become small enough to merge.
    pub(crate) shrunk: Notes<GroupId>,
    /// The replicas that have started, or have applied entries that a restart would replay unless a snapshot is taken.
    pub(crate) written: Notes<GroupId>,
    /// The replicas that have left [`State::Serving`].
    pub(crate) unsettled: Notes<GroupId>,
}

/// What a replica has applied. Use this state only to schedule work: during a recovery, the state may never have been
/// committed.
#[derive(Clone)]
pub(crate) struct Local {
    pub(crate) state: State,
    pub(crate) version: Version,
    pub(crate) changed_at: Duration,
    busy_at: Duration,
}

impl Space {
    pub(crate) fn new(
        name: &str,
        factory: &str,
        limits: Limits,
        storage: Arc<Storage>,
        meters: Arc<Meters>,
        recorders: Arc<Recorders>,
        host: Weak<HostShared>,
    ) -> Self {
        let (open, held_until, resized, shrunk, written, unsettled) = Default::default();
        let is_unrecorded = |host: Arc<HostShared>, group| {
            host.hosted_replica(group).is_some_and(|own| host.factories.record_of(group, own.replica).is_none())
        };
        let mut unrecorded = BTreeSet::from_iter(
            storage.directory().keys().filter(|(space, ..)| space == name).map(|(.., group)| *group),
        );
        // A crash may have lost all rows of the first group. The group's log then restores them.
        unrecorded.insert(first_group(name));
        unrecorded.retain(|group| host.upgrade().is_some_and(|host| is_unrecorded(host, *group)));
        Self {
            unrecorded,
            name: name.to_owned(),
            factory: factory.to_owned(),
            limits,
            storage,
            meters,
            recorders,
            events: Arc::default(),
            storage_reads: host.upgrade().map(|host| host.storage_reads()).unwrap_or_default(),
            host,
            open,
            held_until,
            resized,
            shrunk,
            written,
            unsettled,
        }
    }

    /// Whether the group is a range of this key space, although the engine has no record of the group's key space.
    pub(crate) fn adopts(&self, group: GroupId) -> bool {
        self.unrecorded.contains(&group)
    }

    pub(super) fn host(&self) -> io::Result<Arc<HostShared>> {
        self.host.upgrade().ok_or_else(|| io::Error::other("the host is closed"))
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.host.upgrade().is_some_and(|host| lacks_space(&host, host.config.host))
    }

    /// The time on the host's clock.
    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.host.upgrade().map_or(0, |host| host.clock.now().0))
    }

    /// The host's wall-clock time, in nanoseconds since 1970.
    pub(super) fn unix_nanos(&self) -> u64 {
        self.host.upgrade().map_or(0, |host| host.clock.unix_nanos())
    }

    /// The groups whose storage is open and has a range.
    pub(crate) fn groups(&self) -> Vec<GroupId> {
        self.open.lock().keys().copied().collect()
    }

    pub(crate) fn replica(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.host.upgrade()?.group(group)
    }

    pub(crate) fn leads(&self, group: GroupId) -> bool {
        self.replica(group).is_some_and(|replica| replica.leader().is_some_and(|(_, leader)| leader == replica.replica))
    }

    /// The group's replica, if its storage is open and has a range.
    pub(crate) fn local(&self, group: GroupId) -> Option<Local> {
        self.open.lock().get(&group).cloned()
    }

    /// Records a replica's new descriptor, and tells the tasks that may have work.
    pub(super) fn changed(&self, group: GroupId, descriptor: &Descriptor) {
        let (now, mut open) = (self.now(), self.open.lock());
        let busy_at = open.get(&group).map_or(now, |local| local.busy_at);
        let (state, version) = (descriptor.state().clone(), descriptor.version());
        open.insert(group, Local { state, version, changed_at: now, busy_at });
        drop(open);
        self.resized.add(group);
        if descriptor.is_idle() { self.note_shrunk(group) } else { self.unsettled.add(group) }
    }

    pub(super) fn closed(&self, group: GroupId) {
        self.open.lock().remove(&group);
    }

    /// Notes that the replica has split or has written much, which postpones its merges and has its size reconsidered.
    pub(super) fn note_busy(&self, group: GroupId) {
        self.postpone_merges(group);
        self.resized.add(group);
    }

    /// Keeps the group's range from merging by itself for `merge_delay`, if the group belongs to this key space.
    pub(crate) fn postpone_merges(&self, group: GroupId) {
        let now = self.now();
        self.open.lock().entry(group).and_modify(|local| local.busy_at = now);
    }

    pub(crate) fn note_shrunk(&self, group: GroupId) {
        if self.limits.merge_bytes > 0 {
            self.shrunk.add(group);
        }
    }

    /// How much longer the replica must go without a split or heavy load before its range may merge automatically.
    pub(crate) fn time_to_calm(&self, group: GroupId) -> Duration {
        let busy_at = self.open.lock().get(&group).map(|local| local.busy_at);
        busy_at.map_or(Duration::ZERO, |at| self.limits.merge_delay.saturating_sub(self.now().saturating_sub(at)))
    }

    /// Asks this host to start no split or merge for a while, so that a check of key ownership can read all descriptors
    /// twice and find them unchanged.
    pub(crate) fn hold(&self, duration: Duration) {
        let (until, mut held_until) = (self.now().saturating_add(duration), self.held_until.lock());
        *held_until = until.max(*held_until);
    }

    pub(crate) fn is_held(&self) -> bool {
        self.now() < *self.held_until.lock()
    }

    /// Asks for a snapshot, which compacts the log at most through an index if one is given. Returns whether the
    /// request was accepted.
    pub(crate) fn snapshot(&self, group: GroupId, compact_through: Option<Index>) -> bool {
        let Some(replica) = self.replica(group) else { return false };
        let options = SnapshotOptions::default();
        let options = compact_through.map_or(options.clone(), |index| options.with_compaction_index(index));
        replica.enqueue_snapshot(options, replica.deadline_after(SNAPSHOT_TIMEOUT)).is_ok()
    }

    /// Stops a replica whose rows are corrupt, so that the other replicas answer and the controller replaces it. If the
    /// group would lose its quorum without the replica, the replica keeps serving its intact rows.
    pub(super) fn lookup_failed(&self, group: GroupId, error: &io::Error) {
        let Some(host) = self.host.upgrade().filter(|_| error.kind() == io::ErrorKind::InvalidData) else { return };
        let Some(replica) = host.group(group) else { return };
        let members = replica.membership();
        let is_up = |id| members.host_of(id).is_some_and(|on| !host.health_of(on).is_unfit());
        let others = members.voters.difference(&members.witnesses).filter(|id| **id != replica.replica && is_up(**id));
        if 2 * others.count() > members.voters.len() {
            replica.machine_failed(format!("its rows are corrupt: {error}"));
        }
    }
}
