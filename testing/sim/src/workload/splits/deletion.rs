//! Deletes groups of the sharded store, either at random times or after arranging that the caller sees only an outdated
//! membership of the group.
//!
//! A deleted group's keys no longer exist. Clients keep writing to them, and the oracle checks that none succeeds.

use super::{Client, Context, MILLI};
use crate::check::splits::Deletion;
use crate::env::network::Network;
use crate::machines::shard::{Append, KEYS, ROOT};
use longboat_cluster::placement::PlacementError;
use longboat_raft::{GroupId, HostId, Time};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The mean time between two deletions.
const DELETE_NANOS: u64 = 500 * MILLI;
/// The mean time that a partition lasts after a deletion.
const HOLD_NANOS: u64 = 500 * MILLI;
/// The attempts to move a group's members away.
const MOVE_ATTEMPTS: usize = 8;
/// How many deletion calls may end without a result before the partition is healed.
const DELETE_ATTEMPTS: usize = 3;

/// The task that deletes groups.
pub(super) struct Deleter {
    pub(super) context: Context,
    pub(super) network: Arc<Network>,
    /// When the faults heal. No link is cut after that.
    pub(super) healing: Time,
}

impl Deleter {
    pub(super) async fn run(self) {
        while self.context.now() < self.healing && !self.context.is_stopped() {
            self.context.pause(DELETE_NANOS).await;
            let oracle = &self.context.oracle;
            // Never delete the last live group, so that the run can go on. Repeat an earlier deletion instead.
            let mut groups = oracle.live_groups();
            let repeats = groups.len() < 2 || self.context.rng().chance(150);
            if repeats {
                groups = oracle.groups().into_iter().filter(|group| !groups.contains(group)).collect();
            }
            // A group can move all its replicas to new hosts only if it occupies at most half of the hosts.
            let is_small = |group: &GroupId| 2 * self.context.replicas(*group).len() as u64 <= self.context.host_count;
            let misleads = !repeats && self.context.rng().chance(700);
            if misleads && groups.iter().any(is_small) {
                groups.retain(is_small);
            }
            let Some(group) = self.context.pick(&groups) else { continue };
            let mut callers = self.all_hosts();
            if misleads {
                callers = self.mislead(group).await.unwrap_or(callers);
            }
            for _ in 0..DELETE_ATTEMPTS {
                let running = callers.iter().copied().filter(|host| self.context.host(*host).is_some());
                let Some(caller) = self.context.pick(&running.collect::<Vec<_>>()) else { break };
                self.context.delete(group, caller).await;
                // An incomplete deletion is left to finish by itself.
                if oracle.deletion(group) > Some(Deletion::Requested) {
                    break;
                }
            }
            self.context.pause(HOLD_NANOS).await;
            self.partition(&BTreeSet::new());
        }
    }

    /// Cuts a member off, moves all members away, and then cuts their old hosts off. Returns the old hosts.
    async fn mislead(&self, group: GroupId) -> Option<BTreeSet<HostId>> {
        let context = &self.context;
        let members = context.any_replica(group)?.membership();
        let old: BTreeSet<_> = members.hosts.values().map(|member| member.host).collect();
        let stale = context.pick(&Vec::from_iter(old.clone()))?;
        context.oracle.deletes(group, Deletion::Requested);
        self.partition(&[stale].into());
        for _ in 0..MOVE_ATTEMPTS {
            let views = context.replicas(group).into_iter().map(|replica| replica.membership());
            let members = views.max_by_key(|members| members.change_id)?;
            let leaving = members.hosts.iter().filter(|(_, member)| old.contains(&member.host));
            let Some((replica, _)) = leaving.max_by_key(|(_, member)| member.host == stale) else { break };
            // An interrupted move is resumed.
            let joining = members.promotions.keys().find_map(|new| members.host_of(*new));
            let is_free = |host: &HostId| members.hosts.values().all(|member| member.host != *host);
            let free = joining.or((&self.all_hosts() - &old).into_iter().find(is_free));
            let Some(to) = free.filter(|_| context.now() < self.healing) else { break };
            if let Some(host) = context.host(to) {
                let request = host.node.placement().move_replica(group, *replica, to, None, context.timeout());
                let moved = context.on(&host.shared, request).await.map(|moved| moved.map(|change| change.replica));
                context.say(format!("group {group}: the move of replica {replica} to host {to} gave {moved:?}"));
            }
            context.pause(HOLD_NANOS / 5).await;
        }
        self.partition(&old);
        Some(old)
    }

    fn all_hosts(&self) -> BTreeSet<HostId> {
        (1..=self.context.host_count).map(HostId).collect()
    }

    /// Cuts exactly the links that leave `side`.
    fn partition(&self, side: &BTreeSet<HostId>) {
        if self.context.now() >= self.healing {
            return;
        }
        self.context.say(format!("hosts {side:?} are cut off"));
        for (from, to) in self.all_hosts().into_iter().flat_map(|a| self.all_hosts().into_iter().map(move |b| (a, b))) {
            let cuts = side.contains(&from) != side.contains(&to);
            if cuts != self.network.is_cut(from, to) {
                self.network.set_cut(from, to, cuts);
            }
        }
    }
}

impl Context {
    /// Deletes a group from this host. After a success, tries to write through each replica that still runs.
    async fn delete(&self, group: GroupId, caller: HostId) {
        let Some(host) = self.host(caller) else { return };
        self.oracle.deletes(group, Deletion::Requested);
        // Note before the call whether the group exists, since the child of a split may start only while the call is
        // under way.
        let existed = self.oracle.has_written(group);
        let outcome = self.on(&host.shared, host.node.placement().delete_group(group, 2 * self.timeout())).await;
        self.say(format!("group {group}: its deletion at host {caller} gave {outcome:?}"));
        match outcome {
            Some(Ok(())) => self.oracle.deletes(group, Deletion::Done { last_serial: self.fresh_number() }),
            // Rely on an incomplete deletion only in runs without a wipe, since a wipe could destroy the only record of
            // the deletion.
            Some(Err(PlacementError::Incomplete(_))) if self.wiped.is_none() => {
                return self.oracle.deletes(group, Deletion::Recorded);
            }
            Some(Err(PlacementError::UnknownGroup(_))) if existed && self.wiped.is_none() => {
                return self.oracle.violate(format!("group {group} is reported as unknown"));
            }
            _ => return,
        }
        let Some(key) = (0..KEYS).find(|key| self.oracle.owner(*key) == group) else { return };
        for _ in self.replicas(group) {
            drop(Client::new(self.clone()).send(group, None, Append { key, serial: self.fresh_number() }).await);
        }
    }

    /// Checks that the deleted groups no longer exist. A deletion that was reported as incomplete must remove all
    /// replicas without another call.
    pub(super) async fn check_deletions(&self) -> Result<(), String> {
        let caller = self.pick(&self.hosts()).ok_or("no host runs")?.shared.config.host;
        for group in self.oracle.groups() {
            let holder = self.hosts().into_iter().find(|host| host.shared.hosted_replica(group).is_some());
            match (self.oracle.deletion(group), holder) {
                // If a parent was deleted before any of its replicas finished a split, the child never started, and its
                // keys were deleted with the parent.
                (None, None) if group != ROOT && self.oracle.may_be_unborn(group) => {
                    self.oracle.deletes(group, Deletion::Done { last_serial: self.fresh_number() });
                }
                (None, _) | (Some(Deletion::Done { .. }), None) => {}
                (Some(Deletion::Requested), None) if !self.oracle.has_written(group) => {}
                (Some(Deletion::Requested), _) | (Some(Deletion::Recorded), None) => {
                    self.delete(group, caller).await;
                    return Err(format!("the deletion of group {group} does not succeed"));
                }
                (Some(_), Some(host)) => {
                    return Err(format!("host {} keeps deleted group {group}", host.shared.config.host));
                }
            }
        }
        Ok(())
    }
}
