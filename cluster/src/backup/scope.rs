//! What a cluster backup takes from the catalog, and what a founding takes from the backup.
//!
//! Invariant: a backup finishes only if no operation has held the catalog's lock since its first attempt began.

use super::contents::Export;
use super::manifest::{ClusterGroup, ClusterManifest, DeletedGroup};
use super::remote::Remote;
use super::{BackupError, BackupManifest};
use crate::catalog::{self, Catalog, CatalogLock, GroupRecord, GroupState, LockKind, Policy};
use crate::identity::ClusterId;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::state::registry::factories::FIRST_VERSION;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, Relation};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The least time for a request to the catalog, however short the barriers' timeout is.
const TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The origin that is recorded for a merged range, whose real origin is forgotten. Unlike zero, this value matches no
/// replica, so the record deletes no replica.
const MERGED_ORIGIN: u64 = 1;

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
        self.record(group).is_some_and(|record| record.state != GroupState::Reserved && record.has_begun())
    }

    pub(super) fn live(&self) -> impl Iterator<Item = GroupId> {
        self.contents.groups.keys().copied().filter(|group| self.is_live(*group))
    }

    /// Whether the catalog has given the group ID in `life` to a different group.
    pub(super) fn is_twin(&self, life: GroupIdentity) -> bool {
        self.life(life.group).is_some_and(|recorded| life.relation_to(recorded) == Relation::Unrelated)
    }

    /// The group's identity according to the catalog, unless the group was deleted.
    pub(super) fn life(&self, group: GroupId) -> Option<GroupIdentity> {
        self.record(group).filter(|record| !record.is_deleted()).map(|record| record.identity(group))
    }

    /// Whether the catalog records a deletion that has ended the epoch in `life`.
    pub(super) fn is_deleted(&self, life: GroupIdentity) -> bool {
        let record = self.record(life.group).filter(|record| record.state == GroupState::Deleted);
        record.is_some_and(|record| life.ends_with(record.identity(life.group)))
    }

    /// Whether `life` may identify the group that now has its ID: the catalog has not given the ID to a different
    /// group, and the deletion of `life` has not begun.
    pub(super) fn may_exist(&self, life: GroupIdentity) -> bool {
        match self.record(life.group) {
            Some(record) if record.is_deleted() => !life.ends_with(record.identity(life.group)),
            Some(_) => !self.is_twin(life),
            None => life.group != self.catalog.id(),
        }
    }

    /// Reads the catalog's groups again. Returns the groups that may have existed just before, even if the `answered`
    /// hosts lacked them. These are the groups that have begun or ended since the last reading, and the groups whose
    /// creation may have succeeded on hosts outside `answered`. A split's child is left out, since its parent's export
    /// names it.
    pub(super) async fn unlisted_groups(
        &self,
        answered: &BTreeSet<HostId>,
        timeout: Duration,
    ) -> Result<Vec<GroupId>, ClusterError> {
        let is_unlisted = |(group, record): &(GroupId, GroupRecord)| match record.state {
            _ if record.has_begun() => !self.is_live(*group),
            GroupState::Deleting | GroupState::Deleted => !self.record(*group).is_some_and(GroupRecord::is_deleted),
            GroupState::Creating if record.hosts.is_empty() => !self.node.hosts().is_subset(answered),
            GroupState::Creating => {
                2 * record.hosts.iter().filter(|it| answered.contains(it)).count() <= record.hosts.len()
            }
            _ => false,
        };
        let groups = self.catalog.contents(timeout).await?.groups.into_iter();
        Ok(groups.filter(is_unlisted).map(|(group, _)| group).collect())
    }

    /// The number of voters that an exported group is to regain or has regained, if the export has fewer voters. An
    /// export with a member that awaits its promotion always has a number, which tells a restore to drop that member.
    pub(super) fn voters_to_regain(&self, export: &Export) -> Option<usize> {
        let (epoch, members) = (export.entry.epoch, &export.members);
        // The catalog may not have heard of a new child yet, which begins like its parent.
        let own = self.record(export.entry.group).filter(|record| record.former_voters().is_some());
        let wanted = match own.or_else(|| self.record(export.parent()?).filter(|parent| parent.is_regrowing)) {
            Some(record) => {
                let is_settled = !record.is_regrowing && record.epoch == epoch && record.change_id <= members.change_id;
                record.former_voters().filter(|_| !is_settled)
            }
            None => (epoch > FIRST_EPOCH && members.hosts.len() == 1 && !members.removed.is_empty())
                .then_some(catalog::RECOVERED_VOTERS),
        };
        let more = wanted.map(usize::from).filter(|wanted| *wanted > members.voters.len());
        more.or((!members.promotions.is_empty()).then_some(members.voters.len()))
    }

    fn generation(&self) -> u64 {
        self.contents.summary.record.generation
    }

    /// Whether an operation may have held the lock since `earlier` was written. A catalog that was rebuilt or recovered
    /// since then does not know, so the answer is `true`.
    pub(super) fn has_operated_since(&self, earlier: &ClusterManifest) -> bool {
        (self.generation(), self.epoch, self.operations())
            != (earlier.generation, earlier.catalog_epoch, earlier.operations)
    }

    /// The catalog's operation counter plus the timeline's ID. The ID distinguishes two clusters that were restored on
    /// empty disks, which have the same generation and epoch.
    fn operations(&self) -> u64 {
        let timeline = self.node.host().timeline_status().id.unwrap_or_default();
        self.contents.summary.operations.wrapping_add(timeline.bits())
    }

    fn versions(&self) -> BTreeMap<String, u32> {
        let host = self.node.host();
        let finalized = host.factories.versions().into_iter().map(|(name, (_, finalized))| (name, finalized));
        finalized.filter(|(_, version)| *version > FIRST_VERSION).collect()
    }

    /// Describes the cluster of which `groups` were exported. `groups` is sorted. The `merged` ranges count as deleted,
    /// since a restored catalog could not otherwise tell them from lost ranges.
    pub(super) fn manifest(&self, groups: Vec<ClusterGroup>, merged: BTreeSet<GroupId>) -> ClusterManifest {
        let catalog::Summary { record, policy, hosts, next_id, .. } = &self.contents.summary;
        let is_exported = |group: &GroupId| groups.binary_search_by_key(group, |exported| exported.group).is_ok();
        let deleted = self.contents.groups.iter().filter(|(id, r)| r.is_deleted() && !is_exported(id));
        let deleted = deleted.map(|(group, r)| DeletedGroup { group: *group, epoch: r.epoch, origin: r.origin });
        let merged = merged.into_iter().filter(|group| self.record(*group).is_none());
        let merged = merged.map(|group| DeletedGroup { group, epoch: FIRST_EPOCH, origin: MERGED_ORIGIN });
        let active = hosts
            .iter()
            .filter(|(id, host)| host.state != catalog::HostState::Retired && !self.node.host().is_banned(**id));
        ClusterManifest {
            id: record.cluster.0,
            generation: self.generation(),
            catalog: record.group,
            catalog_epoch: self.epoch,
            operations: self.operations(),
            zones: active.clone().filter_map(|(id, host)| Some((*id, host.zone.clone()?))).collect(),
            hosts: active.map(|(id, _)| *id).collect(),
            next_id: *next_id,
            replicas: policy.replicas,
            repair_after_ms: policy.repair_after.map(|delay| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX)),
            balance: policy.balance,
            versions: self.versions(),
            deleted: deleted.chain(merged).collect(),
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
/// [`BackupError::ClusterMismatch`] if the backup belongs to another cluster.
pub(crate) fn check_cluster(manifest: &BackupManifest, found: ClusterId) -> Result<(), BackupError> {
    match manifest.cluster.as_ref().map(|cluster| ClusterId(cluster.id)).filter(|backup| *backup != found) {
        Some(backup) => Err(BackupError::ClusterMismatch { backup, found }),
        None => Ok(()),
    }
}

impl ClusterManifest {
    pub(crate) fn policy(&self) -> Policy {
        let repair_after = self.repair_after_ms.map(Duration::from_millis);
        Policy { replicas: self.replicas, repair_after, balance: self.balance }
    }

    /// The catalog's records of the deleted groups.
    pub(crate) fn deletions(&self) -> impl Iterator<Item = (GroupId, GroupRecord)> {
        self.deleted.iter().map(|group| (group.group, GroupRecord::deleted(group.epoch, group.origin)))
    }
}
