//! Subscriptions: notices of the keys that may have changed. Nothing is stored or replicated for a subscription.
//!
//! Invariant: if a linearizable read that begins after `subscribe` could miss a write, a notice that covers the write's
//! key follows. A linearizable read that begins after the notice sees the write.

mod batches;
mod follow;
mod inbox;
mod part;
pub(crate) mod protocol;

pub(crate) use follow::Followers;

use crate::client::Ranges;
use crate::client::call::{Access, Call};
use crate::client::route::check_length;
use crate::model::error::{Error, ErrorKind, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::{Query, Target};
use crate::model::span::Span;
use inbox::Inbox;
use longboat_cluster::blocking::{block_on, thread_waker};
use part::Part;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Notices of the keys that may have changed, from [`Ranges::subscribe`]. Async code calls [`Subscription::next`]. A
/// subscription is also a blocking [`Iterator`]. Dropping the subscription ends it.
///
/// A notice is a span, usually of [one key](Span::key). Every write that takes effect after `subscribe` has returned is
/// followed by a notice that covers its key. A linearizable read that begins after the notice sees the write. So a
/// cache first subscribes, and then reads. The cache discards a read that was in progress when a notice for its key
/// came.
///
/// One notice may stand for several writes, and may cover keys that were not written at all. After a split, a merge, a
/// restore or the loss of a host, a notice covers all subscribed keys of a range. If about 2,000 notices are waiting to
/// be read, they are combined into one.
#[must_use = "dropping a subscription ends it"]
pub struct Subscription {
    span: Span,
    inbox: Arc<Inbox>,
    /// The iterator has yielded [`ErrorKind::Closed`].
    has_ended: bool,
}

impl<M: RangeMachine> Ranges<M> {
    /// Subscribes to the changes of `span`, which may lie in any number of ranges, or inside a partition. The call
    /// completes once every range of the span has begun to report its writes. Unlike a [watch](Self::watch), a
    /// subscription writes nothing, and does not force range boundaries at the ends of its span.
    ///
    /// The call fails with [`ErrorKind::Invalid`] if the span is empty.
    ///
    /// # Examples
    /// ```no_run
    /// # use longboat_ranges::{Error, Kv, Ranges, Span};
    /// # use std::collections::BTreeMap;
    /// # async fn invalidate(users: Ranges<Kv>, cache: &mut BTreeMap<Vec<u8>, Vec<u8>>) -> Result<(), Error> {
    /// let mut subscription = users.subscribe(Span::prefix("team-7/")).await?;
    /// loop {
    ///     let changed = subscription.next().await?;
    ///     cache.retain(|key, _| !changed.contains(key));
    /// }
    /// # }
    /// ```
    pub fn subscribe(&self, span: impl Into<Span>) -> Call<Subscription> {
        self.call(Access::Read, self.clone().establish(span.into()))
    }

    async fn establish(self, span: Span) -> Result<Subscription> {
        check_length(&Target::of(&span, true))?;
        if span.is_empty() {
            return Err(Error::new(ErrorKind::Invalid, format_args!("the subscription's span {span} has no key")));
        }
        // An ordinary read tells why a key space cannot be used: it may be unknown, or have another machine.
        let first = Target::of(&span, false);
        self.ask_encoded(&first, Query::Describe(first.clone()), None, &mut self.deadline()).await?;
        self.follow(span).await
    }

    /// Returns once, for every key of `span`, some replica has begun to record changes for the subscription.
    pub(crate) async fn follow(self, span: Span) -> Result<Subscription> {
        let inbox = Arc::default();
        let part = Part::new(span.clone(), &inbox, self.timeout, self.router.rpc.now());
        follow::open_soon(&self.router, vec![part], false);
        poll_fn(|cx| inbox.poll_established(cx)).await?;
        Ok(Subscription { span, inbox, has_ended: false })
    }
}

impl Subscription {
    /// The subscribed keys.
    pub fn span(&self) -> &Span {
        &self.span
    }

    /// Waits for the next notice. Dropping the future loses nothing.
    ///
    /// # Errors
    /// [`ErrorKind::Timeout`] each time that no replica of some subscribed range has been reachable for the handle's
    /// timeout. The subscription continues, and a notice covers that range's subscribed keys once the range is
    /// reachable again. Only [`ErrorKind::Closed`] is final.
    pub async fn next(&mut self) -> Result<Span> {
        poll_fn(|cx| self.inbox.poll_notice(cx)).await
    }

    /// Like [`next`](Self::next), but blocks. Returns `None` if there is no notice or error within `wait`.
    pub fn next_timeout(&mut self, wait: Duration) -> Option<Result<Span>> {
        let began = Instant::now();
        let waker = thread_waker();
        loop {
            if let Poll::Ready(item) = self.inbox.poll_notice(&Context::from_waker(&waker)) {
                return Some(item);
            }
            std::thread::park_timeout(wait.checked_sub(began.elapsed())?);
        }
    }
}

impl Iterator for Subscription {
    type Item = Result<Span>;

    /// Blocks until the next notice or error. [`ErrorKind::Closed`] is the last item.
    fn next(&mut self) -> Option<Result<Span>> {
        if self.has_ended {
            return None;
        }
        let item = block_on(poll_fn(|cx| self.inbox.poll_notice(cx)));
        self.has_ended = item.as_ref().is_err_and(|error| error.kind == ErrorKind::Closed);
        Some(item)
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("span", &self.span).finish_non_exhaustive()
    }
}
