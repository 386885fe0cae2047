//! `Call`: the result of a task that runs on the threads of a host or a connection.

use crate::model::error::{Error, ErrorKind, Result};
use longboat::{GroupId, Pending, RequestError};
use longboat_cluster::rpc::Requester;
use longboat_engine::Reply;
use longboat_engine::util::NEVER;
use std::pin::Pin;
use std::task::{Context, Poll};

/// The future result of a call. `.await` it on any executor, or block with [`Call::wait`].
///
/// The call runs and is retried without being polled, and dropping this handle does not cancel it.
#[derive(Debug)]
#[must_use = "the call may fail; use `.await` or `.wait()` to get its result"]
pub struct Call<T> {
    result: Pending<Result<T>>,
    access: Access,
}

/// Whether a call may change anything.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    Write,
}

impl<T: Send + 'static> Call<T> {
    /// Runs `task` on the step worker of `group`, or else on the poller. `task` is a function, because a future passed
    /// as an argument would be stored twice.
    pub(crate) fn spawn<F: Future<Output = Result<T>> + Send>(
        rpc: &Requester,
        group: Option<GroupId>,
        access: Access,
        task: impl FnOnce() -> F + Send + 'static,
    ) -> Self {
        let (result, mut reply) = Reply::new(NEVER);
        let task = async move { reply.resolve(Ok(task().await)) };
        match group {
            Some(group) => rpc.calls().spawn_for(group, task),
            None => rpc.calls().spawn(task),
        }
        Self { result, access }
    }

    /// Blocks until the call ends. Never call this inside a state machine.
    ///
    /// # Errors
    /// The reason why the call failed. Check [`Error::may_have_applied`] before you repeat a write.
    pub fn wait(self) -> Result<T> {
        flatten(self.result.wait(), self.access)
    }
}

impl<T: Send + 'static> Future for Call<T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        Pin::new(&mut self.result).poll(cx).map(|result| flatten(result, self.access))
    }
}

/// A closing host drops its tasks at any step. A panic also drops its task, such as a panic in the closure of
/// [`Ranges::write_across`](crate::Ranges::write_across).
fn flatten<T>(result: Result<Result<T>, RequestError>, access: Access) -> Result<T> {
    let dropped = || {
        Error::new(
            ErrorKind::Closed,
            "the host or connection has closed, or a function of the application has panicked",
        )
    };
    result.unwrap_or_else(|_| Err(dropped().after_effects(access == Access::Write)))
}
