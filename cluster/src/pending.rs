//! The results of tasks that run on a host's poller.

use crate::ClusterError;

/// Defines the result type of a family of tasks. `$error::Closed` is the result of a task that the host has dropped.
macro_rules! pending_task {
    ($(#[$doc:meta])* $name:ident, $error:ident) => {
        $(#[$doc])*
        ///
        /// The operation runs without being polled, and dropping this handle cancels nothing.
        #[derive(Debug)]
        #[must_use = "the operation may fail; use `.await` or `.wait()` to get its result"]
        pub struct $name<T>(longboat_rsm::Pending<std::result::Result<T, $error>>);

        impl<T: Send + 'static> $name<T> {
            pub(crate) fn spawn(
                calls: &longboat_engine::calls::Calls,
                task: impl Future<Output = std::result::Result<T, $error>> + Send + 'static,
            ) -> Self {
                let (pending, mut reply) = longboat_engine::Reply::new(longboat_engine::util::NEVER);
                calls.spawn(async move { reply.resolve(Ok(task.await)) });
                Self(pending)
            }

            /// Blocks until the operation ends. Never call this inside a state machine or a factory.
            ///
            /// # Errors
            /// The reason why the operation failed.
            pub fn wait(self) -> std::result::Result<T, $error> {
                self.0.wait().unwrap_or(Err($error::Closed))
            }

            /// Blocks for at most `timeout`. The operation's own deadline is unaffected.
            ///
            /// # Errors
            /// Returns `self` if the operation is still running, so that you can wait again.
            pub fn wait_timeout(
                self,
                timeout: std::time::Duration,
            ) -> std::result::Result<std::result::Result<T, $error>, Self> {
                self.0.wait_timeout(timeout).map(|outcome| outcome.unwrap_or(Err($error::Closed))).map_err(Self)
            }
        }

        impl<T: Send + 'static> Future for $name<T> {
            type Output = std::result::Result<T, $error>;

            fn poll(mut self: std::pin::Pin<&mut Self>, cx: &mut std::task::Context<'_>) -> std::task::Poll<Self::Output> {
                std::pin::Pin::new(&mut self.0).poll(cx).map(|outcome| outcome.unwrap_or(Err($error::Closed)))
            }
        }
    };
}

pub(crate) use pending_task;

pending_task! {
    /// The result of an operation on a [`Cluster`](crate::Cluster). `.await` it on any executor, or
    /// [`wait`](Self::wait).
    PendingCluster, ClusterError
}
