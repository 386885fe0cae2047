//! One call of a client: its attempts, and the decision whether to retry.
//!
//! Invariants: a command that may have been applied is sent again only with the same session and sequence number, and
//! only to the same group. A retry never overtakes an earlier command of its batch.

use super::error::{ClientError, ClientErrorKind, Resumable};
use super::message::{Action, Cause, Condition, Failure, InSession, Outcomes, Request};
use super::pending::{Caller, Outcome, Results};
use super::retries::{Exit, Place, Retries};
use super::route::{HeldLease, Kind};
use super::router::Path;
use super::waiters::{Rank, Ticket};
use crate::retry::AttemptTimeout;
use bytes::Bytes;
use longboat_engine::calls::nanos;
use longboat_raft::{HostId, Time};
use longboat_rsm::RequestError;
use longboat_rsm::retry::{BACKOFF_MS_MAX, BACKOFF_MS_MIN};
use std::sync::Arc;
use std::time::Duration;

/// The error text for a call that times out in the queue while other calls are being answered.
const BACKLOG: &str =
    "it waited behind earlier calls; there is a backlog, or more calls arrive than the hosts can serve";

/// The start time and the deadlines of a call.
#[derive(Clone, Copy)]
pub(super) struct Times {
    pub(super) began: Time,
    /// No attempt begins after this time. An attempt continues past this time only while its replica is working on it.
    pub(super) attempts_end: Time,
    pub(super) deadline: Time,
}

impl Times {
    /// Sets the `extension_ms` of `request` for an attempt at `now`, and returns the attempt's timeout.
    pub(super) fn plan_attempt(&self, now: Time, request: &mut Request, timeout: AttemptTimeout) -> Duration {
        request.plan_attempt(timeout.within(self.left_for_attempts(now)), self.left(now))
    }

    /// Whether the remaining time is below both half of the call's timeout and the timeout of a first attempt.
    fn is_late(&self, now: Time) -> bool {
        self.left(now) < AttemptTimeout::FIRST.within(self.left(self.began) / 2)
    }

    fn left_for_attempts(&self, now: Time) -> Duration {
        Duration::from_nanos(self.attempts_end.nanos_since(now))
    }

    fn left(&self, now: Time) -> Duration {
        Duration::from_nanos(self.deadline.nanos_since(now))
    }
}

pub(super) struct Operation {
    path: Path,
    /// The request, with only the items that have no final result yet.
    request: Request,
    in_session: bool,
    lease: Option<HeldLease>,
    /// The sequence number that an earlier call leased for the command.
    resumed: Option<InSession>,
    times: Times,
    /// When the call times out if the group has not served it, and no attempt can have been applied.
    unapplied_deadline: Time,
    /// The permit that exempts the next attempt from the limit on attempts in flight to its host, and when the call got
    /// that permit.
    place: Option<(Place, Time)>,
    trace: Trace,
    attempt_timeout: AttemptTimeout,
    /// Whether an earlier attempt in the session may have been applied.
    may_have_applied: bool,
    results: Results,
    caller: Caller,
}

/// A breakdown of a call's duration, for the log of slow requests.
#[derive(Default)]
struct Trace {
    /// The attempts that were sent.
    attempts: u32,
    /// The host of the last attempt.
    target: Option<HostId>,
    /// The time spent waiting for replies.
    sent_nanos: u64,
    /// The pauses before retries.
    backoff_nanos: u64,
}

impl Trace {
    fn note_attempt(&mut self, target: HostId, nanos: u64) {
        (self.attempts, self.target) = (self.attempts.saturating_add(1), Some(target));
        self.sent_nanos += nanos;
    }
}

impl Operation {
    pub(super) fn new(
        path: Path,
        request: Request,
        in_session: bool,
        lease: Option<HeldLease>,
        times: Times,
        caller: Caller,
    ) -> Self {
        let patience = path.patience().filter(|_| in_session);
        Self {
            unapplied_deadline: patience.map_or(times.deadline, |limit| path.now().plus_nanos(nanos(limit))),
            path,
            request,
            in_session,
            lease,
            resumed: None,
            times,
            place: None,
            trace: Trace::default(),
            attempt_timeout: AttemptTimeout::FIRST,
            may_have_applied: false,
            results: Results::new(),
            caller,
        }
    }

    /// Continues an earlier call, whose outcome is unknown.
    pub(super) fn resuming(self, session: InSession) -> Self {
        Self { resumed: Some(session), may_have_applied: true, ..self }
    }

    fn session(&self) -> Option<InSession> {
        self.lease.as_ref().map(HeldLease::session).or(self.resumed)
    }

    /// Runs as a task. `failed` is the outcome of a first attempt at the local replica.
    pub(super) fn spawn(mut self, mut failed: Option<Failure>) {
        if let Some((failure, own)) = failed.as_mut().zip(self.path.rpc().local_id()) {
            failure.at(own);
            self.trace.note_attempt(own, self.path.now().nanos_since(self.times.began));
            if failure.cause.blames_host() {
                self.path.route.lock().failed(own, self.path.now());
            }
        }
        Arc::clone(self.path.rpc().calls()).spawn_for(self.request.group, Box::new(self).run(failed.map(Box::new)));
    }

    /// Waits before the first attempt if the group's queue is stalled. Returns a failure if the call leaves the queue
    /// without a permit.
    async fn queue_first(&mut self, kind: Kind) -> Option<Box<Failure>> {
        self.request.check_size().ok()?;
        let (retries, cause) = self.path.route.lock().obstacle(kind, self.times.began)?;
        let queued = self.queue(&retries, is_unanswered(cause)).await;
        self.trace.backoff_nanos = self.path.now().nanos_since(self.times.began);
        match queued {
            Ok(()) if self.place.is_some() => None,
            Ok(()) => self.path.route.lock().last_failure(kind).map(Box::new),
            Err(_) => Some(Box::new(Failure::closed())),
        }
    }

    /// Makes attempts until every item has a final result. `failed` is the outcome of an attempt that has been made.
    ///
    /// The future is kept small, because an outage queues many calls. Their memory is then freed in fragments, which
    /// makes each allocation above 1 KiB several times as expensive with the default allocator.
    async fn run(mut self: Box<Self>, mut failed: Option<Box<Failure>>) {
        let (kind, mut backoff_ms) = (Kind::of(&self.request), BACKOFF_MS_MIN);
        if failed.is_none() {
            failed = self.queue_first(kind).await;
        }
        while !self.request.items.is_empty() {
            let attempted_at = self.path.now();
            let attempt = match failed.take() {
                Some(failure) => Err(*failure),
                None => self.attempt().await,
            };
            let Some(outcomes) = self.settle_attempt(attempt, attempted_at) else { break };
            Box::pin(self.prepare_retry(outcomes, Duration::from_millis(backoff_ms))).await;
            backoff_ms = (2 * backoff_ms).min(BACKOFF_MS_MAX);
        }
        self.log_if_slow();
        drop(self.lease);
        self.caller.deliver(Outcome::Encoded(Box::new(self.results)));
    }

    /// Ends the items whose outcomes are final. Returns the outcomes of the items that remain, if any.
    fn settle_attempt(&mut self, attempt: Result<Outcomes, Failure>, attempted_at: Time) -> Option<Outcomes> {
        let took = self.end_place(attempted_at);
        let mut outcomes = attempt.unwrap_or_else(|failure| Outcomes::inline([Err(failure)]));
        if outcomes.len() < self.request.items.len() {
            outcomes.resize(self.request.items.len(), outcomes[0].clone());
        }
        let settled = self.settled(&outcomes);
        self.settle(outcomes.drain(..settled), false);
        if !outcomes.is_empty() {
            return Some(outcomes);
        }
        self.lease = None;
        let retries = self.path.route.lock().retries(Kind::of(&self.request));
        retries.into_iter().for_each(|retries| retries.answered(self.path.now(), took));
        None
    }

    /// Pauses before the next attempt. If the call must end instead, its `outcomes` become final.
    async fn prepare_retry(&mut self, mut outcomes: Outcomes, backoff: Duration) {
        let failure = outcomes.iter().find_map(|it| it.as_ref().err()).expect("only a failure is retried");
        let retries = self.path.note_retry(Kind::of(&self.request), failure);
        let is_unanswered = outcomes[0].as_ref().is_err_and(|failure| is_unanswered(failure.cause));
        let paused_at = self.path.now();
        let paused = self.pause(&retries, backoff, is_unanswered).await;
        let now = self.path.now();
        self.trace.backoff_nanos += now.nanos_since(paused_at);
        if paused.is_err() {
            self.settle(outcomes.iter().map(|_| Err(Failure::closed())), false);
        } else if now >= self.gives_up_at(is_unanswered) {
            if retries.has_backlog(now) {
                outcomes.iter_mut().filter_map(|it| it.as_mut().err()).for_each(|it| it.detail = BACKLOG.to_owned());
            }
            self.settle(outcomes.into_iter(), true);
        }
    }

    /// When the call ends unless an attempt has begun.
    fn gives_up_at(&self, is_unanswered: bool) -> Time {
        if is_unanswered && !self.may_have_applied {
            return self.unapplied_deadline.min(self.times.attempts_end);
        }
        self.times.attempts_end
    }

    /// Waits for `backoff`, or in the queue if many calls retry.
    async fn pause(
        &mut self,
        retries: &Arc<Retries>,
        backoff: Duration,
        is_unanswered: bool,
    ) -> Result<(), RequestError> {
        let now = self.path.now();
        if now >= self.gives_up_at(is_unanswered) {
            return Ok(());
        }
        if !retries.is_stalled(now)
            && let Some(_place) = retries.place()
        {
            return self.path.rpc().calls().sleep(backoff.min(self.times.left_for_attempts(now))).await;
        }
        self.queue(retries, is_unanswered).await
    }

    /// Waits in the queue. Afterwards the call holds a permit, unless it is overdue.
    async fn queue(&mut self, retries: &Arc<Retries>, is_unanswered: bool) -> Result<(), RequestError> {
        // Release the sequence number if no attempt can have been applied. Keeping it while queued would block later
        // commands of the session.
        self.lease.take_if(|_| !self.may_have_applied);
        let rank = if self.lease.is_some() { Rank::Blocking } else { Rank::Ordinary };
        let Times { began, attempts_end, deadline } = self.times;
        let ticket = Ticket { rank, began, patience_end: self.gives_up_at(is_unanswered), deadline };
        let exit = retries.queue(self.path.rpc().calls(), ticket).await?;
        let now = self.path.now();
        match exit {
            // The group is answering, so the caller need not look for another group. Extend the early deadlines to
            // allow a full attempt.
            Exit::Released(place) => {
                self.place = Some((place, now));
                let attempt_end = now.plus_nanos(nanos(self.attempt_timeout.within(Duration::MAX)));
                self.unapplied_deadline = self.unapplied_deadline.max(attempt_end);
                self.times.attempts_end = attempts_end.max(attempt_end).min(deadline);
            }
            Exit::Probe(place) => self.place = Some((place, now)),
            Exit::Overdue => self.unapplied_deadline = self.unapplied_deadline.min(now),
        }
        Ok(())
    }

    /// Waits in the queue during an attempt. Fails with `failure` if the call gets no permit.
    async fn queue_for_place(&mut self, retries: &Arc<Retries>, failure: Failure) -> Result<(), Failure> {
        self.queue(retries, true).await.map_err(|_| Failure::closed())?;
        if self.place.is_some() { Ok(()) } else { Err(failure) }
    }

    /// Queues a command if its remaining time is less than 1.25 times the duration of the last session registration. If
    /// the command timed out in flight, its session would be removed from the pool, and the next commands would need a
    /// registration too.
    async fn queue_if_short_of_time(&mut self) -> Result<(), Failure> {
        let needed = self.path.route.lock().registration_nanos() / 4 * 5;
        if needed <= nanos(self.times.left(self.path.now())) {
            return Ok(());
        }
        self.end_place(self.path.now());
        let failure = Failure::new(Cause::Timeout, "registering a session");
        let retries = self.path.note_retry(Kind::of(&self.request), &failure);
        self.queue_for_place(&retries, failure).await
    }

    /// Frees the permit of the attempt that began at `attempted_at`. Returns the time that the attempt spent outside
    /// queues.
    fn end_place(&mut self, attempted_at: Time) -> Duration {
        let ((place, since), now) = (self.place.take().unzip(), self.path.now());
        let took = Duration::from_nanos(now.nanos_since(since.unwrap_or(attempted_at)));
        place.into_iter().for_each(|place| place.end(now, took));
        took
    }

    /// Logs a slow call as a whole. A replica logs only its own part of one attempt.
    fn log_if_slow(&self) {
        let Trace { attempts, target, sent_nanos, backoff_nanos } = self.trace;
        let total_nanos = self.path.now().nanos_since(self.times.began);
        if self.path.rpc().local().is_some_and(|host| host.metrics.is_slow(total_nanos)) {
            let millis = |nanos: u64| nanos / 1_000_000;
            tracing::warn!(
                group = %self.request.group,
                total_ms = millis(total_nanos),
                routing_ms = millis(total_nanos.saturating_sub(sent_nanos + backoff_nanos)),
                sent_ms = millis(sent_nanos),
                backoff_ms = millis(backoff_nanos),
                attempts = attempts,
                to = target.map(|host| host.0),
                failed = self.results.iter().any(Result::is_err),
                "slow client request"
            );
        }
    }

    /// Sends the remaining items once. An error means that nothing was sent.
    async fn attempt(&mut self) -> Result<Outcomes, Failure> {
        self.request.check_size()?;
        // An earlier attempt may have been applied. Only a retry that reaches the log can find that out, so a retired
        // range must not refuse the retry.
        if self.may_have_applied && self.request.condition == Some(Condition::UnlessRetired) {
            self.request.condition = None;
        }
        let (mut has_searched, mut confirmed_by) = (false, None);
        loop {
            if self.path.rpc().is_closing() {
                return Err(Failure::closed());
            }
            let now = self.path.now();
            if now >= self.times.attempts_end {
                return Err(Failure::new(Cause::Timeout, "the deadline passed before the request was sent"));
            }
            let timeout = self.attempt_timeout.within(self.times.left_for_attempts(now));
            // The loop restarts after every wait, so `now` stays current.
            let local = self.request.condition.map_or(Ok(None), |c| c.local_target(&self.path, self.request.group))?;
            let found = if local.is_some() { Ok(local) } else { self.path.target(now, timeout).await };
            let target = match found {
                // A shared search may have begun before the group existed. The next search begins after this request.
                Err(failure) if failure.cause == Cause::UnknownGroup && !has_searched => {
                    has_searched = true;
                    None
                }
                found => found?,
            };
            let Some(target) = target else { continue };
            let window = self.path.window(target);
            if let Some(queue) = window.as_ref().filter(|_| self.place.is_none()).and_then(|window| window.obstacle()) {
                let failure = Failure::new(Cause::Busy, format!("host {target}: {BACKLOG}"));
                Box::pin(self.queue_for_place(queue, failure)).await?;
                continue;
            }
            if confirmed_by != Some(target)
                && let Some(needs) = self.path.unconfirmed(target, &self.request)
            {
                Box::pin(self.path.confirm(target, needs, timeout)).await?;
                confirmed_by = Some(target);
                continue;
            }
            if self.in_session && self.session().is_none() {
                self.lease = self.path.lease(target, self.request.items.len(), timeout).await?;
                if self.lease.is_none() {
                    Box::pin(self.queue_if_short_of_time()).await?;
                    continue;
                }
            }
            let (epoch, session) = (self.path.route.lock().epoch(), self.session());
            let mut request = Request { epoch, session, ..self.request.clone() };
            let timeout = self.times.plan_attempt(now, &mut request, self.attempt_timeout);
            let counted = window.map(|window| (window.begin(), window));
            let reply = self.path.send(target, request, timeout, self.times.left(now), self.times.is_late(now)).await;
            let ended = self.path.now();
            self.trace.note_attempt(target, ended.nanos_since(now));
            if let Some((number, window)) = counted {
                window.end(number, ended, Duration::from_nanos(ended.nanos_since(now)));
            }
            return Ok(reply.outcomes);
        }
    }

    /// Records an attempt, and returns how many of its first outcomes are final. The other items are sent again.
    fn settled(&mut self, outcomes: &Outcomes) -> usize {
        let mut failures = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        if failures.clone().any(|failure| failure.cause == Cause::Timeout) {
            self.attempt_timeout.double();
        }
        if self.request.action == Action::Read {
            // A transient failure repeats all queries, so that all answers come from one index.
            return if failures.any(|failure| failure.cause.is_transient()) { 0 } else { outcomes.len() };
        }
        if !self.in_session {
            return settled_without_session(outcomes);
        }
        // All commands in a session are sent again, or none.
        let all = outcomes.len();
        let Some(failure) = failures.clone().find(|it| it.cause.is_transient()).or(failures.next()) else { return all };
        let has_effect = outcomes.iter().any(|it| it.as_ref().err().is_none_or(|failure| failure.may_have_applied));
        // A refusal shows that no attempt had an effect.
        let is_refused = all == 1 && failure.cause == Cause::CommandRefused;
        self.may_have_applied = (self.may_have_applied || has_effect) && !is_refused;
        if failure.cause != Cause::SessionExpired {
            return if failure.cause.is_transient() { 0 } else { all };
        }
        self.lease.take().into_iter().for_each(HeldLease::expire);
        // A new session could not detect a duplicate.
        if self.may_have_applied { all } else { 0 }
    }

    /// Removes the session from the pool if the command's outcome is unknown. Later commands in that session would let
    /// the group forget the outcome.
    fn suspend(&mut self) -> Option<Box<Resumable>> {
        // The range store, which limits its retries, does not resume commands.
        let session = self.session().filter(|_| self.may_have_applied && self.path.patience().is_none())?;
        self.lease.take().into_iter().for_each(HeldLease::expire);
        Some(Box::new(Resumable { command: self.request.items[0].clone(), condition: self.request.condition, session }))
    }

    /// Makes the outcomes of the first items final.
    fn settle(&mut self, outcomes: impl ExactSizeIterator<Item = Result<Bytes, Failure>>, is_overdue: bool) {
        let mut resumable = if is_overdue { self.suspend() } else { None };
        let unreached = if is_overdue { self.path.rpc().unreached() } else { String::new() };
        self.request.items.drain(..outcomes.len());
        let (group, earlier, writes) = (self.request.group, self.may_have_applied, self.request.action != Action::Read);
        self.results.extend(outcomes.map(|outcome| {
            outcome.map_err(|Failure { cause, may_have_applied, detail }| {
                let may_have_applied = writes && (may_have_applied || earlier);
                ClientError {
                    group,
                    may_have_applied,
                    kind: cause.kind(is_overdue),
                    detail: detail + &unreached,
                    resumable: resumable.take(),
                }
            })
        }));
    }
}

/// Returns how many leading outcomes of a batch without a session are final. Only a suffix of the batch is retried, and
/// only if no failed command may have been applied or may still be applied.
fn settled_without_session(outcomes: &Outcomes) -> usize {
    if outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(|failure| failure.may_have_applied)) {
        return outcomes.len();
    }
    let is_final = |outcome: &Result<_, Failure>| !outcome.as_ref().is_err_and(|failure| failure.cause.is_transient());
    outcomes.iter().rposition(is_final).map_or(0, |last| last + 1)
}

/// Whether the group has not served the request, so that its caller may look for another group.
fn is_unanswered(cause: Cause) -> bool {
    matches!(cause.kind(true), ClientErrorKind::Timeout | ClientErrorKind::UnknownGroup)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `a` is applied, `r` refused for now, and `u` unknown.
    fn settled(outcomes: &str) -> usize {
        let outcome = |letter| match letter {
            'a' => Ok(Bytes::new()),
            _ => Err(Failure { may_have_applied: letter == 'u', ..Failure::new(Cause::Unavailable, "") }),
        };
        settled_without_session(&outcomes.chars().map(outcome).collect())
    }

    #[test]
    fn the_task_of_a_call_is_a_small_allocation() {
        fn future_bytes<A, B, F>(_: impl Fn(A, B) -> F) -> usize {
            size_of::<F>()
        }
        let bytes = future_bytes(Operation::run);
        assert!(bytes <= 1_000, "{bytes} bytes");
    }

    #[test]
    fn a_retry_never_overtakes_or_repeats_a_command_of_its_batch() {
        assert_eq!(["rrr", "arr", "rar", "aaa", "urr", "rru"].map(settled), [0, 1, 2, 3, 3, 3]);
    }
}
