//! The list as an on-disk state machine. It loses unsynced data on power loss, and reports an entry that is applied
//! twice.

use crate::hash::Hash64;
use crate::machines::in_memory::{Add, Seen};
use longboat_raft::Index;
use longboat_rsm::{
    Commands, DiskMachine, DynMachine, Machine, MachineError, OnDisk, SavePart, StopSignal, SyncRequest,
};
use parking_lot::Mutex;
use std::io;
use std::sync::Arc;

/// Serial numbers that a view writes in one part.
const PART: usize = 100;

/// One version of the stored state. Versions are replaced atomically.
#[derive(Clone, Debug, Default)]
struct Version {
    serials: Vec<u64>,
    chain: u64,
    /// The index of the last command.
    applied: u64,
}

impl Version {
    fn push(&mut self, serial: u64) {
        self.serials.push(serial);
        let mut hash = Hash64::new();
        self.chain = hash.word(self.chain).word(serial).value();
    }
}

/// The storage of one replica, which survives restarts.
#[derive(Debug, Default)]
pub struct DiskStorage {
    current: Version,
    durable: Version,
    /// The storage syncs itself after this many commands, and reports its durable index. Zero disables both.
    flush_every: u64,
    in_use: bool,
    /// The number of times that the storage was opened.
    opened: u64,
    /// The requests that wait for the storage to sync itself.
    unsynced: Vec<SyncRequest>,
}

impl DiskStorage {
    /// Creates storage that syncs itself every `flush_every` commands, or never if that is zero.
    pub fn new(flush_every: u64) -> Shared {
        Arc::new(Mutex::new(Self { flush_every, ..Self::default() }))
    }

    fn flush(&mut self) {
        self.durable = self.current.clone();
        self.unsynced.drain(..).for_each(|request| request.complete(Ok(())));
    }

    /// Syncs the storage if any sync request is waiting, as a real store does once it is idle.
    pub(crate) fn rest(&mut self) {
        if !self.unsynced.is_empty() {
            self.flush();
        }
    }

    /// Releases the storage when its process exits. A power loss also discards unsynced data.
    pub fn stop(&mut self, power: bool) {
        self.in_use = false;
        self.unsynced.clear();
        if power {
            self.current = self.durable.clone();
        }
    }
}

/// Storage shared between the host and its state machine.
pub type Shared = Arc<Mutex<DiskStorage>>;

/// The list as an on-disk state machine.
#[derive(Debug)]
pub struct DiskList {
    store: Shared,
    ballast: usize,
    /// The storage's open count when this instance opened it, or zero before that.
    opened: u64,
}

impl Drop for DiskList {
    fn drop(&mut self) {
        let mut store = self.store.lock();
        // An instance from an earlier incarnation may be dropped after its successor has opened the storage.
        if self.opened == store.opened {
            store.in_use = false;
        }
    }
}

/// A point-in-time view, and the progress of saving it.
#[derive(Debug)]
pub struct View {
    version: Version,
    at: usize,
    ballast: usize,
}

fn user(text: String) -> MachineError {
    MachineError::user(text)
}

impl DiskMachine for DiskList {
    type Command = Add;
    type Output = u64;
    type Query = ();
    type Answer = Seen;
    type Reader = Shared;
    type View = View;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        let mut store = self.store.lock();
        if std::mem::replace(&mut store.in_use, true) {
            return Err(user("two state machines use one storage".to_owned()));
        }
        store.opened += 1;
        self.opened = store.opened;
        Ok(Index(store.current.applied))
    }

    fn reader(&self) -> Shared {
        Arc::clone(&self.store)
    }

    fn lookup(reader: &Shared, (): ()) -> Result<Seen, MachineError> {
        Ok(Seen { count: reader.lock().current.serials.len() as u64 })
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Add>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        let store = &mut *self.store.lock();
        for (index, command) in commands {
            if index.0 <= store.current.applied {
                return Err(user(format!(
                    "asked to apply index {index}, but the storage is at {}",
                    store.current.applied
                )));
            }
            store.current.push(command.serial);
            store.current.applied = index.0;
            let count = store.current.serials.len() as u64;
            if store.flush_every > 0 && count.is_multiple_of(store.flush_every) {
                store.flush();
            }
            outputs.push(count);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.store.lock().flush();
        Ok(())
    }

    fn request_sync(&mut self, request: SyncRequest) {
        if request.is_awaited() || self.store.lock().flush_every == 0 {
            request.complete(self.sync());
        } else {
            self.store.lock().unsynced.push(request);
        }
    }

    fn durable_applied(&self) -> Option<Index> {
        let store = self.store.lock();
        (store.flush_every > 0).then_some(Index(store.durable.applied))
    }

    fn prepare(&mut self) -> Result<View, MachineError> {
        Ok(View { version: self.store.lock().current.clone(), at: 0, ballast: self.ballast })
    }

    fn save_part(view: &mut View, out: &mut dyn io::Write) -> Result<SavePart, MachineError> {
        let View { version, at, ballast } = view;
        if *at == 0 {
            out.write_all(&version.applied.to_le_bytes())?;
            out.write_all(&(version.serials.len() as u64).to_le_bytes())?;
        }
        let end = version.serials.len().min(*at + PART);
        for serial in &version.serials[*at..end] {
            out.write_all(&serial.to_le_bytes())?;
        }
        *at = end;
        if end < version.serials.len() {
            return Ok(SavePart::More);
        }
        out.write_all(&vec![version.chain as u8; *ballast])?;
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        let mut words = bytes.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let mut next = || words.next().ok_or_else(|| user("the snapshot is truncated".to_owned()));
        let mut version = Version { applied: next()?, ..Version::default() };
        let count = next()?;
        for _ in 0..count {
            version.push(next()?);
        }
        let ballast = &bytes[16 + 8 * count as usize..];
        if ballast.len() != self.ballast || ballast.iter().any(|b| *b != version.chain as u8) {
            return Err(user("the snapshot's padding is corrupt".to_owned()));
        }
        let store = &mut *self.store.lock();
        (store.current, store.durable) = (version.clone(), version);
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        let store = self.store.lock();
        let mut hash = Hash64::new();
        Some(hash.word(store.current.chain).word(store.current.serials.len() as u64).value())
    }
}

/// A state machine on fresh storage, into which a snapshot can be recovered.
pub(crate) fn empty(ballast: usize) -> Box<dyn DynMachine> {
    over(DiskStorage::new(0), ballast)
}

/// A state machine over existing storage.
pub(crate) fn over(store: Shared, ballast: usize) -> Box<dyn DynMachine> {
    OnDisk(DiskList { store, ballast, opened: 0 }).into_dyn()
}
