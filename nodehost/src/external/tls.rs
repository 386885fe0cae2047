//! Reads and validates TLS files, for clients and for hosts.

use crate::TlsOptions;
use longboat_raft::HostId;
use longboat_transport::tcp::tls::{CertificateRole, Credentials, CredentialsError, Pem, RoleCredentials};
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
        /// What is wrong with the file.
        reason: String,
    },
    /// TLS is off, so there is nothing to reload.
    #[error("cannot reload the certificates: TLS is off on this host")]
    Off,
    /// The host listens beyond loopback, and is not [`insecure`](crate::NodeHostConfig::insecure).
    #[error("cannot accept plaintext: the host listens on {0}, and was not opened with `insecure`")]
    Required(SocketAddr),
    /// The host does not use the built-in transport.
    #[error("cannot use TLS: this host has a custom transport")]
    CustomTransport,
    /// The thread that watches the files could not be spawned.
    #[error("cannot spawn the thread that watches the TLS files: {0}")]
    Thread(#[source] io::Error),
}

impl TlsOptions {
    /// Reads the files and validates them for a host, as opening that host would. Returns the earliest expiry time of
    /// the certificate and the CA certificates that it depends on.
    ///
    /// # Errors
    /// Fails if a file is unreadable or malformed, the key does not belong to the certificate, or the certificate is
    /// expired, made for another host or deployment, or not signed by one of the CAs.
    pub fn check(&self, host: HostId, deployment_id: u64) -> Result<SystemTime, TlsError> {
        Ok(Files::read(self)?.credentials(self, host, deployment_id)?.expires())
    }

    /// Like [`check`](Self::check), for a certificate with `role` in any deployment.
    ///
    /// # Errors
    /// Fails for the same reasons, or if the certificate lacks that role.
    pub fn check_role(&self, role: CertificateRole) -> Result<SystemTime, TlsError> {
        Ok(self.role_credentials(role)?.expires())
    }

    pub(super) fn role_credentials(&self, role: CertificateRole) -> Result<RoleCredentials, TlsError> {
        Files::read(self)?.parse(self, |pem| RoleCredentials::new(role, pem))
    }

    pub(crate) fn paths(&self) -> [&PathBuf; 3] {
        [&self.ca_file, &self.certificate_file, &self.key_file]
    }
}

/// The contents of the CA, certificate and key files.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Files([Vec<u8>; 3]);

impl Files {
    pub(crate) fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let read = |path: &PathBuf| {
            longboat_io::read_limited(path, FILE_BYTES_MAX)
                .map_err(|source| TlsError::Read { path: path.clone(), source })
        };
        let [ca, certificate, key] = options.paths();
        Ok(Self([read(ca)?, read(certificate)?, read(key)?]))
    }

    pub(crate) fn credentials(
        &self,
        options: &TlsOptions,
        host: HostId,
        deployment_id: u64,
    ) -> Result<Credentials, TlsError> {
        self.parse(options, |pem| Credentials::new(host, deployment_id, options.mode, pem))
    }

    fn parse<T>(
        &self,
        options: &TlsOptions,
        parse: impl FnOnce(Pem<'_>) -> Result<T, CredentialsError>,
    ) -> Result<T, TlsError> {
        let Self([ca, certificate, key]) = self;
        parse(Pem { ca, certificate, key }).map_err(|error| {
            let path = match error {
                CredentialsError::Ca(_) => &options.ca_file,
                CredentialsError::Certificate(_) => &options.certificate_file,
                CredentialsError::Key(_) => &options.key_file,
            };
            TlsError::Invalid { path: path.clone(), reason: error.to_string() }
        })
    }
}
