//! Promotes learners to voters once they have caught up (thesis section 4.2.1).
//!
//! Pending promotions are stored in the membership, so they survive leader changes. A learner has caught up when it
//! receives, within one election timeout, all entries that the leader had at the start of a *round*. The entries added
//! since then take no longer to replicate, so the promotion delays commits less than an election would.
//!
//! An up-to-date log is not enough: a learner acknowledges a snapshot before it has recovered from the snapshot, and
//! that recovery may never succeed. So the leader also asks for the learner's applied index, with [`Body::Check`],
//! which every release of Longboat answers.
//!
//! Invariants: a promotion is proposed like any other change, only when no change is pending. A promotion is never
//! proposed twice: it stays pending until it takes effect, and is then removed from the membership.

use super::progress::ProgressState;
use super::{Core, Role};
use crate::ids::{Index, ReplicaId, Term, Time};
use crate::lazy_box::{Emptied, LazyBox};
use crate::log::run::{EntryKind, Origin, RunBuilder};
use crate::membership::changer::{Change, ChangeKind, ConfigChange, Promotion};
use crate::message::{Body, CheckAnswer};
use crate::sometimes;

/// The shortest pause before a learner is asked for its applied index again. The pause grows the longer the leader
/// waits.
const ASK_PAUSE_NANOS_MIN: u64 = 1_000_000;

/// A catch-up round: the learner must reach `target`, the leader's last index at `since`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Round {
    learner: ReplicaId,
    target: Index,
    since: Time,
    /// The pending query for the learner's applied index. `None` once the learner has confirmed that it has the state
    /// machine's state.
    check: Option<StateCheck>,
}

/// A query that asks whether a learner has applied `index`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct StateCheck {
    index: Index,
    since: Time,
    /// When to ask the learner again, if that time is before the next heartbeat.
    ask_at: Option<Time>,
}

/// The rounds of learners that await promotion. Usually empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CatchUpRounds(Vec<Round>);

impl Emptied for CatchUpRounds {
    const EMPTY: &'static Self = &Self(Vec::new());

    fn is_emptied(&self) -> bool {
        self.0.is_empty()
    }
}

impl Core {
    /// Makes a leader's next heartbeat due now. A heartbeat probes new members, promotes learners and confirms
    /// removals. So a caller that waits for any of these actions need not wait for the heartbeat interval. No election
    /// timer changes.
    pub fn expedite_heartbeat(&mut self, now: Time) {
        if self.role == Role::Leader {
            self.heartbeat_base =
                self.heartbeat_base.min(Time(now.0.saturating_sub(self.config.heartbeat_interval_nanos)));
        }
    }

    /// Proposes at most one promotion. Called once per heartbeat, and when a learner turns out to have the state.
    pub(super) fn promote_caught_up_learner(&mut self) {
        if self.membership.promotions.is_empty() {
            self.rounds = LazyBox::default();
            return;
        }
        let promotions = &self.membership.promotions;
        if let Some(rounds) = self.rounds.get_mut() {
            rounds.0.retain(|r| promotions.contains_key(&r.learner));
        }
        let wanted: Vec<(ReplicaId, Option<ReplicaId>)> = promotions.iter().map(|(l, r)| (*l, *r)).collect();
        for (learner, replaces) in wanted {
            if self.has_caught_up(learner) && self.promote(learner, replaces) {
                return;
            }
        }
    }

    /// Whether the learner finished its catch-up round in time. Also begins the next round.
    fn has_caught_up(&mut self, learner: ReplicaId) -> bool {
        let Some(at) = self.peer(learner) else {
            return false;
        };
        let (now, last) = (self.now, self.log.last().index);
        let peer = &self.peers[at];
        let here = peer.is_responsive(self.config.check_quorum) && peer.state == ProgressState::Replicate;
        let here = here && !peer.lacks_state();
        let check = self.new_state_check();
        let Some(round) = self.rounds.0.iter_mut().find(|r| r.learner == learner) else {
            self.rounds.0.push(Round { learner, target: last, since: now, check });
            self.ask_for_state(|round| round.learner == learner);
            return false;
        };
        if round.check.is_some() {
            self.ask_for_state(|round| round.learner == learner);
            return false;
        }
        if peer.matched < round.target || !here {
            return false;
        }
        let took = now.nanos_since(round.since);
        (round.target, round.since) = (last, now);
        took < self.config.election_timeout_nanos
    }

    fn new_state_check(&self) -> Option<StateCheck> {
        self.config.checks_transfer_target.then_some(StateCheck { index: self.commit, since: self.now, ask_at: None })
    }

    /// Forgets that a learner has confirmed its state, because the learner now needs a snapshot.
    pub(super) fn recheck_state(&mut self, learner: ReplicaId) {
        let check = self.new_state_check();
        if let Some(round) = self.round_of(learner) {
            round.check = check;
        }
    }

    fn round_of(&mut self, learner: ReplicaId) -> Option<&mut Round> {
        self.rounds.get_mut()?.0.iter_mut().find(|round| round.learner == learner)
    }

    fn ask_for_state(&mut self, is_due: impl Fn(&Round) -> bool) {
        for at in 0..self.rounds.0.len() {
            let round = &mut self.rounds.0[at];
            if is_due(round)
                && let Some(check) = &mut round.check
            {
                check.ask_at = None;
                let (learner, index) = (round.learner, check.index);
                self.send_early(learner, Term::ZERO, Body::Check { index });
            }
        }
    }

    /// The next time between two heartbeats at which the leader asks a learner for its applied index.
    pub(super) fn state_checks_deadline(&self) -> Time {
        self.rounds.0.iter().filter_map(|round| round.check?.ask_at).min().unwrap_or(Time(u64::MAX))
    }

    pub(super) fn advance_state_checks(&mut self) {
        let now = self.now;
        self.ask_for_state(|round| round.check.and_then(|check| check.ask_at).is_some_and(|at| at <= now));
    }

    /// Handles a member's answer to [`Body::Check`].
    pub(super) fn learner_answered(&mut self, from: ReplicaId, index: Index, answer: CheckAnswer) {
        let now = self.now;
        let Some(round) = self.round_of(from) else { return };
        let Some(check) = round.check.as_mut().filter(|check| check.index == index) else { return };
        if let CheckAnswer::Behind(_) = answer {
            check.ask_at = Some(now.plus_nanos(ASK_PAUSE_NANOS_MIN.max(now.nanos_since(check.since) / 4)));
        } else {
            round.check = None;
            self.promote_caught_up_learner();
        }
    }

    fn promote(&mut self, learner: ReplicaId, replaces: Option<ReplicaId>) -> bool {
        // The member's host and store are left empty, so the change keeps whichever host and store are recorded when it
        // takes effect.
        let mut change = ConfigChange::add_voter(learner, Default::default());
        // The voter to replace may have been removed or demoted since the promotion was requested.
        if let Some(old) = replaces.filter(|old| self.membership.voters.contains(old)) {
            let (kind, promotion) = (ChangeKind::Remove, Promotion::Never);
            change.changes.push(Change { kind, replica: old, member: Default::default(), promotion });
        }
        if self.refuses_change().is_some() || self.check_change(&change).is_err() {
            return false;
        }
        let mut chunk = RunBuilder::new();
        chunk.push(EntryKind::Config, 0, &change.encode());
        sometimes!("learner-promoted-by-itself");
        self.pending_change = self.append_own(&mut chunk, Origin { replica: self.id, start: 0 });
        true
    }
}

#[cfg(feature = "model")]
impl Core {
    /// See [`Core::hash_timeless`]. Hashes only whether each round is still within its time limit.
    pub(super) fn hash_rounds<H: std::hash::Hasher>(&self, rounds: &CatchUpRounds, state: &mut H) {
        use std::hash::Hash as _;
        for Round { learner, target, since, check } in &rounds.0 {
            check.map(|check| check.index).hash(state);
            (learner, target, self.now.nanos_since(*since) < self.config.election_timeout_nanos).hash(state);
        }
    }
}
