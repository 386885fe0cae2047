//! The outputs of a round, which a step worker lends to each replica operation.
//!
//! Invariant: deferred work runs after the replica's ready handling, when its whole log is sealed and its committed
//! entries are queued for apply. So a commit index written then never points past the journal, no entry is written
//! twice, and a save follows the recovery and the applies that precede it.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::group::log::LogRequest;
use crate::group::pin::StatePin;
use crate::group::queue::Inbox;
use crate::group::snapshot::{SaveOutcome, SnapshotRequest};
use crate::log::inbox::WriterInbox;
use crate::log::pipeline::WritePipeline;
use crate::mailbox::{ApplyItem, ApplyItems, ApplyTask};
use crate::net::outbound::Outbound;
use crate::net::read_checks::ReadChecks;
use crate::replica::Replica;
use crate::replica::pending::PendingRequests;
use crate::replica::tracker::Tracker;
use crate::snapshot::SnapshotIo;
use crate::util::SlotRef;
use longboat_raft::in_place::push_with;
use longboat_raft::lazy_box::BoxPool;
use std::sync::Arc;

/// Where a replica puts its writes, messages and apply tasks. The worker flushes it once per round.
pub(crate) struct StepContext {
    pub(crate) io: Arc<SnapshotIo>,
    pub(crate) pipeline: WritePipeline,
    pub(crate) outbound: Outbound,
    /// The round's tasks, by apply worker.
    apply: Vec<Vec<ApplyTask>>,
    deferred: Vec<(SlotRef, Deferred)>,
    pub(crate) spares: Spares,
}

/// Empty request buffers, which a replica holds only while it has requests.
#[derive(Default)]
pub(crate) struct Spares {
    pub(super) trackers: BoxPool<Tracker>,
    pub(super) pending: BoxPool<PendingRequests>,
    /// Replaces the next client queue that is drained.
    pub(super) inbox: Option<Box<Inbox>>,
}

/// Work that waits until the replica's ready handling is done.
pub(crate) enum Deferred {
    /// A snapshot request.
    Request(SnapshotRequest),
    /// A request for a pin.
    Pin(Reply<Arc<StatePin>>),
    /// A save has ended.
    Saved(Arc<GroupShared>, Box<SaveOutcome>),
    /// The state machine is durable through this index.
    Synced(longboat_raft::Index),
    /// The log store wants to recycle the segment that holds the group's hard state or uncommitted entries.
    Rewrite,
    /// A client's request about the log.
    Log(Box<LogRequest>),
    /// Something that kept log entries from being compacted no longer needs them, so a postponed compaction can
    /// proceed.
    Compact,
}

impl StepContext {
    pub(crate) fn new(worker: usize, writer: Arc<WriterInbox>, io: Arc<SnapshotIo>) -> Self {
        let apply = io.host.mailboxes.all_apply().iter().map(|_| Vec::new()).collect();
        let outbound = Outbound::new(Arc::clone(&io.transport), ReadChecks::new(io.host.config.incarnation, worker));
        let pipeline = WritePipeline::new(worker, writer);
        Self { outbound, io, pipeline, apply, deferred: Vec::new(), spares: Spares::default() }
    }

    /// Queues work for the replica's state machine. Consecutive items share a task.
    #[inline(always)]
    pub(crate) fn apply(&mut self, shared: &Arc<GroupShared>, item: ApplyItem) {
        self.items_for(shared).push_back(item);
    }

    /// Queues the closing of the state machine as a task of its own, since a panic discards the rest of a task.
    pub(crate) fn close_machine(&mut self, shared: &Arc<GroupShared>) {
        self.apply[shared.apply_worker()].push(ApplyTask { shared: Arc::clone(shared), items: ApplyItems::new() });
        self.apply(shared, ApplyItem::Close);
    }

    /// The items of the replica's task, to which the caller adds an item.
    #[inline(always)]
    pub(super) fn items_for(&mut self, shared: &Arc<GroupShared>) -> &mut ApplyItems {
        let tasks = &mut self.apply[shared.apply_worker()];
        if !tasks.last().is_some_and(|task| Arc::ptr_eq(&task.shared, shared)) {
            push_with(tasks, || ApplyTask { shared: Arc::clone(shared), items: ApplyItems::new() });
        }
        &mut tasks.last_mut().expect("the replica has the last task").items
    }

    /// Hands each apply worker its tasks.
    pub(crate) fn flush_apply(&mut self) {
        for (tasks, inbox) in
            self.apply.iter_mut().zip(self.io.host.mailboxes.all_apply()).filter(|(tasks, _)| !tasks.is_empty())
        {
            inbox.push(tasks);
        }
    }

    pub(crate) fn defer(&mut self, at: SlotRef, work: Deferred) {
        self.deferred.push((at, work));
    }

    pub(crate) fn take_deferred(&mut self) -> Vec<(SlotRef, Deferred)> {
        std::mem::take(&mut self.deferred)
    }

    pub(crate) fn shrink(&mut self) {
        self.spares = Spares::default();
        self.outbound.shrink();
        self.pipeline.shrink();
        self.deferred.shrink_to_fit();
        for (tasks, inbox) in self.apply.iter_mut().zip(self.io.host.mailboxes.all_apply()) {
            tasks.shrink_to_fit();
            inbox.shrink();
        }
    }
}

impl Replica {
    /// Runs deferred work. Returns whether the replica needs ready handling again.
    pub(crate) fn run_deferred(&mut self, cx: &mut StepContext, work: Deferred) -> bool {
        match work {
            Deferred::Request(request) => return self.request_snapshot(cx, request),
            Deferred::Saved(_, outcome) => return self.save_ended(cx, *outcome),
            Deferred::Pin(reply) => self.pin(reply),
            Deferred::Synced(index) => self.record_synced(cx, index),
            Deferred::Rewrite => self.rewrite_tail(cx),
            Deferred::Compact => self.resume_compaction(cx),
            Deferred::Log(request) => {
                self.log_request(cx, *request);
                // The request may have added a deadline.
                return true;
            }
        }
        false
    }
}
