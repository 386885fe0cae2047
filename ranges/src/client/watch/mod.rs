//! Watches: the commands that change a span, from the change streams of its ranges.
//!
//! Invariants: a child's feed begins only once its parent's feed has passed their split, and is acknowledged after that
//! split. A range merges only once all its changes are acknowledged. So the changes of a key arrive in order, and once.

mod feed;
mod feeds;
mod list;
mod open;

pub use list::WatchInfo;

use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::model::error::Result;
use crate::model::machine::RangeMachine;
use crate::model::message::{Entry, Operation};
use crate::model::span::Span;
use feed::{Event, Feed};
use feeds::{FeedId, Feeds};
use futures_core::Stream;
use longboat::{ChangeKind, Cursor, GroupId, StreamPosition};
use longboat_cluster::blocking::thread_waker;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

/// The commands that have changed a span, from [`Ranges::watch`].
///
/// A watch is both a blocking [`Iterator`] and a [`futures_core::Stream`]. It yields each command once, and the
/// commands of one key in order. A watch that is opened again starts after the last [acknowledged](Watch::ack) change.
///
/// A watch continues after [`ErrorKind::Timeout`](crate::ErrorKind::Timeout). After any other error, the watch no
/// longer follows the range that failed, so open the watch again.
pub struct Watch<M: RangeMachine> {
    ranges: Ranges<M>,
    span: Span,
    feeds: Feeds<M>,
    /// The feeds that wait for each parent. A feed begins once its parent has passed the given position.
    waiting: BTreeMap<GroupId, Vec<(StreamPosition, Feed<M>)>>,
    /// The watch's first item, if a restore may have removed an earlier watch of this name.
    notice: Option<(GroupId, StreamPosition)>,
}

/// An item of a [`Watch`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<C> {
    /// The group of the range that changed.
    pub group: GroupId,
    /// The change's position in that group's change stream. Positions increase, and a change has the same position in
    /// every delivery.
    pub position: StreamPosition,
    /// The command that wrote rows. `None` means that the range was restored or recovered, or that it serves its keys
    /// again after it had been merged into its neighbour. Such an event may have undone merges, and commands that the
    /// watch has already delivered. Each affected range yields one change with `None`. Acknowledge these changes, and
    /// open the watch again.
    pub command: Option<C>,
}

impl<M: RangeMachine> Watch<M> {
    fn new(ranges: Ranges<M>, span: Span) -> Self {
        Self { ranges, span, feeds: Feeds::new(), waiting: BTreeMap::new(), notice: None }
    }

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

    /// Acknowledges every change that the watch has yielded. Call this once the effects of those changes are durable.
    ///
    /// Each call costs a log entry in every range that has new changes to acknowledge, so acknowledge in batches. Also
    /// call this when the watch is idle, because a range that has split can merge only after the split is acknowledged.
    pub fn ack(&mut self) -> Call<()> {
        let (mut splits, mut others, ranges) = (Vec::new(), Vec::new(), self.ranges.clone());
        for feed in self.feeds.unacked() {
            if feed.has_unacked_split() { &mut splits } else { &mut others }.extend(feed.ack(&ranges));
        }
        self.ranges.call(Access::Write, async move {
            // Acknowledge the feeds that have split first. Otherwise a reopened watch could redeliver a parent's old
            // commands without its child's newer commands.
            for ack in splits {
                ack.await.map_err(|error| error.after_effects(true))?;
            }
            let (calls, mut result) =
                (Vec::from_iter(others.into_iter().map(|ack| ranges.call(Access::Write, ack))), Ok(()));
            for call in calls {
                result = result.and(call.await);
            }
            result.map_err(|error| error.after_effects(true))
        })
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Change<M::Command>>>> {
        if let Some((group, position)) = self.notice.take() {
            return Poll::Ready(Some(Ok(Change { group, position, command: None })));
        }
        while let Some((at, polled)) = ready!(self.feeds.poll(cx, &self.ranges)) {
            let polled = match polled {
                Poll::Ready(Event::Failed(_)) if self.is_replaced(at) => Poll::Ready(Event::Merged),
                polled => polled,
            };
            self.release_children(at, matches!(polled, Poll::Ready(Event::Merged)));
            match polled {
                Poll::Pending | Poll::Ready(Event::Ended) => {}
                Poll::Ready(Event::Merged) => self.feeds.remove(at),
                Poll::Ready(Event::Failed(error)) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(Event::Change(change)) => {
                    if let Some(change) = self.accept(at, change) {
                        return Poll::Ready(Some(Ok(change)));
                    }
                }
            }
        }
        Poll::Ready(None)
    }

    /// Whether the watch follows a range that has come back into service in place of the range of the feed `at`.
    fn is_replaced(&self, at: FeedId) -> bool {
        let waiting = self.waiting.values().flatten().map(|(_, feed)| feed);
        self.feeds.iter().chain(waiting).any(|feed| feed.replaces(&self.feeds[at]))
    }

    /// Begins the feeds that have waited for the feed `at`. That feed need not yield their splits, so the splits may be
    /// acknowledged late.
    fn release_children(&mut self, at: FeedId, has_merged: bool) {
        let (parent, position) = (self.feeds[at].group(), self.feeds[at].position());
        let Some(mut children) = self.waiting.remove(&parent) else { return };
        for (split, child) in children.extract_if(.., |(split, _)| has_merged || position >= Some(*split)) {
            self.feeds[at].last_split = split.max(self.feeds[at].last_split);
            self.feeds.push(child);
        }
        self.waiting.extend((!children.is_empty()).then_some((parent, children)));
    }

    /// Converts a range's change to an item of the watch. A merge that raced with the watch's creation may have added
    /// keys beyond the end of the watch's span.
    fn accept(&mut self, at: FeedId, change: longboat::Change<Entry<M>>) -> Option<Change<M::Command>> {
        let longboat::Change { group, position, kind, .. } = change;
        match kind {
            ChangeKind::Command(Entry { operation: Operation::Write(command), .. }) => {
                let is_inside = !self.span.intersection(&M::command_span(&command)).is_empty();
                is_inside.then_some(Change { group, position, command: Some(command) })
            }
            ChangeKind::NewEpoch | ChangeKind::Command(Entry { operation: Operation::Step(_), .. }) => {
                Some(Change { group, position, command: None })
            }
            ChangeKind::Split { child, argument: start } => {
                let (rpc, timeout) = (&self.ranges.router.rpc, self.ranges.timeout);
                let cursor = Cursor::at(rpc, child, self.feeds[at].name()).expect("the parent's name is valid");
                if !self.span.contains(&start) {
                    let (ranges, name) = (self.ranges.clone(), self.feeds[at].name().to_owned());
                    // If this removal fails, `unwatch` removes the remaining cursors.
                    rpc.calls().spawn(async move { _ = ranges.remove_beyond(&name, &start).await });
                } else if self.feeds.iter().all(|feed| feed.group() != child) {
                    self.feeds[at].last_split = position;
                    self.feeds.push(Feed::new(cursor, &start, StreamPosition::default(), timeout));
                }
                None
            }
            _ => None,
        }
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
