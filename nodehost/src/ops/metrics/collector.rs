//! The thread that collects metrics for the listener, which must not wait for a host's workers.

use super::Source;
use super::http::Response;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

/// Runs one collection at a time.
pub(super) struct Collector {
    requests: Sender<()>,
    responses: Receiver<Response>,
    /// Receives one byte after each response.
    signal: UnixStream,
    is_busy: bool,
    thread: JoinHandle<()>,
}

impl Collector {
    pub(super) fn start(name: String, source: Arc<dyn Source>) -> io::Result<Self> {
        let ((requests, requested), (respond, responses)) = (channel(), channel());
        let (signal, mut notify) = UnixStream::pair()?;
        let thread = std::thread::Builder::new().name(name).spawn(move || {
            for () in requested {
                let text = catch_unwind(AssertUnwindSafe(|| source.metrics()));
                let response = text.map_or_else(|_| Response::probe(Err("collection failed")), Response::metrics);
                if respond.send(response).is_err() || notify.write_all(&[0]).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { requests, responses, signal, is_busy: false, thread })
    }

    /// Begins a collection, unless one is in progress. Returns whether it did.
    pub(super) fn begin(&mut self) -> bool {
        !std::mem::replace(&mut self.is_busy, true) && self.requests.send(()).is_ok()
    }

    /// A socket that is readable when the collection has ended.
    pub(super) fn signal(&self) -> &UnixStream {
        &self.signal
    }

    /// Takes the result. Call this only while the signal is readable.
    pub(super) fn finish(&mut self) -> Option<Response> {
        self.signal.read_exact(&mut [0]).ok()?;
        self.is_busy = false;
        self.responses.try_recv().ok()
    }

    /// Ends the thread. A thread that is collecting may be waiting for a stalled worker, and is left to exit by itself.
    pub(super) fn stop(self) {
        drop(self.requests);
        if !self.is_busy && self.thread.join().is_err() {
            tracing::error!("the metrics collector panicked");
        }
    }
}
