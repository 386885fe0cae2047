//! Copies the readable rows of a corrupt store into an empty one.
//!
//! An iterator merges all files, so a corrupt block also hides the neighbouring keys of intact files. A point lookup
//! reads only files that may have its key. Rows are therefore looked up one by one: each row tells where the next row
//! starts.
//!
//! Invariant: checksums stay on and no file is left out, so a deleted or overwritten row never reappears. A row that
//! cannot be read is missing from the copy, and readers report its entries as corrupt.

use super::{
    ArchivedRow, Kv, KvBatch, KvError, KvErrorKind, KvResult, Reference, Table, archived_key, group_of_key, log_key,
    take_log_key,
};
use crate::OpenError;
use crate::checkpoint::archive;
use crate::codec::{Rows, take_group_row};
use longboat_raft::{GroupId, Index};
use std::collections::BTreeMap;

/// This key is present from the copying of a corrupt store until the archived segments' live bytes have been recounted.
const KEY_SALVAGED: &[u8] = b"\0salvaged";
/// The limits on failed lookups, per group and in total. Beyond a limit, unreadable key ranges are skipped instead of
/// probed. Each failed lookup reads a corrupt block again. Only a file without a usable filter causes many failures.
const GROUP_FAILURES_MAX: u64 = 1 << 15;
const FAILURES_MAX: u64 = 1 << 18;

/// Copies `from` into `to` and flushes it. `pending` has the keys of the log rows that may not have a group row
/// referring to them yet.
///
/// # Errors
/// Fails if the state table is corrupt, or on any error other than corruption.
pub(super) fn copy(from: &dyn Kv, to: &dyn Kv, pending: &KvBatch) -> KvResult<()> {
    let (mut state, mut groups) = (KvBatch::default(), Vec::new());
    from.scan(Table::State, &[], &mut |key, value| {
        groups.extend(group_of_key(key).map(|group| take_group_row(group, value).map(|(_, rows)| (group, rows))));
        state.put(Table::State, key, value);
        true
    })?;
    state.put(Table::State, KEY_SALVAGED, Vec::new());
    to.write(state)?;
    let mut salvage = Salvage { from, to, failures: 0 };
    for group in groups {
        let (group, rows) = group.map_err(|e| KvError { why: e.to_string(), kind: KvErrorKind::Damaged })?;
        if !rows.is_empty() {
            salvage.group(group, rows)?;
        }
    }
    for (_, key, _) in pending.changes() {
        salvage.row(key)?;
    }
    to.flush()
}

struct Salvage<'a> {
    from: &'a dyn Kv,
    to: &'a dyn Kv,
    failures: u64,
}

impl Salvage<'_> {
    fn group(&mut self, group: GroupId, rows: Rows) -> KvResult<()> {
        let (before, end) = (self.failures, rows.to.next());
        let (mut at, mut hidden_until) = (rows.from, Index::ZERO);
        while at < end {
            if let Some(last) = self.row(&log_key(group, at))? {
                at = at.max(last).next();
            } else if at < hidden_until {
                let may_probe = self.failures < FAILURES_MAX.min(before + GROUP_FAILURES_MAX);
                at = if may_probe { at.next() } else { hidden_until };
            } else if let Some(next) = self.seek(group, at.next())? {
                at = next;
            } else {
                at = at.next();
                hidden_until = self.first_seekable(group, at, end)?;
            }
        }
        if self.failures > before {
            tracing::error!(%group, "dropping corrupt log rows; a replica that needs their entries will need a snapshot");
        }
        Ok(())
    }

    /// Copies a log row, if it exists and is readable, and returns its last index.
    fn row(&mut self, key: &[u8]) -> KvResult<Option<Index>> {
        let read = readable(self.from.get(Table::Log, key))?;
        self.failures += u64::from(read.is_none());
        let Some(value) = read.flatten() else { return Ok(None) };
        // Entry rows and references store their last index at the same offset.
        let last = value.get(8..).and_then(<[u8]>::first_chunk).map(|last| Index(u64::from_le_bytes(*last)));
        let mut batch = KvBatch::default();
        batch.put(Table::Log, key, value);
        self.to.write(batch)?;
        Ok(last)
    }

    /// The first index of the group's first row at or after `at`, or the maximum index if there is no such row. `None`
    /// if the seek hits corruption.
    fn seek(&self, group: GroupId, at: Index) -> KvResult<Option<Index>> {
        let mut found = None;
        let scan = self.from.scan(Table::Log, &log_key(group, at), &mut |key, _| {
            found = take_log_key(key).filter(|(g, _)| *g == group);
            false
        });
        Ok(readable(scan)?.map(|()| found.map_or(Index(u64::MAX), |(_, first)| first)))
    }

    /// Bisects for the index after `hidden` at which seeks succeed again, or returns `end`.
    fn first_seekable(&self, group: GroupId, mut hidden: Index, mut end: Index) -> KvResult<Index> {
        while hidden.next() < end {
            let middle = Index(hidden.0.midpoint(end.0));
            if self.seek(group, middle)?.is_some() { end = middle } else { hidden = middle }
        }
        Ok(end)
    }
}

fn readable<T>(result: KvResult<T>) -> KvResult<Option<T>> {
    result.map(Some).or_else(|e| if e.kind == KvErrorKind::Damaged { Ok(None) } else { Err(e) })
}

/// Recomputes the live bytes of archived segments after a corrupt store was copied. Otherwise references that were lost
/// in the copy would still be counted, and their segments would never be freed. Must run before the archive is loaded.
pub(super) fn recount_archive(kv: &dyn Kv) -> Result<(), OpenError> {
    if kv.get(Table::State, KEY_SALVAGED)?.is_none() {
        return Ok(());
    }
    let mut live = BTreeMap::new();
    kv.scan(Table::Log, &[], &mut |_, value| {
        if let Some(reference) = Reference::decode(value) {
            *live.entry(reference.use_number).or_default() += reference.bytes;
        }
        true
    })?;
    let mut batch = KvBatch::default();
    for (use_number, row) in archive::load(kv)? {
        let key = archived_key(use_number);
        match live.get(&use_number) {
            Some(&live_bytes) => batch.put(Table::State, key, ArchivedRow { live_bytes, ..row }.encode()),
            None => batch.delete(Table::State, key),
        }
    }
    batch.delete(Table::State, KEY_SALVAGED);
    kv.write(batch)?;
    Ok(kv.flush()?)
}
