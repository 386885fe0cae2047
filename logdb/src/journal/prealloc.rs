//! Segment files ahead of their use: made, their blocks reserved, then filled with zeros.
//!
//! A sync after a write into reserved blocks has the file system turn them into written ones and commit that, which takes as
//! long as the write itself, and many times that while somebody else has the file system commit much. After a write over
//! blocks that were written once the sync has only data to bring to the disk. So the files are written ahead in large direct
//! writes, with one commit to a file: what that costs is a third of what it saves.
//!
//! While records are large that does not pay: a file holds few of them, what their commits cost is little beside the writing,
//! and zeros would be half of all that is written. So no file is filled then.
//!
//! It takes a bounded share of the disk: at most one file is filled for each one that the journal takes for the first time,
//! and a file that is used again is never filled. With snapshots in time all are.
//!
//! Invariant: a file that is being filled is in nobody's list: the writer can't take it until it is given back. At least
//! one other file is free when it is taken out, and another is made while it is filled if the writer takes that one.

use crate::journal::segment::SegmentFile;
use crate::shared::Shared;
use longboat_io::{Job, JobState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Makes and fills files until enough are ready, a step at a time.
pub(crate) struct PreallocJob {
    shared: Arc<Shared>,
    file: Option<SegmentFile>,
}

/// A job, if a file is wanted or could be filled and no other job does so. Each call is a look that counts towards the next
/// attempt after one that failed.
pub(crate) fn job(shared: &Arc<Shared>) -> Option<PreallocJob> {
    let due = (shared.pool.may_prepare() && shared.pool.wants_file()) || shared.pool.has_unfilled();
    if !due || shared.prealloc_running.swap(true, Ordering::AcqRel) {
        return None;
    }
    Some(PreallocJob { shared: Arc::clone(shared), file: None })
}

impl Job for PreallocJob {
    fn step(&mut self, budget: usize) -> JobState {
        if self.shared.is_closed() {
            return JobState::Done;
        }
        // The writer must always find a file, so that comes first.
        self.shared.pool.prepare_file();
        if self.file.is_none() {
            self.file = self.shared.pool.take_unfilled();
        }
        let Some(file) = &mut self.file else { return JobState::Done };
        if let Err(error) = file.fill(budget as u64) {
            // It stays usable as it is: only slower at its first use.
            tracing::warn!(%error, "a journal segment could not be filled");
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
