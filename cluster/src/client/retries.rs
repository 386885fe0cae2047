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
/// After a released call has had to queue again, this many answers release only one call each.
const CAUTIOUS_ANSWERS: u32 = 8;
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
    cautious_answers: u32,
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

/// The terms on which a call queues.
#[derive(Clone, Copy, Debug)]
pub struct Ticket {
    /// Where the call joins the queue.
    pub rank: Rank,
    /// When the call began.
    pub began: Time,
    /// From this time on, the call may be told to leave a queue that is not moving, so that its caller looks elsewhere.
    pub patience_end: Time,
    /// When the call leaves in any case.
    pub deadline: Time,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    is_released: Arc<Completion<bool>>,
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
        self.0.lock().is_moving(now)
    }

    /// Takes a place, unless all are taken.
    pub fn place(self: &Arc<Self>) -> Option<Place> {
        let mut state = self.0.lock();
        (state.places < PLACES).then(|| {
            state.places += 1;
            Place(Arc::clone(self))
        })
    }

    /// Queues a call. Returns `true` once the call is released, and `false` if it has to leave.
    ///
    /// # Errors
    /// If the host or connection has closed.
    pub async fn queue(self: &Arc<Self>, calls: &Arc<Calls>, ticket: Ticket) -> Result<bool, RequestError> {
        let (outcome, is_released) = Pending::single();
        let (key, had_prober) = {
            let mut state = self.0.lock();
            (state.add(Waiter { ticket, is_released }), std::mem::replace(&mut state.has_prober, true))
        };
        if !had_prober {
            calls.spawn_listener(Arc::clone(self).probe(Arc::clone(calls)));
        }
        let timer = calls.sleep(Duration::from_nanos(ticket.deadline.nanos_since(calls.clock().now())));
        let outcome = futures_lite::future::or(outcome, async { timer.await.map(|()| false) }).await;
        if outcome != Ok(true) {
            self.0.lock().queue.remove(&key);
        }
        outcome
    }

    /// Releases the oldest calls, after an attempt that `took` this long has been answered.
    pub fn answered(&self, now: Time, took: Duration) {
        let mut state = self.0.lock();
        state.answer = Some((now, took));
        state.cautious_answers = state.cautious_answers.saturating_sub(1);
        let first = state.take_oldest(now, took);
        let second = if state.cautious_answers == 0 { state.take_oldest(now, took) } else { None };
        drop(state);
        first.into_iter().chain(second).for_each(|waiter| waiter.wake(true));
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
            let (now, mut state) = (calls.clock().now(), self.0.lock());
            if state.queue.is_empty() {
                state.has_prober = false;
                return;
            }
            if state.answer == answer {
                let (impatient, probes) = (state.take_impatient(now), state.take_probes());
                drop(state);
                impatient.into_iter().for_each(|waiter| waiter.wake(false));
                probes.for_each(|waiter| waiter.wake(true));
            }
        }
    }
}

impl State {
    fn is_moving(&self, now: Time) -> bool {
        self.answer.is_some_and(|(at, _)| now.nanos_since(at) < nanos(MOVING))
    }

    fn add(&mut self, waiter: Waiter) -> (Rank, Time, u64) {
        self.last_number += 1;
        let key = (waiter.ticket.rank, waiter.ticket.began, self.last_number);
        // Only a call that has been refused goes to the front.
        if self.queue.first_key_value().is_some_and(|(first, _)| key < *first) {
            self.cautious_answers = CAUTIOUS_ANSWERS;
        }
        self.queue.insert(key, waiter);
        key
    }

    /// Passes over the calls that would probably run out of time in flight. Their timers end them, with a known outcome.
    fn take_oldest(&mut self, now: Time, took: Duration) -> Option<Waiter> {
        let mut oldest = std::iter::from_fn(|| self.queue.pop_first()).map(|(_, waiter)| waiter);
        oldest.find(|Waiter { ticket, .. }| {
            // One slow answer must not doom calls that have most of their time left.
            let needed = nanos(2 * took).min(ticket.deadline.nanos_since(ticket.began) / 4);
            ticket.deadline.nanos_since(now) > needed
        })
    }

    /// Only a few leave at a time. Most likely they find no other way, and return.
    fn take_impatient(&mut self, now: Time) -> Vec<Waiter> {
        if self.is_moving(now) {
            return Vec::new();
        }
        let oldest = self.queue.range((Rank::Ordinary, Time::ZERO, 0)..).take(PLACES);
        let impatient = oldest.filter(|(_, waiter)| waiter.ticket.patience_end <= now);
        let keys = Vec::from_iter(impatient.map(|(key, _)| *key));
        keys.iter().filter_map(|key| self.queue.remove(key)).collect()
    }

    fn take_probes(&mut self) -> impl Iterator<Item = Waiter> + use<> {
        let blocking = self.queue.first_entry().filter(|it| it.key().0 == Rank::Blocking).map(|it| it.remove());
        blocking.into_iter().chain(self.queue.pop_last().map(|(_, newest)| newest))
    }
}

impl Waiter {
    fn wake(self, is_released: bool) {
        self.is_released.complete(0, std::iter::once(Ok(is_released)));
    }
}
