//! Progress reports, and cancellation through their callback.

use super::BackupError;
use serde::{Deserialize, Serialize};
use std::ops::ControlFlow;

/// A phase of a backup or a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum BackupPhase {
    /// Checking existing exports.
    Verify,
    /// Waiting until the local replicas have applied every acknowledged write.
    Barrier,
    /// Writing exports and verifying them.
    Export,
}

/// The progress of the current phase of a backup or a verification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BackupProgress {
    /// The phase. A phase without groups is not reported, and a backup repeats phases for groups that it finds late.
    pub phase: BackupPhase,
    /// The number of groups that have passed through this phase, successfully or not.
    pub groups_done: usize,
    /// The number of groups in this phase.
    pub groups_total: usize,
    /// The size of the finished groups' snapshot files.
    pub bytes_done: u64,
    /// How long the backup has been waiting for one I/O operation on its directory or bucket. Zero until the wait
    /// exceeds two seconds, or ten seconds for a bucket.
    #[serde(default)]
    pub stalled_ms: u64,
}

impl BackupProgress {
    pub(super) const START: Self =
        Self { phase: BackupPhase::Verify, groups_done: 0, groups_total: 0, bytes_done: 0, stalled_ms: 0 };
}

/// Counts progress and calls the user's callback. Every method fails if the callback cancels.
pub(super) struct Reporter<'a> {
    callback: &'a mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
    progress: BackupProgress,
}

impl<'a> Reporter<'a> {
    /// Reports to `callback`.
    pub(super) fn new(callback: &'a mut dyn FnMut(BackupProgress) -> ControlFlow<()>) -> Self {
        Self { callback, progress: BackupProgress::START }
    }

    /// Begins a phase.
    pub(super) fn begin(&mut self, phase: BackupPhase, groups_total: usize) -> Result<(), BackupError> {
        self.expect(phase, groups_total);
        if groups_total == 0 { Ok(()) } else { self.tick() }
    }

    /// Makes later ticks report this phase, if it has groups.
    pub(super) fn expect(&mut self, phase: BackupPhase, groups_total: usize) {
        if groups_total > 0 {
            self.progress = BackupProgress { phase, groups_total, ..BackupProgress::START };
        }
    }

    /// Counts a group.
    pub(super) fn group_done(&mut self, bytes: u64) -> Result<(), BackupError> {
        self.progress.groups_done += 1;
        self.progress.bytes_done = self.progress.bytes_done.saturating_add(bytes);
        self.tick()
    }

    pub(super) fn tick(&mut self) -> Result<(), BackupError> {
        if (self.callback)(self.progress).is_break() { Err(BackupError::Cancelled) } else { Ok(()) }
    }
}
