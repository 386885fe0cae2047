//! Copies a state machine's external file into a snapshot, one block at a time.

use super::encoder::{BlockSink, Encoder};
use super::error::SnapshotError;
use super::format::BLOCK_BYTES;
use crate::files::NamedFile;
use longboat_io::{DiskFile, NamedDisk, SharedDisk};

/// An external file that is being copied. The copy uses the length that the file had when it was opened.
pub(super) struct FileCopy {
    file: Box<dyn DiskFile>,
    bytes: u64,
    offset: u64,
    buffer: Vec<u8>,
}

impl FileCopy {
    /// Opens the file and encodes its header. No state may follow.
    pub(super) fn begin(
        disk: &SharedDisk,
        named: &NamedFile,
        encoder: &mut Encoder,
        sink: &mut dyn BlockSink,
    ) -> Result<Self, SnapshotError> {
        let file = NamedDisk::wrap(disk).open_read(&named.path)?;
        let bytes = file.len()?;
        encoder.begin_file((named.id, bytes, &named.metadata), sink)?;
        Ok(Self { file, bytes, offset: 0, buffer: vec![0; bytes.min(BLOCK_BYTES as u64) as usize] })
    }

    /// Encodes the next block. Returns whether another follows.
    pub(super) fn step(&mut self, encoder: &mut Encoder, sink: &mut dyn BlockSink) -> Result<bool, SnapshotError> {
        let part = &mut self.buffer[..(self.bytes - self.offset).min(BLOCK_BYTES as u64) as usize];
        self.file.read_exact_at(part, self.offset)?;
        self.offset += part.len() as u64;
        encoder.write(part, sink)?;
        Ok(self.offset < self.bytes)
    }
}
