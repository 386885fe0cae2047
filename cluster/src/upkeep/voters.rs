//! Keeps the catalog at 1, 3 or 5 voters, on hosts that stay.
//!
//! Each step is conditional on the membership that it was derived from, so several callers can work at once.

use crate::ClusterError;
use crate::catalog::record::{Description, Exchange};
use crate::catalog::{Catalog, HostState, REQUEST_TIMEOUT, RETRY_PAUSE, Result};
use crate::placement::{Basis, GroupLocation, PlacementError};
use longboat_engine::STORE_NOT_KNOWN;
use longboat_raft::{HostId, Member, ReplicaId, ReplicaKind};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

enum Step {
    Add(HostId),
    Move(ReplicaId, HostId),
    Repair(HostId),
    Remove(ReplicaId),
}

impl Catalog {
    /// Replaces members that are lost, or whose hosts are leaving or `absent`, and grows the catalog over the zones.
    /// Returns the number of changes.
    ///
    /// # Errors
    /// If the catalog has no quorum, or a change fails.
    pub async fn place_voters(&self, absent: &BTreeSet<HostId>, timeout: Duration) -> Result<usize> {
        let (rpc, placement, group) = (self.node.rpc(), self.node.placement(), self.id());
        let (deadline, mut changes) = (rpc.after(timeout), 0);
        loop {
            let hosts = self.summary(rpc.until(deadline)).await?.hosts;
            let mut going = absent.clone();
            going.extend(hosts.iter().filter(|(_, host)| host.state != HostState::Active).map(|(id, _)| *id));
            going.extend(rpc.directory().iter().filter(|entry| entry.retired).map(|entry| entry.host));
            going.extend(rpc.host().banned_hosts());
            let location = placement.locate_group(group, rpc.until(deadline)).await?;
            let answers = rpc.call_all(&self.node.hosts() - &going, &Exchange::default(), REQUEST_TIMEOUT).all().await;
            let up = answers.into_iter().filter_map(|(id, answer)| Some((id, answer.ok()?.ok()?))).collect();
            let after = Basis { epoch: Some(location.epoch), change_id: Some(location.membership.change_id) };
            let left = rpc.until(deadline);
            let change = match next_step(&location, &up, &going) {
                None => return Ok(changes),
                Some(Step::Add(to)) => placement.add_replica(group, to, ReplicaKind::Voter, after, left),
                Some(Step::Move(old, to)) => placement.move_replica(group, old, to, after, left),
                Some(Step::Repair(host)) => placement.repair_replica(group, host, left),
                Some(Step::Remove(old)) => placement.remove_replica(group, old, after, left),
            };
            match change.await {
                Ok(_) => changes += 1,
                Err(
                    PlacementError::MembershipChanged { .. }
                    | PlacementError::OtherEpoch { .. }
                    | PlacementError::MoveInProgress { .. }
                    | PlacementError::Cancelled,
                ) => {}
                Err(error) => return Err(error.into()),
            }
            if rpc.until(deadline) <= RETRY_PAUSE {
                return Err(ClusterError::Timeout("the catalog's voters are still moving".to_owned()));
            }
            self.node.sleep(RETRY_PAUSE / 5).await?;
        }
    }

    /// Moves the catalog off a leaving host.
    pub(crate) async fn vacate(&self, host: HostId, timeout: Duration) -> Result<()> {
        self.place_voters(&[host].into(), timeout).await?;
        let members = self.node.placement().locate_group(self.id(), timeout).await?.membership;
        if members.hosts.values().any(|member| member.host == host) {
            return Err(ClusterError::Invalid(format!("no other host can take the catalog's replica on host {host}")));
        }
        Ok(())
    }
}

/// `up` has the hosts that answer and stay.
fn next_step(location: &GroupLocation, up: &BTreeMap<HostId, Description>, going: &BTreeSet<HostId>) -> Option<Step> {
    let members = &location.membership;
    // A change that an earlier caller began comes first. It is cancelled if its new member's host has gone.
    if let Some((new, old)) = members.promotions.first_key_value() {
        let member = members.hosts.get(new)?;
        return Some(match old {
            _ if up.get(&member.host).is_none_or(|host| host.store != member.store) => Step::Remove(*new),
            Some(old) => Step::Move(*old, member.host),
            None => Step::Add(member.host),
        });
    }
    let is_lost = |(id, member): &(&ReplicaId, &Member)| {
        let Some(host) = up.get(&member.host).filter(|host| !host.refuses_new_replicas) else { return false };
        // A restore cannot record the stores of other hosts.
        let is_recorded = !member.store.is_zero() && member.store != STORE_NOT_KNOWN;
        if is_recorded { host.store != member.store } else { location.fenced.contains(*id) }
    };
    if let Some((_, lost)) = members.hosts.iter().find(is_lost) {
        return Some(Step::Repair(lost.host));
    }
    let hosts = BTreeSet::from_iter(members.hosts.values().map(|member| member.host));
    let in_zone = |zone: &Option<String>| hosts.iter().filter(|id| up.get(id).is_some_and(|h| h.zone == *zone)).count();
    let free = Vec::from_iter(up.iter().filter(|(id, host)| !hosts.contains(id) && !host.refuses_new_replicas));
    let target = free.iter().min_by_key(|(_, host)| in_zone(&host.zone)).map(|(id, _)| **id);
    let wanted = match hosts.difference(going).count() + free.len() {
        0..3 => 1,
        3..5 => 3,
        _ => 5,
    };
    let leaver = members.hosts.iter().find(|(_, member)| going.contains(&member.host)).map(|(id, _)| *id);
    // Four voters tolerate no more failures than three. Two are kept, since they are a second copy.
    let surplus = || members.hosts.iter().max_by_key(|(id, m)| (!up.contains_key(&m.host), **id != location.leader));
    match (leaver, target) {
        (Some(old), Some(to)) => Some(Step::Move(old, to)),
        (Some(old), None) => (hosts.len() > 1).then_some(Step::Remove(old)),
        (None, Some(to)) if hosts.len() < wanted => Some(Step::Add(to)),
        (None, _) if hosts.len() == 4 || hosts.len() > 5 => surplus().map(|(id, _)| Step::Remove(*id)),
        (None, _) => None,
    }
}
