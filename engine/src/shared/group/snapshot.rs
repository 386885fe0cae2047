//! Snapshot requests, their options and their outcomes.
//!
//! Invariants: a request completes exactly once, even if its replica or host is gone. Aborting it sets a stop flag,
//! which its job checks at every block.

use crate::shared::group::GroupShared;
use crate::shared::group::admin::Timeout;
use crate::shared::host::save_permits::SavePermit;
use longboat_raft::{Index, SnapshotMeta, Time};
use longboat_rsm::snapshot::SavedSnapshot;
use longboat_rsm::{AnyCompletion, Completion, RequestError, SnapshotRefusal, Stage};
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

    /// Whether the options go together.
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
    /// When its client gives up.
    pub deadline: Time,
    options: SnapshotOptions,
    /// Once set, what works on it ends at the next block.
    stop: Arc<AtomicBool>,
    /// It counts among the host's saves.
    pub(crate) permit: Option<SavePermit>,
    /// A member waits for it.
    pub(crate) is_urgent: bool,
}

impl SnapshotRequest {
    /// A user's request; its outcome goes to slot 0 of `results`.
    pub fn user(
        shared: &GroupShared,
        options: SnapshotOptions,
        results: Arc<Completion<SnapshotOutcome>>,
        deadline: Time,
    ) -> Self {
        Self { results: Some(results), deadline, options, stop: shared.new_save(), permit: None, is_urgent: false }
    }

    /// The engine's own, every so many applied entries.
    pub fn periodic(shared: &GroupShared) -> Self {
        let (results, options) = (None, SnapshotOptions::default());
        Self { results, deadline: Time(u64::MAX), options, stop: shared.new_save(), permit: None, is_urgent: false }
    }

    /// The engine's own, for a member that needs one which there is not.
    pub(crate) fn for_member(shared: &GroupShared) -> Self {
        let mut request = Self::periodic(shared);
        request.is_urgent = true;
        request
    }

    /// Where it is exported to, if it is an export.
    pub fn export_to(&self) -> Option<&Path> {
        self.options.export_to.as_deref()
    }

    /// What of the log goes behind it.
    pub fn options(&self) -> &SnapshotOptions {
        &self.options
    }

    /// Whether somebody waits for its outcome.
    pub fn is_from_client(&self) -> bool {
        self.results.is_some()
    }

    /// Set once it is aborted.
    pub fn stop(&self) -> &Arc<AtomicBool> {
        &self.stop
    }

    /// Whether it was aborted.
    pub fn is_aborted(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    /// What its deadline fails, if somebody waits for it. The save goes on.
    pub(crate) fn timeout(&self) -> Option<Timeout> {
        let results = Arc::clone(self.results.as_ref()?);
        Some(Timeout { results, deadline: self.deadline, stage: Stage::Apply })
    }

    /// It comes to nothing.
    pub(crate) fn refuse(self, shared: &GroupShared, why: RequestError) {
        let index = Index(shared.published.applied.load(Ordering::Relaxed));
        tracing::debug!(group = %shared.group, replica = %shared.replica, %index, %why, "snapshot request refused");
        self.complete(Err(why));
    }

    /// Tells the outcome.
    pub fn complete(mut self, outcome: Result<SnapshotOutcome, RequestError>) {
        if let Some(results) = self.results.take() {
            results.complete(0, std::iter::once(outcome));
        }
    }
}

impl Drop for SnapshotRequest {
    /// A request that nobody could answer, because its replica or host is gone, is resolved all the same.
    fn drop(&mut self) {
        if let Some(results) = self.results.take() {
            results.fail(0, 1, &RequestError::Stopped);
        }
    }
}

/// A save that stands behind the applies that precede it.
#[derive(Debug)]
pub struct SaveTask {
    /// What the snapshot stands for: the state machine is there when the task's turn comes.
    pub meta: SnapshotMeta,
    /// The index of the request before, to be put back if this one fails.
    pub previous: Index,
    /// Who asked.
    pub request: SnapshotRequest,
}

impl SaveTask {
    /// It ended like this.
    pub fn ended(self, result: Result<SavedSnapshot, NotSaved>) -> SaveOutcome {
        SaveOutcome { result, index: self.meta.pos.index, previous: self.previous, request: self.request }
    }
}

/// Why there is no snapshot.
#[derive(Debug)]
pub enum NotSaved {
    /// Another save of the replica is under way.
    Overlaps,
    /// It failed, was refused or aborted.
    Failed(RequestError),
}

/// How a save ended.
#[derive(Debug)]
pub struct SaveOutcome {
    /// The files, durable, or why not.
    pub result: Result<SavedSnapshot, NotSaved>,
    /// What it stands, or would have stood, for.
    pub index: Index,
    /// The index of the request before.
    pub previous: Index,
    /// Who asked.
    pub request: SnapshotRequest,
}
