//! Change stream cursors, and the backlog of changes that they have not acknowledged.
//!
//! Cursors and the backlog are replicated state, like the session table: only log entries change them, and snapshots
//! include them. Every replica can therefore serve every cursor, even after its log has been compacted.
//!
//! Invariants: the backlog has exactly the commands that the state machine accepted after the oldest live cursor. A
//! cursor whose lag exceeds its bound expires at the same index on every replica. A group without cursors has no table,
//! unless it has a fence (see [`Update::CreateOnce`]).

mod encoding;
mod table;
#[cfg(test)]
mod tests;
pub mod wire;

pub use encoding::check_tables;
pub(crate) use encoding::{imported_tables, join_tables, split_tables};

use crate::machine::MachineError;
use crate::split::SplitEntry;
use bytes::Bytes;
use longboat_raft::{ControlKind, EntryKind, GroupEpoch, GroupId, Index, Run};
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use table::Table;

/// The maximum number of change stream cursors in one group.
pub const CURSORS_MAX: usize = 64;
/// The longest cursor name, in bytes.
pub const NAME_BYTES_MAX: usize = 64;
/// The highest limit that can be set on a cursor's lag, in bytes. Unacknowledged changes of this size and the table of
/// client sessions together fit in a snapshot's first section.
pub const LAG_BYTES_LIMIT: u64 = 128 << 20;
/// The maximum number of changes that one read of a change stream returns.
pub const PAGE_CHANGES_MAX: usize = 4096;

/// A position in a group's change stream. Positions increase, also across snapshot imports.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub struct StreamPosition {
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The log index within that epoch.
    pub index: Index,
}

impl StreamPosition {
    /// The position of the entry at `index` in `epoch`.
    pub const fn new(epoch: GroupEpoch, index: Index) -> Self {
        Self { epoch, index }
    }
}

impl fmt::Display for StreamPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.epoch, self.index)
    }
}

/// The state of a cursor: a consumer's named, replicated position in a group's change stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CursorInfo {
    /// The cursor's name.
    pub name: String,
    /// The last acknowledged position, or the position at which the cursor was created.
    pub position: StreamPosition,
    /// The number of changes after `position`. Zero once the cursor has expired.
    pub lag_changes: u64,
    /// The size of the changes after `position`, in bytes.
    pub lag_bytes: u64,
    /// The lag above which the cursor expires.
    pub lag_bytes_max: u64,
    /// Whether the lag has exceeded `lag_bytes_max`, so that the changes after `position` were discarded.
    pub expired: bool,
    /// The children of the splits that the cursor has acknowledged. Each child inherited the cursor.
    pub children: Vec<GroupId>,
    /// Distinguishes the cursor from a deleted cursor of the same name, whose generation is lower. The generation is
    /// the position at which the cursor was created, or zero if the cursor was inherited, imported, or created by
    /// [`Update::Create`].
    pub generation: StreamPosition,
}

/// What happened at a position of a change stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ChangeKind<C> {
    /// The state machine applied this command.
    Command(C),
    /// The group split. The child has inherited the cursor, and the child's changes follow this split.
    Split {
        /// The new group.
        child: GroupId,
        /// The split's argument, which told the state machine what part of its state moves to the child.
        argument: Bytes,
    },
    /// The group was imported from a snapshot at this position's index. Changes of earlier epochs that came after that
    /// snapshot have been undone.
    NewEpoch,
}

impl<C> ChangeKind<C> {
    /// Converts the command, if this change is a command.
    ///
    /// # Errors
    /// The error of `convert`.
    pub fn try_map<D, E>(self, convert: impl FnOnce(C) -> Result<D, E>) -> Result<ChangeKind<D>, E> {
        Ok(match self {
            Self::Command(command) => ChangeKind::Command(convert(command)?),
            Self::Split { child, argument } => ChangeKind::Split { child, argument },
            Self::NewEpoch => ChangeKind::NewEpoch,
        })
    }
}

/// Consecutive changes after a position, with their commands still encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The changes, in order.
    pub changes: Vec<(StreamPosition, ChangeKind<Bytes>)>,
    /// The position after which the next page starts.
    pub next: StreamPosition,
    /// Whether the replica had no further changes.
    pub at_end: bool,
    /// The cursor's [generation](CursorInfo::generation).
    pub generation: StreamPosition,
}

/// An update of a cursor, replicated as a log entry that Longboat applies itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Update {
    /// Creates the cursor at the entry's position. If the cursor exists, only its lag limit is updated. Only releases
    /// without `CreateOnce` propose this update and [`Update::Delete`].
    Create {
        /// The lag above which the cursor expires.
        lag_bytes_max: u64,
    },
    /// Advances the cursor. An earlier position changes nothing.
    Ack(StreamPosition),
    /// Deletes the cursor.
    Delete,
    /// Like [`Update::Create`], but gives a new cursor a generation.
    ///
    /// An attempt that arrives after its call has returned could bring back a deleted cursor. A retry therefore moves
    /// the table's *fence* to its own position, so attempts that were prepared before the retry become stale.
    CreateOnce {
        /// The lag above which the cursor expires.
        lag_bytes_max: u64,
        /// The fence that the caller has read.
        fence: StreamPosition,
        /// Whether an earlier attempt of the call may still arrive.
        is_retry: bool,
    },
    /// Like [`Update::Ack`], unless the cursor has a later generation.
    AckGeneration {
        /// The generation of the cursor from which the caller has read.
        generation: StreamPosition,
        /// The new position.
        through: StreamPosition,
    },
    /// Like [`Update::Delete`], unless the cursor has a later generation than the given value.
    DeleteGeneration(StreamPosition),
    /// Discards the changes of a cursor that is still at this position, as if its lag had exceeded its limit.
    Expire(StreamPosition),
}

/// The reason why a cursor operation was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// There is no cursor of that name.
    Unknown,
    /// The group has [`CURSORS_MAX`] cursors.
    TooMany,
    /// The position is beyond the end of the stream.
    Ahead,
    /// The update is outdated: it names an earlier generation of the cursor, or an earlier fence of the cursor table
    /// (see `Update::CreateOnce`).
    Stale,
    /// Changes after `after` are no longer available. The cursor's position is `resume`, or the cursor has expired.
    Gap {
        /// The position that was asked for.
        after: StreamPosition,
        /// The cursor's position, unless it has expired.
        resume: Option<StreamPosition>,
    },
}

/// The result of an [`Update`]: the cursor's state after the update, or its last state if the update deleted it.
pub type Updated = Result<CursorInfo, Refusal>;

/// Whether `name` has 1 to [`NAME_BYTES_MAX`] ASCII letters, digits, dots, hyphens and underscores.
pub fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
}

/// A handle to a group's cursor table. The apply path writes it, and any thread may read it.
#[derive(Clone, Debug)]
pub struct Cursors(Arc<Mutex<Table>>);

impl Cursors {
    fn new(table: Table) -> Self {
        Self(Arc::new(Mutex::new(table)))
    }

    /// All cursors, by name.
    pub fn list(&self) -> Vec<CursorInfo> {
        self.0.lock().list()
    }

    /// Whether there is no cursor.
    pub fn is_empty(&self) -> bool {
        self.0.lock().has_no_cursors()
    }

    /// The fence for [`Update::CreateOnce`].
    pub fn fence(&self) -> StreamPosition {
        self.0.lock().fence()
    }

    /// The children of all splits that the cursors know of, whether or not a cursor has acknowledged the split.
    pub(crate) fn children(&self) -> BTreeSet<GroupId> {
        self.0.lock().children()
    }

    /// Makes each cursor forget all but the last `count` children that it has acknowledged.
    pub(crate) fn keep_last_children(&self, count: usize) {
        self.0.lock().keep_last_children(count);
    }

    /// The names of the cursors that have acknowledged every change.
    pub(crate) fn at_end(&self) -> Vec<String> {
        self.0.lock().at_end()
    }

    /// Up to `changes_max` changes after `after`, or after the cursor's position.
    ///
    /// # Errors
    /// If the cursor is unknown, or the changes are no longer available.
    pub fn read(&self, name: &str, after: Option<StreamPosition>, changes_max: usize) -> Result<Page, Refusal> {
        self.0.lock().read(name, after, changes_max)
    }

    /// The session section for the first snapshot of a child that splits off at `index`. The section has every cursor,
    /// positioned at that index, and no client session.
    pub fn for_child(&self, index: Index) -> Vec<u8> {
        let child = self.0.lock().for_child(index);
        join_tables(Vec::new(), Some(&Self::new(child)))
    }

    /// Notes that the state machine has accepted the split at `index`, whose entry is applied next.
    pub(crate) fn accept_split(&self, index: Index) {
        self.0.lock().accept_split(index);
    }

    /// Records the entries of `run` in `(after, last]`, which the state machine has applied. Skips the entries at the
    /// ascending indexes `omitted`. `stored` is the index that the state machine's storage had reached. Returns the
    /// result of a cursor update.
    pub(crate) fn applied(
        slot: &mut Option<Self>,
        run: &Run,
        (after, last): (Index, Index),
        omitted: &[Index],
        stored: Index,
    ) -> Result<Option<Updated>, MachineError> {
        if let Some((ControlKind::Cursor, body)) = run.control().filter(|_| after < last) {
            return Self::update(slot, last, body).map(Some);
        }
        let Some(cursors) = slot else { return Ok(None) };
        let mut table = cursors.0.lock();
        if table.has_no_cursors() {
            return Ok(None);
        }
        if let Some(entry) = SplitEntry::of(run).filter(|_| after < last) {
            table.split(last, entry, stored >= last);
        } else if run.has_config() {
            table.close_split();
        }
        for entry in run.entries().skip_while(|e| e.index <= after).take_while(|e| e.index <= last) {
            let is_change = entry.kind == EntryKind::Command && omitted.binary_search(&entry.index).is_err();
            if is_change && table.is_recording() {
                let unpacked = crate::packed::unpack(&entry);
                let unpacked = unpacked.map_err(|source| MachineError::Decode { index: entry.index, source })?;
                // Copied, because the run may share a receive buffer with other groups.
                let command = unpacked.unwrap_or_else(|| Bytes::copy_from_slice(entry.payload));
                table.push_command(entry.index, command);
            }
        }
        table.enforce_bounds();
        Ok(None)
    }

    fn update(slot: &mut Option<Self>, index: Index, body: &[u8]) -> Result<Updated, MachineError> {
        let (epoch, name, update) = wire::decode_entry(body)
            .ok_or_else(|| MachineError::user(format!("entry {index} is not a valid cursor update")))?;
        let cursors = slot.get_or_insert_with(|| Self::new(Table::new(epoch)));
        let mut table = cursors.0.lock();
        let updated = table.update(index, &name, update);
        let is_empty = table.is_empty();
        drop(table);
        if is_empty {
            *slot = None;
        }
        Ok(updated)
    }
}
