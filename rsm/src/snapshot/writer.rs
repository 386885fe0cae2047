//! Writes a snapshot file block by block into a temporary directory.

use super::encoder::{BlockSink, Encoder};
use super::error::SnapshotError;
use super::external::FileCopy;
use super::format::{Section, SnapshotHeader};
use super::publish::{Destination, Publication, TempDir};
use super::spool::Spool;
use super::writeback::Writeback;
use longboat_io::disk::SharedDisk;
use longboat_io::{DiskFile, Throttle};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// The rate limiter's charge for a snapshot's syncs (file, directory, parent), which occupy the disk however small the
/// snapshot is.
const SYNCS_BYTES: usize = 256 << 10;

/// This much of a snapshot is written even when the disk is nearly full. A small snapshot frees more space in the log
/// than the snapshot uses, and is the only way out when the log has filled the disk.
const SPACE_EXEMPT_BYTES: u64 = 1 << 20;

/// A snapshot being written. Dropping it removes its files.
///
/// After an error every write fails, so a state machine that ignores the error cannot publish an incomplete file.
#[derive(Debug)]
pub struct SnapshotWriter {
    sink: FileSink,
    header: SnapshotHeader,
    encoder: Encoder,
    failed: bool,
    /// The first error, kept because the state machine may swallow it.
    failure: Option<SnapshotError>,
}

/// Appends to the file, checking for cancellation before each block or block header.
#[derive(Debug)]
struct FileSink {
    target: Target,
    stop: Arc<AtomicBool>,
    throttle: Option<Throttle>,
}

/// Where a snapshot's bytes go.
#[derive(Debug)]
pub(super) enum Target {
    File(OpenFile),
    /// An export whose directory has not been touched yet.
    Spool(Spool),
}

/// The file in its temporary directory.
#[derive(Debug)]
pub(super) struct OpenFile {
    dest: Destination,
    temp: TempDir,
    file: Box<dyn DiskFile>,
    offset: u64,
    writeback: Writeback,
}

impl OpenFile {
    pub(super) fn new((dest, temp, file): (Destination, TempDir, Box<dyn DiskFile>)) -> Self {
        Self { dest, temp, file, offset: 0, writeback: Writeback::default() }
    }

    /// Creates the export's file, and copies the bytes that `spool` has buffered into it.
    fn from_spool(spool: &Spool, stop: &AtomicBool) -> Result<Self, SnapshotError> {
        let mut file = Self::new(spool.dest.store.begin_export_file(spool.dest.clone())?);
        spool.copy(|bytes| check_stop(stop).and_then(|()| file.append(bytes)))?;
        Ok(file)
    }

    fn append(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        // Exports are exempt, because they may be on another disk.
        if self.offset >= SPACE_EXEMPT_BYTES && self.dest.export.is_none() {
            self.dest.store.check_space()?;
        }
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        self.writeback.wrote(&*self.file, self.offset);
        Ok(())
    }
}

impl BlockSink for FileSink {
    fn put(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        check_stop(&self.stop)?;
        if let Some(throttle) = &self.throttle {
            throttle.pay(bytes.len());
        }
        match &mut self.target {
            Target::File(file) => file.append(bytes),
            Target::Spool(spool) => {
                if !spool.push(bytes) {
                    let mut file = OpenFile::from_spool(spool, &self.stop)?;
                    file.append(bytes)?;
                    self.target = Target::File(file);
                }
                Ok(())
            }
        }
    }
}

pub(super) fn check_stop(stop: &AtomicBool) -> Result<(), SnapshotError> {
    if stop.load(Ordering::Relaxed) { Err(SnapshotError::Stopped) } else { Ok(()) }
}

impl SnapshotWriter {
    pub(super) fn new(
        target: Target,
        throttle: Option<Throttle>,
        header: SnapshotHeader,
        stop: Arc<AtomicBool>,
    ) -> Result<Self, SnapshotError> {
        let mut sink = FileSink { target, stop, throttle };
        let encoder = Encoder::begin(&header, &mut sink)?;
        Ok(Self { sink, header, encoder, failed: false, failure: None })
    }

    /// Writes the table of sessions, which comes before anything else. The table must have the length that the header
    /// states.
    pub(crate) fn write_sessions(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        assert_eq!(bytes.len() as u64, self.header.session_bytes, "session table length differs from the header");
        self.encoder.enter(Section::Sessions, &mut self.sink)?;
        self.encoder.write(bytes, &mut self.sink)?;
        self.encoder.enter(Section::State, &mut self.sink)
    }

    /// Copies an external file at its current length. No state may be written afterwards.
    pub(crate) fn write_file(
        &mut self,
        disk: &SharedDisk,
        named: &crate::files::NamedFile,
    ) -> Result<(), SnapshotError> {
        let mut copy = FileCopy::begin(disk, named, &mut self.encoder, &mut self.sink)?;
        while copy.step(&mut self.encoder, &mut self.sink)? {}
        Ok(())
    }

    /// Begins an external file of this length. No state may be written afterwards.
    pub(crate) fn begin_file(&mut self, id: u64, bytes: u64, metadata: &[u8]) -> Result<(), SnapshotError> {
        self.encoder.begin_file((id, bytes, metadata), &mut self.sink)
    }

    /// Writes the next bytes of the current external file.
    pub(crate) fn write_file_part(&mut self, part: &[u8]) -> Result<(), SnapshotError> {
        self.encoder.write(part, &mut self.sink)
    }

    /// Ends the file and returns its publication. Fails if any write failed or the save was cancelled.
    pub fn finish(mut self) -> Result<Publication, SnapshotError> {
        if self.failed {
            return Err(self.take_failure().unwrap_or_else(failed_before));
        }
        let footer = self.encoder.end(&mut self.sink)?;
        if let Some(throttle) = &self.sink.throttle {
            throttle.pay(SYNCS_BYTES);
        }
        let OpenFile { dest, temp, file, offset, .. } = match self.sink.target {
            Target::File(file) => file,
            Target::Spool(spool) => OpenFile::from_spool(&spool, &self.sink.stop)?,
        };
        Ok(Publication::new(dest, temp, file, self.header, offset, footer))
    }

    /// Takes the first write error.
    pub(crate) fn take_failure(&mut self) -> Option<SnapshotError> {
        self.failure.take()
    }
}

impl io::Write for SnapshotWriter {
    /// Writes all of `bytes`, or fails.
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.failed {
            return Err(io::Error::other(failed_before()));
        }
        if let Err(error) = self.encoder.write(bytes, &mut self.sink) {
            let shown = io::Error::other(error.to_string());
            self.failed = true;
            self.failure = Some(error);
            return Err(shown);
        }
        Ok(bytes.len())
    }

    /// Does nothing: blocks are written when they are full, and all is made durable at the end.
    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn failed_before() -> SnapshotError {
    SnapshotError::Io(io::Error::other("an earlier write of this snapshot failed"))
}
