//! Decides which groups an online restore brings back, in which epochs and on which hosts. Makes no calls.

use super::lineage::Family;
use super::members::{Placer, Shape};
use super::source::SourceBackup;
use super::spans::claims_any;
use super::{OnlineRestoreError, OnlineRestoreOptions, RestoreOutcome, RestoredGroup};
use crate::backup::{BackupError, BackupGroup, BackupManifest, ClusterGroup};
use crate::catalog::{Contents, GroupRecord, GroupState};
use crate::epochs::census::Census;
use crate::ownership::KeySpace;
use crate::survey::Links;
use longboat_engine::host::recovery::Import;
use longboat_engine::{EPOCH_MAX, HostedReplica, HostedState};
use longboat_raft::quorum::is_blocked;
use longboat_raft::{
    Fingerprint, GroupEpoch, GroupId, GroupIdentity, History, HostId, Membership, ReplicaId, SnapshotMeta, stable_hash,
};
use longboat_rsm::RangeDescriptor;
use longboat_rsm::lineage::{Lineage, nonces_agree};
use std::collections::{BTreeMap, BTreeSet};

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// One group of a restore.
#[derive(Clone)]
pub(super) struct Planned {
    pub(super) export: BackupGroup,
    factory: Option<String>,
    pub(super) life: GroupIdentity,
    is_range: bool,
    /// The catalog's record of the new epoch. `None` if an earlier call has imported the group.
    pub(super) record: Option<GroupRecord>,
    /// The group is to be imported, and neither the catalog nor a host knows its ID.
    pub(super) is_unrecorded: bool,
    /// The position of the group's export, and the group's members.
    meta: SnapshotMeta,
    voters_wanted: usize,
    /// The hosts that report no replica for a voter that an earlier call added.
    lost_voters: Vec<HostId>,
    /// The hosts that had state of an earlier epoch during the checks.
    pub(super) earlier_hosts: BTreeSet<HostId>,
    /// The last epoch that the group was known to have used during the checks.
    pub(super) last_epoch: GroupEpoch,
    /// The replicas that remain from earlier epochs.
    pub(super) leftovers: Vec<(HostId, ReplicaId, GroupEpoch)>,
    /// The ancestor that has given up the group's keys, and the last epoch that it has used.
    pub(super) ancestor: Option<(GroupId, GroupEpoch)>,
    /// The IDs that no new group may take: the restored group's ID, and the IDs of its absent ancestors. Empty for a
    /// range.
    pub(super) kept_ids: Vec<GroupId>,
    /// The records that end the gone descendants whose keys the restored group takes back.
    pub(super) displaced: Vec<(GroupId, GroupRecord)>,
}

impl Planned {
    /// What the export is to become on each host.
    pub(super) fn imports(&self) -> BTreeMap<HostId, Import> {
        let (group, history) = (self.life.group, self.life.history.0);
        let import =
            |replica| Import { group, history, replica, meta: self.meta.clone(), factory: self.factory.clone() };
        self.meta.membership.hosts.iter().map(|(replica, member)| (member.host, import(*replica))).collect()
    }

    /// The records that begin the group's new epoch, and end the displaced groups.
    pub(super) fn records(&self) -> impl Iterator<Item = (GroupId, GroupRecord)> {
        self.record.iter().map(|record| (self.life.group, record.clone())).chain(self.displaced.iter().cloned())
    }

    /// Returns this plan with `displaced`: the groups that the restored group displaces according to a later census.
    pub(super) fn displacing(self, displaced: Vec<(GroupId, GroupRecord)>) -> Self {
        Self { displaced, ..self }
    }

    /// The hosts of the group's members, except the members that are being added.
    pub(super) fn hosts(&self) -> BTreeSet<HostId> {
        let members = &self.meta.membership;
        members.hosts.iter().filter(|(id, _)| !members.promotions.contains_key(id)).map(|(_, it)| it.host).collect()
    }

    /// `is_running` says whether a host runs its replica.
    pub(super) fn report(&self, is_running: impl Fn(HostId) -> bool) -> RestoredGroup {
        let (BackupGroup { group, index, stale, .. }, members) = (self.export, &self.meta.membership);
        let hosts_of = |replicas: &BTreeSet<ReplicaId>| {
            let hosts = BTreeSet::from_iter(replicas.iter().filter_map(|replica| members.host_of(*replica)));
            Vec::from_iter(hosts.into_iter().filter(|host| !self.lost_voters.contains(host)))
        };
        let unmanaged = hosts_of(&members.replicas().filter(|_| self.factory.is_none()).collect());
        RestoredGroup {
            group,
            outcome: if self.record.is_some() { RestoreOutcome::Restored } else { RestoreOutcome::Resumed },
            epoch: self.life.epoch(),
            index,
            stale,
            voters: hosts_of(&members.voters),
            witnesses: hosts_of(&members.witnesses),
            stored: unmanaged.into_iter().filter(|host| !is_running(*host)).collect(),
            voters_wanted: self.voters_wanted,
            is_range: self.is_range,
        }
    }
}

/// A group to restore, or to resume.
pub(super) struct Selected {
    pub(super) export: BackupGroup,
    /// What a cluster backup says of the group.
    described: Option<ClusterGroup>,
    /// The replica with the newest membership, if an earlier call has imported the group.
    imported: Option<HostedReplica>,
}

impl Selected {
    /// Whether no earlier call has imported the group.
    pub(super) fn is_new(&self) -> bool {
        self.imported.is_none()
    }
}

/// What an export says of its group.
pub(super) struct Header {
    pub(super) links: Links,
    pub(super) meta: SnapshotMeta,
}

pub(super) struct Planner<'a> {
    pub(super) manifest: &'a BackupManifest,
    /// A complete census, which includes the catalog.
    pub(super) census: &'a Census,
    /// The calling host.
    pub(super) own: HostId,
    pub(super) options: &'a OnlineRestoreOptions,
}

impl Planner<'_> {
    /// The groups that a rollback of the `named` groups replaces. These are the named groups that exist, even from an
    /// earlier import, and all ranges that have any of the exports' `keys`.
    pub(super) fn replaced(&self, named: &BTreeSet<GroupId>, keys: &[RangeDescriptor]) -> Vec<GroupId> {
        let census = self.census;
        let is_starting = |record: &GroupRecord| matches!(record.state, GroupState::Creating | GroupState::Splitting);
        let exists = |group| !census.holders(group).is_empty() || census.record(group).is_some_and(is_starting);
        let is_named = |group: GroupId| named.contains(&group) && exists(group);
        let has_keys = |group| census.descriptor(group).is_some_and(|own| keys.iter().any(|it| claims_any(it, own)));
        census.groups().into_iter().filter(|it| is_named(*it) || has_keys(*it)).collect()
    }

    /// Fails unless the lineages show that the `named` exports contain all keys of `group`, and of the children that
    /// `group` has split off since the backup. `group` is one of the named groups. For a range, descriptors decide
    /// instead.
    pub(super) fn check_lineage(&self, group: GroupId, named: &BTreeMap<GroupId, Links>) -> Result<()> {
        let (census, exported) = (self.census, &named[&group]);
        let is_absent = census.lineages(group).next().is_none();
        if exported.keys.is_some() && (is_absent || census.merges(group) || census.descriptor(group).is_some()) {
            return Ok(());
        }
        let parent = |links: &Links| links.parent.map(|(parent, _)| parent);
        if census.lineages(group).any(|own| parent(own) != parent(exported) || !nonces_agree(own.nonce, exported.nonce))
        {
            return Err(OnlineRestoreError::LineageMismatch(group));
        }
        let mut needed =
            Vec::from_iter(exported.children.keys().copied().filter(|child| !self.has_split(group, exported, *child)));
        // Imports can make the descendants form a cycle.
        let mut seen = BTreeSet::new();
        while let Some(child) = needed.pop() {
            let links = named.get(&child).ok_or(OnlineRestoreError::ChildNotNamed { group, child })?;
            needed.extend(links.children.keys().filter(|below| seen.insert(**below)));
        }
        Ok(())
    }

    /// Whether the present `group`, or a deleted epoch of `group` if it is absent, has made the `exported` group's
    /// split into `child`.
    fn has_split(&self, group: GroupId, exported: &Links, child: GroupId) -> bool {
        let census = self.census;
        let (index, nonce) = (exported.children[&child], exported.nonces.get(&child).copied().unwrap_or(0));
        // The child's own lineage also proves the split, which matters while the parent replays its log or is gone.
        let is_child =
            |own: &Links| own.parent.is_some_and(|(parent, _)| parent == group) && nonces_agree(own.nonce, nonce);
        if census.lineages(group).any(|own| own.has_split(child, index, nonce)) || census.lineages(child).any(is_child)
        {
            return true;
        }
        let deleted = census.traces(group).filter_map(|(_, trace)| trace.deleted.as_ref());
        let mut with_child = deleted.filter(|life| life.children.contains(&child));
        census.lineages(group).next().is_none()
            && with_child.any(|life| life.nonces.is_empty() || life.nonces.contains(&nonce) || nonce == 0)
    }

    /// The `named` groups, or else those of the backup that do not exist.
    pub(super) fn select(&self, named: Option<&BTreeSet<GroupId>>) -> Result<Vec<Selected>> {
        let lacks = |group: &&GroupId| self.manifest.groups.binary_search_by_key(*group, |e| e.group).is_err();
        if let Some(group) = named.into_iter().flatten().find(lacks) {
            return Err(BackupError::NoSuchGroup(*group).into());
        }
        let is_gone = |group| self.census.record(group).is_some_and(|record| record.state == GroupState::Live);
        let mut skipped = self.manifest.skipped.clone();
        skipped.retain(|skipped| is_gone(skipped.group) && self.census.holders(skipped.group).is_empty());
        if named.is_none() && !skipped.is_empty() && !self.options.allows_partial {
            return Err(BackupError::Partial(skipped).into());
        }
        let mut selected = Vec::new();
        for (export, described) in self.described() {
            if named.is_none_or(|named| named.contains(&export.group)) {
                match self.earlier_import(export) {
                    Ok(imported) => {
                        selected.push(Selected { export: *export, described: described.cloned(), imported })
                    }
                    Err(host) if named.is_some() => {
                        return Err(OnlineRestoreError::GroupExists { group: export.group, host });
                    }
                    Err(_) => {}
                }
            }
        }
        if selected.is_empty() { Err(OnlineRestoreError::NothingToRestore) } else { Ok(selected) }
    }

    /// Each export, with what a cluster backup says of it.
    fn described(&self) -> impl Iterator<Item = (&BackupGroup, Option<&ClusterGroup>)> {
        let cluster = self.manifest.cluster.as_ref();
        self.manifest.groups.iter().enumerate().map(move |(at, export)| (export, cluster.map(|it| &it.groups[at])))
    }

    /// Whether the group was deleted, or is a range that has `merged`. A rebuilt catalog may have forgotten a deletion
    /// that the hosts remember.
    pub(super) fn was_deleted(&self, one: &Selected, merged: &BTreeSet<GroupId>) -> bool {
        let group = one.export.group;
        let is_remembered =
            || merged.contains(&group) || self.census.traces(group).any(|(_, trace)| trace.deleted.is_some());
        one.is_new() && self.census.record(group).map_or_else(is_remembered, GroupRecord::is_deleted)
    }

    /// The groups of the backup that are not `planned`, although no replica of their present epoch runs with its state.
    pub(super) fn unavailable(&self, planned: &[Planned]) -> Vec<GroupId> {
        let is_planned = |group: &GroupId| planned.binary_search_by_key(group, |plan| plan.life.group).is_ok();
        let is_unavailable = |group: &GroupId| {
            !self.census.holders(*group).is_empty()
                && self.census.current_holders(*group).iter().all(|holder| !holder.trace.is_loaded)
        };
        let groups = self.manifest.groups.iter().map(|export| export.group);
        groups.filter(|group| !is_planned(group) && is_unavailable(group)).collect()
    }

    /// The exports whose parents do not exist or have no export. Only these exports can say which epoch of the parent
    /// has split them off.
    fn orphans(&self) -> impl Iterator<Item = &BackupGroup> {
        let is_exported = |group| self.manifest.groups.binary_search_by_key(&group, |export| export.group).is_ok();
        let is_orphan =
            move |one: &ClusterGroup| one.parent.is_some_and(|it| !self.census.exists(it) || !is_exported(it));
        self.described().filter(move |(_, one)| one.is_none_or(is_orphan)).map(|(export, _)| export)
    }

    /// A replica of the epoch that an earlier call began from this export. The error names a host that has a different
    /// epoch, or whose epoch has lost its quorum since the import.
    fn earlier_import(&self, export: &BackupGroup) -> std::result::Result<Option<HostedReplica>, HostId> {
        let (group, holders) = (export.group, self.census.holders(export.group));
        let record = self.census.record(group);
        let Some(newest) = holders.iter().max_by_key(|holder| holder.replica.membership.change_id) else {
            let is_starting =
                |record: &&GroupRecord| matches!(record.state, GroupState::Creating | GroupState::Splitting);
            let mut hosts = record.filter(is_starting).into_iter().flat_map(|record| &record.hosts);
            let starter = hosts.find(|host| self.census.offers.contains_key(host));
            return starter.map_or(Ok(None), |&host| Err(host));
        };
        let own = newest.replica.identity();
        let mut importers = self.catalog().summary.hosts.keys().chain(self.census.offers.keys());
        let is_import = importers.any(|host| life(self.manifest, export, own.epoch(), *host).history == own.history);
        match is_import && self.has_quorum(newest.replica) && record.is_none_or(|record| record.epoch <= own.epoch()) {
            true => Ok(Some(newest.replica.clone())),
            false => Err(newest.host),
        }
    }

    /// Whether the group has a quorum in an epoch that no restore from this export has begun, as after a recovery.
    pub(super) fn is_continued(&self, export: &BackupGroup) -> bool {
        let holders = self.census.current_holders(export.group);
        self.earlier_import(export).is_err() && holders.iter().any(|holder| self.has_quorum(holder.replica))
    }

    fn has_quorum(&self, replica: &HostedReplica) -> bool {
        let (members, lost) = (&replica.membership, self.lost_voters(replica));
        !is_blocked(members, |voter| members.host_of(voter).is_some_and(|host| lost.contains(&host)))
    }

    /// The hosts of the replica's voters that have no state of the replica's epoch.
    fn lost_voters(&self, replica: &HostedReplica) -> Vec<HostId> {
        let has_it = |host: &HostId| self.census.fellows(replica.identity()).any(|fellow| fellow.host == *host);
        let voters = replica.membership.voters.iter().filter_map(|voter| replica.membership.host_of(*voter));
        voters.filter(|host| !has_it(host)).collect()
    }

    /// Plans the selected groups. `headers` is parallel to the selected groups, and `lineage` reads lineages from a
    /// backup. Plain exports have no such function, since they need not have existed side by side. `current` has the
    /// members of the groups that a rollback replaces.
    pub(super) fn plan(
        &self,
        selected: &[Selected],
        headers: &[Header],
        current: &BTreeMap<GroupId, Membership>,
        lineage: Option<impl Fn(&[BackupGroup]) -> BTreeMap<GroupId, Lineage>>,
    ) -> Result<Vec<Planned>> {
        let new = selected.iter().zip(headers).filter(|(one, _)| one.is_new());
        let restored: BTreeMap<_, _> = new.map(|(one, header)| (one.export.group, header.links.clone())).collect();
        let orphans = Vec::from_iter(self.orphans().copied());
        let sources = Vec::from_iter(lineage.map(|lineage| {
            let lineages = lineage(&orphans);
            let lineage = |export: &BackupGroup| lineages.get(&export.group).cloned();
            SourceBackup::new(self.manifest, restored.keys().copied().collect(), lineage)
        }));
        let family = Family::new(self.census, self.manifest, &sources, &restored);
        let (mut placer, mut displaced) = (Placer::new(self.census, self.options.hosts.as_ref()), family.displaced());
        let one = |(selected, header): (&Selected, &Header)| {
            let Selected { export, described, imported } = selected;
            let (group, exported, factory) = (export.group, &header.meta.membership, self.factory(selected, header));
            let former = self.census.record(group).and_then(GroupRecord::former_voters).map(usize::from);
            let policy = self.catalog().summary.policy.replicas.filter(|_| factory.is_some());
            let wanted = policy.or(former).or(described.as_ref().and_then(|described| described.regrows_to));
            let voters_wanted = wanted.unwrap_or(exported.voters.len());
            let shape = Shape {
                group,
                factory: factory.as_deref(),
                voters: voters_wanted,
                exported,
                current: current.get(&group),
            };
            let membership =
                imported.as_ref().map_or_else(|| placer.place(&shape), |own| Ok(own.membership.clone()))?;
            let life = imported.as_ref().map_or_else(|| self.next_life(export), |replica| Ok(replica.identity()))?;
            let (record, is_unrecorded, leftovers, ancestor) = Default::default();
            let mut plan = Planned {
                export: *export,
                factory,
                life,
                is_range: header.links.keys.is_some(),
                record,
                is_unrecorded,
                meta: SnapshotMeta { pos: header.meta.pos, membership },
                voters_wanted,
                lost_voters: imported.as_ref().map(|replica| self.lost_voters(replica)).unwrap_or_default(),
                earlier_hosts: self.census.hosts_with_state(group),
                last_epoch: self.last_epoch(export),
                leftovers,
                ancestor,
                kept_ids: self.kept_ids(group, &header.links)?,
                displaced: displaced.remove(&group).unwrap_or_default(),
            };
            if imported.is_none() {
                plan.ancestor = family
                    .check(group, plan.factory.as_deref())?
                    .map(|ancestor| (ancestor, self.census.last_epoch(ancestor)));
                let removable = self.replicas(group).filter(|(_, replica)| is_removable(replica));
                plan.leftovers = removable.map(|(host, replica)| (host, replica.replica, replica.epoch)).collect();
                plan.is_unrecorded = self.census.record(group).is_none() && plan.leftovers.is_empty();
                plan.record = Some(self.record(&plan, header));
            }
            Ok(plan)
        };
        selected.iter().zip(headers).map(one).collect()
    }

    /// The factory that is to manage the group. A range's factory is named after the range's key space.
    fn factory(&self, Selected { export, described, imported }: &Selected, header: &Header) -> Option<String> {
        if let Some(replica) = imported {
            return replica.machine.clone();
        }
        let known = described.as_ref().and_then(|described| described.factory.as_deref());
        let known = known.or_else(|| self.census.factory(export.group)).or(self.options.factory.as_deref());
        let of_range = || {
            let space = header.links.keys.as_ref()?.space.as_str();
            let offered = self.census.offers.values().flat_map(|offer| &offer.setup.machines);
            let mut offered = offered.filter(|name| KeySpace::name_in(name) == Some(space));
            // An export does not name its state machine, so choose a factory only if the hosts offer exactly one for
            // the key space.
            offered.next().filter(|first| offered.all(|name| name == *first)).cloned()
        };
        known.map(str::to_owned).or_else(of_range)
    }

    /// Fails if a group is being created with the ID of an ancestor.
    fn kept_ids(&self, group: GroupId, links: &Links) -> Result<Vec<GroupId>> {
        let absent = crate::epochs::ancestors::absent(self.census, group, links);
        match absent.iter().find(|ancestor| self.census.is_being_created(**ancestor)) {
            Some(&relative) => Err(OnlineRestoreError::RelativeUnavailable { group, relative }),
            None => Ok(absent.into_iter().chain(links.keys.is_none().then_some(group)).collect()),
        }
    }

    fn last_epoch(&self, export: &BackupGroup) -> GroupEpoch {
        self.census.last_epoch(export.group).max(export.epoch)
    }

    fn next_life(&self, export: &BackupGroup) -> Result<GroupIdentity> {
        let last = self.last_epoch(export).max(self.catalog().summary.record.last_earlier_epoch());
        let next = (last < EPOCH_MAX).then(|| life(self.manifest, export, GroupEpoch(last.0 + 1), self.own));
        next.ok_or(OnlineRestoreError::NoEpochLeft(export.group))
    }

    /// The record that the group's hosts will report. The controller adds the voters that the group lacks.
    fn record(&self, plan: &Planned, header: &Header) -> GroupRecord {
        let (mut record, members) =
            (GroupRecord::new(GroupState::Live, plan.factory.clone(), plan.life.history), &plan.meta.membership);
        record.hosts = members.hosts.values().map(|member| member.host).collect();
        record.change_id = members.change_id;
        record.voters = u8::try_from(members.voters.len()).unwrap_or(u8::MAX);
        record.is_regrowing = plan.voters_wanted > members.voters.len();
        record.parent = header.links.parent.map(|(parent, _)| parent);
        record
    }

    fn replicas(&self, group: GroupId) -> impl Iterator<Item = (HostId, &HostedReplica)> {
        self.census.traces(group).filter_map(|(host, trace)| Some((host, trace.replica.as_ref()?)))
    }

    fn catalog(&self) -> &Contents {
        self.census.catalog.as_ref().expect("an online restore has read the catalog")
    }
}

/// The identity of the epoch that `importer` begins from this export.
pub(super) fn life(
    backup: &BackupManifest,
    export: &BackupGroup,
    epoch: GroupEpoch,
    importer: HostId,
) -> GroupIdentity {
    let origin = stable_hash([backup.id, export.group.0, export.index.0, export.checksum.into(), importer.0]);
    GroupIdentity::new(export.group, History::new(epoch, Fingerprint::of(&Membership::default(), Some(origin))))
}

/// Only an operator deletes a replica that is corrupt, or whose storage no factory can delete.
pub(super) fn is_removable(replica: &HostedReplica) -> bool {
    replica.machine.is_some() && replica.state != HostedState::Quarantined
}
