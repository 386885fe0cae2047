//! A file of a data directory that lists groups.

use crate::envelope::{self, FILE_BYTES_MAX};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeSet;
use std::io;
use std::marker::PhantomData;

const MAGIC: &str = "longboat-unchecked";
const VERSION: u32 = 1;

/// A file that lists groups.
#[derive(Clone, Copy, Debug)]
pub struct List<T = GroupId>(&'static str, PhantomData<T>);

impl<T: Ord + Serialize + DeserializeOwned> List<T> {
    pub(crate) const fn new(name: &'static str) -> Self {
        Self(name, PhantomData)
    }

    /// Reads the list, which is empty if there is no file.
    ///
    /// # Errors
    /// If the file is unreadable or corrupt.
    pub fn read(&self, file: &PeerFile) -> io::Result<BTreeSet<T>> {
        let Some(bytes) = file.read_bytes(self.0, FILE_BYTES_MAX)? else { return Ok(BTreeSet::new()) };
        envelope::decode(MAGIC, VERSION, &bytes).map(|(_, groups)| groups).map_err(|why| self.invalid(file, &why))
    }

    /// Replaces the list durably. A directory that never had one gets no file for an empty list.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn write(&self, file: &PeerFile, groups: &BTreeSet<T>) -> io::Result<()> {
        if self.read(file).is_ok_and(|earlier| earlier == *groups) {
            return Ok(());
        }
        file.write(self.0, &envelope::encode(MAGIC, VERSION, groups).map_err(|why| self.invalid(file, &why))?)
    }

    fn invalid(&self, file: &PeerFile, why: &str) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", file.path(self.0).display()))
    }
}
