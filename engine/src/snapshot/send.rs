//! The sending side of snapshot transfers: one job per transfer, reading from a file or a state machine view.
//!
//! Invariants:
//! - Chunks are retained until they are on the receiver's disk. A broken connection costs only those in flight, even if
//!   the snapshot cannot be regenerated. They are bounded by the stream's [`Window`], by the window that the receiver
//!   advertises, and by [`SNAPSHOT_BUFFER_BYTES`] per host.
//! - A timeout alone resends nothing, since the link may be slow; see [`Barrier`].
//! - A transfer without progress for `STALL_NANOS` is abandoned, which releases its view.
//! - A receiver with a hung disk still answers. While other followers wait for a permit, its transfer is abandoned
//!   after `STALL_NANOS` without a new acknowledgement, or after `HUNG_DISK_NANOS` if its host reports the stall.
//! - A busy receiver is probed with empty chunks for `BUSY_NANOS`; then the permit goes to the next follower.
//! - However a transfer ends, the leader's core is notified once.

use crate::config::{SNAPSHOT_BUFFER_BYTES, SNAPSHOT_WINDOW_BYTES};
use crate::events::{Direction, SnapshotTransfer};
use crate::mailbox::{Command, MachineJob};
use crate::snapshot::SnapshotIo;
use crate::snapshot::space::Shortages;
use crate::snapshot::window::Window;
use crate::state::snapshots::send_permits::{Failed, SendTicket};
use crate::state::snapshots::stalls::HeldPermit;
use crate::state::snapshots::transfers::TransferProgress;
use crate::status::health::{HealthCause, HostHealth};
use crate::util::RateLimit;
use ahash::AHashMap;
use bytes::Bytes;
use longboat_io::{Job, JobState, Progress};
use longboat_raft::{GroupId, HostId, ReplicaId, Time, sometimes};
use longboat_rsm::snapshot::{Chunk as Piece, LiveSnapshot, OutgoingSnapshot, SnapshotError};
use longboat_transport::wire::{Chunk, ChunkOutcome, ChunkStatus};
use longboat_transport::{Lane, Sent};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// The time without progress after which a transfer is abandoned.
pub(crate) const STALL_NANOS: u64 = 30_000_000_000;
/// The time without progress after which a transfer is abandoned if its receiver reports a stalled disk and other
/// followers wait. A brief stall ends no transfer.
const HUNG_DISK_NANOS: u64 = 5_000_000_000;
/// The minimum and maximum time without progress before chunks in flight are resent.
const RESEND_NANOS: u64 = 1_000_000_000;
const RESEND_NANOS_MAX: u64 = STALL_NANOS / 3;
/// The resend timeout, as a multiple of the time between the receiver's last two advances, so that a slow or throttled
/// receiver gets no duplicates.
const STEPS_UNTIL_RESENT: u64 = 4;
/// How long, and at what interval, a busy receiver is probed.
const BUSY_NANOS: u64 = 2_000_000_000;
const BUSY_RETRY_NANOS: u64 = 50_000_000;
/// The interval at which a `Barrier` (a probe for lost chunks) is repeated, and how long acknowledgements are awaited
/// after its reply.
const BARRIER_NANOS: u64 = RESEND_NANOS / 2;
/// The first delay before another transfer to a follower that lacked disk space.
const NO_SPACE_RETRY_NANOS: u64 = 1_000_000_000;

const OPEN: u8 = 0;
const TAKEN: u8 = 1;
const REFUSED: u8 = 2;
const NO_SPACE: u8 = 3;

/// The receiver's responses to a stream.
#[derive(Debug)]
struct Answers {
    group: GroupId,
    to: ReplicaId,
    /// The receiver's host. Responses from others are ignored.
    host: HostId,
    acked: AtomicU64,
    responses: AtomicU64,
    /// The window that the receiver advertises.
    window: AtomicU64,
    /// The stream ID of the barrier that awaits a reply.
    barrier: Mutex<Option<u64>>,
    /// The receiver is busy and drops chunks, so its refusals of those chunks are ignored.
    receiver_busy: AtomicBool,
    /// Another follower has asked for the state machine's only streamed view.
    is_awaited: AtomicBool,
    outcome: AtomicU8,
}

/// The transfers that this host sends.
#[derive(Debug)]
pub(crate) struct Sends {
    next_id: AtomicU64,
    answers: Mutex<AHashMap<u64, Arc<Answers>>>,
    rate_limit: RateLimit,
    /// The unacknowledged bytes of all streams.
    retained: AtomicU64,
    shortages: Mutex<Shortages<(GroupId, ReplicaId)>>,
}

impl Sends {
    pub(crate) fn new(bytes_per_s: u64) -> Self {
        Self {
            next_id: AtomicU64::new(0),
            answers: Mutex::default(),
            rate_limit: RateLimit::new(bytes_per_s),
            retained: AtomicU64::new(0),
            shortages: Mutex::new(Shortages::new(NO_SPACE_RETRY_NANOS)),
        }
    }

    /// Handles a receiver's progress report.
    pub(crate) fn status(&self, from: HostId, status: &ChunkStatus) {
        let Some(answers) = self.answers.lock().get(&status.stream_id).cloned() else {
            for answers in self.answers.lock().values().filter(|answers| answers.host == from) {
                answers.barrier.lock().take_if(|id| *id == status.stream_id);
            }
            return;
        };
        if answers.host != from {
            return;
        }
        if status.no_space {
            let _ = answers.outcome.compare_exchange(OPEN, NO_SPACE, Ordering::AcqRel, Ordering::Relaxed);
            return;
        }
        match status.outcome {
            ChunkOutcome::Busy => return answers.receiver_busy.store(true, Ordering::Release),
            ChunkOutcome::Refused if answers.receiver_busy.load(Ordering::Acquire) => {
                return;
            }
            _ => answers.receiver_busy.store(false, Ordering::Release),
        }
        answers.window.store(status.window.into(), Ordering::Relaxed);
        answers.acked.fetch_max(status.offset, Ordering::AcqRel);
        answers.responses.fetch_add(1, Ordering::Relaxed);
        let outcome = match status.outcome {
            ChunkOutcome::Accepted | ChunkOutcome::Busy => return,
            ChunkOutcome::Done => TAKEN,
            ChunkOutcome::Refused => REFUSED,
        };
        let _ = answers.outcome.compare_exchange(OPEN, outcome, Ordering::AcqRel, Ordering::Relaxed);
    }

    /// Records that `waiter` cannot be sent a snapshot until the group's other transfers have ended.
    pub(crate) fn note_waiter(&self, group: GroupId, waiter: ReplicaId) {
        for answers in self.answers.lock().values().filter(|a| a.group == group && a.to != waiter) {
            answers.is_awaited.store(true, Ordering::Relaxed);
        }
    }

    pub(crate) fn abort(&self, group: GroupId, to: ReplicaId) {
        for answers in self.answers.lock().values().filter(|a| a.group == group && a.to == to) {
            let _ = answers.outcome.compare_exchange(OPEN, REFUSED, Ordering::AcqRel, Ordering::Relaxed);
        }
    }
}

impl SnapshotIo {
    /// Whether it is too early for another transfer to a follower that lacked disk space.
    pub(crate) fn is_backing_off(&self, group: GroupId, to: ReplicaId) -> bool {
        self.sends.shortages.lock().current(&(group, to), self.host.clock.now()).is_some()
    }

    /// Whether a peer reports that its disk or its snapshot directory is stalled, so that it cannot store a snapshot.
    pub(crate) fn has_hung_disk(&self, host: HostId) -> bool {
        matches!(
            self.host.health_of(host),
            HostHealth::Unfit(HealthCause::DiskStalled) | HostHealth::Degraded(HealthCause::SnapshotsStalled)
        )
    }

    /// Seeded per host start, so that a response to an earlier incarnation's stream matches nothing.
    fn next_stream_id(&self) -> u64 {
        self.host.config.seed.wrapping_add(self.sends.next_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Starts to send a snapshot file.
    pub(crate) fn send_file(self: &Arc<Self>, ticket: SendTicket) {
        self.spawner.spawn(Box::new(SendJob::new(self, ticket, Source::File(None), None)));
    }

    /// Starts to stream a view of the state machine. Setting `stop` aborts the transfer.
    pub(crate) fn send_live(self: &Arc<Self>, ticket: SendTicket, live: LiveSnapshot, stop: Arc<AtomicBool>) {
        let (shared, permit) = (Arc::clone(&ticket.shared), HeldPermit::Send(Arc::clone(&ticket.permit)));
        self.spawn_watched(&shared, permit, SendJob::new(self, ticket, Source::Live(Box::new(live)), Some(stop)));
    }
}

/// How long the receiver has been busy, and when to probe it next.
#[derive(Clone, Copy, Debug)]
struct ReceiverBusy {
    since: Time,
    ask_at: Time,
}

/// An empty chunk of a stream that does not exist, which every release answers with a refusal. The lane delivers in
/// order, so the reply shows that the chunks before it are no longer in transit.
#[derive(Clone, Copy, Debug)]
struct Barrier {
    stream_id: u64,
    /// The end of the chunks sent before the barrier.
    end: u64,
    send_at: Time,
    is_answered: bool,
}

enum Source {
    /// A file, opened when the first chunk is due.
    File(Option<Box<OutgoingSnapshot>>),
    /// The state machine's view.
    Live(Box<LiveSnapshot>),
}

struct InFlightChunk {
    start: u64,
    end: u64,
    parts: Vec<Bytes>,
    /// When the chunk was sent, and the bytes acknowledged by then. `None` once resent, as its round trip is then
    /// ambiguous.
    sent: Option<(Time, u64)>,
}

/// Sends one snapshot to one replica.
struct SendJob {
    io: Arc<SnapshotIo>,
    ticket: SendTicket,
    stream_id: u64,
    answers: Arc<Answers>,
    source: Source,
    stop: Option<Arc<AtomicBool>>,
    in_flight: VecDeque<InFlightChunk>,
    /// How many of the retained chunks were given to the transport.
    given: usize,
    /// The end of the furthest chunk ever given to the transport.
    sent: u64,
    window: Window,
    barrier: Option<Barrier>,
    made: u64,
    /// The total length, if known.
    total: u64,
    all_made: bool,
    acked: u64,
    responses: u64,
    /// The time of the last response.
    moved: Time,
    /// When the acknowledged offset last advanced.
    advanced: Time,
    /// The time of the next resend, and its delay after the last progress.
    resend_at: Time,
    resend_after: u64,
    receiver_busy: Option<ReceiverBusy>,
    underway: TransferProgress,
    /// The progress of the streamed state machine.
    progress: Option<Arc<Progress>>,
}

impl Drop for SendJob {
    /// Also runs when the job panics or a closing pool drops it.
    fn drop(&mut self) {
        let (io, shared) = (&self.io, &self.ticket.shared);
        io.sends.answers.lock().remove(&self.stream_id);
        io.sends.retained.fetch_sub(self.made - self.acked, Ordering::Relaxed);
        if self.stop.is_some() {
            // Drop the view first, because reporting the end of the stream may close the storage that the view reads.
            self.source = Source::File(None);
            shared.job_done(MachineJob::Streamed);
        }
    }
}

impl SendJob {
    fn new(io: &Arc<SnapshotIo>, ticket: SendTicket, source: Source, stop: Option<Arc<AtomicBool>>) -> Self {
        let stream_id = io.next_stream_id();
        let (group, to, index) = (ticket.shared.group, ticket.to, ticket.meta.pos.index);
        let answers = Arc::new(Answers {
            group,
            to,
            host: ticket.host,
            acked: AtomicU64::new(0),
            responses: AtomicU64::new(0),
            window: AtomicU64::new(0),
            barrier: Mutex::default(),
            receiver_busy: AtomicBool::new(false),
            is_awaited: AtomicBool::new(false),
            outcome: AtomicU8::new(OPEN),
        });
        io.sends.answers.lock().insert(stream_id, Arc::clone(&answers));
        tracing::info!(%group, replica = %ticket.shared.replica, %to, %index, live = stop.is_some(), "snapshot transfer started");
        let (direction, now) = (Direction::Sending, io.host.clock.now());
        let info =
            SnapshotTransfer { group, direction, peer: to, host: ticket.host, index, bytes: 0, total: ticket.bytes };
        let underway = TransferProgress::begin(&ticket.shared, info);
        let progress = match &source {
            Source::Live(live) => Some(Arc::clone(live.progress())),
            Source::File(_) => None,
        };
        Self {
            io: Arc::clone(io),
            ticket,
            stream_id,
            answers,
            source,
            stop,
            in_flight: VecDeque::new(),
            given: 0,
            sent: 0,
            window: Window::new(),
            barrier: None,
            made: 0,
            total: 0,
            all_made: false,
            acked: 0,
            responses: 0,
            moved: now,
            advanced: now,
            resend_at: now.plus_nanos(RESEND_NANOS),
            resend_after: RESEND_NANOS,
            receiver_busy: None,
            underway,
            progress,
        }
    }

    fn end(&mut self, outcome: Result<(), Failed>) -> JobState {
        self.ticket.end(outcome);
        JobState::Done
    }

    fn is_over(&self, now: Time) -> Option<Failed> {
        let stopped = self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed));
        let closed = self.ticket.shared.is_closed();
        let closing = self.io.host.lifecycle.is_closing();
        let stalled = now.nanos_since(self.moved) > STALL_NANOS || self.holds_up_others(now);
        sometimes!(stalled, "snapshot-transfer-stalled");
        match (stopped || closed || closing, stalled) {
            (true, _) => Some(Failed::Stopped),
            (_, true) => Some(Failed::Stalled),
            _ => None,
        }
    }

    /// Whether the receiver stores nothing, while other followers wait for this transfer's permit or view.
    fn holds_up_others(&self, now: Time) -> bool {
        let idle = now.nanos_since(self.advanced);
        let is_hung = idle > STALL_NANOS || (idle > HUNG_DISK_NANOS && self.io.has_hung_disk(self.ticket.host));
        is_hung && (self.io.send_permits.is_contended() || self.answers.is_awaited.load(Ordering::Relaxed))
    }

    /// Probes a busy receiver periodically. After a long wait the permit goes to another follower, and the next
    /// heartbeat response restarts the transfer. The last probe gets time for an answer, or the receiver might reserve
    /// a slot for an abandoned stream.
    fn wait_for_receiver(&mut self, now: Time) -> JobState {
        sometimes!("receiver-without-permit");
        let at =
            *self.receiver_busy.get_or_insert(ReceiverBusy { since: now, ask_at: now.plus_nanos(BUSY_RETRY_NANOS) });
        // Nothing was accepted, so resend everything.
        self.rewind();
        if now < at.ask_at {
            return JobState::Blocked;
        }
        if now.nanos_since(at.since) > BUSY_NANOS {
            return self.end(Err(Failed::ReceiverBusy));
        }
        self.receiver_busy = Some(ReceiverBusy { ask_at: now.plus_nanos(BUSY_RETRY_NANOS), ..at });
        self.send_empty(self.stream_id, 0);
        JobState::Blocked
    }

    fn send_empty(&self, stream_id: u64, offset: u64) {
        let chunk = Chunk { stream_id, ..self.chunk(Piece { offset, data: Bytes::new(), last: false }, self.total) };
        self.io.transport.send(self.ticket.host, Lane::Snapshot, &chunk.encode());
    }

    fn resend_within(&mut self, now: Time, nanos: u64) {
        self.resend_after = nanos.clamp(RESEND_NANOS, RESEND_NANOS_MAX);
        self.resend_at = now.plus_nanos(self.resend_after);
    }

    /// Drops the acknowledged chunks.
    fn take_acks(&mut self, now: Time) {
        let (acked, responses) =
            (self.answers.acked.load(Ordering::Acquire), self.answers.responses.load(Ordering::Relaxed));
        if responses != self.responses {
            self.responses = responses;
            self.moved = now;
        }
        // Ignore an acknowledgement of more bytes than this job has produced.
        let acked = acked.min(self.made);
        if acked > self.acked {
            self.io.sends.retained.fetch_sub(acked - self.acked, Ordering::Relaxed);
            self.barrier.take_if(|barrier| barrier.end <= acked);
            self.acked = acked;
            self.resend_within(now, STEPS_UNTIL_RESENT * now.nanos_since(self.advanced));
            self.advanced = now;
            while self.in_flight.front().is_some_and(|f| f.end <= acked) {
                if let Some((at, acked_then)) = self.in_flight.pop_front().and_then(|chunk| chunk.sent) {
                    self.window.acknowledged(acked - acked_then, now.nanos_since(at));
                }
                self.given = self.given.saturating_sub(1);
            }
            self.underway.moved(acked);
            self.ticket.received.store(acked, Ordering::Relaxed);
        }
    }

    /// Continues from the first unacknowledged chunk. The receiver drops any duplicates.
    fn rewind(&mut self) {
        (self.given, self.barrier) = (0, None);
        self.window.lost();
    }

    /// Sends a barrier when acknowledgements are overdue, and resends the chunks that its reply shows to be lost.
    fn detect_loss(&mut self, now: Time) {
        if self.all_made && self.in_flight.is_empty() && now >= self.resend_at {
            // The final response may be lost. Any chunk of the stream prompts another response.
            self.resend_within(now, RESEND_NANOS);
            self.send_empty(self.stream_id, self.made);
        }
        let soon = now.plus_nanos(BARRIER_NANOS);
        if self.given == 0 || soon < self.resend_at {
            return;
        }
        let barrier = self.barrier.get_or_insert_with(|| {
            let stream_id = *self.answers.barrier.lock().insert(self.io.next_stream_id());
            Barrier { stream_id, end: self.in_flight[self.given - 1].end, send_at: now, is_answered: false }
        });
        if self.answers.barrier.lock().is_some() {
            if now >= barrier.send_at {
                barrier.send_at = soon;
                let Barrier { stream_id, end, .. } = *barrier;
                self.send_empty(stream_id, end);
            }
        } else if !barrier.is_answered {
            (barrier.is_answered, self.resend_at) = (true, soon);
        } else if now >= self.resend_at {
            self.rewind();
            self.resend_within(now, 2 * self.resend_after);
            let SendTicket { shared, to, meta, .. } = &self.ticket;
            let (group, replica, index) = (shared.group, shared.replica, meta.pos.index);
            tracing::debug!(%group, %replica, %to, %index, from = self.acked, "snapshot transfer resumed");
        }
    }

    /// Whether the next chunk, new or resent, is within the windows and the host's buffer.
    fn may_send(&self) -> bool {
        let next = self.in_flight.get(self.given);
        let has_buffer = next.is_some() || self.io.sends.retained.load(Ordering::Relaxed) < SNAPSHOT_BUFFER_BYTES;
        let advertised = if has_buffer { self.answers.window.load(Ordering::Relaxed) } else { 0 };
        let window = self.window.bytes().min(advertised.max(SNAPSHOT_WINDOW_BYTES));
        next.map_or(self.made, |chunk| chunk.start) < self.acked + window
    }

    /// Gives the next chunk to the transport.
    fn give(&mut self, now: Time) -> JobState {
        let (io, next) = (&self.io, &mut self.in_flight[self.given]);
        let bytes = next.parts.iter().map(Bytes::len).sum();
        if !io.sends.rate_limit.try_acquire(self.stream_id, now, bytes) {
            return JobState::Blocked;
        }
        match io.transport.send(self.ticket.host, Lane::Snapshot, &next.parts) {
            Sent::Queued => {
                if self.given == 0 {
                    self.resend_at = now.plus_nanos(self.resend_after);
                }
                next.sent = (next.end > self.sent).then_some((now, self.acked));
                self.sent = self.sent.max(next.end);
                self.given += 1;
                JobState::Again
            }
            // The lane will drain, so retry until the stall limit.
            Sent::Full => JobState::Blocked,
            // The chunks in flight were lost with the connection, which is being re-established.
            Sent::Unreachable => {
                self.rewind();
                JobState::Blocked
            }
        }
    }

    fn next_piece(&mut self) -> Result<(Option<Piece>, u64), SnapshotError> {
        match &mut self.source {
            Source::Live(live) => Ok((live.next_chunk(self.window.chunk_bytes())?, 0)),
            Source::File(file) => {
                if file.is_none() {
                    let SendTicket { shared, meta, .. } = &self.ticket;
                    let opened = OutgoingSnapshot::open(&self.io.store, shared.group, shared.replica, meta.pos.index)?;
                    *file = Some(Box::new(opened));
                }
                let file = file.as_mut().expect("the file was opened above");
                let total = file.key().total_bytes;
                Ok((file.next_chunk(self.window.chunk_bytes())?, total))
            }
        }
    }

    fn make(&mut self) -> Result<(), SnapshotError> {
        let (Some(piece), total) = self.next_piece()? else {
            self.all_made = true;
            return Ok(());
        };
        (self.all_made, self.total) = (piece.last, total);
        let end = piece.offset + piece.data.len() as u64;
        let parts = self.chunk(piece, total).encode().to_vec();
        let start = std::mem::replace(&mut self.made, end);
        self.io.sends.retained.fetch_add(end - start, Ordering::Relaxed);
        self.in_flight.push_back(InFlightChunk { start, end, parts, sent: None });
        Ok(())
    }

    fn chunk(&self, piece: Piece, total: u64) -> Chunk {
        let SendTicket { shared, to, term, meta, .. } = &self.ticket;
        Chunk {
            group: shared.group,
            history: shared.history(),
            from: shared.replica,
            to: *to,
            term: *term,
            meta: (piece.offset == 0).then(|| Box::new(meta.clone())),
            stream_id: self.stream_id,
            offset: piece.offset,
            total,
            data: piece.data,
            last: piece.last,
        }
    }
}

impl Job for SendJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let now = self.io.host.clock.now();
        match self.answers.outcome.load(Ordering::Acquire) {
            TAKEN => return self.end(Ok(())),
            REFUSED => return self.end(Err(Failed::Refused)),
            NO_SPACE => {
                self.io.sends.shortages.lock().record((self.answers.group, self.answers.to), self.made, now);
                return self.end(Err(Failed::ReceiverDiskFull));
            }
            _ => {}
        }
        if let Some(why) = self.is_over(now) {
            return self.end(Err(why));
        }
        if self.answers.receiver_busy.load(Ordering::Acquire) {
            return self.wait_for_receiver(now);
        }
        self.receiver_busy = None;
        self.take_acks(now);
        self.detect_loss(now);
        if !self.may_send() {
            return JobState::Blocked;
        }
        if self.given < self.in_flight.len() {
            return self.give(now);
        }
        if self.all_made {
            return JobState::Blocked;
        }
        match self.make() {
            Ok(()) => JobState::Again,
            Err(SnapshotError::Stopped) => self.end(Err(Failed::Stopped)),
            Err(error) => {
                let (shared, index) = (&self.ticket.shared, self.ticket.meta.pos.index);
                tracing::warn!(group = %shared.group, replica = %shared.replica, %index, %error, "cannot read the snapshot to send");
                if error.is_unusable() && matches!(self.source, Source::File(_)) {
                    shared.command(Command::SnapshotDamaged(Arc::clone(shared), index));
                }
                self.end(Err(Failed::Unreadable))
            }
        }
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        self.progress.as_ref()
    }
}
