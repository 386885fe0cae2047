//! The step worker, which owns the Raft state of its groups and advances it in rounds.
//!
//! A round feeds each ready replica its commands, durable batches, messages, client requests and deadlines, then
//! handles its output. It ends with one batch for the log writer, one frame per host and lane, and one hand-off per
//! apply worker.

mod admission;
mod backpressure;
mod commands;
mod convoy;
mod corruption;
mod elections;
mod epochs;
mod handover;
mod held;
mod lifecycle;
mod liveness;
mod liveness_index;
mod messages;
mod persisted;
mod seat;
mod settle;
mod status;
pub(crate) mod table;
mod teardown;
mod timers;

use crate::log::inbox::WriterInbox;

use crate::calls::Runner;
use crate::group::reason;
use crate::mailbox::Command;
use crate::mailbox::step::WorkerInbox;
use crate::net::outbox::Unsent;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::snapshot::SnapshotIo;
use crate::state::HostShared;
use crate::step::admission::Admission;
use crate::step::backpressure::Backpressure;
use crate::step::convoy::Convoy;
use crate::step::elections::Elections;
use crate::step::handover::Handover;
use crate::step::held::Held;
use crate::step::liveness::Wakeups;
use crate::step::messages::Inbound;
use crate::step::settle::Applying;
use crate::step::status::HealthCheck;
use crate::step::table::{PREFETCH_AHEAD, ReplicaTable};
use crate::step::teardown::Teardown;
use crate::step::timers::Timers;
use crate::util::{NEVER, SlotRef, Work, Worker};
use crossbeam_channel::Receiver;
use longboat_raft::{Output, Time, Violation};
use longboat_rsm::{RequestError, panic_text};
use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

/// The most ready passes per group and round. Remaining work waits for the next round.
const READY_PASSES_MAX: usize = 3;

/// The batch size from which the write is submitted before messages are sent. Copying this much to the sockets takes
/// about as long as writing a block.
const WRITE_FIRST_BYTES: u64 = 64 << 10;

/// The most commands run in one round. Starting 100,000 replicas in one round would silence the host for a second.
const COMMANDS_PER_ROUND: usize = 512;
/// The most replicas whose client queues are drained in one round, and the corresponding limit while received frames
/// are left over. An overloaded host thus finishes the requests in progress first, while new requests wait and form
/// larger batches.
const DRAINS_PER_ROUND: usize = 1024;
const DRAINS_PER_ROUND_BEHIND: usize = 64;

/// A step worker.
pub struct StepWorker {
    index: usize,
    host: Arc<HostShared>,
    /// Started replicas, each announced by a `Command::Start`.
    arrivals: Receiver<Box<Replica>>,
    /// The requests of clients to the worker's groups, which may be on other hosts.
    client_jobs: Runner,
    table: ReplicaTable,
    timers: Timers,
    elections: Elections,
    applying: Applying,
    /// Commands and ready replicas that were taken from the mailbox, and wait for a round.
    commands: VecDeque<Command>,
    ready: VecDeque<SlotRef>,
    convoy: Convoy,
    inbound: Inbound,
    cx: StepContext,
    admission: Admission,
    backpressure: Backpressure,
    held: Held,
    handover: Handover,
    wakeups: Wakeups,
    teardown: Teardown,
    health: HealthCheck,
    laggards: status::Laggards,
    // Buffers that are reused between rounds.
    out: Option<Box<Output>>,
    slots: Vec<u32>,
    failed: bool,
    shrink_seen: u64,
}

impl Worker for StepWorker {
    fn run_round(&mut self, now: Time) -> Work {
        self.inbox().set_in_round(true);
        let now = self.client_jobs.run(now, &*self.host.clock);
        let work = self.round(now);
        self.inbox().set_in_round(false);
        work
    }

    fn after_apply(&mut self, now: Time) {
        self.client_jobs.run(now, &*self.host.clock);
        if !self.applying.is_empty() {
            self.settle_applied(now);
            self.backpressure.publish_memory(&self.host.budgets);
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
            client_jobs: io.host.calls.runner(index),
            table: ReplicaTable::default(),
            timers: Timers::new(io.host.clock.now()),
            elections: Elections::new(io.host.mailboxes.all_step().len()),
            applying: Applying::new(),
            commands: VecDeque::new(),
            inbound: Inbound::default(),
            admission: Admission::new(&io.host.config),
            cx: StepContext::new(index, writer, io),
            backpressure: Backpressure::default(),
            held: Held::default(),
            handover: Handover::default(),
            wakeups: Wakeups::default(),
            teardown: Teardown::default(),
            health: HealthCheck::default(),
            laggards: status::Laggards::default(),
            out: None,
            ready: VecDeque::new(),
            convoy: Convoy::default(),
            slots: Vec::new(),
            failed: false,
            shrink_seen: 0,
        }
    }

    fn round(&mut self, now: Time) -> Work {
        if self.host.lifecycle.has_failed() {
            if self.host.lifecycle.failure().is_none() {
                return Work::idle();
            }
            if !self.failed {
                self.fail();
            }
            self.refuse_commands();
            self.flush(now);
            return Work::idle();
        }
        self.run_commands(now);
        self.backpressure.check_disk(&self.host.budgets, &mut self.table);
        self.hand_over_leaders(now);
        self.complete_durable(now);
        let behind = self.take_frames(now);
        if self.held.update(now, self.host.holds.until(), &mut self.ready) {
            self.admission.restart(now, &mut self.table);
        }
        let is_held = self.holds_requests(now);
        if !is_held {
            self.take_ready(now, if behind { DRAINS_PER_ROUND_BEHIND } else { DRAINS_PER_ROUND });
        }
        self.expire(now);
        self.wake_due(now);
        let busy = self.table.has_active();
        self.settle_applied(now);
        self.handle_active(now);
        self.start_campaigns(now);
        self.run_deferred();
        if self.held.until().is_none() {
            self.admission.review_due(now, &mut self.table);
        }
        self.backpressure.end_round(now, &self.host.budgets, &mut self.table);
        self.convoy.end_round(now, || self.host.clock.now());
        self.cx.pipeline.wake_when_durable(self.convoy.deadline().is_some());
        self.flush(now);
        if self.host.shrink.is_new(&mut self.shrink_seen) {
            self.shrink();
        }
        let more = self.check_health(now) || behind || !self.commands.is_empty() || !(is_held || self.ready.is_empty());
        let deadlines = [
            self.timers.next(),
            self.convoy.deadline(),
            self.elections.deadline(),
            self.wakeups.next(),
            self.cx.outbound.due(),
            self.handover.deadline(),
            self.held.until().or_else(|| self.admission.deadline()),
        ];
        let next = deadlines.into_iter().flatten().min();
        Work {
            did: busy,
            again: more
                || next == Some(Time::ZERO)
                || self.table.has_active()
                || self.cx.pipeline.missed_wake(&self.host),
            next,
        }
    }

    /// Every replica, for checkers.
    pub fn replicas(&self) -> impl Iterator<Item = &Replica> {
        self.table.slots().filter_map(|slot| self.table.get(slot))
    }

    fn inbox(&self) -> &WorkerInbox {
        self.host.mailboxes.step(self.index)
    }

    /// Quarantines the replica on a violation; otherwise schedules its ready handling.
    #[inline(always)]
    fn after_step(&mut self, slot: u32, stepped: Result<(), Violation>) {
        match stepped {
            Ok(()) => self.table.activate(slot),
            Err(violation) => self.on_violation(slot, &violation),
        }
    }

    #[cold]
    #[inline(never)]
    fn on_violation(&mut self, slot: u32, violation: &Violation) {
        self.quarantine(slot, &violation.to_string());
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

    fn run_commands(&mut self, now: Time) {
        for command in self.inbox().take_commands() {
            match command {
                // Answer a summary request at once. Queued behind 100,000 starts, it would time out and report a busy
                // worker as stalled.
                Command::Summarize(..) => self.run_command(now, command),
                _ => self.commands.push_back(command),
            }
        }
        for _ in 0..COMMANDS_PER_ROUND {
            let Some(command) = self.commands.pop_front() else { return };
            self.run_command(now, command);
        }
    }

    fn holds_requests(&mut self, now: Time) -> bool {
        let (table, is_writing) = (&mut self.table, self.cx.pipeline.is_writing());
        self.convoy
            .holds(now, |at, index| is_writing || table.replica_at(at).is_some_and(|it| it.core.commit() < index))
    }

    fn take_ready(&mut self, now: Time, drains_max: usize) {
        self.host.mailboxes.step(self.index).take_ready(&mut self.ready);
        let take_proposals = self.host.budgets.takes_proposals();
        for nth in 0..self.ready.len().min(drains_max) {
            if nth % PREFETCH_AHEAD == 0 {
                let slots = self.ready.iter().take(PREFETCH_AHEAD).map(|at| at.slot);
                self.table.prefetch(slots.clone());
                self.table.each(slots, |replica| replica.shared.prefetch_queue());
            }
            let at = self.ready.pop_front().expect("the queue is not empty");
            if self.table.replica_at(at).is_some() {
                self.guarded(at.slot, |w| w.drain(now, at, take_proposals));
            }
        }
    }

    fn drain(&mut self, now: Time, at: SlotRef, take_proposals: bool) {
        let replica = self.table.replica(at.slot);
        let reasons = replica.shared.take_reasons();
        if reasons & reason::MACHINE_FAILED != 0 {
            let error = replica.shared.refusal().unwrap_or(RequestError::OutcomeUnknown);
            return self.stop(now, at.slot, &RequestError::Stopped, &error);
        }
        let last = replica.core.last().index;
        let is_held = self.held.until().is_some() && self.host.holds_commands(replica.shared.group, now);
        let needs_ready = replica.drain(&mut self.cx, now, reasons, take_proposals && !is_held);
        if is_held && replica.shared.has_queued() {
            self.held.add(at);
        }
        if replica.core.last().index > last {
            self.convoy.add(at, replica.core.last().index);
        }
        if !take_proposals {
            self.backpressure.pause(replica);
        }
        self.admission.note(now, replica);
        if needs_ready { self.table.activate(at.slot) } else { self.serve_reads(now, at.slot) }
    }

    /// Hands confirmed reads to apply. If the core has output, such as a snapshot to install, the reads follow that
    /// output.
    #[inline]
    fn serve_reads(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        if replica.has_ready() {
            return self.table.activate(slot);
        }
        if replica.serve_reads(&mut self.cx, now) {
            self.applying.push_back((replica.at(), now));
        }
        self.timers.wheel.schedule(slot, replica.deadline());
    }

    /// Handles the output of every active replica. A replica that becomes active again, for example by proposing parked
    /// chunks to a new leader, gets another pass.
    fn handle_active(&mut self, now: Time) {
        let mut active = std::mem::take(&mut self.slots);
        for _ in 0..READY_PASSES_MAX {
            self.table.swap_active(&mut active);
            for slots in active.chunks(PREFETCH_AHEAD) {
                slots.iter().for_each(|&slot| self.timers.wheel.prefetch(slot));
                self.table.prefetch_again(slots.iter().copied(), active.len());
                self.table.each(slots.iter().copied(), Replica::prefetch_requests);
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
                break;
            }
        }
        self.slots = active;
    }

    /// Starts the campaigns whose turn has come.
    fn start_campaigns(&mut self, now: Time) {
        let mut permitted = Vec::new();
        self.elections.start(now, &self.host.peers, &mut self.table, |slot| permitted.push(slot));
        for &slot in &permitted {
            self.guarded(slot, |w| w.table.replica(slot).core.permit_campaign(now));
            self.table.activate(slot);
        }
        if !permitted.is_empty() {
            self.handle_active(now);
        }
    }

    fn handle_ready(&mut self, now: Time, slot: u32) {
        // Take the buffer out of the worker, so that a panic drops the half-handled output instead of leaving it to the
        // next replica.
        let mut out = self.out.take().unwrap_or_default();
        let replica = self.table.replica(slot);
        let again = replica.handle_ready(&mut self.cx, now, &mut out);
        self.out = Some(out);
        if replica.needs_settling() {
            self.applying.push_back((replica.at(), now));
        }
        self.timers.wheel.schedule(slot, replica.deadline());
        self.elections.note(&self.host.peers, replica);
        self.backpressure.charge(now, &self.host.budgets, replica);
        let has_changed = replica.core.take_liveness_change();
        if again {
            self.table.activate(slot);
        }
        if has_changed {
            self.update_liveness_index(now, slot);
        }
    }

    /// Runs the deferred work of the replicas that have no ready handling left. The deferred work of an unloaded
    /// replica is dropped.
    fn run_deferred(&mut self) {
        for (at, work) in self.cx.take_deferred() {
            if self.table.replica_at(at).is_none() {
                if let Deferred::Saved(shared, outcome) = &work {
                    self.cx.io.stray_save(shared, outcome);
                }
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
        let now = if self.host.lifecycle.is_closing() { NEVER } else { now };
        // A large batch is written while it is being sent. For a small batch the network round trip takes longer than
        // the write, so sending starts first.
        if self.cx.pipeline.open_bytes() >= WRITE_FIRST_BYTES {
            self.cx.pipeline.seal(&self.host.budgets);
        }
        let unsent = self.cx.outbound.flush(now, &self.host);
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
        self.timers.shrink();
        self.elections.shrink();
        self.applying.shrink_to_fit();
        self.commands.shrink_to_fit();
        self.admission.shrink();
        self.backpressure.shrink(&mut self.table);
        self.teardown.shrink();
        self.inbound.shrink();
        self.ready.shrink_to_fit();
        self.slots.shrink_to_fit();
        self.inbox().shrink();
    }
}

impl std::fmt::Debug for StepWorker {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StepWorker").field("index", &self.index).finish_non_exhaustive()
    }
}
