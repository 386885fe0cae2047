//! The timeout of a restore, which begins again whenever the restore makes progress.
//!
//! Each successful read of the backup counts as progress. So a loop that reads the backup needs a deadline of its own.

use super::OnlineRestoreError;
use crate::{ClusterError, Node};
use longboat_io::{Clock, Interceptor};
use longboat_raft::Time;
use parking_lot::Mutex;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

#[derive(Clone)]
pub(crate) struct Patience {
    clock: Arc<dyn Clock>,
    timeout: Duration,
    last_progress: Arc<Mutex<Time>>,
}

impl Patience {
    pub(crate) fn new(node: &Node, timeout: Duration) -> Self {
        let clock = Arc::clone(&node.host().clock);
        Self { last_progress: Arc::new(Mutex::new(clock.now())), clock, timeout }
    }

    pub(crate) fn note_progress(&self) {
        *self.last_progress.lock() = self.clock.now();
    }

    /// When the restore fails, unless it makes progress first.
    pub(crate) fn deadline(&self) -> Time {
        self.last_progress.lock().plus_nanos(u64::try_from(self.timeout.as_nanos()).unwrap_or(u64::MAX))
    }

    /// Ends `work` at the deadline. Any step can outlast that deadline, since the backup's volume may hang.
    pub(crate) async fn limit<T>(
        &self,
        node: &Node,
        work: impl Future<Output = Result<T, OnlineRestoreError>>,
    ) -> Result<T, OnlineRestoreError> {
        let expiry = async {
            while node.rpc().now() < self.deadline() {
                node.sleep(node.rpc().until(self.deadline())).await?;
            }
            Err(self.exhausted())
        };
        futures_lite::future::or(work, expiry).await
    }

    pub(super) fn exhausted(&self) -> OnlineRestoreError {
        ClusterError::Timeout(format!("the restore has made no progress for {:?}", self.timeout)).into()
    }
}

impl Interceptor for Patience {
    fn call<T>(&self, _: &'static str, _: &Path, call: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
        call().inspect(|_| self.note_progress())
    }
}

impl fmt::Debug for Patience {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Patience").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}
