//! An on-disk state machine that counts commands, and writes each to its host's RocksDB if there is one.

use crate::machines::counter::Load;
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, SavePart, StopSignal};
use rocksdb::{DB, WriteBatch};
use std::io::{Read, Write};
use std::sync::Arc;

/// The keys that each group cycles through.
const KEYS: u64 = 1 << 10;

/// The state machine. It keeps its applied index in memory too. The load has no faults, so the state machine is never
/// restarted or sent a snapshot.
#[derive(Debug)]
pub struct Stored {
    db: Option<Arc<DB>>,
    group: GroupId,
    applied: Index,
    value: Vec<u8>,
}

impl Stored {
    /// The state machine of `group` in `db`. Without a database, the state machine stores nothing, and shows the
    /// engine's own cost.
    pub fn new(db: Option<Arc<DB>>, group: GroupId) -> Self {
        Self { db, group, applied: Index::ZERO, value: Vec::new() }
    }
}

fn key(group: GroupId, number: u64) -> [u8; 16] {
    (u128::from(group.0) << 64 | u128::from(number)).to_be_bytes()
}

impl DiskMachine for Stored {
    type Command = Load;
    type Output = u64;
    type Query = ();
    type Answer = u64;
    type Reader = (Option<Arc<DB>>, GroupId);
    type View = ();

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    fn reader(&self) -> Self::Reader {
        (self.db.clone(), self.group)
    }

    fn lookup((db, group): &Self::Reader, (): ()) -> Result<u64, MachineError> {
        let Some(db) = db else { return Ok(0) };
        Ok(db.get_pinned(key(*group, KEYS)).map_err(MachineError::user)?.map_or(0, |value| value.len() as u64))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Load>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let mut batch = self.db.as_ref().map(|db| (db, WriteBatch::default()));
        for (index, command) in commands {
            if let (Some((_, batch)), Load::Received { len, .. }) = (&mut batch, command) {
                self.value.resize(len as usize, 7);
                batch.put(key(self.group, index.0 % KEYS), &self.value);
            }
            self.applied = index;
            outputs.push(index.0);
        }
        let Some((db, mut batch)) = batch else { return Ok(()) };
        batch.put(key(self.group, KEYS), self.applied.0.to_le_bytes());
        db.write(batch).map_err(MachineError::user)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.db.iter().try_for_each(|db| db.flush_wal(true)).map_err(MachineError::user)
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        Err(MachineError::user("a follower has fallen behind the log; raise --snapshot-entries"))
    }

    fn save_part((): &mut (), _out: &mut dyn Write) -> Result<SavePart, MachineError> {
        unreachable!("no view is prepared")
    }

    fn recover(&mut self, _input: &mut dyn Read) -> Result<(), MachineError> {
        unreachable!("no snapshot is sent")
    }
}
