//! Closes the stored values of an existing host to other users.

use crate::NodeHostConfig;
use longboat_cluster::backup::SPOOL_DIR;
use longboat_io::private::restrict;
use std::{fs, io};

/// Restricts what the host itself has created. The data and journal directories may be mount points of another user.
pub(super) fn restrict_stored(config: &NodeHostConfig) -> io::Result<()> {
    for name in ["journal", "kv", "snapshots", SPOOL_DIR] {
        restrict(&config.data_dir.join(name))?;
    }
    // A custom file system has no such directory here.
    for entry in config.journal_dir.iter().flat_map(fs::read_dir).flatten() {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            restrict(&entry.path())?;
        }
    }
    Ok(())
}
