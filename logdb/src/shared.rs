//! State shared by a store's writer, readers and background jobs.
//!
//! Lock order: the index, then the file pool. Neither is held during I/O.

use crate::LogError;
use crate::checkpoint::WrittenPass;
use crate::checkpoint::archive::Archive;
use crate::checkpoint::compaction::RowGarbage;
use crate::index::LogIndex;
use crate::journal::pool::{Countdown, FilePool};
use crate::journal::segment::Segment;
use crate::kv::Kv;
use crate::space::{Space, Urgency};
use longboat_io::{DiskLock, SharedDisk};
use longboat_raft::GroupId;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The journal pressure that is reported when no segment file can be created and the journal is using up its free
/// files. Far above the level at which a host rejects proposals.
const STARVED_PERCENT: u32 = 1000;

/// The state that all handles of a store share.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) index: RwLock<LogIndex>,
    pub(crate) kv: Box<dyn Kv>,
    pub(crate) disk: SharedDisk,
    pub(crate) data_dir: PathBuf,
    pub(crate) journal_dir: PathBuf,
    pub(crate) segment_bytes: u64,
    pub(crate) journal_bytes_max: u64,
    pub(crate) checkpoint_segments: usize,
    pub(crate) archive_span_bytes_min: u64,
    pub(crate) record_bytes_max: usize,
    pub(crate) archive: Archive,
    pub(crate) pool: FilePool,
    pub(crate) space: Space,
    pub(crate) row_garbage: RowGarbage,
    /// The application has asked to free the segments whose use numbers are below this value.
    pub(crate) reclaim_before: AtomicU64,
    /// Backoff after a job found no space to write.
    pub(crate) polls_until_retry: Countdown,
    /// The key-value store has run out of space, and has not flushed since.
    pub(crate) awaits_space: AtomicBool,
    /// The checkpoint pass that has written its rows, and is waiting for the key-value store to flush them. It stays
    /// here after its job ends only if the disk is full.
    pub(crate) written_pass: Mutex<Option<WrittenPass>>,
    pub(crate) checkpointed_entries: AtomicU64,
    /// Size of the rows at the last checkpoint. Cached, because statistics are read often and computing the size visits
    /// all files.
    pub(crate) row_bytes: AtomicU64,
    /// The first failure of a background job.
    pub(crate) failure: Mutex<Option<LogError>>,
    pub(crate) job_running: AtomicBool,
    /// The number of polls for background work until the next garbage collection that runs without a checkpoint.
    pub(crate) polls_until_gc: Countdown,
    /// Whether a preallocation job exists.
    pub(crate) prealloc_running: AtomicBool,
    pub(crate) closed: AtomicBool,
    pub(crate) pins: Mutex<Pins>,
    /// Held until the last handle is dropped, so that no other host opens the directory while a job still runs.
    pub(crate) _locks: Vec<Box<dyn DiskLock>>,
}

/// The groups that keep the oldest segment from being checkpointed.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// The pinning groups that have not been reported to the host yet.
    pub(crate) unreported: Vec<GroupId>,
    /// The groups that had uncommitted entries in the oldest segment at the last check, and that segment's use number.
    pub(crate) groups: Vec<GroupId>,
    pub(crate) segment: u64,
    /// The sequence number of the journal's last record at the first poll after the pinning groups were determined, and
    /// the number of idle polls since then.
    pub(crate) checked_at: Option<u64>,
    pub(crate) idle_polls: u32,
}

impl Shared {
    /// Stores the first failure of a background job; the writer reports it.
    pub(crate) fn fail(&self, error: LogError) {
        tracing::error!(%error, "log store housekeeping failed");
        self.failure.lock().get_or_insert(error);
    }

    pub(crate) fn urgency(&self) -> Urgency {
        let before = self.reclaim_before.load(Ordering::Relaxed);
        if self.pool.is_space_low() {
            Urgency::LowSpace
        } else if self.index.read().segments.front().is_some_and(|s| s.use_number < before) {
            Urgency::Requested
        } else {
            Urgency::Normal
        }
    }

    /// See [`Space::allowance`].
    pub(crate) fn allowance(&self) -> Option<u64> {
        let groups = self.index.read().group_count();
        self.space.allowance(groups)
    }

    /// Whether there is enough free disk space for a background job to write this many bytes of entries.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        self.allowance().is_some_and(|allowance| bytes <= allowance)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Size of the segments in use, excluding archived ones. An oversized active segment counts as a segment of normal
    /// size. Such a segment is checkpointed only when it is full, and it would never fill if its size made the host
    /// reject proposals.
    pub(crate) fn live_bytes(&self) -> u64 {
        let index = self.index.read();
        let bytes = |s: &Arc<Segment>| match s.sealed.get() {
            Some(_) => s.file.capacity,
            None => s.file.capacity.min(self.segment_bytes),
        };
        index.segments.iter().map(bytes).sum()
    }

    /// The paths of the segments in use, of the archived segments, and of the free files that later records will use.
    pub(crate) fn segment_paths(&self) -> BTreeSet<PathBuf> {
        let mut paths: BTreeSet<_> = self.index.read().segments.iter().map(|s| s.file.path.clone()).collect();
        paths.extend(self.archive.paths());
        paths.extend(self.pool.free_paths());
        paths
    }

    /// How full the journal is, in percent of its bound.
    pub(crate) fn pressure_percent(&self) -> u32 {
        let percent = (self.live_bytes() * 100 / self.journal_bytes_max) as u32;
        if self.pool.is_starved() { percent.max(STARVED_PERCENT) } else { percent }
    }
}
