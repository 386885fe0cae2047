//! Preallocation: creates segment files before they are needed and fills them with zeros.
//!
//! Syncing a write to reserved blocks makes the file system mark them as written and commit its metadata. That takes as
//! long as the write, and many times longer while the file system is busy with other commits. Syncing an overwrite only
//! flushes data. Files are therefore zero-filled with large direct writes and one commit per file, which costs a third
//! of what it saves.
//!
//! Files are not filled while records are large: the few commits per file cost little, and zeros would be half of all
//! bytes written.
//!
//! The extra I/O is bounded. At most one file is filled for each new file that the journal takes, and recycled files
//! are never filled. With timely snapshots, all files are recycled.
//!
//! Invariant: a file being filled is off the free list, so the writer cannot take it. At least one other file is free
//! at that point, and another is created if the writer takes that one.

use crate::journal::segment::SegmentFile;
use crate::shared::Shared;
use longboat_io::{Job, JobState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Makes and fills files until enough are ready, a step at a time.
pub(crate) struct PreallocJob {
    shared: Arc<Shared>,
    file: Option<SegmentFile>,
    /// Whether the ballast is still to be restored.
    ballast: bool,
}

/// Returns a job if a file needs creating, filling or deleting and no such job exists. Each call counts down the
/// backoff after a failed attempt.
pub(crate) fn job(shared: &Arc<Shared>) -> Option<PreallocJob> {
    let (pool, ballast) = (&shared.pool, shared.space.wants_ballast());
    let due = (pool.may_prepare() && (pool.wants_file() || pool.wants_trim())) || pool.has_unfilled() || ballast;
    if !due || shared.prealloc_running.swap(true, Ordering::AcqRel) {
        return None;
    }
    Some(PreallocJob { shared: Arc::clone(shared), file: None, ballast })
}

impl Job for PreallocJob {
    fn step(&mut self, budget: usize) -> JobState {
        if self.shared.is_closed() {
            return JobState::Done;
        }
        // The writer must always find a file, so that comes first.
        self.shared.pool.prepare_file();
        if self.shared.pool.wants_trim() {
            self.shared.pool.trim();
        }
        if std::mem::take(&mut self.ballast) {
            self.shared.space.restore_ballast();
        }
        if self.file.is_none() {
            self.file = self.shared.pool.take_unfilled();
        }
        let Some(file) = &mut self.file else { return JobState::Done };
        if let Err(error) = file.fill(budget as u64) {
            // The file is still usable, only slower on first use.
            tracing::warn!(%error, "failed to zero-fill a journal segment; its first use will be slower");
            file.set_filled();
        }
        if file.is_filled() {
            self.release();
        }
        JobState::Again
    }
}

impl PreallocJob {
    fn release(&mut self) {
        if let Some(mut file) = self.file.take() {
            file.stop_filling();
            self.shared.pool.release(file);
        }
    }
}

impl Drop for PreallocJob {
    fn drop(&mut self) {
        self.release();
        self.shared.prealloc_running.store(false, Ordering::Release);
    }
}
