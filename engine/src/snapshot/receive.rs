//! The receiving side of snapshot transfers: one job per transfer, fed from the snapshot lane.
//!
//! Invariants:
//! - Raft sees a snapshot only once its files are durable.
//! - A group has one stream. A new stream replaces it if the new stream has a later term or a newer snapshot, or is a
//!   restart by the same sender. Chunks of other streams are answered and dropped.
//! - A stream is refused or aborted before it takes disk space that other groups need; see [`SpaceFloor`].
//! - Only jobs call the file system. The poller, which hands over the chunks, must outlast a hung snapshot directory.
//! - A stream that is idle for `STALL_NANOS` is abandoned.
//! - Streams share the rate limit fairly: each job step takes one chunk, and both running and throttled jobs take
//!   turns.

use crate::config::{SNAPSHOT_BUFFER_BYTES, SNAPSHOT_WINDOW_BYTES};
use crate::events::{Direction, ReplicaEvent, SnapshotTransfer};
use crate::group::GroupShared;
use crate::mailbox::Command;
use crate::snapshot::send::STALL_NANOS;
use crate::snapshot::space::{Shortages, SpaceFloor};
use crate::snapshot::{Received, SnapshotIo};
use crate::state::snapshots::transfers::TransferProgress;
use crate::util::RateLimit;
use ahash::AHashMap;
use bytes::Bytes;
use longboat_io::{Job, JobState};
use longboat_raft::{Body, GroupId, History, HostId, Message, ReplicaId, SnapshotMeta, Term, Time, sometimes};
use longboat_rsm::snapshot::{Content, IncomingSnapshot, SnapshotError, TransferKey};
use longboat_transport::wire::{Chunk, ChunkOutcome, ChunkStatus, SnapshotFrame};
use longboat_transport::{Lane, Sent};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// How many finished streams are remembered, in case the final acknowledgement is lost.
const FINISHED_MAX: usize = 64;
/// The first delay before retrying a stream of unknown size that did not fit. The retry needs no additional free space,
/// since the state may have shrunk. The delay is long, because each attempt fills all available space.
const NO_SPACE_RETRY_NANOS: u64 = 30_000_000_000;
/// The interval between attempts to send an acknowledgement while the lane is down.
const ACK_RETRY_NANOS: u64 = 10_000_000;

/// A response to a stream.
#[derive(Clone, Copy, Debug)]
struct Reply {
    outcome: ChunkOutcome,
    no_space: bool,
}

impl From<ChunkOutcome> for Reply {
    fn from(outcome: ChunkOutcome) -> Self {
        Self { outcome, no_space: false }
    }
}

/// A snapshot stream that this host receives.
#[derive(Debug)]
struct Receive {
    /// The sender. Chunks from other hosts do not belong to the stream, whatever their stream ID.
    from: HostId,
    stream_id: u64,
    term: Term,
    meta: SnapshotMeta,
    /// The announced size; 0 if unknown.
    total: u64,
    /// Whether there was disk space for this stream, or for the stream that it replaced.
    is_admitted: AtomicBool,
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
    /// The offset at which the last queued chunk ends.
    end: u64,
}

/// The transfers that this host receives.
#[derive(Debug)]
pub struct Receives {
    streams: Mutex<AHashMap<GroupId, Arc<Receive>>>,
    /// The ID and length of recently finished streams.
    finished: Mutex<VecDeque<(u64, u64)>>,
    rate_limit: RateLimit,
    shortages: Mutex<Shortages<GroupId>>,
}

impl Receives {
    /// Whether a snapshot of this group is being received.
    pub(crate) fn is_coming(&self, group: GroupId) -> bool {
        self.streams.lock().contains_key(&group)
    }

    pub(crate) fn new(bytes_per_s: u64) -> Self {
        Self {
            streams: Mutex::default(),
            finished: Mutex::default(),
            rate_limit: RateLimit::new(bytes_per_s),
            shortages: Mutex::new(Shortages::new(NO_SPACE_RETRY_NANOS)),
        }
    }

    /// A stream's share of the host's buffer.
    fn window(&self) -> u32 {
        (SNAPSHOT_BUFFER_BYTES / self.streams.lock().len().max(2) as u64) as u32
    }

    fn buffered_bytes(&self) -> u64 {
        self.streams.lock().values().map(|stream| stream.chunks.lock().bytes).sum()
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

/// The bytes that the admitted streams of known size have yet to write.
fn promised_bytes(streams: &AHashMap<GroupId, Arc<Receive>>) -> u64 {
    let left = |stream: &Arc<Receive>| stream.total.saturating_sub(stream.received.load(Ordering::Relaxed));
    streams.values().filter(|stream| stream.is_admitted.load(Ordering::Relaxed)).map(left).fold(0, u64::saturating_add)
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

    fn answer(&self, to_host: HostId, chunk: &ChunkKey, offset: u64, reply: impl Into<Reply>) -> Sent {
        let Reply { outcome, no_space } = reply.into();
        let status = ChunkStatus {
            group: chunk.group,
            epoch: chunk.history.epoch(),
            from: chunk.to,
            to: chunk.from,
            term: Term::ZERO,
            stream_id: chunk.stream_id,
            offset,
            outcome,
            no_space,
            window: self.receives.window(),
        };
        self.transport.send(to_host, Lane::Snapshot, &status.encode())
    }

    fn chunk(self: &Arc<Self>, from: HostId, mut chunk: Chunk) {
        let key = ChunkKey::of(&chunk);
        let fits = |own: History| own.epoch() == chunk.history.epoch() && !own.conflicts_with(chunk.history);
        let receiver = self.host.group(chunk.group).filter(|shared| !shared.is_unseated());
        let Some(shared) = receiver.filter(|s| s.replica == chunk.to && fits(s.history())) else {
            self.host.counters.dropped_unknown.fetch_add(1, Ordering::Relaxed);
            self.answer(from, &key, 0, ChunkOutcome::Refused);
            return;
        };
        if let Some(bytes) = self.receives.finished(chunk.stream_id) {
            // Already complete; the acknowledgement was lost.
            self.answer(from, &key, bytes, ChunkOutcome::Done);
            return;
        }
        if let Some(meta) = chunk.meta.take()
            && let Err(outcome) = self.begin(from, &key, shared, *meta, &chunk)
        {
            self.answer(from, &key, 0, outcome);
            return;
        }
        let stream = self.receives.streams.lock().get(&chunk.group).cloned();
        let Some(stream) = stream.filter(|s| s.from == from) else {
            self.answer(from, &key, 0, ChunkOutcome::Refused);
            return;
        };
        if stream.stream_id != chunk.stream_id {
            // An empty chunk of an unknown stream is the sender's probe for lost chunks. Refusing the probe would tell
            // the sender that the chunks still queued here are lost.
            let received = stream.received.load(Ordering::Relaxed);
            if chunk.data.is_empty() && received < stream.chunks.lock().end {
                self.answer(from, &ChunkKey { stream_id: stream.stream_id, ..key }, received, ChunkOutcome::Accepted);
            } else {
                self.answer(from, &key, 0, ChunkOutcome::Refused);
            }
            return;
        }
        let is_buffer_full = self.receives.buffered_bytes() >= SNAPSHOT_BUFFER_BYTES;
        let mut waiting = stream.chunks.lock();
        let (bytes, end) = (chunk.data.len() as u64, chunk.offset + chunk.data.len() as u64);
        // A duplicate or a gap: report the current offset, from which the sender resumes.
        if end <= waiting.end || chunk.offset > waiting.end {
            drop(waiting);
            let received = stream.received.load(Ordering::Relaxed);
            self.answer(from, &key, received, ChunkOutcome::Accepted);
            return;
        }
        // The sender exceeds its window, which may just have shrunk. It will resend the chunk.
        if is_buffer_full && waiting.bytes + bytes > 2 * SNAPSHOT_WINDOW_BYTES {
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
        self.host.mailboxes.step(worker).command(Command::Deliver { shared, history: key.history, from, message });
    }

    /// Admits a stream if it fits beside the other streams. Returns the free disk space that the stream must leave
    /// unused.
    fn admit(&self, group: GroupId, stream: &Receive) -> Option<SpaceFloor> {
        let (now, free, total) = (self.host.clock.now(), self.free_bytes(), stream.total);
        let shortage = self.receives.shortages.lock().current(&group, now);
        // For a stream of unknown size, require a quarter more space than the size at which the last attempt ran out.
        let size = if total > 0 { total } else { shortage.map_or(0, |size| size.saturating_add(size / 4)) };
        let floor = SpaceFloor::new(self.host.config.disk_reserve_bytes, free);
        let streams = self.receives.streams.lock();
        let needed = floor.needed(0, size).saturating_add(promised_bytes(&streams));
        let fits = self.host.budgets.disk().takes_snapshots() && free >= needed;
        if stream.is_admitted.fetch_or(fits, Ordering::Relaxed) || fits {
            return Some(floor);
        }
        drop(streams);
        if shortage.is_none() {
            self.record_shortage(group, size);
        }
        None
    }

    fn free_bytes(&self) -> u64 {
        self.store.free_bytes().unwrap_or(u64::MAX)
    }

    fn record_shortage(&self, group: GroupId, bytes_min: u64) {
        let (free_bytes, reserve_bytes) = (self.free_bytes(), self.host.config.disk_reserve_bytes);
        tracing::warn!(%group, bytes_min, free_bytes, reserve_bytes, "incoming snapshot does not fit on the disk; the replica stays behind until space is freed");
        self.receives.shortages.lock().record(group, bytes_min, self.host.clock.now());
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
    ) -> Result<(), Reply> {
        // Raft would reject the snapshot, but only after the snapshot had used a receive slot and disk space.
        let lives_on = shared.membership().host_of(key.from);
        if lives_on.is_some_and(|host| host != from) {
            self.host.counters.dropped_unknown.fetch_add(1, Ordering::Relaxed);
            return Err(ChunkOutcome::Refused.into());
        }
        if !is_of_use(&shared, &meta) {
            tracing::debug!(group = %chunk.group, replica = %shared.replica, index = %meta.pos.index, "redundant snapshot refused");
            if !shared.witness {
                // Raft ignores the snapshot too, but reports this replica's progress, which stops the leader from
                // resending it.
                self.deliver(shared, from, key, chunk.term, meta);
            }
            return Err(ChunkOutcome::Refused.into());
        }
        let mut streams = self.receives.streams.lock();
        if let Some(old) = streams.get(&chunk.group) {
            if old.stream_id == chunk.stream_id && old.from == from {
                return Ok(());
            }
            let place = |term: Term, meta: &SnapshotMeta| (term, meta.pos.index);
            let newer = place(chunk.term, &meta).cmp(&place(old.term, &old.meta));
            // A sender has one stream per follower, so a higher stream ID ends the old stream. A fully received stream
            // that is still being synced is not replaced, or a slow disk would never finish.
            let again = old.from == from && chunk.stream_id.wrapping_sub(old.stream_id) < u64::MAX / 2;
            let newer = newer.is_gt() || (newer.is_eq() && again && !old.is_whole.load(Ordering::Relaxed));
            if !newer {
                return Err(ChunkOutcome::Refused.into());
            }
            sometimes!("stream-replaced-by-a-newer");
            old.replaced.store(true, Ordering::Relaxed);
        } else if streams.len() >= self.host.config.snapshot_receives_max {
            return Err(ChunkOutcome::Busy.into());
        }
        let is_admitted = streams.get(&chunk.group).is_some_and(|old| old.is_admitted.load(Ordering::Relaxed));
        let index = meta.pos.index;
        tracing::debug!(group = %chunk.group, replica = %shared.replica, from = %chunk.from, %index, "receiving snapshot");
        let stream = Arc::new(Receive {
            from,
            stream_id: chunk.stream_id,
            term: chunk.term,
            meta,
            total: chunk.total,
            is_admitted: AtomicBool::new(is_admitted),
            chunks: Mutex::default(),
            received: AtomicU64::new(0),
            is_whole: AtomicBool::new(false),
            replaced: AtomicBool::new(false),
        });
        streams.insert(chunk.group, Arc::clone(&stream));
        drop(streams);
        let total = (chunk.total > 0).then_some(chunk.total);
        let (group, direction) = (chunk.group, Direction::Receiving);
        let info = SnapshotTransfer { group, direction, peer: chunk.from, host: from, index, bytes: 0, total };
        self.spawner.spawn(Box::new(ReceiveJob {
            io: Arc::clone(self),
            underway: TransferProgress::begin(&shared, info),
            shared,
            stream,
            key: *key,
            from,
            floor: None,
            ack_at: None,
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
    /// Set when the first step admits the stream.
    floor: Option<SpaceFloor>,
    /// When to retry an acknowledgement that the transport did not take.
    ack_at: Option<Time>,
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
    fn end(&mut self, reply: impl Into<Reply>) -> JobState {
        let reply = reply.into();
        if std::mem::replace(&mut self.ended, true) {
            return JobState::Done;
        }
        if reply.no_space {
            // Report the lack of space before removing the stream. Otherwise the sender could first get a plain refusal
            // of its next chunk, which would hide the cause.
            self.io.answer(self.from, &self.key, 0, reply);
        }
        let mut streams = self.io.receives.streams.lock();
        if streams.get(&self.key.group).is_some_and(|s| s.stream_id == self.key.stream_id) {
            streams.remove(&self.key.group);
        }
        drop(streams);
        let bytes = self.file.take().map_or(0, |file| file.received());
        if reply.outcome == ChunkOutcome::Done {
            self.io.receives.finish(self.key.stream_id, bytes);
        }
        if !reply.no_space {
            self.io.answer(self.from, &self.key, bytes, reply);
        }
        JobState::Done
    }

    /// Acknowledges the received bytes, and schedules a retry if that cannot be sent. The first chunks can arrive
    /// before the connection back to the sender is up.
    fn acknowledge(&mut self, now: Time) {
        let received = self.stream.received.load(Ordering::Relaxed);
        let sent = self.io.answer(self.from, &self.key, received, ChunkOutcome::Accepted);
        self.ack_at = (sent != Sent::Queued).then(|| now.plus_nanos(ACK_RETRY_NANOS));
    }

    fn take(&mut self, floor: SpaceFloor) -> Result<JobState, SnapshotError> {
        if self.file.is_none() {
            // The snapshot being deleted has the same name as this one.
            if self.io.is_removing(self.key.group, self.stream.meta.pos.index) {
                return Ok(JobState::Blocked);
            }
            let key = TransferKey { group: self.key.group, pos: self.stream.meta.pos, total_bytes: self.stream.total };
            self.file = Some(IncomingSnapshot::begin(&self.io.store, self.shared.replica, key)?);
        }
        let now = self.io.host.clock.now();
        if self.ack_at.is_some_and(|at| at <= now) {
            self.acknowledge(now);
        }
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
        // Streams of unknown size yield to streams that were admitted with a known size.
        let (size, promised) = match self.stream.total {
            0 => (chunk.offset + chunk.data.len() as u64, promised_bytes(&self.io.receives.streams.lock())),
            total => (total, 0),
        };
        if self.io.free_bytes() < floor.needed(file.received(), size).saturating_add(promised) {
            self.io.record_shortage(self.key.group, size);
            return Err(SnapshotError::NoDiskSpace);
        }
        file.append(chunk.offset, &chunk.data)?;
        self.moved = now;
        let received = file.received();
        self.finishing = file.is_complete();
        self.stream.is_whole.store(self.finishing, Ordering::Relaxed);
        self.stream.received.store(received, Ordering::Relaxed);
        self.underway.moved(received);
        self.acknowledge(now);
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
        let lease_nanos = self.io.lease_nanos(&self.shared, meta.pos.index);
        self.io.received.lock().insert((self.key.group, meta.pos.index), Received { bytes, lease_nanos });
        tracing::debug!(group = %self.key.group, replica = %self.shared.replica, index = %meta.pos.index, bytes, "snapshot received");
        self.shared.emit(|| ReplicaEvent::SnapshotReceived { from: self.key.from, index: meta.pos.index });
        let shared = Arc::clone(&self.shared);
        self.io.deliver(shared, self.from, &self.key, self.stream.term, meta);
        self.end(ChunkOutcome::Done)
    }
}

impl Job for ReceiveJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let gone = self.shared.is_closed() || self.io.host.lifecycle.is_closing();
        // The stream is stalled only if no chunk has arrived, and not if chunks are waiting for a busy pool.
        let late = !self.finishing && self.io.host.clock.now().nanos_since(self.moved) > STALL_NANOS;
        let stalled = late && self.stream.chunks.lock().chunks.is_empty();
        if gone || stalled || self.stream.replaced.load(Ordering::Relaxed) {
            return self.end(ChunkOutcome::Refused);
        }
        self.floor = self.floor.or_else(|| self.io.admit(self.key.group, &self.stream));
        let Some(floor) = self.floor else { return self.end(Reply { outcome: ChunkOutcome::Busy, no_space: true }) };
        match self.take(floor) {
            Ok(JobState::Done) => self.hand_over(),
            Ok(state) => state,
            Err(error) => {
                let index = self.stream.meta.pos.index;
                tracing::warn!(group = %self.key.group, replica = %self.shared.replica, %index, from = %self.from, %error, "snapshot transfer refused");
                self.end(Reply {
                    outcome: ChunkOutcome::Refused,
                    no_space: matches!(error, SnapshotError::NoDiskSpace),
                })
            }
        }
    }
}
