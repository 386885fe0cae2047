//! `Sender`: sends the commands and queries of one call until its deadline, and divides keys among their ranges.

use super::Db;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::commands::{Command, Output};
use crate::machine::queries::{Answer, Query};
use crate::machine::{Date, Machine};
use futures_util::future::join_all;
use longboat_ranges::{Bytes, Ranges, Span};
use std::time::Duration;

/// The minimum timeout for a commit step that, if it timed out, would leave the outcome unknown or leave keys locked.
const GRACE: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(crate) struct Sender {
    db: Db,
    /// The call's deadline, on the clock of [`Ranges::now`].
    deadline: Duration,
}

impl Sender {
    /// Creates a sender whose deadline is the handle's timeout from now.
    pub(crate) fn new(db: Db) -> Self {
        Self { deadline: db.ranges.now().saturating_add(db.timeout), db }
    }

    /// A sender whose timeout starts afresh, for work that outlives the call.
    pub(super) fn renewed(&self) -> Self {
        Self::new(self.db.clone())
    }

    /// A sender whose deadline is extended, if necessary, to [`GRACE`] from now, or to the handle's timeout from now if
    /// that is sooner.
    pub(super) fn with_grace(&self) -> Self {
        Self { deadline: self.deadline.max(self.now() + GRACE.min(self.db.timeout)), db: self.db.clone() }
    }

    pub(super) fn db(&self) -> &Db {
        &self.db
    }

    pub(super) fn ranges(&self) -> &Ranges<Machine> {
        &self.db.ranges
    }

    pub(super) fn now(&self) -> Duration {
        self.db.ranges.now()
    }

    /// Fails if the deadline has passed.
    pub(super) fn remaining(&self) -> Result<Duration> {
        let remaining = self.deadline.checked_sub(self.now()).filter(|remaining| !remaining.is_zero());
        remaining
            .ok_or_else(|| Error::new(ErrorKind::Timeout, format_args!("the call took over {:?}", self.db.timeout)))
    }

    fn timed(&self) -> Result<Ranges<Machine>> {
        Ok(self.db.ranges.with_timeout(self.remaining()?))
    }

    /// Sleeps, but not beyond the deadline.
    pub(super) async fn pause(&self, duration: Duration) -> Result<()> {
        Ok(self.db.ranges.sleep(duration.min(self.remaining()?)).await?)
    }

    /// Returns `None` if the command's keys are no longer in one range. The command then has no effect.
    pub(super) async fn write(&self, command: Command) -> Result<Option<Output>> {
        #[cfg(feature = "steps")]
        super::steps::before_command(&self.db, &command).await;
        let call = self.timed()?.write(command);
        unless_split(call.await)
    }

    /// Returns `None` if the query's keys are no longer in one range.
    pub(crate) async fn read(&self, query: Query) -> Result<Option<Answer>> {
        #[cfg(feature = "steps")]
        super::steps::before_query(&self.db, &query).await;
        let call = self.timed()?.read(query);
        unless_split(call.await)
    }

    /// Reads the wall-clock time of a host that has a replica of `key`.
    pub(super) async fn date(&self, key: Bytes) -> Result<Date> {
        match self.read(Query::Date(key)).await? {
            Some(Answer::Date(date)) => Ok(date),
            _ => Err(Error::unexpected_reply().without_effect()),
        }
    }

    /// The range that probably has `key`.
    pub(super) async fn range_at(&self, key: &[u8]) -> Result<Span> {
        Ok(self.timed()?.span_at(key).await?)
    }

    /// The range in which a walk over `span` probably begins.
    pub(super) async fn first_range(&self, span: &Span, is_reverse: bool) -> Result<Span> {
        if is_reverse { Ok(self.timed()?.span_before(span.end()).await?) } else { self.range_at(span.start()).await }
    }

    /// Groups `items` by the ranges that probably have them. The items must ascend by their first keys.
    ///
    /// The only item that can cross a range boundary is the stamp of a scan. The call then fails with a conflict,
    /// because no single range can validate that stamp.
    pub(super) async fn divide<T>(&self, items: Vec<T>, span_of: impl Fn(&T) -> Span) -> Result<Vec<Vec<T>>> {
        if items.len() == 1 {
            return Ok(vec![items]);
        }
        let mut parts = Vec::<(Span, Vec<T>)>::new();
        for item in items {
            let span = span_of(&item);
            if parts.last().is_none_or(|(range, _)| !range.contains(span.start())) {
                parts.push((self.range_at(span.start()).await?, Vec::new()));
            }
            let (range, part) = parts.last_mut().expect("the item's range was just added");
            if !range.covers(&span) {
                return Err(Error::conflict());
            }
            part.push(item);
        }
        Ok(parts.into_iter().map(|(_, part)| part).collect())
    }

    /// Makes one request for each range's part of `items`, in parallel, and divides a part again after a split. Returns
    /// each part with its result. Even after an error, no request is in flight any more.
    pub(super) async fn scatter<T, R, F: Future<Output = Result<Option<R>>>>(
        &self,
        mut items: Vec<T>,
        span_of: impl Fn(&T) -> Span,
        request: impl Fn(&[T]) -> F,
    ) -> Result<Vec<(Vec<T>, R)>> {
        let mut done = Vec::new();
        while !items.is_empty() {
            let parts = self.divide(std::mem::take(&mut items), &span_of).await?;
            let requests = join_all(parts.iter().map(|part| request(part)));
            let results = requests.await;
            for (part, result) in parts.into_iter().zip(results) {
                match result? {
                    Some(result) => done.push((part, result)),
                    None if part.len() == 1 => return Err(Error::conflict()),
                    None => items.extend(part),
                }
            }
        }
        Ok(done)
    }
}

fn unless_split<T>(result: Result<T, longboat_ranges::Error>) -> Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.kind == longboat_ranges::ErrorKind::CrossesRanges => Ok(None),
        Err(error) => Err(error.into()),
    }
}
