//! How `longboat kv` reaches the cluster, and learns the kind of a key space.
//!
//! Invariant: only a range's answer decides the kind. A timeout decides nothing.

use crate::Outcome;
use crate::target::ENDPOINT_VARIABLE;
use clap::Args;
use longboat::{ConnectOptions, Connection, TlsOptions};
use longboat_ranges::{ErrorKind, Kv, Ranges, Span};
use longboat_txn::Db;
use std::path::PathBuf;
use std::time::Duration;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const HEADING: &str = "The cluster";

#[derive(Debug, Args)]
pub(crate) struct Cluster {
    /// How long to wait for the connection, and then for each request, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = crate::time_within(1, 3_600_000))]
    timeout: Duration,
    /// The endpoint of any host. The command must also reach the endpoints of the other hosts.
    #[arg(long, value_name = "NAME:PORT", env = ENDPOINT_VARIABLE, help_heading = HEADING)]
    endpoint: String,
    /// The certificate of the cluster's CA.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CA", help_heading = HEADING)]
    #[arg(requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// A certificate with the role client or admin.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CERT", help_heading = HEADING, requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_KEY", help_heading = HEADING, requires = "tls_ca")]
    tls_key: Option<PathBuf>,
}

/// A handle to a key space of either kind.
pub(super) enum Space {
    Plain(Ranges<Kv>),
    /// If the key space has an application's own machine instead, every call fails and names that machine.
    Transactional(Db),
}

impl Cluster {
    /// Connects, runs `work`, and disconnects.
    pub(super) fn connected<T>(&self, work: impl FnOnce(&Connection) -> Outcome<T>) -> Outcome<T> {
        let plain = ConnectOptions::new([&self.endpoint]).timeout(self.timeout);
        let connection = Connection::open(match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(certificate), Some(key)) => plain.tls(TlsOptions::new(ca, certificate, key)),
            _ => plain,
        })?;
        let outcome = work(&connection);
        connection.close(CLOSE_TIMEOUT);
        outcome
    }

    /// Learns the kind of the key space `name` from the range of `key`, so that no other range needs to be available.
    pub(super) fn space(&self, connection: &Connection, name: &str, key: &[u8]) -> Outcome<Space> {
        let plain = Ranges::<Kv>::connect(connection, name)?.with_timeout(self.timeout);
        // A range refuses the request of another machine without reading a row.
        match plain.scan(Span::key(key)).next().transpose() {
            Ok(_) => Ok(Space::Plain(plain)),
            Err(error) if error.kind == ErrorKind::Invalid => {
                Ok(Space::Transactional(Db::connect(connection, name)?.with_timeout(self.timeout)))
            }
            Err(error) => Err(error.into()),
        }
    }
}
