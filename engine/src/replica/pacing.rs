//! Sends a leader's flow-controlled (*paced*) appends through the append queue of each member's host, and throttles the
//! leader's proposals while such a host catches up.
//!
//! Invariant: after ready handling, a replica occupies space in a peer's send window only for appends that it expects
//! to be acknowledged, and is in a peer's queue only if it has entries to send to the member there. Dropping the
//! replica releases both.

use crate::group::reason;
use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::replica::debt::Debt;
use crate::state::flow::append_queue::{AppendQueue, Position};
use crate::state::flow::append_window::AppendId;
use crate::state::peers::Peer;
use crate::util::NEVER;
use longboat_raft::{Demand, Index, Output, Progress, ReplicaId, Time};
use smallvec::SmallVec;
use std::sync::Arc;

/// The members that wait for paced appends, have some in flight, or have not been sent all committed entries.
pub(super) type PacedMembers = SmallVec<PacedMember, 2>;

pub(super) struct PacedMember {
    id: ReplicaId,
    peer: Arc<Peer>,
    position: Position,
    /// The last index of each append in the window, oldest first.
    in_flight: SmallVec<(Index, AppendId), 4>,
    debt: Option<Box<Debt>>,
    /// The bytes that the member's host had acknowledged for all groups, when this replica last checked.
    delivered_bytes: u64,
}

impl Drop for PacedMember {
    fn drop(&mut self) {
        let mut queue = self.peer.appends.lock();
        queue.leave(&mut self.position);
        self.in_flight.iter().for_each(|&(_, id)| queue.window.abandon(id));
    }
}

impl Replica {
    /// Whether this replica has paced members, so that an acknowledgement may free space in a peer's send window.
    pub(crate) fn is_pacing(&self) -> bool {
        self.paced.is_some()
    }

    /// Sends the paced appends whose turn has come, and adds the reads for them to `out`. Returns whether more can be
    /// sent in another pass.
    pub(super) fn pace(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        (self.is_pacing() || self.core.demanding().next().is_some()) && self.pace_members(cx, now, out)
    }

    #[inline(never)]
    fn pace_members(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        let mut paced = self.paced.take();
        for (id, host) in self.core.demanding().filter_map(|id| Some((id, self.host_of(id)?))) {
            let members = paced.get_or_insert_default();
            if members.iter().all(|member| member.id != id) {
                let (peer, position) = (cx.io.host.peers.peer(host), Position::new(self.shared.worker(), self.at));
                members.push(PacedMember {
                    id,
                    peer,
                    position,
                    in_flight: SmallVec::new(),
                    debt: None,
                    delivered_bytes: 0,
                });
            }
        }
        let Some(mut members) = paced else { return false };
        let mut again = false;
        members.retain_mut(|member| {
            let peer = Arc::clone(&member.peer);
            let mut queue = peer.appends.lock();
            self.release_appends(now, member, &mut queue);
            again |= self.serve_demand(cx, now, member, &mut queue, out);
            drop(queue);
            self.update_debt(cx, now, member);
            cx.outbound.watch(&peer);
            member.position.is_queued() || !member.in_flight.is_empty() || member.debt.is_some()
        });
        self.paced = Some(members).filter(|members| !members.is_empty());
        again
    }

    fn update_debt(&self, cx: &StepContext, now: Time, member: &mut PacedMember) {
        let log_bytes = self.sending.log_bytes();
        if member.debt.is_none() && member.position.is_queued() && Debt::is_owed(&self.core, member.id) {
            let matched = self.core.progress(member.id).map_or(Index::ZERO, Progress::matched);
            member.debt =
                Some(Box::new(Debt::new(&cx.io.host, &member.peer, log_bytes, self.core.last().index, matched)));
        }
        member.debt.take_if(|debt| !debt.update(now, &self.core, member.id, log_bytes));
    }

    /// When proposals may next be appended and how many bytes, if they are slowed for a voter that is catching up.
    pub(super) fn turn(&self) -> Option<(Time, usize)> {
        self.paced.as_ref()?.iter().filter_map(|member| member.debt.as_ref()?.turn()).max()
    }

    /// The bytes that may be taken from the client queue now. If the result is zero, the queue is drained again in the
    /// next turn.
    pub(super) fn take_turn(&mut self, now: Time) -> usize {
        let Some((at, bytes)) = self.turn() else { return usize::MAX };
        if std::mem::take(&mut self.flow.has_turn) {
            return bytes;
        }
        self.flow.awaits_turn |= at > now;
        if self.flow.awaits_turn { 0 } else { bytes }
    }

    /// When the proposals that wait for a turn need ready handling.
    pub(super) fn turn_deadline(&self) -> Time {
        if !self.flow.awaits_turn {
            return NEVER;
        }
        self.turn().map_or(Time::ZERO, |(at, _)| at).min(self.forwards_overdue_at())
    }

    /// Lets the client queue be drained if its turn has come.
    pub(super) fn begin_turn(&mut self, now: Time) {
        if self.flow.awaits_turn && self.turn().is_none_or(|(at, _)| at <= now) {
            (self.flow.awaits_turn, self.flow.has_turn) = (false, true);
            self.shared.ready(reason::QUEUE);
        }
    }

    /// Frees the member's appends that were acknowledged or lost.
    fn release_appends(&mut self, now: Time, member: &mut PacedMember, queue: &mut AppendQueue) {
        let progress = self.core.replicating(member.id);
        if let Some((sent_at, acked_at)) = progress.and_then(Progress::last_round_trip) {
            queue.window.note_round_trip(sent_at, acked_at);
        }
        member.in_flight.retain(|&(last, id)| {
            match progress {
                Some(progress) if last <= progress.matched() => queue.window.acknowledged(now, id),
                Some(progress) if last < progress.next() => return true,
                _ => queue.window.abandon(id),
            }
            false
        });
        let delivered_bytes = queue.window.delivered_bytes();
        if std::mem::replace(&mut member.delivered_bytes, delivered_bytes) != delivered_bytes {
            self.core.link_advanced(member.id);
        }
    }

    fn last_sent(&self, member: ReplicaId) -> Index {
        self.core.progress(member).expect("only members have a demand").next().prev()
    }

    /// Returns whether sending stopped only because the member's byte limit for this pass was reached.
    fn serve_demand(
        &mut self,
        cx: &mut StepContext,
        now: Time,
        member: &mut PacedMember,
        queue: &mut AppendQueue,
        out: &mut Output,
    ) -> bool {
        let PacedMember { id, peer, position, in_flight, debt, .. } = member;
        let mut budget = self.core.shared_config().peer_round_bytes_max;
        while let Some(demand) = self.core.demand(*id) {
            if demand == Demand::Read {
                if queue.admit_read(position, self.core.last().index.0 - self.last_sent(*id).0) {
                    out.fetches.extend(self.core.read_paced(*id, queue.window.append_bytes_max()));
                }
                return false;
            }
            if budget == 0 {
                return true;
            }
            let Some(bytes_max) = queue.admit_send(now, position, |max| self.core.demand_bytes(*id, max)) else {
                return false;
            };
            let prev = self.last_sent(*id);
            let (append, bytes) = self.core.send_paced(*id, bytes_max);
            cx.outbound.push(Some(peer.host), self.config.group, self.history, &append);
            cx.outbound.limit_frame(peer.host, queue.window.frame_bytes());
            let last = self.last_sent(*id);
            if let Some(debt) = debt {
                debt.sample(bytes as u64, last.0 - prev.0);
            }
            in_flight.push((last, queue.sent(now, position, bytes)));
            budget = budget.saturating_sub(bytes);
        }
        queue.leave(position);
        false
    }
}
