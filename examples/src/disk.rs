//! An on-disk key-value state machine with one RocksDB per replica.
//!
//! - The applied index is written atomically with the commands' changes, so it is exact after any crash.
//! - RocksDB's write-ahead log is off, because the Raft log can replay whatever a crash loses. Memtables are flushed in
//!   order, so a prefix of the writes survives. An unsynced write-ahead log does not ensure that.
//! - Snapshots are written from a checkpoint while commands continue.
//! - A received snapshot is restored beside the old state and replaces it atomically.
//!
//! The file `current` names the active subdirectory. Other subdirectories are still being read or were left by a crash.

use bytes::{BufMut, Bytes, BytesMut};
use longboat::{Codec, CodecError, Commands, DiskMachine, Index, MachineError, Payload, SavePart, StopSignal};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::{DB, Direction, Env, IteratorMode, Options, WriteBatch};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::ops::Deref;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The key of the applied index. User keys have a different prefix.
const APPLIED_KEY: &[u8] = b"\0applied";
/// The first byte of users' keys.
const USER: u8 = 1;
/// The approximate size of one snapshot part.
const PART_BYTES: usize = 256 << 10;
/// The maximum size of a key or value in a snapshot. It exceeds the 15 MiB ceiling of `payload_bytes_max`, so anything
/// that was applied can be recovered.
const ITEM_BYTES_MAX: usize = 16 << 20;
const POINTER: &str = "current";

/// A replicated command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Sets a key.
    Set(Bytes, Bytes),
    /// Adds one to the number stored at a key. A missing key counts as 0.
    Add(Bytes),
}

/// The result of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Done {
    /// The key was set.
    Set,
    /// The number after the addition.
    Number(u64),
    /// The value is not a number; nothing changed.
    NoNumber,
}

/// A read-only query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// The value of a key.
    Get(Bytes),
    /// All keys and values.
    All,
}

/// The answer to a query.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shown {
    /// The value, if the key is there.
    Value(Option<Bytes>),
    /// All keys and values, in order.
    All(Vec<(Bytes, Bytes)>),
}

impl Codec for Change {
    fn encode(&self, out: &mut BytesMut) {
        let (kind, key, value) = match self {
            Self::Set(key, value) => (0, key, &value[..]),
            Self::Add(key) => (1, key, &[][..]),
        };
        out.put_u8(kind);
        out.put_u32_le(key.len() as u32);
        out.put_slice(key);
        out.put_slice(value);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        let wrong = || CodecError(format!("malformed command of {} bytes", payload.len()));
        let (head, rest) = payload.split_at_checked(5).ok_or_else(wrong)?;
        let key_len = u32::from_le_bytes([head[1], head[2], head[3], head[4]]) as usize;
        let (key, value) = rest.split_at_checked(key_len).ok_or_else(wrong)?;
        let (key, value) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
        match head[0] {
            0 => Ok(Self::Set(key, value)),
            1 => Ok(Self::Add(key)),
            _ => Err(wrong()),
        }
    }
}

/// The state of one replica, in a directory of its own.
pub struct DiskKv {
    dir: PathBuf,
    /// The RocksDB environment, or `None` for the real file system.
    env: Option<Env>,
    db: Option<Arc<Storage>>,
    /// The last command that was applied.
    applied: Index,
}

/// An open RocksDB, shared with readers. Field order matters: the database must close before its files are deleted.
pub struct Storage {
    db: DB,
    files: Files,
}

/// The subdirectory that holds the files of a `Storage`.
struct Files {
    dir: PathBuf,
    /// A recovered snapshot has replaced this state.
    is_replaced: AtomicBool,
}

impl Deref for Storage {
    type Target = DB;

    fn deref(&self) -> &DB {
        &self.db
    }
}

impl Drop for Files {
    fn drop(&mut self) {
        if *self.is_replaced.get_mut() {
            // The next `open` removes any leftovers.
            let _ = fs::remove_dir_all(&self.dir);
        }
    }
}

impl std::fmt::Debug for DiskKv {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DiskKv").field("dir", &self.dir).field("applied", &self.applied).finish_non_exhaustive()
    }
}

/// A checkpoint that is being written out.
pub struct View {
    db: Option<DB>,
    dir: PathBuf,
    /// The key at which the next part begins.
    next: Option<Vec<u8>>,
}

impl Drop for View {
    fn drop(&mut self) {
        self.db = None;
        // The next `open` removes any leftovers.
        let _ = fs::remove_dir_all(&self.dir);
    }
}

fn failed(error: rocksdb::Error) -> MachineError {
    MachineError::user(error)
}

fn user_key(key: &[u8]) -> Vec<u8> {
    [&[USER], key].concat()
}

fn applied_of(db: &DB) -> Result<Index, MachineError> {
    let Some(bytes) = db.get(APPLIED_KEY).map_err(failed)? else { return Ok(Index::ZERO) };
    let bytes = bytes[..].try_into().map_err(|_| MachineError::user("the stored applied index is corrupt"))?;
    Ok(Index(u64::from_le_bytes(bytes)))
}

impl DiskKv {
    /// Returns the state machine for `dir`, without opening anything. A missing directory is created when the state
    /// machine opens.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), env: None, db: None, applied: Index::ZERO }
    }

    /// Uses a custom RocksDB environment, for tests that simulate power failures.
    #[must_use]
    pub fn with_env(self, env: Env) -> Self {
        Self { env: Some(env), ..self }
    }

    fn options(&self) -> Options {
        let mut options = Options::default();
        options.create_if_missing(true);
        options.set_keep_log_file_num(2);
        if let Some(env) = &self.env {
            options.set_env(env);
        }
        options
    }

    fn db(&self) -> &Arc<Storage> {
        self.db.as_ref().expect("open is called before any other method")
    }

    /// Switches to the state in `dir`. The previous state's files are deleted when its last reader is dropped.
    fn switch_to(&mut self, db: DB, dir: PathBuf, applied: Index) {
        let storage = Storage { db, files: Files { dir, is_replaced: AtomicBool::new(false) } };
        if let Some(former) = self.db.replace(Arc::new(storage)) {
            former.files.is_replaced.store(true, Ordering::Relaxed);
        }
        self.applied = applied;
    }

    /// Returns the name of the active subdirectory, if any.
    fn current(&self) -> io::Result<Option<String>> {
        match fs::read_to_string(self.dir.join(POINTER)) {
            Ok(name) => Ok(Some(name)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Durably makes `name` the active subdirectory.
    fn point_to(&self, name: &str) -> io::Result<()> {
        let next = self.dir.join("current.next");
        let mut file = File::create(&next)?;
        file.write_all(name.as_bytes())?;
        file.sync_all()?;
        fs::rename(&next, self.dir.join(POINTER))?;
        File::open(&self.dir)?.sync_all()
    }

    /// Removes inactive subdirectories.
    fn clean(&self, current: &str) -> io::Result<()> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let is_inactive = |name: &str| name != current && (name.starts_with("state-") || name.starts_with("view-"));
            if entry.file_name().to_str().is_some_and(is_inactive) && entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            }
        }
        Ok(())
    }

    /// A name that no subdirectory has.
    fn fresh(&self, what: &str) -> io::Result<PathBuf> {
        let path = |n: u64| self.dir.join(format!("{what}-{n}"));
        let mut n = 0;
        while path(n).try_exists()? {
            n += 1;
        }
        Ok(path(n))
    }
}

/// The value of a key, with the changes of the batch that is being made.
struct Pending<'a> {
    db: &'a DB,
    batch: WriteBatch,
    changed: std::collections::BTreeMap<Vec<u8>, Vec<u8>>,
}

impl Pending<'_> {
    fn value(&self, key: &[u8]) -> Result<Option<Vec<u8>>, MachineError> {
        match self.changed.get(key) {
            Some(value) => Ok(Some(value.clone())),
            None => self.db.get(key).map_err(failed),
        }
    }

    fn set(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.batch.put(&key, &value);
        self.changed.insert(key, value);
    }

    fn apply(&mut self, change: Change) -> Result<Done, MachineError> {
        match change {
            Change::Set(key, value) => {
                self.set(user_key(&key), value.to_vec());
                Ok(Done::Set)
            }
            Change::Add(key) => {
                let key = user_key(&key);
                let text = self.value(&key)?.unwrap_or_else(|| b"0".to_vec());
                let number: Option<u64> = std::str::from_utf8(&text).ok().and_then(|t| t.parse().ok());
                let Some(sum) = number.and_then(|n| n.checked_add(1)) else { return Ok(Done::NoNumber) };
                self.set(key, sum.to_string().into_bytes());
                Ok(Done::Number(sum))
            }
        }
    }
}

impl DiskMachine for DiskKv {
    type Command = Change;
    type Output = Done;
    type Query = Question;
    type Answer = Shown;
    type Reader = Arc<Storage>;
    type View = View;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index, MachineError> {
        // RocksDB's files are readable by every user who can enter their directory.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir)?;
        let name = match self.current()? {
            Some(name) => name,
            None => {
                self.point_to("state-0")?;
                "state-0".to_owned()
            }
        };
        self.clean(&name)?;
        let dir = self.dir.join(name);
        let db = DB::open(&self.options(), &dir).map_err(failed)?;
        let applied = applied_of(&db)?;
        self.switch_to(db, dir, applied);
        Ok(applied)
    }

    fn reader(&self) -> Arc<Storage> {
        Arc::clone(self.db())
    }

    fn lookup(db: &Arc<Storage>, question: Question) -> Result<Shown, MachineError> {
        match question {
            Question::Get(key) => Ok(Shown::Value(db.get(user_key(&key)).map_err(failed)?.map(Bytes::from))),
            Question::All => {
                let mut all = Vec::new();
                for item in db.iterator(IteratorMode::From(&[USER], Direction::Forward)) {
                    let (key, value) = item.map_err(failed)?;
                    all.push((Bytes::copy_from_slice(&key[1..]), Bytes::from(value.into_vec())));
                }
                Ok(Shown::All(all))
            }
        }
    }

    fn apply_batch(
        &mut self,
        commands: &mut Commands<'_, Change>,
        outputs: &mut Vec<Done>,
    ) -> Result<(), MachineError> {
        let db = Arc::clone(self.db());
        let mut pending = Pending { db: &db, batch: WriteBatch::default(), changed: Default::default() };
        for (index, change) in commands {
            outputs.push(pending.apply(change)?);
            self.applied = index;
        }
        // One batch holds the effects and the index, so the storage never has the effects without the index, or the
        // reverse.
        pending.batch.put(APPLIED_KEY, self.applied.0.to_le_bytes());
        db.write_without_wal(pending.batch).map_err(failed)
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.db().flush().map_err(failed)
    }

    fn prepare(&mut self) -> Result<View, MachineError> {
        let dir = self.fresh("view")?;
        Checkpoint::new(self.db()).and_then(|c| c.create_checkpoint(&dir)).map_err(failed)?;
        let mut view = View { db: None, dir, next: Some(vec![USER]) };
        view.db = Some(DB::open_for_read_only(&self.options(), &view.dir, false).map_err(failed)?);
        Ok(view)
    }

    /// The applied index, then each key and value after its length.
    fn save_part(view: &mut View, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        let db = view.db.as_ref().expect("open as long as the view lives");
        let from = view.next.take().unwrap_or_default();
        if from == [USER] {
            out.write_all(&applied_of(db)?.0.to_le_bytes())?;
        }
        let mut bytes = 0;
        for item in db.iterator(IteratorMode::From(&from, Direction::Forward)) {
            let (key, value) = item.map_err(failed)?;
            if bytes >= PART_BYTES {
                view.next = Some(key.into_vec());
                return Ok(SavePart::More);
            }
            for part in [&key, &value] {
                out.write_all(&(part.len() as u32).to_le_bytes())?;
                out.write_all(part)?;
                bytes += 4 + part.len();
            }
        }
        Ok(SavePart::Done)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut word = [0; 8];
        input.read_exact(&mut word)?;
        let applied = Index(u64::from_le_bytes(word));
        let dir = self.fresh("state")?;
        let db = DB::open(&self.options(), &dir).map_err(failed)?;
        let mut batch = WriteBatch::default();
        while let Some(key) = item(input)? {
            let value = item(input)?.ok_or_else(|| MachineError::user("snapshot is truncated: a key has no value"))?;
            batch.put(key, value);
            if batch.size_in_bytes() >= PART_BYTES {
                db.write_without_wal(std::mem::take(&mut batch)).map_err(failed)?;
            }
        }
        batch.put(APPLIED_KEY, applied.0.to_le_bytes());
        db.write_without_wal(batch).map_err(failed)?;
        db.flush().map_err(failed)?;
        let name = name_of(&dir)?;
        self.point_to(&name)?;
        self.switch_to(db, dir, applied);
        Ok(())
    }
}

fn name_of(dir: &Path) -> Result<String, MachineError> {
    let name = dir.file_name().and_then(|name| name.to_str());
    name.map(str::to_owned).ok_or_else(|| MachineError::user("the state directory has no UTF-8 name"))
}

/// Reads a length-prefixed item, or returns `None` at the end of the input.
fn item(input: &mut dyn Read) -> Result<Option<Vec<u8>>, MachineError> {
    let mut len = [0; 4];
    match input.read(&mut len[..1])? {
        0 => return Ok(None),
        _ => input.read_exact(&mut len[1..])?,
    }
    let len = u32::from_le_bytes(len) as usize;
    if len > ITEM_BYTES_MAX {
        return Err(MachineError::user(format!("snapshot item of {len} bytes exceeds the limit of {ITEM_BYTES_MAX}")));
    }
    let mut bytes = vec![0; len];
    input.read_exact(&mut bytes)?;
    Ok(Some(bytes))
}
