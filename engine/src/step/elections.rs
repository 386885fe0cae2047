//! Bounds the elections that a step worker has in flight, so that they cannot overload the hosts and cause more
//! elections.
//!
//! A replica whose election timeout has passed queues for a permit. The replica keeps the permit until it follows a
//! leader, or until it leads and has heard from every member. The permit lasts at most a quarter of the election
//! timeout. So elections go as fast as the slowest peer answers, and groups without a quorum retry at a fixed rate
//! however many there are. Replicas with a waiting request get most permits, but not all: their campaigns may fail
//! forever.
//!
//! A replica is *deferred* if its quorum is on suspected hosts, or several campaigns have found no leader. It still
//! campaigns, but after all others, and leaves a quarter of the permits free for them. Deferred replicas are examined
//! again whenever a suspicion changes.
//!
//! Invariant: a replica that wants to campaign is queued. Entries may be stale, and are checked when their turn comes.

use crate::replica::Replica;
use crate::replica::flow::Campaign;
use crate::state::peers::PeerTable;
use crate::step::table::ReplicaTable;
use crate::util::SlotRef;
use longboat_raft::{Core, ReplicaId, Time, quorum};
use std::collections::VecDeque;

/// The elections in flight per host. Enough to share frames and syncs; they take some tens of milliseconds of CPU.
const ELECTIONS_MAX: usize = 512;
/// A permit lasts for the election timeout divided by this.
const PERMITS_PER_TIMEOUT: u64 = 4;
/// One in this many permits goes to a replica without a waiting request, if such a replica is queued.
const TURNS: u32 = 4;
/// The campaigns in a row after which a replica is deferred. Split votes rarely cause that many failures in a row.
const CAMPAIGNS_MAX: u8 = 3;
/// The most queue entries that a round examines.
const EXAMINED_PER_ROUND: usize = 1024;

pub(super) struct Elections {
    permits: usize,
    urgent: VecDeque<SlotRef>,
    waiting: VecDeque<SlotRef>,
    deferred: VecDeque<SlotRef>,
    /// The latest version of the table of suspected hosts, and how many entries at the front of `deferred` were queued
    /// before that version.
    suspicions: u64,
    outdated: usize,
    /// The permits given so far. Wraps.
    turn: u32,
    /// The holders of the permits, each with the time at which its permit expires.
    running: Vec<(SlotRef, Time)>,
}

impl Elections {
    /// Creates a step worker's queues. Each of the `workers` gets an equal share of the host's permits.
    pub(super) fn new(workers: usize) -> Self {
        let (urgent, waiting, deferred, running) = Default::default();
        let permits = ELECTIONS_MAX.div_ceil(workers);
        Self { permits, urgent, waiting, deferred, suspicions: 0, outdated: 0, turn: 0, running }
    }

    /// Queues the replica after its ready handling, if it wants to campaign.
    #[inline]
    pub(super) fn note(&mut self, peers: &PeerTable, replica: &mut Replica) {
        if !replica.core.wants_campaign() {
            if replica.flow.campaigns() > 0 && replica.core.leader().is_some() {
                replica.flow.forget_campaigns();
            }
            return;
        }
        self.enqueue(peers, replica);
    }

    #[inline(never)]
    fn enqueue(&mut self, peers: &PeerTable, replica: &mut Replica) {
        if replica.shared.is_unseated() {
            return;
        }
        let has_quorum = may_reach_quorum(peers, replica);
        if !has_quorum {
            // Reset the count of failed campaigns, so that they do not lower the replica's priority once its quorum is
            // reachable again.
            replica.flow.forget_campaigns();
        }
        let (wanted, queue) = if !has_quorum || replica.flow.campaigns() >= CAMPAIGNS_MAX {
            (Campaign::Deferred, &mut self.deferred)
        } else if replica.has_waiting_requests() {
            (Campaign::Urgent, &mut self.urgent)
        } else {
            (Campaign::Queued, &mut self.waiting)
        };
        if replica.flow.queue_campaign(wanted) {
            queue.push_back(replica.at());
        }
    }

    /// Starts the campaigns for which there are permits. Those replicas need ready handling.
    pub(super) fn start(
        &mut self,
        now: Time,
        peers: &PeerTable,
        table: &mut ReplicaTable,
        mut permit: impl FnMut(u32),
    ) {
        if self.is_empty() {
            return;
        }
        self.running.retain(|&(at, until)| {
            let is_electing = |core: &Core| match core.leader() {
                None => !core.wants_campaign(),
                Some(_) => core.awaits_first_answers(),
            };
            now < until && table.replica_at(at).is_some_and(|replica| is_electing(&replica.core))
        });
        let version = peers.version();
        if std::mem::replace(&mut self.suspicions, version) != version {
            self.outdated = self.deferred.len();
        }
        for _ in 0..EXAMINED_PER_ROUND {
            let Some((at, step)) = self.next() else { return };
            let Some(replica) = table.replica_at(at) else { continue };
            if !(replica.flow.leave_campaign_queue() && replica.core.wants_campaign()) {
                continue;
            }
            if step == Step::Requeue || (step == Step::StartIfReachable && !may_reach_quorum(peers, replica)) {
                self.note(peers, replica);
                continue;
            }
            let timeout = replica.core.shared_config().election_timeout_nanos;
            self.running.push((at, now.plus_nanos(timeout / PERMITS_PER_TIMEOUT)));
            self.turn = self.turn.wrapping_add(1);
            replica.flow.count_campaign();
            permit(at.slot);
        }
    }

    fn next(&mut self) -> Option<(SlotRef, Step)> {
        let has_permit = self.has_permit();
        if has_permit && self.has_undeferred() {
            let (first, second) = match self.turn % TURNS == TURNS - 1 {
                true => (&mut self.waiting, &mut self.urgent),
                false => (&mut self.urgent, &mut self.waiting),
            };
            Some((first.pop_front().or_else(|| second.pop_front())?, Step::StartIfReachable))
        } else if self.outdated > 0 {
            self.outdated -= 1;
            Some((self.deferred.pop_front()?, Step::Requeue))
        } else if has_permit {
            Some((self.deferred.pop_front()?, Step::Start))
        } else {
            None
        }
    }

    fn has_undeferred(&self) -> bool {
        !(self.urgent.is_empty() && self.waiting.is_empty())
    }

    fn is_empty(&self) -> bool {
        !self.has_undeferred() && self.deferred.is_empty()
    }

    /// Whether there is a permit for the next replica.
    fn has_permit(&self) -> bool {
        self.running.len() < if self.has_undeferred() { self.permits } else { self.permits - self.permits / 4 }
    }

    /// When a permit expires, if a replica waits for one.
    pub(super) fn deadline(&self) -> Option<Time> {
        if self.is_empty() {
            None
        } else if self.outdated > 0 || self.has_permit() {
            Some(Time::ZERO)
        } else {
            self.running.iter().map(|&(_, until)| until).min()
        }
    }

    pub(super) fn shrink(&mut self) {
        self.urgent.shrink_to_fit();
        self.waiting.shrink_to_fit();
        self.deferred.shrink_to_fit();
    }
}

/// What to do with a replica that leaves its queue.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
    Start,
    /// Start only if a quorum may be reachable. The quorum's hosts may have become suspected while the replica waited.
    StartIfReachable,
    Requeue,
}

/// Whether the voters that have not stopped, and whose hosts are not suspected, form a quorum.
fn may_reach_quorum(peers: &PeerTable, replica: &Replica) -> bool {
    let is_absent =
        |id: ReplicaId| replica.core.is_gone(id) || replica.host_of(id).is_some_and(|host| peers.is_suspected(host));
    !quorum::is_blocked(replica.core.membership(), is_absent)
}
