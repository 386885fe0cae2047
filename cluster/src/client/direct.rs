//! Awaits a first attempt at the local replica without a task, which most calls then never need.
//!
//! Invariant: the attempt's completion owns the operation, and not the reverse. So a replica that is dropped with the
//! attempt unresolved ends the operation too, which releases the host.

use super::message::Failure;
use super::operation::Operation;
use super::server::encode;
use longboat_rsm::{Codec, Completion};
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::task::{Poll, Wake, Waker};

/// Continues an operation on the thread that resolves its attempt.
struct Continuation<T> {
    operation: Mutex<Option<Operation>>,
    attempt: Weak<Completion<T>>,
    slot: u32,
}

/// Continues `operation` with the result in a slot of `attempt`.
pub(super) fn continue_after<T: Codec>(operation: Operation, attempt: &Arc<Completion<T>>, slot: u32) {
    Arc::new(Continuation { operation: Mutex::new(Some(operation)), attempt: Arc::downgrade(attempt), slot }).wake();
}

impl<T: Codec> Wake for Continuation<T> {
    fn wake(self: Arc<Self>) {
        let attempt = self.attempt.upgrade().expect("the caller holds the completion");
        let Poll::Ready(result) = attempt.poll_slot(self.slot, &Waker::from(Arc::clone(&self))) else { return };
        let operation = self.operation.lock().take().expect("a slot is resolved once");
        match result {
            Ok(value) => operation.succeed(encode(&value)),
            Err(error) => operation.fail_locally(Failure::failed(error)),
        }
    }
}
