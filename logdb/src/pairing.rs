//! Ties a store to the file system and the back end that hold its data.
//!
//! With custom storage, the directory and the key-value store can be swapped or lost separately. Either one without the
//! other would look like a new store or an interrupted creation, and the host would forget its votes. So each records
//! that the other exists: the directory by an empty marker file, and the key-value store by a row.

use crate::kv::{KEY_CREATED, Kv, KvBatch, Table};
use crate::{OpenError, SharedLogConfig, identity};
use longboat_io::{Disk, RealDisk, SharedDisk};

/// The name of the marker file that shows that a store's rows are in a custom back end.
pub(crate) const MARKER: &str = "custom-backend";
/// The subdirectory that is reserved for a custom back end's own files.
pub(crate) const BACKEND_DIR: &str = "backend";

pub(crate) fn mismatch(config: &SharedLogConfig, reason: &'static str) -> OpenError {
    OpenError::StorageMismatch { dir: config.data_dir.clone(), reason }
}

/// Checks which kind of back end an existing store has. Call this before the configured back end opens and creates its
/// files.
pub(crate) fn check_backend(disk: &SharedDisk, config: &SharedLogConfig) -> Result<(), OpenError> {
    match (disk.exists(&config.data_dir.join(MARKER))?, config.backend.is_some()) {
        (true, false) => Err(mismatch(config, "it was created with a custom log back end, but none is set")),
        (false, true) => Err(mismatch(config, "it was created with RocksDB, but a custom log back end is set")),
        _ => Ok(()),
    }
}

/// Fails if the custom file system is empty but the same directory on the real disk contains a store, which the host
/// would otherwise ignore.
pub(crate) fn check_not_hidden(config: &SharedLogConfig) -> Result<(), OpenError> {
    if config.custom_file_system && RealDisk.exists(&config.data_dir.join(identity::FILE))? {
        return Err(mismatch(config, "the store is on the operating system's file system, not on the custom one"));
    }
    Ok(())
}

/// Checks that `kv` has never been part of a complete store, and creates or removes the marker file to match the back
/// end of the new store. The caller syncs the directory.
pub(crate) fn begin(disk: &SharedDisk, config: &SharedLogConfig, kv: &dyn Kv) -> Result<(), OpenError> {
    if kv.get(Table::State, KEY_CREATED)?.is_some() {
        return Err(mismatch(config, "the log back end holds a store whose files are not on this file system"));
    }
    let marker = config.data_dir.join(MARKER);
    match (disk.exists(&marker)?, config.backend.is_some()) {
        (false, true) => disk.create(&marker)?.sync_data()?,
        (true, false) => disk.remove_file(&marker)?,
        _ => {}
    }
    Ok(())
}

/// Records in `kv` that the store's creation has finished. Called at every open, because a crash may have prevented the
/// call at creation.
pub(crate) fn complete(config: &SharedLogConfig, kv: &dyn Kv) -> Result<(), OpenError> {
    if config.has_custom_storage() && kv.get(Table::State, KEY_CREATED)?.is_none() {
        let mut batch = KvBatch::default();
        batch.put(Table::State, KEY_CREATED, b"");
        kv.write(batch)?;
        kv.flush()?;
    }
    Ok(())
}
