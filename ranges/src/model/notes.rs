//! `Notes`: a set that any thread adds to, and that one task waits for and drains.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::ops::Bound;
use std::task::{Context, Poll, Waker};

pub(crate) struct Notes<T>(Mutex<(BTreeSet<T>, Option<Waker>)>);

impl<T: Ord> Notes<T> {
    pub(crate) fn add(&self, item: T) {
        let mut notes = self.0.lock();
        notes.0.insert(item);
        let waker = notes.1.take();
        drop(notes);
        waker.into_iter().for_each(Waker::wake);
    }

    /// Waits until the set is not empty.
    pub(crate) async fn wait(&self) {
        std::future::poll_fn(|cx| {
            let (items, waker) = &mut *self.0.lock();
            *waker = items.is_empty().then(|| cx.waker().clone());
            if items.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Waits until the set is not empty, and takes its items.
    pub(crate) async fn take(&self) -> BTreeSet<T> {
        self.wait().await;
        self.take_now()
    }

    pub(crate) fn take_now(&self) -> BTreeSet<T> {
        std::mem::take(&mut self.0.lock().0)
    }

    /// Takes the item that follows `last`, or else the first item.
    pub(crate) fn poll_after(&self, cx: &mut Context<'_>, last: T) -> Poll<T>
    where
        T: Copy,
    {
        let (items, waker) = &mut *self.0.lock();
        let Some(&next) = items.range((Bound::Excluded(last), Bound::Unbounded)).next().or(items.first()) else {
            *waker = Some(cx.waker().clone());
            return Poll::Pending;
        };
        items.remove(&next);
        Poll::Ready(next)
    }
}

impl<T> Default for Notes<T> {
    fn default() -> Self {
        Self(Mutex::new((BTreeSet::new(), None)))
    }
}
