//! The client of the admin socket and of the endpoint. It implements the line protocol, but knows nothing about
//! individual commands.

use super::admin_socket::{SOCKET_NAME, with_address};
use super::dial::dial_admin;
use super::wire::{Failure, Lines, Response};
use crate::{TlsError, TlsOptions};
use longboat_transport::tcp::tls::{CertificateRole, RoleCredentials};
use serde_json::Value;
use socket2::{Domain, Socket, Type};
use std::io::{self, ErrorKind};
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// The size limit of a line from the host. Long lists arrive as several lines.
const LINE_BYTES_MAX: usize = 64 << 20;
/// The time limit of each step of connecting to an endpoint.
const DIAL_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// Sends requests to the [admin socket](crate::AdminOptions) or the [endpoint](crate::EndpointOptions) of a running
/// host.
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
    target: Target,
}

#[derive(Clone, Debug)]
enum Target {
    DataDir(PathBuf),
    // The credentials are immutable, so the client stays unwind safe.
    Endpoint { address: String, tls: Option<Arc<AssertUnwindSafe<RoleCredentials>>> },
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
    /// The socket cannot be opened, for example because it belongs to another user. Or the endpoint cannot be reached,
    /// or a certificate was refused. The request was not sent.
    #[error("cannot connect to {}: {source}", path.display())]
    #[non_exhaustive]
    Connect {
        /// The socket, or the endpoint's address.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The connection failed or timed out. The request may still take effect.
    #[error("no result from {}: {source}; the request may still take effect", path.display())]
    #[non_exhaustive]
    NoResult {
        /// The socket, or the endpoint's address.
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
        /// The cause, as human-readable text.
        message: String,
        /// The fields of the error, or null.
        details: Value,
    },
}

impl AdminClient {
    /// Creates a client for the host that runs in `data_dir`. Each request makes its own connection.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        Self { target: Target::DataDir(data_dir.into()) }
    }

    /// Creates a client for the endpoint at `address`, which is a DNS name or an IP address, and a port.
    ///
    /// `tls` names the cluster's CA, and a certificate with the role [`CertificateRole::Admin`]. The files are read
    /// now. The client accepts any host of that certificate's deployment. `None` is for an insecure endpoint.
    ///
    /// # Errors
    /// See [`TlsOptions::check_role`].
    pub fn at_endpoint(address: impl Into<String>, tls: Option<&TlsOptions>) -> Result<Self, TlsError> {
        let tls = tls.map(|tls| tls.role_credentials(CertificateRole::Admin)).transpose()?;
        Ok(Self { target: Target::Endpoint { address: address.into(), tls: tls.map(AssertUnwindSafe).map(Arc::new) } })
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
        let path = || match &self.target {
            Target::DataDir(dir) => dir.join(SOCKET_NAME),
            Target::Endpoint { address, .. } => address.into(),
        };
        let mut lines = self.connect(timeout).map_err(|source| match (&self.target, source.kind()) {
            (Target::DataDir(_), ErrorKind::NotFound | ErrorKind::ConnectionRefused) => {
                AdminError::NotListening { path: path() }
            }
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
        match &self.target {
            Target::DataDir(dir) => connect_locally(dir, timeout),
            Target::Endpoint { address, tls } => {
                let tls = tls.as_deref().map(|tls| &tls.0);
                let mut lines = dial_admin(address, tls, timeout.clamp(Duration::from_millis(1), DIAL_TIMEOUT_MAX))?;
                lines.set_timeout(timeout);
                Ok(lines)
            }
        }
    }
}

fn connect_locally(dir: &Path, timeout: Duration) -> io::Result<Lines> {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    // The write timeout also limits `connect`, which blocks while the host's backlog is full. Zero would mean no limit.
    socket.set_write_timeout(Some(timeout.clamp(Duration::from_millis(1), Duration::from_secs(60))))?;
    with_address(dir, |address| socket.connect(address))?;
    Ok(Lines::new(socket, timeout))
}

fn read(lines: &mut Lines) -> io::Result<Response<Value>> {
    let line = lines.read(LINE_BYTES_MAX)?;
    if !line.ends_with(b"\n") {
        return Err(io::Error::new(ErrorKind::UnexpectedEof, "the host closed the connection"));
    }
    Ok(serde_json::from_slice(&line)?)
}
