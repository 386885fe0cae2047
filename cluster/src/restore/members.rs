//! Chooses the members of a restored group: their hosts, roles and replica IDs. Makes no calls.

use super::OnlineRestoreError;
use crate::catalog::HostState;
use crate::epochs::census::Census;
use longboat_engine::HostedState;
use longboat_raft::{GroupId, HostId, Member, Membership, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// What a group is to get.
pub(super) struct Shape<'a> {
    pub(super) group: GroupId,
    pub(super) factory: Option<&'a str>,
    pub(super) voters: usize,
    /// The members in the group's export.
    pub(super) exported: &'a Membership,
    /// The members of the epoch that a rollback replaces. The group keeps their hosts and roles.
    pub(super) current: Option<&'a Membership>,
}

/// Spreads the groups of one restore over the hosts.
pub(super) struct Placer<'a> {
    census: &'a Census,
    allowed: Option<&'a BTreeSet<HostId>>,
    loads: BTreeMap<HostId, usize>,
}

impl<'a> Placer<'a> {
    pub(super) fn new(census: &'a Census, allowed: Option<&'a BTreeSet<HostId>>) -> Self {
        let mut loads = BTreeMap::new();
        for group in census.groups() {
            census.holders(group).iter().for_each(|holder| *loads.entry(holder.host).or_default() += 1);
        }
        Self { census, allowed, loads }
    }

    /// With too few hosts, a group does without its non-voting members first, and then without its witnesses.
    pub(super) fn place(&mut self, shape: &Shape<'_>) -> Result<Membership, OnlineRestoreError> {
        let former = shape.current.unwrap_or(shape.exported);
        let observers = Vec::from_iter(former.learners.iter().filter(|id| !former.promotions.contains_key(id)));
        let observers = BTreeSet::from_iter(observers.into_iter().filter_map(|id| former.host_of(*id)));
        let mut hosts = self.choose(shape, shape.voters + observers.len())?;
        let voters = shape.voters.min(hosts.len());
        let had_witness = |host: &HostId| replica_on(former, *host).is_some_and(|id| former.is_witness(id));
        // Full voters, then witnesses, then non-voting members.
        hosts.sort_by_key(|host| match (had_witness(host), observers.contains(host), replica_on(former, *host)) {
            (_, true, _) => 3,
            (true, ..) => 2,
            (.., None) => 1,
            _ => 0,
        });
        let witnesses = former.witnesses.intersection(&former.voters).count().saturating_sub(shape.voters - voters);
        let full = (voters - witnesses.min(voters)).max(1);
        let mut members = Membership { change_id: shape.exported.change_id, ..Membership::default() };
        let lives = [Some(shape.exported), shape.current].into_iter().flatten();
        members.removed = lives.flat_map(|life| life.replicas().chain(life.removed.iter().copied())).collect();
        members.removed.extend(self.census.replicas(shape.group).map(|leftover| leftover.replica.replica));
        for (at, (host, id)) in replica_ids(shape, &hosts, &members.removed).into_iter().enumerate() {
            members.removed.remove(&id);
            members.hosts.insert(id, Member { host, store: self.census.offers[&host].facts.store });
            if at < voters { &mut members.voters } else { &mut members.learners }.insert(id);
            members.witnesses.extend((full..voters).contains(&at).then_some(id));
        }
        Ok(members)
    }

    /// Prefers the group's current hosts, then other zones, then its hosts in the export, then the least loaded hosts.
    fn choose(&mut self, shape: &Shape<'_>, count: usize) -> Result<Vec<HostId>, OnlineRestoreError> {
        let (census, group, mut chosen) = (self.census, shape.group, Vec::new());
        let lacked = |host: &HostId| {
            shape.factory.filter(|name| !census.offers[host].setup.machines.iter().any(|own| own == name))
        };
        let zone = |host: &HostId| census.catalog.as_ref()?.summary.hosts.get(host)?.zone.as_ref();
        let is_new = |life: Option<&Membership>, host| life.and_then(|life| replica_on(life, host)).is_none();
        while chosen.len() < count {
            let in_zone =
                |host| chosen.iter().filter(|other| zone(host).is_some() && zone(other) == zone(host)).count();
            let cost = |host: &'a HostId| {
                let (is_current, is_exported) = (!is_new(shape.current, *host), !is_new(Some(shape.exported), *host));
                (lacked(host).is_some(), !is_current, in_zone(host), !is_exported, self.loads.get(host))
            };
            let free = census.offers.keys().filter(|host| !chosen.contains(host) && self.takes(**host, group));
            let Some(&host) = free.min_by_key(|host| cost(host)) else { break };
            match lacked(&host) {
                Some(_) if chosen.len() >= shape.voters => break,
                Some(factory) => {
                    return Err(OnlineRestoreError::MissingFactory { group, factory: factory.to_owned(), host });
                }
                None => chosen.push(host),
            }
        }
        chosen.iter().for_each(|host| *self.loads.entry(*host).or_default() += 1);
        if chosen.is_empty() { Err(OnlineRestoreError::NoHost(group)) } else { Ok(chosen) }
    }

    /// Whether `host` can get a replica of `group`. A host with a quarantined replica of the group cannot, since only
    /// an operator deletes such a replica.
    fn takes(&self, host: HostId, group: GroupId) -> bool {
        let recorded = self.census.catalog.as_ref().and_then(|catalog| catalog.summary.hosts.get(&host));
        self.allowed.is_none_or(|allowed| allowed.contains(&host))
            && recorded.is_none_or(|record| record.state == HostState::Active)
            && !self.census.offers[&host].facts.is_leaving
            && !self.census.replicas(group).any(|own| own.host == host && own.replica.state == HostedState::Quarantined)
    }
}

fn replica_on(members: &Membership, host: HostId) -> Option<ReplicaId> {
    members.hosts.iter().find(|(_, member)| member.host == host).map(|(id, _)| *id)
}

/// The application names the replicas of a group without a factory when it starts them. So each such replica keeps the
/// ID that its host had, or else takes the ID of that host. All other replicas get IDs that the group has not `used`.
fn replica_ids(shape: &Shape<'_>, hosts: &[HostId], used: &BTreeSet<ReplicaId>) -> Vec<(HostId, ReplicaId)> {
    let mut ids = BTreeMap::new();
    let earlier = |life: Option<&Membership>| {
        Vec::from_iter(hosts.iter().filter_map(|host| Some((*host, replica_on(life?, *host)?))))
    };
    let own = hosts.iter().map(|host| (*host, ReplicaId(host.0)));
    let preferred = earlier(shape.current).into_iter().chain(earlier(Some(shape.exported))).chain(own);
    for (host, id) in preferred.filter(|_| shape.factory.is_none()) {
        if !ids.values().any(|taken| *taken == id) {
            ids.entry(host).or_insert(id);
        }
    }
    let above =
        used.last().map_or(0, |highest| highest.0).checked_add(1).into_iter().flat_map(|first| first..=u64::MAX);
    let mut unused =
        above.chain(1..).map(ReplicaId).filter(|id| !used.contains(id) && !ids.values().any(|it| it == id));
    let id_of = |host: &HostId| ids.get(host).copied().or_else(|| unused.next()).expect("fewer than 2^64 IDs are used");
    hosts.iter().copied().zip(Vec::from_iter(hosts.iter().map(id_of))).collect()
}
