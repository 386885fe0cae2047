//! `Rows`: what a command or query sees of its range.
//!
//! Invariants: a request reaches no key outside its span. The first fault decides the request's outcome, even if the
//! machine ignores the error. Writes stay in memory until the command has succeeded.

use crate::model::context::{Context, Position};
use crate::model::error::{Error, ErrorKind};
use crate::model::span::{Shown, Span};
use crate::model::store::overlay::overlay;
use crate::model::store::{Batch, Order, Prefix, ReadStore, Row};
use crate::model::writes::Writes;
use std::cell::OnceCell;
use std::time::SystemTime;
use std::{fmt, io};

/// The maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 8 << 10;
/// The maximum size of a value, in bytes.
pub const VALUE_BYTES_MAX: usize = 4 << 20;
/// The most bytes that one command writes.
const WRITTEN_BYTES_MAX: usize = 32 << 20;
/// The fixed overhead that each write adds to a command's written bytes, besides its key and value.
const WRITE_BYTES: usize = 32;
/// If a deleted span has at most this many rows, their deletions count towards the command's limit of written bytes.
/// This limit decides the outcome of commands, so it must never change.
const COUNTED_DELETIONS_MAX: usize = 64;
/// A span is deleted row by row up to this many rows, and up to this size of all such rows in a command. A span
/// deletion waits for a sync, slows down later reads, and causes early flushes.
const ROW_DELETIONS_MAX: usize = 4096;
const ROW_DELETIONS_BYTES_MAX: usize = 4 << 20;
/// The most characters of an abort's message.
const MESSAGE_CHARS_MAX: usize = 1_000;

/// Ends a command or query without an effect. Any error converts into it with `?`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Abort(String);

impl Abort {
    /// The caller gets `message`, cut to 1,000 characters, as [`Error::detail`].
    pub fn new(message: impl fmt::Display) -> Self {
        Self(message.to_string().chars().take(MESSAGE_CHARS_MAX).collect())
    }
}

impl<E: std::error::Error> From<E> for Abort {
    fn from(error: E) -> Self {
        Self::new(error)
    }
}

impl fmt::Display for Abort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// The rows in the span of one command or query.
///
/// Each method fails if a key is outside that span, or if the host's store fails. The request then has no effect,
/// whatever the machine does next, so just pass the error on with `?`.
pub struct Rows<'a> {
    store: &'a dyn ReadStore,
    prefix: Prefix,
    span: Span,
    context: &'a dyn Context,
    /// The deleted spans. They hide stored rows, but no row in `writes`.
    deleted: Vec<Span>,
    writes: Writes,
    written: usize,
    /// The size of the rows that span deletions have read.
    scanned: usize,
    /// See [`Effects::deletes_many`].
    deletes_many: bool,
    fault: OnceCell<Fault>,
}

enum Fault {
    /// A fault of the request, which occurs on every replica.
    Request(Error),
    /// A fault of the store, which occurs only on this replica.
    Store(io::Error),
}

/// The writes of a command.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) batch: Batch,
    /// The size of the writes, without the size of the rows that they replace or delete.
    pub(crate) bytes: u64,
    /// Whether the writes delete a span with more than [`COUNTED_DELETIONS_MAX`] rows, which `bytes` does not count.
    pub(crate) deletes_many: bool,
}

impl<'a> Rows<'a> {
    pub(crate) fn new(store: &'a dyn ReadStore, prefix: Prefix, span: Span, context: &'a dyn Context) -> Self {
        Self {
            store,
            prefix,
            span,
            context,
            deleted: Vec::new(),
            writes: Writes::default(),
            written: 0,
            scanned: 0,
            deletes_many: false,
            fault: OnceCell::new(),
        }
    }

    /// The span that the machine's `command_span` or `query_span` returned for the request.
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// Returns a key's value.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Vec<u8>>, Abort> {
        let key = self.check_key(key.as_ref())?;
        match self.writes.get(key) {
            Some(value) => Ok(value.clone()),
            None if self.is_deleted(key) => Ok(None),
            None => self.prefix.get(self.store, key).map_err(|error| self.store_failed(error)),
        }
    }

    /// Iterates over the rows of `span` in ascending order. For all rows of the request, pass [`Rows::span`].
    pub fn scan<S: Into<Span>>(&self, span: S) -> impl Iterator<Item = Result<Row, Abort>> + use<'_, 'a, S> {
        self.rows(span.into(), Order::Ascending)
    }

    /// Iterates over the rows of `span` in descending order.
    pub fn scan_back<S: Into<Span>>(&self, span: S) -> impl Iterator<Item = Result<Row, Abort>> + use<'_, 'a, S> {
        self.rows(span.into(), Order::Descending)
    }

    /// Sets a key's value. Also fails if the key exceeds [`KEY_BYTES_MAX`], the value exceeds [`VALUE_BYTES_MAX`], or
    /// the command writes more than 32 MiB.
    pub fn put(&mut self, key: impl Into<Vec<u8>>, value: impl Into<Vec<u8>>) -> Result<(), Abort> {
        let (key, value) = (key.into(), value.into());
        self.check_size("a key", key.len(), KEY_BYTES_MAX)?;
        self.check_size("a value", value.len(), VALUE_BYTES_MAX)?;
        self.write(key, Some(value))
    }

    /// Deletes a key, if it exists.
    pub fn delete(&mut self, key: impl Into<Vec<u8>>) -> Result<(), Abort> {
        self.write(key.into(), None)
    }

    /// Deletes the rows of `span`, in a bounded time however many rows there are. Returns whether the span had any
    /// rows.
    pub fn delete_span(&mut self, span: impl Into<Span>) -> Result<bool, Abort> {
        let span = span.into();
        let mut keys = Vec::new();
        let mut scanned = self.scanned;
        let is_large =
            |rows, bytes| rows > COUNTED_DELETIONS_MAX && (rows > ROW_DELETIONS_MAX || bytes > ROW_DELETIONS_BYTES_MAX);
        for row in self.scan(&span) {
            let (key, value) = row?;
            scanned += key.len() + value.len() + WRITE_BYTES;
            keys.push(key);
            if is_large(keys.len(), scanned) {
                break;
            }
        }
        self.scanned = scanned;
        self.deletes_many |= keys.len() > COUNTED_DELETIONS_MAX;
        let has_rows = !keys.is_empty();
        if keys.len() <= COUNTED_DELETIONS_MAX {
            keys.into_iter().try_for_each(|key| self.delete(key))?;
        } else if is_large(keys.len(), scanned) {
            self.writes.remove(&span);
            self.deleted.push(span);
        } else {
            keys.into_iter().for_each(|key| self.writes.insert(key, None));
        }
        Ok(has_rows)
    }

    /// The position of this command, or of the last command that this query sees. Every replica gives a command the
    /// same position, so a machine can store it as a row's version.
    pub fn position(&self) -> Result<Position, Abort> {
        self.context.position().map_err(|error| self.store_failed(error))
    }

    /// Raises the replica's [mark](Self::mark) to `position`, unless the mark is higher.
    pub fn raise_mark(&mut self, position: Position) {
        self.context.raise_mark(position);
    }

    /// The replica's *mark*: an upper bound of the positions that the commands before this query have passed to
    /// [`raise_mark`](Self::raise_mark). The bound is guaranteed only if a command passes a position that does not
    /// exceed its own.
    ///
    /// The mark is only in memory. The mark starts at the replica's position after a restart, a snapshot or a split, so
    /// replicas have different marks. A command that reads the mark therefore fails.
    pub fn mark(&self) -> Result<Position, Abort> {
        self.check_is_query("mark").map(|()| self.context.mark())
    }

    /// The wall-clock time on the host that answers this query. A command that calls this method fails, because the
    /// hosts' clocks differ.
    pub fn date(&self) -> Result<SystemTime, Abort> {
        self.check_is_query("date").map(|()| self.context.date())
    }

    /// Adds to the metric `longboat_range_events_total`, even if the request fails afterwards. For a command, only the
    /// leader's host updates the metric. For a query, the host that answers it does.
    pub fn count(&self, event: &'static str, amount: u64) {
        self.context.count(event, amount);
    }

    fn check_is_query(&self, what: &str) -> Result<(), Abort> {
        if self.context.is_query() {
            return Ok(());
        }
        Err(self.refuse(ErrorKind::Invalid, format!("a command has read the {what}, which only a query may read")))
    }

    fn write(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<(), Abort> {
        self.check_key(&key)?;
        self.written += key.len() + value.as_ref().map_or(0, Vec::len) + WRITE_BYTES;
        self.check_size("what the command writes", self.written, WRITTEN_BYTES_MAX)?;
        self.writes.insert(key, value);
        Ok(())
    }

    fn rows(&self, span: Span, order: Order) -> Box<dyn Iterator<Item = Result<Row, Abort>> + '_> {
        if !span.is_empty() && !self.span.covers(&span) {
            return Box::new(std::iter::once(Err(self.outside(&span))));
        }
        let stored = self.prefix.scan(self.store, &span, order);
        let stored = stored.filter(|row| !row.as_ref().is_ok_and(|(key, _)| self.is_deleted(key)));
        let rows = overlay(&self.writes, Box::new(stored), &span, order);
        Box::new(rows.map(|row| row.map_err(|error| self.store_failed(error))))
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.deleted.iter().any(|span| span.contains(key))
    }

    fn check_key<'k>(&self, key: &'k [u8]) -> Result<&'k [u8], Abort> {
        if self.span.contains(key) { Ok(key) } else { Err(self.outside(&Shown(key))) }
    }

    fn check_size(&self, what: &str, bytes: usize, limit: usize) -> Result<(), Abort> {
        if bytes <= limit {
            return Ok(());
        }
        Err(self.refuse(ErrorKind::TooLarge, format!("{what} has {bytes} bytes, and the limit is {limit}")))
    }

    fn outside(&self, keys: &dyn fmt::Display) -> Abort {
        let remedy = "correct command_span or query_span";
        self.refuse(ErrorKind::OutsideSpan, format!("the machine used {keys}, but named {}; {remedy}", self.span))
    }

    fn refuse(&self, kind: ErrorKind, detail: String) -> Abort {
        self.fault.get_or_init(|| Fault::Request(Error::new(kind, &detail)));
        Abort(detail)
    }

    fn store_failed(&self, error: io::Error) -> Abort {
        let abort = Abort::new(&error);
        self.fault.get_or_init(|| Fault::Store(error));
        abort
    }

    /// Panics if the machine has used a key outside its span.
    #[cfg(feature = "testing")]
    pub(crate) fn assert_within_span(&self) {
        if let Some(Fault::Request(error)) = self.fault.get() {
            assert!(error.kind != ErrorKind::OutsideSpan, "{}", error.detail);
        }
    }

    /// Combines the machine's result with any fault. The outer error occurs only on this replica.
    pub(crate) fn finish<T>(self, result: Result<T, Abort>) -> io::Result<Result<(T, Effects), Error>> {
        let value = match (self.fault.into_inner(), result) {
            (Some(Fault::Store(error)), _) => return Err(error),
            (Some(Fault::Request(error)), _) => return Ok(Err(error)),
            (None, Err(abort)) => return Ok(Err(Error::new(ErrorKind::Aborted, abort))),
            (None, Ok(value)) => value,
        };
        // The batch has room for the progress row. A query allocates nothing.
        let mut batch = Batch::with_capacity(if self.written > 0 { self.written + WRITE_BYTES } else { 0 });
        self.deleted.iter().for_each(|span| batch.delete_span(&self.prefix.span(span)));
        self.writes.iter().for_each(|(key, value)| batch.set(&self.prefix.key(key), value.as_deref()));
        Ok(Ok((value, Effects { batch, bytes: self.written as u64, deletes_many: self.deletes_many })))
    }
}

impl fmt::Debug for Rows<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Rows").field("span", &self.span).finish_non_exhaustive()
    }
}
