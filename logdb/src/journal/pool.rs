//! The pool of segment files: creates them, hands them to the writer, recycles them and deletes the surplus.
//!
//! A file is reused only when no reader holds it. The pool's lock is never held during I/O.

use crate::SharedLogConfig;
use crate::journal::segment::SegmentFile;
use longboat_io::SharedDisk;
use parking_lot::{Mutex, MutexGuard};
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

/// Free files that are there ahead of their use, and that are kept though the journal is over its bound. The writer is to
/// find one whenever it needs it: making one takes longer than writing some megabytes. And while no more can be made, the
/// last ones are for votes, compaction and what else must go on.
const FREE_FILES_READY: usize = 2;

/// Bytes of a usual record from which on files are used as they are: the commit of a write to reserved blocks takes as long as
/// a quarter of a megabyte of zeros.
const UNFILLED_RECORD_BYTES: u64 = 256 << 10;

/// Looks for housekeeping that pass after a file could not be made, until the next attempt: about a second of a busy
/// host's. A full disk stays full for longer than that.
const POLLS_UNTIL_PREPARE: u32 = 100;

/// The journal's free files and its disk usage.
#[derive(Debug)]
pub(crate) struct FilePool {
    disk: SharedDisk,
    journal_dir: PathBuf,
    segment_bytes: u64,
    journal_bytes_max: u64,
    files: Mutex<Files>,
    /// Looks to let pass before the next attempt to prepare a file, after one that failed.
    polls_until_prepare: Countdown,
    /// The last attempt failed. Nothing is tried while no file is wanted, so that this may stay for long.
    starved: AtomicBool,
    /// Bytes of a record of late, about.
    record_bytes: AtomicU64,
}

/// The files of the journal.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// Not in use, oldest first.
    pub(crate) free: Vec<Arc<SegmentFile>>,
    /// Being filled, and in no list meanwhile.
    pub(crate) filling: usize,
    pub(crate) next_number: u64,
    /// The bytes of all, used and free, but not of those that are archived.
    pub(crate) bytes: u64,
}

impl FilePool {
    pub(crate) fn new(disk: SharedDisk, config: &SharedLogConfig, files: Files) -> Self {
        Self {
            disk,
            journal_dir: config.journal_dir(),
            segment_bytes: config.segment_bytes,
            journal_bytes_max: config.journal_bytes_max,
            files: Mutex::new(files),
            polls_until_prepare: Countdown::default(),
            starved: AtomicBool::new(false),
            record_bytes: AtomicU64::new(0),
        }
    }

    pub(crate) fn free_count(&self) -> usize {
        self.files.lock().free.len()
    }

    /// Whether a file could not be created and is still needed. A small journal may reach its limit with one file free.
    pub(crate) fn is_starved(&self) -> bool {
        self.starved.load(Ordering::Relaxed) && self.wants_file()
    }

    /// A file for a new use: a free one, or else a new one, beyond the bound too: stopping would lose more.
    pub(crate) fn take_file(&self, capacity: u64) -> io::Result<Arc<SegmentFile>> {
        let mut files = self.files.lock();
        let usable = |f: &mut Arc<SegmentFile>| f.capacity >= capacity && Arc::get_mut(f).is_some();
        let filled = files.free.iter_mut().position(|f| f.is_filled() && usable(f));
        if let Some(at) = filled.or_else(|| files.free.iter_mut().position(usable)) {
            return Ok(files.free.remove(at));
        }
        let file = self.create_file(files, capacity.max(self.segment_bytes))?;
        Ok(Arc::new(file))
    }

    /// Makes one more free file if one is wanted.
    pub(crate) fn prepare_file(&self) {
        let files = self.files.lock();
        if !self.polls_until_prepare.is_over() || !self.wants_one(&files) {
            return;
        }
        match self.create_file(files, self.segment_bytes) {
            Ok(file) => {
                self.files.lock().free.push(Arc::new(file));
                self.starved.store(false, Ordering::Relaxed);
            }
            Err(error) => {
                self.polls_until_prepare.set(POLLS_UNTIL_PREPARE);
                self.starved.store(true, Ordering::Relaxed);
                // Not needed yet: when it is, and there is still no room, the writer fails with the reason.
                tracing::warn!(%error, "no journal segment could be prepared");
            }
        }
    }

    /// Whether a look for housekeeping may come to a new file: not for a while after one could not be made.
    pub(crate) fn may_prepare(&self) -> bool {
        self.polls_until_prepare.tick()
    }

    pub(crate) fn wants_file(&self) -> bool {
        self.wants_one(&self.files.lock())
    }

    /// Beyond the bound too there is always one: the writer would make it itself otherwise.
    fn wants_one(&self, files: &Files) -> bool {
        let is_within = files.bytes + self.segment_bytes <= self.journal_bytes_max;
        let wanted = if is_within { FREE_FILES_READY } else { 1 };
        files.free.is_empty() || files.free.len() + files.filling < wanted
    }

    /// Counts a file and lets go of the list, then makes the file: nobody waits for the disk who only wants a free one.
    fn create_file(&self, mut files: MutexGuard<'_, Files>, capacity: u64) -> io::Result<SegmentFile> {
        let number = files.next_number;
        files.next_number += 1;
        files.bytes += capacity;
        drop(files);
        let made = SegmentFile::create(&self.disk, &self.journal_dir, number, capacity);
        if made.is_err() {
            self.forget(capacity);
        }
        made
    }

    /// One file of that length less.
    fn forget(&self, capacity: u64) {
        self.files.lock().bytes -= capacity;
    }

    /// Takes the length of one more record into account.
    pub(crate) fn note_record(&self, bytes: u64) {
        const WINDOW: u64 = 16;
        let before = self.record_bytes.load(Ordering::Relaxed);
        // The writer is the only one that changes it.
        self.record_bytes.store((before * (WINDOW - 1) + bytes) / WINDOW, Ordering::Relaxed);
    }

    /// Whether a free file's blocks were never written, another one would stay in the list while they are, and that pays.
    pub(crate) fn has_unfilled(&self) -> bool {
        let pays = self.record_bytes.load(Ordering::Relaxed) < UNFILLED_RECORD_BYTES;
        pays && unfilled(&mut self.files.lock()).is_some()
    }

    /// A free file whose blocks were never written, out of the list; another one stays in it.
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

    /// Puts a file that was taken out back into the list.
    pub(crate) fn release(&self, file: SegmentFile) {
        let mut files = self.files.lock();
        files.filling -= 1;
        files.free.push(Arc::new(file));
    }

    /// Takes back files whose segments are settled; removes what is beyond the bound.
    pub(crate) fn recycle(&self, freed: Vec<Arc<SegmentFile>>) {
        for file in &freed {
            file.set_filled();
        }
        self.files.lock().free.extend(freed);
        while let Some(file) = self.take_surplus() {
            if let Err(error) = self.disk.remove_file(&file.path) {
                // Settling went well and the file is still good: one more look at the next pass.
                tracing::warn!(%error, path = %file.path.display(), "a journal file beyond the bound stays");
                self.files.lock().free.push(file);
                break;
            }
            self.forget(file.capacity);
        }
    }

    /// Files of these lengths are no longer the journal's: their segments are archived.
    pub(crate) fn note_archived(&self, capacities: impl Iterator<Item = u64>) {
        self.files.lock().bytes -= capacities.sum::<u64>();
    }

    /// Takes back files whose segments were archived.
    pub(crate) fn recycle_archived(&self, freed: Vec<Arc<SegmentFile>>) {
        freed.iter().for_each(|f| f.keep_open());
        self.files.lock().bytes += freed.iter().map(|f| f.capacity).sum::<u64>();
        self.recycle(freed);
    }

    /// A free file beyond the bound, out of the list.
    fn take_surplus(&self) -> Option<Arc<SegmentFile>> {
        let mut files = self.files.lock();
        let beyond = files.bytes > self.journal_bytes_max && files.free.len() > FREE_FILES_READY;
        if beyond { files.free.pop() } else { None }
    }
}

/// Where in the list a file is that may be taken out and filled.
fn unfilled(files: &mut Files) -> Option<usize> {
    if files.free.len() < 2 {
        return None;
    }
    files.free.iter_mut().position(|f| !f.is_filled() && Arc::get_mut(f).is_some())
}

/// Counts down from look to look.
#[derive(Debug, Default)]
pub(crate) struct Countdown(AtomicU32);

impl Countdown {
    pub(crate) fn set(&self, polls: u32) {
        self.0.store(polls, Ordering::Relaxed);
    }

    /// Counts one look. Whether it had come to its end before.
    pub(crate) fn tick(&self) -> bool {
        self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_err()
    }

    fn is_over(&self) -> bool {
        self.0.load(Ordering::Relaxed) == 0
    }
}
