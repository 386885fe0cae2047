//! `Feed`: the change stream of one range in a watch. A feed ends without an error if its range has merged.

use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::Entry;
use futures_core::Stream;
use longboat::{Change, ChangeStream, Cursor, GroupId, StreamError, StreamPosition};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

pub(super) struct Feed<M: RangeMachine> {
    source: Arc<Source>,
    stream: ChangeStream<Entry<M>>,
    /// An error that a merge would explain, and the call that checks whether the range has merged.
    doubt: Option<(StreamError, Call<bool>)>,
    /// The stream's position before the last poll. A stream that fails forgets its position.
    reached: Option<StreamPosition>,
    /// The position at which this feed last let a child's feed begin.
    pub(super) last_split: StreamPosition,
}

/// What a feed shares with its calls.
struct Source {
    cursor: Cursor,
    /// The range's first key.
    start: Vec<u8>,
    /// A position that the cursor is known to have reached.
    acked: Mutex<StreamPosition>,
    /// Another range that has come back into service, as after a restore, and now starts at `start`.
    replaced_by: Mutex<Option<GroupId>>,
}

pub(super) enum Event<M: RangeMachine> {
    Change(Change<Entry<M>>),
    Failed(Error),
    /// Another range has this range's keys, and took them only after all changes were acknowledged.
    Merged,
    /// An earlier error was final.
    Ended,
}

impl<M: RangeMachine> Feed<M> {
    pub(super) fn new(cursor: Cursor, start: &[u8], acked: StreamPosition, timeout: Duration) -> Self {
        let stream = cursor.changes(timeout);
        let (acked, replaced_by) = (Mutex::new(acked), Mutex::new(None));
        let source = Arc::new(Source { cursor, start: start.to_vec(), acked, replaced_by });
        Self { source, stream, doubt: None, reached: None, last_split: StreamPosition::default() }
    }

    pub(super) fn group(&self) -> GroupId {
        self.source.cursor.group()
    }

    pub(super) fn name(&self) -> &str {
        self.source.cursor.name()
    }

    /// The position through which the feed has yielded all changes.
    pub(super) fn position(&self) -> Option<StreamPosition> {
        self.stream.position(self.group()).or(self.reached)
    }

    /// Whether this feed follows a range that has come back into service and has replaced the range of `other`.
    pub(super) fn replaces(&self, other: &Self) -> bool {
        self.doubt.is_none() && *other.source.replaced_by.lock() == Some(self.group())
    }

    pub(super) fn has_unacked_split(&self) -> bool {
        self.last_split > *self.source.acked.lock()
    }

    /// The feed's position, unless that position is acknowledged.
    pub(super) fn unacked(&self) -> Option<StreamPosition> {
        self.position().filter(|position| *position > *self.source.acked.lock())
    }

    /// Acknowledges what the feed has yielded so far, once the future is polled.
    pub(super) fn ack(&self, ranges: &Ranges<M>) -> Option<impl Future<Output = Result<()>> + Send + use<M>> {
        let through = self.unacked()?;
        let (source, ranges) = (Arc::clone(&self.source), ranges.clone());
        Some(async move {
            if let Err(error) = source.cursor.ack(through, ranges.timeout).await
                && !(may_be_merge(&error) && source.is_merged(&ranges).await == Ok(true))
            {
                return Err(Error::of_stream(error));
            }
            let mut acked = source.acked.lock();
            *acked = through.max(*acked);
            Ok(())
        })
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>, ranges: &Ranges<M>) -> Poll<Event<M>> {
        loop {
            if let Some((_, call)) = &mut self.doubt {
                let is_merged = ready!(Pin::new(call).poll(cx));
                let (error, _) = self.doubt.take().expect("it was just polled");
                return Poll::Ready(match (is_merged, error) {
                    (Ok(true), _) => Event::Merged,
                    (Err(gap), _) if gap.kind == ErrorKind::Gap => Event::Failed(gap),
                    // The stream has ended, and the check has timed out. So the check must be repeated.
                    (Err(open), error @ StreamError::UnknownGroup(_)) if open.kind == ErrorKind::Timeout => {
                        self.inquire(error, ranges);
                        Event::Failed(open)
                    }
                    (_, error) => Event::Failed(Error::of_stream(error)),
                });
            }
            self.reached = self.position();
            match ready!(Pin::new(&mut self.stream).poll_next(cx)) {
                Some(Ok(change)) => return Poll::Ready(Event::Change(change)),
                Some(Err(error)) if may_be_merge(&error) => self.inquire(error, ranges),
                Some(Err(error)) => return Poll::Ready(Event::Failed(Error::of_stream(error))),
                None => return Poll::Ready(Event::Ended),
            }
        }
    }

    fn inquire(&mut self, error: StreamError, ranges: &Ranges<M>) {
        let (source, asking) = (Arc::clone(&self.source), ranges.clone());
        self.doubt = Some((error, ranges.call(Access::Read, async move { source.is_merged(&asking).await })));
    }
}

impl Source {
    /// Whether the range has merged. Fails with a gap if the keys have moved to a range without the cursor, which no
    /// merge allows.
    async fn is_merged<M: RangeMachine>(&self, ranges: &Ranges<M>) -> Result<bool> {
        let (mut owner, range) = ranges.describe(&self.start).await?;
        // An earlier range of these keys has come back. No split leads to that range, so the watch must be reopened.
        if range.descriptor.span.start() == self.start && range.descriptor.has_returned() {
            *self.replaced_by.lock() = Some(owner).filter(|owner| *owner != self.cursor.group());
            return Ok(false);
        }
        while owner != self.cursor.group() {
            let cursor = Cursor::at(&ranges.router.rpc, owner, self.cursor.name()).map_err(Error::of_stream)?;
            let Err(error) = cursor.info(ranges.timeout).await else { return Ok(true) };
            // The owner may have merged too.
            if std::mem::replace(&mut owner, ranges.describe(&self.start).await?.0) == owner {
                let error = Error::of_stream(error);
                return Err(if error.kind == ErrorKind::Failed {
                    Error { kind: ErrorKind::Timeout, ..error }
                } else {
                    error
                });
            }
        }
        Ok(false)
    }
}

fn may_be_merge(error: &StreamError) -> bool {
    matches!(error, StreamError::UnknownGroup(_) | StreamError::Timeout { .. })
}
