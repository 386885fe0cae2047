//! What the writer, the readers and the settling job of one store share.
//!
//! Lock order: the index before the free files. Neither is held during any I/O.

use crate::LogError;
use crate::checkpoint::archive::Archive;
use crate::index::LogIndex;
use crate::journal::pool::{Countdown, FilePool};
use crate::journal::segment::Segment;
use crate::kv::Kv;
use longboat_io::{DiskLock, SharedDisk};
use longboat_raft::GroupId;
use parking_lot::{Mutex, RwLock};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// The pressure that is reported while files can't be made and the last ones are in use: far beyond where a host takes no
/// more proposals.
const STARVED_PERCENT: u32 = 1000;

/// The store behind all its handles.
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
    pub(crate) checkpointed_entries: AtomicU64,
    /// Bytes of rows as of the last pass: figures are asked for often, and the store adds this up over all its files.
    pub(crate) row_bytes: AtomicU64,
    /// What a background job failed with.
    pub(crate) failure: Mutex<Option<LogError>>,
    pub(crate) job_running: AtomicBool,
    /// Looks to let pass before the next round of upkeep on its own.
    pub(crate) polls_until_gc: Countdown,
    /// A job makes files ahead.
    pub(crate) prealloc_running: AtomicBool,
    pub(crate) closed: AtomicBool,
    pub(crate) pins: Mutex<Pins>,
    /// Held until the last handle is gone: a job that still runs must not meet another host.
    pub(crate) _locks: Vec<Box<dyn DiskLock>>,
}

/// The groups that keep the oldest segment from being settled.
#[derive(Debug, Default)]
pub(crate) struct Pins {
    /// Not yet reported to the host.
    pub(crate) unreported: Vec<GroupId>,
    /// All of them, as of the last look, and the segment that they keep.
    pub(crate) groups: Vec<GroupId>,
    pub(crate) segment: u64,
    /// The last record when that look was taken.
    pub(crate) checked_at: u64,
}

impl Shared {
    /// Latches the first failure of a background job; the writer reports it.
    pub(crate) fn fail(&self, error: LogError) {
        tracing::error!(%error, "log store housekeeping failed");
        self.failure.lock().get_or_insert(error);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::Acquire)
    }

    /// Bytes of the segments that are in use, but for archived ones. Of the one that is being written no more than is usual counts: one
    /// that was made for a larger record is settled when it is full, and who waits for room does not fill it.
    pub(crate) fn live_bytes(&self) -> u64 {
        let index = self.index.read();
        let bytes = |s: &Arc<Segment>| match s.sealed.get() {
            Some(_) => s.file.capacity,
            None => s.file.capacity.min(self.segment_bytes),
        };
        index.segments.iter().map(bytes).sum()
    }

    /// How full the journal is, in percent of its bound.
    pub(crate) fn pressure_percent(&self) -> u32 {
        let percent = (self.live_bytes() * 100 / self.journal_bytes_max) as u32;
        if self.pool.is_starved() { percent.max(STARVED_PERCENT) } else { percent }
    }
}
