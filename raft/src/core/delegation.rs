//! Delegates failure detection to the hosts, so that a group that is up to date needs no heartbeats.
//!
//! A leader's heartbeats offer delegation. A follower that accepts is *delegated*: it stops its election timer, and
//! relies on the caller to report a suspected leader ([`Core::set_suspected`]). A delegated member that has the whole
//! log and has been sent the commit index is *covered*: it gets no heartbeats, and counts for check-quorum unless its
//! host is suspected. When every member is covered or absent, the leader *rests*: it stops its timers too.
//!
//! Delegation outlasts proposals and reads. Delegation ends when either side has a reason for doubt ([`Core::wake`]),
//! which restores ordinary Raft timing until the next heartbeat is answered.
//!
//! # Liveness
//!
//! - A lost append or acknowledgement leaves the member uncovered, so the leader's heartbeats run and detect the loss.
//! - A follower that waits too long for a commit index revokes its delegation, and the next heartbeat brings the index.
//! - If the leader wrongly counts a follower as delegated, that follower times out. Its vote request corrects the
//!   leader.
//! - If a follower is delegated to a replica that no longer leads, the hashes that the hosts compare differ (see
//!   `quiesce`).
//!
//! # Safety
//!
//! Delegation promises nothing: it affects timers, never a vote. A delegated follower is in its leader's term, so its
//! host can confirm a read on its behalf ([`Core::confirmed_read_index`]). The caller must therefore act on
//! [`Core::take_liveness_change`] before it sends the messages of the same output.

use super::progress::{Progress, ProgressState};
use super::quiesce::Phase;
use super::{Core, Guard, Role};
use crate::ids::{ReplicaId, Time};
use crate::message::Body;
use crate::{plant, sometimes};

/// How many heartbeat intervals a delegated follower waits for the leader to report that the follower's entries are
/// committed.
const COMMIT_WAIT_HEARTBEATS: u64 = 2;

/// A replica's own delegation state. A leader keeps the delegation state of each member in [`Progress`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Delegation {
    /// Follower: the election timer is stopped.
    pub(super) delegated: bool,
    /// Leader: the heartbeat and check-quorum timers are stopped.
    pub(super) resting: bool,
    /// See [`Core::take_liveness_change`].
    pub(super) changed: bool,
}

/// The caller's interface.
impl Core {
    /// Whether this follower relies on its host to detect the failure of its leader.
    pub fn is_delegated(&self) -> bool {
        self.delegation.delegated
    }

    /// Whether this leader has stopped its heartbeats, because every member is covered or absent.
    pub fn is_resting(&self) -> bool {
        self.delegation.resting
    }

    /// Whether the core's timers may fire late, because no follower is known to depend on its heartbeats. A follower
    /// that has not answered yet is probably overloaded, and more heartbeats would only add load.
    pub fn timers_may_wait(&self) -> bool {
        let depends = |p: &Progress| p.has_answered && !p.delegated && !self.is_absent(p.id);
        self.delegation.delegated
            || (self.role == Role::Leader && self.config.delegates && !self.peers.iter().any(depends))
    }

    /// Whether this leader has offered delegation to a member that is present and has not answered yet.
    pub fn awaits_first_answers(&self) -> bool {
        self.config.delegates && self.peers.iter().any(|p| !p.has_answered && p.id != self.id && !self.is_absent(p.id))
    }

    /// Whether [`Core::take_liveness_change`] would return true.
    pub fn has_liveness_change(&self) -> bool {
        self.delegation.changed
    }

    /// Whether delegation, quiescence, leadership or the set of absent members may have changed since the last call.
    pub fn take_liveness_change(&mut self) -> bool {
        std::mem::take(&mut self.delegation.changed)
    }
}

impl Core {
    /// Whether every other member is delegated or absent.
    pub(super) fn all_delegated(&self) -> bool {
        self.config.delegates && self.peers.iter().all(|p| p.delegated || p.id == self.id || self.is_absent(p.id))
    }

    /// Whether the leader relies on the liveness of the member's host instead of the member's heartbeat responses.
    pub(super) fn is_covered(&self, peer: &Progress) -> bool {
        peer.delegated
            && peer.matched == self.log.last().index
            && peer.state == ProgressState::Replicate
            && !peer.is_paused()
            && !peer.commit_due(self.commit)
            && !peer.lacks_state()
            && !self.is_absent(peer.id)
    }

    /// Whether the members that are not absent form a quorum.
    pub(super) fn quorum_is_present(&self) -> bool {
        self.is_quorum(|p| !self.is_absent(p.id))
    }

    /// Whether this leader has nothing to do at its next heartbeat.
    fn may_rest(&self) -> bool {
        let is_settled = |p: &Progress| p.id == self.id || self.is_covered(p) || self.is_absent(p.id);
        self.commit == self.log.last().index
            && self.apply.handed == self.commit
            && self.quiesce.phase == Phase::Awake
            && (self.peers.iter().all(is_settled) || plant::is("rest-before-match"))
            && (!self.quiesce.has_absent() || self.quorum_is_present())
            && !(self.machine_is_unavailable() || self.durability.in_flight())
            && self.reads.is_idle()
            && !self.has_pending_admin_work()
            && !(self.has_removals_to_confirm() || self.helps_out)
    }

    /// Stops or restarts a leader's timers. Called after every input that can change [`Core::may_rest`].
    #[inline]
    pub(super) fn update_rest(&mut self) {
        let may_change = || self.delegation.resting || self.apply.handed == self.log.last().index;
        if self.role == Role::Leader && may_change() && self.config.delegates {
            self.update_leader_rest();
        }
    }

    #[inline(never)]
    fn update_leader_rest(&mut self) {
        let rests = self.may_rest();
        if rests {
            self.note_activity();
        } else if self.delegation.resting {
            self.restart_leader_timers();
        }
        self.delegation.resting = rests;
    }

    /// Starts fresh heartbeat and check-quorum intervals after a time without heartbeats.
    pub(super) fn restart_leader_timers(&mut self) {
        self.delegation.resting = false;
        (self.election_base, self.heartbeat_base) = (self.now, self.now);
        let (id, quiesce) = (self.id, &self.quiesce);
        self.peers.iter_mut().for_each(|p| p.active = p.id == id || (p.delegated && !quiesce.is_absent(p.id)));
    }

    /// The time at which a delegated follower stops waiting for its entries to be reported as committed, and revokes
    /// its delegation.
    #[inline]
    pub(super) fn delegated_deadline(&self) -> Time {
        if self.commit == self.log.last().index || plant::is("lost-commit-not-noticed") {
            return Time(u64::MAX);
        }
        self.election_base.plus_nanos(COMMIT_WAIT_HEARTBEATS * self.config.heartbeat_interval_nanos)
    }

    /// Follower: handles a heartbeat, which may or may not offer delegation.
    pub(super) fn on_offer(&mut self, offered: bool) {
        // A replica that lost data needs heartbeats to request a snapshot, and a removed replica needs its election
        // timer in order to ask for its removal notice. So neither accepts delegation.
        let accepts =
            offered && self.config.delegates && self.guard == Guard::None && self.membership.contains(self.id);
        self.set_delegated(accepts);
        if !accepts {
            self.unquiesce();
        }
    }

    pub(super) fn set_delegated(&mut self, delegated: bool) {
        self.delegation.changed |= std::mem::replace(&mut self.delegation.delegated, delegated) != delegated;
    }

    /// Follower: restarts the election timer, and asks the leader to resume heartbeats.
    pub(super) fn revoke(&mut self) {
        let Some(leader) = self.leader.filter(|_| self.delegation.delegated) else { return };
        sometimes!("follower-revokes-its-delegation");
        self.set_delegated(false);
        self.election_base = self.now;
        self.election_timeout_nanos = self.rng.jittered(self.config.election_timeout_nanos);
        self.respond_to_heartbeat(leader, 0);
    }

    /// Leader: records whether a member is delegated. A member that stops being delegated gets a heartbeat at once.
    pub(super) fn set_member_delegated(&mut self, at: usize, delegated: bool) {
        if std::mem::replace(&mut self.peers[at].delegated, delegated) == delegated {
            return;
        }
        self.delegation.changed = true;
        if !delegated && self.quiesce.phase == Phase::Awake {
            self.peers[at].heartbeat_pending = true;
            self.send_heartbeat(at);
        } else if !delegated {
            self.unquiesce();
        }
    }

    /// Leader: sends the delegated members a last heartbeat that does not offer delegation, so that they restart their
    /// election timers.
    pub(super) fn release_followers(&mut self) {
        for at in 0..self.peers.len() {
            let Progress { id, matched, delegated, .. } = self.peers[at];
            if delegated {
                let body = Body::Heartbeat { commit: self.commit.min(matched), read_round: 0, delegate: false };
                self.send_early(id, self.term, body);
            }
        }
    }

    /// Leader: a member's host has become suspected, or reachable again.
    pub(super) fn on_member_suspected(&mut self, replica: ReplicaId, suspected: bool) {
        let Some(at) = self.peer(replica) else { return };
        if suspected {
            self.mark_unresponsive(at);
        } else {
            self.count_heartbeat_response(at);
        }
        if suspected && !self.quorum_is_present() {
            sometimes!("leader-suspects-its-quorum");
            self.unquiesce();
        }
    }
}
