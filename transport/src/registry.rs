//! Maps each [`HostId`] to an address. Logs and snapshots store only host IDs, and frames never supply addresses.

use longboat_raft::HostId;
use parking_lot::{Mutex, RwLock};
use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;

/// A callback for address changes. It returns `false` to unsubscribe.
pub type AddressWatcher = Box<dyn Fn(HostId) -> bool + Send + Sync>;

/// Resolves host addresses. A host without an address is never dialled, and its connections are rejected.
pub trait Registry: Send + Sync + 'static {
    /// The address that `host` listens on.
    fn resolve(&self, host: HostId) -> Option<SocketAddr>;

    /// All hosts that have an address.
    fn hosts(&self) -> Vec<HostId>;

    /// Subscribes to address changes. Optional: the transport also resolves the address on each connection attempt.
    fn watch(&self, watcher: AddressWatcher) {
        drop(watcher);
    }
}

/// A table of addresses that its owner may change at any time.
#[derive(Default)]
pub struct StaticRegistry {
    addresses: RwLock<BTreeMap<HostId, SocketAddr>>,
    watchers: Mutex<Vec<AddressWatcher>>,
}

impl StaticRegistry {
    /// A registry that knows these hosts.
    pub fn new(addresses: impl IntoIterator<Item = (HostId, SocketAddr)>) -> Self {
        Self { addresses: RwLock::new(addresses.into_iter().collect()), watchers: Mutex::default() }
    }

    /// Adds or changes a host's address. Existing connections move to the new address.
    pub fn set_peer_address(&self, host: HostId, address: SocketAddr) {
        let before = self.addresses.write().insert(host, address);
        if before != Some(address) {
            self.tell(host);
        }
    }

    /// Removes a host, closing its connections and rejecting new ones.
    pub fn remove_peer(&self, host: HostId) {
        if self.addresses.write().remove(&host).is_some() {
            self.tell(host);
        }
    }

    fn tell(&self, host: HostId) {
        self.watchers.lock().retain(|watcher| watcher(host));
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
        self.watchers.lock().push(watcher);
    }
}

impl fmt::Debug for StaticRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("StaticRegistry").field(&*self.addresses.read()).finish()
    }
}
