//! Requests about a group's log (queries, pins, compaction) and their results.

use crate::shared::group::GroupShared;
use crate::shared::group::admin::{AdminRequest, Reply};
use crate::shared::mailbox::Command;
use bytes::Bytes;
use longboat_raft::{EntryKind, Index, ReplicaId, Term, Time};
use longboat_rsm::{Pending, RequestError};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// How much of a range one query returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryLimits {
    /// Entries, at most 65,536.
    pub entries: usize,
    /// Payload bytes, at most 64 MiB; one entry is returned whatever its size.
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
    /// Its place.
    pub index: Index,
    /// Its term.
    pub term: Term,
    /// What it means.
    pub kind: EntryKind,
    /// Its payload: a command as it was encoded, or an encoded membership change. Witnesses keep none of commands.
    pub payload: Bytes,
}

/// Part of a group's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntries {
    /// The entries, contiguous.
    pub entries: Vec<LogEntry>,
    /// Where to go on: the index after the last of them.
    pub next: Index,
}

/// Why a log is not truncated any further.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum LogHold {
    /// There is no snapshot that could stand for what goes.
    NoSnapshot,
    /// All before the newest snapshot is gone.
    Snapshot,
    /// The configured number of entries is kept behind the newest snapshot.
    Overhead,
    /// A reader has pinned the log from this entry on.
    Pinned {
        /// The entry.
        index: Index,
    },
    /// An older snapshot that is kept needs what comes after it.
    OlderSnapshot {
        /// The snapshot's index.
        index: Index,
    },
    /// A follower is being sent a snapshot, and needs what comes after it.
    Install {
        /// The snapshot's index.
        index: Index,
    },
    /// Snapshots let no log go here: that is asked for.
    NotAutomatic,
}

/// A group's log, and what keeps it.
#[derive(Clone, Debug, PartialEq, Eq)]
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
    /// Pins that are held: from which entry on, and for how long yet.
    pub pins: Vec<(Index, Duration)>,
    /// On the leader, the member that has the least of the log, and through where it is known to have it.
    pub slowest: Option<(ReplicaId, Index)>,
    /// Why no more of it is truncated.
    pub held_by: LogHold,
}

/// What a compaction came to. The space of what went is free.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Compacted {
    /// The entries through this one are gone.
    pub through: Index,
    /// Why no more are.
    pub held_by: LogHold,
}

/// Something asked of a group's log.
#[derive(Debug)]
pub enum LogRequest {
    /// Its entries.
    Query(Range<Index>, EntryLimits, Reply<LogEntries>),
    /// That what is at this index and after it stays until then.
    Pin(Index, Time, Reply<LogPin>),
    /// That a pin is held until then.
    Renew(u64, Time, Reply<()>),
    /// That a pin is held no more.
    Release(u64),
    /// What is known of it.
    Info(Reply<LogInfo>),
    /// That it is truncated: through this index, or as far as is configured.
    Compact(Option<Index>, Reply<Compacted>),
}

/// Holds a group's log at an index: what is there and after it stays readable here, until the lease ends, this is dropped,
/// the replica stops, or a leader's snapshot replaces the log.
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

    /// The first entry that it holds.
    pub fn index(&self) -> Index {
        self.index
    }

    /// Holds on for this long from now. [`RequestError::PinExpired`] when the lease has ended before.
    ///
    /// # Errors
    /// [`RequestError::Busy`] when too many requests wait, or that the replica takes no more requests.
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
            // Counted like all of them, and never refused.
            self.shared.admin_waiting.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            self.shared.host.command(self.shared.worker(), Command::Request(Arc::clone(&self.shared), request));
        }
    }
}
