//! The host's side of the start of a connection to its endpoint: TLS, the caller's hello, and the answer. The caller's
//! side is in `external/dial.rs`.
//!
//! Invariant: unless the endpoint is insecure, a host reads a request only from a certificate with the role that the
//! hello needs.

use crate::external::hello::{HELLO_BYTES_MAX, Hello};
use crate::external::wire::{Failure, Lines, Response, Timed};
use crate::external::{Refusal, Welcome};
use longboat_transport::tcp::links::Established;
use longboat_transport::tcp::tls::{CertificateRole, Credentials, FIRST_BYTE};
use parking_lot::Mutex;
use serde_json::{Value, json};
use socket2::Socket;
use std::collections::VecDeque;
use std::io;
use std::net::Shutdown;
use std::sync::{Arc, Weak};

/// The maximum number of connections whose caller has not been authenticated yet. A further connection closes the
/// oldest connection.
const HANDSHAKES_MAX: usize = 256;
/// The failure `kind` of a temporary refusal, after which the client may retry.
const NOT_READY: &str = "not_ready";

/// A caller that is authorized for the protocol that its hello requests, and awaits the host's answer.
pub(super) struct Greeted {
    pub(super) lines: Lines,
    pub(super) hello: Hello,
    /// The name in its certificate, if it uses TLS.
    pub(super) holder: Option<String>,
}

/// Reads a caller's hello, and checks its role. Returns `None` if the caller sends nothing, as the probe of a load
/// balancer does.
pub(super) fn greet(mut socket: Timed, tls: Option<&Credentials>, is_insecure: bool) -> io::Result<Option<Greeted>> {
    let Ok(Some(first_byte)) = socket.peek() else { return Ok(None) };
    let session = match (first_byte, tls) {
        (FIRST_BYTE, Some(tls)) => Some(tls.accept(&mut socket)?),
        (FIRST_BYTE, None) => return Err(io::Error::other("the caller uses TLS, but this host has no TLS settings")),
        _ => None,
    };
    let mut lines = Lines::over(socket, session);
    let hello = serde_json::from_slice::<Hello>(&lines.read(HELLO_BYTES_MAX)?);
    let hello = hello.map_err(|_| io::Error::other("the first line is not a hello that this host knows"));
    let checked = hello.and_then(|hello| {
        let (role, remedy) = match hello {
            Hello::Admin => (CertificateRole::Admin, "pass --tls-ca, --tls-cert and --tls-key"),
            Hello::Client { .. } => (CertificateRole::Client, "give the client a certificate"),
        };
        match lines.session().zip(tls) {
            Some((session, tls)) => Ok((hello, Some(tls.authorize(session, role)?))),
            None if is_insecure => Ok((hello, None)),
            None => Err(io::Error::other(format!("the endpoint requires TLS; {remedy}"))),
        }
    });
    match checked {
        Ok((hello, holder)) => Ok(Some(Greeted { lines, hello, holder })),
        Err(refusal) => {
            // Ignore a write error: the caller may have disconnected already.
            let _ = lines.write(&Response::<Value>::Error(refusal.to_string()));
            Err(refusal)
        }
    }
}

/// Answers an administrator's hello.
pub(super) fn welcome_admin(lines: &mut Lines) -> io::Result<()> {
    lines.write(&Response::Result(json!({})))
}

/// Answers an external client's hello. Returns its connection unless it is refused.
pub(super) fn welcome_client(
    mut lines: Lines,
    level: u32,
    answer: Result<Welcome, Refusal>,
) -> io::Result<Established> {
    let response = match &answer {
        Ok(welcome) => Response::Result(welcome),
        Err(refusal @ (Refusal::Full(_) | Refusal::FewFiles(_))) => Response::Error(refusal.to_string()),
        Err(refusal) => Response::Failure(Failure {
            kind: NOT_READY.to_owned(),
            message: refusal.to_string(),
            details: Value::Null,
        }),
    };
    lines.write(&response)?;
    answer.map_err(io::Error::other).and_then(|_| lines.into_link(level))
}

/// The connections whose caller has not been authenticated yet. At the limit the oldest is closed, so idle connections
/// cannot lock an administrator out.
#[derive(Default)]
pub(super) struct Handshakes(Mutex<VecDeque<Weak<Socket>>>);

impl Handshakes {
    pub(super) fn begin(&self, socket: &Arc<Socket>) {
        let mut sockets = self.0.lock();
        sockets.push_back(Arc::downgrade(socket));
        if sockets.len() > HANDSHAKES_MAX
            && let Some(oldest) = sockets.pop_front().and_then(|oldest| oldest.upgrade())
        {
            // The shutdown fails if the caller has closed the connection first.
            let _ = oldest.shutdown(Shutdown::Both);
        }
    }

    pub(super) fn end(&self, socket: &Arc<Socket>) {
        self.0.lock().retain(|other| other.as_ptr() != Arc::as_ptr(socket));
    }
}
