//! The wait between writing a snapshot's file (step 2) and recording it (step 3), until the on-disk state machine has
//! synced its storage. A waiting snapshot occupies no thread or permit, so the snapshots of many groups can share one
//! sync.
//!
//! Invariants: a snapshot is recorded only once a sync that was requested at or after its index has succeeded, and
//! only if the state machine has not been replaced since. Snapshots are recorded in order, and none displaces another.

use crate::group::snapshot::{SnapshotRequest, SyncKind};
use crate::mailbox::Command;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::snapshot::SnapshotIo;
use crate::state::flow::disk_space::DiskLevel;
use longboat_raft::{Guard, Index, sometimes};
use longboat_rsm::snapshot::SavedSnapshot;
use longboat_rsm::{Pending, RequestError};
use std::sync::Arc;

/// Once this many snapshots in a row wait for a sync at a time of the state machine's choosing, the next snapshot asks
/// for an immediate sync. This bounds the files of waiting snapshots, and the log that they retain.
const UNAWAITED_MAX: usize = 64;

/// A snapshot that waits for a sync.
#[derive(Debug)]
pub(crate) struct Unsynced {
    index: Index,
    /// `None` for a further request at the index of the previous snapshot.
    saved: Option<SavedSnapshot>,
    request: SnapshotRequest,
    is_awaited: bool,
}

impl Replica {
    /// How a local save at `index` asks for its sync, or `None` if the save is redundant.
    pub(super) fn sync_kind(&self, index: Index, request: &SnapshotRequest) -> Option<SyncKind> {
        if self.snapshots.is_redundant(index) {
            let is_waiting = self.cold.unsynced.last().is_some_and(|last| last.index == index);
            return (is_waiting && request.is_awaited()).then_some(SyncKind::Repeated);
        }
        let is_pressing = self.cold.unsynced.iter().rev().take_while(|it| !it.is_awaited).count() >= UNAWAITED_MAX
            || self.is_log_half_overgrown()
            || self.shared.host.budgets.disk().level() >= DiskLevel::Low;
        Some(if is_pressing || request.is_awaited() { SyncKind::Awaited } else { SyncKind::Unawaited })
    }

    /// Records a snapshot, at once or after its `sync`.
    pub(super) fn record_after_sync(
        &mut self,
        cx: &mut StepContext,
        saved: SavedSnapshot,
        (kind, sync): (SyncKind, Option<Pending<()>>),
        mut request: SnapshotRequest,
    ) {
        let (index, is_awaited) = (saved.meta.pos.index, kind != SyncKind::Unawaited);
        let saved = (kind != SyncKind::Repeated).then_some(saved);
        self.snapshots.begin_wait();
        let Some(sync) = sync else {
            self.cold.unsynced.push(Unsynced { index, saved, request, is_awaited });
            return self.record_synced(cx, index);
        };
        sometimes!("snapshot-waits-for-a-sync");
        request.permit = None;
        self.cold.unsynced.push(Unsynced { index, saved, request, is_awaited });
        let replica = Arc::downgrade(&self.shared);
        self.shared.host.calls.spawn_listener(async move {
            let result = Box::new(sync.await);
            if let Some(shared) = replica.upgrade() {
                shared.command(Command::SnapshotSynced(Arc::clone(&shared), index, result));
            }
        });
    }

    /// Records the snapshots through `index`, at which the state machine is durable.
    pub(crate) fn record_synced(&mut self, cx: &mut StepContext, index: Index) {
        // A sync for an abandoned snapshot says nothing about the state that has replaced it.
        if !self.has_unsynced(index) {
            return;
        }
        if self.core.guard() != Guard::None {
            return self.abandon_unsynced(&cx.io, &RequestError::StateLost);
        }
        while self.cold.unsynced.first().is_some_and(|first| first.index <= index) {
            let Unsynced { index, saved, request, .. } = self.cold.unsynced.remove(0);
            self.snapshots.end_wait();
            match saved {
                Some(saved) => self.record_snapshot(cx, saved, request),
                None if self.snapshots.newest_index() == index => self.finish_save(cx, index, None, request),
                None => request.complete(Err(superseded())),
            }
        }
    }

    /// Stops the replica, because storage that cannot be synced must not take further writes.
    pub(crate) fn sync_failed(&mut self, io: &SnapshotIo, index: Index, error: &RequestError) {
        self.shared.machine_failed(format!("sync at index {index} failed: {error}"));
        self.abandon_unsynced(io, error);
    }

    /// Fails the waiting snapshots, and deletes their files.
    pub(crate) fn abandon_unsynced(&mut self, io: &SnapshotIo, error: &RequestError) {
        let abandoned = self.cold.get_mut().map(|cold| std::mem::take(&mut cold.unsynced)).unwrap_or_default();
        for Unsynced { index, request, .. } in abandoned.into_iter().rev() {
            self.snapshots.end_wait();
            self.snapshots.save_failed(index, self.snapshots.newest_index(), false);
            self.discard_snapshot(io, index);
            request.complete(Err(error.clone()));
        }
    }

    pub(super) fn has_unsynced(&self, index: Index) -> bool {
        self.cold.unsynced.iter().any(|unsynced| unsynced.index == index)
    }
}

pub(super) fn superseded() -> RequestError {
    RequestError::Snapshot("superseded by a snapshot from the leader".to_owned())
}
