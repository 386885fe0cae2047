//! Garbage collection: deletes the rows and references of discarded entries, and copies the live entries of sparse
//! archived segments into rows.
//!
//! Entries are discarded once a compaction, snapshot or removal is durable in the journal. Their rows can be deleted
//! before that record is checkpointed, because every replay applies the record before any read. Each batch leaves the
//! key-value store consistent, so a crash between batches loses and leaks nothing.

use crate::checkpoint::archive::{Changes, free_dead, is_sparse};
use crate::checkpoint::{Failed, ROW_BYTES, is_behind, load};
use crate::codec::{Rows, group_row};
use crate::index::Span;
use crate::journal::format::{FOOTER_ITEM_BYTES, FooterGroup, FrameAt};
use crate::journal::segment::Segment;
use crate::kv::{LogKey, LogRow, Reference, Table, group_key, log_key, take_log_key};
use crate::reader::{Gather, read_footer};
use crate::shared::Shared;
use crate::space::Urgency;
use bytes::Bytes;
use longboat_raft::{GroupId, Index};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most groups whose obsolete rows are deleted in one batch.
const GROUPS_PER_BATCH: usize = 64;

/// Rows can be larger than the frame that they came from. They may take twice the frame's length plus this many bytes.
const FRAME_SLACK_BYTES: usize = 4096;

/// The next step of a collection.
#[derive(Debug)]
enum Stage {
    /// Delete dead rows.
    Dead,
    /// Choose an archived segment that has few live entries.
    Choose,
    /// Copy the segment's live entries, resuming at this group and index.
    Move { segment: Arc<Segment>, footer: Bytes, group: u32, from: Index },
    /// Return the free files to the journal.
    Free,
    /// Compact these key ranges of the log table.
    Compact(Vec<Range<LogKey>>),
}

/// One round of garbage collection.
#[derive(Debug)]
pub(crate) struct Gc {
    stage: Stage,
    changes: Changes,
    urgency: Urgency,
}

impl Gc {
    pub(crate) fn new(urgency: Urgency) -> Self {
        Self { stage: Stage::Dead, changes: Changes::default(), urgency }
    }

    /// Whether garbage collection may have work to do.
    pub(crate) fn is_due(shared: &Shared, urgency: Urgency) -> bool {
        let eager = urgency != Urgency::Normal;
        if shared.archive.is_empty() && !eager {
            return false;
        }
        let has_dead_rows = shared.index.read().has_dead_rows();
        has_dead_rows
            || shared.archive.has_dead()
            || candidate(shared, urgency).is_some()
            || (eager && shared.row_garbage.is_due(shared))
    }

    /// Does about `budget` bytes of work. Returns true when finished.
    pub(crate) fn step(&mut self, shared: &Shared, budget: usize) -> Result<bool, Failed> {
        match &mut self.stage {
            Stage::Dead => {
                if !self.dead_rows(shared)? {
                    self.stage = Stage::Choose;
                }
            }
            Stage::Choose => {
                self.stage = match candidate(shared, self.urgency) {
                    Some(segment) => match footer_of(shared, &segment) {
                        Ok(footer) => Stage::Move { segment, footer, group: 0, from: Index::ZERO },
                        Err(why) => {
                            skip_segment(shared, &segment, &why);
                            Stage::Choose
                        }
                    },
                    None => Stage::Free,
                };
            }
            Stage::Move { segment, footer, group, from } => {
                let (segment, footer, mut at, mut from) = (Arc::clone(segment), footer.clone(), *group, *from);
                let groups = segment.sealed.get().expect("archived segments are sealed").footer.groups;
                let mut moved = 0;
                while moved < budget.max(1) && at < groups {
                    match self.move_some(shared, &segment, &footer, at, from)? {
                        Moved::Some { bytes, next } => {
                            moved += bytes;
                            from = next;
                            continue;
                        }
                        Moved::All => moved += FOOTER_ITEM_BYTES,
                        Moved::Damaged(group, why) => {
                            // Skip the unreadable entries instead of failing the job, so that other groups are
                            // unaffected. Whoever reads these entries later gets the error.
                            tracing::warn!(%group, why, "cannot copy entries out of an archived segment; leaving them in place");
                            moved += ROW_BYTES;
                        }
                    }
                    (at, from) = (at + 1, Index::ZERO);
                }
                if at < groups {
                    self.stage = Stage::Move { segment, footer, group: at, from };
                    return Ok(false);
                }
                // Everything that can be copied has been, so a retry would make no progress.
                if shared.archive.is_kept(segment.use_number) {
                    skip_segment(shared, &segment, "some live entries could not be copied");
                }
                self.stage = Stage::Free;
            }
            Stage::Free => {
                free_dead(shared)?;
                // Checkpoints have priority: only one segment is collected between two checkpoints.
                self.stage = if !is_behind(shared) && candidate(shared, self.urgency).is_some() {
                    Stage::Choose
                } else if self.urgency != Urgency::Normal && shared.row_garbage.is_due(shared) {
                    Stage::Compact(shared.row_garbage.plan(shared)?)
                } else {
                    return Ok(true);
                };
            }
            Stage::Compact(ranges) => {
                let Some(range) = ranges.pop() else {
                    shared.row_bytes.store(shared.kv.bytes(), Ordering::Relaxed);
                    return Ok(true);
                };
                shared.kv.compact_log(&range);
            }
        }
        Ok(false)
    }

    /// Deletes the dead rows of some groups. Returns false if there were none.
    fn dead_rows(&mut self, shared: &Shared) -> Result<bool, Failed> {
        let groups = shared.index.write().take_dead_rows(GROUPS_PER_BATCH);
        self.dead_rows_of(shared, &groups)?;
        Ok(!groups.is_empty())
    }

    fn dead_rows_of(&mut self, shared: &Shared, groups: &[GroupId]) -> Result<(), Failed> {
        for id in groups {
            let mut folded = load(shared, *id)?;
            let before = folded.rows;
            let kept_after = match shared.index.read().group(*id) {
                // After a group's log is reset, all its rows are obsolete until a checkpoint has processed the reset
                // and deleted them.
                Some(g) if !g.checkpointed.is_zero() => g.start.min(before.to),
                _ => before.to,
            };
            drop_rows(shared, *id, &mut folded.rows, kept_after, &mut self.changes)?;
            if folded.rows != before {
                // Rewrite the group's row with the same checkpointed Raft state. Only its range of log rows changes.
                self.changes.batch.put(Table::State, group_key(*id), group_row(&folded.state, folded.rows));
            }
        }
        if !groups.is_empty() {
            self.changes.write(shared)?;
        }
        Ok(())
    }

    /// Copies one group's next live entries into a row. One batch adds the row and trims the reference, so every entry
    /// is always reachable.
    fn move_some(
        &mut self,
        shared: &Shared,
        segment: &Segment,
        footer: &Bytes,
        at: u32,
        from: Index,
    ) -> Result<Moved, Failed> {
        // The previous call's batch has changed the reference, but may have been deferred. Apply that batch before
        // reading the reference.
        shared.kv.catch_up()?;
        let Some((group, first, reference)) = reference(shared, segment, footer, at, from)? else {
            return Ok(Moved::All);
        };
        let start = shared.index.read().group(group).map_or(Index::ZERO, |g| g.start);
        self.changes.batch.delete(Table::Log, log_key(group, first));
        let lo = first.max(start.next());
        let mut part = Gather { group, next: lo, hi: reference.last, bytes_left: ROW_BYTES, runs: Vec::new() };
        if lo <= reference.last {
            let Reference { use_number, last, at, count, .. } = reference;
            let span = Span { segment: use_number, lo, hi: last, at, count };
            let read = read_footer(segment, &span, &mut part).map_err(|e| e.to_string());
            let found = read.and_then(|()| if part.next > lo { Ok(()) } else { Err("entries are missing".into()) });
            if let Err(why) = found {
                self.changes = Changes::default();
                return Ok(Moved::Damaged(group, why));
            }
        }
        let mut row = LogRow::default();
        for run in &part.runs {
            row.push(run);
        }
        let bytes = row.bytes();
        row.finish(group, &mut Rows::default(), &mut self.changes.batch);
        let mut left = 0;
        if part.next <= reference.last {
            let rest = reference.starting_at(first, part.next);
            left = rest.bytes;
            self.changes.batch.put(Table::Log, log_key(group, part.next), rest.encode());
        }
        self.changes.release(reference.use_number, reference.bytes - left);
        self.changes.write(shared)?;
        Ok(Moved::Some { bytes: bytes.max(1), next: part.next })
    }
}

/// Reads the footer of a segment whose entries are about to be copied.
fn footer_of(shared: &Shared, segment: &Segment) -> Result<Bytes, String> {
    shared.archive.used(segment);
    segment.footer_body().map_err(|e| e.to_string())
}

enum Moved {
    /// The step copied `bytes` bytes. More entries may remain from `next` on.
    Some { bytes: usize, next: Index },
    /// Nothing refers to this group's frames any more.
    All,
    /// The group's entries are unreadable.
    Damaged(GroupId, String),
}

/// Excludes a segment from collection. It is freed when its last reference is deleted.
fn skip_segment(shared: &Shared, segment: &Segment, why: &str) {
    tracing::warn!(path = %segment.file.path.display(), why, "cannot garbage collect an archived segment; keeping it until its entries are compacted");
    shared.archive.set_damaged(segment.use_number);
}

/// Returns an archived segment whose live entries should be copied into rows. Normally there is none until the
/// archive's garbage exceeds half of the journal's size limit.
fn candidate(shared: &Shared, urgency: Urgency) -> Option<Arc<Segment>> {
    if urgency == Urgency::Normal {
        return shared.archive.gc_candidate(shared.journal_bytes_max / 2, is_sparse);
    }
    let allowance = shared.allowance()?;
    shared.archive.gc_candidate(0, |live_bytes, segment| {
        let halves = urgency == Urgency::LowSpace && live_bytes < segment.file.capacity / 2;
        (halves || is_sparse(live_bytes, segment))
            && shared.row_garbage.may_copy(live_bytes, segment.file.capacity, allowance)
    })
}

/// Finds a group's reference to this segment, at or after `from`. The group is at position `at` in the footer.
///
/// Later segments hold later entries. So the table holds, in order, the rows copied from this segment, the reference if
/// there is one, and the data of later segments. If a reference exists, only the last frame can have produced rows
/// beyond that frame's first index. The frame's size therefore bounds the scan.
fn reference(
    shared: &Shared,
    segment: &Segment,
    footer: &Bytes,
    at: u32,
    from: Index,
) -> Result<Option<(GroupId, Index, Reference)>, Failed> {
    let place = at as usize * FOOTER_ITEM_BYTES;
    let item = FooterGroup::decode(footer[place..].first_chunk().expect("the footer has this item"));
    let mut list = items(segment, footer, item.at, item.count);
    let Some(frame) = list.next() else { return Ok(None) };
    let last = list.next_back().unwrap_or(frame);
    // An upper bound on the bytes of the rows that were copied from the last frame. Rows have extra headers, so they
    // may be larger than that frame.
    let passed_max = 2 * last.length as usize + FRAME_SLACK_BYTES;
    let mut passed = 0;
    let mut found = None;
    shared.kv.scan(Table::Log, &log_key(item.group, frame.first.max(from)), &mut |key, value| {
        let Some((_, first)) = take_log_key(key).filter(|(g, _)| *g == item.group) else { return false };
        if let Some(reference) = Reference::decode(value) {
            found = (reference.use_number == segment.use_number).then_some((item.group, first, reference));
            return false;
        }
        passed += if first > last.first { value.len() } else { 0 };
        passed <= passed_max
    })?;
    Ok(found)
}

/// Returns `count` items of a footer's list of frames, starting at item `at`.
pub(crate) fn items<'a>(
    segment: &Segment,
    footer: &'a Bytes,
    at: u32,
    count: u32,
) -> impl DoubleEndedIterator<Item = FrameAt> + 'a {
    let groups = segment.sealed.get().expect("only asked of sealed segments").footer.groups as usize;
    let (from, to) = (groups + at as usize, groups + at as usize + count as usize);
    let bytes = footer.get(from * FOOTER_ITEM_BYTES..to * FOOTER_ITEM_BYTES).unwrap_or_default();
    bytes.as_chunks().0.iter().map(FrameAt::decode)
}

/// Deletes the rows of entries through `kept_after`. Uses point deletes, because one range tombstone per group and
/// compaction would accumulate. A partly live reference is trimmed; a partly live row is kept whole.
pub(crate) fn drop_rows(
    shared: &Shared,
    group: GroupId,
    rows: &mut Rows,
    kept_after: Index,
    changes: &mut Changes,
) -> Result<(), Failed> {
    if rows.is_empty() || kept_after < rows.from {
        return Ok(());
    }
    let mut found: Vec<(Index, Option<Reference>)> = Vec::new();
    shared.kv.scan(Table::Log, &log_key(group, rows.from), &mut |key, value| match take_log_key(key) {
        Some((g, first)) if g == group && first <= rows.to => {
            found.push((first, Reference::decode(value)));
            // Also read the first row that starts after `kept_after`, because its key shows where the previous row
            // ends.
            first <= kept_after
        }
        _ => false,
    })?;
    // The group's range of rows must still include the retained entries, even if their rows were lost to corruption.
    let mut from = (kept_after < rows.to).then(|| kept_after.next());
    for (i, &(first, reference)) in found.iter().enumerate() {
        let before_next = || found.get(i + 1).map_or(rows.to, |(next, _)| next.prev());
        let last = reference.map_or_else(before_next, |r| r.last);
        let dead = last <= kept_after;
        if !dead && (first > kept_after || reference.is_none()) {
            from = Some(first);
            break;
        }
        changes.batch.delete(Table::Log, log_key(group, first));
        let Some(reference) = reference else { continue };
        let mut left = 0;
        if !dead {
            let rest = reference.starting_at(first, kept_after.next());
            changes.batch.put(Table::Log, log_key(group, kept_after.next()), rest.encode());
            (left, from) = (rest.bytes, Some(kept_after.next()));
        }
        changes.release(reference.use_number, reference.bytes - left);
        if !dead {
            break;
        }
    }
    let deleted = log_key(group, rows.from)..log_key(group, from.unwrap_or(rows.to.next()));
    shared.row_garbage.note_deleted(shared.kv.log_file_bytes(&deleted));
    *rows = from.map_or_else(Rows::default, |from| Rows { from, ..*rows });
    Ok(())
}
