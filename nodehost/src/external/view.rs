//! What an external client has learned from the lists of hosts (*listings*) that hosts send it. This module uses no
//! sockets or threads, so the simulator can run it.

use super::Identity;
use super::listing::{ListHosts, Listing};
use crate::{Address, ClusterId};
use longboat_cluster::rpc::{Losses, Requester};
use longboat_raft::HostId;
use parking_lot::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

/// The client keeps this many lists of hosts, so that one partial list cannot hide a host.
const LISTINGS_KEPT: usize = 3;

/// The cluster, as one connection knows it.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// The cluster ID that the application requires, if any.
    expected: Option<ClusterId>,
    identity: Mutex<Option<Identity>>,
    /// The most recently received lists of hosts, with the newest last.
    listings: RwLock<VecDeque<Listing>>,
    /// The last endpoint of every host that was ever listed. These endpoints are kept because the list from a host that
    /// is cut off or retired omits the other hosts.
    learned: Mutex<BTreeMap<HostId, Address>>,
}

impl ClusterView {
    pub(super) fn new(expected: Option<ClusterId>) -> Self {
        Self { expected, ..Self::default() }
    }

    /// Asks `host` for its list of the cluster's hosts. The view stays unchanged if the host does not answer.
    ///
    /// # Errors
    /// As [`ClusterView::bind`].
    pub async fn list(&self, rpc: &Requester, host: HostId, timeout: Duration) -> Result<(), String> {
        let Ok(Some(listing)) = rpc.ask(host, &ListHosts, timeout).await else { return Ok(()) };
        self.bind(listing.identity)?;
        let endpoints = listing.hosts.iter().filter_map(|(host, address)| Some((*host, address.clone()?)));
        self.learned.lock().extend(endpoints);
        let mut listings = self.listings.write();
        listings.push_back(listing);
        if listings.len() > LISTINGS_KEPT {
            listings.pop_front();
        }
        Ok(())
    }

    /// Records which cluster a host serves, and on which timeline (the history of its data since the last offline
    /// restore).
    ///
    /// # Errors
    /// Says why the client must not use that host.
    pub fn bind(&self, other: Identity) -> Result<(), String> {
        let mut bound = self.identity.lock();
        let mut identity = bound.unwrap_or(Identity { cluster: self.expected, ..other });
        identity.bind(other).map(|()| *bound = Some(identity))
    }

    /// Whether any host has sent its list of the cluster's hosts.
    pub fn has_listing(&self) -> bool {
        !self.listings.read().is_empty()
    }

    /// The hosts that appear in the most recently received lists of the cluster's hosts.
    pub fn hosts(&self) -> BTreeSet<HostId> {
        self.listings.read().iter().flat_map(|listing| listing.hosts.keys().copied()).collect()
    }

    /// The highest finalized feature level that was reported with the most recently received lists of hosts.
    pub fn finalized_level(&self) -> u32 {
        self.listings.read().iter().map(|listing| listing.finalized_level).max().unwrap_or(0)
    }

    /// The highest counts of catalog rebuilds and lost stores that a recent list of hosts has reported.
    pub fn losses(&self) -> Losses {
        self.listings.read().iter().map(|listing| listing.losses).max().unwrap_or_default()
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.identity.lock().and_then(|identity| identity.cluster)
    }

    pub(super) fn learned_endpoints(&self) -> BTreeMap<HostId, Address> {
        self.learned.lock().clone()
    }
}
