//! Moves an export from its spool into a bucket, on a thread of its own, and verifies the export on the way. The
//! simulator has no buckets.
//!
//! Invariants:
//! - The bytes that are uploaded are the bytes that were verified, and no object appears before all were verified.
//! - The export is also read back, unless the bucket is known to refuse a damaged upload.
//! - No thread outlives its future, so no upload follows the release of the backup's lock.

use super::contents::Export;
use super::directory::{BackupDir, ExportName};
use super::lease::{FetchError, Lease, WINDOW};
use super::service::{CHUNK_BYTES, Chunk, FILES};
use crate::blocking::block_on;
use bytes::Bytes;
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use longboat_io::DiskFile;
use longboat_rsm::snapshot::open_export_with;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{self, JoinHandle};
use std::{fmt, io};

/// An export of at most this size takes little space and memory, so many such exports can be in flight.
pub(super) const SMALL_BYTES: u64 = 2 * CHUNK_BYTES;

type PendingChunk = Pin<Box<dyn Future<Output = Result<Chunk, FetchError>> + Send>>;

pub(super) struct Transfer {
    pub(super) lease: Arc<Lease>,
    pub(super) dir: BackupDir,
    pub(super) name: ExportName,
    /// The first chunk of the first file.
    pub(super) first: Chunk,
    /// Held while a large export is read back, which takes much memory.
    pub(super) large_download: Arc<Mutex<()>>,
}

/// Waits for a thread when dropped.
struct Joined(Option<JoinHandle<()>>);

/// A file of the spool, which is uploaded as it is read. A reader may look at the last chunk at any time, and must read
/// the rest in order.
struct Stream {
    lease: Arc<Lease>,
    file: usize,
    upload: Box<dyn DiskFile>,
    /// The bytes that were last given to `upload`, and their end.
    current: Bytes,
    end: u64,
    /// The requests for the chunks that follow.
    ahead: VecDeque<PendingChunk>,
    tail: Bytes,
    tail_start: u64,
}

#[derive(Clone)]
struct SharedStream(Arc<Mutex<Stream>>);

impl Transfer {
    pub(super) async fn run(self) -> Result<Export, FetchError> {
        let (result, mut reply) = Reply::new(NEVER);
        let work = move || reply.resolve(Ok(self.upload()));
        let _thread = Joined(Some(thread::Builder::new().name("lb-upload".to_owned()).spawn(work)?));
        result.await?
    }

    fn upload(&self) -> Result<Export, FetchError> {
        let bytes = self.first.file_bytes;
        if !self.dir.has_uploaded(self.name)? {
            let export = self.stream()?;
            if self.dir.verifies_uploads(bytes) {
                return Ok(export);
            }
        }
        let _alone = (bytes > SMALL_BYTES).then(|| self.large_download.lock());
        if self.lease.cancelled.load(Ordering::Relaxed) {
            return Err("the backup was cancelled".into());
        }
        Export::read(&self.dir, self.name)
            .map_err(|error| format!("cannot read back {}: {error}", self.dir.export(self.name).display()).into())
    }

    fn stream(&self) -> Result<Export, FetchError> {
        let streams = [self.open(0, &self.first)?, self.open(1, &block_on(self.lease.read(1, 0))?)?];
        let reader = open_export_with(|name| {
            let file = FILES.iter().position(|file| *file == name).ok_or(io::ErrorKind::NotFound)?;
            Ok(Box::new(streams[file].clone()))
        });
        let export = Export::verify(reader?, self.name)?;
        streams.iter().try_for_each(|stream| stream.0.lock().finish())?;
        Ok(export)
    }

    fn open(&self, file: usize, first: &Chunk) -> Result<SharedStream, FetchError> {
        let tail_start = first.file_bytes.saturating_sub(CHUNK_BYTES);
        let tail =
            if tail_start == 0 { first.bytes.clone() } else { block_on(self.lease.read(file, tail_start))?.bytes };
        check_length(&tail, first.file_bytes - tail_start)?;
        let mut stream = Stream {
            lease: Arc::clone(&self.lease),
            file,
            upload: self.dir.create_incoming(self.name, FILES[file], first.file_bytes)?,
            current: Bytes::new(),
            end: 0,
            ahead: VecDeque::new(),
            tail,
            tail_start,
        };
        if tail_start > 0 {
            stream.pass_on(&first.bytes)?;
        }
        Ok(SharedStream(Arc::new(Mutex::new(stream))))
    }
}

impl Drop for Joined {
    fn drop(&mut self) {
        // Ignore a panic of the thread: the panic has dropped the reply, so the export fails anyway.
        _ = self.0.take().map(JoinHandle::join);
    }
}

impl Stream {
    /// The bytes from `offset` to the end of their chunk.
    fn bytes_at(&mut self, offset: u64) -> io::Result<&[u8]> {
        if let Some(within) = offset.checked_sub(self.tail_start) {
            return Ok(self.tail.get(within as usize..).unwrap_or_default());
        }
        while offset >= self.end {
            self.advance()?;
        }
        let start = self.current.len().checked_sub((self.end - offset) as usize).ok_or(io::ErrorKind::Unsupported)?;
        Ok(&self.current[start..])
    }

    fn advance(&mut self) -> io::Result<()> {
        let offsets = (self.end..self.tail_start).step_by(CHUNK_BYTES as usize);
        for offset in offsets.take(WINDOW).skip(self.ahead.len()) {
            self.ahead.push_back(Box::pin(self.lease.read(self.file, offset)));
        }
        let chunk = block_on(self.ahead.pop_front().expect("the tail has not been reached"));
        self.pass_on(&chunk.map_err(io::Error::other)?.bytes)
    }

    /// Uploads the next chunk, as far as it precedes the tail.
    fn pass_on(&mut self, chunk: &Bytes) -> io::Result<()> {
        check_length(chunk, CHUNK_BYTES)?;
        self.current = chunk.slice(..CHUNK_BYTES.min(self.tail_start - self.end) as usize);
        self.upload.write_all_at(&self.current, self.end)?;
        self.end += self.current.len() as u64;
        Ok(())
    }

    /// Makes the object appear.
    fn finish(&mut self) -> io::Result<()> {
        while self.end < self.tail_start {
            self.advance()?;
        }
        self.upload.write_all_at(&self.tail, self.tail_start)?;
        self.upload.sync_data()
    }
}

impl DiskFile for SharedStream {
    fn len(&self) -> io::Result<u64> {
        let stream = self.0.lock();
        Ok(stream.tail_start + stream.tail.len() as u64)
    }

    fn read_exact_at(&self, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
        let mut stream = self.0.lock();
        while !buf.is_empty() {
            let count = io::Read::read(&mut stream.bytes_at(offset)?, buf)?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            buf = &mut buf[count..];
            offset += count as u64;
        }
        Ok(())
    }

    fn allocate(&mut self, _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn write_all_at(&mut self, _: &[u8], _: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn sync_data(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    fn submit_write_sync(&mut self, _: u64, _: &[&[u8]]) {}

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        Some(Err(io::ErrorKind::Unsupported.into()))
    }
}

impl fmt::Debug for SharedStream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedStream").finish_non_exhaustive()
    }
}

fn check_length(chunk: &Bytes, expected: u64) -> io::Result<()> {
    if chunk.len() as u64 == expected { Ok(()) } else { Err(io::Error::other("a chunk has the wrong length")) }
}
