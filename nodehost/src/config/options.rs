//! The settings of a host beyond `NodeHostConfig`: defaults and validation.

use crate::config::discovery::{DiscoveryOptions, is_dialable};
use crate::config::ranges::{RangeOptions, StreamOptions};
use crate::config::tls::TlsOptions;
use crate::config::{ConfigError, check, memory_limit, within};
use longboat_engine::config::INBOX_BYTES_MAX;
use longboat_logdb::RocksLimits;
use longboat_transport::discovery::Address;
use longboat_transport::tcp;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;

/// Optional settings of a host, for [`NodeHostBuilder::options`](crate::NodeHostBuilder::options).
///
/// Start from the default and assign fields, or read a [`ConfigFile`](crate::ConfigFile). All ranges are inclusive.
/// When deserializing, missing fields take their defaults and unknown fields are rejected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct HostOptions {
    /// The admin socket, which the `longboat` command uses. Default: off.
    pub admin: AdminOptions,
    /// Admission control under overload.
    pub admission: AdmissionOptions,
    /// How the host joins or founds a cluster.
    pub cluster: ClusterOptions,
    /// DNS names, seeds and gossip.
    pub discovery: DiscoveryOptions,
    /// The listener for the `longboat` command on other machines. Default: off.
    pub endpoint: EndpointOptions,
    /// Queues and timeouts of the connections between hosts.
    pub transport: TransportOptions,
    /// Leader balancing, and draining on close.
    pub leadership: LeadershipOptions,
    /// How the journal is written.
    pub journal: JournalOptions,
    /// The resources of the log store's RocksDB.
    pub rocksdb: RocksDbOptions,
    /// Mutual TLS between hosts. Default: `None`, which means plaintext. Plaintext is allowed only on loopback, or if
    /// the host is [`insecure`](crate::NodeHostConfig::insecure).
    pub tls: Option<TlsOptions>,
    /// The recording of metrics, and the HTTP listener for scrapes and probes.
    pub metrics: MetricsOptions,
    /// The range store.
    pub ranges: RangeOptions,
    /// The memory of watches and change streams.
    pub streams: StreamOptions,
}

impl HostOptions {
    /// Checks every field against its documented limits, without reading files. Opening a host does this automatically.
    ///
    /// # Errors
    /// Returns an error for the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let Self { transport, rocksdb, .. } = self;
        self.discovery.validate(self)?;
        for (field, bytes) in [
            ("transport.control_queue_bytes_max", transport.control_queue_bytes_max),
            ("transport.bulk_queue_bytes_max", transport.bulk_queue_bytes_max),
            ("transport.snapshot_queue_bytes_max", transport.snapshot_queue_bytes_max),
            ("transport.receive_queue_bytes_max", transport.receive_queue_bytes_max),
            ("rocksdb.block_cache_bytes", rocksdb.block_cache_bytes),
            ("rocksdb.write_buffer_bytes", rocksdb.write_buffer_bytes),
        ] {
            within(field, bytes as u64, 1 << 20, 64 << 30)?;
        }
        self.endpoint.validate(self)?;
        self.metrics.validate()?;
        self.ranges.validate()?;
        self.streams.validate()?;
        memory_limit::validate()?;
        within("tls.reload_interval_ms", self.tls.as_ref().map_or(0, |tls| tls.reload_interval_ms), 0, 86_400_000)?;
        within("admin.connections_max", self.admin.connections_max as u64, 1, 1024)?;
        within("admin.io_timeout_ms", self.admin.io_timeout_ms, 10, 600_000)?;
        within("admission.backlog_ms_max", self.admission.backlog_ms_max, 0, 600_000)?;
        self.leadership.validate()?;
        within("transport.handshake_timeout_ms", transport.handshake_timeout_ms, 10, 600_000)?;
        within("rocksdb.open_files_max", rocksdb.open_files_max.into(), 32, 1 << 20)
    }
}

/// The Unix socket `admin.sock` in the data directory, for the `longboat` command and
/// [`AdminClient`](crate::AdminClient). Its mode is 0600, so only the host's user and root can connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AdminOptions {
    /// Whether to create the Unix socket `admin.sock` in the data directory. Default: `false`.
    pub enabled: bool,
    /// The number of concurrent requests, each on its own thread. Further requests are rejected. Default: 16. Range: 1
    /// to 1,024.
    pub connections_max: usize,
    /// The time that a client has to send its request, and to read each line of the response. After that the connection
    /// is closed. Default: 10,000 ms. Range: 10 to 600,000 ms.
    pub io_timeout_ms: u64,
}

impl Default for AdminOptions {
    fn default() -> Self {
        Self { enabled: false, connections_max: 16, io_timeout_ms: 10_000 }
    }
}

/// The *endpoint*: a TCP listener for [external clients](crate::Connection), and for the requests of the
/// [admin socket](AdminOptions) from other machines.
///
/// A caller needs a certificate with a [role](crate::CertificateRole), from a CA in [`HostOptions::tls`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct EndpointOptions {
    /// The address of the listener. It needs [`admin.enabled`](AdminOptions::enabled), and either TLS in any mode or
    /// `insecure`. Default: `None`, for no listener.
    pub listen_address: Option<SocketAddr>,
    /// Whether to accept plaintext too, and to allow an endpoint without TLS. Anyone who reaches the endpoint can
    /// then destroy the cluster. Default: `false`.
    pub insecure: bool,
    /// The address at which external clients reach this endpoint. Default: `None`, which means the address that the
    /// endpoint listens on. If the endpoint listens on a wildcard address, clients combine its port with the name or IP
    /// address by which peers know the host. Must not have port 0 or a wildcard address.
    pub advertised_address: Option<Address>,
    /// The maximum number of connections from external clients. A quarter of the process's limit on open files is a
    /// second maximum. Further connections are refused. Default: 4,096. Range: 0 to 1,000,000.
    pub clients_max: usize,
    /// The memory for all external clients. Requests in progress get half of it, and clients retry the requests that do
    /// not fit. Unread replies and partly received requests get the other half. A request waits until its reply is
    /// likely to fit, and a read whose reply does not fit is retried. If memory is still short, the connections that
    /// hold the most memory are closed. Default: 256 MiB. Range: 64 MiB to 1 TiB.
    pub memory_bytes_max: u64,
}

impl Default for EndpointOptions {
    fn default() -> Self {
        Self {
            listen_address: None,
            insecure: false,
            advertised_address: None,
            clients_max: 4_096,
            memory_bytes_max: 256 << 20,
        }
    }
}

impl EndpointOptions {
    fn validate(&self, options: &HostOptions) -> Result<(), ConfigError> {
        within("endpoint.clients_max", self.clients_max as u64, 0, 1_000_000)?;
        within("endpoint.memory_bytes_max", self.memory_bytes_max, 64 << 20, 1 << 40)?;
        if let Some(address) = &self.advertised_address {
            let limit = "must not have port 0 or a wildcard address";
            check(is_dialable(address), "endpoint.advertised_address", address, limit)?;
        }
        let Some(address) = self.listen_address else { return Ok(()) };
        let (field, is_allowed) = ("endpoint.listen_address", options.tls.is_some() || self.insecure);
        check(options.admin.enabled, field, address, "needs admin.enabled")?;
        check(is_allowed, field, address, "needs [tls], or endpoint.insecure on a network that you trust")
    }
}

/// How a host joins or founds a cluster, and the initial settings of a new cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ClusterOptions {
    /// Whether an empty host waits for its cluster, instead of founding a cluster when it bootstraps a group. Default:
    /// `true`.
    ///
    /// With `true`, you found the cluster once, with [`InitOptions::new_cluster`](crate::InitOptions::new_cluster) or
    /// [`Cluster::init_from_backup`](crate::Cluster::init_from_backup). The exception is a host on loopback that has no
    /// peers, gossip, advertised address, registry or custom transport. That host founds a cluster by itself when it
    /// bootstraps a group of one member.
    ///
    /// With `false` on all hosts, a group's initial members and their peers found a cluster once all of them are up and
    /// empty.
    /// **Use that only for tests and throwaway clusters:** hosts whose volumes are not mounted look empty too.
    pub strict: bool,
    /// Whether a new cluster balances the groups of its factories. Default: `true`.
    ///
    /// If so, this host balances the leaders of those groups with its peers. A cluster that this host founds also
    /// starts with the [policy](crate::Policy::balance) that moves replicas. A cluster with a data directory of release
    /// 0.1.4 or earlier does not count as new.
    pub balance: bool,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self { strict: true, balance: true }
    }
}

/// Admission control: a replica that stays overloaded refuses proposals and reads with
/// [`RequestError::Busy`](crate::RequestError::Busy), instead of queueing them until they time out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AdmissionOptions {
    /// The longest time that a replica may need to finish its pending requests, estimated from its recent rate. 0 means
    /// no limit. Keep the value well above the normal latency and below the requests' timeout. Default: 1,000 ms.
    /// Range: 0 to 600,000 ms.
    pub backlog_ms_max: u64,
}

impl Default for AdmissionOptions {
    fn default() -> Self {
        Self { backlog_ms_max: 1_000 }
    }
}

/// The recording of metrics, and the HTTP listener that serves `/metrics`, `/healthz` and `/readyz`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct MetricsOptions {
    /// The address of the listener, which has neither TLS nor authentication. Default: `None`, for no listener.
    pub listen_address: Option<SocketAddr>,
    /// Whether to record latencies, applied entries and request failures. With `false`, their metrics are not listed.
    /// The other metrics cost nothing per request, and are always available. Default: `true`.
    pub record_requests: bool,
    /// The latency at or above which a recorded request is logged as slow, with the time of each stage. Default:
    /// 250 ms.
    /// Maximum: 3,600,000 ms. 0 disables it.
    pub slow_request_ms: u64,
    /// The maximum number of open connections to the listener. A further connection replaces the oldest. Default: 32.
    /// Range: 4 to 1,024.
    pub connections_max: usize,
    /// The time from accepting a connection to closing it, in which the client must send its request and read the
    /// response. Default: 10,000 ms. Range: 10 to 600,000 ms.
    pub request_timeout_ms: u64,
}

impl Default for MetricsOptions {
    fn default() -> Self {
        Self {
            listen_address: None,
            record_requests: true,
            slow_request_ms: 250,
            connections_max: 32,
            request_timeout_ms: 10_000,
        }
    }
}

impl MetricsOptions {
    fn validate(&self) -> Result<(), ConfigError> {
        within("metrics.slow_request_ms", self.slow_request_ms, 0, 3_600_000)?;
        within("metrics.connections_max", self.connections_max as u64, 4, 1024)?;
        within("metrics.request_timeout_ms", self.request_timeout_ms, 10, 600_000)
    }
}

/// Queues and timeouts of the connections between hosts.
///
/// A full queue drops frames, and Raft sends their contents again. An empty queue accepts a frame of any size.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TransportOptions {
    /// The send queue for votes, acknowledgements and heartbeats, per peer. Default: 4 MiB. Range: 1 MiB to 64 GiB.
    pub control_queue_bytes_max: usize,
    /// The send queue for entries and forwarded proposals, per peer. Default: 32 MiB. Range: 1 MiB to 64 GiB.
    pub bulk_queue_bytes_max: usize,
    /// The send queue for snapshot chunks, per peer. Default: 4 MiB. Range: 1 MiB to 64 GiB.
    pub snapshot_queue_bytes_max: usize,
    /// The queue of received entries, per step worker. Control messages may use as much again. Default: 64 MiB, or 1/16
    /// of the process's memory limit if that is less, but at least 16 MiB. Range: 1 MiB to 64 GiB.
    pub receive_queue_bytes_max: usize,
    /// The time allowed for connecting and completing the handshake. Default: 5,000 ms. Range: 10 to 600,000 ms.
    pub handshake_timeout_ms: u64,
}

impl Default for TransportOptions {
    fn default() -> Self {
        Self {
            control_queue_bytes_max: tcp::CONTROL_QUEUE_BYTES_MAX,
            bulk_queue_bytes_max: tcp::BULK_QUEUE_BYTES_MAX,
            snapshot_queue_bytes_max: tcp::SNAPSHOT_QUEUE_BYTES_MAX,
            receive_queue_bytes_max: memory_limit::share(16, 16 << 20..=INBOX_BYTES_MAX as u64) as usize,
            handshake_timeout_ms: tcp::HANDSHAKE_MS_MAX,
        }
    }
}

/// How the journal is written. The journal's location and size are in [`NodeHostConfig`](crate::NodeHostConfig).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct JournalOptions {
    /// Whether to space small syncs up to 2 ms apart while syncs stall more than once a second. A CPU or I/O quota
    /// causes such stalls. Default: `true`.
    pub sync_pacing: bool,
}

impl Default for JournalOptions {
    fn default() -> Self {
        Self { sync_pacing: true }
    }
}

/// The resources of the RocksDB that holds the log store's checkpoints.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct RocksDbOptions {
    /// The cache of blocks, which serves followers that are far behind. Default: 8 MiB. Range: 1 MiB to 64 GiB.
    pub block_cache_bytes: usize,
    /// The memory for rows that are not yet flushed. Twice as much may be in use during a flush. Default: 40 MiB, or
    /// 1/32 of the process's memory limit if that is less, but at least 8 MiB. Range: 1 MiB to 64 GiB.
    pub write_buffer_bytes: usize,
    /// The maximum number of open files. Default: 256. Range: 32 to 2^20.
    pub open_files_max: u32,
}

impl Default for RocksDbOptions {
    fn default() -> Self {
        let RocksLimits { block_cache_bytes, write_buffer_bytes, open_files_max } = RocksLimits::default();
        let write_buffer_bytes = memory_limit::share(32, 8 << 20..=write_buffer_bytes as u64) as usize;
        Self { block_cache_bytes, write_buffer_bytes, open_files_max }
    }
}

impl RocksDbOptions {
    pub(crate) fn limits(&self) -> RocksLimits {
        let Self { block_cache_bytes, write_buffer_bytes, open_files_max } = *self;
        RocksLimits { block_cache_bytes, write_buffer_bytes, open_files_max }
    }
}

/// Leader balancing, and draining on close.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct LeadershipOptions {
    /// Whether this host balances the leaders of all its groups with its peers, until each host leads about equally
    /// many groups. With `false`, only the groups of factories are balanced, and only under
    /// [`cluster.balance`](ClusterOptions::balance). Groups with a
    /// [preferred leader](crate::GroupConfig::preferred_leader) are counted but not moved. The range store turns this
    /// setting on. Default: `false`.
    ///
    /// In each round, a host gives some of its leaders to every fit peer that leads fewer groups. Balancing moves
    /// neither replicas nor the catalog's leader, and may undo a `transfer_leader`. A group does not quiesce while the
    /// host of its preferred leader drains.
    pub balance: bool,
    /// The cooldown between two rounds of balancing. Each actual pause is random, up to twice this value.
    /// Default: 1,000 ms. Range: 100 to 3,600,000 ms.
    pub balance_interval_ms: u64,
    /// The percentage by which this host's number of leaders may exceed a peer's. A difference of one leader is always
    /// tolerated.
    /// Default: 5. Range: 0 to 1,000.
    pub balance_tolerance_percent: u32,
    /// The longest that [`NodeHost::close`](crate::NodeHost::close) spends moving leaders away; 0 to move none.
    /// Default: 1,000 ms. Range: 0 to 600,000 ms.
    pub close_drain_ms: u64,
}

impl Default for LeadershipOptions {
    fn default() -> Self {
        Self { balance: false, balance_interval_ms: 1_000, balance_tolerance_percent: 5, close_drain_ms: 1_000 }
    }
}

impl LeadershipOptions {
    pub(crate) fn validate(&self) -> Result<(), ConfigError> {
        within("leadership.balance_interval_ms", self.balance_interval_ms, 100, 3_600_000)?;
        within("leadership.balance_tolerance_percent", self.balance_tolerance_percent.into(), 0, 1_000)?;
        within("leadership.close_drain_ms", self.close_drain_ms, 0, 600_000)
    }
}
