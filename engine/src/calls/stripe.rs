//! The calls to and from some of a host's peers, under one lock, and the sending of their records.
//!
//! Invariant: a peer's requests are numbered in the order in which they are sent.

use super::peer::{Caller, Peer, Wait};
use super::peers::Peers;
use super::pings::{PING_NANOS, PING_SERVICE};
use super::reply_memory::ReplyMemory;
use super::turns::Turn;
use super::{CallError, Service};
use crate::util::NEVER;
use bytes::Bytes;
use longboat_raft::{HostId, StoreId, Time};
use longboat_transport::wire::{CallId, CallKind, CallRecord};
use longboat_transport::{Lane, Sent, Transport};
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

/// A frame is finished at this size. Limited frames let the transport accept only part of a backlog, and let Raft
/// appends be sent in between.
const FRAME_BYTES: usize = 1 << 20;
/// The minimum interval between scans for expired calls, and between attempts to send a reply.
const TICK_NANOS: u64 = 10_000_000;
/// The minimum interval between two warnings about replies that were not sent.
const WARNING_NANOS: u64 = 30_000_000_000;

/// Aligned, so that two locks share no cache line.
#[repr(align(64))]
pub(super) struct Stripe {
    /// The call ID of pings: this host's store ID and incarnation, with the call number 0, which no real call uses.
    ping_id: CallId,
    /// Whether any peer was unreachable at the last ping.
    has_silent: AtomicBool,
    /// `None` once the host has closed.
    state: Mutex<Option<State>>,
}

#[derive(Default)]
struct State {
    /// The last number given to a call.
    number: u64,
    peers: Peers,
    /// When to scan for expired calls.
    expire_at: Option<Time>,
    /// When to ping the peers that have not replied.
    ping_at: Option<Time>,
    /// When to offer the refused replies to the transport again.
    resend_at: Time,
    warn_at: Time,
    memory: ReplyMemory,
    /// The peer whose waiting requests are considered first. It rotates, so that all peers get a fair share of the
    /// reply memory.
    first_in_turn: HostId,
}

impl Stripe {
    pub(super) fn new(store: StoreId, incarnation: u64, memory: ReplyMemory) -> Self {
        Self {
            ping_id: CallId { store, incarnation, number: 0 },
            has_silent: AtomicBool::new(false),
            state: Mutex::new(Some(State { memory, ..State::default() })),
        }
    }

    fn with<T>(&self, f: impl FnOnce(&mut State) -> T) -> Option<T> {
        self.state.lock().as_mut().map(f)
    }

    /// Locks the calls of a peer. Returns `None` once the host has closed.
    pub(super) fn with_peer<T>(&self, host: HostId, f: impl FnOnce(&mut Peer) -> T) -> Option<T> {
        self.with(|state| f(state.peers.get_or_add(host)))
    }

    /// Like `with_peer`, but also returns `None` if there has been no call to or from the peer.
    pub(super) fn with_known<T>(&self, host: HostId, f: impl FnOnce(&mut Peer) -> T) -> Option<T> {
        self.with(|state| state.peers.get_mut(host).map(f))?
    }

    /// Like `with_known`, but also passes the reply memory that all peers share.
    pub(super) fn with_memory<T>(&self, host: HostId, f: impl FnOnce(&mut Peer, &mut ReplyMemory) -> T) -> Option<T> {
        self.with(|state| state.peers.get_mut(host).map(|peer| f(peer, &mut state.memory)))?
    }

    /// Whether this incarnation of the host made the call.
    pub(super) fn has_made(&self, id: CallId) -> bool {
        CallId { number: 0, ..id } == self.ping_id
    }

    pub(super) fn is_silent(&self, host: HostId) -> bool {
        self.has_silent.load(Ordering::Relaxed) && self.with_known(host, |peer| peer.is_silent()) == Some(true)
    }

    /// The peers whose clients use this host.
    pub(super) fn users(&self) -> Vec<HostId> {
        self.with(|state| state.peers.all().filter(|(_, peer)| peer.has_clients()).map(|(host, _)| host).collect())
            .unwrap_or_default()
    }

    /// Queues a request.
    pub(super) fn call(
        &self,
        to: HostId,
        service: Service,
        payload: Bytes,
        caller: &Caller,
        wait: Wait,
    ) -> Result<(), CallError> {
        let (now, deadline) = (wait.made_at, wait.overdue_at());
        let queue = |state: &mut State| {
            state.number += 1;
            let id = CallId { number: state.number, ..self.ping_id };
            let kind = CallKind::Request { service: service as u8, timeout_nanos: wait.timeout_nanos };
            state.expire_at = Some(state.expire_at.map_or(deadline, |at| at.min(deadline)));
            let peer = state.peers.get_or_add(to);
            if service == Service::Client && peer.is_closing(now) {
                return Err(CallError::Unreachable);
            }
            peer.call(CallRecord { id, kind, payload }, caller, wait)?;
            if wait.is_watched {
                state.ping_at.get_or_insert(now.plus_nanos(PING_NANOS));
            }
            Ok(())
        };
        self.with(queue).unwrap_or(Err(CallError::Closed))
    }

    pub(super) fn request_ping(&self, to: HostId, now: Time) {
        self.with(|state| {
            state.peers.get_or_add(to).request_ping();
            state.ping_at.get_or_insert(now.plus_nanos(PING_NANOS));
        });
    }

    /// Pings the peers that have not replied, if a ping is due. Fails the watched calls to unreachable peers.
    pub(super) fn ping(&self, now: Time, transport: &dyn Transport, suspected: impl FnOnce() -> Vec<HostId>) {
        if self.with(|state| state.ping_at.take_if(|at| *at <= now)).flatten().is_none() {
            return;
        }
        let suspected = suspected();
        let (mut pinged, mut ended) = (Vec::new(), Vec::new());
        self.with(|state| {
            state.peers.visit_all(|host, peer| {
                pinged.extend(peer.tick(suspected.contains(&host), &mut ended).then_some(host));
            });
            self.has_silent.store(state.peers.all().any(|(_, peer)| peer.is_silent()), Ordering::Relaxed);
            if !pinged.is_empty() || state.peers.all().any(|(_, peer)| peer.has_watched_calls()) {
                state.ping_at = Some(now.plus_nanos(PING_NANOS));
            }
        });
        let ping = CallKind::Request { service: PING_SERVICE, timeout_nanos: 0 };
        for to in pinged {
            if send_control(transport, to, self.ping_id, ping) == Sent::Unreachable {
                self.with_known(to, Peer::ping_refused);
            }
        }
        fail(ended, CallError::Disconnected);
    }

    /// Fails the calls that have waited until their `limit`, and sends probes for the calls that have passed their
    /// timeout.
    pub(super) fn expire(&self, now: Time) {
        let mut callers = Vec::new();
        self.with(|state| {
            if state.expire_at.is_some_and(|at| at <= now) {
                let mut next = NEVER;
                state.peers.visit_all(|_, peer| {
                    callers.extend(peer.end_where(|_, wait| wait.limit <= now));
                    next = next.min(peer.probe(now, self.ping_id));
                });
                state.expire_at = (next != NEVER).then(|| next.max(now.plus_nanos(TICK_NANOS)));
            }
        });
        fail(callers, CallError::Timeout);
    }

    /// Sends what is queued, and passes the records for the host `own` to `deliver`. Returns when the next round is
    /// due.
    pub(super) fn flush(
        &self,
        now: Time,
        transport: &dyn Transport,
        own: HostId,
        deliver: impl Fn(Vec<CallRecord>),
    ) -> Option<Time> {
        self.resend_replies(now, transport);
        let take = |state: &mut State| {
            let mut unsent = Vec::new();
            state.peers.visit_active(HostId(0), |host, peer| {
                unsent.extend(Some((host, peer.take_unsent())).filter(|(_, records)| !records.is_empty()));
            });
            unsent
        };
        for (to, records) in self.with(take)? {
            if to == own {
                deliver(records);
            } else {
                frames(&records).for_each(|records| self.send(now, transport, to, records));
            }
        }
        self.decide_turns(now, transport);
        self.with(|state| {
            state.peers.settle();
            let resend = state.peers.active().any(|(_, peer)| peer.is_waiting()).then_some(state.resend_at);
            [resend, state.expire_at, state.ping_at].into_iter().flatten().min()
        })?
    }

    /// Sends one frame. If the transport refuses the frame, the requests in it fail, and the replies in it are kept in
    /// the backlog for a retry.
    fn send(&self, now: Time, transport: &dyn Transport, to: HostId, records: &[CallRecord]) {
        let frame = CallRecord::encode(records);
        let sent = transport.send(to, Lane::Bulk, std::slice::from_ref(&frame));
        let error = match sent {
            Sent::Queued => return,
            Sent::Full => CallError::Busy,
            Sent::Unreachable => CallError::Unreachable,
        };
        let (requests, replies): (Vec<_>, Vec<_>) =
            records.iter().cloned().partition(|record| matches!(record.kind, CallKind::Request { .. }));
        fail(requests.iter().filter_map(|request| self.with_known(to, |peer| peer.end(request.id.number))?), error);
        if !replies.is_empty() {
            let frame = if requests.is_empty() { frame } else { CallRecord::encode(&replies) };
            let numbers = replies.iter().map(|reply| reply.id.number).collect();
            self.with_peer(to, |peer| peer.backlog.push(now, frame, numbers, sent));
        }
    }

    fn resend_replies(&self, now: Time, transport: &dyn Transport) {
        let due = |state: &mut State| {
            (state.resend_at <= now).then(|| {
                state.resend_at = now.plus_nanos(TICK_NANOS);
                let waiting = state.peers.active().filter(|(_, peer)| peer.backlog.bytes() > 0);
                waiting.map(|(host, _)| host).collect::<Vec<_>>()
            })
        };
        for to in self.with(due).flatten().into_iter().flatten() {
            while let Some(frame) = self.with(|state| state.peers.get(to)?.backlog.first()).flatten() {
                let sent = transport.send(to, Lane::Bulk, &[frame]);
                let dropped = self.with_peer(to, |peer| peer.backlog.attempted(now, sent));
                match (sent, dropped.unwrap_or(0)) {
                    (Sent::Queued, _) => continue,
                    (_, 0) => {}
                    (Sent::Full, frames) => tracing::warn!(host = %to, frames, "dropped replies: the link takes none"),
                    (_, frames) => tracing::debug!(host = %to, frames, "dropped replies: the host is not connected"),
                }
                break;
            }
        }
    }

    /// Begins or refuses the requests that wait for their turn, and logs a warning about replies that were replaced by
    /// errors.
    fn decide_turns(&self, now: Time, transport: &dyn Transport) {
        let (mut decided, mut replaced) = (Vec::new(), Vec::new());
        let in_links = transport.buffered_bytes_in_all();
        self.with(|state| {
            state.memory.recount(in_links, state.peers.active().map(|(_, peer)| peer.usage()));
            state.peers.visit_active(state.first_in_turn, |host, peer| {
                let earlier = decided.len();
                peer.decide_turns(now, &mut state.memory, &mut decided);
                if decided[earlier..].iter().any(|(_, may_begin)| *may_begin) {
                    state.first_in_turn = HostId(host.0.wrapping_add(1));
                }
                if peer.replaced_replies > 0 && state.warn_at <= now {
                    state.warn_at = now.plus_nanos(WARNING_NANOS);
                    replaced.push((host, std::mem::take(&mut peer.replaced_replies)));
                }
            });
        });
        decided.into_iter().for_each(decide_turn);
        for (host, replies) in replaced {
            tracing::warn!(%host, replies, "too many replies wait for the link; sent errors in place of further ones");
        }
    }

    /// The size of the replies that wait for each peer that has any.
    pub(super) fn reply_bytes(&self) -> Vec<(HostId, usize)> {
        let list = |state: &mut State| {
            state
                .peers
                .active()
                .map(|(host, peer)| (host, peer.reply_bytes()))
                .filter(|(_, bytes)| *bytes > 0)
                .collect()
        };
        self.with(list).unwrap_or_default()
    }

    /// Drops all state of a peer that will never return under this ID. Later replies to it are discarded.
    pub(super) fn forget(&self, host: HostId) {
        let Some(mut peer) = self.with(|state| state.peers.remove(host)).flatten() else { return };
        fail(peer.end_where(|_, _| true), CallError::Disconnected);
        peer.refuse_turns().into_iter().for_each(decide_turn);
    }

    /// Fails all calls, including any that are made later.
    pub(super) fn close(&self) {
        let Some(mut state) = self.state.lock().take() else { return };
        state.peers.visit_all(|_, peer| {
            fail(peer.end_where(|_, _| true), CallError::Closed);
            peer.refuse_turns().into_iter().for_each(decide_turn);
        });
    }
}

fn decide_turn((turn, may_begin): (Turn, bool)) {
    turn.complete(0, std::iter::once(Ok(may_begin)));
}

pub(super) fn fail(callers: impl IntoIterator<Item = Caller>, error: CallError) {
    callers.into_iter().for_each(|caller| caller.resolve(Err(error)));
}

/// Sends a ping or its reply on the control lane, where queued bulk traffic does not delay it.
pub(super) fn send_control(transport: &dyn Transport, to: HostId, id: CallId, kind: CallKind) -> Sent {
    transport.send(to, Lane::Control, &[CallRecord::encode(&[CallRecord { id, kind, payload: Bytes::new() }])])
}

/// Divides records into frames.
fn frames(mut records: &[CallRecord]) -> impl Iterator<Item = &[CallRecord]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let is_full = |record: &CallRecord| {
            bytes += record.encoded_len();
            bytes >= FRAME_BYTES
        };
        let count = records.iter().position(is_full).map_or(records.len(), |last| last + 1);
        records.split_off(..count).filter(|frame| !frame.is_empty())
    })
}
