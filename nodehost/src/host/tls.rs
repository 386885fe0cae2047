//! Reads a host's TLS files, and changes its TLS settings while it runs.

use super::NodeHost;
use crate::config_file::read_limited;
use crate::{NodeHostConfig, TlsMode, TlsOptions, TlsStatus};
use longboat_raft::HostId;
use longboat_transport::tcp::tls::{Credentials, CredentialsError, Pem};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::SystemTime;

/// The size limit of a PEM file: room for hundreds of CAs.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason why TLS settings were not applied.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A file cannot be read, or is larger than 1 MiB.
    #[error("cannot read {}: {source}", path.display())]
    #[non_exhaustive]
    Read {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// A file is malformed, or peers would refuse the certificate.
    #[error("cannot use {}: {reason}", path.display())]
    #[non_exhaustive]
    Invalid {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        reason: String,
    },
    /// There is nothing to reload.
    #[error("cannot reload the certificates: TLS is off on this host")]
    Off,
    /// The host does not use the built-in transport.
    #[error("cannot use TLS: this host has a custom transport")]
    CustomTransport,
}

/// The TLS options in effect, and the host that they are for.
#[derive(Debug)]
pub(super) struct TlsSettings {
    host: HostId,
    deployment_id: u64,
    address: SocketAddr,
    options: Option<TlsOptions>,
}

impl TlsSettings {
    pub(super) fn new(config: &NodeHostConfig) -> Self {
        Self {
            host: config.host_id,
            deployment_id: config.deployment_id,
            address: config.listen_address,
            options: None,
        }
    }

    /// Reads the files of `options`, and adopts them if they are valid.
    pub(super) fn load(&mut self, options: Option<TlsOptions>) -> Result<Option<Credentials>, TlsError> {
        let credentials = options.as_ref().map(|options| options.read(self.host, self.deployment_id)).transpose()?;
        let mode = options.as_ref().map(|options| options.mode);
        if let Some(credentials) = &credentials {
            let expires = humantime::format_rfc3339_seconds(credentials.expires());
            tracing::info!(host = %self.host, ?mode, %expires, "TLS certificate loaded");
        }
        if mode != Some(TlsMode::Require) && !self.address.ip().to_canonical().is_loopback() {
            tracing::warn!(
                host = %self.host,
                address = %self.address,
                "the Raft port accepts plaintext, so anyone who reaches it can act as a peer; require TLS"
            );
        }
        self.options = options;
        Ok(credentials)
    }
}

impl TlsOptions {
    /// Reads the files and validates them for a host, as opening that host would. Returns when the certificate, or a CA
    /// certificate that it depends on, expires.
    ///
    /// # Errors
    /// Fails if a file is unreadable or malformed, the key does not belong to the certificate, or the certificate is
    /// expired, made for another host or deployment, or not signed by one of the CAs.
    pub fn check(&self, host: HostId, deployment_id: u64) -> Result<SystemTime, TlsError> {
        Ok(self.read(host, deployment_id)?.expires())
    }

    fn read(&self, host: HostId, deployment_id: u64) -> Result<Credentials, TlsError> {
        let read = |path: &PathBuf| {
            read_limited(path, FILE_BYTES_MAX).map_err(|source| TlsError::Read { path: path.clone(), source })
        };
        let pem =
            Pem { ca: &read(&self.ca_file)?, certificate: &read(&self.certificate_file)?, key: &read(&self.key_file)? };
        Credentials::new(host, deployment_id, self.mode, pem).map_err(|error| {
            let path = match error {
                CredentialsError::Ca(_) => &self.ca_file,
                CredentialsError::Certificate(_) => &self.certificate_file,
                CredentialsError::Key(_) => &self.key_file,
            };
            TlsError::Invalid { path: path.clone(), reason: error.to_string() }
        })
    }
}

impl NodeHost {
    /// Changes the TLS mode or files without a restart; `None` turns TLS off. Blocks while the files are read.
    ///
    /// Connections that the new settings forbid are closed at once. Those that use a previous certificate or protocol
    /// are replaced one at a time; see [`TlsStatus::reconnecting`]. The change is not persisted, so also update the
    /// options that the host is opened with.
    ///
    /// # Errors
    /// See [`TlsOptions::check`]. After an error the previous settings stay in effect.
    pub fn set_tls(&self, options: Option<TlsOptions>) -> Result<(), TlsError> {
        let mut settings = self.inner.tls.lock();
        self.inner.transport.tcp().ok_or(TlsError::CustomTransport)?.set_tls(settings.load(options)?);
        Ok(())
    }

    /// Reads the current TLS files again, like [`NodeHost::set_tls`] with unchanged options.
    ///
    /// # Errors
    /// See [`NodeHost::set_tls`]. Also fails if TLS is off.
    pub fn reload_tls(&self) -> Result<(), TlsError> {
        let mut settings = self.inner.tls.lock();
        let options = settings.options.clone().ok_or(TlsError::Off)?;
        self.inner.transport.tcp().ok_or(TlsError::CustomTransport)?.set_tls(settings.load(Some(options))?);
        Ok(())
    }

    /// Returns the state of TLS, or `None` if it is off.
    pub fn tls_status(&self) -> Option<TlsStatus> {
        self.inner.transport.tcp()?.tls_status()
    }
}
