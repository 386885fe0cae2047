//! Turns off copy-on-write for the journal's files, so that overwriting them needs no new disk space. Warns if that
//! fails.
//!
//! Segments are allocated in advance, so that a full disk cannot fail a write. That holds only if the segments are
//! overwritten in place. btrfs can enable in-place writes for a directory's future files, but not for a file with
//! contents. So the segments that an earlier release or `cp` has created are copied once.
//!
//! Invariant: a segment is replaced only by a complete and durable copy, and is not written until its name is durable.

use crate::journal::segment::SegmentFile;
use longboat_io::SharedDisk;
use std::io;
use std::path::Path;

/// The file name of an unfinished copy of a segment. Every release of Longboat ignores a file with this name.
const COPY: &str = ".segment.tmp";
/// Bytes that are copied at once.
const CHUNK_BYTES: u64 = 1 << 20;

/// Turns off copy-on-write for the journal in `dir`. None of the journal's files may be open. The caller must then sync
/// the directory.
pub(crate) fn prepare(disk: &SharedDisk, dir: &Path) {
    if let Err(error) = convert(disk, dir) {
        tracing::warn!(
            dir = %dir.display(),
            %error,
            "cannot turn off copy-on-write for the journal, so even a briefly full disk can fail this host; \
             keep space free, or use a journal_dir on ext4 or XFS"
        );
    }
}

fn convert(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    if !disk.overwrite_in_place(dir)? {
        return Ok(());
    }
    let (copy, names) = (dir.join(COPY), disk.list(dir)?);
    if names.iter().any(|name| name == Path::new(COPY)) {
        disk.remove_file(&copy)?;
    }
    for path in names.iter().filter(|name| SegmentFile::number(name).is_some()).map(|name| dir.join(name)) {
        if disk.overwrite_in_place(&path).is_err_and(|error| error.kind() == io::ErrorKind::Unsupported) {
            tracing::info!(path = %path.display(), "copying a journal segment once, to turn off copy-on-write");
            // A copy that cannot be removed now is removed by the next open.
            replace(disk, dir, &path, &copy).inspect_err(|_| drop(disk.remove_file(&copy)))?;
        }
    }
    Ok(())
}

fn replace(disk: &SharedDisk, dir: &Path, path: &Path, copy: &Path) -> io::Result<()> {
    let from = disk.open_read(path)?;
    let len = from.len()?;
    // Leave half of the free space for the files that a host writes when it opens.
    if disk.free_bytes(dir)? / 2 < len {
        let why = format!("copying its segments once needs {} free bytes", 2 * len);
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    let (mut to, mut chunk) = (disk.create(copy)?, Vec::new());
    for offset in (0..len).step_by(CHUNK_BYTES as usize) {
        chunk.resize(CHUNK_BYTES.min(len - offset) as usize, 0);
        from.read_exact_at(&mut chunk, offset)?;
        to.write_all_at(&chunk, offset)?;
    }
    to.sync_data()?;
    disk.rename(copy, path)?;
    // The old file's blocks become free only once the rename is durable.
    disk.sync_dir(dir)
}
