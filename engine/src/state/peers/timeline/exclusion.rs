//! Excludes a store that has missed a rebuild of the catalog. The new catalog may know nothing of the store's groups,
//! so the cluster may have given those groups' keys or IDs to other groups.
//!
//! Invariants:
//! - Such a store neither adopts the new catalog's cluster record nor reports to that catalog. From the moment that it
//!   hears of that catalog, it serves nothing and exchanges only timeline statements.
//! - An operator can permit the store to rejoin. The permission is valid for one start of the host and one catalog. On
//!   disk the store stays excluded until that catalog has recorded the store's groups.

use super::record::EXCLUDED;
use crate::state::HostShared;
use crate::state::peers::fencing::PeerFile;
use longboat_raft::{GroupId, HostId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

/// The file with which an operator lets an excluded store rejoin.
const REJOIN: &str = "rejoin";
const REASON: &str = "the catalog was rebuilt without this data directory, so other groups may have the keys of its own; stop \
    the host, keep the directory, and see \"A host has missed a rebuild\" in docs/operate/lost-quorum.md";

/// Identifies a present or former catalog of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CatalogId {
    /// The cluster's ID.
    pub cluster: u128,
    /// The catalog's generation, which a rebuild or a restore raises.
    pub generation: u64,
    /// The catalog's group, which only a rebuild changes.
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
    /// All catalogs proposed since the host opened. A catalog may be established after a concurrent rebuild has
    /// replaced it on this host.
    proposed: Vec<CatalogId>,
    standing: Standing,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Included,
    /// The store has missed this catalog.
    Excluded(CatalogId),
    /// The store has missed this catalog, and an operator has allowed the store to adopt it.
    Rejoining(CatalogId),
}

impl Catalogs {
    fn have_missed(&self, theirs: CatalogId) -> bool {
        self.established.is_some_and(|own| own.is_replaced_by(theirs)) && !self.proposed.contains(&theirs)
    }

    /// Whether an operator has permitted the store to adopt `theirs`. The permission does not apply to a catalog of the
    /// same generation as the store's own, since the store would never adopt that catalog's record.
    fn may_rejoin(&self, theirs: CatalogId) -> bool {
        self.standing == Standing::Rejoining(theirs)
            && self.established.is_none_or(|own| own.generation < theirs.generation)
    }

    fn end_rejoin(&mut self, catalog: CatalogId) -> bool {
        let is_reached = matches!(self.standing, Standing::Rejoining(missed) if !catalog.is_replaced_by(missed));
        let has_ended = is_reached && self.established == Some(catalog);
        if has_ended {
            self.standing = Standing::Included;
        }
        has_ended
    }
}

/// The catalogs that a store has accepted, and whether it has heard of a catalog that excludes it.
pub struct Exclusion {
    file: PeerFile,
    catalogs: Mutex<Catalogs>,
    /// Whether the store is excluded, so that handling a frame needs no lock.
    is_excluded: AtomicBool,
    /// Held while the file `excluded` changes.
    writing: Mutex<()>,
}

impl Exclusion {
    pub(super) fn open(file: PeerFile) -> io::Result<Self> {
        let standing = match EXCLUDED.read(&file)? {
            Some(missed) if file.exists(REJOIN)? => Standing::Rejoining(missed),
            missed => missed.map_or(Standing::Included, Standing::Excluded),
        };
        let is_excluded = AtomicBool::new(matches!(standing, Standing::Excluded(_)));
        let catalogs = Mutex::new(Catalogs { standing, ..Catalogs::default() });
        Ok(Self { file, catalogs, is_excluded, writing: Mutex::default() })
    }

    /// Uses up an operator's permission to rejoin, if there is one. Call it before the host meets a peer.
    ///
    /// # Errors
    /// If the permission's file cannot be removed.
    pub fn begin_rejoin(&self) -> io::Result<()> {
        self.file.remove(REJOIN)
    }

    /// Whether the store serves only by an operator's permission to rejoin.
    pub fn is_rejoining(&self) -> bool {
        matches!(self.catalogs.lock().standing, Standing::Rejoining(_))
    }

    /// Ends the exclusion, if `catalog` is the catalog that the store rejoins. The catalog must have recorded all of
    /// the store's groups. Blocks.
    ///
    /// # Errors
    /// If the file cannot be removed. The next start is then excluded.
    pub fn end_rejoin(&self, catalog: CatalogId) -> io::Result<()> {
        let _alone = self.writing.lock();
        let has_ended = self.catalogs.lock().end_rejoin(catalog);
        if has_ended { self.file.remove(EXCLUDED.name) } else { Ok(()) }
    }

    /// Keeps the store excluded after a restart. Blocks.
    pub(crate) fn record(&self) -> io::Result<()> {
        let _alone = self.writing.lock();
        let Standing::Excluded(missed) = self.catalogs.lock().standing else { return Ok(()) };
        self.file.write(EXCLUDED.name, &EXCLUDED.encode(&missed))
    }

    /// Notes the store's durable records of its catalog, and of a catalog that is being built.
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
    /// Stops the host if this catalog, which `peer` on its timeline uses, excludes it. Returns whether the host is
    /// excluded.
    pub fn hear_of_catalog(&self, peer: HostId, theirs: CatalogId) -> bool {
        let exclusion = &self.stores.timeline.exclusion;
        let mut own = exclusion.catalogs.lock();
        if own.have_missed(theirs) && !own.may_rejoin(theirs) {
            own.standing = Standing::Excluded(theirs);
            drop(own);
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
    use longboat_io::RealDisk;
    use std::sync::Arc;

    fn id(generation: u64, group: u64) -> CatalogId {
        CatalogId { cluster: 1, generation, group: GroupId(group) }
    }

    #[test]
    fn version_1_of_the_file_names_the_missed_catalog() {
        let file = PeerFile::new(Arc::new(RealDisk), concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures"));
        assert_eq!(file.read_bytes(EXCLUDED.name, 100).expect("readable"), Some(EXCLUDED.encode(&id(2, 20))));
        assert_eq!(Exclusion::open(file).expect("valid").catalogs.lock().standing, Standing::Excluded(id(2, 20)));
    }

    #[test]
    fn a_permission_holds_for_one_catalog_until_that_has_the_groups() {
        let [old, new, next] = [id(1, 10), id(2, 20), id(3, 30)];
        let mut own = Catalogs { established: Some(old), proposed: Vec::new(), standing: Standing::Rejoining(new) };
        assert!(own.may_rejoin(new) && !own.may_rejoin(next));
        assert!(!own.end_rejoin(old) && !own.end_rejoin(new));
        own.established = Some(id(2, 21));
        assert!(!own.may_rejoin(new));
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
            let own = Catalogs { established: Some(id(2, 20)), proposed, standing: Standing::Included };
            assert_eq!(own.have_missed(theirs), is_missed, "{:?} {theirs:?}", own.proposed);
            assert!(!Catalogs::default().have_missed(theirs));
        }
    }
}
