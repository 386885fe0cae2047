//! Watches: the commands that change a span, from the change streams of its ranges.
//!
//! A watch first splits at both ends of its span. Each range is then wholly inside it or outside, and only those inside have
//! its cursor. Their children inherit it.
//!
//! Invariant: a range that a parent's stream reaches has no stream of its own. So its changes follow the split, and come once.

use crate::call::{Access, Call};
use crate::codec::encode;
use crate::descriptor::Descriptor;
use crate::error::{Error, ErrorKind, Result};
use crate::handle::Ranges;
use crate::machine::message::{Entry, Operation};
use crate::machine::{RangeMachine, check_boundary, check_name};
use crate::span::Span;
use futures_core::Stream;
use longboat::{ChangeKind, ChangeStream, Cursor, CursorInfo, CursorOptions, GroupId, StreamError, StreamPosition};
use longboat_cluster::blocking::thread_waker;
use siphasher::sip::SipHasher13;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// The commands that have changed a span, from [`Ranges::watch`].
///
/// It is both a blocking [`Iterator`] and a [`futures_core::Stream`]. It yields each command once, and the commands of one key
/// in order. A watch that is opened again starts after the last [acknowledged](Watch::ack) one.
///
/// It continues after [`ErrorKind::Timeout`]. After any other error it no longer follows that range, so open it again.
pub struct Watch<M: RangeMachine> {
    ranges: Ranges<M>,
    streams: Vec<ChangeStream<Entry<M>>>,
    /// The stream that is polled first.
    turn: usize,
}

/// One item of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<C> {
    /// The group of the range that changed.
    pub group: GroupId,
    /// The position in that group's stream. It rises, and is the same in every delivery.
    pub position: StreamPosition,
    /// The command, which has written rows. `None` says that the range was restored or recovered, which may have undone
    /// commands that were delivered before.
    pub command: Option<C>,
}

impl<M: RangeMachine> Ranges<M> {
    /// Opens a watch of the commands that write rows in `span`. The name and the span together identify it.
    ///
    /// The first call creates it, and it has every command that starts after that call. Until it is
    /// [removed](Ranges::unwatch), each range keeps up to 32 MiB of unacknowledged commands. Beyond that, the watch fails with
    /// [`ErrorKind::Gap`]. Run one consumer at a time.
    ///
    /// Both ends of the span become boundaries of ranges, so they must not be inside a [partition](RangeMachine::partition).
    pub fn watch(&self, name: &str, span: impl Into<Span>) -> Call<Watch<M>> {
        let (span, this) = (span.into(), self.clone());
        let name = cursor_name::<M>(name, &span);
        self.call(Access::Write, async move {
            let name = name?;
            this.open_watch(&name, span).await.map_err(|error| error.after_effects(true))
        })
    }

    /// Removes a watch, and the commands that it has not acknowledged. After an error, repeat the call.
    pub fn unwatch(&self, name: &str, span: impl Into<Span>) -> Call<()> {
        let (span, this) = (span.into(), self.clone());
        let name = cursor_name::<M>(name, &span);
        self.call(Access::Write, async move {
            let (name, timeout) = (name?, this.timeout);
            let delete = |cursor: Cursor| async move {
                match cursor.delete(timeout).await {
                    Err(StreamError::UnknownCursor { .. }) => Ok(()),
                    deleted => deleted,
                }
            };
            this.each_cursor(&name, span, delete).await.map(drop).map_err(|error| error.after_effects(true))
        })
    }

    async fn open_watch(&self, name: &str, span: Span) -> Result<Watch<M>> {
        for key in std::iter::once(span.start()).chain(span.end()) {
            self.divide_at(key, &mut self.deadline()).await?;
        }
        let timeout = self.timeout;
        let open = |cursor: Cursor| async move {
            match cursor.info(timeout).await {
                Err(StreamError::UnknownCursor { .. }) => cursor.create(CursorOptions::default(), timeout).await,
                found => found,
            }
        };
        let (mut streams, mut cursors) = (Vec::new(), BTreeMap::<GroupId, CursorInfo>::new());
        // A parent precedes its children.
        for (cursor, descriptor, info) in self.each_cursor(name, span, open).await? {
            let is_reached = descriptor.parent.is_some_and(|(parent, split)| {
                cursors
                    .get(&parent)
                    .is_some_and(|it| it.position.index < split || it.children.contains(&cursor.group()))
            });
            if !is_reached {
                streams.push(cursor.changes(timeout).follow_splits());
            }
            cursors.insert(cursor.group(), info);
        }
        Ok(Watch { ranges: self.clone(), streams, turn: 0 })
    }

    /// Visits the cursor of each range in `span`, in order. A child that splits off meanwhile is visited too.
    async fn each_cursor<T, F: Future<Output = Result<T, StreamError>>>(
        &self,
        name: &str,
        span: Span,
        visit: impl Fn(Cursor) -> F,
    ) -> Result<Vec<(Cursor, Descriptor, T)>> {
        let (mut rest, mut visited) = (Some(span), Vec::new());
        while let Some(span) = rest {
            let (group, _) = self.describe(span.start()).await?;
            let cursor = Cursor::at(self.router.node.rpc(), group, name).map_err(Error::of_stream)?;
            let result = visit(cursor.clone()).await.map_err(Error::of_stream)?;
            // Only a child that splits off after this has inherited what the visit did.
            let (owner, range) = self.describe(span.start()).await?;
            rest = if owner == group { span.beyond(&range.descriptor.span) } else { Some(span) };
            visited.extend((owner == group).then_some((cursor, range.descriptor, result)));
        }
        Ok(visited)
    }
}

/// Validates a watch. All releases must agree on the result.
fn cursor_name<M: RangeMachine>(name: &str, span: &Span) -> Result<String> {
    let invalid = |problem| Error::new(ErrorKind::Invalid, problem);
    check_name(name).map_err(|limit| invalid(format!("the name of a watch {limit}")))?;
    if span.is_empty() {
        return Err(invalid(format!("the span {span} is empty")));
    }
    std::iter::once(span.start()).chain(span.end()).try_for_each(check_boundary::<M>).map_err(invalid)?;
    Ok(format!("{name}.{:015x}", SipHasher13::new().hash(&encode(span)) >> 4))
}

impl<M: RangeMachine> Watch<M> {
    /// Waits for the next item in async code. Dropping the future loses nothing.
    pub async fn recv(&mut self) -> Option<Result<Change<M::Command>>> {
        std::future::poll_fn(|cx| self.poll_change(cx)).await
    }

    /// Like [`Iterator::next`], but also returns `None` if there is no item within `wait`.
    pub fn next_timeout(&mut self, wait: Duration) -> Option<Result<Change<M::Command>>> {
        let (began, waker) = (Instant::now(), thread_waker());
        loop {
            if let Poll::Ready(item) = self.poll_change(&mut Context::from_waker(&waker)) {
                return item;
            }
            std::thread::park_timeout(wait.checked_sub(began.elapsed())?);
        }
    }

    /// Acknowledges every change that was yielded. Call it once their effects are durable.
    ///
    /// It costs a log entry in each range that has advanced, so acknowledge batches.
    pub fn ack(&mut self) -> Call<()> {
        let calls = Vec::from_iter(self.streams.iter_mut().map(ChangeStream::ack));
        self.ranges.call(Access::Write, async move {
            for call in calls {
                call.await.map_err(|error| Error::of_stream(error).after_effects(true))?;
            }
            Ok(())
        })
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Change<M::Command>>>> {
        let (mut idle, mut has_ended) = (0, true);
        while idle < self.streams.len() {
            let polled = Pin::new(&mut self.streams[self.turn]).poll_next(cx);
            let Poll::Ready(Some(item)) = polled else {
                (idle, has_ended) = (idle + 1, has_ended && polled.is_ready());
                self.turn = (self.turn + 1) % self.streams.len();
                continue;
            };
            let item = match item {
                Ok(longboat::Change { group, position, kind, .. }) => match kind {
                    ChangeKind::Command(Entry { operation: Operation::Write(command), .. }) => {
                        Ok(Change { group, position, command: Some(command) })
                    }
                    ChangeKind::NewEpoch => Ok(Change { group, position, command: None }),
                    _ => continue,
                },
                Err(error) => Err(Error::of_stream(error)),
            };
            self.turn = (self.turn + 1) % self.streams.len();
            return Poll::Ready(Some(item));
        }
        if has_ended { Poll::Ready(None) } else { Poll::Pending }
    }
}

impl<M: RangeMachine> Iterator for Watch<M> {
    type Item = Result<Change<M::Command>>;

    /// Blocks until there is a change or an error.
    fn next(&mut self) -> Option<Self::Item> {
        self.next_timeout(Duration::MAX)
    }
}

impl<M: RangeMachine> Stream for Watch<M> {
    type Item = Result<Change<M::Command>>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(cx)
    }
}

impl<M: RangeMachine> std::fmt::Debug for Watch<M> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("ranges", &self.ranges).finish_non_exhaustive()
    }
}
