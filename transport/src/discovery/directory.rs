//! The [`Registry`] of a host, which combines all sources of addresses.
//!
//! Invariants: a retired host has no address. Otherwise a static address takes precedence over the application's
//! registry, and that registry over gossip. The routes are unlocked while a watcher or the application's registry is
//! called.

use super::Address;
use super::names::{Endpoint, Lookups, Resolver};
use crate::registry::{AddressWatcher, Registry, Watchers};
use longboat_raft::HostId;
use parking_lot::RwLock;
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

/// Where a host's address comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum AddressSource {
    /// The local host's advertised address.
    Local,
    /// The configuration, or a call that sets a peer's address.
    Static,
    /// The application's [`Registry`].
    Registry,
    /// The host has advertised the address by gossip.
    Gossip,
}

/// The addresses of a host's peers.
pub struct Directory {
    lookups: Arc<Lookups>,
    custom: Option<Arc<dyn Registry>>,
    routes: RwLock<Routes>,
    watchers: Arc<Watchers>,
}

#[derive(Default)]
struct Routes {
    fixed: Endpoints,
    gossiped: Endpoints,
    retired: BTreeSet<HostId>,
}

type Endpoints = BTreeMap<HostId, Arc<Endpoint>>;

enum Route<'a> {
    Static(Arc<Endpoint>),
    Custom(&'a dyn Registry),
    Gossip(Arc<Endpoint>),
}

impl Directory {
    /// An empty directory for `host`, which also consults the application's registry if there is one.
    pub fn new(host: HostId, resolver: Arc<dyn Resolver>, custom: Option<Arc<dyn Registry>>) -> Self {
        let watchers = Arc::<Watchers>::default();
        if let Some(custom) = &custom {
            let watchers = Arc::downgrade(&watchers);
            custom.watch(Box::new(move |host| watchers.upgrade().map(|watchers| watchers.notify(host)).is_some()));
        }
        Self { lookups: Lookups::new(host, resolver), custom, routes: RwLock::default(), watchers }
    }

    /// Adds or changes a static address. Existing connections move to it.
    pub fn set_static(&self, host: HostId, address: Address) {
        self.set(host, address, |routes| &mut routes.fixed);
    }

    /// Removes a static address. Unless another source knows the host, its connections are closed.
    pub fn remove_static(&self, host: HostId) {
        let removed = self.routes.write().fixed.remove(&host);
        if removed.is_some() {
            self.watchers.notify(host);
        }
    }

    /// The address in use for `host`, and its source.
    pub fn address(&self, host: HostId) -> Option<(Address, AddressSource)> {
        match self.route(host)? {
            Route::Static(endpoint) => Some((endpoint.address().clone(), AddressSource::Static)),
            Route::Custom(registry) => Some((registry.resolve(host)?.into(), AddressSource::Registry)),
            Route::Gossip(endpoint) => Some((endpoint.address().clone(), AddressSource::Gossip)),
        }
    }

    pub(crate) fn set_gossiped(&self, host: HostId, address: Address) {
        self.set(host, address, |routes| &mut routes.gossiped);
    }

    pub(crate) fn retire(&self, host: HostId) {
        let mut routes = self.routes.write();
        routes.retired.insert(host);
        routes.gossiped.remove(&host);
        drop(routes);
        self.watchers.notify(host);
    }

    /// Whether `host` has an address that gossip cannot change.
    pub(crate) fn is_pinned(&self, host: HostId) -> bool {
        matches!(self.route(host), Some(Route::Static(_) | Route::Custom(_)))
    }

    pub(crate) fn lookups(&self) -> &Arc<Lookups> {
        &self.lookups
    }

    fn set(&self, host: HostId, address: Address, source: fn(&mut Routes) -> &mut Endpoints) {
        let mut routes = self.routes.write();
        let endpoints = source(&mut routes);
        if endpoints.get(&host).is_some_and(|known| *known.address() == address) {
            return;
        }
        let watchers = Arc::clone(&self.watchers);
        endpoints.insert(host, self.lookups.endpoint(address, move || watchers.notify(host)));
        drop(routes);
        self.watchers.notify(host);
    }

    fn route(&self, host: HostId) -> Option<Route<'_>> {
        let routes = self.routes.read();
        if routes.retired.contains(&host) {
            return None;
        }
        let (fixed, gossiped) = (routes.fixed.get(&host).cloned(), routes.gossiped.get(&host).cloned());
        drop(routes);
        let custom = || self.custom.as_deref().filter(|custom| custom.knows(host)).map(Route::Custom);
        fixed.map(Route::Static).or_else(custom).or(gossiped.map(Route::Gossip))
    }
}

impl Registry for Directory {
    fn resolve(&self, host: HostId) -> Option<SocketAddr> {
        match self.route(host)? {
            Route::Static(endpoint) | Route::Gossip(endpoint) => endpoint.current(),
            Route::Custom(registry) => registry.resolve(host),
        }
    }

    fn hosts(&self) -> Vec<HostId> {
        let mut hosts: BTreeSet<_> = self.custom.iter().flat_map(|custom| custom.hosts()).collect();
        let routes = self.routes.read();
        hosts.extend(routes.fixed.keys().chain(routes.gossiped.keys()));
        hosts.difference(&routes.retired).copied().collect()
    }

    fn knows(&self, host: HostId) -> bool {
        self.route(host).is_some()
    }

    fn watch(&self, watcher: AddressWatcher) {
        self.watchers.add(watcher);
    }

    fn refresh(&self, host: HostId) {
        match self.route(host) {
            Some(Route::Static(endpoint) | Route::Gossip(endpoint)) => endpoint.refresh(),
            Some(Route::Custom(registry)) => registry.refresh(host),
            None => {}
        }
    }

    fn connect_failed(&self, host: HostId, address: SocketAddr) {
        match self.route(host) {
            Some(Route::Static(endpoint) | Route::Gossip(endpoint)) => endpoint.failed(address),
            Some(Route::Custom(registry)) => registry.connect_failed(host, address),
            None => {}
        }
    }
}

impl fmt::Debug for Directory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Directory").finish_non_exhaustive()
    }
}
