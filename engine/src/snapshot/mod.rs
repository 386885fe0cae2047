//! Snapshot I/O: the pool jobs that save, recover, send, receive and delete snapshots.
//!
//! `replica::snapshot` decides when they run, and describes the steps of a request.
//!
//! Invariant: files that a durable record refers to are deleted only after another record has replaced it.

pub(crate) mod gc;
mod pinned;
pub mod receive;
mod recover;
pub(crate) mod save;
pub(crate) mod send;
mod space;
mod window;

use crate::group::GroupShared;
use crate::group::machine_close::MachineUse;
use crate::snapshot::receive::Receives;
use crate::snapshot::send::Sends;
use crate::state::HostShared;
use crate::state::snapshots::save_permits::SavePermits;
use crate::state::snapshots::save_turns::SaveTurns;
use crate::state::snapshots::send_permits::SendPermits;
use crate::state::snapshots::stalls::HeldPermit;
use ahash::{AHashMap, AHashSet};
use longboat_io::{Job, Spawner};
use longboat_logdb::LogReader;
use longboat_raft::{GroupId, Index, Time};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_transport::Transport;
use parking_lot::Mutex;
use std::sync::Arc;

/// What a replica needs to know of a received file before it is loaded.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Received {
    pub(crate) bytes: u64,
    pub(crate) lease_nanos: Option<u64>,
}

/// The files, pools and transport that snapshot jobs use.
pub struct SnapshotIo {
    pub(crate) host: Arc<HostShared>,
    store: SnapshotStore,
    /// The snapshot pool.
    pub spawner: Arc<dyn Spawner>,
    /// Runs checkpoints, clients' log queries and small durable writes.
    pub(crate) housekeeping: Arc<dyn Spawner>,
    /// Runs the cold reads that replication and applying wait for.
    pub(crate) cold_reads: Arc<dyn Spawner>,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) reader: Arc<dyn LogReader>,
    pub(crate) sends: Sends,
    pub(crate) send_permits: Arc<SendPermits>,
    /// Limits concurrent saves.
    pub save_permits: Arc<SavePermits>,
    /// Limits concurrent exports, which may wait for their volume and so must not hold up saves.
    pub(crate) export_permits: Arc<SavePermits>,
    pub(crate) save_turns: Arc<SaveTurns>,
    receives: Receives,
    /// The received files that are not recorded yet.
    received: Mutex<AHashMap<(GroupId, Index), Received>>,
    /// Individual snapshots being deleted, whose names must not be reused yet.
    removing: Arc<Mutex<AHashSet<(GroupId, Index)>>>,
}

impl SnapshotIo {
    /// Snapshots of one host.
    pub fn new(
        host: Arc<HostShared>,
        store: SnapshotStore,
        [spawner, housekeeping, cold_reads]: [Arc<dyn Spawner>; 3],
        transport: Arc<dyn Transport>,
        reader: Arc<dyn LogReader>,
    ) -> Arc<Self> {
        Arc::new(Self {
            store: store.with_wrapped_disk(|disk, root| host.vitals.snapshot_calls.watch(disk, Some(root))),
            spawner,
            housekeeping,
            cold_reads,
            transport,
            reader,
            save_permits: SavePermits::new(host.config.snapshot_saves_max),
            export_permits: SavePermits::for_exports(host.config.snapshot_saves_max),
            save_turns: Arc::default(),
            send_permits: SendPermits::new(host.config.snapshot_sends_max),
            sends: Sends::new(host.config.snapshot_send_bytes_per_s),
            receives: Receives::new(host.config.snapshot_receive_bytes_per_s),
            host,
            received: Mutex::default(),
            removing: Arc::default(),
        })
    }

    /// The files.
    pub fn store(&self) -> &SnapshotStore {
        &self.store
    }

    /// Whether the files of a delivered snapshot were received.
    pub(crate) fn has_received(&self, group: GroupId, index: Index) -> bool {
        self.received.lock().contains_key(&(group, index))
    }

    /// Claims a received snapshot file, to record or discard it.
    pub(crate) fn take_received(&self, group: GroupId, index: Index) -> Option<Received> {
        self.received.lock().remove(&(group, index))
    }

    /// The lease setting in a snapshot, if the snapshot can be read. A replica that is elected while it loads the
    /// snapshot would otherwise have to wait for the longest possible lease. Blocks on the disk.
    pub(crate) fn lease_nanos(&self, shared: &GroupShared, index: Index) -> Option<u64> {
        let lineage = self.store.open(shared.group, shared.replica, index).and_then(|mut reader| reader.lineage());
        lineage.ok().map(|lineage| lineage.lease_nanos())
    }

    /// Checks for state machines that have stalled on the pool.
    pub fn check_stalls(&self, now: Time) {
        self.host.snapshot_stalls.check(&self.host, &*self.spawner, now);
        self.save_turns.review(now, self.host.config.snapshot_stall_nanos);
        self.save_permits.drop_aborted();
        self.export_permits.drop_aborted();
        if !self.spawner.is_stuck() {
            self.save_permits.resume();
        }
    }

    /// Runs a job that calls the replica's state machine, under the stall watch.
    pub(crate) fn spawn_watched(&self, shared: &Arc<GroupShared>, place: HeldPermit, job: impl Job) {
        self.spawner.spawn(self.watched(shared, place, job));
    }

    fn watched(&self, shared: &Arc<GroupShared>, place: HeldPermit, job: impl Job) -> Box<dyn Job> {
        self.host.snapshot_stalls.watch(shared, place, MachineUse::during(shared, job))
    }
}

impl std::fmt::Debug for SnapshotIo {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotIo").field("store", &self.store).finish_non_exhaustive()
    }
}
