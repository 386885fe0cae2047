//! Tells which key spaces a data directory has, before its host opens.

use crate::RangeStore;
use crate::model::machine::RangeMachine;
use crate::model::names::factory_name;
use longboat_engine::{PeerFile, PlacementFile};
use longboat_io::ReadOnlyDisk;
use std::io;
use std::path::Path;
use std::sync::Arc;

impl RangeStore {
    /// Returns whether `data_dir` has a replica of the key space `name` with the machine `M`. A program whose
    /// deployments differ in their machine can so choose the machine before it opens the host. The call only reads.
    ///
    /// `false` says nothing about the cluster, since a new or wiped host has no replicas.
    ///
    /// # Errors
    /// Fails if the directory's list of replicas is unreadable or corrupt.
    pub fn is_stored<M: RangeMachine>(data_dir: impl AsRef<Path>, name: &str) -> io::Result<bool> {
        let file = PlacementFile::open(PeerFile::new(Arc::new(ReadOnlyDisk), data_dir.as_ref()))?;
        let factory = factory_name::<M>(name);
        Ok(file.groups().into_iter().filter_map(|group| file.replica(group)).any(|it| it.machine == factory))
    }
}
