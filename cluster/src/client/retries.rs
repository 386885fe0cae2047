//! Paces the calls that wait for the same thing, such as a leader or a route, so that an outage creates little work.
//!
//! A few calls retry by themselves. Further calls wait in a queue, where a call costs nothing but a timer. While
//! nothing is answered, the newest call is released now and then as a probe, since it has the most time left. Each
//! answer releases two of the oldest calls, up to a limit on the released calls in flight.
//!
//! New calls pass a queue that is moving, so the backlog gets the capacity that they leave, and never less than its
//! limit. If they queued too, a client that is slower with queued calls would never catch up.
//!
//! A client has a queue for each of thousands of groups. So those queues share their places, and take turns to probe.

use longboat_engine::calls::{Calls, nanos};
use longboat_raft::Time;
use longboat_rsm::{Completion, Pending, RequestError};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// The calls that may retry by themselves, for one thing and for all things of a client.
const PLACES: usize = 4;
const SHARED_PLACES: usize = 64;
/// The queues of a client that may probe after each pause, and how long a queue keeps its position for that.
const SHARED_PROBES: usize = 32;
const SHARED_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause between two probes is an eighth of the time since the last answer, within these bounds.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(16);
const PROBE_PAUSE_MAX: Duration = Duration::from_millis(256);
/// The released calls that may be in flight, from one queue and from all queues of a client. Each queue may have one.
const RELEASED: usize = 256;
const SHARED_RELEASED: usize = 512;
/// The queue counts as moving for this long after an answer.
const MOVING: Duration = Duration::from_secs(1);

/// The calls that wait for the same thing. The default is the budget that a client's queues share.
#[derive(Debug, Default)]
pub struct Retries {
    role: Role,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
enum Role {
    /// Its places are those of other queues, and its waiters are their probers.
    #[default]
    Budget,
    Within(Arc<Retries>),
    /// It has this many places, for attempts in flight.
    Window(usize),
}

#[derive(Debug, Default)]
struct State {
    places: usize,
    /// By rank, the beginning of the call, and a number.
    queue: BTreeMap<(Rank, Time, u64), Waiter>,
    last_number: u64,
    has_prober: bool,
    /// The calls that have left the queue, and whose next attempt has not ended.
    released: usize,
    /// In a budget, the queues that have a prober.
    sharers: usize,
    /// The longest of the recent attempts. It fades with each answer.
    slowest: Duration,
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

impl Ticket {
    /// An ordinary call that waits until its deadline.
    pub fn until(began: Time, deadline: Time) -> Self {
        Self { rank: Rank::Ordinary, began, patience_end: deadline, deadline }
    }
}

/// Why a call has left the queue.
#[derive(Debug)]
pub enum Exit {
    /// Another call has been answered.
    Released(Place),
    /// The call is to find out whether the obstacle has gone.
    Probe(Place),
    /// Its deadline has passed, its patience has ended, or it was dismissed.
    Overdue,
}

#[derive(Debug)]
struct Waiter {
    ticket: Ticket,
    exit: Arc<Completion<Exit>>,
}

/// The right to go on without queueing. Dropping it frees the place.
#[derive(Debug)]
pub struct Place {
    retries: Arc<Retries>,
    is_released: bool,
}

impl Place {
    /// Frees the place of an attempt that `took` this long. A window lets further calls in, whatever the outcome.
    pub(super) fn end(self, now: Time, took: Duration) {
        let window = matches!(self.retries.role, Role::Window(_)).then(|| Arc::clone(&self.retries));
        drop(self);
        window.into_iter().for_each(|window| window.answered(now, took));
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        if self.is_released {
            self.retries.state.lock().released -= 1;
        } else {
            self.retries.state.lock().places -= 1;
            self.retries.budget().into_iter().for_each(|budget| budget.state.lock().places -= 1);
        }
    }
}

impl Retries {
    /// A queue that shares `budget` with other queues.
    pub fn within(budget: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { role: Role::Within(Arc::clone(budget)), state: Mutex::default() })
    }

    /// A queue for the right to have one of `places` attempts in flight.
    pub(super) fn window(places: usize) -> Arc<Self> {
        Arc::new(Self { role: Role::Window(places), state: Mutex::default() })
    }

    fn budget(&self) -> Option<&Arc<Self>> {
        if let Role::Within(budget) = &self.role { Some(budget) } else { None }
    }

    /// Whether calls are queued, and no call has been answered lately.
    pub(super) fn is_stalled(&self, now: Time) -> bool {
        let state = self.state.lock();
        !state.queue.is_empty() && !state.is_moving(now)
    }

    /// Whether calls are queued, although calls are being answered.
    pub(super) fn has_backlog(&self, now: Time) -> bool {
        let state = self.state.lock();
        !state.queue.is_empty() && state.is_moving(now)
    }

    /// Takes a place, unless all are taken.
    pub fn place(self: &Arc<Self>) -> Option<Place> {
        let places_max = if let Role::Window(places) = self.role { places } else { PLACES };
        let (mut state, mut shared) = (self.state.lock(), self.budget().map(|budget| budget.state.lock()));
        (state.places < places_max && shared.as_ref().is_none_or(|shared| shared.places < SHARED_PLACES)).then(|| {
            shared.iter_mut().chain([&mut state]).for_each(|state| state.places += 1);
            Place { retries: Arc::clone(self), is_released: false }
        })
    }

    /// Queues a call.
    ///
    /// # Errors
    /// If the host or connection has closed.
    pub async fn queue(self: &Arc<Self>, calls: &Arc<Calls>, ticket: Ticket) -> Result<Exit, RequestError> {
        let (outcome, exit) = Pending::single();
        let (key, had_prober) = {
            let mut state = self.state.lock();
            (state.add(Waiter { ticket, exit }), std::mem::replace(&mut state.has_prober, true))
        };
        if !had_prober {
            self.budget().into_iter().for_each(|budget| budget.state.lock().sharers += 1);
            calls.spawn_listener(Arc::clone(self).prober(Arc::clone(calls)));
        }
        let timer = calls.sleep(Duration::from_nanos(ticket.deadline.nanos_since(calls.clock().now())));
        let outcome = futures_lite::future::or(outcome, async { timer.await.map(|()| Exit::Overdue) }).await;
        if !matches!(outcome, Ok(Exit::Released(_) | Exit::Probe(_))) {
            self.state.lock().queue.remove(&key);
        }
        outcome
    }

    /// Releases the oldest calls, after an attempt that `took` this long has been answered.
    pub fn answered(self: &Arc<Self>, now: Time, took: Duration) {
        let mut state = self.state.lock();
        (state.answer, state.slowest) = (Some((now, took)), took.max(state.slowest / 8 * 7));
        if !state.has_prober {
            return;
        }
        let sharers = self.budget().map_or(1, |budget| budget.state.lock().sharers.max(1));
        let released_max = (SHARED_RELEASED / sharers).clamp(1, RELEASED);
        let oldest = [(); 2].map(|()| if state.released < released_max { state.take_oldest(now) } else { None });
        drop(state);
        oldest.into_iter().flatten().for_each(|waiter| waiter.wake(Exit::Released(self.released_place())));
        self.budget().into_iter().for_each(|budget| budget.answered(now, Duration::ZERO));
    }

    /// The place of a call that [`State::released`] counts already.
    fn released_place(self: &Arc<Self>) -> Place {
        Place { retries: Arc::clone(self), is_released: true }
    }

    /// Tells the ordinary calls that began before `time` to leave.
    pub(super) fn dismiss(&self, time: Time) {
        let mut state = self.state.lock();
        let early = state.queue.range((Rank::Ordinary, Time::ZERO, 0)..(Rank::Ordinary, time, 0));
        let keys = Vec::from_iter(early.map(|(key, _)| *key));
        let dismissed = Vec::from_iter(keys.iter().filter_map(|key| state.queue.remove(key)));
        drop(state);
        dismissed.into_iter().for_each(|waiter| waiter.wake(Exit::Overdue));
    }

    /// Boxed, because a prober queues in turn.
    fn prober(self: Arc<Self>, calls: Arc<Calls>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move { _ = self.probe(&calls).await })
    }

    /// Runs while calls are queued.
    async fn probe(self: &Arc<Self>, calls: &Arc<Calls>) -> Result<(), RequestError> {
        let mut quiet_since = calls.clock().now();
        loop {
            let answer = self.state.lock().answer;
            let (answered_at, took) = answer.unwrap_or_default();
            quiet_since = quiet_since.max(answered_at);
            let quiet = Duration::from_nanos(calls.clock().now().nanos_since(quiet_since));
            calls.sleep((quiet / 8).max(took).clamp(PROBE_PAUSE_MIN, PROBE_PAUSE_MAX)).await?;
            if let Some(budget) = self.budget().filter(|_| self.state.lock().awaits_probe(answer)) {
                let now = calls.clock().now();
                budget.queue(calls, Ticket::until(now, now.plus_nanos(nanos(SHARED_WAIT_MAX)))).await?;
            }
            let (now, mut state) = (calls.clock().now(), self.state.lock());
            if state.queue.is_empty() {
                state.has_prober = false;
                self.budget().into_iter().for_each(|budget| budget.state.lock().sharers -= 1);
                return Ok(());
            }
            if state.awaits_probe(answer) {
                let (impatient, probes) = (state.take_impatient(now), state.take_probes(&self.role));
                state.released += probes.len();
                drop(state);
                impatient.into_iter().for_each(|waiter| waiter.wake(Exit::Overdue));
                probes.into_iter().for_each(|waiter| waiter.wake(Exit::Probe(self.released_place())));
            }
        }
    }
}

impl State {
    fn is_moving(&self, now: Time) -> bool {
        self.answer.is_some_and(|(at, _)| now.nanos_since(at) < nanos(MOVING))
    }

    /// Whether calls are queued, and nothing has been answered since `answer`.
    fn awaits_probe(&self, answer: Option<(Time, Duration)>) -> bool {
        !self.queue.is_empty() && self.answer == answer
    }

    fn add(&mut self, waiter: Waiter) -> (Rank, Time, u64) {
        self.last_number += 1;
        let key = (waiter.ticket.rank, waiter.ticket.began, self.last_number);
        self.queue.insert(key, waiter);
        key
    }

    /// The oldest call that has twice the time that attempts take, or nearly all of its time. A call that ran out of
    /// time in flight would end with an unknown outcome, and release no further call.
    fn take_oldest(&mut self, now: Time) -> Option<Waiter> {
        let mut from = (Rank::Blocking, Time::ZERO, 0);
        let key = loop {
            let (key, Waiter { ticket, .. }) = self.queue.range(from..).next()?;
            let needed = nanos(2 * self.slowest).min(ticket.deadline.nanos_since(ticket.began) / 8 * 7);
            match needed.saturating_sub(ticket.deadline.nanos_since(now)) {
                0 => break *key,
                // Most calls have the same timeout.
                lacking => from = (ticket.rank, ticket.began.plus_nanos(lacking), 0),
            }
        };
        self.released += 1;
        self.queue.remove(&key)
    }

    /// Only a few leave at a time. Most likely they find no other way, and return.
    fn take_impatient(&mut self, now: Time) -> Vec<Waiter> {
        if self.is_moving(now) {
            return Vec::new();
        }
        let oldest = self.queue.range((Rank::Ordinary, Time::ZERO, 0)..).take(PLACES);
        let keys = Vec::from_iter(oldest.filter(|(_, waiter)| waiter.ticket.patience_end <= now).map(|(key, _)| *key));
        keys.iter().filter_map(|key| self.queue.remove(key)).collect()
    }

    fn take_probes(&mut self, role: &Role) -> Vec<Waiter> {
        if matches!(role, Role::Budget) {
            let oldest = std::iter::from_fn(|| self.queue.pop_first()).take(SHARED_PROBES);
            return oldest.map(|(_, waiter)| waiter).collect();
        }
        let blocking = self.queue.first_entry().filter(|it| it.key().0 == Rank::Blocking).map(|it| it.remove());
        blocking.into_iter().chain(self.queue.pop_last().map(|(_, newest)| newest)).collect()
    }
}

impl Waiter {
    fn wake(self, exit: Exit) {
        self.exit.complete(0, std::iter::once(Ok(exit)));
    }
}
