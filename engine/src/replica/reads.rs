//! Linearizable reads: they share a read index request, retry on timeout, and run once that index is applied.

use crate::group::queue::ReadChunk;
use crate::mailbox::ApplyItem;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::replica::liveness::PeerRole;
use crate::replica::pending::{Asked, Via};
use crate::util::NEVER;
use longboat_raft::{Body, Guard, HostId, Index, Message, Progress, ReplicaId, Run, Term, Time};
use smallvec::SmallVec;

/// The heartbeat intervals after which a read index request is presumed lost and retried.
const READ_RETRY_HEARTBEATS: u64 = 2;
/// The most times that the timeout of a read index request doubles.
const READ_BACKOFF_MAX: u32 = 5;

/// The part of the read path that outlives individual reads.
pub(super) struct ReadState {
    next_context: u64,
    /// When to retry the reads that have no read index.
    retry_at: Time,
    /// The number of read chunks handed to the apply worker since the replica started, to match the apply worker's
    /// count.
    handed: u64,
    /// How many times the timeout has doubled because responses were too slow.
    backoff: u32,
    /// The time of the last doubling. Timeouts of earlier requests do not double it again.
    backed_off_at: Time,
}

impl ReadState {
    /// The IDs (*contexts*) of read index requests start from the incarnation number, so that a response to an earlier
    /// incarnation matches no request.
    pub(super) fn new(incarnation: u64) -> Self {
        Self { next_context: incarnation | 1, retry_at: NEVER, handed: 0, backoff: 0, backed_off_at: Time::ZERO }
    }

    pub(super) fn handed(&self) -> u64 {
        self.handed
    }

    pub(super) fn retry_at(&self) -> Time {
        self.retry_at
    }
}

impl Replica {
    /// Requests a read index for [`Replica::admin_read_ready`], and returns its context.
    pub(crate) fn ask_for_index(&mut self, now: Time) -> u64 {
        let context = self.next_context();
        self.core.read_index(now, context);
        context
    }

    /// Returns a request ID (*context*) that is unique across this replica's incarnations.
    pub(crate) fn next_context(&mut self) -> u64 {
        let number = self.reads.next_context;
        self.reads.next_context = self.reads.next_context.wrapping_add(1);
        number
    }

    /// Starts to confirm new reads. Delegated groups bypass the core: a follower asks its leader, and a leader asks its
    /// members' hosts.
    pub(crate) fn start_reads(&mut self, cx: &mut StepContext, now: Time, chunk: ReadChunk, may_use_lease: bool) {
        cx.spares.pending.fill(&mut self.waiting);
        chunk.reads.measurement().inspect(|measured| measured.start(now));
        if let Some(leader) = self.core.leader_for_reads() {
            let (context, is_early) = (self.next_context(), !self.term_has_begun());
            self.send_read_message(cx, leader, Body::ReadIndex { context });
            return self.waiting.asked.push_back(Asked { via: Via::Leader(context), since: now, is_early, chunk });
        }
        if let Some(index) = self.core.confirmed_read_index(|_| false) {
            return self.waiting.confirmed.push((index, chunk));
        }
        if may_use_lease && let Some(index) = self.lease_read_index(cx, now) {
            return self.waiting.confirmed.push((index, chunk));
        }
        let is_delegated =
            |member| self.core.progress(member).is_some_and(Progress::is_delegated) && !self.core.is_absent(member);
        let mut members = SmallVec::<_, 4>::new();
        self.indexed_members().filter(|&(_, member)| is_delegated(member)).for_each(|member| members.push(member));
        if self.core.confirmed_read_index(|id| members.iter().any(|&(_, member)| member == id)).is_none() {
            self.waiting.unasked.push(chunk);
            return self.ask_reads(now);
        }
        let checks = &mut cx.outbound.read_checks;
        members.iter().for_each(|&(host, _)| checks.ask(host, self.at));
        let via = Via::Hosts { number: checks.number(), term: self.core.term(), confirmed: SmallVec::new() };
        self.waiting.asked.push_back(Asked { via, since: now, is_early: false, chunk });
    }

    fn send_read_message(&self, cx: &mut StepContext, to: ReplicaId, body: Body) {
        let message = Message { from: self.config.replica, to, term: Term::ZERO, body };
        cx.outbound.push(self.host_of(to), self.config.group, self.history, &message);
    }

    /// Answers a follower's request without the core, if the request needs no round of confirmation. Returns whether
    /// the request was answered.
    pub(crate) fn answer_read(&self, cx: &mut StepContext, follower: ReplicaId, context: u64) -> bool {
        let is_delegated =
            self.core.progress(follower).is_some_and(Progress::is_delegated) && !self.core.is_absent(follower);
        let index = self.core.read_index_for(follower).filter(|_| is_delegated);
        if index.is_some() {
            longboat_raft::sometimes!("follower-read-without-a-round");
            self.send_read_message(cx, follower, Body::ReadIndexResponse { context, index });
        }
        index.is_some()
    }

    /// Handles the leader's response to a request that bypassed the core. Returns whether the response belonged to such
    /// a request.
    pub(crate) fn on_leader_response(&mut self, now: Time, context: u64, index: Option<Index>) -> bool {
        let at = self.waiting.asked.position(|asked| asked.via == Via::Leader(context));
        at.map(|at| self.read_answered(now, at, index)).is_some()
    }

    /// Withdraws the read index requests that bypassed the core, after the leader has changed.
    pub(super) fn withdraw_leader_reads(&mut self) {
        let Some(waiting) = self.waiting.get_mut() else { return };
        while let Some(at) = waiting.asked.position(|asked| matches!(asked.via, Via::Leader(_))) {
            waiting.unasked.extend(waiting.asked.remove(at).map(|asked| asked.chunk));
        }
    }

    /// The read index for the dequeued reads, if this replica has a leader lease. This is also where a leader proposes
    /// the group's lease setting, so a group without reads never enables leases.
    fn lease_read_index(&mut self, cx: &StepContext, now: Time) -> Option<Index> {
        if !self.core.uses_leases() {
            return None;
        }
        let host = &cx.io.host;
        if self.core.wants_other_lease() {
            self.core.propose_lease(now);
        }
        // Read the clock again, because the reads may have been submitted after the round began.
        let index = self.core.lease_read_index(host.clock.now());
        longboat_raft::sometimes!(index.is_some(), "lease-read");
        index
    }

    /// The members that this host's heartbeat checksums include as followers of this leader in its current term, with
    /// their hosts.
    fn indexed_members(&self) -> impl Iterator<Item = (HostId, ReplicaId)> {
        let entry = self.liveness.as_deref().filter(|entry| entry.term == self.core.term());
        entry.map_or(&[][..], |entry| &entry.roles).iter().filter_map(|&(host, role)| match role {
            PeerRole::Leads { member, lagging: false } => Some((host, member)),
            _ => None,
        })
    }

    /// Whether reads wait for a reply.
    pub(crate) fn has_unconfirmed_reads(&self) -> bool {
        !self.waiting.asked.is_empty()
    }

    /// Handles a peer host's reply to the read checks numbered up to `answered`. `agrees` is whether the peer's
    /// checksum of the groups that it follows matches this host's. Returns whether any reads were confirmed, or must
    /// now be confirmed by the core instead.
    pub(crate) fn on_read_reply(&mut self, now: Time, from: HostId, answered: u64, agrees: bool) -> bool {
        if self.waiting.asked.is_empty() {
            return false;
        }
        let member = self.indexed_members().find(|&(host, _)| host == from && agrees).map(|(_, member)| member);
        let (mut at, before) = (0, self.waiting.asked.len());
        while let Some(asked) = self.waiting.asked.get_mut(at) {
            let Via::Hosts { number, term, confirmed } = &mut asked.via else {
                at += 1;
                continue;
            };
            if *number > answered {
                break;
            }
            let member = member.filter(|_| *term == self.core.term());
            if let Some(member) = member.filter(|member| !confirmed.contains(member)) {
                confirmed.push(member);
            }
            let index = member.and_then(|_| self.core.confirmed_read_index(|id| confirmed.contains(&id)));
            if member.is_some() && index.is_none() {
                at += 1;
                continue;
            }
            let Asked { chunk, since, .. } = self.waiting.asked.remove(at).expect("the position is valid");
            match index {
                Some(index) => self.confirm_reads(index, since, chunk),
                None => self.waiting.unasked.push(chunk),
            }
        }
        let has_changed = self.waiting.asked.len() < before;
        if has_changed && !self.waiting.unasked.is_empty() {
            self.ask_reads(now);
        }
        has_changed
    }

    /// Records that a quorum has confirmed the reads. The confirmation was requested at `since`.
    #[inline]
    fn confirm_reads(&mut self, index: Index, since: Time, chunk: ReadChunk) {
        self.core.renew_lease(since);
        self.waiting.confirmed.push((index, chunk));
    }

    /// Requests one read index for all reads that lack one.
    pub(crate) fn ask_reads(&mut self, now: Time) {
        if !self.waiting.unasked.is_empty() {
            let (context, is_early) = (self.ask_for_index(now), !self.term_has_begun());
            for chunk in std::mem::take(&mut self.waiting.unasked) {
                self.waiting.asked.push_back(Asked { via: Via::Core(context), since: now, is_early, chunk });
            }
        }
        self.reads.retry_at = NEVER;
    }

    /// Whether an entry of the current term has been handed to apply. A leader serves reads only once it has committed
    /// such an entry.
    fn term_has_begun(&self) -> bool {
        self.core.term_at(self.core.handed()) == Some(self.core.term())
    }

    /// Whether these committed runs include the first entry of the current term.
    pub(super) fn begins_term(&self, runs: &[Run]) -> bool {
        let is_first = |run: &Run| self.core.term_at(run.first().prev()) != Some(self.core.term());
        self.term_has_begun() && runs.first().is_some_and(is_first)
    }

    /// The read index timeout. Late responses are ignored, so the timeout doubles until responses arrive in time.
    pub(crate) fn read_timeout_nanos(&self) -> u64 {
        (READ_RETRY_HEARTBEATS * self.heartbeat_nanos()) << self.reads.backoff
    }

    /// Retries the timed-out reads under a new context, which invalidates the old context.
    pub(crate) fn give_up_answers(&mut self, now: Time) {
        let timeout = self.read_timeout_nanos();
        while self.waiting.asked.front().is_some_and(|r| r.since.plus_nanos(timeout) <= now) {
            let asked = self.waiting.asked.pop_front().expect("the queue is not empty");
            asked.via.give_up(&mut self.core);
            // Wake the core so that it checks the other replicas itself: a host may be alive although its replica does
            // not answer.
            self.core.wake(now);
            self.reads.retry_at = now;
            // Double the timeout only for a request that was sent after the last doubling, because one lost connection
            // may time out many requests.
            let is_news = asked.since >= self.reads.backed_off_at;
            if is_news {
                self.reads.backoff = (self.reads.backoff + 1).min(READ_BACKOFF_MAX);
                self.reads.backed_off_at = now;
            }
            self.waiting.unasked.push(asked.chunk);
        }
    }

    pub(crate) fn read_ready(&mut self, now: Time, context: u64, index: Option<Index>) {
        let is_answered = |asked: &Asked| asked.via == Via::Core(context);
        let Some(at) = self.waiting.asked.position(is_answered) else {
            return self.admin_read_ready(context, index);
        };
        while self.waiting.asked.get(at).is_some_and(is_answered) {
            self.read_answered(now, at, index);
        }
    }

    fn read_answered(&mut self, now: Time, at: usize, index: Option<Index>) {
        let Asked { since, is_early, chunk: reads, .. } = self.waiting.asked.remove(at).expect("the position is valid");
        if now.nanos_since(since) < self.read_timeout_nanos() / 4 {
            self.reads.backoff = self.reads.backoff.saturating_sub(1);
        }
        match index {
            Some(index) => self.confirm_reads(index, since, reads),
            None if is_early && self.term_has_begun() => {
                self.waiting.unasked.push(reads);
                self.reads.retry_at = now;
            }
            None => {
                self.waiting.unasked.push(reads);
                self.reads.retry_at = self.reads.retry_at.min(now.plus_nanos(self.heartbeat_nanos()));
            }
        }
    }

    /// Hands the confirmed reads to apply outside of ready handling. Returns whether there were any.
    #[inline]
    pub(crate) fn serve_reads(&mut self, cx: &mut StepContext, now: Time) -> bool {
        let before = self.reads.handed;
        self.hand_reads(cx, now);
        self.publish();
        self.reads.handed != before
    }

    /// Queues the reads whose index has been handed to apply.
    #[inline]
    pub(crate) fn hand_reads(&mut self, cx: &mut StepContext, now: Time) {
        if self.waiting.get().is_some_and(|waiting| !waiting.confirmed.is_empty() || !waiting.waits.is_empty()) {
            self.hand_reached_reads(cx, now);
        }
    }

    fn hand_reached_reads(&mut self, cx: &mut StepContext, now: Time) {
        // With the state lost, entries handed to apply earlier do not count as applied.
        let lost = self.core.guard() != Guard::None;
        if self.cold.installing.is_some() || lost {
            return;
        }
        let Some(waiting) = self.waiting.get_mut() else { return };
        let handed = self.core.handed();
        let mut hand = |(index, chunk): (Index, ReadChunk)| {
            let count = chunk.reads.len() as u32;
            self.reads.handed += 1;
            chunk.reads.measurement().inspect(|measured| measured.hand_over(now));
            self.tracker.handed_reads(chunk.reads.results(), count, (handed, self.reads.handed), chunk.deadlines);
            cx.items_for(&self.shared).push_back(ApplyItem::Reads(index, chunk.reads));
        };
        if !waiting.waits.is_empty() {
            waiting.waits.reached(handed).into_iter().for_each(&mut hand);
        }
        match waiting.confirmed[..] {
            [(index, _)] if index <= handed => waiting.confirmed.pop().into_iter().for_each(hand),
            _ => waiting.confirmed.extract_if(.., |(index, _)| *index <= handed).for_each(hand),
        }
    }
}
