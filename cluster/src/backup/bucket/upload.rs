//! Writes an object from its start, in parts if it is large. The object appears atomically when the file is synced.

use super::client::{Client, Request};
use super::{Writer, unsupported};
use crate::blocking::block_on;
use longboat_io::DiskFile;
use object_store::ObjectStoreExt;
use object_store::multipart::{MultipartStore, PartId};
use object_store::path::Path as Key;
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use tokio::sync::Semaphore;

pub(super) const PART_BYTES_MIN: usize = 8 << 20;
/// S3's limit. The parts of a larger object grow instead.
const PARTS_MAX: u64 = 10_000;
const PARTS_PER_UPLOAD: usize = 2;

/// The parts that may be in flight. The uploads of a backup share them, so a lone upload uses many connections.
#[derive(Clone, Debug)]
pub(super) struct Parts {
    count: usize,
    free: Arc<Semaphore>,
}

impl Parts {
    pub(super) fn new(uploads: usize) -> Self {
        let count = uploads * PARTS_PER_UPLOAD;
        Self { count, free: Arc::new(Semaphore::new(count)) }
    }

    /// How many parts of this size one upload may have in flight.
    fn share(&self, part_bytes: usize) -> usize {
        (self.count * PART_BYTES_MIN / part_bytes).max(PARTS_PER_UPLOAD)
    }
}

#[derive(Debug)]
pub(super) struct Upload {
    client: Arc<Client>,
    writer: Writer,
    parts: Parts,
    key: Key,
    part_bytes: usize,
    written: u64,
    /// The bytes that are in no part yet.
    buffer: Vec<u8>,
    /// The ID of the multipart upload, from the first part until it is complete.
    id: Option<String>,
    sent: Vec<PartId>,
    in_flight: VecDeque<Request<PartId>>,
}

impl Upload {
    pub(super) fn new(client: Arc<Client>, writer: Writer, parts: Parts, key: Key) -> Self {
        // The manifest is never split into parts, because it needs a conditional write, which only a single-request
        // upload supports.
        let part_bytes = if writer.lock.guards(&key) { usize::MAX } else { PART_BYTES_MIN };
        let (buffer, sent, in_flight) = Default::default();
        Self { client, writer, parts, key, part_bytes, written: 0, buffer, id: None, sent, in_flight }
    }

    fn send_part(&mut self) -> io::Result<()> {
        let checksums = Arc::clone(&self.writer.checksums);
        let id = match self.id.clone() {
            Some(id) => id,
            None => {
                let (key, checksums) = (self.key.clone(), Arc::clone(&checksums));
                let id =
                    self.client.run(|_| async move { Ok(checksums.parts().await?.create_multipart(&key).await?) })?;
                self.id.insert(id).clone()
            }
        };
        self.await_parts(self.parts.share(self.part_bytes) - 1)?;
        let permit = block_on(Arc::clone(&self.parts.free).acquire_owned()).expect("the semaphore is never closed");
        let (key, number) = (self.key.clone(), self.sent.len() + self.in_flight.len());
        let part = std::mem::take(&mut self.buffer).into();
        let request = self.client.start(|_| async move {
            let _permit = permit;
            Ok(checksums.parts().await?.put_part(&key, &id, number, part).await?)
        })?;
        self.in_flight.push_back(request);
        Ok(())
    }

    /// Waits until at most `remaining` parts are in flight.
    fn await_parts(&mut self, remaining: usize) -> io::Result<()> {
        for request in self.in_flight.drain(..self.in_flight.len().saturating_sub(remaining)) {
            self.sent.push(self.client.wait(request)?);
        }
        Ok(())
    }
}

impl DiskFile for Upload {
    fn len(&self) -> io::Result<u64> {
        Ok(self.written)
    }

    /// Chooses the size of the parts, before the first write.
    fn allocate(&mut self, len: u64) -> io::Result<()> {
        self.part_bytes = self.part_bytes.max(usize::try_from(len.div_ceil(PARTS_MAX)).unwrap_or(usize::MAX));
        Ok(())
    }

    fn read_exact_at(&self, _: &mut [u8], _: u64) -> io::Result<()> {
        unsupported()
    }

    fn write_all_at(&mut self, mut buf: &[u8], offset: u64) -> io::Result<()> {
        if offset != self.written {
            return unsupported();
        }
        self.written += buf.len() as u64;
        while !buf.is_empty() {
            // A full part is sent only once more bytes arrive, so that the last part is never empty.
            if self.buffer.len() == self.part_bytes {
                self.send_part()?;
                self.buffer.reserve_exact(self.part_bytes);
            }
            let (now, later) = buf.split_at(buf.len().min(self.part_bytes - self.buffer.len()));
            self.buffer.extend_from_slice(now);
            buf = later;
        }
        Ok(())
    }

    /// Call this once, after the last write.
    fn sync_data(&mut self) -> io::Result<()> {
        let Writer { lock, checksums, .. } = self.writer.clone();
        let key = self.key.clone();
        let Some(id) = self.id.clone() else {
            let bytes = std::mem::take(&mut self.buffer);
            return self.client.run(|_| async move {
                lock.confirm().await?;
                match lock.guards(&key) {
                    true => lock.replace_manifest(bytes.into()).await,
                    false => Ok(checksums.whole().put(&key, bytes.into()).await.map(drop)?),
                }
            });
        };
        self.send_part()?;
        self.await_parts(0)?;
        let parts = std::mem::take(&mut self.sent);
        self.client.run(|_| async move {
            lock.confirm().await?;
            Ok(checksums.parts().await?.complete_multipart(&key, &id, parts).await?)
        })?;
        self.id = None;
        Ok(())
    }

    fn submit_write_sync(&mut self, _: u64, _: &[&[u8]]) {}

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        Some(unsupported())
    }
}

impl Drop for Upload {
    fn drop(&mut self) {
        self.in_flight.clear();
        let Some(id) = self.id.take() else { return };
        let key = self.key.clone();
        if !self.client.clean_up(|store| async move { store.abort_multipart(&key, &id).await.is_ok() }) {
            tracing::warn!(key = %self.key, "cannot abort an upload; its parts stay until a lifecycle rule removes them");
        }
    }
}
