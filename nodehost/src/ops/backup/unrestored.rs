//! The `unrestored` file of a data directory: the groups that a restored backup knows, and that got no replica here.
//!
//! Their data is on other hosts or in other backups, so the host refuses to bootstrap them.

use super::envelope::FILE_BYTES_MAX;
use super::{BackupError, unrestored_format};
use crate::NodeHostConfig;
use crate::ops::import;
use longboat_engine::PeerFile;
use longboat_io::{NamedDisk, RealDisk, SharedDisk};
use longboat_logdb::LogDb;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

const FILE: &str = "unrestored";

/// Gives up the data of [unrestored groups](crate::NodeHost::unrestored_groups), so that a stopped host can bootstrap
/// them again, **empty**. Blocks, and returns the groups that remain unrestored.
///
/// Call this on every host, and only for groups that no host has and that you will not restore from another backup.
///
/// # Errors
/// Fails without a change if one of the groups is not recorded as unrestored, or the host is running.
pub fn abandon_groups(
    config: &NodeHostConfig,
    groups: impl IntoIterator<Item = GroupId>,
) -> Result<Vec<GroupId>, BackupError> {
    config.validate().map_err(|error| super::import_failed(config, error))?;
    let disk = NamedDisk::wrap(&(Arc::new(RealDisk) as SharedDisk));
    let (file, groups) = (PeerFile::new(Arc::clone(&disk), &config.data_dir), BTreeSet::from_iter(groups));
    let recorded = read(&file)?;
    // First, because opening a mistaken directory would create a store.
    if let Some(group) = groups.difference(&recorded).next() {
        return Err(BackupError::NotUnrestored(*group));
    }
    if groups.is_empty() {
        return Ok(Vec::from_iter(recorded));
    }
    let mut log = import::open_store(config, &disk).map_err(|error| super::import_failed(config, error))?.log;
    // Read again under the directory's lock.
    let remaining = &read(&file)? - &groups;
    write(&file, &remaining)?;
    log.close().map_err(|error| super::import_failed(config, error))?;
    Ok(Vec::from_iter(remaining))
}

pub(crate) fn read(file: &PeerFile) -> io::Result<BTreeSet<GroupId>> {
    let bytes = file.read_bytes(FILE, FILE_BYTES_MAX)?;
    bytes.map_or(Ok(BTreeSet::new()), |bytes| unrestored_format::decode(&bytes).map_err(|why| invalid(file, &why)))
}

/// Replaces the list durably. A directory that never had one gets no file for an empty list.
pub(super) fn write(file: &PeerFile, groups: &BTreeSet<GroupId>) -> io::Result<()> {
    if groups.is_empty() && read(file).is_ok_and(|earlier| earlier.is_empty()) {
        return Ok(());
    }
    file.write(FILE, &unrestored_format::encode(groups).map_err(|why| invalid(file, &why))?)
}

fn invalid(file: &PeerFile, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(FILE).display()))
}
