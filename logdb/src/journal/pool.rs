//! The pool of segment files: creates them, hands them to the writer, recycles them and deletes the surplus.
//!
//! A file is reused only when no reader holds it. The pool's lock is never held during I/O.

use crate::SharedLogConfig;
use crate::journal::format::padded;
use crate::journal::segment::SegmentFile;
use longboat_io::SharedDisk;
use longboat_io::descriptors::DescriptorReserve;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// The number of free segment files to keep ready, even above the journal's limit. Creating a file takes longer than
/// writing several megabytes, so the writer should never have to create one. On a full disk these files are the reserve
/// for votes, compactions and other essential writes. While space is low, only one file is kept.
const FREE_FILES_READY: usize = 2;

/// Files are not zero-filled while the average record is larger than this. Filling doubles the bytes written. From
/// about this record size on, the extra bytes take as long as the file system's metadata commit after a write to blocks
/// that were reserved but never written.
const UNFILLED_RECORD_BYTES: u64 = 64 << 10;

/// The number of the host's polls for background work that are skipped after a file could not be created or deleted.
/// They take about a second on a host that is busy or lacks a free file.
const POLLS_UNTIL_PREPARE: u32 = 100;

/// The number of file descriptors reserved for new segment files: enough for a journal with the default settings to
/// reach its limit.
const RESERVED_DESCRIPTORS: usize = 24;

/// The minimum and maximum number of bytes that one job zero-fills. The minimum is lower if segments are small.
const FILL_BYTES_MIN: u64 = 256 << 10;
const FILL_BYTES_MAX: u64 = 1 << 20;
/// The writer counts as idle after this many polls for background work during which no record was written.
const IDLE_POLLS: u32 = 5;

/// The journal's free files and its disk usage.
#[derive(Debug)]
pub(crate) struct FilePool {
    disk: SharedDisk,
    descriptors: DescriptorReserve,
    journal_dir: PathBuf,
    segment_bytes: u64,
    journal_bytes_max: u64,
    files: Mutex<Files>,
    /// Backoff after a failed attempt to create a file.
    polls_until_prepare: Countdown,
    /// Whether the last attempt to create a file failed. The flag may be stale, since no attempt is made while no file
    /// is needed.
    starved: AtomicBool,
    /// Whether the disk is running out of space.
    space_low: AtomicBool,
    /// Moving average of the record size.
    record_bytes: AtomicU64,
    /// The bytes of records written since zero-filling was last scheduled. This amount sets how much the next job
    /// fills.
    written_bytes: AtomicU64,
    /// Counts down until the writer is idle. Each record restarts the countdown.
    polls_until_idle: Countdown,
}

/// The files of the journal.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// The files that are not in use, oldest first.
    pub(crate) free: Vec<Arc<SegmentFile>>,
    /// The number of files that are temporarily off the free list because they are being zero-filled.
    pub(crate) filling: usize,
    pub(crate) next_number: u64,
    /// Total size of used and free files, excluding archived ones.
    pub(crate) bytes: u64,
}

impl FilePool {
    pub(crate) fn new(disk: SharedDisk, config: &SharedLogConfig, files: Files) -> Self {
        Self {
            descriptors: DescriptorReserve::new(&*disk, RESERVED_DESCRIPTORS),
            disk,
            journal_dir: config.journal_dir(),
            segment_bytes: config.segment_bytes,
            journal_bytes_max: config.journal_bytes_max,
            files: Mutex::new(files),
            polls_until_prepare: Countdown::default(),
            starved: AtomicBool::new(false),
            space_low: AtomicBool::new(false),
            record_bytes: AtomicU64::new(0),
            polls_until_idle: Countdown::default(),
            written_bytes: AtomicU64::new(0),
        }
    }

    pub(crate) fn set_space_low(&self, low: bool) {
        self.space_low.store(low, Ordering::Relaxed);
    }

    pub(crate) fn is_space_low(&self) -> bool {
        self.space_low.load(Ordering::Relaxed)
    }

    fn ready_count(&self) -> usize {
        if self.is_space_low() { 1 } else { FREE_FILES_READY }
    }

    /// Whether the journal has space for this many more bytes.
    pub(crate) fn fits(&self, bytes: u64) -> bool {
        (bytes <= self.segment_bytes / 2 && self.free_count() > 0) || self.has_space_for(bytes + self.segment_bytes)
    }

    /// Whether creating files of this total size would leave enough disk space for a checkpoint.
    fn has_space_for(&self, bytes: u64) -> bool {
        self.disk.free_bytes(&self.journal_dir).unwrap_or(u64::MAX) >= bytes + self.segment_bytes / 4
    }

    /// Runs `open`, which opens a file. Uses the reserved file descriptors if the process has run out.
    pub(crate) fn with_descriptors<T>(&self, open: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        self.descriptors.open(&*self.disk, open)
    }

    pub(crate) fn free_count(&self) -> usize {
        self.files.lock().free.len()
    }

    pub(crate) fn free_paths(&self) -> Vec<PathBuf> {
        self.files.lock().free.iter().map(|file| file.path.clone()).collect()
    }

    /// Whether a file could not be created and is still needed. A small journal may reach its limit with one file free.
    pub(crate) fn is_starved(&self) -> bool {
        self.starved.load(Ordering::Relaxed) && self.wants_file()
    }

    /// Takes a free file or creates one, even above the size limit, because stopping the writer would be worse.
    pub(crate) fn take_file(&self, capacity: u64) -> io::Result<Arc<SegmentFile>> {
        let mut files = self.files.lock();
        if let Some(at) = most_filled(&mut files, |file| file.capacity >= capacity) {
            let mut file = files.free.remove(at);
            drop(files);
            Arc::get_mut(&mut file).expect("nobody else held it in the list").stop_filling();
            return Ok(file);
        }
        let file = self.create_file(files, capacity.max(self.segment_bytes))?;
        Ok(Arc::new(file))
    }

    /// Makes one more free file if one is wanted.
    pub(crate) fn prepare_file(&self) {
        if !self.polls_until_prepare.is_over() || !self.wants_file() {
            return;
        }
        // Even a failed allocation occupies all free disk space for a moment, which would fail a concurrent flush of
        // the key-value store.
        let created = match self.is_space_low() && !self.has_space_for(self.segment_bytes) {
            true => Err(io::ErrorKind::StorageFull.into()),
            false => self.create_file(self.files.lock(), self.segment_bytes),
        };
        match created {
            Ok(file) => {
                self.files.lock().free.push(Arc::new(file));
                self.starved.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                self.polls_until_prepare.set(POLLS_UNTIL_PREPARE);
                // Not fatal yet. If the disk is still full when the file is needed, the writer fails.
                if !self.starved.swap(true, Ordering::Relaxed) {
                    tracing::warn!(%error, "failed to preallocate a journal segment; check free disk space and the open file limit");
                }
            }
        }
    }

    /// Counts one poll for background work. Returns false during the backoff after a failed attempt to create or delete
    /// a file.
    pub(crate) fn may_prepare(&self) -> bool {
        self.polls_until_prepare.tick()
    }

    pub(crate) fn wants_file(&self) -> bool {
        self.wants_one(&self.files.lock())
    }

    /// Whether the pool needs another free file. The pool keeps one free file even above the size limit, or the writer
    /// would have to create a file.
    fn wants_one(&self, files: &Files) -> bool {
        let is_within = files.bytes + self.segment_bytes <= self.journal_bytes_max;
        let wanted = if is_within { self.ready_count() } else { 1 };
        files.free.is_empty() || files.free.len() + files.filling < wanted
    }

    /// Adds a new file to the journal's total size, then creates the file without holding the lock, so that taking a
    /// free file never waits for the disk.
    fn create_file(&self, mut files: MutexGuard<'_, Files>, capacity: u64) -> io::Result<SegmentFile> {
        let number = files.next_number;
        files.next_number += 1;
        files.bytes += capacity;
        drop(files);
        let made = SegmentFile::create(&self.disk, &self.descriptors, &self.journal_dir, number, capacity);
        if made.is_err() {
            self.forget(capacity);
        }
        made
    }

    /// Subtracts a file from the total size.
    fn forget(&self, capacity: u64) {
        self.files.lock().bytes -= capacity;
    }

    /// Updates the average record size.
    pub(crate) fn note_record(&self, bytes: u64) {
        const WINDOW: u64 = 16;
        let before = self.record_bytes.load(Ordering::Relaxed);
        // Only the writer changes the average, so a plain store is enough.
        self.record_bytes.store((before * (WINDOW - 1) + bytes) / WINDOW, Ordering::Relaxed);
        self.written_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.polls_until_idle.set(IDLE_POLLS);
    }

    /// Counts one poll for background work, and returns the number of bytes to zero-fill now. That is a quarter more
    /// than the writer has written, or zero while that amount is too small to justify a job. If the writer is idle, it
    /// is the maximum.
    pub(crate) fn take_fill_bytes(&self) -> u64 {
        if self.polls_until_idle.tick() {
            return FILL_BYTES_MAX;
        }
        let written = self.written_bytes.load(Ordering::Relaxed);
        let bytes = padded(written + written / 4);
        if bytes < FILL_BYTES_MIN.min(self.segment_bytes / 8) {
            return 0;
        }
        self.written_bytes.store(0, Ordering::Relaxed);
        bytes.min(FILL_BYTES_MAX)
    }

    /// Whether zero-filling is worthwhile and a file can be taken for it, leaving another one free.
    pub(crate) fn has_unfilled(&self) -> bool {
        let pays = self.record_bytes.load(Ordering::Relaxed) < UNFILLED_RECORD_BYTES;
        pays && unfilled(&mut self.files.lock()).is_some()
    }

    /// Takes a file for zero-filling, leaving at least one free.
    pub(crate) fn take_unfilled(&self) -> Option<SegmentFile> {
        if !self.has_unfilled() {
            return None;
        }
        let mut files = self.files.lock();
        let at = unfilled(&mut files)?;
        let file = files.free.remove(at);
        files.filling += 1;
        Some(Arc::into_inner(file).expect("nobody else holds it, and the list is locked"))
    }

    /// Puts a file that was taken for zero-filling back on the free list.
    pub(crate) fn release(&self, file: SegmentFile) {
        let mut files = self.files.lock();
        files.filling -= 1;
        files.free.push(Arc::new(file));
    }

    /// Frees the files of checkpointed segments, and deletes the free files above the size limit. While space is low,
    /// deletes all free files except the reserve.
    pub(crate) fn recycle(&self, freed: Vec<Arc<SegmentFile>>) {
        for file in &freed {
            file.set_filled();
        }
        self.files.lock().free.extend(freed);
        if self.is_space_low() {
            self.trim();
        } else {
            self.shrink_to(self.journal_bytes_max);
        }
    }

    /// Deletes all free files, except the few that are kept ready for the writer.
    pub(crate) fn trim(&self) {
        // A file system may reuse the blocks only once the deletion is durable.
        if self.shrink_to(0)
            && let Err(error) = self.disk.sync_dir(&self.journal_dir)
        {
            tracing::warn!(%error, "failed to sync the journal directory after deleting files");
        }
    }

    /// Whether space is low and [`FilePool::trim`] would delete a file.
    pub(crate) fn wants_trim(&self) -> bool {
        self.is_space_low() && self.free_count() > self.ready_count()
    }

    /// Deletes surplus free files while the journal's total size exceeds `bytes_max`. Returns whether any file was
    /// deleted.
    fn shrink_to(&self, bytes_max: u64) -> bool {
        let mut deleted = false;
        while let Some(file) = self.take_surplus(bytes_max) {
            if let Err(error) = self.disk.remove_file(&file.path) {
                // The file is still usable.
                tracing::warn!(%error, path = %file.path.display(), "failed to remove a surplus journal file; will retry");
                self.files.lock().free.push(file);
                self.polls_until_prepare.set(POLLS_UNTIL_PREPARE);
                break;
            }
            self.forget(file.capacity);
            deleted = true;
        }
        deleted
    }

    /// Subtracts the files of newly archived segments from the journal's size.
    pub(crate) fn note_archived(&self, capacities: impl Iterator<Item = u64>) {
        self.files.lock().bytes -= capacities.sum::<u64>();
    }

    /// Adds the files of archived segments that are no longer needed back to the pool, as free files.
    pub(crate) fn recycle_archived(&self, freed: Vec<Arc<SegmentFile>>) {
        freed.iter().for_each(|f| f.keep_open());
        self.files.lock().bytes += freed.iter().map(|f| f.capacity).sum::<u64>();
        self.recycle(freed);
    }

    /// Removes a file from the free list, if the journal's total size exceeds `bytes_max` and more files are free than
    /// must be kept ready.
    fn take_surplus(&self, bytes_max: u64) -> Option<Arc<SegmentFile>> {
        let mut files = self.files.lock();
        let beyond = files.bytes > bytes_max && files.free.len() > self.ready_count();
        if beyond { files.free.pop() } else { None }
    }
}

/// The position of a free file that can be taken for zero-filling.
fn unfilled(files: &mut Files) -> Option<usize> {
    if files.free.len() < 2 {
        return None;
    }
    most_filled(files, |file| !file.is_filled())
}

/// The position of the free file that needs the least zero-filling. Only files that pass `suits` and that no reader
/// holds are considered.
fn most_filled(files: &mut Files, suits: impl Fn(&SegmentFile) -> bool) -> Option<usize> {
    let free = files.free.iter_mut().enumerate().filter_map(|(at, file)| Some((at, &*Arc::get_mut(file)?)));
    free.filter(|(_, file)| suits(file)).min_by_key(|(_, file)| file.unfilled_bytes()).map(|(at, _)| at)
}

/// A delay, measured in the number of times that the host polls for background work.
#[derive(Debug, Default)]
pub(crate) struct Countdown(AtomicU32);

impl Countdown {
    pub(crate) fn set(&self, polls: u32) {
        self.0.store(polls, Ordering::Relaxed);
    }

    /// Counts one poll. Returns whether the delay had already expired.
    pub(crate) fn tick(&self) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }

    fn is_over(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}
