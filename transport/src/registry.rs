//! Maps each [`HostId`] to an address. Logs and snapshots store only host IDs.

use longboat_raft::HostId;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

/// A callback for address changes. It returns `false` to unsubscribe.
pub type AddressWatcher = Box<dyn Fn(HostId) -> bool + Send + Sync>;

/// Maps host IDs to addresses. An unknown host is never dialled, and its connections are rejected.
///
/// The methods run on the host's network and worker threads. They must answer from memory, and must not call the host.
pub trait Registry: Send + Sync + 'static {
    /// The address that `host` listens on.
    fn resolve(&self, host: HostId) -> Option<SocketAddr>;

    /// All known hosts.
    fn hosts(&self) -> Vec<HostId>;

    /// Whether `host` is a peer, even if its address is not yet resolved. Default: whether it has an address.
    fn knows(&self, host: HostId) -> bool {
        self.resolve(host).is_some()
    }

    /// Subscribes to address changes. Optional: the transport also resolves the address on each connection attempt.
    fn watch(&self, watcher: AddressWatcher) {
        drop(watcher);
    }

    /// Called whenever `host` reconnects, so that a cached address can be refreshed in the background. Optional.
    fn refresh(&self, _host: HostId) {}

    /// Called after a failed connection attempt, so that the next one can use another address. Optional.
    fn connect_failed(&self, _host: HostId, _address: SocketAddr) {}
}

/// The subscribers of a registry.
#[derive(Default)]
pub(crate) struct Watchers(Mutex<Vec<AddressWatcher>>);

impl Watchers {
    pub(crate) fn add(&self, watcher: AddressWatcher) {
        self.0.lock().push(watcher);
    }

    pub(crate) fn notify(&self, host: HostId) {
        self.0.lock().retain(|watcher| watcher(host));
    }
}

/// A table of addresses that its owner may change at any time.
#[derive(Default)]
pub struct StaticRegistry {
    addresses: RwLock<BTreeMap<HostId, SocketAddr>>,
    watchers: Watchers,
}

impl StaticRegistry {
    /// A registry that knows these hosts.
    pub fn new(addresses: impl IntoIterator<Item = (HostId, SocketAddr)>) -> Self {
        Self { addresses: RwLock::new(addresses.into_iter().collect()), watchers: Watchers::default() }
    }

    /// Adds or changes a host's address. Existing connections move to the new address.
    pub fn set_peer_address(&self, host: HostId, address: SocketAddr) {
        let before = self.addresses.write().insert(host, address);
        if before != Some(address) {
            self.watchers.notify(host);
        }
    }

    /// Removes a host, closing its connections and rejecting new ones.
    pub fn remove_peer(&self, host: HostId) {
        if self.addresses.write().remove(&host).is_some() {
            self.watchers.notify(host);
        }
    }
}

impl Registry for StaticRegistry {
    fn hosts(&self) -> Vec<HostId> {
        self.addresses.read().keys().copied().collect()
    }

    fn resolve(&self, host: HostId) -> Option<SocketAddr> {
        self.addresses.read().get(&host).copied()
    }

    fn watch(&self, watcher: AddressWatcher) {
        self.watchers.add(watcher);
    }
}

impl fmt::Debug for StaticRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StaticRegistry").field(&*self.addresses.read()).finish()
    }
}
