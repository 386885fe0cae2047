//! Exports the captured state of a [pin](crate::group::pin).
//!
//! Such an export is not a snapshot request of its replica, so saves and compactions go on beside it. The backup limits
//! how many exports run.

use crate::group::GroupShared;
use crate::group::pin::{Capture, ExportOrder};
use crate::mailbox::MachineJob;
use crate::snapshot::SnapshotIo;
use crate::snapshot::save::{failure_of, report_failure, spool_limits};
use crate::state::snapshots::stalls::HeldPermit;
use longboat_raft::SnapshotMeta;
use longboat_rsm::snapshot::{Content, Prepared, PublishJob, SaveJob, SaveTask, SnapshotError, SnapshotHeader};
use std::sync::{Arc, mpsc};

impl SnapshotIo {
    /// Wraps a prepared state, whose log position and members are in `meta`, so that it can be exported later. The
    /// result keeps neither the replica nor the host alive.
    pub(crate) fn capture(
        self: &Arc<Self>,
        shared: &Arc<GroupShared>,
        meta: SnapshotMeta,
        prepared: Prepared,
    ) -> Capture {
        let io = Arc::downgrade(self);
        let shared = Arc::downgrade(shared);
        let export = move |prepared, order| {
            if let Some((io, shared)) = io.upgrade().zip(shared.upgrade()) {
                io.export_pinned(&shared, meta, prepared, order);
            }
        };
        Capture { prepared, export: Box::new(export) }
    }

    fn export_pinned(&self, shared: &Arc<GroupShared>, meta: SnapshotMeta, prepared: Prepared, order: ExportOrder) {
        let ExportOrder { dir, stop, mut reply } = order;
        let index = meta.pos.index;
        let header = SnapshotHeader {
            group: shared.group,
            epoch: shared.epoch(),
            meta,
            kind: shared.machine.kind(),
            content: Content::Full,
            compression: shared.compression,
            ..SnapshotHeader::default()
        };
        let job = if prepared.holds_machine() { MachineJob::Alone } else { MachineJob::ExportedView };
        if job == MachineJob::ExportedView {
            self.host.mailboxes.apply(shared.apply_worker()).queue.exports(shared);
        }
        let watcher = Arc::downgrade(shared);
        let mut finish = move |result: Result<(), SnapshotError>| {
            let outcome = result.map(|()| index).map_err(failure_of);
            if let (Err(error), Some(shared)) = (&outcome, watcher.upgrade()) {
                report_failure(&shared, index, error);
            }
            reply.resolve(outcome);
        };
        let (written, writers) = mpsc::channel();
        let replica = Arc::clone(shared);
        let spawner = Arc::clone(&self.spawner);
        let stop_publishing = Arc::clone(&stop);
        let on_done = move |result: Result<_, SnapshotError>| {
            replica.job_done(job);
            match writers.try_recv() {
                Ok(writer) => {
                    spawner.spawn_detached(Box::new(PublishJob::new(writer, stop_publishing, Box::new(finish))))
                }
                Err(_) => finish(result.and(Err(SnapshotError::Stopped))),
            }
        };
        let task = SaveTask {
            prepared,
            header,
            replica: shared.replica,
            store: self.store.clone(),
            export_to: Some(dir),
            stop,
            on_done: Box::new(on_done),
        };
        let job = SaveJob::new(task).spooling(spool_limits(shared), written);
        self.spawner.spawn_apart(self.watched(shared, HeldPermit::Nothing, job));
    }
}
