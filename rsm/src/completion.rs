//! Delivery of request results to waiting clients.
//!
//! The requests of a chunk share one [`Completion`], which costs one allocation per chunk and one lock acquisition per
//! batch of results. Each [`Pending`] refers to one slot of a completion.
//!
//! Invariants: the first outcome of a slot is final; dropping an unresolved `Pending` releases its waker; wakers are
//! woken and dropped outside the lock, and a panic in a waker does not reach the thread that resolves the slot.

use crate::error::RequestError;
use crate::measure::Measured;
use crate::sync::{Condvar, Mutex};
use longboat_raft::{Index, plant};
use smallvec::SmallVec;
use std::any::Any;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

enum Slot<T> {
    Waiting(Option<Waker>),
    Ready(Result<T, RequestError>),
    Taken,
}

impl<T> Slot<T> {
    fn take(&mut self) -> Result<T, RequestError> {
        match std::mem::replace(self, Self::Taken) {
            Self::Ready(result) => result,
            Self::Waiting(_) | Self::Taken => {
                unreachable!("a result is taken once, after it is resolved; was a completed future polled again?")
            }
        }
    }
}

struct Slots<T> {
    slots: SmallVec<Slot<T>, 1>,
    /// Threads blocked in `wait`.
    blocked: u32,
}

impl<T> Slots<T> {
    #[inline(always)]
    fn range(&mut self, range: Range<u32>) -> &mut [Slot<T>] {
        if self.slots.len() < range.end as usize {
            self.grow(range.end as usize);
        }
        &mut self.slots[range.start as usize..range.end as usize]
    }

    #[inline(never)]
    fn grow(&mut self, len: usize) {
        if self.slots.len() + 1 == len {
            return self.slots.push(Slot::Waiting(None));
        }
        // Not `resize_with`, which checks the capacity for each slot.
        self.slots.extend((self.slots.len()..len).map(|_| Slot::Waiting(None)));
    }
}

/// Holds the results of several requests that were queued together, in one slot per request.
pub struct Completion<T> {
    inner: Mutex<Slots<T>>,
    ready: Condvar,
    measured: Option<Measured>,
    /// Whether [`AnyCompletion::fail`] was called. The flag lets [`Completion::begin`] avoid the lock.
    has_failures: AtomicBool,
    /// The slot whose work began last, plus one.
    begun: AtomicU32,
}

impl<T: Send + 'static> Completion<T> {
    /// Creates a completion. Slots after the first are created on use, so adding a request to a chunk takes no lock
    /// here.
    pub fn new() -> Arc<Self> {
        Self::measured(None)
    }

    /// Like [`Completion::new`], for requests that may count in the host's metrics.
    pub fn measured(measured: Option<Measured>) -> Arc<Self> {
        let inner = Mutex::new(Slots { slots: SmallVec::inline([Slot::Waiting(None)]), blocked: 0 });
        Arc::new(Self { inner, ready: Condvar::new(), measured, has_failures: false.into(), begun: 0.into() })
    }

    /// Records that the work for `slot` begins. Returns `false` instead if the slot has failed, as at its deadline.
    #[inline]
    pub(crate) fn begin(&self, slot: u32) -> bool {
        let is_awaited = !self.has_failures.load(Ordering::Relaxed)
            || matches!(self.inner.lock().range(slot..slot + 1), [Slot::Waiting(_)]);
        if is_awaited {
            self.begun.store(slot + 1, Ordering::Relaxed);
        }
        is_awaited
    }

    /// Resolves consecutive slots, starting at `first`, under one lock. Resolved slots keep their outcome.
    pub fn complete(&self, first: u32, results: impl ExactSizeIterator<Item = Result<T, RequestError>>) {
        let (mut first_waker, mut wakers) = (None, Vec::new());
        let before = plant::is("waiters-counted-too-early").then(|| self.inner.lock().blocked > 0);
        let blocked = {
            let mut inner = self.inner.lock();
            for (slot, result) in inner.range(first..first + results.len() as u32).iter_mut().zip(results) {
                if plant::is("resolved-twice") && matches!(slot, Slot::Ready(_)) {
                    *slot = Slot::Waiting(None);
                }
                if let Slot::Waiting(waker) = slot {
                    if let Some(waker) = waker.take().filter(|_| !plant::is("waker-forgotten")) {
                        match first_waker {
                            None => first_waker = Some(waker),
                            Some(_) => wakers.push(waker),
                        }
                    }
                    if let (Err(error), Some(measured)) = (&result, &self.measured) {
                        measured.failures.add(error, 1);
                    }
                    *slot = Slot::Ready(result);
                }
            }
            before.unwrap_or(inner.blocked > 0)
        };
        if blocked {
            self.ready.notify_all();
        }
        first_waker.into_iter().for_each(wake);
        if !wakers.is_empty() {
            wakers.into_iter().for_each(wake);
        }
    }

    /// Takes a slot's result, or leaves `waker` there until the slot is resolved or the completion is dropped.
    pub fn poll_slot(&self, slot: u32, waker: &Waker) -> Poll<Result<T, RequestError>> {
        let mut inner = self.inner.lock();
        let replaced = match &mut inner.range(slot..slot + 1)[0] {
            Slot::Waiting(Some(known)) if known.will_wake(waker) => None,
            Slot::Waiting(known) => known.replace(waker.clone()),
            resolved => return Poll::Ready(resolved.take()),
        };
        drop(inner);
        drop(replaced);
        Poll::Pending
    }

    fn wait_ready(&self, range: Range<u32>, deadline: Option<Instant>) -> bool {
        let mut inner = self.inner.lock();
        loop {
            let waiting = |s: &Slot<T>| matches!(s, Slot::Waiting(_));
            if !inner.range(range.clone()).iter().any(waiting) {
                return true;
            }
            inner.blocked += 1;
            let timed_out = match deadline {
                Some(at) => self.ready.wait_until(&mut inner, at).timed_out(),
                None => {
                    self.ready.wait(&mut inner);
                    false
                }
            };
            inner.blocked -= 1;
            if timed_out {
                return false;
            }
        }
    }

    /// Registers `waker` on the first slot of `range` that is not resolved; returns false if all slots are resolved.
    fn register(&self, range: Range<u32>, waker: &Waker) -> bool {
        let mut inner = self.inner.lock();
        for slot in inner.range(range) {
            if let Slot::Waiting(w) = slot {
                if !w.as_ref().is_some_and(|w| w.will_wake(waker)) {
                    let replaced = w.replace(waker.clone());
                    drop(inner);
                    drop(replaced);
                }
                return true;
            }
        }
        false
    }

    fn take(&self, slot: u32) -> Result<T, RequestError> {
        self.inner.lock().slots[slot as usize].take()
    }

    fn take_many(&self, range: Range<u32>) -> Vec<Result<T, RequestError>> {
        let mut inner = self.inner.lock();
        inner.range(range).iter_mut().map(Slot::take).collect()
    }
}

impl<T> Completion<T> {
    /// Drops the waker that was registered for the slots in `range`. Only the first unresolved slot can have it.
    fn unregister(&self, range: Range<u32>) {
        let waker = self.inner.lock().range(range).iter_mut().find_map(|slot| match slot {
            Slot::Waiting(waker) => Some(waker.take()),
            Slot::Ready(_) | Slot::Taken => None,
        });
        // The waker is dropped outside the lock, because it may own a task that holds another handle to this
        // completion.
        drop(waker);
    }
}

impl<T> fmt::Debug for Completion<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Completion").field("slots", &self.inner.lock().slots.len()).finish()
    }
}

fn wake(waker: Waker) {
    if catch_unwind(AssertUnwindSafe(|| waker.wake())).is_err() {
        tracing::error!("a request's waker panicked; its task may not be polled again");
    }
}

/// A type-erased [`Completion`].
pub trait AnyCompletion: Send + Sync + fmt::Debug {
    /// Resolves `count` slots from `first` on with an error.
    fn fail(&self, first: u32, count: u32, error: &RequestError);

    /// The result slot of the query whose lookup began most recently.
    fn last_begun(&self) -> Option<u32> {
        None
    }

    /// Whether all of `slots` have an outcome. Only the completions of reads need to implement this method.
    fn is_resolved(&self, _slots: Range<u32>) -> bool {
        false
    }

    /// The timing record of the requests, if they count in the host's metrics.
    fn measurement(&self) -> Option<&Measured> {
        None
    }

    /// The slots that receive the log indexes of committed entries, if a proposer has asked for them.
    fn commits(&self) -> Option<&Arc<Completion<Index>>> {
        None
    }

    /// Upcasts to [`Any`], for downcasting to the concrete type.
    fn as_any(&self) -> &dyn Any;

    /// The owned form of [`AnyCompletion::as_any`].
    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync>;
}

impl<T: Send + 'static> AnyCompletion for Completion<T> {
    fn fail(&self, first: u32, count: u32, error: &RequestError) {
        self.has_failures.store(true, Ordering::Relaxed);
        self.complete(first, (0..count).map(|_| Err(error.clone())));
    }

    fn last_begun(&self) -> Option<u32> {
        self.begun.load(Ordering::Relaxed).checked_sub(1)
    }

    fn is_resolved(&self, slots: Range<u32>) -> bool {
        !self.inner.lock().range(slots).iter().rev().any(|slot| matches!(slot, Slot::Waiting(_)))
    }

    fn measurement(&self) -> Option<&Measured> {
        self.measured.as_ref()
    }

    fn as_any(&self) -> &dyn Any {
        self
    }

    fn into_any(self: Arc<Self>) -> Arc<dyn Any + Send + Sync> {
        self
    }
}

/// The future result of a request. `.await` it on any executor, or block with [`Pending::wait`].
///
/// The request is already submitted: it runs without being polled, and dropping this handle does not cancel it. The
/// request always resolves, at the latest with an error at its deadline.
#[must_use = "the request may fail; use `.await` or `.wait()` to get its result"]
pub struct Pending<T> {
    completion: Arc<Completion<T>>,
    slot: u32,
    /// Whether the last poll left a waker in the slot. A handle that left no waker is dropped without taking the lock.
    registered: bool,
}

impl<T: Send + 'static> Pending<T> {
    /// Creates a handle to one slot of `completion`. Used by the engine.
    pub fn new(completion: Arc<Completion<T>>, slot: u32) -> Self {
        Self { completion, slot, registered: false }
    }

    /// Creates a handle and the completion whose slot 0 resolves it. Used by the engine.
    pub fn single() -> (Self, Arc<Completion<T>>) {
        let completion = Completion::new();
        (Self::new(Arc::clone(&completion), 0), completion)
    }

    /// Blocks the current thread until the request resolves.
    ///
    /// # Errors
    /// Returns the request's error. Check [`RequestError::may_have_applied`] before retrying a proposal.
    pub fn wait(self) -> Result<T, RequestError> {
        self.completion.wait_ready(self.slot..self.slot + 1, None);
        self.completion.take(self.slot)
    }

    /// Blocks the current thread for at most `timeout`. The request's own deadline is unaffected.
    ///
    /// # Errors
    /// Returns `self` if the request is still unresolved, so that you can wait again.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Result<T, RequestError>, Self> {
        if self.completion.wait_ready(self.slot..self.slot + 1, Instant::now().checked_add(timeout)) {
            Ok(self.completion.take(self.slot))
        } else {
            Err(self)
        }
    }
}

impl<T: Send + 'static> Future for Pending<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.completion.poll_slot(self.slot, cx.waker());
        self.registered = polled.is_pending();
        polled
    }
}

impl<T> Drop for Pending<T> {
    fn drop(&mut self) {
        if self.registered {
            self.completion.unregister(self.slot..self.slot + 1);
        }
    }
}

impl<T> fmt::Debug for Pending<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pending").field("slot", &self.slot).finish_non_exhaustive()
    }
}

/// The future results of a batch of requests, in submission order. Behaves like [`Pending`].
#[must_use = "the request may fail; use `.await` or `.wait()` to get its result"]
pub struct PendingBatch<T> {
    /// A batch may have filled more than one chunk.
    parts: Vec<(Arc<Completion<T>>, Range<u32>)>,
    /// The part on which the last poll left a waker.
    registered: Option<usize>,
}

impl<T: Send + 'static> PendingBatch<T> {
    /// Creates a handle to the given ranges of slots. Used by the engine.
    pub fn new(parts: Vec<(Arc<Completion<T>>, Range<u32>)>) -> Self {
        Self { parts, registered: None }
    }

    /// The number of requests.
    pub fn len(&self) -> usize {
        self.parts.iter().map(|(_, range)| range.len()).sum()
    }

    /// Whether the batch has no requests.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Blocks the current thread until all requests resolve. Each request succeeds or fails individually.
    pub fn wait(self) -> Vec<Result<T, RequestError>> {
        for (completion, range) in &self.parts {
            completion.wait_ready(range.clone(), None);
        }
        self.take()
    }

    fn take(&self) -> Vec<Result<T, RequestError>> {
        match &self.parts[..] {
            [(completion, range)] => completion.take_many(range.clone()),
            parts => parts.iter().flat_map(|(completion, range)| completion.take_many(range.clone())).collect(),
        }
    }
}

impl<T: Send + 'static> Future for PendingBatch<T> {
    type Output = Vec<Result<T, RequestError>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.registered =
            self.parts.iter().position(|(completion, range)| completion.register(range.clone(), cx.waker()));
        if self.registered.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.take())
    }
}

impl<T> Drop for PendingBatch<T> {
    fn drop(&mut self) {
        if let Some((completion, range)) = self.registered.map(|at| &self.parts[at]) {
            completion.unregister(range.clone());
        }
    }
}

impl<T> fmt::Debug for PendingBatch<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PendingBatch").field("parts", &self.parts.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::task::Wake;

    struct Count(AtomicUsize);
    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    #[test]
    fn the_first_outcome_of_a_slot_wins() {
        let (pending, completion) = Pending::<u32>::single();
        completion.complete(0, [Ok(1)].into_iter());
        completion.fail(0, 1, &RequestError::Dropped);
        assert_eq!(pending.wait(), Ok(1));
    }

    #[test]
    fn a_batch_wakes_its_future_when_the_last_slot_is_resolved() {
        let completion = Completion::<u32>::new();
        let mut batch = PendingBatch::new(vec![(Arc::clone(&completion), 0..3)]);
        let count = Arc::new(Count(AtomicUsize::new(0)));
        let waker = Waker::from(Arc::clone(&count));
        let mut cx = Context::from_waker(&waker);
        assert!(Pin::new(&mut batch).poll(&mut cx).is_pending());
        completion.complete(1, [Ok(11), Ok(12)].into_iter());
        assert_eq!(count.0.load(Ordering::SeqCst), 0, "the slot it waits on is still open");
        completion.complete(0, [Ok(10)].into_iter());
        assert_eq!(count.0.load(Ordering::SeqCst), 1);
        assert_eq!(Pin::new(&mut batch).poll(&mut cx), Poll::Ready(vec![Ok(10), Ok(11), Ok(12)]));
    }

    #[test]
    fn wait_returns_a_result_completed_by_another_thread() {
        let (pending, completion) = Pending::<u32>::single();
        let other = std::thread::spawn(move || completion.complete(0, [Ok(7)].into_iter()));
        assert_eq!(pending.wait(), Ok(7));
        other.join().expect("no panic");
    }

    #[test]
    fn wait_timeout_gives_the_request_back() {
        let (pending, completion) = Pending::<u32>::single();
        let pending = pending.wait_timeout(Duration::ZERO).expect_err("nothing completed it");
        completion.complete(0, [Ok(7)].into_iter());
        assert_eq!(pending.wait_timeout(Duration::ZERO).expect("resolved"), Ok(7));
    }
}
