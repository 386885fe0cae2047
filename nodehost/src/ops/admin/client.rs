//! The client of the admin socket. It knows the framing, and no command.

use super::SOCKET_NAME;
use super::address::with_address;
use super::cluster::Failure;
use super::wire::{Lines, Response};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::time::Duration;

/// The size limit of a line from the host. Long lists arrive as several lines.
const LINE_BYTES_MAX: usize = 64 << 20;

/// Sends requests to the admin socket of a running host. See [`AdminOptions`](crate::AdminOptions).
///
/// Requests and results are JSON objects, which `docs/reference/cli.md` lists.
///
/// # Examples
/// ```
/// # use longboat::*;
/// # use std::time::Duration;
/// # let directory = tempfile::tempdir()?;
/// # let data_dir = directory.path().to_owned();
/// let mut options = HostOptions::default();
/// options.admin.enabled = true;
/// let config = NodeHostConfig { data_dir: data_dir.clone(), host_id: HostId(7), ..Default::default() };
/// let host = NodeHost::builder(config).options(options).open()?;
///
/// let request = serde_json::json!({ "command": "status" });
/// let status = AdminClient::new(data_dir).request(&request, Duration::from_secs(30), |_progress| {})?;
/// assert_eq!(status["host"], 7);
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
pub struct AdminClient {
    data_dir: PathBuf,
}

/// The error returned by [`AdminClient::request`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The socket does not exist, or was left by a host that crashed.
    #[error("no host listens on {}; check the path, that the host is running, and that it sets admin.enabled", path.display())]
    #[non_exhaustive]
    NotListening {
        /// The socket.
        path: PathBuf,
    },
    /// The socket cannot be opened, for example because it belongs to another user.
    #[error("cannot connect to {}: {source}", path.display())]
    #[non_exhaustive]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The connection failed or timed out. The request may still take effect.
    #[error("no result from {}: {source}; the request may still take effect", path.display())]
    #[non_exhaustive]
    NoResult {
        /// The socket.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The host rejected the request, or the request failed. The message may contain text from a state machine.
    #[error("{0}")]
    Failed(String),
    /// A `cluster` request failed.
    #[error("{message}")]
    #[non_exhaustive]
    Cluster {
        /// The cause as a stable name, such as the variant of a [`ClusterError`](crate::ClusterError) in snake case.
        kind: String,
        /// The cause for people.
        message: String,
        /// The fields of the error, or null.
        details: Value,
    },
}

impl AdminClient {
    /// Creates a client for the host that runs in `data_dir`. Each request makes its own connection.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self { data_dir: data_dir.into() }
    }

    /// Sends a request, passes each progress line to `progress`, and returns the result. Blocks.
    ///
    /// `timeout` limits the wait for each line, so it should exceed any timeout in the request.
    ///
    /// # Errors
    /// Fails if no host listens, the host does not answer in time, or the request fails.
    pub fn request(
        &self,
        request: &Value,
        timeout: Duration,
        mut progress: impl FnMut(Value),
    ) -> Result<Value, AdminError> {
        let path = || self.data_dir.join(SOCKET_NAME);
        let mut lines = self.connect(timeout).map_err(|source| match source.kind() {
            ErrorKind::NotFound | ErrorKind::ConnectionRefused => AdminError::NotListening { path: path() },
            _ => AdminError::Connect { path: path(), source },
        })?;
        // A host that rejects the connection closes it, but its reason can still be read.
        let unsent = lines.write(request).err();
        loop {
            match read(&mut lines) {
                Ok(Response::Progress(value)) => progress(value),
                Ok(Response::Result(value)) => return Ok(value),
                Ok(Response::Error(message)) => return Err(AdminError::Failed(message)),
                Ok(Response::Failure(Failure { kind, message, details })) => {
                    return Err(AdminError::Cluster { kind, message, details });
                }
                Err(error) => return Err(AdminError::NoResult { path: path(), source: unsent.unwrap_or(error) }),
            }
        }
    }

    fn connect(&self, timeout: Duration) -> io::Result<Lines> {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        // This also limits `connect`, which blocks while the host's backlog is full. Zero would mean no limit.
        socket.set_write_timeout(Some(timeout.clamp(Duration::from_millis(1), Duration::from_secs(60))))?;
        with_address(&self.data_dir, |address| socket.connect(address))?;
        Ok(Lines::new(OwnedFd::from(socket).into(), timeout))
    }
}

fn read(lines: &mut Lines) -> io::Result<Response<Value>> {
    let line = lines.read(LINE_BYTES_MAX)?;
    if !line.ends_with(b"\n") {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, "the host closed the connection"));
    }
    Ok(serde_json::from_slice(&line)?)
}
