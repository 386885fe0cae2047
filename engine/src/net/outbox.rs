//! Batches a round's messages into one frame per remote host and lane.
//!
//! Commit indexes travel with the appends, which saves a frame and a wakeup of the follower's host. A frame with only
//! commit indexes is delayed by up to `COMMIT_HOLD_NANOS` for the next append. Hosts that forward proposals or request
//! read indexes get theirs at once on the control lane, so the delay never holds up a follower's own requests.
//!
//! Invariant: appends to a host leave in order and without gaps. After a dropped bulk frame the round's later ones are
//! dropped too, and all are reported.

use ahash::AHashMap;
use longboat_raft::{Body, GroupId, History, HostId, Index, Message, RefusedForward, RefusedReason, ReplicaId, Time};
use longboat_transport::wire::{FrameBuilder, Parts};
use longboat_transport::{Lane, Sent, Transport};

/// The size at which a frame is finished before the round ends.
const FRAME_FLUSH_BYTES: usize = 1 << 20;

/// How long a commit index waits for an append: longer than the gaps between those of a busy host, yet too short to
/// notice on a follower.
const COMMIT_HOLD_NANOS: u64 = 2_000_000;
/// How long a host is exempt from the delay after a request.
const PROMPT_NANOS: u64 = 100_000_000;

/// A finished frame and its destination.
#[derive(Debug)]
pub struct OutFrame {
    /// The host.
    pub to: HostId,
    /// The lane.
    pub lane: Lane,
    /// The frame, in parts.
    pub parts: Parts,
    /// Where a bulk frame begins in its host's `entries`.
    first_entry: usize,
}

impl OutFrame {
    /// Merges the frames for each host and lane, in order, up to the size at which a frame is finished.
    pub(crate) fn merge(mut frames: Vec<Self>) -> impl Iterator<Item = Self> {
        frames.sort_by_key(Self::route);
        let (mut builder, mut frames) = (FrameBuilder::new(), frames.into_iter().peekable());
        std::iter::from_fn(move || {
            let mut merged = frames.next()?;
            let (route, mut bytes) = (merged.route(), merged.len_bytes());
            while let Some(next) = frames.next_if(|f| f.route() == route && bytes + f.len_bytes() <= FRAME_FLUSH_BYTES)
            {
                if builder.is_empty() {
                    builder.append(&merged.parts);
                }
                builder.append(&next.parts);
                bytes += next.len_bytes();
            }
            if !builder.is_empty() {
                merged.parts = builder.finish();
            }
            Some(merged)
        })
    }

    /// Its destination, with the control lane ordered first.
    fn route(&self) -> (u8, HostId) {
        (self.lane as u8, self.to)
    }

    fn len_bytes(&self) -> usize {
        self.parts.iter().map(|part| part.len()).sum()
    }
}

/// What a replica is told when a message with entries does not leave this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unsent {
    Forward(RefusedForward),
    Append { to: ReplicaId, prev: Index },
}

impl Unsent {
    pub(crate) fn of(message: &Message) -> Option<Self> {
        match &message.body {
            Body::Append { prev, runs, .. } if !runs.is_empty() => {
                Some(Self::Append { to: message.to, prev: prev.index })
            }
            Body::Forward(run) => {
                let (first_sequence, count) = (run.entries().next()?.sequence, run.count() as u32);
                Some(Self::Forward(RefusedForward { first_sequence, count, reason: RefusedReason::NotLeader }))
            }
            _ => None,
        }
    }
}

struct HostOut {
    host: HostId,
    control: FrameBuilder,
    bulk: FrameBuilder,
    /// The round's messages with entries, of which the first `framed` are in finished frames.
    entries: Vec<(GroupId, Unsent)>,
    framed: usize,
    /// The transport has dropped a bulk frame of this round.
    dropped: bool,
    /// The bulk frame has more than commit indexes.
    is_urgent: bool,
    /// When the delayed commit indexes must leave, set by the first round that delayed one.
    commits_due: Option<Time>,
    /// Nothing is delayed until this time, and whether that was so in the last round.
    prompt_until: Time,
    is_prompt: bool,
}

impl HostOut {
    fn new(host: HostId) -> Self {
        Self {
            host,
            control: FrameBuilder::new(),
            bulk: FrameBuilder::new(),
            entries: Vec::new(),
            framed: 0,
            dropped: false,
            is_urgent: false,
            is_prompt: false,
            commits_due: None,
            prompt_until: Time::ZERO,
        }
    }

    fn builder(&mut self, lane: Lane) -> &mut FrameBuilder {
        if lane == Lane::Bulk { &mut self.bulk } else { &mut self.control }
    }

    /// Finishes the lane's frame if it is not empty and has reached `bytes`.
    fn finish(&mut self, lane: Lane, bytes: usize) -> Option<OutFrame> {
        if self.builder(lane).len_bytes() < bytes.max(1) {
            return None;
        }
        let first_entry = self.framed;
        if lane == Lane::Bulk {
            (self.framed, self.is_urgent) = (self.entries.len(), false);
        }
        Some(OutFrame { to: self.host, lane, parts: self.builder(lane).finish(), first_entry })
    }

    /// Whether the bulk frame has only commit indexes that may still wait. Sets their deadline.
    fn waits(&mut self, now: Time) -> bool {
        let may_wait = !(self.bulk.is_empty() || self.is_urgent || self.is_prompt);
        let due = may_wait.then(|| self.commits_due.unwrap_or(now.plus_nanos(COMMIT_HOLD_NANOS)));
        self.commits_due = due.filter(|&due| now < due);
        self.commits_due.is_some()
    }
}

/// Batches messages by host and lane. Hosts are flushed in order of first use.
#[derive(Default)]
pub struct Outbox {
    hosts: Vec<HostOut>,
    index: AHashMap<HostId, usize>,
    full: Vec<OutFrame>,
}

impl Outbox {
    /// The lane on which a message travels: bulk never delays control.
    fn lane(message: &Message, is_prompt: bool) -> Lane {
        match &message.body {
            Body::Commit { .. } if !is_prompt => Lane::Bulk,
            // An empty append that overtook entries would be rejected, and they would be sent again.
            Body::Append { .. } => Lane::Bulk,
            // A query about forwarded runs must follow them.
            Body::Forward(_) | Body::CloseForwards { .. } => Lane::Bulk,
            _ => Lane::Control,
        }
    }

    fn host(&mut self, host: HostId) -> &mut HostOut {
        let hosts = &mut self.hosts;
        let at = *self.index.entry(host).or_insert_with(|| {
            hosts.push(HostOut::new(host));
            hosts.len() - 1
        });
        &mut self.hosts[at]
    }

    /// Adds a message for `host`.
    pub fn push(&mut self, host: HostId, group: GroupId, history: History, message: &Message) {
        let out = self.host(host);
        let lane = Self::lane(message, out.is_prompt);
        out.is_urgent |= lane == Lane::Bulk && !matches!(message.body, Body::Commit { .. });
        out.builder(lane).push(group, history, message);
        out.entries.extend(Unsent::of(message).map(|unsent| (group, unsent)));
        if let Some(frame) = out.finish(lane, FRAME_FLUSH_BYTES) {
            self.full.push(frame);
        }
    }

    /// Finishes the bulk frame for `host` if it has reached `bytes`.
    pub(crate) fn limit_frame(&mut self, host: HostId, bytes: usize) {
        let frame = self.host(host).finish(Lane::Bulk, bytes);
        self.full.extend(frame);
    }

    /// Suspends the delay for a host that is waiting for a commit index.
    pub fn expedite(&mut self, now: Time, host: HostId) {
        let out = self.host(host);
        (out.prompt_until, out.is_prompt) = (now.plus_nanos(PROMPT_NANOS), true);
    }

    /// Whether nothing is queued.
    pub fn is_empty(&self) -> bool {
        let is_idle = |h: &HostOut| h.control.is_empty() && h.bulk.is_empty();
        self.full.is_empty() && self.hosts.iter().all(is_idle)
    }

    /// When the delayed messages must be sent, if there are any.
    pub fn due(&self) -> Option<Time> {
        self.hosts.iter().filter_map(|h| h.commits_due).min()
    }

    /// Takes all frames, control first.
    pub fn take(&mut self) -> Vec<OutFrame> {
        let frames = self.take_due(Time(u64::MAX));
        self.end_round();
        frames
    }

    fn end_round(&mut self) {
        for h in &mut self.hosts {
            h.entries.clear();
            (h.framed, h.dropped) = (0, false);
        }
    }

    /// Takes all frames except delayed commit indexes.
    fn take_due(&mut self, now: Time) -> Vec<OutFrame> {
        let mut frames = std::mem::take(&mut self.full);
        for h in &mut self.hosts {
            frames.extend(h.finish(Lane::Control, 0));
            if !h.waits(now) {
                frames.extend(h.finish(Lane::Bulk, 0));
            }
            h.is_prompt = now < h.prompt_until;
        }
        frames
    }

    /// Frees the buffers if they are empty.
    pub fn shrink(&mut self) {
        if self.is_empty() {
            *self = Self::default();
        }
    }

    /// Sends everything except delayed commit indexes, and adds the entries that were dropped to `unsent`. Without a
    /// transport, everything is dropped.
    pub(crate) fn send(&mut self, now: Time, transport: Option<&dyn Transport>, unsent: &mut Vec<(GroupId, Unsent)>) {
        for OutFrame { to, lane, parts, first_entry } in self.take_due(now) {
            let send = || transport.is_some_and(|transport| transport.send(to, lane, &parts) == Sent::Queued);
            if lane != Lane::Bulk {
                send();
                continue;
            }
            let out = self.host(to);
            if !out.dropped && !send() {
                out.dropped = true;
                unsent.extend(out.entries.drain(first_entry..));
            }
        }
        self.end_round();
    }
}

impl std::fmt::Debug for Outbox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outbox").field("hosts", &self.hosts.len()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{EntryKind, Index, LogPos, Origin, ReplicaId, RunBuilder, Term};
    use longboat_transport::wire::messages;
    use smallvec::SmallVec;

    const HOST: HostId = HostId(2);
    const HISTORY: History = History(0);

    fn message(to: u64, body: Body) -> Message {
        Message { from: ReplicaId(1), to: ReplicaId(to), term: Term(1), body }
    }

    fn commit(index: u64) -> Message {
        message(2, Body::Commit { commit: Index(index) })
    }

    fn bodies(frame: &OutFrame) -> Vec<Body> {
        messages(frame.parts.concat().into()).map(|m| m.expect("well formed").message.body).collect()
    }

    fn sent(outbox: &mut Outbox, now: u64) -> Vec<Body> {
        outbox.take_due(Time(now)).iter().flat_map(bodies).collect()
    }

    /// Puts each message in its own frame, and merges the frames.
    fn merged(all: &[(HostId, Body)]) -> Vec<(HostId, Vec<Body>)> {
        let frames = all.iter().flat_map(|(host, body)| {
            let mut outbox = Outbox::default();
            outbox.push(*host, GroupId(1), HISTORY, &message(2, body.clone()));
            outbox.take()
        });
        OutFrame::merge(frames.collect()).map(|frame| (frame.to, bodies(&frame))).collect()
    }

    fn forward(fill: u8, bytes: usize) -> Body {
        let mut builder = RunBuilder::new();
        builder.push(EntryKind::Command, 1, &vec![fill; bytes]);
        Body::Forward(builder.seal(Term(1), Index(1), Origin::default()))
    }

    #[test]
    fn merging_leaves_one_frame_per_host_and_lane_and_keeps_their_order() {
        let (ack, other) = (|index| Body::AppendAccepted { matched: Index(index) }, HostId(3));
        let all = [(HOST, commit(9).body), (other, ack(1)), (HOST, ack(4)), (HOST, ack(2)), (HOST, ack(3))];
        assert_eq!(
            merged(&all),
            [(HOST, vec![ack(4), ack(2), ack(3)]), (other, vec![ack(1)]), (HOST, vec![commit(9).body])]
        );
    }

    #[test]
    fn merging_keeps_large_runs_and_stops_at_the_frame_size() {
        let large = |fill| forward(fill, FRAME_FLUSH_BYTES * 2 / 5);
        let all = [large(1), commit(5).body, commit(6).body, forward(2, 10), large(3), large(4), commit(7).body];
        let expected = [(HOST, all[..5].to_vec()), (HOST, all[5..].to_vec())];
        assert_eq!(merged(&all.map(|body| (HOST, body))), expected);
    }

    #[test]
    fn a_commit_index_waits_for_a_while_and_leaves_alone_then() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        assert_eq!(sent(&mut outbox, 10), []);
        assert_eq!(outbox.due(), Some(Time(10 + COMMIT_HOLD_NANOS)));
        assert!(!outbox.is_empty());
        outbox.push(HOST, GroupId(1), HISTORY, &commit(6));
        assert_eq!(sent(&mut outbox, 9 + COMMIT_HOLD_NANOS), []);
        assert_eq!(sent(&mut outbox, 10 + COMMIT_HOLD_NANOS), [commit(5).body, commit(6).body]);
        assert!(outbox.is_empty() && outbox.due().is_none());
    }

    #[test]
    fn delayed_commit_indexes_share_the_frame_of_the_next_append() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        outbox.push(HOST, GroupId(2), HISTORY, &commit(7));
        assert_eq!(sent(&mut outbox, 10), []);
        let append = Body::Append { prev: LogPos::new(Term(1), Index(5)), commit: Index(5), runs: SmallVec::new() };
        outbox.push(HOST, GroupId(1), HISTORY, &message(2, append.clone()));
        assert_eq!(sent(&mut outbox, 11), [commit(5).body, commit(7).body, append]);
        assert!(outbox.is_empty() && outbox.due().is_none());
    }

    #[test]
    fn commit_index_is_sent_at_once_to_a_host_with_a_pending_request() {
        let mut outbox = Outbox::default();
        outbox.expedite(Time(10), HOST);
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        assert_eq!(sent(&mut outbox, 10), [Body::Commit { commit: Index(5) }]);
        assert_eq!(sent(&mut outbox, 10 + PROMPT_NANOS), []);
        outbox.push(HOST, GroupId(1), HISTORY, &commit(6));
        assert_eq!(sent(&mut outbox, 10 + PROMPT_NANOS), []);
        outbox.expedite(Time(11 + PROMPT_NANOS), HOST);
        assert_eq!(sent(&mut outbox, 11 + PROMPT_NANOS), [Body::Commit { commit: Index(6) }]);
    }
}
