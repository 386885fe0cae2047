//! Snapshot transfer: the sender reads a file in chunks, and the receiver verifies and writes them.

use super::encoder::Encoder;
use super::error::SnapshotError;
use super::format::{Content, FOOTER_BYTES, SnapshotHeader};
use super::publish::{Destination, Publication, TempDir};
use super::store::{SnapshotStore, check_identity};
use super::verify::Verifier;
use super::writeback::Writeback;
use bytes::Bytes;
use longboat_io::{DiskFile, JobState};
use longboat_raft::{GroupId, Index, LogPos, ReplicaId};

/// Identifies the snapshot being transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TransferKey {
    /// The group.
    pub group: GroupId,
    /// The snapshot's log position.
    pub pos: LogPos,
    /// The size of the file, or zero if it is streamed and the size is unknown.
    pub total_bytes: u64,
}

/// A part of a snapshot file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The chunk's offset in the file.
    pub offset: u64,
    /// The chunk's bytes.
    pub data: Bytes,
    /// Whether the chunk ends the file.
    pub last: bool,
}

/// Where the bytes of an outgoing file come from.
#[derive(Debug)]
enum Source {
    File(Box<dyn DiskFile>),
    /// A file without blocks, built in memory.
    Bytes(Bytes),
}

/// A snapshot file being sent. Holds one chunk at a time; the file stays readable while it is open, even if it is
/// removed.
#[derive(Debug)]
pub struct OutgoingSnapshot {
    file: Source,
    key: TransferKey,
    header: SnapshotHeader,
    offset: u64,
    /// Verifies outgoing data, so that local corruption is not mistaken for a network fault.
    verifier: Verifier,
}

impl OutgoingSnapshot {
    /// Opens the replica's snapshot at `pos.index`.
    ///
    /// # Errors
    /// If the snapshot is missing or corrupt, or does not match its name.
    pub fn open(
        store: &SnapshotStore,
        group: GroupId,
        replica: ReplicaId,
        index: Index,
    ) -> Result<Self, SnapshotError> {
        let reader = store.open(group, replica, index)?;
        let header = reader.header().clone();
        let key = TransferKey { group, pos: header.meta.pos, total_bytes: reader.file_bytes() };
        Ok(Self { file: Source::File(reader.into_file()), key, header, offset: 0, verifier: Verifier::new() })
    }

    /// Builds a metadata-only snapshot for a witness. Fails if the header is too large.
    pub fn witness(header: &SnapshotHeader) -> Result<Self, SnapshotError> {
        let header =
            SnapshotHeader { content: Content::Witness, session_bytes: 0, last_command: Index::ZERO, ..header.clone() };
        let mut bytes = Vec::new();
        let footer = Encoder::begin(&header, &mut bytes)?.end(&mut bytes)?;
        bytes.extend_from_slice(&footer);
        let key = TransferKey { group: header.group, pos: header.meta.pos, total_bytes: bytes.len() as u64 };
        Ok(Self { file: Source::Bytes(Bytes::from(bytes)), key, header, offset: 0, verifier: Verifier::new() })
    }

    /// Identifies the transfer.
    pub fn key(&self) -> TransferKey {
        self.key
    }

    /// The file header.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// The next chunk, of at most `bytes_max` bytes. `None` after the last.
    ///
    /// # Errors
    /// When the file can't be read or is damaged.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Chunk>, SnapshotError> {
        assert!(bytes_max > 0, "a chunk has at least one byte");
        let bytes = (self.key.total_bytes - self.offset).min(bytes_max as u64) as usize;
        if bytes == 0 {
            return Ok(None);
        }
        let data = match &self.file {
            Source::File(file) => {
                let mut data = vec![0; bytes];
                file.read_exact_at(&mut data, self.offset).map_err(SnapshotError::reading)?;
                Bytes::from(data)
            }
            Source::Bytes(all) => all.slice(self.offset as usize..self.offset as usize + bytes),
        };
        self.verifier.feed(&data)?;
        let offset = self.offset;
        self.offset += bytes as u64;
        let last = self.offset == self.key.total_bytes;
        if last && !self.verifier.is_whole() {
            return Err(SnapshotError::corrupt("the file changed while it was sent"));
        }
        Ok(Some(Chunk { offset, data, last }))
    }
}

/// The outcome of appending a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Appended {
    /// At least part of the chunk was new.
    Taken,
    /// The whole chunk had already been received.
    Duplicate,
}

/// A snapshot being received. Dropping it before it is done removes its files.
///
/// Data is verified as it arrives. The footer is written only with the final sync, after the whole file is verified.
#[derive(Debug)]
pub struct IncomingSnapshot {
    key: TransferKey,
    /// Also holds the footer until the final sync.
    verifier: Verifier,
    state: Incoming,
}

#[derive(Debug)]
enum Incoming {
    Receiving { dest: Destination, temp: TempDir, file: Box<dyn DiskFile>, writeback: Writeback },
    Publishing(Box<Publication>),
    Failed,
}

impl IncomingSnapshot {
    /// Begins to receive.
    ///
    /// # Errors
    /// When files can't be made, or the announced size is too small for a snapshot.
    pub fn begin(store: &SnapshotStore, replica: ReplicaId, key: TransferKey) -> Result<Self, SnapshotError> {
        if (1..=FOOTER_BYTES as u64).contains(&key.total_bytes) {
            return Err(SnapshotError::corrupt(format!("announced file is too short ({} bytes)", key.total_bytes)));
        }
        let (dest, temp, file) = store.begin_file(key.group, replica, key.pos.index)?;
        let state = Incoming::Receiving { dest, temp, file, writeback: Writeback::default() };
        Ok(Self { key, verifier: Verifier::new(), state })
    }

    /// Identifies the transfer.
    pub fn key(&self) -> TransferKey {
        self.key
    }

    /// The first byte that is missing.
    pub fn received(&self) -> u64 {
        self.verifier.bytes()
    }

    /// Whether the whole file has been received and verified.
    pub fn is_complete(&self) -> bool {
        self.verifier.is_whole() && matches!(self.key.total_bytes, total if total == 0 || total == self.received())
    }

    /// The file header, once received.
    pub fn header(&self) -> Option<&SnapshotHeader> {
        self.verifier.header()
    }

    /// Appends a chunk, ignoring bytes that were already received.
    ///
    /// # Errors
    /// [`SnapshotError::Gap`] changes nothing. Any other error (corruption, a file other than the announced file, a
    /// failed write) ends the transfer and removes its files.
    pub fn append(&mut self, offset: u64, data: &[u8]) -> Result<Appended, SnapshotError> {
        let received = self.received();
        if offset > received {
            return Err(SnapshotError::Gap { expected: received, found: offset });
        }
        let known = received - offset;
        if known >= data.len() as u64 {
            return Ok(Appended::Duplicate);
        }
        let taken = self.take(received, &data[known as usize..]);
        if taken.is_err() {
            self.state = Incoming::Failed;
        }
        taken.map(|()| Appended::Taken)
    }

    fn take(&mut self, offset: u64, data: &[u8]) -> Result<(), SnapshotError> {
        let Incoming::Receiving { dest, file, writeback, .. } = &mut self.state else {
            return Err(SnapshotError::corrupt("the transfer has already ended"));
        };
        dest.store.check_space()?;
        let (bytes, total) = (data.len() as u64, self.key.total_bytes);
        if total > 0 && bytes > total - offset {
            return Err(SnapshotError::corrupt("received more bytes than announced"));
        }
        let header_known = self.verifier.header().is_some();
        self.verifier.feed(data)?;
        if !header_known && let Some(header) = self.verifier.header() {
            check_identity(header, self.key.group, self.key.pos.index)?;
            if header.meta.pos.term != self.key.pos.term {
                return Err(SnapshotError::corrupt("term differs from the one that was announced"));
            }
        }
        // Bytes that later prove to start the footer may be written here. A partial footer is never valid.
        let body =
            self.verifier.footer_offset().map_or(data.len(), |at| data.len().min(at.saturating_sub(offset) as usize));
        if body > 0 {
            file.write_all_at(&data[..body], offset)?;
            writeback.wrote(&**file, offset + body as u64);
        }
        if total > 0 && offset + bytes == total && !self.verifier.is_whole() {
            return Err(SnapshotError::corrupt("file ends before its footer"));
        }
        Ok(())
    }

    /// Makes a complete file durable and gives the file its final name, a step at a time: see [`Publication::step`].
    ///
    /// # Errors
    /// The first failure is final; the received files are removed.
    pub fn finish(&mut self) -> Result<JobState, SnapshotError> {
        if !self.is_complete() {
            return Err(SnapshotError::corrupt(format!(
                "{} of {} bytes were received",
                self.received(),
                self.key.total_bytes
            )));
        }
        self.start_publication();
        let Incoming::Publishing(publication) = &mut self.state else {
            return Err(SnapshotError::corrupt("the transfer has already ended"));
        };
        publication.step()
    }

    fn start_publication(&mut self) {
        if !matches!(self.state, Incoming::Receiving { .. }) {
            return;
        }
        if let Incoming::Receiving { dest, temp, file, .. } = std::mem::replace(&mut self.state, Incoming::Failed) {
            let header = self.verifier.header().expect("a whole file has a header").clone();
            let footer = self.verifier.footer().expect("the end of a whole file is its footer");
            let footer_offset = self.received() - FOOTER_BYTES as u64;
            let publication = Publication::new(dest, temp, file, header, footer_offset, footer);
            self.state = Incoming::Publishing(Box::new(publication));
        }
    }
}
