//! The step worker, which owns the Raft state of its groups and advances it in rounds.
//!
//! A round feeds each ready replica its commands, durable batches, messages, client requests and deadlines, then
//! handles its output. It ends with one batch for the log writer, one frame per host and lane, and one hand-off per
//! apply worker.

mod backpressure;
mod commands;
mod corruption;
mod epochs;
mod lifecycle;
mod messages;
mod persisted;
mod quiesce;
mod quiesce_index;
pub(crate) mod table;
mod teardown;

use crate::log::inbox::WriterInbox;
use crate::log::pipeline::WritePipeline;
use crate::net::outbox::Unsent;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::shared::{HostShared, WorkerInbox, reason};
use crate::snapshot::SnapshotIo;
use crate::step::backpressure::Backpressure;
use crate::step::messages::Inbound;
use crate::step::quiesce::Wakeups;
use crate::step::table::{PREFETCH_AHEAD, ReplicaTable};
use crate::step::teardown::Teardown;
use crate::util::{NEVER, SlotRef, TimingWheel, Work, Worker};
use crossbeam_channel::Receiver;
use longboat_raft::{Output, Time, Violation};
use longboat_rsm::{RequestError, panic_text};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// The most ready passes per group and round. Remaining work waits for the next round.
const READY_PASSES_MAX: usize = 3;

/// The batch size from which the write is submitted before messages are sent. Copying this much to the sockets takes
/// about as long as writing a block.
const WRITE_FIRST_BYTES: u64 = 64 << 10;

/// One step worker.
pub struct StepWorker {
    index: usize,
    host: Arc<HostShared>,
    /// Started replicas, each announced by a `Command::Start`.
    arrivals: Receiver<Box<Replica>>,
    table: ReplicaTable,
    wheel: TimingWheel,
    inbound: Inbound,
    cx: StepContext,
    backpressure: Backpressure,
    wakeups: Wakeups,
    teardown: Teardown,
    // Buffers that are reused between rounds.
    out: Option<Box<Output>>,
    ready: Vec<SlotRef>,
    expired: Vec<u32>,
    failed: bool,
    shrink_seen: u64,
}

impl Worker for StepWorker {
    fn run_round(&mut self, now: Time) -> Work {
        if self.host.health.has_failed() {
            if !self.failed {
                self.fail();
            }
            self.refuse_commands();
            self.flush(now);
            return Work::idle();
        }
        for command in self.inbox().take_commands() {
            self.run_command(now, command);
        }
        self.backpressure.check_disk(now, &self.host.budgets, &mut self.table);
        self.complete_durable();
        let more = self.take_frames(now);
        self.take_ready(now);
        self.expire(now);
        self.wake_due(now);
        let busy = self.table.has_active();
        self.handle_active(now);
        self.run_deferred();
        self.backpressure.end_round(now, &self.host.budgets, &mut self.table);
        self.flush(now);
        if self.host.shrink.is_new(&mut self.shrink_seen) {
            self.shrink();
        }
        Work {
            did: busy,
            again: more || self.table.has_active() || self.cx.pipeline.missed_wake(&self.host),
            next: [self.wheel.next(), self.wakeups.next(), self.cx.outbound.due(), self.backpressure.deadline()]
                .into_iter()
                .flatten()
                .min(),
        }
    }
}

impl StepWorker {
    pub(crate) fn new(
        index: usize,
        arrivals: Receiver<Box<Replica>>,
        writer: Arc<WriterInbox>,
        io: Arc<SnapshotIo>,
    ) -> Self {
        Self {
            index,
            host: Arc::clone(&io.host),
            arrivals,
            table: ReplicaTable::default(),
            wheel: TimingWheel::new(io.host.clock.now()),
            inbound: Inbound::default(),
            cx: StepContext::new(WritePipeline::new(index, writer), io),
            backpressure: Backpressure::default(),
            wakeups: Wakeups::default(),
            teardown: Teardown::default(),
            out: None,
            ready: Vec::new(),
            expired: Vec::new(),
            failed: false,
            shrink_seen: 0,
        }
    }

    /// Every replica, for checkers.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.table.slots().filter_map(|slot| self.table.get(slot))
    }

    fn inbox(&self) -> &WorkerInbox {
        &self.host.workers[self.index]
    }

    /// Quarantines the replica on a violation; otherwise schedules its ready handling.
    fn after_step(&mut self, slot: u32, stepped: Result<(), Violation>) {
        match stepped {
            Ok(()) => self.table.activate(slot),
            Err(violation) => self.quarantine(slot, &violation.to_string()),
        }
    }

    /// Runs an operation of one group. A panic, such as a failed assertion, stops only that group.
    fn guarded(&mut self, slot: u32, act: impl FnOnce(&mut Self)) {
        if let Err(panic) = std::panic::catch_unwind(AssertUnwindSafe(|| act(self))) {
            let text = panic_text(&*panic);
            if self.table.get(slot).is_some() {
                self.quarantine(slot, &text);
            }
        }
    }

    fn take_ready(&mut self, now: Time) {
        let mut ready = std::mem::take(&mut self.ready);
        self.inbox().take_ready(&mut ready);
        let take_proposals = self.host.budgets.takes_proposals();
        for at in ready.drain(..) {
            if self.table.replica_at(at).is_none() {
                continue;
            }
            self.guarded(at.slot, |w| w.drain(now, at, take_proposals));
        }
        self.ready = ready;
    }

    fn drain(&mut self, now: Time, at: SlotRef, take_proposals: bool) {
        let replica = self.table.replica(at.slot);
        let reasons = replica.shared.take_reasons();
        if reasons & reason::MACHINE_FAILED != 0 {
            let error = replica.shared.refusal().unwrap_or(RequestError::OutcomeUnknown);
            return self.stop(now, at.slot, &RequestError::Stopped, &error);
        }
        replica.drain(&mut self.cx, now, reasons, take_proposals);
        if !take_proposals {
            self.backpressure.pause(replica);
        }
        self.table.activate(at.slot);
    }

    fn expire(&mut self, now: Time) {
        let mut expired = std::mem::take(&mut self.expired);
        self.wheel.expire(now, &mut expired);
        for slots in expired.chunks(PREFETCH_AHEAD) {
            self.table.prefetch(slots.iter().copied());
            for &slot in slots {
                if self.table.get(slot).is_some() {
                    self.guarded(slot, |w| w.expire_one(now, slot));
                }
            }
        }
        expired.clear();
        self.expired = expired;
    }

    /// Usually a no-op: the deadline has been postponed, or the leader's followers are replicating normally.
    fn expire_one(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        let requests = replica.requests_deadline();
        if replica.core.deadline().min(requests) <= now {
            replica.advance(now);
            if requests <= now || replica.has_ready() {
                return self.table.activate(slot);
            }
        }
        let deadline = self.table.replica(slot).deadline();
        self.wheel.schedule(slot, deadline);
    }

    /// Handles the output of every active replica. One that becomes active again, for example by proposing parked
    /// chunks to a new leader, gets another pass.
    fn handle_active(&mut self, now: Time) {
        let mut active = Vec::new();
        for _ in 0..READY_PASSES_MAX {
            self.table.swap_active(&mut active);
            for slots in active.chunks(PREFETCH_AHEAD) {
                self.table.prefetch(slots.iter().copied());
                for &slot in slots {
                    self.table.deactivate(slot);
                    if self.table.get(slot).is_some() {
                        self.guarded(slot, |w| {
                            w.handle_ready(now, slot);
                            w.stop_if_removed(now, slot);
                        });
                    }
                }
            }
            active.clear();
            if !self.table.has_active() {
                // Keeps the larger buffer for the next round.
                self.table.swap_active(&mut active);
                return;
            }
        }
    }

    fn handle_ready(&mut self, now: Time, slot: u32) {
        // Taken, so that a panic drops the half-handled output instead of leaving it to the next replica.
        let mut out = self.out.take().unwrap_or_default();
        let replica = self.table.replica(slot);
        let again = replica.handle_ready(&mut self.cx, now, &mut out);
        self.out = Some(out);
        self.wheel.schedule(slot, replica.deadline());
        self.backpressure.charge(now, &self.host.budgets, replica);
        if again {
            self.table.activate(slot);
        }
        self.update_quiesce_index(now, slot);
    }

    /// Runs the deferred work of the replicas that have no ready handling left. That of an unloaded replica is dropped.
    fn run_deferred(&mut self) {
        for (at, work) in self.cx.take_deferred() {
            if self.table.replica_at(at).is_none() {
                continue;
            }
            if self.table.is_active(at.slot) {
                self.cx.defer(at, work);
                continue;
            }
            self.guarded(at.slot, |w| {
                if w.table.replica(at.slot).run_deferred(&mut w.cx, work) {
                    w.table.activate(at.slot);
                }
            });
        }
    }

    /// Hands the round's output to the transport, the log writer and the apply workers.
    fn flush(&mut self, now: Time) {
        self.cx.outbound.wake_queued(now, &self.host);
        // A closing host has no later round in which to send delayed messages.
        let now = if self.host.health.is_closing() { NEVER } else { now };
        // A large batch is written while it is being sent. For a small one the network round trip takes longer, so it
        // starts first.
        if self.cx.pipeline.open_bytes() >= WRITE_FIRST_BYTES {
            self.cx.pipeline.seal(&self.host.budgets);
        }
        let unsent = self.cx.outbound.flush(now);
        self.cx.pipeline.seal(&self.host.budgets);
        for (group, unsent) in unsent {
            if let Some(slot) = self.table.find(group) {
                self.guarded(slot, |w| match unsent {
                    Unsent::Forward(refused) => w.table.replica(slot).forward_not_sent(&refused),
                    Unsent::Append { to, prev } => w.table.replica(slot).core.report_unsent(to, prev),
                });
                self.table.activate(slot);
            }
        }
        self.cx.outbound.flush_gone();
        self.cx.pipeline.wake_when_durable(self.backpressure.has_paused());
        self.cx.pipeline.request_wake(&self.host);
        self.cx.flush_apply();
    }

    /// Releases unused buffer capacity.
    fn shrink(&mut self) {
        self.cx.shrink();
        self.table.shrink();
        self.wheel.shrink();
        self.backpressure.shrink(&mut self.table);
        self.teardown.shrink();
        self.inbound.shrink();
        self.ready.shrink_to_fit();
        self.expired.shrink_to_fit();
        self.inbox().shrink();
    }
}

impl std::fmt::Debug for StepWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StepWorker").field("index", &self.index).finish_non_exhaustive()
    }
}
