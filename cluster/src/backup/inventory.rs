//! The groups that a backup must account for, and where each can be exported.

use super::manifest::ClusterGroup;
use super::scope::ClusterScope;
use super::wait::{TICK, Waiter, deadline};
use super::{BackupError, SkipCause, SkippedGroup};
use crate::Node;
use crate::catalog::GroupRecord;
use crate::ownership::{KeySpace, OwnershipFault, gaps, serving_ranges};
use crate::survey::{Consult, Copies, Detail, Scope, Sighting, Survey};
use crate::timing::CALL_TIMEOUT;
use longboat_engine::ReplicaRole;
use longboat_raft::quorum::is_blocked;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, Index, Membership, Relation, ReplicaId, stable_hash};
use longboat_rsm::RangeDescriptor;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The time for which a survey retries the silent hosts that could not hide a group.
const GRACE: Duration = Duration::from_secs(1);

/// The groups of the cluster, as far as a survey has found them.
pub(super) struct Inventory {
    groups: BTreeMap<GroupId, Location>,
    /// The hosts that were asked.
    hosts: Vec<HostId>,
    /// The hosts that did not answer.
    silent: BTreeSet<HostId>,
    /// The hosts that could have a group that no other host knows, or could have lost a group without anyone noticing.
    hiding: BTreeSet<HostId>,
    is_conclusive: bool,
    /// The key spaces that the hosts expect.
    spaces: BTreeSet<KeySpace>,
    serving: BTreeMap<GroupId, RangeDescriptor>,
}

/// What the replicas of one group have reported.
#[derive(Default)]
struct Location {
    applied: Index,
    /// The index that every holder had applied when it reported. For this host, the index is from before the survey.
    applied_by_all: Index,
    epoch: GroupEpoch,
    factory: Option<String>,
    /// The running full replicas of the group's latest epoch.
    holders: Vec<Holder>,
    /// The hosts of the replicas that a replica with a newer membership has removed or fenced. The excluded replicas
    /// may have begun the group anew, and could then pass a barrier.
    excluded: Vec<HostId>,
    /// The newest membership, unless all replicas of the latest epoch are joining.
    members: Option<Membership>,
    /// The trusted replicas among `members`, each with its last membership change. No replica has fenced a trusted
    /// replica, and a trusted replica has not fenced a quorum.
    trusted: BTreeMap<(HostId, ReplicaId), Index>,
    /// A host that has fenced a quorum in which some member still runs. Nothing shows whether that quorum has begun the
    /// group anew.
    dissenter: Option<HostId>,
}

struct Holder {
    host: HostId,
    leads: bool,
    applied: Index,
}

impl Location {
    fn of(replicas: &[&Sighting<'_>]) -> Option<Self> {
        let epoch = replicas.iter().map(|replica| replica.row.epoch()).max()?;
        let current = || replicas.iter().filter(|replica| replica.row.epoch() == epoch);
        let members = replicas.iter().filter(|replica| !replica.shape.members.voters.is_empty());
        let newest = members.max_by_key(|replica| (replica.row.epoch(), replica.row.change_id));
        let is_excluded = |Sighting { row, .. }: &Sighting<'_>| {
            newest.is_some_and(|newest| {
                Relation::of(row.history(), newest.row.history()) == Relation::Same
                    && row.change_id < newest.row.change_id
                    && (newest.shape.members.removed.contains(&row.replica)
                        || newest.shape.fenced.contains(&row.replica))
            })
        };
        let can_export = |replica @ Sighting { row, shape, .. }: &Sighting<'_>| {
            row.role != ReplicaRole::Stopped
                && !is_excluded(replica)
                && shape.members.contains(row.replica)
                && !shape.members.is_witness(row.replica)
        };
        let holder = |replica: &Sighting<'_>| Holder {
            host: replica.host,
            leads: replica.leads(),
            applied: replica.row.applied,
        };
        let members = newest.filter(|newest| newest.row.epoch() == epoch);
        let members = members.map(|it| Membership { change_id: it.row.change_id, ..it.shape.members.clone() });
        let ignores_quorum =
            |Sighting { shape, .. }: &Sighting<'_>| !is_blocked(&shape.members, |id| !shape.fenced.contains(&id));
        let is_trusted = |replica @ Sighting { host, row, .. }: &Sighting<'_>| {
            members.as_ref().is_some_and(|members| members.host_of(row.replica) == Some(*host))
                && current().all(|other| !other.shape.fenced.contains(&row.replica))
                && !ignores_quorum(replica)
        };
        let dissents = |replica @ Sighting { shape, .. }: &Sighting<'_>| {
            current().any(|other| can_export(other) && shape.fenced.contains(&other.row.replica))
                && ignores_quorum(replica)
        };
        Some(Self {
            trusted: current()
                .filter(|it| is_trusted(it))
                .map(|it| ((it.host, it.row.replica), it.row.change_id))
                .collect(),
            dissenter: current().find(|it| dissents(it)).map(|it| it.host),
            members,
            applied: replicas.iter().map(|replica| replica.row.applied).max()?,
            applied_by_all: Index::ZERO,
            epoch,
            factory: current().find_map(|replica| replica.shape.machine.clone()),
            holders: current().filter(|replica| can_export(replica)).map(|replica| holder(replica)).collect(),
            excluded: current().filter(|it| is_excluded(it)).map(|it| it.host).collect(),
        })
    }
}

impl Inventory {
    /// Surveys the hosts. While a silent host could hide a group, the survey is repeated for up to `patience`.
    pub(super) async fn run(
        node: &Arc<Node>,
        cluster: &ClusterScope,
        patience: Duration,
        waiter: &mut Waiter<'_>,
    ) -> Result<Self, BackupError> {
        let host = node.host();
        let retry_until = deadline(host, node.timing().inventory_retry.min(patience));
        // Ask the catalog only if a host is silent, since the backup has already read the catalog's groups.
        let scope = Scope::new(CALL_TIMEOUT, Consult::IfSilent(CALL_TIMEOUT));
        let scope = Scope { grace: GRACE.min(patience), detail: Detail::Ranges, ..scope };
        // A replica that has just started may not have recovered its snapshot yet.
        let snapshots: BTreeMap<_, _> =
            host.registry.running().iter().map(|own| (own.group, own.published.snapshot())).collect();
        let (survey, hiding) = loop {
            let survey = waiter.one(Survey::take(node, &scope)).await?.map_err(|_| BackupError::HostStopped)?;
            let hiding = Some(survey.hiding(Copies::Quorum)).filter(|hosts| !hosts.is_empty());
            let hiding = hiding.unwrap_or_else(|| survey.unconfirmed());
            if hiding.is_empty() || host.clock.now() >= retry_until {
                break (survey, hiding);
            }
            drop(waiter.one(host.calls.sleep(TICK)).await?);
        };
        let mut groups = BTreeMap::new();
        // A host that was away may still have a replica of a deleted group.
        let exists = |Sighting { row, .. }: &Sighting<'_>| {
            let life = GroupIdentity::new(row.group, row.history());
            !cluster.is_deleted(life) && !cluster.is_twin(life)
        };
        let locating = survey.each_group(|judged| {
            let replicas: Vec<_> =
                judged.sightings.iter().filter(|replica| !judged.is_catalog() && exists(replica)).collect();
            let Some(mut location) = Location::of(&replicas) else { return };
            let own = snapshots.get(&judged.group).copied().unwrap_or_default();
            location.applied = location.applied.max(own);
            location.applied_by_all =
                location.holders.iter().map(|holder| holder.applied).min().unwrap_or(own).max(own);
            groups.insert(judged.group, location);
        });
        waiter.one(locating).await?;
        let (silent, is_conclusive) = (survey.silent(), survey.is_conclusive(Copies::Quorum));
        let spaces = waiter.one(KeySpace::list(node, &survey, CALL_TIMEOUT)).await?;
        let hosts = survey.reports.keys().copied().collect();
        Ok(Self { groups, hosts, silent, hiding, is_conclusive, spaces, serving: serving_ranges(&survey) })
    }

    /// Whether the factory's ranges serve all its keys, even without the `absent` groups.
    pub(super) fn is_covered(&self, factory: &str, absent: &BTreeSet<GroupId>) -> bool {
        let counts = |group: GroupId| !absent.contains(&group) && self.factory(group).as_deref() == Some(factory);
        let mut ranges = Vec::from_iter(self.serving.iter().map(|(group, range)| (*group, range)));
        ranges.retain(|(group, _)| counts(*group));
        !ranges.is_empty() && gaps(ranges.iter().copied()).is_empty()
    }

    /// The faults of the key spaces that have no range among the `exported` groups, and whose first group is deleted.
    /// No catalog record calls for an export of such a key space. The deletion may have happened since the survey.
    pub(super) fn lacking_spaces(&self, cluster: &ClusterScope, exported: &[ClusterGroup]) -> Vec<OwnershipFault> {
        let factories = BTreeSet::from_iter(exported.iter().filter_map(|group| group.factory.as_ref()));
        let is_emptied = |space: &&KeySpace| cluster.record(space.first).is_some_and(GroupRecord::is_deleted);
        let lacking = self.spaces.iter().filter(|space| !factories.contains(&space.factory)).filter(is_emptied);
        lacking.map(|space| OwnershipFault::whole_gap(&space.name)).collect()
    }

    pub(super) fn groups(&self) -> impl Iterator<Item = GroupId> {
        self.groups.keys().copied()
    }

    pub(super) fn has(&self, group: GroupId) -> bool {
        self.groups.contains_key(&group)
    }

    /// The latest epoch of the group's replicas.
    pub(super) fn epoch(&self, group: GroupId) -> Option<GroupEpoch> {
        self.groups.get(&group).map(|location| location.epoch)
    }

    pub(super) fn factory(&self, group: GroupId) -> Option<String> {
        self.groups.get(&group)?.factory.clone()
    }

    /// The hosts that can export the group: `local`, then followers, since an export may pause its replica. For a
    /// `stale` export, the most advanced replicas come first.
    pub(super) fn holders(&self, group: GroupId, local: HostId, stale: bool) -> Vec<HostId> {
        let mut holders: Vec<_> = self.groups.get(&group).into_iter().flat_map(|location| &location.holders).collect();
        holders.sort_by_key(|h| {
            (Reverse(stale.then_some(h.applied)), h.host != local, h.leads, stable_hash([group.0, h.host.0]))
        });
        holders.into_iter().map(|holder| holder.host).collect()
    }

    /// The hosts of the group's removed or fenced replicas, whose read barriers do not prove that they have all
    /// acknowledged writes.
    pub(super) fn excluded(&self, group: GroupId) -> Vec<HostId> {
        self.groups.get(&group).map(|location| location.excluded.clone()).unwrap_or_default()
    }

    /// Returns why the group must be skipped, if a host has fenced a quorum of its voters. No read barrier then proves
    /// that a replica has all acknowledged writes.
    pub(super) fn dispute(&self, group: GroupId) -> Option<SkippedGroup> {
        let host = self.groups.get(&group)?.dissenter?;
        let reason = format!(
            "host {host} ignores a majority of the voters, which may have begun the group anew; see `longboat cluster health`"
        );
        Some(SkippedGroup::new(group, SkipCause::NoQuorum, reason))
    }

    /// The group's newest membership, if it is in this epoch.
    pub(super) fn members(&self, group: GroupId, epoch: GroupEpoch) -> Option<&Membership> {
        self.groups.get(&group).filter(|location| location.epoch == epoch)?.members.as_ref()
    }

    /// The last membership change of a member that its host has reported, unless a fence sets the member apart from the
    /// other members.
    pub(super) fn last_change(&self, group: GroupId, host: HostId, replica: ReplicaId) -> Option<Index> {
        self.groups.get(&group)?.trusted.get(&(host, replica)).copied()
    }

    pub(super) fn hosts(&self) -> impl Iterator<Item = HostId> {
        self.hosts.iter().copied()
    }

    /// Each split of `group` up to this index happened before the hosts of the split's child reported.
    pub(super) fn applied_by_all(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index::ZERO, |location| location.applied_by_all)
    }

    /// The splits of `group` up to this index happened before the survey ended.
    pub(super) fn applied(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index::ZERO, |location| location.applied)
    }

    pub(super) fn silent(&self) -> Vec<HostId> {
        self.silent.iter().copied().collect()
    }

    /// The silent hosts that could have a group that no other host knows.
    pub(super) fn unreachable(&self) -> Vec<HostId> {
        self.hiding.iter().copied().collect()
    }

    /// Whether a group that the survey lacks is on no host.
    pub(super) fn is_exhaustive(&self) -> bool {
        self.silent.is_empty() && self.is_conclusive()
    }

    /// Whether another survey could not find an older group, even once more peers have addresses.
    pub(super) fn is_conclusive(&self) -> bool {
        self.is_conclusive
    }
}
