//! Awaits a first attempt at the local replica without a task, which most calls then never need.
//!
//! Invariant: the replica resolves every request that it accepts, which also frees the waker that owns the operation.

use super::message::Failure;
use super::operation::Operation;
use super::server::encode;
use longboat_rsm::{Codec, Pending};
use parking_lot::Mutex;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

/// Continues an operation on the thread that resolves its attempt.
struct Continuation<T>(Mutex<Option<(Operation, Pending<T>)>>);

/// Continues `operation` with the result of `attempt`.
pub(super) fn continue_after<T: Codec>(operation: Operation, attempt: Pending<T>) {
    Arc::new(Continuation(Mutex::new(Some((operation, attempt))))).wake();
}

impl<T: Codec> Wake for Continuation<T> {
    fn wake(self: Arc<Self>) {
        let mut slot = self.0.lock();
        let Some((_, attempt)) = &mut *slot else { return };
        let waker = Waker::from(Arc::clone(&self));
        let Poll::Ready(result) = Pin::new(attempt).poll(&mut Context::from_waker(&waker)) else { return };
        let (operation, _) = slot.take().expect("it was just polled");
        drop(slot);
        match result {
            Ok(value) => operation.succeed(encode(&value)),
            Err(error) => operation.fail_locally(Failure::failed(error)),
        }
    }
}
