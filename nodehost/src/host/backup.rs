//! The blocking call that backs a host up, and the groups that a restore has left out.

use super::NodeHost;
use crate::ops::backup::BackupSource;
use crate::{BackupError, BackupOptions, BackupProgress, BackupReport, GroupId};
use longboat_cluster::backup::supervise;
use longboat_cluster::blocking::block_on;
use longboat_io::SharedDisk;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

impl NodeHost {
    /// Backs up every group of this host to `dir`, while the host keeps serving. Blocks until that is done.
    ///
    /// Each group passes a read barrier and is then exported and read back, so the backup holds every write that was
    /// acknowledged before it began. Groups are exported at different moments. A group that cannot be backed up does not
    /// fail the call: it is listed in [`skipped`](crate::BackupManifest::skipped), so check
    /// [`is_complete`](crate::BackupManifest::is_complete). That includes the groups that only other hosts have, and a
    /// split's child that is not on this host.
    ///
    /// `dir` must be new or empty, and its parent must exist. If it holds an interrupted or incomplete backup of this
    /// host, that backup is resumed: its intact exports are kept, so it dates from its first attempt.
    ///
    /// `progress` is called on this thread after each group and while waiting. Returning `Break` cancels the backup, and
    /// aborts the snapshots of the replicas that are being exported. If `dir` stops responding, only the backup waits,
    /// and reports [that](BackupProgress::stalled_ms).
    ///
    /// # Errors
    /// Fails if `dir` cannot be used, the host stops, or the backup is cancelled. Repeat the call to resume.
    pub fn backup(
        &self,
        dir: impl AsRef<Path>,
        options: BackupOptions,
        mut progress: impl FnMut(BackupProgress) -> ControlFlow<()>,
    ) -> Result<BackupReport, BackupError> {
        backup_on(self, self.inner.snapshots.export_disk(), dir.as_ref(), &options, &mut progress)
    }

    /// Returns the groups that a [restored backup](crate::restore_backup) knows and that have no replica here, sorted.
    ///
    /// They live on other hosts, or have yet to be restored from another backup. Bootstrapping one would create an empty
    /// group with the same ID, and fails with [`NotRestored`](crate::StartError::NotRestored) until you
    /// [abandon](crate::abandon_groups) it.
    pub fn unrestored_groups(&self) -> Vec<GroupId> {
        let mut groups = self.starter().map_or_else(Vec::new, |starter| starter.unrestored());
        groups.retain(|group| !self.has_replica(*group) && !self.inner.shared.factories.is_deleted(*group));
        groups
    }
}

/// Backs up with `disk` for everything but the exports. Crash tests pass their own.
///
/// # Errors
/// See [`NodeHost::backup`].
pub fn backup_on(
    host: &NodeHost,
    disk: &SharedDisk,
    path: &Path,
    options: &BackupOptions,
    progress: &mut dyn FnMut(BackupProgress) -> ControlFlow<()>,
) -> Result<BackupReport, BackupError> {
    // The backup's thread may outlast this call, and must not keep the host open.
    let (shared, store) = (Arc::clone(&host.inner.shared), host.inner.store);
    let (placement, unrestored) = (Arc::clone(host.inner.node.placement()), host.unrestored_groups());
    let (disk, dir, options) = (shared.watch_disk(disk), path.to_owned(), options.clone());
    supervise(&host.inner.shared, path, progress, move |progress| {
        let source = BackupSource {
            host: shared,
            store,
            placement,
            unrestored,
            disk,
            new_id: u64::from_le_bytes(longboat_io::random()?),
            unix_s: || SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        };
        block_on(source.back_up(&dir, &options, progress))
    })
}
