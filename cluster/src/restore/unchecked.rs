//! The lists of a data directory about the groups that were restored there offline. Older builds ignore them.

use crate::backup::envelope::{self, FILE_BYTES_MAX};
use crate::catalog::ClusterId;
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;

const MAGIC: &str = "longboat-unchecked";
const VERSION: u32 = 1;

/// The groups that have yet to be checked. The next two lists and the sources count only for these.
pub const UNCHECKED: List = List("unchecked", PhantomData);
/// Those that a check has refused.
pub const REFUSED: List = List("refused", PhantomData);
/// Those that came with all their relatives, so that their keys need no check against each other.
pub const TOGETHER: List = List("together", PhantomData);
/// The groups that the restore of a whole cluster has skipped, until all hosts have said which of their lives are over.
pub const KEPT: List = List("kept", PhantomData);
/// The cluster whose backup each came from, if the data directory had none to compare it with.
pub const SOURCES: List<(GroupId, ClusterId)> = List("sources", PhantomData);

/// A file that lists groups.
#[derive(Clone, Copy, Debug)]
pub struct List<T = GroupId>(&'static str, PhantomData<T>);

impl List {
    /// Every list of mere IDs.
    pub const ALL: [Self; 4] = [KEPT, REFUSED, TOGETHER, UNCHECKED];
}

impl<T: Copy + Ord + Serialize + DeserializeOwned> List<T> {
    /// Reads the list, which is empty if there is no file.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn read(self, file: &PeerFile) -> io::Result<BTreeSet<T>> {
        let Some(bytes) = file.read_bytes(self.0, FILE_BYTES_MAX)? else { return Ok(BTreeSet::new()) };
        envelope::decode(MAGIC, VERSION, &bytes).map(|(_, groups)| groups).map_err(|why| self.invalid(file, &why))
    }

    /// Replaces the list durably. A directory that never had one gets no file for an empty list.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(self, file: &PeerFile, groups: &BTreeSet<T>) -> io::Result<()> {
        if self.read(file).is_ok_and(|earlier| earlier == *groups) {
            return Ok(());
        }
        file.write(self.0, &envelope::encode(MAGIC, VERSION, groups).map_err(|why| self.invalid(file, &why))?)
    }

    fn invalid(self, file: &PeerFile, why: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(self.0).display()))
    }
}
