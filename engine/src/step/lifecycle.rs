//! Loads and unloads a worker's replicas: start, graceful stop, quarantine and log store failure.
//!
//! Invariants: an unloaded replica has resolved all its requests. A graceful stop seals everything that it accepted.

use crate::events::ReplicaEvent;
use crate::log::pipeline::AfterDurable;
use crate::replica::Replica;
use crate::shared::mailbox::ApplyItem;
use crate::step::StepWorker;
use crate::step::teardown::Teardown;
use longboat_raft::{Time, sometimes};
use longboat_rsm::RequestError;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Further visits of a replica that stops. Requests go on by one entry in each, and there are few; nothing new is taken meanwhile.
const STOP_PASSES_MAX: usize = 64;

impl StepWorker {
    /// The replica stops in order: what it has accepted is sealed first, and once that is durable it may be started again.
    pub(super) fn stop(&mut self, now: Time, slot: u32, queued: &RequestError, under_way: &RequestError) {
        // What was not proposed yet must not be proposed by the visit: nothing may come into the log after it.
        self.table.replica(slot).fail_queued(queued);
        self.handle_ready(now, slot);
        // A change of members whose turn has come with this visit is appended behind what the visit sealed. What the replica is
        // stopped as is what batches have: else it could not be started again, for want of entries that nobody ever wrote.
        for _ in 0..STOP_PASSES_MAX {
            if !self.table.replica(slot).core.has_unsealed() {
                break;
            }
            self.handle_ready(now, slot);
        }
        let replica = self.table.replica(slot);
        let state = Box::new(replica.stored_state());
        // The commit index goes along, so that the stopped group keeps no segment from being settled.
        let update = replica.empty_update();
        self.cx.pipeline.push(update);
        self.unload(slot, queued, under_way);
        self.cx.pipeline.after_durable(AfterDurable::Stopped(state));
    }

    /// The replica moves in.
    pub(super) fn start(&mut self, now: Time, replica: Box<Replica>) {
        let shared = Arc::clone(&replica.shared);
        let at = self.table.insert(replica);
        let (slot, replica) = (at.slot, self.table.replica(at.slot));
        replica.load(&mut self.cx, at);
        let timeout = replica.core.shared_config().election_timeout_nanos;
        let members = Arc::clone(&shared.membership.lock());
        self.host.peers.replica_started(self.host.config.host, &members, timeout);
        self.host.stores.bind(shared.group, shared.epoch(), &members);
        shared.loaded(at);
        tracing::debug!(group = %shared.group, replica = %shared.replica, "replica started");
        shared.emit(|| ReplicaEvent::Started);
        replica.core.set_full(now, self.backpressure.is_disk_low());
        replica.advance(now);
        self.table.activate(slot);
        // Somebody stopped it since it was listed, and was told that it would: the command came before it moved in.
        if shared.stopping.load(Ordering::SeqCst) {
            self.guarded(slot, |w| w.stop(now, slot, &RequestError::Stopped, &RequestError::OutcomeUnknown));
        }
    }

    /// The replica moves out. What was queued was not applied; what was under way may have been.
    pub(super) fn unload(&mut self, slot: u32, queued: &RequestError, under_way: &RequestError) {
        let Some(mut replica) = self.table.remove(slot) else { return };
        self.backpressure.release(&mut replica);
        self.unindex(&mut replica);
        let timeout = replica.core.shared_config().election_timeout_nanos;
        self.host.peers.replica_stopped(self.host.config.host, &replica.shared.membership.lock(), timeout);
        if !self.host.health.has_failed() {
            self.announce_stop(&replica);
        }
        replica.shared.close(queued.clone());
        replica.fail_all(queued, under_way);
        let shared = &replica.shared;
        self.cx.apply(shared, vec![ApplyItem::Close]);
        tracing::debug!(group = %shared.group, replica = %shared.replica, "replica stopped");
    }

    /// The replica stops for as long as the host runs: what it was told, or what it did, contradicts itself.
    pub(super) fn quarantine(&mut self, slot: u32, why: &str) {
        let replica = self.table.replica(slot);
        let (group, id) = (replica.config.group, replica.config.replica);
        let (term, vote) = replica.core.sealed_vote();
        let members = Arc::clone(&replica.shared.membership.lock());
        tracing::error!(%group, replica = %id, why, "replica quarantined");
        replica.shared.emit(|| ReplicaEvent::Quarantined { reason: why.to_owned() });
        self.host.counters.violations.fetch_add(1, Ordering::Relaxed);
        self.host.registry.quarantine(group, replica.epoch, members);
        self.cx.pipeline.after_durable(AfterDurable::Quarantined { group, term, vote });
        self.unload(slot, &RequestError::Stopped, &RequestError::OutcomeUnknown);
        // Nothing else will unload it: whoever waits for that to remove its data is answered now.
        self.teardown.run_removals(&mut self.cx, group);
    }

    /// The log store failed: every request ends, nothing is sent any more.
    pub(super) fn fail(&mut self) {
        sometimes!("store-failed-under-a-host");
        self.failed = true;
        let reason = self.host.health.failure().unwrap_or_default();
        let error = RequestError::HostFailed(reason);
        for slot in self.table.slots() {
            self.unload(slot, &error, &error);
        }
        drop(self.cx.take_deferred());
        self.teardown = Teardown::default();
        self.cx.pipeline.abandon();
        self.host.registry.abandon_removals();
    }

    /// After a failure: a replica that is still on its way in is turned away. What other commands hold resolves by being dropped.
    pub(super) fn refuse_commands(&mut self) {
        let error = RequestError::HostFailed(self.host.health.failure().unwrap_or_default());
        drop(self.inbox().take_commands());
        for mut replica in self.arrivals.try_iter() {
            replica.shared.close(error.clone());
            replica.fail_all(&error, &error);
        }
    }

    /// A replica that was told that it is gone for good stops; what waits there is told so.
    pub(super) fn stop_if_removed(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        let Some(change) = replica.removed_by() else { return };
        let shared = Arc::clone(&replica.shared);
        tracing::info!(group = %shared.group, replica = %shared.replica, %change, "replica was removed from its group; stopping it");
        shared.stopping.store(true, Ordering::SeqCst);
        self.stop(now, slot, &RequestError::Removed, &RequestError::Removed);
        shared.emit(|| ReplicaEvent::Removed { change });
    }
}
