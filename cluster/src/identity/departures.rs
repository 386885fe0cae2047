//! The hosts that have left the cluster or are leaving it, by all the records that say so.

use crate::rpc::Rpc;
use longboat_engine::STORE_NOT_KNOWN;
use longboat_raft::{HostId, StoreId};
use std::collections::BTreeSet;

/// The hosts that have left or are leaving, combined from four sources: the retirements that gossip spreads, the bans
/// of recoveries, the catalog's host states and the caller's decommissions.
#[derive(Default)]
pub(crate) struct Departures {
    retired: BTreeSet<HostId>,
    lost: BTreeSet<HostId>,
    /// The banned stores of the lost hosts that this host has never met.
    unmet: Vec<(HostId, StoreId)>,
    leaving: BTreeSet<HostId>,
}

impl Departures {
    /// What this host knows without asking.
    pub(crate) fn known_to(rpc: &Rpc) -> Self {
        let retired = rpc.directory().into_iter().filter(|entry| entry.retired).map(|entry| entry.host).collect();
        let (host, mut unmet) = (rpc.host(), rpc.host().stores.recoveries.bans());
        unmet.retain(|(lost, store)| !store.is_zero() && host.last_store_of(*lost).is_zero());
        Self { retired, lost: host.banned_hosts(), unmet, leaving: BTreeSet::new() }
    }

    /// Adds the stores that the catalog records. A lost host that the local host has never met may be back with a new
    /// store.
    pub(crate) fn add_stores(&mut self, store_of: impl Fn(HostId) -> Option<StoreId>) {
        for (host, _) in &self.unmet {
            let is_new =
                |store| ![StoreId::ZERO, STORE_NOT_KNOWN].contains(&store) && !self.unmet.contains(&(*host, store));
            if store_of(*host).is_some_and(is_new) {
                self.lost.remove(host);
            }
        }
    }

    pub(crate) fn add_retired(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        self.retired.extend(hosts);
    }

    pub(crate) fn add_leaving(&mut self, hosts: impl IntoIterator<Item = HostId>) {
        self.leaving.extend(hosts);
    }

    pub(crate) fn is_retired(&self, host: HostId) -> bool {
        self.retired.contains(&host)
    }

    /// Whether a recovery has declared `host` lost.
    pub(crate) fn is_lost(&self, host: HostId) -> bool {
        self.lost.contains(&host)
    }

    /// Whether an operator has said that `host` will not return.
    pub(crate) fn has_left(&self, host: HostId) -> bool {
        self.is_retired(host) || self.is_lost(host)
    }

    /// Whether `host` has neither left nor begun to leave.
    pub(crate) fn stays(&self, host: HostId) -> bool {
        !self.has_left(host) && !self.leaving.contains(&host)
    }
}
