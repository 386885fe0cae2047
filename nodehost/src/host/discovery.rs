//! Sets up a host's DNS resolution and gossip, and lists the hosts that it knows.

use super::network::{Network, NetworkParts};
use super::{NodeHost, OpenError};
use crate::{DiscoveryOptions, NodeHostConfig, StoreError};
use longboat_cluster::controller::UndoAddress;
use longboat_cluster::rpc::HostEntry;
use longboat_engine::{HostShared, PeerFile};
use longboat_raft::{HostId, StoreId};
use longboat_transport::discovery::{
    Address, AddressSource, Directory, ENCODED_BYTES_MAX, Labels, SystemResolver, Table,
};
use longboat_transport::tcp::gossip::{DiscoveryError, GossipConfig, GossipStore};
use longboat_transport::{LinkFault, Registry, TcpTransport, Transport};
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The name of the file in the data directory that stores the table of hosts learned by gossip.
const FILE: &str = "hosts";

/// A host as the local host knows it. Returned by [`NodeHost::hosts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct KnownHost {
    /// The host's ID.
    #[serde(with = "crate::config::ids_serde::host")]
    pub host: HostId,
    /// The address in use. `None` for a host that was removed with `retire_host`, and for a host that only a custom
    /// transport knows.
    pub address: Option<Address>,
    /// Where `address` comes from.
    pub source: Option<AddressSource>,
    /// The host's zone. The zone and the metadata arrive by gossip, shortly after the address of a new host.
    pub zone: Option<String>,
    /// The application's data about the host.
    pub metadata: BTreeMap<String, String>,
    /// The store that owns the host ID, if known. It is serialized as a decimal string.
    #[serde(serialize_with = "optional_store")]
    pub store: Option<StoreId>,
    /// Whether the local host has a working connection to this host. Always true for the local host.
    pub connected: bool,
    /// Whether the host is [retired](NodeHost::retire_host).
    pub retired: bool,
    /// Another store that has claimed this host ID within the last minute.
    pub conflict: Option<HostConflict>,
}

/// A process that uses a known host ID with another store at another address. See [`NodeHost::approve_store`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct HostConflict {
    /// The store ID of the process, serialized as a decimal string.
    #[serde(serialize_with = "store")]
    pub store: StoreId,
    /// The address that the process advertises.
    pub address: Address,
}

/// Serializes a store ID as text, because many JSON readers cannot hold 128 bits.
fn store<S: Serializer>(store: &StoreId, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(store)
}

fn optional_store<S: Serializer>(store: &Option<StoreId>, serializer: S) -> Result<S::Ok, S::Error> {
    store.map(|store| store.to_string()).serialize(serializer)
}

/// The addresses of a host's peers, and what it publishes about itself.
pub(super) struct Discovery {
    pub(super) directory: Arc<Directory>,
    options: DiscoveryOptions,
    labels: Labels,
}

impl Discovery {
    /// Lists the known hosts for the cluster layer, which outlives the transport and must not keep it open.
    pub(super) fn lister(&self, local: HostId, network: &Network) -> impl Fn() -> Vec<HostEntry> + use<> {
        let (directory, labels) = (Arc::clone(&self.directory), self.labels.clone());
        let (tcp, custom) = match network {
            Network::Tcp(tcp) => (Arc::downgrade(tcp), Weak::new()),
            Network::Custom(adapter, _) => (Weak::new(), Arc::downgrade(adapter)),
        };
        move || {
            let (table, conflicts) = tcp.upgrade().map(|tcp| tcp.gossiped()).unwrap_or_default();
            let mut hosts: BTreeSet<_> = directory.hosts().into_iter().chain([local]).collect();
            hosts.extend(table.retired());
            // A custom transport may know of a host only because it has received frames from that host.
            if let Some(custom) = custom.upgrade() {
                hosts.extend(custom.senders().into_keys().filter(|host| custom.knows(*host)));
            }
            let entry = |host| {
                let labels = table.get(host).map(|record| &record.labels).or((host == local).then_some(&labels));
                let zone = labels.and_then(Labels::zone).map(str::to_owned);
                let claimed_at =
                    conflicts.iter().find(|claim| claim.host == host).map(|claim| claim.address.to_string());
                let own = tcp.upgrade().filter(|_| host == local);
                let awaited_seeds = own.as_ref().and_then(|tcp| tcp.awaited_seeds());
                let is_refused = own.is_some_and(|tcp| tcp.is_retired());
                HostEntry {
                    host,
                    zone,
                    retired: table.retired().contains(&host),
                    claimed_at,
                    awaited_seeds,
                    is_refused,
                }
            };
            hosts.into_iter().map(entry).collect()
        }
    }

    /// Registers the static peers.
    pub(super) fn new(
        config: &NodeHostConfig,
        options: &DiscoveryOptions,
        parts: &NetworkParts,
    ) -> Result<Self, OpenError> {
        options.validate_for(config)?;
        let resolver = parts.resolver.clone().unwrap_or_else(|| Arc::new(SystemResolver));
        let directory = Arc::new(Directory::new(config.host_id, resolver, parts.registry.clone()));
        config.peers.iter().for_each(|(host, address)| directory.set_static(*host, (*address).into()));
        options.peers.iter().for_each(|(host, address)| directory.set_static(*host, address.clone()));
        Ok(Self { directory, options: options.clone(), labels: options.labels()? })
    }

    /// Reads the stored table of gossiped hosts, if gossip is on.
    pub(super) fn load(&self, file: &PeerFile) -> Result<Option<Table>, StoreError> {
        self.options.gossip.then(|| read_table(file)).transpose()
    }

    /// Starts gossip from the table that [`Self::load`] returned.
    pub(super) fn start(
        &self,
        transport: &Arc<TcpTransport>,
        table: Table,
        file: PeerFile,
        host: &Arc<HostShared>,
    ) -> io::Result<()> {
        let config = GossipConfig {
            address: self.advertised(transport.local_address()),
            labels: self.labels.clone(),
            seeds: self.options.seeds.clone(),
            interval: Duration::from_millis(self.options.gossip_interval_ms),
            insecure: self.options.insecure,
        };
        transport.start_gossip(config, Arc::clone(&self.directory), table, Store { file, host: Arc::downgrade(host) })
    }

    fn advertised(&self, listening: SocketAddr) -> Address {
        self.options.advertised_address.clone().unwrap_or_else(|| listening.into())
    }
}

struct Store {
    file: PeerFile,
    host: Weak<HostShared>,
}

impl GossipStore for Store {
    fn save(&self, bytes: &[u8]) -> io::Result<()> {
        let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", self.file.path(FILE).display()));
        self.file.write(FILE, bytes).map_err(with_path)
    }

    fn last_store(&self, host: HostId) -> Option<StoreId> {
        self.host.upgrade()?.stores.standing(host).map(|standing| standing.store)
    }
}

/// Reads the stored table of gossiped hosts, which is empty if there is no file.
pub(crate) fn read_table(file: &PeerFile) -> Result<Table, StoreError> {
    let table = match file.read_bytes(FILE, ENCODED_BYTES_MAX as u64) {
        Ok(bytes) => bytes.map_or_else(|| Some(Table::default()), |bytes| Table::from_file(&bytes)),
        Err(error) if error.kind() == io::ErrorKind::InvalidData => None,
        Err(error) => {
            return Err(io::Error::new(error.kind(), format!("{}: {error}", file.path(FILE).display())).into());
        }
    };
    let remedy = "is corrupt or has an unknown version; delete it, and the host learns the table from its seeds";
    table.ok_or_else(|| StoreError::Corrupt(format!("{} {remedy}", file.path(FILE).display())))
}

impl NodeHost {
    /// Returns all known hosts, including this host and retired hosts, ordered by ID. Does not block.
    pub fn hosts(&self) -> Vec<KnownHost> {
        let (discovery, local) = (&self.inner.discovery, self.inner.shared.config.host);
        let (table, conflicts) = self.inner.transport.tcp().map(|tcp| tcp.gossiped()).unwrap_or_default();
        let mut hosts: BTreeSet<_> = discovery.directory.hosts().into_iter().chain([local]).collect();
        hosts.extend(table.retired().iter().chain(conflicts.iter().map(|claim| &claim.host)));
        hosts.extend(self.inner.transport.unlisted_hosts());
        let describe = |host| {
            let (record, is_local) = (table.get(host), host == local);
            let (route, store) = if is_local {
                (Some((discovery.advertised(self.local_address()), AddressSource::Local)), Some(self.inner.store))
            } else {
                (discovery.directory.address(host), record.map(|record| record.store).or_else(|| self.peer_store(host)))
            };
            let (address, source) = route.unzip();
            let labels = record.map(|record| &record.labels).or(is_local.then_some(&discovery.labels));
            let conflict = conflicts.iter().find(|claim| claim.host == host);
            KnownHost {
                host,
                address,
                source,
                zone: labels.and_then(Labels::zone).map(str::to_owned),
                metadata: labels.map(Labels::metadata).cloned().unwrap_or_default(),
                store,
                connected: is_local || self.inner.transport.is_connected(host),
                retired: table.retired().contains(&host),
                conflict: conflict.map(|claim| HostConflict { store: claim.store, address: claim.address.clone() }),
            }
        };
        hosts.into_iter().map(describe).collect()
    }

    /// Whether this host has learned of other hosts from its seeds, but none of those hosts has connected back. This
    /// happens before the host's store is approved.
    pub(super) fn awaits_admission(&self) -> bool {
        let Some(tcp) = self.inner.transport.tcp() else { return false };
        let ((table, _), local) = (tcp.gossiped(), self.inner.shared.config.host);
        let mut peers = table.records().map(|record| record.host).filter(|host| *host != local).peekable();
        !self.inner.discovery.options.seeds.is_empty()
            && peers.peek().is_some()
            && !peers.any(|host| tcp.is_connected_both_ways(host))
    }

    /// Whether this host knows another host, or can learn of one by gossip.
    pub(super) fn may_have_peers(&self) -> bool {
        self.inner.discovery.options.gossip || self.inner.node.hosts().len() > 1
    }

    /// Explains why this host has no working peer although some peers respond, and gives the remedy.
    pub(crate) fn disconnection(&self) -> Option<String> {
        let (tcp, (own, peers)) = (
            self.inner.transport.tcp()?,
            self.hosts().into_iter().partition::<Vec<_>, _>(|known| known.host == self.id()),
        );
        if peers.iter().any(|peer| tcp.is_connected_both_ways(peer.host)) {
            return None;
        }
        let faults = peers.iter().filter_map(|peer| Some((peer.host, tcp.link_fault(peer.host)?)));
        let Some((peer, fault)) = faults.min_by_key(|(_, fault)| *fault != LinkFault::NoDialBack) else {
            let seeds =
                tcp.awaited_seeds().filter(|seeds| !seeds.may_be_first || self.inner.shared.awaits_cluster())?;
            return Some(format!("this host is refused by its seed {}", seeds.refusal()?));
        };
        let mut cause = format!("host {peer} {fault}");
        if let Some(address) =
            own.first().and_then(|own| own.address.as_ref()).filter(|_| fault == LinkFault::NoDialBack)
        {
            let owner = peers.iter().find(|peer| peer.address.as_ref() == Some(address));
            let owner = owner.map(|owner| format!(", the address of host {}", owner.host)).unwrap_or_default();
            cause += &format!(": this host advertises {address}{owner}, and listens at {}", self.local_address());
        }
        Some(format!("{cause}; {}", fault.remedy()))
    }

    /// Why a peer that responds has no working connection.
    pub(crate) fn link_fault(&self, peer: HostId) -> Option<LinkFault> {
        self.inner.transport.link_fault(peer)
    }

    /// Like [`NodeHost::set_peer_address`], but also takes a DNS name. Does not block: the name is resolved in the
    /// background, and again on every reconnect.
    ///
    /// The change is not persisted, so also update [`DiscoveryOptions::peers`].
    pub fn set_peer(&self, host: HostId, address: Address) {
        self.inner.discovery.directory.set_static(host, address);
        self.inner.transport.connect(host);
    }

    /// Replaces the [metadata](DiscoveryOptions::metadata) that this host gossips, until it restarts.
    ///
    /// # Errors
    /// Fails if gossip is off, the metadata exceeds its limits, or this host is closed or was removed with
    /// `retire_host`.
    pub fn set_host_metadata(&self, metadata: BTreeMap<String, String>) -> Result<(), DiscoveryError> {
        self.starter().ok_or(DiscoveryError::Closed)?;
        self.gossip()?.set_metadata(metadata)
    }

    /// Removes a host from the cluster. **No host that gossips accepts its ID again**, even at a static address.
    ///
    /// First remove the host's replicas from all groups, because this call can check only the groups that run here.
    /// Make the call on any one other host. The call blocks until the change is durable on that host, and gossip then
    /// spreads the change. Repeating the call is harmless.
    ///
    /// # Errors
    /// Fails if gossip is off, or `host` is unknown, is this host, or is a member of a group that runs here. Also fails
    /// if the table of known hosts cannot be written to disk.
    pub fn retire_host(&self, host: HostId) -> Result<(), DiscoveryError> {
        let _directory_lock = self.starter().ok_or(DiscoveryError::Closed)?;
        if host == self.inner.shared.config.host || self.inner.shared.peers.sharing().contains(&host) {
            return Err(DiscoveryError::InUse(host));
        }
        self.gossip()?.retire_host(host)
    }

    /// Gives a host ID to a new store at a new address. **This fences the replicas of its previous store for good.**
    ///
    /// Use this method after a host has lost its data directory and also moved. Start that host, and make the call on
    /// any one host that lists it as a [`KnownHost::conflict`]. The call blocks until the change is durable on the
    /// called host, and gossip then spreads the change.
    ///
    /// # Errors
    /// Fails if gossip is off, `host` was removed with `retire_host`, no process with `store` has claimed the ID
    /// `host`, or the table of known hosts cannot be written to disk.
    pub fn approve_store(&self, host: HostId, store: StoreId) -> Result<(), DiscoveryError> {
        let _directory_lock = self.starter().ok_or(DiscoveryError::Closed)?;
        self.gossip()?.approve_store(host, store)
    }

    /// This host's part of [`Cluster::replace_host`](crate::Cluster::replace_host).
    pub(super) fn admit_replacement(
        &self,
        host: HostId,
        address: Option<Address>,
    ) -> Result<Option<UndoAddress>, crate::ClusterError> {
        let Some(known) = self.hosts().into_iter().find(|known| known.host == host) else { return Ok(None) };
        let address = address.filter(|address| Some(address) != known.address.as_ref());
        if let Some(old) = known.address.as_ref().filter(|_| known.connected && address.is_some()) {
            return Err(crate::ClusterError::Invalid(format!(
                "host {host} is still connected at {old}; stop it first"
            )));
        }
        match (address, known.conflict.filter(|_| !known.connected)) {
            (Some(address), _) => {
                self.set_peer(host, address);
                let former = known.address.filter(|_| known.source == Some(AddressSource::Static));
                let directory = Arc::clone(&self.inner.discovery.directory);
                return Ok(Some(Box::new(move || match former {
                    Some(former) => directory.set_static(host, former),
                    None => directory.remove_static(host),
                })));
            }
            (None, Some(claim)) => self
                .approve_store(host, claim.store)
                .map_err(|error| crate::ClusterError::Failed { host: self.id(), reason: error.to_string() })?,
            (None, None) => {}
        }
        Ok(None)
    }

    fn gossip(&self) -> Result<&Arc<TcpTransport>, DiscoveryError> {
        self.inner.transport.tcp().ok_or(DiscoveryError::GossipOff)
    }
}
