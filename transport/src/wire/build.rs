//! Encodes frames of Raft messages.

use super::*;
use bytes::{BufMut, Bytes, BytesMut};
use longboat_raft::{Body, GroupId, History, Message, RefusedReason, Run};
use smallvec::SmallVec;

/// The parts of one frame, for [`crate::Transport::send`].
pub type Parts = SmallVec<Bytes, 4>;

/// The initial capacity of a frame's head.
const HEAD_BYTES_START: usize = 4 << 10;
/// The most capacity that a new head reserves based on the size of the previous frame.
const HEAD_BYTES_START_MAX: usize = 64 << 10;

/// Gathers the messages of one round that go to one host on one lane.
///
/// The builder reuses its buffer. Once the transport has dropped the previous frame, the next frame allocates nothing.
#[derive(Debug, Default)]
pub struct FrameBuilder {
    head: BytesMut,
    /// A placeholder for the frame's head, followed by the large runs.
    parts: Parts,
    tail_bytes: usize,
    /// Where in `head` the last record starts, if that is a record that packs several `Commit` messages together.
    open_commits: Option<usize>,
    /// The length of the last frame's head. The next head is likely to be as long, and growing a head copies it.
    last_head_bytes: usize,
}

impl FrameBuilder {
    /// An empty builder. Allocates nothing until the first message.
    pub fn new() -> Self {
        Self::default()
    }

    /// Whether there is no message yet.
    pub fn is_empty(&self) -> bool {
        self.head.is_empty()
    }

    /// Bytes of the frame so far.
    pub fn len_bytes(&self) -> usize {
        self.head.len() + self.tail_bytes
    }

    /// Whether the frame has reached [`FRAME_BYTES_MAX`]: finish it before the next message.
    pub fn is_full(&self) -> bool {
        self.len_bytes() >= FRAME_BYTES_MAX
    }

    /// Adds a message.
    ///
    /// Panics when the frame is full already or the message is larger than [`MESSAGE_BYTES_MAX`]: a caller's mistake.
    pub fn push(&mut self, group: GroupId, history: impl Into<History>, message: &Message) {
        let history = history.into();
        assert!(!self.is_full(), "message pushed on a full frame of {} bytes", self.len_bytes());
        let before = self.len_bytes();
        self.begin();
        if let Body::Commit { commit } = message.body {
            return self.push_commit(group, history, message, commit.0);
        }
        self.open_commits = None;
        self.push_record(group, history, message);
        let len = self.len_bytes() - before;
        assert!(len <= MESSAGE_BYTES_MAX, "message of {len} bytes from {} of group {group}", message.from);
    }

    /// Adds the messages of a frame from [`FrameBuilder::finish`], without decoding them. The caller must keep the
    /// total within [`FRAME_BYTES_LIMIT`].
    pub fn append(&mut self, frame: &Parts) {
        let Some((head, tail)) = frame.split_first() else { return };
        self.begin();
        self.open_commits = None;
        self.head.put_slice(&head[BODY_HEADER_BYTES..]);
        self.tail_bytes += tail.iter().map(Bytes::len).sum::<usize>();
        self.parts.extend(tail.iter().cloned());
    }

    /// Completes the frame and returns its parts. The builder is then empty again.
    pub fn finish(&mut self) -> Parts {
        if self.is_empty() {
            return Parts::new();
        }
        let records = (self.head.len() - BODY_HEADER_BYTES) as u32;
        self.head[4..8].copy_from_slice(&records.to_le_bytes());
        self.head[8..12].copy_from_slice(&(self.tail_bytes as u32).to_le_bytes());
        let head = self.head.split().freeze();
        self.last_head_bytes = head.len();
        self.tail_bytes = 0;
        self.open_commits = None;
        let mut parts = std::mem::take(&mut self.parts);
        parts[0] = head;
        parts
    }

    #[inline]
    fn begin(&mut self) {
        if self.head.is_empty() {
            self.push_header();
        }
    }

    #[inline(never)]
    fn push_header(&mut self) {
        self.head.reserve((self.last_head_bytes / 2 * 3).clamp(HEAD_BYTES_START, HEAD_BYTES_START_MAX));
        self.parts.push(Bytes::new());
        self.head.put_slice(&[BODY_MESSAGES, WIRE_VERSION, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]);
    }

    fn push_commit(&mut self, group: GroupId, history: History, message: &Message, commit: u64) {
        let at = *self.open_commits.get_or_insert_with(|| {
            let at = self.head.len();
            self.head.put_slice(&[kind::COMMITS, 0, 0, 0, 0, 0, 0, 0]);
            at
        });
        let count = &mut self.head[at + 4..at + 8];
        let n = u32::from_le_bytes(count.try_into().expect("four bytes"));
        count.copy_from_slice(&(n + 1).to_le_bytes());
        self.push_u64s::<{ COMMIT_BYTES / 8 }>([
            group.0,
            history.0,
            message.from.0,
            message.to.0,
            message.term.0,
            commit,
        ]);
    }

    #[inline(always)]
    fn push_record(&mut self, group: GroupId, history: History, message: &Message) {
        let (start, Message { from, to, term, body }) = (self.head.len(), message);
        // An append and its acknowledgement are the two messages of every write. As a fast path, the fields of each are
        // written together with its record header in one copy.
        let (kind, flags, count) = match body {
            Body::Append { prev, commit, runs } => {
                assert!(runs.len() <= APPEND_RUNS_MAX, "append of {} runs", runs.len());
                self.push_u64s([0, group.0, history.0, from.0, to.0, term.0, prev.term.0, prev.index.0, commit.0]);
                self.push_runs(runs);
                (kind::APPEND, 0, runs.len() as u16)
            }
            Body::AppendAccepted { matched } => {
                self.push_u64s([0, group.0, history.0, from.0, to.0, term.0, matched.0]);
                (kind::APPEND_ACCEPTED, 0, 0)
            }
            _ => {
                self.push_u64s::<{ RECORD_HEADER_BYTES / 8 }>([0, group.0, history.0, from.0, to.0, term.0]);
                self.push_body(body)
            }
        };
        let len = (self.head.len() - start - RECORD_HEADER_BYTES) as u64;
        let word = u64::from(kind) | u64::from(flags) << 8 | u64::from(count) << 16 | len << 32;
        self.head[start..start + 8].copy_from_slice(&word.to_le_bytes());
    }

    /// Writes the fields that are specific to the message's kind. Returns the kind, the flags and the count.
    #[inline(never)]
    fn push_body(&mut self, body: &Body) -> (u8, u8, u16) {
        let on = |set: bool, flag: u8| if set { flag } else { 0 };
        match body {
            Body::AppendRejected { rejected, hint } => {
                self.push_u64s([rejected.0, hint.term.0, hint.index.0]);
                (kind::APPEND_REJECTED, 0, 0)
            }
            Body::Heartbeat { commit, read_round, delegate } => {
                self.push_u64s([commit.0, *read_round]);
                (kind::HEARTBEAT, on(*delegate, flag::DELEGATE), 0)
            }
            Body::AppendPaused { matched } => {
                self.push_u64s([matched.0]);
                (kind::APPEND_PAUSED, 0, 0)
            }
            Body::HeartbeatResponse { read_round, overloaded, delegated } => {
                self.push_u64s([*read_round]);
                (kind::HEARTBEAT_RESPONSE, on(*overloaded, flag::OVERLOADED) | on(*delegated, flag::DELEGATE), 0)
            }
            Body::Append { .. } | Body::AppendAccepted { .. } | Body::Commit { .. } => {
                unreachable!("the callers encode these")
            }
            Body::RequestVote { pre, transfer, last } => {
                self.push_u64s([last.term.0, last.index.0]);
                (kind::REQUEST_VOTE, on(*pre, flag::PRE) | on(*transfer, flag::TRANSFER), 0)
            }
            Body::VoteResponse { pre, granted } => {
                (kind::VOTE_RESPONSE, on(*pre, flag::PRE) | on(*granted, flag::GRANTED), 0)
            }
            Body::Snapshot(meta) => {
                self.head.put_slice(&meta::encode(meta));
                (kind::SNAPSHOT, 0, 0)
            }
            Body::WitnessSnapshot(meta) => {
                self.head.put_slice(&meta::encode(meta));
                (kind::WITNESS_SNAPSHOT, 0, 0)
            }
            Body::SnapshotNeeded { at_least } => {
                self.push_u64s([at_least.0]);
                (kind::SNAPSHOT_NEEDED, 0, 0)
            }
            Body::Removed { change } => {
                self.push_u64s([change.0]);
                (kind::REMOVED, 0, 0)
            }
            Body::ReadIndex { context } => {
                self.push_u64s([*context]);
                (kind::READ_INDEX, 0, 0)
            }
            Body::ReadIndexResponse { context, index } => {
                self.push_u64s([*context, index.map_or(0, |index| index.0)]);
                (kind::READ_INDEX_RESPONSE, on(index.is_some(), flag::SOME), 0)
            }
            Body::Forward(run) => {
                self.push_runs(std::slice::from_ref(run));
                (kind::FORWARD, 0, 1)
            }
            Body::ForwardRefused { first_sequence, count, reason } => {
                // Encode a code for the reason, followed by the membership error's code and arguments.
                let (reason, (error, a, b)) = match reason {
                    RefusedReason::NotLeader => (0, (0, 0, 0)),
                    RefusedReason::Busy => (1, (0, 0, 0)),
                    RefusedReason::ConfigChange(error) => (2, error.to_parts()),
                };
                let numbers = u64::from(*count) | reason << 32 | u64::from(error) << 40;
                self.push_u64s([*first_sequence, numbers, a, b]);
                (kind::FORWARD_REFUSED, 0, 0)
            }
            Body::CloseForwards { term, forwards: f } => {
                self.push_u64s([term.0, f.start, f.commands, f.changes]);
                (kind::CLOSE_FORWARDS, 0, 0)
            }
            Body::ForwardsClosed { term, forwards: f, end } => {
                self.push_u64s([term.0, f.start, f.commands, f.changes, end.0]);
                (kind::FORWARDS_CLOSED, 0, 0)
            }
            Body::TimeoutNow => (kind::TIMEOUT_NOW, 0, 0),
            Body::Transfer { to, question } => {
                self.push_u64s([to.0, *question]);
                (kind::TRANSFER, 0, 0)
            }
            Body::TransferAnswer { to, question, answer } => {
                let (number, a, b) = answer.to_parts();
                self.push_u64s([to.0, *question, u64::from(number), a, b]);
                (kind::TRANSFER_ANSWER, 0, 0)
            }
            Body::Check { index } => {
                self.push_u64s([index.0]);
                (kind::CHECK, 0, 0)
            }
            Body::CheckAnswer { index, answer } => {
                let (number, argument) = answer.to_parts();
                self.push_u64s([index.0, u64::from(number), argument]);
                (kind::CHECK_ANSWER, 0, 0)
            }
            Body::Quiesce { round, last, commit } => {
                self.push_u64s([*round, last.term.0, last.index.0, commit.0]);
                (kind::QUIESCE, 0, 0)
            }
            Body::QuiesceResponse { round, agreed } => {
                self.push_u64s([*round]);
                (kind::QUIESCE_RESPONSE, on(*agreed, flag::GRANTED), 0)
            }
        }
    }

    /// Writes a table of the runs' lengths, followed by the small runs. Large runs are added to the frame's tail
    /// without a copy.
    #[inline(always)]
    fn push_runs(&mut self, runs: &[Run]) {
        for run in runs {
            let len = run.encoded_len();
            assert!(len <= MESSAGE_BYTES_MAX, "run of {len} bytes");
            let place = if len >= RUN_INLINE_BYTES_MAX { RUN_IN_TAIL } else { 0 };
            self.head.extend_from_slice(&(len as u32 | place).to_le_bytes());
        }
        for run in runs {
            if run.encoded_len() < RUN_INLINE_BYTES_MAX {
                let [bytes, apart] = run.parts();
                self.head.extend_from_slice(bytes);
                if !apart.is_empty() {
                    self.head.put_slice(apart);
                }
            } else {
                self.push_to_tail(run);
            }
        }
    }

    #[inline(never)]
    fn push_to_tail(&mut self, run: &Run) {
        self.tail_bytes += run.encoded_len();
        self.parts.extend(run.shared_parts().into_iter().filter(|part| !part.is_empty()));
    }

    /// Unlike the `put` methods, `extend_from_slice` is inlined, so copying a constant length needs no function call.
    #[inline(always)]
    fn push_u64s<const N: usize>(&mut self, values: [u64; N]) {
        self.head.extend_from_slice(values.map(u64::to_le_bytes).as_flattened());
    }
}
