//! Computes the members of restored groups.
//!
//! Invariant: the result depends only on the backup and the placement, so all hosts compute the same.

use super::BackupError;
use crate::InitialMembers;
use longboat_raft::{GroupId, HostId, Membership, ReplicaId};
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

/// Where restored groups get their members. It must be the same on every host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RestorePlacement {
    /// Every member keeps its host ID, replica ID and role.
    #[default]
    SameHosts,
    /// Maps each old host to a new one, or to `None` to drop its members. Every host with a member must be listed.
    ///
    /// Members keep their roles. One that moves gets its new host's ID as replica ID or, if the group has used that,
    /// the next ID above all used ones.
    Hosts(BTreeMap<HostId, Option<HostId>>),
    /// Every group gets these members. A replica on another host than before needs an ID that its group has not used.
    Members(InitialMembers),
    /// Spreads the members over these hosts, which may be more or fewer than before. Members keep their roles, and stay
    /// on their host if it is listed, unless new hosts need their share or their group would be in fewer
    /// [zones](super::RestoreOptions::zones).
    Onto(BTreeSet<HostId>),
}

/// Places the groups of one restore, in the order of their IDs.
pub(super) struct Placer<'a> {
    placement: &'a RestorePlacement,
    /// For [`RestorePlacement::Onto`]: each host's members so far, and the number up to which members stay on it.
    loads: BTreeMap<HostId, usize>,
    share: usize,
    /// A host without a zone counts as one of its own.
    zones: BTreeMap<HostId, String>,
}

impl<'a> Placer<'a> {
    /// `groups` are the old memberships.
    pub(super) fn new(placement: &'a RestorePlacement, zones: BTreeMap<HostId, String>, groups: &[Membership]) -> Self {
        let RestorePlacement::Onto(hosts) = placement else {
            return Self { placement, loads: BTreeMap::new(), share: 0, zones };
        };
        let old: Vec<_> = groups.iter().flat_map(|group| settled_members(group).into_keys()).collect();
        let has_new_host = !hosts.is_subset(&old.iter().copied().collect());
        let share = if has_new_host { old.len() / hosts.len() } else { usize::MAX };
        Self { placement, loads: hosts.iter().map(|host| (*host, 0)).collect(), share, zones }
    }

    /// Maps each of a group's hosts to a distinct new one.
    fn spread(&mut self, group: GroupId, old: Vec<HostId>) -> Result<BTreeMap<HostId, Option<HostId>>, BackupError> {
        if old.len() > self.loads.len() {
            return Err(BackupError::TooFewHosts { group, needed: old.len(), found: self.loads.len() });
        }
        let mut chosen = Vec::new();
        for _ in &old {
            let in_zone = |zone| chosen.iter().filter(|other| self.zones.get(other) == Some(zone)).count();
            let cost = |(host, load): &(&HostId, &usize)| {
                let stays = old.contains(host) && **load < self.share;
                (self.zones.get(host).map_or(0, in_zone), !stays, **load)
            };
            let next = self.loads.iter().filter(|(host, _)| !chosen.contains(*host)).min_by_key(cost);
            chosen.extend(next.map(|(host, _)| *host));
        }
        let (staying, moving): (Vec<_>, Vec<_>) = old.into_iter().partition(|host| chosen.contains(host));
        chosen.retain(|host| !staying.contains(host));
        let pairs = staying.into_iter().map(|host| (host, host)).chain(moving.into_iter().zip(chosen));
        Ok(pairs
            .inspect(|(_, to)| *self.loads.entry(*to).or_default() += 1)
            .map(|(from, to)| (from, Some(to)))
            .collect())
    }

    /// Returns the new members of a group that had the membership `old`.
    pub(super) fn members(&mut self, group: GroupId, old: &Membership) -> Result<InitialMembers, BackupError> {
        let spread;
        let map = match self.placement {
            RestorePlacement::Members(members) => return Ok(members.clone()),
            RestorePlacement::Hosts(map) => Some(map),
            RestorePlacement::SameHosts => None,
            RestorePlacement::Onto(_) => {
                spread = self.spread(group, settled_members(old).into_keys().collect())?;
                Some(&spread)
            }
        };
        let mut used: BTreeSet<ReplicaId> = old.replicas().chain(old.removed.iter().copied()).collect();
        let mut members = InitialMembers::default();
        for (from, replica) in settled_members(old) {
            let to = map.map_or(Some(Some(from)), |map| map.get(&from).copied()).ok_or_else(|| {
                BackupError::HostMap(format!("host {from} has members in the backup; map it to a host or to none"))
            })?;
            let Some(to) = to else { continue };
            let id = if to == from { replica } else { unused_id(&mut used, to) };
            members = match (old.is_witness(replica), old.voters.contains(&replica)) {
                (true, _) => members.and_witness(id, to),
                (false, true) => members.and_voter(id, to),
                (false, false) => members.and_non_voting(id, to),
            };
        }
        Ok(members)
    }
}

impl RestorePlacement {
    /// The hosts that it names, or that it makes of the `old` ones.
    pub(super) fn hosts(&self, old: &[HostId]) -> BTreeSet<HostId> {
        match self {
            Self::SameHosts => old.iter().copied().collect(),
            Self::Hosts(map) => map.values().flatten().copied().collect(),
            Self::Members(members) => members.membership.hosts.values().map(|member| member.host).collect(),
            Self::Onto(hosts) => hosts.clone(),
        }
    }
}

/// Removes the members that await their promotion. A restore would leave them non-voting for good.
pub(super) fn without_newcomers(old: &Membership) -> Membership {
    let mut members = old.clone();
    for id in std::mem::take(&mut members.promotions).into_keys() {
        members.learners.remove(&id);
        members.learners_next.remove(&id);
        members.removed.insert(id);
    }
    members
}

/// The member on each host, once a joint configuration has been left. A host has two while a fenced replica is being
/// replaced; the voter, or else the newer one, stays.
fn settled_members(old: &Membership) -> BTreeMap<HostId, ReplicaId> {
    let mut replicas: Vec<_> = old.voters.iter().chain(&old.learners).chain(&old.learners_next).copied().collect();
    replicas.sort_unstable_by_key(|replica| Reverse((old.voters.contains(replica), *replica)));
    let mut members = BTreeMap::new();
    for replica in replicas {
        members.entry(old.host_of(replica).unwrap_or_default()).or_insert(replica);
    }
    members
}

fn unused_id(used: &mut BTreeSet<ReplicaId>, host: HostId) -> ReplicaId {
    let above = used.last().and_then(|highest| highest.0.checked_add(1));
    let mut candidates = [host.0].into_iter().chain(above).chain(1..).map(ReplicaId);
    let id = candidates.find(|id| !used.contains(id)).expect("a membership has fewer than 2^64 IDs");
    used.insert(id);
    id
}
