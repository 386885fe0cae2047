//! Data groups on disk, in one RocksDB per host.
//!
//! Each replica has a key prefix of its own, because the child of a split may run before its parent has dropped the keys.
//! Under it are a [`Head`] and the keys of the head's generation. A snapshot is recovered into the next generation, and one
//! write switches to it.

use super::shard::{Get, Put, Scan, Shard, SplitPlan};
use super::{Answer, Command, Output, Query, Stamp, snapshot};
use crate::ordered::OrderedWriter;
use bytes::{Bytes, BytesMut};
use longboat::{
    Codec, Commands, DiskMachine, GroupId, Index, MachineError, Payload, Postcard, ReplicaId, SavePart, Split,
    SplitRefusal, StopSignal,
};
use parking_lot::Mutex;
use rocksdb::{DB, Options, ReadOptions, Snapshot, WriteBatch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::sync::Arc;

/// The approximate size of a snapshot part, and of a write during a recovery.
const PART_BYTES: usize = 256 << 10;

/// The RocksDB of a host. It opens at its first use, when the host has locked its data directory.
#[derive(Debug)]
pub struct Database {
    dir: PathBuf,
    db: Mutex<Option<Arc<DB>>>,
    writer: Arc<OrderedWriter>,
}

impl Database {
    /// The database in this directory.
    pub fn new(dir: PathBuf) -> Self {
        Self { dir, db: Mutex::new(None), writer: Arc::default() }
    }

    /// Returns the state machine of a replica.
    ///
    /// # Errors
    /// Fails if the database cannot be opened.
    pub fn shard(&self, group: GroupId, replica: ReplicaId) -> Result<DiskShard, MachineError> {
        Ok(DiskShard { space: self.space(group, replica)?, head: Head::default() })
    }

    /// Durably deletes the state of a replica.
    ///
    /// # Errors
    /// Fails if the database cannot be opened or written.
    pub fn delete(&self, group: GroupId, replica: ReplicaId) -> Result<(), MachineError> {
        let (space, mut batch) = (self.space(group, replica)?, WriteBatch::default());
        batch.delete_range(&space.prefix[..], &space.key(u64::MAX, &[])[..]);
        space.writer.write(&space.db, batch)?;
        space.db.flush_wal(true).map_err(MachineError::user)
    }

    /// Lets the database close with its last state machine.
    pub fn release(&self) {
        self.db.lock().take();
    }

    fn space(&self, group: GroupId, replica: ReplicaId) -> Result<Space, MachineError> {
        let mut open = self.db.lock();
        let db = match &*open {
            Some(db) => Arc::clone(db),
            None => {
                let mut options = Options::default();
                options.create_if_missing(true);
                options.set_keep_log_file_num(2);
                Arc::clone(open.insert(Arc::new(DB::open(&options, &self.dir).map_err(MachineError::user)?)))
            }
        };
        Ok(Space {
            db,
            writer: Arc::clone(&self.writer),
            prefix: (u128::from(group.0) << 64 | u128::from(replica.0)).to_be_bytes(),
            stamp: Stamp::default(),
        })
    }
}

/// One replica's part of the database.
#[derive(Clone, Debug)]
pub struct Space {
    db: Arc<DB>,
    writer: Arc<OrderedWriter>,
    /// Also the key of the head.
    prefix: [u8; 16],
    stamp: Stamp,
}

/// Written in the same batch as the keys that it describes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Head {
    generation: u64,
    applied: u64,
    shard: Shard,
}

impl Space {
    fn key(&self, generation: u64, key: &[u8]) -> Vec<u8> {
        [&self.prefix[..], &generation.to_be_bytes(), key].concat()
    }

    fn head(&self, snapshot: &Snapshot<'_>) -> Result<Head, MachineError> {
        let Some(bytes) = snapshot.get(self.prefix).map_err(MachineError::user)? else { return Ok(Head::default()) };
        Postcard::decode(Payload::borrowed(&bytes)).map(|head| head.0).map_err(MachineError::user)
    }

    fn write(&self, mut batch: WriteBatch, head: &Head) -> Result<(), MachineError> {
        let mut encoded = BytesMut::new();
        Postcard(head.clone()).encode(&mut encoded);
        batch.put(self.prefix, encoded);
        self.writer.write(&self.db, batch)
    }

    fn clear(&self, batch: &mut WriteBatch, generation: u64) {
        batch.delete_range(self.key(generation, &[]), self.key(generation + 1, &[]));
    }
}

/// The keys of one generation, at one moment.
struct Keys<'a> {
    space: &'a Space,
    snapshot: &'a Snapshot<'a>,
    generation: u64,
}

impl Get for Keys<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, MachineError> {
        Ok(self.snapshot.get(self.space.key(self.generation, key)).map_err(MachineError::user)?.map(Bytes::from))
    }
}

impl Scan for Keys<'_> {
    fn scan(
        &self,
        after: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<ControlFlow<()>, MachineError>,
    ) -> Result<(), MachineError> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(self.space.key(self.generation + 1, &[]));
        let (mut iterator, prefix) = (self.snapshot.raw_iterator_opt(options), self.space.key(self.generation, &[]));
        iterator.seek(after.map_or_else(|| prefix.clone(), |after| [&prefix[..], after, &[0]].concat()));
        while let Some((key, value)) = iterator.item()
            && visit(&key[prefix.len()..], value)?.is_continue()
        {
            iterator.next();
        }
        iterator.status().map_err(MachineError::user)
    }
}

/// The stored keys, with the changes of the batch that is being applied.
struct Overlay<'a> {
    stored: Keys<'a>,
    changes: BTreeMap<Bytes, Option<Bytes>>,
}

impl Overlay<'_> {
    fn change(&mut self, key: Bytes, value: Option<Bytes>) -> Result<bool, MachineError> {
        let existed = self.get(&key)?.is_some();
        self.changes.insert(key, value);
        Ok(existed)
    }
}

impl Get for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, MachineError> {
        self.changes.get(key).map_or_else(|| self.stored.get(key), |value| Ok(value.clone()))
    }
}

impl Put for Overlay<'_> {
    fn put(&mut self, key: Bytes, value: Bytes) -> Result<bool, MachineError> {
        self.change(key, Some(value))
    }

    fn delete(&mut self, key: Bytes) -> Result<bool, MachineError> {
        self.change(key, None)
    }
}

self_cell::self_cell!(
    struct OwnedSnapshot {
        owner: Space,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A state that is being written out.
pub struct View {
    snapshot: OwnedSnapshot,
    head: Head,
    /// The last key written, once the first part is.
    after: Option<Vec<u8>>,
}

/// The on-disk state machine of a data group.
#[derive(Debug)]
pub struct DiskShard {
    space: Space,
    head: Head,
}

impl DiskShard {
    /// Makes it mark its results.
    #[must_use]
    pub fn with_stamp(mut self, stamp: Stamp) -> Self {
        self.space.stamp = stamp;
        self
    }
}

impl DiskMachine for DiskShard {
    type Command = Command;
    type Output = Output;
    type Query = Query;
    type Answer = Answer;
    type Reader = Space;
    type View = View;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        self.head = self.space.head(&self.space.db.snapshot())?;
        Ok(Index(self.head.applied))
    }

    fn reader(&self) -> Space {
        self.space.clone()
    }

    /// Reads the ownership and the key from one snapshot, since a split may drop the key at any time.
    fn lookup(space: &Space, query: Query) -> Result<Answer, MachineError> {
        let snapshot = &space.db.snapshot();
        let head = space.head(snapshot)?;
        let answer = head.shard.lookup(&Keys { space, snapshot, generation: head.generation }, query)?;
        Ok(space.stamp.answer(answer))
    }

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Command>,
        outputs: &mut Vec<Output>,
    ) -> Result<(), MachineError> {
        let (space, generation) = (&self.space, self.head.generation);
        let snapshot = &space.db.snapshot();
        let mut overlay = Overlay { stored: Keys { space, snapshot, generation }, changes: BTreeMap::new() };
        // No output before the write: a command that has one counts as applied.
        let mut results = Vec::new();
        for (index, command) in commands {
            results.push(space.stamp.output(self.head.shard.apply(&mut overlay, index, command)?));
            self.head.applied = index.0;
        }
        let mut batch = WriteBatch::default();
        for (key, value) in overlay.changes {
            match value {
                Some(value) => batch.put(space.key(generation, &key), value),
                None => batch.delete(space.key(generation, &key)),
            }
        }
        space.write(batch, &self.head)?;
        outputs.append(&mut results);
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.space.db.flush_wal(true).map_err(MachineError::user)
    }

    fn prepare(&mut self) -> Result<View, MachineError> {
        let snapshot = OwnedSnapshot::new(self.space.clone(), |space| space.db.snapshot());
        Ok(View { snapshot, head: self.head.clone(), after: None })
    }

    fn save_part(view: &mut View, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        let after = view.after.take();
        if after.is_none() {
            snapshot::write_head(out, Index(view.head.applied), &view.head.shard)?;
        }
        let (space, snapshot) = (view.snapshot.borrow_owner(), view.snapshot.borrow_dependent());
        let mut bytes = 0;
        Keys { space, snapshot, generation: view.head.generation }.scan(after.as_deref(), |key, value| {
            snapshot::write_pair(out, key, value)?;
            bytes += 8 + key.len() + value.len();
            if bytes < PART_BYTES {
                return Ok(ControlFlow::Continue(()));
            }
            view.after = Some(key.to_vec());
            Ok(ControlFlow::Break(()))
        })?;
        if view.after.is_some() {
            return Ok(SavePart::More);
        }
        out.write_all(&snapshot::END)?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let (space, generation, mut batch) = (&self.space, self.head.generation + 1, WriteBatch::default());
        // An interrupted recovery may have left keys there.
        space.clear(&mut batch, generation);
        let (applied, shard) = snapshot::read(input, |key, value| {
            batch.put(space.key(generation, &key), value);
            if batch.size_in_bytes() >= PART_BYTES {
                space.writer.write(&space.db, std::mem::take(&mut batch))?;
            }
            Ok(())
        })?;
        let applied = applied.ok_or_else(|| MachineError::user("the snapshot is from a host without --on-disk"))?;
        let head = Head { generation, applied: applied.0, shard };
        space.clear(&mut batch, self.head.generation);
        space.write(batch, &head)?;
        self.head = head;
        self.space.stamp = self.space.stamp.renewed();
        self.sync()
    }

    fn state_hash(&self) -> Option<u64> {
        snapshot::hash(&Keys {
            space: &self.space,
            snapshot: &self.space.db.snapshot(),
            generation: self.head.generation,
        })
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.head.shard.check_split(split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        let snapshot = &self.space.db.snapshot();
        snapshot::write_child(&Keys { space: &self.space, snapshot, generation: self.head.generation }, split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        let (space, generation, plan) = (&self.space, self.head.generation, SplitPlan::decode(split.argument())?);
        let (snapshot, mut batch) = (&space.db.snapshot(), WriteBatch::default());
        Keys { space, snapshot, generation }.scan(None, |key, _| {
            if plan.moves(key) {
                batch.delete(space.key(generation, key));
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.head.shard.shrink(split.index(), &plan, batch.len() as u64);
        self.head.applied = split.index().0;
        space.write(batch, &self.head)
    }
}
