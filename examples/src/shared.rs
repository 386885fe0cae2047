//! Many groups in one RocksDB without a write-ahead log. Each group stores one value, and one flush serves the
//! snapshots of all groups.
//!
//! With one column family, flushes are atomic and ordered. So a crash leaves a prefix of the writes, and Longboat
//! replays the rest from its log, which it compacts only after a [`SyncRequest`] has completed.

use bytes::Bytes;
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, OutputCodec, SavePart, StopSignal, SyncRequest};
use rocksdb::{DB, WriteBatch};
use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long requests that nobody awaits are collected for one flush.
const FLUSH_DELAY: Duration = Duration::from_secs(10);
/// The pause after a flush. When snapshots of many groups are requested, their awaited requests arrive one by one.
pub const FLUSH_PAUSE: Duration = Duration::from_millis(100);

/// The RocksDB of a host.
#[derive(Clone, Debug)]
pub struct SharedStore {
    db: Arc<DB>,
    syncs: Sender<SyncRequest>,
}

impl SharedStore {
    /// Opens the store, and starts the thread that flushes it. That thread closes the store after its last user, and
    /// returns the number of its flushes.
    ///
    /// # Errors
    /// If RocksDB cannot open `dir`.
    pub fn open(dir: &Path) -> Result<(Self, JoinHandle<u64>), rocksdb::Error> {
        let (db, (syncs, requests)) = (Arc::new(DB::open_default(dir)?), mpsc::channel());
        Ok((Self { db: Arc::clone(&db), syncs }, std::thread::spawn(move || flush_on_request(&db, &requests))))
    }

    /// The state machine of a group.
    pub fn register(&self, group: GroupId) -> Register {
        Register { store: self.clone(), key: group.0.to_be_bytes() }
    }
}

fn flush_on_request(db: &DB, requests: &Receiver<SyncRequest>) -> u64 {
    let mut flushes = 0;
    while let Ok(first) = requests.recv() {
        let (due, mut waiting) = (Instant::now() + FLUSH_DELAY, vec![first]);
        while !waiting.last().is_some_and(SyncRequest::is_awaited)
            && let Ok(next) = requests.recv_timeout(due.saturating_duration_since(Instant::now()))
        {
            waiting.push(next);
        }
        // Only a flush that begins after a request covers that request.
        waiting.extend(requests.try_iter());
        let flushed = db.flush();
        flushes += 1;
        waiting.into_iter().for_each(|request| request.complete(flushed.clone().map_err(MachineError::user)));
        std::thread::sleep(FLUSH_PAUSE);
    }
    flushes
}

/// A group's value. A command replaces the value, and outputs the command's log index.
#[derive(Clone, Debug)]
pub struct Register {
    store: SharedStore,
    key: [u8; 8],
}

impl Register {
    /// The index of the last command, followed by the value.
    fn row(&self) -> Result<Bytes, MachineError> {
        let row = self.store.db.get(self.key).map_err(MachineError::user)?;
        Ok(row.unwrap_or_else(|| vec![0; size_of::<u64>()]).into())
    }

    fn write(&self, batch: WriteBatch) -> Result<(), MachineError> {
        self.store.db.write_without_wal(batch).map_err(MachineError::user)
    }
}

impl DiskMachine for Register {
    type Command = Bytes;
    type Output = u64;
    type Query = ();
    type Answer = Bytes;
    type Reader = Self;
    type View = Bytes;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index(bytes::Buf::try_get_u64_le(&mut self.row()?).map_err(MachineError::user)?))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Bytes>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let mut batch = WriteBatch::default();
        for (index, value) in commands {
            batch.put(self.key, [&index.0.to_le_bytes(), &value[..]].concat());
            outputs.push(index.0);
        }
        self.write(batch)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.store.db.flush().map_err(MachineError::user)
    }

    /// The request is dropped, and so fails, if the thread has panicked.
    fn request_sync(&mut self, request: SyncRequest) {
        drop(self.store.syncs.send(request));
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn reader(&self) -> Self {
        self.clone()
    }

    fn lookup(register: &Self, (): ()) -> Result<Bytes, MachineError> {
        Ok(register.row()?.split_off(size_of::<u64>()))
    }

    fn prepare(&mut self) -> Result<Bytes, MachineError> {
        self.row()
    }

    fn save_part(row: &mut Bytes, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        out.write_all(row)?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let (mut row, mut batch) = (Vec::new(), WriteBatch::default());
        input.read_to_end(&mut row)?;
        batch.put(self.key, row);
        self.write(batch)?;
        self.sync()
    }
}
