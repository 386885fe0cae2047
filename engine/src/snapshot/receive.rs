//! The receiving side of snapshot transfers: one job per transfer, fed from the snapshot lane.
//!
//! Invariants:
//! - Raft sees a snapshot only once its files are durable.
//! - A group has one stream. One with a later term or newer snapshot, or restarted by the same sender, replaces it.
//!   Chunks of other streams are answered and dropped.
//! - A stream that is idle for `STALL_NANOS` is abandoned.
//! - Streams share the rate limit fairly: each job step takes one chunk, and both running and throttled jobs take
//!   turns.

use crate::config::SNAPSHOT_WINDOW_BYTES;
use crate::events::{Direction, TransferInfo};
use crate::shared::{Command, GroupShared, TransferProgress};
use crate::snapshot::SnapshotIo;
use crate::snapshot::send::STALL_NANOS;
use crate::util::RateLimit;
use ahash::AHashMap;
use bytes::Bytes;
use longboat_io::{Job, JobState};
use longboat_raft::{Body, GroupId, History, HostId, Message, ReplicaId, SnapshotMeta, Term, Time, sometimes};
use longboat_rsm::snapshot::{Content, IncomingSnapshot, SnapshotError, TransferKey};
use longboat_transport::Lane;
use longboat_transport::wire::{Chunk, ChunkOutcome, ChunkStatus, SnapshotFrame};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// How many finished streams are remembered, in case the final acknowledgement is lost.
const FINISHED_MAX: usize = 64;

/// One stream that this host receives.
#[derive(Debug)]
struct Receive {
    /// The sender. Chunks from other hosts do not belong to the stream, whatever their stream ID.
    from: HostId,
    stream_id: u64,
    term: Term,
    meta: SnapshotMeta,
    chunks: Mutex<Waiting>,
    /// Bytes that are in the file.
    received: AtomicU64,
    /// The file is complete, and is being synced.
    is_whole: AtomicBool,
    replaced: AtomicBool,
}

/// Contiguous chunks queued for a stream's job.
#[derive(Debug, Default)]
struct Waiting {
    chunks: VecDeque<Chunk>,
    bytes: u64,
    /// Where the last one ends.
    end: u64,
}

/// The transfers that this host receives.
#[derive(Debug)]
pub struct Receives {
    streams: Mutex<AHashMap<GroupId, Arc<Receive>>>,
    /// The ID and length of recently finished streams.
    finished: Mutex<VecDeque<(u64, u64)>>,
    rate_limit: RateLimit,
}

impl Receives {
    /// Whether a snapshot of this group is being received.
    pub(crate) fn is_coming(&self, group: GroupId) -> bool {
        self.streams.lock().contains_key(&group)
    }

    pub(crate) fn new(bytes_per_s: u64) -> Self {
        Self { streams: Mutex::default(), finished: Mutex::default(), rate_limit: RateLimit::new(bytes_per_s) }
    }

    /// The length of a finished stream.
    fn finished(&self, stream_id: u64) -> Option<u64> {
        self.finished.lock().iter().find(|f| f.0 == stream_id).map(|f| f.1)
    }

    fn finish(&self, stream_id: u64, bytes: u64) {
        let mut finished = self.finished.lock();
        finished.truncate(FINISHED_MAX - 1);
        finished.push_front((stream_id, bytes));
    }
}

impl SnapshotIo {
    /// Handles a frame from the snapshot lane.
    pub fn frame(self: &Arc<Self>, from: HostId, frame: Bytes) {
        match SnapshotFrame::decode(frame) {
            Ok(SnapshotFrame::Chunk(chunk)) => self.chunk(from, chunk),
            Ok(SnapshotFrame::Status(status)) => self.sends.status(from, &status),
            Err(_) => {
                self.host.counters.bad_frames.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    fn answer(&self, to_host: HostId, chunk: &ChunkKey, offset: u64, outcome: ChunkOutcome) {
        let status = ChunkStatus {
            group: chunk.group,
            epoch: chunk.history.epoch(),
            from: chunk.to,
            to: chunk.from,
            term: Term::ZERO,
            stream_id: chunk.stream_id,
            offset,
            outcome,
        };
        self.transport.send(to_host, Lane::Snapshot, &status.encode());
    }

    fn chunk(self: &Arc<Self>, from: HostId, mut chunk: Chunk) {
        let key = ChunkKey::of(&chunk);
        let fits = |own: History| own.epoch() == chunk.history.epoch() && !own.conflicts_with(chunk.history);
        let Some(shared) = self.host.group(chunk.group).filter(|s| s.replica == chunk.to && fits(s.history())) else {
            self.host.counters.dropped_unknown.fetch_add(1, Ordering::Relaxed);
            self.answer(from, &key, 0, ChunkOutcome::Refused);
            return;
        };
        if let Some(bytes) = self.receives.finished(chunk.stream_id) {
            // Already complete; the acknowledgement was lost.
            return self.answer(from, &key, bytes, ChunkOutcome::Done);
        }
        if let Some(meta) = chunk.meta.take()
            && let Err(outcome) = self.begin(from, &key, shared, *meta, &chunk)
        {
            self.answer(from, &key, 0, outcome);
            return;
        }
        let stream = self.receives.streams.lock().get(&chunk.group).cloned();
        let Some(stream) = stream.filter(|s| s.stream_id == chunk.stream_id && s.from == from) else {
            self.answer(from, &key, 0, ChunkOutcome::Refused);
            return;
        };
        let mut waiting = stream.chunks.lock();
        let (bytes, end) = (chunk.data.len() as u64, chunk.offset + chunk.data.len() as u64);
        // A duplicate or a gap: report the current offset, from which the sender resumes.
        if end <= waiting.end || chunk.offset > waiting.end {
            drop(waiting);
            let received = stream.received.load(Ordering::Relaxed);
            return self.answer(from, &key, received, ChunkOutcome::Accepted);
        }
        // Stop accepting from a sender that exceeds its window.
        if waiting.bytes + bytes > 2 * SNAPSHOT_WINDOW_BYTES {
            stream.replaced.store(true, Ordering::Relaxed);
            return;
        }
        waiting.bytes += bytes;
        waiting.end = end;
        waiting.chunks.push_back(chunk);
    }

    /// Delivers a snapshot message to the replica.
    fn deliver(&self, shared: Arc<GroupShared>, from: HostId, key: &ChunkKey, term: Term, meta: SnapshotMeta) {
        let body = Body::Snapshot(Box::new(meta));
        let message = Box::new(Message { from: key.from, to: key.to, term, body });
        let worker = shared.worker();
        self.host.workers[worker].command(Command::Deliver { shared, history: key.history, from, message });
    }

    /// Whether a snapshot of this size fits. One that does not would fill the disk on every attempt, and block
    /// proposals each time. The size of a streamed view is unknown.
    fn has_space_for(&self, bytes: u64) -> bool {
        let left = || {
            self.store
                .free_bytes()
                .is_none_or(|free| free >= bytes.saturating_add(self.host.budgets.disk().kept_bytes()))
        };
        self.host.budgets.disk().takes_snapshots() && left()
    }

    /// Starts a receive job for a stream's first chunk, unless the snapshot is redundant, superseded, or exceeds the
    /// host's capacity.
    fn begin(
        self: &Arc<Self>,
        from: HostId,
        key: &ChunkKey,
        shared: Arc<GroupShared>,
        meta: SnapshotMeta,
        chunk: &Chunk,
    ) -> Result<(), ChunkOutcome> {
        // Raft would reject it, but only after it had used a receive slot and disk space.
        let lives_on = shared.membership.lock().host_of(key.from);
        if lives_on.is_some_and(|host| host != from) {
            self.host.counters.dropped_unknown.fetch_add(1, Ordering::Relaxed);
            return Err(ChunkOutcome::Refused);
        }
        if !is_of_use(&shared, &meta) {
            tracing::debug!(group = %chunk.group, replica = %shared.replica, index = %meta.pos.index, "redundant snapshot refused");
            if !shared.witness {
                // Raft ignores it too, but reports this replica's progress, which stops the leader from resending it.
                self.deliver(shared, from, key, chunk.term, meta);
            }
            return Err(ChunkOutcome::Refused);
        }
        let mut streams = self.receives.streams.lock();
        if let Some(old) = streams.get(&chunk.group) {
            if old.stream_id == chunk.stream_id && old.from == from {
                return Ok(());
            }
            let place = |term: Term, meta: &SnapshotMeta| (term, meta.pos.index);
            let newer = place(chunk.term, &meta).cmp(&place(old.term, &old.meta));
            // A sender has one stream per follower, so a higher stream ID ends the old one. A complete stream is kept,
            // or a slow disk would never finish.
            let again = old.from == from && chunk.stream_id.wrapping_sub(old.stream_id) < u64::MAX / 2;
            let newer = newer.is_gt() || (newer.is_eq() && again && !old.is_whole.load(Ordering::Relaxed));
            if !newer {
                return Err(ChunkOutcome::Refused);
            }
            sometimes!("stream-replaced-by-a-newer");
            old.replaced.store(true, Ordering::Relaxed);
        } else if streams.len() >= self.host.config.snapshot_receives_max || !self.has_space_for(chunk.total) {
            return Err(ChunkOutcome::Busy);
        }
        let index = meta.pos.index;
        tracing::debug!(group = %chunk.group, replica = %shared.replica, from = %chunk.from, %index, "receiving snapshot");
        let stream = Arc::new(Receive {
            from,
            stream_id: chunk.stream_id,
            term: chunk.term,
            meta,
            chunks: Mutex::default(),
            received: AtomicU64::new(0),
            is_whole: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
        });
        streams.insert(chunk.group, Arc::clone(&stream));
        drop(streams);
        let total = (chunk.total > 0).then_some(chunk.total);
        let (group, direction) = (chunk.group, Direction::Receiving);
        let info = TransferInfo { group, direction, peer: chunk.from, host: from, index, bytes: 0, total };
        self.spawner.spawn(Box::new(ReceiveJob {
            io: Arc::clone(self),
            underway: TransferProgress::begin(&shared, info),
            shared,
            stream,
            key: *key,
            from,
            total: chunk.total,
            file: None,
            moved: self.host.clock.now(),
            finishing: false,
            ended: false,
        }));
        Ok(())
    }
}

/// Whether the replica needs this snapshot. A witness has no state, and an already committed index is needed only after
/// state was lost.
fn is_of_use(shared: &GroupShared, meta: &SnapshotMeta) -> bool {
    let published = &shared.published;
    let is_new = meta.pos.index.0 > published.commit.load(Ordering::Relaxed);
    let wanted = is_new || published.needs_snapshot.load(Ordering::Relaxed);
    wanted && !shared.witness
}

/// Identifies a stream in its responses.
#[derive(Clone, Copy, Debug)]
struct ChunkKey {
    group: GroupId,
    history: History,
    from: ReplicaId,
    to: ReplicaId,
    stream_id: u64,
}

impl ChunkKey {
    fn of(chunk: &Chunk) -> Self {
        Self { group: chunk.group, history: chunk.history, from: chunk.from, to: chunk.to, stream_id: chunk.stream_id }
    }
}

/// Writes one received snapshot, and hands it to raft when it is durable.
struct ReceiveJob {
    io: Arc<SnapshotIo>,
    shared: Arc<GroupShared>,
    stream: Arc<Receive>,
    key: ChunkKey,
    from: HostId,
    total: u64,
    file: Option<IncomingSnapshot>,
    underway: TransferProgress,
    moved: Time,
    finishing: bool,
    ended: bool,
}

impl Drop for ReceiveJob {
    /// A transfer that was not finished, because its job panicked or the pool ended, is refused.
    fn drop(&mut self) {
        let _ = self.end(ChunkOutcome::Refused);
    }
}

impl ReceiveJob {
    fn end(&mut self, outcome: ChunkOutcome) -> JobState {
        if std::mem::replace(&mut self.ended, true) {
            return JobState::Done;
        }
        let mut streams = self.io.receives.streams.lock();
        if streams.get(&self.key.group).is_some_and(|s| s.stream_id == self.key.stream_id) {
            streams.remove(&self.key.group);
        }
        drop(streams);
        let bytes = self.file.take().map_or(0, |file| file.received());
        if outcome == ChunkOutcome::Done {
            self.io.receives.finish(self.key.stream_id, bytes);
        }
        self.io.answer(self.from, &self.key, bytes, outcome);
        JobState::Done
    }

    fn take(&mut self) -> Result<JobState, SnapshotError> {
        if self.file.is_none() {
            // The snapshot being deleted has the same name as this one.
            if self.io.is_removing(self.key.group, self.stream.meta.pos.index) {
                return Ok(JobState::Blocked);
            }
            let key = TransferKey { group: self.key.group, pos: self.stream.meta.pos, total_bytes: self.total };
            self.file = Some(IncomingSnapshot::begin(&self.io.store, self.shared.replica, key)?);
        }
        let now = self.io.host.clock.now();
        let file = self.file.as_mut().expect("the file was created above");
        if self.finishing {
            return file.finish();
        }
        let chunk = {
            let mut waiting = self.stream.chunks.lock();
            let Some(bytes) = waiting.chunks.front().map(|c| c.data.len()) else { return Ok(JobState::Blocked) };
            if !self.io.receives.rate_limit.try_acquire(self.key.stream_id, now, bytes) {
                return Ok(JobState::Blocked);
            }
            waiting.bytes -= bytes as u64;
            waiting.chunks.pop_front().expect("the queue is not empty")
        };
        file.append(chunk.offset, &chunk.data)?;
        self.moved = now;
        let received = file.received();
        self.finishing = file.is_complete();
        self.stream.is_whole.store(self.finishing, Ordering::Relaxed);
        self.stream.received.store(received, Ordering::Relaxed);
        self.underway.moved(received);
        self.io.answer(self.from, &self.key, received, ChunkOutcome::Accepted);
        Ok(JobState::Again)
    }

    /// Whether the file matches the announced metadata, and this replica can recover from it.
    fn is_as_announced(&self) -> bool {
        let Some(header) = self.file.as_ref().and_then(|f| f.header()) else { return false };
        let announced = (self.key.group, self.key.history.epoch(), &self.stream.meta);
        let same = (header.group, header.epoch, &header.meta) == announced;
        same && header.content == Content::Full && header.kind == self.shared.machine.kind()
    }

    /// Delivers the durable snapshot to Raft, if the file matches the announced metadata.
    fn hand_over(&mut self) -> JobState {
        let meta = self.stream.meta.clone();
        if !self.is_as_announced() {
            let (group, replica, index) = (self.key.group, self.shared.replica, meta.pos.index);
            tracing::warn!(%group, %replica, %index, from = %self.from, "snapshot file does not match the announced metadata");
            return self.end(ChunkOutcome::Refused);
        }
        let bytes = self.file.as_ref().map_or(0, IncomingSnapshot::received);
        self.io.received.lock().insert((self.key.group, meta.pos.index), bytes);
        tracing::debug!(group = %self.key.group, replica = %self.shared.replica, index = %meta.pos.index, bytes, "snapshot received");
        let shared = Arc::clone(&self.shared);
        self.io.deliver(shared, self.from, &self.key, self.stream.term, meta);
        self.end(ChunkOutcome::Done)
    }
}

impl Job for ReceiveJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let gone = self.shared.is_closed() || self.io.host.health.is_closing();
        // No chunk has arrived, as opposed to chunks waiting for a busy pool.
        let late = !self.finishing && self.io.host.clock.now().nanos_since(self.moved) > STALL_NANOS;
        let stalled = late && self.stream.chunks.lock().chunks.is_empty();
        if gone || stalled || self.stream.replaced.load(Ordering::Relaxed) {
            return self.end(ChunkOutcome::Refused);
        }
        match self.take() {
            Ok(JobState::Done) => self.hand_over(),
            Ok(state) => state,
            Err(error) => {
                let index = self.stream.meta.pos.index;
                tracing::warn!(group = %self.key.group, replica = %self.shared.replica, %index, from = %self.from, %error, "snapshot transfer refused");
                self.end(ChunkOutcome::Refused)
            }
        }
    }
}
