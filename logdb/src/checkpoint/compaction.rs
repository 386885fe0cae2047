//! Returns the space of deleted log rows to the file system. The key-value store's own compactions are driven by
//! writes, so they may never reach those rows.
//!
//! Garbage is measured from the table files, so it is also found after a restart. Only the running checkpoint job
//! changes this state.

use crate::checkpoint::Failed;
use crate::codec::take_group_row;
use crate::kv::{LogKey, Table, group_of_key, log_key};
use crate::shared::Shared;
use longboat_raft::{GroupId, Index};
use parking_lot::Mutex;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

type KeyRange = Range<LogKey>;

/// A key range is compacted only if that rewrites at most this many bytes for each byte freed. Otherwise compacting
/// groups one by one would take quadratic time.
const AMPLIFICATION_MAX: u64 = 16;
/// A key range ends at the next group boundary once it reaches this size, which is the size of one table file.
const RANGE_BYTES: u64 = 64 << 20;
/// The most that RocksDB writes before it deletes a compaction's inputs (`max_compaction_bytes`).
const COMPACTION_BYTES_MAX: u64 = 25 * RANGE_BYTES;

/// Tracks the size of the log table, and decides when to look for garbage in it.
#[derive(Debug)]
pub(crate) struct RowGarbage {
    /// The size of the table files, cached so that the log writer need not ask the key-value store.
    table_bytes: AtomicU64,
    /// Bytes of rows deleted since the last measurement.
    deleted_bytes: AtomicU64,
    /// The free space that a postponed compaction needs. Zero until the log table's garbage is first measured.
    postponed: Mutex<Option<u64>>,
}

impl RowGarbage {
    pub(crate) fn new() -> Self {
        Self { table_bytes: AtomicU64::new(0), deleted_bytes: AtomicU64::new(0), postponed: Mutex::new(Some(0)) }
    }

    pub(crate) fn refresh(&self, shared: &Shared) {
        self.table_bytes.store(shared.kv.log_file_bytes(&all_keys()).max(shared.kv.bytes()), Ordering::Relaxed);
    }

    /// Whether to copy `live_bytes` into rows in order to free a file of `file_bytes`. Unless the copy frees nearly the
    /// whole file, the available space `allowance` must also be enough for a compaction of the log table. That
    /// compaction could otherwise fill the disk.
    pub(crate) fn may_copy(&self, live_bytes: u64, file_bytes: u64, allowance: u64) -> bool {
        let compaction_bytes = self.table_bytes.load(Ordering::Relaxed).min(COMPACTION_BYTES_MAX);
        live_bytes + if live_bytes <= file_bytes / AMPLIFICATION_MAX { 0 } else { compaction_bytes } <= allowance
    }

    pub(crate) fn note_deleted(&self, bytes: u64) {
        self.deleted_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(crate) fn is_due(&self, shared: &Shared) -> bool {
        let threshold = self.table_bytes.load(Ordering::Relaxed).min(RANGE_BYTES) / AMPLIFICATION_MAX;
        let postponed = *self.postponed.lock();
        self.deleted_bytes.load(Ordering::Relaxed) > threshold || postponed.is_some_and(|bytes| shared.fits(bytes))
    }

    /// Returns the key ranges to compact now.
    pub(crate) fn plan(&self, shared: &Shared) -> Result<Vec<KeyRange>, Failed> {
        shared.kv.flush()?;
        let (mut ranges, live_bytes) = measure(shared)?;
        // Freshly flushed files span all groups, so compacting any range may rewrite the rows of every group.
        let needed_bytes = live_bytes.min(COMPACTION_BYTES_MAX);
        let postpone = !ranges.is_empty() && !shared.fits(needed_bytes);
        if postpone {
            tracing::warn!(
                needed_bytes,
                "no space to compact the key-value store; compact more logs or free disk space"
            );
            ranges.clear();
        }
        self.deleted_bytes.store(0, Ordering::Relaxed);
        *self.postponed.lock() = postpone.then_some(needed_bytes);
        Ok(ranges)
    }
}

fn all_keys() -> KeyRange {
    log_key(GroupId(0), Index::ZERO)..log_key(GroupId(u64::MAX), Index(u64::MAX))
}

/// Returns the key ranges that are worth compacting, and the size of all live rows.
fn measure(shared: &Shared) -> Result<(Vec<KeyRange>, u64), Failed> {
    let mut live = Vec::new();
    shared.kv.scan(Table::State, &[], &mut |key, value| {
        if let Some(group) = group_of_key(key)
            && let Ok((_, rows)) = take_group_row(group, value)
            && !rows.is_empty()
        {
            live.push(log_key(group, rows.from)..log_key(group, rows.to.next()));
        }
        true
    })?;
    let Range { mut start, end } = all_keys();
    live.push(end..end);
    let (mut ranges, mut live_total, mut live_bytes) = (Vec::new(), 0, 0);
    for rows in live {
        live_bytes += shared.kv.log_file_bytes(&rows);
        if live_bytes >= RANGE_BYTES || rows.end == end {
            let range = std::mem::replace(&mut start, rows.end)..rows.end;
            if shared.kv.log_file_bytes(&range).saturating_sub(live_bytes) > live_bytes / AMPLIFICATION_MAX {
                ranges.push(range);
            }
            live_total += std::mem::take(&mut live_bytes);
        }
    }
    Ok((ranges, live_total))
}
