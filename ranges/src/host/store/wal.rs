//! Notices that RocksDB's write-ahead log (WAL) has lost batches, before RocksDB deletes the damaged files.
//!
//! RocksDB cannot tell corruption from the torn tail of a power cut, and silently drops everything after either. So
//! batches are numbered. Each batch adds a row with its number and deletes the row of the previous batch. After a
//! replay of the WAL, the row with the lowest number therefore names the last batch of the intact prefix, and a second
//! row shows that batches in between were lost. The file `SYNCED` says how long the prefix must be.
//!
//! Invariant: `SYNCED` names only durable batches, so no crash makes the check fail.

use super::damage;
use super::rocks::{Db, Rocks};
use crate::model::store::keys;
use longboat_io::private;
use rocksdb::{DBRecoveryMode, ErrorKind, IteratorMode, Options, ReadOptions, WriteBatch, WriteOptions};
use siphasher::sip::SipHasher13;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

const FILE_NAME: &str = "SYNCED";
/// The extension of the hard link that preserves a damaged WAL file. RocksDB does not delete this link.
const KEPT_EXTENSION: &str = "damaged";
const ONLY_COPY: &str = "if it has the only copy of a range, see \"A corrupt store\" in docs/guide/ranges.md";

/// Writes numbered batches.
pub(super) struct Wal {
    /// The file `SYNCED`. The file is locked, because the check runs before RocksDB locks the directory.
    file: File,
    marks: Marks,
}

/// The batch numbers in `SYNCED`.
#[derive(Clone, Copy, Default)]
struct Marks {
    /// The last batch. After a power cut the file may have an earlier number.
    written: u64,
    /// The last batch that Raft may be unable to replay.
    required: u64,
}

/// What RocksDB would recover.
#[derive(Clone, Copy, Default)]
struct Recovered {
    prefix_end: u64,
    has_gap: bool,
}

impl Wal {
    /// Checks the store in `dir`, which must not be open yet. After a success, RocksDB recovers a prefix of the
    /// batches, and that prefix includes every required batch.
    pub(super) fn check(dir: &Path, options: &Options) -> io::Result<Self> {
        let file = open_locked(dir)?;
        let mut wal = Self { marks: Marks::read(&file)?, file };
        let Marks { written, required } = wal.marks;
        let mut logs = log_files(dir)?;
        let names = Vec::from_iter(logs.iter().filter_map(|log| log.file_name()?.to_str()));
        let names = if names.is_empty() { "no *.log file exists".to_owned() } else { names.join(", ") };
        let refuse = |Recovered { prefix_end, .. }| {
            let problem = format!(
                "its write-ahead log ({names}) or manifest is corrupt or incomplete: batch {} is lost, and the Raft logs cannot replace it",
                prefix_end + 1
            );
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{problem}; no file was deleted; {}; {ONLY_COPY}", damage::remedy()),
            )
        };
        let mut found = Recovered::read(dir, options)?;
        if found.prefix_end < required {
            return Err(refuse(found));
        }
        if found.has_gap || found.prefix_end < written {
            logs.iter().try_for_each(|log| keep(log))?;
            while found.has_gap {
                fs::remove_file(logs.pop().ok_or_else(|| refuse(found))?)?;
                File::open(dir)?.sync_all()?;
                found = Recovered::read(dir, options)?;
                if found.prefix_end < required {
                    return Err(refuse(found));
                }
            }
            tracing::error!(
                dir = %dir.display(),
                files = names,
                lost_batches = written.saturating_sub(found.prefix_end),
                remedy = "check the disk; the files are kept as *.damaged, and may be deleted",
                "the write-ahead log of the ranges is corrupt or incomplete; the lost commands are applied again"
            );
        }
        if written == 0 && !logs.is_empty() && has_corrupt_record(dir, options) {
            logs.iter().try_for_each(|log| keep(log))?;
            tracing::error!(
                dir = %dir.display(),
                files = names,
                remedy = "see `longboat cluster health`; the files are kept as *.damaged",
                "the write-ahead log of the ranges is corrupt or torn, and no record says how much of it was synced"
            );
        }
        wal.marks.written = found.prefix_end;
        Ok(wal)
    }

    /// Writes and syncs the next batch.
    pub(super) fn append(&mut self, db: &Db, mut batch: WriteBatch) -> Result<(), rocksdb::Error> {
        batch.delete(keys::batch(self.marks.written));
        batch.put(keys::batch(self.marks.written + 1), []);
        let mut synced = WriteOptions::default();
        synced.set_sync(true);
        db.write_opt(batch, &synced)?;
        self.marks.written += 1;
        // The batch is already written, so an error here must not fail it. `require_all` reports a lasting error.
        drop(self.marks.write(&self.file));
        Ok(())
    }

    /// Records that the store must not open without the batches so far.
    pub(super) fn require_all(&mut self) -> io::Result<()> {
        if self.marks.required < self.marks.written {
            let marks = Marks { required: self.marks.written, ..self.marks };
            marks.write(&self.file)?;
            self.file.sync_data()?;
            self.marks = marks;
        }
        Ok(())
    }
}

impl Drop for Wal {
    /// A child process that is being started shares the lock, so closing the file may not release it.
    fn drop(&mut self) {
        drop(self.file.unlock());
    }
}

impl Marks {
    /// The file is empty in a new store, and in a store of release 0.1.3. Such a store requires no batch.
    fn read(file: &File) -> io::Result<Self> {
        let mut words = [[0; 8]; 3];
        file.read_at(words.as_flattened_mut(), 0)?;
        let [written, required, checksum] = words.map(u64::from_le_bytes);
        let marks = Self { written, required };
        if marks.encode() == words {
            return Ok(marks);
        }
        if checksum != 0 {
            tracing::warn!(
                "the file SYNCED of the ranges is corrupt, so their write-ahead log is checked only for gaps"
            );
        }
        Ok(Self::default())
    }

    /// Overwrites part of one sector, which a power cut does not tear.
    fn write(self, file: &File) -> io::Result<()> {
        file.write_all_at(self.encode().as_flattened(), 0)
    }

    fn encode(self) -> [[u8; 8]; 3] {
        let numbers = [self.written, self.required].map(u64::to_le_bytes);
        [numbers[0], numbers[1], SipHasher13::new().hash(numbers.as_flattened()).to_le_bytes()]
    }
}

impl Recovered {
    /// Replays the WAL in memory, which changes no file.
    fn read(dir: &Path, options: &Options) -> io::Result<Self> {
        if !Rocks::exists(dir)? {
            return Ok(Self::default());
        }
        let failed = |error| damage::noted(dir, error);
        let db = Db::open_for_read_only(options, dir, false).map_err(failed)?;
        let span = keys::batches();
        let mut bounds = ReadOptions::default();
        bounds.set_iterate_range(span.start()..span.end().expect("a table has an end"));
        let rows: Vec<_> =
            db.iterator_opt(IteratorMode::Start, bounds).take(2).collect::<Result<_, _>>().map_err(failed)?;
        let number = |(key, value): &(Box<[u8]>, Box<[u8]>)| keys::number_of(key).filter(|_| value.is_empty());
        let numbers = Vec::from_iter(rows.iter().filter_map(number));
        Ok(Self { prefix_end: numbers.first().copied().unwrap_or(0), has_gap: numbers.len() > 1 })
    }
}

/// Checks a store of release 0.1.3, whose batches have no numbers. A power cut can also leave a corrupt record, so the
/// result does not justify refusing the store.
fn has_corrupt_record(dir: &Path, options: &Options) -> bool {
    let mut strict = options.clone();
    strict.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    Db::open_for_read_only(&strict, dir, false).is_err_and(|error| error.kind() == ErrorKind::Corruption)
}

/// Opens `SYNCED`, and durably creates it and `dir` if needed.
fn open_locked(dir: &Path) -> io::Result<File> {
    private::create_dir_all(dir)?;
    private::restrict(dir)?;
    let file = private::file_options().create(true).truncate(false).open(dir.join(FILE_NAME))?;
    file.try_lock().map_err(|error| match error {
        TryLockError::WouldBlock => io::Error::other("another host has it open; correct the path"),
        TryLockError::Error(error) => error,
    })?;
    // If the host may not read the parent directory, the host has not changed that directory.
    [dir, &dir.join("..")].into_iter().flat_map(File::open).try_for_each(|dir| dir.sync_all())?;
    Ok(file)
}

/// The WAL files, oldest first.
fn log_files(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let number = |path: &PathBuf| path.file_name()?.to_str()?.strip_suffix(".log")?.parse::<u64>().ok();
    let mut paths: Vec<_> = fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect::<io::Result<_>>()?;
    paths.retain(|path| number(path).is_some());
    paths.sort_by_key(number);
    Ok(paths)
}

/// Preserves a WAL file under a hard link whose name RocksDB ignores.
fn keep(log: &Path) -> io::Result<()> {
    match fs::hard_link(log, log.with_extension(KEPT_EXTENSION)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        linked => linked,
    }
}
