//! Reading, pinning and compacting a replica's log.

use crate::group::replica::Replica;
use longboat_engine::{AdminRequest, Compacted, EntryLimits, LogEntries, LogInfo, LogPin, LogRequest};
use longboat_raft::Index;
use longboat_rsm::{Pending, RequestError};
use std::ops::Range;
use std::time::Duration;

impl Replica {
    /// Reads committed entries in `range` from the local log, up to `limits`. Continue from [`LogEntries::next`].
    ///
    /// # Errors
    /// Returns [`RequestError::Busy`] if too many admin requests are queued. Also fails if the replica is not accepting
    /// requests. Resolves to [`RequestError::LogRange`] if `range` starts before the first retained entry or after the
    /// last committed one.
    pub fn query_entries(
        &self,
        range: Range<Index>,
        limits: EntryLimits,
        timeout: Duration,
    ) -> Result<Pending<LogEntries>, RequestError> {
        let deadline = self.shared.deadline_after(timeout);
        self.shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Query(range, limits, reply)))
    }

    /// Prevents compaction of the local log from `index` onwards, until `lease` elapses or the pin is dropped.
    ///
    /// A snapshot from the leader still replaces the log. Pins do not survive a restart.
    ///
    /// # Errors
    /// Resolves to [`RequestError::LogRange`] if the entry has been compacted or is about to be. See also
    /// [`Replica::query_entries`].
    pub fn pin_log(&self, index: Index, lease: Duration, timeout: Duration) -> Result<Pending<LogPin>, RequestError> {
        let (until, deadline) = (self.shared.deadline_after(lease), self.shared.deadline_after(timeout));
        self.shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Pin(index, until, reply)))
    }

    /// Reports the extent of the local log, its readers, and what prevents further compaction.
    ///
    /// # Errors
    /// See [`Replica::query_entries`].
    pub fn log_info(&self, timeout: Duration) -> Result<Pending<LogInfo>, RequestError> {
        let deadline = self.shared.deadline_after(timeout);
        self.shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Info(reply)))
    }

    /// Compacts the local log up to and including `through`, and resolves when the space has been freed.
    ///
    /// With `None`, compacts to the latest snapshot minus
    /// [`compaction_overhead`](crate::GroupConfig::compaction_overhead), or to that snapshot while the host has less
    /// free disk space than `disk_reserve_bytes`. Entries that a pin or an older retained snapshot needs are compacted
    /// once they are no longer needed.
    ///
    /// All groups of a host share their files. A journal file (a *segment*) is kept while it is being written, or while
    /// at least a quarter of its data is still needed. RocksDB rewrites a file once about a sixteenth of it is garbage.
    /// If another group's uncommitted entries keep a segment in use, that segment is freed in the background.
    ///
    /// # Errors
    /// Resolves to [`RequestError::SnapshotRefused`] if the latest snapshot does not cover `through`. See also
    /// [`Replica::query_entries`].
    pub fn request_compaction(
        &self,
        through: Option<Index>,
        timeout: Duration,
    ) -> Result<Pending<Compacted>, RequestError> {
        let deadline = self.shared.deadline_after(timeout);
        self.shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Compact(through, reply)))
    }
}
