//! The in-memory index: which segments hold each group's entries.
//!
//! For a sealed segment, the index has one item per group, because the footer lists the frames. For the active segment,
//! the index has one item per frame. The index tracks only durable records, so readers never see entries that are
//! merely submitted.
//!
//! A removed group keeps its slot in the index until the active segment is sealed, because the footer must list the
//! group. Then only the replica ID remains, until the host lets the store forget the group.

use crate::codec::Rows;
use crate::fold::is_stale_removal;
use crate::journal::effect::Summaries;
use crate::journal::format::{FOOTER_ITEM_BYTES, FooterGroup, FooterIncarnation, FrameAt};
use crate::journal::frame::Frame;
use crate::journal::segment::Segment;
use crate::{GroupState, ReadError, Record, Update};
use ahash::AHashMap;
use longboat_raft::{GroupId, Index, ReplicaId};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::sync::Arc;

/// The link value that marks the end of a group's linked list of frames.
const NO_FRAME: u32 = u32::MAX;

/// Entries of one group in one sealed segment, all of them live.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    /// The use number of the segment.
    pub(crate) segment: u64,
    pub(crate) lo: Index,
    pub(crate) hi: Index,
    /// The position and length of the group's part of the frame list in the segment's footer.
    pub(crate) at: u32,
    pub(crate) count: u32,
}

/// A group's index state. The fields that appends touch come first and fill a cache line.
#[derive(Clone, Debug, Default)]
#[repr(C, align(64))]
pub(crate) struct Group {
    pub(crate) id: GroupId,
    /// The highest commit index in any of the group's journal frames.
    pub(crate) commit: Index,
    pub(crate) last: Index,
    /// The last segment in which the group had a frame, by use number. `newest` and `open` refer to that segment.
    touched: u64,
    /// The group's first entry in the segment `touched`, or zero if there is none. The entries from this index on
    /// become a span when the segment is sealed.
    open: Index,
    newest: u32,
    /// Counts the truncations and resets of the group's log, so that a reader can detect one that happens during its
    /// read.
    pub(crate) cuts: u32,
    /// Removed or quarantined: there is no replica here.
    pub(crate) removed: bool,
    /// Whether the group is in `LogIndex::dead_rows`.
    has_dead_rows: bool,
    /// The entries through this index have been removed.
    pub(crate) start: Index,
    /// The entries after `start`, up to and including this index, are in the key-value store.
    pub(crate) checkpointed: Index,
    /// The group's replica on this host, or its last replica if the group was removed. Zero if no bootstrap record has
    /// named a replica.
    pub(crate) replica: ReplicaId,
    /// Contiguous spans in ascending order. They reach from the first entry after the checkpoint to the last entry in a
    /// sealed segment.
    pub(crate) spans: SmallVec<Span, 1>,
}

impl Group {
    /// The entries through the returned index are compacted or checkpointed, so they need no journal segment.
    pub(crate) fn covered(&self) -> Index {
        self.start.max(self.checkpointed)
    }

    /// Whether uncommitted entries lie in this sealed segment.
    pub(crate) fn pins(&self, segment: u64) -> bool {
        self.span(segment).is_some_and(|s| s.hi > self.commit)
    }

    /// Whether uncommitted entries lie in this segment or an older one.
    pub(crate) fn pins_through(&self, segment: u64) -> bool {
        self.commit < self.last && self.spans.iter().take_while(|s| s.segment <= segment).any(|s| s.hi > self.commit)
    }

    /// The index range of the group's retained entries in this segment. Spans are sorted both by segment and by entry
    /// index.
    pub(crate) fn span(&self, segment: u64) -> Option<&Span> {
        let at = self.spans.partition_point(|s| s.segment < segment);
        self.spans.get(at).filter(|s| s.segment == segment)
    }
}

/// The change that a frame makes to the index.
#[derive(Debug, Default)]
pub(crate) struct Change {
    commit: Index,
    cut_tail: Option<Index>,
    /// The index of the first appended entry, and the number of entries.
    appended: Option<(Index, u32)>,
    compact_to: Option<Index>,
    /// Boxed, because few changes have a reset, and every change stays in memory until its record is durable.
    reset: Option<Box<Reset>>,
}

/// An update that only appends entries or changes the hard state, with its frame's location. The value is kept from the
/// frame's encoding until the frame is durable, and fits in half a cache line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Append {
    pub(crate) slot: u32,
    pub(crate) offset: u32,
    pub(crate) length: u32,
    /// The number of entries. A frame without entries only advances the commit index.
    pub(crate) entries: u32,
    pub(crate) first: Index,
    pub(crate) commit: Index,
}

/// The effect of a metadata record that discards the group's log, and starts an empty log after the index `fresh`.
#[derive(Debug)]
struct Reset {
    fresh: Index,
    bootstrap: Option<ReplicaId>,
    removed: Option<ReplicaId>,
    quarantined: Option<ReplicaId>,
}

impl Reset {
    fn of(record: Option<&Record>) -> Option<Box<Self>> {
        let nothing = Self { fresh: Index::ZERO, bootstrap: None, removed: None, quarantined: None };
        Some(Box::new(match record? {
            Record::Bootstrap(b) => Self { bootstrap: Some(b.replica), ..nothing },
            Record::Removed { replica } => Self { removed: Some(*replica), ..nothing },
            Record::Quarantined { replica, .. } => Self { quarantined: Some(*replica), ..nothing },
            Record::Snapshot(s) if s.resets_log => Self { fresh: s.meta.pos.index, ..nothing },
            Record::Snapshot(_) => return None,
        }))
    }
}

impl Change {
    /// Whether the update does no more than an [`Append`].
    pub(crate) fn is_plain(u: &Update) -> bool {
        u.cut_tail.is_none() && u.compact_to.is_none() && u.record.is_none()
    }

    /// The change made by a metadata record alone.
    pub(crate) fn of_record(record: Option<&Record>) -> Self {
        Self { reset: Reset::of(record), ..Self::default() }
    }
}

impl From<&Update> for Change {
    fn from(u: &Update) -> Self {
        let appended = u.runs.first().map(|first| (first.first(), entries(u)));
        let (commit, cut_tail) = (u.hard_state.commit, u.cut_tail);
        let compact_to = u.compact_to.map(|p| p.index);
        Self { commit, cut_tail, appended, compact_to, reset: Reset::of(u.record.as_deref()) }
    }
}

impl From<&Frame> for Change {
    fn from(f: &Frame) -> Self {
        let (commit, cut_tail) = (f.hard_state.commit, f.cut_tail);
        let compact_to = f.compact_to.map(|p| p.index);
        // `Folded::apply` has already checked that the runs are contiguous, unless the frame is one that replay
        // ignores.
        let appended = f.appended().map(|(first, last)| (first, (last.0 - first.0 + 1) as u32));
        Self { commit, cut_tail, appended, compact_to, reset: Reset::of(f.record.as_deref()) }
    }
}

/// The number of entries that an update appends.
#[inline]
pub(crate) fn entries(u: &Update) -> u32 {
    match &u.runs[..] {
        [run] => run.count() as u32,
        runs => runs.iter().map(|run| run.count() as u32).sum(),
    }
}

/// A frame of the active segment, with a link to the group's previous frame.
#[derive(Clone, Copy, Debug)]
struct ActiveFrame {
    at: FrameAt,
    slot: u32,
    previous: u32,
}

/// All groups, and the segments that hold them.
#[derive(Debug, Default)]
pub(crate) struct LogIndex {
    pub(crate) groups: Vec<Group>,
    by_id: AHashMap<GroupId, u32>,
    /// The last replica ID of each removed group whose slot in `groups` has been released.
    tombstones: AHashMap<GroupId, ReplicaId>,
    /// The removed groups whose tombstones the host has allowed the store to drop. Each maps to the last segment that
    /// may have a frame of the group.
    forgotten: AHashMap<GroupId, u64>,
    /// The highest [`Group::cuts`] of any released slot. New slots start counting from this value, so that a group's
    /// truncation count never repeats.
    released_cuts: u32,
    /// The journal's segments, oldest first. The last segment is being written.
    pub(crate) segments: VecDeque<Arc<Segment>>,
    /// The use number of the active segment.
    writing: u64,
    frames: Vec<ActiveFrame>,
    /// The groups with a frame in the active segment, and their slots.
    touched: Vec<(GroupId, u32)>,
    /// The groups that have obsolete rows in the key-value store.
    dead_rows: Vec<GroupId>,
}

/// The layout of a footer body and the position of each group's items in it.
#[derive(Debug, Default)]
pub(crate) struct FooterBody {
    pub(crate) groups: Vec<(u32, FooterGroup)>,
    /// The number of frames that the footer lists.
    pub(crate) frames: usize,
    /// Size of the summaries, which are in group order.
    pub(crate) summary_bytes: usize,
    /// Total size in bytes.
    pub(crate) length: usize,
}

/// The location of the first entries of a range.
#[derive(Debug)]
pub(crate) enum Location {
    /// In the key-value store, through this index.
    Kv(Index),
    /// In these frames of a segment, through index `hi`. A frame's entries are valid only before the first index of the
    /// next frame, which overwrites any later ones.
    Frames { segment: Arc<Segment>, frames: Vec<FrameAt>, hi: Index },
    /// In frames that this segment's footer lists.
    Footer { segment: Arc<Segment>, span: Span },
}

impl LogIndex {
    pub(crate) fn slot(&self, id: GroupId) -> Option<u32> {
        self.by_id.get(&id).copied()
    }

    pub(crate) fn group(&self, id: GroupId) -> Option<&Group> {
        Some(&self.groups[self.slot(id)? as usize])
    }

    /// Returns the group's slot, and assigns a slot to a new group. Slots are assigned in order.
    pub(crate) fn slot_or_insert(&mut self, id: GroupId) -> u32 {
        let next = self.groups.len() as u32;
        let slot = *self.by_id.entry(id).or_insert(next);
        if slot == next {
            let tombstone = self.tombstones.remove(&id);
            let (removed, replica, cuts) = (tombstone.is_some(), tombstone.unwrap_or_default(), self.released_cuts);
            self.groups.push(Group { id, newest: NO_FRAME, removed, replica, cuts, ..Group::default() });
        }
        slot
    }

    /// Frees the unused capacity of the group and frame tables.
    pub(crate) fn shrink(&mut self) {
        self.groups.shrink_to_fit();
        self.frames.shrink_to_fit();
        self.touched.shrink_to_fit();
    }

    /// The number of groups, including removed ones.
    pub(crate) fn group_count(&self) -> usize {
        self.groups.len() + self.tombstones.len()
    }

    /// The number of index slots that are still occupied by removed groups.
    pub(crate) fn removed_slots(&self) -> usize {
        self.groups.iter().filter(|g| g.removed).count()
    }

    /// Releases the slots of removed groups and renumbers the remaining slots. Returns false if no slot was released.
    pub(crate) fn release_slots(&mut self) -> bool {
        assert!(self.touched.is_empty(), "slots are renumbered only at the start of a segment");
        for g in self.groups.extract_if(.., |g| g.removed) {
            self.tombstones.insert(g.id, g.replica);
            self.forgotten.entry(g.id).and_modify(|last| *last = g.touched.max(*last));
            self.released_cuts = self.released_cuts.max(g.cuts);
        }
        if self.groups.len() == self.by_id.len() {
            return false;
        }
        self.by_id = self.groups.iter().map(|g| g.id).zip(0..).collect();
        self.groups.shrink_to_fit();
        (self.frames, self.touched) = (Vec::new(), Vec::new());
        true
    }

    /// See [`LogReader::forget`](crate::LogReader::forget).
    pub(crate) fn forget(&mut self, id: GroupId, replica: ReplicaId) {
        let slotted = self.group(id).filter(|g| g.removed).map(|g| g.replica);
        if slotted.or_else(|| self.tombstones.get(&id).copied()) == Some(replica) {
            self.forgotten.insert(id, self.writing);
        }
    }

    /// Drops and returns, sorted, the removed groups that the host has asked to forget, and that have no frame in
    /// `segment` or a later segment. No replay needs the rows of these groups.
    pub(crate) fn take_forgotten(&mut self, segment: u64) -> Vec<GroupId> {
        let due = self.forgotten.iter().filter(|(id, last)| **last < segment && !self.by_id.contains_key(*id));
        let mut due = Vec::from_iter(due.map(|(id, _)| *id));
        due.sort_unstable();
        for id in &due {
            self.forgotten.remove(id);
            self.tombstones.remove(id);
        }
        due
    }

    /// Loads a group's checkpointed state.
    pub(crate) fn load(&mut self, state: &GroupState, rows: Rows) {
        let slot = self.slot_or_insert(state.group);
        let g = &mut self.groups[slot as usize];
        g.start = state.start.index;
        g.last = state.last.index;
        g.commit = state.hard_state.commit;
        g.checkpointed = rows.to;
        g.removed = state.is_tombstone();
        g.replica = state.bootstrap.replica;
    }

    /// Makes `segment` the active segment.
    pub(crate) fn begin_segment(&mut self, segment: Arc<Segment>) {
        self.writing = segment.use_number;
        self.segments.push_back(Arc::clone(&segment));
        // Keep the capacity, so that the list reallocates only at a new maximum.
        self.frames.clear();
        self.touched.clear();
    }

    /// An upper bound on the size of the footer's lists if the active segment were sealed now.
    pub(crate) fn footer_bytes(&self) -> usize {
        (self.frames.len() + self.touched.len()) * FOOTER_ITEM_BYTES
    }

    /// Records that the group has a frame in the active segment.
    fn touch(&mut self, slot: u32) -> &mut Group {
        let g = &mut self.groups[slot as usize];
        if g.touched != self.writing {
            (g.touched, g.newest, g.open) = (self.writing, NO_FRAME, Index::ZERO);
            self.touched.push((g.id, slot));
        }
        g
    }

    /// Brings the groups of these frames into the CPU cache. The cache misses overlap in this loop. In
    /// [`LogIndex::append`], each miss would wait for the branches that depend on the previous miss.
    pub(crate) fn prefetch(&self, frames: &[Append]) {
        std::hint::black_box(frames.iter().fold(0, |sum, frame| sum ^ self.groups[frame.slot as usize].touched));
    }

    /// Applies a plain append in the active segment.
    ///
    /// # Errors
    /// See [`LogIndex::apply`].
    #[inline]
    pub(crate) fn append(&mut self, frame: &Append) -> Result<(), String> {
        let g = self.touch(frame.slot);
        if g.removed {
            // Ignore updates of a removed group, even a late snapshot. Only a bootstrap record makes the group exist
            // again.
            return Ok(());
        }
        g.commit = g.commit.max(frame.commit);
        if frame.entries == 0 { Ok(()) } else { self.add(frame) }
    }

    #[inline]
    fn add(&mut self, frame: &Append) -> Result<(), String> {
        let &Append { slot, offset, length, entries, first, .. } = frame;
        let g = &mut self.groups[slot as usize];
        if first != g.last.next() {
            return Err(gap(g, first));
        }
        g.last = Index(g.last.0.saturating_add(u64::from(entries)));
        if g.open.is_zero() {
            g.open = first;
        }
        let at = FrameAt { first, offset, length };
        let previous = std::mem::replace(&mut g.newest, self.frames.len() as u32);
        self.frames.push(ActiveFrame { at, slot, previous });
        Ok(())
    }

    /// Applies a frame in the active segment.
    ///
    /// # Errors
    /// The frame is inconsistent with the log. Only recovery can see this, because the writer validates updates.
    pub(crate) fn apply(&mut self, slot: u32, effect: &Change, offset: u32, length: u32) -> Result<(), String> {
        self.touch(slot);
        let g = &mut self.groups[slot as usize];
        if effect.reset.as_ref().is_some_and(|reset| reset.bootstrap.is_some()) {
            self.forgotten.remove(&g.id);
        }
        if let Some(reset) = &effect.reset
            && !apply_reset(&mut self.dead_rows, g, reset)
        {
            return Ok(());
        }
        if let Some(from) = effect.cut_tail.filter(|_| !g.removed) {
            cut(g, from);
        }
        let (first, entries) = effect.appended.unwrap_or_default();
        self.append(&Append { slot, offset, length, entries, first, commit: effect.commit })?;
        let g = &mut self.groups[slot as usize];
        if let Some(to) = effect.compact_to.filter(|_| !g.removed) {
            if to > g.last {
                return Err(format!("group {}: compaction to {to} beyond {}", g.id, g.last));
            }
            if g.checkpointed > g.start && to > g.start {
                note(&mut self.dead_rows, g);
            }
            compact(g, to);
        }
        Ok(())
    }

    /// Returns the group's frames in the active segment that may hold entries from `lo` on, in ascending order.
    fn active_frames(&self, group: &Group, lo: Index) -> Vec<FrameAt> {
        let mut next = if group.touched == self.writing { group.newest } else { NO_FRAME };
        let mut frames: Vec<FrameAt> = Vec::new();
        while next != NO_FRAME {
            let frame = self.frames[next as usize];
            // A frame is completely overwritten if a later frame starts at the same index or a lower one.
            if frames.last().is_none_or(|later| frame.at.first < later.first) {
                frames.push(frame.at);
                if frame.at.first <= lo {
                    break;
                }
            }
            next = frame.previous;
        }
        frames.reverse();
        frames
    }

    /// Encodes the active segment's footer body. `out` must fit [`LogIndex::footer_bytes`], the summaries and the
    /// incarnations.
    ///
    /// Frames are ordered by group with a counting sort, directly into `out`, so many small frames need little time and
    /// no extra memory.
    pub(crate) fn footer(
        &self,
        summaries: &Summaries,
        incarnations: &[FooterIncarnation],
        out: &mut [u8],
    ) -> FooterBody {
        let mut touched = self.touched.clone();
        touched.sort_unstable_by_key(|(id, _)| *id);
        // For each slot, the range of its items in the footer's frame list.
        let mut lists = vec![0..0u32; self.groups.len()];
        for frame in &self.frames {
            lists[frame.slot as usize].end += 1;
        }
        let mut end = 0;
        for &(_, slot) in &touched {
            end += std::mem::replace(&mut lists[slot as usize], end..end).end;
        }
        let items = out.as_chunks_mut::<FOOTER_ITEM_BYTES>().0;
        let (listed, placed) = items[..touched.len() + self.frames.len()].split_at_mut(touched.len());
        for frame in &self.frames {
            let list = &mut lists[frame.slot as usize];
            // A frame supersedes the earlier frames that start at or after its first entry.
            while list.start < list.end && FrameAt::decode(&placed[list.end as usize - 1]).first >= frame.at.first {
                list.end -= 1;
            }
            placed[list.end as usize] = frame.at.encode();
            list.end += 1;
        }
        let mut groups = Vec::with_capacity(touched.len());
        let mut at = 0;
        for (&(group, slot), listed) in touched.iter().zip(listed) {
            let list = &lists[slot as usize];
            if list.start != at {
                // Close the gaps left by superseded frames.
                placed.copy_within(list.start as usize..list.end as usize, at as usize);
            }
            let footer = FooterGroup { group, at, count: list.end - list.start };
            *listed = footer.encode();
            groups.push((slot, footer));
            at += footer.count;
        }
        let (frames, mut length) = (at as usize, (groups.len() + at as usize) * FOOTER_ITEM_BYTES);
        let mut put = |bytes: &[u8]| {
            out[length..length + bytes.len()].copy_from_slice(bytes);
            length += bytes.len();
        };
        summaries.encode(touched.iter().map(|(_, slot)| *slot), &mut put);
        incarnations.iter().for_each(|incarnation| put(&incarnation.encode()));
        FooterBody { groups, frames, summary_bytes: summaries.bytes(), length }
    }

    /// Called when the active segment is sealed. For each group, records the range of its entries in that segment, and
    /// where the segment's footer lists its frames.
    pub(crate) fn sealed(&mut self, body: &FooterBody) {
        let segment = self.writing;
        for &(slot, FooterGroup { at, count, .. }) in &body.groups {
            let g = &mut self.groups[slot as usize];
            let lo = std::mem::take(&mut g.open);
            // A compaction may have removed all of these entries.
            if g.touched == segment && !lo.is_zero() && lo <= g.last {
                if g.spans.len() == g.spans.capacity() {
                    // Grow the list by half. Doubling would leave room for 16 spans in every group of a journal with 9
                    // segments.
                    g.spans.reserve_exact(g.spans.len() / 2 + 1);
                }
                g.spans.push(Span { segment, lo, hi: g.last, at, count });
            }
        }
    }

    /// Where the entries from `lo` on are.
    pub(crate) fn locate(&self, id: GroupId, lo: Index, hi: Index) -> Result<Location, ReadError> {
        let g = self.group(id).filter(|g| !g.removed).ok_or(ReadError::Unavailable)?;
        if lo <= g.start {
            return Err(ReadError::Compacted(g.start.next()));
        }
        if hi > g.last || lo > hi {
            return Err(ReadError::Unavailable);
        }
        if lo <= g.checkpointed {
            return Ok(Location::Kv(hi.min(g.checkpointed)));
        }
        let Some(span) = g.spans.get(g.spans.partition_point(|s| s.hi < lo)) else {
            assert!(!g.open.is_zero() && g.open <= lo, "group {id}: entry {lo} is in no segment: {g:?}");
            let segment = self.segment(self.writing).expect("the active segment is live");
            return Ok(Location::Frames { segment, frames: self.active_frames(g, lo), hi });
        };
        assert!(span.lo <= lo, "group {id}: entry {lo} is in no segment: {:?}", g.spans);
        let segment = self.segment(span.segment).expect("a span's segment is live");
        Ok(Location::Footer { segment, span: Span { hi: hi.min(span.hi), ..*span } })
    }

    pub(crate) fn segment(&self, use_number: u64) -> Option<Arc<Segment>> {
        let at = self.segments.partition_point(|s| s.use_number < use_number);
        self.segments.get(at).filter(|s| s.use_number == use_number).cloned()
    }

    /// Records that the key-value store now holds these groups' entries from the segments up to `through`.
    pub(crate) fn checkpoint(&mut self, groups: &[GroupId], through: u64) {
        for id in groups {
            let Some(slot) = self.slot(*id) else { continue };
            let g = &mut self.groups[slot as usize];
            let count = g.spans.partition_point(|s| s.segment <= through);
            if let Some(last) = g.spans.drain(..count).next_back() {
                g.checkpointed = last.hi;
            }
            if g.spans.is_empty() {
                g.spans.shrink_to_fit();
            }
        }
    }

    /// Takes up to `max` groups from the list of groups with obsolete rows.
    pub(crate) fn take_dead_rows(&mut self, max: usize) -> Vec<GroupId> {
        let from = self.dead_rows.len().saturating_sub(max);
        let mut taken = self.dead_rows.split_off(from);
        if from == 0 {
            self.dead_rows.shrink_to_fit();
        }
        // A group whose slot was released may be listed twice, and one batch must not subtract its references from an
        // archived segment's live bytes twice.
        taken.sort_unstable();
        taken.dedup();
        for slot in taken.iter().filter_map(|id| self.by_id.get(id)) {
            self.groups[*slot as usize].has_dead_rows = false;
        }
        taken
    }

    /// Queues a group for garbage collection.
    pub(crate) fn note_dead_rows(&mut self, id: GroupId) {
        match self.slot(id) {
            Some(slot) => note(&mut self.dead_rows, &mut self.groups[slot as usize]),
            None => self.dead_rows.push(id),
        }
    }

    pub(crate) fn has_dead_rows(&self) -> bool {
        !self.dead_rows.is_empty()
    }

    /// Checks that every retained entry has a location.
    pub(crate) fn check(&self) -> Result<(), String> {
        for g in self.groups.iter().filter(|g| !g.removed) {
            let mut next = g.covered().next();
            for s in &g.spans {
                if s.lo != next {
                    return Err(format!("group {}: entries from {next} to {} are missing", g.id, s.lo.prev()));
                }
                next = s.hi.next();
            }
            let is_open = g.touched == self.writing && !g.open.is_zero();
            let located = if is_open { g.open } else { g.last.next() };
            if next < located {
                return Err(format!("group {}: entries from {next} to {} are missing", g.id, located.prev()));
            }
        }
        Ok(())
    }
}

#[cold]
#[inline(never)]
fn gap(g: &Group, first: Index) -> String {
    format!("group {}: entries from {first} do not follow {}", g.id, g.last)
}

fn note(list: &mut Vec<GroupId>, g: &mut Group) {
    if !std::mem::replace(&mut g.has_dead_rows, true) {
        list.push(g.id);
    }
}

/// Applies a record that discards the group's log. Returns false if the record's whole frame must be ignored.
fn apply_reset(dead_rows: &mut Vec<GroupId>, g: &mut Group, reset: &Reset) -> bool {
    let &Reset { fresh, bootstrap, removed, quarantined } = reset;
    if removed.is_some_and(|replica| is_stale_removal(g.replica, replica)) {
        return false;
    }
    let gone = removed.or(quarantined);
    if g.removed && bootstrap.is_none() && gone.is_none() {
        return false;
    }
    let rows_died = g.checkpointed > g.start;
    (g.start, g.last, g.checkpointed, g.removed) = (fresh, fresh, Index::ZERO, gone.is_some());
    if let Some(replica) = bootstrap.or(gone) {
        (g.commit, g.replica) = (Index::ZERO, replica);
    }
    g.spans.clear();
    g.open = Index::ZERO;
    g.cuts = g.cuts.wrapping_add(1);
    if rows_died {
        note(dead_rows, g);
    }
    true
}

fn cut(g: &mut Group, from: Index) {
    if from > g.last {
        return;
    }
    g.cuts = g.cuts.wrapping_add(1);
    g.last = g.last.min(from.prev()).max(g.start);
    g.checkpointed = g.checkpointed.min(g.last);
    while g.spans.last().is_some_and(|s| s.lo > g.last) {
        g.spans.pop();
    }
    if g.open > g.last {
        g.open = Index::ZERO;
    }
    if let Some(s) = g.spans.last_mut() {
        s.hi = s.hi.min(g.last);
    }
}

fn compact(g: &mut Group, to: Index) {
    g.start = g.start.max(to);
    if !g.open.is_zero() {
        g.open = g.open.max(g.start.next());
    }
    let gone = g.spans.partition_point(|s| s.hi <= g.start);
    g.spans.drain(..gone);
    if let Some(s) = g.spans.first_mut() {
        s.lo = s.lo.max(g.start.next());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::journal::format::SegmentHeader;
    use crate::journal::segment::SegmentFile;
    use longboat_io::sim::{SimDisk, SimDiskConfig};
    use longboat_raft::{HostId, StoreId};
    use std::path::Path;

    /// Makes the segment with this use number the index's active segment.
    fn begin(index: &mut LogIndex, use_number: u64) {
        let disk = SimDisk::new(1, SimDiskConfig::default()).process();
        disk.create_dir_all(Path::new("j")).expect("made");
        let file = SegmentFile::create(
            &disk,
            &longboat_io::descriptors::DescriptorReserve::new(&*disk, 0),
            Path::new("j"),
            use_number,
            65536,
        )
        .expect("made");
        let (store, host) = (StoreId(1), HostId(1));
        let header = SegmentHeader { store, host, use_number, use_id: use_number, first_seq: 1 };
        index.begin_segment(Arc::new(Segment::new(Arc::new(file), &header)));
    }

    fn seal(index: &mut LogIndex, summaries: &Summaries) {
        let mut out = vec![0; index.footer_bytes() + summaries.bytes()];
        let body = index.footer(summaries, &[], &mut out);
        index.sealed(&body);
    }

    fn append(index: &mut LogIndex, summaries: &mut Summaries, first: u64, entries: u32) {
        let (first, commit) = (Index(first), Index(first - 1));
        summaries.add(0, crate::journal::effect::Effect::default());
        index.append(&Append { slot: 0, offset: 4096, length: 64, entries, first, commit }).expect("it follows");
    }

    fn change(index: &mut LogIndex, change: Change) {
        index.apply(0, &change, 4096, 64).expect("valid");
    }

    fn spans(index: &LogIndex) -> Vec<(u64, u64, u64)> {
        index.groups[0].spans.iter().map(|s| (s.segment, s.lo.0, s.hi.0)).collect()
    }

    #[test]
    fn a_span_of_the_segment_that_is_written_ends_where_the_log_does() {
        let (mut index, mut summaries) = (LogIndex::default(), Summaries::default());
        index.slot_or_insert(GroupId(7));
        begin(&mut index, 1);
        append(&mut index, &mut summaries, 1, 10);
        append(&mut index, &mut summaries, 11, 5);
        seal(&mut index, &summaries);
        assert_eq!(spans(&index), [(1, 1, 15)]);
        let g = &index.groups[0];
        assert!(g.pins(1), "entries after {} are not committed", g.commit);
        begin(&mut index, 2);
        change(&mut index, Change { commit: Index(15), ..Change::default() });
        assert!(!index.groups[0].pins(1));
        append(&mut index, &mut summaries, 16, 5);
        // A truncation that reaches into the previous segment drops the group's span in the active segment, and the
        // next append begins a new span.
        change(&mut index, Change { cut_tail: Some(Index(14)), ..Change::default() });
        assert_eq!(spans(&index), [(1, 1, 13)]);
        append(&mut index, &mut summaries, 14, 7);
        change(&mut index, Change { cut_tail: Some(Index(18)), ..Change::default() });
        index.check().expect("every entry has a place");
        seal(&mut index, &summaries);
        assert_eq!(spans(&index), [(1, 1, 13), (2, 14, 17)]);
    }

    #[test]
    fn fully_compacted_span_is_dropped_when_its_segment_is_sealed() {
        let (mut index, mut summaries) = (LogIndex::default(), Summaries::default());
        index.slot_or_insert(GroupId(7));
        begin(&mut index, 1);
        append(&mut index, &mut summaries, 1, 10);
        change(&mut index, Change { commit: Index(10), compact_to: Some(Index(10)), ..Change::default() });
        index.check().expect("nothing is kept");
        let mut other = index.groups[0].clone();
        append(&mut index, &mut summaries, 11, 2);
        index.check().expect("every entry has a place");
        seal(&mut index, &summaries);
        assert_eq!(spans(&index), [(1, 11, 12)]);
        std::mem::swap(&mut index.groups[0], &mut other);
        seal(&mut index, &summaries);
        assert_eq!(spans(&index), []);
    }
}
