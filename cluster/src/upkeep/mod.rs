//! Creates the catalog, and keeps it and the hosts in agreement. The catalog itself knows nothing of placement.
//!
//! - `init` creates the catalog, `founding` and `from_backup` do so for a new cluster, `voters` places its replicas,
//!   and `ids` allocates group IDs.
//! - `by_hand` asks the catalog before a host begins a group, and `implied` founds a cluster for that group if the host
//!   is allowed to.
//! - `reconcile` compares a host's replicas with the catalog, and `registration` records whether the catalog lists them
//!   all.
//! - `leader` finishes what dead callers have left, and `merged` drops a host's records of merged groups.

mod by_hand;
mod founding;
mod from_backup;
mod ids;
mod implied;
mod init;
mod leader;
mod merged;
mod reconcile;
mod registration;
mod voters;

pub use by_hand::SeatRequest;
pub use from_backup::InitFromBackupReport;
pub use implied::FoundingScope;
pub(crate) use implied::ImpliedFounding;
pub use init::{InitOptions, InitReport};
pub(crate) use reconcile::Strays;
pub use reconcile::{StrayReplica, StrayReport};
pub use registration::REBUILT_FILE;
pub(crate) use registration::Registration;

use crate::catalog::{Catalog, REQUEST_TIMEOUT, Result};
use crate::error::PlacementError;
use crate::placement::GroupLocation;
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_engine::PeerFile;
use longboat_raft::GroupId;
use std::io;
use std::sync::Arc;
use std::time::Duration;

impl Node {
    /// Reads the host's cluster record, and begins to take part in the catalog. The host must have its
    /// [`factory`](crate::catalog::factory).
    ///
    /// # Errors
    /// If the record is unreadable or corrupt.
    pub fn start_catalog(self: &Arc<Self>, file: PeerFile, zone: Option<String>) -> io::Result<()> {
        crate::epochs::ancestors::start(self, file.clone())?;
        self.open_catalog(file, zone, start_tasks)?;
        init::serve(self);
        founding::serve(self);
        reconcile::serve(self);
        registration::serve(self);
        Ok(())
    }
}

fn start_tasks(node: &Arc<Node>) {
    node.spawn(reconcile::run(Arc::clone(node)));
    node.spawn(leader::run(Arc::clone(node)));
}

/// Except for `init`, these calls resolve to [`NotFounded`](ClusterError::NotFounded) or
/// [`NoCatalog`](ClusterError::NoCatalog) if the cluster was not initialized, and to
/// [`CatalogUnavailable`](ClusterError::CatalogUnavailable) if the catalog has no quorum.
impl Cluster {
    /// Creates the catalog, and records the existing groups in it. Any number of hosts may call this, any number of
    /// times.
    ///
    /// The first call needs an answer from every known host, and otherwise changes nothing. If no host has a replica,
    /// the call resolves to [`NotFounded`](ClusterError::NotFounded), unless `options` ask for a
    /// [new cluster](InitOptions::new_cluster).
    pub fn init(&self, options: InitOptions) -> PendingCluster<InitReport> {
        self.node.run(init::run(Arc::clone(&self.node), options))
    }

    /// Returns 1 to 65,536 group IDs that no recorded group has had, and that no other call returns. They are at least
    /// a billion, so lower IDs are free for your own numbering.
    ///
    /// Do not rely on IDs rising. After a restore, a recovery or a rebuild, the catalog may have forgotten IDs that it
    /// had allocated, so it continues at a random ID between 2^32 and 2^48. A catalog that `init` creates after the
    /// restore of a host's backup knows only the groups that exist.
    pub fn allocate_group_ids(&self, count: usize, timeout: Duration) -> PendingCluster<Vec<GroupId>> {
        self.with_catalog(timeout, move |catalog, left| async move { catalog.allocate_ids(count, left).await })
    }

    /// Lists the replicas that keep their data although they no longer belong to the cluster.
    pub fn stray_replicas(&self, timeout: Duration) -> PendingCluster<StrayReport> {
        self.with_catalog(timeout, |catalog, left| async move { catalog.strays(false, left).await })
    }

    /// Deletes the data of the stray replicas. **This cannot be undone.**
    ///
    /// The call keeps a replica whose reason is `Clash`. It also keeps a superseded or removed replica while the
    /// replica's group has no leader.
    pub fn remove_stray_replicas(&self, timeout: Duration) -> PendingCluster<StrayReport> {
        self.with_catalog(timeout, |catalog, left| async move { catalog.strays(true, left).await })
    }
}

impl Catalog {
    /// Finds the catalog's leader.
    async fn locate(&self, timeout: Duration) -> Result<GroupLocation> {
        self.node.placement().locate_group(self.id(), timeout).await.map_err(|error| match error {
            PlacementError::Closed => ClusterError::Closed,
            error => ClusterError::CatalogUnavailable { reason: error.to_string() },
        })
    }

    /// Compares this host's record with the record on the catalog's leader, which knows of any restore.
    async fn compare_records(&self) -> Result<()> {
        let location = self.locate(REQUEST_TIMEOUT).await?;
        let leader = location.membership.host_of(location.leader);
        match self.node.compare_records(leader.into_iter().collect(), REQUEST_TIMEOUT).await? {
            true => Ok(()),
            false => Err(ClusterError::CatalogUnavailable { reason: "its leader's host does not answer".to_owned() }),
        }
    }
}
