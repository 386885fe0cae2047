//! Client sessions, which deduplicate retried commands. See the `sessions` module.

use crate::group::Group;
use longboat_engine::Operation;
use longboat_raft::{SessionCall, SessionId};
use longboat_rsm::retry::{ClientSession, Series};
use longboat_rsm::{Machine, Pending, RequestError, SessionAnswer};
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

/// The pending result of registering or closing a session. Like [`Pending`], it can be awaited or blocked on.
#[must_use = "the request may fail; `.await` or `wait()` for its result"]
#[derive(Debug)]
pub struct PendingSession<T> {
    pending: Pending<SessionAnswer>,
    read: fn(SessionAnswer) -> Option<T>,
}

impl<T> PendingSession<T> {
    /// Blocks until the request is resolved.
    ///
    /// # Errors
    /// Returns the error with which the request failed.
    pub fn wait(self) -> Result<T, RequestError> {
        let read = self.read;
        extract(self.pending.wait(), read)
    }

    /// Blocks until the request is resolved or `timeout` elapses.
    ///
    /// # Errors
    /// Returns `self` if the request is still pending, so that you can wait again.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Result<T, RequestError>, Self> {
        let read = self.read;
        match self.pending.wait_timeout(timeout) {
            Ok(answer) => Ok(extract(answer, read)),
            Err(pending) => Err(Self { pending, read }),
        }
    }
}

impl<T> Future for PendingSession<T> {
    type Output = Result<T, RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let read = self.read;
        Pin::new(&mut self.pending).poll(cx).map(|answer| extract(answer, read))
    }
}

/// Extracts the expected answer. An answer of another kind would be a bug, and leaves the outcome unknown.
fn extract<T>(
    answer: Result<SessionAnswer, RequestError>,
    read: fn(SessionAnswer) -> Option<T>,
) -> Result<T, RequestError> {
    answer.and_then(|answer| read(answer).ok_or(RequestError::OutcomeUnknown))
}

impl<S: Machine> Group<S> {
    /// Registers a client session.
    ///
    /// The group keeps up to [`sessions_max`](crate::GroupConfig::sessions_max) sessions and evicts the least recently
    /// used. Retrying is safe: a failed attempt at worst leaves an unused session that is eventually evicted.
    ///
    /// # Errors
    /// Returns [`RequestError::NoLeader`] if the replica is joining and has not heard from its group, or
    /// [`RequestError::SessionsUnsupported`] if the state machine provides no [`OutputCodec`](crate::OutputCodec).
    /// See also [`Group::propose`].
    pub fn register_session(&self, timeout: Duration) -> Result<PendingSession<ClientSession>, RequestError> {
        let call = self.shared.registration()?;
        let read = |answer| match answer {
            SessionAnswer::Registered(id) => Some(ClientSession::new(id)),
            _ => None,
        };
        self.session_call(call, read, timeout)
    }

    /// Proposes or retries the command numbered `series` in a session, at any replica.
    ///
    /// The command is applied once however many attempts reach the log, and each attempt receives the same result.
    /// After an on-disk state machine has restarted, a retry may get [`RequestError::OutputUnavailable`] or
    /// [`RequestError::CommandRefused`] instead. Call [`ClientSession::end`] when you have the result or stop retrying.
    /// With [`ClientSession::noop`], this is equivalent to [`Group::propose`].
    ///
    /// # Errors
    /// Resolves to [`RequestError::SessionExpired`] if the session was closed or evicted; this attempt was then not
    /// applied. See also [`Group::propose`], and [`Group::register_session`] for [`RequestError::SessionsUnsupported`].
    pub fn propose_in(
        &self,
        session: &ClientSession,
        series: Series,
        command: S::Command,
        timeout: Duration,
    ) -> Result<Pending<S::Output>, RequestError> {
        let Some(call) = session.call(series) else { return self.propose(command, timeout) };
        let enqueue = |times| self.shared.enqueue_in_session::<S>(call, &command, times);
        let (completion, slots) = self.shared.submit(Operation::Proposal, 1, timeout, enqueue)?;
        Ok(Pending::new(completion, slots.start))
    }

    /// Closes a session, and resolves to `true` if it existed.
    ///
    /// The session's in-flight commands fail with [`RequestError::SessionExpired`]. Retrying this call is safe.
    ///
    /// # Errors
    /// See [`Group::register_session`].
    pub fn close_session(&self, session: SessionId, timeout: Duration) -> Result<PendingSession<bool>, RequestError> {
        let read = |answer| match answer {
            SessionAnswer::Closed { existed } => Some(existed),
            _ => None,
        };
        self.session_call(SessionCall::Close { session }, read, timeout)
    }

    fn session_call<T>(
        &self,
        call: SessionCall,
        read: fn(SessionAnswer) -> Option<T>,
        timeout: Duration,
    ) -> Result<PendingSession<T>, RequestError> {
        let deadline = self.shared.deadline_after(timeout);
        let pending = self.shared.enqueue_session_call::<S>(call, deadline)?;
        Ok(PendingSession { pending, read })
    }
}
