//! A file of a data directory that lists groups.

use crate::envelope::{self, FILE_BYTES_MAX};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use std::collections::BTreeSet;
use std::io;

const VERSION: u32 = 1;

/// A file that lists groups.
#[derive(Clone, Copy, Debug)]
pub struct List {
    name: &'static str,
    magic: &'static str,
}

impl List {
    /// The groups from which restored groups descend. Their IDs stay used.
    pub const ANCESTORS: Self = Self::new("ancestors");
    /// The groups of a backup that an offline restore gave no replica here. Only releases up to 0.1.4 write this list
    /// and the next two.
    pub const UNRESTORED: Self = Self { name: "unrestored", magic: "longboat-unrestored" };
    /// The groups that were restored offline, and that the cluster has not checked.
    pub const UNCHECKED: Self = Self::new("unchecked");
    /// The groups that an offline restore has left as they were, and that the cluster has not checked.
    pub const KEPT: Self = Self::new("kept");
    /// Every list that a host reads.
    pub const ALL: [Self; 4] = [Self::ANCESTORS, Self::UNRESTORED, Self::UNCHECKED, Self::KEPT];

    const fn new(name: &'static str) -> Self {
        Self { name, magic: "longboat-unchecked" }
    }

    /// Reads the list, which is empty if there is no file.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn read(&self, file: &PeerFile) -> io::Result<BTreeSet<GroupId>> {
        let Some(bytes) = file.read_bytes(self.name, FILE_BYTES_MAX)? else { return Ok(BTreeSet::new()) };
        envelope::decode(self.magic, VERSION, &bytes).map(|(_, groups)| groups).map_err(|why| self.invalid(file, &why))
    }

    /// Replaces the list durably. A directory that never had the list gets no file for an empty list.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, file: &PeerFile, groups: &BTreeSet<GroupId>) -> io::Result<()> {
        if self.read(file).is_ok_and(|earlier| earlier == *groups) {
            return Ok(());
        }
        file.write(self.name, &envelope::encode(self.magic, VERSION, groups).map_err(|why| self.invalid(file, &why))?)
    }

    fn invalid(&self, file: &PeerFile, why: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(self.name).display()))
    }
}
