//! Loads a host's TLS settings, and changes them while the host runs.

mod warnings;
mod watcher;

use super::NodeHost;
use crate::external::tls::Files;
use crate::{NodeHostConfig, TlsError, TlsMode, TlsOptions, TlsStatus};
use longboat_raft::HostId;
use longboat_transport::TcpTransport;
use longboat_transport::tcp::tls::Credentials;
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use watcher::Watcher;

/// The TLS settings in effect, and the host that they are for.
pub(super) struct Tls {
    host: HostId,
    deployment_id: u64,
    address: SocketAddr,
    allows_plaintext: bool,
    /// Locked while the TLS settings change, so that this state always matches the credentials that the transport uses.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    loaded: Option<(TlsOptions, Files)>,
    watcher: Option<Watcher>,
    /// Why the watcher does not load the files that are on disk now.
    reload_error: Option<String>,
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

    /// Starts watching the TLS files, and gives `transport` new credentials whenever they change.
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
    /// Whether the TLS files can be read again. They cannot if one of them is a pipe or a device.
    fn can_be_reread(&self) -> bool {
        !self.paths().into_iter().any(|path| path.metadata().is_ok_and(|found| !found.is_file() && !found.is_dir()))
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

    /// Reads the current TLS files now, like [`NodeHost::set_tls`] with unchanged options. The host also reloads the
    /// files by itself when they change; see [`TlsOptions::reload_interval_ms`].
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
