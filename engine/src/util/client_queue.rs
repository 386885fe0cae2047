//! A closable queue that clients fill and one worker drains.
//!
//! Invariants:
//! - Each item is taken exactly once and in order, even if the worker puts some back.
//! - If an item is pushed while the queue is being closed, either the worker or the client takes it, whichever acts
//!   last. The worker drains the queue after closing it, and the client checks for a close after pushing.
//! - An empty queue costs one pointer.

use crate::util::sync::{AtomicBool, Mutex, MutexGuard, Ordering};
use longboat_raft::plant;

/// A queue with contents `I` and close reason `E`.
#[derive(Debug)]
pub struct ClientQueue<I, E> {
    queue: Mutex<Option<Box<I>>>,
    error: Mutex<Option<Box<E>>>,
    /// Set after `error`, and read without a lock.
    closed: AtomicBool,
}

impl<I, E> Default for ClientQueue<I, E> {
    fn default() -> Self {
        Self { queue: Mutex::new(None), error: Mutex::new(None), closed: AtomicBool::new(false) }
    }
}

impl<I, E: Clone> ClientQueue<I, E> {
    /// Locks the queue. After adding to it, the caller must notify the worker and then call [`ClientQueue::abandoned`].
    pub fn lock(&self) -> MutexGuard<'_, Option<Box<I>>> {
        self.queue.lock()
    }

    /// Takes the contents.
    pub fn take(&self) -> Option<Box<I>> {
        self.queue.lock().take()
    }

    /// Puts `taken` back at the front. `join` appends the items that arrived meanwhile.
    pub fn put_back(&self, mut taken: Box<I>, join: impl FnOnce(&mut I, I)) {
        let mut queue = self.queue.lock();
        if let Some(mut newer) = queue.take() {
            if plant::is("put-back-behind") {
                std::mem::swap(&mut taken, &mut newer);
            }
            join(&mut taken, *newer);
        }
        *queue = Some(taken);
    }

    /// Closes the queue. The first reason wins.
    pub fn close(&self, error: E) {
        self.error.lock().get_or_insert_with(|| Box::new(error));
        self.closed.store(true, Ordering::SeqCst);
    }

    /// Whether the queue is closed.
    pub fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// The close reason, if any.
    #[inline]
    pub fn refusal(&self) -> Option<E> {
        if self.is_closed() { self.reason() } else { None }
    }

    #[cold]
    #[inline(never)]
    fn reason(&self) -> Option<E> {
        self.error.lock().as_deref().cloned()
    }

    /// Takes the items left in a closed queue, with the close reason. The caller must resolve them.
    pub fn abandoned(&self) -> Option<(Box<I>, E)> {
        let error = self.refusal().filter(|_| !plant::is("left-in-a-closed-queue"))?;
        Some((self.take()?, error))
    }
}
