//! Reads the state in an export, without a host.

use longboat_io::{RealDisk, SharedDisk};
use longboat_raft::{GroupId, Index};
use longboat_rsm::snapshot::{Content, SnapshotError, SnapshotReader, open_export};
use std::io::{self, Cursor, Read};
use std::path::Path;
use std::sync::Arc;

/// Reads the bytes that a state machine's `save` wrote to an export, and then the files that the state machine
/// attached.
///
/// The export may be part of a backup. Reads are blocking, and the reader holds one block in memory. The reader
/// decompresses and verifies each block before it returns any bytes of that block.
///
/// # Examples
/// ```no_run
/// use longboat::{ExportReader, StateMachine};
///
/// fn load<M: StateMachine + Default>(export: &std::path::Path) -> Result<M, Box<dyn std::error::Error>> {
///     let mut machine = M::default();
///     machine.recover(&mut ExportReader::open(export)?)?;
///     Ok(machine)
/// }
/// ```
#[derive(Debug)]
pub struct ExportReader {
    reader: SnapshotReader,
    /// The unread part of a block of the current file, once the reader has moved past the state.
    part: Option<Cursor<Vec<u8>>>,
}

/// A file that a state machine has attached to an export.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ExportedFile {
    /// The ID that was passed to [`SnapshotFiles::add`](crate::SnapshotFiles::add).
    pub id: u64,
    /// The metadata that was passed with that ID.
    pub metadata: Vec<u8>,
    /// The size of the file.
    pub bytes: u64,
}

impl ExportReader {
    /// Opens the export in `dir`.
    ///
    /// # Errors
    /// Fails if the export is unreadable, is truncated, holds no state or has an unsupported version.
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, SnapshotError> {
        let reader = open_export(&(Arc::new(RealDisk) as SharedDisk), dir.as_ref())?;
        if reader.header().content != Content::Full {
            return Err(SnapshotError::Stateless);
        }
        Ok(Self { reader, part: None })
    }

    /// The group that was exported.
    pub fn group(&self) -> GroupId {
        self.reader.header().group
    }

    /// The last log index that the state covers.
    pub fn index(&self) -> Index {
        self.reader.header().meta.pos.index
    }

    /// Skips to the next attached file, whose contents the reader then returns. Returns `None` after the last file,
    /// when every byte of the export has been verified.
    ///
    /// # Errors
    /// Fails if the export is unreadable or corrupt.
    pub fn next_file(&mut self) -> Result<Option<ExportedFile>, SnapshotError> {
        self.part = Some(Cursor::default());
        let file = self.reader.next_file()?;
        Ok(file.map(|file| ExportedFile { id: file.id, metadata: file.metadata, bytes: file.bytes }))
    }
}

impl Read for ExportReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let Some(part) = &mut self.part else { return self.reader.read(out) };
        if part.position() == part.get_ref().len() as u64 {
            let next = self.reader.next_file_part().map_err(io::Error::other)?;
            *part = Cursor::new(next.unwrap_or_default().to_vec());
        }
        part.read(out)
    }
}
