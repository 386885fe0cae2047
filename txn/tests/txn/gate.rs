//! `Gate`: stops a client before a step, on simulated and on real hosts.

use longboat_txn::Db;
use longboat_txn::steps::{self, Step};
use parking_lot::Mutex;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};

/// Once a step has reached the gate, that step and all later steps wait until the gate opens. So a gate that never
/// opens kills the client.
pub(crate) struct Gate(Arc<Mutex<State>>);

struct State {
    stops: Box<dyn FnMut(Step) -> bool + Send>,
    reached: Option<Step>,
    /// `None` once nobody can open the gate.
    wakers: Option<Vec<Waker>>,
}

impl Gate {
    /// Returns a handle that stops before the first step for which `stops` is true, and the handle's gate.
    pub(crate) fn new(db: &Db, stops: impl FnMut(Step) -> bool + Send + 'static) -> (Db, Self) {
        let gate = Self(Arc::new(Mutex::new(State::new(stops))));
        let state = Arc::clone(&gate.0);
        let db = steps::before_each(db, move |step, _| {
            let state = Arc::clone(&state);
            poll_fn(move |cx| state.lock().pass(step, cx.waker()))
        });
        (db, gate)
    }

    pub(crate) fn before(db: &Db, step: Step) -> (Db, Self) {
        Self::new(db, move |next| next == step)
    }

    /// The step that waits at the gate.
    pub(crate) fn reached(&self) -> Option<Step> {
        self.0.lock().reached
    }

    pub(crate) fn open(&self) {
        self.rearm(|_| false);
    }

    /// Lets the client go on until `step`.
    pub(crate) fn move_to(&self, step: Step) {
        self.rearm(move |next| next == step);
    }

    fn rearm(&self, stops: impl FnMut(Step) -> bool + Send + 'static) {
        let waiting = std::mem::replace(&mut *self.0.lock(), State::new(stops));
        waiting.wakers.into_iter().flatten().for_each(Waker::wake);
    }
}

impl Drop for Gate {
    /// A waker keeps its task, and the task keeps the gate's state.
    fn drop(&mut self) {
        let wakers = self.0.lock().wakers.take();
        drop(wakers);
    }
}

impl State {
    fn new(stops: impl FnMut(Step) -> bool + Send + 'static) -> Self {
        Self { stops: Box::new(stops), reached: None, wakers: Some(Vec::new()) }
    }

    fn pass(&mut self, step: Step, waker: &Waker) -> Poll<()> {
        if self.reached.is_none() && !(self.stops)(step) {
            return Poll::Ready(());
        }
        self.reached.get_or_insert(step);
        if let Some(wakers) = &mut self.wakers
            && !wakers.iter().any(|known| known.will_wake(waker))
        {
            wakers.push(waker.clone());
        }
        Poll::Pending
    }
}
