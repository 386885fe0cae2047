//! The settings of a [`Connection`](super::Connection), and the reasons why it cannot be opened.

use crate::{Address, ClusterId, ConfigError, TlsError, TlsOptions};
use std::time::Duration;

/// The maximum number of endpoint addresses that the application can pass to a new connection.
const ENDPOINTS_MAX: usize = 64;

/// The settings of a [`Connection`](super::Connection).
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "pass it to `Connection::open`"]
pub struct ConnectOptions {
    endpoints: Vec<String>,
    pub(super) tls: Option<TlsOptions>,
    pub(super) cluster: Option<ClusterId>,
    pub(super) timeout: Duration,
}

impl ConnectOptions {
    /// Creates settings with the [endpoints](crate::EndpointOptions) of 1 to 64 hosts. Each endpoint is a DNS name or
    /// an IP address, with a port.
    ///
    /// One reachable endpoint is enough, because its host lists the other hosts. The client dials a given address again
    /// every second or two while that address leads to no connected host. The client also does so while the connection
    /// is not [ready](super::Connection::is_ready), or while the endpoint of some host is unknown. So prefer a name
    /// that outlives the hosts, such as the name of a load balancer.
    pub fn new(endpoints: impl IntoIterator<Item = impl ToString>) -> Self {
        let endpoints = endpoints.into_iter().map(|endpoint| endpoint.to_string()).collect();
        Self { endpoints, tls: None, cluster: None, timeout: Duration::from_secs(10) }
    }

    /// Sets the cluster's CA, and a certificate with the role [`Client`](crate::CertificateRole::Client) or `Admin`.
    /// Without these settings, only an insecure endpoint accepts the connection.
    ///
    /// The files are read again for each connection to a host, so you can renew them in place.
    pub fn tls(self, tls: TlsOptions) -> Self {
        Self { tls: Some(tls), ..self }
    }

    /// Accepts only the hosts of this cluster. By default, the connection uses the cluster of the first host that
    /// answers.
    pub fn cluster(self, cluster: ClusterId) -> Self {
        Self { cluster: Some(cluster), ..self }
    }

    /// Sets how long opening waits for a host that is down or not ready. Default: 10 seconds.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    pub(super) fn endpoints(&self) -> Result<Vec<Address>, ConfigError> {
        let count = self.endpoints.len();
        if !(1..=ENDPOINTS_MAX).contains(&count) {
            let limit = format!("must be from 1 to {ENDPOINTS_MAX}");
            return Err(ConfigError { field: "the number of endpoints", value: count.to_string(), limit });
        }
        let parse = |text: &String| {
            let invalid = |limit| ConfigError { field: "endpoint", value: format!("{text:?}"), limit };
            text.trim().parse::<Address>().map_err(|error| invalid(error.to_string()))
        };
        self.endpoints.iter().map(parse).collect()
    }
}

/// The error returned by [`Connection::open`](super::Connection::open).
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// An endpoint is not a valid address, or the list of endpoints is empty or too long.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A TLS file is unreadable, or the certificate has expired, lacks the role or is not from the CA.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Every endpoint has refused the client, or the client has refused the endpoint. The text gives each reason.
    #[error("every endpoint has refused the connection, or was refused: {0}")]
    Refused(String),
    /// No host was ready in time. The text has the last reason for each endpoint.
    #[error("no host has answered in time: {0}")]
    Timeout(String),
    /// The process has no free threads or file descriptors.
    #[error("cannot start the connection: {0}")]
    Resources(#[from] std::io::Error),
}
