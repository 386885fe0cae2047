//! The settings for names and gossip: defaults and validation.

use crate::config::options::HostOptions;
use crate::config::{ConfigError, NodeHostConfig, within};
use longboat_raft::HostId;
use longboat_transport::discovery::{Address, LabelError, Labels};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const SEEDS_MAX: usize = 64;

/// How a host finds its peers, and what it tells them about itself.
///
/// # Examples
/// ```
/// # use longboat::*;
/// let mut options = HostOptions::default();
/// options.discovery.gossip = true;
/// options.discovery.seeds = vec!["seed.example.com:7000".parse()?];
/// options.discovery.advertised_address = Some("host-4.example.com:7000".parse()?);
/// options.tls = Some(TlsOptions::in_dir("tls", HostId(4)));
/// options.validate()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct DiscoveryOptions {
    /// Static peers, like [`NodeHostConfig::peers`], whose addresses may also be DNS names. A host must not be in both
    /// maps. Default: empty. Host IDs and ports must not be 0.
    #[serde(with = "crate::config::ids_serde::peers")]
    pub peers: BTreeMap<HostId, Address>,
    /// Whether to exchange addresses, zones and metadata with other hosts. Needs TLS or `insecure`. Default: `false`.
    pub gossip: bool,
    /// The addresses of some hosts that gossip, which may include this host. If a name resolves to several addresses,
    /// all of them are contacted. Needs `gossip`. Default: empty. At most 64 seeds, none with port 0 or a wildcard
    /// address.
    pub seeds: Vec<Address>,
    /// The address at which peers reach this host. Default: `None`, which means the address that it listens on. With
    /// `gossip`, it must be set if the host listens on `0.0.0.0` or `[::]`. Must not have port 0 or a wildcard address.
    pub advertised_address: Option<Address>,
    /// The host's failure domain, for rebalancing and the application. Default: `None`. Range: 1 to 64 bytes, without
    /// control characters.
    pub zone: Option<String>,
    /// The application's data about this host. [`set_host_metadata`](crate::NodeHost::set_host_metadata) replaces it at
    /// runtime. Default: empty. At most 32 entries and 1,024 bytes of keys and values, without control characters.
    pub metadata: BTreeMap<String, String>,
    /// The time between two rounds of gossip. Default: 1,000 ms. Range: 10 to 60,000 ms.
    pub gossip_interval_ms: u64,
    /// Allows gossip over plaintext connections, so that anyone who reaches the port can join. Default: `false`.
    pub insecure: bool,
}

impl Default for DiscoveryOptions {
    fn default() -> Self {
        Self {
            peers: BTreeMap::new(),
            gossip: false,
            seeds: Vec::new(),
            advertised_address: None,
            zone: None,
            metadata: BTreeMap::new(),
            gossip_interval_ms: 1_000,
            insecure: false,
        }
    }
}

fn invalid<T>(field: &'static str, value: impl ToString, limit: impl ToString) -> Result<T, ConfigError> {
    Err(ConfigError { field, value: value.to_string(), limit: limit.to_string() })
}

pub(crate) fn is_dialable(address: &Address) -> bool {
    address.port() != 0 && !address.socket_addr().is_some_and(|at| at.ip().to_canonical().is_unspecified())
}

impl DiscoveryOptions {
    /// Checks these settings as part of `options`.
    pub(crate) fn validate(&self, options: &HostOptions) -> Result<(), ConfigError> {
        const DIALABLE: &str = "must not have port 0 or a wildcard address";
        if let Some((id, address)) = self.peers.iter().find(|(id, address)| id.is_zero() || address.port() == 0) {
            return invalid("discovery.peers", format!("{id}={address}"), "a peer's host ID and port must not be zero");
        }
        if self.seeds.len() > SEEDS_MAX {
            let limit = format!("must have at most {SEEDS_MAX}");
            return invalid("discovery.seeds", format!("{} addresses", self.seeds.len()), limit);
        }
        if let Some(seed) = self.seeds.iter().find(|seed| !is_dialable(seed)) {
            return invalid("discovery.seeds", seed, DIALABLE);
        }
        if let Some(address) = self.advertised_address.as_ref().filter(|address| !is_dialable(address)) {
            return invalid("discovery.advertised_address", address, DIALABLE);
        }
        if !self.gossip && !self.seeds.is_empty() {
            return invalid("discovery.gossip", false, "must be true to use discovery.seeds");
        }
        if self.gossip && !self.insecure && options.tls.is_none() {
            let limit = "needs TLS, or discovery.insecure to let anyone who reaches the port join";
            return invalid("discovery.gossip", true, limit);
        }
        self.labels()?;
        within("discovery.gossip_interval_ms", self.gossip_interval_ms, 10, 60_000)
    }

    /// Checks the discovery settings whose validity depends on the host's configuration.
    pub(crate) fn validate_for(&self, host: &NodeHostConfig) -> Result<(), ConfigError> {
        if let Some((id, address)) = self.peers.iter().find(|(id, _)| host.peers.contains_key(id)) {
            return invalid("discovery.peers", format!("{id}={address}"), "this host is also in host.peers");
        }
        if self.gossip && self.advertised_address.is_none() && host.listen_address.ip().to_canonical().is_unspecified()
        {
            let limit = format!("must be set, because peers cannot dial the listen address {}", host.listen_address);
            return invalid("discovery.advertised_address", "empty", limit);
        }
        Ok(())
    }

    pub(crate) fn labels(&self) -> Result<Labels, ConfigError> {
        Labels::new(self.zone.clone(), self.metadata.clone()).or_else(|error| match error {
            LabelError::Zone => invalid("discovery.zone", "invalid", error),
            LabelError::Metadata => invalid("discovery.metadata", "invalid", error),
        })
    }
}
