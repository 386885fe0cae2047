//! The lists of a data directory about the groups that were restored there offline. Older builds ignore them.

use crate::backup::BackupManifest;
use crate::backup::envelope::{self, FILE_BYTES_MAX};
use crate::catalog::ClusterId;
use longboat_engine::PeerFile;
use longboat_raft::{GroupEpoch, GroupId};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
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
/// The timeline of the cluster backup that each came from.
pub const SOURCE_TIMELINES: List<(GroupId, SourceTimeline)> = List("source-timelines", PhantomData);

/// What a cluster backup says about the timeline of one of its groups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceTimeline {
    /// The manifest's counter, which begins at the timeline's ID.
    pub(super) operations: u64,
    /// The epochs of the group's descendants in the backup, down to those that are restored with it.
    pub(super) descendants: BTreeMap<GroupId, GroupEpoch>,
}

impl SourceTimeline {
    /// Describes these groups, unless the backup is a host's.
    pub fn of(manifest: &BackupManifest, groups: &BTreeSet<GroupId>) -> BTreeMap<GroupId, Self> {
        let Some(cluster) = &manifest.cluster else { return BTreeMap::new() };
        let mut children = BTreeMap::<_, Vec<_>>::new();
        for (described, export) in cluster.groups.iter().zip(&manifest.groups) {
            children.entry(described.parent).or_default().push(export);
        }
        let describe = |&group: &GroupId| {
            let (mut descendants, mut open) = (BTreeMap::new(), vec![group]);
            while let Some(parent) = open.pop() {
                for child in children.remove(&Some(parent)).unwrap_or_default() {
                    descendants.insert(child.group, child.epoch);
                    open.extend((!groups.contains(&child.group)).then_some(child.group));
                }
            }
            (group, Self { operations: cluster.operations, descendants })
        };
        groups.iter().map(describe).collect()
    }
}

/// A file that lists groups.
#[derive(Clone, Copy, Debug)]
pub struct List<T = GroupId>(&'static str, PhantomData<T>);

impl List {
    /// Every list of mere IDs.
    pub const ALL: [Self; 4] = [KEPT, REFUSED, TOGETHER, UNCHECKED];
}

impl<T: Ord + Serialize + DeserializeOwned> List<T> {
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::Path;
    use std::sync::Arc;

    #[test]
    fn a_stored_list_of_source_timelines_is_read() {
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
        let items = SOURCE_TIMELINES.read(&PeerFile::new(Arc::new(longboat_io::RealDisk), &dir)).expect("is intact");
        let source = SourceTimeline { operations: u64::MAX - 1, descendants: [(GroupId(7), GroupEpoch(3))].into() };
        assert_eq!(items, [(GroupId(2), source)].into());
    }
}
