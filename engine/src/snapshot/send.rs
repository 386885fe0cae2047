//! The sending side of snapshot transfers: one job per transfer, reading from a file or a state machine view.
//!
//! Invariants:
//! - Up to [`SNAPSHOT_WINDOW_BYTES`] of chunks are retained until they are on the receiver's disk. A broken connection
//!   costs only those in flight, even if the snapshot cannot be regenerated.
//! - A transfer without progress for `STALL_NANOS` is abandoned, which releases its view.
//! - A busy receiver is probed with empty chunks for `BUSY_NANOS`; then the permit goes to the next follower.
//! - However a transfer ends, the leader's core is notified once.

use crate::config::{SNAPSHOT_CHUNK_BYTES, SNAPSHOT_WINDOW_BYTES};
use crate::events::{Direction, TransferInfo};
use crate::shared::{Command, Failed, HeldPermit, MachineJob, SendTicket, TransferProgress};
use crate::snapshot::SnapshotIo;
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
/// The minimum and maximum time without progress before chunks in flight are resent.
const RESEND_NANOS: u64 = 1_000_000_000;
const RESEND_NANOS_MAX: u64 = STALL_NANOS / 3;
/// The resend timeout, as a multiple of the receiver's last step, so that a slow or throttled receiver gets no
/// duplicates.
const STEPS_UNTIL_RESENT: u64 = 4;
/// How long, and at what interval, a busy receiver is probed.
const BUSY_NANOS: u64 = 2_000_000_000;
const BUSY_RETRY_NANOS: u64 = 50_000_000;

const OPEN: u8 = 0;
const TAKEN: u8 = 1;
const REFUSED: u8 = 2;

/// The receiver's responses to a stream.
#[derive(Debug)]
struct Answers {
    group: GroupId,
    to: ReplicaId,
    /// The receiver's host. Responses from others are ignored.
    host: HostId,
    acked: AtomicU64,
    responses: AtomicU64,
    /// The receiver is busy and drops chunks, so its responses to them are ignored.
    receiver_busy: AtomicBool,
    outcome: AtomicU8,
}

/// The transfers that this host sends.
#[derive(Debug)]
pub(crate) struct Sends {
    next_id: AtomicU64,
    answers: Mutex<AHashMap<u64, Arc<Answers>>>,
    rate_limit: RateLimit,
}

impl Sends {
    pub(crate) fn new(bytes_per_s: u64) -> Self {
        Self { next_id: AtomicU64::new(0), answers: Mutex::default(), rate_limit: RateLimit::new(bytes_per_s) }
    }

    /// Handles a receiver's progress report.
    pub(crate) fn status(&self, from: HostId, status: &ChunkStatus) {
        let Some(answers) = self.answers.lock().get(&status.stream_id).cloned() else { return };
        if answers.host != from {
            return;
        }
        match status.outcome {
            ChunkOutcome::Busy => return answers.receiver_busy.store(true, Ordering::Release),
            ChunkOutcome::Refused if answers.receiver_busy.load(Ordering::Acquire) => {
                return;
            }
            _ => answers.receiver_busy.store(false, Ordering::Release),
        }
        answers.acked.fetch_max(status.offset, Ordering::AcqRel);
        answers.responses.fetch_add(1, Ordering::Relaxed);
        let outcome = match status.outcome {
            ChunkOutcome::Accepted | ChunkOutcome::Busy => return,
            ChunkOutcome::Done => TAKEN,
            ChunkOutcome::Refused => REFUSED,
        };
        let _ = answers.outcome.compare_exchange(OPEN, outcome, Ordering::AcqRel, Ordering::Relaxed);
    }

    pub(crate) fn abort(&self, group: GroupId, to: ReplicaId) {
        for answers in self.answers.lock().values().filter(|a| a.group == group && a.to == to) {
            let _ = answers.outcome.compare_exchange(OPEN, REFUSED, Ordering::AcqRel, Ordering::Relaxed);
        }
    }
}

impl SnapshotIo {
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

enum Source {
    /// A file, opened when the first chunk is due.
    File(Option<Box<OutgoingSnapshot>>),
    /// The state machine's view.
    Live(Box<LiveSnapshot>),
}

struct InFlightChunk {
    end: u64,
    parts: Vec<Bytes>,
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
    /// How many of these were given to the transport.
    given: usize,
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
        if self.stop.is_some() {
            // Drop the view first: reporting its end may close the storage.
            self.source = Source::File(None);
            io.host.apply[shared.apply_worker].job_done(Arc::clone(shared), MachineJob::Streamed);
        }
    }
}

impl SendJob {
    fn new(io: &Arc<SnapshotIo>, ticket: SendTicket, source: Source, stop: Option<Arc<AtomicBool>>) -> Self {
        // Seeded per host start, so that a response to an earlier incarnation's stream matches nothing.
        let stream_id = io.host.config.seed.wrapping_add(io.sends.next_id.fetch_add(1, Ordering::Relaxed));
        let (group, to, index) = (ticket.shared.group, ticket.to, ticket.meta.pos.index);
        let answers = Arc::new(Answers {
            group,
            to,
            host: ticket.host,
            acked: AtomicU64::new(0),
            responses: AtomicU64::new(0),
            receiver_busy: AtomicBool::new(false),
            outcome: AtomicU8::new(OPEN),
        });
        io.sends.answers.lock().insert(stream_id, Arc::clone(&answers));
        tracing::info!(%group, replica = %ticket.shared.replica, %to, %index, live = stop.is_some(), "snapshot transfer started");
        let (direction, now) = (Direction::Sending, io.host.clock.now());
        let info = TransferInfo { group, direction, peer: to, host: ticket.host, index, bytes: 0, total: ticket.bytes };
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
        let closing = self.io.host.health.is_closing();
        let stalled = now.nanos_since(self.moved) > STALL_NANOS;
        sometimes!(stalled, "snapshot-transfer-stalled");
        match (stopped || closed || closing, stalled) {
            (true, _) => Some(Failed::Stopped),
            (_, true) => Some(Failed::Stalled),
            _ => None,
        }
    }

    /// Probes a busy receiver periodically. After a long wait the permit goes to another follower, and the next
    /// heartbeat response restarts the transfer. The last probe gets time for an answer, or the receiver might reserve
    /// a slot for an abandoned stream.
    fn wait_for_receiver(&mut self, now: Time) -> JobState {
        sometimes!("receiver-without-room");
        let at =
            *self.receiver_busy.get_or_insert(ReceiverBusy { since: now, ask_at: now.plus_nanos(BUSY_RETRY_NANOS) });
        // Nothing was accepted, so resend everything.
        self.given = 0;
        if now < at.ask_at {
            return JobState::Blocked;
        }
        if now.nanos_since(at.since) > BUSY_NANOS {
            return self.end(Err(Failed::ReceiverBusy));
        }
        self.receiver_busy = Some(ReceiverBusy { ask_at: now.plus_nanos(BUSY_RETRY_NANOS), ..at });
        let question = self.chunk(Piece { offset: 0, data: Bytes::new(), last: false }, self.total);
        self.io.transport.send(self.ticket.host, Lane::Snapshot, &question.encode());
        JobState::Blocked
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
        // No more than was sent, whatever the receiver says.
        let acked = acked.min(self.made);
        if acked > self.acked {
            self.acked = acked;
            self.resend_within(now, STEPS_UNTIL_RESENT * now.nanos_since(self.advanced));
            self.advanced = now;
            // The last chunk stays: if the final response is lost, resending it prompts another.
            while self.in_flight.len() > usize::from(self.all_made) && self.in_flight[0].end <= acked {
                self.in_flight.pop_front();
                self.given = self.given.saturating_sub(1);
            }
            self.underway.moved(acked);
            self.ticket.received.store(acked, Ordering::Relaxed);
        }
        // The chunks in flight may be lost. The receiver drops any duplicates.
        if self.given > 0 && now >= self.resend_at {
            self.given = 0;
            self.resend_within(now, 2 * self.resend_after);
            let SendTicket { shared, to, meta, .. } = &self.ticket;
            let (group, replica, index) = (shared.group, shared.replica, meta.pos.index);
            tracing::debug!(%group, %replica, %to, %index, from = acked, "snapshot transfer resumed");
        }
    }

    /// Gives the next chunk to the transport.
    fn give(&mut self, now: Time) -> JobState {
        let (io, next) = (&self.io, &self.in_flight[self.given]);
        let bytes = next.parts.iter().map(Bytes::len).sum();
        if !io.sends.rate_limit.try_acquire(self.stream_id, now, bytes) {
            return JobState::Blocked;
        }
        match io.transport.send(self.ticket.host, Lane::Snapshot, &next.parts) {
            Sent::Queued => {
                if self.given == 0 {
                    self.resend_at = now.plus_nanos(self.resend_after);
                }
                self.given += 1;
                JobState::Again
            }
            // The lane will drain, so retry until the stall limit.
            Sent::Full => JobState::Blocked,
            // The chunks in flight were lost with the connection, which is being re-established.
            Sent::Unreachable => {
                self.given = 0;
                JobState::Blocked
            }
        }
    }

    fn next_piece(&mut self) -> Result<(Option<Piece>, u64), SnapshotError> {
        match &mut self.source {
            Source::Live(live) => Ok((live.next_chunk(SNAPSHOT_CHUNK_BYTES)?, 0)),
            Source::File(file) => {
                if file.is_none() {
                    let SendTicket { shared, meta, .. } = &self.ticket;
                    let opened = OutgoingSnapshot::open(&self.io.store, shared.group, shared.replica, meta.pos.index)?;
                    *file = Some(Box::new(opened));
                }
                let file = file.as_mut().expect("the file was opened above");
                let total = file.key().total_bytes;
                Ok((file.next_chunk(SNAPSHOT_CHUNK_BYTES)?, total))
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
        self.made = end;
        self.in_flight.push_back(InFlightChunk { end, parts });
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
        if self.given < self.in_flight.len() {
            return self.give(now);
        }
        if self.all_made || self.made - self.acked >= SNAPSHOT_WINDOW_BYTES {
            return JobState::Blocked;
        }
        match self.make() {
            Ok(()) => JobState::Again,
            Err(SnapshotError::Stopped) => self.end(Err(Failed::Stopped)),
            Err(error) => {
                let (io, shared, index) = (&self.io, &self.ticket.shared, self.ticket.meta.pos.index);
                tracing::warn!(group = %shared.group, replica = %shared.replica, %index, %error, "cannot read the snapshot to send");
                if error.is_unusable() && matches!(self.source, Source::File(_)) {
                    io.host.workers[shared.worker()].command(Command::SnapshotDamaged(Arc::clone(shared), index));
                }
                self.end(Err(Failed::Unreadable))
            }
        }
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        self.progress.as_ref()
    }
}
