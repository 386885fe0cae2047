//! Bounds the elections that a step worker has in flight, so that they cannot overload the hosts and cause more.
//!
//! A replica whose election timeout has passed queues for a permit. It keeps the permit until it follows a leader, or leads
//! and has heard from every member, or for a quarter of its election timeout. So elections go as fast as the slowest peer
//! answers, and groups without a quorum retry at a fixed rate however many there are. Replicas with a waiting request go
//! first.
//!
//! Invariant: a replica that wants to campaign is queued. Entries may be stale, and are checked when their turn comes.

use crate::replica::Replica;
use crate::replica::flow::Campaign;
use crate::step::table::ReplicaTable;
use crate::util::SlotRef;
use longboat_raft::{Core, Time};
use std::collections::VecDeque;

/// The elections in flight per host. Enough to share frames and syncs; they take some tens of milliseconds of CPU.
const ELECTIONS_MAX: usize = 512;
/// A permit lasts for the election timeout divided by this.
const PERMITS_PER_TIMEOUT: u64 = 4;

pub(super) struct Elections {
    permits: usize,
    urgent: VecDeque<SlotRef>,
    waiting: VecDeque<SlotRef>,
    /// The holders of the permits, and until when.
    running: Vec<(SlotRef, Time)>,
}

impl Elections {
    /// One of `workers` equal shares of the host's bound.
    pub(super) fn new(workers: usize) -> Self {
        let permits = ELECTIONS_MAX.div_ceil(workers);
        Self { permits, urgent: VecDeque::new(), waiting: VecDeque::new(), running: Vec::new() }
    }

    /// Queues the replica after its ready handling, if it wants to campaign.
    pub(super) fn note(&mut self, replica: &mut Replica) {
        if !replica.core.wants_campaign() {
            return;
        }
        let (wanted, queue) = match replica.has_waiting_requests() {
            true => (Campaign::Urgent, &mut self.urgent),
            false => (Campaign::Queued, &mut self.waiting),
        };
        if replica.flow.queue_campaign(wanted) {
            queue.push_back(replica.at());
        }
    }

    /// Starts the campaigns for which there are permits. Those replicas need ready handling.
    pub(super) fn start(&mut self, now: Time, table: &mut ReplicaTable, mut permit: impl FnMut(u32)) {
        if self.urgent.is_empty() && self.waiting.is_empty() {
            return;
        }
        self.running.retain(|&(at, until)| {
            let is_electing = |core: &Core| match core.leader() {
                None => !core.wants_campaign(),
                Some(_) => core.awaits_first_answers(),
            };
            now < until && table.replica_at(at).is_some_and(|replica| is_electing(&replica.core))
        });
        while self.running.len() < self.permits {
            let Some(at) = self.urgent.pop_front().or_else(|| self.waiting.pop_front()) else { return };
            let Some(replica) = table.replica_at(at) else { continue };
            if replica.flow.leave_campaign_queue() && replica.core.wants_campaign() {
                let timeout = replica.core.shared_config().election_timeout_nanos;
                self.running.push((at, now.plus_nanos(timeout / PERMITS_PER_TIMEOUT)));
                permit(at.slot);
            }
        }
    }

    /// When a permit expires, if a replica waits for one.
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.urgent.is_empty() && self.waiting.is_empty() {
            return None;
        }
        let is_full = self.running.len() >= self.permits;
        Some(self.running.iter().map(|&(_, until)| until).min().filter(|_| is_full).unwrap_or(Time::ZERO))
    }

    pub(super) fn shrink(&mut self) {
        self.urgent.shrink_to_fit();
        self.waiting.shrink_to_fit();
    }
}
