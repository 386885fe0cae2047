//! Reads an object in blocks. The blocks grow as the reader advances, so a header costs little, and a whole export
//! takes few requests.

use super::client::{Client, Request};
use super::failure::Failure;
use super::unsupported;
use bytes::Bytes;
use longboat_io::DiskFile;
use object_store::aws::AmazonS3;
use object_store::path::Path as Key;
use object_store::{GetOptions, ObjectMeta, ObjectStore};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::Arc;

const FIRST_BLOCK_BYTES: u64 = 256 << 10;
const BLOCK_BYTES_MAX: u64 = 1 << 20;
/// The blocks that are requested before they are needed, once they have their full size.
const BLOCKS_AHEAD: usize = 18;

#[derive(Debug)]
pub(super) struct Download {
    client: Arc<Client>,
    key: Key,
    /// The ETag of the object when it was opened. Every block must come from that version of the object.
    etag: Option<String>,
    length: u64,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    /// The offset of `block`.
    start: u64,
    block: Bytes,
    /// The blocks that follow `block`, each with its end offset.
    ahead: VecDeque<(u64, Request<Bytes>)>,
}

impl Download {
    pub(super) fn open(client: Arc<Client>, key: Key) -> io::Result<Self> {
        let (etag, length, block) = match client.run(|store| fetch(store, key.clone(), 0..FIRST_BLOCK_BYTES, None)) {
            Ok((object, block)) => (object.e_tag, object.size, block),
            // The server refuses any byte range of an empty object, so this error means that the object is empty.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => (None, 0, Bytes::new()),
            Err(error) => return Err(error),
        };
        Ok(Self { client, key, etag, length, window: Mutex::new(Window { start: 0, block, ahead: VecDeque::new() }) })
    }

    fn request(&self, range: Range<u64>) -> io::Result<Request<Bytes>> {
        let (key, etag) = (self.key.clone(), self.etag.clone());
        self.client.start(|store| async { Ok(fetch(store, key, range, etag).await?.1) })
    }

    /// Moves the window to the next block, which must exist.
    fn advance(&self, window: &mut Window) -> io::Result<()> {
        let start = window.end();
        let wanted = 1 + if start < BLOCK_BYTES_MAX { 0 } else { BLOCKS_AHEAD };
        let mut from = window.ahead.back().map_or(start, |(end, _)| *end);
        while window.ahead.len() < wanted && from < self.length {
            let end = self.length.min(from + from.clamp(FIRST_BLOCK_BYTES, BLOCK_BYTES_MAX));
            window.ahead.push_back((end, self.request(from..end)?));
            from = end;
        }
        let (_, request) = window.ahead.pop_front().expect("the object has more bytes");
        window.block = self.client.wait(request).inspect_err(|_| window.ahead.clear())?;
        window.start = start;
        Ok(())
    }
}

impl Window {
    fn end(&self) -> u64 {
        self.start + self.block.len() as u64
    }
}

impl DiskFile for Download {
    fn len(&self) -> io::Result<u64> {
        Ok(self.length)
    }

    fn read_exact_at(&self, mut buf: &mut [u8], mut offset: u64) -> io::Result<()> {
        let end = offset.checked_add(buf.len() as u64).filter(|end| *end <= self.length);
        let end = end.ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut window = self.window.lock();
        while offset < end {
            if offset == window.end() {
                self.advance(&mut window)?;
            } else if !(window.start..window.end()).contains(&offset) {
                // Fetch these bytes without moving the window: a snapshot reader jumps to the file's footer, and then
                // resumes at its earlier offset.
                buf.copy_from_slice(&self.client.wait(self.request(offset..end)?)?);
                break;
            }
            let available = &window.block[(offset - window.start) as usize..];
            let count = available.len().min(buf.len());
            buf[..count].copy_from_slice(&available[..count]);
            buf = &mut buf[count..];
            offset += count as u64;
        }
        Ok(())
    }

    fn allocate(&mut self, _: u64) -> io::Result<()> {
        unsupported()
    }

    fn write_all_at(&mut self, _: &[u8], _: u64) -> io::Result<()> {
        unsupported()
    }

    fn sync_data(&mut self) -> io::Result<()> {
        unsupported()
    }

    fn submit_write_sync(&mut self, _: u64, _: &[&[u8]]) {}

    fn poll_write_sync(&mut self) -> Option<io::Result<()>> {
        Some(unsupported())
    }
}

/// Returns all of `range`. Only a range that begins at zero may reach beyond the object.
async fn fetch(
    store: AmazonS3,
    key: Key,
    range: Range<u64>,
    etag: Option<String>,
) -> Result<(ObjectMeta, Bytes), Failure> {
    let found = store.get_opts(&key, GetOptions::new().with_range(Some(range.clone()))).await?;
    // Compare the ETags here instead of sending `If-Match`: stores disagree on that header's form, and some ignore it.
    if etag.is_some() && found.meta.e_tag != etag {
        return Err(Failure::other("the object was replaced while it was read"));
    }
    let (object, end) = (found.meta.clone(), if range.start == 0 { range.end.min(found.meta.size) } else { range.end });
    let bytes = found.bytes().await?;
    if range.start + bytes.len() as u64 != end {
        return Err(Failure::other("the S3 server has sent a part of the wrong length"));
    }
    Ok((object, bytes))
}
