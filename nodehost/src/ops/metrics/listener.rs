//! The HTTP listener: one thread that serves all connections without blocking, one request each.
//!
//! Invariants:
//! - Neither a client nor a collection can delay a probe or the shutdown. At the connection limit, a new connection
//!   replaces the oldest.
//! - A connection is bounded in time, and in the bytes that are read from it.
//! - The thread sleeps while there are no connections.

use super::collector::Collector;
use super::http::{REQUEST_BYTES_MAX, Request, Response, Route};
use crate::MetricsOptions;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::collections::VecDeque;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The pause after a failed accept or poll, for example while the process has no file descriptors.
const BACKOFF: Duration = Duration::from_millis(100);
/// The maximum number of request bytes that are read and discarded after a response. Closing a socket with unread bytes
/// resets it, which can lose the response.
const DISCARD_BYTES_MAX: usize = 64 << 10;

/// Supplies the metrics and probe results that the listener serves. A probe must not block, and returns the reason if
/// it fails.
pub(crate) trait Source: Send + Sync {
    fn metrics(&self) -> String;
    fn health(&self) -> Result<(), &'static str>;
    fn readiness(&self) -> Result<(), &'static str>;
    /// Runs the listener's loop, and reports its panic.
    fn supervise(&self, run: Box<dyn FnOnce() + '_>);
}

/// A bound socket that is not served yet.
#[derive(Debug)]
pub(crate) struct Bound {
    socket: TcpListener,
    address: SocketAddr,
    connections_max: usize,
    timeout: Duration,
}

/// A running listener. Dropping it closes its sockets and joins its thread.
#[derive(Debug)]
pub(crate) struct Listener {
    address: SocketAddr,
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

struct Connection {
    socket: TcpStream,
    deadline: Instant,
    state: State,
}

enum State {
    Reading(Vec<u8>),
    /// A scrape that waits for the next collection.
    Queued(Request),
    /// A scrape that waits for the collection in progress.
    Collecting(Request),
    Writing {
        response: Vec<u8>,
        written: usize,
    },
    Discarding {
        left: usize,
    },
}

impl State {
    fn writing(response: &Response, request: Request) -> Self {
        Self::Writing { response: response.format(request), written: 0 }
    }
}

impl Bound {
    pub(crate) fn new(address: SocketAddr, options: &MetricsOptions) -> io::Result<Self> {
        let socket = TcpListener::bind(address)?;
        socket.set_nonblocking(true)?;
        let (connections_max, timeout) = (options.connections_max, Duration::from_millis(options.request_timeout_ms));
        Ok(Self { address: socket.local_addr()?, socket, connections_max, timeout })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts the threads, whose names begin with `name`.
    pub(crate) fn serve(self, name: &str, source: Arc<dyn Source>) -> io::Result<Listener> {
        let (address, (stop, stopped)) = (self.address, UnixStream::pair()?);
        let mut collector = Collector::start(format!("{name}-metrics"), Arc::clone(&source))?;
        let thread = std::thread::Builder::new().name(format!("{name}-http")).spawn(move || {
            source.supervise(Box::new(|| self.run(&stopped, &*source, &mut collector)));
            collector.stop();
        })?;
        Ok(Listener { address, stop, thread: Some(thread) })
    }

    fn run(self, stopped: &UnixStream, source: &dyn Source, collector: &mut Collector) {
        // Oldest first, which is also the order of their deadlines.
        let mut connections = VecDeque::<Connection>::new();
        loop {
            let own = [stopped.as_fd(), collector.signal().as_fd(), self.socket.as_fd()];
            let mut polled: Vec<_> = own.iter().map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
            polled.extend(connections.iter().map(|c| PollFd::new(&c.socket, c.interest())));
            let wait = connections.front().map(|oldest| oldest.deadline.saturating_duration_since(Instant::now()));
            if poll(&mut polled, wait.and_then(|wait| Timespec::try_from(wait).ok()).as_ref()).is_err() {
                std::thread::sleep(BACKOFF);
            }
            let ready: Vec<_> = polled.iter().map(|fd| !fd.revents().is_empty()).collect();
            let [false, has_collected, can_accept, has_events @ ..] = &ready[..] else { return };
            let (now, mut has_events) = (Instant::now(), has_events.iter());
            connections.retain_mut(|connection| {
                let is_open = has_events.next() != Some(&true) || connection.advance(source);
                is_open && now < connection.deadline
            });
            if *has_collected && let Some(response) = collector.finish() {
                connections.iter_mut().for_each(|connection| connection.collected(&response));
            }
            // The scrapes that wait share the next collection, so none receives values from before its request.
            if connections.iter().any(|c| matches!(c.state, State::Queued(_))) && collector.begin() {
                connections.iter_mut().for_each(Connection::collecting);
            }
            if *can_accept {
                self.accept(&mut connections);
            }
        }
    }

    /// Accepts at most half of `connections_max` connections per call, so that each connection is polled before a later
    /// one can replace it.
    fn accept(&self, connections: &mut VecDeque<Connection>) {
        for _ in 0..self.connections_max / 2 {
            let socket =
                match self.socket.accept().and_then(|(socket, _)| socket.set_nonblocking(true).map(|()| socket)) {
                    Ok(socket) => socket,
                    Err(error) if is_transient(&error) || error.kind() == ErrorKind::ConnectionAborted => return,
                    Err(error) => {
                        tracing::debug!(address = %self.address, %error, "cannot accept a metrics connection");
                        return std::thread::sleep(BACKOFF);
                    }
                };
            if connections.len() == self.connections_max {
                connections.pop_front();
            }
            let deadline = Instant::now() + self.timeout;
            connections.push_back(Connection { socket, deadline, state: State::Reading(Vec::new()) });
        }
    }
}

impl Connection {
    fn interest(&self) -> PollFlags {
        match self.state {
            State::Reading(_) | State::Discarding { .. } => PollFlags::IN,
            State::Queued(_) | State::Collecting(_) => PollFlags::empty(),
            State::Writing { .. } => PollFlags::OUT,
        }
    }

    fn collecting(&mut self) {
        if let State::Queued(request) = self.state {
            self.state = State::Collecting(request);
        }
    }

    fn collected(&mut self, response: &Response) {
        if let State::Collecting(request) = self.state {
            self.state = State::writing(response, request);
        }
    }

    /// Handles an event. Returns whether the connection stays open.
    fn advance(&mut self, source: &dyn Source) -> bool {
        self.transfer(source).unwrap_or_else(|error| is_transient(&error))
    }

    fn transfer(&mut self, source: &dyn Source) -> io::Result<bool> {
        let mut buffer = [0; REQUEST_BYTES_MAX];
        match &mut self.state {
            State::Reading(received) => {
                let count = self.socket.read(&mut buffer[..REQUEST_BYTES_MAX - received.len()])?;
                received.extend_from_slice(&buffer[..count]);
                let Some(request) = Request::parse(received) else { return Ok(count > 0) };
                let response = match request.route {
                    Ok(Route::Metrics) => {
                        self.state = State::Queued(request);
                        return Ok(true);
                    }
                    Ok(Route::Health) => Response::probe(source.health()),
                    Ok(Route::Readiness) => Response::probe(source.readiness()),
                    Err(rejection) => Response::rejection(rejection),
                };
                self.state = State::writing(&response, request);
                self.transfer(source)
            }
            // In these states the socket is polled for neither reading nor writing, so the event is an error or a
            // hang-up.
            State::Queued(_) | State::Collecting(_) => Ok(false),
            State::Writing { response, written } => {
                *written += self.socket.write(&response[*written..])?;
                if *written == response.len() {
                    self.socket.shutdown(Shutdown::Write)?;
                    self.state = State::Discarding { left: DISCARD_BYTES_MAX };
                }
                Ok(true)
            }
            State::Discarding { left } => {
                let count = self.socket.read(&mut buffer)?;
                *left = left.saturating_sub(count);
                Ok(count > 0 && *left > 0)
            }
        }
    }
}

fn is_transient(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted)
}

impl Listener {
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        // Unlike closing the socket, a shutdown wakes the listener thread even while a forked child holds a copy of the
        // descriptor.
        let _ = self.stop.shutdown(Shutdown::Both);
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the metrics listener panicked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crossbeam_channel::{Receiver, Sender, unbounded};

    /// Reports each collection, which then blocks until it is given its text.
    struct Blocking(Sender<()>, Receiver<&'static str>);

    impl Source for Blocking {
        fn supervise(&self, run: Box<dyn FnOnce() + '_>) {
            run();
        }

        fn metrics(&self) -> String {
            self.0.send(()).expect("the test is waiting");
            self.1.recv().unwrap_or_default().to_owned()
        }

        fn health(&self) -> Result<(), &'static str> {
            Ok(())
        }

        fn readiness(&self) -> Result<(), &'static str> {
            Err("not yet")
        }
    }

    #[test]
    fn a_blocked_collection_delays_only_scrapes() -> Result<(), Box<dyn std::error::Error>> {
        let ((begin, begun), (finish, texts)) = (unbounded(), unbounded());
        let options = MetricsOptions { request_timeout_ms: 600_000, ..MetricsOptions::default() };
        let listener =
            Bound::new(([127, 0, 0, 1], 0).into(), &options)?.serve("test", Arc::new(Blocking(begin, texts)))?;
        let get = |path: &str| -> io::Result<TcpStream> {
            let mut socket = TcpStream::connect(listener.address())?;
            socket.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes())?;
            Ok(socket)
        };
        let first = get("/metrics")?;
        begun.recv()?;
        let later = [get("/metrics")?, get("/metrics")?];
        assert!(io::read_to_string(get("/healthz")?)?.ends_with("ok\n"));
        assert!(io::read_to_string(get("/readyz")?)?.ends_with("not yet\n"));

        finish.send("first")?;
        begun.recv()?;
        finish.send("second")?;
        assert!(io::read_to_string(first)?.ends_with("first"));
        for scrape in later {
            assert!(io::read_to_string(scrape)?.ends_with("second"), "waiting scrapes share a new collection");
        }

        let last = get("/metrics")?;
        begun.recv()?;
        drop(listener);
        assert_eq!(io::read_to_string(last)?, "");
        Ok(())
    }
}
