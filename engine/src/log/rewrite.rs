//! Rewrites a stopped group's hard state and log tail, so that the oldest journal segment can be recycled.
//!
//! This includes a stopped group whose stalled state machine still holds its storage. A running group is rewritten by
//! its step worker.
//!
//! Invariants:
//! - The batch is submitted while the registry is locked and still holds the state that was read. A starting group
//!   leaves the stopped map before it is loaded, so its writes follow the rewrite.
//! - A quarantined group cannot start until the host restarts. It is rewritten only once all its batches are durable,
//!   and from the store instead of from memory.

use crate::log::inbox::WriterInbox;
use crate::log::writer::SealedBatch;
use crate::shared::HostShared;
use longboat_io::{Job, JobState};
use longboat_logdb::{GroupState, LogReader, Update};
use longboat_raft::{GroupId, HardState, Index};
use std::sync::Arc;

/// Bytes per read.
const READ_BYTES: usize = 1 << 20;

pub(crate) struct RewriteJob {
    pub(crate) host: Arc<HostShared>,
    pub(crate) writer: Arc<WriterInbox>,
    pub(crate) reader: Arc<dyn LogReader>,
    pub(crate) group: GroupId,
}

impl RewriteJob {
    /// The stored hard state, first possibly uncommitted index and last index of a quarantined group with no writes in
    /// flight.
    fn quarantined(&self) -> Option<(HardState, Index, Index)> {
        let (term, vote) = self.host.registry.quarantined_vote(self.group)?;
        let kept = self.reader.kept(self.group)?;
        Some((HardState { term, vote, commit: kept.commit }, kept.commit.max(kept.start).next(), kept.last))
    }

    /// Builds the update from the stored log tail. Returns `None` if that cannot be read.
    fn read_tail(&self, hard_state: HardState, first: Index, last: Index) -> Option<Update> {
        let mut update = Update { group: self.group, hard_state, ..Update::default() };
        let mut next = first;
        while next <= last {
            match self.reader.entries(self.group, next, last, READ_BYTES) {
                Ok(runs) => {
                    next = runs.last().expect("a read returns at least one entry").last().next();
                    update.runs.extend(runs);
                }
                Err(error) => {
                    tracing::warn!(group = %self.group, %error, "cannot read the log tail of a stopped group");
                    return None;
                }
            }
        }
        if !update.runs.is_empty() {
            update.cut_tail = Some(first);
        }
        Some(update)
    }

    fn write(&self, update: Update) {
        self.writer.push(SealedBatch { updates: vec![update], ..SealedBatch::default() });
    }
}

impl Job for RewriteJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let read = |state: &GroupState| {
            let first = state.hard_state.commit.max(state.start.index).next();
            self.read_tail(state.hard_state, first, state.last.index)
        };
        if !self.host.registry.rewrite_stopped(self.group, read, |update| self.write(update))
            && let Some(update) = self.quarantined().and_then(|(hard, first, last)| self.read_tail(hard, first, last))
        {
            self.write(update);
        }
        JobState::Done
    }
}
