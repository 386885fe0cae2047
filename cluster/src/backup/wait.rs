//! Waits for a backup's requests on the host's clock, and reports progress meanwhile.

use super::BackupError;
use super::progress::Reporter;
use longboat_engine::HostShared;
use longboat_raft::Time;
use longboat_rsm::Pending;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

/// The longest wait between two reports, and so the delay of a cancellation.
pub(super) const TICK: Duration = Duration::from_millis(100);
/// The pause before a refused request is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(2);

/// Every wait fails if the callback cancels or the host stops.
pub(super) struct Waiter<'a> {
    pub(super) reporter: Reporter<'a>,
    host: &'a HostShared,
    tick: Pending<()>,
}

impl<'a> Waiter<'a> {
    pub(super) fn new(host: &'a HostShared, reporter: Reporter<'a>) -> Self {
        Self { reporter, host, tick: host.calls.sleep(TICK) }
    }

    pub(super) async fn one<T>(&mut self, request: impl Future<Output = T>) -> Result<T, BackupError> {
        Ok(self.any(&mut vec![Box::pin(request)]).await?.remove(0))
    }

    /// Waits until some of `requests` have ended, removes those, and returns their outcomes.
    pub(super) async fn any<F: Future>(
        &mut self,
        requests: &mut Vec<Pin<Box<F>>>,
    ) -> Result<Vec<F::Output>, BackupError> {
        loop {
            let outcomes = self.until_tick(requests).await;
            check_running(self.host)?;
            if !outcomes.is_empty() {
                return Ok(outcomes);
            }
            self.reporter.tick()?;
        }
    }

    /// Like [`Self::any`], but reports nothing, and returns no outcome after a tick.
    pub(super) async fn until_tick<F: Future>(&mut self, requests: &mut Vec<Pin<Box<F>>>) -> Vec<F::Output> {
        poll_fn(|cx| {
            let mut outcomes = Vec::new();
            requests.retain_mut(|request| request.as_mut().poll(cx).map(|outcome| outcomes.push(outcome)).is_pending());
            if outcomes.is_empty() {
                // The timer fails only on a host that has stopped.
                let _ = std::task::ready!(Pin::new(&mut self.tick).poll(cx));
                self.tick = self.host.calls.sleep(TICK);
            }
            Poll::Ready(outcomes)
        })
        .await
    }
}

pub(super) fn check_running(host: &HostShared) -> Result<(), BackupError> {
    if host.lifecycle.is_closing() || host.lifecycle.has_failed() { Err(BackupError::HostStopped) } else { Ok(()) }
}

/// The time on the host's clock after `timeout`.
pub(super) fn deadline(host: &HostShared, timeout: Duration) -> Time {
    host.clock.now().plus_nanos(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX))
}
