//! The calls in flight between this host and one peer, and their limits.

use super::backlog::Backlog;
use super::pings::Pings;
use super::turns::{Access, Turn, Turns};
use super::{CallError, PendingCall, Service};
use crate::util::NEVER;
use bytes::Bytes;
use longboat_raft::{GroupId, Time};
use longboat_rsm::{Completion, Pending};
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most calls in flight per peer and direction.
const CALLS_MAX: usize = 16 << 10;
/// The most bytes of requests in flight per peer and direction.
const BYTES_MAX: usize = 64 << 20;
/// The link from a peer is congested while this many bytes of replies keep arriving this late.
const LATE_BYTES: usize = 64 << 10;
const LATE_NANOS: u64 = 250_000_000;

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

    /// The group whose step worker passes the reply on. Without one, the poller does.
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
    /// Until when a congested link may extend the timeout.
    pub(super) limit: Time,
    /// Whether it ends when the peer stops answering pings.
    pub(super) is_watched: bool,
}

impl Wait {
    pub(super) fn deadline(&self, congested_at: Time) -> Time {
        let extended = congested_at.plus_nanos(self.timeout_nanos).min(self.limit);
        self.made_at.plus_nanos(self.timeout_nanos).max(extended)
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
    /// When the link from the peer was last seen to be congested, and the bytes of late replies since.
    congested_at: Time,
    late_bytes: usize,
    /// The peer's requests that handlers hold.
    served: usize,
    served_bytes: usize,
    /// It has called the client service.
    has_clients: bool,
    /// It has announced that it closes, and gets no client calls until then.
    closing_until: Time,
    /// The unsent requests and replies, in order.
    unsent: Vec<CallRecord>,
    unsent_reply_bytes: usize,
    pub(super) backlog: Backlog,
    /// The replies that were replaced by errors, and have not been logged.
    pub(super) replaced_replies: usize,
    /// By [`Access`].
    turns: [Turns; 2],
}

impl Peer {
    /// Queues a request, unless the peer is silent or too many are in flight.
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

    /// Ends a call, unless it has ended.
    pub(super) fn end(&mut self, number: u64) -> Option<Caller> {
        self.remove(number).map(|call| call.caller)
    }

    fn remove(&mut self, number: u64) -> Option<Call> {
        let call = self.calls.remove(&number)?;
        self.call_bytes -= call.bytes;
        self.watched_calls -= usize::from(call.wait.is_watched);
        Some(call)
    }

    /// Lets a call wait longer, because its reply is on the way. Half of its time is left for a repeat, if the reply is lost.
    pub(super) fn announced(&mut self, number: u64) {
        if let Some(Call { wait, .. }) = self.calls.get_mut(&number) {
            wait.timeout_nanos = wait.timeout_nanos.max(wait.limit.nanos_since(wait.made_at) / 2);
        }
    }

    /// Ends the call that a reply answers, if any.
    pub(super) fn replied(&mut self, now: Time, number: u64, bytes: usize) -> Option<Caller> {
        self.pings.replied(self.watched_calls > 0);
        let call = self.remove(number);
        if call.as_ref().is_none_or(|call| now.nanos_since(call.wait.made_at) >= LATE_NANOS) {
            self.late_bytes += bytes;
            if self.late_bytes >= LATE_BYTES {
                (self.congested_at, self.late_bytes) = (now, 0);
            }
        }
        call.map(|call| call.caller)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.pings.is_silent()
    }

    pub(super) fn has_watched_calls(&self) -> bool {
        self.watched_calls > 0
    }

    /// Returns whether to send a ping. Ends the watched calls if the peer is silent.
    pub(super) fn tick(&mut self, is_suspected: bool, ended: &mut Vec<Caller>) -> bool {
        let pings = self.pings.tick(self.has_watched_calls(), is_suspected);
        if self.is_silent() && self.has_watched_calls() {
            let watched: Vec<_> =
                self.calls.iter().filter(|(_, call)| call.wait.is_watched).map(|(at, _)| *at).collect();
            ended.extend(watched.into_iter().filter_map(|number| self.end(number)));
        }
        pings
    }

    /// Forgets the pings, because the transport knows better.
    pub(super) fn reset_pings(&mut self) {
        self.pings = Pings::default();
    }

    /// Forgets what was known of the peer's previous connection.
    pub(super) fn connected(&mut self) {
        self.reset_pings();
        self.closing_until = Time::ZERO;
    }

    pub(super) fn has_clients(&self) -> bool {
        self.has_clients
    }

    pub(super) fn is_closing(&self, now: Time) -> bool {
        now < self.closing_until
    }

    /// Records the notice `id` that the peer closes, and queues its reply.
    pub(super) fn closes(&mut self, id: CallId, until: Time) {
        self.closing_until = until;
        self.unsent.push(CallRecord { id, kind: CallKind::Reply { status: 0 }, payload: Bytes::new() });
    }

    /// Ends the calls whose deadline is not after `now`. Also returns the next deadline.
    pub(super) fn end_due(&mut self, now: Time) -> (Vec<Caller>, Time) {
        let congested_at = self.congested_at;
        let deadline = |call: &Call| call.wait.deadline(congested_at);
        let due: Vec<_> = self.calls.iter().filter(|(_, call)| deadline(call) <= now).map(|(at, _)| *at).collect();
        let ended = due.into_iter().filter_map(|number| self.end(number)).collect();
        (ended, self.calls.values().map(deadline).fold(NEVER, Time::min))
    }

    /// Ends the calls whose request was sent.
    pub(super) fn end_sent(&mut self) -> Vec<Caller> {
        let first_unsent = self.unsent.iter().find(|record| matches!(record.kind, CallKind::Request { .. }));
        let end = first_unsent.map_or(u64::MAX, |request| request.id.number);
        let sent: Vec<_> = self.calls.range(..end).map(|(number, _)| *number).collect();
        sent.into_iter().filter_map(|number| self.end(number)).collect()
    }

    /// Counts a request of the peer until [`Peer::reply`]. Returns whether it is within the limits.
    pub(super) fn admit(&mut self, service: u8, bytes: usize) -> bool {
        self.has_clients |= service == Service::Client as u8;
        self.served += 1;
        self.served_bytes += bytes;
        self.served <= CALLS_MAX && self.served_bytes <= BYTES_MAX
    }

    /// Returns whether a request may begin at once. If not, it should [wait](Self::wait_for_turn).
    pub(super) fn take_turn(&mut self, now: Time, access: Access) -> bool {
        self.turns[access as usize].take(now, self.backlog.is_link_full())
    }

    pub(super) fn wait_for_turn(&mut self, access: Access, turn: Turn, until: Time) {
        self.turns[access as usize].wait(turn, until);
    }

    /// See [`Turns::decide`].
    pub(super) fn decide_turns(&mut self, now: Time, decided: &mut Vec<(Turn, bool)>) {
        self.turns.iter_mut().for_each(|turns| turns.decide(now, self.backlog.is_link_full(), decided));
    }

    /// Whether replies or requests wait for the link.
    pub(super) fn is_waiting(&self) -> bool {
        self.backlog.bytes() > 0 || self.turns.iter().any(Turns::has_waiting)
    }

    /// Queues the reply to an admitted request, which may have had a turn. One that would take the unsent replies
    /// beyond `unsent_bytes_max` is replaced by an error.
    pub(super) fn reply(
        &mut self,
        id: CallId,
        request_bytes: usize,
        turn: Option<Access>,
        outcome: Result<Bytes, CallError>,
        unsent_bytes_max: usize,
    ) {
        self.served -= 1;
        self.served_bytes -= request_bytes;
        if let Some(access) = turn {
            self.turns[access as usize].replied(outcome.as_ref().map_or(0, Bytes::len));
        }
        let room = unsent_bytes_max.saturating_sub(self.unsent_reply_bytes + self.backlog.bytes());
        let (status, payload) = match outcome {
            Ok(payload) if payload.len() <= room => (0, payload),
            Ok(_) => {
                self.replaced_replies += 1;
                (CallError::Unanswered.status(), Bytes::new())
            }
            Err(error) => (error.status(), Bytes::new()),
        };
        self.unsent_reply_bytes += payload.len();
        self.unsent.push(CallRecord { id, kind: CallKind::Reply { status }, payload });
    }

    pub(super) fn take_unsent(&mut self) -> Vec<CallRecord> {
        self.unsent_reply_bytes = 0;
        std::mem::take(&mut self.unsent)
    }
}
