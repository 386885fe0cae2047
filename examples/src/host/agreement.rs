//! Decides from the other hosts' answers whether a host's [`Layout`] is that of its cluster.
//!
//! A host that has replicas has passed this check, so its word counts. In a new cluster a majority of the members must
//! agree, so two layouts cannot both pass. Older releases do not state their layout, but their replicas bound it.

use super::cluster::Survey;
use super::layout::{Keyspace, Layout};
use super::machines::{DISK, MEMORY};
use super::startup::Doubt;
use crate::slot_map::MAP_GROUP_MIN;
use longboat::{GroupId, HostId, HostedReplica, KnownHost, PlacementError, ReplicaId};
use std::collections::BTreeSet;

/// How far the other hosts support a layout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    /// They have the same one.
    Stated,
    /// They run release 0.1.1, and have the groups that it implies.
    Implied,
    /// They run release 0.1.0, which answers no questions.
    Unknown,
}

/// What a host knows about the others.
pub(super) struct Peers<'a> {
    pub(super) layout: &'a Layout,
    pub(super) own: HostId,
    pub(super) known: &'a [KnownHost],
    /// Without this host's answer.
    pub(super) survey: &'a Survey,
}

impl Peers<'_> {
    /// Compares the layouts. Members agree among themselves only with `may_found`.
    pub(super) fn support(&self, may_found: bool) -> Result<Support, Doubt> {
        let (own, (mut same, mut others)) = (self.layout.keyspace(), (0, Vec::new()));
        let (mut stating, mut older) = (BTreeSet::from([self.own.0]), BTreeSet::new());
        let mut reason = "no host with replicas has answered, and no majority of --members has the same flags".into();
        let highest = self.replicas().map(|(_, replica)| replica.group).filter(|group| *group < MAP_GROUP_MIN).max();
        let is_resharded = self.replicas().any(|(_, replica)| replica.group >= MAP_GROUP_MIN);
        for (host, answer) in self.survey {
            let page = match answer {
                Ok(page) => page,
                Err(PlacementError::OlderBuild(_)) if own.on_disk => {
                    return Err(Doubt::Refuse(format!("host {host} runs release 0.1.0; restart without --on-disk")));
                }
                Err(PlacementError::OlderBuild(_)) => {
                    older.insert(host.0);
                    continue;
                }
                Err(_) => continue,
            };
            let gossiped = self.known.iter().find(|known| known.host == *host);
            let stated = gossiped.and_then(|known| Keyspace::from_metadata(&known.metadata));
            match stated.or_else(|| page.machines.iter().find_map(|name| Keyspace::from_statement(name))) {
                Some(stated) if stated == own && !page.replicas.is_empty() => same += 1,
                Some(stated) if !page.replicas.is_empty() => others.push(format!("host {host} has {stated}")),
                Some(_) if page.machines.contains(&self.layout.statement()) => _ = stating.insert(host.0),
                Some(stated) if stated != own => reason = format!("host {host} has {stated}, and this host {own}"),
                Some(_) => {}
                // It has joined, and waits for a member to tell it the layout.
                None if highest.is_none() && !is_resharded => {}
                None => match page.replicas.iter().find_map(|replica| contradiction(own, replica)) {
                    Some(what) => others.push(format!("host {host} has {what}")),
                    None if is_resharded || highest >= self.last_group_of(*host) => _ = older.insert(host.0),
                    None => reason = format!("no host has as many groups as --groups {} implies", own.groups),
                },
            }
        }
        let members = &self.layout.members;
        let is_majority = |hosts: &BTreeSet<u64>| 2 * hosts.intersection(members).count() > members.len();
        let has_last = highest == Some(GroupId(own.groups.into()));
        match others.first() {
            Some(other) if others.len() >= same => Err(Doubt::Refuse(format!(
                "{other}, but this host has {own}; restart with the cluster's settings, or with --join SEED"
            ))),
            _ if same > 0 => Ok(Support::Stated),
            _ if !may_found && older.is_empty() => Err(Doubt::Wait(reason)),
            _ if may_found && highest.is_none() && members.contains(&self.own.0) && is_majority(&stating) => {
                Ok(Support::Stated)
            }
            _ if !is_majority(&(&stating | &older)) && !(may_found && (has_last || is_resharded)) => {
                Err(Doubt::Wait(reason))
            }
            _ if highest.is_some() => Ok(Support::Implied),
            _ => Ok(Support::Unknown),
        }
    }

    /// Whether the initial groups exist without this member, so that bootstrapping would create twins of them.
    pub(super) fn exist_without_this_host(&self) -> Result<bool, Doubt> {
        let (id, mut exist) = (ReplicaId(self.own.0), false);
        for (host, replica) in self.replicas().filter(|(_, replica)| replica.group < MAP_GROUP_MIN) {
            let (members, planned) = (&replica.membership, self.layout.initial_hosts(replica.group));
            let is_listed = members.host_of(id) == Some(self.own) || members.removed.contains(&id);
            let hosts: BTreeSet<_> = members.hosts.values().map(|member| member.host.0).collect();
            let began_elsewhere = members.change_id.is_zero() && hosts != planned;
            if replica.epoch.0 > 1 {
                exist = true;
            } else if began_elsewhere && is_listed {
                return Err(Doubt::Refuse(format!(
                    "group {} began on hosts {hosts:?}, not {planned:?}; restart with the --members and --replicas of \
                     host {host}, or with --join SEED if this host has lost its directory",
                    replica.group
                )));
            } else if !hosts.is_empty() {
                exist |= !is_listed && planned.contains(&self.own.0);
            }
        }
        Ok(exist)
    }

    fn replicas(&self) -> impl Iterator<Item = (HostId, &HostedReplica)> {
        self.survey.values().flatten().flat_map(|page| page.replicas.iter().map(|replica| (page.host, replica)))
    }

    /// The highest group that a host bootstraps.
    fn last_group_of(&self, host: HostId) -> Option<GroupId> {
        (1..=self.layout.groups.into()).map(GroupId).rfind(|group| self.layout.initial_hosts(*group).contains(&host.0))
    }
}

fn contradiction(own: Keyspace, replica: &HostedReplica) -> Option<String> {
    match replica.machine.as_deref() {
        _ if replica.group < MAP_GROUP_MIN && replica.group.0 > own.groups.into() => {
            Some(format!("group {}", replica.group))
        }
        Some(MEMORY) if own.on_disk => Some("no --on-disk".to_owned()),
        Some(DISK) if !own.on_disk => Some("--on-disk".to_owned()),
        _ => None,
    }
}
