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
    pub(super) transport: Option<Arc<dyn CustomTransport>>,
}

impl NodeHostBuilder {
    /// Resolves DNS names with `resolver` instead of the operating system.
    pub fn resolver(mut self, resolver: Arc<dyn Resolver>) -> Self {
        self.network.resolver = Some(resolver);
        self
    }

    /// Takes the addresses of peers from `registry`. Static peers override the registry, and the registry overrides
    /// gossip.
    ///
    /// A host is refused if no source has an address for it. The registry is trusted like a static address: if the
    /// registry points a host ID at a process with an empty data directory, that host's replicas are fenced.
    ///
    /// The registry should call its watcher when a host moves or is removed. Otherwise the change applies only to new
    /// connections. Do not hold the lock that guards the addresses during that call.
    ///
    /// # Examples
    ///
    /// ```
    /// use longboat::*;
    /// use std::{collections::BTreeMap, net::SocketAddr, sync::{Arc, RwLock}};
    ///
    /// #[derive(Default)]
    /// struct Catalog(RwLock<BTreeMap<HostId, SocketAddr>>);
    ///
    /// impl Registry for Catalog {
    ///     fn resolve(&self, host: HostId) -> Option<SocketAddr> {
    ///         self.0.read().unwrap().get(&host).copied()
    ///     }
    ///     fn hosts(&self) -> Vec<HostId> {
    ///         self.0.read().unwrap().keys().copied().collect()
    ///     }
    /// }
    ///
    /// fn open(config: NodeHostConfig) -> Result<NodeHost, OpenError> {
    ///     NodeHost::builder(config).registry(Arc::new(Catalog::default())).open()
    /// }
    /// ```
    pub fn registry(mut self, registry: Arc<dyn Registry>) -> Self {
        self.network.registry = Some(registry);
        self
    }

    /// Sends all frames through `transport`. The host then opens no socket, and ignores its listen address and the
    /// addresses of its peers. Opening fails if TLS, gossip or a registry is also set.
    ///
    /// All hosts of a cluster must use the same transport. List the other hosts in `peers`, so that clients and the
    /// finalization of an upgrade reach them.
    ///
    /// An implementation must:
    ///
    /// - **Deliver the frames of one sender and class in order, and at most once.** It may lose any of them.
    /// - **Authenticate the sender** that it passes to `deliver`, and ensure that only one process has each host ID. A
    ///   frame from a second process with an empty data directory fences the real host's replicas for good.
    /// - **Never block in `send` or `knows`.** They run on the step workers and the log writer. Bound each queue, and
    ///   return `SendError::Full`.
    /// - Carry frames of up to `TransportInbox::FRAME_BYTES_MAX` bytes (28 MiB and 56 bytes), and check that limit
    ///   before allocating memory for a frame.
    /// - Reconnect by itself, and call `TransportInbox::disconnected` when a connection breaks.
    ///
    /// Give each `TrafficClass` its own queue and connection, or snapshots will delay heartbeats and cause elections.
    ///
    /// The host wraps each frame in an envelope. `deliver` refuses a corrupt or misrouted frame, which
    /// `TransportStats::closed_bad` counts. Late frames of a peer's previous incarnation are dropped. Each class has a
    /// receive queue of `transport.receive_queue_bytes_max`; an empty queue accepts any frame.
    ///
    /// # Limits
    ///
    /// - Each frame is copied once before `send`. The TCP transport sends entries without a copy.
    /// - `local_address` returns the configured value, and peers' addresses and the send queue options have no effect.
    /// - `hosts()` lists the peers that have sent a frame.
    /// - The metrics of connections, bytes and queues per peer are absent, and no event reports a failed connection
    ///   attempt.
    /// - Switching between TCP and a custom transport needs a restart of all hosts at once.
    ///
    /// # Examples
    ///
    /// This transport connects the hosts of one process. `nodehost/tests/hosts/own_network.rs` in the repository has a
    /// transport on Unix sockets.
    ///
    /// ```
    /// use longboat::{bytes::Bytes, *};
    /// use std::{collections::BTreeMap, io, sync::{Arc, RwLock}};
    ///
    /// struct Local {
    ///     host: HostId,
    ///     inboxes: Arc<RwLock<BTreeMap<HostId, TransportInbox>>>,
    /// }
    ///
    /// impl CustomTransport for Local {
    ///     fn start(&self, inbox: TransportInbox) -> io::Result<()> {
    ///         self.inboxes.write().unwrap().insert(self.host, inbox);
    ///         Ok(())
    ///     }
    ///     fn send(&self, to: HostId, _class: TrafficClass, frame: Bytes) -> Result<(), SendError> {
    ///         match self.inboxes.read().unwrap().get(&to).map(|inbox| inbox.deliver(self.host, frame)) {
    ///             Some(Ok(())) => Ok(()),
    ///             Some(Err(DeliverError::Full)) => Err(SendError::Full),
    ///             _ => Err(SendError::Unreachable),
    ///         }
    ///     }
    ///     fn knows(&self, host: HostId) -> bool {
    ///         (1..=3).contains(&host.0)
    ///     }
    ///     fn close(&self) {
    ///         self.inboxes.write().unwrap().remove(&self.host);
    ///     }
    /// }
    ///
    /// fn open(config: NodeHostConfig) -> Result<NodeHost, OpenError> {
    ///     let transport = Local { host: config.host_id, inboxes: Arc::default() };
    ///     NodeHost::builder(config).transport(Arc::new(transport)).open()
    /// }
    /// ```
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
    /// A custom transport, with the configured listen address. That address is not bound.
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

    /// The hosts from which a custom transport has received frames. Empty for the TCP transport.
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
