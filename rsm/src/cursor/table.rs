//! The cursor table of one group: a deterministic function of the group's log.
//!
//! Invariants: positions in the backlog increase. The backlog starts right after the oldest cursor that has not
//! expired.

use super::{CURSORS_MAX, ChangeKind, CursorInfo, PAGE_CHANGES_MAX, Page, Refusal, StreamPosition, Update, Updated};
use crate::split::SplitEntry;
use bytes::Bytes;
use longboat_raft::{GroupEpoch, GroupId, Index};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The bytes charged for a change in addition to its payload: about the memory that the change's record takes.
const RECORD_BYTES: u64 = 96;
/// The size at which a page ends, in bytes. A page's first change may be larger.
const PAGE_BYTES_MAX: u64 = 1 << 20;
/// The most acknowledged splits that a cursor remembers. A further split expires the cursor.
pub(super) const CHILDREN_MAX: usize = 16_384;
/// The epoch in which the child of a split starts.
const CHILD_EPOCH: GroupEpoch = GroupEpoch(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Cursor {
    pub(super) position: StreamPosition,
    pub(super) lag_bytes_max: u64,
    pub(super) expired: bool,
    pub(super) children: Vec<GroupId>,
    pub(super) generation: StreamPosition,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    pub(super) position: StreamPosition,
    pub(super) kind: ChangeKind<Bytes>,
    /// A split that the state machine refused, which is never delivered.
    pub(super) is_refused: bool,
    /// The size of all changes that this process recorded before this record.
    offset: u64,
}

impl Record {
    /// The child, if this is an accepted split.
    fn child(&self) -> Option<GroupId> {
        match self.kind {
            ChangeKind::Split { child, .. } if !self.is_refused => Some(child),
            _ => None,
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Table {
    epoch: GroupEpoch,
    cursors: BTreeMap<String, Cursor>,
    /// The position of the last retried `CreateOnce` update, or zero. Creations that were prepared before it are
    /// refused as stale.
    fence: StreamPosition,
    backlog: VecDeque<Record>,
    /// The offset of the next record.
    end: u64,
    /// The last split that this replica's state machine has accepted. Not replicated.
    accepted_split: Index,
    /// A split whose second entry has not been applied. Reads stop before such a split, for two reasons. The child may
    /// have no quorum yet, and an on-disk replica that replays the split only assumes that it was accepted. This field
    /// is not replicated, because a replica that starts from a snapshot may never see the split's second entry.
    open_split: Option<StreamPosition>,
}

impl Table {
    pub(super) fn new(epoch: GroupEpoch) -> Self {
        Self::with_cursors(epoch, BTreeMap::new(), StreamPosition::default())
    }

    pub(super) fn with_cursors(epoch: GroupEpoch, cursors: BTreeMap<String, Cursor>, fence: StreamPosition) -> Self {
        Self { epoch, cursors, fence, backlog: VecDeque::new(), end: 0, accepted_split: Index::ZERO, open_split: None }
    }

    pub(super) fn epoch(&self) -> GroupEpoch {
        self.epoch
    }

    pub(super) fn cursors(&self) -> impl Iterator<Item = (&String, &Cursor)> {
        self.cursors.iter()
    }

    pub(super) fn records(&self) -> impl Iterator<Item = &Record> {
        self.backlog.iter()
    }

    pub(super) fn fence(&self) -> StreamPosition {
        self.fence
    }

    pub(super) fn has_no_cursors(&self) -> bool {
        self.cursors.is_empty()
    }

    /// Whether the table holds nothing that must be kept.
    pub(super) fn is_empty(&self) -> bool {
        self.has_no_cursors() && self.fence == StreamPosition::default()
    }

    pub(super) fn children(&self) -> BTreeSet<GroupId> {
        let acknowledged = self.cursors.values().flat_map(|cursor| cursor.children.iter().copied());
        acknowledged.chain(self.backlog.iter().filter_map(Record::child)).collect()
    }

    pub(super) fn keep_last_children(&mut self, count: usize) {
        for Cursor { children, .. } in self.cursors.values_mut() {
            children.drain(..children.len().saturating_sub(count));
        }
    }

    pub(super) fn at_end(&self) -> Vec<String> {
        let last = self.backlog.iter().rfind(|record| !record.is_refused).map(|record| record.position);
        let is_at_end = |cursor: &Cursor| !cursor.expired && last <= Some(cursor.position);
        self.cursors().filter(|(_, cursor)| is_at_end(cursor)).map(|(name, _)| name.clone()).collect()
    }

    /// Whether any cursor needs new changes.
    pub(super) fn is_recording(&self) -> bool {
        self.cursors.values().any(|cursor| !cursor.expired)
    }

    /// Appends a change. Call [`Table::enforce_bounds`] before the next update, read or save.
    pub(super) fn push(&mut self, position: StreamPosition, kind: ChangeKind<Bytes>, is_refused: bool) {
        let payload = match &kind {
            ChangeKind::Command(bytes) | ChangeKind::Split { argument: bytes, .. } => bytes.len(),
            ChangeKind::NewEpoch => 0,
        };
        self.backlog.push_back(Record { position, kind, is_refused, offset: self.end });
        self.end += RECORD_BYTES + payload as u64;
    }

    pub(super) fn push_command(&mut self, index: Index, command: Bytes) {
        self.push(StreamPosition::new(self.epoch, index), ChangeKind::Command(command), false);
    }

    pub(super) fn accept_split(&mut self, index: Index) {
        self.accepted_split = index;
    }

    /// Applies an entry of a split, at `index`. `is_stored` says that the state machine's storage has passed that
    /// entry.
    pub(super) fn split(&mut self, index: Index, entry: SplitEntry, is_stored: bool) {
        match entry {
            SplitEntry::Begin(begin) => {
                let (position, is_accepted) =
                    (StreamPosition::new(self.epoch, index), is_stored || self.accepted_split == index);
                self.push(position, ChangeKind::Split { child: begin.child, argument: begin.argument }, !is_accepted);
                self.open_split = Some(position);
            }
            SplitEntry::End { index, accepted } => {
                let position = StreamPosition::new(self.epoch, index);
                self.open_split.take_if(|open| *open == position);
                if let Ok(at) = self.backlog.binary_search_by_key(&position, |record| record.position)
                    && matches!(self.backlog[at].kind, ChangeKind::Split { .. })
                {
                    self.backlog[at].is_refused = !accepted;
                }
            }
        }
    }

    /// Closes the open split when a membership change is applied. A membership change follows only a settled split, and
    /// no replica proposes the split's second entry after that change.
    pub(super) fn close_split(&mut self) {
        self.open_split = None;
    }

    /// Continues in `epoch`, after an import of the snapshot at `index`. Generations and the fence are reset. Every
    /// release must reset them, because all importing replicas must agree.
    pub(super) fn begin_epoch(&mut self, epoch: GroupEpoch, index: Index) {
        (self.epoch, self.fence) = (epoch, StreamPosition::default());
        self.cursors.values_mut().for_each(|cursor| cursor.generation = StreamPosition::default());
        self.push(StreamPosition::new(epoch, index), ChangeKind::NewEpoch, false);
        self.enforce_bounds();
    }

    pub(super) fn for_child(&self, index: Index) -> Self {
        let position = StreamPosition::new(CHILD_EPOCH, index);
        let zero = StreamPosition::default();
        let inherit = |cursor: &Cursor| Cursor { position, children: Vec::new(), generation: zero, ..*cursor };
        Self::with_cursors(CHILD_EPOCH, self.cursors.iter().map(|(name, c)| (name.clone(), inherit(c))).collect(), zero)
    }

    /// Expires the cursors that lag too far, and discards the changes that no cursor needs. Lag only grows between
    /// updates, so the outcome does not depend on how the entries were batched.
    pub(super) fn enforce_bounds(&mut self) {
        let mut needed = self.backlog.len();
        for cursor in self.cursors.values_mut().filter(|cursor| !cursor.expired) {
            let first = first_after(&self.backlog, cursor.position);
            let lag_bytes = self.backlog.get(first).map_or(0, |record| self.end - record.offset);
            cursor.expired = lag_bytes > cursor.lag_bytes_max;
            if !cursor.expired {
                needed = needed.min(first);
            }
        }
        self.backlog.drain(..needed);
        if self.backlog.capacity() > 4 * self.backlog.len() {
            self.backlog.shrink_to(2 * self.backlog.len());
        }
    }

    /// Applies the update in the entry at `index`.
    pub(super) fn update(&mut self, index: Index, name: &str, update: Update) -> Updated {
        let here = StreamPosition::new(self.epoch, index);
        match update {
            Update::Create { lag_bytes_max } => self.create(name, lag_bytes_max, here, StreamPosition::default())?,
            Update::CreateOnce { fence, .. } if fence < self.fence => return Err(Refusal::Stale),
            Update::CreateOnce { lag_bytes_max, is_retry, .. } => {
                if is_retry {
                    self.fence = here;
                }
                self.create(name, lag_bytes_max, here, here)?;
            }
            Update::AckGeneration { generation, .. } | Update::DeleteGeneration(generation)
                if self.cursors.get(name).is_some_and(|cursor| cursor.generation > generation) =>
            {
                return Err(Refusal::Stale);
            }
            Update::Ack(through) | Update::AckGeneration { through, .. } => self.ack(name, through, here)?,
            Update::Expire(position) => {
                let is_behind = self.info(name).map(|cursor| cursor.position == position && cursor.lag_bytes > 0)?;
                self.cursors.entry(name.to_owned()).and_modify(|cursor| cursor.expired |= is_behind);
            }
            Update::Delete | Update::DeleteGeneration(_) => {
                let before = self.info(name)?;
                self.cursors.remove(name);
                self.enforce_bounds();
                return Ok(before);
            }
        }
        self.enforce_bounds();
        self.info(name)
    }

    fn create(
        &mut self,
        name: &str,
        lag_bytes_max: u64,
        position: StreamPosition,
        generation: StreamPosition,
    ) -> Result<(), Refusal> {
        if self.cursors.len() >= CURSORS_MAX && !self.cursors.contains_key(name) {
            return Err(Refusal::TooMany);
        }
        let new = Cursor { position, lag_bytes_max, expired: false, children: Vec::new(), generation };
        self.cursors.entry(name.to_owned()).or_insert(new).lag_bytes_max = lag_bytes_max;
        Ok(())
    }

    fn ack(&mut self, name: &str, through: StreamPosition, here: StreamPosition) -> Result<(), Refusal> {
        let cursor = self.cursors.get_mut(name).ok_or(Refusal::Unknown)?;
        if cursor.expired {
            return Err(Refusal::Gap { after: cursor.position, resume: None });
        }
        let later = self.backlog.range(first_after(&self.backlog, cursor.position)..);
        let passed = later.take_while(|record| record.position <= through);
        if through > here {
            return Err(Refusal::Ahead);
        }
        let children: Vec<GroupId> = passed.filter_map(Record::child).collect();
        if cursor.children.len() + children.len() > CHILDREN_MAX {
            cursor.expired = true;
            return Ok(());
        }
        cursor.children.extend(children);
        cursor.position = cursor.position.max(through);
        Ok(())
    }

    fn info(&self, name: &str) -> Result<CursorInfo, Refusal> {
        let Cursor { position, lag_bytes_max, expired, children, generation } =
            self.cursors.get(name).ok_or(Refusal::Unknown)?.clone();
        let first = if expired { self.backlog.len() } else { first_after(&self.backlog, position) };
        let lag_bytes = self.backlog.get(first).map_or(0, |record| self.end - record.offset);
        let lag_changes = (self.backlog.len() - first) as u64;
        Ok(CursorInfo {
            name: name.to_owned(),
            position,
            lag_changes,
            lag_bytes,
            lag_bytes_max,
            expired,
            children,
            generation,
        })
    }

    pub(super) fn list(&self) -> Vec<CursorInfo> {
        self.cursors.keys().filter_map(|name| self.info(name).ok()).collect()
    }

    pub(super) fn read(&self, name: &str, after: Option<StreamPosition>, changes_max: usize) -> Result<Page, Refusal> {
        let cursor = self.cursors.get(name).ok_or(Refusal::Unknown)?;
        let after = after.unwrap_or(cursor.position);
        if cursor.expired || after < cursor.position {
            return Err(Refusal::Gap { after, resume: (!cursor.expired).then_some(cursor.position) });
        }
        let (first, changes_max) = (first_after(&self.backlog, after), changes_max.min(PAGE_CHANGES_MAX));
        let mut page = Page { changes: Vec::new(), next: after, at_end: false, generation: cursor.generation };
        for (at, record) in self.backlog.range(first..).enumerate() {
            let end = self.backlog.get(first + at + 1).map_or(self.end, |next| next.offset);
            let is_full = at > 0 && end - self.backlog[first].offset > PAGE_BYTES_MAX;
            if is_full || page.changes.len() >= changes_max || Some(record.position) == self.open_split {
                return Ok(page);
            }
            page.next = record.position;
            if !record.is_refused {
                page.changes.push((record.position, record.kind.clone()));
            }
        }
        Ok(Page { at_end: true, ..page })
    }
}

/// The number of records at or before `position`.
fn first_after(backlog: &VecDeque<Record>, position: StreamPosition) -> usize {
    backlog.partition_point(|record| record.position <= position)
}
