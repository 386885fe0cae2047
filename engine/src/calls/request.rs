//! The two ends of a call: the caller's pending reply, and the request that a handler receives.

use super::{Access, CallError, Calls};
use bytes::Bytes;
use longboat_raft::{HostId, Time};
use longboat_rsm::Pending;
use longboat_transport::wire::{CALL_BYTES_MAX, CallId};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The future reply to a call. It always resolves, and dropping it does not cancel the call.
#[must_use = "the call may fail; use `.await` or `.wait()` to get its reply"]
#[derive(Debug)]
pub struct PendingCall(pub(super) Pending<Result<Bytes, CallError>>);

impl PendingCall {
    /// Blocks until the call resolves. Must not be called on a worker thread.
    ///
    /// # Errors
    /// Returns why there is no reply.
    pub fn wait(self) -> Result<Bytes, CallError> {
        self.0.wait().unwrap_or(Err(CallError::Closed))
    }
}

impl Future for PendingCall {
    type Output = Result<Bytes, CallError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|outcome| outcome.unwrap_or(Err(CallError::Closed)))
    }
}

/// A request from another host, or from this one. Dropping it fails the call with [`CallError::Unanswered`].
#[derive(Debug)]
pub struct Request {
    calls: Arc<Calls>,
    from: HostId,
    id: CallId,
    payload: Bytes,
    deadline: Time,
    /// The kind of turn that the request was given, if any.
    turn: Option<Access>,
    outcome: Result<Bytes, CallError>,
}

impl Request {
    pub(super) fn new(calls: Arc<Calls>, from: HostId, id: CallId, payload: Bytes, deadline: Time) -> Self {
        Self { calls, from, id, payload, deadline, turn: None, outcome: Err(CallError::Unanswered) }
    }

    /// The caller.
    pub fn from(&self) -> HostId {
        self.from
    }

    /// Whether the caller is an external client. If so, [`Request::from`] returns the number of the client's connection
    /// instead of a host's ID.
    pub fn is_external(&self) -> bool {
        self.calls.endpoint.is_some()
    }

    /// The request's bytes. They share the memory of a receive buffer, so copy any bytes that you keep for long.
    pub fn payload(&self) -> &Bytes {
        &self.payload
    }

    /// The caller's deadline on this host's clock. It does not account for the time in transit.
    pub fn deadline(&self) -> Time {
        self.deadline
    }

    /// The time until [`Request::deadline`].
    pub fn remaining(&self) -> Duration {
        Duration::from_nanos(self.deadline.nanos_since(self.calls.clock.now()))
    }

    /// Waits until the connection to the caller is likely to have room for the reply. Use this for requests whose
    /// replies may be large.
    ///
    /// If the wait takes half of the time that remained until the deadline, refuses the request as [`CallError::Busy`]
    /// and returns `None`.
    pub fn in_turn(self, access: Access) -> impl Future<Output = Option<Self>> {
        let wait_max = self.remaining() / 2;
        self.in_turn_within(access, wait_max)
    }

    /// Like [`Request::in_turn`], but refuses the request after `wait_max`.
    pub async fn in_turn_within(mut self, access: Access, wait_max: Duration) -> Option<Self> {
        if let Some(turn) = self.calls.take_turn(self.from, access, wait_max)
            && turn.await != Ok(true)
        {
            self.refuse(CallError::Busy);
            return None;
        }
        self.turn = Some(access);
        Some(self)
    }

    /// Sends the reply, from any thread. If the link is full, the reply is queued. The reply may be lost if the
    /// connection breaks.
    pub fn reply(mut self, payload: Bytes) {
        self.outcome = if payload.len() > CALL_BYTES_MAX { Err(CallError::ReplyTooLarge) } else { Ok(payload) };
    }

    /// Fails the call with `error`.
    pub fn refuse(mut self, error: CallError) {
        self.outcome = Err(error);
    }
}

impl Drop for Request {
    fn drop(&mut self) {
        let outcome = std::mem::replace(&mut self.outcome, Err(CallError::Unanswered));
        self.calls.finish(self.from, self.id, self.payload.len(), self.turn, outcome);
    }
}
