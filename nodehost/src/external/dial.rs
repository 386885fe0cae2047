//! The caller's side of the start of a connection to an endpoint: TLS, the hello, and the host's answer.
//!
//! Invariant: the caller sends its request only after the answer, so a failure before that has had no effect.

use super::Welcome;
use super::hello::{HELLO_BYTES_MAX, Hello};
use super::wire::{Lines, Response, Timed};
use crate::FEATURE_LEVEL;
use longboat_transport::tcp::links::Established;
use longboat_transport::tcp::tls::RoleCredentials;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::io::{self, ErrorKind};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

/// Connects as an administrator, and waits up to `timeout` for each step.
pub(super) fn dial_admin(address: &str, tls: Option<&RoleCredentials>, timeout: Duration) -> io::Result<Lines> {
    dial::<Value>(address, tls, &Hello::Admin, timeout).map(|(lines, _)| lines)
}

/// Connects as an external client. If the host refuses the client and a retry would not help, the error has the kind
/// `PermissionDenied`.
pub(super) fn dial_client(
    address: &str,
    tls: Option<&RoleCredentials>,
    timeout: Duration,
) -> io::Result<(Established, Welcome)> {
    let (lines, welcome) = dial::<Welcome>(address, tls, &Hello::Client { level: FEATURE_LEVEL }, timeout)?;
    Ok((lines.into_link(welcome.level)?, welcome))
}

fn dial<T: DeserializeOwned>(
    address: &str,
    tls: Option<&RoleCredentials>,
    hello: &Hello,
    timeout: Duration,
) -> io::Result<(Lines, T)> {
    let mut connected = Err(ErrorKind::NotFound.into());
    for address in address.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, timeout));
    }
    let stream = connected.map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("{error}; check that the host runs, and its endpoint.listen_address and advertised_address"),
        )
    })?;
    stream.set_nodelay(true)?;
    let ip = stream.peer_addr()?.ip();
    let mut socket = Timed::new(Arc::new(stream.into()), timeout);
    let session = tls.map(|tls| tls.connect(&mut socket, ip)).transpose()?;
    let mut lines = Lines::over(socket, session);
    // A host that refuses the certificate closes the connection, but its reason can still be read.
    let _ = lines.write(hello);
    let answer = lines.read(HELLO_BYTES_MAX).or_else(|error| match error.kind() {
        ErrorKind::ConnectionReset => Ok(Vec::new()),
        _ => Err(error),
    });
    match serde_json::from_slice::<Response<T>>(&answer?) {
        Ok(Response::Result(answer)) => Ok((lines, answer)),
        Ok(Response::Failure(failure)) => Err(io::Error::other(failure.message)),
        Ok(Response::Error(reason)) => Err(io::Error::new(ErrorKind::PermissionDenied, reason)),
        _ => Err(io::Error::other("it did not answer like a host's endpoint; check the port")),
    }
}
