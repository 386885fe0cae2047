//! Preallocation: creates segment files before they are needed and fills them with zeros.
//!
//! Syncing a write to reserved blocks makes the file system mark them as written and commit its metadata. That takes as
//! long as the write, and many times longer while the file system is busy with other commits. Syncing an overwrite only
//! flushes data. Files are therefore zero-filled with direct writes and one commit per file.
//!
//! A sync of the journal waits for all the zeros that the device has accepted before it. Filling a file at full speed
//! therefore stalls the writer for tens of milliseconds, many times. Instead, each job fills a little more than the
//! writer has written since the previous job.
//!
//! Files are not filled while records are large: the few file system commits per file cost little, and zeros would be
//! half of all bytes written.
//!
//! The extra I/O is bounded. At most one file is filled for each new file that the journal takes, and recycled files
//! are never filled. With timely snapshots, all files are recycled.
//!
//! Invariant: a file being filled is off the free list, so the writer cannot take it. At least one other file is free
//! at that point, and another is created if the writer takes the free file.

use crate::journal::format::padded;
use crate::journal::segment::SegmentFile;
use crate::shared::Shared;
use longboat_io::{Job, JobState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Creates a segment file if the pool needs one, and zero-fills part of a free file.
pub(crate) struct PreallocJob {
    shared: Arc<Shared>,
    file: Option<SegmentFile>,
    /// The bytes that are left to fill.
    fill_bytes: u64,
    /// Whether the job has yet to recreate the ballast file, which reserves disk space for emergencies.
    ballast: bool,
}

/// Returns a job if a file needs creating, filling or deleting and no such job exists. Each call counts down the
/// backoff after a failed attempt.
pub(crate) fn job(shared: &Arc<Shared>) -> Option<PreallocJob> {
    let pool = &shared.pool;
    let ballast = !shared.awaits_space.load(Ordering::Relaxed) && shared.space.wants_ballast();
    let due = (pool.may_prepare() && (pool.wants_file() || pool.wants_trim())) || ballast;
    // Only the writer's thread sets `prealloc_running`.
    if shared.prealloc_running.load(Ordering::Acquire) {
        return None;
    }
    let fill_bytes = pool.take_fill_bytes();
    let due = due || (fill_bytes > 0 && pool.has_unfilled());
    shared.prealloc_running.store(due, Ordering::Release);
    due.then(|| PreallocJob { shared: Arc::clone(shared), file: None, fill_bytes, ballast })
}

impl Job for PreallocJob {
    fn step(&mut self, budget: usize) -> JobState {
        if self.shared.is_closed() {
            return JobState::Done;
        }
        // The writer must always find a free file, so creating a file comes before zero-filling.
        self.shared.pool.prepare_file();
        if self.shared.pool.wants_trim() {
            self.shared.pool.trim();
        }
        if std::mem::take(&mut self.ballast) {
            self.shared.space.restore_ballast();
        }
        if self.file.is_none() && self.fill_bytes > 0 {
            self.file = self.shared.pool.take_unfilled();
        }
        let Some(file) = &mut self.file else { return JobState::Done };
        let bytes = padded(budget.max(1) as u64).min(self.fill_bytes).min(file.unfilled_bytes());
        self.fill_bytes -= bytes;
        if let Err(error) = file.fill(bytes) {
            // The file is still usable, only slower on first use.
            tracing::warn!(%error, "failed to zero-fill a journal segment; its first use will be slower");
            file.set_filled();
            file.stop_filling();
        }
        if file.is_filled() {
            self.release();
        }
        if self.fill_bytes == 0 { JobState::Done } else { JobState::Again }
    }
}

impl PreallocJob {
    fn release(&mut self) {
        if let Some(file) = self.file.take() {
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
