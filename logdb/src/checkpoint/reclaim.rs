//! Frees space on request: collects garbage, checkpoints the sealed segments and deletes the surplus files.

use crate::checkpoint::gc::Gc;
use crate::checkpoint::{CheckpointJob, is_due};
use crate::shared::Shared;
use crate::space::Urgency;
use crate::{ReadError, Reclaim};
use longboat_io::{Job, JobState};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs checkpoint jobs until the segments that were sealed at the time of the request are freed, or turn out to be
/// pinned by uncommitted entries.
pub(crate) struct Reclaimer {
    shared: Arc<Shared>,
    /// The use number of the active segment at the time of the request.
    active: u64,
    job: Option<CheckpointJob>,
    /// The oldest segment when the last job started.
    oldest: Option<u64>,
}

impl Reclaimer {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let active = shared.index.read().segments.back().map_or(0, |s| s.use_number);
        Self { shared, active, job: None, oldest: None }
    }
}

impl Reclaim for Reclaimer {
    fn step(&mut self, budget: usize) -> Result<JobState, ReadError> {
        if let Some(state @ (JobState::Again | JobState::Blocked)) = self.job.as_mut().map(|job| job.step(budget)) {
            return Ok(state);
        }
        self.job = None;
        let shared = &self.shared;
        if let Some(error) = &*shared.failure.lock() {
            return Err(ReadError::Failed(error.to_string()));
        }
        let urgency = shared.urgency().max(Urgency::Requested);
        let Some(job) = CheckpointJob::start(shared, urgency, true) else { return Ok(JobState::Blocked) };
        // Record the request, so that a segment with uncommitted entries is checkpointed later in the background, once
        // its groups have rewritten those entries to a newer segment.
        shared.reclaim_before.fetch_max(self.active, Ordering::Relaxed);
        let oldest = shared.index.read().segments.front().map(|s| s.use_number);
        let collect = self.oldest.is_none() && Gc::is_due(shared, urgency);
        let checkpoint = oldest != self.oldest && oldest < Some(self.active) && is_due(shared, urgency);
        if collect || checkpoint {
            (self.job, self.oldest) = (Some(job), oldest);
            return Ok(JobState::Again);
        }
        shared.pool.trim();
        Ok(JobState::Done)
    }
}
