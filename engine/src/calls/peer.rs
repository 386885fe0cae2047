//! The calls in flight between this host and one peer, and their limits.

use super::backlog::Backlog;
use super::pings::Pings;
use super::probes::{self, PROBE_SERVICE};
use super::reply_memory::{ReplyMemory, Usage};
use super::turns::{Access, Turn, Turns};
use super::{CallError, PendingCall, Service};
use crate::util::NEVER;
use ahash::AHashMap;
use bytes::Bytes;
use longboat_raft::{GroupId, StoreId, Time};
use longboat_rsm::{Completion, Pending};
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// The most calls in flight per peer and direction.
const CALLS_MAX: usize = 16 << 10;
/// The most bytes of requests in flight per peer and direction.
const BYTES_MAX: usize = 64 << 20;

/// The receiver of a call's outcome.
#[derive(Clone)]
pub(super) struct Caller {
    completion: Arc<Completion<Result<Bytes, CallError>>>,
    group: Option<GroupId>,
}

impl Caller {
    pub(super) fn new(group: Option<GroupId>) -> (PendingCall, Self) {
        let (pending, completion) = Pending::single();
        (PendingCall(pending), Self { completion, group })
    }

    /// The group whose step worker delivers the reply. Without a group, the poller delivers the reply.
    pub(super) fn group(&self) -> Option<GroupId> {
        self.group
    }

    pub(super) fn resolve(self, outcome: Result<Bytes, CallError>) {
        self.completion.complete(0, std::iter::once(Ok(outcome)));
    }
}

/// How long a call waits for its reply.
#[derive(Clone, Copy)]
pub(super) struct Wait {
    pub(super) made_at: Time,
    pub(super) timeout_nanos: u64,
    /// The latest time until which the call waits while the peer is working on it. See [`probes`].
    pub(super) limit: Time,
    /// Whether the call ends when the peer stops answering pings.
    pub(super) is_watched: bool,
}

impl Wait {
    pub(super) fn overdue_at(&self) -> Time {
        self.made_at.plus_nanos(self.timeout_nanos)
    }
}

struct Call {
    caller: Caller,
    wait: Wait,
    bytes: usize,
}

#[derive(Default)]
pub(super) struct Peer {
    /// The calls to the peer that await a reply, by number.
    calls: BTreeMap<u64, Call>,
    call_bytes: usize,
    watched_calls: usize,
    pings: Pings,
    /// No probe is sent before this time.
    probe_at: Time,
    /// The deadlines of the peer's requests that are being handled, by incarnation and number.
    served: AHashMap<(u64, u64), Time>,
    served_bytes: usize,
    /// Whether the peer has ever called `Service::Client` on this host.
    has_clients: bool,
    /// The peer has announced that it is closing, so this host sends it no client calls until this time.
    closing_until: Time,
    /// The store and the incarnation from the peer's last announcement that it is closing.
    last_closed: Option<(StoreId, u64)>,
    /// The unsent requests and replies, in order.
    unsent: Vec<CallRecord>,
    unsent_reply_bytes: usize,
    pub(super) backlog: Backlog,
    /// The number of replies that were replaced by errors for lack of memory, and that no warning has reported yet.
    pub(super) replaced_replies: usize,
    /// The credits and the queue of waiting requests, for each kind of [`Access`].
    turns: [Turns; 3],
}

impl Peer {
    /// Queues a request, unless the peer is unreachable or the calls in flight are at their limit.
    pub(super) fn call(&mut self, request: CallRecord, caller: &Caller, wait: Wait) -> Result<(), CallError> {
        let bytes = request.payload.len();
        if self.is_silent() {
            return Err(CallError::Unreachable);
        }
        if self.calls.len() >= CALLS_MAX || self.call_bytes + bytes > BYTES_MAX {
            return Err(CallError::Busy);
        }
        self.call_bytes += bytes;
        self.watched_calls += usize::from(wait.is_watched);
        let call = Call { caller: caller.clone(), wait, bytes };
        self.calls.insert(request.id.number, call);
        self.unsent.push(request);
        Ok(())
    }

    /// Ends a call and returns its caller. Returns `None` if the call has already ended.
    pub(super) fn end(&mut self, number: u64) -> Option<Caller> {
        let call = self.calls.remove(&number)?;
        self.call_bytes -= call.bytes;
        self.watched_calls -= usize::from(call.wait.is_watched);
        Some(call.caller)
    }

    fn numbers_where(&self, matches: impl Fn(u64, &Wait) -> bool) -> Vec<u64> {
        self.calls.iter().filter(|(number, call)| matches(**number, &call.wait)).map(|(number, _)| *number).collect()
    }

    /// Ends the calls whose number and `Wait` satisfy `matches`.
    pub(super) fn end_where(&mut self, matches: impl Fn(u64, &Wait) -> bool) -> Vec<Caller> {
        self.numbers_where(matches).into_iter().filter_map(|number| self.end(number)).collect()
    }

    /// Ends the call that a reply answers, if any.
    pub(super) fn replied(&mut self, number: u64) -> Option<Caller> {
        self.heard();
        self.end(number)
    }

    /// Records a sign of life other than a reply.
    pub(super) fn heard(&mut self) {
        self.pings.replied(self.watched_calls > 0);
    }

    /// The size of the replies that wait for the link.
    pub(super) fn reply_bytes(&self) -> usize {
        self.unsent_reply_bytes + self.backlog.bytes()
    }

    pub(super) fn usage(&self) -> Usage {
        Usage { unsent: self.reply_bytes(), expected: self.turns.iter().map(Turns::expected_bytes).sum() }
    }

    /// Removes all requests that wait for their turn. Each is returned with `false`, which means that it may not begin.
    pub(super) fn refuse_turns(&mut self) -> Vec<(Turn, bool)> {
        let mut refused = Vec::new();
        self.turns.iter_mut().for_each(|turns| turns.decide(NEVER, 0, &mut refused));
        refused
    }

    pub(super) fn is_silent(&self) -> bool {
        self.pings.is_silent()
    }

    pub(super) fn request_ping(&mut self) {
        self.pings.request();
    }

    pub(super) fn has_watched_calls(&self) -> bool {
        self.watched_calls > 0
    }

    /// Returns whether to send a ping. Ends the watched calls if the peer is unreachable.
    pub(super) fn tick(&mut self, is_suspected: bool, ended: &mut Vec<Caller>) -> bool {
        let pings = self.pings.tick(self.has_watched_calls(), is_suspected);
        if self.is_silent() && self.has_watched_calls() {
            ended.extend(self.end_where(|_, wait| wait.is_watched));
        }
        pings
    }

    /// Resets the count of unanswered pings after the transport has refused to send a ping. The count is not needed
    /// then, because the transport itself knows that the peer is disconnected. The count is kept while a watched call
    /// is in flight: a custom transport never reports a broken connection, so only unanswered pings can end that call.
    pub(super) fn ping_refused(&mut self) {
        if !self.has_watched_calls() {
            self.pings = Pings::default();
        }
    }

    /// Forgets what was known of the peer's previous connection.
    pub(super) fn connected(&mut self) {
        self.pings = Pings::default();
        self.closing_until = Time::ZERO;
    }

    pub(super) fn has_clients(&self) -> bool {
        self.has_clients
    }

    pub(super) fn is_closing(&self, now: Time) -> bool {
        now < self.closing_until
    }

    pub(super) fn is_owed_replies(&self) -> bool {
        !self.served.is_empty() || self.reply_bytes() > 0
    }

    pub(super) fn last_closed(&self) -> Option<(StoreId, u64)> {
        self.last_closed
    }

    /// Records the peer's notice `id` that it is closing, and queues the reply to the notice.
    pub(super) fn closes(&mut self, id: CallId, until: Time) {
        (self.closing_until, self.last_closed) = (until, Some((id.store, id.incarnation)));
        self.unsent.push(CallRecord { id, kind: CallKind::Reply { status: 0 }, payload: Bytes::new() });
    }

    /// Queues a probe of the overdue calls, if one is due. Returns when a call next needs a probe or reaches its limit.
    pub(super) fn probe(&mut self, now: Time, caller: CallId) -> Time {
        let overdue =
            if self.probe_at <= now { self.numbers_where(|_, wait| wait.overdue_at() <= now) } else { Vec::new() };
        if !overdue.is_empty() {
            self.probe_at = now.plus_nanos(probes::interval_nanos(overdue.len()));
            self.unsent.push(CallRecord {
                id: CallId { number: probes::number(now), ..caller },
                kind: CallKind::Request { service: PROBE_SERVICE, timeout_nanos: 0 },
                payload: probes::encode(overdue),
            });
        }
        let next = |call: &Call| call.wait.overdue_at().max(self.probe_at).min(call.wait.limit);
        self.calls.values().map(next).fold(NEVER, Time::min)
    }

    /// Queues the reply to a probe. If a step worker `is_stalled`, requests past their deadline may never be answered.
    pub(super) fn answer_probe(&mut self, now: Time, id: CallId, listed: &[u8], is_stalled: bool) {
        let replies = self.unsent.iter().filter(|record| matches!(record.kind, CallKind::Reply { .. }));
        let unsent = BTreeSet::from_iter(replies.map(|reply| reply.id.number));
        let is_in_progress = |number: &u64| match self.served.get(&(id.incarnation, *number)) {
            Some(deadline) => now < *deadline || !is_stalled,
            // A call whose reply is still unsent is reported as in progress, because the probe's reply could arrive
            // before a reply that is in the backlog or is about to be put there.
            None => self.backlog.has_reply(*number) || unsent.contains(number),
        };
        let payload = probes::encode(probes::decode(listed).take(CALLS_MAX).filter(is_in_progress));
        self.unsent.push(CallRecord { id, kind: CallKind::Reply { status: 0 }, payload });
    }

    /// Handles the reply to the probe that was sent at `sent_at`. Ends the calls that the probe asked about, unless the
    /// reply lists them as still in progress.
    pub(super) fn end_lost(&mut self, sent_at: Time, reply: &[u8]) -> Vec<Caller> {
        let in_progress = BTreeSet::from_iter(probes::decode(reply).take(CALLS_MAX));
        self.end_where(|number, wait| wait.overdue_at() <= sent_at && !in_progress.contains(&number))
    }

    /// Ends the calls whose request was sent.
    pub(super) fn end_sent(&mut self) -> Vec<Caller> {
        let unsent = self.unsent.iter().filter(|record| matches!(record.kind, CallKind::Request { .. }));
        let first_unsent = unsent.map(|request| request.id.number).min().unwrap_or(u64::MAX);
        self.end_where(|number, _| number < first_unsent)
    }

    /// Registers a request from the peer as in progress, until [`Peer::reply`]. Returns whether the peer's requests are
    /// still within the limits on their number and size.
    pub(super) fn admit(&mut self, id: CallId, service: u8, bytes: usize, deadline: Time) -> bool {
        self.has_clients |= service == Service::Client as u8;
        self.served.insert((id.incarnation, id.number), deadline);
        self.served_bytes += bytes;
        self.served.len() <= CALLS_MAX && self.served_bytes <= BYTES_MAX
    }

    /// Returns whether a request may begin at once. If not, the request should [wait](Self::wait_for_turn).
    pub(super) fn take_turn(&mut self, now: Time, access: Access, memory: &mut ReplyMemory) -> bool {
        self.with_room(access, memory, |turns, room| turns.take(now, room))
    }

    /// Tells `begin` how many more replies fit in memory, and accounts for the requests that `begin` starts.
    fn with_room<T>(
        &mut self,
        access: Access,
        memory: &mut ReplyMemory,
        begin: impl FnOnce(&mut Turns, usize) -> T,
    ) -> T {
        let (before, turns) = (self.usage(), &mut self.turns[access as usize]);
        let room = if self.backlog.is_link_full() { 0 } else { memory.room(before, turns.reply_bytes()) };
        let result = begin(turns, room);
        memory.replace(before, self.usage());
        result
    }

    pub(super) fn wait_for_turn(&mut self, access: Access, turn: Turn, until: Time) {
        self.turns[access as usize].wait(turn, until);
    }

    /// See [`Turns::decide`].
    pub(super) fn decide_turns(&mut self, now: Time, memory: &mut ReplyMemory, decided: &mut Vec<(Turn, bool)>) {
        for access in Access::ALL {
            if self.turns[access as usize].has_waiting() {
                self.with_room(access, memory, |turns, room| turns.decide(now, room, decided));
            }
        }
    }

    /// Whether replies or requests wait for the link.
    pub(super) fn is_waiting(&self) -> bool {
        self.backlog.bytes() > 0 || self.turns.iter().any(Turns::has_waiting)
    }

    /// Whether a round has nothing to send, decide, count or report for the peer.
    pub(super) fn is_at_rest(&self) -> bool {
        self.unsent.is_empty() && !self.is_waiting() && self.usage().expected == 0 && self.replaced_replies == 0
    }

    /// Queues the reply to an admitted request. `turn` is the kind of turn that the request was given, if any. An error
    /// replaces the reply if the unsent replies would exceed `unsent_bytes_max`. An error also replaces a read's reply
    /// that does not fit in `memory`.
    pub(super) fn reply(
        &mut self,
        id: CallId,
        request_bytes: usize,
        turn: Option<Access>,
        outcome: Result<Bytes, CallError>,
        unsent_bytes_max: usize,
        memory: &mut ReplyMemory,
    ) {
        let (before, is_read) = (self.usage(), matches!(turn, Some(Access::Read | Access::Stream)));
        self.served.remove(&(id.incarnation, id.number));
        self.served_bytes -= request_bytes;
        if let Some(access) = turn {
            self.turns[access as usize].replied(outcome.as_ref().map_or(0, Bytes::len));
        }
        let room = unsent_bytes_max.saturating_sub(self.reply_bytes());
        let (status, payload) = match outcome {
            // A read has had no effect, so its caller may treat it as refused.
            Ok(payload) if is_read && !memory.fits(before, payload.len()) => (CallError::Busy.status(), Bytes::new()),
            Ok(payload) if payload.len() <= room => (0, payload),
            Ok(_) => {
                self.replaced_replies += 1;
                (CallError::Unanswered.status(), Bytes::new())
            }
            Err(error) => (error.status(), Bytes::new()),
        };
        self.unsent_reply_bytes += payload.len();
        self.unsent.push(CallRecord { id, kind: CallKind::Reply { status }, payload });
        memory.replace(before, self.usage());
    }

    pub(super) fn take_unsent(&mut self) -> Vec<CallRecord> {
        self.unsent_reply_bytes = 0;
        std::mem::take(&mut self.unsent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::StoreId;

    #[test]
    fn a_probe_does_not_report_an_unsent_reply_as_lost() {
        let id = |number| CallId { store: StoreId(2), incarnation: 1, number };
        let mut peer = Peer::default();
        assert!(peer.admit(id(1), Service::Client as u8, 0, NEVER));
        peer.reply(id(1), 0, None, Ok(Bytes::from_static(b"answer")), usize::MAX, &mut ReplyMemory::default());
        peer.answer_probe(Time::ZERO, id(probes::number(Time::ZERO)), &probes::encode([1, 2]), false);
        assert_eq!(peer.take_unsent()[1].payload, probes::encode([1]));
    }
}
