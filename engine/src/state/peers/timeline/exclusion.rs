//! Excludes a store that has ranges, and has missed a rebuild of the catalog. The new catalog may know nothing of those
//! ranges, so the cluster may have given their keys to others.
//!
//! Invariants:
//! - Such a store neither takes the new catalog's record nor reports to it. From the moment that it hears of that catalog,
//!   it serves nothing and exchanges only statements.
//! - An operator can let it rejoin, for one start and one catalog. On disk it stays excluded until that has its groups.

use crate::state::HostShared;
use crate::state::peers::fencing::PeerFile;
use longboat_raft::{GroupId, HostId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// An empty file, which keeps the store excluded after a restart.
const EXCLUDED: &str = "excluded";
/// The file with which an operator lets it rejoin.
const REJOIN: &str = "rejoin";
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

impl CatalogId {
    /// Two rebuilds that knew nothing of each other can have the same generation. Each then replaces the other.
    fn is_replaced_by(self, other: Self) -> bool {
        self.cluster == other.cluster && self.generation <= other.generation && self.group != other.group
    }
}

#[derive(Default)]
struct Catalogs {
    established: Option<CatalogId>,
    /// All since the host opened, because one may be established after a concurrent rebuild has replaced it here.
    proposed: Vec<CatalogId>,
    rejoin: Option<Rejoin>,
}

/// An operator's permission to take a catalog that the store has missed.
struct Rejoin {
    /// The first one that it has heard of.
    target: Option<CatalogId>,
}

impl Catalogs {
    fn have_missed(&self, theirs: CatalogId) -> bool {
        self.established.is_some_and(|own| own.is_replaced_by(theirs)) && !self.proposed.contains(&theirs)
    }

    /// Returns whether the store has missed this catalog, and may not rejoin it.
    fn hear_of(&mut self, theirs: CatalogId) -> bool {
        self.have_missed(theirs) && self.rejoin.as_mut().is_none_or(|it| *it.target.get_or_insert(theirs) != theirs)
    }

    fn end_rejoin(&mut self, catalog: CatalogId) -> bool {
        let is_reached = |it: &mut Rejoin| it.target.is_none_or(|target| !catalog.is_replaced_by(target));
        self.established == Some(catalog) && self.rejoin.take_if(is_reached).is_some()
    }
}

/// The catalogs that a store has accepted, and whether it has heard of one that excludes it.
pub struct Exclusion {
    file: PeerFile,
    catalogs: Mutex<Catalogs>,
    is_excluded: AtomicBool,
    /// Held while the file `excluded` changes.
    writing: Mutex<()>,
}

impl Exclusion {
    pub(super) fn open(file: PeerFile) -> io::Result<Self> {
        let rejoin = file.exists(REJOIN)?.then_some(Rejoin { target: None });
        let is_excluded = AtomicBool::new(rejoin.is_none() && file.exists(EXCLUDED)?);
        let catalogs = Mutex::new(Catalogs { rejoin, ..Catalogs::default() });
        Ok(Self { file, catalogs, is_excluded, writing: Mutex::default() })
    }

    /// Uses up an operator's permission to rejoin, if there is one. Call it before the host meets a peer.
    ///
    /// # Errors
    /// If the files cannot be changed.
    pub fn begin_rejoin(&self) -> io::Result<()> {
        if self.is_rejoining() { self.record().and_then(|()| self.file.remove(REJOIN)) } else { Ok(()) }
    }

    /// Whether the store serves only by that permission.
    pub fn is_rejoining(&self) -> bool {
        self.catalogs.lock().rejoin.is_some()
    }

    /// Ends the exclusion, if `catalog` is the one that the store rejoins. It must have all its groups. Blocks.
    ///
    /// # Errors
    /// If the file cannot be removed. The next start is then excluded.
    pub fn end_rejoin(&self, catalog: CatalogId) -> io::Result<()> {
        let _alone = self.writing.lock();
        let has_ended = self.catalogs.lock().end_rejoin(catalog);
        if has_ended && !self.is_excluded() { self.file.remove(EXCLUDED) } else { Ok(()) }
    }

    /// Keeps the store excluded after a restart. Blocks.
    pub(crate) fn record(&self) -> io::Result<()> {
        let _alone = self.writing.lock();
        self.file.write(EXCLUDED, &[])
    }

    /// Removes the files from the store of a stopped host.
    pub(super) fn forget(&self) -> io::Result<()> {
        [EXCLUDED, REJOIN].into_iter().try_for_each(|name| self.file.remove(name))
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

    /// Whether the store must not serve.
    pub fn is_excluded(&self) -> bool {
        self.is_excluded.load(SeqCst)
    }
}

impl HostShared {
    /// Stops the host if this catalog, which `peer` on its timeline uses, excludes it. Returns whether the host is excluded.
    pub fn hear_of_catalog(&self, peer: HostId, theirs: CatalogId) -> bool {
        let exclusion = &self.stores.timeline.exclusion;
        let has_missed = exclusion.catalogs.lock().hear_of(theirs);
        if has_missed && self.factories.has_ranges() {
            self.halt(&format!("host {peer} reports that {REASON}"));
            exclusion.is_excluded.store(true, SeqCst);
        }
        exclusion.is_excluded()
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

    fn id(generation: u64, group: u64) -> CatalogId {
        CatalogId { cluster: 1, generation, group: GroupId(group) }
    }

    #[test]
    fn a_permission_holds_for_one_catalog_until_that_has_the_groups() {
        let [old, new, next] = [id(1, 10), id(2, 20), id(3, 30)];
        let mut own = Catalogs { established: Some(old), proposed: Vec::new(), rejoin: Some(Rejoin { target: None }) };
        assert!(!own.hear_of(new) && own.hear_of(next));
        assert!(!own.end_rejoin(old) && !own.end_rejoin(new));
        own.established = Some(new);
        assert!(!own.end_rejoin(old) && own.end_rejoin(new));
    }

    #[test]
    fn only_a_rebuild_without_the_store_is_missed() {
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
            let own = Catalogs { established: Some(id(2, 20)), proposed, rejoin: None };
            assert_eq!(own.have_missed(theirs), is_missed, "{:?} {theirs:?}", own.proposed);
            assert!(!Catalogs::default().have_missed(theirs));
        }
    }
}
