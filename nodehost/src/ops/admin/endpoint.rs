//! The start of a connection to a host's endpoint, on both sides: TLS, the caller's hello, and the host's answer.
//!
//! Invariants:
//! - The caller sends its request only after the answer, so a failure before that has had no effect.
//! - Unless the endpoint is insecure, a host reads a request only from a certificate with the role `admin`.

use super::wire::{Lines, Response, Timed};
use longboat_transport::tcp::tls::{CertificateRole, Credentials, FIRST_BYTE, RoleCredentials};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use socket2::Socket;
use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::net::{Shutdown, TcpStream, ToSocketAddrs};
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The size limit of the hello and of its answer.
const HELLO_BYTES_MAX: usize = 4 << 10;
/// The most connections that have yet to prove their role. One more closes the oldest.
const HANDSHAKES_MAX: usize = 64;

/// The caller's first line. It names the protocol that follows.
#[derive(Serialize, Deserialize)]
#[serde(tag = "longboat", rename_all = "snake_case")]
enum Hello {
    Admin,
}

/// Connects to `address`, and waits up to `timeout` for each step.
pub(super) fn dial(address: &str, tls: Option<&RoleCredentials>, timeout: Duration) -> io::Result<Lines> {
    let mut connected = Err(ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = connected.map_err(|error| {
        io::Error::new(error.kind(), format!("{error}; check that the host runs, and its endpoint.listen_address"))
    })?;
    stream.set_nodelay(true)?;
    let ip = stream.peer_addr()?.ip();
    let mut socket = Timed::new(Arc::new(stream.into()), timeout);
    let session = tls.map(|tls| tls.connect(&mut socket, ip)).transpose()?;
    let mut lines = Lines::over(socket, session);
    // A host that refuses the certificate closes the connection, but its reason can still be read.
    let _ = lines.write(&Hello::Admin);
    let answer = lines.read(HELLO_BYTES_MAX).or_else(|error| match error.kind() {
        ErrorKind::ConnectionReset => Ok(Vec::new()),
        _ => Err(error),
    });
    match serde_json::from_slice::<Response<Value>>(&answer?) {
        Ok(Response::Result(_)) => Ok(lines),
        Ok(Response::Error(reason)) => Err(io::Error::new(ErrorKind::PermissionDenied, reason)),
        _ => Err(io::Error::other("it did not answer like a host's endpoint; check the port")),
    }
}

/// Answers a caller's hello. Returns the connection, and the name in the caller's certificate if it uses TLS. Returns `None`
/// if the caller sends nothing, as the probe of a load balancer does.
pub(super) fn greet(
    mut socket: Timed,
    tls: Option<&Credentials>,
    is_insecure: bool,
) -> io::Result<Option<(Lines, Option<String>)>> {
    let Ok(Some(first_byte)) = socket.peek() else { return Ok(None) };
    let (session, holder) = match (first_byte, tls) {
        (FIRST_BYTE, Some(tls)) => {
            let session = tls.accept(&mut socket)?;
            let holder = tls.authorize(&session, CertificateRole::Admin).map(Some);
            (Some(session), holder)
        }
        (FIRST_BYTE, None) => return Err(io::Error::other("the caller uses TLS, but this host has no TLS settings")),
        _ if is_insecure => (None, Ok(None)),
        _ => (None, Err(io::Error::other("the endpoint requires TLS; pass --tls-ca, --tls-cert and --tls-key"))),
    };
    let mut lines = Lines::over(socket, session);
    let hello = serde_json::from_slice::<Hello>(&lines.read(HELLO_BYTES_MAX)?);
    let hello = hello.map_err(|_| io::Error::other("the first line is not a hello that this host knows"));
    match hello.and(holder) {
        Ok(holder) => lines.write(&Response::Result(json!({}))).map(|()| Some((lines, holder))),
        Err(refusal) => {
            // The caller may have left already.
            let _ = lines.write(&Response::<Value>::Error(refusal.to_string()));
            Err(refusal)
        }
    }
}

/// The connections that have yet to prove their role. Silent ones cannot keep an administrator out.
#[derive(Default)]
pub(super) struct Handshakes(Mutex<VecDeque<Weak<Socket>>>);

impl Handshakes {
    pub(super) fn begin(&self, socket: &Arc<Socket>) {
        let mut sockets = self.0.lock();
        sockets.push_back(Arc::downgrade(socket));
        if sockets.len() > HANDSHAKES_MAX
            && let Some(oldest) = sockets.pop_front().and_then(|oldest| oldest.upgrade())
        {
            // It fails if the caller has closed the connection first.
            let _ = oldest.shutdown(Shutdown::Both);
        }
    }

    pub(super) fn end(&self, socket: &Arc<Socket>) {
        self.0.lock().retain(|other| other.as_ptr() != Arc::as_ptr(socket));
    }
}
