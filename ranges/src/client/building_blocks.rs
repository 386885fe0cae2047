//! What a library on top of a key space needs besides requests: routes, tasks and time.
//!
//! Tasks and time come from the handle's host or connection, so they need no runtime, and a simulation controls them.

use super::Ranges;
use super::call::{Access, Call};
use crate::model::error::{Error, Result};
use crate::model::machine::RangeMachine;
use crate::model::message::Target;
use crate::model::span::Span;
use std::time::Duration;

impl<M: RangeMachine> Ranges<M> {
    /// Returns the span of the range that probably has `key`. The call sends nothing if the range of `key` is already
    /// in the routing cache.
    ///
    /// The span is a hint. If the range has split, a request fails with
    /// [`ErrorKind::CrossesRanges`](crate::ErrorKind::CrossesRanges), and this method then returns a more recent span.
    ///
    /// # Errors
    /// Fails if no host reports a range for the key within the timeout.
    pub async fn span_at(&self, key: &[u8]) -> Result<Span> {
        self.span_of(Target::Key(key.into())).await
    }

    /// Like [`span_at`](Self::span_at), for the keys just before `end`. `None` stands for the end of the key space.
    ///
    /// # Errors
    /// See [`span_at`](Self::span_at).
    pub async fn span_before(&self, end: Option<&[u8]>) -> Result<Span> {
        self.span_of(Target::Before(end.map(<[u8]>::to_vec))).await
    }

    async fn span_of(&self, target: Target) -> Result<Span> {
        if let Some(route) = self.router.cached_route(&target) {
            return Ok(route.span);
        }
        let this = self.clone();
        let search = async move { Ok(this.router.locate(&target, &mut this.deadline()).await?.span) };
        self.call(Access::Read, search).await
    }

    /// Runs `task` on the threads of the host or connection, even if the returned call is dropped. The task must not
    /// block. If the host or connection closes first, the task is dropped, and the call fails.
    pub fn spawn<T: Send + 'static>(&self, task: impl Future<Output = T> + Send + 'static) -> Call<T> {
        self.call(Access::Write, async move { Ok(task.await) })
    }

    /// Waits for `duration` on the clock of [`now`](Self::now).
    ///
    /// # Errors
    /// Fails if the host or connection closes.
    pub async fn sleep(&self, duration: Duration) -> Result<()> {
        if self.router.rpc.is_closing() {
            return Err(Error::closed());
        }
        self.router.rpc.calls().sleep(duration).await.map_err(|_| Error::closed())
    }

    /// The time since an arbitrary start, on the monotonic clock of the host or connection.
    pub fn now(&self) -> Duration {
        Duration::from_nanos(self.router.rpc.now().0)
    }
}
