//! Quiescing idle groups, and waking them. A group may also stop its heartbeats earlier, by `delegation`.
//!
//! A leader that has been idle for [`crate::CoreConfig::quiesce_after_nanos`], and whose followers all have its log and
//! commit index, sends those followers [`crate::Body::Quiesce`]. A follower that agrees stops its election timer. When
//! all have agreed, the leader stops its heartbeats. The group then costs nothing, and failure detection moves to the
//! hosts: the caller reports a suspected leader host ([`Core::suspect_leader`]) or a stopped replica
//! ([`Core::replica_gone`]), and calls [`Core::wake`] when two hosts disagree about which replicas are quiesced.
//!
//! # Liveness
//!
//! An awake replica sends within bounded time and retries until it is heard: a leader sends heartbeats, and a voter
//! without a leader requests votes. Every message other than a response wakes its receiver, unless both ends are
//! covered by `delegation`. A group can therefore be stuck only if all replicas are quiesced, and quiesced replicas
//! either agree or differ in a way that their hosts detect:
//! - A follower quiesces only at the request of its term's leader. A leader quiesces only when all have agreed in the
//!   same numbered round. Any activity ends the round.
//! - If a request or response is lost, the leader gives up after [`Core::quiesce_timeout_nanos`] and sends heartbeats,
//!   which wake the followers that agreed.
//! - A late request may quiesce the follower of an awake leader, whose next heartbeat wakes it. A late response has an
//!   old round number and is ignored.
//! - A restarted replica is awake. A leader that is replaced, stops or crashes leaves quiesced followers without a
//!   quiesced leader of their term. Hosts detect this by comparing a hash of (group, replica, term, leader) over their
//!   quiesced replicas. Members on suspected hosts are skipped as *lagging*, and the leader wakes when their host is
//!   reachable again.
//! - A joining replica or non-voter requests no votes and relies on its leader, which keeps contacting the replica
//!   unless the replica's host is suspected or has reported the replica as stopped. Periodic host heartbeats clear both
//!   conditions.
//!
//! # Safety
//!
//! A quiesced replica keeps its term, vote and log. It persists its commit index first, so that an idle group restarts
//! after a power loss with all its membership changes in effect.
//!
//! This module must not depend on hosts or host heartbeats.

use super::progress::ProgressState;
use super::{Core, Guard, Role};
use crate::error::Violation;
use crate::ids::{Index, LogPos, ReplicaId, Time};
use crate::lazy_box::{Emptied, LazyBox};
use crate::membership::quorum::{self, VoteResult};
use crate::message::Body;
use crate::plant;
use crate::sometimes;

/// A replica's phase in quiescing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Timers run.
    #[default]
    Awake,
    /// Leader: the request is sent, or waits until the commit index is durable.
    Asking { since: Time },
    /// Follower: has agreed to quiesce, and does so once its response, which waits for a disk write, is sent.
    Agreeing,
    /// No timers run, and no messages are sent.
    Quiesced,
}

/// The values that a leader compares to detect activity.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Activity {
    last: Index,
    commit: Index,
    change_id: Index,
    reads: u64,
}

/// Per-member quiesce state. Usually empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct PeerLists {
    /// Leader: the members that were asked to quiesce in this round, and whether each has agreed.
    asked: Vec<(ReplicaId, bool)>,
    /// Leader: the absent members that were not asked to quiesce in this round.
    lagging: Vec<ReplicaId>,
    /// Members on suspected hosts.
    suspected: Vec<ReplicaId>,
    /// Members that their hosts reported as stopped.
    gone: Vec<ReplicaId>,
}

impl Emptied for PeerLists {
    const EMPTY: &'static Self =
        &Self { asked: Vec::new(), lagging: Vec::new(), suspected: Vec::new(), gone: Vec::new() };

    fn is_emptied(&self) -> bool {
        self == Self::EMPTY
    }
}

/// The quiesce state of one replica.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct QuiesceState {
    pub(super) phase: Phase,
    /// The number of the latest quiesce round in this term that this replica started as leader or was asked to join as
    /// follower.
    round: u64,
    activity: Activity,
    /// Leader: when `activity` last changed.
    idle_since: Time,
    lists: LazyBox<PeerLists>,
    /// The commit index of the newest sealed hard state.
    sealed_commit: Index,
    /// The commit index must be made durable, even if nothing else needs to be written.
    pub(super) save_commit: bool,
}

impl QuiesceState {
    pub(super) fn restored(saved_commit: Index) -> Self {
        Self { sealed_commit: saved_commit, ..Self::default() }
    }

    /// Records that a hard state with this commit index was sealed.
    pub(super) fn sealed(&mut self, commit: Index) {
        self.sealed_commit = commit;
        self.save_commit = false;
    }

    /// Wakes the replica on a change of role or term. Round numbers restart in a new term.
    pub(super) fn reset(&mut self, new_term: bool, now: Time) {
        self.phase = Phase::Awake;
        self.idle_since = now;
        self.end_round();
        if new_term {
            self.round = 0;
        }
    }

    /// Ends the leader's quiesce round, because the round has finished or is obsolete.
    fn end_round(&mut self) {
        if let Some(lists) = self.lists.get_mut() {
            (lists.asked, lists.lagging) = (Vec::new(), Vec::new());
            self.lists.shrink();
        }
    }

    pub(super) fn has_absent(&self) -> bool {
        !(self.lists.suspected.is_empty() && self.lists.gone.is_empty())
    }

    #[inline]
    pub(super) fn is_absent(&self, replica: ReplicaId) -> bool {
        self.lists.get().is_some_and(|lists| lists.suspected.contains(&replica) || lists.gone.contains(&replica))
    }
}

/// The caller's interface.
impl Core {
    /// Whether this replica is quiesced. A quiesced replica has no deadline, and sends nothing until a message or
    /// request wakes it.
    pub fn is_quiesced(&self) -> bool {
        self.quiesce.phase == Phase::Quiesced
    }

    /// Whether this replica has requested or agreed to quiesce, but has not quiesced yet.
    pub fn is_quiescing(&self) -> bool {
        matches!(self.quiesce.phase, Phase::Asking { .. } | Phase::Agreeing)
    }

    /// The members that a quiesced leader skipped, because they had stopped or their hosts were suspected.
    pub fn lagging(&self) -> &[ReplicaId] {
        &self.quiesce.lists.lagging
    }

    /// Whether this member was reported as stopped and has sent nothing since.
    pub fn is_gone(&self, replica: ReplicaId) -> bool {
        self.quiesce.lists.gone.contains(&replica)
    }

    /// Whether this member has stopped or is on a suspected host.
    #[inline]
    pub fn is_absent(&self, replica: ReplicaId) -> bool {
        self.quiesce.is_absent(replica)
    }

    /// Ends quiescence and delegation: a leader sends heartbeats at once, and a follower restarts its election timer.
    pub fn wake(&mut self, now: Time) {
        self.set_time(now);
        self.revoke();
        if self.delegation.resting || self.peers.iter().any(|p| p.delegated) {
            self.peers.iter_mut().for_each(|p| p.delegated = false);
            self.delegation.changed = true;
            if self.quiesce.phase == Phase::Awake {
                return self.resume_heartbeats();
            }
        }
        self.unquiesce();
    }

    /// Reports that the leader's host is suspected. The replica forgets the leader, so that it grants pre-votes at
    /// once. The replica campaigns at a random time within one election timeout.
    pub fn suspect_leader(&mut self, now: Time) {
        self.set_time(now);
        if self.role != Role::Follower {
            return;
        }
        sometimes!(self.is_quiesced(), "leaders-host-suspected-while-quiesced");
        self.wake(now);
        if !plant::is("suspected-leader-kept") {
            self.forget_leader();
        }
        // The host has already been unreachable for an election timeout, so wait only for the jitter.
        let base = self.config.election_timeout_nanos;
        self.election_base = self.now;
        self.election_timeout_nanos = self.rng.jittered(base).saturating_sub(base);
    }

    /// Sets whether a member's host is suspected. The group quiesces without members on suspected hosts. A leader that
    /// skipped such a member wakes when the suspicion is cleared. With delegation, a follower forgets a suspected
    /// leader.
    pub fn set_suspected(&mut self, now: Time, replica: ReplicaId, suspected: bool) {
        self.set_time(now);
        let at = self.quiesce.lists.suspected.iter().position(|r| *r == replica);
        match (at, suspected) {
            (None, true) => self.quiesce.lists.suspected.push(replica),
            (Some(at), false) => {
                self.quiesce.lists.suspected.remove(at);
                if self.quiesce.lists.lagging.contains(&replica) {
                    sometimes!("one-left-behind-is-back");
                    self.unquiesce();
                }
            }
            _ => return,
        }
        self.delegation.changed = true;
        // The leader does not hold entries back from its witnesses to wait for an absent voter, so a witness may now
        // have entries to receive.
        self.dirty |= self.has_witness_peer();
        if self.config.delegates {
            self.on_member_suspected(replica, suspected);
            if suspected && self.leader == Some(replica) {
                self.suspect_leader(now);
            }
        }
    }

    /// Reports that a member has stopped on a live host. The group quiesces without that member until the member sends
    /// a message.
    pub fn replica_gone(&mut self, now: Time, replica: ReplicaId) {
        self.set_time(now);
        if replica == self.id || !self.membership.contains(replica) {
            return;
        }
        if !self.quiesce.lists.gone.contains(&replica) {
            let members = &self.membership;
            self.quiesce.lists.gone.retain(|r| members.contains(*r));
            self.quiesce.lists.gone.push(replica);
        }
        self.delegation.changed = true;
        match self.role {
            Role::Leader => {
                if self.progress(replica).is_some_and(|p| p.delegated) {
                    // While the member was delegated, its host's heartbeats counted as contact with the member. So
                    // record the present time as the last contact.
                    self.note_contact(replica);
                }
                self.peers.iter_mut().for_each(|p| p.delegated &= p.id != replica);
                self.dirty |= self.has_witness_peer();
                self.unquiesce();
            }
            _ if self.leader == Some(replica) => self.suspect_leader(now),
            _ => {}
        }
    }
}

impl Core {
    pub(super) fn is_suspected(&self, replica: ReplicaId) -> bool {
        self.quiesce.lists.suspected.contains(&replica)
    }

    /// Records a request that changes the log. The request ends quiescence, but not delegation.
    pub(super) fn note_request(&mut self, now: Time) {
        self.set_time(now);
        self.unquiesce();
    }

    /// Wakes a replica that is quiesced or about to quiesce.
    #[inline]
    pub(super) fn unquiesce(&mut self) {
        if self.quiesce.phase != Phase::Awake {
            self.leave_quiescence();
        }
    }

    #[inline(never)]
    fn leave_quiescence(&mut self) {
        let before = std::mem::take(&mut self.quiesce.phase);
        sometimes!(before == Phase::Quiesced, "woken-while-quiesced");
        sometimes!(before != Phase::Quiesced, "woken-while-quiescing");
        self.delegation.changed = true;
        self.quiesce.idle_since = self.now;
        self.quiesce.end_round();
        if self.role != Role::Leader {
            // No heartbeats were expected while quiesced, so the timeout starts now.
            self.election_base = self.now;
            self.election_timeout_nanos = self.rng.jittered(self.config.election_timeout_nanos);
            return;
        }
        if before == Phase::Quiesced {
            self.restart_leader_timers();
        }
        self.resume_heartbeats();
    }

    /// Sends heartbeats to the members that are not delegated, which wakes the members that agreed to quiesce.
    pub(super) fn resume_heartbeats(&mut self) {
        if self.delegation.resting {
            self.restart_leader_timers();
        }
        self.heartbeat_base = self.now;
        for at in 0..self.peers.len() {
            if !self.peers[at].delegated {
                self.peers[at].heartbeat_pending = true;
                self.send_heartbeat(at);
            }
        }
    }

    /// Records a valid message, waking the replica if needed.
    pub(super) fn heard(&mut self, from: ReplicaId, body: &Body) {
        if !self.quiesce.lists.gone.is_empty() {
            self.quiesce.lists.gone.retain(|r| *r != from);
            self.delegation.changed = true;
        }
        match body {
            // A late response need not wake this replica: its sender is either quiesced too, or will send another
            // message that wakes it.
            Body::QuiesceResponse { .. } | Body::HeartbeatResponse { .. } | Body::AppendAccepted { .. } => {}
            // The handlers of these messages decide whether to wake the replica.
            Body::Quiesce { .. } | Body::Heartbeat { delegate: true, .. } => {}
            Body::ReadIndex { .. } | Body::ReadIndexResponse { .. } => self.wake_for_read(),
            // The sender suspects that the leader has failed, so the leader must send a heartbeat.
            Body::RequestVote { .. } => {
                self.revoke();
                if let Some(at) = self.peer(from) {
                    self.set_member_delegated(at, false);
                }
                self.unquiesce();
            }
            // New entries come from an awake leader, which will ask to quiesce again.
            Body::Append { runs, .. }
                if runs.last().is_some_and(|run| run.term() >= self.term && run.last() > self.log.last().index) =>
            {
                self.unquiesce();
            }
            // The message may be an old one from a leader that has since quiesced. A follower that wakes therefore
            // revokes its delegation, so that the leader learns of it.
            _ => {
                if self.quiesce.phase != Phase::Awake {
                    self.revoke();
                }
                self.unquiesce();
            }
        }
    }

    /// The deadline imposed by quiescing or delegation; `None` while the normal timers apply.
    #[inline]
    pub(super) fn quiesce_deadline(&self) -> Option<Time> {
        match self.quiesce.phase {
            Phase::Quiesced => Some(Time(u64::MAX)),
            Phase::Asking { since } => {
                let quorum_check = self.election_base.plus_nanos(self.config.election_timeout_nanos);
                Some(since.plus_nanos(self.quiesce_timeout_nanos()).min(quorum_check))
            }
            Phase::Awake if self.delegation.resting => Some(self.idle_deadline()),
            Phase::Awake | Phase::Agreeing if self.delegation.delegated => Some(self.delegated_deadline()),
            Phase::Awake | Phase::Agreeing => None,
        }
    }

    /// When a resting leader next tries to quiesce.
    #[inline]
    fn idle_deadline(&self) -> Time {
        let idle = match self.config.quiesce_after_nanos {
            0 => Time(u64::MAX),
            nanos => self.quiesce.idle_since.plus_nanos(nanos),
        };
        idle.max(self.heartbeat_base.plus_nanos(self.config.heartbeat_interval_nanos))
    }

    /// How long a leader waits for all responses to its quiesce request. The time is well below the minimum election
    /// timeout, because followers that have not agreed get no heartbeats meanwhile. The time is still long enough for a
    /// disk write.
    fn quiesce_timeout_nanos(&self) -> u64 {
        (self.config.election_timeout_nanos / 2).max(self.config.heartbeat_interval_nanos)
    }

    /// Called when a heartbeat is due. Returns whether a quiesce round replaces that heartbeat.
    pub(super) fn quiesces_instead(&mut self) -> bool {
        if self.config.quiesce_after_nanos == 0 {
            return false;
        }
        if self.note_activity() || !self.is_idle() {
            self.quiesce.idle_since = self.now;
            return false;
        }
        self.now.nanos_since(self.quiesce.idle_since) >= self.config.quiesce_after_nanos && self.ask_to_quiesce()
    }

    /// Restarts the idle time after a read that needed no heartbeat round. Does nothing if all members are delegated,
    /// because reads then leave the group quiesced.
    pub(super) fn note_read(&mut self) {
        if !self.all_delegated() {
            self.quiesce.idle_since = self.now;
        }
    }

    /// Restarts the idle time if the group was used since the last call, and returns whether the group was used.
    pub(super) fn note_activity(&mut self) -> bool {
        let (last, commit) = (self.log.last().index, self.commit);
        let reads = if self.reads.newest_round() == 0 || self.all_delegated() { 0 } else { self.reads.newest_round() };
        let activity = Activity { last, commit, change_id: self.membership.change_id, reads };
        let was_used = std::mem::replace(&mut self.quiesce.activity, activity) != activity;
        if was_used {
            self.quiesce.idle_since = self.now;
        }
        was_used
    }

    /// Abandons a quiesce round that has timed out. Returns whether a round was in progress.
    pub(super) fn advance_round(&mut self) -> bool {
        let Phase::Asking { since } = self.quiesce.phase else {
            return false;
        };
        if self.now >= since.plus_nanos(self.quiesce_timeout_nanos()) {
            self.unquiesce();
        }
        true
    }

    /// Whether this leader has no request, change, transfer or entry in progress.
    fn is_idle(&self) -> bool {
        let last = self.log.last();
        self.role == Role::Leader
&& (self.reads.is_idle() || self.all_delegated())
            && last.term == self.term
            // If the last entry is applied, all entries are committed, durable and handed out.
            && self.apply.applied == last.index
            && !self.has_pending_admin_work()
    }

    /// Whether a membership change or a transfer is in progress, or is due and the replica that it concerns is not
    /// absent.
    pub(super) fn has_pending_admin_work(&self) -> bool {
        if !self.is_voter || self.membership.is_joint() || self.helps_out || self.transfer_target().is_some() {
            return true;
        }
        let here = |replica: &ReplicaId| !self.quiesce.is_absent(*replica);
        let (id, members) = (self.id, &self.membership);
        let may_lead = |p: &ReplicaId| members.voters.contains(p) && !members.witnesses.contains(p);
        let other = self.config.preferred.filter(|p| *p != id && may_lead(p));
        self.membership.promotions.keys().any(here) || other.as_ref().is_some_and(here)
    }

    /// Begins a quiesce round if every member either has the whole log or is absent, and the present members are a
    /// majority.
    fn ask_to_quiesce(&mut self) -> bool {
        let (id, last, commit) = (self.id, self.log.last(), self.commit);
        let (mut asked, mut lagging) = (Vec::new(), Vec::new());
        for peer in self.peers.iter().filter(|p| p.id != id) {
            let complete = peer.matched == last.index && peer.state == ProgressState::Replicate;
            if self.quiesce.is_absent(peer.id) {
                lagging.push(peer.id);
            } else if (complete && !peer.is_paused() && !peer.commit_due(commit)) || plant::is("quiesce-without-match")
            {
                asked.push((peer.id, false));
            } else {
                return false;
            }
        }
        let here = |p: &crate::Progress| Some(p.id == id || asked.iter().any(|a| a.0 == p.id));
        if quorum::majority_vote(self.peers.iter().filter(|p| p.incoming).map(here)) != VoteResult::Won {
            return false;
        }
        self.quiesce.round += 1;
        self.quiesce.phase = Phase::Asking { since: self.now };
        self.save_commit();
        let round = self.quiesce.round;
        for (to, _) in &asked {
            // The request is not sent until the commit index is durable on this leader.
            self.send_held(*to, Body::Quiesce { round, last, commit });
        }
        self.quiesce.lists.asked = asked;
        self.quiesce.lists.lagging = lagging;
        // A leader that is alone, or whose other members are all absent, needs no response.
        self.maybe_quiesce();
        true
    }

    fn save_commit(&mut self) {
        self.quiesce.save_commit |=
            self.quiesce.sealed_commit != self.commit && !plant::is("quiesce-before-commit-durable");
    }

    /// Follower: handles the leader's request to quiesce.
    pub(super) fn on_quiesce(
        &mut self,
        from: ReplicaId,
        round: u64,
        last: LogPos,
        commit: Index,
    ) -> Result<(), Violation> {
        self.hear_leader(from)?;
        if round < self.quiesce.round {
            // The leader has begun a later round, so it no longer waits for a response to this request.
            self.dropped += 1;
            return Ok(());
        }
        self.quiesce.round = round;
        let matches = (last == self.log.last() && commit == self.commit) || plant::is("quiesce-without-match");
        // Lost read requests or responses do not prevent quiescing: the caller's retry wakes the replica.
        let settled = self.apply.handed == self.commit
            && self.outbox.cold.install.is_none()
            && !self.asked_to_help
            && self.membership.contains(self.id)
            // A replica that lost data must keep requesting a snapshot.
&& self.guard == Guard::None;
        let agreed = matches && settled && self.config.quiesce_after_nanos > 0;
        if !agreed {
            self.wake(self.now);
        } else if self.quiesce.phase != Phase::Quiesced {
            self.quiesce.phase = Phase::Agreeing;
            self.save_commit();
        }
        // The response is not sent until the log and the commit index are durable.
        self.send_held(from, Body::QuiesceResponse { round, agreed });
        Ok(())
    }

    /// Leader: handles a follower's response to a quiesce request.
    pub(super) fn on_quiesce_response(&mut self, from: ReplicaId, round: u64, agreed: bool) {
        if self.role != Role::Leader || round != self.quiesce.round {
            self.dropped += 1;
            return;
        }
        if let Some(at) = self.peer(from) {
            self.peers[at].active = true;
        }
        if !agreed {
            // The follower is behind or busy. Heartbeats will bring it up to date.
            return self.unquiesce();
        }
        if let Some(asked) = self.quiesce.lists.asked.iter_mut().find(|a| a.0 == from) {
            asked.1 = true;
            self.maybe_quiesce();
        }
    }

    /// Quiesces once all responses have arrived and the commit index is durable.
    #[inline]
    pub(super) fn maybe_quiesce(&mut self) {
        if self.is_quiescing() {
            self.finish_quiescing();
        }
    }

    #[inline(never)]
    fn finish_quiescing(&mut self) {
        let ready = match self.quiesce.phase {
            Phase::Asking { .. } => self.quiesce.lists.asked.iter().all(|a| a.1) && self.is_idle(),
            Phase::Agreeing => !self.outbox.has_held(),
            Phase::Awake | Phase::Quiesced => return,
        };
        let saved =
            self.quiesce.sealed_commit == self.commit && !self.quiesce.save_commit && !self.durability.in_flight();
        if ready && (saved || plant::is("quiesce-before-commit-durable")) {
            self.quiesce.phase = Phase::Quiesced;
            self.delegation.changed = true;
            if let Some(lists) = self.quiesce.lists.get_mut() {
                lists.asked = Vec::new();
            }
            self.shrink();
        }
    }

    /// Releases memory that only an awake replica needs. The core calls this method when it quiesces. Call it again to
    /// evict entries that were reported applied after that.
    pub fn shrink(&mut self) {
        self.trim_to(0);
        self.log.shrink();
        self.durability.shrink();
        if let Some(reads) = self.reads.get_mut() {
            reads.shrink();
        }
        self.reads.shrink();
        self.transfer.shrink();
        self.removal.shrink();
        self.votes = LazyBox::default();
        self.peers.iter_mut().for_each(crate::Progress::shrink);
        self.peers.shrink_to_fit();
        let outbox = &mut self.outbox;
        outbox.early.shrink_to_fit();
        outbox.held.shrink_to_fit();
        outbox.cold.shrink();
        self.quiesce.lists.shrink();
    }
}

#[cfg(feature = "model")]
impl Core {
    /// See [`Core::hash_timeless`]. Hashes only whether each deadline has passed.
    pub(super) fn hash_quiesce<H: std::hash::Hasher>(&self, quiesce: &QuiesceState, state: &mut H) {
        use std::hash::Hash as _;
        let QuiesceState { phase, round, activity, idle_since, lists, sealed_commit, save_commit } = quiesce;
        let asking_for = match phase {
            Phase::Asking { since } => Some(self.now.nanos_since(*since) >= self.quiesce_timeout_nanos()),
            _ => None,
        };
        let idle = self.now.nanos_since(*idle_since) >= self.config.quiesce_after_nanos;
        (std::mem::discriminant(phase), asking_for, idle, round, activity).hash(state);
        (lists, sealed_commit, save_commit).hash(state);
    }
}
