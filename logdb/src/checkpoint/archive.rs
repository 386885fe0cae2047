//! Archived segments: segments that still had many live entries when they were checkpointed.
//!
//! Copying those entries into rows would cost several times the original journal write. The segment's file is kept
//! read-only instead. For each group, the key-value store has one *reference*, which points to the group's frames in
//! the list in the segment's footer. References are created, moved and deleted like rows, so the same rules for
//! visibility, removal, compaction and crashes apply.
//!
//! Invariants:
//! - An archived segment has its own row from the batch that advances the checkpoint past it until the batch that
//!   deletes its last reference. After any crash, its file is in the journal, archived or free.
//! - The segment row's `live_bytes` is the sum over its references, updated in the same batches.
//! - The file is reused only after the batch that deleted the row is flushed.
//! - A segment is registered here before any reference to it is visible, and stays registered until no reference
//!   remains.
//! - Only the [`OPEN_FILES_MAX`] most recently used files stay open, plus one for each read in progress.

use crate::journal::format::{FOOTER_HEADER_BYTES, FOOTER_ITEM_BYTES, FooterHeader, FooterIncarnation};
use crate::journal::segment::{LostBlocks, Sealed, Segment};
use crate::kv::{ARCHIVED_KEYS, ArchivedRow, Kv, KvBatch, KvResult, Table, archived_key, use_of_archived_key};
use crate::{OpenError, shared::Shared};
use longboat_raft::sometimes;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

/// The most archived segment files that are kept open. Many systems allow a process about a thousand descriptors in
/// total, and a follower that is catching up needs only one file at a time.
const OPEN_FILES_MAX: usize = 64;

/// The archived segments by use number.
#[derive(Debug, Default)]
pub(crate) struct Archive {
    segments: RwLock<BTreeMap<u64, Archived>>,
    /// Use numbers of the segments whose files may stay open, least recently used first.
    open: Mutex<VecDeque<u64>>,
}

#[derive(Debug)]
struct Archived {
    segment: Arc<Segment>,
    live_bytes: u64,
    /// The segment has unreadable entries. It is kept for its other entries, and garbage collection skips it.
    damaged: bool,
}

/// Archive statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ArchiveStats {
    pub(crate) segments: u64,
    pub(crate) file_bytes: u64,
    pub(crate) live_bytes: u64,
}

impl Archive {
    pub(crate) fn segment(&self, use_number: u64) -> Option<Arc<Segment>> {
        let segment = self.segments.read().get(&use_number).map(|a| Arc::clone(&a.segment))?;
        self.used(&segment);
        Some(segment)
    }

    /// Marks the segment as recently used, and closes the least recently used file if too many are open.
    pub(crate) fn used(&self, segment: &Segment) {
        let oldest = {
            let mut open = self.open.lock();
            if open.back() == Some(&segment.use_number) {
                return;
            }
            open.retain(|n| *n != segment.use_number);
            open.push_back(segment.use_number);
            segment.file.keep_open();
            if open.len() > OPEN_FILES_MAX { open.pop_front() } else { None }
        };
        if let Some(oldest) = oldest
            && let Some(archived) = self.segments.read().get(&oldest)
        {
            archived.segment.file.close_when_idle();
        }
    }

    pub(crate) fn paths(&self) -> Vec<PathBuf> {
        self.segments.read().values().map(|archived| archived.segment.file.path.clone()).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.segments.read().is_empty()
    }

    pub(crate) fn insert(&self, segment: Arc<Segment>, live_bytes: u64) {
        let archived = Archived { segment: Arc::clone(&segment), live_bytes, damaged: false };
        self.segments.write().insert(segment.use_number, archived);
        self.used(&segment);
    }

    /// Removes and returns the unreferenced segments. The deletion of their references must be durable.
    pub(crate) fn take_dead(&self) -> Vec<Arc<Segment>> {
        let mut dead = Vec::new();
        self.segments.write().retain(|_, a| {
            if a.live_bytes == 0 {
                dead.push(Arc::clone(&a.segment));
            }
            a.live_bytes > 0
        });
        self.open.lock().retain(|n| dead.iter().all(|s| s.use_number != *n));
        dead
    }

    pub(crate) fn has_dead(&self) -> bool {
        self.segments.read().values().any(|a| a.live_bytes == 0)
    }

    /// Whether anything refers to this segment.
    pub(crate) fn is_kept(&self, use_number: u64) -> bool {
        self.segments.read().get(&use_number).is_some_and(|a| a.live_bytes > 0)
    }

    pub(crate) fn set_damaged(&self, use_number: u64) {
        if let Some(archived) = self.segments.write().get_mut(&use_number) {
            archived.damaged = true;
        }
    }

    pub(crate) fn stats(&self) -> ArchiveStats {
        let mut stats = ArchiveStats::default();
        for archived in self.segments.read().values() {
            stats.segments += 1;
            stats.file_bytes += archived.segment.file.capacity;
            stats.live_bytes += archived.live_bytes;
        }
        stats
    }

    /// Returns a segment whose live entries are worth copying into rows.
    ///
    /// The segment must be `worth` copying, which normally means that less than a quarter of it is live. The archive
    /// must also have more than `dead_bytes_max` of garbage: logs are compacted oldest first, so most segments
    /// eventually lose all their live entries without any copying. The archive is thus bounded by `dead_bytes_max` plus
    /// four times its live bytes, plus corrupt segments. Corrupt segments are not counted here, so they do not force
    /// other segments to be copied.
    pub(crate) fn gc_candidate(
        &self,
        dead_bytes_max: u64,
        worth: impl Fn(u64, &Segment) -> bool,
    ) -> Option<Arc<Segment>> {
        let segments = self.segments.read();
        let kept = || segments.values().filter(|a| a.live_bytes > 0 && !a.damaged);
        let dead_bytes: u64 = kept().map(|a| a.segment.file.capacity.saturating_sub(a.live_bytes)).sum();
        if dead_bytes <= dead_bytes_max {
            return None;
        }
        let candidates = kept().filter(|a| worth(a.live_bytes, &a.segment));
        candidates.min_by_key(|a| (a.live_bytes, a.segment.use_number)).map(|a| Arc::clone(&a.segment))
    }
}

/// Whether so little of a segment is live that copying it is better than keeping the file.
pub(crate) fn is_sparse(live_bytes: u64, segment: &Segment) -> bool {
    live_bytes < segment.file.capacity / 4
}

/// A batch of row changes, and the amount by which that batch reduces each archived segment's live bytes.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) batch: KvBatch,
    released: BTreeMap<u64, u64>,
}

impl Changes {
    /// Records that the references to this segment shrink by `bytes`, because a reference is deleted or trimmed.
    pub(crate) fn release(&mut self, use_number: u64, bytes: u64) {
        *self.released.entry(use_number).or_default() += bytes;
    }

    /// Writes the changes and the affected segments' rows in one batch, then resets `self`. Requires exclusive write
    /// access to the archive, which holds because only one checkpoint job runs at a time.
    pub(crate) fn write(&mut self, shared: &Shared) -> KvResult<()> {
        let Changes { mut batch, released } = std::mem::take(self);
        let mut left = Vec::new();
        for (use_number, bytes) in released {
            let segments = shared.archive.segments.read();
            // An interrupted pass may have left a reference to a segment that was never archived.
            let Some(archived) = segments.get(&use_number) else { continue };
            // This should never underflow. If it does, leaking the segment is safer than freeing it early.
            let live_bytes = archived.live_bytes.checked_sub(bytes).unwrap_or_else(|| {
                tracing::error!(
                    use_number,
                    "references to an archived segment exceed its recorded live bytes; keeping the segment"
                );
                1
            });
            match live_bytes {
                0 => batch.delete(Table::State, archived_key(use_number)),
                _ => put_row(&archived.segment, live_bytes, &mut batch),
            }
            left.push((use_number, live_bytes));
        }
        shared.kv.write(batch)?;
        let mut segments = shared.archive.segments.write();
        for (use_number, live_bytes) in left {
            segments.get_mut(&use_number).expect("just seen, and only this job removes any").live_bytes = live_bytes;
        }
        Ok(())
    }
}

/// Adds the row of an archived segment to `batch`.
pub(crate) fn put_row(segment: &Segment, live_bytes: u64, batch: &mut KvBatch) {
    let footer_offset = segment.sealed.get().expect("only sealed segments are archived").offset;
    let row = ArchivedRow { use_id: segment.use_id, footer_offset, live_bytes };
    batch.put(Table::State, archived_key(segment.use_number), row.encode());
}

/// Puts the files of unreferenced archived segments back into the journal's pool of free files.
pub(crate) fn free_dead(shared: &Shared) -> KvResult<()> {
    if !shared.archive.has_dead() {
        return Ok(());
    }
    // Flush before the files are reused. Otherwise a crash could restore the deleted references, which would then point
    // into overwritten files.
    shared.kv.flush()?;
    let dead = shared.archive.take_dead();
    sometimes!("archived-segments-freed");
    tracing::debug!(segments = dead.len(), "freed archived segments");
    let files = dead.into_iter().map(|s| Arc::clone(&s.file)).collect();
    shared.pool.recycle_archived(files);
    Ok(())
}

/// The rows of archived segments by use number.
pub(crate) fn load(kv: &dyn Kv) -> Result<Vec<(u64, ArchivedRow)>, OpenError> {
    let mut rows = Vec::new();
    let mut malformed = None;
    kv.scan(Table::State, ARCHIVED_KEYS, &mut |key, value| {
        let Some(use_number) = use_of_archived_key(key) else { return false };
        match ArchivedRow::decode(value) {
            Some(row) => rows.push((use_number, row)),
            None => malformed = Some(use_number),
        }
        malformed.is_none()
    })?;
    match malformed {
        Some(n) => Err(OpenError::Format(format!("the row of archived segment {n} has an unsupported version"))),
        None => Ok(rows),
    }
}

/// Loads an archived segment's footer header and its list of the store incarnations that wrote the segment. The frame
/// list is verified on first read.
pub(crate) fn open(segment: Segment, row: &ArchivedRow) -> Result<Segment, OpenError> {
    let mut front = [0; FOOTER_HEADER_BYTES];
    let damaged = |why: &str| {
        let (path, use_number) = (segment.file.path.display(), segment.use_number);
        OpenError::Corrupt(format!("archived segment {use_number} in {path}: {why}"))
    };
    if row.footer_offset.saturating_add(FOOTER_HEADER_BYTES as u64) > segment.file.capacity {
        return Err(damaged("file is truncated"));
    }
    let mut lost = LostBlocks::default();
    segment.file.read_lossy(&mut front, row.footer_offset, &mut lost)?;
    let footer = FooterHeader::decode(&front, segment.seed).ok_or_else(|| damaged("footer is corrupt"))?;
    if footer.length != footer.bytes() || row.footer_offset.saturating_add(footer.length) > segment.file.capacity {
        return Err(damaged("footer length does not match its contents"));
    }
    let incarnations = footer.incarnations as usize * FOOTER_ITEM_BYTES;
    let mut bytes = vec![0; incarnations];
    // If an item of the incarnation list is unreadable, later reads of the frames that this incarnation wrote report
    // corruption.
    segment.file.read_lossy(&mut bytes, row.footer_offset + footer.length - incarnations as u64, &mut lost)?;
    for item in bytes.as_chunks().0.iter().map(FooterIncarnation::decode) {
        segment.begin_incarnation(item.offset.into(), item.incarnation);
    }
    segment.sealed.set(Sealed { offset: row.footer_offset, footer }).expect("just made");
    Ok(segment)
}

impl FromIterator<(Segment, u64)> for Archive {
    fn from_iter<I: IntoIterator<Item = (Segment, u64)>>(segments: I) -> Self {
        let archive = Self::default();
        for (segment, live_bytes) in segments {
            archive.insert(Arc::new(segment), live_bytes);
        }
        archive
    }
}
