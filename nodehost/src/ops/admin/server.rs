//! Listens on the admin socket, and serves each connection on its own thread.
//!
//! Invariants:
//! - The socket accepts no connection before its mode is 0600.
//! - The socket file is created and removed only while this host holds the directory lock.
//! - An idle server does not wake up.

use super::address::with_address;
use super::cluster::Failure;
use super::request::{REQUEST_BYTES_MAX, Request};
use super::wire::{Lines, Response};
use super::{SOCKET_NAME, commands};
use crate::{AdminOptions, NodeHost};
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 64;
/// The pause after a failed accept, which usually means that the process has no free descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// Rows per progress line: a few hundred kilobytes.
const PAGE_ROWS: usize = 1000;

/// A listening socket. Dropping it removes the socket, but does not wait for the requests in progress.
pub(crate) struct Server {
    path: PathBuf,
    shared: Arc<Shared>,
    /// Shut down to wake the accepting thread.
    waker: UnixStream,
    acceptor: Option<JoinHandle<()>>,
}

struct Shared {
    host: NodeHost,
    options: AdminOptions,
    state: Mutex<State>,
    closing: Condvar,
}

#[derive(Default)]
struct State {
    closed: bool,
    connections: usize,
}

/// The connection of a request in progress.
pub(crate) struct Reply {
    lines: Lines,
    permit: Permit,
}

/// One of the allowed connections.
struct Permit(Arc<Shared>);

impl Server {
    /// Creates the socket in `dir`, which `host` has locked.
    pub(crate) fn start(host: NodeHost, dir: &Path, options: AdminOptions) -> io::Result<Self> {
        // Absolute, because the working directory may change before the socket is removed.
        let path = std::path::absolute(dir.join(SOCKET_NAME))?;
        remove_stale(&path)?;
        let (waker, woken) = UnixStream::pair()?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(dir, |address| socket.bind(address))?;
        let name = format!("lb{}-admin", host.id());
        let shared = Arc::new(Shared { host, options, state: Mutex::default(), closing: Condvar::new() });
        let mut server = Self { path, shared: Arc::clone(&shared), waker, acceptor: None };
        // Connections are refused until `listen`, so the mode that the umask gave is never used.
        fs::set_permissions(&server.path, Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        let listener = UnixListener::from(OwnedFd::from(socket));
        let accept = move || shared.host.run_vital(|| shared.accept(&listener, &woken));
        server.acceptor = Some(thread::Builder::new().name(name).spawn(accept)?);
        Ok(server)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            tracing::warn!(%error, path = %self.path.display(), "failed to remove the admin socket");
        }
        self.shared.state.lock().closed = true;
        self.shared.closing.notify_all();
        let woken = self.waker.shutdown(std::net::Shutdown::Both).is_ok();
        if self.acceptor.take().is_some_and(|acceptor| woken && acceptor.join().is_err()) {
            tracing::error!("the admin socket's thread panicked");
        }
    }
}

impl Shared {
    fn accept(self: &Arc<Self>, listener: &UnixListener, woken: &UnixStream) {
        while !self.state.lock().closed {
            let accepted = match listener.accept() {
                Ok((stream, _)) => self.admit(stream),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    let mut either = [PollFd::new(listener, PollFlags::IN), PollFd::new(woken, PollFlags::IN)];
                    poll(&mut either, None).map(drop).map_err(io::Error::from)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = accepted {
                tracing::debug!(%error, "failed to accept an admin connection");
                thread::sleep(ACCEPT_BACKOFF);
            }
        }
    }

    fn admit(self: &Arc<Self>, stream: UnixStream) -> io::Result<()> {
        let Some(permit) = Permit::acquire(self) else {
            let limit = self.options.connections_max;
            let busy = format!("the admin socket has {limit} connections; retry, or raise admin.connections_max");
            // The client may have left already.
            let _ = Lines::new(stream, Duration::ZERO).write(&Response::<Value>::Error(busy));
            return Ok(());
        };
        let reply = Reply { lines: Lines::new(stream, Duration::from_millis(self.options.io_timeout_ms)), permit };
        thread::Builder::new().name(format!("lb{}-admin", self.host.id())).spawn(|| reply.serve()).map(drop)
    }
}

impl Reply {
    /// Sends a progress line.
    ///
    /// # Errors
    /// The client has left or stopped reading, or the host is closing. The command should then stop.
    pub(crate) fn progress(&mut self, progress: &impl Serialize) -> io::Result<()> {
        self.pause(Duration::ZERO)?;
        self.lines.write(&Response::Progress(progress))
    }

    /// Sends a long list as progress lines, each an array. Fails like [`Self::progress`].
    pub(crate) fn rows(&mut self, rows: &[impl Serialize]) -> io::Result<()> {
        rows.chunks(PAGE_ROWS).try_for_each(|page| self.progress(&page))
    }

    /// Sleeps.
    ///
    /// # Errors
    /// Fails as soon as the host is closing.
    pub(crate) fn pause(&self, duration: Duration) -> io::Result<()> {
        let shared = &self.permit.0;
        let mut state = shared.state.lock();
        shared.closing.wait_while_for(&mut state, |state| !state.closed, duration);
        if state.closed { Err(io::Error::other("the host is closing")) } else { Ok(()) }
    }

    fn serve(mut self) {
        let response = match self.execute().map_err(|error| error.downcast::<Failure>()) {
            Ok(result) => Response::Result(result),
            Err(Ok(failure)) => Response::Failure(*failure),
            Err(Err(error)) => Response::Error(error.to_string()),
        };
        if let Err(error) = self.lines.write(&response) {
            tracing::debug!(%error, "failed to answer an admin request");
        }
    }

    fn execute(&mut self) -> commands::Outcome {
        let line = self.lines.read(REQUEST_BYTES_MAX).map_err(|error| format!("cannot read the request: {error}"))?;
        let request = Request::parse(&line)?;
        self.pause(Duration::ZERO)?;
        let host = self.permit.0.host.clone();
        commands::execute(&host, request, &line, self)
    }
}

impl Permit {
    fn acquire(shared: &Arc<Shared>) -> Option<Self> {
        let mut state = shared.state.lock();
        (state.connections < shared.options.connections_max).then(|| {
            state.connections += 1;
            Self(Arc::clone(shared))
        })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.state.lock().connections -= 1;
    }
}

/// Removes the socket that a crashed host left, and nothing else.
fn remove_stale(path: &Path) -> io::Result<()> {
    match fs::symlink_metadata(path) {
        Ok(found) if found.file_type().is_socket() => fs::remove_file(path),
        Ok(_) => Err(io::Error::new(io::ErrorKind::AlreadyExists, "it exists and is not a socket; move it away")),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
    }
}
