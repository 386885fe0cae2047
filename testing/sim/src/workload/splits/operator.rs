//! The operator of the sharded store: creates the root group, splits groups, changes their members and saves snapshots.
//!
//! Invariant: it removes no voter without a replacement, so every group can make progress once the faults heal.

use super::context::until;
use super::{Context, MILLI};
use crate::machines::shard::{FIRST_COMMAND, MACHINE, ROOT, ShardMachine};
use crate::workload::mixed::Feature;
use longboat_cluster::placement::{NewGroup, PlacementError};
use longboat_engine::{GroupShared, SnapshotOptions};
use longboat_raft::{GroupId, HostId, Membership, ReplicaKind};
use longboat_rsm::{RequestError, SplitDone};
use std::sync::Arc;

/// The root's voters, if there are as many hosts.
const VOTERS: u64 = 3;
/// The mean time between attempts to create the root.
const RETRY_NANOS: u64 = 50 * MILLI;

impl Context {
    pub(super) async fn operate(self, every_nanos: u64) {
        if self.has(Feature::Catalog) {
            until(|| self.is_set_up()).await;
        } else {
            let has_command = self.rng().chance(500);
            self.request(self.create(self.root(has_command))).await;
            self.facts.has_root.set(true);
        }
        while !self.is_stopped() {
            self.request(self.operate_once()).await;
            self.pause(every_nanos).await;
        }
    }

    /// Describes the root group. In a shared store, it is always created with `FIRST_COMMAND`, which claims its keys.
    pub(super) fn root(&self, has_command: bool) -> NewGroup {
        // A recovery destroys hosts with IDs of 3 and up, so runs with recoveries shift the root's hosts up by one.
        let first = 1 + u64::from(self.has(Feature::Recovery));
        let root = NewGroup::new(ROOT, MACHINE, (first..first + self.host_count.min(VOTERS)).map(HostId));
        if has_command || self.shares_store { root.first_command::<ShardMachine>(&FIRST_COMMAND) } else { root }
    }

    /// Returns once the group exists.
    pub(crate) async fn create(&self, group: NewGroup) {
        loop {
            if let Some(host) = self.pick(&self.hosts()) {
                let outcome =
                    self.on(&host.shared, host.node.placement().create_group(group.clone(), self.timeout())).await;
                self.say(format!("group {ROOT}: its creation gave {outcome:?}"));
                if let Some(Ok(_) | Err(PlacementError::GroupExists { .. } | PlacementError::GroupDeleted(_))) = outcome
                {
                    return;
                }
            }
            self.pause(RETRY_NANOS).await;
        }
    }

    async fn operate_once(&self) -> Option<()> {
        let key = self.any_key();
        let is_stale = self.rng().chance(200);
        let group = if is_stale { self.pick(&self.oracle.groups())? } else { self.oracle.owner(key) };
        let replica = self.any_replica(group)?;
        let choice = self.rng().below(10);
        // Most requests for a group that is being deleted would only get in the way of its moves.
        if self.oracle.deletion(group).is_some() && !is_stale {
            return None;
        }
        match choice {
            0..5 if self.has(Feature::Splits) && self.has(Feature::Catalog) => self.split_at(key).await,
            0..5 if self.has(Feature::Splits) => {
                self.split(&replica, GroupId(self.fresh_number()), key).await.map(drop).ok()
            }
            5..8 if self.has(Feature::Moves) => self.change_members(&replica).await,
            8 if self.has(Feature::Snapshots) => self.snapshot(&replica).await.ok(),
            // A disk fault may have kept replicas from starting.
            _ => self.pick(&self.hosts()).map(|host| drop(host.node.placement().resume())),
        }
    }

    /// Splits the owner of `key`, through the catalog if there is one.
    pub(crate) async fn split_at(&self, key: u8) -> Option<()> {
        if self.has(Feature::Catalog) {
            return self.split_by_catalog(&self.pick(&self.hosts())?, key).await;
        }
        self.split(&self.any_replica(self.oracle.owner(key))?, GroupId(self.fresh_number()), key).await.map(drop).ok()
    }

    /// Splits `parent`, so that `key` and all higher keys move to `child`.
    pub(crate) async fn split(
        &self,
        parent: &Arc<GroupShared>,
        child: GroupId,
        key: u8,
    ) -> Result<SplitDone, RequestError> {
        let outcome =
            self.outcome(parent, longboat_cluster::split::split(parent, child, MACHINE, &[key], self.timeout())).await;
        self.say(format!("group {}: the split of group {child} at key {key} gave {outcome:?}", parent.group));
        match &outcome {
            Ok(done) => self.oracle.split_ended(child, Some(done.index)),
            Err(error) if !error.may_have_applied() => self.oracle.split_ended(child, None),
            Err(_) => {}
        }
        outcome
    }

    /// Saves a snapshot and compacts the whole log.
    pub(crate) async fn snapshot(&self, replica: &GroupShared) -> Result<(), RequestError> {
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        let request = replica.enqueue_snapshot(options, replica.deadline_after(self.timeout()));
        self.outcome(replica, request).await.map(drop)
    }

    /// Draws a host without a member.
    pub fn free_host(&self, members: &Membership) -> Option<HostId> {
        let is_free = |id: &HostId| members.hosts.values().all(|member| member.host != *id);
        self.pick(&(1..=self.host_count).map(HostId).filter(is_free).collect::<Vec<_>>())
    }

    async fn change_members(&self, replica: &GroupShared) -> Option<()> {
        let (group, members) = (replica.group, replica.membership());
        let (host, after, timeout) = (self.pick(&self.hosts())?, Some(members.change_id), self.timeout());
        let free = self.free_host(&members);
        // Mixed runs add no members. They need every group to survive the loss of one host, which three voters do but a
        // group with a witness may not.
        let adds = !self.is_mixed && self.rng().chance(400);
        let request = match free {
            Some(to) if adds => {
                // Add no witness if a host may be wiped: after the loss of a leader, a witness that alone has its last
                // entry may block every election.
                let kind = if members.voters.len() > 1 && self.wiped.is_none() {
                    ReplicaKind::Witness
                } else {
                    ReplicaKind::Voter
                };
                host.node.placement().add_replica(
                    group,
                    to,
                    self.pick(&[kind, ReplicaKind::NonVoting])?,
                    after,
                    timeout,
                )
            }
            Some(to) => {
                let old = self.pick(&members.replicas().collect::<Vec<_>>())?;
                host.node.placement().move_replica(group, old, to, after, timeout)
            }
            None => {
                let spare: Vec<_> = members.learners.iter().chain(&members.witnesses).copied().collect();
                host.node.placement().remove_replica(group, self.pick(&spare)?, after, timeout)
            }
        };
        let outcome = self.on(&host.shared, request).await?;
        self.say(format!("group {group}: a membership change gave {outcome:?}"));
        outcome.ok()?;
        self.outcomes.borrow_mut().changes += 1;
        Some(())
    }
}
