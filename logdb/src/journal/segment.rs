//! Segment files, and the segments stored in them. Each time a file is filled with a new segment is one *use* of that
//! file.
//!
//! Files are recycled indefinitely, because overwriting blocks costs a quarter of extending a file. File names are
//! arbitrary numbers; the header block identifies the contents.

use crate::ReadError;
use crate::journal::format::{
    BLOCK, FOOTER_HEADER_BYTES, FooterHeader, FooterIncarnation, SegmentHeader, body_seed, crc, padded,
};
use bytes::Bytes;
use longboat_io::descriptors::DescriptorReserve;
use longboat_io::{DiskFile, SharedDisk, is_lost_on_disk};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

/// A journal file, shared by readers. The file is reused only when no reader has a reference to it.
#[derive(Debug)]
pub(crate) struct SegmentFile {
    pub(crate) path: PathBuf,
    /// The file's length in bytes. A file for one huge entry is longer than a normal segment.
    pub(crate) capacity: u64,
    /// Blocks before this offset need no zero-filling.
    filled_to: AtomicU64,
    disk: SharedDisk,
    file: Mutex<Handle>,
    /// The write handle, during zero-filling.
    filling: Option<Box<dyn DiskFile>>,
}

/// A cached read handle.
#[derive(Debug)]
struct Handle {
    open: Option<Arc<dyn DiskFile>>,
    /// Whether to cache the handle. If not, each read opens its own handle, because nothing would close a handle that
    /// is cached after the archive has dropped the file from its list of open files.
    keep: bool,
}

/// The extension of segment files.
const EXTENSION: &str = "seg";
/// Unreadable blocks that recovery tolerates per segment: 1 MiB, more than a local defect. Each such block may take
/// seconds to time out, and a disk with more bad blocks has failed entirely.
const LOST_BLOCKS_MAX: usize = 256;

/// The offsets of a file's unreadable blocks.
#[derive(Debug, Default)]
pub(crate) struct LostBlocks(BTreeSet<u64>);

impl LostBlocks {
    /// Whether any byte in this range lies in an unreadable block.
    pub(crate) fn hit(&self, bytes: Range<u64>) -> bool {
        self.0.range(bytes.start / BLOCK * BLOCK..bytes.end).next().is_some()
    }

    /// The readable ranges within `blocks`.
    pub(crate) fn rest_of(&self, blocks: Range<u64>) -> Vec<Range<u64>> {
        let (mut stretches, mut from) = (Vec::new(), blocks.start);
        for lost in self.0.range(blocks.clone()).copied().chain([blocks.end]) {
            if from < lost {
                stretches.push(from..lost);
            }
            from = lost + BLOCK;
        }
        stretches
    }
}

impl SegmentFile {
    /// Durably creates a file and reserves its blocks.
    pub(crate) fn create(
        disk: &SharedDisk,
        descriptors: &DescriptorReserve,
        dir: &Path,
        number: u64,
        capacity: u64,
    ) -> io::Result<Self> {
        let path = dir.join(Self::name(number));
        // Each call that needs a file descriptor falls back on the reserve separately. If one descriptor were released
        // for the whole sequence, other threads would take it during a sync or an unlink.
        let mut file = descriptors.open(&**disk, || disk.create(&path))?;
        let sync_dir = || descriptors.open(&**disk, || disk.sync_dir(dir));
        let reserved = file.allocate(capacity).and_then(|()| file.sync_data()).and_then(|()| sync_dir());
        if let Err(e) = reserved {
            // Remove the file, or every attempt on a full disk would leave another file behind.
            if let Err(error) = disk.remove_file(&path) {
                tracing::warn!(%error, path = %path.display(), "failed to remove a journal segment after its allocation failed");
            }
            return Err(e);
        }
        Ok(Self::new(disk, path, capacity, 0, file))
    }

    fn new(disk: &SharedDisk, path: PathBuf, capacity: u64, filled_to: u64, file: Box<dyn DiskFile>) -> Self {
        let file = Mutex::new(Handle { open: Some(file.into()), keep: true });
        Self { path, capacity, filled_to: AtomicU64::new(filled_to), disk: Arc::clone(disk), file, filling: None }
    }

    /// Caches the read handle from now on.
    pub(crate) fn keep_open(&self) {
        self.file.lock().keep = true;
    }

    /// Keeps the file open only during reads from now on.
    pub(crate) fn close_when_idle(&self) {
        *self.file.lock() = Handle { open: None, keep: false };
    }

    /// Closes the file until the next read.
    pub(crate) fn close(&self) {
        self.file.lock().open = None;
    }

    fn handle(&self) -> io::Result<Arc<dyn DiskFile>> {
        let mut handle = self.file.lock();
        if let Some(open) = &handle.open {
            return Ok(Arc::clone(open));
        }
        let open: Arc<dyn DiskFile> = self.disk.open(&self.path)?.into();
        handle.open = handle.keep.then(|| Arc::clone(&open));
        Ok(open)
    }

    /// A handle for the writer. It shares the readers' descriptor, so that starting a segment needs no new one.
    pub(crate) fn write_handle(&self) -> io::Result<Box<dyn DiskFile>> {
        let shared = self.file.lock().open.as_ref().and_then(|open| open.share());
        shared.map_or_else(|| self.disk.open(&self.path), Ok)
    }

    /// Writes about `budget` bytes of zeros to the unwritten part of the file, and syncs once the file is filled. The
    /// file must not hold a segment.
    pub(crate) fn fill(&mut self, budget: u64) -> io::Result<()> {
        let position = *self.filled_to.get_mut();
        let until = position.saturating_add(budget.max(BLOCK)).min(self.capacity) / BLOCK * BLOCK;
        let handle = self.filling.take().map_or_else(|| self.write_handle(), Ok)?;
        let file = self.filling.insert(handle);
        file.write_zeros(position, until - position)?;
        if until == self.capacity {
            // This sync costs one file system commit for the whole file, instead of one per record.
            file.sync_data()?;
            self.filling = None;
        }
        *self.filled_to.get_mut() = until;
        Ok(())
    }

    /// Abandons zero-filling.
    pub(crate) fn stop_filling(&mut self) {
        self.filling = None;
    }

    pub(crate) fn is_filled(&self) -> bool {
        self.unfilled_bytes() == 0
    }

    pub(crate) fn unfilled_bytes(&self) -> u64 {
        self.capacity.saturating_sub(self.filled_to.load(Ordering::Relaxed))
    }

    /// Marks the file as needing no zero-filling, because it was used or filling failed.
    pub(crate) fn set_filled(&self) {
        self.filled_to.store(self.capacity, Ordering::Relaxed);
    }

    /// Opens an existing file.
    pub(crate) fn open(disk: &SharedDisk, path: &Path) -> io::Result<Self> {
        let file = disk.open(path)?;
        let capacity = file.len()? / BLOCK * BLOCK;
        Ok(Self::new(disk, path.to_path_buf(), capacity, capacity, file))
    }

    fn name(number: u64) -> String {
        format!("{number:08}.{EXTENSION}")
    }

    /// Parses the number in a segment file's name. Returns `None` if the name is not a segment's.
    pub(crate) fn number(name: &Path) -> Option<u64> {
        let number = name.file_stem()?.to_str()?.parse().ok()?;
        (Path::new(&Self::name(number)) == name).then_some(number)
    }

    pub(crate) fn read(&self, offset: u64, len: usize) -> io::Result<Bytes> {
        let mut buf = vec![0; len];
        self.read_into(&mut buf, offset)?;
        Ok(buf.into())
    }

    /// Hints to the operating system that the whole file will be read sequentially.
    pub(crate) fn will_read(&self) {
        // Ignore a failure to open the file, since the read that follows reports it.
        if let Ok(file) = self.handle() {
            file.will_read();
        }
    }

    pub(crate) fn read_into(&self, buf: &mut [u8], offset: u64) -> io::Result<()> {
        self.handle()?.read_exact_at(buf, offset)
    }

    /// Like [`SegmentFile::read_into`], for recovery. Unreadable blocks are added to `lost` and read as zeros, which
    /// fail their checksums and are handled as corruption.
    ///
    /// # Errors
    /// A transient error, or too many unreadable blocks.
    pub(crate) fn read_lossy(&self, buf: &mut [u8], offset: u64, lost: &mut LostBlocks) -> io::Result<()> {
        match self.read_into(buf, offset) {
            Err(e) if is_lost_on_disk(&e) => {}
            read => return read,
        }
        let (mut rest, mut at) = (buf, offset);
        while !rest.is_empty() {
            let block = at / BLOCK * BLOCK;
            let len = rest.len().min((block + BLOCK - at) as usize);
            let (part, after) = rest.split_at_mut(len);
            if lost.0.contains(&block) {
                part.fill(0);
            } else if let Err(error) = self.read_into(part, at).or_else(|_| self.read_into(part, at)) {
                if !is_lost_on_disk(&error) || lost.0.len() >= LOST_BLOCKS_MAX {
                    return Err(error);
                }
                tracing::warn!(%error, path = %self.path.display(), block, "journal block is unreadable; check the disk");
                part.fill(0);
                lost.0.insert(block);
            }
            (rest, at) = (after, at + len as u64);
        }
        Ok(())
    }
}

/// A sealed segment's footer header and its offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sealed {
    pub(crate) offset: u64,
    pub(crate) footer: FooterHeader,
}

/// A journal segment: the contents of a segment file from one reuse of that file to the next.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) file: Arc<SegmentFile>,
    pub(crate) use_number: u64,
    pub(crate) use_id: u64,
    pub(crate) first_seq: u64,
    /// The checksum seed for headers.
    pub(crate) seed: u32,
    /// Set when the footer is durable.
    pub(crate) sealed: OnceLock<Sealed>,
    /// Set once the footer's frame list has been verified.
    list_checked: OnceLock<()>,
    /// The offset at which each incarnation's records start, ascending.
    incarnations: Mutex<SmallVec<FooterIncarnation, 1>>,
}

impl Segment {
    pub(crate) fn new(file: Arc<SegmentFile>, header: &SegmentHeader) -> Self {
        let SegmentHeader { use_number, use_id, first_seq, .. } = *header;
        let incarnations = Mutex::new(SmallVec::new());
        Self {
            file,
            use_number,
            use_id,
            first_seq,
            seed: header.seed(),
            sealed: OnceLock::new(),
            list_checked: OnceLock::new(),
            incarnations,
        }
    }

    /// Notes that this store incarnation (one opening of the store) wrote the records from `offset` on.
    pub(crate) fn begin_incarnation(&self, offset: u64, incarnation: u64) {
        let mut incarnations = self.incarnations.lock();
        if incarnations.last().is_none_or(|last| last.incarnation != incarnation) {
            let offset = u32::try_from(offset).expect("segments are below 4 GiB");
            incarnations.push(FooterIncarnation { incarnation, offset });
        }
    }

    /// The checksum seed for a frame or directory at `offset`.
    pub(crate) fn seed_at(&self, offset: u64) -> u32 {
        let incarnations = self.incarnations.lock();
        let at = incarnations.partition_point(|o| u64::from(o.offset) <= offset);
        body_seed(self.seed, at.checked_sub(1).map_or(0, |at| incarnations[at].incarnation))
    }

    /// Reads durable bytes.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Bytes, ReadError> {
        self.file.read(offset, len).map_err(|e| {
            let why = format!("{}: {e}", self.file.path.display());
            if is_lost_on_disk(&e) { ReadError::Damaged(why) } else { ReadError::Failed(why) }
        })
    }

    /// Reads the body of a sealed segment's footer, and verifies its checksum.
    pub(crate) fn footer_body(&self) -> Result<Bytes, ReadError> {
        let sealed = self.sealed.get().expect("only asked of sealed segments");
        let length = sealed.footer.length as usize - FOOTER_HEADER_BYTES;
        let bytes = self.read(sealed.offset + FOOTER_HEADER_BYTES as u64, length)?;
        if crc(body_seed(self.seed, sealed.footer.incarnation), &bytes) != sealed.footer.body_crc {
            return Err(ReadError::Damaged(format!("the footer of {} is corrupt", self.file.path.display())));
        }
        self.list_checked.get_or_init(|| ());
        Ok(bytes)
    }

    /// Verifies the footer's frame list, once. A corrupt list could point to a superseded frame with valid checksums.
    pub(crate) fn check_list(&self) -> Result<(), ReadError> {
        if self.list_checked.get().is_none() {
            self.footer_body()?;
        }
        Ok(())
    }

    /// The store incarnations (openings of the store) that wrote records to this segment.
    pub(crate) fn incarnations(&self) -> SmallVec<FooterIncarnation, 1> {
        self.incarnations.lock().clone()
    }
}

/// Reads a file forwards in large pieces, handing out slices of them.
#[derive(Debug)]
pub(crate) struct Window<'a> {
    file: &'a SegmentFile,
    base: u64,
    piece: Vec<u8>,
    /// Pieces are at least this long, in bytes.
    piece_bytes: usize,
    /// Unreadable blocks found so far.
    pub(crate) lost: LostBlocks,
}

impl<'a> Window<'a> {
    pub(crate) fn new(file: &'a SegmentFile, piece_bytes: usize) -> Self {
        Self { file, base: 0, piece: Vec::new(), piece_bytes, lost: LostBlocks::default() }
    }

    /// Reads a range, with zeros for unreadable blocks. Returns `None` past the end of the file.
    pub(crate) fn bytes(&mut self, offset: u64, len: u64) -> io::Result<Option<&[u8]>> {
        let end = offset.saturating_add(len);
        if end > self.file.capacity {
            return Ok(None);
        }
        if offset < self.base || end > self.base + self.piece.len() as u64 {
            let piece = padded(len).max(self.piece_bytes as u64).min(self.file.capacity - offset);
            // Reuse the buffer: only its growth is zeroed.
            self.piece.resize(piece as usize, 0);
            if let Err(e) = self.file.read_lossy(&mut self.piece, offset, &mut self.lost) {
                self.piece.clear();
                return Err(e);
            }
            self.base = offset;
        }
        let at = (offset - self.base) as usize;
        Ok(Some(&self.piece[at..at + len as usize]))
    }
}
