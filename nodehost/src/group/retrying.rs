//! A blocking client that retries commands without applying them twice.
//!
//! Invariant: a command that may have been applied is retried only with the same session and series number. `Attempts`
//! decides which failures can be retried; this module chooses the host and waits.

use crate::after;
use crate::group::Group;
use crate::host::NodeHost;
use longboat_raft::GroupId;
use longboat_rsm::retry::{Attempts, ClientSession, NextStep, Series};
use longboat_rsm::{Machine, Pending, RequestError};
use std::marker::PhantomData;
use std::time::{Duration, Instant};

/// The default timeout per attempt, which is longer than an election with the default settings.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// The error returned when a [`RetryingClient`] stops retrying.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("request failed after {attempts} attempts ({}): {last}", if *may_have_applied { "it may have been applied" } else { "it was not applied and will not be" })]
#[non_exhaustive]
pub struct RetryError {
    /// Whether the command may have been applied, or may still be. If `false`, the command can safely be submitted
    /// again.
    pub may_have_applied: bool,
    /// The number of attempts made.
    pub attempts: u32,
    /// The error of the last attempt.
    #[source]
    pub last: RequestError,
}

/// A blocking client that sends one command at a time and retries while that is safe. Use one client per thread.
///
/// A client from [`new`](Self::new) applies each successful command exactly once. It registers a session on first use,
/// and again after an eviction. A client from [`without_session`](Self::without_session) applies each command at most
/// once: it retries only while no earlier attempt can have been applied.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # fn f<Counter: Machine<Command = u64, Output = u64>>(host: NodeHost, timeout: std::time::Duration) {
/// let mut client = RetryingClient::<Counter>::new([host], GroupId(1));
/// match client.execute(&5, timeout) {
///     Ok(total) => println!("applied once; the total is {total}"),
///     Err(RetryError { may_have_applied: false, .. }) => println!("not applied; safe to resubmit"),
///     Err(error) => println!("outcome unknown: {error}"),
/// }
/// # }
/// ```
#[derive(Debug)]
pub struct RetryingClient<S: Machine> {
    /// The hosts in this process that have a replica of the group.
    hosts: Vec<NodeHost>,
    group: GroupId,
    /// The index of the host to try next.
    at: usize,
    session: Option<ClientSession>,
    attempt_timeout: Duration,
    machine: PhantomData<fn() -> S>,
}

/// The retry state of one command.
struct Retry {
    attempts: Attempts,
    sent: u32,
    until: Instant,
}

impl Retry {
    /// Records a failed attempt, then backs off or gives up.
    fn failed(&mut self, error: RequestError) -> Result<(), RetryError> {
        let next = self.attempts.failed(&error);
        self.back_off(next, error)
    }

    /// Like `failed`, for an attempt that was never enqueued.
    fn refused(&mut self, error: RequestError) -> Result<(), RetryError> {
        let next = self.attempts.refused(&error);
        self.back_off(next, error)
    }

    fn back_off(&mut self, mut next: NextStep, error: RequestError) -> Result<(), RetryError> {
        self.sent += 1;
        if let NextStep::Retry { after_ms } = next {
            let left = self.until.saturating_duration_since(Instant::now());
            if !left.is_zero() {
                std::thread::sleep(Duration::from_millis(after_ms).min(left));
                return Ok(());
            }
            next = self.attempts.give_up();
        }
        Err(RetryError { may_have_applied: next == NextStep::Unknown, attempts: self.sent, last: error })
    }
}

impl<S: Machine> RetryingClient<S>
where
    S::Command: Clone,
{
    /// Creates a client that uses a session. It tries `hosts` in turn; most processes have only one.
    ///
    /// # Panics
    /// Panics if `hosts` is empty.
    pub fn new(hosts: impl IntoIterator<Item = NodeHost>, group: GroupId) -> Self {
        let hosts: Vec<_> = hosts.into_iter().collect();
        assert!(!hosts.is_empty(), "RetryingClient for group {group} requires at least one host");
        Self { hosts, group, at: 0, session: None, attempt_timeout: ATTEMPT_TIMEOUT, machine: PhantomData }
    }

    /// Creates a client that does not use a session.
    ///
    /// # Panics
    /// Panics if `hosts` is empty.
    pub fn without_session(hosts: impl IntoIterator<Item = NodeHost>, group: GroupId) -> Self {
        Self { session: Some(ClientSession::noop()), ..Self::new(hosts, group) }
    }

    /// Sets the timeout of each attempt. The default is 3 seconds.
    #[must_use]
    pub fn attempt_timeout(self, timeout: Duration) -> Self {
        Self { attempt_timeout: timeout, ..self }
    }

    /// Returns the current session, if there is one.
    pub fn session(&self) -> Option<&ClientSession> {
        self.session.as_ref()
    }

    /// Proposes `command`, blocks until it is applied, and returns its output.
    ///
    /// # Errors
    /// Fails if `timeout` elapses or an error cannot be retried. Check [`RetryError::may_have_applied`] before
    /// resubmitting.
    pub fn execute(&mut self, command: &S::Command, timeout: Duration) -> Result<S::Output, RetryError> {
        let until = after(timeout);
        let mut retry = Retry { attempts: Attempts::in_session(), sent: 0, until };
        loop {
            let mut session = match self.session.take() {
                Some(session) => session,
                None => self.register(&mut retry)?,
            };
            retry.attempts = session.attempts();
            let series = session.begin().expect("one command at a time is within any window");
            let done = self.send(&session, series, command, &mut retry);
            // Retire the series number, so that attempts still in flight are no longer applied.
            session.end(series);
            match done {
                // The session expired before any attempt was applied, so start again in a new session.
                Err(RetryError { may_have_applied: false, last: RequestError::SessionExpired, .. })
                    if Instant::now() < until => {}
                done => {
                    let expired = matches!(&done, Err(e) if e.last == RequestError::SessionExpired);
                    self.session = (!expired).then_some(session);
                    return done;
                }
            }
        }
    }

    /// Closes the session, if there is one. A session that is left open is eventually evicted.
    ///
    /// # Errors
    /// Fails if the session cannot be closed within `timeout`.
    pub fn close(mut self, timeout: Duration) -> Result<(), RetryError> {
        let Some(session) = self.session.take().filter(|s| !s.is_noop()) else { return Ok(()) };
        let mut retry = Retry { attempts: Attempts::in_session(), sent: 0, until: after(timeout) };
        loop {
            let closed = self.route(&retry).and_then(|(group, left)| group.close_session(session.id(), left)?.wait());
            match closed {
                Ok(_) => return Ok(()),
                Err(error) => self.after(error, &mut retry)?,
            }
        }
    }

    fn register(&mut self, retry: &mut Retry) -> Result<ClientSession, RetryError> {
        // Retrying is safe: a lost registration only leaves an unused session, and the command has not been sent.
        retry.attempts = Attempts::in_session();
        loop {
            match self.route(retry).and_then(|(group, left)| group.register_session(left)?.wait()) {
                Ok(session) => return Ok(session),
                Err(error) => {
                    self.after(error, retry).map_err(|error| RetryError { may_have_applied: false, ..error })?;
                }
            }
        }
    }

    fn send(
        &mut self,
        session: &ClientSession,
        series: Series,
        command: &S::Command,
        retry: &mut Retry,
    ) -> Result<S::Output, RetryError> {
        loop {
            let taken =
                self.route(retry).and_then(|(group, left)| group.propose_in(session, series, command.clone(), left));
            match taken.map(Pending::wait) {
                Ok(Ok(output)) => return Ok(output),
                Ok(Err(error)) => self.after(error, retry)?,
                Err(error) => {
                    self.next_host();
                    retry.refused(error)?;
                }
            }
        }
    }

    /// Returns the replica and timeout for the next attempt.
    fn route(&self, retry: &Retry) -> Result<(Group<S>, Duration), RequestError> {
        let left = retry.until.saturating_duration_since(Instant::now()).min(self.attempt_timeout);
        Ok((self.hosts[self.at].group::<S>(self.group)?, left))
    }

    fn next_host(&mut self) {
        self.at = (self.at + 1) % self.hosts.len();
    }

    /// Records a failed attempt and moves to the next host.
    fn after(&mut self, error: RequestError, retry: &mut Retry) -> Result<(), RetryError> {
        self.next_host();
        retry.failed(error)
    }
}
