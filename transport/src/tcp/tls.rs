//! Mutual TLS: which connections the current settings allow. See `docs/operate/security.md`.
//!
//! Invariants:
//! - Both sides match the peer's certificate to its handshake before they act on that handshake, because a false store
//!   ID fences replicas for good.
//! - The same check is repeated after every change of settings and when a certificate expires, so no connection
//!   outlives its certificate, its CA or the mode that allowed it.
//! - The mode alone decides how to dial. A failed TLS connection is never retried in plaintext.

mod any_host;
mod credentials;
mod ec_key;
mod keys;
mod pem;
mod refusal;
mod session;

pub use credentials::{
    CertificateRole, Credentials, CredentialsError, EndpointSession, Pem, RoleCredentials, certificate_name,
};
pub(super) use refusal::Refusal;
pub use session::Session;

use super::TcpTransport;
use super::sockets::Connection;
use longboat_raft::HostId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::SystemTime;

/// The first byte of a TLS connection. A plaintext connection begins with `l`.
pub const FIRST_BYTE: u8 = 0x16;

/// A host's stage in the migration from plaintext to TLS. Hosts work together if their modes are equal or adjacent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum TlsMode {
    /// Accepts TLS and plaintext, and dials in plaintext. Also works with hosts that have no TLS.
    Accept,
    /// Accepts TLS and plaintext, and dials with TLS.
    Dial,
    /// Uses only TLS. This is the only mode that refuses unauthenticated peers.
    #[default]
    Require,
}

/// The state of a host's TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TlsStatus {
    /// The current mode.
    pub mode: TlsMode,
    /// When this host's certificate, or a CA certificate that it depends on, expires.
    pub expires: SystemTime,
    /// When the health report starts to warn of the expiry. That is 14 days before the expiry, or a quarter of the
    /// certificate's lifetime before it if that is less.
    #[serde(default = "SystemTime::now")]
    pub renewal_due: SystemTime,
    /// The number of established connections without TLS, inbound and outbound.
    pub plaintext_connections: usize,
    /// Whether connections made with a previous certificate or mode may still be open.
    pub reconnecting: bool,
}

/// Which host opened a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Direction {
    Inbound,
    Outbound,
}

/// The state of a connection that is allowed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Standing {
    /// When the peer's certificate chain expires; `None` in plaintext.
    pub(super) expires: Option<SystemTime>,
    /// Whether a new connection would differ from this connection, either in this host's certificate or in whether it
    /// uses TLS.
    pub(super) is_outdated: bool,
}

/// The TLS settings at one moment, or `None` if TLS is off.
#[derive(Clone, Debug, Default)]
pub(super) struct Policy(Option<Arc<Credentials>>);

impl Policy {
    /// Checks that the TLS settings allow this connection, and that the peer's certificate, if it uses TLS, is valid
    /// for `host`.
    pub(super) fn check(&self, socket: &dyn Connection, way: Direction, host: HostId) -> Result<Standing, Refusal> {
        let (expires, has_old_certificate) = match (&self.0, socket.tls()) {
            (Some(ours), Some(session)) => (Some(session.authenticate(ours, host)?), !session.presented(ours)),
            (Some(ours), None) if ours.mode() == TlsMode::Require => return Err(Refusal::Plaintext),
            (None, Some(_)) => return Err(Refusal::Disabled),
            (_, None) => (None, false),
        };
        let has_old_protocol = way == Direction::Outbound && self.dialling().is_some() != expires.is_some();
        Ok(Standing { expires, is_outdated: has_old_certificate || has_old_protocol })
    }

    /// The credentials for inbound TLS connections.
    pub(super) fn accepting(&self) -> Option<&Arc<Credentials>> {
        self.0.as_ref()
    }

    /// The credentials for outbound connections, if those use TLS.
    pub(super) fn dialling(&self) -> Option<&Arc<Credentials>> {
        self.0.as_ref().filter(|ours| ours.mode() != TlsMode::Accept)
    }
}

/// The current policy, and what the polling thread last found when it applied it.
#[derive(Debug, Default)]
pub(super) struct Tls(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    policy: Policy,
    plaintext_connections: usize,
    reconnecting: bool,
}

impl Tls {
    pub(super) fn policy(&self) -> Policy {
        self.0.lock().policy.clone()
    }

    pub(super) fn is_on(&self) -> bool {
        self.0.lock().policy.0.is_some()
    }

    /// Records the result of checking all connections against `policy`.
    pub(super) fn reviewed(&self, policy: &Policy, plaintext_connections: usize, reconnecting: bool) {
        let mut state = self.0.lock();
        let identity = |policy: &Policy| policy.0.as_ref().map(Arc::as_ptr);
        state.plaintext_connections = plaintext_connections;
        state.reconnecting = reconnecting || identity(policy) != identity(&state.policy);
    }
}

impl TcpTransport {
    /// Replaces the TLS settings; `None` turns TLS off. The next poll closes the connections that the new settings
    /// forbid. Connections that are merely outdated are replaced one at a time.
    pub fn set_tls(&self, credentials: Option<Credentials>) {
        let mut state = self.shared.tls.0.lock();
        (state.policy, state.reconnecting) = (Policy(credentials.map(Arc::new)), true);
        drop(state);
        self.shared.call_poller();
    }

    /// The current TLS settings, or `None` if TLS is off.
    pub fn tls_credentials(&self) -> Option<Arc<Credentials>> {
        self.shared.tls.policy().0
    }

    /// The state of TLS, or `None` if it is off.
    pub fn tls_status(&self) -> Option<TlsStatus> {
        let State { policy, plaintext_connections, reconnecting } = &*self.shared.tls.0.lock();
        policy.0.as_ref().map(|ours| TlsStatus {
            mode: ours.mode(),
            expires: ours.expires(),
            renewal_due: ours.renewal_due(),
            plaintext_connections: *plaintext_connections,
            reconnecting: *reconnecting,
        })
    }
}
