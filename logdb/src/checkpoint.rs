//! Checkpoints: moving the oldest sealed segments out of the journal. Group state becomes rows of the key-value store.
//! Live entries become rows too, or stay in an archived segment.
//!
//! A checkpoint pass has five steps:
//! 1. Choose the segments and read their footers (`plan`).
//! 2. Merge the footers by group. Write rows or references for the live committed entries, in any number of batches.
//! 3. Write, in one batch, the affected groups' rows, the archived segments' rows and the new checkpoint. This batch
//!    also deletes the rows of forgotten groups.
//! 4. Flush.
//! 5. Free the files that were not archived.
//!
//! A crash before the flush leaves the old checkpoint and at most some unreferenced rows, which are deleted when the
//! store is next opened. Entries that the index shows as compacted, truncated or overwritten are not written.
//!
//! A job ends if the key-value store runs out of space. If that happens before step 3, the pass is undone. If it
//! happens after step 3, the next job begins with step 4.
//!
//! Checkpoints normally start when the journal is at half of its limit. When disk space is low, or the application asks
//! to free space, every sealed segment is checkpointed *early*, and the freed files are deleted instead of kept for
//! reuse.
//!
//! For an archived segment only the footer is read. Less than a quarter of each unarchived segment is read and
//! rewritten. Checkpoints therefore take a small share of disk time under any load. Every step but the flush is
//! bounded, and the index lock is held for a few hundred groups at a time.

pub(crate) mod archive;
pub(crate) mod compaction;
pub(crate) mod gc;
mod plan;
pub(crate) mod reclaim;
mod source;

use crate::codec::{RowMetadata, group_row};
use crate::fold::Folded;
use crate::index::Span;
use crate::journal::segment::Segment;
use crate::kv::{
    Checkpoint, KEY_CHECKPOINT, KEY_CHECKPOINTING, KvBatch, KvError, KvErrorKind, LogRow, Table, group_key, log_key,
    take_log_key,
};
use crate::shared::Shared;
use crate::space::Urgency;
use crate::{LogError, OpenError};
use archive::Changes;
use gc::{Gc, drop_rows};
use longboat_io::{Job, JobState};
use longboat_raft::{GroupId, Index, plant, sometimes};
use plan::Plan;
use source::Source;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The size in bytes at which a log row takes no more entries. Rows of this size are large enough to be cheap to store,
/// and small enough to read for one follower.
pub(crate) const ROW_BYTES: usize = 256 << 10;
/// The number of groups that are read or changed each time the index's lock is taken.
const GROUPS_AT_ONCE: usize = 256;
/// The cost of a group row lookup in a step's budget: it takes as long as reading this many bytes.
const GROUP_COST_BYTES: usize = 1 << 10;
/// The number of times that the host polls for background work between garbage collections while no checkpoint is due.
/// Groups compact one at a time, and each collection may end with a flush.
const POLLS_UNTIL_GC: u32 = 16;
/// Groups whose uncommitted entries keep a segment from being checkpointed are reported again after this many records
/// or idle polls, in case the rewrite of those entries to a newer segment was lost or failed. Polls count too, because
/// a host with a full disk writes no records.
const RECORDS_UNTIL_RECHECK: u64 = 256;
const POLLS_UNTIL_RECHECK: u32 = 50;
/// A checkpoint step waits until this many file descriptors are free, because the key-value store fails permanently if
/// it cannot open a file.
const DESCRIPTORS_MIN: usize = 8;

/// Why a checkpoint or garbage collection ends early.
#[derive(Debug)]
pub(crate) enum Failed {
    /// The key-value store waits for disk space. A later job tries again.
    NoSpace(String),
    Fatal(String),
}

impl std::fmt::Display for Failed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::NoSpace(why) | Self::Fatal(why)) = self;
        f.write_str(why)
    }
}

impl From<KvError> for Failed {
    fn from(e: KvError) -> Self {
        if e.kind == KvErrorKind::NoSpace { Self::NoSpace(e.why) } else { Self::Fatal(e.why) }
    }
}

impl From<OpenError> for Failed {
    fn from(e: OpenError) -> Self {
        Self::Fatal(format!("checkpoint: {e}"))
    }
}

impl From<io::Error> for Failed {
    fn from(e: io::Error) -> Self {
        Self::Fatal(format!("checkpoint: {e}"))
    }
}

/// The next step of a checkpoint.
#[derive(Debug)]
enum Phase {
    /// Check that there is disk space, and complete an earlier pass that ran out of space.
    Begin { gc: bool },
    /// Collect garbage.
    Gc(Gc),
    /// Check that a checkpoint is due.
    Due,
    /// Choose the segments.
    Plan(Plan),
    /// Apply the segments' changes to the stored state of the next groups, and write those groups' log rows.
    Merge,
    /// Commit the checkpoint, flush and free the files.
    Finish,
}

/// One checkpoint pass.
#[derive(Debug)]
pub(crate) struct CheckpointJob {
    shared: Arc<Shared>,
    phase: Phase,
    segments: Vec<Source>,
    /// The groups with a frame in the segments of this pass, in ascending order.
    groups: Vec<GroupId>,
    /// The log bounds of each group that has been merged so far, in the order of `groups`.
    merged: Vec<Merged>,
    /// The state rows of the merged groups. These rows are written in the same batch as the checkpoint.
    states: KvBatch,
    changes: Changes,
    /// A batch that undoes the pass by deleting its new log rows, which nothing refers to yet.
    undo: KvBatch,
    entries: u64,
    urgency: Urgency,
}

/// A pass that has written its checkpoint, which is not yet flushed.
#[derive(Debug)]
pub(crate) struct WrittenPass {
    segments: Vec<Source>,
    groups: Vec<GroupId>,
    merged: Vec<Merged>,
    entries: u64,
}

/// A group's log bounds at the time when the pass wrote the group's log rows.
#[derive(Clone, Copy, Debug)]
struct Merged {
    /// The group's compaction point.
    start: Index,
    /// The index of the last entry in the group's rows, or zero if the group has no rows.
    rows_to: Index,
}

impl Drop for CheckpointJob {
    fn drop(&mut self) {
        // A simulated process cannot access its disk once the process has ended.
        sometimes!(
            !self.segments.is_empty() && self.shared.disk.exists(&self.shared.journal_dir).is_err(),
            "settling-interrupted-by-a-crash"
        );
        // Delete the log rows that this unfinished pass has written. The next pass may divide the same entries into
        // different rows, and the leftover rows would then be mistaken for live rows.
        if !self.undo.is_empty()
            && !self.shared.is_closed()
            && let Err(e) = self.shared.kv.write(std::mem::take(&mut self.undo))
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
            Err(Failed::NoSpace(why)) => {
                if !self.shared.awaits_space.swap(true, Ordering::Relaxed) {
                    tracing::warn!(why, "the key-value store has no disk space; checkpoints wait until some is freed");
                }
                self.make_room();
                self.shared.polls_until_retry.set(POLLS_UNTIL_GC);
                JobState::Done
            }
            Err(Failed::Fatal(why)) => {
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
    let due = is_due(shared, urgency) || shared.awaits_space.load(Ordering::Relaxed);
    let gc = (due || shared.polls_until_gc.tick()) && Gc::is_due(shared, urgency);
    if due || gc { CheckpointJob::start(shared, urgency, gc) } else { None }
}

/// Whether the journal has sealed segments and is above half of its limit.
pub(crate) fn is_behind(shared: &Shared) -> bool {
    let segments = &shared.index.read().segments;
    segments.len() > 1 && segments.iter().map(|s| s.file.capacity).sum::<u64>() > shared.journal_bytes_max / 2
}

/// Whether the oldest segment should be checkpointed, and is not known to contain uncommitted entries.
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

impl CheckpointJob {
    /// Returns `None` if another job is running or the store is closed.
    fn start(shared: &Arc<Shared>, urgency: Urgency, gc: bool) -> Option<Self> {
        (!shared.is_closed() && !shared.job_running.swap(true, Ordering::AcqRel)).then(|| Self {
            shared: Arc::clone(shared),
            phase: Phase::Begin { gc },
            segments: Vec::new(),
            groups: Vec::new(),
            merged: Vec::new(),
            states: KvBatch::default(),
            changes: Changes::default(),
            undo: KvBatch::default(),
            entries: 0,
            urgency,
        })
    }

    fn try_step(&mut self, budget: usize) -> Result<JobState, Failed> {
        self.shared.kv.catch_up()?;
        match &mut self.phase {
            &mut Phase::Begin { gc } => {
                if self.shared.awaits_space.load(Ordering::Relaxed) {
                    self.flush()?;
                    self.shared.awaits_space.store(false, Ordering::Relaxed);
                    tracing::info!("the key-value store has disk space again");
                }
                if self.urgency != Urgency::Normal && !self.make_room() {
                    self.shared.polls_until_retry.set(POLLS_UNTIL_GC);
                    return Ok(JobState::Done);
                }
                self.phase = Phase::Due;
                if gc {
                    self.shared.polls_until_gc.set(POLLS_UNTIL_GC);
                    self.phase = Phase::Gc(Gc::new(self.urgency));
                }
                self.try_step(budget)
            }
            Phase::Gc(gc) => {
                if gc.step(&self.shared, budget)? {
                    self.phase = Phase::Due;
                }
                Ok(JobState::Again)
            }
            Phase::Due if !is_due(&self.shared, self.urgency) => Ok(JobState::Done),
            Phase::Due => {
                self.phase = Phase::Plan(Plan::new(&self.shared, self.urgency));
                self.try_step(budget)
            }
            Phase::Plan(plan) => match plan.step(&self.shared, budget)? {
                Some(segments) => self.begin_merge(segments),
                None => Ok(JobState::Again),
            },
            Phase::Merge => self.merge(budget),
            Phase::Finish => self.finish(),
        }
    }

    /// Deletes the journal's surplus files and, if necessary, the ballast file that reserves disk space. Returns
    /// whether there is enough space to flush the key-value store.
    fn make_room(&self) -> bool {
        self.shared.pool.trim();
        if !self.shared.fits(0) || self.shared.awaits_space.load(Ordering::Relaxed) {
            self.shared.space.release_ballast();
        }
        self.shared.fits(0)
    }

    /// Starts merging the chosen segments into the key-value store. Ends the job if no segment was chosen, which
    /// happens when the oldest segment has uncommitted entries.
    fn begin_merge(&mut self, segments: Vec<Source>) -> Result<JobState, Failed> {
        if segments.is_empty() {
            return Ok(JobState::Done);
        }
        self.groups = segments.iter().flat_map(Source::groups).collect();
        // Each segment's groups are already sorted. The stable sort exploits that, and only merges those lists.
        self.groups.sort();
        self.groups.dedup();
        self.groups.shrink_to_fit();
        self.segments = segments;
        let mut batch = KvBatch::default();
        batch.put(Table::State, KEY_CHECKPOINTING, []);
        self.shared.kv.write(batch)?;
        self.phase = Phase::Merge;
        Ok(JobState::Again)
    }

    /// Merges the next groups' changes into the key-value store, until about `budget` bytes of work are done.
    fn merge(&mut self, budget: usize) -> Result<JobState, Failed> {
        let rest = &self.groups[self.merged.len()..];
        let rows = self.shared.kv.group_rows(&rest[..rest.len().min((budget / GROUP_COST_BYTES).max(1))])?;
        let (mut used, mut effects, mut spans) = (0, Vec::new(), Vec::new());
        for row in rows {
            let group = self.groups[self.merged.len()];
            effects.clear();
            for source in &mut self.segments {
                used += source.take_summary(group, &mut effects)?;
            }
            let (mut folded, metadata) = match row.as_deref() {
                Some(row) if effects.iter().all(|effect| effect.record.is_none()) => {
                    let (metadata, state, rows) =
                        RowMetadata::take(group, row).map_err(|e| Failed::Fatal(e.to_string()))?;
                    (crate::recovery::folded(state, rows), Some(metadata))
                }
                row => (decode(group, row)?, None),
            };
            let stored = folded.state.hard_state;
            for effect in &effects {
                folded.apply(effect).map_err(|why| Failed::Fatal(format!("checkpoint: {why}")))?;
            }
            let start = self.log_rows(&mut folded, &mut spans)?;
            if plant::is("vote-lost-on-recycle") {
                folded.state.hard_state = stored;
            }
            let row = match metadata {
                Some(metadata) => metadata.row(&folded.state, folded.rows),
                None => group_row(&folded.state, folded.rows),
            };
            self.states.put(Table::State, group_key(group), row);
            self.merged.push(Merged { start, rows_to: folded.rows.to });
            if used + self.changes.batch.bytes() >= budget {
                break;
            }
        }
        self.changes.write(&self.shared)?;
        if self.merged.len() == self.groups.len() {
            self.phase = Phase::Finish;
        }
        Ok(JobState::Again)
    }

    /// Deletes a group's dead rows, and adds rows or references for the group's live entries in the segments of this
    /// pass. All of these entries are committed. Returns the group's compaction point. `spans` is scratch space.
    fn log_rows(&mut self, folded: &mut Folded, spans: &mut Vec<Span>) -> Result<Index, Failed> {
        let group = folded.state.group;
        spans.clear();
        let start = self.shared.index.read().group(group).map(|g| {
            spans.extend_from_slice(&g.spans);
            g.start
        });
        let kept_after = match start {
            Some(start) if !folded.reset => start.max(folded.state.start.index).min(folded.rows.to),
            _ => folded.rows.to,
        };
        drop_rows(&self.shared, group, &mut folded.rows, kept_after, &mut self.changes)?;
        let (rows, batch) = (&mut folded.rows, &mut self.changes.batch);
        let mut written = |key| self.undo.delete(Table::Log, key);
        let mut row = LogRow::default();
        let mut spans = spans.iter().peekable();
        // The segments and the group's spans are both sorted by segment, and no span is older than the journal's oldest
        // segment.
        for source in &mut self.segments {
            let Some(span) = spans.next_if(|span| span.segment == source.segment.use_number) else { continue };
            let mut next = span.lo;
            while let Some(runs) = source.read(group, span, next, ROW_BYTES.saturating_sub(row.bytes())) {
                for run in &runs {
                    row.push(run);
                    self.entries += run.count() as u64;
                    next = run.last().next();
                }
                if row.bytes() >= ROW_BYTES {
                    row.finish(group, rows, batch).into_iter().for_each(&mut written);
                }
            }
            if next <= span.hi {
                row.finish(group, rows, batch).into_iter().for_each(&mut written);
                sometimes!("segment-archived");
                let key = log_key(group, next);
                batch.put(Table::Log, key, source.refer(span).encode());
                written(key);
                rows.extend(next, span.hi);
            }
        }
        row.finish(group, rows, batch).into_iter().for_each(&mut written);
        Ok(start.unwrap_or_default())
    }

    fn finish(&mut self) -> Result<JobState, Failed> {
        let last = &self.segments.last().expect("a pass has segments").segment;
        let footer = last.sealed.get().expect("sealed").footer;
        let mut batch = std::mem::take(&mut self.states);
        for source in self.segments.iter().filter(|s| s.referred > 0) {
            archive::put_row(&source.segment, source.referred, &mut batch);
        }
        let forgotten = self.shared.index.write().take_forgotten(self.segments[0].segment.use_number);
        for group in forgotten {
            batch.delete(Table::State, group_key(group));
        }
        let row = Checkpoint { seq: footer.last_seq, next_use_id: footer.next_use_id };
        batch.put(Table::State, KEY_CHECKPOINT, row.encode());
        batch.delete(Table::State, KEY_CHECKPOINTING);
        self.shared.kv.write(batch)?;
        self.undo = KvBatch::default();
        *self.shared.written_pass.lock() = Some(WrittenPass {
            segments: std::mem::take(&mut self.segments),
            groups: std::mem::take(&mut self.groups),
            merged: std::mem::take(&mut self.merged),
            entries: self.entries,
        });
        self.flush()?;
        Ok(JobState::Done)
    }

    /// Flushes the key-value store, and completes any pass that was waiting for the flush.
    fn flush(&self) -> Result<(), Failed> {
        let shared = &*self.shared;
        shared.kv.flush()?;
        let Some(pass) = shared.written_pass.lock().take() else { return Ok(()) };
        sometimes!(pass.segments.len() > 1, "several-segments-checkpointed-at-once");
        shared.row_bytes.store(shared.kv.bytes(), Ordering::Relaxed);
        shared.checkpointed_entries.fetch_add(pass.entries, Ordering::Relaxed);
        let through = pass.segments.last().expect("a pass has segments").segment.use_number;
        pass.publish(shared, through);
        tracing::debug!(through, segments = pass.segments.len(), groups = pass.groups.len(), "checkpoint complete");
        pass.release(shared, through);
        if self.urgency == Urgency::Requested {
            shared.pool.trim();
        }
        Ok(())
    }
}

impl WrittenPass {
    /// Switches readers to the new rows and references.
    fn publish(&self, shared: &Shared, through: u64) {
        for source in self.segments.iter().filter(|s| s.referred > 0) {
            shared.archive.insert(Arc::clone(&source.segment), source.referred);
        }
        for (some, merged) in self.groups.chunks(GROUPS_AT_ONCE).zip(self.merged.chunks(GROUPS_AT_ONCE)) {
            let mut index = shared.index.write();
            index.checkpoint(some, through);
            for (id, &Merged { start, rows_to }) in some.iter().zip(merged) {
                // If the group's log was compacted during this pass, that compaction did not know about the new rows.
                // So queue them for garbage collection here.
                let is_less = index.group(*id).is_none_or(|g| g.start > start || g.checkpointed < rows_to);
                if is_less && !rows_to.is_zero() {
                    index.note_dead_rows(*id);
                }
            }
        }
    }

    fn release(self, shared: &Shared, through: u64) {
        let kept: Vec<u64> = self.segments.iter().filter(|s| s.referred > 0).map(|s| s.segment.use_number).collect();
        drop(self);
        let gone: Vec<Arc<Segment>> = {
            let mut index = shared.index.write();
            let count = index.segments.partition_point(|s| s.use_number <= through);
            index.segments.drain(..count).collect()
        };
        let (archived, gone): (Vec<_>, Vec<_>) = gone.into_iter().partition(|s| kept.contains(&s.use_number));
        shared.pool.note_archived(archived.iter().map(|s| s.file.capacity));
        // Drop each `Segment` before its file is recycled: a file cannot be reused while anything else has a reference
        // to it.
        shared.pool.recycle(gone.into_iter().map(|s| Arc::clone(&s.file)).collect());
    }
}

/// Loads a group's checkpointed state.
pub(crate) fn load(shared: &Shared, group: GroupId) -> Result<Folded, Failed> {
    decode(group, shared.kv.get(Table::State, &group_key(group))?.as_deref())
}

fn decode(group: GroupId, row: Option<&[u8]>) -> Result<Folded, Failed> {
    let Some(row) = row else { return Ok(Folded::new(group)) };
    let (state, rows) = crate::codec::take_group_row(group, row).map_err(|e| Failed::Fatal(e.to_string()))?;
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
            batch.delete(Table::Log, key);
        }
        true
    })?;
    batch.delete(Table::State, KEY_CHECKPOINTING);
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
        batch.put(Table::State, KEY_CHECKPOINTING, Vec::new());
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
