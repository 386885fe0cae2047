//! The liveness check of the sharded store. Once the faults have healed, deleted groups no longer exist, every other
//! key has exactly one owner and can be written and read, every member of every group runs with the same state, and no
//! split still blocks snapshots. In a mixed run, the cluster's health report must be clean too.

use super::{Client, Context, MILLI};
use crate::machines::shard::{KEYS, Length};
use crate::workload::client::applied_here;
use crate::workload::mixed::Feature;
use longboat_raft::GroupId;
use std::cell::Cell;
use std::rc::Rc;

/// The mean time between two checks.
const RETRY_NANOS: u64 = 200 * MILLI;

impl Context {
    /// Returns once the store has converged. Until then, `waiting_for` says what is missing.
    pub(super) async fn converge(self, waiting_for: Rc<Cell<String>>) {
        self.pause(RETRY_NANOS).await;
        self.hosts().iter().for_each(|host| drop(host.node.placement().resume()));
        self.restart_hand_groups().await;
        let (watcher, is_watching) = (self.clone(), Rc::new(()));
        let watch = Rc::downgrade(&is_watching);
        self.spawn(async move {
            while watcher.is_mixed && watch.strong_count() > 0 {
                watcher.check_flaws_are_reported().await;
                if watcher.has(Feature::Catalog) {
                    watcher.check_shortfalls_are_reported().await;
                }
            }
        });
        if self.has(Feature::Catalog) {
            self.await_repairs(&waiting_for).await;
        }
        while let Err(what) = self.check_store().await {
            waiting_for.set(what);
            self.pause(RETRY_NANOS).await;
        }
        self.outcomes.borrow_mut().splits = self.oracle.children() as u64;
    }

    async fn check_store(&self) -> Result<(), String> {
        self.check_deletions().await?;
        if let (Some(wiped), Some(host)) = (self.wiped, self.pick(&self.hosts())) {
            for group in self.oracle.live_groups() {
                // The result is ignored. The call fails harmlessly if the host has no member, and any other failure
                // leaves a member that does not run, which `check_group` finds.
                self.on(&host.shared, host.node.placement().repair_replica(group, wiped, self.timeout())).await;
            }
        }
        let mut client = Client::new(self.clone());
        for key in (0..KEYS).filter(|key| self.oracle.deletion(self.oracle.owner(*key)).is_none()) {
            let failed = || format!("key {key} of group {} is unavailable", self.oracle.owner(key));
            client.write(key).await.ok_or_else(failed)?;
            client.read(key).await.ok_or_else(failed)?;
        }
        self.pause(RETRY_NANOS).await;
        let groups = self.oracle.live_groups();
        for group in &groups {
            self.check_group(*group).await.map_err(|what| format!("group {group}: {what}"))?;
            let lengths = client.look_up(*group, 0..KEYS).await.ok_or(format!("group {group} answers no read"))?;
            for (key, Length(len)) in (0..KEYS).zip(lengths) {
                if len.is_some() != (self.oracle.owner(key) == *group) {
                    return Err(format!("group {group} has {len:?} writes of key {key} of {}", self.oracle.owner(key)));
                }
            }
        }
        if self.is_mixed {
            self.check_health_is_clean().await?;
        }
        if groups == self.oracle.live_groups() { Ok(()) } else { Err("groups still split".to_owned()) }
    }

    async fn check_group(&self, group: GroupId) -> Result<(), String> {
        let host = self.pick(&self.hosts()).ok_or("no host runs")?;
        let located = self.on(&host.shared, host.node.placement().locate_group(group, self.timeout())).await;
        let members = located.ok_or("a host stopped")?.map_err(|error| error.to_string())?.membership;
        if members.is_joint() || !members.promotions.is_empty() {
            return Err(format!("a membership change is in progress: {members:?}"));
        }
        let replicas = self.replicas(group);
        if let Some(missing) = members.replicas().find(|id| replicas.iter().all(|replica| replica.replica != *id)) {
            return Err(format!("member {missing} does not run"));
        }
        // A removed replica that knows none of the current members cannot learn of its removal.
        if let Some(removed) = replicas.iter().find(|replica| !members.contains(replica.replica)) {
            let request = host.node.placement().remove_replica(group, removed.replica, None, self.timeout());
            let outcome = self.on(&host.shared, request).await;
            return Err(format!("removed replica {} still runs; removing it again gave {outcome:?}", removed.replica));
        }
        let full = || replicas.iter().filter(|replica| !replica.witness);
        let states: Vec<_> =
            full().map(|replica| (applied_here(replica), replica.machine.lock().state_hash())).collect();
        if states.iter().any(|state| *state != states[0]) {
            return Err(format!("the replicas differ: {states:?}"));
        }
        full().try_for_each(|replica| self.oracle.check_lineage(group, &replica.lineage()))?;
        for replica in full() {
            let saved = self.snapshot(replica).await;
            saved.map_err(|error| format!("replica {} saves no snapshot: {error}", replica.replica))?;
        }
        Ok(())
    }
}
