//! External files that a state machine includes in its snapshots.

use crate::machine::MachineError;
use std::path::{Path, PathBuf};

/// The maximum number of external files in a snapshot.
pub const FILES_MAX: usize = 4096;
/// The maximum size of one file's metadata.
pub const FILE_METADATA_BYTES_MAX: usize = 64 << 10;

/// Collects the external files to copy into a snapshot. See [`crate::StateMachine::save_files`].
#[derive(Debug, Default)]
pub struct SnapshotFiles {
    files: Vec<NamedFile>,
}

#[derive(Debug)]
pub(crate) struct NamedFile {
    pub(crate) id: u64,
    pub(crate) path: PathBuf,
    pub(crate) metadata: Vec<u8>,
}

impl SnapshotFiles {
    /// Adds the file at `path`, which is read after `save_files` returns. On recovery, [`RecoveredFiles::find`] returns
    /// it by `id`, together with `metadata`.
    ///
    /// # Errors
    /// Fails if `id` is already used, the snapshot already has 4,096 files, or `metadata` exceeds 64 KiB.
    pub fn add(&mut self, id: u64, path: impl Into<PathBuf>, metadata: &[u8]) -> Result<(), MachineError> {
        if self.files.iter().any(|f| f.id == id) {
            return Err(MachineError::user(format!("duplicate snapshot file ID {id}")));
        }
        if self.files.len() == FILES_MAX {
            return Err(MachineError::user(format!("a snapshot can include at most {FILES_MAX} files")));
        }
        if metadata.len() > FILE_METADATA_BYTES_MAX {
            let text =
                format!("file {id} has {} bytes of metadata, the limit is {FILE_METADATA_BYTES_MAX}", metadata.len());
            return Err(MachineError::user(text));
        }
        self.files.push(NamedFile { id, path: path.into(), metadata: metadata.to_vec() });
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(crate) fn into_files(self) -> Vec<NamedFile> {
        self.files
    }
}

/// The external files of a snapshot, verified and extracted to a temporary directory. See
/// [`crate::StateMachine::recover_files`].
#[derive(Debug, Default)]
pub struct RecoveredFiles {
    files: Vec<RecoveredFile>,
}

/// An external file extracted from a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredFile {
    pub(crate) id: u64,
    pub(crate) path: PathBuf,
    pub(crate) metadata: Vec<u8>,
    pub(crate) bytes: u64,
}

impl RecoveredFile {
    /// The ID passed to [`SnapshotFiles::add`].
    pub fn id(&self) -> u64 {
        self.id
    }

    /// The file's temporary path. Rename the file to keep it. The file has been synced only for an on-disk state
    /// machine.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The metadata passed to [`SnapshotFiles::add`].
    pub fn metadata(&self) -> &[u8] {
        &self.metadata
    }

    /// The file's size in bytes.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl RecoveredFiles {
    pub(crate) fn new(files: Vec<RecoveredFile>) -> Self {
        Self { files }
    }

    /// The file that was added with this id.
    pub fn find(&self, id: u64) -> Option<&RecoveredFile> {
        self.files.iter().find(|f| f.id == id)
    }

    /// All files, in the order in which they were added.
    pub fn iter(&self) -> impl Iterator<Item = &RecoveredFile> {
        self.files.iter()
    }

    /// The number of files.
    pub fn len(&self) -> usize {
        self.files.len()
    }

    /// Whether the snapshot has no files.
    pub fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Checks that the snapshot has no external files. This is the default behaviour of `recover_files`.
    ///
    /// # Errors
    /// Fails if the snapshot has external files, which means that a different state machine saved the snapshot.
    pub fn none_expected(&self) -> Result<(), MachineError> {
        match self.files.len() {
            0 => Ok(()),
            n => Err(MachineError::user(format!("the snapshot has {n} external files; implement recover_files"))),
        }
    }
}
