//! Maintains a step worker's liveness index, and passes peer events to the indexed replicas at a bounded rate.
//!
//! Invariants: a replica is queued at most once, so peers cannot grow the queue beyond the number of replicas. Peer
//! events are hints that a woken replica verifies itself: they may be late, duplicated or stale, and nothing waits for
//! them.

use crate::mailbox::PeerEvent;
use crate::net::failure_detector::gone_of;
use crate::net::origin::stored_notice;
use crate::replica::Replica;
use crate::replica::liveness::{LivenessEntry, PeerRole, UnknownHost};
use crate::state::peers::hosts_of;
use crate::step::StepWorker;
use crate::step::liveness_index::LivenessIndex;
use crate::step::table::PREFETCH_AHEAD;
use crate::util::SlotRef;
use ahash::AHashMap;
use longboat_raft::{GroupId, HostId, ReplicaId, Role, Time, plant, sometimes};
use longboat_transport::wire::{HOST_ITEMS_MAX, HostMessage, Incoming, QuiescedGroup, Side, Starts, StoppedReplica};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// The replicas that a worker wakes per millisecond: enough to share frames and syncs, without starving active groups.
const WAKES_PER_MILLI: usize = 64;
const MILLI: u64 = 1_000_000;

/// Why a replica is woken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WakeReason {
    /// The leader's host is suspected. If that host is reachable again before this replica's turn, the replica stays
    /// quiesced. The next heartbeat sums find any replicas whose state differs.
    Suspected(HostId),
    /// The leader's host has restarted, so that replica no longer leads.
    Restarted(HostId),
    /// A member's host is suspected or reachable again. Ready handling tells the core.
    Member,
    /// A peer disagrees about the replica's state.
    Differs,
    /// A member has stopped, as of this start count.
    Gone(ReplicaId, Starts),
}

impl WakeReason {
    /// Merges `other` into this reason if possible, and returns whether it did.
    fn absorbs(&mut self, other: Self) -> bool {
        match (self, other) {
            (Self::Gone(replica, as_of), Self::Gone(other, later)) if *replica == other => {
                *as_of = later.max(*as_of);
                true
            }
            (this, other) => *this == other,
        }
    }
}

/// The replicas to wake, in order. Each appears once with all its reasons, since its leader may change before its turn.
/// The reasons concern its members, so they are few.
#[derive(Default)]
struct Queue {
    turns: VecDeque<SlotRef>,
    reasons: AHashMap<SlotRef, SmallVec<WakeReason, 1>>,
}

impl Queue {
    fn is_empty(&self) -> bool {
        self.turns.is_empty()
    }

    fn push(&mut self, at: SlotRef, why: WakeReason) {
        let reasons = self.reasons.entry(at).or_insert_with(|| {
            self.turns.push_back(at);
            SmallVec::new()
        });
        if !reasons.iter_mut().any(|noted| noted.absorbs(why)) {
            reasons.push(why);
        }
    }

    fn pop(&mut self) -> Option<(SlotRef, SmallVec<WakeReason, 1>)> {
        let Some(at) = self.turns.pop_front() else {
            // Frees the capacity, which may be tens of thousands of entries.
            *self = Self::default();
            return None;
        };
        Some((at, self.reasons.remove(&at).expect("a queued replica has a wake reason")))
    }
}

/// A worker's pending wakeups.
#[derive(Default)]
pub(super) struct Wakeups {
    index: LivenessIndex,
    queue: Queue,
    /// When the next replicas may be woken.
    at: Time,
}

impl Wakeups {
    /// When the next wakeup is due.
    pub(super) fn next(&self) -> Option<Time> {
        (!self.queue.is_empty()).then_some(self.at)
    }
}

impl StepWorker {
    pub(super) fn on_peer_event(&mut self, now: Time, news: PeerEvent) {
        match news {
            PeerEvent::Suspected(host) => {
                for (side, why) in [(Side::Followed, WakeReason::Suspected(host)), (Side::Led, WakeReason::Member)] {
                    // Wake only the replicas whose own election timeout has passed. Those with a longer timeout get a
                    // later event, and must not delay the others.
                    let slots = self.wakeups.index.slots(host, side, u64::MAX);
                    self.wake_later(slots.filter(|slot| self.suspects(*slot, host)).collect(), why);
                }
            }
            PeerEvent::Reachable(host) => self.wake_side(host, Side::Led, WakeReason::Member),
            PeerEvent::Restarted(host) => {
                self.wake_side(host, Side::Followed, WakeReason::Restarted(host));
                self.wake_side(host, Side::Led, WakeReason::Differs);
            }
            PeerEvent::ReadCheck { from, check, followed } => {
                self.cx.outbound.push_host_message(from, &HostMessage::ReadReply(check, followed));
            }
            PeerEvent::ReadReply { from, number, followed } => self.on_read_reply(now, from, number, followed),
            PeerEvent::Started(host) => {
                let missing = self.wakeups.index.missing(host).collect();
                self.wake_later(missing, WakeReason::Differs);
            }
            PeerEvent::List { to, led, followed, turn } => {
                self.list(to, Side::Led, led, turn);
                self.list(to, Side::Followed, followed, turn);
            }
            PeerEvent::Check(from, side, list) => self.check(from, side, &list),
            PeerEvent::Differing(groups) => {
                let slots: Vec<u32> = groups.iter().filter_map(|group| self.table.find(*group)).collect();
                self.wake_later(slots, WakeReason::Differs);
            }
            PeerEvent::Origins(from, list) => list.iter().for_each(|notice| self.on_origin_notice(now, from, notice)),
            PeerEvent::Gone(from, list) => {
                for gone in &*list {
                    self.on_replica_stopped(now, from, gone);
                }
            }
        }
    }

    fn suspects(&self, slot: u32, host: HostId) -> bool {
        self.table.get(slot).is_some_and(|replica| replica.suspects(&self.host.peers, host))
    }

    fn wake_side(&mut self, host: HostId, side: Side, why: WakeReason) {
        let slots = self.wakeups.index.slots(host, side, u64::MAX).collect();
        self.wake_later(slots, why);
    }

    /// Passes a peer's reply to the replicas whose reads wait for it. See `net::read_checks`.
    fn on_read_reply(&mut self, now: Time, from: HostId, number: u64, followed: u64) {
        let agrees = self.host.peers.known(from).is_some_and(|peer| peer.led.total().sum == followed);
        loop {
            let mut answered = SmallVec::<SlotRef, PREFETCH_AHEAD>::new();
            while answered.len() < PREFETCH_AHEAD
                && let Some(at) = self.cx.outbound.read_checks.next_answered(from, number)
            {
                // Another host's reply has usually completed the quorum already.
                if self.table.get(at.slot).is_some_and(Replica::has_unconfirmed_reads) {
                    answered.push(at);
                }
            }
            if answered.is_empty() {
                return;
            }
            let slots = answered.iter().map(|at| at.slot);
            self.table.prefetch(slots.clone());
            self.table.each(slots, Replica::prefetch_reads);
            for &at in &answered {
                if self.table.replica_at(at).is_some() {
                    self.guarded(at.slot, |w| w.decide_reads(now, at.slot, (from, number), agrees));
                }
            }
        }
    }

    fn decide_reads(&mut self, now: Time, slot: u32, (from, number): (HostId, u64), agrees: bool) {
        if self.table.replica(slot).on_read_reply(now, from, number, agrees) {
            self.serve_reads(now, slot);
        }
    }

    fn wake_later(&mut self, slots: Vec<u32>, why: WakeReason) {
        for slot in slots {
            self.wakeups.queue.push(self.table.slot_ref(slot), why);
        }
    }

    fn on_replica_stopped(&mut self, now: Time, from: HostId, gone: &StoppedReplica) {
        let Some(slot) = self.table.find(gone.group) else { return };
        let replica = self.table.replica(slot);
        if replica.shared.epoch() < gone.epoch && replica.config.replica == gone.replica {
            return self.on_superseded(now, slot, from, gone.epoch);
        }
        let lives_there = replica.host_of(gone.replica) == Some(from);
        if replica.shared.epoch() == gone.epoch && lives_there {
            self.wake_later(vec![slot], WakeReason::Gone(gone.replica, gone.as_of));
        }
    }

    /// Sends a peer the quiesced groups in these buckets. If there are too many, `turn` selects a part.
    fn list(&mut self, to: HostId, side: Side, mask: u64, turn: u64) {
        let slots: Vec<u32> = self.wakeups.index.slots(to, side, mask).collect();
        if slots.is_empty() {
            return;
        }
        let parts = slots.len().div_ceil(HOST_ITEMS_MAX);
        let from = (turn % parts as u64) as usize * HOST_ITEMS_MAX;
        let told = |slot: &u32| {
            let quiesced = self.table.get(*slot)?.liveness.as_deref()?;
            quiesced.summary_for(to).filter(|t| t.0 == side).map(|t| t.1)
        };
        let list: Vec<QuiescedGroup> = slots[from..].iter().take(HOST_ITEMS_MAX).filter_map(told).collect();
        self.cx.outbound.send_to_host(to, &HostMessage::Quiesced(side, list));
    }

    /// Compares a peer's quiesced groups with the local groups, and wakes the differing groups on both hosts.
    fn check(&mut self, from: HostId, side: Side, list: &[QuiescedGroup]) {
        let mut differing: Vec<GroupId> = Vec::new();
        for theirs in list {
            let Some(slot) = self.table.find(theirs.group) else { continue };
            let replica = self.table.replica(slot);
            // A leader that is still negotiating with the member will soon agree with it, or wake it.
            let is_offering = || replica.core.awaits_first_answers() && !replica.core.is_absent(theirs.member);
            let asking = side == Side::Followed
                && replica.core.role() == Role::Leader
                && replica.core.term() == theirs.term
                && (replica.core.is_quiescing() || is_offering());
            let ours = replica.liveness.as_deref().and_then(|s| s.summary_for(from));
            let equal = ours.is_some_and(|(our_side, ours)| our_side != side && ours == *theirs);
            if !equal && !asking {
                differing.push(theirs.group);
                self.wake_later(vec![slot], WakeReason::Differs);
            }
        }
        if !differing.is_empty() {
            sometimes!("woken-by-a-digest");
            tracing::debug!(host = %from, groups = differing.len(), "quiesced groups differ from the peer's");
            self.cx.outbound.send_to_host(from, &HostMessage::Differing(differing));
        }
    }

    pub(super) fn wake_due(&mut self, now: Time) {
        if self.wakeups.queue.is_empty() || now < self.wakeups.at {
            return;
        }
        self.wakeups.at = now.plus_nanos(MILLI);
        for _ in 0..WAKES_PER_MILLI {
            let Some((at, reasons)) = self.wakeups.queue.pop() else { return };
            reasons.into_iter().for_each(|why| self.wake_for(now, at, why));
        }
    }

    fn wake_for(&mut self, now: Time, at: SlotRef, why: WakeReason) {
        if let WakeReason::Suspected(host) = why
            && !self.suspects(at.slot, host)
        {
            return;
        }
        let Some(replica) = self.table.replica_at(at) else { return };
        match why {
            WakeReason::Suspected(host) | WakeReason::Restarted(host) => {
                // The leader may have changed meanwhile.
                if replica.core.leader().and_then(|l| replica.host_of(l)) == Some(host) {
                    sometimes!(matches!(why, WakeReason::Restarted(_)), "leaders-host-started-anew");
                    replica.core.suspect_leader(now);
                }
            }
            WakeReason::Member => {}
            WakeReason::Differs => replica.core.wake(now),
            WakeReason::Gone(gone, as_of) => {
                sometimes!("told-that-a-replica-is-gone");
                replica.on_replica_stopped(now, gone, as_of);
            }
        }
        self.table.activate(at.slot);
    }

    /// Updates the index and the sums after ready handling, before the round's messages leave.
    #[inline(never)]
    pub(super) fn update_liveness_index(&mut self, now: Time, slot: u32) {
        let replica = self.table.replica(slot);
        let leads = replica.core.role() == Role::Leader;
        self.handover.count_leader(&self.host, replica, leads);
        let fresh = match replica.liveness_entry(&self.host.peers) {
            Ok(fresh) => fresh,
            Err(UnknownHost) => {
                // Wake the replica: without knowing the member's host, the heartbeat checksums could never reveal a
                // disagreement with that member.
                replica.core.wake(now);
                self.table.activate(slot);
                None
            }
        };
        let replica = self.table.replica(slot);
        let change = replica.flow.set_quiesced(replica.core.is_quiesced());
        self.host.peers.count_quiesced(change);
        if change > 0 {
            replica.shrink();
            self.backpressure.charge(now, &self.host.budgets, replica);
        }
        if replica.liveness.as_deref() == fresh.as_ref() {
            return;
        }
        if let Some(stale) = std::mem::replace(&mut replica.liveness, fresh.clone().map(Box::new)) {
            self.wakeups.index.remove(slot, &stale);
        }
        if let Some(fresh) = fresh {
            self.wakeups.index.insert(&self.host.peers, slot, &fresh);
            self.wake_if_suspected(slot, &fresh);
        }
    }

    /// A suspicion event reaches only the replicas already indexed. A follower that was still waiting for its disk
    /// would miss it, and follow a dead leader forever. The peer is marked before the event is sent, so either the mark
    /// is seen here or the event finds this replica in the index.
    fn wake_if_suspected(&mut self, slot: u32, quiesced: &LivenessEntry) {
        for (host, _) in quiesced.roles.iter().filter(|(_, role)| *role == PeerRole::Follows) {
            if self.suspects(slot, *host) {
                self.wake_later(vec![slot], WakeReason::Suspected(*host));
            }
        }
    }

    /// Handles a message for a group that does not run here.
    pub(super) fn on_unknown_group(&mut self, from: HostId, incoming: &Incoming) {
        self.host.hooks.stray_message(from, incoming.group);
        if let Some(notice) = stored_notice(&self.host, incoming.group, incoming.history) {
            self.cx.outbound.push_origin(from, notice);
        }
        if let Some(gone) = gone_of(&self.host, incoming) {
            self.cx.outbound.push_gone(from, gone);
        }
    }

    /// Removes an unloaded replica from the index.
    pub(super) fn unindex(&mut self, replica: &mut Replica) {
        self.host.peers.count_quiesced(replica.flow.set_quiesced(false));
        if let Some(entry) = replica.liveness.take() {
            self.wakeups.index.remove(replica.at().slot, &entry);
        }
    }

    /// Notifies the hosts of a stopped replica's peers at the end of the round.
    pub(super) fn announce_stop(&mut self, replica: &Replica) {
        if plant::is("gone-notice-dropped") {
            return;
        }
        let (group, epoch) = (replica.config.group, replica.history.epoch());
        let gone = StoppedReplica { group, epoch, replica: replica.config.replica, as_of: self.host.starts() };
        for host in hosts_of(self.host.config.host, replica.core.membership()) {
            self.cx.outbound.push_gone(host, gone);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_replica_is_queued_twice_and_no_reason_is_lost() {
        let at = |slot: u32| SlotRef { slot, generation: 1 };
        let as_of = |count| Starts { incarnation: 1, count };
        let mut queue = Queue::default();
        for turn in 0..1000 {
            for slot in 0..3 {
                queue.push(at(slot), WakeReason::Differs);
                queue.push(at(slot), WakeReason::Suspected(HostId(2)));
                queue.push(at(slot), WakeReason::Gone(ReplicaId(7), as_of(turn)));
            }
        }
        assert_eq!((queue.turns.len(), queue.reasons.len()), (3, 3));
        for slot in 0..3 {
            let (turn, reasons) = queue.pop().expect("queued");
            assert_eq!(turn, at(slot), "replicas wake in FIFO order");
            let newest = WakeReason::Gone(ReplicaId(7), as_of(999));
            assert_eq!(reasons[..], [WakeReason::Differs, WakeReason::Suspected(HostId(2)), newest]);
        }
        assert!(queue.pop().is_none() && queue.is_empty());
        // A woken replica can be queued again, and a reused slot counts as a different replica.
        queue.push(at(1), WakeReason::Differs);
        queue.push(SlotRef { slot: 1, generation: 2 }, WakeReason::Differs);
        assert_eq!(queue.turns.len(), 2);
    }
}
