//! A step worker's write pipeline: the batch that the current round fills, and the sealed batches that are not durable
//! yet.
//!
//! Invariants:
//! - Batches complete once each, in the order in which they were sealed.
//! - Messages that must wait for the disk (*held* messages) are stored in the batch. The log writer sends them when
//!   that batch and all earlier batches are durable.
//! - Tokens never leave the worker. Only the number of the newest durable batch crosses threads.
//! - The log writer wakes the worker only if some replica has work to do as soon as the batch is durable. A follower
//!   with nothing to apply has no such work: its acknowledgement has been sent already, so the worker can handle the
//!   durable batch in its next round.

use crate::group::admin::Reply;
use crate::group::log::Compacted;
use crate::group::snapshot::SnapshotRequest;
use crate::log::inbox::WriterInbox;
use crate::log::writer::SealedBatch;
use crate::net::outbox::Outbox;
use crate::state::HostShared;
use crate::state::flow::budgets::Budgets;
use crate::state::registry::Settled;
use crate::util::SlotRef;
use longboat_logdb::{GroupState, Record, Update};
use longboat_raft::in_place::push_with;
use longboat_raft::run::encoded_len;
use longboat_raft::{
    Body, GroupId, History, HostId, Index, LogPos, Message, Persist, PersistToken, ReplicaId, SnapshotMeta,
};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// The approximate size of an update in the journal, excluding its runs.
const UPDATE_BYTES: u64 = 64;

/// The batches of one step worker.
pub(crate) struct WritePipeline {
    worker: usize,
    writer: Arc<WriterInbox>,
    updates: Vec<Update>,
    held: Outbox,
    open: Batch,
    sealed: VecDeque<Batch>,
    wants_wake: bool,
}

/// The part of a batch that stays with the worker until it is durable.
#[derive(Default)]
pub(crate) struct Batch {
    seq: u64,
    bytes: u64,
    pub(crate) tokens: Vec<(SlotRef, PersistToken)>,
    pub(crate) after: Vec<AfterDurable>,
}

/// The next step of an operation, taken when its batch is durable. Dropping it fails any request that it holds.
pub(crate) enum AfterDurable {
    /// The replica's own snapshot is recorded, and the log is compacted through `compact_to`.
    Saved { at: SlotRef, index: Index, compact_to: Option<LogPos>, request: SnapshotRequest },
    /// The log is compacted through `compact_to`.
    Compacted { at: SlotRef, compact_to: Option<LogPos>, reply: Option<Reply<Compacted>> },
    /// The record of a snapshot from the leader is durable. If the snapshot has replaced the log, the state machine may
    /// now recover from the snapshot.
    Installed { at: SlotRef, meta: Box<SnapshotMeta>, resets_log: bool },
    /// All earlier writes are durable, so the flag is to be set.
    Barrier(Arc<AtomicBool>),
    /// A replica has stopped with this stored state.
    Stopped(Box<GroupState>),
    /// A replica was quarantined with this stored state.
    Quarantined(GroupId, Box<Settled>),
    /// A replica's tombstone is written, so its files can be deleted.
    Tombstoned { group: GroupId, replica: ReplicaId, reply: Reply<()> },
}

impl WritePipeline {
    pub(crate) fn new(worker: usize, writer: Arc<WriterInbox>) -> Self {
        let open = Batch { seq: 1, ..Batch::default() };
        Self {
            worker,
            writer,
            updates: Vec::new(),
            held: Outbox::default(),
            open,
            sealed: VecDeque::new(),
            wants_wake: false,
        }
    }

    /// The log writer's inbox. A batch that is pushed straight into the inbox is written before the open batch.
    pub(crate) fn writer(&self) -> &Arc<WriterInbox> {
        &self.writer
    }

    pub(crate) fn push(&mut self, update: Update) {
        self.open.bytes += UPDATE_BYTES + encoded_len(&update.runs) as u64;
        self.updates.push(update);
    }

    /// Adds a core's pending writes to the open batch as one update. Moves the runs out of `writes`.
    #[inline]
    pub(crate) fn push_writes(&mut self, group: GroupId, writes: &mut Persist, record: Option<Box<Record>>) {
        let Persist { hard_state, cut_tail, ref mut runs, .. } = *writes;
        self.open.bytes += UPDATE_BYTES + encoded_len(runs) as u64;
        push_with(&mut self.updates, || Update {
            group,
            hard_state,
            cut_tail,
            runs: std::mem::take(runs),
            compact_to: None,
            record,
        });
    }

    pub(crate) fn push_token(&mut self, at: SlotRef, token: PersistToken) {
        self.open.tokens.push((at, token));
    }

    pub(crate) fn after_durable(&mut self, after: AfterDurable) {
        self.open.after.push(after);
    }

    /// Buffers a message, to be sent once the open batch is durable.
    #[inline]
    pub(crate) fn hold(&mut self, host: HostId, group: GroupId, history: History, message: &Message) {
        match message.body {
            Body::AppendAccepted { .. } => self.held.push_ack(host, group, history, message),
            _ => self.held.push(host, group, history, message),
        }
    }

    /// If `wanted`, asks the log writer to wake the worker once the batches sealed in this round and earlier are
    /// durable.
    pub(crate) fn wake_when_durable(&mut self, wanted: bool) {
        self.wants_wake |= wanted;
    }

    /// Whether a sealed batch is not durable yet.
    pub(crate) fn is_writing(&self) -> bool {
        !self.sealed.is_empty()
    }

    /// The approximate size of the open batch.
    pub(crate) fn open_bytes(&self) -> u64 {
        self.open.bytes
    }

    /// Submits the open batch to the log writer, unless it is empty.
    pub(crate) fn seal(&mut self, budgets: &Budgets) {
        if self.updates.is_empty() && self.held.is_empty() && self.open.tokens.is_empty() && self.open.after.is_empty()
        {
            return;
        }
        let Batch { seq, bytes, .. } = self.open;
        budgets.add_unsynced(bytes);
        self.wants_wake |= !self.open.after.is_empty();
        // The next round is likely to be as large as this one.
        let next = Batch { seq: seq + 1, tokens: Vec::with_capacity(self.open.tokens.len()), ..Batch::default() };
        self.sealed.push_back(std::mem::replace(&mut self.open, next));
        let (updates, held) = (std::mem::take(&mut self.updates), self.held.take());
        let batch = SealedBatch { worker: Some(self.worker), seq, bytes, updates, held, ..SealedBatch::default() };
        self.updates = self.writer.exchange(batch);
    }

    /// Passes this round's wake-up request, if there is one, to the log writer. Called after [`WritePipeline::seal`].
    pub(crate) fn request_wake(&mut self, host: &HostShared) {
        if std::mem::take(&mut self.wants_wake)
            && let Some(newest) = self.sealed.back()
        {
            host.mailboxes.step(self.worker).durable.want(newest.seq);
        }
    }

    /// Whether a batch became durable before the log writer could see the wake request, so that another round is
    /// needed.
    pub(crate) fn missed_wake(&self, host: &HostShared) -> bool {
        let reached = host.mailboxes.step(self.worker).durable.wanted_and_reached();
        self.sealed.front().is_some_and(|batch| batch.seq <= reached)
    }

    /// Takes the oldest batch if its number is at most `durable`.
    pub(crate) fn pop_durable(&mut self, durable: u64, host: &HostShared) -> Option<Batch> {
        self.sealed.front().filter(|batch| batch.seq <= durable)?;
        let batch = self.sealed.pop_front()?;
        if host.budgets.release_unsynced(batch.bytes) {
            // Other workers may have paused proposals because of this batch.
            host.mailboxes.wake_step_workers();
        }
        Some(batch)
    }

    /// Drops the sealed batches after the log store has failed.
    pub(crate) fn abandon(&mut self) {
        self.sealed.clear();
    }

    pub(crate) fn shrink(&mut self) {
        self.held.shrink();
        self.updates.shrink_to_fit();
        self.sealed.shrink_to_fit();
    }
}
