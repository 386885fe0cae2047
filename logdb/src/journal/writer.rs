//! The journal writer: merges batches into records, with one write and one sync in flight at a time.
//!
//! Invariants:
//! - Record n+1 is written only after record n is durable.
//! - A new segment's header is durable before the footer that points to it, and that footer before the segment's first
//!   record.
//! - A record is added to the index only when it is durable.
//! - Nothing is written after the first error.

use crate::fold::is_stale_removal;
use crate::identity::Ids;
use crate::index::{self, Append, Change, FooterBody, Group, LogIndex};
use crate::journal::buffer::WriteBuffer;
use crate::journal::effect::{SPAN_BYTES, Summaries};
use crate::journal::format::{
    BLOCK, DIRECTORY_ITEM_BYTES, DirectoryItem, FOOTER_HEADER_BYTES, FOOTER_ITEM_BYTES, FooterHeader,
    RECORD_HEADER_BYTES, RecordHeader, SegmentHeader, body_seed, crc, padded,
};
use crate::journal::frame;
use crate::journal::segment::{Sealed, Segment, SegmentFile};
use crate::shared::Shared;
use crate::{Record, Seq, Update};
use longboat_io::DiskFile;
use longboat_raft::{GroupId, Index, ReplicaId, Run, sometimes};
use parking_lot::RwLock;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// Limits on the batches kept for reuse: their number, and the capacity of each (about 256 KiB).
const SPARES_MAX: usize = 4;
const SPARE_UPDATES_MAX: usize = 1500;
/// The active segment is sealed early once this many removed groups still occupy index slots. Until then, each of these
/// groups uses several hundred bytes of memory.
const REMOVED_SLOTS_MAX: usize = 512;

/// The write that is in flight.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Io {
    /// The header block that starts the next segment.
    Header,
    /// The footer of the segment that is full.
    Footer,
    /// A record.
    Record,
}

/// A submitted batch, or its unwritten remainder.
#[derive(Debug)]
struct Batch {
    seq: Seq,
    updates: Vec<Update>,
}

/// The segment that is being written.
#[derive(Debug)]
pub(crate) struct Active {
    pub(crate) file: Box<dyn DiskFile>,
    pub(crate) segment: Arc<Segment>,
    pub(crate) header: SegmentHeader,
    pub(crate) position: u64,
}

/// Where writing resumes after recovery.
#[derive(Debug)]
pub(crate) struct ResumePoint {
    pub(crate) active: Active,
    /// The ID drawn when the store was opened.
    pub(crate) incarnation: u64,
    /// The last record that is durable.
    pub(crate) last_seq: u64,
    /// Each group's summary of its frames in the active segment, for the segment's footer.
    pub(crate) summaries: Summaries,
}

/// The contents of the next record.
#[derive(Debug, Default)]
struct Gathered {
    batches: Vec<Vec<Update>>,
    /// One item per update, in order, applied to the index once durable. Offsets are set during encoding.
    frames: Vec<Append>,
    /// The index changes of the frames that do more than append, each with its position in `frames`, in ascending
    /// order.
    changes: Vec<(u32, Change)>,
    /// Bytes of all frames.
    bytes: usize,
    /// An upper bound on the bytes that the frames add to the segment's footer.
    footer_bytes: usize,
    /// The last batch that becomes durable with this record.
    through: Seq,
    /// Whether the record is a seal: an empty record that proves that the earlier records are durable.
    seal: bool,
}

/// The writer's state for one group.
#[derive(Debug, Default)]
struct Slot {
    group: GroupId,
    tail: Tail,
}

impl Slot {
    fn of(g: &Group) -> Self {
        Self { group: g.id, tail: Tail { start: g.start, last: g.last, removed: g.removed, replica: g.replica } }
    }
}

/// All groups by slot.
#[derive(Debug, Default)]
struct SlotTable {
    slots: Vec<Slot>,
}

impl SlotTable {
    fn of(index: &LogIndex) -> Self {
        Self { slots: index.groups.iter().map(Slot::of).collect() }
    }

    /// Renumbers the slots after [`LogIndex::release_slots`]. Keeps the log bounds of the groups with `pending` frames,
    /// because the index has not seen those frames yet.
    fn renumber(&mut self, index: &mut LogIndex, pending: &mut [Append]) {
        for frame in &*pending {
            index.slot_or_insert(self.slots[frame.slot as usize].group);
        }
        let old = std::mem::replace(self, Self::of(index));
        for frame in pending {
            let Slot { group, tail, .. } = old.slots[frame.slot as usize];
            frame.slot = index.slot_or_insert(group);
            self.slots[frame.slot as usize].tail = tail;
        }
    }

    /// Looks up the index slot of each frame's group for the next record, assigns slots to new groups, and validates
    /// each update against its group's log bounds.
    ///
    /// With many groups every table access misses the CPU cache. The misses overlap if each table has its own loop.
    fn admit(&mut self, index: &RwLock<LogIndex>, gathered: &mut Gathered) {
        let Gathered { batches, frames, .. } = gathered;
        let mut index = index.upgradable_read();
        each_update(batches, frames, |update, frame| {
            frame.slot = index.slot(update.group).unwrap_or_else(|| {
                let slot = index.with_upgraded(|index| index.slot_or_insert(update.group));
                self.slots.push(Slot::of(&index.groups[slot as usize]));
                slot
            });
        });
        drop(index);
        each_update(batches, frames, |update, frame| check_update(&mut self.slots[frame.slot as usize].tail, update));
    }
}

/// A group's log bounds including pending updates, used to validate the next update.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tail {
    pub(crate) start: Index,
    pub(crate) last: Index,
    pub(crate) removed: bool,
    pub(crate) replica: ReplicaId,
}

/// Writer statistics.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WriterStats {
    pub(crate) syncs: u64,
    pub(crate) bytes: u64,
    pub(crate) entries: u64,
    /// The number of segments that were started in files which had not been zero-filled.
    pub(crate) unfilled: u64,
}

/// The journal writer.
#[derive(Debug)]
pub(crate) struct Writer {
    shared: Arc<Shared>,
    ids: Ids,
    /// The incarnation ID, which is drawn when the store opens and written into every record and footer.
    incarnation: u64,
    active: Active,
    /// The next segment. It is set from the write of its header until the active segment's footer is durable.
    next: Option<Active>,
    /// The footer that is being written.
    footer: Option<(FooterBody, Sealed)>,
    io: Option<Io>,
    queue: VecDeque<Batch>,
    submitted: Seq,
    pub(crate) durable: Seq,
    /// The last record that is durable.
    pub(crate) last_seq: u64,
    use_number: u64,
    gathered: Gathered,
    slots: SlotTable,
    /// The summaries of the active segment, including the record in flight.
    summaries: Summaries,
    buffer: WriteBuffer,
    /// Empty batch vectors, kept so that their allocations can be reused.
    pub(crate) spares: Vec<Vec<Update>>,
    /// Nothing was submitted for a while, so the writer should write a seal: an empty record that proves that the
    /// earlier records are durable.
    seal_wanted: bool,
    /// The last record is a seal, which is an empty record that proves that the earlier records are durable.
    sealed: bool,
    /// The segment should end early, to release the slots of removed groups.
    release_wanted: bool,
    pub(crate) written: WriterStats,
}

impl Writer {
    pub(crate) fn new(shared: Arc<Shared>, ids: Ids, place: ResumePoint, use_number: u64) -> Self {
        let ResumePoint { active, incarnation, last_seq, summaries } = place;
        let slots = SlotTable::of(&shared.index.read());
        let release_wanted = shared.index.read().removed_slots() >= REMOVED_SLOTS_MAX;
        Self {
            shared,
            ids,
            incarnation,
            active,
            next: None,
            footer: None,
            io: None,
            queue: VecDeque::new(),
            submitted: Seq(0),
            durable: Seq(0),
            last_seq,
            use_number,
            gathered: Gathered::default(),
            slots,
            summaries,
            buffer: WriteBuffer::default(),
            spares: Vec::new(),
            seal_wanted: false,
            sealed: last_seq == 0,
            release_wanted,
            written: WriterStats::default(),
        }
    }

    pub(crate) fn submit(&mut self, updates: Vec<Update>) -> Seq {
        self.submitted.0 += 1;
        self.queue.push_back(Batch { seq: self.submitted, updates });
        self.submitted
    }

    /// Requests a seal (an empty record that proves that the earlier records are durable), unless the last record is
    /// one.
    pub(crate) fn want_seal(&mut self) {
        self.seal_wanted = !self.sealed && self.queue.is_empty() && self.gathered.batches.is_empty();
        // An idle host needs no spare batches.
        self.spares.clear();
    }

    /// Frees the buffers, unless a write is in flight.
    pub(crate) fn shrink(&mut self) {
        self.release_wanted = self.shared.index.read().removed_slots() >= REMOVED_SLOTS_MAX;
        if self.in_flight() {
            return;
        }
        self.buffer = WriteBuffer::default();
        self.queue.shrink_to_fit();
        let g = &mut self.gathered;
        assert!(g.frames.is_empty() && g.batches.is_empty(), "idle journal writer has gathered updates");
        (g.frames, g.batches) = (Vec::new(), Vec::new());
        (g.changes, self.spares) = (Vec::new(), Vec::new());
        self.slots.slots.shrink_to_fit();
        self.summaries.shrink();
        self.shared.index.write().shrink();
    }

    pub(crate) fn in_flight(&self) -> bool {
        self.io.is_some() || self.next.is_some() || self.seal_wanted || self.durable < self.submitted
    }

    /// Completes the pending write, then starts the next write and completes it if possible. Starts at most one record.
    pub(crate) fn drive(&mut self) -> io::Result<()> {
        let mut started = false;
        loop {
            let Some(io) = self.io else {
                if !self.start()? {
                    return Ok(());
                }
                started = true;
                continue;
            };
            let file = if io == Io::Header { self.next.as_mut().expect("being written") } else { &mut self.active };
            match file.file.poll_write_sync() {
                None => return Ok(()),
                Some(result) => result?,
            }
            self.io = None;
            self.written.syncs += 1;
            match io {
                Io::Header => {}
                Io::Footer => self.footer_durable(),
                Io::Record => {
                    self.record_durable();
                    if started {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// Writes and syncs the store's own updates before the first submission. They use no batch number.
    pub(crate) fn write_first(&mut self, updates: Vec<Update>) -> io::Result<()> {
        assert_eq!(self.submitted, Seq(0), "nothing was submitted");
        self.queue.push_back(Batch { seq: Seq(0), updates });
        self.drain()
    }

    /// Waits until all submitted batches are durable. Used while the store opens or closes, when the thread has no
    /// other work.
    pub(crate) fn drain(&mut self) -> io::Result<()> {
        while self.in_flight() || !self.queue.is_empty() || !self.gathered.frames.is_empty() {
            self.drive()?;
            if self.io.is_some() {
                // A blocking sync forces an asynchronous disk to complete the pending write.
                self.active.file.sync_data()?;
                if let Some(next) = &mut self.next {
                    next.file.sync_data()?;
                }
            }
        }
        Ok(())
    }

    fn start(&mut self) -> io::Result<bool> {
        if self.next.is_some() {
            self.start_footer();
            return Ok(true);
        }
        if self.release_wanted && self.shared.pool.free_count() > 0 {
            // Ending the segment early frees memory, but wastes the rest of the segment. Do not do so on a nearly full
            // disk.
            let free = self.shared.disk.free_bytes(&self.shared.journal_dir).unwrap_or(u64::MAX);
            self.release_wanted = free >= 4 * self.shared.segment_bytes;
            if self.release_wanted {
                return self.start_segment(2 * BLOCK).map(|()| true);
            }
        }
        if self.gathered.frames.is_empty() && !self.gathered.seal && !self.gather() {
            return Ok(false);
        }
        let record = RECORD_HEADER_BYTES + self.gathered.frames.len() * DIRECTORY_ITEM_BYTES + self.gathered.bytes;
        let record = padded(record as u64);
        // Earlier incarnations with records in this segment, plus the current one.
        let incarnations = (self.active.segment.incarnations().len() + 1) * FOOTER_ITEM_BYTES;
        let listed = self.shared.index.read().footer_bytes() + self.summaries.bytes() + incarnations;
        let footer = |bytes: usize| padded((FOOTER_HEADER_BYTES + bytes) as u64);
        let added = self.gathered.footer_bytes;
        if self.active.position + record + footer(listed + added) > self.active.segment.file.capacity {
            self.start_segment(BLOCK + record + footer(added + FOOTER_ITEM_BYTES))?;
        } else {
            self.start_record(record);
        }
        Ok(true)
    }

    /// Removes from the queue the batches that will form the next record. An empty batch becomes durable together with
    /// the batch before it.
    fn gather(&mut self) -> bool {
        while let Some(batch) = self.queue.front_mut() {
            let g = &mut self.gathered;
            if g.bytes >= self.shared.record_bytes_max {
                break;
            }
            let mut taken = 0;
            for update in &batch.updates {
                update.runs.iter().for_each(Run::prefetch);
                let front = frame::front_len(update);
                let length = front + frame::runs_len(update);
                if !g.frames.is_empty() && g.bytes + length + DIRECTORY_ITEM_BYTES > self.shared.record_bytes_max {
                    break;
                }
                if !Change::is_plain(update) {
                    g.changes.push((g.frames.len() as u32, Change::from(update)));
                }
                g.frames.push(Append {
                    slot: 0,
                    offset: 0,
                    length: length as u32,
                    entries: index::entries(update),
                    first: update.runs.first().map_or(Index::ZERO, Run::first),
                    commit: update.hard_state.commit,
                });
                g.bytes += length;
                // The footer grows by a group item, a frame item and an effect. The effect is no larger than the
                // frame's header plus one span per run.
                g.footer_bytes += 2 * FOOTER_ITEM_BYTES + front + update.runs.len() * SPAN_BYTES;
                taken += 1;
            }
            if taken < batch.updates.len() {
                sometimes!("batch-split-over-records");
                let rest = batch.updates.split_off(taken);
                g.batches.push(std::mem::replace(&mut batch.updates, rest));
                break;
            }
            let batch = self.queue.pop_front().expect("the front that was looked at");
            g.through = batch.seq;
            g.batches.push(batch.updates);
        }
        if self.gathered.frames.is_empty() {
            self.durable = self.durable.max(self.gathered.through);
            self.gathered.batches.clear();
            self.gathered.seal = std::mem::take(&mut self.seal_wanted);
            return self.gathered.seal;
        }
        self.slots.admit(&self.shared.index, &mut self.gathered);
        self.seal_wanted = false;
        true
    }

    fn start_record(&mut self, length_padded: u64) {
        self.active.segment.begin_incarnation(self.active.position, self.incarnation);
        let header_seed = self.active.segment.seed;
        let seed = body_seed(header_seed, self.incarnation);
        let Gathered { batches, frames, .. } = &mut self.gathered;
        let front = RECORD_HEADER_BYTES + frames.len() * DIRECTORY_ITEM_BYTES;
        let out = self.buffer.start(length_padded as usize);
        let (header, mut rest) = out.split_at_mut(front);
        let directory = header[RECORD_HEADER_BYTES..].as_chunks_mut::<DIRECTORY_ITEM_BYTES>().0;
        let mut places = frames.iter_mut().zip(directory);
        let mut offset = front as u32;
        for update in batches.iter_mut().flatten() {
            let (frame, item) = places.next().expect("each update that was gathered has a place");
            self.summaries.prefetch(frame.slot);
            let length = frame.length;
            let (bytes, after) = rest.split_at_mut(length as usize);
            frame::encode(update, seed, bytes);
            *item = DirectoryItem { group: update.group, offset, length }.encode();
            frame.offset = self.active.position as u32 + offset;
            (rest, offset) = (after, offset + length);
        }
        each_update(batches, frames, |update, frame| self.summaries.add_update(frame.slot, update));
        // Zero the padding, which still holds an earlier write.
        rest.fill(0);
        // Drop the updates now, so that freeing them does not delay completion after the sync.
        for mut batch in self.gathered.batches.drain(..) {
            if self.spares.len() < SPARES_MAX && batch.capacity() <= SPARE_UPDATES_MAX {
                batch.clear();
                self.spares.push(batch);
            }
        }
        let header = RecordHeader {
            seq: self.last_seq + 1,
            length: u64::from(offset),
            frames: self.gathered.frames.len() as u32,
            directory_crc: crc(seed, &out[RECORD_HEADER_BYTES..front]),
            incarnation: self.incarnation,
        };
        out[..RECORD_HEADER_BYTES].copy_from_slice(&header.encode(header_seed));
        self.active.file.submit_write_sync(self.active.position, &[self.buffer.bytes()]);
        self.io = Some(Io::Record);
    }

    fn record_durable(&mut self) {
        let mut index = self.shared.index.write();
        index.prefetch(&self.gathered.frames);
        let mut changes = self.gathered.changes.iter().peekable();
        for (n, frame) in self.gathered.frames.iter().enumerate() {
            let done = match changes.next_if(|(at, _)| *at == n as u32) {
                Some((_, change)) => index.apply(frame.slot, change, frame.offset, frame.length),
                None => index.append(frame),
            };
            done.expect("updates were checked before they were written");
            self.written.entries += u64::from(frame.entries);
        }
        drop(index);
        self.gathered.changes.clear();
        self.gathered.frames.clear();
        let bytes = self.buffer.bytes().len() as u64;
        self.shared.pool.note_record(bytes);
        self.last_seq += 1;
        self.active.position += bytes;
        self.written.bytes += bytes;
        self.sealed = self.gathered.seal;
        self.durable = self.durable.max(self.gathered.through);
        (self.gathered.bytes, self.gathered.footer_bytes, self.gathered.seal) = (0, 0, false);
        // Empty batches that follow this record are now durable too.
        while self.queue.front().is_some_and(|b| b.updates.is_empty()) {
            self.durable = self.queue.pop_front().expect("there is a front").seq;
        }
    }

    /// Starts the next segment in a free or new file, and writes the segment's header block.
    fn start_segment(&mut self, capacity: u64) -> io::Result<()> {
        let file = self.shared.pool.take_file(capacity)?;
        self.written.unfilled += u64::from(!file.is_filled());
        self.use_number += 1;
        sometimes!(self.use_number > 8, "segment-file-recycled-often");
        let header = SegmentHeader {
            use_number: self.use_number,
            use_id: self.ids.segment_use(self.use_number)?,
            first_seq: self.last_seq + 1,
            ..self.active.header
        };
        let mut next = open_active(&self.shared, file, header)?;
        let mut block = Vec::with_capacity(BLOCK as usize);
        header.encode(&mut block);
        self.buffer.start(BLOCK as usize).copy_from_slice(&block);
        next.file.submit_write_sync(0, &[self.buffer.bytes()]);
        self.written.bytes += BLOCK;
        self.next = Some(next);
        self.io = Some(Io::Header);
        Ok(())
    }

    fn start_footer(&mut self) {
        let next = self.next.as_ref().expect("its header was just written");
        let header_seed = self.active.segment.seed;
        let incarnations = self.active.segment.incarnations();
        let index = self.shared.index.read();
        let capacity = index.footer_bytes() + self.summaries.bytes() + incarnations.len() * FOOTER_ITEM_BYTES;
        let out = self.buffer.start(padded((FOOTER_HEADER_BYTES + capacity) as u64) as usize);
        let body = index.footer(&self.summaries, &incarnations, &mut out[FOOTER_HEADER_BYTES..]);
        drop(index);
        let length = FOOTER_HEADER_BYTES + body.length;
        let length_padded = padded(length as u64);
        let end = self.active.position + length_padded;
        assert!(end <= self.active.segment.file.capacity, "a footer of {length} bytes does not fit");
        let footer = FooterHeader {
            last_seq: self.last_seq,
            length: length as u64,
            next_use_id: next.header.use_id,
            groups: body.groups.len() as u32,
            frames: body.frames as u32,
            body_crc: crc(body_seed(header_seed, self.incarnation), &out[FOOTER_HEADER_BYTES..length]),
            incarnation: self.incarnation,
            incarnations: incarnations.len() as u32,
            summary_bytes: body.summary_bytes as u32,
        };
        out[..FOOTER_HEADER_BYTES].copy_from_slice(&footer.encode(header_seed));
        out[length..length_padded as usize].fill(0);
        self.buffer.truncate(length_padded as usize);
        let sealed = Sealed { offset: self.active.position, footer };
        self.active.file.submit_write_sync(self.active.position, &[self.buffer.bytes()]);
        self.written.bytes += length_padded;
        self.footer = Some((body, sealed));
        self.io = Some(Io::Footer);
    }

    fn footer_durable(&mut self) {
        let (body, sealed) = self.footer.take().expect("it was just written");
        let next = self.next.take().expect("the footer names it");
        let mut index = self.shared.index.write();
        self.active.segment.sealed.set(sealed).expect("a segment is sealed once");
        index.sealed(&body);
        index.begin_segment(Arc::clone(&next.segment));
        if index.release_slots() {
            self.slots.renumber(&mut index, &mut self.gathered.frames);
            self.summaries = Summaries::default();
        }
        drop(index);
        if std::mem::take(&mut self.release_wanted) {
            self.buffer = WriteBuffer::default();
        }
        self.summaries.clear();
        self.active = next;
    }
}

/// Visits the gathered updates with their frames.
#[inline(always)]
fn each_update(batches: &[Vec<Update>], mut frames: &mut [Append], mut visit: impl FnMut(&Update, &mut Append)) {
    for batch in batches {
        let own = frames.split_off_mut(..batch.len()).expect("each update that was gathered has a frame");
        batch.iter().zip(own).for_each(|(update, frame)| visit(update, frame));
    }
}

/// Opens a segment file for writing, as the segment that `header` describes.
pub(crate) fn open_active(shared: &Shared, file: Arc<SegmentFile>, header: SegmentHeader) -> io::Result<Active> {
    let writing = shared.pool.with_descriptors(|| file.write_handle())?;
    Ok(Active { file: writing, segment: Arc::new(Segment::new(file, &header)), header, position: BLOCK })
}

/// Panics if an update conflicts with earlier ones. That is a bug in the caller, and the frame could never be read
/// back.
fn check_update(tail: &mut Tail, update: &Update) {
    let group = update.group;
    match update.record.as_deref() {
        Some(Record::Bootstrap(b)) => *tail = Tail { replica: b.replica, ..Tail::default() },
        Some(Record::Snapshot(s)) if s.resets_log => (tail.start, tail.last) = (s.meta.pos.index, s.meta.pos.index),
        Some(Record::Removed { replica }) if is_stale_removal(tail.replica, *replica) => return,
        Some(Record::Quarantined { replica, .. }) => {
            *tail = Tail { removed: true, replica: *replica, ..Tail::default() };
        }
        Some(Record::Removed { replica }) => *tail = Tail { removed: true, replica: *replica, ..Tail::default() },
        Some(Record::Snapshot(_)) | None => {}
    }
    if tail.removed {
        return;
    }
    if let Some(from) = update.cut_tail {
        assert!(from > tail.start, "group {group}: cannot truncate from {from}: the log starts after {}", tail.start);
        tail.last = tail.last.min(from.prev());
    }
    for run in &update.runs {
        assert_eq!(run.first(), tail.last.next(), "group {group}: {run:?} does not follow the last entry");
        tail.last = run.last();
    }
    if let Some(to) = update.compact_to {
        assert!(to.index <= tail.last, "group {group}: cannot compact to {to:?}: the last entry is {}", tail.last);
        tail.start = tail.start.max(to.index);
    }
}
