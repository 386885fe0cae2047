//! Replica replacement, requested on any replica and carried out by the leader.
//!
//! Once the first membership change takes effect, the membership records the pending replacement, and any leader
//! continues it. A request inspects the membership after a linearizable read to decide whether it is done, in progress,
//! refused or yet to be proposed. Repeating a request after a crash therefore resumes it.
//!
//! Invariant: each proposal is conditional on the membership that it was derived from, so it is idempotent.

use crate::group::admin::{Changed, Replacement, Reply};
use crate::replica::Replica;
use crate::replica::admin::membership::{ChangeOutcome, ChangeState};
use crate::replica::proposals::Refusal;
use longboat_raft::{ChangeError, ConfigChange, Index, Membership, Origin, Run, Time};
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;

/// The progress of a replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// Request a read index at this time.
    Ask(Time),
    /// Waiting for the read index with this context, until the retry time.
    Asked(u64, Time),
    /// Inspect the membership once this index is handed to apply.
    Look(Index),
    /// The membership change has been proposed.
    Proposed(ChangeState),
    /// The leader refused the change for a transient reason. The next attempt follows a pause.
    Refused,
    /// The membership records the pending replacement, and the leader carries it out.
    UnderWay,
    /// Done, and waiting for the remaining members to record the replacement durably. The time limits the wait, because
    /// this replica may never learn that they have done so.
    Settling(Time),
}

/// A locally requested replacement.
#[derive(Debug)]
pub(crate) struct Replace {
    what: Replacement,
    step: Step,
    reply: Reply<Changed>,
}

/// The status of a replacement according to a membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Done,
    UnderWay,
    ToPropose,
    Refused(ChangeError),
}

/// Depends only on the membership, so that every requester reaches the same decision.
fn judge(what: &Replacement, m: &Membership) -> Decision {
    let (old, new) = (what.old, what.new);
    if old.is_zero() || new.is_zero() {
        return Decision::Refused(ChangeError::ZeroReplica);
    }
    if m.removed.contains(&new) {
        return Decision::Refused(ChangeError::Removed(new));
    }
    let elsewhere = m.hosts.get(&new).is_some_and(|member| member.host != what.member.host);
    if m.is_witness(old) || m.is_witness(new) {
        return Decision::Refused(ChangeError::Witness(if m.is_witness(old) { old } else { new }));
    }
    if elsewhere {
        return Decision::Refused(ChangeError::Exists(new));
    }
    if m.voters.contains(&new) {
        return match (m.contains(old), m.voters.contains(&old)) {
            (false, _) if m.removed.contains(&old) => Decision::Done,
            // The old replica votes in the outgoing half only: the joint configuration is about to be left.
            (true, false) if m.outgoing.contains(&old) => Decision::UnderWay,
            // The old replica was demoted to a non-voting member, and no removal is pending.
            (true, false) => Decision::Refused(ChangeError::NotAVoter(old)),
            _ => Decision::Refused(ChangeError::Exists(new)),
        };
    }
    match m.promotions.get(&new) {
        Some(Some(replaced)) if *replaced == old => Decision::UnderWay,
        Some(_) => Decision::Refused(ChangeError::Exists(new)),
        None if !m.voters.contains(&old) => Decision::Refused(ChangeError::NotAVoter(old)),
        // Another replica is about to replace the old replica.
        None if m.promotions.values().any(|replaced| *replaced == Some(old)) => {
            Decision::Refused(ChangeError::NotAVoter(old))
        }
        None => Decision::ToPropose,
    }
}

/// Whether the new replica is a voter and the old replica is removed.
pub fn is_done(what: &Replacement, m: &Membership) -> bool {
    judge(what, m) == Decision::Done
}

impl Replace {
    pub(crate) fn new(what: Replacement, now: Time, reply: Reply<Changed>) -> Self {
        Self { what, step: Step::Ask(now), reply }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.reply.is_open()
    }

    pub(crate) fn deadline(&self) -> Time {
        match self.step {
            Step::Ask(again)
            | Step::Asked(_, again)
            | Step::Settling(again)
            | Step::Proposed(ChangeState::Forwarded(_, _, again)) => again.min(self.reply.deadline),
            Step::Refused => Time::ZERO,
            _ => self.reply.deadline,
        }
    }

    pub(crate) fn progress(&self) -> ChangeState {
        match self.step {
            Step::Proposed(progress) => progress,
            _ => ChangeState::Leaving,
        }
    }

    pub(crate) fn progress_mut(&mut self) -> Option<&mut ChangeState> {
        match &mut self.step {
            Step::Proposed(progress) => Some(progress),
            _ => None,
        }
    }

    pub(crate) fn ask_again(&mut self) {
        self.step = Step::Ask(Time::ZERO);
    }

    /// Ends the request because its replica stops. For the old replica, a removal notice usually means success.
    pub(crate) fn stop(mut self, replica: &Replica, error: &RequestError) {
        if replica.removed_by().is_none() || replica.config.replica != self.what.old {
            return self.reply.resolve(Err(error.clone()));
        }
        let current = replica.core.membership();
        if is_done(&self.what, current) {
            return self.reply.resolve(Ok(replica.changed()));
        }
        // This replica has missed the last changes, so its host asks the group. In case the host gets no answer, derive
        // a fallback result by leaving this replica's joint configuration. The ID of the change that left the joint
        // configuration is unknown. Reporting the older ID can only make a conditional change fail.
        let left = current.is_joint().then(|| current.after(&ConfigChange::leave_joint(), current.change_id));
        let known = left.filter(|left| is_done(&self.what, left));
        let known = known.map(|left| Changed { change_id: left.change_id, membership: Arc::new(left) });
        match replica.shared.host.hooks.get() {
            Some(placement) => placement.replaced_itself(replica.config.group, self.what, known, self.reply),
            None => self.reply.resolve(Err(error.clone())),
        }
    }

    pub(crate) fn read_ready(&mut self, context: u64, index: Option<Index>) {
        if let Step::Asked(asked, again) = self.step
            && asked == context
        {
            self.step = index.map_or(Step::Ask(again), Step::Look);
        }
    }

    /// Handles a refused forward. The change may have been based on a stale membership, so the membership is inspected
    /// again.
    pub(crate) fn refused(&mut self, error: &RequestError) {
        match error {
            RequestError::ConfigRefused(why) if !is_transient(*why) => self.reply.resolve(Err(error.clone())),
            _ => self.step = Step::Refused,
        }
    }

    pub(crate) fn committed(&mut self, run: &Run, own: Origin) {
        if let Step::Proposed(progress) = self.step {
            match progress.outcome(run, own) {
                ChangeOutcome::Open => {}
                ChangeOutcome::InEffect => self.step = Step::UnderWay,
                ChangeOutcome::Dropped | ChangeOutcome::Unknown => self.ask_again(),
            }
        }
    }

    /// Advances as far as possible.
    pub(crate) fn drive(&mut self, replica: &mut Replica, now: Time, sequences: &mut u64) {
        match self.step {
            Step::Ask(from) | Step::Asked(_, from) if from <= now => {
                if let Step::Asked(before, _) = self.step {
                    replica.core.give_up_read(before);
                }
                replica.has_new_input = true;
                let context = replica.ask_for_index(now);
                self.step = Step::Asked(context, replica.retry_after(now));
            }
            Step::Refused => self.step = Step::Ask(replica.retry_after(now)),
            Step::Look(index) if replica.core.handed() >= index => self.look(replica, now, sequences),
            Step::UnderWay => match judge(&self.what, replica.core.membership()) {
                Decision::Done => self.settle(replica, replica.retry_after(now), now),
                Decision::UnderWay => {}
                Decision::ToPropose => self.step = Step::Ask(now),
                Decision::Refused(why) => self.reply.resolve(Err(RequestError::ConfigRefused(why))),
            },
            Step::Settling(until) => self.settle(replica, until, now),
            _ => {}
        }
        let may_have_applied = matches!(self.step, Step::Proposed(_) | Step::UnderWay | Step::Settling(_));
        let (core, new) = (&replica.core, self.what.new);
        let catches_up =
            self.step == Step::UnderWay && core.leader().is_some() && core.membership().promotions.contains_key(&new);
        self.reply.expire(now, if catches_up { Stage::CatchUp } else { Stage::Quorum }, may_have_applied);
    }

    /// Completes the request once a majority of the remaining members durably know of the replacement.
    ///
    /// Invariant: after the reply, the group tolerates the loss of any minority. Before the reply, only the leader may
    /// know that the change is committed. If the leader and another member failed, the rest would wait for a majority
    /// of the old members, one of which is permanently lost.
    fn settle(&mut self, replica: &Replica, until: Time, now: Time) {
        let waited = until <= now && !replica.core.will_hear_who_may_go();
        match replica.core.removed_may_go() || waited {
            true => self.reply.resolve(Ok(replica.changed())),
            // After `until`, the replacement is rechecked on every new input.
            false => self.step = Step::Settling(if until <= now { self.reply.deadline } else { until }),
        }
    }

    fn look(&mut self, replica: &mut Replica, now: Time, sequences: &mut u64) {
        let m = replica.core.membership();
        let change = ConfigChange {
            after: Some(m.change_id),
            ..ConfigChange::replace(self.what.old, self.what.new, self.what.member)
        };
        match judge(&self.what, m) {
            Decision::Done => self.settle(replica, replica.retry_after(now), now),
            Decision::UnderWay => self.step = Step::UnderWay,
            Decision::Refused(why) => self.reply.resolve(Err(RequestError::ConfigRefused(why))),
            Decision::ToPropose => match replica.propose_change(now, &change, sequences) {
                Ok(progress) => self.step = Step::Proposed(progress),
                Err(Refusal::Final(RequestError::ConfigRefused(why))) if !is_transient(why) => {
                    self.reply.resolve(Err(RequestError::ConfigRefused(why)));
                }
                Err(_) => self.step = Step::Ask(replica.retry_after(now)),
            },
        }
    }
}

/// Whether a retry may succeed shortly.
fn is_transient(why: ChangeError) -> bool {
    matches!(why, ChangeError::InFlight | ChangeError::AlreadyJoint | ChangeError::ChangeId { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{HostId, Member, ReplicaId};

    fn member(host: u64) -> Member {
        Member { host: HostId(host), ..Member::default() }
    }

    fn three() -> Membership {
        Membership::from_voters((1..=3).map(|r| (ReplicaId(r), member(r))))
    }

    fn what(old: u64, new: u64, host: u64) -> Replacement {
        Replacement { old: ReplicaId(old), new: ReplicaId(new), member: member(host) }
    }

    #[test]
    fn repeated_request_continues_and_a_conflicting_one_is_refused() {
        let four = ReplicaId(4);
        assert_eq!(judge(&what(3, 4, 4), &three()), Decision::ToPropose);
        assert_eq!(judge(&what(9, 4, 4), &three()), Decision::Refused(ChangeError::NotAVoter(ReplicaId(9))));
        let begun = three().after(&ConfigChange::replace(ReplicaId(3), four, member(4)), Index(5));
        assert_eq!(judge(&what(3, 4, 4), &begun), Decision::UnderWay);
        assert_eq!(judge(&what(2, 4, 4), &begun), Decision::Refused(ChangeError::Exists(four)));
        assert_eq!(judge(&what(3, 4, 5), &begun), Decision::Refused(ChangeError::Exists(four)), "another host");
        assert_eq!(judge(&what(3, 6, 6), &begun), Decision::Refused(ChangeError::NotAVoter(ReplicaId(3))));
        let both = [ConfigChange::add_voter(four, member(4)).changes, ConfigChange::remove(ReplicaId(3)).changes];
        let joint = begun.after(&ConfigChange { changes: both.concat(), ..ConfigChange::default() }, Index(6));
        assert_eq!(judge(&what(3, 4, 4), &joint), Decision::UnderWay);
        let done = joint.after(&ConfigChange::leave_joint(), Index(7));
        assert_eq!(judge(&what(3, 4, 4), &done), Decision::Done);
        assert_eq!(judge(&what(2, 4, 4), &done), Decision::Refused(ChangeError::Exists(four)));
        // The old replica was demoted instead of removed, so nothing is in progress.
        let demoted = [ConfigChange::add_voter(four, member(4)), ConfigChange::add_learner(ReplicaId(3), member(3))];
        let changes = demoted.map(|change| change.changes).concat();
        let joint = begun.after(&ConfigChange { changes, ..ConfigChange::default() }, Index(6));
        assert_eq!(judge(&what(3, 4, 4), &joint), Decision::UnderWay);
        let kept = joint.after(&ConfigChange::leave_joint(), Index(7));
        assert!(kept.contains(ReplicaId(3)) && kept.voters.contains(&four));
        assert_eq!(judge(&what(3, 4, 4), &kept), Decision::Refused(ChangeError::NotAVoter(ReplicaId(3))));
        let gone = done.after(&ConfigChange::remove(four), Index(8));
        assert_eq!(judge(&what(3, 4, 4), &gone), Decision::Refused(ChangeError::Removed(four)));
    }
}
