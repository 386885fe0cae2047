//! Snapshot errors.

use longboat_raft::{GroupId, Index, sometimes};
use std::io;
use std::path::PathBuf;

/// An error while saving, reading, transferring or importing a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// A file operation failed. Partial files are removed, and the snapshot can be retried.
    #[error("snapshot file: {0}")]
    Io(#[from] io::Error),
    /// The disk has lost the file's data. This is handled like corruption.
    #[error("the disk can't read the snapshot: {0}")]
    Unreadable(#[source] io::Error),
    /// The file is corrupt, truncated or not a snapshot.
    #[error("snapshot is corrupt: {0}")]
    Corrupt(String),
    /// The file uses a format version or option that this build does not support.
    #[error("snapshot has {what} {found}, this build reads up to {supported}")]
    Unsupported {
        /// The name of the unsupported field.
        what: &'static str,
        /// The file's value.
        found: u64,
        /// The highest supported value.
        supported: u64,
    },
    /// The export directory does not exist. It is never created implicitly, so a mistyped path cannot fill a disk.
    #[error("export directory {0} does not exist")]
    ExportDirectory(PathBuf),
    /// The file belongs to a different group or log index.
    #[error("snapshot is of group {found_group} at index {found_index}, not of group {group} at index {index}")]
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
    /// A received chunk starts after the first missing byte. It was ignored; resend from `expected`.
    #[error("snapshot chunk at {found} leaves a gap, the next byte is {expected}")]
    Gap {
        /// The offset of the first missing byte.
        expected: u64,
        /// The offset of the chunk.
        found: u64,
    },
    /// The snapshot holds only metadata, and the state machine's storage lacks the corresponding state.
    #[error("the snapshot holds no state: {0}")]
    Behind(String),
    /// The user's state machine returned an error.
    #[error("state machine failed: {0}")]
    Machine(String),
    /// The user's state machine panicked.
    #[error("state machine panicked: {0}")]
    Panicked(String),
    /// The snapshot cannot be exported or imported, because it holds only the metadata of a witness or an on-disk state
    /// machine.
    #[error("the snapshot holds no state: it is of an on-disk state machine, or of a witness")]
    Stateless,
    /// The disk is nearly full. The remaining space is reserved for the log, which the host needs to make progress.
    #[error("the disk has no room for snapshots: what is left is for the log")]
    NoRoom,
    /// The operation was cancelled.
    #[error("stopped before the snapshot was finished")]
    Stopped,
}

impl SnapshotError {
    /// Returns whether the fault lies with this snapshot alone, so that recovery from another one may succeed.
    pub fn is_unusable(&self) -> bool {
        match self {
            Self::Corrupt(_) | Self::Mismatch { .. } | Self::Behind(_) | Self::Unreadable(_) => true,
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

    pub(crate) fn corrupt(what: impl Into<String>) -> Self {
        Self::Corrupt(what.into())
    }
}
