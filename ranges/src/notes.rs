//! `Notes`: a set that any thread adds to, and one task takes.

use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::task::{Poll, Waker};

pub(crate) struct Notes<T>(Mutex<(BTreeSet<T>, Option<Waker>)>);

impl<T: Ord> Notes<T> {
    pub(crate) fn add(&self, item: T) {
        let mut notes = self.0.lock();
        notes.0.insert(item);
        let waker = notes.1.take();
        drop(notes);
        waker.into_iter().for_each(Waker::wake);
    }

    pub(crate) fn count(&self) -> usize {
        self.0.lock().0.len()
    }

    /// Waits until there are some.
    pub(crate) async fn wait(&self) {
        std::future::poll_fn(|cx| {
            let (items, waker) = &mut *self.0.lock();
            *waker = items.is_empty().then(|| cx.waker().clone());
            if items.is_empty() { Poll::Pending } else { Poll::Ready(()) }
        })
        .await;
    }

    /// Waits until there are some, and takes them.
    pub(crate) async fn take(&self) -> BTreeSet<T> {
        self.wait().await;
        std::mem::take(&mut self.0.lock().0)
    }
}

impl<T> Default for Notes<T> {
    fn default() -> Self {
        Self(Mutex::new((BTreeSet::new(), None)))
    }
}
