//! The server's use of the library's catalog: creating it, group IDs, which groups exist, and the lock of merges.
//!
//! A cluster that began on an older release has none until `longboat cluster init`, so each question here has an answer
//! for that case. Invariant: no request for a key waits for the catalog, unless it has already failed.

use super::Layout;
use super::cluster::{Cluster, READ_TIMEOUT, Survey, TIMEOUT, left};
use super::layout::was_resharded;
use crate::slot_map::{MAP_GROUP, is_map};
use longboat::{
    CatalogLock, ClusterError, GroupId, GroupRecord, GroupState, HostId, HostedReplica, InitOptions, NewGroup,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The feature level of the catalog.
pub(super) const LEVEL: u32 = 2;
/// The time for the catalog's answer where the server can do without it.
const ADVICE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of voters of a group that replaces a lost one, unless the others have more.
const VOTERS: usize = 3;

/// The groups that exist.
pub(super) struct Inventory {
    pub(super) survey: Survey,
    /// The groups that a host lists, and those that the catalog places on a host that did not answer.
    pub(super) groups: BTreeSet<GroupId>,
    /// The catalog's records.
    records: BTreeMap<GroupId, GroupRecord>,
    /// Why there may be more groups.
    doubt: Option<String>,
}

impl Inventory {
    pub(super) fn replicas(&self) -> impl Iterator<Item = &HostedReplica> {
        self.survey.values().flatten().flat_map(|page| &page.replicas)
    }

    pub(super) fn data_groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.iter().copied().filter(|group| !is_map(*group))
    }

    pub(super) fn is_recorded(&self, group: GroupId) -> bool {
        self.records.contains_key(&group)
    }

    /// Whether the catalog has recorded the group's deletion, and no host has it in a later epoch.
    pub(super) fn is_deleted(&self, group: GroupId) -> bool {
        self.records.get(&group).is_some_and(|record| {
            record.is_deleted() && !self.replicas().any(|it| it.group == group && it.epoch > record.epoch)
        })
    }

    /// Whether the catalog has recorded the end of the group's creation, and not its deletion.
    pub(super) fn is_live(&self, group: GroupId) -> bool {
        self.records.get(&group).is_some_and(|record| record.state == GroupState::Live)
    }

    /// A group on the hosts that have answered. If those are too few, as after a recovery, it grows with the others.
    pub(super) fn new_group(&self, id: GroupId, machine: &str) -> NewGroup {
        let has_had = self.replicas().map(|replica| replica.membership.hosts.len() + replica.membership.removed.len());
        let voters = has_had.max().unwrap_or(0).min(VOTERS) as u8;
        NewGroup::new(id, machine, self.hosts_for_new_group()).grow_to(voters)
    }

    /// Hosts that have answered, starting with those of the lowest group.
    fn hosts_for_new_group(&self) -> Vec<HostId> {
        let lowest = self.replicas().map(|replica| replica.group).min();
        let pages = self.survey.values().flatten();
        let (first, others): (Vec<_>, Vec<_>) =
            pages.partition(|page| page.replicas.iter().any(|replica| Some(replica.group) == lowest));
        first.iter().chain(&others).map(|page| page.host).take(first.len().max(VOTERS)).collect()
    }

    /// Fails if there may be more groups.
    pub(super) fn require_complete(&self) -> Result<(), String> {
        self.doubt.clone().map_or(Ok(()), Err)
    }
}

impl Cluster {
    /// Whether this host has heard of a catalog. Every host then runs a build that has one.
    pub(super) fn has_catalog(&self) -> bool {
        self.host().cluster().record().is_some()
    }

    /// Creates the catalog of a new cluster, if all its hosts are connected and its members have bootstrapped.
    pub(super) fn initialize(&self, layout: &Layout, may_grow: bool) -> Result<(), ClusterError> {
        let (host, hosts) = (self.host(), self.host().hosts());
        // It finalizes the upgrade, and a host that stays alone can be rolled back until a command needs that.
        let may_finalize = may_grow || hosts.len() > 1 || host.finalized_level() >= LEVEL;
        if !may_finalize || hosts.iter().any(|known| !known.connected && !known.retired) {
            return Ok(());
        }
        // A member that finds a catalog at its first start takes itself for one that has lost its directory.
        let survey = self.survey(READ_TIMEOUT);
        let mut planned = (1..=layout.groups.into()).flat_map(|group| layout.initial_hosts(GroupId(group)));
        if planned.all(|id| matches!(survey.get(&HostId(id)), Some(Ok(page)) if !page.replicas.is_empty())) {
            let report = host.cluster().init(InitOptions::default()).wait()?;
            tracing::info!(cluster = %report.record.cluster, groups = report.groups, "initialized the cluster");
        }
        Ok(())
    }

    /// A new group ID, or `None` without a catalog.
    pub(super) fn allocate_id(&self, deadline: Instant) -> Result<Option<GroupId>, ClusterError> {
        match self.has_catalog() {
            true => Ok(self.host().cluster().allocate_group_ids(1, left(deadline)).wait()?.pop()),
            false => Ok(None),
        }
    }

    /// Keeps cluster backups waiting until the result is dropped. Without a catalog there are none.
    pub(super) fn exclude_backups(&self, holder: &str) -> Result<Option<CatalogLock>, ClusterError> {
        if self.host().finalized_level() < LEVEL {
            return Ok(None);
        }
        match self.host().cluster().exclude_backups(holder, READ_TIMEOUT).wait() {
            Err(_) if !self.has_catalog() => Ok(None),
            lock => lock.map(Some),
        }
    }

    /// Whether the catalog has a record of the group, or `None` if no catalog answers.
    pub(super) fn is_recorded(&self, group: GroupId) -> Option<bool> {
        let record = self.has_catalog().then(|| self.host().cluster().group_record(group, ADVICE_TIMEOUT))?.wait();
        Some(record.ok()?.is_some())
    }

    /// Asks the catalog whether the slot map has been replaced. A restore can bring the earlier one back.
    pub(super) fn follow_map(&self) {
        let next = || GroupId(self.map_group().0 - 1);
        while is_map(next()) && self.is_recorded(next()) == Some(true) {
            self.learn_map_group(next());
        }
    }

    /// Whether the catalog says that the slot map has yet to be created. It learns of imported groups only later.
    pub(super) fn has_no_slot_map(&self) -> bool {
        self.slot_map().version() == 0 && !was_resharded(self.host()) && self.is_recorded(MAP_GROUP) == Some(false)
    }

    /// Whether the catalog has recorded the group's deletion, which its leader then finishes.
    pub(super) fn is_deleted(&self, group: GroupId) -> bool {
        let record = self.has_catalog().then(|| self.host().cluster().group_record(group, ADVICE_TIMEOUT).wait());
        matches!(record, Some(Ok(Some(record))) if record.is_deleted())
    }

    /// Whether a restore lacks this group. A restore of the cluster also calls the groups of other hosts unrestored.
    pub(super) async fn is_missing_from_backup(&self, group: GroupId) -> bool {
        let is_unrestored = self.is_unrestored(group);
        if !is_unrestored || !self.has_catalog() {
            return is_unrestored;
        }
        self.host().cluster().group_record(group, ADVICE_TIMEOUT).await == Ok(None)
    }

    /// Whether a restore left this group out here, and no newer slot map can lead elsewhere.
    fn is_unrestored(&self, group: GroupId) -> bool {
        let host = self.host();
        host.unrestored_groups().contains(&group) && (self.slot_map().version() > 0 || !was_resharded(host))
    }

    /// Whether the catalog records one of these groups. If it has no quorum, that is assumed.
    pub(super) fn records_any(&self, mut groups: impl Iterator<Item = GroupId>) -> Result<bool, ClusterError> {
        match self.host().cluster().catalog(TIMEOUT).wait() {
            Ok(catalog) => Ok(groups.any(|group| catalog.groups.contains_key(&group))),
            Err(ClusterError::NoCatalog) => Ok(false),
            Err(_) if self.has_catalog() => Ok(true),
            Err(error) => Err(error),
        }
    }

    /// Lists the groups. The catalog adds those whose hosts are down or not known yet. Also finds the slot map.
    pub(super) fn inventory(&self) -> Inventory {
        let catalog = self.has_catalog().then(|| self.host().cluster().catalog(READ_TIMEOUT));
        let survey = self.survey(READ_TIMEOUT);
        let is_silent = |host: &HostId| survey.get(host).is_none_or(Result::is_err);
        let is_hidden = |record: &GroupRecord| record.state == GroupState::Live && record.hosts.iter().any(is_silent);
        let (records, doubt) = match catalog.map(|pending| pending.wait()) {
            Some(Ok(catalog)) => (catalog.groups, None),
            Some(Err(error)) => (BTreeMap::new(), Some(error.to_string())),
            None => (BTreeMap::new(), survey.values().find_map(|answer| Some(answer.as_ref().err()?.to_string()))),
        };
        let groups = records.iter().filter(|(_, record)| is_hidden(record)).map(|(group, _)| *group).collect();
        let mut inventory = Inventory { survey, groups, records, doubt };
        let hosted: Vec<_> = inventory.replicas().map(|replica| replica.group).collect();
        inventory.groups.extend(hosted);
        let maps = inventory.groups.iter().chain(inventory.records.keys()).filter(|group| is_map(**group));
        maps.for_each(|map| self.learn_map_group(*map));
        inventory
    }
}
