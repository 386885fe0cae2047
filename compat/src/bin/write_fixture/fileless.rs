//! The store of a fixture in which an on-disk state machine's snapshot has no file, shared by the generator and the test.
//! Committed fixtures depend on these values: add to them, but do not change them.

use crate::layout::{Result, group_config, host_config};
use crate::machines::Stored;
use longboat::{Group, GroupConfig, NodeHost, OnDisk, ReplicaStart};
use std::path::Path;

/// The root for [`open`].
pub(crate) const DIR: &str = "fileless";
/// The group's commands. Those up to the snapshot are compacted.
pub(crate) const COMMANDS: u64 = 50;

/// Opens the only host, and starts its only group.
pub(crate) fn open(root: &Path, how: ReplicaStart) -> Result<(NodeHost, Group<OnDisk<Stored>>)> {
    let host = NodeHost::open(host_config(root, 1))?;
    host.finalize_upgrade()?;
    let (config, file) = (GroupConfig { snapshot_entries: 20, ..group_config(1, 1) }, root.join("state"));
    let group = host.start_replica(how, config, || OnDisk(Stored::new(file)))?;
    Ok((host, group))
}
