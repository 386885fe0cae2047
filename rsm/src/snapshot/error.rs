//! Snapshot errors.

use longboat_raft::{GroupId, Index, sometimes};
use std::io;
use std::path::{Path, PathBuf};

/// An error while saving, reading, transferring or importing a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// A file operation failed. Partial files are removed, and the snapshot can be retried.
    #[error("snapshot I/O failed: {0}")]
    Io(#[from] io::Error),
    /// The disk has lost the file's data. The loss is handled like corruption.
    #[error("cannot read the snapshot from disk: {0}")]
    Unreadable(#[source] io::Error),
    /// The file is corrupt, truncated or not a snapshot.
    #[error("snapshot is corrupt: {0}")]
    Corrupt(String),
    /// The file uses a format version or option that this build does not support.
    #[error("snapshot has unsupported {what} {found} (this build reads up to {supported}); use a compatible release")]
    Unsupported {
        /// The name of the unsupported field.
        what: &'static str,
        /// The file's value.
        found: u64,
        /// The highest supported value.
        supported: u64,
    },
    /// The export directory does not exist. The directory is never created implicitly, so a mistyped path cannot fill a
    /// disk.
    #[error("export directory {0} does not exist; create it first")]
    ExportDirectory(PathBuf),
    /// The file belongs to a different group or log index.
    #[error("snapshot mismatch: expected group {group} at index {index}, found group {found_group} at {found_index}")]
    Mismatch {
        /// The expected group.
        group: GroupId,
        /// The expected index.
        index: Index,
        /// The group in the file.
        found_group: GroupId,
        /// The index in the file.
        found_index: Index,
    },
    /// A received chunk starts after the first missing byte. The chunk was ignored; resend from `expected`.
    #[error("snapshot chunk starts at offset {found}, expected {expected}")]
    Gap {
        /// The offset of the first missing byte.
        expected: u64,
        /// The offset of the chunk.
        found: u64,
    },
    /// The snapshot holds only metadata, and the state machine's storage lacks the corresponding state.
    #[error("cannot recover from a metadata-only snapshot: {0}")]
    Behind(String),
    /// The state machine cannot recover yet, because another group on this host still owns the snapshot's keys.
    #[error("the recovery is deferred: {0}")]
    Deferred(String),
    /// The state machine needs a newer snapshot, because another group has taken over some of this snapshot's keys.
    #[error("the snapshot is obsolete: {0}")]
    Obsolete(String),
    /// The user's state machine returned an error.
    #[error("state machine failed: {0}")]
    Machine(String),
    /// The user's state machine panicked.
    #[error("state machine panicked: {0}")]
    Panicked(String),
    /// The snapshot cannot be exported or imported, because it holds only the metadata of a witness or an on-disk state
    /// machine.
    #[error("the snapshot holds no state (witness or on-disk state machine); export from a running full replica")]
    Stateless,
    /// The state machine failed to write its state, or wrote nothing, for a snapshot that the application did not
    /// request.
    #[error("the state machine cannot save its state: {0}")]
    NoState(String),
    /// The disk is nearly full. The remaining space is reserved for the log, which the host needs to make progress.
    #[error("not enough disk space for a snapshot (the rest is reserved for the log); free some space")]
    NoDiskSpace,
    /// The operation was cancelled.
    #[error("the snapshot operation was cancelled")]
    Stopped,
}

impl SnapshotError {
    /// Returns whether the fault lies with this snapshot alone, so that recovery from another snapshot may succeed.
    pub fn is_unusable(&self) -> bool {
        match self {
            Self::Corrupt(_) | Self::Mismatch { .. } | Self::Behind(_) | Self::Unreadable(_) => true,
            Self::Obsolete(_) => true,
            Self::Io(error) => error.kind() == io::ErrorKind::NotFound,
            _ => false,
        }
    }

    /// Classifies a read error as data loss or as transient. A transient error stops the reader and keeps the file.
    pub(crate) fn reading(error: io::Error) -> Self {
        let lost = longboat_io::is_lost_on_disk(&error);
        sometimes!(lost, "snapshot-lost-on-the-disk");
        if lost { Self::Unreadable(error) } else { Self::Io(error) }
    }

    /// Adds the file's path to a report of corruption.
    pub(crate) fn in_file(self, path: &Path) -> Self {
        match self {
            Self::Corrupt(what) => Self::Corrupt(format!("{}: {what}", path.display())),
            other => other,
        }
    }

    pub(crate) fn corrupt(what: impl Into<String>) -> Self {
        Self::Corrupt(what.into())
    }
}
