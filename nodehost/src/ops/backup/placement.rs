//! Computes the members of restored groups.
//!
//! Invariant: the result depends only on the backup and the placement, so all hosts compute the same.

use super::BackupError;
use crate::InitialMembers;
use longboat_raft::{HostId, Membership, ReplicaId};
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
}

impl RestorePlacement {
    /// Returns the new members of a group that had the membership `old`.
    pub(super) fn members(&self, old: &Membership) -> Result<InitialMembers, BackupError> {
        let map = match self {
            Self::Members(members) => return Ok(members.clone()),
            Self::Hosts(map) => Some(map),
            Self::SameHosts => None,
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
