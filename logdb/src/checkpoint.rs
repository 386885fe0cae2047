//! Checkpoints: moving the oldest sealed segments out of the journal. Group state becomes rows of the key-value store.
//! Live entries become rows too, or stay in an archived segment.
//!
//! A checkpoint pass has four steps:
//! 1. Write rows or references for the live committed entries, in any number of batches.
//! 2. Write, in one batch, the affected groups' rows, the archived segments' rows and the new checkpoint.
//! 3. Flush.
//! 4. Free the files that were not archived.
//!
//! A crash before the flush leaves the old checkpoint and at most some unreferenced rows, which the next open sweeps.
//! Entries that the index shows as compacted, truncated or overwritten are not written.
//!
//! Checkpoints normally start when the journal is at half of its limit. When space is low or requested, every sealed
//! segment is checkpointed *early*, and the freed files are deleted instead of kept for reuse.
//!
//! For an archived segment only the footer is read. Of the others, less than a quarter is read and rewritten.
//! Checkpoints therefore take a small share of disk time under any load. Every step but the flush is bounded, and the
//! index lock is held for a few hundred groups at a time.

pub(crate) mod archive;
pub(crate) mod compaction;
pub(crate) mod gc;
pub(crate) mod reclaim;

use crate::codec::group_row;
use crate::fold::Folded;
use crate::index::Span;
use crate::journal::effect::Effect;
use crate::journal::format::{FOOTER_ITEM_BYTES, FooterGroup};
use crate::journal::segment::Segment;
use crate::kv::{
    Checkpoint, KEY_CHECKPOINT, KEY_CHECKPOINTING, KvBatch, KvError, LogRow, Reference, Table, group_key, log_key,
    take_log_key,
};
use crate::reader::{Gather, read_footer};
use crate::shared::{Pins, Shared};
use crate::space::Urgency;
use crate::{LogError, OpenError};
use archive::{Changes, is_sparse};
use bytes::Bytes;
use gc::{Gc, drop_rows};
use longboat_io::{Job, JobState};
use longboat_raft::{GroupId, Index, plant, sometimes};
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Bytes at which a row is closed: large enough to be cheap to store, small enough to read for one follower.
pub(crate) const ROW_BYTES: usize = 256 << 10;
/// Groups that are looked at or changed under one hold of the index's lock.
const GROUPS_AT_ONCE: usize = 256;
/// The cost of a group row lookup in a step's budget: it takes as long as reading this many bytes.
const GROUP_COST_BYTES: usize = 1 << 10;
/// Polls for background work between garbage collections while no checkpoint is due. Groups compact one at a time, and
/// each collection may end with a flush.
const POLLS_UNTIL_GC: u32 = 16;
/// Pinning groups are reported again after this many records or idle polls, in case their rewrite was lost or failed.
/// A host with a full disk writes no records.
const RECORDS_UNTIL_RECHECK: u64 = 256;
const POLLS_UNTIL_RECHECK: u32 = 50;
/// Free descriptors that a step waits for, because the key-value store fails permanently if it cannot open a file.
const DESCRIPTORS_MIN: usize = 8;

/// A fatal error in a checkpoint or garbage collection.
#[derive(Debug)]
pub(crate) struct Failed(String);

impl std::fmt::Display for Failed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl From<KvError> for Failed {
    fn from(e: KvError) -> Self {
        Self(e.why)
    }
}

impl From<OpenError> for Failed {
    fn from(e: OpenError) -> Self {
        Self(format!("checkpoint: {e}"))
    }
}

impl From<io::Error> for Failed {
    fn from(e: io::Error) -> Self {
        Self(format!("checkpoint: {e}"))
    }
}

/// The next step of a checkpoint.
#[derive(Debug)]
enum Phase {
    /// Check that there is space to write.
    Begin { gc: bool },
    /// Collect garbage.
    Gc(Gc),
    /// Choose the segments.
    Plan,
    /// Fold a segment's summaries, starting at this group.
    Fold { segment: usize, next: NextGroup },
    /// Write the rows of the groups after this one.
    Rows { after: Option<GroupId> },
    /// Commit the checkpoint, flush and free the files.
    Finish,
}

/// A cursor into a footer: a group's number and the offset of its summary.
#[derive(Clone, Copy, Debug)]
struct NextGroup {
    number: usize,
    summary: usize,
}

/// A segment being checkpointed.
#[derive(Debug)]
struct Source {
    segment: Arc<Segment>,
    /// Its footer's groups and list.
    footer: Bytes,
    /// Whether to archive it instead of copying its entries.
    keep: bool,
    /// The bytes of all references to it.
    referred: u64,
}

/// One checkpoint pass.
#[derive(Debug)]
pub(crate) struct CheckpointJob {
    shared: Arc<Shared>,
    phase: Phase,
    segments: Vec<Source>,
    groups: BTreeMap<GroupId, Folding>,
    changes: Changes,
    /// The keys of rows that nothing refers to yet.
    written: Vec<Vec<u8>>,
    entries: u64,
    urgency: Urgency,
}

/// A group in a pass.
#[derive(Debug)]
struct Folding {
    folded: Folded,
    /// The group's compaction point when its rows were written.
    start: Index,
}

impl Drop for CheckpointJob {
    fn drop(&mut self) {
        // A simulated process that has ended sees nothing of its disk any more.
        sometimes!(
            !self.segments.is_empty() && self.shared.disk.exists(&self.shared.journal_dir).is_err(),
            "settling-interrupted-by-a-crash"
        );
        if !self.written.is_empty()
            && !self.shared.is_closed()
            && let Err(e) = self.roll_back()
        {
            self.shared.fail(LogError::KeyValue(e.why));
        }
        self.shared.job_running.store(false, Ordering::Release);
    }
}

impl Job for CheckpointJob {
    fn step(&mut self, budget: usize) -> JobState {
        if self.shared.is_closed() {
            return JobState::Done;
        }
        if self.urgency != Urgency::Normal {
            self.shared.row_garbage.refresh(&self.shared);
        }
        if !longboat_io::descriptors::are_available(&*self.shared.disk, DESCRIPTORS_MIN) {
            return JobState::Blocked;
        }
        match self.try_step(budget) {
            Ok(state) => state,
            Err(Failed(why)) => {
                self.shared.fail(LogError::KeyValue(why));
                JobState::Done
            }
        }
    }
}

/// Returns a job if a checkpoint or garbage collection is due and none is running. `idle` means that no write is in
/// flight.
pub(crate) fn job(shared: &Arc<Shared>, last_seq: u64, idle: bool) -> Option<CheckpointJob> {
    expire_pins(shared, last_seq, idle);
    if !shared.polls_until_retry.tick() {
        return None;
    }
    let urgency = shared.urgency();
    let due = is_due(shared, urgency);
    let gc = (due || shared.polls_until_gc.tick()) && Gc::is_due(shared, urgency);
    if due || gc { CheckpointJob::start(shared, urgency, gc) } else { None }
}

/// The sealed segments, oldest first.
fn sealed(shared: &Shared) -> Vec<Arc<Segment>> {
    shared.index.read().segments.iter().filter(|s| s.sealed.get().is_some()).cloned().collect()
}

/// Whether the journal has sealed segments and is above half of its limit.
pub(crate) fn is_behind(shared: &Shared) -> bool {
    let segments = &shared.index.read().segments;
    segments.len() > 1 && segments.iter().map(|s| s.file.capacity).sum::<u64>() > shared.journal_bytes_max / 2
}

/// Whether the oldest segment should be checkpointed, and is not known to be pinned.
fn is_due(shared: &Shared, urgency: Urgency) -> bool {
    let early = urgency != Urgency::Normal && shared.index.read().segments.len() > 1;
    (early || is_behind(shared)) && !is_pinned(shared)
}

fn is_pinned(shared: &Shared) -> bool {
    let pins = shared.pins.lock();
    let index = shared.index.read();
    pins.groups.iter().any(|id| index.group(*id).is_some_and(|g| g.pins(pins.segment)))
}

fn expire_pins(shared: &Shared, last_seq: u64, idle: bool) {
    let mut pins = shared.pins.lock();
    pins.idle_polls = pins.idle_polls.saturating_add(idle.into());
    let checked_at = *pins.checked_at.get_or_insert(last_seq);
    if last_seq >= checked_at + RECORDS_UNTIL_RECHECK || pins.idle_polls >= POLLS_UNTIL_RECHECK {
        pins.groups.clear();
    }
}

/// The live contents of a sealed segment.
#[derive(Debug, Default)]
struct Usage {
    /// The groups with uncommitted entries in it.
    pinned: Vec<GroupId>,
    /// The bytes of frames with those entries.
    pinned_bytes: u64,
    /// The bytes of frames with entries that are kept, and the groups that have any.
    live_bytes: u64,
    spans: u64,
}

/// About how many bytes of the segment the entries of this span are: whole frames, as its footer lists them.
fn span_bytes(segment: &Segment, footer: &Bytes, span: &Span) -> u64 {
    let (mut bytes, mut after) = (0, None);
    for frame in gc::items(segment, footer, span.at, span.count).rev() {
        if frame.first <= span.hi && after.is_none_or(|next| span.lo < next) {
            bytes += u64::from(frame.length);
        }
        after = Some(frame.first);
    }
    bytes.max(1)
}

impl CheckpointJob {
    /// Returns `None` if another job is running or the store is closed.
    fn start(shared: &Arc<Shared>, urgency: Urgency, gc: bool) -> Option<Self> {
        (!shared.is_closed() && !shared.job_running.swap(true, Ordering::AcqRel)).then(|| Self {
            shared: Arc::clone(shared),
            phase: Phase::Begin { gc },
            segments: Vec::new(),
            groups: BTreeMap::new(),
            changes: Changes::default(),
            written: Vec::new(),
            entries: 0,
            urgency,
        })
    }

    fn try_step(&mut self, budget: usize) -> Result<JobState, Failed> {
        match &mut self.phase {
            &mut Phase::Begin { gc } => {
                if self.urgency != Urgency::Normal && !self.make_room() {
                    self.shared.polls_until_retry.set(POLLS_UNTIL_GC);
                    return Ok(JobState::Done);
                }
                self.phase = Phase::Plan;
                if gc {
                    self.shared.polls_until_gc.set(POLLS_UNTIL_GC);
                    self.phase = Phase::Gc(Gc::new(self.urgency));
                }
                self.try_step(budget)
            }
            Phase::Gc(gc) => {
                if gc.step(&self.shared, budget)? {
                    self.phase = Phase::Plan;
                }
                Ok(JobState::Again)
            }
            Phase::Plan => self.plan(),
            &mut Phase::Fold { segment, next } => self.fold(segment, next, budget),
            &mut Phase::Rows { after } => self.rows(after, budget),
            Phase::Finish => self.finish(),
        }
    }

    /// Deletes the surplus files, and the ballast if necessary. Returns whether a flush fits.
    fn make_room(&self) -> bool {
        self.shared.pool.trim();
        if !self.shared.fits(0) {
            self.shared.space.release_ballast();
        }
        self.shared.fits(0)
    }

    /// Takes the oldest segments up to the first one that holds an uncommitted entry.
    fn plan(&mut self) -> Result<JobState, Failed> {
        if !is_due(&self.shared, self.urgency) {
            return Ok(JobState::Done);
        }
        let mut allowance = match self.urgency {
            Urgency::Normal => u64::MAX,
            _ => self.shared.allowance().unwrap_or(0),
        };
        for segment in sealed(&self.shared).into_iter().take(self.shared.checkpoint_segments) {
            // A group that is not recognised here would be checkpointed with entries that are not committed.
            let footer = segment.footer_body().map_err(|e| Failed(format!("checkpoint: {e}")))?;
            let usage = self.usage(&segment, &footer);
            if usage.pinned.is_empty() {
                let large_spans = usage.live_bytes / usage.spans.max(1) >= self.shared.archive_span_bytes_min;
                let keep = usage.spans > 0 && large_spans && !is_sparse(usage.live_bytes, &segment);
                let keep =
                    keep || !self.shared.row_garbage.may_copy(usage.live_bytes, segment.file.capacity, allowance);
                allowance -= if keep { 0 } else { usage.live_bytes };
                self.segments.push(Source { segment, footer, keep, referred: 0 });
                continue;
            }
            if self.segments.is_empty() {
                let unreported = if self.is_rewrite_useful() { usage.pinned.clone() } else { Vec::new() };
                let (groups, segment) = (usage.pinned, segment.use_number);
                *self.shared.pins.lock() = Pins { unreported, groups, segment, ..Pins::default() };
            }
            break;
        }
        if self.segments.is_empty() {
            return Ok(JobState::Done);
        }
        let mut batch = KvBatch::default();
        batch.put(Table::State, KEY_CHECKPOINTING.to_vec(), Vec::new());
        self.shared.kv.write(batch)?;
        self.phase = self.begin_fold(0);
        Ok(JobState::Again)
    }

    /// Whether to have the uncommitted tails rewritten. For an early checkpoint they must fit, and free at least twice
    /// their size: rewriting large tails seals new segments, which they would pin in turn, without end.
    fn is_rewrite_useful(&self) -> bool {
        if is_behind(&self.shared) && self.urgency != Urgency::LowSpace {
            return true;
        }
        let (mut file_bytes, mut tail_bytes) = (0, 0);
        for segment in sealed(&self.shared) {
            file_bytes += segment.file.capacity;
            tail_bytes += segment.footer_body().map_or(0, |footer| self.usage(&segment, &footer).pinned_bytes);
        }
        tail_bytes <= file_bytes / 2 && self.shared.pool.fits(tail_bytes)
    }

    fn usage(&self, segment: &Segment, footer: &Bytes) -> Usage {
        let mut usage = Usage::default();
        let groups = segment.sealed.get().expect("only sealed segments are candidates").footer.groups as usize;
        for some in footer[..groups * FOOTER_ITEM_BYTES].chunks(GROUPS_AT_ONCE * FOOTER_ITEM_BYTES) {
            let ids = some.chunks_exact(FOOTER_ITEM_BYTES).map(|item| FooterGroup::decode(item).group);
            let spans: Vec<(GroupId, Span, Option<Index>)> = {
                let index = self.shared.index.read();
                let found = ids.filter_map(|id| {
                    let group = index.group(id)?;
                    let uncommitted = group.pins(segment.use_number).then(|| group.commit.next());
                    Some((id, *group.span(segment.use_number)?, uncommitted))
                });
                found.collect()
            };
            // A group's frames may be very many: they are added up without the lock.
            for (id, span, uncommitted) in spans {
                usage.spans += 1;
                usage.live_bytes += span_bytes(segment, footer, &span);
                if let Some(first) = uncommitted {
                    usage.pinned_bytes += span_bytes(segment, footer, &Span { lo: first.max(span.lo), ..span });
                    usage.pinned.push(id);
                }
            }
        }
        usage
    }

    /// The phase that folds `segment`, or the row phase after the last segment.
    fn begin_fold(&self, segment: usize) -> Phase {
        let Some(source) = self.segments.get(segment) else { return Phase::Rows { after: None } };
        let footer = source.segment.sealed.get().expect("only sealed segments are checkpointed").footer;
        Phase::Fold { segment, next: NextGroup { number: 0, summary: footer.summaries().start } }
    }

    /// Folds a footer's summaries until the budget is used.
    fn fold(&mut self, at: usize, mut next: NextGroup, budget: usize) -> Result<JobState, Failed> {
        let Source { segment, footer, .. } = &self.segments[at];
        let header = segment.sealed.get().expect("only sealed segments are checkpointed").footer;
        let malformed = |why: String| Failed(format!("checkpoint: footer of {}: {why}", segment.file.path.display()));
        let mut used = 0;
        while next.number < header.groups as usize && used < budget.max(1) {
            let group = FooterGroup::decode(&footer[next.number * FOOTER_ITEM_BYTES..]).group;
            let folding = match self.groups.entry(group) {
                std::collections::btree_map::Entry::Occupied(e) => e.into_mut(),
                std::collections::btree_map::Entry::Vacant(e) => {
                    e.insert(Folding { folded: load(&self.shared, group)?, start: Index::ZERO })
                }
            };
            let mut summary = &footer[next.summary..header.summaries().end];
            loop {
                let (effect, is_last) = Effect::take(&mut summary).map_err(|e| malformed(e.to_string()))?;
                folding.folded.apply(&effect).map_err(&malformed)?;
                if is_last {
                    break;
                }
            }
            let end = header.summaries().end - summary.len();
            used += end - next.summary + GROUP_COST_BYTES;
            next = NextGroup { number: next.number + 1, summary: end };
        }
        self.phase = match next.number < header.groups as usize {
            true => Phase::Fold { segment: at, next },
            false => self.begin_fold(at + 1),
        };
        Ok(JobState::Again)
    }

    /// Writes the rows of some more groups.
    fn rows(&mut self, after: Option<GroupId>, budget: usize) -> Result<JobState, Failed> {
        use std::ops::Bound::{Excluded, Unbounded};
        let mut groups = std::mem::take(&mut self.groups);
        let from = after.map_or(Unbounded, Excluded);
        let mut last = after;
        for (group, folding) in groups.range_mut((from, Unbounded)) {
            if self.changes.batch.bytes >= budget.max(1) {
                break;
            }
            last = Some(*group);
            let folded = &mut folding.folded;
            let kept_after = match self.shared.index.read().group(*group) {
                Some(g) if !folded.reset => g.start.max(folded.state.start.index).min(folded.rows.to),
                _ => folded.rows.to,
            };
            drop_rows(&self.shared, *group, &mut folded.rows, kept_after, &mut self.changes)?;
            let before = self.changes.batch.changes.len();
            self.group_rows(*group, folding);
            self.written.extend(self.changes.batch.changes[before..].iter().map(|(_, key, _)| key.clone()));
        }
        let done = last == groups.last_key_value().map(|(g, _)| *g);
        self.groups = groups;
        self.changes.write(&self.shared)?;
        self.phase = if done { Phase::Finish } else { Phase::Rows { after: last } };
        Ok(JobState::Again)
    }

    /// Writes the entries of one group that are still kept in the segments of this pass, or refers to them where the
    /// segment stays. All of them are committed.
    fn group_rows(&mut self, group: GroupId, folding: &mut Folding) {
        let spans = {
            let index = self.shared.index.read();
            let known = index.group(group);
            folding.start = known.map(|g| g.start).unwrap_or_default();
            known.map(|g| g.spans.clone()).unwrap_or_default()
        };
        let (rows, batch) = (&mut folding.folded.rows, &mut self.changes.batch);
        let mut row = LogRow::default();
        for source in &mut self.segments {
            let Source { segment, footer, keep, referred } = source;
            let Some(span) = spans.iter().find(|s| s.segment == segment.use_number) else { continue };
            let mut next = span.lo;
            while next <= span.hi && !*keep {
                let bytes_left = ROW_BYTES.saturating_sub(row.bytes()).max(1);
                let mut part = Gather { group, next, hi: span.hi, bytes_left, runs: Vec::new() };
                let read = read_footer(segment, span, &mut part);
                if read.is_err() || part.next == next {
                    // Readers of these entries get the error. Other groups must not be affected.
                    tracing::warn!(%group, from = %next, error = ?read.err(), "checkpoint cannot read log entries; archiving their segment");
                    break;
                }
                for run in &part.runs {
                    row.push(run);
                    self.entries += run.count() as u64;
                }
                next = part.next;
                if row.bytes() >= ROW_BYTES {
                    row.finish(group, rows, batch);
                }
            }
            if next <= span.hi {
                row.finish(group, rows, batch);
                sometimes!("settled-in-place");
                let bytes = span_bytes(segment, footer, &Span { lo: next, ..*span });
                let Span { segment: use_number, hi: last, at, count, .. } = *span;
                let reference = Reference { use_number, last, at, count, bytes };
                batch.put(Table::Log, log_key(group, next), reference.encode());
                rows.extend(next, last);
                *referred += bytes;
            }
        }
        row.finish(group, rows, batch);
    }

    /// Deletes the rows of an abandoned pass. The next pass may split the same entries differently, and these rows
    /// would then be counted as live.
    fn roll_back(&mut self) -> Result<(), KvError> {
        let mut batch = KvBatch::default();
        for key in self.written.drain(..) {
            batch.delete(Table::Log, key);
        }
        self.shared.kv.write(batch)
    }

    fn finish(&mut self) -> Result<JobState, Failed> {
        let last = &self.segments.last().expect("a pass has segments").segment;
        let footer = last.sealed.get().expect("sealed").footer;
        let (through, checkpointed) = (last.use_number, footer.last_seq);
        let mut batch = KvBatch::default();
        for (group, Folding { folded, .. }) in &self.groups {
            let mut state = folded.state.clone();
            if plant::is("vote-lost-on-recycle") {
                state.hard_state = load(&self.shared, *group)?.state.hard_state;
            }
            batch.put(Table::State, group_key(*group), group_row(&state, folded.rows));
        }
        for source in self.segments.iter().filter(|s| s.referred > 0) {
            archive::put_row(&source.segment, source.referred, &mut batch);
        }
        let row = Checkpoint { seq: checkpointed, next_use_id: footer.next_use_id };
        batch.put(Table::State, KEY_CHECKPOINT.to_vec(), row.encode());
        batch.delete(Table::State, KEY_CHECKPOINTING.to_vec());
        self.shared.kv.write(batch)?;
        self.written.clear();
        self.shared.kv.flush()?;
        sometimes!(self.segments.len() > 1, "several-segments-settled-at-once");
        self.shared.row_bytes.store(self.shared.kv.bytes(), Ordering::Relaxed);
        self.shared.checkpointed_entries.fetch_add(self.entries, Ordering::Relaxed);
        self.publish(through);
        tracing::debug!(
            checkpointed,
            segments = self.segments.len(),
            groups = self.groups.len(),
            "checkpoint complete"
        );
        self.release(through);
        if self.urgency == Urgency::Requested {
            self.shared.pool.trim();
        }
        Ok(JobState::Done)
    }

    /// Switches readers to the new rows and references.
    fn publish(&self, through: u64) {
        for source in self.segments.iter().filter(|s| s.referred > 0) {
            self.shared.archive.insert(Arc::clone(&source.segment), source.referred);
        }
        let groups: Vec<GroupId> = self.groups.keys().copied().collect();
        for some in groups.chunks(GROUPS_AT_ONCE) {
            let mut index = self.shared.index.write();
            index.checkpoint(some, through);
            for id in some {
                let Folding { folded, start } = &self.groups[id];
                // A compaction during this pass did not know about the new rows, so queue them for collection here.
                let is_less = index.group(*id).is_none_or(|g| g.start > *start || g.checkpointed < folded.rows.to);
                if is_less && !folded.rows.is_empty() {
                    index.note_dead_rows(*id);
                }
            }
        }
    }

    fn release(&mut self, through: u64) {
        let kept: Vec<u64> = self.segments.iter().filter(|s| s.referred > 0).map(|s| s.segment.use_number).collect();
        self.segments.clear();
        let gone: Vec<Arc<Segment>> = {
            let mut index = self.shared.index.write();
            let count = index.segments.partition_point(|s| s.use_number <= through);
            index.segments.drain(..count).collect()
        };
        let (archived, gone): (Vec<_>, Vec<_>) = gone.into_iter().partition(|s| kept.contains(&s.use_number));
        self.shared.pool.note_archived(archived.iter().map(|s| s.file.capacity));
        // Drop each segment first: a file cannot be reused while it is held.
        self.shared.pool.recycle(gone.into_iter().map(|s| Arc::clone(&s.file)).collect());
    }
}

/// Loads a group's checkpointed state.
pub(crate) fn load(shared: &Shared, group: GroupId) -> Result<Folded, Failed> {
    let Some(row) = shared.kv.get(Table::State, &group_key(group))? else { return Ok(Folded::new(group)) };
    let (state, rows) = crate::codec::take_group_row(group, &row).map_err(|e| Failed(e.to_string()))?;
    Ok(crate::recovery::folded(state, rows))
}

/// Deletes the log rows that an interrupted pass left and nothing refers to.
pub(crate) fn sweep(shared_kv: &dyn crate::kv::Kv, groups: &BTreeMap<GroupId, Folded>) -> Result<(), KvError> {
    let mut batch = KvBatch::default();
    shared_kv.scan(Table::Log, &[], &mut |key, _| {
        let known = take_log_key(key).is_some_and(|(g, first)| {
            let rows = groups.get(&g).map(|f| f.rows).unwrap_or_default();
            rows.from <= first && first <= rows.to
        });
        if !known {
            batch.delete(Table::Log, key.to_vec());
        }
        true
    })?;
    batch.delete(Table::State, KEY_CHECKPOINTING.to_vec());
    shared_kv.write(batch)?;
    shared_kv.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Rows;
    use crate::kv::{Kv, MemKv};
    use longboat_io::{RealDisk, SharedDisk};

    #[test]
    fn a_sweep_deletes_the_rows_that_no_group_refers_to_and_no_others() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let disk: SharedDisk = Arc::new(RealDisk);
        let kv = MemKv::open(disk, dir.path()).expect("opens");
        let mut batch = KvBatch::default();
        batch.put(Table::State, KEY_CHECKPOINTING.to_vec(), Vec::new());
        for (group, first) in [(1, 1), (1, 10), (1, 20), (1, 30), (2, 1)] {
            batch.put(Table::Log, log_key(GroupId(group), Index(first)), Vec::new());
        }
        kv.write(batch).expect("written");
        let rows = Rows { from: Index(10), to: Index(29) };
        let groups = [(GroupId(1), Folded { rows, ..Folded::new(GroupId(1)) }), (GroupId(2), Folded::new(GroupId(2)))];
        sweep(&kv, &groups.into()).expect("swept");
        let mut left = Vec::new();
        kv.scan(Table::Log, &[], &mut |key, _| {
            left.extend(take_log_key(key));
            true
        })
        .expect("scanned");
        assert_eq!(left, [(GroupId(1), Index(10)), (GroupId(1), Index(20))]);
        assert_eq!(kv.get(Table::State, KEY_CHECKPOINTING), Ok(None));
    }
}
