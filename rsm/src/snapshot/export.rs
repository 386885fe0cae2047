//! Exported snapshots: self-contained directories that can be copied, inspected, verified and imported.
//!
//! An export holds the snapshot file and a metadata file with the snapshot's header, length and checksum. The two files
//! are checked against each other, so a change to either is detected.

use super::error::SnapshotError;
use super::format::{CRC_BYTES, SnapshotHeader, encode_header, u16_at, u32_at};
use super::reader::{FileEntry, SnapshotReader, lineage_of};
use super::store::FILE_NAME;
use crate::cursor::check_tables;
use crate::lineage::Lineage;
use crc32c::crc32c;
use longboat_io::disk::{DiskFile, NamedDisk, SharedDisk};
use longboat_raft::{GroupId, Index};
use std::path::{Path, PathBuf};

pub(crate) const METADATA_NAME: &str = "snapshot.meta";
const MAGIC: [u8; 8] = *b"LBEXPORT";
const VERSION: u16 = 1;
/// The size of the metadata's fixed fields: magic, version, padding, header length, snapshot file length, snapshot file
/// checksum, padding.
const FIXED_BYTES: usize = 32;
/// The most metadata bytes that are compared. Larger than any header.
const METADATA_BYTES_MAX: u64 = 2 << 20;

/// The name of an export's directory, which is created inside the directory that the user chose.
pub(crate) fn dir_name(group: GroupId, index: Index) -> String {
    format!("snapshot-{group}-{index}")
}

/// The directory that exporting this group and index to `dir` creates.
pub fn export_path(dir: &Path, group: GroupId, index: Index) -> PathBuf {
    dir.join(dir_name(group, index))
}

/// A summary of an exported snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Inspection {
    /// The file header.
    pub header: SnapshotHeader,
    /// The size of the file.
    pub file_bytes: u64,
    /// The decompressed size of the contents.
    pub state_bytes: u64,
    /// The number of client sessions in the snapshot.
    pub sessions: usize,
    /// The group's parent and children.
    pub lineage: Lineage,
    /// The external files in the snapshot.
    pub files: Vec<FileEntry>,
}

/// Verifies every byte of an exported snapshot and returns its header.
pub fn verify_export(disk: &SharedDisk, dir: &Path) -> Result<SnapshotHeader, SnapshotError> {
    let mut reader = open_export(disk, dir)?;
    reader.drain()?;
    Ok(reader.header().clone())
}

/// The parent and children that an export names. Does not read its state.
///
/// # Errors
/// As [`open_export`].
pub fn export_lineage(disk: &SharedDisk, dir: &Path) -> Result<Lineage, SnapshotError> {
    open_export(disk, dir)?.lineage()
}

/// Opens an exported snapshot and checks its header and footer against the metadata file.
///
/// # Errors
/// Fails if a file is missing or corrupt, or the two do not match.
pub fn open_export(disk: &SharedDisk, dir: &Path) -> Result<SnapshotReader, SnapshotError> {
    longboat_io::check_local_path(dir)?;
    open_export_anywhere(disk, dir)
}

/// Like [`open_export`], for a disk whose paths may be URLs.
///
/// # Errors
/// As [`open_export`].
pub fn open_export_anywhere(disk: &SharedDisk, dir: &Path) -> Result<SnapshotReader, SnapshotError> {
    let disk = NamedDisk::wrap(disk);
    open_export_with(|name| disk.open_read(&dir.join(name)))
}

/// Like [`open_export`], with a function that opens each file of the export by its name.
///
/// # Errors
/// As [`open_export`].
pub fn open_export_with(
    mut open: impl FnMut(&str) -> std::io::Result<Box<dyn DiskFile>>,
) -> Result<SnapshotReader, SnapshotError> {
    let reader = SnapshotReader::new(open(FILE_NAME)?)?;
    let file = open(METADATA_NAME)?;
    let expected = encode_metadata(&reader)?;
    if file.len()? != expected.len() as u64 {
        return Err(SnapshotError::corrupt("snapshot.meta has the wrong length"));
    }
    let mut found = vec![0; expected.len()];
    file.read_exact_at(&mut found, 0)?;
    check_version(&found)?;
    if found != expected {
        return Err(SnapshotError::corrupt("snapshot.meta does not match snapshot.bin"));
    }
    Ok(reader)
}

/// Whether `other` is an intact copy of the export in `one`, judged by the length and checksum in their metadata.
pub(crate) fn is_same(disk: &SharedDisk, one: &Path, other: &Path) -> bool {
    let metadata = |dir: &Path| -> std::io::Result<Vec<u8>> {
        let file = disk.open_read(&dir.join(METADATA_NAME))?;
        let mut bytes = vec![0; usize::try_from(file.len()?.min(METADATA_BYTES_MAX)).expect("bounded above")];
        file.read_exact_at(&mut bytes, 0)?;
        Ok(bytes)
    };
    let is_equal = matches!((metadata(one), metadata(other)), (Ok(one), Ok(other)) if one == other);
    is_equal && verify_export(disk, other).is_ok()
}

/// Verifies every byte of an exported snapshot and summarizes its contents.
pub fn inspect_export(disk: &SharedDisk, dir: &Path) -> Result<Inspection, SnapshotError> {
    let mut reader = open_export(disk, dir)?;
    let table = reader.sessions()?;
    let sessions = check_tables(&table).map_err(|e| SnapshotError::corrupt(e.to_string()))?;
    let mut files = Vec::new();
    while let Some(file) = reader.next_file()? {
        files.push(file);
    }
    reader.drain()?;
    Ok(Inspection {
        header: reader.header().clone(),
        file_bytes: reader.file_bytes(),
        state_bytes: reader.state_bytes(),
        sessions,
        lineage: lineage_of(&table)?.0,
        files,
    })
}

/// Writes the metadata of the snapshot file in `dir`, durably.
pub(crate) fn write_metadata(disk: &SharedDisk, dir: &Path) -> Result<(), SnapshotError> {
    let reader = SnapshotReader::new(disk.open(&dir.join(FILE_NAME))?)?;
    let bytes = encode_metadata(&reader)?;
    let mut file = disk.create(&dir.join(METADATA_NAME))?;
    file.write_all_at(&bytes, 0)?;
    Ok(file.sync_data()?)
}

fn encode_metadata(reader: &SnapshotReader) -> Result<Vec<u8>, SnapshotError> {
    let (header, _) = encode_header(reader.header(), reader.block_bytes())?;
    let mut out = Vec::with_capacity(FIXED_BYTES + header.len() + CRC_BYTES);
    out.extend_from_slice(&MAGIC);
    out.extend_from_slice(&VERSION.to_le_bytes());
    out.extend_from_slice(&0u16.to_le_bytes());
    out.extend_from_slice(&(header.len() as u32).to_le_bytes());
    out.extend_from_slice(&reader.file_bytes().to_le_bytes());
    out.extend_from_slice(&reader.whole_crc().to_le_bytes());
    out.extend_from_slice(&0u32.to_le_bytes());
    assert_eq!(out.len(), FIXED_BYTES, "the parts have fixed lengths");
    out.extend_from_slice(&header);
    let crc = crc32c(&out);
    out.extend_from_slice(&crc.to_le_bytes());
    Ok(out)
}

/// Distinguishes an unsupported version from corruption.
fn check_version(bytes: &[u8]) -> Result<(), SnapshotError> {
    if bytes.len() < FIXED_BYTES + CRC_BYTES || bytes[..8] != MAGIC {
        return Err(SnapshotError::corrupt("bad magic number in snapshot.meta"));
    }
    let crc_at = bytes.len() - CRC_BYTES;
    if u32_at(bytes, crc_at) != crc32c(&bytes[..crc_at]) {
        return Err(SnapshotError::corrupt("checksum mismatch in snapshot.meta"));
    }
    match u16_at(bytes, 8) {
        VERSION => Ok(()),
        found => {
            Err(SnapshotError::Unsupported { what: "export version", found: found.into(), supported: VERSION.into() })
        }
    }
}
