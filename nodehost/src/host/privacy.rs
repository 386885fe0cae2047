//! Makes the stored data of an existing host inaccessible to other users.

use crate::NodeHostConfig;
use longboat_cluster::backup::SPOOL_DIR;
use longboat_io::private::restrict;
use std::{fs, io};

/// Restricts what the host itself has created. The data and journal directories may be mount points of another user.
pub(super) fn restrict_stored(config: &NodeHostConfig) -> io::Result<()> {
    for name in ["journal", "kv", "snapshots", SPOOL_DIR] {
        restrict(&config.data_dir.join(name))?;
    }
    // With a custom file system, the operating system does not have this directory.
    for entry in config.journal_dir.iter().flat_map(fs::read_dir).flatten() {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            restrict(&entry.path())?;
        }
    }
    Ok(())
}
