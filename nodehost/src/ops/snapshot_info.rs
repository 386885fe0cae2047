//! Verifies and describes an exported snapshot.

use crate::group::members::{self, MemberInfo};
use longboat_io::{RealDisk, SharedDisk};
use longboat_raft::{GroupEpoch, GroupId, SnapshotMeta};
use longboat_rsm::lineage::{SplitChild, SplitParent};
use longboat_rsm::snapshot::{SnapshotError, inspect_export};
use std::path::Path;
use std::sync::Arc;

/// A description of an exported snapshot, returned by [`inspect_snapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct SnapshotInfo {
    /// The group's ID.
    pub group: GroupId,
    /// The group's epoch when the snapshot was taken.
    pub epoch: GroupEpoch,
    /// The snapshot's log position and the membership at that position.
    pub meta: SnapshotMeta,
    /// The kind of state machine that wrote the snapshot.
    pub kind: longboat_rsm::MachineKind,
    /// The block compression: `none`, `lz4` or `zstd`.
    pub compression: &'static str,
    /// The size of the snapshot file.
    pub file_bytes: u64,
    /// The uncompressed size of the state.
    pub state_bytes: u64,
    /// The number of client sessions.
    pub sessions: usize,
    /// The ID and size in bytes of each file that the state machine attached.
    pub files: Vec<(u64, u64)>,
    /// The group from which this group split off.
    pub parent: Option<SplitParent>,
    /// The groups that had split off this group. The snapshot lacks their data.
    pub children: Vec<SplitChild>,
}

impl SnapshotInfo {
    /// Returns the group's members at the snapshot's index, sorted by replica ID.
    pub fn members(&self) -> Vec<MemberInfo> {
        members::infos(&self.meta.membership)
    }
}

/// Verifies and describes the exported snapshot in `dir`. Blocks while it reads the entire snapshot.
///
/// # Errors
/// Fails if the export is unreadable, is corrupt or has an unsupported version.
pub fn inspect_snapshot(dir: &Path) -> Result<SnapshotInfo, SnapshotError> {
    let disk: SharedDisk = Arc::new(RealDisk);
    let found = inspect_export(&disk, dir)?;
    let header = found.header;
    Ok(SnapshotInfo {
        group: header.group,
        epoch: header.epoch,
        meta: header.meta,
        kind: header.kind,
        compression: match header.compression {
            longboat_rsm::snapshot::Compression::None => "none",
            longboat_rsm::snapshot::Compression::Lz4 => "lz4",
            longboat_rsm::snapshot::Compression::Zstd => "zstd",
        },
        file_bytes: found.file_bytes,
        state_bytes: found.state_bytes,
        sessions: found.sessions,
        parent: found.lineage.parent(),
        children: found.lineage.children().to_vec(),
        files: found.files.into_iter().map(|f| (f.id, f.bytes)).collect(),
    })
}
