//! The errors of backup, verification and restore.

use super::SkippedGroup;
use crate::ImportError;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::snapshot::SnapshotError;
use std::path::PathBuf;

/// An error of a whole backup, verification or restore. A group that cannot be backed up is
/// [skipped](super::BackupManifest::skipped) instead.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// A file operation failed. The message names the path.
    #[error(transparent)]
    Io(#[from] std::io::Error),
    /// The parent of the backup directory does not exist. It is never created, so a mistyped path cannot fill a disk.
    #[error("cannot create the backup directory: {0} does not exist; create it first")]
    NoParent(PathBuf),
    /// The directory holds files but no backup.
    #[error("{0} is not empty and holds no backup; use a new or empty directory")]
    NotEmpty(PathBuf),
    /// Another backup is writing to the directory.
    #[error("another backup is writing to {0}; wait for it or use another directory")]
    InUse(PathBuf),
    /// The directory holds a backup to which nothing can be added. A backup is never overwritten.
    #[error("{0} already holds a finished backup; use a new directory for a new backup")]
    AlreadyFinished(PathBuf),
    /// The directory holds a backup of another host, another store or another epoch of a group.
    #[error("cannot resume the backup in {}: {reason}; use a new directory", dir.display())]
    CannotResume {
        /// The backup directory.
        dir: PathBuf,
        /// A description of the difference.
        reason: String,
    },
    /// The manifest is corrupt, too large or of an unsupported version.
    #[error("invalid manifest {}: {reason}", path.display())]
    Manifest {
        /// The manifest file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// The backup is running or was interrupted.
    #[error("the backup in {0} is unfinished; run the backup again with the same directory to finish it")]
    Unfinished(PathBuf),
    /// A group's export is missing, corrupt, or not the one that the manifest lists.
    #[error("group {group}: cannot use {}: {source}", dir.display())]
    Export {
        /// The group's ID.
        group: GroupId,
        /// The export's directory.
        dir: PathBuf,
        /// The underlying error.
        source: SnapshotError,
    },
    /// The backup lacks some groups of its host, and [`allow_partial`](super::RestoreOptions::allow_partial) is not set.
    #[error(
        "the backup lacks {} of its host's groups{}; allow a partial restore to continue without them",
        .0.len(), first(.0)
    )]
    Partial(Vec<SkippedGroup>),
    /// A group that was selected for the restore is not in the backup.
    #[error("group {0} is not in the backup")]
    NoSuchGroup(GroupId),
    /// The host map does not fit the backup.
    #[error("invalid host map: {0}")]
    HostMap(String),
    /// No restored group would have a member on this host.
    #[error("no group of the backup has a member on host {0}; check the host ID, or map an old host to it")]
    NothingToRestore(HostId),
    /// The data directory holds an interrupted restore of another backup, or with other options. The path is its marker.
    #[error(
        "{0} marks an interrupted restore of another backup or with other options; repeat that restore, or use an \
         empty data directory"
    )]
    OtherRestore(PathBuf),
    /// The data directory cannot be opened or written, or it rejects a group.
    #[error("cannot restore to {}: {source}", data_dir.display())]
    Import {
        /// The data directory.
        data_dir: PathBuf,
        /// The underlying error.
        source: Box<ImportError>,
    },
    /// The host closed or failed during the backup.
    #[error("the host stopped during the backup; restart it and run the backup again to resume")]
    HostStopped,
    /// The progress callback cancelled the operation. Repeat the call to resume.
    #[error("the operation was cancelled; run it again to resume")]
    Cancelled,
}

fn first(skipped: &[SkippedGroup]) -> String {
    skipped.first().map_or_else(String::new, |g| format!(", such as group {} ({})", g.group, g.reason))
}
