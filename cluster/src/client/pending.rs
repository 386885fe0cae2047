//! The future results of a client's requests. An encoded result is decoded on the thread that takes it.

use super::direct::LocalResult;
use super::error::{ClientError, ClientErrorKind};
use super::message::Failure;
use super::server::decode;
use bytes::Bytes;
use longboat_raft::GroupId;
use longboat_rsm::{AnyCompletion, Codec, Completion, Pending, RequestError};
use smallvec::SmallVec;
use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

/// The encoded result of each item.
pub(super) type Results = SmallVec<Result<Bytes, ClientError>, 1>;

/// How a call ended.
#[derive(Debug)]
pub(super) enum Outcome {
    /// The call's first attempt succeeded at the local replica.
    Local(LocalResult),
    Encoded(Box<Results>),
}

/// The receiver of a call's results.
pub(super) struct Caller(Option<Arc<Completion<Outcome>>>);

impl Caller {
    pub(super) fn new() -> (Pending<Outcome>, Self) {
        let (pending, completion) = Pending::single();
        (pending, Self(Some(completion)))
    }

    pub(super) fn deliver(mut self, outcome: Outcome) {
        if let Some(completion) = self.0.take() {
            completion.complete(0, std::iter::once(Ok(outcome)));
        }
    }
}

impl Drop for Caller {
    /// An unfinished call is dropped if the host closes or a codec panics.
    fn drop(&mut self) {
        if let Some(completion) = self.0.take() {
            let error = if std::thread::panicking() { RequestError::OutcomeUnknown } else { RequestError::Stopped };
            completion.fail(0, 1, &error);
        }
    }
}

/// What is needed to interpret the results of a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Submitted {
    pub(super) group: GroupId,
    pub(super) items: usize,
    pub(super) writes: bool,
}

impl Submitted {
    fn decode<T: Codec>(self, outcome: Result<Outcome, RequestError>) -> Vec<Result<T, ClientError>> {
        let error = |kind, detail| ClientError {
            group: self.group,
            may_have_applied: self.writes,
            kind,
            detail,
            resumable: None,
        };
        let error = match outcome {
            Ok(Outcome::Local(result)) => return vec![Ok(result.take())],
            Ok(Outcome::Encoded(results)) => {
                let decode = |bytes| decode(&bytes).map_err(|failure| error(ClientErrorKind::Codec, failure.detail));
                return results.into_iter().map(|bytes| bytes.and_then(decode)).collect();
            }
            Err(RequestError::Stopped) => error(ClientErrorKind::Closed, Failure::closed().detail),
            Err(_) => error(ClientErrorKind::Failed, "a codec panicked".to_owned()),
        };
        (0..self.items).map(|_| Err(error.clone())).collect()
    }

    fn decode_one<T: Codec>(self, outcome: Result<Outcome, RequestError>) -> Result<T, ClientError> {
        match outcome {
            Ok(Outcome::Local(result)) => Ok(result.take()),
            outcome => self.decode(outcome).pop().expect("one item has one result"),
        }
    }
}

/// The future result of a [`Client`](super::Client)'s request. `.await` it on any executor, or block with
/// [`PendingRequest::wait`].
///
/// The request runs and is retried without being polled, and dropping this handle does not cancel it. It always
/// resolves, at the latest shortly after its deadline.
#[must_use = "the request may fail; use `.await` or `.wait()` to get its result"]
#[derive(Debug)]
pub struct PendingRequest<T> {
    results: Pending<Outcome>,
    submitted: Submitted,
    result: PhantomData<fn() -> T>,
}

impl<T: Codec> PendingRequest<T> {
    pub(super) fn new((results, submitted): (Pending<Outcome>, Submitted)) -> Self {
        Self { results, submitted, result: PhantomData }
    }

    /// Blocks the current thread until the request resolves.
    ///
    /// # Errors
    /// Returns the request's error. Check [`ClientError::may_have_applied`] before submitting a command again.
    pub fn wait(self) -> Result<T, ClientError> {
        self.submitted.decode_one(self.results.wait())
    }

    /// Blocks the current thread for at most `timeout`. The request's own deadline is unaffected.
    ///
    /// # Errors
    /// Returns `self` if the request is still unresolved, so that you can wait again.
    pub fn wait_timeout(self, timeout: Duration) -> Result<Result<T, ClientError>, Self> {
        match self.results.wait_timeout(timeout) {
            Ok(results) => Ok(self.submitted.decode_one(results)),
            Err(results) => Err(Self::new((results, self.submitted))),
        }
    }
}

impl<T: Codec> Future for PendingRequest<T> {
    type Output = Result<T, ClientError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.results).poll(cx).map(|results| self.submitted.decode_one(results))
    }
}

/// The future results of a batch, in submission order. Behaves like [`PendingRequest`].
#[must_use = "the requests may fail; use `.await` or `.wait()` to get their results"]
#[derive(Debug)]
pub struct PendingRequests<T> {
    results: Pending<Outcome>,
    submitted: Submitted,
    result: PhantomData<fn() -> T>,
}

impl<T: Codec> PendingRequests<T> {
    pub(super) fn new((results, submitted): (Pending<Outcome>, Submitted)) -> Self {
        Self { results, submitted, result: PhantomData }
    }

    /// Blocks the current thread until all requests resolve. Each one succeeds or fails individually.
    pub fn wait(self) -> Vec<Result<T, ClientError>> {
        self.submitted.decode(self.results.wait())
    }
}

impl<T: Codec> Future for PendingRequests<T> {
    type Output = Vec<Result<T, ClientError>>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.results).poll(cx).map(|results| self.submitted.decode(results))
    }
}
