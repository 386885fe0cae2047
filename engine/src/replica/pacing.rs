//! Sends a leader's paced appends through the append queues of its members' hosts.
//!
//! Invariant: after ready handling, a replica holds room in a window only for appends that it expects to be
//! acknowledged, and is queued only for members that have a demand. Dropping it releases both.

use crate::replica::Replica;
use crate::replica::context::StepContext;
use crate::state::flow::append_queue::{AppendQueue, Position};
use crate::state::flow::append_window::AppendId;
use crate::state::peers::Peer;
use longboat_raft::{Demand, Index, Output, Progress, ReplicaId, Time};
use smallvec::SmallVec;
use std::sync::Arc;

/// The members that wait for paced appends or have some in flight.
pub(super) type PacedMembers = SmallVec<[PacedMember; 2]>;

pub(super) struct PacedMember {
    id: ReplicaId,
    peer: Arc<Peer>,
    position: Position,
    /// The last index of each append in the window, oldest first.
    in_flight: SmallVec<[(Index, AppendId); 4]>,
    /// What its host had acknowledged for all groups, when this replica last looked.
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
    /// Whether an acknowledgement may free room in a window.
    pub(crate) fn is_pacing(&self) -> bool {
        self.paced.is_some()
    }

    /// Sends the paced appends whose turn has come, and adds the reads for them to `out`. Returns whether more can be
    /// sent in another pass.
    pub(super) fn pace(&mut self, cx: &mut StepContext, now: Time, out: &mut Output) -> bool {
        let mut paced = self.paced.take();
        for (id, host) in self.core.demanding().filter_map(|id| Some((id, self.host_of(id)?))) {
            let members = paced.get_or_insert_default();
            if members.iter().all(|member| member.id != id) {
                let (peer, position) = (cx.io.host.peers.peer(host), Position::new(self.shared.worker(), self.at));
                members.push(PacedMember { id, peer, position, in_flight: SmallVec::new(), delivered_bytes: 0 });
            }
        }
        let Some(mut members) = paced else { return false };
        let mut again = false;
        members.retain(|member| {
            let peer = Arc::clone(&member.peer);
            let mut queue = peer.appends.lock();
            self.release_appends(now, member, &mut queue);
            again |= self.serve_demand(cx, now, member, &mut queue, out);
            cx.outbound.watch(&peer);
            member.position.is_queued() || !member.in_flight.is_empty()
        });
        self.paced = Some(members).filter(|members| !members.is_empty());
        again
    }

    /// Frees the member's appends that were acknowledged or lost.
    fn release_appends(&mut self, now: Time, member: &mut PacedMember, queue: &mut AppendQueue) {
        let progress = self.core.replicating(member.id);
        if let Some((sent_at, acked_at)) = progress.and_then(Progress::last_round_trip) {
            queue.window.note_round_trip(sent_at, acked_at);
        }
        member.in_flight.retain(|&mut (last, id)| {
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

    /// Returns whether it stopped only because the member has had its bytes for this pass.
    fn serve_demand(
        &mut self,
        cx: &mut StepContext,
        now: Time,
        member: &mut PacedMember,
        queue: &mut AppendQueue,
        out: &mut Output,
    ) -> bool {
        let PacedMember { id, peer, position, in_flight, .. } = member;
        let mut budget = self.core.shared_config().peer_round_bytes_max;
        while let Some(demand) = self.core.demand(*id) {
            if demand == Demand::Read {
                if queue.admit_read(position) {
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
            let (append, bytes) = self.core.send_paced(*id, bytes_max);
            cx.outbound.push(Some(peer.host), self.config.group, self.history, &append);
            cx.outbound.limit_frame(peer.host, queue.window.frame_bytes());
            let last = self.core.progress(*id).expect("only members have a demand").next().prev();
            in_flight.push((last, queue.sent(now, position, bytes)));
            budget = budget.saturating_sub(bytes);
        }
        queue.leave(position);
        false
    }
}
