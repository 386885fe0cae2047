//! Starts the admin socket and the endpoint, and gives them what the public API lacks.

use super::{NodeHost, OpenError};
use crate::ops::admin::{Endpoint, SOCKET_NAME, Server};
use crate::{AdminOptions, EndpointOptions};
use longboat_raft::HostId;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::Ordering;

/// Binds the endpoint, if there is one, so that a port in use fails before the data directory is touched.
pub(super) fn bind(options: &EndpointOptions) -> Result<Option<Endpoint>, OpenError> {
    let bind =
        |address| Endpoint::bind(address, options.insecure).map_err(|source| OpenError::Endpoint { address, source });
    options.listen_address.map(bind).transpose()
}

impl NodeHost {
    /// Returns the address that the [endpoint](EndpointOptions) listens on, or `None` if there is none or the host has closed.
    pub fn endpoint_address(&self) -> Option<SocketAddr> {
        self.inner.admin.lock().as_ref()?.endpoint_address()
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

    /// Answers other hosts' requests for its warnings and a debug bundle, whether or not this one has an admin socket.
    pub(super) fn with_diagnostics(self, settings: serde_json::Value) -> Self {
        crate::ops::diagnostics::serve(&self.inner.node, self.weak_handle(), settings);
        self.serve_warnings();
        self
    }

    pub(crate) fn id(&self) -> HostId {
        self.inner.shared.config.host
    }

    /// Returns the peers that share groups with this host: the ID, the number of groups and whether it is suspected.
    pub(crate) fn sharing_peers(&self) -> Vec<(HostId, u64, bool)> {
        let peers = self.inner.shared.peers.all().into_iter();
        let peers = peers.map(|p| (p.host, p.shares.load(Ordering::Relaxed), p.suspected.load(Ordering::Relaxed)));
        peers.filter(|(_, shares, _)| *shares > 0).collect()
    }
}
