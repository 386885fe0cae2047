//! A state machine whose groups each own a range of keys, and share one RocksDB per host.
//!
//! Keys are stored as they are, so a split moves no data. Invariants: the stored ranges never overlap, and every key
//! lies in a stored range. A range without an applied index is incomplete, and is not read.

use crate::ordered::OrderedWriter;
use longboat::{Commands, DiskMachine, GroupId, Index, MachineError, OutputCodec, Postcard, RecoveredFiles, SavePart};
use longboat::{SnapshotFiles, Split, SplitMethod, SplitRefusal, StopSignal};
use rocksdb::{DB, Direction, IngestExternalFileOptions, IteratorMode, Options, ReadOptions};
use rocksdb::{Snapshot, SstFileWriter, WriteBatch};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{hash::Hasher, io::Read, io::Write, ops::Range, path::Path, path::PathBuf, sync::Arc};

type Result<T = ()> = std::result::Result<T, MachineError>;
type Row = (Box<[u8]>, Box<[u8]>);

/// Follows every key.
pub const END: &str = "\u{10FFFF}";
/// The size of each SST file of a snapshot.
const FILE_BYTES: u64 = 16 << 20;
/// The range deletions after which the memtable is flushed. Nested deletions need memory quadratic in their number.
const RANGE_DELETIONS_MAX: u64 = 100;
/// The column families other than the default family, which holds the keys.
const FAMILIES: &[&str] = &["meta", "refused"];

/// A write.
#[derive(Debug, Serialize, Deserialize)]
pub enum Command {
    /// Gives a new group its keys.
    Own(Range<String>),
    /// Sets a key.
    Put(String, String),
}

/// A read.
#[derive(Debug, Serialize, Deserialize)]
pub enum Query {
    /// A key's value.
    Get(String),
    /// The number of keys from this key to the end of its range.
    Count(String),
}

/// The result of a write or a read.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub enum Reply {
    /// The command was applied.
    Done,
    /// The key's value.
    Value(Option<String>),
    /// The number of keys, and the end of the range.
    Count(u64, String),
    /// The group does not own the key. The next group to ask begins at this key, unless the key precedes the range.
    Moved(Option<(String, GroupId)>),
}

/// A group's row in the column family `meta`. Its refused commands have rows in `refused`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Meta {
    keys: Range<String>,
    applied: Index,
    /// The first key and group of some later ranges, in descending order. The last range in the list begins where
    /// `keys` ends.
    later: Vec<(String, GroupId)>,
}

impl Meta {
    fn moved(&self, key: &String) -> Option<Reply> {
        (!self.keys.contains(key)).then(|| Reply::Moved(self.later.iter().find(|range| range.0 <= *key).cloned()))
    }
}

/// A host's database.
#[derive(Debug)]
pub struct Store {
    db: DB,
    writer: OrderedWriter,
    /// The directory for the files of outgoing snapshots.
    scratch: PathBuf,
    /// Held from the check for an overlap until the claim is written.
    claims: parking_lot::Mutex<()>,
    range_deletions: AtomicU64,
}

fn user<T>(result: std::result::Result<T, impl Into<Box<dyn std::error::Error + Send + Sync>>>) -> Result<T> {
    result.map_err(MachineError::user)
}

fn refusal_key(group: GroupId, index: u64) -> [u8; 16] {
    (u128::from(group.0) << 64 | u128::from(index)).to_be_bytes()
}

/// The keys and values in `keys`.
fn scan<'a>(at: &'a Snapshot<'_>, keys: Range<&'a str>) -> impl Iterator<Item = Result<Row>> {
    let rows = at.iterator(IteratorMode::From(keys.start.as_bytes(), Direction::Forward)).map(user);
    rows.take_while(move |row| !row.as_ref().is_ok_and(|(key, _)| **key >= *keys.end.as_bytes()))
}

impl Store {
    /// Opens or creates the database in `dir`.
    pub fn open(dir: &Path) -> Result<Arc<Self>> {
        let (mut options, scratch) = (Options::default(), dir.join("scratch"));
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_bytes_per_sync(1 << 20); // else the journal's syncs wait behind that of a whole SST file
        DirBuilder::new().recursive(true).mode(0o700).create(&scratch)?;
        let db = user(DB::open_cf(&options, dir.join("db"), FAMILIES))?;
        std::fs::read_dir(&scratch)?.try_for_each(|leftover| std::fs::remove_dir_all(leftover?.path()))?;
        Ok(Arc::new(Self {
            db,
            writer: OrderedWriter::new(FAMILIES),
            scratch,
            claims: Default::default(),
            range_deletions: AtomicU64::new(0),
        }))
    }

    /// Deletes a group's state. Its range is the one stored here, which no child on this host overlaps.
    pub fn delete(&self, group: GroupId) -> Result {
        let mut batch = self.clear(group)?;
        batch.delete_cf(self.cf("meta"), group.0.to_be_bytes());
        self.write(batch, &[])?;
        user(self.db.flush_wal(true))
    }

    /// Every group, with its row.
    fn ranges(&self) -> Result<BTreeMap<GroupId, Meta>> {
        let parse = |(id, row): Row| {
            Ok((GroupId(u64::from_be_bytes(user(id[..].try_into())?)), user(serde_json::from_slice(&row))?))
        };
        self.db.iterator_cf(self.cf("meta"), IteratorMode::Start).map(|row| user(row).and_then(parse)).collect()
    }

    fn cf(&self, name: &str) -> &rocksdb::ColumnFamily {
        self.db.cf_handle(name).expect("it was opened")
    }

    fn meta(&self, at: &Snapshot<'_>, group: GroupId) -> Result<Meta> {
        let row = user(at.get_cf(self.cf("meta"), group.0.to_be_bytes()))?;
        row.map_or(Ok(Meta::default()), |row| user(serde_json::from_slice(&row)))
    }

    /// Writes `batch` and these groups' rows atomically.
    fn write(&self, mut batch: WriteBatch, rows: &[(GroupId, &Meta)]) -> Result {
        for (group, meta) in rows {
            batch.put_cf(self.cf("meta"), group.0.to_be_bytes(), user(serde_json::to_vec(meta))?);
        }
        self.writer.write(&self.db, batch)
    }

    /// A batch that deletes `keys`.
    fn deletion(&self, keys: Range<String>) -> Result<WriteBatch> {
        if (self.range_deletions.fetch_add(1, Ordering::Relaxed) + 1).is_multiple_of(RANGE_DELETIONS_MAX) {
            self.writer.after_sync(&self.db, DB::flush)?;
        }
        let mut batch = WriteBatch::default();
        batch.delete_range(keys.start, keys.end);
        Ok(batch)
    }

    /// A batch that deletes a group's keys and refusals.
    fn clear(&self, group: GroupId) -> Result<WriteBatch> {
        let keys = self.meta(&self.db.snapshot(), group)?.keys;
        let mut batch = self.deletion(keys)?;
        batch.delete_range_cf(self.cf("refused"), refusal_key(group, 0), refusal_key(group, u64::MAX));
        Ok(batch)
    }

    /// Replaces a group's state with an incomplete state that has `keys`, unless another group has any of those keys.
    /// Ranges only shrink, so if two ranges overlap, the wider range is older.
    fn claim(&self, group: GroupId, keys: &Range<String>) -> Result {
        let _claims = self.claims.lock();
        for (other, Meta { keys: theirs, .. }) in self.ranges()? {
            if other != group && theirs.start < keys.end && keys.start < theirs.end {
                let is_older = theirs.start <= keys.start && keys.end <= theirs.end;
                let error = if is_older { MachineError::RecoveryDeferred } else { MachineError::StateObsolete };
                return Err(error(format!("group {other} has the keys {theirs:?}")));
            }
        }
        self.write(self.clear(group)?, &[(group, &Meta { keys: keys.clone(), ..Meta::default() })])
    }
}

self_cell::self_cell!(
    struct Pinned {
        owner: Arc<Store>,
        #[covariant]
        dependent: Snapshot,
    }
);

/// A range at one index. Its keys are written to SST files, and `meta.keys` is reduced to those that remain.
pub struct View {
    at: Pinned,
    meta: Meta,
    dir: tempfile::TempDir,
    files: Vec<PathBuf>,
}

/// The state machine of one replica.
#[derive(Debug)]
pub struct RangeKv {
    store: Arc<Store>,
    group: GroupId,
    meta: Meta,
    /// No refusal below this index is stored. Starting here avoids skipping over the deleted refusals again.
    refusals_from: u64,
}

impl RangeKv {
    /// The replica of `group` in `store`.
    pub fn new(store: &Arc<Store>, group: GroupId) -> Self {
        Self { store: Arc::clone(store), group, meta: Meta::default(), refusals_from: 0 }
    }

    /// Gives up the keys from the split's argument on, in memory. Returns the child's row.
    fn divide(&mut self, split: &Split) -> Meta {
        let start = String::from_utf8_lossy(split.argument()).into_owned();
        let end = std::mem::replace(&mut self.meta.keys.end, start.clone());
        let later = Vec::from_iter(self.meta.later.last().cloned());
        self.meta.later.push((start.clone(), split.child()));
        self.meta.applied = split.index();
        Meta { keys: start..end, applied: split.index(), later }
    }
}

impl DiskMachine for RangeKv {
    type Command = Postcard<Command>;
    type Output = Postcard<Reply>;
    type Query = Postcard<Query>;
    type Answer = Postcard<Reply>;
    type Reader = (Arc<Store>, GroupId);
    type View = View;

    fn open(&mut self, _stop: &StopSignal) -> Result<Index> {
        self.meta = self.store.meta(&self.store.db.snapshot(), self.group)?;
        Ok(self.meta.applied)
    }

    fn reader(&self) -> Self::Reader {
        (Arc::clone(&self.store), self.group)
    }

    fn lookup((store, group): &Self::Reader, Postcard(query): Self::Query) -> Result<Self::Answer> {
        let (at, Query::Get(key) | Query::Count(key)) = (store.db.snapshot(), &query);
        let meta = store.meta(&at, *group)?;
        user((!meta.applied.is_zero()).then_some(()).ok_or("the range is incomplete"))?;
        Ok(Postcard(match (meta.moved(key), &query) {
            (Some(moved), _) => moved,
            (None, Query::Get(_)) => Reply::Value(user(user(at.get(key))?.map(String::from_utf8).transpose())?),
            (None, Query::Count(_)) => {
                let count = scan(&at, key..&meta.keys.end).map(|row| row.map(|_| 1)).sum::<Result<u64>>()?;
                Reply::Count(count, meta.keys.end)
            }
        }))
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, Self::Command>, outputs: &mut Vec<Self::Output>) -> Result {
        let mut batch = WriteBatch::default();
        for (index, Postcard(command)) in commands {
            let refusal = match &command {
                Command::Own(_) => (!self.meta.applied.is_zero()).then_some(Reply::Moved(None)),
                Command::Put(key, _) => self.meta.moved(key),
            };
            match command {
                _ if refusal.is_some() => batch.put_cf(self.store.cf("refused"), refusal_key(self.group, index.0), []),
                Command::Own(keys) => self.store.claim(self.group, &keys).map(|()| self.meta.keys = keys)?,
                Command::Put(key, value) => batch.put(key, value),
            }
            self.meta.applied = index;
            outputs.push(Postcard(refusal.unwrap_or(Reply::Done)));
        }
        self.store.write(batch, &[(self.group, &self.meta)])
    }

    fn sync(&mut self) -> Result {
        user(self.store.db.flush_wal(true))
    }

    fn session_results() -> Option<OutputCodec<Self::Output>> {
        Some(OutputCodec::new())
    }

    fn is_refused(output: &Self::Output) -> bool {
        output.0 != Reply::Done
    }

    fn was_refused(&self, index: Index) -> Result<bool> {
        Ok(user(self.store.db.get_cf(self.store.cf("refused"), refusal_key(self.group, index.0)))?.is_some())
    }

    fn forget_refusals(&mut self, through: Index) -> Result {
        // Row by row: refusals are rare, and a range deletion would cost something in each snapshot.
        let (refused, mut options, mut batch) =
            (self.store.cf("refused"), ReadOptions::default(), WriteBatch::default());
        let end = self.refusals_from.max(through.0 + 1);
        options.set_iterate_range(refusal_key(self.group, self.refusals_from)..refusal_key(self.group, end));
        for row in self.store.db.iterator_cf_opt(refused, options, IteratorMode::Start) {
            batch.delete_cf(refused, user(row)?.0);
        }
        self.store.write(batch, &[])?;
        self.refusals_from = end;
        Ok(())
    }

    fn prepare(&mut self) -> Result<View> {
        let at = Pinned::new(Arc::clone(&self.store), |store| store.db.snapshot());
        Ok(View { at, meta: self.meta.clone(), dir: tempfile::tempdir_in(&self.store.scratch)?, files: Vec::new() })
    }

    fn save_part(View { at, meta, dir, files }: &mut View, out: &mut dyn Write) -> Result<SavePart> {
        if files.is_empty() {
            user(serde_json::to_writer(out, meta))?;
        }
        let (options, keys) = (Options::default(), meta.keys.clone());
        let mut rows = scan(at.borrow_dependent(), &keys.start..&keys.end).peekable();
        if rows.peek().is_some() {
            let (mut file, path) = (SstFileWriter::create(&options), dir.path().join(files.len().to_string()));
            user(file.open(&path))?;
            while let Some(row) = rows.next_if(|_| file.file_size() < FILE_BYTES) {
                row.and_then(|(key, value)| user(file.put(key, value)))?;
            }
            files.push(user(file.finish()).map(|()| path)?);
        }
        let Some(next) = rows.next() else { return Ok(SavePart::Done) };
        meta.keys.start = user(String::from_utf8(next?.0.into()))?;
        Ok(SavePart::More)
    }

    fn save_files(view: &mut View, files: &mut SnapshotFiles) -> Result {
        (0..).zip(&view.files).try_for_each(|(id, path)| files.add(id, path, &[]))
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result {
        let meta: Meta = user(serde_json::from_reader(input))?;
        self.store.claim(self.group, &meta.keys)?;
        (self.meta, self.refusals_from) = (meta, 0);
        // Otherwise a power loss could leave the ingested keys without their range.
        self.sync()
    }

    fn recover_files(&mut self, files: &RecoveredFiles) -> Result {
        let mut options = IngestExternalFileOptions::default();
        options.set_move_files(true);
        if !files.is_empty() {
            let paths = files.iter().map(|file| file.path()).collect();
            self.store.writer.after_sync(&self.store.db, |db| db.ingest_external_file_opts(&options, paths))?;
        }
        self.store.write(WriteBatch::default(), &[(self.group, &self.meta)])?;
        self.sync()
    }

    fn check_split(&self, split: &Split) -> std::result::Result<(), SplitRefusal> {
        let Range { start, end } = &self.meta.keys;
        let is_inside = str::from_utf8(split.argument()).is_ok_and(|key| **start < *key && *key < **end);
        is_inside.then_some(()).ok_or(SplitRefusal::rejected("not inside the range"))
    }

    fn split_in_place(&mut self, split: &Split) -> Result<SplitMethod> {
        let child = self.divide(split);
        self.store.write(WriteBatch::default(), &[(self.group, &self.meta), (split.child(), &child)])?;
        Ok(SplitMethod::InPlace)
    }

    fn apply_split(&mut self, split: &Split) -> Result {
        let child = self.divide(split);
        self.store.write(self.store.deletion(child.keys)?, &[(self.group, &self.meta)])
    }

    /// Hosts of different builds compare this hash, so neither the function nor its input may ever change.
    fn state_hash(&self) -> Option<u64> {
        let (at, Range { start, end }, mut hasher) = (self.store.db.snapshot(), &self.meta.keys, SipHasher13::new());
        for row in scan(&at, start..end) {
            for bytes in <[_; 2]>::from(row.ok()?) {
                hasher.write(&(bytes.len() as u64).to_le_bytes());
                hasher.write(&bytes);
            }
        }
        Some(hasher.finish())
    }
}
