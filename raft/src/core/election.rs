//! Terms, votes and leadership (paper sections 5.1, 5.2, 5.4.1; thesis sections 3.10 and 9.6).
//!
//! Invariants: a replica votes once per term, and only for a log at least as up to date as its own; a leader was
//! elected by a quorum of the configuration that it has in effect; a replica campaigns only when every config entry
//! that it knows to be committed is in effect.

use super::delegation::Delegation;
use super::durability::Ballot;
use super::progress::{Progress, ProgressState};
use super::quiesce::Phase;
use super::{Core, Guard, Role, Willingness};
use crate::ids::{LogPos, ReplicaId, Term, Time};
use crate::lazy_box::{Emptied, LazyBox};
use crate::membership::quorum::{self, VoteResult};
use crate::message::{Body, TransferOutcome};
use crate::plant;
use crate::sometimes;

/// The delay of a campaign, in election timeouts, for a replica that should not lead. Every other voter times out
/// first.
const RELUCTANT_DELAY_TIMEOUTS: u64 = 2;

/// The vote responses received by a candidate. Empty in other roles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Votes(Vec<(ReplicaId, bool)>);

impl Votes {
    pub(super) fn has(&self, voter: ReplicaId) -> bool {
        self.0.iter().any(|(from, _)| *from == voter)
    }
}

impl Emptied for Votes {
    const EMPTY: &'static Self = &Self(Vec::new());

    fn is_emptied(&self) -> bool {
        self.0.is_empty()
    }
}

impl Core {
    /// Acts on deadlines that have passed.
    pub fn advance(&mut self, now: Time) {
        self.advance_behind(now, 0);
    }

    /// Like [`Core::advance`], for a caller that has yet to step the messages of the last `backlog_nanos`. A timeout
    /// that such a message could prevent is postponed by `backlog_nanos`, and [`Core::deadline`] stays in the past
    /// meanwhile.
    pub fn advance_behind(&mut self, now: Time, backlog_nanos: u64) {
        self.set_time(now);
        self.review_lease_wait();
        let heard_until = Time(self.now.0.saturating_sub(backlog_nanos));
        if self.is_quiesced() {
            return;
        }
        if self.role == Role::Leader {
            self.advance_leader(heard_until);
        } else if self.is_delegated() {
            if heard_until >= self.delegated_deadline() {
                self.wake(now);
            }
        } else if heard_until >= self.election_deadline() && !self.campaign_due {
            self.transfer_is_decided(None);
            if self.may_time_out() {
                // The leader has timed out. A replica that cannot campaign, or only asks whether it was removed, stays
                // a follower and restarts its timer. The replica must forget the leader, or it would treat the leader
                // as live forever and refuse to vote.
                self.forget_leader();
                self.campaign_due = true;
                if !self.config.paced_elections {
                    self.permit_campaign(now);
                }
            }
        }
    }

    /// Whether the election timeout has passed, and the replica waits for [`Core::permit_campaign`]. The replica has no
    /// deadline meanwhile.
    pub fn wants_campaign(&self) -> bool {
        self.campaign_due
    }

    /// Starts the campaign that is due, if there is one.
    pub fn permit_campaign(&mut self, now: Time) {
        self.set_time(now);
        if std::mem::take(&mut self.campaign_due) {
            self.election_base = self.now;
            self.back_off_election();
            // The replica's vote, or its vote requests, may still be waiting for a disk write. Starting another term
            // now would depose the winner of the current term.
            if self.vote.is_zero() || self.durability.is_durable(Ballot { term: self.term, vote: self.vote }) {
                self.hup(false);
            }
        }
    }

    /// Doubles an election timeout that was shortened at startup or because the leader failed. Otherwise thousands of
    /// groups without a quorum would retry every few milliseconds.
    fn back_off_election(&mut self) {
        let base = self.config.election_timeout_nanos;
        if self.election_timeout_nanos < base {
            self.election_timeout_nanos = 2 * self.election_timeout_nanos.max(base / 8);
        }
    }

    /// When to call [`Core::advance`] next; `Time(u64::MAX)` when there is nothing to wait for.
    #[inline]
    pub fn deadline(&self) -> Time {
        let timers = self.timers_deadline();
        self.lease_wait_end().map_or(timers, |end| timers.min(end))
    }

    #[inline]
    fn timers_deadline(&self) -> Time {
        self.quiesce_deadline().unwrap_or_else(|| self.running_timers_deadline())
    }

    fn running_timers_deadline(&self) -> Time {
        match self.role {
            Role::Leader => {
                let heartbeat = self.heartbeat_base.plus_nanos(self.config.heartbeat_interval_nanos);
                let quorum_check = self.election_base.plus_nanos(self.config.election_timeout_nanos);
                heartbeat.min(quorum_check).min(self.target_check_deadline()).min(self.state_checks_deadline())
            }
            _ if self.campaign_due => Time(u64::MAX),
            _ if self.may_time_out() || self.transfer.awaited.is_some() => self.election_deadline(),
            _ => Time(u64::MAX),
        }
    }

    /// Starts an election now, if this replica may.
    pub fn campaign(&mut self, now: Time) {
        self.wake(now);
        self.hup(false);
    }

    /// Forgets the leader without changing the term or the election timer, so that the replica can vote at once. Used
    /// when the leader's host is suspected.
    pub fn forget_leader(&mut self) {
        if self.role == Role::Follower && self.leader.is_some() {
            self.leader = None;
            self.set_delegated(false);
            self.delegation.changed = true;
            self.fail_reads();
        }
    }

    /// Shortens the first election timeout of a newly started replica, so that a leaderless group elects sooner. Has an
    /// effect only with pre-vote (thesis section 9.6) and check-quorum, which protect a live leader.
    ///
    /// Voters take turns to avoid split votes, and `spread` selects the first voter. To spread leaders over hosts, pass
    /// the same value to all replicas of a group and different values to different groups.
    pub fn start_early(&mut self, spread: u64) {
        let Some(at) = self.membership.voters.iter().position(|v| *v == self.id) else {
            return;
        };
        if self.config.pre_vote && self.config.check_quorum {
            let voters = self.membership.voters.len() as u64;
            let turn = (at as u64 + spread % voters) % voters;
            let apart = self.config.election_timeout_nanos / 2;
            // Jitter of up to half a turn keeps thousands of groups from starting at the same moment.
            let jitter = self.rng.jittered(apart / 2) - apart / 2;
            self.election_timeout_nanos = turn.min(3) * apart + jitter;
        }
    }

    /// Makes the election timeout expire now, if this replica knows no leader and is not collecting votes.
    pub fn expedite_election(&mut self) {
        if self.leader.is_none() && self.role != Role::Candidate {
            self.election_timeout_nanos = 0;
        }
    }

    /// Replaces the random election timeout until the next timeout is drawn. Used by tests that follow a fixed
    /// schedule.
    pub fn set_election_timeout(&mut self, nanos: u64) {
        self.election_timeout_nanos = nanos;
    }

    fn election_deadline(&self) -> Time {
        // A reluctant replica does not delay its campaign while the leader is a non-voter, which leads only
        // temporarily. Otherwise that leader would be re-elected repeatedly before a delayed voter timed out.
        let is_helped = || self.leader.is_some_and(|leader| !self.membership.is_voter(leader));
        let delay = if self.is_reluctant() && !self.is_needed && !is_helped() { RELUCTANT_DELAY_TIMEOUTS } else { 0 };
        self.election_base.plus_nanos(self.election_timeout_nanos + delay * self.config.election_timeout_nanos)
    }

    /// Whether this replica should lead only if no other replica can.
    fn is_reluctant(&self) -> bool {
        self.willingness != Willingness::Willing || self.spilling
    }

    fn advance_leader(&mut self, heard_until: Time) {
        if self.delegation.resting {
            if self.now < self.deadline() {
                return;
            }
            // The next heartbeat is due at once.
            let due = self.heartbeat_base;
            self.restart_leader_timers();
            self.heartbeat_base = due;
        }
        if heard_until >= self.election_base.plus_nanos(self.config.election_timeout_nanos) {
            self.election_base = self.now;
            let yields = self.yields();
            // A removed leader that reaches no quorum can step down. If the group still needs it, a voter's vote
            // request will make it campaign again.
            let reached = !(self.config.check_quorum || self.helps_out) || self.quorum_is_active();
            let reached = reached || plant::is("leader-reads-alone");
            sometimes!(!reached, "leader-misses-its-quorum");
            sometimes!(yields, "leader-with-a-hung-disk-makes-way");
            if yields || !reached || self.has_supplied_all_it_can() {
                return self.become_follower(self.term, None);
            }
            self.transfer_times_out();
        }
        self.advance_target_check();
        self.advance_state_checks();
        if !self.advance_round() && self.now >= self.heartbeat_base.plus_nanos(self.config.heartbeat_interval_nanos) {
            self.heartbeat_base = self.now;
            self.maybe_transfer_automatically();
            self.promote_caught_up_learner();
            self.confirm_removals();
            // The end of the round decides whether a temporary leader (`helps_out`) is still needed.
            self.dirty |= self.helps_out;
            if !self.quiesces_instead() {
                self.review_witness_hold();
                self.broadcast_heartbeats();
            }
        }
        self.update_rest();
    }

    /// Whether the oldest in-flight batch has exceeded the disk timeout.
    fn disk_stalled(&self) -> bool {
        let timeout = self.config.disk_timeout_nanos;
        let since = self.durability.oldest_sealed();
        timeout > 0 && since.is_some_and(|since| self.now.nanos_since(since) >= timeout)
    }

    /// Whether this leader should step down because its disk is stalled. Followers can still commit, but the leader
    /// applies nothing, so membership changes and local requests never complete. The leader also rejects all proposals
    /// once its memory is full. The caller normally transfers leadership first, but cannot while a change is pending
    /// here. The leader stays if the active members could not elect a leader without its vote.
    fn yields(&self) -> bool {
        if !self.disk_stalled() {
            return false;
        }
        let id = self.id;
        let votes = |p: &Progress| Some(p.id != id && p.active);
        let result = quorum::joint_vote(
            self.peers.iter().filter(|p| p.incoming).map(votes),
            self.peers.iter().filter(|p| p.outgoing).map(votes),
        );
        let successor = |p: &Progress| p.incoming && p.id != id && p.active && !p.witness;
        result == VoteResult::Won && self.peers.iter().any(successor)
    }

    /// Whether a quorum has responded since the last check.
    fn quorum_is_active(&mut self) -> bool {
        let id = self.id;
        let answered = |p: &Progress| Some(p.id == id || p.active || self.is_covered(p));
        let result = quorum::joint_vote(
            self.peers.iter().filter(|p| p.incoming).map(answered),
            self.peers.iter().filter(|p| p.outgoing).map(answered),
        );
        for at in 0..self.peers.len() {
            self.peers[at].active = self.peers[at].id == id || self.is_covered(&self.peers[at]);
        }
        result == VoteResult::Won
    }

    /// Campaigns if allowed. `transfer` means that the leader requested the campaign, so the pre-vote is skipped.
    fn hup(&mut self, transfer: bool) {
        if self.role == Role::Leader {
            return;
        }
        if !self.may_campaign() {
            if self.role != Role::Follower && (!self.is_voter || self.cannot_lead()) {
                // A candidate steps down if it is no longer a voter, or if it campaigned through `help_out` and got no
                // response.
                self.become_follower(self.term, None);
            } else if self.role == Role::Follower && !transfer && self.may_query_removal() {
                self.query_removal();
            }
            return;
        }
        // A non-voter campaigns only when the group needs its help, so it skips the pre-vote.
        if self.config.pre_vote && !transfer && self.is_voter {
            self.become_pre_candidate();
        } else {
            self.become_candidate(transfer);
        }
    }

    /// A non-voter campaigns only when the voters may be unable to elect a leader without it (see `help_out`). A
    /// replica with a committed membership change not yet in effect could win with an outdated quorum. For example,
    /// after {1,2,3} adds 4 and 5, replicas 1 and 2 could elect a leader under the old configuration while {3,4,5}
    /// commit under the new configuration.
    pub(super) fn may_campaign(&self) -> bool {
        (self.is_voter || self.asked_to_help) && self.could_campaign()
    }

    /// Whether this replica is fit to lead, regardless of whether it is a voter.
    pub(super) fn could_campaign(&self) -> bool {
        let waiting = self.waits_for_a_change();
        // If the state machine's applied index is past the end of the log, then the log lacks committed entries.
        let behind = self.log.last().index < self.catch_up_to;
        // With a stalled disk, this replica's vote for itself would not become durable, so its campaign would only keep
        // the other replicas waiting.
        let ready = !waiting && !behind && !self.disk_stalled();
        sometimes!(waiting, "campaign-waits-for-a-change");
        !self.removal.notified
            && ready
            && (!self.cannot_lead() || self.asked_to_help)
            && self.outbox.cold.install.is_none()
    }

    /// Whether a membership change may already be committed without being in effect on this replica.
    fn waits_for_a_change(&self) -> bool {
        self.log.may_have_config(self.configured().next(), self.commit)
    }

    /// Whether the election timer applies to this replica.
    pub(super) fn may_time_out(&self) -> bool {
        let may_lead = self.is_voter && !self.cannot_lead() && !self.removal.notified;
        may_lead || self.asked_to_help || self.role != Role::Follower || self.may_query_removal()
    }

    pub(super) fn become_pre_candidate(&mut self) {
        self.transfer_is_decided(None);
        // A pre-vote changes neither term nor vote. Withdraw any agreement to quiesce, or the replica would quiesce as
        // a candidate once its response is durable.
        self.quiesce.phase = Phase::Awake;
        self.set_delegated(false);
        self.campaign_due = false;
        self.role = Role::PreCandidate;
        self.leader = None;
        self.fail_reads();
        self.votes = LazyBox::default();
        self.ask_for_votes(true, false);
        self.count_vote(self.id, true);
    }

    fn become_candidate(&mut self, transfer: bool) {
        self.transfer_is_decided(None);
        self.reset(self.term.next());
        self.role = Role::Candidate;
        self.vote = self.id;
        if transfer {
            self.waive_lease_wait();
        }
        // `persisted` counts the candidate's own vote once that vote is durable.
        self.ask_for_votes(false, transfer);
    }

    pub(super) fn ask_for_votes(&mut self, pre: bool, transfer: bool) {
        let (id, last) = (self.id, self.log.last());
        let voters: Vec<ReplicaId> = self.membership.all_voters().filter(|v| *v != id).collect();
        for to in voters {
            let body = Body::RequestVote { pre, transfer, last };
            if pre {
                self.send_early(to, self.term.next(), body);
            } else {
                // The request is not sent until the new term and the candidate's own vote are durable. A candidate that
                // forgot its term could campaign twice in that term, with different logs.
                self.send_held(to, body);
            }
        }
    }

    /// Records each replica's first response and acts on the tally.
    pub(super) fn count_vote(&mut self, from: ReplicaId, granted: bool) {
        if self.votes.0.iter().all(|(voter, _)| *voter != from) {
            self.votes.0.push((from, granted));
        }
        let answer = |voter: &ReplicaId| self.votes.0.iter().find(|(v, _)| v == voter).map(|(_, granted)| *granted);
        let result =
            quorum::joint_vote(self.membership.voters.iter().map(answer), self.membership.outgoing.iter().map(answer));
        match (result, self.role) {
            (VoteResult::Pending, _) => {}
            (VoteResult::Won, Role::PreCandidate) => self.become_candidate(false),
            (VoteResult::Won, _) => self.become_leader(),
            (VoteResult::Lost, role) => {
                sometimes!(role == Role::PreCandidate, "pre-vote-lost");
                sometimes!(role == Role::Candidate, "election-lost");
                self.become_follower(self.term, None);
            }
        }
    }

    fn become_leader(&mut self) {
        assert_eq!(self.role, Role::Candidate, "only a candidate becomes leader");
        assert_eq!(self.vote, self.id, "a candidate votes for itself");
        let must_wait = self.must_wait_for_leases();
        self.reset(self.term);
        self.role = Role::Leader;
        if must_wait {
            self.begin_lease_wait();
        }
        self.leader = Some(self.id);
        self.helps_out = !self.is_voter || self.guard != Guard::None;
        sometimes!(!self.is_voter, "elected-though-no-voter");
        sometimes!(self.membership.is_joint(), "elected-in-a-joint-configuration");
        sometimes!(self.log.last().index > self.commit, "elected-with-an-uncommitted-tail");
        self.heartbeat_base = self.now;
        self.delay_preferred_transfer();
        let last = self.log.last().index;
        self.rebuild_peers(last.next(), false);
        self.admit_removed_candidate();
        // A new leader may not know which of its entries are membership changes. So it treats the log's whole tail as
        // pending, and proposes no change until that tail is in effect.
        self.pending_change = last;
        // A leader can commit entries of earlier terms only through an entry of its own term (paper section 5.4.2).
        self.append_empty();
        if self.config.delegates {
            // Sends heartbeats at once, to offer delegation to the followers.
            (0..self.peers.len()).for_each(|at| self.send_heartbeat(at));
        }
    }

    pub(super) fn become_follower(&mut self, term: Term, leader: Option<ReplicaId>) {
        self.reset(term);
        self.role = Role::Follower;
        self.leader = leader;
        if leader.is_some() {
            self.is_needed = false;
            self.transfer_is_decided(leader);
        }
    }

    fn reset(&mut self, term: Term) {
        assert!(term >= self.term, "term goes back from {} to {term}", self.term);
        let later = term != self.term;
        sometimes!(later && self.role == Role::Leader, "leader-deposed-by-a-later-term");
        sometimes!(self.role == Role::Candidate && later, "candidate-begins-anew");
        if !later {
            self.release_followers();
        }
        self.quiesce.reset(later, self.now);
        self.delegation = Delegation { changed: true, ..Delegation::default() };
        self.campaign_due = false;
        if later {
            self.term = term;
            self.vote = ReplicaId::ZERO;
            // `verified` and `leader_commit` applied only to the previous term's leader.
            self.verified = crate::Index::ZERO;
            self.leader_commit = crate::Index::ZERO;
        }
        self.transfer_loses_its_leader(later);
        if let Some(transfer) = self.transfer.get_mut() {
            transfer.deferred_until = Time::ZERO;
        }
        self.end_lease();
        self.fail_reads();
        drop(self.fences.take());
        self.witness_hold = LazyBox::default();
        self.leader = None;
        self.votes = LazyBox::default();
        self.peers = Vec::new();
        self.rounds = LazyBox::default();
        self.dirty = false;
        self.helps_out = false;
        self.asked_to_help = false;
        self.election_base = self.now;
        self.election_timeout_nanos = self.rng.jittered(self.config.election_timeout_nanos);
    }

    /// Rebuilds `peers` from the membership, keeping existing progress. New peers start with `recently_active`.
    pub(super) fn rebuild_peers(&mut self, next: crate::Index, recently_active: bool) {
        let mut ids: Vec<ReplicaId> = self.membership.replicas().collect();
        ids.sort_unstable();
        let mut old = std::mem::take(&mut self.peers);
        for id in ids {
            let mut peer = match old.iter().position(|p| p.id == id) {
                Some(at) => old.swap_remove(at),
                None => Progress::new(id, next, recently_active, self.config.paced),
            };
            peer.incoming = self.membership.voters.contains(&id);
            peer.outgoing = self.membership.outgoing.contains(&id);
            peer.witness = self.membership.is_witness(id);
            if id == self.id && peer.state == ProgressState::Probe {
                peer.become_replicate();
                peer.active = true;
            }
            self.peers.push(peer);
        }
        self.count_own_log();
        if self.transferee.is_some_and(|to| !self.membership.is_voter(to)) {
            self.end_transfer(TransferOutcome::TargetGone);
        }
    }

    /// Handles a higher term in a message. Returns whether to process the message.
    pub(super) fn on_higher_term(&mut self, from: ReplicaId, term: Term, body: &Body) -> bool {
        match body {
            Body::RequestVote { pre, transfer, last } => {
                if self.ignores_candidate(from, *transfer, *last) {
                    sometimes!("candidate-ignored");
                    return false;
                }
                // A pre-vote does not change the term.
                if !pre {
                    self.become_follower(term, None);
                }
            }
            // A granted pre-vote carries the proposed term, which this replica has not entered. A rejection carries the
            // sender's own term.
            Body::VoteResponse { pre: true, granted: true } => {}
            Body::Append { .. }
            | Body::Heartbeat { .. }
            | Body::Commit { .. }
            | Body::Snapshot(_)
            | Body::Quiesce { .. } => {
                self.become_follower(term, Some(from));
            }
            _ => self.become_follower(term, None),
        }
        true
    }

    /// Whether to ignore a candidate, including its higher term.
    fn ignores_candidate(&self, from: ReplicaId, transfer: bool, last: LogPos) -> bool {
        // A leader with no pending change has every committed configuration in effect. A non-voter cannot win in that
        // configuration, and could only disrupt the group. But an entry of a later term shows that another leader may
        // have changed the voters.
        let is_current_leader = self.role == Role::Leader && last.term <= self.term;
        if is_current_leader && self.pending_change <= self.apply.handed && !self.membership.is_voter(from) {
            return true;
        }
        // While the leader is live, ignore candidates that the leader did not ask to campaign, and always ignore
        // removed replicas. Without a leader a removed replica must be heard: it may have the only up-to-date log, and
        // may have to be elected in order to commit its own removal.
        self.hears_leader() && ((self.config.check_quorum && !transfer) || self.membership.removed.contains(&from))
    }

    /// Whether a leader was heard within the election timeout.
    fn hears_leader(&self) -> bool {
        self.leader.is_some()
            && (self.delegation.resting
                || self.now.nanos_since(self.election_base) < self.config.election_timeout_nanos)
    }

    /// Handles a message from an earlier term.
    pub(super) fn on_lower_term(&mut self, from: ReplicaId, body: &Body) {
        match body {
            // Pre-vote, check-quorum or being ineligible may keep this replica from ever campaigning in its higher
            // term. The stale leader would then never learn of that term and would retry forever, so reply with the
            // term.
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Quiesce { .. } if self.tells_its_term(from) => {
                sometimes!("stale-leader-is-told-the-term");
                self.send_held(from, Body::AppendAccepted { matched: crate::Index::ZERO });
            }
            // Without a reply, a pre-candidate with an earlier term and a newer log would never learn which term to
            // campaign in.
            Body::RequestVote { pre: true, .. } => {
                self.send_held(from, Body::VoteResponse { pre: true, granted: false });
            }
            // The candidate may have joined in a membership that this replica does not know yet. This replica's own
            // vote requests would not reach that candidate, so reply with the term.
            Body::RequestVote { pre: false, .. } if self.leader.is_none() && !self.membership.is_voter(from) => {
                self.send_held(from, Body::VoteResponse { pre: false, granted: false });
            }
            Body::SnapshotNeeded { .. } => self.on_asked_for_state(),
            _ => self.dropped += 1,
        }
    }

    /// Whether this replica must send its term to a stale leader, because no election would spread the term. This
    /// replica's vote requests do not reach a leader that is missing from its membership.
    fn tells_its_term(&self, leader: ReplicaId) -> bool {
        self.config.check_quorum || self.config.pre_vote || !self.may_campaign() || !self.membership.is_voter(leader)
    }

    pub(super) fn on_request_vote(&mut self, from: ReplicaId, term: Term, pre: bool, last: LogPos) {
        // A replica that lost acknowledged entries must not help to elect a candidate that lacks those entries.
        if matches!(self.guard, Guard::LostLog { .. }) {
            self.dropped += 1;
            return;
        }
        // A vote, once given, is repeated but never changed. A replica that knows a leader in this term gives no new
        // vote. A pre-vote for a later term is not binding, so neither rule restricts it.
        let may = self.vote == from || (self.vote.is_zero() && self.leader.is_none()) || (pre && term > self.term);
        // The candidate's log must end in a later term than the local log, or in the same term and at least as far.
        // Such a log has every entry that may be committed (paper section 5.4.1). A non-voting member answers too: the
        // candidate may know that the member was promoted.
        let may = may || plant::is("two-votes-in-a-term");
        let granted = may && (last >= self.log.last() || plant::is("vote-for-an-older-log"));
        sometimes!(may && !granted, "vote-refused-for-an-older-log");
        sometimes!(!may, "vote-refused-for-another");
        self.is_needed |= self.is_reluctant() && last < self.log.last();
        if granted && !pre {
            self.vote = from;
            self.election_base = self.now;
            self.campaign_due = false;
        }
        if granted && pre && self.config.paced_elections {
            self.yield_to(from, last);
        }
        let answer = Body::VoteResponse { pre, granted };
        self.send_held(from, answer);
        if granted && pre {
            // The response carries the term of the request.
            self.outbox.held.last_mut().expect("just pushed").term = term;
            // Ask the candidate for a snapshot. A non-voting candidate may have the only copy of the state, and would
            // not campaign without this request.
            if self.guard != Guard::None && !self.is_witness && !self.term.is_zero() {
                self.ask_for_snapshot(from);
            }
        }
        if last < self.log.last() && self.role == Role::Follower {
            self.help_out(from, last);
        }
    }

    /// Abandons this replica's own pre-vote in favour of the pre-candidate that it has just voted for, if that replica
    /// has a newer log or a lower ID. Two pre-candidates that voted for each other would split the real vote. That is
    /// likely, because waiting for `permit_campaign` makes them start at about the same time.
    fn yield_to(&mut self, from: ReplicaId, last: LogPos) {
        let is_preferred = last > self.log.last() || from < self.id;
        if self.role == Role::PreCandidate && is_preferred && self.is_voter && self.membership.is_voter(from) {
            sometimes!("pre-candidate-yields");
            (self.role, self.votes) = (Role::Follower, LazyBox::default());
        }
    }

    /// Handles a vote request that reaches a removed or demoted replica from a voter unaware of that change. The voter
    /// may need this vote under the old configuration but cannot get it, because the voter's log is older. The group
    /// would then be stuck. This replica therefore campaigns unless it hears a leader within an election timeout, and
    /// leads until the remaining voters know what is committed. Only those voters' votes count. A replica that has lost
    /// its state machine's state campaigns in the same way.
    fn help_out(&mut self, candidate: ReplicaId, last: LogPos) {
        let is_former_voter = !self.is_voter && !self.cannot_lead() && self.membership.is_voter(candidate);
        if self.can_supply(last) {
            self.removal.candidate = Some(candidate);
        } else if !is_former_voter {
            return;
        }
        sometimes!(is_former_voter && !self.hears_leader(), "non-voter-helps-out");
        self.agree_to_help();
    }

    pub(super) fn agree_to_help(&mut self) {
        if self.role == Role::Follower && !self.hears_leader() && !self.asked_to_help {
            self.asked_to_help = true;
            self.election_base = self.now;
        }
    }

    pub(super) fn on_vote_response(&mut self, from: ReplicaId, term: Term, pre: bool, granted: bool) {
        let asked = match self.role {
            Role::PreCandidate => pre && (!granted || term == self.term.next()),
            Role::Candidate => !pre,
            Role::Follower | Role::Leader => false,
        };
        if asked {
            self.count_vote(from, granted);
        } else {
            self.dropped += 1;
        }
    }

    pub(super) fn on_timeout_now(&mut self, from: ReplicaId) {
        if self.willingness == Willingness::Unwilling || self.machine_is_unavailable() {
            // Declining the transfer keeps leadership from being passed back and forth between hosts that are unfit to
            // lead. The reply saves the leader from waiting for its timeout.
            let body = Body::HeartbeatResponse { read_round: 0, overloaded: true, delegated: self.is_delegated() };
            self.send_early(from, self.term, body);
            // The reply above claims an overload, which also makes the leader pause replication. A second, normal reply
            // makes the leader resume.
            return self.respond_to_heartbeat(from, 0);
        }
        // Only this replica's leader, or a leader of a later term, can tell the replica to campaign.
        if self.role == Role::Follower && self.leader.is_none_or(|l| l == from) {
            sometimes!("transfer-target-campaigns");
            if self.waits_for_a_change() {
                // Defer the campaign for at most one election timeout, which is how long the leader waits.
                self.transfer.deferred_until = self.now.plus_nanos(self.config.election_timeout_nanos);
            } else {
                self.hup(true);
            }
        } else {
            self.dropped += 1;
        }
    }

    /// A removed leader sends `TimeoutNow` together with the commit of its removal. The target campaigns once that
    /// change is in effect locally.
    pub(super) fn resume_deferred_campaign(&mut self) {
        if self.transfer.get().is_some_and(|transfer| transfer.deferred_until > self.now) && !self.waits_for_a_change()
        {
            self.transfer.deferred_until = Time::ZERO;
            self.hup(true);
        }
    }
}
