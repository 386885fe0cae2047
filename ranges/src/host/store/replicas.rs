//! The replicas in a host's store. Each replica *claims* its span under its prefix.
//!
//! Invariants: claims never overlap, even if spans do. A claim changes only in a *switch*, which holds one lock,
//! rereads the stored row, and deletes the rows that it gives up in the same batch. Rows outside all claims are deleted
//! at open.

use super::Garbage;
use super::pairing::Pairing;
use crate::model::codec::{decode, encode, encode_inline};
use crate::model::descriptor::{Descriptor, FIRST_EPOCH};
use crate::model::span::Span;
use crate::model::store::{Batch, Order, Prefix, ReadStore, Row, Store, keys, size_of_rows};
use ahash::AHashMap;
use longboat::{GroupId, Index, Split};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A replica's metadata row in the store.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoredRange {
    pub(crate) space: String,
    pub(crate) descriptor: Descriptor,
    pub(crate) prefix: Prefix,
    /// `None` until this generation has been measured.
    pub(crate) size: Option<Size>,
}

/// A measured size, which may differ between the replicas of a range.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Size {
    pub(crate) bytes: u64,
    /// [`Progress::written`] at the time of the measurement.
    pub(crate) written: u64,
}

/// A replica's apply progress, stored in a row that each command rewrites.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Progress {
    /// The index of the last applied command.
    pub(crate) applied: Index,
    /// About how many bytes the commands have written and deleted on this host. The counter wraps.
    pub(crate) written: u64,
}

/// The descriptors of the stored replicas, by key space, first key and group.
pub(crate) type Directory = BTreeMap<(String, Vec<u8>, GroupId), Descriptor>;

pub(crate) struct Storage {
    store: Arc<dyn Store>,
    next_prefix: AtomicU64,
    switching: Mutex<()>,
    /// Never locked during I/O, because the poller reads it.
    directory: RwLock<Directory>,
    /// A cache of the replicas' metadata rows, which saves each lookup one read of the store. A row is absent from the
    /// cache while it is being changed.
    copies: RwLock<AHashMap<GroupId, Arc<StoredRange>>>,
    pairing: Mutex<Pairing>,
    pub(crate) garbage: Arc<Garbage>,
}

/// A write batch that changes which replicas own which keys of the store.
#[derive(Default)]
struct Switch {
    batch: Batch,
    removed: Vec<(GroupId, StoredRange)>,
    added: Vec<(GroupId, StoredRange)>,
}

impl StoredRange {
    pub(crate) fn read(store: &dyn ReadStore, group: GroupId) -> io::Result<Option<Self>> {
        store.get(&keys::range(group))?.map(|row| parse(&row)).transpose()
    }

    /// All rows of the range, unless their keys and values exceed `bytes_max`.
    pub(crate) fn rows(&self, store: &dyn ReadStore, bytes_max: u64) -> io::Result<Option<Vec<Row>>> {
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for row in self.prefix.scan(store, &self.descriptor.span, Order::Bulk) {
            let (key, value) = row?;
            bytes += (key.len() + value.len()) as u64;
            if bytes > bytes_max {
                return Ok(None);
            }
            rows.push((key, value));
        }
        Ok(Some(rows))
    }

    fn claim(&self) -> Span {
        self.prefix.span(&self.descriptor.span)
    }

    fn place(&self, group: GroupId) -> (String, Vec<u8>, GroupId) {
        (self.space.clone(), self.descriptor.span.start().to_vec(), group)
    }
}

impl Progress {
    pub(crate) fn read(store: &dyn ReadStore, group: GroupId) -> io::Result<Self> {
        store.get(&keys::progress(group))?.map_or(Ok(Self::default()), |row| parse(&row))
    }

    fn put(self, batch: &mut Batch, group: GroupId) {
        batch.put(&keys::progress(group), &encode_inline(&self).expect("it has only numbers"));
    }
}

impl Switch {
    /// Deletes a replica with all its rows.
    fn remove(&mut self, group: GroupId, old: StoredRange) {
        self.batch.delete_span(&old.claim());
        self.batch.delete_span(&keys::replies(group));
        self.batch.delete(&keys::range(group));
        self.batch.delete(&keys::progress(group));
        self.removed.push((group, old));
    }

    fn put(&mut self, group: GroupId, range: StoredRange, progress: Progress) {
        self.batch.put(&keys::range(group), &encode(&range));
        progress.put(&mut self.batch, group);
        self.added.push((group, range));
    }
}

impl Storage {
    /// Opens the storage, and deletes the replicas for which `is_known` is false. A restore leaves such replicas
    /// behind. An unknown child is kept if its parent will replay the split. A parent for which `is_replaced` is true
    /// replays no split.
    pub(crate) fn open(
        store: Arc<dyn Store>,
        pairing: Pairing,
        garbage: Arc<Garbage>,
        is_known: impl Fn(GroupId) -> bool,
        is_replaced: impl Fn(GroupId) -> bool,
    ) -> io::Result<Self> {
        let next_prefix = AtomicU64::new(u64::from(pairing.count()) << 32);
        let (switching, directory, copies) = Default::default();
        let storage = Self { store, next_prefix, switching, directory, copies, pairing: Mutex::new(pairing), garbage };
        let (mut switch, mut claims) = (Switch::default(), Vec::new());
        for row in storage.store.scan(&keys::ranges(), Order::Bulk) {
            let (key, value) = row?;
            let group = keys::group_of(&key).ok_or_else(|| io::Error::other("a replica's key is corrupt"))?;
            let range: StoredRange = parse(&value)?;
            claims.push(range.claim());
            if is_known(group) || storage.is_being_split_off(&range, |it| is_known(it) && !is_replaced(it))? {
                switch.added.push((group, range));
            } else {
                tracing::info!(%group, span = %range.descriptor.span, "deleting a range that has no replica");
                switch.remove(group, range);
            }
        }
        storage.unclaimed(claims)?.iter().for_each(|gap| switch.batch.delete_span(gap));
        storage.commit(switch)?;
        Ok(storage)
    }

    /// Whether the parent's last command is the split that created `range`. Replaying that split will start the child.
    fn is_being_split_off(&self, range: &StoredRange, replays: impl Fn(GroupId) -> bool) -> io::Result<bool> {
        let Some((parent, index)) = range.descriptor.parent else { return Ok(false) };
        Ok(replays(parent) && Progress::read(&*self.store, parent)?.applied == index)
    }

    /// The gaps between the claims that still have rows, such as the rows of an interrupted snapshot.
    fn unclaimed(&self, mut claims: Vec<Span>) -> io::Result<Vec<Span>> {
        claims.sort_by(|one, other| one.start().cmp(other.start()));
        let (mut gaps, mut rest) = (Vec::new(), keys::data());
        for claim in claims {
            gaps.push(rest.before(claim.start()));
            rest = rest.starting_at(claim.end().expect("a prefix bounds it"));
        }
        let mut unclaimed = Vec::new();
        for gap in gaps.into_iter().chain([rest]).filter(|gap| !gap.is_empty()) {
            if self.store.scan(&gap, Order::Bulk).next().transpose()?.is_some() {
                unclaimed.push(gap);
            }
        }
        Ok(unclaimed)
    }

    /// The latest state of the store. A replica's rows may change during a read, except on that replica's apply path.
    pub(crate) fn latest(&self) -> &dyn ReadStore {
        &*self.store
    }

    pub(crate) fn view(&self) -> Box<dyn ReadStore> {
        Arc::clone(&self.store).view()
    }

    /// A view, and the cached copy of the replica's row in that view. Without a copy, the caller must read the row.
    pub(crate) fn view_of(&self, group: GroupId) -> (Box<dyn ReadStore>, Option<Arc<StoredRange>>) {
        let copies = self.copies.read();
        (self.view(), copies.get(&group).cloned())
    }

    pub(crate) fn directory(&self) -> RwLockReadGuard<'_, Directory> {
        self.directory.read()
    }

    pub(crate) fn sync(&self) -> io::Result<()> {
        self.store.sync()
    }

    /// See [`Store::reclaim`].
    pub(crate) fn reclaim(&self, spans: &mut VecDeque<Span>) -> Result<(), Span> {
        self.store.reclaim(spans)
    }

    /// See [`Store::stop_compactions`].
    pub(crate) fn stop_compactions(&self) {
        self.store.stop_compactions();
    }

    /// Whether enough garbage is due to justify a compaction. May block.
    pub(crate) fn is_worth_reclaiming(&self) -> bool {
        self.garbage.is_worth_compacting(self.store.table_bytes())
    }

    /// Writes the effects of the command at `progress.applied`, and its reply if that must be kept.
    pub(crate) fn apply(
        &self,
        group: GroupId,
        mut batch: Batch,
        progress: Progress,
        reply: Option<Vec<u8>>,
    ) -> io::Result<()> {
        progress.put(&mut batch, group);
        if let Some(reply) = reply {
            batch.put(&keys::reply(group, progress.applied), &reply);
        }
        self.store.write(batch)
    }

    pub(crate) fn reply(&self, group: GroupId, index: Index) -> io::Result<Option<Vec<u8>>> {
        self.store.get(&keys::reply(group, index))
    }

    /// Deletes the replies in `(after, through]`, row by row: span deletions would slow down every read.
    pub(crate) fn forget_replies(&self, group: GroupId, after: Index, through: Index) -> io::Result<()> {
        let span = Span::from(keys::reply(group, after.next())..=keys::reply(group, through));
        let mut batch = Batch::default();
        for row in self.store.scan(&span, Order::Bulk) {
            batch.delete(&row?.0);
        }
        self.store.write(batch)
    }

    pub(crate) fn new_prefix(&self) -> Prefix {
        Prefix(self.next_prefix.fetch_add(1, Ordering::Relaxed))
    }

    /// Adds ascending rows under a prefix that no replica claims yet.
    pub(crate) fn load(&self, prefix: Prefix, rows: Vec<Row>) -> io::Result<()> {
        self.store.ingest(rows.into_iter().map(|(key, value)| (prefix.key(&key).to_vec(), value)).collect())
    }

    /// Deletes the rows that were loaded under a prefix that no replica will claim.
    pub(crate) fn discard(&self, prefix: Prefix) -> io::Result<()> {
        let mut switch = Switch::default();
        switch.batch.delete_span(&prefix.span(&Span::ALL));
        self.commit(switch)
    }

    /// Replaces a replica's state, or deletes it. A new state has a new prefix.
    pub(crate) fn replace(&self, group: GroupId, new: Option<(StoredRange, Progress)>) -> io::Result<()> {
        let (_switching, mut switch) = (self.switching.lock(), Switch::default());
        if let Some(old) = StoredRange::read(&*self.store, group)? {
            switch.remove(group, old);
        }
        if let Some((range, progress)) = new {
            switch.put(group, range, progress);
        }
        self.commit(switch)
    }

    /// Changes a replica's descriptor, and deletes the rows that the replica gives up.
    ///
    /// If `rows` are given, they replace all of the replica's rows, under a new prefix. A lagging replica of another
    /// group may still claim their keys under the old prefix.
    pub(crate) fn amend(
        &self,
        group: GroupId,
        descriptor: Descriptor,
        rows: Option<Vec<Row>>,
        progress: Progress,
        reply: Option<Vec<u8>>,
    ) -> io::Result<StoredRange> {
        let (_switching, mut switch) = (self.switching.lock(), Switch::default());
        let old = self.existing(group)?;
        let mut range = StoredRange { descriptor, ..old.clone() };
        if let Some(rows) = rows {
            let size = Size { bytes: size_of_rows(&rows), written: progress.written };
            (range.prefix, range.size) = (self.new_prefix(), Some(size));
            switch.batch.delete_span(&old.claim());
            rows.iter().for_each(|(key, value)| switch.batch.put(&range.prefix.key(key), value));
        } else if let Some(given_up) = old.claim().beyond(&range.claim()) {
            range.size = None;
            switch.batch.delete_span(&given_up);
        }
        switch.put(group, range.clone(), progress);
        if let Some(reply) = reply {
            switch.batch.put(&keys::reply(group, progress.applied), &reply);
        }
        self.commit(switch).map(|()| range)
    }

    /// Applies a split, and returns the parent's row. The child's keys stay under their prefix. They are deleted
    /// instead if `keeps_child` is false, or if a snapshot has already given the child a state.
    pub(crate) fn split(
        &self,
        parent: GroupId,
        split: &Split,
        keeps_child: bool,
        progress: Progress,
    ) -> io::Result<StoredRange> {
        let (_switching, mut switch) = (self.switching.lock(), Switch::default());
        let (whole, child) = (self.existing(parent)?, keeps_child.then_some(split.child()));
        let halves = whole.descriptor.split(split.argument(), (parent, split.index()), split.child());
        let [left, right] =
            <[_; 2]>::from(halves).map(|descriptor| StoredRange { descriptor, size: None, ..whole.clone() });
        let found = child.map(|child| StoredRange::read(&*self.store, child)).transpose()?.flatten();
        let has_state = found.as_ref().is_some_and(|found| found.descriptor.parent == right.descriptor.parent);
        match child.filter(|_| !has_state) {
            Some(child) => {
                found.into_iter().for_each(|unrelated| switch.remove(child, unrelated));
                switch.put(child, right, progress);
            }
            None => switch.batch.delete_span(&right.claim()),
        }
        switch.put(parent, left.clone(), progress);
        self.commit(switch).map(|()| left)
    }

    /// Records a measurement of `measured`, unless its claim has changed since. Returns whether the size was recorded.
    pub(crate) fn set_size(&self, group: GroupId, measured: &StoredRange, size: Size) -> io::Result<bool> {
        let _switching = self.switching.lock();
        let current = StoredRange::read(&*self.store, group)?.filter(|current| current.claim() == measured.claim());
        let Some(current) = current else { return Ok(false) };
        self.garbage.weigh(group, size.bytes);
        let range = StoredRange { size: Some(size), ..current };
        self.copies.write().remove(&group);
        self.store.write(Batch::of_rows([(keys::range(group), encode(&range))]))?;
        self.copies.write().insert(group, Arc::new(range));
        Ok(true)
    }

    fn existing(&self, group: GroupId) -> io::Result<StoredRange> {
        StoredRange::read(&*self.store, group)?.ok_or_else(|| io::Error::other(format!("group {group} has no range")))
    }

    /// Whether `range` has a newer epoch than the stored range. A restore or a recovery may then have discarded
    /// commands that this store had applied.
    fn begins_epoch(&self, group: GroupId, range: &StoredRange) -> bool {
        let stored = self.directory.read().get(&range.place(group)).map(|stored| stored.standing.epoch);
        range.descriptor.standing.epoch > stored.unwrap_or(FIRST_EPOCH)
    }

    fn commit(&self, switch: Switch) -> io::Result<()> {
        let unclaimed = Vec::from_iter(switch.batch.deleted_spans().filter(|span| keys::data().covers(span)));
        for (group, _) in switch.removed.iter().chain(&switch.added) {
            self.copies.write().remove(group);
        }
        self.store.write(switch.batch)?;
        self.copies.write().extend(switch.added.iter().map(|(group, range)| (*group, Arc::new(range.clone()))));
        unclaimed.into_iter().for_each(|span| self.garbage.add_unclaimed(span));
        if switch.added.iter().any(|(group, range)| self.begins_epoch(*group, range)) {
            self.pairing.lock().raise(&*self.store)?;
        }
        let mut directory = self.directory.write();
        for (group, range) in switch.removed {
            directory.remove(&range.place(group));
            self.garbage.forget(group);
        }
        directory.extend(switch.added.into_iter().map(|(group, range)| (range.place(group), range.descriptor)));
        Ok(())
    }
}

pub(super) fn parse<T: DeserializeOwned + 'static>(row: &[u8]) -> io::Result<T> {
    decode(row).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.detail))
}
