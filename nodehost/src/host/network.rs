//! A host's transport: TCP, or the application's own. Also the builder methods that replace parts of the network layer.

use super::{NodeHostBuilder, OpenError};
use crate::{ConfigError, HostOptions, NodeHostConfig};
use longboat_raft::HostId;
use longboat_transport::custom::{Adapter, CustomTransport, Identity};
use longboat_transport::discovery::Resolver;
use longboat_transport::tcp::tls::Credentials;
use longboat_transport::{Registry, TcpConfig, TcpTransport, Transport};
use std::net::SocketAddr;
use std::ops::Deref;
use std::sync::Arc;
use std::{fmt, io};

/// The application's replacements for parts of the network layer.
#[derive(Clone, Default)]
pub(super) struct NetworkParts {
    pub(super) resolver: Option<Arc<dyn Resolver>>,
    pub(super) registry: Option<Arc<dyn Registry>>,
    transport: Option<Arc<dyn CustomTransport>>,
}

impl NodeHostBuilder {
    /// Resolves DNS names with `resolver` instead of the operating system.
    pub fn resolver(mut self, resolver: Arc<dyn Resolver>) -> Self {
        self.network.resolver = Some(resolver);
        self
    }

    /// Takes the addresses of peers from `registry`. Static peers win over it, and it wins over gossip.
    pub fn registry(mut self, registry: Arc<dyn Registry>) -> Self {
        self.network.registry = Some(registry);
        self
    }

    /// Sends all frames through `transport`. The host then opens no socket, and ignores its listen address and the
    /// addresses of its peers. Opening fails if TLS, gossip or a registry is also set.
    pub fn transport(mut self, transport: Arc<dyn CustomTransport>) -> Self {
        self.network.transport = Some(transport);
        self
    }
}

impl NetworkParts {
    /// Refuses the settings that a custom transport would silently ignore.
    pub(super) fn validate(&self, options: &HostOptions) -> Result<(), ConfigError> {
        let (tls, gossip) = (options.tls.is_some(), options.discovery.gossip);
        let settings = [("tls", tls), ("discovery.gossip", gossip), ("registry", self.registry.is_some())];
        let ignored = settings.into_iter().find(|(_, is_set)| *is_set && self.transport.is_some());
        let limit = "cannot be combined with a custom transport".to_owned();
        ignored.map_or(Ok(()), |(field, _)| Err(ConfigError { field, value: "set".to_owned(), limit }))
    }
}

impl fmt::Debug for NetworkParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NetworkParts").finish_non_exhaustive()
    }
}

/// The transport of an open host.
pub(super) enum Network {
    Tcp(Arc<TcpTransport>),
    /// With the configured listen address, which is not bound.
    Custom(Arc<Adapter>, SocketAddr),
}

impl Network {
    /// Starts the custom transport if there is one, and otherwise listens.
    pub(super) fn open(
        config: &NodeHostConfig,
        options: &HostOptions,
        parts: NetworkParts,
        local: Identity,
        registry: Arc<dyn Registry>,
        credentials: Option<Credentials>,
    ) -> Result<Self, OpenError> {
        if let Some(custom) = parts.transport {
            let adapter = Adapter::start(custom, local, registry, options.transport.receive_queue_bytes_max);
            return Ok(Self::Custom(Arc::new(adapter.map_err(OpenError::Transport)?), config.listen_address));
        }
        let tcp = TcpConfig {
            deployment_id: local.deployment_id,
            store_id: local.store,
            incarnation: local.incarnation,
            seed: local.incarnation ^ local.host.0,
            control_queue_bytes_max: options.transport.control_queue_bytes_max,
            bulk_queue_bytes_max: options.transport.bulk_queue_bytes_max,
            snapshot_queue_bytes_max: options.transport.snapshot_queue_bytes_max,
            handshake_ms_max: options.transport.handshake_timeout_ms,
            ..TcpConfig::new(local.host, config.listen_address)
        };
        let transport = TcpTransport::bind(tcp, registry)?;
        transport.set_tls(credentials);
        Ok(Self::Tcp(transport))
    }

    pub(super) fn tcp(&self) -> Option<&Arc<TcpTransport>> {
        if let Self::Tcp(tcp) = self { Some(tcp) } else { None }
    }

    /// A handle for the engine.
    pub(super) fn handle(&self) -> Arc<dyn Transport> {
        match self {
            Self::Tcp(tcp) => tcp.clone(),
            Self::Custom(adapter, _) => adapter.clone(),
        }
    }

    pub(super) fn attach_store(&self, level: u32, persist: impl Fn(u32) -> io::Result<()> + Send + 'static) {
        match self {
            Self::Tcp(tcp) => tcp.attach_store(level, persist),
            Self::Custom(adapter, _) => adapter.attach_store(level, persist),
        }
    }

    pub(super) fn local_address(&self) -> SocketAddr {
        match self {
            Self::Tcp(tcp) => tcp.local_address(),
            Self::Custom(_, address) => *address,
        }
    }

    pub(super) fn is_connected(&self, host: HostId) -> bool {
        match self {
            Self::Tcp(tcp) => tcp.is_connected(host),
            Self::Custom(adapter, _) => adapter.senders().get(&host) == Some(&true),
        }
    }

    /// The hosts that are known only from their frames.
    pub(super) fn unlisted_hosts(&self) -> Vec<HostId> {
        if let Self::Custom(adapter, _) = self { adapter.senders().into_keys().collect() } else { Vec::new() }
    }
}

impl Deref for Network {
    type Target = dyn Transport;

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Tcp(tcp) => &**tcp,
            Self::Custom(adapter, _) => &**adapter,
        }
    }
}
