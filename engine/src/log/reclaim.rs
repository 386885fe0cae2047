//! Completes a compaction request once the log store has reclaimed the space.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::log::Compacted;
use longboat_io::{Job, JobState};
use longboat_logdb::Reclaim;
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;

/// Runs the log store's reclamation, and then answers the client.
pub(crate) struct ReclaimJob {
    pub(crate) reclaim: Option<Box<dyn Reclaim>>,
    pub(crate) shared: Arc<GroupShared>,
    pub(crate) done: Compacted,
    pub(crate) reply: Reply<Compacted>,
}

impl Job for ReclaimJob {
    fn step(&mut self, budget: usize) -> JobState {
        self.reply.expire(self.shared.host.clock.now(), Stage::Disk, false);
        match self.reclaim.as_mut().map_or(Ok(JobState::Done), |reclaim| reclaim.step(budget)) {
            Ok(JobState::Done) => {
                tracing::debug!(group = %self.shared.group, replica = %self.shared.replica, index = %self.done.through, "log space reclaimed");
                self.reply.resolve(Ok(self.done));
            }
            // Give up only if the job is blocked and nobody waits for it. A job that can make progress runs to its end.
            Ok(JobState::Blocked) if !self.reply.is_open() || self.shared.is_closed() => {}
            Ok(state) => return state,
            Err(error) => {
                let (group, reason) = (self.shared.group, error.to_string());
                self.reply.resolve(Err(RequestError::LogUnreadable { group, reason }));
            }
        }
        JobState::Done
    }
}
