//! Requests about a group's log (queries, pins, compaction) and their results.

use crate::group::GroupShared;
use crate::group::admin::{AdminRequest, Reply};
use crate::mailbox::Command;
use bytes::Bytes;
use longboat_raft::{EntryKind, Index, ReplicaId, Term, Time};
use longboat_rsm::{Pending, RequestError};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// Limits on the result of one log query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLimits {
    /// The maximum number of entries, capped at 65,536.
    pub entries: usize,
    /// The maximum payload bytes, capped at 64 MiB. The first entry is returned regardless of its size.
    pub bytes: usize,
}

impl Default for EntryLimits {
    fn default() -> Self {
        Self { entries: 1024, bytes: 4 << 20 }
    }
}

/// An entry of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogEntry {
    /// The entry's index.
    pub index: Index,
    /// The entry's term.
    pub term: Term,
    /// The entry's kind.
    pub kind: EntryKind,
    /// The encoded command or membership change. Witnesses do not store command payloads.
    pub payload: Bytes,
    pub(crate) session: bool,
}

impl LogEntry {
    /// Whether the entry registers or closes a client session. Such an entry has the kind [`EntryKind::Command`] and
    /// an empty payload, but is not a command of the state machine.
    pub fn is_session(&self) -> bool {
        self.session
    }

    /// Whether the entry holds a command of the state machine. The log also has retries and commands of expired
    /// sessions, which were not applied; a change stream leaves those out.
    pub fn is_command(&self) -> bool {
        self.kind == EntryKind::Command && !self.is_session()
    }
}

/// Part of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntries {
    /// The entries, contiguous.
    pub entries: Vec<LogEntry>,
    /// The index after the last returned entry, at which the next query continues.
    pub next: Index,
}

/// The reason why a log is not compacted further.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum LogHold {
    /// There is no snapshot to cover the entries.
    NoSnapshot,
    /// The log is already compacted up to the newest snapshot.
    Snapshot,
    /// The configured number of entries is kept behind the newest snapshot.
    Overhead,
    /// A reader has pinned the log from this entry on.
    Pinned {
        /// The first pinned index.
        index: Index,
    },
    /// A retained older snapshot needs the entries after it.
    OlderSnapshot {
        /// The snapshot's index.
        index: Index,
    },
    /// A follower is receiving a snapshot, and needs the entries after it.
    Install {
        /// The snapshot's index.
        index: Index,
    },
    /// Automatic compaction is disabled: the log is compacted only on request.
    NotAutomatic,
    /// A follower of a range is absent or behind, and sending it the missing entries takes fewer bytes than sending a
    /// snapshot of the range.
    Follower {
        /// The last entry that the follower is known to have.
        index: Index,
    },
}

/// The extent and retention of a group's log.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct LogInfo {
    /// The first entry that is kept.
    pub first: Index,
    /// The last entry.
    pub last: Index,
    /// The last entry that is known to be committed.
    pub commit: Index,
    /// The newest snapshot; zero if there is none.
    pub snapshot: Index,
    /// The first index and remaining lease of each pin.
    pub pins: Vec<(Index, Duration)>,
    /// On the leader, the member that is furthest behind, and its match index.
    pub slowest: Option<(ReplicaId, Index)>,
    /// Why the log is not compacted further.
    pub held_by: LogHold,
}

/// The result of a compaction, after its space has been reclaimed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compacted {
    /// The last compacted index.
    pub through: Index,
    /// Why the log was not compacted further.
    pub held_by: LogHold,
}

/// A request about a group's log.
#[derive(Debug)]
pub enum LogRequest {
    /// Read a range of entries.
    Query(Range<Index>, EntryLimits, Reply<LogEntries>),
    /// Pin the log from this index until the given time.
    Pin(Index, Time, Reply<LogPin>),
    /// Extend a pin until the given time.
    Renew(u64, Time, Reply<()>),
    /// Release a pin.
    Release(u64),
    /// Report the log's extent and retention.
    Info(Reply<LogInfo>),
    /// Report the state that the replica would have if it stopped now.
    Stored(Reply<longboat_logdb::GroupState>),
    /// Compact through this index, or as configured.
    Compact(Option<Index>, Reply<Compacted>),
}

/// Keeps a replica's log readable from an index onwards, until the lease ends, the pin is dropped, the replica stops,
/// or a leader's snapshot replaces the log.
#[derive(Debug)]
pub struct LogPin {
    shared: Arc<GroupShared>,
    number: u64,
    index: Index,
}

impl LogPin {
    pub(crate) fn new(shared: Arc<GroupShared>, number: u64, index: Index) -> Self {
        Self { shared, number, index }
    }

    /// The first pinned index.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Renews the pin for `lease` from now. Resolves to [`RequestError::PinExpired`] if the lease has already ended.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if too many requests are queued, or the reason why the replica is closed.
    pub fn renew(&self, lease: Duration, timeout: Duration) -> Result<Pending<()>, RequestError> {
        let until = self.shared.deadline_after(lease);
        let deadline = self.shared.deadline_after(timeout);
        self.shared.request(deadline, |reply| AdminRequest::Log(LogRequest::Renew(self.number, until, reply)))
    }
}

impl Drop for LogPin {
    fn drop(&mut self) {
        if !self.shared.is_closed() {
            let request = AdminRequest::Log(LogRequest::Release(self.number));
            // Counted like any admin request, but never refused.
            self.shared.admin_waiting.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            self.shared.host.command(self.shared.worker(), Command::Request(Arc::clone(&self.shared), request));
        }
    }
}
