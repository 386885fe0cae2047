//! `ChangeStream`: turns pages from one or more groups into a sequence of typed changes.
//!
//! Invariants: a group's changes are yielded in order and once each, unless a `Gap` says otherwise. A child's changes
//! come after the split that created it, and are acknowledged after that split.

use super::{Cursor, CursorCall, Gap, StreamError};
use bytes::Bytes;
use longboat_raft::GroupId;
use longboat_rsm::cursor::{ChangeKind, CursorInfo, Page, StreamPosition};
use longboat_rsm::{Codec, Payload};
use parking_lot::Mutex;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::{Duration, Instant};

/// How long a replica waits for a new change before it answers a long poll with an empty page. Each such request costs
/// one read barrier.
const POLL_WAIT: Duration = Duration::from_secs(2);

/// One item of a change stream.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Change<C> {
    /// The group that changed.
    pub group: GroupId,
    /// The change's position in that group's stream. It is the same in every delivery.
    pub position: StreamPosition,
    /// What happened.
    pub kind: ChangeKind<C>,
}

impl<C: Codec> Change<C> {
    pub(super) fn decode(
        group: GroupId,
        position: StreamPosition,
        kind: ChangeKind<Bytes>,
    ) -> Result<Self, StreamError> {
        let kind = kind.try_map(|bytes| C::decode(Payload::new(&bytes, 0..bytes.len())));
        Ok(Self { group, position, kind: kind.map_err(|source| StreamError::Decode { group, position, source })? })
    }
}

/// The commands that a group has applied, in order, from [`Cursor::changes`].
///
/// The stream is both a blocking [`Iterator`] and a [`futures_core::Stream`], and needs no runtime. One stream yields
/// each change once. A new stream starts after the last [acknowledged](ChangeStream::ack) change, so delivery is at
/// least once.
///
/// The stream continues after [`StreamError::Timeout`], and after a [`Gap`] that has a position to resume at. Any other
/// error is the last item of its group. The stream ends when no group is left.
#[derive(Debug)]
pub struct ChangeStream<C> {
    /// Parents come before their children.
    feeds: Vec<Feed>,
    /// The feed that is polled first. It stays first until all changes of its current page have been yielded.
    turn: usize,
    follows_splits: bool,
    timeout: Duration,
    command: PhantomData<fn() -> C>,
}

/// The stream of one group.
#[derive(Debug)]
struct Feed {
    cursor: Cursor,
    state: State,
    /// The position through which changes were yielded; `None` until the cursor's position is known.
    yielded: Option<StreamPosition>,
    /// The position of the last split that was yielded.
    last_split: StreamPosition,
    /// The position that the cursor is known to have reached. Shared with acknowledgements in flight.
    acked: Arc<Mutex<StreamPosition>>,
    /// Whether the group is a child, and this stream has seen neither its split nor a replica of it.
    is_resumed: bool,
}

#[derive(Debug)]
enum State {
    Idle,
    Opening(CursorCall<CursorInfo>),
    Reading(CursorCall<Page>),
    /// The rest of a page, and the position at which it ends.
    Yielding(std::vec::IntoIter<(StreamPosition, ChangeKind<Bytes>)>, StreamPosition),
    Ended,
}

enum Event {
    /// The cursor's position is known. It has already passed the splits of these children.
    Opened(Vec<GroupId>),
    Change(StreamPosition, ChangeKind<Bytes>),
}

impl Feed {
    fn new(cursor: Cursor) -> Self {
        Self {
            cursor,
            state: State::Idle,
            yielded: None,
            last_split: StreamPosition::default(),
            acked: Arc::default(),
            is_resumed: false,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, timeout: Duration) -> Poll<Result<Event, StreamError>> {
        loop {
            self.state = match (&mut self.state, self.yielded) {
                (State::Idle, None) => State::Opening(self.cursor.open(timeout)),
                (State::Idle, Some(after)) => State::Reading(self.cursor.poll_page(after, POLL_WAIT, timeout)),
                (State::Opening(call), _) => {
                    let info = ready!(Pin::new(call).poll(cx))?;
                    (self.state, self.yielded, self.is_resumed) = (State::Idle, Some(info.position), false);
                    *self.acked.lock() = info.position;
                    return Poll::Ready(Ok(Event::Opened(info.children)));
                }
                (State::Reading(call), _) => {
                    let page = ready!(Pin::new(call).poll(cx))?;
                    State::Yielding(page.changes.into_iter(), page.next)
                }
                (State::Yielding(changes, end), _) => {
                    if let Some((position, kind)) = changes.next() {
                        return Poll::Ready(Ok(Event::Change(position, kind)));
                    }
                    self.yielded = Some(*end);
                    State::Idle
                }
                (State::Ended, _) => return Poll::Pending,
            };
        }
    }

    fn failed(&mut self, error: &StreamError) {
        (self.state, self.yielded) = match error {
            StreamError::Timeout { .. } => (State::Idle, self.yielded),
            // The cursor is opened again, to learn of splits within the gap.
            StreamError::Gap(Gap { resume: Some(_), .. }) => (State::Idle, None),
            // The changes before the error can still be acknowledged.
            StreamError::Decode { .. } | StreamError::Closed => (State::Ended, self.yielded),
            // The group may become available again, and then redeliver its unacknowledged changes. The child's changes
            // must not be acknowledged without the group's changes.
            StreamError::UnknownGroup(_) if self.last_split > *self.acked.lock() && self.cursor.remains().is_none() => {
                (State::Ended, self.yielded)
            }
            _ => (State::Ended, None),
        };
    }

    fn is_yielding(&self) -> bool {
        matches!(&self.state, State::Yielding(changes, _) if changes.len() > 0)
    }
}

impl<C: Codec> ChangeStream<C> {
    pub(super) fn new(cursor: Cursor, timeout: Duration) -> Self {
        Self { feeds: vec![Feed::new(cursor)], turn: 0, follows_splits: false, timeout, command: PhantomData }
    }

    /// Also streams every group that splits off this one, and their children in turn. Call it before the first item.
    ///
    /// A child's changes come after its [`ChangeKind::Split`]; otherwise groups interleave in no particular order. The
    /// cursor remembers its children, so a new stream on the first group resumes all of them.
    ///
    /// The descendants of a deleted child are followed too. The stream yields [`StreamError::UnknownGroup`] for the
    /// deleted child. The error is left out if the cursor had acknowledged all the child's changes, and the child was
    /// deleted before the stream reached it.
    #[must_use]
    pub fn follow_splits(mut self) -> Self {
        self.follows_splits = true;
        self
    }

    /// Stops streaming `group`, for example before it is deleted. Its cursor remains.
    pub fn unfollow(&mut self, group: GroupId) {
        self.feeds.iter_mut().filter(|feed| feed.cursor.group() == group).for_each(|feed| feed.state = State::Ended);
    }

    /// The position in `group` up to which the stream has yielded every change. `None` until it has reached that group.
    pub fn position(&self, group: GroupId) -> Option<StreamPosition> {
        self.feeds.iter().find(|feed| feed.cursor.group() == group)?.yielded
    }

    /// Whether no group is left, so that the stream yields nothing more.
    pub fn is_ended(&self) -> bool {
        self.feeds.iter().all(|feed| matches!(feed.state, State::Ended))
    }

    /// Like [`Iterator::next`], but also returns `None` if there is no item within `wait`.
    pub fn next_timeout(&mut self, wait: Duration) -> Option<Result<Change<C>, StreamError>> {
        thread_local! {
            static WAKER: Waker = crate::blocking::thread_waker();
        }
        let began = Instant::now();
        loop {
            if let Poll::Ready(item) = WAKER.with(|waker| self.poll_change(&mut Context::from_waker(waker))) {
                return item;
            }
            std::thread::park_timeout(wait.checked_sub(began.elapsed())?);
        }
    }

    /// Waits for the next item in async code. Dropping the future loses nothing.
    pub async fn recv(&mut self) -> Option<Result<Change<C>, StreamError>> {
        std::future::poll_fn(|cx| self.poll_change(cx)).await
    }

    /// Acknowledges every change that this stream has yielded. Call it once their effects are durable.
    ///
    /// The call costs one log entry for each group that has advanced, so acknowledge batches instead of single changes.
    pub fn ack(&mut self) -> CursorCall<()> {
        let (mut splits, mut others) = (Vec::new(), Vec::new());
        for feed in &self.feeds {
            let acked = *feed.acked.lock();
            if let Some(through) = feed.yielded.filter(|&yielded| yielded > acked) {
                let list = if feed.last_split > acked { &mut splits } else { &mut others };
                list.push((feed.cursor.clone(), through, Arc::clone(&feed.acked)));
            }
        }
        let timeout = self.timeout;
        let start = move |(cursor, through, acked): (Cursor, StreamPosition, Arc<Mutex<StreamPosition>>)| {
            let call = cursor.ack(through, timeout);
            async move {
                call.await?;
                let mut acked = acked.lock();
                *acked = through.max(*acked);
                Ok::<(), StreamError>(())
            }
        };
        self.feeds[0].cursor.spawn(async move {
            // Acknowledge the groups with a split first, in order. Otherwise a restart could repeat a parent's old
            // commands, but not its child's newer ones.
            for ack in splits {
                start(ack).await?;
            }
            let (calls, mut result) = (others.into_iter().map(start).collect::<Vec<_>>(), Ok(()));
            for call in calls {
                let outcome = call.await;
                result = result.and(outcome);
            }
            result
        })
    }

    fn poll_change(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Change<C>, StreamError>>> {
        let mut pending = 0;
        while pending < self.feeds.len() {
            let at = self.turn;
            let polled = self.feeds[at].poll(cx, self.timeout);
            if !self.feeds[at].is_yielding() {
                self.turn = (at + 1) % self.feeds.len();
            }
            let item = match polled {
                Poll::Pending => {
                    pending += 1;
                    continue;
                }
                Poll::Ready(Ok(Event::Opened(children))) => {
                    children.into_iter().for_each(|child| self.follow(at, child, true));
                    pending = 0;
                    continue;
                }
                Poll::Ready(Ok(Event::Change(position, kind))) => self.deliver(at, position, kind),
                Poll::Ready(Err(StreamError::UnknownGroup(_))) if self.pass_deleted(at) => {
                    pending = 0;
                    continue;
                }
                Poll::Ready(Err(error)) => Err(error),
            };
            return Poll::Ready(Some(item.inspect_err(|error| self.feeds[at].failed(error))));
        }
        if self.is_ended() { Poll::Ready(None) } else { Poll::Pending }
    }

    fn deliver(
        &mut self,
        at: usize,
        position: StreamPosition,
        kind: ChangeKind<Bytes>,
    ) -> Result<Change<C>, StreamError> {
        let change = Change::decode(self.feeds[at].cursor.group(), position, kind)?;
        self.feeds[at].yielded = Some(position);
        if let ChangeKind::Split { child, .. } = change.kind {
            self.feeds[at].last_split = position;
            self.follow(at, child, false);
        }
        Ok(change)
    }

    /// Follows the children of a feed's group, if the group was deleted. Ends the feed and returns true if the cursor
    /// had consumed the group before this stream got to it.
    fn pass_deleted(&mut self, at: usize) -> bool {
        let feed = &self.feeds[at];
        let Some(remains) = feed.cursor.remains() else { return false };
        let is_passed = feed.is_resumed && remains.is_consumed(feed.cursor.name());
        remains.children().for_each(|child| self.follow(at, child, true));
        if is_passed {
            self.feeds[at].state = State::Ended;
        }
        is_passed
    }

    fn follow(&mut self, parent: usize, child: GroupId, is_resumed: bool) {
        if self.follows_splits && self.feeds.iter().all(|feed| feed.cursor.group() != child) {
            self.feeds.push(Feed { is_resumed, ..Feed::new(self.feeds[parent].cursor.of_child(child)) });
        }
    }
}

impl<C: Codec> Iterator for ChangeStream<C> {
    type Item = Result<Change<C>, StreamError>;

    /// Blocks until there is a change or an error.
    fn next(&mut self) -> Option<Self::Item> {
        self.next_timeout(Duration::MAX)
    }
}

impl<C: Codec> futures_core::Stream for ChangeStream<C> {
    type Item = Result<Change<C>, StreamError>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.get_mut().poll_change(cx)
    }
}
