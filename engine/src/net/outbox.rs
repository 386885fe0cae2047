//! Batches a round's messages into one frame per remote host and lane.
//!
//! Commit indexes are delayed, so that appends replace them or share their frame (see `commit_queue`). A commit index
//! is sent at once if a follower's own request waits for it, or if it commits a membership change, a control entry or a
//! check.
//!
//! Urgent commit indexes, acknowledgements and the messages of reads are *lane-free*: they need no ordering. They
//! normally travel on the control lane. To save a system call, they are written together with a small bulk frame
//! instead, if the control lane has no other messages and the bulk lane has no backlog.
//!
//! Invariant: appends to a host leave in order and without gaps. Once a bulk frame is dropped, the round's later bulk
//! frames to that host are dropped too. All dropped entries are reported.

use crate::net::commit_queue::{Commit, CommitQueue, DELAY_NANOS_MAX, DELAY_NANOS_MIN};
use crate::net::host_numbers::HostNumbers;
use ahash::AHashMap;
use bytes::Bytes;
use longboat_raft::{
    Body, GroupId, History, HostId, Index, Message, RefusedForward, RefusedReason, ReplicaId, Run, Time,
};
use longboat_transport::wire::{FrameBuilder, Parts};
use longboat_transport::{Lane, Sent, Transport};

/// The size at which a frame is finished before the round ends.
const FRAME_FLUSH_BYTES: usize = 1 << 20;

/// The largest bulk frame with which lane-free messages are written together. Sending that many bytes takes about as
/// long as the system call for a separate frame.
const SHARED_FRAME_BYTES: usize = 64 << 10;

/// How long commit indexes are sent to a host without delay, after a request from that host.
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
    /// Whether the frame has only lane-free messages. Such a frame has only one part.
    pub(crate) is_lane_free: bool,
    /// For a bulk frame, the index in `HostOut::entries` of the frame's first message with entries.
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
                merged.is_lane_free &= next.is_lane_free;
            }
            if !builder.is_empty() {
                merged.parts = builder.finish();
            }
            Some(merged)
        })
    }

    /// The frame's destination, with the control lane ordered first.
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
    #[inline(always)]
    pub(crate) fn of(message: &Message) -> Option<Self> {
        match &message.body {
            Body::Append { prev, runs, .. } if !runs.is_empty() => {
                Some(Self::Append { to: message.to, prev: prev.index })
            }
            Body::Forward(run) => Self::of_forward(run),
            _ => None,
        }
    }

    fn of_forward(run: &Run) -> Option<Self> {
        let (first_sequence, count) = (run.entries().next()?.sequence, run.count() as u32);
        Some(Self::Forward(RefusedForward { first_sequence, count, reason: RefusedReason::NotLeader }))
    }
}

struct HostOut {
    host: HostId,
    control: FrameBuilder,
    /// The finished frames of lane-free messages, and the lane of the frame with which they will be written, if there
    /// is one.
    lane_free: Vec<Bytes>,
    carrier: Option<Lane>,
    /// The control frame has messages that are not lane-free.
    needs_control: bool,
    bulk: FrameBuilder,
    /// The round's messages with entries, of which the first `framed` are in finished frames.
    entries: Vec<(GroupId, Unsent)>,
    framed: usize,
    /// The transport has dropped a bulk frame of this round.
    dropped: bool,
    commits: CommitQueue,
    /// For each group whose commit indexes are sent at once, the index up to which they are not delayed.
    awaited: AHashMap<GroupId, Index>,
    /// No commit index is delayed before this time. `is_prompt` says whether the delay was suspended in the last round.
    prompt_until: Time,
    is_prompt: bool,
}

impl HostOut {
    fn new(host: HostId) -> Self {
        Self {
            host,
            control: FrameBuilder::new(),
            lane_free: Vec::new(),
            carrier: None,
            needs_control: false,
            bulk: FrameBuilder::new(),
            entries: Vec::new(),
            framed: 0,
            dropped: false,
            commits: CommitQueue::default(),
            is_prompt: false,
            awaited: AHashMap::new(),
            prompt_until: Time::ZERO,
        }
    }

    fn builder(&mut self, lane: Lane) -> &mut FrameBuilder {
        if lane == Lane::Bulk { &mut self.bulk } else { &mut self.control }
    }

    /// Finishes the lane's frame if it is not empty and has reached `bytes`.
    #[inline(never)]
    fn finish(&mut self, lane: Lane, bytes: usize) -> Option<OutFrame> {
        if self.builder(lane).len_bytes() < bytes.max(1) {
            return None;
        }
        let first_entry = self.framed;
        if lane == Lane::Bulk {
            self.framed = self.entries.len();
        }
        let is_lane_free = lane == Lane::Control && !self.needs_control;
        Some(OutFrame { to: self.host, lane, parts: self.builder(lane).finish(), is_lane_free, first_entry })
    }

    #[inline(never)]
    fn push_commit(&mut self, lane: Lane, commit: Commit) {
        self.builder(lane).push(commit.group, commit.history, &commit.message());
    }

    /// Accounts for a message that carries `commit`. Returns whether the commit index was queued, so that the message
    /// must not be sent. Only a message that carries nothing else (`is_bare`) can be delayed.
    #[inline(always)]
    fn delays(&mut self, commit: Commit, is_bare: bool) -> bool {
        let awaited = self.awaited.get(&commit.group).copied();
        if awaited.is_some_and(|index| index <= commit.index) {
            self.awaited.remove(&commit.group);
        }
        let delays = is_bare && !self.is_prompt && awaited.is_none();
        let earlier = if delays { self.commits.insert(commit) } else { self.commits.remove(commit.group) };
        if let Some(earlier) = earlier.filter(|earlier| !commit.supersedes(earlier)) {
            self.push_commit(Lane::Bulk, earlier);
        }
        delays
    }

    /// Finishes the round's frames. `is_clear` says whether the bulk lane to a host may carry lane-free messages.
    fn finish_all(&mut self, now: Time, nanos_max: u64, is_clear: impl Fn(HostId) -> bool, frames: &mut Vec<OutFrame>) {
        let has_lane_free = !(self.lane_free.is_empty() && self.control.is_empty());
        let may_share = has_lane_free && !self.needs_control && self.framed == 0 && !self.is_prompt;
        let may_share = may_share && !(self.bulk.is_empty() && self.commits.is_empty()) && is_clear(self.host);
        self.release_commits(now, nanos_max, may_share, frames);
        if may_share && (1..SHARED_FRAME_BYTES).contains(&self.bulk.len_bytes()) {
            self.lane_free.extend(self.control.finish());
            self.carrier = Some(Lane::Bulk);
        } else if let Some(control) = self.finish(Lane::Control, 0) {
            frames.push(control);
            self.carrier = Some(Lane::Control);
        }
        frames.extend(self.finish(Lane::Bulk, 0));
        self.is_prompt = now < self.prompt_until;
    }

    /// If a frame is sent anyway or some commit index is due, adds to the bulk frame all commit indexes that have
    /// waited for at least half of the delay.
    fn release_commits(&mut self, now: Time, nanos_max: u64, can_share: bool, frames: &mut Vec<OutFrame>) {
        self.commits.end_round(now);
        let delay = if self.is_prompt { 0 } else { self.commits.delay_nanos(nanos_max) };
        if can_share || !self.bulk.is_empty() || self.commits.due(delay).is_some_and(|due| due <= now) {
            while let Some(commit) = self.commits.pop(now, delay / 2) {
                self.push_commit(Lane::Bulk, commit);
                frames.extend(self.finish(Lane::Bulk, FRAME_FLUSH_BYTES));
            }
        }
    }
}

/// Batches messages by host and lane. Hosts are flushed in order of first use.
pub struct Outbox {
    hosts: Vec<HostOut>,
    /// The position of each host in `hosts`.
    numbers: HostNumbers,
    full: Vec<OutFrame>,
    commit_delay_nanos_max: u64,
}

impl Default for Outbox {
    fn default() -> Self {
        Self {
            hosts: Vec::new(),
            numbers: HostNumbers::default(),
            full: Vec::new(),
            commit_delay_nanos_max: DELAY_NANOS_MAX,
        }
    }
}

impl Outbox {
    /// The lane on which a message travels: bulk never delays control.
    fn lane(message: &Message) -> Lane {
        match &message.body {
            // Even an empty append uses the bulk lane. If it overtook earlier entries, the follower would reject it,
            // and the leader would send those entries again.
            Body::Append { .. } => Lane::Bulk,
            // `CloseForwards` asks about runs that were forwarded earlier, so it must use their lane and arrive after
            // them.
            Body::Forward(_) | Body::CloseForwards { .. } => Lane::Bulk,
            _ => Lane::Control,
        }
    }

    #[inline(always)]
    fn host(&mut self, host: HostId) -> &mut HostOut {
        let at = self.numbers.of(host);
        if at == self.hosts.len() {
            self.add(host);
        }
        &mut self.hosts[at]
    }

    #[cold]
    #[inline(never)]
    fn add(&mut self, host: HostId) {
        self.hosts.push(HostOut::new(host));
    }

    /// Adds a message for `host`.
    pub fn push(&mut self, host: HostId, group: GroupId, history: History, message: &Message) {
        if let Some(index) = awaited_index(message) {
            self.expedite_group(host, group, index);
        }
        let out = self.host(host);
        let is_bare = matches!(message.body, Body::Commit { .. });
        if Commit::of(group, history, message).is_some_and(|commit| out.delays(commit, is_bare)) {
            return;
        }
        let lane = Self::lane(message);
        let is_lane_free = is_bare || matches!(message.body, Body::ReadIndex { .. } | Body::ReadIndexResponse { .. });
        out.needs_control |= lane == Lane::Control && !is_lane_free;
        out.builder(lane).push(group, history, message);
        if let Some(unsent) = Unsent::of(message) {
            out.entries.push((group, unsent));
        }
        if out.builder(lane).len_bytes() >= FRAME_FLUSH_BYTES {
            let frame = out.finish(lane, FRAME_FLUSH_BYTES);
            self.full.extend(frame);
        }
    }

    /// Like [`Outbox::push`], for an acknowledgement.
    #[inline]
    pub(crate) fn push_ack(&mut self, host: HostId, group: GroupId, history: History, message: &Message) {
        let out = self.host(host);
        out.control.push(group, history, message);
        if out.control.len_bytes() >= FRAME_FLUSH_BYTES {
            let frame = out.finish(Lane::Control, FRAME_FLUSH_BYTES);
            self.full.extend(frame);
        }
    }

    /// Adds a finished frame that is lane-free.
    pub(crate) fn push_frame(&mut self, host: HostId, frame: Bytes) {
        self.host(host).lane_free.push(frame);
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

    /// Suspends the delay for one group, until the group's commit index has reached `through`.
    #[inline(never)]
    pub(crate) fn expedite_group(&mut self, host: HostId, group: GroupId, through: Index) {
        let out = self.host(host);
        let awaited = out.awaited.entry(group).or_default();
        *awaited = through.max(*awaited);
        if let Some(commit) = out.commits.remove(group) {
            self.push(host, group, commit.history, &commit.message());
        }
    }

    /// Lowers the longest delay of a commit index.
    pub(crate) fn limit_commit_delay(&mut self, nanos: u64) {
        self.commit_delay_nanos_max = nanos.clamp(DELAY_NANOS_MIN, self.commit_delay_nanos_max);
    }

    /// Whether nothing is queued.
    pub fn is_empty(&self) -> bool {
        let is_idle =
            |h: &HostOut| h.lane_free.is_empty() && h.control.is_empty() && h.bulk.is_empty() && h.commits.is_empty();
        self.full.is_empty() && self.hosts.iter().all(is_idle)
    }

    /// When the delayed messages must be sent, if there are any.
    pub fn due(&self) -> Option<Time> {
        self.hosts.iter().filter_map(|h| h.commits.due(h.commits.delay_nanos(self.commit_delay_nanos_max))).min()
    }

    /// Takes all frames, control first.
    pub fn take(&mut self) -> Vec<OutFrame> {
        let frames = self.take_due(Time(u64::MAX), |_| false);
        self.end_round();
        frames
    }

    fn end_round(&mut self) {
        for h in &mut self.hosts {
            h.entries.clear();
            h.lane_free.clear();
            (h.framed, h.dropped, h.needs_control, h.carrier) = (0, false, false, None);
        }
    }

    /// Takes all frames except delayed commit indexes.
    fn take_due(&mut self, now: Time, is_clear: impl Fn(HostId) -> bool) -> Vec<OutFrame> {
        let mut frames = std::mem::take(&mut self.full);
        self.hosts.iter_mut().for_each(|h| h.finish_all(now, self.commit_delay_nanos_max, &is_clear, &mut frames));
        frames
    }

    /// Frees the buffers if they are empty.
    pub fn shrink(&mut self) {
        if self.is_empty() {
            *self = Self { commit_delay_nanos_max: self.commit_delay_nanos_max, ..Self::default() };
        }
    }

    /// Sends everything except delayed commit indexes, and adds the entries that were dropped to `unsent`. Without a
    /// transport, everything is dropped. `is_paced` says whether appends are queued for a host, in which case its bulk
    /// lane carries no lane-free messages.
    pub(crate) fn send(
        &mut self,
        now: Time,
        transport: Option<&dyn Transport>,
        is_paced: impl Fn(HostId) -> bool,
        unsent: &mut Vec<(GroupId, Unsent)>,
    ) {
        let frames = self.take_due(now, |host| !is_paced(host) && transport.is_some_and(|it| it.is_bulk_clear(host)));
        for out in self.hosts.iter_mut().filter(|out| out.carrier.is_none()) {
            if let Some((last, transport)) = out.lane_free.pop().zip(transport) {
                transport.send_after(out.host, Lane::Control, &out.lane_free, &[last]);
            }
        }
        for OutFrame { to, lane, parts, first_entry, .. } in frames {
            let out = self.host(to);
            if lane == Lane::Bulk && out.dropped {
                continue;
            }
            let before =
                if out.carrier.take_if(|carrier| *carrier == lane).is_some() { &out.lane_free[..] } else { &[] };
            let is_sent = transport.is_some_and(|it| it.send_after(to, lane, before, &parts) == Sent::Queued);
            if lane == Lane::Bulk && !is_sent {
                out.dropped = true;
                unsent.extend(out.entries.drain(first_entry..));
            }
        }
        self.end_round();
    }
}

/// The index whose commit the recipient of `message` must learn without delay, if there is one.
fn awaited_index(message: &Message) -> Option<Index> {
    match &message.body {
        Body::ReadIndexResponse { index, .. } => *index,
        Body::Append { runs, .. } => {
            runs.iter().rfind(|run| run.has_config() || run.is_control() || run.is_check()).map(Run::last)
        }
        _ => None,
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
        outbox.take_due(Time(now), |_| false).iter().flat_map(bodies).collect()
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
        let all = [(HOST, append(9).body), (other, ack(1)), (HOST, ack(4)), (HOST, ack(2)), (HOST, ack(3))];
        assert_eq!(
            merged(&all),
            [(HOST, vec![ack(4), ack(2), ack(3)]), (other, vec![ack(1)]), (HOST, vec![append(9).body])]
        );
    }

    #[test]
    fn merging_keeps_large_runs_and_stops_at_the_frame_size() {
        let large = |fill| forward(fill, FRAME_FLUSH_BYTES * 2 / 5);
        let all = [large(1), append(5).body, append(6).body, forward(2, 10), large(3), large(4), append(7).body];
        let expected = [(HOST, all[..5].to_vec()), (HOST, all[5..].to_vec())];
        assert_eq!(merged(&all.map(|body| (HOST, body))), expected);
    }

    #[test]
    fn a_commit_index_waits_for_a_while_and_leaves_alone_then() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        assert_eq!(sent(&mut outbox, 10), []);
        assert_eq!(outbox.due(), Some(Time(10 + DELAY_NANOS_MIN)));
        assert!(!outbox.is_empty());
        outbox.push(HOST, GroupId(1), HISTORY, &commit(6));
        assert_eq!(sent(&mut outbox, 9 + DELAY_NANOS_MIN), []);
        assert_eq!(sent(&mut outbox, 10 + DELAY_NANOS_MIN), [commit(6).body]);
        assert!(outbox.is_empty() && outbox.due().is_none());
    }

    fn append(commit: u64) -> Message {
        let commit = Index(commit);
        message(2, Body::Append { prev: LogPos::new(Term(1), commit), commit, runs: SmallVec::new() })
    }

    #[test]
    fn an_append_replaces_its_groups_commit_index_and_shares_its_frame_with_older_ones() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        outbox.push(HOST, GroupId(2), HISTORY, &commit(7));
        assert_eq!(sent(&mut outbox, 0), []);
        outbox.push(HOST, GroupId(1), HISTORY, &append(5));
        assert_eq!(sent(&mut outbox, DELAY_NANOS_MIN / 2), [append(5).body, commit(7).body]);
        assert!(outbox.is_empty() && outbox.due().is_none());
    }

    #[test]
    fn a_message_to_another_replica_of_the_host_replaces_nothing() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &message(3, commit(5).body));
        outbox.push(HOST, GroupId(1), HISTORY, &append(5));
        assert_eq!(sent(&mut outbox, 0), [commit(5).body, append(5).body]);
    }

    #[test]
    fn the_commit_indexes_of_many_groups_wait_longer_up_to_the_limit() {
        let mut outbox = Outbox::default();
        (1..=1_000).for_each(|group| outbox.push(HOST, GroupId(group), HISTORY, &commit(5)));
        assert_eq!((sent(&mut outbox, 0), outbox.due()), (vec![], Some(Time(DELAY_NANOS_MAX))));
        let limit = DELAY_NANOS_MAX / 2;
        outbox.limit_commit_delay(limit);
        assert_eq!([limit - 1, limit].map(|now| sent(&mut outbox, now).len()), [0, 1_000]);
    }

    #[test]
    fn an_expedited_group_is_exempt_until_the_awaited_index() {
        let mut outbox = Outbox::default();
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        outbox.push(HOST, GroupId(2), HISTORY, &commit(1));
        outbox.expedite_group(HOST, GroupId(1), Index(6));
        (6..=7).for_each(|index| outbox.push(HOST, GroupId(1), HISTORY, &commit(index)));
        assert_eq!(sent(&mut outbox, 0), [commit(5).body, commit(6).body]);
        assert_eq!(sent(&mut outbox, DELAY_NANOS_MAX), [commit(1).body, commit(7).body]);
    }

    #[test]
    fn an_awaited_commit_index_shares_only_a_small_bulk_frame_and_only_to_save_a_frame() {
        let lane = |others: &[Body], is_clear| {
            let mut outbox = Outbox::default();
            outbox.expedite_group(HOST, GroupId(1), Index(5));
            outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
            others.iter().for_each(|body| outbox.push(HOST, GroupId(2), HISTORY, &message(2, body.clone())));
            outbox.take_due(Time(0), |_| is_clear);
            outbox.hosts[0].carrier
        };
        assert_eq!(lane(&[forward(1, 10)], true), Some(Lane::Bulk));
        assert_eq!(lane(&[forward(1, 10), Body::ReadIndex { context: 1 }], true), Some(Lane::Bulk));
        assert_eq!(lane(&[forward(1, 10)], false), Some(Lane::Control));
        assert_eq!(lane(&[], true), Some(Lane::Control));
        assert_eq!(lane(&[forward(1, SHARED_FRAME_BYTES)], true), Some(Lane::Control));
        assert_eq!(lane(&[forward(1, 10), Body::TimeoutNow], true), Some(Lane::Control));
    }

    #[test]
    fn a_read_index_releases_its_commit_index_and_keeps_a_later_one_awaited() {
        let (mut outbox, response) = (Outbox::default(), Body::ReadIndexResponse { context: 1, index: Some(Index(5)) });
        outbox.push(HOST, GroupId(1), HISTORY, &commit(5));
        outbox.push(HOST, GroupId(1), HISTORY, &message(2, response.clone()));
        assert_eq!(sent(&mut outbox, 0), [commit(5).body, response.clone()]);
        outbox.expedite_group(HOST, GroupId(1), Index(7));
        outbox.push(HOST, GroupId(1), HISTORY, &message(2, response.clone()));
        (6..=7).for_each(|index| outbox.push(HOST, GroupId(1), HISTORY, &commit(index)));
        assert_eq!(sent(&mut outbox, 0), [response, commit(6).body, commit(7).body]);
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
