//! Reads a snapshot block by block, verifying each block before returning any of its bytes.

use super::compression::Decompressor;
use super::error::SnapshotError;
use super::format::{
    BLOCK_HEADER_BYTES, BlockHeader, FOOTER_BYTES, Footer, Layout, PREFIX_BYTES, Section, SnapshotHeader, block_seed,
    decode_header, header_bytes, u64_at,
};
use crate::descriptor::RangeDescriptor;
use crate::files::{FILE_METADATA_BYTES_MAX, FILES_MAX};
use crate::lineage::Lineage;
use crc32c::crc32c_append;
use longboat_io::DiskFile;
use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The bytes of an external file's header before its metadata: the ID and the length.
const FILE_HEAD_BYTES: usize = 16;

/// Reads a snapshot file, one block in memory at a time. Its [`io::Read`] implementation yields the state section.
#[derive(Debug)]
pub struct SnapshotReader {
    file: Box<dyn DiskFile>,
    header: SnapshotHeader,
    layout: Layout,
    footer: Footer,
    file_bytes: u64,
    /// Where the next block's header is.
    offset: u64,
    found: Footer,
    /// The current block's payload, and how many of its bytes were returned.
    block: Vec<u8>,
    taken: usize,
    /// The current block's section; `None` before the first block.
    section: Option<Section>,
    /// A compressed payload as it is in the file.
    packed: Vec<u8>,
    decompressor: Decompressor,
    files: FileCheck,
    ended: bool,
    failed: bool,
    /// The first error, kept because the state machine may swallow it.
    failure: Option<SnapshotError>,
    stop: Option<Arc<AtomicBool>>,
}

/// An external file in a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FileEntry {
    /// The file's ID.
    pub id: u64,
    /// The file's length.
    pub bytes: u64,
    /// The file's user-supplied metadata.
    pub metadata: Vec<u8>,
}

impl SnapshotReader {
    pub(crate) fn new(file: Box<dyn DiskFile>) -> Result<Self, SnapshotError> {
        let file_bytes = file.len().map_err(SnapshotError::reading)?;
        if file_bytes < (PREFIX_BYTES + FOOTER_BYTES) as u64 {
            return Err(SnapshotError::corrupt(format!("file is too short ({file_bytes} bytes)")));
        }
        let mut prefix = [0; PREFIX_BYTES];
        file.read_exact_at(&mut prefix, 0).map_err(SnapshotError::reading)?;
        let bytes = header_bytes(&prefix)?;
        if file_bytes < (bytes + FOOTER_BYTES) as u64 {
            return Err(SnapshotError::corrupt("file ends within its header"));
        }
        let mut head = vec![0; bytes];
        file.read_exact_at(&mut head, 0).map_err(SnapshotError::reading)?;
        let parsed = decode_header(&head)?;
        let mut end = [0; FOOTER_BYTES];
        file.read_exact_at(&mut end, file_bytes - FOOTER_BYTES as u64).map_err(SnapshotError::reading)?;
        let footer = Footer::decode(&parsed.layout, &end)?;
        if footer.file_bytes(&parsed.layout) != Some(file_bytes) {
            return Err(SnapshotError::corrupt("the footer does not match the file length"));
        }
        Ok(Self {
            file,
            header: parsed.header,
            layout: parsed.layout,
            footer,
            file_bytes,
            offset: bytes as u64,
            found: Footer::begin(&parsed.layout),
            block: Vec::new(),
            taken: 0,
            section: None,
            packed: Vec::new(),
            decompressor: Decompressor::default(),
            files: FileCheck::default(),
            ended: false,
            failed: false,
            failure: None,
            stop: None,
        })
    }

    /// The file header.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The size of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The decompressed size of the session table, state and external files.
    pub fn state_bytes(&self) -> u64 {
        self.footer.raw_bytes
    }

    /// The checksum of the whole file.
    pub fn whole_crc(&self) -> u32 {
        self.footer.whole_crc
    }

    pub(crate) fn block_bytes(&self) -> usize {
        self.layout.block_bytes
    }

    /// Once `stop` is set, reading fails from the next block on.
    pub fn stop_with(&mut self, stop: Arc<AtomicBool>) {
        self.stop = Some(stop);
    }

    /// Reads the session table. Call this first; later calls return an empty table.
    pub fn sessions(&mut self) -> Result<Vec<u8>, SnapshotError> {
        // The length has already been checked against its limit. Memory is allocated only as data arrives.
        let mut table = Vec::new();
        if self.section.is_none() {
            while self.fill(Section::Sessions)? {
                table.extend_from_slice(&self.block[self.taken..]);
                self.taken = self.block.len();
            }
            if table.len() as u64 != self.header.session_bytes {
                return Err(SnapshotError::corrupt("the session table length does not match the header"));
            }
        }
        Ok(table)
    }

    /// Reads the session section in place of [`SnapshotReader::sessions`], and returns its lineage.
    ///
    /// # Errors
    /// If the section is corrupt or cannot be read.
    pub fn lineage(&mut self) -> Result<Lineage, SnapshotError> {
        Ok(lineage_of(&self.sessions()?)?.0)
    }

    /// Like [`SnapshotReader::lineage`], and also returns the range descriptor, if the state machine reports one.
    ///
    /// # Errors
    /// If the section is corrupt or cannot be read.
    pub fn lineage_and_descriptor(&mut self) -> Result<(Lineage, Option<RangeDescriptor>), SnapshotError> {
        let section = self.sessions()?;
        Ok((lineage_of(&section)?.0, descriptor_of(&section)?))
    }

    /// Skips to the next external file. Returns `None` after the last.
    pub fn next_file(&mut self) -> Result<Option<FileEntry>, SnapshotError> {
        for passed in [Section::Sessions, Section::State, Section::FileData] {
            while self.fill(passed)? {
                self.taken = self.block.len();
            }
        }
        if !self.fill(Section::FileHead)? {
            return Ok(None);
        }
        if self.taken > 0 {
            return Err(SnapshotError::corrupt("invalid external file header"));
        }
        let (id, bytes) = (u64_at(&self.block, 0), u64_at(&self.block, 8));
        self.taken = self.block.len();
        Ok(Some(FileEntry { id, bytes, metadata: self.block[FILE_HEAD_BYTES..].to_vec() }))
    }

    /// Reads the next part of the current external file. Returns `None` at its end.
    pub fn next_file_part(&mut self) -> Result<Option<&[u8]>, SnapshotError> {
        if !self.fill(Section::FileData)? {
            return Ok(None);
        }
        let from = std::mem::replace(&mut self.taken, self.block.len());
        Ok(Some(&self.block[from..]))
    }

    /// Verifies the rest of the file, including the footer. Also fails if an earlier read failed.
    pub fn drain(&mut self) -> Result<(), SnapshotError> {
        self.taken = self.block.len();
        while self.next_block()? {
            self.taken = self.block.len();
        }
        Ok(())
    }

    /// Takes the first read error.
    pub(crate) fn take_failure(&mut self) -> Option<SnapshotError> {
        self.failure.take()
    }

    /// Returns the underlying file.
    pub(crate) fn into_file(self) -> Box<dyn DiskFile> {
        self.file
    }

    /// Returns whether data of `section` is available, reading a block if necessary.
    fn fill(&mut self, section: Section) -> Result<bool, SnapshotError> {
        if self.taken == self.block.len() && !self.next_block()? {
            return Ok(false);
        }
        Ok(self.section == Some(section))
    }

    /// Reads the next block. Returns `false` at the end, after verifying the footer.
    fn next_block(&mut self) -> Result<bool, SnapshotError> {
        if self.failed {
            return Err(SnapshotError::corrupt("an earlier block could not be read"));
        }
        let read = self.read_block();
        self.failed = read.is_err();
        if self.failed {
            self.block.clear();
            self.taken = 0;
        }
        read
    }

    fn read_block(&mut self) -> Result<bool, SnapshotError> {
        if self.ended {
            return Ok(false);
        }
        if self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed)) {
            return Err(SnapshotError::Stopped);
        }
        let number = self.found.blocks;
        let footer_offset = self.file_bytes - FOOTER_BYTES as u64;
        if self.offset == footer_offset {
            if self.found != self.footer {
                return Err(SnapshotError::corrupt("the footer does not match the blocks"));
            }
            self.files.end_file()?;
            self.ended = true;
            return Ok(false);
        }
        let room = (footer_offset - self.offset).checked_sub(BLOCK_HEADER_BYTES as u64);
        let room = room.ok_or_else(|| SnapshotError::corrupt(format!("invalid length of block {number}")))?;
        let mut head = [0; BLOCK_HEADER_BYTES];
        self.file.read_exact_at(&mut head, self.offset).map_err(SnapshotError::reading)?;
        let block = BlockHeader::decode(&self.layout, number, self.section, &head)?;
        if u64::from(block.stored) > room {
            return Err(SnapshotError::corrupt(format!("invalid length of block {number}")));
        }
        let stored = if block.is_packed() { &mut self.packed } else { &mut self.block };
        stored.resize(block.stored as usize, 0);
        self.file.read_exact_at(stored, self.offset + BLOCK_HEADER_BYTES as u64).map_err(SnapshotError::reading)?;
        let crc = crc32c_append(block_seed(&self.layout, number, &head), stored);
        if crc != block.crc {
            return Err(SnapshotError::corrupt(format!("checksum mismatch in block {number}")));
        }
        if block.is_packed() {
            let raw = block.raw as usize;
            self.decompressor.unpack(self.layout.compression, &self.packed, raw, &mut self.block)?;
        }
        self.files.add(block.section, &self.block)?;
        self.found.add(&head);
        self.section = Some(block.section);
        self.taken = 0;
        self.offset += BLOCK_HEADER_BYTES as u64 + u64::from(block.stored);
        Ok(true)
    }

    fn fill_state(&mut self) -> Result<bool, SnapshotError> {
        self.sessions()?;
        self.fill(Section::State)
    }
}

impl io::Read for SnapshotReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if out.is_empty() {
            return Ok(0);
        }
        match self.fill_state() {
            Ok(true) => {}
            Ok(false) => return Ok(0),
            Err(error) => {
                let shown = io::Error::other(error.to_string());
                self.failure.get_or_insert(error);
                return Err(shown);
            }
        }
        let bytes = out.len().min(self.block.len() - self.taken);
        out[..bytes].copy_from_slice(&self.block[self.taken..self.taken + bytes]);
        self.taken += bytes;
        Ok(bytes)
    }
}

/// Checks that the external files stay within the limits that apply when saving, and have their stated lengths.
#[derive(Debug, Default)]
struct FileCheck {
    ids: BTreeSet<u64>,
    /// The current file, and how many of its bytes are still to come.
    id: u64,
    remaining: u64,
}

impl FileCheck {
    fn add(&mut self, section: Section, block: &[u8]) -> Result<(), SnapshotError> {
        match section {
            Section::Sessions | Section::State => Ok(()),
            Section::FileHead => self.begin_file(block),
            Section::FileData => {
                self.remaining = self.remaining.checked_sub(block.len() as u64).ok_or_else(|| self.mismatch())?;
                Ok(())
            }
        }
    }

    fn begin_file(&mut self, head: &[u8]) -> Result<(), SnapshotError> {
        self.end_file()?;
        let Some(metadata) = head.len().checked_sub(FILE_HEAD_BYTES) else {
            return Err(SnapshotError::corrupt("invalid external file header"));
        };
        let id = u64_at(head, 0);
        (self.id, self.remaining) = (id, u64_at(head, 8));
        let reason = if metadata > FILE_METADATA_BYTES_MAX {
            format!("external file {id} has {metadata} bytes of metadata, the limit is {FILE_METADATA_BYTES_MAX}")
        } else if self.ids.len() == FILES_MAX {
            format!("more than {FILES_MAX} external files")
        } else if !self.ids.insert(id) {
            format!("duplicate external file {id}")
        } else {
            return Ok(());
        };
        Err(SnapshotError::corrupt(reason))
    }

    fn end_file(&self) -> Result<(), SnapshotError> {
        if self.remaining == 0 { Ok(()) } else { Err(self.mismatch()) }
    }

    fn mismatch(&self) -> SnapshotError {
        SnapshotError::corrupt(format!("length mismatch in external file {}", self.id))
    }
}

/// The lineage of a session section, and the tables that follow it.
pub(super) fn lineage_of(section: &[u8]) -> Result<(Lineage, &[u8]), SnapshotError> {
    Lineage::split_off(section).map_err(|error| SnapshotError::corrupt(error.to_string()))
}

/// The descriptor of a session section.
pub(super) fn descriptor_of(section: &[u8]) -> Result<Option<RangeDescriptor>, SnapshotError> {
    Ok(RangeDescriptor::split_off(section).map_err(|error| SnapshotError::corrupt(error.to_string()))?.0)
}
