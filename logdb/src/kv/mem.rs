//! An in-memory key-value store for the simulator. A flush appends the changes to one file on the host's disk, and any
//! crash reverts the store to its last flush.
//!
//! File layout: magic (8), then records. A record has a length (4) and a checksum (4), then per change: table (1), key
//! length (4), value length (4, all ones for a deletion), key, value. The first record is a full image.
//!
//! Invariant: records appended by an earlier process are rewritten on open, because they may exist only in the page
//! cache.

use super::{Kv, KvBatch, KvError, KvErrorKind, KvResult, Row, Table};
use crate::OpenError;
use bytes::{Buf, BufMut};
use longboat_io::{DiskFile, SharedDisk};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;

const MAGIC: [u8; 8] = *b"LONGBMEM";
const FILE: &str = "rows";
const FILE_NEXT: &str = "rows.next";
/// The value length of a deletion.
const DELETED: u32 = u32::MAX;
/// Length and checksum of a record.
const RECORD_HEADER_BYTES: usize = 8;
/// The file is rewritten when it exceeds twice the size of its rows plus this.
const SLACK_BYTES: u64 = 64 << 10;

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// Rows in in-memory maps. The disk holds the rows as of the last flush.
#[derive(Debug)]
pub(crate) struct MemKv {
    disk: SharedDisk,
    dir: PathBuf,
    rows: Mutex<Rows>,
}

#[derive(Debug, Default)]
struct Rows {
    tables: [Map; 2],
    bytes: u64,
    /// A record of the changes since the last flush. Its header is not filled in yet.
    changes: Vec<u8>,
    /// The file, and where its next record begins; none before the first flush.
    file: Option<(Box<dyn DiskFile>, u64)>,
    failed: Option<KvError>,
}

impl MemKv {
    pub(crate) fn open(disk: SharedDisk, dir: &Path) -> Result<Self, OpenError> {
        disk.create_dir_all(dir)?;
        // The file's rename may not be durable yet. Sync it now, because the segments that its checkpoint frees are
        // overwritten before the next flush.
        disk.sync_dir(dir)?;
        let path = dir.join(FILE);
        let mut rows = Rows::default();
        let kv = |rows| Self { disk: Arc::clone(&disk), dir: dir.to_path_buf(), rows: Mutex::new(rows) };
        if !disk.exists(&path)? {
            return Ok(kv(rows));
        }
        let file = disk.open(&path)?;
        let mut bytes = vec![0; file.len()? as usize];
        file.read_exact_at(&mut bytes, 0)?;
        let records = rows.load(&bytes).ok_or_else(|| OpenError::Corrupt(format!("{} is corrupt", path.display())))?;
        let kv = kv(rows);
        if records > 1 {
            kv.save(&mut kv.rows.lock())?;
        }
        Ok(kv)
    }

    /// Writes all rows to a new file, which takes the place of the old one.
    fn save(&self, rows: &mut Rows) -> std::io::Result<()> {
        let (next, path) = (self.dir.join(FILE_NEXT), self.dir.join(FILE));
        if self.disk.exists(&next)? {
            self.disk.remove_file(&next)?;
        }
        let mut file = self.disk.create(&next)?;
        let mut bytes = MAGIC.to_vec();
        bytes.extend(rows.all());
        file.write_all_at(&bytes, 0)?;
        file.sync_data()?;
        self.disk.rename(&next, &path)?;
        self.disk.sync_dir(&self.dir)?;
        rows.file = Some((file, bytes.len() as u64));
        rows.changes.clear();
        Ok(())
    }

    /// Durably appends the changes since the last flush to the file, or rewrites the file if it has grown too large.
    fn append(&self, rows: &mut Rows) -> std::io::Result<()> {
        let rows_bytes = rows.bytes;
        match &mut rows.file {
            Some((file, end)) if *end <= 2 * rows_bytes + SLACK_BYTES => {
                finish(&mut rows.changes);
                file.write_all_at(&rows.changes, *end)?;
                file.sync_data()?;
                *end += rows.changes.len() as u64;
                rows.changes.clear();
                Ok(())
            }
            _ => self.save(rows),
        }
    }
}

/// Adds a change to a record.
fn add_change(record: &mut Vec<u8>, table: usize, key: &[u8], value: Option<&[u8]>) {
    if record.is_empty() {
        record.resize(RECORD_HEADER_BYTES, 0);
    }
    record.put_u8(table as u8);
    record.put_u32_le(key.len() as u32);
    record.put_u32_le(value.map_or(DELETED, |v| v.len() as u32));
    record.put_slice(key);
    record.put_slice(value.unwrap_or_default());
}

/// Fills in the header of a record.
fn finish(record: &mut [u8]) {
    let (header, body) = record.split_at_mut(RECORD_HEADER_BYTES);
    header[..4].copy_from_slice(&(body.len() as u32).to_le_bytes());
    header[4..].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
}

/// The body of the record at the start of `b`, if it is complete. Leaves the bytes after the record in `b`.
fn take_record<'a>(b: &mut &'a [u8]) -> Option<&'a [u8]> {
    let mut rest = *b;
    let (len, sum) = (rest.try_get_u32_le().ok()? as usize, rest.try_get_u32_le().ok()?);
    let (body, rest) = rest.split_at_checked(len)?;
    (len > 0 && sum == crc32fast::hash(body)).then(|| *b = rest)?;
    Some(body)
}

impl Rows {
    /// Loads a file. Returns the number of records, including a torn last one, or `None` if the first record is
    /// incomplete.
    fn load(&mut self, bytes: &[u8]) -> Option<usize> {
        let mut b = bytes.strip_prefix(&MAGIC)?;
        let mut records = 0;
        while let Some(body) = take_record(&mut b) {
            self.replay(body)?;
            records += 1;
        }
        (records > 0 || b.is_empty()).then_some(records + usize::from(!b.is_empty()))
    }

    fn replay(&mut self, mut b: &[u8]) -> Option<()> {
        while b.has_remaining() {
            let table = usize::from(b.try_get_u8().ok()?);
            self.tables.get(table)?;
            let (key_len, value_len) = (b.try_get_u32_le().ok()? as usize, b.try_get_u32_le().ok()?);
            let (key, rest) = b.split_at_checked(key_len)?;
            let value = (value_len != DELETED).then_some(value_len as usize);
            let (value_bytes, rest) = rest.split_at_checked(value.unwrap_or_default())?;
            self.put(table, key.to_vec(), value.map(|_| value_bytes.to_vec()));
            b = rest;
        }
        Some(())
    }

    fn put(&mut self, table: usize, key: Vec<u8>, value: Option<Vec<u8>>) {
        let key_len = key.len();
        let added = value.as_ref().map_or(0, |v| key_len + v.len());
        let map = &mut self.tables[table];
        let old = match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
        self.bytes = self.bytes + added as u64 - old.map_or(0, |v| key_len + v.len()) as u64;
    }

    /// A record of all rows; empty if there are none.
    fn all(&self) -> Vec<u8> {
        let mut record = Vec::new();
        for (table, map) in self.tables.iter().enumerate() {
            map.iter().for_each(|(key, value)| add_change(&mut record, table, key, Some(value)));
        }
        if !record.is_empty() {
            finish(&mut record);
        }
        record
    }

    fn check_failed(&self) -> KvResult<()> {
        self.failed.clone().map_or(Ok(()), Err)
    }
}

impl Kv for MemKv {
    fn write(&self, batch: KvBatch) -> KvResult<()> {
        let mut rows = self.rows.lock();
        rows.check_failed()?;
        for (table, key, value) in batch.changes() {
            add_change(&mut rows.changes, table as usize, key, value);
            rows.put(table as usize, key.to_vec(), value.map(<[u8]>::to_vec));
        }
        Ok(())
    }

    fn get(&self, table: Table, key: &[u8]) -> KvResult<Option<Vec<u8>>> {
        Ok(self.rows.lock().tables[table as usize].get(key).cloned())
    }

    fn at_or_before(&self, table: Table, key: &[u8]) -> KvResult<Option<Row>> {
        let rows = self.rows.lock();
        let mut range = rows.tables[table as usize].range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        Ok(range.next_back().map(|(k, v)| (k.clone(), v.clone())))
    }

    fn scan(&self, table: Table, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> KvResult<()> {
        let rows = self.rows.lock();
        let range = rows.tables[table as usize].range::<[u8], _>((Bound::Included(from), Bound::Unbounded));
        for (key, value) in range {
            if !visit(key, value) {
                break;
            }
        }
        Ok(())
    }

    fn flush(&self) -> KvResult<()> {
        let mut rows = self.rows.lock();
        rows.check_failed()?;
        if rows.changes.is_empty() {
            return Ok(());
        }
        if let Err(e) = self.append(&mut rows) {
            rows.failed = Some(KvError { why: format!("flushing rows: {e}"), kind: KvErrorKind::Other });
        }
        rows.check_failed()
    }

    fn bytes(&self) -> u64 {
        self.rows.lock().bytes
    }
}
