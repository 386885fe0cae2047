//! Completes a compaction request once the log store has reclaimed the space.

use crate::shared::{Compacted, GroupShared, Reply};
use longboat_io::{Job, JobState};
use longboat_logdb::LogReader;
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;

/// Polls the log store until the compacted entries are deleted.
pub(crate) struct ReclaimJob {
    pub(crate) reader: Arc<dyn LogReader>,
    pub(crate) shared: Arc<GroupShared>,
    pub(crate) done: Compacted,
    pub(crate) reply: Reply<Compacted>,
}

impl Job for ReclaimJob {
    fn step(&mut self, _budget: usize) -> JobState {
        self.reply.expire(self.shared.host.clock.now(), Stage::Disk, false);
        if !self.reply.is_open() || self.shared.is_closed() {
            return JobState::Done;
        }
        match self.reader.reclaim(self.shared.group) {
            Ok(true) => {
                tracing::debug!(group = %self.shared.group, replica = %self.shared.replica, index = %self.done.through, "log space reclaimed");
                self.reply.resolve(Ok(self.done));
            }
            Ok(false) => return JobState::Blocked,
            Err(error) => {
                let (group, reason) = (self.shared.group, error.to_string());
                self.reply.resolve(Err(RequestError::LogUnreadable { group, reason }));
            }
        }
        JobState::Done
    }
}
