//! The digest that distinguishes exports. It is part of the fingerprint of a group that begins from an export.
//!
//! Replicas may write equal state in different orders, as a hash map does. So the digest hashes how often each byte
//! value occurs, and ignores the order of the bytes. Invariant: the digest is the same in every build and for every
//! compression.

use super::error::SnapshotError;
use super::export::open_export;
use longboat_io::SharedDisk;
use longboat_raft::stable_hash;
use std::io::Read;
use std::path::Path;

/// Verifies the export in `dir`, and hashes its group, epoch, log position, state and attached files.
///
/// # Errors
/// Fails if the export is unreadable or corrupt.
pub fn export_digest(disk: &SharedDisk, dir: &Path) -> Result<u64, SnapshotError> {
    let mut reader = open_export(disk, dir)?;
    let header = reader.header();
    let position = [header.group.0, header.epoch.0, header.meta.pos.term.0, header.meta.pos.index.0];
    let mut counts = [0; 256];
    let mut count = |bytes: &[u8]| bytes.iter().for_each(|&byte| counts[usize::from(byte)] += 1);
    reader.sessions()?;
    let mut buffer = [0; 16 << 10];
    loop {
        let read = reader.read(&mut buffer);
        reader.take_failure().map_or(Ok(()), Err)?;
        match read? {
            0 => break,
            bytes => count(&buffer[..bytes]),
        }
    }
    while reader.next_file()?.is_some() {
        while let Some(part) = reader.next_file_part()? {
            count(part);
        }
    }
    reader.drain()?;
    Ok(stable_hash(position.into_iter().chain(counts)))
}
