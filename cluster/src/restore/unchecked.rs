//! The `unchecked` file of a data directory: the groups that were restored there offline, and have yet to be checked.
//! The `refused` file has the same format, and lists those of them that a check has refused.
//!
//! Older builds ignore both.

use crate::backup::envelope::{self, FILE_BYTES_MAX};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::io;

const FILE: &str = "unchecked";
const REFUSED_FILE: &str = "refused";
const MAGIC: &str = "longboat-unchecked";
const VERSION: u32 = 1;

/// Reads the list, which is empty if there is no file.
///
/// # Errors
/// If the file is unreadable or corrupt.
pub fn read(file: &PeerFile) -> io::Result<BTreeSet<GroupId>> {
    read_list(file, FILE)
}

/// Replaces the list durably. A directory that never had one gets no file for an empty list.
///
/// # Errors
/// If the file cannot be written.
pub fn write(file: &PeerFile, groups: &BTreeSet<GroupId>) -> io::Result<()> {
    write_list(file, FILE, groups)
}

/// Reads the refused groups.
///
/// # Errors
/// As for [`read`].
pub fn read_refused(file: &PeerFile) -> io::Result<BTreeSet<GroupId>> {
    read_list(file, REFUSED_FILE)
}

/// Replaces the refused groups.
///
/// # Errors
/// As for [`write()`].
pub fn write_refused(file: &PeerFile, groups: &BTreeSet<GroupId>) -> io::Result<()> {
    write_list(file, REFUSED_FILE, groups)
}

fn read_list(file: &PeerFile, name: &str) -> io::Result<BTreeSet<GroupId>> {
    let Some(bytes) = file.read_bytes(name, FILE_BYTES_MAX)? else { return Ok(BTreeSet::new()) };
    envelope::decode(MAGIC, VERSION, &bytes).map(|(_, groups)| groups).map_err(|why| invalid(file, name, &why))
}

fn write_list(file: &PeerFile, name: &str, groups: &BTreeSet<GroupId>) -> io::Result<()> {
    if read_list(file, name).is_ok_and(|earlier| earlier == *groups) {
        return Ok(());
    }
    file.write(name, &envelope::encode(MAGIC, VERSION, groups).map_err(|why| invalid(file, name, &why))?)
}

fn invalid(file: &PeerFile, name: &str, why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(name).display()))
}
