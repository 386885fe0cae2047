//! `Garbage`: the deleted rows that still take disk space, and which of them are worth a compaction.
//!
//! RocksDB drops a deleted row only when later writes happen to compact it. RocksDB's collector for tombstones does not
//! help here. That collector ignores span deletions, and would count the tombstones of replies and batch numbers in
//! every file.
//!
//! Invariant: the recorded garbage is only a hint. A crash may lose this bookkeeping, and no row depends on it.

use crate::model::codec::{decode, encode};
use crate::model::notes::Notes;
use crate::model::span::Span;
use crate::model::store::Prefix;
use longboat::GroupId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};

/// A range with less garbage is not compacted, unless the disk is nearly full.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;
/// Even the compaction of a small span can rewrite RocksDB's whole first level. Up to this size, that level holds the
/// whole store.
const REWRITTEN_BYTES_MAX: u64 = 256 << 20;
/// A compaction waits until it would free one byte for this many bytes that it may rewrite.
const REWRITTEN_PER_FREED_BYTE: u64 = 8;
/// The deleted rows that scans step over in about a second. Waiting any longer would cost more than a compaction.
const SKIPPED_ROWS_MAX: u64 = 4 << 20;
/// The most spans that are kept for scans, and after failed compactions.
const SPANS_MAX: usize = 256;
/// The first byte of what [`Garbage::save`] returns.
const VERSION: u8 = 1;

#[derive(Default)]
pub(crate) struct Garbage {
    state: Mutex<State>,
    added: Notes<()>,
}

#[derive(Default)]
struct State {
    /// The spans to compact next.
    due: Vec<Span>,
    /// The bytes that compacting `due` would free, or `u64::MAX` if those spans must not wait for more garbage.
    due_bytes: u64,
    /// The spans whose deleted rows have slowed scans down, and the number of rows that the scans have stepped over.
    scanned: Vec<Span>,
    skipped_rows: u64,
    /// The rows that each replica's commands have deleted, until their compaction is due.
    deleted: BTreeMap<GroupId, Deleted>,
    /// The spans whose compaction has failed.
    failed: VecDeque<Span>,
    /// The spans that are being compacted.
    taken: Vec<Span>,
}

#[derive(Serialize, Deserialize)]
struct Deleted {
    prefix: Prefix,
    /// From the first deleted key to the last, with the prefix.
    span: Span,
    bytes: u64,
    /// The replica's largest size before a span deletion, or zero.
    size_before: u64,
}

impl Garbage {
    /// Encodes the garbage for the next opening of the store, if there is any garbage.
    pub(super) fn save(&self) -> Option<Vec<u8>> {
        let state = self.state.lock();
        let due = Vec::from_iter(state.due.iter().chain(&state.taken).chain(&state.failed));
        let deleted = Vec::from_iter(state.deleted.iter().map(|(group, deleted)| (group.0, deleted)));
        (!due.is_empty() || !deleted.is_empty()).then(|| encode(&(VERSION, due, deleted)))
    }

    /// Restores the result of [`Garbage::save`], unless `saved` is damaged or has another version.
    pub(super) fn load(&self, saved: &[u8]) {
        let Ok((VERSION, due, deleted)) = decode::<(u8, Vec<Span>, Vec<(u64, Deleted)>)>(saved) else { return };
        let mut state = self.state.lock();
        due.into_iter().for_each(|span| state.add_due(span, u64::MAX));
        state.deleted.extend(deleted.into_iter().map(|(group, deleted)| (GroupId(group), deleted)));
    }

    /// Asks for the compaction of a span that no replica claims any more.
    pub(super) fn add_unclaimed(&self, span: Span) {
        self.state.lock().add_due(span, u64::MAX);
        self.added.add(());
    }

    /// Records that a scan has stepped over many deleted rows in `span`.
    pub(super) fn add_skipped(&self, span: Span, rows: u64) {
        let mut state = self.state.lock();
        state.skipped_rows += rows;
        if state.scanned.len() < SPANS_MAX && state.scanned.last() != Some(&span) {
            state.scanned.push(span);
        }
        drop(state);
        self.added.add(());
    }

    /// Records that a command has deleted rows of about `bytes` within `span`, which includes the prefix. If the
    /// command has also deleted whole spans, `size_before` is the replica's earlier size. Otherwise `size_before` is
    /// zero.
    pub(crate) fn add_deleted(&self, group: GroupId, prefix: Prefix, span: Span, bytes: u64, size_before: u64) {
        let mut state = self.state.lock();
        if let Some(earlier) = state.deleted.get_mut(&group).filter(|earlier| earlier.prefix == prefix) {
            earlier.span = earlier.span.hull(&span);
            earlier.bytes += bytes;
            earlier.size_before = earlier.size_before.max(size_before);
            return;
        }
        state.deleted.insert(group, Deleted { prefix, span, bytes, size_before });
        drop(state);
        self.added.add(());
    }

    /// Schedules a replica's deleted rows for compaction if they are at least half as large as its `live_bytes`.
    pub(super) fn weigh(&self, group: GroupId, live_bytes: u64) {
        let mut state = self.state.lock();
        let Some(deleted) = state.deleted.get(&group) else { return };
        let bytes = deleted.bytes + deleted.size_before.saturating_sub(live_bytes);
        if bytes >= GARBAGE_BYTES_MIN.max(live_bytes / 2) {
            let span = deleted.span.clone();
            state.deleted.remove(&group);
            state.add_due(span, bytes);
        }
    }

    /// Forgets the deleted rows of a replica that has been removed from the store with all its rows.
    pub(super) fn forget(&self, group: GroupId) {
        self.state.lock().deleted.remove(&group);
    }

    /// Remembers a span whose compaction has failed. The span is retried only when the disk is nearly full.
    pub(crate) fn add_failed(&self, span: Span) {
        let failed = &mut self.state.lock().failed;
        failed.truncate(SPANS_MAX - 1);
        failed.push_front(span);
    }

    /// Waits until there is any garbage.
    pub(crate) async fn wait(&self) {
        while self.state.lock().is_empty() {
            self.added.take().await;
        }
    }

    /// The number of spans that are due for compaction. The number only grows until the spans are taken.
    pub(crate) fn due_count(&self) -> usize {
        let state = self.state.lock();
        state.due.len() + state.scanned.len()
    }

    pub(crate) fn slows_scans(&self) -> bool {
        self.state.lock().skipped_rows >= SKIPPED_ROWS_MAX
    }

    /// Whether the due spans free enough space, or speed scans up enough, for a compaction in a store of this size.
    pub(super) fn is_worth_compacting(&self, table_bytes: u64) -> bool {
        let (state, rewritten_bytes) = (self.state.lock(), table_bytes.min(REWRITTEN_BYTES_MAX));
        state.due_bytes >= rewritten_bytes / REWRITTEN_PER_FREED_BYTE
            || state.skipped_rows >= SKIPPED_ROWS_MAX * rewritten_bytes / REWRITTEN_BYTES_MAX
    }

    /// Schedules all deleted rows for compaction, however little a compaction would free.
    pub(crate) fn make_all_due(&self) {
        let State { due, due_bytes, deleted, failed, .. } = &mut *self.state.lock();
        due.extend(std::mem::take(deleted).into_values().map(|deleted| deleted.span));
        due.extend(failed.drain(..));
        *due_bytes = u64::MAX;
    }

    /// Takes the spans that are due, ordered by their start.
    pub(crate) fn take_due(&self) -> VecDeque<Span> {
        let mut state = self.state.lock();
        let mut spans = std::mem::take(&mut state.due);
        spans.append(&mut state.scanned);
        (state.due_bytes, state.skipped_rows, state.taken) = (0, 0, spans.clone());
        drop(state);
        spans.sort_by(|one, other| one.start().cmp(other.start()));
        spans.into()
    }

    /// Records that the spans which were taken are compacted, or have failed.
    pub(crate) fn finish(&self) {
        self.state.lock().taken.clear();
    }
}

impl State {
    fn add_due(&mut self, span: Span, bytes: u64) {
        self.due.push(span);
        self.due_bytes = self.due_bytes.saturating_add(bytes);
    }

    fn is_empty(&self) -> bool {
        self.due.is_empty() && self.scanned.is_empty() && self.deleted.is_empty() && self.failed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);
    const MIB: u64 = 1 << 20;

    #[test]
    fn deleted_rows_are_due_once_they_are_half_as_large_as_the_live_ones() {
        let garbage = Garbage::default();
        garbage.add_deleted(GROUP, Prefix(1), Span::from("b".."c"), 2 * MIB, 0);
        garbage.add_deleted(GROUP, Prefix(1), Span::from("m".."n"), 0, 12 * MIB);
        // The first measurement began before that span was deleted.
        [12, 10, 10].into_iter().for_each(|live| garbage.weigh(GROUP, live * MIB));
        assert_eq!(garbage.due_count(), 0);
        garbage.add_deleted(GROUP, Prefix(1), Span::from("x".."y"), MIB, 0);
        garbage.weigh(GROUP, 10 * MIB);
        assert_eq!(garbage.take_due(), [Span::from("b".."y")]);
        garbage.weigh(GROUP, 0);
        assert_eq!(garbage.due_count(), 0);
    }

    #[test]
    fn a_small_queue_does_not_rewrite_a_large_store_for_each_mebibyte() {
        for (table_mib, compactions) in [(4, 100), (200, 4), (10_000, 3)] {
            let garbage = Garbage::default();
            let compacts = |_: &u32| {
                garbage.add_deleted(GROUP, Prefix(1), Span::key("queue"), MIB, 0);
                garbage.add_skipped(Span::key("queue"), 10_000);
                garbage.weigh(GROUP, 0);
                garbage.is_worth_compacting(table_mib * MIB) && !garbage.take_due().is_empty()
            };
            assert_eq!((0..100).filter(compacts).count(), compactions, "{table_mib} MiB");
        }
    }

    #[test]
    fn slow_scans_ended_claims_and_a_full_disk_are_worth_a_compaction_of_any_store() {
        let causes: [fn(&Garbage); 3] = [
            |garbage| garbage.add_skipped(Span::ALL, SKIPPED_ROWS_MAX),
            |garbage| garbage.add_unclaimed(Span::ALL),
            Garbage::make_all_due,
        ];
        for cause in causes {
            let garbage = Garbage::default();
            assert!(!garbage.is_worth_compacting(u64::MAX));
            cause(&garbage);
            assert!(garbage.is_worth_compacting(u64::MAX));
        }
    }

    #[test]
    fn version_1_of_the_saved_form_is_read_and_written() {
        let fixture = b"\x01\x01\x01a\x01\x01b\x01\x07\x02\x01m\x01\x01n\x05\x09";
        let garbage = Garbage::default();
        garbage.load(&[&[VERSION + 1], &fixture[1..]].concat());
        assert_eq!(garbage.save(), None);
        garbage.load(fixture);
        assert_eq!(garbage.save().as_deref(), Some(&fixture[..]));
        garbage.make_all_due();
        assert_eq!(garbage.take_due(), [Span::from("a".."b"), Span::from("m".."n")]);
    }

    #[test]
    fn a_full_disk_makes_small_and_failed_spans_due() {
        let garbage = Garbage::default();
        garbage.add_deleted(GROUP, Prefix(1), Span::key("ended claim"), 1, 0);
        garbage.add_deleted(GROUP, Prefix(2), Span::key("small"), 1, 0);
        garbage.add_failed(Span::key("failed"));
        assert_eq!(garbage.due_count(), 0);
        garbage.make_all_due();
        assert_eq!(garbage.take_due(), [Span::key("failed"), Span::key("small")]);
    }
}
