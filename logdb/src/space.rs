//! Disk space: how eagerly the store frees it, how much background jobs may use, and the ballast file.
//!
//! Freeing disk space requires writing some data first, and a full disk stops all writes. So while space is low, a job
//! writes only what fits. The ballast is a file without contents that is deleted when nothing else makes room to open
//! the store or to write a checkpoint. It is restored when there is space again.

use crate::SharedLogConfig;
use crate::journal::pool::Countdown;
use longboat_io::SharedDisk;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

/// The ballast's name in the data directory.
pub(crate) const BALLAST: &str = "ballast";
/// The ballast is restored only if this many times its size is free.
const FREE_TIMES_BALLAST: u64 = 4;
/// The number of polls for background work between attempts to recreate the ballast file.
const POLLS_UNTIL_RESTORE: u32 = 100;
/// The disk space needed to flush a checkpoint that copies no entries: the key-value store's own files, plus a row per
/// group.
const FLUSH_BYTES: u64 = 128 << 10;
const FLUSH_BYTES_PER_GROUP: u64 = 256;

/// How urgently the store must free disk space.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Urgency {
    /// Garbage is left to accumulate up to the journal's limit, since most entries are compacted before they are
    /// copied.
    Normal,
    /// The application has asked the store to free disk space.
    Requested,
    /// The disk is running out of space.
    LowSpace,
}

/// The free space of the data directory.
#[derive(Debug)]
pub(crate) struct Space {
    disk: SharedDisk,
    dir: PathBuf,
    ballast_bytes: u64,
    /// Whether this process has allocated the ballast. A ballast file found on open may be incomplete.
    has_ballast: AtomicBool,
    polls_until_restore: Countdown,
}

impl Space {
    pub(crate) fn new(disk: SharedDisk, config: &SharedLogConfig) -> Self {
        Self {
            disk,
            dir: config.data_dir.clone(),
            ballast_bytes: config.ballast_bytes,
            has_ballast: AtomicBool::new(false),
            polls_until_restore: Countdown::default(),
        }
    }

    /// If the free space cannot be measured, it counts as unlimited.
    fn free_bytes(&self) -> u64 {
        self.disk.free_bytes(&self.dir).unwrap_or(u64::MAX)
    }

    /// The bytes of entries that a job may write, or `None` if even a flush may not fit. A third of the free space is
    /// left to snapshots and the journal.
    pub(crate) fn allowance(&self, groups: usize) -> Option<u64> {
        Some(self.free_bytes().checked_sub(FLUSH_BYTES + groups as u64 * FLUSH_BYTES_PER_GROUP)? / 3 * 2)
    }

    /// Makes room for the files that a host writes when it opens.
    pub(crate) fn prepare_open(&self) {
        if self.free_bytes() < self.ballast_bytes.max(FLUSH_BYTES) {
            self.release_ballast();
        }
    }

    pub(crate) fn release_ballast(&self) {
        let path = self.dir.join(BALLAST);
        match self.disk.remove_file(&path).and_then(|()| self.disk.sync_dir(&self.dir)) {
            Ok(()) => tracing::warn!(path = %path.display(), "disk full; deleted the ballast file"),
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(%error, path = %path.display(), "failed to delete the ballast file"),
        }
        self.has_ballast.store(false, Ordering::Relaxed);
    }

    /// Counts one poll for background work. Returns whether to call [`Space::restore_ballast`].
    pub(crate) fn wants_ballast(&self) -> bool {
        self.ballast_bytes > 0 && !self.has_ballast.load(Ordering::Relaxed) && self.polls_until_restore.tick()
    }

    /// Reserves the ballast's blocks, if there is space. Nothing is written or synced.
    pub(crate) fn restore_ballast(&self) {
        self.polls_until_restore.set(POLLS_UNTIL_RESTORE);
        if self.free_bytes() / FREE_TIMES_BALLAST < self.ballast_bytes {
            return;
        }
        let path = self.dir.join(BALLAST);
        let file = self.disk.open(&path).or_else(|_| self.disk.create(&path));
        match file.and_then(|mut file| file.allocate(self.ballast_bytes)) {
            Ok(()) => self.has_ballast.store(true, Ordering::Relaxed),
            Err(error) => {
                tracing::warn!(%error, path = %path.display(), "failed to allocate the ballast file; will retry")
            }
        }
    }
}
