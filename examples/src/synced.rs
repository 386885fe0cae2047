//! Writes to a RocksDB that several groups share.

use longboat::MachineError;
use rocksdb::{DB, WriteBatch, WriteOptions};

/// Writes and syncs a batch.
///
/// RocksDB does not sync a write-ahead log when it starts the next one. A power cut could therefore lose an unsynced batch
/// and keep a later batch, whose applied index would stop Longboat from applying the lost commands again.
pub(crate) fn write(db: &DB, batch: WriteBatch) -> Result<(), MachineError> {
    if batch.is_empty() {
        return Ok(());
    }
    let mut options = WriteOptions::default();
    options.set_sync(true);
    db.write_opt(batch, &options).map_err(MachineError::user)
}
