//! Paces the calls that wait for the same thing, such as a leader or a route, so that an outage creates little work.
//!
//! A few calls retry by themselves. Further calls wait in a queue, where a call costs nothing but memory. While
//! nothing is answered, the newest call is released now and then as a probe, since it has the most time left. Each
//! answer releases two of the oldest calls, up to a limit on the released calls in flight.
//!
//! New calls bypass a queue that is moving, which means that some call was answered recently. So the backlog gets the
//! capacity that new calls leave, and never less than the limit on released calls. If new calls queued too, a client
//! that is slower with queued calls would never catch up. A new call does queue if it must retry. Every other call that
//! the queue releases is such a new call, so that it does not wait for the whole backlog.
//!
//! A client may have a queue for each of thousands of groups. So those queues share their permits, and take turns to
//! probe.

use super::waiters::{Ticket, Waiters};
use longboat_engine::Reply;
use longboat_engine::calls::{Calls, nanos};
use longboat_engine::util::NEVER;
use longboat_raft::Time;
use longboat_rsm::{Completion, Pending, RequestError};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// How many calls may retry without queueing: per queue, and over all queues of a client.
const PLACES: usize = 4;
const SHARED_PLACES: usize = 64;
/// How many of a client's queues may probe per `PROBE_PAUSE_MIN`, and how long a queue waits for its turn to probe.
const SHARED_PROBES: usize = 32;
const SHARED_WAIT_MAX: Duration = Duration::from_secs(10);
/// The pause between two probes is an eighth of the time since the last answer, within these bounds.
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(16);
const PROBE_PAUSE_MAX: Duration = Duration::from_millis(256);
/// The most released calls in flight, over all queues that share a budget. Each queue may always have one such call.
const RELEASED: usize = 512;
/// The most overdue calls that end in one batch, over all queues that share a budget. The number doubles for each
/// `OVERDUE_STEP` by which the timeouts are late.
const OVERDUE: usize = 128;
const OVERDUE_STEP: Duration = Duration::from_secs(2);
const OVERDUE_STEPS_MAX: u64 = 6;
/// For this long after a call is answered, the queue counts as moving rather than stalled.
const MOVING: Duration = Duration::from_secs(1);

/// The calls that wait for the same thing. The `Default` value is the budget that a client's queues share.
#[derive(Default)]
pub struct Retries {
    role: Role,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
enum Role {
    /// The budget that several queues share. It counts the retry permits that those queues have handed out, and their
    /// probing tasks wait in its queue.
    #[default]
    Budget,
    Within(Arc<Retries>),
    /// The queue of a [window](super::window), which has no budget.
    Alone,
}

#[derive(Default)]
struct State {
    places: usize,
    queue: Waiters<Waiter>,
    /// When the task that ends overdue calls wakes, or has woken.
    next_expiry: Option<Time>,
    has_prober: bool,
    /// The calls that have left the queue, and whose next attempt has not ended.
    released: usize,
    /// In a shared budget, the number of its queues that run a probing task.
    sharers: usize,
    /// The duration of the slowest recent attempt. The value decays with each answer.
    slowest: Duration,
    /// When the last answer came, and how long its attempt took.
    answer: Option<(Time, Duration)>,
    /// When the queue last began to move. The calls that began earlier are the backlog.
    moving_since: Time,
    /// Alternates with each release. While set, the queue prefers a call that began after `moving_since` to the older
    /// calls.
    skips_backlog: bool,
}

/// Why a call has left the queue.
#[derive(Debug)]
pub enum Exit {
    /// Another call has been answered.
    Released(Place),
    /// The call is retried as a probe, to test whether calls are being answered again.
    Probe(Place),
    /// The call's deadline or `patience_end` has passed, or the call was dismissed.
    Overdue,
}

struct Waiter(Arc<Completion<(Exit, Option<Receipt>)>>);

/// Resolves when its last clone is dropped, which shows that all calls holding a clone have run.
type Receipt = Arc<Reply<()>>;

/// A permit to make an attempt without queueing. Dropping the value frees the permit.
#[derive(Debug)]
pub struct Place {
    retries: Arc<Retries>,
    is_released: bool,
}

impl Place {
    /// Frees the permit of an attempt that `took` this long. A window's queue then releases further calls, whatever the
    /// outcome. The queue does so even if the attempt went to another host, because the window's own host may have
    /// failed.
    pub(super) fn end(self, now: Time, took: Duration) {
        let window = matches!(self.retries.role, Role::Alone).then(|| Arc::clone(&self.retries));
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

impl std::fmt::Debug for Retries {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Retries").field("role", &self.role).finish_non_exhaustive()
    }
}

impl Retries {
    /// A queue that shares `budget` with other queues.
    pub fn within(budget: &Arc<Self>) -> Arc<Self> {
        Arc::new(Self { role: Role::Within(Arc::clone(budget)), state: Mutex::default() })
    }

    /// A queue without a budget.
    pub(super) fn alone() -> Arc<Self> {
        Arc::new(Self { role: Role::Alone, state: Mutex::default() })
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

    /// Takes a permit, unless all permits are taken.
    pub fn place(self: &Arc<Self>) -> Option<Place> {
        let (mut state, mut shared) = (self.state.lock(), self.budget().map(|budget| budget.state.lock()));
        (state.places < PLACES && shared.as_ref().is_none_or(|shared| shared.places < SHARED_PLACES)).then(|| {
            shared.iter_mut().chain([&mut state]).for_each(|state| state.places += 1);
            Place { retries: Arc::clone(self), is_released: false }
        })
    }

    /// Queues a call, which must be a task of `calls`.
    ///
    /// # Errors
    /// If the host or connection has closed.
    pub async fn queue(self: &Arc<Self>, calls: &Arc<Calls>, ticket: Ticket) -> Result<Exit, RequestError> {
        let (outcome, exit) = Pending::single();
        let (had_prober, expires_first) = {
            let mut state = self.state.lock();
            state.queue.add(ticket, Waiter(exit));
            let expires_first = state.next_expiry.is_none_or(|next| ticket.deadline < next);
            state.next_expiry = if expires_first { Some(ticket.deadline) } else { state.next_expiry };
            (std::mem::replace(&mut state.has_prober, true), expires_first)
        };
        if !had_prober {
            self.budget().into_iter().for_each(|budget| budget.state.lock().sharers += 1);
            calls.spawn_listener(Arc::clone(self).prober(Arc::clone(calls)));
        }
        if expires_first {
            calls.spawn_listener(Arc::clone(self).expire(Arc::clone(calls), ticket.deadline));
        }
        outcome.await.map(|(exit, _receipt)| exit)
    }

    /// Releases the oldest calls, after an attempt that `took` this long has been answered.
    pub fn answered(self: &Arc<Self>, now: Time, took: Duration) {
        self.answered_with_spare(now, took, 0);
    }

    /// Like `answered`, but allows `spare` more released calls in flight.
    pub(super) fn answered_with_spare(self: &Arc<Self>, now: Time, took: Duration, spare: usize) {
        let mut state = self.state.lock();
        if !state.is_moving(now) {
            state.moving_since = now;
        }
        (state.answer, state.slowest) = (Some((now, took)), took.max(state.slowest / 8 * 7));
        if !state.has_prober {
            return;
        }
        let released_max = self.share(RELEASED) + spare;
        let oldest = [(); 2].map(|()| if state.released < released_max { state.take_oldest(now) } else { None });
        drop(state);
        oldest.into_iter().flatten().for_each(|waiter| waiter.wake(Exit::Released(self.released_place())));
        self.budget().into_iter().for_each(|budget| budget.answered(now, Duration::ZERO));
    }

    /// This queue's part of a `total` for all queues that share its budget.
    fn share(&self, total: usize) -> usize {
        let sharers = self.budget().map_or(1, |budget| budget.state.lock().sharers.max(1));
        (total / sharers).max(1)
    }

    /// The permit of a call that [`State::released`] already counts.
    fn released_place(self: &Arc<Self>) -> Place {
        Place { retries: Arc::clone(self), is_released: true }
    }

    /// Tells the ordinary calls that began before `time` to leave.
    pub(super) fn dismiss(&self, time: Time) {
        let dismissed = self.state.lock().queue.take_earlier(time);
        dismissed.into_iter().for_each(|waiter| waiter.wake(Exit::Overdue));
    }

    /// Times out the queued calls at their deadlines, from `due` on, until the queue is empty or another task takes
    /// over.
    ///
    /// The calls end in small batches, because a timeout costs about as much as a call that is served. On a thread that
    /// cannot do both, new calls go first. The batches grow with the delay, so that a lasting overload cannot defer the
    /// timeouts without limit.
    async fn expire(self: Arc<Self>, calls: Arc<Calls>, mut due: Time) {
        while calls.sleep(Duration::from_nanos(due.nanos_since(calls.clock().now()))).await.is_ok() {
            let now = calls.clock().now();
            let overdue = {
                let mut state = self.state.lock();
                if state.next_expiry != Some(due) {
                    return;
                }
                let steps = (now.nanos_since(due) / nanos(OVERDUE_STEP)).min(OVERDUE_STEPS_MAX);
                Vec::from_iter(std::iter::from_fn(|| state.queue.take_overdue(now)).take(self.share(OVERDUE) << steps))
            };
            let (have_run, receipt) = Reply::new(NEVER);
            let receipts = std::iter::repeat_n(Arc::new(receipt), overdue.len());
            std::iter::zip(overdue, receipts).for_each(|(waiter, it)| waiter.wake_with(Exit::Overdue, Some(it)));
            _ = have_run.await;
            let mut state = self.state.lock();
            if state.next_expiry != Some(due) {
                return;
            }
            state.next_expiry = state.queue.first_deadline();
            let Some(next) = state.next_expiry else { return };
            due = next;
        }
    }

    /// The future is boxed because it is recursive: a prober itself waits in the budget's queue.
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
            // A shared budget never lengthens its pause between probes. Otherwise groups that stay unavailable would
            // delay a group that has come back.
            let is_budget = matches!(self.role, Role::Budget);
            let pause_max = if is_budget { PROBE_PAUSE_MIN } else { PROBE_PAUSE_MAX };
            calls.sleep((quiet / 8).max(took).clamp(PROBE_PAUSE_MIN, pause_max)).await?;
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
            if is_budget || state.awaits_probe(answer) {
                let (impatient, probes) = (state.take_impatient(now), state.take_probes(&self.role, now));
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

    /// Dequeues the oldest call whose remaining time is at least twice the duration of the slowest recent attempt. A
    /// call that ran out of time in flight would end with an unknown outcome, and would release no further call.
    fn take_oldest(&mut self, now: Time) -> Option<Waiter> {
        let needed = 2 * self.slowest;
        self.skips_backlog = !self.skips_backlog;
        let new = self.skips_backlog.then(|| self.queue.take_oldest_since(self.moving_since, now, needed)).flatten();
        new.or_else(|| self.queue.take_oldest(now, needed)).inspect(|_| self.released += 1)
    }

    /// Dequeues a few calls that are past their `patience_end`. Only a few leave at a time, because most find no other
    /// route and are queued again.
    fn take_impatient(&mut self, now: Time) -> Vec<Waiter> {
        if self.is_moving(now) { Vec::new() } else { self.queue.take_impatient(now, PLACES) }
    }

    fn take_probes(&mut self, role: &Role, now: Time) -> Vec<Waiter> {
        if matches!(role, Role::Budget) {
            return std::iter::from_fn(|| self.queue.take_oldest(now, Duration::ZERO)).take(SHARED_PROBES).collect();
        }
        self.queue.take_blocking().into_iter().chain(self.queue.take_newest()).collect()
    }
}

impl Waiter {
    fn wake(self, exit: Exit) {
        self.wake_with(exit, None);
    }

    fn wake_with(self, exit: Exit, receipt: Option<Receipt>) {
        self.0.complete(0, std::iter::once(Ok((exit, receipt))));
    }
}
