//! Notices that the files of a store on RocksDB are corrupt or gone.
//!
//! Invariant: corruption is recorded in the store's own directory, so it is reported until that directory is replaced. A
//! rebuilt replica does not help, because its corrupt file can hold the rows of others.

use super::rocks::Db;
use longboat_cluster::view::host_warnings::HostWarning;
use parking_lot::Mutex;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The file that has the first error, as text.
const RECORD_NAME: &str = "CORRUPT";
const RECORD_BYTES_MAX: u64 = 1024;

/// Converts an error of the store in `dir`, and records it if it is corruption.
pub(super) fn noted(dir: &Path, error: rocksdb::Error) -> io::Error {
    if error.kind() != rocksdb::ErrorKind::Corruption {
        return io::Error::other(error);
    }
    let recorded = fs::File::create_new(dir.join(RECORD_NAME)).and_then(|mut file| write!(file, "{error}"));
    if !recorded.is_err_and(|failure| failure.kind() == io::ErrorKind::AlreadyExists) {
        let remedy = HostWarning::RangesCorrupt(String::new(), String::new()).remedy();
        tracing::error!(dir = %dir.display(), %error, remedy, "the store of the ranges is corrupt");
    }
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Lists the files of a store, without keeping it open.
#[derive(Default)]
pub(crate) struct Files(Mutex<Option<Arc<Db>>>);

impl Files {
    /// Waits for a listing that is under way.
    pub(super) fn set_store(&self, db: Option<Arc<Db>>) {
        *self.0.lock() = db;
    }

    /// Those without which the store in `dir` would not open again, except for its write-ahead log.
    fn needed(&self, dir: &Path) -> Vec<PathBuf> {
        let (current, tables) = (dir.join("CURRENT"), self.0.lock().as_ref().and_then(|db| db.live_files().ok()));
        let manifest = fs::read_to_string(&current).ok().map(|name| dir.join(name.trim_end()));
        let tables = tables.into_iter().flatten().map(|file| dir.join(file.name.trim_start_matches('/')));
        [current].into_iter().chain(manifest).chain(tables).collect()
    }

    /// RocksDB replaces its files at any time, so one counts only if a second look agrees.
    fn missing(&self, dir: &Path) -> Option<PathBuf> {
        let is_log = |entry: fs::DirEntry| entry.path().extension().is_some_and(|end| end == "log");
        let lacks_log = |_| fs::read_dir(dir).is_ok_and(|entries| !entries.flatten().any(is_log));
        let gone = self.needed(dir).into_iter().find(|path| is_gone(path) && self.needed(dir).contains(path));
        gone.or_else(|| (0..2).all(lacks_log).then(|| dir.join("*.log")))
    }
}

fn is_gone(path: &Path) -> bool {
    path.try_exists().is_ok_and(|exists| !exists)
}

/// Checks the store in `dir`, and its `marker` in the data directory. Blocks.
pub(crate) fn check(files: &Files, dir: &Path, marker: &Path) -> Option<HostWarning> {
    if let Some(gone) = files.missing(dir).or_else(|| is_gone(marker).then(|| marker.to_owned())) {
        return Some(HostWarning::FilesMissing(gone.display().to_string()));
    }
    let (record, mut error) = (fs::File::open(dir.join(RECORD_NAME)).ok()?, Vec::new());
    // The file alone says that it is corrupt.
    drop(record.take(RECORD_BYTES_MAX).read_to_end(&mut error));
    Some(HostWarning::RangesCorrupt(dir.display().to_string(), error.escape_ascii().to_string()))
}
