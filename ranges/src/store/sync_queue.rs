//! Serves the sync requests of all replicas on one thread. Most of them wait for a flush that the store makes anyway.
//!
//! Invariant: a request succeeds only once the store is durable through a batch that was written after the request.

use super::Store;
use longboat::{MachineError, SyncRequest};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The longest that a request waits before the store is flushed for it, and the same once nothing is written.
const WAIT_MAX: Duration = Duration::from_secs(30);
const IDLE_WAIT_MAX: Duration = Duration::from_secs(1);
/// The interval at which the store is asked for its progress.
const POLL: Duration = Duration::from_millis(100);
/// A flush this soon after the last flush is likely to be followed by more.
const BURST: Duration = Duration::from_secs(1);

pub(super) struct SyncQueue {
    /// `None` once the queue is dropped.
    running: Option<(Sender<SyncRequest>, JoinHandle<()>)>,
}

/// The thread's state. `write_held` gives the store all batches that were accepted so far.
struct Server<S, F> {
    store: Arc<S>,
    write_held: F,
    /// Oldest first.
    waiting: Vec<Waiting>,
    /// The last batch, and when it was first seen.
    written: (Option<u64>, Instant),
    flushed_at: Option<Instant>,
}

struct Waiting {
    request: SyncRequest,
    batch: Option<u64>,
    since: Instant,
}

impl SyncQueue {
    pub(super) fn start(
        store: Arc<impl Store + 'static>,
        write_held: impl Fn() -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, requests) = mpsc::channel();
        let server =
            Server { store, write_held, waiting: Vec::new(), written: (None, Instant::now()), flushed_at: None };
        let thread =
            std::thread::Builder::new().name("lb-ranges-sync".to_owned()).spawn(move || server.run(&requests))?;
        Ok(Self { running: Some((sender, thread)) })
    }

    /// The request fails if the thread has panicked.
    pub(super) fn add(&self, request: SyncRequest) {
        drop(self.running.as_ref().map(|(sender, _)| sender.send(request)));
    }
}

impl Drop for SyncQueue {
    fn drop(&mut self) {
        let Some((sender, thread)) = self.running.take() else { return };
        drop(sender);
        if thread.join().is_err() {
            tracing::error!("the thread that syncs the ranges has panicked");
        }
    }
}

impl<S: Store, F: Fn() -> io::Result<()>> Server<S, F> {
    fn run(mut self, requests: &Receiver<SyncRequest>) {
        loop {
            let first = match requests.recv_timeout(if self.waiting.is_empty() { Duration::MAX } else { POLL }) {
                Err(RecvTimeoutError::Disconnected) => return,
                first => first.ok(),
            };
            if let Err(error) = self.serve(first.into_iter().chain(requests.try_iter()).collect()) {
                let failure = || Err(MachineError::from(io::Error::new(error.kind(), error.to_string())));
                self.waiting.drain(..).for_each(|waiting| waiting.request.complete(failure()));
            }
        }
    }

    fn serve(&mut self, new: Vec<SyncRequest>) -> io::Result<()> {
        let is_awaited = new.iter().any(SyncRequest::is_awaited);
        let written = if new.is_empty() { Ok(()) } else { (self.write_held)() };
        let (batch, now) = (self.store.last_batch(), Instant::now());
        self.waiting.extend(new.into_iter().map(|request| Waiting { request, batch, since: now }));
        written?;
        if self.written.0 != batch {
            self.written = (batch, now);
        }
        let is_overdue = self.waiting.first().is_some_and(|oldest| now - oldest.since >= WAIT_MAX);
        let count = if batch.is_none() || is_awaited || is_overdue || now - self.written.1 >= IDLE_WAIT_MAX {
            let is_burst = self.flushed_at.is_some_and(|at| now - at < BURST);
            if is_burst {
                self.store.sync()?
            } else {
                self.store.flush()?
            }
            self.flushed_at = Some(Instant::now());
            self.waiting.len()
        } else {
            let durable = self.store.durable_batch()?;
            self.waiting.partition_point(|waiting| waiting.batch <= durable)
        };
        self.waiting.drain(..count).for_each(|waiting| waiting.request.complete(Ok(())));
        Ok(())
    }
}
