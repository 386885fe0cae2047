//! Paces the calls that wait for the same thing, such as a leader or a route, so that an outage creates little work.
//!
//! A few calls retry by themselves. Further calls wait in a queue, where a call costs nothing but a timer. While
//! nothing is answered, the newest call is released now and then as a probe, since it has the most time left. Each
//! answer releases two of the oldest calls, so the calls in flight double with each round trip until some are refused.

use longboat_engine::calls::{Calls, nanos};
use longboat_raft::Time;
use longboat_rsm::{Completion, Pending, RequestError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The calls that may retry by themselves.
const PLACES: usize = 4;
/// The pause between two probes is an eighth of the time since the last answer, within these bounds.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(16);
const PROBE_PAUSE_MAX: Duration = Duration::from_millis(256);
/// The queue counts as moving for this long after an answer.
const MOVING: Duration = Duration::from_secs(1);

/// The calls that wait for the same thing.
#[derive(Debug, Default)]
pub struct Retries(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    places: usize,
    /// By rank, the beginning of the call, and a number.
    queue: BTreeMap<(Rank, Time, u64), Waiter>,
    last_number: u64,
    has_prober: bool,
    /// When the last answer came, and how long its attempt took.
    answer: Option<(Time, Duration)>,
}

/// Where a call joins the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// The call holds something that the other calls may need, so it goes first, and probes too.
    Blocking,
    /// Behind the calls that began earlier.
    Ordinary,
}

#[derive(Debug)]
struct Waiter {
    until: Time,
    turn: Arc<Completion<()>>,
}

/// The right to retry without queueing. Dropping it frees the place.
#[derive(Debug)]
pub struct Place(Arc<Retries>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.0.lock().places -= 1;
    }
}

impl Retries {
    /// Whether calls are queued.
    pub fn has_queue(&self) -> bool {
        !self.0.lock().queue.is_empty()
    }

    /// Whether a call has been answered lately.
    pub fn is_moving(&self, now: Time) -> bool {
        self.0.lock().answer.is_some_and(|(at, _)| now.nanos_since(at) < nanos(MOVING))
    }

    /// Takes a place, unless all are taken or calls are queued.
    pub fn place(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.0.lock();
        (state.places < PLACES && state.queue.is_empty()).then(|| {
            state.places += 1;
            Place(Arc::clone(self))
        })
    }

    /// Queues a call. Returns whether it was released before `until`.
    ///
    /// # Errors
    /// If the host or connection has closed.
    pub async fn queue(self: &Arc<Self>, calls: &Arc<Calls>, rank: Rank, began: Time, until: Time) -> Result<bool, RequestError> {
        let (released, turn) = Pending::single();
        let (key, had_prober) = {
            let mut state = self.0.lock();
            state.last_number += 1;
            let key = (rank, began, state.last_number);
            state.queue.insert(key, Waiter { until, turn });
            (key, std::mem::replace(&mut state.has_prober, true))
        };
        if !had_prober {
            calls.spawn_listener(Arc::clone(self).probe(Arc::clone(calls)));
        }
        let timer = calls.sleep(Duration::from_nanos(until.nanos_since(calls.clock().now())));
        let outcome = futures_lite::future::or(async { released.await.map(|()| true) }, async {
            timer.await.map(|()| false)
        })
        .await;
        if outcome != Ok(true) {
            self.0.lock().queue.remove(&key);
        }
        outcome
    }

    /// Releases the two oldest calls, after an attempt that `took` this long has been answered.
    pub fn answered(&self, now: Time, took: Duration) {
        let mut state = self.0.lock();
        state.answer = Some((now, took));
        let released = [state.take_oldest(now, took), state.take_oldest(now, took)];
        drop(state);
        released.into_iter().flatten().for_each(Waiter::release);
    }

    /// Runs while calls are queued.
    async fn probe(self: Arc<Self>, calls: Arc<Calls>) {
        let mut quiet_since = calls.clock().now();
        loop {
            let answer = self.0.lock().answer;
            let (answered_at, took) = answer.unwrap_or_default();
            quiet_since = quiet_since.max(answered_at);
            let quiet = Duration::from_nanos(calls.clock().now().nanos_since(quiet_since));
            if calls.sleep((quiet / 8).max(took).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)).await.is_err() {
                return;
            }
            let mut state = self.0.lock();
            if state.queue.is_empty() {
                state.has_prober = false;
                return;
            }
            if state.answer == answer {
                let blocking = state.queue.first_entry().filter(|it| it.key().0 == Rank::Blocking).map(|it| it.remove());
                let newest = state.queue.pop_last().map(|(_, waiter)| waiter);
                drop(state);
                blocking.into_iter().chain(newest).for_each(Waiter::release);
            }
        }
    }
}

impl State {
    /// Passes over the calls that would probably run out of time in flight. Their timers end them, with a known outcome.
    fn take_oldest(&mut self, now: Time, took: Duration) -> Option<Waiter> {
        std::iter::from_fn(|| self.queue.pop_first()).find_map(|((_, began, _), waiter)| {
            // One slow answer must not doom calls that have most of their time left.
            let needed = nanos(2 * took).min(waiter.until.nanos_since(began) / 4);
            (waiter.until.nanos_since(now) > needed).then_some(waiter)
        })
    }
}

impl Waiter {
    fn release(self) {
        self.turn.complete(0, std::iter::once(Ok(())));
    }
}
