//! One call of a client: its attempts, and the decision whether to retry.
//!
//! Invariants: a command that may have been applied is sent again only with the same session and sequence number, and
//! only to the same group. A retry never overtakes an earlier command of its batch.

use super::direct::continue_after;
use super::error::ClientError;
use super::message::{Action, Cause, Failure, Outcomes, Request};
use super::pending::Results;
use super::route::Lease;
use super::router::Path;
use bytes::Bytes;
use longboat_engine::calls::nanos;
use longboat_engine::group::GroupShared;
use longboat_engine::group::client::Parts;
use longboat_raft::Time;
use longboat_rsm::retry::{BACKOFF_MS_MAX, BACKOFF_MS_MIN};
use longboat_rsm::{AnyCompletion, Codec, Completion, RequestError};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

/// The timeout of the first attempt that can be repeated. It doubles whenever one times out, so that an overloaded
/// group is not sent ever more copies.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Operation {
    path: Path,
    /// Its items are those without a final result.
    request: Request,
    in_session: bool,
    lease: Option<Lease>,
    deadline: Time,
    attempt_timeout: Duration,
    /// Whether an earlier attempt in the session may have been applied.
    may_have_applied: bool,
    results: Results,
    /// Taken when the results are delivered.
    completion: Option<Arc<Completion<Results>>>,
}

impl Operation {
    pub(super) fn new(
        path: Path,
        request: Request,
        in_session: bool,
        timeout: Duration,
        completion: Arc<Completion<Results>>,
    ) -> Self {
        Self {
            deadline: path.now().plus_nanos(nanos(timeout)),
            path,
            request,
            in_session,
            lease: None,
            attempt_timeout: ATTEMPT_TIMEOUT,
            may_have_applied: false,
            results: Results::new(),
            completion: Some(completion),
        }
    }

    /// Begins the first attempt. If it can go to the local replica as it is, `enqueue` submits it there.
    pub(super) fn start<T: Codec>(
        mut self,
        enqueue: impl FnOnce(&GroupShared, &Request, Duration) -> Result<Parts<T>, Failure>,
    ) {
        let now = self.path.now();
        let Some(replica) = self.prepare_local(now) else { return self.spawn(None) };
        let timeout = self.timeout_of(&self.request, now);
        match catch_unwind(AssertUnwindSafe(|| enqueue(&replica, &self.request, timeout))) {
            Ok(Ok(parts)) => continue_after(self, &parts[0].0, parts[0].1.start),
            Ok(Err(failure)) => self.fail_locally(failure),
            // Nothing was queued. The task meets the codec's panic again, and reports it.
            Err(_) => self.spawn(None),
        }
    }

    /// Returns the local replica if a single, unconditional item needs no search, registration or wait there.
    fn prepare_local(&mut self, now: Time) -> Option<Arc<GroupShared>> {
        let is_plain = self.request.items.len() == 1 && self.request.condition.is_none();
        if !is_plain || now >= self.deadline || self.request.check_size().is_err() {
            return None;
        }
        let (replica, leader) = self.path.local_replica()?;
        {
            let (own, history, mut route) = (self.path.host().config.host, replica.history(), self.path.route.lock());
            if !route.accepts(own, history.epoch(), now) {
                return None;
            }
            route.succeeded(own, Some(leader), history, now);
            if self.in_session {
                self.request.session = Some(self.lease.insert(route.lease()?).session);
            }
        }
        self.path.serves(&replica, &self.request).then_some(replica)
    }

    /// Ends an operation of one item.
    pub(super) fn succeed(mut self, result: Bytes) {
        self.results.push(Ok(result));
        self.finish();
    }

    /// Continues after the first attempt has failed at the local replica.
    pub(super) fn fail_locally(self, mut failure: Failure) {
        let own = self.path.host().config.host;
        failure.at(own);
        if failure.cause.blames_host() {
            self.path.route.lock().failed(own, self.path.now());
        }
        self.spawn(Some(failure));
    }

    fn spawn(self, failed: Option<Failure>) {
        Arc::clone(&self.path.host().calls).spawn(self.run(failed));
    }

    /// Makes attempts until all items are final. `failed` is the outcome of one that has been made.
    async fn run(mut self, mut failed: Option<Failure>) {
        let mut backoff_ms = BACKOFF_MS_MIN;
        while !self.request.items.is_empty() {
            let attempt = match failed.take() {
                Some(failure) => Err(failure),
                None => self.attempt().await,
            };
            let mut outcomes = attempt.unwrap_or_else(|failure| Outcomes::from_buf([Err(failure)]));
            if outcomes.len() < self.request.items.len() {
                outcomes.resize(self.request.items.len(), outcomes[0].clone());
            }
            let settled = self.settled(&outcomes);
            if settled == outcomes.len() {
                self.settle(outcomes.into_iter(), false);
                break;
            }
            self.settle(outcomes.drain(..settled), false);
            let backoff = Duration::from_millis(backoff_ms).min(self.remaining(self.path.now()));
            backoff_ms = (2 * backoff_ms).min(BACKOFF_MS_MAX);
            if self.path.host().calls.sleep(backoff).await.is_err() {
                self.settle(outcomes.iter().map(|_| Err(Failure::closed())), false);
            } else if self.path.now() >= self.deadline {
                self.settle(outcomes.into_iter(), true);
            }
        }
        self.finish();
    }

    fn finish(&mut self) {
        self.release();
        if let Some(completion) = self.completion.take() {
            completion.complete(0, std::iter::once(Ok(std::mem::take(&mut self.results))));
        }
    }

    fn remaining(&self, now: Time) -> Duration {
        Duration::from_nanos(self.deadline.nanos_since(now))
    }

    /// The timeout of an attempt. One that cannot be repeated gets all the remaining time.
    fn timeout_of(&self, request: &Request, now: Time) -> Duration {
        if request.is_repeatable() { self.remaining(now).min(self.attempt_timeout) } else { self.remaining(now) }
    }

    /// Sends the remaining items once. An error means that nothing was sent.
    async fn attempt(&mut self) -> Result<Outcomes, Failure> {
        self.request.check_size()?;
        let mut has_searched = false;
        loop {
            if self.path.host().lifecycle.is_closing() {
                return Err(Failure::closed());
            }
            let now = self.path.now();
            if now >= self.deadline {
                return Err(Failure::new(Cause::Timeout, "the deadline passed before the request was sent"));
            }
            let timeout = self.remaining(now).min(self.attempt_timeout);
            // Whatever has to wait starts over, so `now` stays current.
            let local = self.request.condition.map_or(Ok(None), |c| c.local_target(&self.path, self.request.group))?;
            let found = if local.is_some() { Ok(local) } else { self.path.target(now, timeout).await };
            let target = match found {
                // A shared search may have begun before the group existed. The next one begins after this request.
                Err(failure) if failure.cause == Cause::UnknownGroup && !has_searched => {
                    has_searched = true;
                    None
                }
                found => found?,
            };
            let Some(target) = target else { continue };
            let condition = self.request.condition.map_or(Ok(None), |c| c.sent_to(self.path.host(), target));
            let condition = condition.map_err(|mut failure| {
                self.path.route.lock().failed(target, now);
                failure.at(target);
                failure
            })?;
            if self.in_session && self.lease.is_none() {
                self.lease = self.path.lease(target, timeout).await?;
                if self.lease.is_none() {
                    continue;
                }
            }
            let (epoch, session) = (self.path.route.lock().epoch(), self.lease.as_ref().map(|lease| lease.session));
            let request = Request { epoch, session, condition, ..self.request.clone() };
            let timeout = self.timeout_of(&request, now);
            return Ok(self.path.send(target, request, timeout).await.outcomes);
        }
    }

    /// Records an attempt, and returns how many of its first outcomes are final. The other items are sent again.
    fn settled(&mut self, outcomes: &Outcomes) -> usize {
        let mut failures = outcomes.iter().filter_map(|outcome| outcome.as_ref().err());
        if failures.clone().any(|failure| failure.cause == Cause::Timeout) {
            self.attempt_timeout = self.attempt_timeout.saturating_mul(2);
        }
        if self.request.action == Action::Read {
            // All are repeated, so that the answers are of one index.
            return if failures.any(|failure| failure.cause.is_transient()) { 0 } else { outcomes.len() };
        }
        if !self.in_session {
            return settled_without_session(outcomes);
        }
        let Some(failure) = failures.next() else { return 1 };
        self.may_have_applied |= failure.may_have_applied;
        if failure.cause != Cause::SessionExpired {
            return usize::from(!failure.cause.is_transient());
        }
        if let Some(lease) = self.lease.take() {
            self.path.route.lock().expired(lease);
        }
        // A new session could not detect a duplicate.
        usize::from(self.may_have_applied)
    }

    /// Makes the outcomes of the first items final.
    fn settle(&mut self, outcomes: impl ExactSizeIterator<Item = Result<Bytes, Failure>>, is_overdue: bool) {
        self.request.items.drain(..outcomes.len());
        let (group, earlier, writes) = (self.request.group, self.may_have_applied, self.request.action != Action::Read);
        self.results.extend(outcomes.map(|outcome| {
            outcome.map_err(|Failure { cause, may_have_applied, detail }| {
                let may_have_applied = writes && (may_have_applied || earlier);
                ClientError { group, may_have_applied, kind: cause.kind(is_overdue), detail }
            })
        }));
    }

    fn release(&mut self) {
        if let Some(lease) = self.lease.take() {
            self.path.route.lock().release(lease);
        }
    }
}

impl Drop for Operation {
    /// An unfinished operation is dropped if the host closes or a codec panics.
    fn drop(&mut self) {
        self.release();
        if let Some(completion) = self.completion.take() {
            let error = if std::thread::panicking() { RequestError::OutcomeUnknown } else { RequestError::Stopped };
            completion.fail(0, 1, &error);
        }
    }
}

/// Only a suffix of a batch is retried, only if it was not applied, and only if no earlier command may still be.
fn settled_without_session(outcomes: &Outcomes) -> usize {
    if outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(|failure| failure.may_have_applied)) {
        return outcomes.len();
    }
    let is_final = |outcome: &Result<_, Failure>| !outcome.as_ref().is_err_and(|failure| failure.cause.is_transient());
    outcomes.iter().rposition(is_final).map_or(0, |last| last + 1)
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
    fn a_retry_never_overtakes_or_repeats_a_command_of_its_batch() {
        assert_eq!(["rrr", "arr", "rar", "aaa", "urr", "rru"].map(settled), [0, 1, 2, 3, 3, 3]);
    }
}
