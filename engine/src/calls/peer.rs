//! The calls in flight between this host and one peer, and their limits.

use super::{CallError, Service};
use crate::util::NEVER;
use bytes::Bytes;
use longboat_raft::Time;
use longboat_rsm::Completion;
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The most calls in flight per peer and direction.
const CALLS_MAX: usize = 16 << 10;
/// The most bytes of requests in flight per peer and direction, and of unsent replies per peer.
const BYTES_MAX: usize = 64 << 20;

pub(super) type Caller = Arc<Completion<Result<Bytes, CallError>>>;

struct Call {
    caller: Caller,
    deadline: Time,
    bytes: usize,
    is_client: bool,
}

#[derive(Default)]
pub(super) struct Peer {
    /// The calls to the peer that await a reply, by number.
    calls: BTreeMap<u64, Call>,
    call_bytes: usize,
    client_calls: usize,
    /// The peer's requests that handlers hold.
    served: usize,
    served_bytes: usize,
    /// The unsent requests and replies, in order.
    unsent: Vec<CallRecord>,
    unsent_reply_bytes: usize,
}

impl Peer {
    /// Queues a request, unless too many are in flight.
    pub(super) fn call(&mut self, request: CallRecord, caller: &Caller, deadline: Time) -> Result<(), CallError> {
        let bytes = request.payload.len();
        if self.calls.len() >= CALLS_MAX || self.call_bytes + bytes > BYTES_MAX {
            return Err(CallError::Busy);
        }
        let is_client = matches!(request.kind, CallKind::Request { service, .. } if service == Service::Client as u8);
        self.call_bytes += bytes;
        self.client_calls += usize::from(is_client);
        self.calls.insert(request.id.number, Call { caller: Arc::clone(caller), deadline, bytes, is_client });
        self.unsent.push(request);
        Ok(())
    }

    /// The calls to the client service that await a reply.
    pub(super) fn client_calls(&self) -> usize {
        self.client_calls
    }

    /// Ends a call, unless it has ended.
    pub(super) fn end(&mut self, number: u64) -> Option<Caller> {
        let call = self.calls.remove(&number)?;
        self.call_bytes -= call.bytes;
        self.client_calls -= usize::from(call.is_client);
        Some(call.caller)
    }

    /// Ends the calls whose deadline is not after `now`. Also returns the next deadline.
    pub(super) fn end_due(&mut self, now: Time) -> (Vec<Caller>, Time) {
        let due: Vec<_> = self.calls.iter().filter(|(_, call)| call.deadline <= now).map(|(at, _)| *at).collect();
        let ended = due.into_iter().filter_map(|number| self.end(number)).collect();
        (ended, self.calls.values().map(|call| call.deadline).fold(NEVER, Time::min))
    }

    /// Ends the calls whose request was sent.
    pub(super) fn end_sent(&mut self) -> Vec<Caller> {
        let first_unsent = self.unsent.iter().find(|record| matches!(record.kind, CallKind::Request { .. }));
        let end = first_unsent.map_or(u64::MAX, |request| request.id.number);
        let sent: Vec<_> = self.calls.range(..end).map(|(number, _)| *number).collect();
        sent.into_iter().filter_map(|number| self.end(number)).collect()
    }

    /// Counts a request of the peer until [`Peer::reply`]. Returns whether it is within the limits.
    pub(super) fn admit(&mut self, bytes: usize) -> bool {
        self.served += 1;
        self.served_bytes += bytes;
        self.served <= CALLS_MAX && self.served_bytes <= BYTES_MAX
    }

    /// Queues the reply to an admitted request. One that does not fit is replaced by an error.
    pub(super) fn reply(&mut self, id: CallId, request_bytes: usize, outcome: Result<Bytes, CallError>) {
        self.served -= 1;
        self.served_bytes -= request_bytes;
        let (status, payload) = match outcome {
            Ok(payload) if self.unsent_reply_bytes + payload.len() <= BYTES_MAX => (0, payload),
            Ok(_) => (CallError::Unanswered.status(), Bytes::new()),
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
