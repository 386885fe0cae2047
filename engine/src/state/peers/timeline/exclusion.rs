//! Excludes a store that has ranges, and has missed a rebuild of the catalog. The new catalog may know nothing of those
//! ranges, so the cluster may have given their keys to others.
//!
//! Invariant: such a store neither takes the new catalog's record nor reports to it. From the moment that it hears of that
//! catalog, it serves nothing and exchanges only statements.

use crate::state::HostShared;
use crate::state::peers::fencing::PeerFile;
use longboat_raft::{GroupId, HostId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// An empty file, which keeps the store excluded after a restart.
pub(super) const FILE: &str = "excluded";
const REASON: &str = "the catalog was rebuilt without this data directory, so other ranges may have the keys of its own; stop \
    the host, keep the directory, and see \"A host has missed a rebuild\" in docs/operate/lost-quorum.md";

/// One of the catalogs that a cluster has had.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogId {
    /// The cluster's ID.
    pub cluster: u128,
    /// A rebuild or a restore raises it.
    pub generation: u64,
    /// Only a rebuild changes it.
    pub group: GroupId,
}

#[derive(Default)]
struct Catalogs {
    established: Option<CatalogId>,
    /// All since the host opened, because one may be established after a concurrent rebuild has replaced it here.
    proposed: Vec<CatalogId>,
}

impl Catalogs {
    /// Two rebuilds that knew nothing of each other can have the same generation. Each side has then missed the other.
    fn have_missed(&self, theirs: CatalogId) -> bool {
        let is_replaced = |own: CatalogId| {
            own.cluster == theirs.cluster && own.generation <= theirs.generation && own.group != theirs.group
        };
        self.established.is_some_and(is_replaced) && !self.proposed.contains(&theirs)
    }
}

/// The catalogs that a store has accepted, and whether it has heard of one that excludes it.
pub struct Exclusion {
    catalogs: Mutex<Catalogs>,
    is_excluded: AtomicBool,
}

impl Exclusion {
    pub(super) fn open(file: &PeerFile) -> io::Result<Self> {
        Ok(Self { catalogs: Mutex::default(), is_excluded: AtomicBool::new(file.exists(FILE)?) })
    }

    /// Notes the store's durable records of its catalog, and of one that is being built.
    pub fn note_catalogs(&self, established: Option<CatalogId>, proposed: Option<CatalogId>) {
        let mut own = self.catalogs.lock();
        own.established = established;
        own.proposed.extend(proposed);
    }

    /// The established catalog, unless it is the cluster's first.
    pub(crate) fn later_catalog(&self) -> Option<CatalogId> {
        self.catalogs.lock().established.filter(|own| own.generation > 1)
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.is_excluded.load(SeqCst)
    }
}

impl HostShared {
    /// Stops the host if this catalog, which `peer` on its timeline uses, excludes it. Returns whether the host is excluded.
    pub fn hear_of_catalog(&self, peer: HostId, theirs: CatalogId) -> bool {
        let exclusion = &self.stores.timeline.exclusion;
        let has_missed = exclusion.catalogs.lock().have_missed(theirs);
        if has_missed && self.factories.has_ranges() {
            self.halt(&format!("host {peer} reports that {REASON}"));
            exclusion.is_excluded.store(true, SeqCst);
        }
        exclusion.is_excluded()
    }

    /// Blocks on the disk.
    pub(crate) fn record_exclusion(&self) -> io::Result<()> {
        self.stores.timeline.file.write(FILE, &[])
    }

    pub(crate) fn fail_as_excluded(&self) {
        self.stop_serving(REASON, || {
            tracing::error!(
                reason = self.lifecycle.failure(),
                "this host has missed a rebuild, and has stopped serving"
            )
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_rebuild_without_the_store_is_missed() {
        let id = |generation, group| CatalogId { cluster: 1, generation, group: GroupId(group) };
        for (proposed, theirs, is_missed) in [
            (vec![], id(2, 20), false),
            (vec![], id(1, 10), false),
            (vec![], id(3, 20), false),
            (vec![], CatalogId { cluster: 2, ..id(3, 30) }, false),
            (vec![id(3, 30)], id(3, 30), false),
            (vec![id(3, 30), id(4, 40)], id(3, 30), false),
            (vec![id(4, 40)], id(3, 30), true),
            (vec![], id(3, 30), true),
            (vec![], id(2, 21), true),
            (vec![id(3, 31)], id(3, 30), true),
            (vec![id(3, 30)], id(4, 40), true),
        ] {
            let own = Catalogs { established: Some(id(2, 20)), proposed };
            assert_eq!(own.have_missed(theirs), is_missed, "{:?} {theirs:?}", own.proposed);
            assert!(!Catalogs::default().have_missed(theirs));
        }
    }
}
