//! Host shutdown: moves leaders away and completes requests, then waits for threads, pool jobs and concurrent API
//! calls.
//!
//! Invariant: after a clean shutdown, no thread, job or call holds the log store, which owns the directory lock. Nor
//! does any handle hold a state machine or a factory.

use super::{Inner, NodeHost};
use crate::{after, wait_until};
use longboat_engine::{CloseError, Starter, Threads};
use longboat_io::RayonSpawner;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// How long dropping the last handle waits for in-flight requests.
const DROP_DEADLINE: Duration = Duration::from_secs(5);
/// How long an abort waits for the host's threads.
const ABORT_DEADLINE: Duration = Duration::from_secs(10);
/// How long a closing host waits for a peer to acknowledge the notice that this host is closing.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(1);
/// Extra time for threads to exit after the request deadline, and again for jobs to finish their last step.
const GRACE: Duration = Duration::from_secs(1);

impl Inner {
    pub(super) fn close(&self, deadline: Duration) -> Result<(), CloseError> {
        let deadline = after(deadline);
        let Some(threads) = self.begin_closing() else { return self.await_closed(deadline) };
        self.drain_for_close(deadline);
        let have_answered = self.dismiss_clients(deadline);
        wait_until(deadline, || self.drained());
        if have_answered {
            // Send a second notice behind the last replies. Waiting for its acknowledgement lets those replies arrive
            // before the connections close.
            self.dismiss_clients(deadline);
        }
        self.stop(threads, deadline)
    }

    pub(super) fn abort(&self) -> Result<(), CloseError> {
        let Some(threads) = self.begin_closing() else { return self.await_closed(after(ABORT_DEADLINE)) };
        self.transport.close();
        self.stop(threads, after(ABORT_DEADLINE))
    }

    /// Waits for the first close of the host to finish, unless that close is waiting for this thread.
    fn await_closed(&self, deadline: Instant) -> Result<(), CloseError> {
        let (thread, prefix) = (std::thread::current(), format!("lb{}-", self.shared.config.host));
        let is_own = thread.name().is_some_and(|name| name.starts_with(&prefix));
        let is_over = || is_own || self.closer.lock().is_none_or(|closer| closer == thread.id());
        wait_until(deadline, is_over);
        if is_over() { Ok(()) } else { Err(CloseError::InUse) }
    }

    /// Tells the other hosts that this host is closing and has not crashed. Then waits until the clients in other
    /// processes have stopped sending requests here. Returns whether the wait ended before the timeout.
    fn dismiss_clients(&self, deadline: Instant) -> bool {
        let until = deadline.min(after(NOTICE_TIMEOUT));
        let rpc = self.node.rpc();
        let peers = rpc.hosts().into_iter().filter(|host| !rpc.is_unreachable(*host));
        let mut notices = self.shared.calls.announce_closing(peers, NOTICE_TIMEOUT);
        notices.extend(self.external_clients.lock().iter().flat_map(|it| it.announce_closing(NOTICE_TIMEOUT)));
        // A failed or stalled poller would never resolve the notices.
        wait_until(until, || {
            notices.retain_mut(|notice| Pin::new(notice).poll(&mut Context::from_waker(Waker::noop())).is_pending());
            notices.is_empty()
        });
        Instant::now() < until
    }

    /// Makes the host refuse new requests. The first call returns the host's threads, for the caller to stop, and later
    /// calls return `None`.
    fn begin_closing(&self) -> Option<Threads> {
        let mut closer = self.closer.lock();
        let threads = self.threads.lock().take()?;
        *closer = Some(std::thread::current().id());
        drop(closer);
        self.shared.events.emit(longboat_engine::HostEvent::ShuttingDown);
        drop(self.admin.lock().take());
        self.tls.stop_watching();
        self.shared.lifecycle.begin_closing();
        Some(threads)
    }

    /// Stops the replicas, and releases the host's resources.
    fn stop(&self, threads: Threads, deadline: Instant) -> Result<(), CloseError> {
        let external_clients = self.external_clients.lock().take();
        drop(external_clients);
        let starter = self.starter.lock().take();
        if let Some(starter) = &starter {
            let groups: Vec<_> = self.shared.registry.running().iter().map(|shared| shared.group).collect();
            for group in groups {
                starter.stop(group);
            }
        }
        let deadline = deadline.max(Instant::now()) + GRACE;
        let closed = threads.close(deadline);
        // Wait for the pool jobs, which keep the log store open and its directory locked. Each job stops at its next
        // step.
        wait_until(deadline, || !self.has_jobs());
        let closed = closed.and_then(|()| self.machines_returned());
        let closed = closed.and(self.drop_jobs());
        let closed = closed.and(starter.map_or(Ok(()), |starter| drop_last(starter, deadline)));
        let closed = closed.and(self.close_machines(deadline));
        self.shared.release_replicas();
        self.shared.factories.release();
        self.shared.mailboxes.close();
        let metrics_listener = self.metrics_listener.lock().take();
        drop(metrics_listener);
        self.shared.events.close();
        if let Some(listener) = self.listener.lock().take() {
            join_listener(listener, deadline);
        }
        *self.closer.lock() = None;
        closed
    }

    fn has_jobs(&self) -> bool {
        self.pools.iter().any(|pool| pool.running() > 0)
    }

    /// Reports a stalled state machine if a job is still running after being told to stop.
    fn machines_returned(&self) -> Result<(), CloseError> {
        if !self.has_jobs() {
            return Ok(());
        }
        let in_use = self.shared.mailboxes.all_apply().iter().find_map(|inbox| inbox.in_use().into_iter().next());
        in_use.map_or(Ok(()), |(group, replica)| Err(CloseError::Machine { group, replica }))
    }

    /// Drops the remaining jobs between their steps. A job that is queued behind a stalled job would otherwise keep the
    /// log store open forever. A step that does not finish may also keep the store open, so the call then returns an
    /// error.
    fn drop_jobs(&self) -> Result<(), CloseError> {
        self.pools.iter().for_each(RayonSpawner::close);
        // An export gets this long to remove its partial files. Its volume may hang, which does not fail the close.
        wait_until(after(GRACE), || !self.has_jobs() && self.pools.iter().all(|pool| pool.detached() == 0));
        let busy = self.pools.iter().find(|pool| pool.running() > 0);
        busy.map_or(Ok(()), |pool| Err(CloseError::Hung(pool.name().to_owned())))
    }

    /// Returns whether no request is queued or in flight.
    fn drained(&self) -> bool {
        // Poll every replica instead of stopping at the first busy one, so that all refresh their status in one round.
        let busy = self.shared.registry.running().iter().filter(|replica| !replica.poll_drained()).count();
        (busy == 0 && self.shared.calls.have_clients_finished()) || self.shared.lifecycle.has_failed()
    }
}

/// Closes the host when the application drops its last handle, even if the host's own threads still hold handles.
pub(super) struct Owner(Arc<Inner>);

impl NodeHost {
    /// Returns the application's first handle.
    pub(super) fn owning(inner: Inner) -> Self {
        let inner = Arc::new(inner);
        Self { _owner: Some(Arc::new(Owner(Arc::clone(&inner)))), inner }
    }

    /// Returns a handle for one of the host's own threads, which does not keep the host open.
    pub(super) fn internal_handle(&self) -> Self {
        Self { inner: Arc::clone(&self.inner), _owner: None }
    }

    /// Runs the work of one of the host's own threads. A panic in `work` fails the host.
    pub(crate) fn run_vital(&self, work: impl FnOnce()) {
        self.inner.shared.fail_on_panic(work);
    }

    /// Returns a function that gives internal handles to a service. The host owns its services, so a stored handle
    /// would form a reference cycle.
    pub(super) fn weak_handle(&self) -> impl Fn() -> Option<Self> + use<> {
        let inner = Arc::downgrade(&self.inner);
        move || Some(Self { inner: inner.upgrade()?, _owner: None })
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        if let Err(error) = self.0.close(DROP_DEADLINE) {
            tracing::error!(%error, "host did not shut down cleanly");
        }
    }
}

/// Waits for concurrent API calls to release the starter, which holds the store and its directory lock.
fn drop_last(starter: Arc<Starter>, deadline: Instant) -> Result<(), CloseError> {
    let is_last = || Arc::strong_count(&starter) == 1;
    wait_until(deadline, is_last);
    if is_last() { Ok(()) } else { Err(CloseError::InUse) }
}

/// Joins the listener thread, or detaches it if it is stalled or is the thread closing the host.
fn join_listener(listener: JoinHandle<()>, deadline: Instant) {
    let own = listener.thread().id() == std::thread::current().id();
    wait_until(deadline, || own || listener.is_finished());
    if !own && listener.is_finished() && listener.join().is_err() {
        tracing::error!("the event listener thread panicked");
    }
}
