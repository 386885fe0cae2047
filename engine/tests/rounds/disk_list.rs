//! An on-disk state machine whose storage the test can inspect and change.

use crate::single_host::{SingleHost, spec};
use longboat_engine::{ReplicaConfig, Start, StartSpec};
use longboat_raft::{GroupId, Index};
use longboat_rsm::{Commands, DiskMachine, MachineError, OnDisk, SavePart, StopSignal};
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The bytes saved per value, so that a snapshot takes several chunks.
const VALUE_BYTES: usize = 4096;

/// A callback that runs while the storage is opened or a view is saved.
pub type Hook = Box<dyn FnOnce() + Send>;

/// The storage's contents, fault settings and call counters.
#[derive(Default)]
pub struct Stored {
    pub values: Vec<u64>,
    pub applied: u64,
    pub open: bool,
    /// Report everything as durable, so that a save needs no sync.
    pub is_durable: bool,
    /// The number of entries by which the reported durable index lags.
    pub durable_lag: u64,
    pub syncs: usize,
    pub when_opened: Option<Hook>,
    /// Whether the stop signal was set during `open`.
    pub told_to_stop: bool,
    /// Runs when half of a view has been written.
    pub when_halfway: Arc<Mutex<Option<Hook>>>,
    /// How many of the next attempts to create a view fail.
    pub fails: usize,
    /// The number of views created.
    pub views: usize,
    /// The number of recoveries from a snapshot.
    pub recovered: usize,
    /// The number of open views, and its maximum so far.
    live: Arc<AtomicUsize>,
    pub live_max: usize,
}

pub type Storage = Arc<Mutex<Stored>>;

/// The hash of a state with these values.
pub fn hash_of(values: &[u64]) -> u64 {
    values.iter().fold(values.len() as u64, |hash, value| hash.rotate_left(5).wrapping_mul(31) ^ value)
}

/// A state machine that appends each command to its [`Storage`].
pub struct DiskList {
    storage: Storage,
}

impl DiskList {
    pub fn on(storage: &Storage) -> Self {
        Self { storage: Arc::clone(storage) }
    }

    /// The `StartSpec` of a replica on this storage, with the default settings.
    pub fn spec(group: GroupId, replica: u64, start: Start, storage: &Storage) -> StartSpec {
        spec(ReplicaConfig { group, ..SingleHost::config(replica) }, start, OnDisk(Self::on(storage)))
    }
}

/// A point-in-time copy of the state.
pub struct View {
    values: Vec<u64>,
    applied: u64,
    at: usize,
    live: Arc<AtomicUsize>,
    when_halfway: Arc<Mutex<Option<Hook>>>,
}

impl Drop for View {
    fn drop(&mut self) {
        self.live.fetch_sub(1, Ordering::Relaxed);
    }
}

impl DiskMachine for DiskList {
    type Command = u64;
    type Output = usize;
    type Query = ();
    type Answer = Vec<u64>;
    type Reader = Storage;
    type View = View;

    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError> {
        let mut storage = self.storage.lock();
        assert!(!std::mem::replace(&mut storage.open, true), "the storage was opened twice");
        if let Some(hook) = storage.when_opened.take() {
            hook();
        }
        storage.told_to_stop = stop.is_set();
        Ok(Index(storage.applied))
    }

    fn reader(&self) -> Storage {
        Arc::clone(&self.storage)
    }

    fn lookup(reader: &Storage, (): ()) -> Result<Vec<u64>, MachineError> {
        Ok(reader.lock().values.clone())
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<usize>) -> Result<(), MachineError> {
        let mut storage = self.storage.lock();
        for (index, value) in commands {
            assert!(index.0 > storage.applied, "{index} was applied after {}", storage.applied);
            storage.values.push(value);
            storage.applied = index.0;
            outputs.push(storage.values.len());
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.storage.lock().syncs += 1;
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(hash_of(&self.storage.lock().values))
    }

    fn durable_applied(&self) -> Option<Index> {
        let storage = self.storage.lock();
        storage.is_durable.then_some(Index(storage.applied.saturating_sub(storage.durable_lag)))
    }

    fn prepare(&mut self) -> Result<View, MachineError> {
        let mut storage = self.storage.lock();
        if storage.fails > 0 {
            storage.fails -= 1;
            return Err(MachineError::user("told to fail"));
        }
        storage.views += 1;
        storage.live_max = storage.live_max.max(storage.live.fetch_add(1, Ordering::Relaxed) + 1);
        let (live, when_halfway) = (Arc::clone(&storage.live), Arc::clone(&storage.when_halfway));
        Ok(View { values: storage.values.clone(), applied: storage.applied, at: 0, live, when_halfway })
    }

    fn save_part(view: &mut View, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        if view.at == 0 {
            out.write_all(&view.applied.to_le_bytes())?;
        }
        let hook = if 2 * view.at >= view.values.len() { view.when_halfway.lock().take() } else { None };
        if let Some(hook) = hook {
            hook();
        }
        let end = view.values.len().min(view.at + 16);
        for value in &view.values[view.at..end] {
            out.write_all(&value.to_le_bytes().repeat(VALUE_BYTES / 8))?;
        }
        view.at = end;
        Ok(if end == view.values.len() { SavePart::Done } else { SavePart::More })
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let word = |b: &[u8]| u64::from_le_bytes(b[..8].try_into().unwrap());
        let mut storage = self.storage.lock();
        storage.applied = word(&bytes);
        storage.values = bytes[8..].as_chunks::<VALUE_BYTES>().0.iter().map(|value| word(value)).collect();
        storage.recovered += 1;
        Ok(())
    }
}
