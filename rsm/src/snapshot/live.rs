//! Streams an on-disk state machine's snapshot to a follower as it is produced, without a file on the sender.

use super::encoder::Encoder;
use super::error::SnapshotError;
use super::external::FileCopy;
use super::format::{Section, SnapshotHeader};
use super::jobs::{Watched, run_user_code};
use super::state_check::{Noting, StateProof};
use super::transfer::{Chunk, TransferKey};
use crate::files::{NamedFile, SnapshotFiles};
use crate::machine::{SavePart, SaveView, StopSignal};
use bytes::BytesMut;
use longboat_io::{Progress, SharedDisk};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The most bytes that a state machine may write in one part. The limit bounds the memory of a transfer.
const PART_BYTES_MAX: usize = 32 << 20;

/// A snapshot being streamed. It buffers one chunk and the rest of the current part.
///
/// The stream cannot rewind: a transfer that lost a chunk restarts with a new view.
pub struct LiveSnapshot {
    view: Box<dyn SaveView>,
    encoder: Encoder,
    header: SnapshotHeader,
    /// Encoded bytes that have not been sent.
    made: BytesMut,
    offset: u64,
    /// The disk of the view's external files.
    disk: SharedDisk,
    /// The external files that remain to be copied once the state is written. `None` until then.
    files: Option<std::vec::IntoIter<NamedFile>>,
    copy: Option<FileCopy>,
    whole: bool,
    sent: bool,
    /// If set, the stream fails if the state machine has written no state, in this or an earlier save. This detects a
    /// `save` that is only a stub.
    proof: Option<StateProof>,
    stop: Arc<AtomicBool>,
    progress: Arc<Progress>,
}

/// A writer that encodes blocks in memory until `stop` is set.
struct Blocks<'a> {
    encoder: &'a mut Encoder,
    made: &'a mut BytesMut,
    stop: &'a AtomicBool,
}

impl io::Write for Blocks<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(io::Error::other(SnapshotError::Stopped));
        }
        if self.made.len() > PART_BYTES_MAX {
            let text = format!("save_part wrote more than {PART_BYTES_MAX} bytes in one call; write smaller parts");
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
        }
        self.encoder.write(bytes, self.made).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl LiveSnapshot {
    /// Starts streaming `view`, until `stop` is set. Fails if the header is too large.
    pub fn new(
        view: Box<dyn SaveView>,
        header: SnapshotHeader,
        disk: SharedDisk,
        stop: Arc<AtomicBool>,
    ) -> Result<Self, SnapshotError> {
        let mut made = BytesMut::new();
        let encoder = Encoder::begin(&header, &mut made)?;
        let progress = Arc::default();
        Ok(Self {
            view,
            encoder,
            header,
            made,
            offset: 0,
            disk,
            files: None,
            copy: None,
            whole: false,
            sent: false,
            proof: None,
            stop,
            progress,
        })
    }

    pub(super) fn requiring(self, proof: Option<StateProof>) -> Self {
        Self { proof, ..self }
    }

    /// Writes the session section, whose length is in the header. Call this before the first chunk is taken.
    pub(super) fn write_sessions(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.encoder.enter(Section::Sessions, &mut self.made)?;
        self.encoder.write(bytes, &mut self.made)?;
        self.encoder.enter(Section::State, &mut self.made)
    }

    /// The view's progress, for stall detection.
    pub fn progress(&self) -> &Arc<Progress> {
        &self.progress
    }

    /// Identifies the transfer. The length of the transfer is unknown until the transfer ends.
    pub fn key(&self) -> TransferKey {
        TransferKey { group: self.header.group, pos: self.header.meta.pos, total_bytes: 0 }
    }

    /// The file header.
    pub fn header(&self) -> &SnapshotHeader {
        &self.header
    }

    /// Returns the next chunk of at most `bytes_max` bytes, or `None` after the last.
    ///
    /// # Errors
    /// Returns the state machine's error or [`SnapshotError::Stopped`]. Either error ends the transfer.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Chunk>, SnapshotError> {
        assert!(bytes_max > 0, "a chunk has at least one byte");
        if self.sent {
            return Ok(None);
        }
        while !self.whole && self.made.len() <= bytes_max {
            self.make_part()?;
        }
        let data = self.made.split_to(self.made.len().min(bytes_max)).freeze();
        let offset = self.offset;
        self.offset += data.len() as u64;
        self.sent = self.whole && self.made.is_empty();
        Ok(Some(Chunk { offset, data, last: self.sent }))
    }

    fn make_part(&mut self) -> Result<(), SnapshotError> {
        if self.stop.load(Ordering::Relaxed) {
            return Err(SnapshotError::Stopped);
        }
        let Some(files) = &mut self.files else { return self.write_state() };
        if let Some(copy) = &mut self.copy {
            if !copy.step(&mut self.encoder, &mut self.made)? {
                self.copy = None;
            }
        } else if let Some(file) = files.next() {
            self.copy = Some(FileCopy::begin(&self.disk, &file, &mut self.encoder, &mut self.made)?);
        } else {
            let footer = self.encoder.end(&mut self.made)?;
            self.made.extend_from_slice(&footer);
            self.whole = true;
        }
        Ok(())
    }

    fn write_state(&mut self) -> Result<(), SnapshotError> {
        let Self { view, encoder, made, stop, progress, .. } = self;
        let (mut part, mut files) = (SavePart::Done, SnapshotFiles::default());
        let signal = StopSignal::new(Arc::clone(stop));
        let mut blocks = Noting::new(Blocks { encoder, made, stop });
        let written = run_user_code(progress, || {
            part = view.write_part_until(&mut Watched { inner: &mut blocks, progress }, &signal)?;
            if part == SavePart::Done && !signal.is_set() { view.files(&mut files) } else { Ok(()) }
        });
        let has_state = blocks.has_state(&files);
        if self.stop.load(Ordering::Relaxed) {
            return Err(SnapshotError::Stopped);
        }
        written?;
        self.proof.as_ref().map_or(Ok(()), |proof| proof.note(has_state, part))?;
        self.files = (part == SavePart::Done).then(|| files.into_files().into_iter());
        Ok(())
    }
}

impl std::fmt::Debug for LiveSnapshot {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LiveSnapshot").field("key", &self.key()).field("offset", &self.offset).finish_non_exhaustive()
    }
}
