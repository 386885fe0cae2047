//! Reads a host's TLS files, and changes its TLS settings while it runs.

mod warnings;
mod watcher;

use super::NodeHost;
use crate::{NodeHostConfig, TlsMode, TlsOptions, TlsStatus};
use longboat_raft::HostId;
use longboat_transport::TcpTransport;
use longboat_transport::tcp::tls::{CertificateRole, Credentials, CredentialsError, Pem, RoleCredentials};
use parking_lot::Mutex;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;
use watcher::Watcher;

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
    /// The host listens beyond loopback, and is not [`insecure`](NodeHostConfig::insecure).
    #[error("cannot accept plaintext: the host listens on {0}, and was not opened with `insecure`")]
    Required(SocketAddr),
    /// The host does not use the built-in transport.
    #[error("cannot use TLS: this host has a custom transport")]
    CustomTransport,
    /// The thread that watches the files could not be spawned.
    #[error("cannot spawn the thread that watches the TLS files: {0}")]
    Thread(#[source] io::Error),
}

/// The TLS settings in effect, and the host that they are for.
pub(super) struct Tls {
    host: HostId,
    deployment_id: u64,
    address: SocketAddr,
    allows_plaintext: bool,
    /// Held during a change, so that it and the transport agree.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loaded: Option<(TlsOptions, Files)>,
    watcher: Option<Watcher>,
    /// Why the watcher does not load the files that are on disk now.
    reload_error: Option<String>,
}

/// The contents of the CA, certificate and key files.
#[derive(Clone, PartialEq, Eq)]
struct Files([Vec<u8>; 3]);

impl Files {
    fn read(options: &TlsOptions) -> Result<Self, TlsError> {
        let read = |path: &PathBuf| {
            longboat_io::read_limited(path, FILE_BYTES_MAX)
                .map_err(|source| TlsError::Read { path: path.clone(), source })
        };
        let [ca, certificate, key] = options.paths();
        Ok(Self([read(ca)?, read(certificate)?, read(key)?]))
    }

    fn credentials(&self, options: &TlsOptions, host: HostId, deployment_id: u64) -> Result<Credentials, TlsError> {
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

impl Tls {
    /// Reads the files of a host that is opening. The caller gives the credentials to its transport, and then calls
    /// [`Tls::watch`].
    pub(super) fn open(
        config: &NodeHostConfig,
        options: &crate::HostOptions,
    ) -> Result<(Arc<Self>, Option<Credentials>), TlsError> {
        let (host, deployment_id, address) = (config.host_id, config.deployment_id, config.listen_address);
        let tls =
            Self { host, deployment_id, address, allows_plaintext: config.allows_plaintext(), state: Mutex::default() };
        let (state, credentials) = tls.load(options.tls.clone())?;
        *tls.state.lock() = state;
        Ok((Arc::new(tls), credentials))
    }

    /// Starts to load changed files into `transport`.
    pub(super) fn watch(self: &Arc<Self>, transport: &Arc<TcpTransport>) -> Result<(), TlsError> {
        self.start_watcher(&mut self.state.lock(), transport)
    }

    pub(super) fn stop_watching(&self) {
        self.state.lock().watcher = None;
    }

    fn start_watcher(self: &Arc<Self>, state: &mut State, transport: &Arc<TcpTransport>) -> Result<(), TlsError> {
        if let Some((options, _)) = &state.loaded {
            let name = format!("lb{}-tls", self.host);
            let watcher = Watcher::start(Arc::downgrade(self), transport, options, name);
            state.watcher = watcher.map_err(TlsError::Thread)?;
        }
        Ok(())
    }

    /// Reads the files of `options`, and replaces `current` if they are valid.
    fn replace(
        self: &Arc<Self>,
        current: &mut State,
        options: Option<TlsOptions>,
        transport: Option<&Arc<TcpTransport>>,
    ) -> Result<(), TlsError> {
        let transport = transport.ok_or(TlsError::CustomTransport)?;
        if options.as_ref().is_none_or(|options| options.mode != TlsMode::Require) && !self.allows_plaintext {
            return Err(TlsError::Required(self.address));
        }
        let (mut state, credentials) = self.load(options)?;
        self.start_watcher(&mut state, transport)?;
        transport.set_tls(credentials);
        *current = state;
        Ok(())
    }

    fn load(&self, options: Option<TlsOptions>) -> Result<(State, Option<Credentials>), TlsError> {
        let loaded = options.map(|options| Files::read(&options).map(|files| (options, files))).transpose()?;
        let credentials = loaded.as_ref().map(|(options, files)| self.validate(options, files)).transpose()?;
        Ok((State { loaded, ..State::default() }, credentials))
    }

    fn validate(&self, options: &TlsOptions, files: &Files) -> Result<Credentials, TlsError> {
        let credentials = files.credentials(options, self.host, self.deployment_id)?;
        let expires = humantime::format_rfc3339_seconds(credentials.expires());
        tracing::info!(host = %self.host, mode = ?options.mode, %expires, "TLS certificate loaded");
        Ok(credentials)
    }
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

    pub(crate) fn role_credentials(&self, role: CertificateRole) -> Result<RoleCredentials, TlsError> {
        Files::read(self)?.parse(self, |pem| RoleCredentials::new(role, pem))
    }

    /// A pipe or a device can be read only once.
    fn can_be_reread(&self) -> bool {
        !self.paths().into_iter().any(|path| path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()))
    }

    fn paths(&self) -> [&PathBuf; 3] {
        [&self.ca_file, &self.certificate_file, &self.key_file]
    }
}

impl NodeHost {
    /// Changes the TLS mode or files without a restart; `None` turns TLS off. Blocks while the files are read.
    ///
    /// Connections that the new settings forbid are closed at once. Connections that use a previous certificate or
    /// protocol are replaced one at a time; see [`TlsStatus::reconnecting`]. The change is not persisted, so also
    /// update the options that the host is opened with.
    ///
    /// # Errors
    /// See [`TlsOptions::check`]. After an error the previous settings stay in effect.
    pub fn set_tls(&self, options: Option<TlsOptions>) -> Result<(), TlsError> {
        let tls = &self.inner.tls;
        tls.replace(&mut tls.state.lock(), options, self.inner.transport.tcp())
    }

    /// Reads the current TLS files now, like [`NodeHost::set_tls`] with unchanged options. The host also does this by
    /// itself when they change; see [`TlsOptions::reload_interval_ms`].
    ///
    /// # Errors
    /// See [`NodeHost::set_tls`]. Also fails if TLS is off.
    pub fn reload_tls(&self) -> Result<(), TlsError> {
        let mut state = self.inner.tls.state.lock();
        let options = state.loaded.as_ref().map(|(options, _)| options.clone()).ok_or(TlsError::Off)?;
        self.inner.tls.replace(&mut state, Some(options), self.inner.transport.tcp())
    }

    /// Returns why the host cannot load the TLS files that are on disk now. Meanwhile the host keeps using the files
    /// that it loaded before.
    pub fn tls_reload_error(&self) -> Option<String> {
        self.inner.tls.state.lock().reload_error.clone()
    }

    /// Returns the state of TLS, or `None` if it is off.
    pub fn tls_status(&self) -> Option<TlsStatus> {
        self.inner.transport.tcp()?.tls_status()
    }

    pub(crate) fn tls_credentials(&self) -> Option<Arc<Credentials>> {
        self.inner.transport.tcp()?.tls_credentials()
    }
}
