//! The client side of a group: enqueues requests on the caller's thread, for both the public API and the simulator.
//!
//! Invariants: a call is accepted entirely or not at all. A request that races with the replica's close is resolved by
//! whichever comes second: the worker draining the queue, or the client finding it closed.

use crate::config::{CATALOG_PAYLOAD_BYTES, CHUNK_BYTES_MAX};
use crate::group::admin::{AdminRequest, Reply};
use crate::group::queue::{Chunk, Deadlines, Extras, Inbox, ReadChunk};
use crate::group::snapshot::{SnapshotOptions, SnapshotOutcome, SnapshotRequest};
use crate::group::{GroupShared, reason};
use crate::mailbox::Command;
use crate::state::flow::memory::QueueCharge;
use crate::state::metrics::{Operation, RequestTimes};
use bytes::BytesMut;
use longboat_raft::{EntryKind, Index, PayloadCodec, ProposeOptions, RunBuilder, SessionCall, Time};
use longboat_rsm::measure::Measured;
use longboat_rsm::packed::PackedBatch;
use longboat_rsm::snapshot::Compression;
use longboat_rsm::{
    AnyCompletion, Codec, Completion, IndexReads, Machine, Pending, Reads, RequestError, SnapshotRefusal,
};
use smallvec::SmallVec;
use std::any::Any;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The most read chunks in flight per group.
const READS_UNDER_WAY_MAX: u64 = 4096;
/// The most queued admin requests per group.
const ADMIN_WAITING_MAX: u32 = 1024;

/// A completion, and the range of its result slots that belongs to one call.
pub type Part<T> = (Arc<Completion<T>>, Range<u32>);
/// The result slots of one call, whose commands may be spread over several chunks.
pub type Parts<T> = SmallVec<Part<T>, 1>;

/// The queue's state before a batch, restored if one of its commands is refused.
pub(crate) struct Mark {
    chunks: usize,
    last: Option<(usize, usize)>,
    entries: usize,
    bytes: usize,
    sequence: u64,
}

/// The source of a command's payload.
pub(crate) enum CommandBody<'a, C> {
    /// To be encoded by its codec.
    Plain(&'a C),
    /// Already encoded, and within the size limit.
    Packed(PayloadCodec, &'a [u8]),
}

impl GroupShared {
    /// Checks that the replica accepts requests.
    ///
    /// # Errors
    /// If the replica is closed, or its host has failed or is closing.
    #[inline]
    pub fn check_open(&self) -> Result<(), RequestError> {
        if let Some(error) = self.refusal() {
            return Err(error);
        }
        let host = &self.host;
        if host.lifecycle.has_failed() {
            return Err(host.lifecycle.failure().map_or(RequestError::Busy, RequestError::HostFailed));
        }
        if host.lifecycle.is_closing() { Err(RequestError::Stopped) } else { Ok(()) }
    }

    /// The deadline for a new request, rounded up to a millisecond so that concurrent requests share it.
    pub fn deadline_after(&self, timeout: Duration) -> Time {
        self.now_and_deadline(timeout).1
    }

    pub(crate) fn now_and_deadline(&self, timeout: Duration) -> (Time, Time) {
        const TICK: u64 = 1_000_000;
        // The request is about to use most of this handle.
        longboat_raft::prefetch::prefetch(self);
        let now = self.host.clock.now();
        let at = now.plus_nanos(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX));
        (now, Time(at.0.saturating_add(TICK - 1) / TICK * TICK))
    }

    /// Enqueues commands in order. The replica's state machine must have type `S`.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if the queue is full. Also fails if a command is too large or the replica is closed.
    pub fn enqueue<S: Machine>(
        &self,
        commands: impl ExactSizeIterator<Item = S::Command>,
        options: ProposeOptions,
        times: impl Into<RequestTimes>,
    ) -> Result<Parts<S::Output>, RequestError> {
        self.check_open()?;
        self.check_takes_commands()?;
        self.enqueue_admitted::<S>(commands, options, times.into(), false, |_| ())
    }

    /// Like [`GroupShared::enqueue`] for one command. Also returns its commit notice.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`].
    pub fn enqueue_with_notice<S: Machine>(
        &self,
        command: S::Command,
        options: ProposeOptions,
        times: impl Into<RequestTimes>,
    ) -> Result<(Part<S::Output>, Pending<Index>), RequestError> {
        self.check_open()?;
        self.check_takes_commands()?;
        let mut notice = None;
        let added = |inbox: &mut Inbox| notice = Some(inbox.notice_of_last());
        let mut parts = self.enqueue_admitted::<S>(std::iter::once(command), options, times.into(), false, added)?;
        Ok(parts.pop().zip(notice).expect("one command was added"))
    }

    /// Like [`GroupShared::enqueue`], for commands that may use the upper half of the disk reserve.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue`].
    pub fn enqueue_deletions<S: Machine>(
        &self,
        commands: impl ExactSizeIterator<Item = S::Command>,
        times: impl Into<RequestTimes>,
    ) -> Result<Parts<S::Output>, RequestError> {
        self.check_open()?;
        self.check_takes_deletions()?;
        self.enqueue_admitted::<S>(commands, ProposeOptions::default(), times.into(), true, |_| ())
    }

    /// Calls `on_added` after the last command, while the queue is still locked.
    fn enqueue_admitted<S: Machine>(
        &self,
        commands: impl ExactSizeIterator<Item = S::Command>,
        options: ProposeOptions,
        times: RequestTimes,
        deletes: bool,
        on_added: impl FnOnce(&mut Inbox),
    ) -> Result<Parts<S::Output>, RequestError> {
        let mut parts = Parts::new();
        let count = commands.len();
        self.admit(count)?;
        // Outside the lock: compression is the slowest part, and both the worker and the caller's iterator may need the
        // queue.
        let commands: SmallVec<S::Command, 1> = commands.collect();
        self.check_versions(&commands)?;
        let packed = self.packed::<S>(&commands)?;
        {
            let mut slot = self.inbox.lock();
            let inbox = slot.get_or_insert_with(Box::default);
            self.check_capacity(inbox, count)?;
            let mark = self.mark(inbox);
            if count > 0 && inbox.chunks.last().is_some_and(|c| deletes || c.options != options) {
                self.begin_chunk::<S>(inbox, options, times);
            }
            let mut left = count;
            let mut add = |body: CommandBody<'_, S::Command>| {
                let added = self.add::<S>(inbox, body, None, options, times, &mut parts);
                added.inspect_err(|_| self.rollback(inbox, &mark))?;
                left -= 1;
                self.expect_more(inbox, left);
                Ok(())
            };
            let add_all = || match &packed {
                None => commands.iter().try_for_each(|command| add(CommandBody::Plain(command))),
                Some(packed) => packed.payloads().try_for_each(|p| add(CommandBody::Packed(p.0, p.1))),
            };
            match std::panic::catch_unwind(AssertUnwindSafe(add_all)) {
                Ok(added) => added?,
                Err(panic) => self.take_back(inbox, &mark, panic),
            }
            if deletes {
                inbox.chunks[mark.chunks..].iter_mut().for_each(|chunk| (chunk.closed, chunk.deletes) = (true, true));
            }
            on_added(inbox);
        }
        if !parts.is_empty() {
            self.notify_worker();
        }
        Ok(parts)
    }

    /// Rolls the batch back after a codec panic: its earlier commands have no waiter, and the client may resend them.
    pub(crate) fn take_back(&self, inbox: &mut Inbox, mark: &Mark, panic: Box<dyn Any + Send>) -> ! {
        self.rollback(inbox, mark);
        std::panic::resume_unwind(panic)
    }

    /// Checks the host's memory and disk budgets.
    #[inline]
    pub(crate) fn check_takes_commands(&self) -> Result<(), RequestError> {
        if self.host.is_out_of_memory() {
            return Err(RequestError::Busy);
        }
        self.host.budgets.disk().refuses_commands().map_or(Ok(()), Err)
    }

    /// Checks the host's memory and disk budgets for deletions, which may use the upper half of the disk reserve.
    pub(crate) fn check_takes_deletions(&self) -> Result<(), RequestError> {
        if self.host.is_out_of_memory() {
            return Err(RequestError::Busy);
        }
        self.host.budgets.disk().refuses_deletions().map_or(Ok(()), Err)
    }

    /// Refuses commands and reads while the replica is overloaded, or a rollback is about to stop it. Administrative
    /// requests are exempt.
    #[inline]
    pub(crate) fn admit(&self, requests: usize) -> Result<(), RequestError> {
        if self.is_ending.load(Ordering::Relaxed) {
            return Err(RequestError::Superseded);
        }
        if self.backlog.admit(requests) { Ok(()) } else { Err(RequestError::Busy) }
    }

    /// Enqueues an entry in its own chunk, because its result type differs from that of commands.
    pub(crate) fn enqueue_alone<T: Send + 'static>(
        &self,
        deadline: Time,
        deletes: bool,
        push: impl FnOnce(&mut RunBuilder, u64),
    ) -> Result<Pending<T>, RequestError> {
        let (pending, completion) = Pending::single();
        {
            let mut slot = self.inbox.lock();
            let inbox = slot.get_or_insert_with(Box::default);
            // These entries are small and administrative, so they are exempt from the host's budget.
            self.check_queue_limits(inbox, 1)?;
            let sequence = self.sequence.load(Ordering::Relaxed);
            let mut builder = RunBuilder::new();
            push(&mut builder, sequence);
            let mut deadlines = Deadlines::default();
            deadlines.note(0, deadline);
            inbox.bytes += builder.payload_bytes();
            inbox.chunks.push(Chunk {
                builder,
                completion,
                first_sequence: sequence,
                deadlines,
                options: ProposeOptions::default(),
                closed: true,
                deletes,
                notifies: false,
                is_repeat: false,
                charge: QueueCharge::NONE,
            });
            inbox.entries += 1;
            self.sequence.store(sequence + 1, Ordering::Relaxed);
        }
        self.notify_worker();
        Ok(pending)
    }

    /// Checks that the queue and the host's memory budget have room for commands.
    #[inline]
    pub(crate) fn check_capacity(&self, inbox: &Inbox, entries: usize) -> Result<(), RequestError> {
        self.check_queue_limits(inbox, entries)?;
        if self.host.budgets.memory().refuses_queueing(inbox.bytes, || self.leader().is_some()) {
            // Cached entries that are already applied may be filling the memory budget. Only a step worker's round
            // evicts them, so wake the workers.
            self.host.mailboxes.wake_step_workers();
            return Err(RequestError::Busy);
        }
        Ok(())
    }

    #[inline]
    fn check_queue_limits(&self, inbox: &Inbox, entries: usize) -> Result<(), RequestError> {
        let config = &self.host.config;
        if entries > config.queue_entries_max {
            return Err(RequestError::TooMany { asked: entries, limit: config.queue_entries_max });
        }
        let full = inbox.entries + entries > config.queue_entries_max || inbox.bytes > config.queue_bytes_max;
        if full { Err(RequestError::Busy) } else { Ok(()) }
    }

    /// Compresses the commands, if the group is so configured.
    pub(crate) fn packed<S: Machine>(&self, commands: &[S::Command]) -> Result<Option<PackedBatch>, RequestError> {
        if self.entry_compression == Compression::None {
            return Ok(None);
        }
        let (mut batch, mut raw) = (PackedBatch::default(), BytesMut::new());
        for command in commands {
            self.pack_one(&mut batch, &mut raw, command)?;
        }
        Ok(Some(batch))
    }

    /// The application's payload limit does not apply to the catalog, because no group could begin without the catalog.
    #[inline]
    pub(super) fn payload_limit(&self) -> usize {
        let limit = self.host.config.payload_bytes_max;
        let is_raised = limit < CATALOG_PAYLOAD_BYTES && self.host.factories.is_catalog(self.group);
        if is_raised { CATALOG_PAYLOAD_BYTES } else { limit }
    }

    pub(crate) fn pack_one<C: Codec>(
        &self,
        batch: &mut PackedBatch,
        raw: &mut BytesMut,
        command: &C,
    ) -> Result<(), RequestError> {
        let limit = self.payload_limit();
        raw.clear();
        command.encode(raw);
        if raw.len() > limit {
            return Err(RequestError::PayloadTooLarge { bytes: raw.len(), limit });
        }
        batch.add(self.entry_compression, raw);
        Ok(())
    }

    /// Adds a command, in a session if `call` is set.
    pub(crate) fn add<S: Machine>(
        &self,
        inbox: &mut Inbox,
        body: CommandBody<'_, S::Command>,
        call: Option<SessionCall>,
        options: ProposeOptions,
        times: RequestTimes,
        parts: &mut Parts<S::Output>,
    ) -> Result<(), RequestError> {
        let entries_max = self.host.config.chunk_entries_max;
        let full =
            |c: &Chunk| c.closed || c.builder.encoded_len() >= CHUNK_BYTES_MAX || c.builder.count() >= entries_max;
        let sequence = self.sequence.load(Ordering::Relaxed);
        if inbox.chunks.last().is_none_or(full) {
            self.begin_chunk::<S>(inbox, options, times);
        }
        let chunk = inbox.chunks.last_mut().expect("an open chunk exists");
        let slot = chunk.builder.count() as u32;
        let limit = self.payload_limit();
        let pushed = match (body, call) {
            (CommandBody::Plain(c), None) => {
                chunk.builder.push_with(EntryKind::Command, sequence, limit, |b| c.encode(b))
            }
            (CommandBody::Plain(c), Some(call)) => {
                chunk.builder.push_session_with(call, sequence, limit, |b| c.encode(b))
            }
            (CommandBody::Packed(codec, payload), call) => {
                chunk.builder.push_coded(call, codec, sequence, payload);
                Ok(payload.len())
            }
        };
        let bytes = pushed.map_err(|bytes| RequestError::PayloadTooLarge { bytes, limit })?;
        chunk.deadlines.note(slot, times);
        chunk.charge_growth(self.host.budgets.memory());
        inbox.entries += 1;
        inbox.bytes += bytes;
        self.sequence.store(sequence + 1, Ordering::Relaxed);
        match parts.last_mut() {
            Some((_, slots)) if slots.end == slot && slot > 0 => slots.end += 1,
            _ => parts.push((typed(&chunk.completion), slot..slot + 1)),
        }
        Ok(())
    }

    /// Reserves space in the open chunk for the rest of the batch, up to the chunk's limit.
    #[inline]
    fn expect_more(&self, inbox: &mut Inbox, commands: usize) {
        if commands > 0
            && let Some(chunk) = inbox.chunks.last_mut()
        {
            let entries = commands.min(self.host.config.chunk_entries_max.saturating_sub(chunk.builder.count()));
            chunk.builder.expect_more(entries, CHUNK_BYTES_MAX);
        }
    }

    pub(crate) fn begin_chunk<S: Machine>(&self, inbox: &mut Inbox, options: ProposeOptions, times: RequestTimes) {
        inbox.chunks.push(Chunk {
            builder: RunBuilder::new(),
            completion: Completion::<S::Output>::measured(self.measured(Operation::Proposal, times)),
            first_sequence: self.sequence.load(Ordering::Relaxed),
            deadlines: Deadlines::default(),
            options,
            closed: false,
            deletes: false,
            notifies: false,
            is_repeat: false,
            charge: QueueCharge::NONE,
        });
    }

    #[inline]
    pub(crate) fn mark(&self, inbox: &Inbox) -> Mark {
        Mark {
            chunks: inbox.chunks.len(),
            last: inbox.chunks.last().map(|c| (c.builder.count(), c.builder.payload_bytes())),
            entries: inbox.entries,
            bytes: inbox.bytes,
            sequence: self.sequence.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn rollback(&self, inbox: &mut Inbox, mark: &Mark) {
        inbox.chunks.truncate(mark.chunks);
        if let (Some(chunk), Some((count, bytes))) = (inbox.chunks.last_mut(), mark.last) {
            chunk.builder.truncate(count, bytes);
            chunk.deadlines.forget_from(count as u32);
        }
        inbox.entries = mark.entries;
        inbox.bytes = mark.bytes;
        self.sequence.store(mark.sequence, Ordering::Relaxed);
    }

    /// Enqueues queries. The replica's state machine must have type `S`.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if too many are pending. Also fails if the replica is closed.
    pub fn enqueue_reads<S: Machine>(
        &self,
        queries: impl ExactSizeIterator<Item = S::Query>,
        times: impl Into<RequestTimes>,
    ) -> Result<Part<S::Answer>, RequestError> {
        let times = times.into();
        let (count, limit) = (queries.len(), self.host.config.queue_reads_max);
        self.admit_reads(count)?;
        // Collected outside the lock: the iterator is user code, and the worker may need the queue.
        let queries: SmallVec<S::Query, 1> = queries.collect();
        let part = {
            let mut slot = self.inbox.lock();
            let inbox = slot.get_or_insert_with(Box::default);
            let chunk = inbox.reads.get_or_insert_with(|| ReadChunk {
                reads: Box::new(Reads::<S>::measured(self.measured(Operation::Read, times))),
                deadlines: Deadlines::default(),
            });
            if chunk.reads.len() + count > limit {
                return Err(RequestError::Busy);
            }
            chunk.add::<S>(queries, times)
        };
        self.notify_worker();
        Ok(part)
    }

    #[inline]
    pub(super) fn admit_reads(&self, count: usize) -> Result<(), RequestError> {
        self.check_open()?;
        let limit = self.host.config.queue_reads_max;
        if count > limit {
            return Err(RequestError::TooMany { asked: count, limit });
        }
        self.admit(count)?;
        // Dequeued but unanswered reads are limited too, or they would pile up while the state machine is stalled or
        // being saved.
        let (done, taken) = (&self.published.reads_done, &self.published.reads_taken);
        let is_full = taken.load(Ordering::Relaxed).saturating_sub(done.load(Ordering::Relaxed)) > READS_UNDER_WAY_MAX;
        if is_full { Err(RequestError::Busy) } else { Ok(()) }
    }

    /// Requests a snapshot of what this replica has applied.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if a request is already queued. Also fails if the options conflict or the replica is
    /// closed.
    pub fn enqueue_snapshot(
        &self,
        options: SnapshotOptions,
        deadline: Time,
    ) -> Result<Pending<SnapshotOutcome>, RequestError> {
        let (pending, request) = self.new_snapshot_request(options, deadline)?;
        self.submit_snapshot(request).map(|()| pending)
    }

    pub(super) fn new_snapshot_request(
        &self,
        options: SnapshotOptions,
        deadline: Time,
    ) -> Result<(Pending<SnapshotOutcome>, SnapshotRequest), RequestError> {
        self.check_open()?;
        options.check().map_err(RequestError::SnapshotRefused)?;
        if self.witness {
            return Err(RequestError::SnapshotRefused(SnapshotRefusal::Witness));
        }
        let (pending, completion) = Pending::single();
        Ok((pending, SnapshotRequest::user(self, options, completion, deadline)))
    }

    /// Queues the snapshot request for the step worker. If another is already queued, fails the new request with
    /// `Busy`.
    pub(super) fn submit_snapshot(&self, request: SnapshotRequest) -> Result<(), RequestError> {
        let mut slot = self.inbox.lock();
        let inbox = slot.get_or_insert_with(Box::default);
        if inbox.snapshot.is_some() {
            drop(slot);
            request.refuse(self, RequestError::Busy);
            return Err(RequestError::Busy);
        }
        inbox.snapshot = Some(request);
        drop(slot);
        let index = self.published.applied.load(Ordering::Relaxed);
        tracing::debug!(group = %self.group, replica = %self.replica, index, "snapshot requested");
        self.notify_worker();
        Ok(())
    }

    /// Aborts all queued and running snapshots, including exports and automatic snapshots. Unless they finish first,
    /// they stop at the next block with [`RequestError::SnapshotAborted`]. Returns whether there were any.
    pub fn abort_snapshots(&self) -> bool {
        let waiting = self.inbox.lock().as_mut().and_then(|inbox| inbox.snapshot.take());
        let waited = waiting.is_some();
        if let Some(request) = waiting {
            request.refuse(self, RequestError::SnapshotAborted);
        }
        self.stop_saves() || waited
    }

    /// Requests a read index, which resolves once this replica has applied it.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`].
    pub fn enqueue_read_index(&self, times: impl Into<RequestTimes>) -> Result<Pending<Index>, RequestError> {
        let times = times.into();
        self.check_open()?;
        self.admit(1)?;
        self.enqueue_extra(|extras| {
            let chunk = extras.index_reads.get_or_insert_with(|| index_chunk(self.measured(Operation::Read, times)));
            add_index_read(chunk, times.deadline)
        })
    }

    /// Like [`GroupShared::enqueue_read_index`], but uses no lease, and is exempt from admission control.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`].
    pub fn enqueue_quorum_read(&self, deadline: Time) -> Result<Pending<Index>, RequestError> {
        if self.is_ending.load(Ordering::Relaxed) {
            return Err(RequestError::Superseded);
        }
        self.enqueue_extra(|extras| {
            extras.needs_quorum = true;
            add_index_read(extras.index_reads.get_or_insert_with(|| index_chunk(None)), deadline)
        })
    }

    /// Waits until this replica has applied `index`, and resolves to its applied index.
    ///
    /// # Errors
    /// As [`GroupShared::enqueue_reads`].
    pub fn enqueue_wait(&self, index: Index, deadline: Time) -> Result<Pending<Index>, RequestError> {
        self.enqueue_extra(|extras| {
            let mut chunk = index_chunk(None);
            let pending = add_index_read(&mut chunk, deadline);
            extras.waits.push((index, chunk));
            pending
        })
    }

    pub(super) fn enqueue_extra<T>(&self, add: impl FnOnce(&mut Extras) -> T) -> Result<T, RequestError> {
        self.check_open()?;
        let pending = {
            let mut slot = self.inbox.lock();
            let extras = slot.get_or_insert_with(Box::default).extras.get_or_insert_with(Box::default);
            if extras.len() >= self.host.config.queue_reads_max {
                return Err(RequestError::Busy);
            }
            add(extras)
        };
        self.notify_worker();
        Ok(pending)
    }

    /// Sends an admin request to the replica's worker.
    ///
    /// # Errors
    /// [`RequestError::Busy`] if too many are queued. Also fails if the replica is closed.
    pub fn request<T: Send + 'static>(
        self: &Arc<Self>,
        deadline: Time,
        make: impl FnOnce(Reply<T>) -> AdminRequest,
    ) -> Result<Pending<T>, RequestError> {
        self.check_open()?;
        if !self.admit_admin_request(ADMIN_WAITING_MAX) {
            return Err(RequestError::Busy);
        }
        let (pending, reply) = Reply::new(deadline);
        self.host.command(self.worker(), Command::Request(Arc::clone(self), make(reply)));
        Ok(pending)
    }

    pub(crate) fn notify_worker(&self) {
        self.ready(reason::QUEUE);
        // A concurrent close may have drained the queue before this request was added.
        if let Some((inbox, error)) = self.inbox.abandoned() {
            inbox.fail(&error);
        }
    }
}

impl ReadChunk {
    /// Adds the queries of one request. The chunk must hold queries of `S`.
    #[inline]
    pub(super) fn add<S: Machine>(&mut self, queries: SmallVec<S::Query, 1>, times: RequestTimes) -> Part<S::Answer> {
        let reads: &mut Reads<S> =
            self.reads.as_any_mut().downcast_mut().expect("the reads match the state machine type");
        let count = queries.len() as u32;
        if times.extension_ms > 0 && count == 1 {
            reads.deliver_singly();
        }
        let (completion, first) = reads.add_many(queries);
        self.deadlines.note(first, times);
        (completion, first..first + count)
    }
}

fn index_chunk(measured: Option<Measured>) -> ReadChunk {
    ReadChunk { reads: Box::new(IndexReads::measured(measured)), deadlines: Deadlines::default() }
}

fn add_index_read(chunk: &mut ReadChunk, deadline: Time) -> Pending<Index> {
    let reads: &mut IndexReads = chunk.reads.as_any_mut().downcast_mut().expect("the chunk holds index reads");
    let (slot, pending) = reads.add();
    chunk.deadlines.note(slot, deadline);
    pending
}

pub(crate) fn typed<T: Send + 'static>(completion: &Arc<dyn AnyCompletion>) -> Arc<Completion<T>> {
    let any: Arc<dyn Any + Send + Sync> = Arc::clone(completion).into_any();
    any.downcast().expect("the completion matches the state machine type")
}
