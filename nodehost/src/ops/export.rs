//! Exports a group's newest snapshot from a stopped host.

use crate::{ConfigError, NodeHostConfig};
use longboat_engine::stored_lineage;
use longboat_io::{NamedDisk, RealDisk, SharedDisk};
use longboat_logdb::{GroupState, LogDb, LogReader, Opened, SharedLog};
use longboat_raft::{EntryKind, GroupId, Index, Membership, Run};
use longboat_rsm::lineage::SplitChild;
use longboat_rsm::snapshot::{SnapshotError, SnapshotStore};
use longboat_rsm::split::SplitEntry;
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The bytes of entries that are read at once.
const READ_BYTES: usize = 1 << 20;
/// The last file written when a log store is created (docs/internals/log-format.md). Without it, there is no store.
const STORE_FILE: &str = "store";

/// The error returned by [`export_snapshot`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ExportError {
    /// The host configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The data directory could not be opened. If its host is running, export through the host instead.
    #[error(transparent)]
    Log(#[from] longboat_logdb::OpenError),
    /// The directory does not exist or contains no log store.
    #[error("{} is not a Longboat data directory: no log store found; check the path", dir.display())]
    NoStore {
        /// The configured data directory.
        dir: PathBuf,
    },
    /// The host has no replica of the group, or the replica has no snapshot.
    #[error("group {0} has no snapshot in this data directory")]
    NoSnapshot(GroupId),
    /// The export could lack acknowledged writes, because the log goes on after the snapshot or the group has other
    /// voters.
    #[error(
        "the snapshot of group {group} ends at index {index}, and its log or another voter may have later writes; export \
         from a running host, or accept their loss with --allow-stale or `export_latest_snapshot`"
    )]
    #[non_exhaustive]
    Stale {
        /// The group.
        group: GroupId,
        /// The index of its snapshot.
        index: Index,
    },
    /// The snapshot is corrupt or contains no state, or the export could not be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

/// An export from a stopped host, returned by [`export_latest_snapshot`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "the export may lack writes; compare `index` with `last_index`"]
pub struct Exported {
    /// The export's directory.
    pub dir: PathBuf,
    /// The log index of the snapshot.
    pub index: Index,
    /// The last index in the replica's log. The export lacks the entries after `index`, which may be acknowledged
    /// writes.
    pub last_index: Index,
    /// The splits among the entries after `index`. The export still contains the data of these children, so do not
    /// restore it alongside them. To export both halves of a split, start the host and export each group with
    /// [`allow_stale`](crate::SnapshotOptions::allow_stale()).
    pub later_splits: Vec<SplitChild>,
}

/// Exports a group's latest snapshot from a stopped host to a new subdirectory of `to`, and returns its path.
///
/// The call blocks. The export contains every acknowledged write.
///
/// # Errors
/// Returns [`ExportError::Stale`] if the group has other voters, or the log has writes after the snapshot. Also fails
/// if the data directory cannot be opened, the group has no usable snapshot, or the export cannot be written.
pub fn export_snapshot(config: &NodeHostConfig, group: GroupId, to: &Path) -> Result<PathBuf, ExportError> {
    export_stored(config, group, to, false).map(|exported| exported.dir)
}

/// Exports like [`export_snapshot`], even if there may be later writes. Returns how far the log goes past the snapshot.
///
/// # Errors
/// See [`export_snapshot`].
pub fn export_latest_snapshot(config: &NodeHostConfig, group: GroupId, to: &Path) -> Result<Exported, ExportError> {
    export_stored(config, group, to, true)
}

/// Whether the group may have a command or a split after its snapshot at `index`. Only the log of a lone voter can show
/// that there is no such entry.
fn may_have_writes_after(log: &dyn LogReader, state: &GroupState, mut index: Index) -> bool {
    let members = state.snapshot.iter().map(|snapshot| &snapshot.meta.membership);
    if members.flat_map(Membership::all_voters).any(|voter| voter != state.bootstrap.replica) {
        return true;
    }
    // Treat a membership change like a write, because it can add a voter that has later writes.
    let is_change = |kind| matches!(kind, EntryKind::Command | EntryKind::Config);
    let is_write = |run: &Run| SplitEntry::of(run).is_some() || run.entries().any(|entry| is_change(entry.kind));
    while index < state.last.index {
        let runs = log.entries(state.group, index.next(), state.last.index, READ_BYTES).unwrap_or_default();
        let Some(last) = runs.last().filter(|_| !runs.iter().any(is_write)) else { return true };
        index = last.last();
    }
    false
}

fn export_stored(
    config: &NodeHostConfig,
    group: GroupId,
    to: &Path,
    allows_stale: bool,
) -> Result<Exported, ExportError> {
    config.validate()?;
    longboat_io::check_local_path(to).map_err(SnapshotError::Io)?;
    let disk = NamedDisk::wrap(&(Arc::new(RealDisk) as SharedDisk));
    // Check that a store exists first, because opening a wrong directory would create a new store there.
    if !disk.exists(&config.data_dir.join(STORE_FILE)).map_err(longboat_logdb::OpenError::from)? {
        return Err(ExportError::NoStore { dir: config.data_dir.clone() });
    }
    let Opened { mut log, groups, .. } = SharedLog::open(Arc::clone(&disk), config.log())?;
    let store = SnapshotStore::new(disk, config.data_dir.join("snapshots"));
    let state = groups.into_iter().find(|s| s.group == group && !s.removed);
    let newest = state.and_then(|state| Some((state.snapshot.as_ref()?.meta.pos.index, state)));
    let (index, state) = newest.ok_or(ExportError::NoSnapshot(group))?;
    if !allows_stale && may_have_writes_after(&*log.reader(), &state, index) {
        return Err(ExportError::Stale { group, index });
    }
    let (dir, last_index) = (store.export((group, state.bootstrap.replica), index, to)?, state.last.index);
    // An intact snapshot must remain exportable from a store whose log is corrupt.
    let lineage = stored_lineage(&store, &*log.reader(), &state).unwrap_or_else(|error| {
        tracing::warn!(%error, "the group may have split after the exported snapshot");
        Default::default()
    });
    let later_splits: Vec<_> = lineage.children().iter().copied().filter(|split| split.index > index).collect();
    // The export wrote nothing to the store, so a failure to seal it does not fail the export.
    if let Err(error) = log.close() {
        tracing::warn!(%error, "failed to seal the log store after the export");
    }
    Ok(Exported { dir, index, last_index: last_index.max(index), later_splits })
}
