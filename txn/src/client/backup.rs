//! Reads the entries of a span from a cluster backup. Reading needs no running host.
//!
//! A backup has the state that a crash of all clients would leave. So the pending write of a locked key counts as
//! committed if and only if the backup has the commit record of the lock's transaction.

use crate::entry::Entry;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::{Cell, TxnId};
use longboat_ranges::{BackupRows, Row, Span};
use std::collections::BTreeSet;
use std::path::Path;

/// The entries that a span had in a [cluster backup](longboat::Cluster::backup), in the order of their keys.
///
/// Use this iterator to get back keys that were deleted by mistake. It yields whole transactions, unless the backup was
/// allowed to be inconsistent. It also yields keys that have expired since. Reads are blocking, and the iterator ends
/// after an error.
///
/// # Examples
/// ```no_run
/// use longboat_txn::{BackupEntries, Db, Span};
///
/// # fn restore_tenant(db: &Db) -> Result<(), longboat_txn::Error> {
/// for entry in BackupEntries::open("s3://backups/monday", "main", Span::prefix("tenant-7/"))? {
///     let entry = entry?;
///     db.put(entry.key, entry.value).wait()?;
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct BackupEntries {
    /// `None` after an error.
    rows: Option<BackupRows>,
    /// The transactions that have committed, but still have locks in the span.
    committed: BTreeSet<TxnId>,
}

impl BackupEntries {
    /// Opens `span` of the key space `space`. The call reads the span once to find the keys that transactions had
    /// locked at the time of the backup. To learn which of those transactions had committed, it then reads the ranges
    /// that hold their commit records.
    ///
    /// # Errors
    /// See [`BackupRows::open`]. Also fails if the key space is not transactional.
    pub fn open(backup: impl AsRef<Path>, space: &str, span: impl Into<Span>) -> Result<Self> {
        let open = |span: &Span| BackupRows::open_of::<crate::machine::Machine>(backup.as_ref(), space, span);
        let span = span.into();
        let mut ids = BTreeSet::new();
        for row in open(&span)? {
            ids.extend(decode(row)?.1.lock.map(|lock| lock.id));
        }
        let mut committed = BTreeSet::new();
        if let Some((first, last)) = ids.first().zip(ids.last()) {
            let mut primaries = open(&Span::from(&first.primary..=&last.primary))?;
            let mut current = None::<(Vec<u8>, Cell)>;
            for id in &ids {
                if current.as_ref().is_none_or(|(key, _)| *key < id.primary) {
                    primaries.skip_to(&id.primary);
                    current = primaries.next().map(decode).transpose()?;
                }
                if current.as_ref().is_some_and(|(key, cell)| *key == id.primary && cell.has_record(id)) {
                    committed.insert(id.clone());
                }
            }
        }
        Ok(Self { rows: Some(open(&span)?), committed })
    }

    fn read(&mut self) -> Result<Option<Entry>> {
        for row in self.rows.iter_mut().flatten() {
            let (key, cell) = decode(row)?;
            let entry = match cell.lock.filter(|lock| self.committed.contains(&lock.id)) {
                Some(lock) => lock.value.map(|value| Entry::uncommitted(key.into(), value)),
                None => cell.head.map(|head| Entry::stored(key.into(), head)),
            };
            if entry.is_some() {
                return Ok(entry);
            }
        }
        Ok(None)
    }
}

impl Iterator for BackupEntries {
    type Item = Result<Entry>;

    fn next(&mut self) -> Option<Self::Item> {
        self.read().inspect_err(|_| self.rows = None).transpose()
    }
}

fn decode(row: Result<Row, longboat_ranges::Error>) -> Result<(Vec<u8>, Cell)> {
    let (key, row) = row?;
    Ok((key, Cell::decode(&row).map_err(|abort| Error::new(ErrorKind::Failed, abort))?))
}
