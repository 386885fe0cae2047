//! Whether a host belongs to a cluster yet.

use super::HostShared;
use crate::config::SEATS_LEVEL;
use std::sync::atomic::Ordering;

impl HostShared {
    /// Whether the host is empty, and has neither founded nor joined a cluster. A cluster that an older release created
    /// may have no catalog. So if the host knows of a store from such a release, this is false until the upgrade is
    /// finalized.
    pub fn awaits_cluster(&self) -> bool {
        let is_in_older_cluster = || self.finalized_level() < SEATS_LEVEL && self.oldest_store_level() < SEATS_LEVEL;
        !(self.stores.timeline.is_established()
            || self.is_catalog_waived()
            || self.has_replicas()
            || is_in_older_cluster())
    }

    /// Whether the host stores a replica of an application's group. A joining replica counts once it knows its members.
    pub fn has_replicas(&self) -> bool {
        self.registry.has_begun(|group| !self.factories.is_catalog(group))
    }

    /// Lets the host start new groups without a catalog, as release 0.1.4 did, until it learns of a catalog. This is
    /// for simulations and Longboat's own tests.
    pub fn waive_catalog(&self) {
        self.waives_catalog.store(true, Ordering::SeqCst);
    }

    /// Whether [`Self::waive_catalog`] is in effect.
    pub fn is_catalog_waived(&self) -> bool {
        self.waives_catalog.load(Ordering::SeqCst) && !self.stores.timeline.is_established()
    }
}
