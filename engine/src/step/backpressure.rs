//! Applies the host's budgets to the replicas of one step worker.
//!
//! Invariants: the host's memory total matches the replicas as of each worker's last round. A replica that was paused
//! or told to refuse appends is resumed when the pressure ends. A change of the disk level reaches all replicas in the
//! round that sees it.

use crate::replica::Replica;
use crate::state::flow::budgets::Budgets;
use crate::state::flow::disk_space::DiskLevel;
use crate::step::table::ReplicaTable;
use crate::util::SlotRef;
use longboat_raft::{Role, Time, plant, sometimes};
use std::collections::VecDeque;

/// The most replicas whose cache is evicted in one round.
const EVICTIONS_MAX: usize = 256;

/// The replicas of a worker that hold memory or are throttled.
#[derive(Default)]
pub(super) struct Backpressure {
    /// Replicas whose proposals wait for the disk to catch up.
    paused: Vec<SlotRef>,
    /// Replicas that cache log entries, oldest first.
    evictable: VecDeque<SlotRef>,
    /// Replicas that refuse appends.
    overloaded: Vec<SlotRef>,
    /// The change in cached bytes that is not yet in the host's total.
    delta_bytes: i64,
    /// The disk level that the replicas know.
    disk: DiskLevel,
}

impl Backpressure {
    pub(super) fn shrink(&mut self, table: &mut ReplicaTable) {
        self.evictable.retain(|at| table.replica_at(*at).is_some());
        self.paused.shrink_to_fit();
        self.evictable.shrink_to_fit();
    }

    pub(super) fn pause(&mut self, replica: &mut Replica) {
        if replica.flow.set_paused(true) {
            sometimes!("proposals-wait-for-the-disk");
            self.paused.push(replica.at());
        }
    }

    pub(super) fn has_paused(&self) -> bool {
        !self.paused.is_empty()
    }

    /// Moves the paused replicas to `ready` if the disk has caught up.
    pub(super) fn resume(&mut self, budgets: &Budgets, table: &mut ReplicaTable, ready: &mut VecDeque<SlotRef>) {
        if !self.has_paused() || !budgets.takes_proposals() {
            return;
        }
        for at in std::mem::take(&mut self.paused) {
            if let Some(replica) = table.replica_at(at) {
                replica.flow.set_paused(false);
                ready.push_back(at);
            }
        }
    }

    /// Passes a change of the disk level on to every replica.
    pub(super) fn check_disk(&mut self, budgets: &Budgets, table: &mut ReplicaTable) {
        let level = budgets.disk().level();
        if std::mem::replace(&mut self.disk, level) == level {
            return;
        }
        sometimes!(level == DiskLevel::Low, "disk-space-low");
        sometimes!(level == DiskLevel::Full, "no-disk-space-for-entries");
        for slot in table.slots() {
            if table.get(slot).is_some() {
                table.activate(slot);
            }
        }
    }

    fn is_storage_full(&self, budgets: &Budgets) -> bool {
        self.disk == DiskLevel::Full || budgets.is_journal_flooded()
    }

    /// Charges the replica's cached entries, and decides whether it accepts appends.
    #[inline(always)]
    pub(super) fn charge(&mut self, now: Time, budgets: &Budgets, replica: &mut Replica) {
        let bytes = replica.review_log_memory(budgets);
        self.delta_bytes += replica.flow.charge(bytes);
        if replica.flow.enter_eviction_queue() {
            self.evictable.push_back(replica.at());
        }
        let exceeds_share = bytes > budgets.memory().share_bytes() && replica.core.role() != Role::Leader;
        let lacks_memory = (budgets.memory().refuses_appends() || exceeds_share) && replica.has_unapplied();
        let overloaded = lacks_memory || self.is_storage_full(budgets);
        if replica.set_overloaded(now, overloaded) && overloaded && !self.overloaded.contains(&replica.at()) {
            self.overloaded.push(replica.at());
        }
    }

    /// Subtracts an unloaded replica's cached entries from the host's memory total.
    pub(super) fn release(&mut self, replica: &mut Replica) {
        self.delta_bytes += replica.flow.charge(0);
    }

    /// Adds this worker's change in cached bytes to the host's memory total.
    pub(super) fn publish_memory(&mut self, budgets: &Budgets) {
        let (memory, delta) = (budgets.memory(), std::mem::take(&mut self.delta_bytes));
        if delta != 0 || memory.refuses_proposals() {
            memory.add(delta);
        }
    }

    /// Updates the host's memory total, evicts cached entries while the total is over the cache budget, and lets
    /// replicas accept appends again.
    pub(super) fn end_round(&mut self, now: Time, budgets: &Budgets, table: &mut ReplicaTable) {
        self.publish_memory(budgets);
        let memory = budgets.memory();
        self.evict(budgets, table);
        if memory.refuses_appends() || self.is_storage_full(budgets) {
            return;
        }
        for at in std::mem::take(&mut self.overloaded) {
            let Some(replica) = table.replica_at(at).filter(|r| r.flow.is_overloaded()) else { continue };
            if replica.flow.charged_bytes() > memory.share_bytes() && replica.has_unapplied() {
                self.overloaded.push(at);
            } else {
                replica.set_overloaded(now, false);
            }
        }
    }

    fn evict(&mut self, budgets: &Budgets, table: &mut ReplicaTable) {
        let memory = budgets.memory();
        for _ in (0..self.evictable.len().min(EVICTIONS_MAX)).take_while(|_| memory.is_over_cache_budget()) {
            let Some(replica) = self.evictable.pop_front().and_then(|at| table.replica_at(at)) else { continue };
            replica.flow.leave_eviction_queue();
            replica.take_applied();
            let bytes = if plant::is("relief-only-counted") {
                0
            } else {
                replica.core.trim_to(0);
                replica.review_log_memory(budgets)
            };
            memory.add(replica.flow.charge(bytes));
            if replica.flow.enter_eviction_queue() {
                self.evictable.push_back(replica.at());
            }
        }
    }
}
