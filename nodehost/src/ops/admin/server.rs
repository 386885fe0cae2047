//! Listens on the admin socket and the endpoint, and serves each connection on its own thread.
//!
//! Invariants:
//! - The socket accepts no connection before its mode is 0600.
//! - The socket file is created and removed only while this host holds the directory lock.
//! - An idle server does not wake up.

use super::commands;
use super::endpoint::{Greeted, Handshakes, greet, welcome_admin, welcome_client};
use super::request::{REQUEST_BYTES_MAX, Request};
use crate::external::admin_socket::{SOCKET_NAME, with_address};
use crate::external::hello::Hello;
use crate::external::wire::{Failure, Lines, Response, Timed, pages};
use crate::{AdminOptions, NodeHost};
use longboat_cluster::backup::SPOOL_DIR;
use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};
use serde::Serialize;
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::fs::{self, Permissions};
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Duration;

/// Connections that the kernel queues until they are accepted.
const BACKLOG: i32 = 64;
const ENDPOINT_BACKLOG: i32 = 4_096;
/// The pause after a failed accept, which usually means that the process has no free descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A bound endpoint.
pub(crate) struct Endpoint {
    listener: TcpListener,
    address: SocketAddr,
    is_insecure: bool,
}

/// The listening sockets. Dropping the server removes the sockets, but does not wait for the requests in progress.
pub(crate) struct Server {
    path: PathBuf,
    endpoint_address: Option<SocketAddr>,
    shared: Arc<Shared>,
    /// One end of a socket pair. Shutting it down wakes the thread that accepts connections.
    waker: UnixStream,
    acceptor: Option<JoinHandle<()>>,
}

struct Shared {
    host: NodeHost,
    data_dir: PathBuf,
    options: AdminOptions,
    handshakes: Handshakes,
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
    /// Who sent the request, for the log.
    caller: String,
    permit: Permit,
}

/// A permit for one connection, which counts towards the connection limit.
struct Permit(Arc<Shared>);

impl Endpoint {
    pub(crate) fn bind(address: SocketAddr, is_insecure: bool) -> io::Result<Self> {
        let listener = TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        if is_insecure && !address.ip().to_canonical().is_loopback() {
            tracing::warn!(%address, "the endpoint accepts plaintext, so anyone who reaches it is an administrator");
        }
        // Many clients may connect at once. The kernel lowers the backlog to its own limit.
        socket2::SockRef::from(&listener).listen(ENDPOINT_BACKLOG)?;
        Ok(Self { address: listener.local_addr()?, listener, is_insecure })
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

impl Server {
    /// Creates the socket in `dir`, which `host` has locked.
    pub(crate) fn start(
        host: NodeHost,
        dir: &Path,
        options: AdminOptions,
        endpoint: Option<Endpoint>,
    ) -> io::Result<Self> {
        // Absolute, because the working directory may change before the socket is removed.
        let data_dir = std::path::absolute(dir)?;
        let path = data_dir.join(SOCKET_NAME);
        remove_stale(&path)?;
        let (waker, woken) = UnixStream::pair()?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        with_address(dir, |address| socket.bind(address))?;
        let name = format!("lb{}-admin", host.id());
        let (handshakes, state, closing) = Default::default();
        let shared = Arc::new(Shared { host, data_dir, options, handshakes, state, closing });
        let endpoint_address = endpoint.as_ref().map(|endpoint| endpoint.address);
        let mut server = Self { path, endpoint_address, shared: Arc::clone(&shared), waker, acceptor: None };
        // Connections are refused until `listen`, so nobody can connect while the socket still has its default
        // permissions.
        fs::set_permissions(&server.path, Permissions::from_mode(0o600))?;
        socket.listen(BACKLOG)?;
        socket.set_nonblocking(true)?;
        let listener = UnixListener::from(OwnedFd::from(socket));
        let accept = move || shared.host.run_vital(|| shared.accept(&listener, endpoint.as_ref(), &woken));
        server.acceptor = Some(thread::Builder::new().name(name).spawn(accept)?);
        Ok(server)
    }

    pub(crate) fn endpoint_address(&self) -> Option<SocketAddr> {
        self.endpoint_address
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
    fn accept(self: &Arc<Self>, listener: &UnixListener, endpoint: Option<&Endpoint>, woken: &UnixStream) {
        let sockets = [listener.as_fd(), woken.as_fd()].into_iter().chain(endpoint.map(|it| it.listener.as_fd()));
        let mut sockets: Vec<_> = sockets.map(|socket| PollFd::from_borrowed_fd(socket, PollFlags::IN)).collect();
        while !self.state.lock().closed {
            let polled = poll(&mut sockets, None).map(drop).map_err(io::Error::from);
            let local = listener.accept().and_then(|(stream, _)| self.serve_local(stream));
            let remote = endpoint.map(|it| self.serve_remote(it.listener.accept()?, it.is_insecure));
            let mut errors = [polled, local].into_iter().chain(remote).filter_map(Result::err);
            if let Some(error) = errors.find(|error| error.kind() != io::ErrorKind::WouldBlock) {
                tracing::debug!(%error, "failed to accept an admin connection");
                thread::sleep(ACCEPT_BACKOFF);
            }
        }
    }

    fn serve_local(self: &Arc<Self>, stream: UnixStream) -> io::Result<()> {
        let reply = self.admit(Lines::new(stream.into(), self.io_timeout()), "the admin socket".to_owned());
        reply.map_or(Ok(()), |reply| self.spawn(|| reply.serve()))
    }

    fn serve_remote(self: &Arc<Self>, (stream, from): (TcpStream, SocketAddr), is_insecure: bool) -> io::Result<()> {
        stream.set_nodelay(true)?;
        let (shared, socket) = (Arc::clone(self), Arc::new(Socket::from(stream)));
        self.handshakes.begin(&socket);
        self.spawn(move || {
            let tls = shared.host.tls_credentials();
            let greeted = greet(Timed::new(Arc::clone(&socket), shared.io_timeout()), tls.as_deref(), is_insecure);
            shared.handshakes.end(&socket);
            drop(socket);
            if let Err(error) = greeted.and_then(|it| it.map_or(Ok(()), |greeted| shared.serve_greeted(greeted, from)))
            {
                tracing::warn!(%from, %error, "refused a connection to the endpoint");
            }
        })
    }

    fn serve_greeted(
        self: &Arc<Self>,
        Greeted { mut lines, hello, holder }: Greeted,
        from: SocketAddr,
    ) -> io::Result<()> {
        let caller = format!("{} at {from}", holder.as_deref().unwrap_or("a caller without a certificate"));
        match hello {
            Hello::Admin => {
                welcome_admin(&mut lines).map(|()| self.admit(lines, caller).into_iter().for_each(Reply::serve))
            }
            Hello::Client { level } => {
                // Write without blocking: the answer fits in the socket's buffer, and no other client is admitted until
                // it is written.
                lines.set_timeout(Duration::ZERO);
                self.host.admit_client(caller, |answer| welcome_client(lines, level, answer))
            }
        }
    }

    /// Admits a request, or sends the caller an error and returns `None` if too many requests are in progress. Does not
    /// block.
    fn admit(self: &Arc<Self>, mut lines: Lines, caller: String) -> Option<Reply> {
        let Some(permit) = Permit::acquire(self) else {
            let limit = self.options.connections_max;
            let busy = format!("the admin socket has {limit} connections; retry, or raise admin.connections_max");
            lines.set_timeout(Duration::ZERO);
            // Ignore a write error: the client may have disconnected already.
            let _ = lines.write(&Response::<Value>::Error(busy));
            return None;
        };
        Some(Reply { lines, caller, permit })
    }

    fn spawn(&self, task: impl FnOnce() + Send + 'static) -> io::Result<()> {
        thread::Builder::new().name(format!("lb{}-admin", self.host.id())).spawn(task).map(drop)
    }

    fn io_timeout(&self) -> Duration {
        Duration::from_millis(self.options.io_timeout_ms)
    }
}

impl Reply {
    /// Sends a progress line.
    ///
    /// # Errors
    /// The client has disconnected or stopped reading, or the host is closing. The command should then stop.
    pub(crate) fn progress(&mut self, progress: &impl Serialize) -> io::Result<()> {
        self.pause(Duration::ZERO)?;
        self.lines.write(&Response::Progress(progress))
    }

    /// Sends a long list as progress lines, each an array. Fails like [`Self::progress`].
    pub(crate) fn rows(&mut self, rows: &[impl Serialize]) -> io::Result<()> {
        pages(rows).try_for_each(|page| self.progress(&page))
    }

    /// Sleeps for `duration`, unless the host closes first.
    ///
    /// # Errors
    /// Fails as soon as the host is closing.
    pub(crate) fn pause(&self, duration: Duration) -> io::Result<()> {
        let shared = &self.permit.0;
        let mut state = shared.state.lock();
        shared.closing.wait_while_for(&mut state, |state| !state.closed, duration);
        if state.closed { Err(io::Error::other("the host is closing")) } else { Ok(()) }
    }

    /// Checks that a new backup's path is absolute and outside the directories that the host cleans up. A caller on
    /// another machine cannot check this.
    pub(super) fn check_backup_dir(&self, dir: &Path) -> Result<(), String> {
        if !dir.is_absolute() {
            return Err(format!("the backup directory {dir:?} must be an absolute path"));
        }
        let own = [SPOOL_DIR, "snapshots"].map(|name| self.permit.0.data_dir.join(name));
        match own.iter().find(|own| dir.starts_with(own)) {
            Some(own) => Err(format!("the host deletes what it does not need in {own:?}; use another directory")),
            None => Ok(()),
        }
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
        if request.is_read_only() {
            return commands::execute(&host, request, &line, self);
        }
        let (id, text) = (host.id(), loggable(&line));
        tracing::info!(host = %id, by = %self.caller, request = %text, "admin request");
        let outcome = commands::execute(&host, request, &line, self);
        let error = outcome.as_ref().err().map(ToString::to_string);
        tracing::info!(host = %id, by = %self.caller, request = %text, error = ?error, "admin request ended");
        outcome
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

/// The text of a request, for the log. URLs that may contain credentials are replaced with a placeholder.
fn loggable(line: &[u8]) -> String {
    let text = String::from_utf8_lossy(line.trim_ascii());
    let is_secret = |string: &str| string.contains("://") && string.contains(['@', '?']);
    Vec::from_iter(text.split('"').map(|part| if is_secret(part) { "(URL omitted)" } else { part })).join("\"")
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

#[cfg(test)]
mod tests {
    #[test]
    fn a_url_with_credentials_is_not_logged() {
        let logged = super::loggable(br#"{"to":"s3://id:secret@b/p","from":"s3://b/p"}"#);
        assert_eq!(logged, r#"{"to":"(URL omitted)","from":"s3://b/p"}"#);
    }
}
