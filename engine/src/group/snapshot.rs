//! Snapshot requests, their options and their outcomes.
//!
//! Invariants: a request completes exactly once, even if its replica or host no longer exists. Aborting it sets a stop
//! flag, which its job checks at every block.

use crate::group::GroupShared;
use crate::group::admin::Timeout;
use crate::state::snapshots::save_permits::SavePermit;
use crate::state::snapshots::save_turns::SaveTurn;
use longboat_raft::{Index, SnapshotMeta, Time};
use longboat_rsm::snapshot::SavedSnapshot;
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError, SnapshotRefusal, Stage};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// Options for a snapshot and the compaction that follows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotOptions {
    /// Exports the snapshot to a new subdirectory of this existing directory. An export creates no local snapshot and
    /// does not compact the log.
    pub export_to: Option<PathBuf>,
    /// The number of entries to keep behind this snapshot. Overrides the group's setting.
    pub compaction_overhead: Option<u64>,
    /// Compacts the log through this index instead of using the configured overhead. Must not exceed the snapshot's
    /// index.
    pub compaction_index: Option<Index>,
    /// Exports what this replica has applied, without a quorum and without waiting for a split to end. The export may
    /// then lack acknowledged writes. During a split it lacks the child's part, so export the child too.
    pub allow_stale: bool,
    /// The snapshot must fail if the state machine's `save` may be a stub. Set for the requests of operators and
    /// backups, and not for the application's own.
    #[doc(hidden)]
    pub needs_state: bool,
}

impl SnapshotOptions {
    /// Options for an export to a new subdirectory of `dir`, which must exist.
    pub fn export_to(dir: impl Into<PathBuf>) -> Self {
        Self { export_to: Some(dir.into()), ..Self::default() }
    }

    /// Keeps this many entries behind the snapshot, overriding the group's setting.
    #[must_use]
    pub fn with_compaction_overhead(self, entries: u64) -> Self {
        Self { compaction_overhead: Some(entries), ..self }
    }

    /// Compacts the log through this index and no further.
    #[must_use]
    pub fn with_compaction_index(self, index: Index) -> Self {
        Self { compaction_index: Some(index), ..self }
    }

    /// Sets [`allow_stale`](field@Self::allow_stale). It has no effect on a snapshot that is not exported.
    #[must_use]
    pub fn allow_stale(self, allow_stale: bool) -> Self {
        Self { allow_stale, ..self }
    }

    /// Fails the snapshot if the state machine's `save` may be a stub.
    #[doc(hidden)]
    #[must_use]
    pub fn needing_state(self) -> Self {
        Self { needs_state: true, ..self }
    }

    /// Rejects conflicting options.
    pub(crate) fn check(&self) -> Result<(), SnapshotRefusal> {
        match (self.compaction_overhead.is_some(), self.compaction_index.is_some()) {
            (true, true) => Err(SnapshotRefusal::TwoOverrides),
            (false, false) => Ok(()),
            _ if self.export_to.is_some() => Err(SnapshotRefusal::ExportKeepsLog),
            _ => Ok(()),
        }
    }
}

/// The result of a snapshot request.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SnapshotOutcome {
    /// A snapshot of the state at this index is durable.
    Saved {
        /// The index.
        index: Index,
    },
    /// No snapshot was saved: nothing was applied since the last request, or another save is in progress.
    Ignored,
    /// A snapshot of the state at this index was exported, and is durable.
    Exported {
        /// The index.
        index: Index,
        /// The directory that holds it.
        dir: PathBuf,
    },
}

/// A request for a snapshot, in the group's pending slot.
#[derive(Debug)]
pub struct SnapshotRequest {
    results: Option<Arc<Completion<SnapshotOutcome>>>,
    /// The client's deadline.
    pub deadline: Time,
    options: SnapshotOptions,
    /// Stops the job at its next block.
    stop: Arc<AtomicBool>,
    pub(crate) permit: Option<SavePermit>,
    pub(crate) turn: Option<SaveTurn>,
    /// Whether a member of the group waits for this snapshot.
    pub(crate) is_urgent: bool,
    /// The read index that an export must cover, or zero.
    pub(crate) barrier: Index,
    /// The request is for a [default snapshot](super::triggers), which the application has not asked for.
    pub(crate) is_default: bool,
}

impl SnapshotRequest {
    /// A user's request; its outcome goes to slot 0 of `results`.
    pub fn user(
        shared: &GroupShared,
        options: SnapshotOptions,
        results: Arc<Completion<SnapshotOutcome>>,
        deadline: Time,
    ) -> Self {
        Self::new(Some(results), deadline, options, shared.new_save())
    }

    fn new(
        results: Option<Arc<Completion<SnapshotOutcome>>>,
        deadline: Time,
        options: SnapshotOptions,
        stop: Arc<AtomicBool>,
    ) -> Self {
        Self {
            results,
            deadline,
            options,
            stop,
            permit: None,
            turn: None,
            is_urgent: false,
            barrier: Index::ZERO,
            is_default: false,
        }
    }

    /// An automatic request, made when the log has grown, or a snapshot must be replaced.
    pub fn periodic(shared: &GroupShared) -> Self {
        Self::new(None, Time(u64::MAX), SnapshotOptions::default(), shared.new_save())
    }

    /// An automatic request for a member that has no suitable snapshot to receive.
    pub(crate) fn for_member(shared: &GroupShared) -> Self {
        let mut request = Self::periodic(shared);
        request.is_urgent = true;
        request
    }

    /// The target directory of an export.
    pub fn export_to(&self) -> Option<&Path> {
        self.options.export_to.as_deref()
    }

    /// The request's options.
    pub fn options(&self) -> &SnapshotOptions {
        &self.options
    }

    /// Whether a client waits for the outcome.
    pub fn is_from_client(&self) -> bool {
        self.results.is_some()
    }

    /// Whether a caller or a member needs the snapshot soon.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_urgent || self.is_from_client()
    }

    /// The flag that is set once the request is aborted.
    pub fn stop(&self) -> &Arc<AtomicBool> {
        &self.stop
    }

    /// Whether the request was aborted.
    pub fn is_aborted(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// A handle that times out the client, if there is one. The save continues.
    pub(crate) fn timeout(&self) -> Option<Timeout> {
        let results = Arc::clone(self.results.as_ref()?);
        Some(Timeout { results, deadline: self.deadline, stage: Stage::Apply })
    }

    /// Moves the client's result handle and the save permit to a new request, which outlives this one.
    pub(crate) fn hand_over(&mut self) -> Self {
        let mut request = Self::new(self.results.take(), self.deadline, self.options.clone(), Arc::clone(&self.stop));
        request.permit = self.permit.take();
        request
    }

    pub(crate) fn refuse(self, shared: &GroupShared, why: RequestError) {
        let index = Index(shared.published.applied.load(Ordering::Relaxed));
        tracing::debug!(group = %shared.group, replica = %shared.replica, %index, %why, "snapshot request refused");
        self.complete(Err(why));
    }

    /// Resolves the request.
    pub fn complete(mut self, outcome: Result<SnapshotOutcome, RequestError>) {
        if let Some(results) = self.results.take() {
            results.complete(0, std::iter::once(outcome));
        }
    }
}

impl Drop for SnapshotRequest {
    /// Resolves a request that was abandoned because its replica or host no longer exists.
    fn drop(&mut self) {
        if let Some(results) = self.results.take() {
            results.fail(0, 1, &RequestError::Stopped);
        }
    }
}

/// A save, queued after the preceding applies.
#[derive(Debug)]
pub struct SaveTask {
    /// The snapshot's metadata. The state machine is at this position when the task runs.
    pub meta: SnapshotMeta,
    /// The previous request's index, restored if this one fails.
    pub previous: Index,
    /// The lowest index at which the snapshot may be taken instead, if an earlier index lets the state machine avoid a
    /// sync.
    pub earliest: Index,
    /// Whether the save must fail if the state machine's `save` may be a stub.
    pub needs_state: bool,
    /// How the save asks an on-disk state machine to sync.
    pub sync: SyncKind,
    /// The request.
    pub request: SnapshotRequest,
}

/// How a save asks an on-disk state machine to sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncKind {
    /// The state machine chooses the time.
    Unawaited,
    /// The sync should begin now.
    Awaited,
    /// The sync should begin now, for a snapshot that is already written and waits for its sync.
    Repeated,
}

impl SaveTask {
    /// Combines the task with its result.
    pub fn ended(self, result: Result<SavedSnapshot, NotSaved>) -> SaveOutcome {
        let Self { meta, previous, sync, request, .. } = self;
        SaveOutcome { result, index: meta.pos.index, previous, sync, unsynced: None, request }
    }
}

/// Why there is no snapshot.
#[derive(Debug)]
pub enum NotSaved {
    /// Another save of the replica is in progress.
    Overlaps,
    /// The save failed, was refused or was aborted.
    Failed(RequestError),
}

/// How a save ended.
#[derive(Debug)]
pub struct SaveOutcome {
    /// The durable snapshot, or the failure.
    pub result: Result<SavedSnapshot, NotSaved>,
    /// The index of the save.
    pub index: Index,
    /// The previous request's index.
    pub previous: Index,
    /// How the save asked the state machine to sync.
    pub sync: SyncKind,
    /// The pending outcome of the state machine's sync, if the sync has outlasted the save.
    pub unsynced: Option<Pending<()>>,
    /// The request.
    pub request: SnapshotRequest,
}
