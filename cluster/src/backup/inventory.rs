//! Asks every known host for its groups.
//!
//! A host that does not answer proves nothing. But a group has replicas on a quorum of its voters, so silent hosts hide
//! one only if they are a quorum. The survey takes the smallest quorum that it has seen as the bound, and at most
//! two for hosts whose groups no catalog lists. It assumes nothing about a silent host that is a member of no group that
//! it has seen.

use super::error::list;
use super::scope::ClusterScope;
use super::wait::{TICK, Waiter, deadline};
use super::{BackupError, BackupSource, SkipCause, SkippedGroup};
use crate::placement::PlacementError;
use longboat_engine::{HostedReplica, HostedState};
use longboat_raft::{GroupEpoch, GroupId, HostId, Index, stable_hash};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The time for one page of a listing.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long hosts are asked again if they could hide a group, and if they could not.
const RETRY_TIME: Duration = Duration::from_secs(10);
const GRACE: Duration = Duration::from_secs(1);
/// The smallest quorum of a group with more than one voter.
const REPLICATED_QUORUM_MIN: usize = 2;

/// The groups of the cluster, as far as its hosts have reported them.
#[derive(Default)]
pub(super) struct Inventory {
    groups: BTreeMap<GroupId, Location>,
    /// The hosts that any membership names.
    members: BTreeSet<HostId>,
    smallest_quorum: Option<usize>,
    /// The hosts that did not answer.
    silent: BTreeSet<HostId>,
    /// The members' hosts that have no address: removed and retired ones, or peers that are yet to be added.
    unknown: BTreeSet<HostId>,
    /// The hosts whose groups the catalog lists.
    mirrored: BTreeSet<HostId>,
}

/// What the replicas of one group have reported.
#[derive(Default)]
struct Location {
    applied: Index,
    /// The age and the hosts of the newest membership.
    age: Option<(GroupEpoch, Index)>,
    hosts: BTreeSet<HostId>,
    epoch: GroupEpoch,
    factory: Option<String>,
    /// The running full replicas of that epoch.
    holders: Vec<Holder>,
}

struct Holder {
    host: HostId,
    leads: bool,
    applied: Index,
}

impl Inventory {
    pub(super) async fn run(
        source: &BackupSource,
        cluster: Option<&ClusterScope>,
        timeout: Duration,
        waiter: &mut Waiter<'_>,
    ) -> Result<Self, BackupError> {
        let (host, mut survey) = (&source.host, Self::default());
        let [retry_until, grace_until] = [RETRY_TIME, GRACE].map(|time| deadline(host, time.min(timeout)));
        survey.mirrored =
            (source.hosts)().into_iter().filter(|id| cluster.is_some_and(|c| c.knows_host(*id))).collect();
        // A host that was away may still have a replica of a deleted group.
        let exists = |replica: &&HostedReplica| cluster.is_none_or(|c| !c.is_deleted(replica.identity()));
        local_replicas(source).iter().filter(exists).for_each(|replica| survey.add(host.config.host, replica));
        // A replica that has just started may not have recovered its snapshot yet.
        for (group, location) in &mut survey.groups {
            let snapshot = host.group(*group).map_or(0, |replica| replica.published.snapshot().0);
            location.applied = location.applied.max(Index(snapshot));
        }
        let mut answered = BTreeSet::from([host.config.host]);
        loop {
            let hosts: BTreeSet<_> = (source.hosts)().into_iter().chain(survey.members.iter().copied()).collect();
            let ask = |&to| Box::pin(async move { (to, remote_replicas(source, to).await) });
            let mut calls: Vec<_> = hosts.difference(&answered).map(ask).collect();
            (survey.silent, survey.unknown) = Default::default();
            let mut may_answer = false;
            while !calls.is_empty() {
                for (to, answer) in waiter.any(&mut calls).await? {
                    match answer {
                        Ok(replicas) => {
                            replicas.iter().filter(exists).for_each(|replica| survey.add(to, replica));
                            answered.insert(to);
                        }
                        Err(PlacementError::UnknownHost(_)) => survey.unknown.extend([to]),
                        Err(error) => {
                            may_answer |= !matches!(error, PlacementError::OlderBuild(_));
                            survey.silent.insert(to);
                        }
                    }
                }
            }
            let until = if survey.may_hide_groups(&survey.silent) { retry_until } else { grace_until };
            if may_answer && host.clock.now() < until {
                drop(waiter.one(host.calls.sleep(TICK)).await?);
            } else if survey.members.is_subset(&hosts) {
                return Ok(survey);
            }
        }
    }

    fn add(&mut self, host: HostId, replica: &HostedReplica) {
        let members = &replica.membership;
        let hosts: BTreeSet<_> = members.hosts.values().map(|member| member.host).collect();
        self.members.extend(&hosts);
        let location = self.groups.entry(replica.group).or_default();
        location.applied = location.applied.max(replica.applied);
        if replica.epoch > location.epoch {
            (location.epoch, location.factory) = (replica.epoch, None);
            location.holders.clear();
        }
        if replica.epoch == location.epoch {
            location.factory = location.factory.take().or_else(|| replica.machine.clone());
            if replica.state == HostedState::Running
                && members.contains(replica.replica)
                && !members.is_witness(replica.replica)
            {
                location.holders.push(Holder {
                    host,
                    leads: replica.leader == Some(replica.replica),
                    applied: replica.applied,
                });
            }
        }
        if members.voters.is_empty() {
            // It is joining, and knows no members yet.
            location.hosts.extend(location.age.is_none().then_some(host));
            return;
        }
        let (age, quorum) = (Some((replica.epoch, members.change_id)), members.voters.len() / 2 + 1);
        if age > location.age {
            (location.age, location.hosts) = (age, hosts);
        }
        self.smallest_quorum = Some(self.smallest_quorum.map_or(quorum, |smallest| smallest.min(quorum)));
    }

    fn may_hide_groups(&self, hosts: &BTreeSet<HostId>) -> bool {
        let unlisted = hosts - &self.mirrored;
        !unlisted.is_subset(&self.members)
            || unlisted.len() >= REPLICATED_QUORUM_MIN
            || self.smallest_quorum.is_some_and(|quorum| hosts.len() >= quorum)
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
    /// `stale` export, the most advanced ones come first.
    pub(super) fn holders(&self, group: GroupId, local: HostId, stale: bool) -> Vec<HostId> {
        let mut holders: Vec<_> = self.groups.get(&group).into_iter().flat_map(|location| &location.holders).collect();
        holders.sort_by_key(|h| {
            (Reverse(stale.then_some(h.applied)), h.host != local, h.leads, stable_hash([group.0, h.host.0]))
        });
        holders.into_iter().map(|holder| holder.host).collect()
    }

    pub(super) fn has_member_on(&self, group: GroupId, host: HostId) -> bool {
        self.groups.get(&group).is_some_and(|location| location.hosts.contains(&host))
    }

    /// The splits of `group` up to this index happened before the survey.
    pub(super) fn applied(&self, group: GroupId) -> Index {
        self.groups.get(&group).map_or(Index::ZERO, |location| location.applied)
    }

    pub(super) fn silent(&self) -> Vec<HostId> {
        self.silent.iter().copied().collect()
    }

    /// The silent hosts, if they could hide a group.
    pub(super) fn unreachable(&self) -> Vec<HostId> {
        if self.may_hide_groups(&self.silent) { self.silent() } else { Vec::new() }
    }

    /// Whether a group that the survey lacks is on no host.
    pub(super) fn is_exhaustive(&self) -> bool {
        self.silent.is_empty() && self.is_conclusive()
    }

    /// Whether another survey could not find an older group, even once more peers have addresses.
    pub(super) fn is_conclusive(&self) -> bool {
        !self.may_hide_groups(&(&self.silent | &(&self.unknown & &self.members)))
    }

    /// Explains a group that has no replica on `host`.
    pub(super) fn explain(&self, group: GroupId, host: HostId) -> SkippedGroup {
        let (cause, reason) = match self.groups.get(&group) {
            Some(location) if location.hosts.contains(&host) => {
                (SkipCause::Missing, "its member on this host has no replica; wait for one, or start it".to_owned())
            }
            Some(location) => {
                (SkipCause::Elsewhere, format!("it is on hosts {}; back up one of them", list(location.hosts.iter())))
            }
            None if self.silent.is_empty() => {
                (SkipCause::Missing, "no host has it; if it was deleted, repeat the backup".to_owned())
            }
            None => (SkipCause::Missing, format!("it may be on the unreachable hosts {}", list(self.silent.iter()))),
        };
        SkippedGroup::new(group, cause, reason)
    }
}

fn local_replicas(source: &BackupSource) -> Vec<HostedReplica> {
    let next = |page: &longboat_engine::ReplicaPage| Some(source.host.replica_page(Some(page.next?)));
    std::iter::successors(Some(source.host.replica_page(None)), next).flat_map(|page| page.replicas).collect()
}

async fn remote_replicas(source: &BackupSource, host: HostId) -> Result<Vec<HostedReplica>, PlacementError> {
    let (mut replicas, mut after) = (Vec::new(), None);
    loop {
        let page = source.placement.list_replicas(host, after, CALL_TIMEOUT).await?;
        replicas.extend(page.replicas);
        if page.next <= after {
            return Ok(replicas);
        }
        after = page.next;
    }
}
