//! Makes the stored data of an existing host inaccessible to other users.

use crate::NodeHostConfig;
use longboat_cluster::backup::SPOOL_DIR;
use longboat_io::private::restrict;
use std::{fs, io};

/// Restricts the permissions of the files and subdirectories that the host has created. The data and journal
/// directories themselves are left alone, because they may be mount points that another user owns.
pub(super) fn restrict_stored(config: &NodeHostConfig) -> io::Result<()> {
    for name in ["journal", "kv", "snapshots", SPOOL_DIR] {
        restrict(&config.data_dir.join(name))?;
    }
    // Skip a journal directory that cannot be listed: with a custom file system, it does not exist in the operating
    // system's file system.
    for entry in config.journal_dir.iter().flat_map(fs::read_dir).flatten() {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            restrict(&entry.path())?;
        }
    }
    Ok(())
}
