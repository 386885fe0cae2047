//! Rewrites a stopped group's hard state and log tail, so that the oldest journal segment can be recycled.
//!
//! This includes a stopped group whose stalled state machine still holds its storage. A running group is rewritten by
//! its step worker.
//!
//! Invariants:
//! - The rewrite's batch is submitted with the registry locked, and only if the group's stored state has not changed
//!   since it was read. A starting group is removed from the registry's stopped map before it is loaded, so its own
//!   writes always come after the rewrite.
//! - A quarantined group cannot start until the host restarts. It is rewritten only once all its batches are durable,
//!   and from the store instead of from memory.
//! - If a quarantined group's log tail is corrupt, the quarantine is recorded in the store, as the next recovery would
//!   do. The group then no longer pins the journal segment.

use crate::log::inbox::WriterInbox;
use crate::log::writer::SealedBatch;
use crate::state::HostShared;
use longboat_io::{Job, JobState};
use longboat_logdb::{GroupState, LogReader, ReadError, Record, Update};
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
    /// Builds the update after which a quarantined group no longer pins old journal segments. Returns `None` while the
    /// group has writes in flight.
    fn quarantined(&self) -> Option<Update> {
        let (term, vote) = self.host.registry.quarantined_vote(self.group)?;
        let kept = self.reader.kept(self.group)?;
        let hard_state = HardState { term, vote, commit: kept.commit };
        let read = || self.read_tail(hard_state, kept.commit.max(kept.start).next(), kept.last);
        // Read twice before treating the entries as corrupt, as the log store's recovery does.
        match read().or_else(|_| read()) {
            Err(ReadError::Damaged(why)) => {
                tracing::error!(group = %self.group, why, "log tail of a quarantined replica is corrupt; replace the replica");
                let record = Some(Box::new(Record::Quarantined { replica: kept.replica, record: 0 }));
                Some(Update { group: self.group, record, ..Update::default() })
            }
            read => read.ok(),
        }
    }

    /// Builds the update from the stored log tail.
    fn read_tail(&self, hard_state: HardState, first: Index, last: Index) -> Result<Update, ReadError> {
        let mut update = Update { group: self.group, hard_state, ..Update::default() };
        let mut next = first;
        while next <= last {
            let runs = self.reader.entries(self.group, next, last, READ_BYTES).inspect_err(|error| {
                tracing::warn!(group = %self.group, %error, "cannot read the log tail of a stopped group, which pins the journal; remove its data if this persists");
            })?;
            next = runs.last().expect("a read returns at least one entry").last().next();
            update.runs.extend(runs);
        }
        if !update.runs.is_empty() {
            update.cut_tail = Some(first);
        }
        Ok(update)
    }

    fn write(&self, update: Update) {
        self.writer.push(SealedBatch { updates: vec![update], ..SealedBatch::default() });
    }
}

impl Job for RewriteJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let read = |state: &GroupState| {
            let first = state.hard_state.commit.max(state.start.index).next();
            self.read_tail(state.hard_state, first, state.last.index).ok()
        };
        if !self.host.registry.rewrite_stopped(self.group, read, |update| self.write(update))
            && let Some(update) = self.quarantined()
        {
            self.write(update);
        }
        JobState::Done
    }
}
