//! What a cluster backup takes from the catalog, and what a restored catalog takes from the backup.
//!
//! Invariant: a backup finishes only if no operation has held the catalog's lock since its first attempt began.

use super::manifest::{ClusterGroup, ClusterManifest, DeletedGroup};
use super::remote::Remote;
use super::{BackupError, BackupManifest};
use crate::catalog::{self, Catalog, CatalogLock, ClusterId, ClusterRecord, GroupRecord, GroupState, LockKind, Policy};
use crate::{ClusterError, Node};
use longboat_raft::{GroupEpoch, GroupId, HostId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The least time for a request to the catalog, however short the barriers' timeout is.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The cluster, during one attempt at its backup.
pub(super) struct ClusterScope {
    pub(super) remote: Remote,
    node: Arc<Node>,
    catalog: Catalog,
    timeout: Duration,
    _lock: CatalogLock,
    /// The catalog as it was last read.
    contents: catalog::Contents,
    epoch: GroupEpoch,
}

impl ClusterScope {
    /// Takes the lock, and reads the catalog.
    pub(super) async fn open(node: &Arc<Node>, seed: u64, timeout: Duration) -> Result<Self, ClusterError> {
        let timeout = timeout.max(TIMEOUT_MIN);
        let catalog = node.find_catalog(timeout).await?;
        let lock = catalog.lock(LockKind::Backup, &format!("a backup at host {}", node.rpc().id()), timeout).await?;
        catalog.take_in_new_hosts(timeout).await?;
        let (contents, epoch) = read(node, &catalog, timeout).await?;
        let remote = Remote::new(Arc::clone(node), seed);
        Ok(Self { remote, node: Arc::clone(node), catalog, timeout, _lock: lock, contents, epoch })
    }

    /// Reads the catalog again.
    pub(super) async fn read_again(&self) -> Result<(catalog::Contents, GroupEpoch), ClusterError> {
        read(&self.node, &self.catalog, self.timeout).await
    }

    pub(super) fn update(&mut self, read: (catalog::Contents, GroupEpoch)) {
        (self.contents, self.epoch) = read;
    }

    pub(super) fn record(&self, group: GroupId) -> Option<&GroupRecord> {
        self.contents.groups.get(&group)
    }

    pub(super) fn is_live(&self, group: GroupId) -> bool {
        self.record(group).is_some_and(|record| record.state == GroupState::Live)
    }

    pub(super) fn live(&self) -> impl Iterator<Item = GroupId> {
        self.contents.groups.keys().copied().filter(|group| self.is_live(*group))
    }

    /// Whether the group was deleted in `epoch` or later.
    pub(super) fn is_deleted(&self, group: GroupId, epoch: GroupEpoch) -> bool {
        self.record(group).is_some_and(|record| record.state == GroupState::Deleted && record.epoch >= epoch)
    }

    /// Whether the catalog mirrors the groups of this host.
    pub(super) fn knows_host(&self, host: HostId) -> bool {
        self.contents.summary.hosts.contains_key(&host)
    }

    /// Whether an operation may have held the lock since `earlier` was written. A rebuilt or recovered catalog cannot tell.
    pub(super) fn has_operated_since(&self, earlier: &ClusterManifest) -> bool {
        let summary = &self.contents.summary;
        (summary.record.generation, self.epoch, summary.operations)
            != (earlier.generation, earlier.catalog_epoch, earlier.operations)
    }

    /// Describes the cluster of which `groups` were exported. They are sorted.
    pub(super) fn manifest(&self, groups: Vec<ClusterGroup>) -> ClusterManifest {
        let catalog::Summary { record, policy, hosts, next_id, operations, .. } = &self.contents.summary;
        let is_exported = |group: &GroupId| groups.binary_search_by_key(group, |exported| exported.group).is_ok();
        let deleted = self.contents.groups.iter().filter(|(id, r)| r.state == GroupState::Deleted && !is_exported(id));
        let deleted = deleted.map(|(group, r)| DeletedGroup { group: *group, epoch: r.epoch, origin: r.origin });
        let active = hosts
            .iter()
            .filter(|(id, host)| host.state != catalog::HostState::Retired && !self.node.host().is_banned(**id));
        ClusterManifest {
            id: record.cluster.0,
            generation: record.generation,
            catalog: record.group,
            catalog_epoch: self.epoch,
            operations: *operations,
            zones: active.clone().filter_map(|(id, host)| Some((*id, host.zone.clone()?))).collect(),
            hosts: active.map(|(id, _)| *id).collect(),
            next_id: *next_id,
            replicas: policy.replicas,
            repair_after_ms: policy.repair_after.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            balance: policy.balance,
            deleted: deleted.collect(),
            groups,
        }
    }
}

async fn read(
    node: &Node,
    catalog: &Catalog,
    timeout: Duration,
) -> Result<(catalog::Contents, GroupEpoch), ClusterError> {
    let contents = catalog.contents(timeout).await?;
    Ok((contents, node.placement().locate_group(catalog.id(), timeout).await?.epoch))
}

/// Checks that `manifest` is a backup of the cluster with this ID.
///
/// # Errors
/// [`BackupError::OtherCluster`] if it is one of another cluster.
pub fn check_cluster(manifest: &BackupManifest, found: ClusterId) -> Result<(), BackupError> {
    match manifest.cluster.as_ref().map(|cluster| ClusterId(cluster.id)).filter(|backup| *backup != found) {
        Some(backup) => Err(BackupError::OtherCluster { backup, found }),
        None => Ok(()),
    }
}

/// The record and the state of a restored catalog. `restored` has each group's new epoch and hosts.
pub fn restored_catalog(
    manifest: &ClusterManifest,
    restored: &BTreeMap<GroupId, (GroupEpoch, Vec<HostId>)>,
) -> (ClusterRecord, Vec<u8>) {
    let record =
        ClusterRecord { cluster: ClusterId(manifest.id), generation: manifest.generation, group: manifest.catalog };
    let repair_after = manifest.repair_after_ms.map(Duration::from_millis);
    let policy = Policy { replicas: manifest.replicas, repair_after, balance: manifest.balance };
    let live = manifest.groups.iter().filter_map(|group| {
        let (epoch, hosts) = restored.get(&group.group)?.clone();
        Some((group.group, GroupRecord::live(group.factory.clone(), epoch, group.parent, hosts)))
    });
    let deleted = manifest.deleted.iter().map(|group| (group.group, GroupRecord::deleted(group.epoch, group.origin)));
    let record = record.restored();
    (record, catalog::restored_state(record, policy, manifest.next_id, live.chain(deleted)))
}
