//! Buffers an export on this host until the state machine has written all of it. The state machine then need not wait
//! for the destination's file system.
//!
//! The first bytes stay in memory, and the rest in a temporary file of the store, which is never synced.

use super::error::SnapshotError;
use super::format::BLOCK_BYTES;
use super::publish::{Destination, TempDir};
use longboat_io::DiskFile;

/// An export up to this size stays in memory.
const MEMORY_BYTES_MAX: usize = 1 << 20;

/// How much of an export may be buffered. The rest is written straight to the export's directory.
#[derive(Clone, Copy, Debug)]
pub struct SpoolLimits {
    /// The maximum number of bytes to buffer.
    pub bytes_max: u64,
    /// The free space that must remain on the disk of the host's snapshots.
    pub free_bytes_min: u64,
}

#[derive(Debug)]
pub(super) struct Spool {
    pub(super) dest: Destination,
    limits: SpoolLimits,
    memory: Vec<u8>,
    file: Option<(Box<dyn DiskFile>, TempDir)>,
    file_bytes: u64,
}

impl Spool {
    pub(super) fn new(dest: Destination, limits: SpoolLimits) -> Self {
        Self { dest, limits, memory: Vec::new(), file: None, file_bytes: 0 }
    }

    /// Appends `bytes`, or returns false if there is no room for them.
    pub(super) fn push(&mut self, bytes: &[u8]) -> bool {
        if self.file.is_none() && self.memory.len() + bytes.len() <= MEMORY_BYTES_MAX {
            self.memory.extend_from_slice(bytes);
            return true;
        }
        let (count, SpoolLimits { bytes_max, free_bytes_min }) = (bytes.len() as u64, self.limits);
        let is_short = self.dest.store.free_bytes().is_some_and(|free| free < free_bytes_min.saturating_add(count));
        !is_short && self.file_bytes + count <= bytes_max && self.write(bytes).is_ok()
    }

    fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        let Destination { store, group, replica, index, .. } = &self.dest;
        store.check_space()?;
        let (file, _) = match &mut self.file {
            Some(open) => open,
            None => {
                let (_, temp, file) = store.begin_file(*group, *replica, *index)?;
                self.file.insert((file, temp))
            }
        };
        file.write_all_at(bytes, self.file_bytes)?;
        self.file_bytes += bytes.len() as u64;
        Ok(())
    }

    /// Passes all bytes to `put`, a block at a time.
    pub(super) fn copy(&self, mut put: impl FnMut(&[u8]) -> Result<(), SnapshotError>) -> Result<(), SnapshotError> {
        put(&self.memory)?;
        let Some((file, _)) = &self.file else { return Ok(()) };
        let mut buffer = vec![0; BLOCK_BYTES];
        for offset in (0..self.file_bytes).step_by(BLOCK_BYTES) {
            let part = &mut buffer[..(self.file_bytes - offset).min(BLOCK_BYTES as u64) as usize];
            file.read_exact_at(part, offset)?;
            put(part)?;
        }
        Ok(())
    }
}
