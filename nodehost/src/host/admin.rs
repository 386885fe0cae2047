//! Starts the admin socket and the endpoint, and provides the internal host methods that they need beyond the public
//! API.

use super::{NodeHost, OpenError};
use crate::external::admin_socket::SOCKET_NAME;
use crate::external::{Refusal, Service, Welcome, serve_listing};
use crate::ops::admin::{Endpoint, Server};
use crate::{AdminOptions, EndpointOptions};
use longboat_raft::HostId;
use longboat_transport::tcp::links::Established;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Binds the endpoint, if there is one, so that a port conflict fails the host's opening before the data directory is
/// touched.
pub(super) fn bind(options: &EndpointOptions) -> Result<Option<Endpoint>, OpenError> {
    let bind =
        |address| Endpoint::bind(address, options.insecure).map_err(|source| OpenError::Endpoint { address, source });
    options.listen_address.map(bind).transpose()
}

impl NodeHost {
    /// Returns the address that the [endpoint](EndpointOptions) listens on, or `None` if there is none or the host has
    /// closed.
    pub fn endpoint_address(&self) -> Option<SocketAddr> {
        self.inner.admin.lock().as_ref()?.endpoint_address()
    }

    /// Returns the number of [external clients](crate::Connection) that are connected to this host.
    pub fn external_clients(&self) -> usize {
        self.inner.external_clients.lock().as_ref().map_or(0, Service::clients)
    }

    /// Serves external clients, if there is an endpoint.
    pub(super) fn with_external_clients(
        self,
        endpoint: Option<&Endpoint>,
        options: EndpointOptions,
    ) -> Result<Self, OpenError> {
        let (node, address) = (&self.inner.node, endpoint.map(Endpoint::address));
        serve_listing(node, self.weak_handle(), address, options.advertised_address.clone());
        if let Some(address) = address {
            let tcp = self.inner.transport.tcp().map(Arc::downgrade).unwrap_or_default();
            let service = Service::start(node, options, move || tcp.upgrade()?.tls_credentials());
            *self.inner.external_clients.lock() =
                Some(service.map_err(|source| OpenError::Endpoint { address, source })?);
        }
        Ok(self)
    }

    /// See [`Service::admit`].
    pub(crate) fn admit_client(
        &self,
        caller: String,
        answer: impl FnOnce(Result<Welcome, Refusal>) -> io::Result<Established>,
    ) -> io::Result<()> {
        match &*self.inner.external_clients.lock() {
            Some(service) => service.admit(&self.inner.node, caller, answer),
            None => answer(Err(Refusal::Closing)).map(drop),
        }
    }

    /// Starts the admin socket and the endpoint, if they are enabled.
    pub(super) fn with_admin(
        self,
        dir: &Path,
        options: AdminOptions,
        endpoint: Option<Endpoint>,
    ) -> Result<Self, OpenError> {
        if options.enabled {
            let server = Server::start(self.internal_handle(), dir, options, endpoint);
            let server = server.map_err(|source| OpenError::Admin { path: dir.join(SOCKET_NAME), source })?;
            *self.inner.admin.lock() = Some(server);
        }
        Ok(self)
    }

    /// Answers other hosts' requests for this host's warnings and debug bundle, even if this host has no admin socket.
    pub(super) fn with_diagnostics(self, settings: serde_json::Value) -> Self {
        crate::ops::diagnostics::serve(&self.inner.node, self.weak_handle(), settings);
        self.serve_warnings();
        self
    }

    pub(crate) fn id(&self) -> HostId {
        self.inner.shared.config.host
    }

    /// Returns the peers that share groups with this host. Each item has the peer's ID, the number of shared groups and
    /// whether the peer is suspected.
    pub(crate) fn sharing_peers(&self) -> Vec<(HostId, u64, bool)> {
        let peers = self.inner.shared.peers.all().into_iter();
        let peers = peers.map(|p| (p.host, p.shares.load(Ordering::Relaxed), p.suspected.load(Ordering::Relaxed)));
        peers.filter(|(_, shares, _)| *shares > 0).collect()
    }
}
