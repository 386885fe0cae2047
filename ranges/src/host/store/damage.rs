//! Notices that the files of a store on RocksDB are corrupt or missing.
//!
//! Invariant: corruption is recorded in the store's own directory, so it is reported until that directory is replaced.
//! Rebuilding a replica does not help, because the corrupt file can also hold the rows of other replicas.

use super::rocks::Db;
use longboat_cluster::monitor::StoreStats;
use longboat_cluster::view::host_warnings::HostWarning;
use parking_lot::Mutex;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The name of the file that records the text of the first corruption error.
const RECORD_NAME: &str = "CORRUPT";
const RECORD_BYTES_MAX: u64 = 1024;

/// Converts an error of the store in `dir`, and records it if it is corruption.
pub(super) fn noted(dir: &Path, error: rocksdb::Error) -> io::Error {
    if error.kind() != rocksdb::ErrorKind::Corruption {
        return io::Error::other(error);
    }
    let recorded = fs::File::create_new(dir.join(RECORD_NAME)).and_then(|mut file| write!(file, "{error}"));
    if !recorded.is_err_and(|failure| failure.kind() == io::ErrorKind::AlreadyExists) {
        tracing::error!(dir = %dir.display(), %error, remedy = remedy(), "the store of the ranges is corrupt");
    }
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// What to do about a corrupt store.
pub(super) fn remedy() -> &'static str {
    HostWarning::RangesCorrupt(String::new(), String::new()).remedy()
}

/// Lists the files of a store, without keeping it open.
#[derive(Default)]
pub(crate) struct Files(Mutex<Option<Arc<Db>>>);

impl Files {
    /// Waits for a listing that is under way.
    pub(super) fn set_store(&self, db: Option<Arc<Db>>) {
        *self.0.lock() = db;
    }

    /// The store's statistics, while the store is open.
    pub(crate) fn stats(&self) -> Option<StoreStats> {
        self.0.lock().as_deref().map(super::stats::read)
    }

    /// The files that the store in `dir` needs in order to open again, each with its minimum length. The list omits the
    /// write-ahead log.
    fn needed(&self, dir: &Path) -> Vec<(PathBuf, u64)> {
        let (current, tables) = (dir.join("CURRENT"), self.0.lock().as_ref().and_then(|db| db.live_files().ok()));
        let manifest = longboat_io::read_short_text(&current).ok().map(|name| (dir.join(name.trim_end()), 1));
        let tables = tables.into_iter().flatten();
        let tables = tables.map(|file| (dir.join(file.name.trim_start_matches('/')), file.size as u64));
        [(current, 1)].into_iter().chain(manifest).chain(tables).collect()
    }

    /// Whether the write-ahead log is deleted or was emptied. Writes to an emptied file leave zeros at its start.
    fn lacks_log(&self, dir: &Path) -> bool {
        let has_records = self.0.lock().as_ref().is_some_and(|db| {
            let entries = db.property_int_value("rocksdb.num-entries-active-mem-table");
            entries.is_ok_and(|entries| entries > Some(0))
        });
        let is_emptied = |path: &Path| {
            let mut header = [0; 8];
            fs::File::open(path).and_then(|mut file| file.read(&mut header)).is_ok() && header == [0; 8]
        };
        let is_log =
            |path: PathBuf| path.extension().is_some_and(|end| end == "log") && !(has_records && is_emptied(&path));
        fs::read_dir(dir).is_ok_and(|entries| !entries.flatten().map(|entry| entry.path()).any(is_log))
    }

    /// RocksDB may replace its files at any time, so a file counts as missing only if a second check agrees.
    fn missing(&self, dir: &Path) -> Option<PathBuf> {
        let cut =
            self.needed(dir).into_iter().find(|file| is_shorter(&file.0, file.1) && self.needed(dir).contains(file));
        cut.map(|(path, _)| path).or_else(|| (0..2).all(|_| self.lacks_log(dir)).then(|| dir.join("*.log")))
    }
}

/// Whether a file is missing, or is shorter than `bytes`.
fn is_shorter(path: &Path, bytes: u64) -> bool {
    fs::metadata(path).map_or_else(|error| error.kind() == io::ErrorKind::NotFound, |file| file.len() < bytes)
}

/// Checks the store in `dir`, and its `marker` in the data directory. Blocks.
pub(crate) fn check(files: &Files, dir: &Path, marker: &Path) -> Option<HostWarning> {
    if let Some(gone) = files.missing(dir).or_else(|| is_shorter(marker, 0).then(|| marker.to_owned())) {
        return Some(HostWarning::FilesMissing(gone.display().to_string()));
    }
    let (record, mut error) = (fs::File::open(dir.join(RECORD_NAME)).ok()?, Vec::new());
    // The existence of the `CORRUPT` file proves the corruption, even if its text cannot be read.
    drop(record.take(RECORD_BYTES_MAX).read_to_end(&mut error));
    Some(HostWarning::RangesCorrupt(dir.display().to_string(), error.escape_ascii().to_string()))
}
