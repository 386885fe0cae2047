//! `Workspace`: what one attempt of a transaction has read and written. A workspace sends nothing.
//!
//! Invariants: an attempt stays within its limits. After a conflict or an exceeded limit, the attempt cannot commit,
//! whatever its closure does with the error.

use super::scanned::{Scanned, bounds};
use crate::error::{Error, ErrorKind, Result};
use crate::limits::{
    self, KEYS_BYTES_MAX, READ_BYTES_MAX, READ_CALLS_MAX, ROWS_MAX, VALUE_BYTES_MAX, WRITTEN_BYTES_MAX,
};
use crate::machine::{Date, Head, Stamp, Value, Write};
use longboat_ranges::{Bytes, Position, Span};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

#[derive(Default)]
pub(super) struct Workspace {
    /// `None` deletes a key.
    writes: BTreeMap<Bytes, Option<Value>>,
    stamps: Vec<Stamp>,
    scanned: Scanned,
    /// The keys that the attempt has read and that have an expiry deadline, ordered by that deadline.
    deadlines: BTreeSet<(Date, Bytes)>,
    date: Option<KnownDate>,
    usage: Usage,
    failure: Option<Error>,
    has_ended: bool,
}

/// A reading of a host's wall clock, taken between `asked_at` and `learned_at` on the client's clock.
#[derive(Clone, Copy)]
struct KnownDate {
    date: Date,
    asked_at: Duration,
    learned_at: Duration,
}

#[derive(Default)]
struct Usage {
    key_bytes: usize,
    written_bytes: usize,
    read_calls: usize,
    read_rows: usize,
    read_bytes: usize,
}

/// What an attempt wants to commit.
pub(super) struct Plan {
    /// The writes, in the order of their keys.
    pub(super) writes: Vec<Write>,
    pub(super) stamps: Vec<Stamp>,
    /// A host's date at the end of the attempt, if the attempt has read anything.
    pub(super) date: Option<Date>,
}

impl Workspace {
    pub(super) fn write(&mut self, key: Bytes, value: Option<Value>) {
        assert!(!self.has_ended, "a `Tx` was written to after its closure had returned");
        if self.failure.is_none() {
            self.failure = self.try_write(key, value).err();
        }
    }

    fn try_write(&mut self, key: Bytes, value: Option<Value>) -> Result<()> {
        let size = |value: &Option<Value>| value.as_ref().map_or(0, |value| value.bytes.len());
        limits::check_key(&key)?;
        limits::check("the bytes of a value", size(&value), VALUE_BYTES_MAX)?;
        let key_bytes = key.len();
        self.usage.written_bytes += size(&value);
        match self.writes.insert(key, value) {
            Some(replaced) => self.usage.written_bytes -= size(&replaced),
            None => self.usage.key_bytes += key_bytes,
        }
        self.check_limits()
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.writes.is_empty()
    }

    /// The attempt's own write of `key`, if there is such a write.
    pub(super) fn written(&self, key: &[u8]) -> Option<&Option<Value>> {
        self.writes.get(key)
    }

    /// The attempt's own writes in `span`, in ascending order.
    pub(super) fn written_in(&self, span: &Span) -> impl DoubleEndedIterator<Item = (&Bytes, &Option<Value>)> {
        self.writes.range::<[u8], _>(bounds(span))
    }

    /// A key whose range the attempt needs anyway, or else the empty key.
    pub(super) fn some_key(&self) -> Bytes {
        self.writes.keys().next().cloned().unwrap_or_default()
    }

    /// Fails if the attempt cannot commit any more.
    pub(super) fn check_is_live(&self) -> Result<()> {
        if self.has_ended {
            return Err(Error::new(ErrorKind::Invalid, "a `Tx` was used after its closure had returned"));
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// Charges a read of `keys` (empty for a scan) to the attempt's limits, and returns the stamps of the earlier
    /// reads.
    pub(super) fn begin_read(&mut self, keys: &[Bytes]) -> Result<Vec<Stamp>> {
        self.check_is_live()?;
        keys.iter().try_for_each(|key| limits::check_key(key))?;
        self.usage.read_calls += 1;
        self.usage.read_rows += keys.len();
        self.usage.key_bytes += keys.iter().map(Bytes::len).sum::<usize>();
        self.check_limits().map(|()| self.stamps.clone())
    }

    /// Charges the entries that a query has returned to the attempt's limits, and notes their expiry deadlines.
    pub(super) fn count(&mut self, heads: &[(Bytes, Head)], is_scan: bool) -> Result<()> {
        self.note_deadlines(heads);
        self.usage.read_rows += if is_scan { heads.len() } else { 0 };
        self.usage.read_bytes += heads.iter().map(|(key, head)| key.len() + head.value.bytes.len()).sum::<usize>();
        self.check_limits()
    }

    /// Stores the stamps of a read that has been validated. The first `earlier` stamps were known when the read began.
    /// If another read has ended meanwhile, returns all stamps, which must then be confirmed together.
    pub(super) fn end_read(&mut self, earlier: usize, mut stamps: Vec<Stamp>) -> Result<Option<Vec<Stamp>>> {
        self.check_is_live()?;
        let scans = stamps[earlier..].iter().filter(|stamp| stamp.key().is_none());
        self.usage.key_bytes += scans.map(Stamp::key_bytes).sum::<usize>();
        self.check_limits()?;
        if self.stamps.len() == earlier {
            self.stamps = stamps;
            return Ok(None);
        }
        self.stamps.extend(stamps.drain(earlier..));
        Ok(Some(self.stamps.clone()))
    }

    /// Weakens the stamp at `index`, so that the attempt depends only on the continued existence of `key`, and not on
    /// its value.
    pub(super) fn weaken(&mut self, index: usize, key: Bytes, created: Position) {
        if let Some(stamp) = self.stamps.get_mut(index).filter(|stamp| stamp.key() == Some(&key)) {
            *stamp = Stamp::Life { key, created };
        }
    }

    /// See [`Scanned::page`]. The page lacks the keys that the attempt has written.
    pub(super) fn scan_again(&self, span: &mut Span, is_reverse: bool, rows_max: usize) -> Option<Vec<(Bytes, Head)>> {
        self.scanned.page(span, is_reverse, rows_max, |key| !self.writes.contains_key(key))
    }

    /// Caches the pages of a validated scan, so that later scans need not read them again.
    pub(super) fn note_scanned(&mut self, pages: Vec<(Span, Vec<(Bytes, Head)>)>) {
        pages.into_iter().for_each(|(span, heads)| self.scanned.add(span, heads));
    }

    fn note_deadlines(&mut self, heads: &[(Bytes, Head)]) {
        self.deadlines.extend(heads.iter().filter_map(|(key, head)| Some((head.value.deadline?, key.clone()))));
    }

    /// The deadlines that may have passed, each with its key.
    pub(super) fn overdue(&self, now: Duration) -> Vec<(Date, Bytes)> {
        let latest = self.date.map(|known| known.date.plus(now.saturating_sub(known.asked_at)));
        self.deadlines.iter().take_while(|(deadline, _)| Some(*deadline) <= latest).cloned().collect()
    }

    /// Replaces the `overdue` deadlines with the current deadlines of the same keys, which were just reread as `heads`.
    pub(super) fn update_deadlines(&mut self, overdue: &[(Date, Bytes)], heads: &[(Bytes, Head)]) {
        for deadline in overdue {
            self.deadlines.remove(deadline);
        }
        self.note_deadlines(heads);
    }

    pub(super) fn learn_date(&mut self, date: Date, asked_at: Duration, learned_at: Duration) {
        self.date = Some(KnownDate { date, asked_at, learned_at });
    }

    /// A lower bound of the current time on the host's wall clock.
    pub(super) fn date(&self, now: Duration) -> Option<Date> {
        self.date.map(|known| known.date.plus(now.saturating_sub(known.learned_at)))
    }

    /// Remembers the first error that must keep the attempt from committing.
    pub(super) fn note_error(&mut self, error: &Error) {
        if matches!(error.kind, ErrorKind::Conflict | ErrorKind::TooLarge | ErrorKind::LeaseLost) {
            self.failure.get_or_insert_with(|| error.clone());
        }
    }

    pub(super) fn end(&mut self, now: Duration) -> Result<Plan> {
        let date = self.date(now);
        let Self { writes, stamps, failure, .. } = std::mem::replace(self, Self { has_ended: true, ..Self::default() });
        let writes = writes.into_iter().map(|(key, value)| Write { key, value }).collect();
        failure.map_or(Ok(Plan { writes, stamps, date }), Err)
    }

    fn check_limits(&self) -> Result<()> {
        let Usage { key_bytes, written_bytes, read_calls, read_rows, read_bytes } = self.usage;
        limits::check("the keys that the transaction writes", self.writes.len(), ROWS_MAX)?;
        limits::check("the bytes of the values that the transaction writes", written_bytes, WRITTEN_BYTES_MAX)?;
        limits::check("the bytes of the keys that the transaction names", key_bytes, KEYS_BYTES_MAX)?;
        limits::check("the calls by which the transaction reads", read_calls, READ_CALLS_MAX)?;
        limits::check("the keys that the transaction reads", read_rows, ROWS_MAX)?;
        limits::check("the bytes that the transaction reads", read_bytes, READ_BYTES_MAX)
    }
}
