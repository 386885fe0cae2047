//! Reads a range of a group's log for a client, off the step workers.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::log::{EntryLimits, LogEntries, LogEntry};
use longboat_io::{Job, JobState};
use longboat_logdb::{LogReader, ReadError};
use longboat_raft::{GroupId, Index, Run, SessionCall};
use longboat_rsm::{RequestError, Stage, packed};
use std::ops::RangeInclusive;
use std::sync::Arc;

/// The maximum entries per result.
const ENTRIES_MAX: usize = 64 * 1024;

/// The maximum payload bytes of a result with more than one entry.
const BYTES_MAX: usize = 64 << 20;

/// Bytes per read.
const READ_BYTES: usize = 1 << 20;

pub(crate) struct QueryJob {
    reader: Arc<dyn LogReader>,
    shared: Arc<GroupShared>,
    found: LogEntries,
    hi: Index,
    limits: EntryLimits,
    bytes: usize,
    reply: Reply<LogEntries>,
}

impl QueryJob {
    pub(crate) fn new(
        reader: Arc<dyn LogReader>,
        shared: Arc<GroupShared>,
        range: RangeInclusive<Index>,
        limits: EntryLimits,
        reply: Reply<LogEntries>,
    ) -> Self {
        let limits = EntryLimits { entries: limits.entries.min(ENTRIES_MAX), bytes: limits.bytes.min(BYTES_MAX) };
        let (next, hi) = range.into_inner();
        Self { reader, shared, found: LogEntries { entries: Vec::new(), next }, hi, limits, bytes: 0, reply }
    }

    /// Adds entries up to the limits. Returns whether more would fit.
    fn take(&mut self, run: &Run) -> Result<bool, RequestError> {
        for entry in run.entries() {
            let shared = || run.shared_payload(entry.payload_offset..entry.payload_offset + entry.payload.len());
            let unpacked = if run.is_stripped() { Ok(None) } else { packed::unpack(&entry) };
            let unreadable = |e| RequestError::LogUnreadable { group: self.shared.group, reason: format!("{e}") };
            let payload = unpacked.map_err(unreadable)?.unwrap_or_else(shared);
            let session = matches!(entry.session, Some(SessionCall::Register { .. } | SessionCall::Close { .. }));
            let (entries, bytes) = (self.found.entries.len(), self.bytes + payload.len());
            if entries >= self.limits.entries || (entries > 0 && bytes > self.limits.bytes) {
                return Ok(false);
            }
            self.bytes = bytes;
            let (index, term, kind) = (entry.index, entry.term, entry.kind);
            self.found.entries.push(LogEntry { index, term, kind, payload, session });
            self.found.next = index.next();
        }
        Ok(true)
    }

    fn read(&mut self) -> Result<bool, RequestError> {
        if self.found.next > self.hi || self.limits.entries == 0 {
            return Ok(false);
        }
        let bytes = READ_BYTES.min(self.limits.bytes.max(1));
        let group = self.shared.group;
        let runs = self.reader.entries(group, self.found.next, self.hi, bytes).map_err(|e| self.failed(group, &e))?;
        for run in &runs {
            if !self.take(run)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn failed(&self, group: GroupId, error: &ReadError) -> RequestError {
        match error {
            // The entries were compacted after the query was accepted.
            ReadError::Compacted(first) => RequestError::LogRange { first: *first, last: self.hi },
            other => RequestError::LogUnreadable { group, reason: other.to_string() },
        }
    }
}

impl Job for QueryJob {
    fn step(&mut self, _budget: usize) -> JobState {
        self.reply.expire(self.shared.host.clock.now(), Stage::Disk, false);
        match self.read() {
            Ok(true) if self.reply.is_open() => return JobState::Again,
            Ok(_) => {
                let next = self.found.next;
                let found = std::mem::replace(&mut self.found, LogEntries { entries: Vec::new(), next });
                self.reply.resolve(Ok(found));
            }
            Err(error) => self.reply.resolve(Err(error)),
        }
        JobState::Done
    }
}
