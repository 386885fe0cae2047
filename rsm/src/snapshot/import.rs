//! Copies snapshots between exports and a store, without a running replica.
//!
//! An import changes the header's membership, epoch or group. Every checksum depends on the header, so the file is
//! rewritten, and the source is verified as it is read.
//!
//! Invariant: a corrupt snapshot never gets a final name. See [`super::stale_storage`] for on-disk storage.

use super::error::SnapshotError;
use super::export::{dir_name, open_export};
use super::format::{Content, SnapshotHeader};
use super::publish::Publication;
use super::reader::{SnapshotReader, lineage_of};
use super::save::SavedSnapshot;
use super::store::{FILE_NAME, SnapshotStore};
use super::writer::SnapshotWriter;
use crate::cursor::{imported_tables, split_tables};
use longboat_io::SharedDisk;
use longboat_raft::{GroupId, Index, ReplicaId};
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// Bytes of state that are copied at once.
const COPY_BYTES: usize = 256 << 10;

/// What an import keeps of an export's session section, which holds the lineage, the client sessions and the change
/// stream cursors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keep {
    /// Everything, because the import continues the same group.
    All,
    /// Only the client sessions: a new group has neither the splits nor the change stream of the exported group.
    Sessions,
}

/// A complete, durable import that is not yet published. Dropping it removes its files and leaves the store unchanged.
#[derive(Debug)]
pub struct StagedImport {
    publication: Publication,
    /// Declared last, so that the temporary files are removed first.
    dir: ReplicaDir,
}

/// The directory of the replica that an import is for. Dropping this guard removes the directory if it is empty. The
/// replica may never be created, and nothing else would remove the directory before the next start.
#[derive(Debug)]
struct ReplicaDir {
    store: SnapshotStore,
    group: GroupId,
    replica: ReplicaId,
    is_used: bool,
}

impl Drop for ReplicaDir {
    fn drop(&mut self) {
        if !self.is_used
            && let Err(error) = self.store.remove_empty_replica(self.group, self.replica)
        {
            tracing::warn!(group = %self.group, %error, "cannot remove the directory of an abandoned import");
        }
    }
}

impl StagedImport {
    /// Marks an on-disk state machine's storage as stale from the snapshot's epoch on. Call this before writing any log
    /// store record of that epoch.
    pub fn distrust_storage(&self) -> Result<(), SnapshotError> {
        let header = self.publication.header();
        // The replica may start with a different kind of state machine than the kind that wrote the export.
        self.dir.store.distrust_storage(header.group, self.dir.replica, header.epoch)
    }

    /// Durably renames the snapshot to its final name. The snapshot takes effect once the log store records it.
    pub fn publish(mut self) -> Result<SavedSnapshot, SnapshotError> {
        self.publication.complete()?;
        self.dir.is_used = true;
        Ok(SavedSnapshot { meta: self.publication.header().meta.clone(), bytes: self.publication.bytes() })
    }
}

impl SnapshotStore {
    /// The file system that exports are written to.
    pub fn export_disk(&self) -> &SharedDisk {
        &self.disk
    }

    /// Stages a copy of the export in `dir` for `replica`, with its header modified by `change`.
    ///
    /// # Errors
    /// Fails, leaving no files, if the export is corrupt or holds no state, or a write fails.
    pub fn import(
        &self,
        dir: &Path,
        replica: ReplicaId,
        change: impl FnOnce(&mut SnapshotHeader),
    ) -> Result<StagedImport, SnapshotError> {
        self.import_keeping(Keep::All, dir, replica, change)
    }

    /// Like [`SnapshotStore::import`], but keeps only the selected part of the session section.
    ///
    /// # Errors
    /// As [`SnapshotStore::import`].
    pub fn import_keeping(
        &self,
        keep: Keep,
        dir: &Path,
        replica: ReplicaId,
        change: impl FnOnce(&mut SnapshotHeader),
    ) -> Result<StagedImport, SnapshotError> {
        self.import_opened(keep, open_export(&self.disk, dir)?, replica, change)
    }

    /// Like [`SnapshotStore::import_keeping`], for an export that was just opened, on any disk.
    ///
    /// # Errors
    /// As [`SnapshotStore::import`].
    pub fn import_opened(
        &self,
        keep: Keep,
        mut reader: SnapshotReader,
        replica: ReplicaId,
        change: impl FnOnce(&mut SnapshotHeader),
    ) -> Result<StagedImport, SnapshotError> {
        let mut header = reader.header().clone();
        if header.content != Content::Full {
            return Err(SnapshotError::Stateless);
        }
        change(&mut header);
        let section = reader.sessions()?;
        let (lineage, tables) = lineage_of(&section)?;
        let sessions = match keep {
            Keep::All => imported_tables(tables.to_vec(), header.epoch, header.meta.pos.index)
                .map(|tables| lineage.prepend_to(tables)),
            Keep::Sessions => split_tables(tables).map(|(sessions, _)| sessions.to_vec()),
        };
        let sessions = sessions.map_err(|error| SnapshotError::corrupt(error.to_string()))?;
        header.session_bytes = sessions.len() as u64;
        let dir = ReplicaDir { store: self.clone(), group: header.group, replica, is_used: false };
        let mut writer = self.begin(header, replica, Arc::default())?;
        copy(&sessions, &mut reader, &mut writer)?;
        let mut publication = writer.finish()?;
        publication.write()?;
        Ok(StagedImport { publication, dir })
    }

    /// Exports a snapshot of this store to a new subdirectory of `to`, and returns that subdirectory.
    ///
    /// # Errors
    /// Fails if the snapshot is corrupt or holds no state. Also fails if `to` does not exist, or already has an export
    /// of this group and index.
    pub fn export(
        &self,
        (group, replica): (GroupId, ReplicaId),
        index: Index,
        to: &Path,
    ) -> Result<PathBuf, SnapshotError> {
        let source = self.snapshot_dir(group, replica, index).join(FILE_NAME);
        let mut reader = self.open(group, replica, index).map_err(|error| error.in_file(&source))?;
        let header = reader.header().clone();
        if header.content != Content::Full {
            return Err(SnapshotError::Stateless);
        }
        let mut writer = self.begin_export(to, header, replica, Arc::default())?;
        let copied = reader.sessions().and_then(|sessions| copy(&sessions, &mut reader, &mut writer));
        copied.map_err(|error| error.in_file(&source))?;
        writer.finish()?.complete()?;
        Ok(to.join(dir_name(group, index)))
    }
}

/// Writes the session section, and copies what comes after it.
fn copy(sessions: &[u8], reader: &mut SnapshotReader, writer: &mut SnapshotWriter) -> Result<(), SnapshotError> {
    writer.write_sessions(sessions)?;
    let mut buffer = vec![0; COPY_BYTES];
    loop {
        let read = reader.read(&mut buffer);
        if let Some(failure) = reader.take_failure() {
            return Err(failure);
        }
        let bytes = read?;
        if bytes == 0 {
            break;
        }
        let written = io::Write::write_all(writer, &buffer[..bytes]);
        if let Some(failure) = writer.take_failure() {
            return Err(failure);
        }
        written?;
    }
    while let Some(file) = reader.next_file()? {
        writer.begin_file(file.id, file.bytes, &file.metadata)?;
        let mut bytes = 0;
        while let Some(part) = reader.next_file_part()? {
            bytes += part.len() as u64;
            writer.write_file_part(part)?;
        }
        if bytes != file.bytes {
            return Err(SnapshotError::corrupt(format!("length mismatch in external file {}", file.id)));
        }
    }
    // Verify the footer, which covers everything before it.
    reader.drain()
}
