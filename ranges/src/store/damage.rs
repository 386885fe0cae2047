//! Notices that the files of a store on RocksDB are corrupt or gone.
//!
//! Invariant: corruption is recorded in the store's own directory, so it is reported until that directory is replaced. A
//! rebuilt replica does not help, because its corrupt file can hold the rows of others.

use longboat_cluster::view::host_warnings::HostWarning;
use std::fs;
use std::io::{self, Read, Write};
use std::path::Path;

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

/// Checks the store in `dir`, and its `marker` in the data directory. Blocks.
pub(crate) fn check(dir: &Path, marker: &Path) -> Option<HostWarning> {
    let mut needed = [dir.join("CURRENT"), marker.to_owned()].into_iter();
    if let Some(gone) = needed.find(|path| path.try_exists().is_ok_and(|exists| !exists)) {
        return Some(HostWarning::FilesMissing(gone.display().to_string()));
    }
    let (record, mut error) = (fs::File::open(dir.join(RECORD_NAME)).ok()?, Vec::new());
    // The file alone says that it is corrupt.
    drop(record.take(RECORD_BYTES_MAX).read_to_end(&mut error));
    Some(HostWarning::RangesCorrupt(dir.display().to_string(), error.escape_ascii().to_string()))
}
