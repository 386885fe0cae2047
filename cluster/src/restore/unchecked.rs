//! The `unchecked` file of a data directory: the groups that were restored there offline, and have yet to be checked.
//!
//! Older builds ignore the file.

use crate::backup::envelope::{self, FILE_BYTES_MAX};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::io;

const FILE: &str = "unchecked";
const MAGIC: &str = "longboat-unchecked";
const VERSION: u32 = 1;

/// Reads the list, which is empty if there is no file.
///
/// # Errors
/// If the file is unreadable or corrupt.
pub fn read(file: &PeerFile) -> io::Result<BTreeSet<GroupId>> {
    let Some(bytes) = file.read_bytes(FILE, FILE_BYTES_MAX)? else { return Ok(BTreeSet::new()) };
    envelope::decode(MAGIC, VERSION, &bytes).map(|(_, groups)| groups).map_err(|why| invalid(file, &why))
}

/// Replaces the list durably. A directory that never had one gets no file for an empty list.
///
/// # Errors
/// If the file cannot be written.
pub fn write(file: &PeerFile, groups: &BTreeSet<GroupId>) -> io::Result<()> {
    if read(file).is_ok_and(|earlier| earlier == *groups) {
        return Ok(());
    }
    file.write(FILE, &envelope::encode(MAGIC, VERSION, groups).map_err(|why| invalid(file, &why))?)
}

fn invalid(file: &PeerFile, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(FILE).display()))
}
