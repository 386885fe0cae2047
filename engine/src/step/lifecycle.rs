//! Loads and unloads a worker's replicas: start, graceful stop, quarantine and log store failure.
//!
//! Invariants: an unloaded replica has resolved all its requests. A graceful stop seals everything that it accepted.

use crate::events::ReplicaEvent;
use crate::group::status::Failure;
use crate::log::pipeline::AfterDurable;
use crate::replica::Replica;
use crate::state::peers::counted_timeout;
use crate::state::registry::Settled;
use crate::step::StepWorker;
use crate::step::teardown::Teardown;
use longboat_raft::{Index, Time, sometimes};
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The most extra ready passes on stop. Each pass advances the few pending requests by one entry, and no new requests
/// are accepted.
const STOP_PASSES_MAX: usize = 64;

impl StepWorker {
    /// Stops a replica gracefully: seals its accepted entries, and allows a restart once they are durable.
    pub(super) fn stop(&mut self, now: Time, slot: u32, queued: &RequestError, under_way: &RequestError) {
        // Fail the queued requests first, so that this last ready handling does not propose them. Nothing may enter the
        // log after it.
        self.table.replica(slot).fail_queued(queued);
        self.handle_ready(now, slot);
        // Ready handling may append a waiting membership change after the entries that it sealed. The stopped state
        // must match the batches, or a restart would need entries that were never written.
        for _ in 0..STOP_PASSES_MAX {
            if !self.table.replica(slot).core.has_unsealed() {
                break;
            }
            self.handle_ready(now, slot);
        }
        let replica = self.table.replica(slot);
        let state = Box::new(replica.stored_state());
        // Write the commit index, so that the stopped group does not block the checkpoint of a segment.
        if !replica.shared.is_unseated() {
            self.cx.pipeline.push(replica.empty_update());
        }
        self.unload(slot, queued, under_way);
        self.cx.pipeline.after_durable(AfterDurable::Stopped(state));
    }

    /// Loads a replica.
    pub(super) fn start(&mut self, now: Time, replica: Box<Replica>) {
        let shared = Arc::clone(&replica.shared);
        let at = self.table.insert(replica);
        let (slot, replica) = (at.slot, self.table.replica(at.slot));
        replica.load(&mut self.cx, at);
        let is_catalog = self.host.factories.is_catalog(replica.config.group);
        let timeout = counted_timeout(is_catalog, replica.core.shared_config().election_timeout_nanos);
        let members = shared.membership();
        self.host.peers.replica_started(self.host.config.host, &members, timeout);
        self.host.stores.bind(shared.group, shared.epoch(), &members);
        shared.loaded(at);
        tracing::debug!(group = %shared.group, replica = %shared.replica, "replica started");
        shared.emit(|| ReplicaEvent::Started);
        replica.core.set_willingness(self.handover.willingness());
        replica.advance(now, 0);
        self.table.activate(slot);
        // A stop was accepted after the replica was registered, and its command arrived before the load.
        if shared.is_asked_to_stop() {
            self.guarded(slot, |w| w.stop(now, slot, &RequestError::Stopped, &RequestError::OutcomeUnknown));
        }
    }

    /// Unloads a replica. Queued requests were not applied; requests in flight may have been applied.
    pub(super) fn unload(&mut self, slot: u32, queued: &RequestError, under_way: &RequestError) {
        let Some(mut replica) = self.table.remove(slot) else { return };
        self.host.note_last_contact(&replica.shared);
        self.backpressure.release(&mut replica);
        self.handover.count_leader(&self.host, &mut replica, false);
        self.unindex(&mut replica);
        let is_catalog = self.host.factories.is_catalog(replica.config.group);
        let timeout = counted_timeout(is_catalog, replica.core.shared_config().election_timeout_nanos);
        self.host.peers.replica_stopped(self.host.config.host, &replica.shared.membership(), timeout);
        if !self.host.lifecycle.has_failed() {
            self.announce_stop(&replica);
        }
        replica.shared.close(queued.clone());
        replica.fail_all(queued, under_way);
        replica.abandon_unsynced(&self.cx.io, queued);
        let shared = &replica.shared;
        let (term, was_leader) = (shared.published.term(), replica.core.leader() == Some(shared.replica));
        // Handles outlive the replica, and must not keep reporting its last leader.
        shared.published.set_leader(term, None);
        if was_leader {
            shared.emit(|| ReplicaEvent::LeaderChanged { leader: None, term });
        }
        self.host.machine_closes.expect(shared);
        self.cx.close_machine(shared);
        tracing::debug!(group = %shared.group, replica = %shared.replica, "replica stopped");
    }

    /// Stops a replica after an invariant violation.
    pub(super) fn quarantine(&mut self, slot: u32, why: &str) {
        let replica = self.table.replica(slot);
        let (group, id) = (replica.config.group, replica.config.replica);
        let settled = Settled {
            vote: replica.core.sealed_vote(),
            bootstrap: replica.bootstrap(),
            shared: Arc::downgrade(&replica.shared),
        };
        let members = replica.shared.membership();
        tracing::error!(%group, replica = %id, why, "replica quarantined");
        replica.shared.emit(|| ReplicaEvent::Quarantined { reason: why.to_owned() });
        self.host.counters.violations.fetch_add(1, Ordering::Relaxed);
        self.host.registry.record_failure(Failure::quarantined(&replica.shared, why));
        self.host.registry.quarantine(group, replica.history.epoch(), members);
        self.cx.pipeline.after_durable(AfterDurable::Quarantined(group, Box::new(settled)));
        self.unload(slot, &RequestError::Stopped, &RequestError::OutcomeUnknown);
    }

    /// Fails every request and stops sending, once the host has failed.
    pub(super) fn fail(&mut self) {
        sometimes!("store-failed-under-a-host");
        self.failed = true;
        let reason = self.host.lifecycle.failure().unwrap_or_default();
        let error = RequestError::HostFailed(reason);
        for slot in self.table.slots() {
            // After a panic, the bookkeeping of an unload may panic too.
            self.guarded(slot, |w| {
                let Some(replica) = w.table.get(slot).is_some().then(|| w.table.replica(slot)) else { return };
                replica.shared.close(error.clone());
                replica.fail_all(&error, &error);
                w.unload(slot, &error, &error);
            });
        }
        drop(self.cx.take_deferred());
        self.teardown = Teardown::default();
        self.cx.pipeline.abandon();
        self.host.registry.abandon_removals();
    }

    /// Rejects arriving replicas after a failure. Other commands are dropped, which fails their requests.
    pub(super) fn refuse_commands(&mut self) {
        let error = RequestError::HostFailed(self.host.lifecycle.failure().unwrap_or_default());
        drop(self.inbox().take_commands());
        self.commands.clear();
        for mut replica in self.arrivals.try_iter() {
            replica.shared.close(error.clone());
            replica.fail_all(&error, &error);
        }
    }

    /// Stops a replica that has learned of its removal, and fails its requests accordingly.
    #[inline]
    pub(super) fn stop_if_removed(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        if let Some(change) = replica.removed_by().filter(|_| !replica.awaits_last_results(now)) {
            self.stop_removed(now, slot, change);
        }
    }

    #[cold]
    #[inline(never)]
    fn stop_removed(&mut self, now: Time, slot: u32, change: Index) {
        let shared = Arc::clone(&self.table.replica(slot).shared);
        tracing::info!(group = %shared.group, replica = %shared.replica, %change, "replica was removed from its group; stopping it");
        shared.begin_stopping();
        self.stop(now, slot, &RequestError::Removed, &RequestError::Removed);
        shared.emit(|| ReplicaEvent::Removed { change });
        if let Some(placement) = self.host.hooks.get() {
            placement.replica_removed(shared.group, shared.replica, shared.epoch());
        }
    }
}
