//! Compares the ranges of a store with the replicas of a data directory. Whatever a crash can leave behind must pass.

use super::{Command, Meta, Store};
use longboat::{Codec, EntryKind, GroupEpoch, GroupId, Index, NodeHostConfig, Payload, Postcard};
use longboat::{StoreReader, StoreReaderError, StoredGroup};
use std::collections::BTreeSet;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// What a data directory expects of its store. Its host cannot open until this is dropped.
#[derive(Default)]
pub(super) struct Replicas {
    reader: Option<StoreReader>,
    /// Whether the store has the only local copy of some replica's state.
    pub(super) need_store: bool,
    /// The replicas that get their state from the data directory.
    pub(super) restored: BTreeSet<(GroupId, GroupEpoch)>,
    pub(super) removed: BTreeSet<GroupId>,
}

impl Replicas {
    pub(super) fn read(config: &NodeHostConfig) -> Result<Self> {
        let mut replicas = Self::default();
        let reader = match StoreReader::open(&config.data_dir, config.journal_dir.as_deref()) {
            Err(StoreReaderError::NoStore(_)) => return Ok(replicas),
            // Opening the host repairs or reports this.
            Err(StoreReaderError::Store(_)) => return Ok(Self { need_store: true, ..replicas }),
            reader => reader?,
        };
        for stored in reader.groups() {
            if stored.removed {
                replicas.removed.insert(stored.group);
            } else if reader.needs_own_storage(stored.group) {
                replicas.need_store = true;
            } else {
                replicas.restored.insert((stored.group, stored.epoch));
            }
        }
        Ok(Self { reader: Some(reader), ..replicas })
    }

    /// Describes the first sign that `store` is not the one that these replicas have written.
    pub(super) fn mismatch(&self, store: &Store) -> Result<Option<String>> {
        let ranges = store.ranges()?;
        let Some(reader) = &self.reader else {
            return Ok((!self.need_store && !ranges.is_empty()).then(|| "the data directory is empty".to_owned()));
        };
        for stored in reader.groups() {
            if let Some(problem) = compare(reader, &stored, store, ranges.get(&stored.group))? {
                return Ok(Some(format!("the range of group {} {problem}", stored.group)));
            }
        }
        let mut ownerless = ranges.iter().filter(|(group, _)| reader.group(**group).is_err());
        let unexplained = ownerless.find(|(group, meta)| !may_be_unstarted(reader, **group, meta));
        Ok(unexplained.map(|(group, _)| format!("the range of group {group} has no replica")))
    }
}

/// Describes what is wrong with a replica's range.
fn compare(reader: &StoreReader, stored: &StoredGroup, store: &Store, meta: Option<&Meta>) -> Result<Option<String>> {
    let Some(bounds) = reader.storage_bounds(stored.group) else { return Ok(None) };
    let (needed, last) = bounds.into_inner();
    let Some(meta) = meta else { return Ok((!needed.is_zero()).then(|| "is missing".to_owned())) };
    let applied = meta.applied;
    // A recovery or a split was interrupted, and is repeated.
    if applied.is_zero() || last.is_zero() && may_be_unstarted(reader, stored.group, meta) {
        return Ok(None);
    }
    Ok(if applied < needed {
        Some(format!("is at index {applied}, behind its snapshot at {needed}"))
    } else if applied > last {
        Some(format!("is at index {applied}, ahead of its log at {last}"))
    } else {
        contradicts_log(reader, stored.group, store, meta)?.then(|| format!("differs from its log at index {applied}"))
    })
}

/// Whether the range does not show the effect of the entry that it has applied last.
fn contradicts_log(reader: &StoreReader, group: GroupId, store: &Store, meta: &Meta) -> Result<bool> {
    let mut entry = None;
    let read = reader.read_entries(group, meta.applied..=meta.applied, |found| {
        entry = Some(found);
        Ok::<_, StoreReaderError>(())
    });
    // The log may be compacted.
    let Some(entry) = read.ok().and(entry) else { return Ok(false) };
    let command = Postcard::<Command>::decode(Payload::borrowed(&entry.payload));
    Ok(match command.ok().filter(|_| entry.kind == EntryKind::Command) {
        Some(Postcard(Command::Put(key, value))) if meta.keys.contains(&key) => {
            store.db.get(key)? != Some(value.into_bytes())
        }
        Some(_) => false,
        // It can only be a split, which leaves a later range.
        None => meta.later.is_empty(),
    })
}

/// Whether a split in place may have created the range, and then failed to start its replica.
fn may_be_unstarted(reader: &StoreReader, group: GroupId, meta: &Meta) -> bool {
    let is_split_at = |parent, index: Index| match reader.children(parent) {
        Ok(children) => children.iter().any(|split| split.child == group && split.index == index),
        Err(_) => true,
    };
    // The splits of a removed or quarantined replica are unknown.
    let may_be_parent = |it: StoredGroup| it.removed || it.quarantined.is_some() || is_split_at(it.group, meta.applied);
    !meta.keys.start.is_empty() && reader.groups().any(may_be_parent)
}
