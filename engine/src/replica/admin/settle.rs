//! Lets a request wait on the leader until a membership change has finished, and speeds the change up.
//!
//! A core probes a new member, promotes it and confirms a removal at its heartbeats. A waiting request makes a
//! heartbeat due as soon as one of these steps is possible.
//!
//! Invariant: a request expedites each step once, so a step that fails cannot make the leader spin.

use crate::group::admin::Reply;
use longboat_raft::{Core, Index, ProgressState, ReplicaId, Role, Time};

const APPLY_POLL_NANOS: u64 = 2_000_000;

/// What the next heartbeat would do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Probe,
    /// Probe again, because the snapshot that the member needs has been saved meanwhile.
    Offer,
    Promote,
    Confirm,
}

/// A waiting request.
#[derive(Debug)]
pub(super) struct Settle {
    /// The new member, if the request waits for one.
    member: Option<ReplicaId>,
    /// The latest step that was expedited, and the change that it followed.
    expedited: Option<(Index, Step)>,
    /// When to check again whether the change is applied. The change can be confirmed only after it is applied.
    not_before: Time,
    reply: Reply<bool>,
}

impl Settle {
    /// Returns the request unless it has nothing to wait for.
    pub(super) fn begin(core: &Core, member: Option<ReplicaId>, reply: Reply<bool>) -> Option<Self> {
        let mut settle = Self { member, expedited: None, not_before: Time::ZERO, reply };
        if settle.is_over(core) {
            settle.reply.resolve(Ok(false));
        }
        Some(settle).filter(Self::is_open)
    }

    pub(super) fn is_open(&self) -> bool {
        self.reply.is_open()
    }

    /// The deadline is computed from the core's state, because an acknowledgement from the new member does not by
    /// itself make the step worker drive this request.
    pub(super) fn deadline(&self, core: &Core, snapshot: Index) -> Time {
        match self.due_step(core, snapshot) {
            _ if self.is_over(core) => Time::ZERO,
            Some(_) => self.not_before.min(self.reply.deadline),
            None => self.reply.deadline,
        }
    }

    pub(super) fn drive(&mut self, core: &mut Core, snapshot: Index, now: Time) {
        if self.is_over(core) || self.reply.deadline <= now {
            self.reply.resolve(Ok(true));
        } else if let Some(step) = self.due_step(core, snapshot) {
            if step.1 == Step::Confirm && !core.has_state() {
                self.not_before = now.plus_nanos(APPLY_POLL_NANOS);
                return;
            }
            self.expedited = Some(step);
            core.expedite_heartbeat(now);
        }
    }

    fn is_over(&self, core: &Core) -> bool {
        let m = core.membership();
        let lags = |id| m.promotions.contains_key(&id) || core.progress(id).is_some_and(|p| p.matched() < m.change_id);
        core.role() != Role::Leader || !(m.is_joint() || is_unconfirmed(core) || self.member.is_some_and(lags))
    }

    /// `snapshot` is the index of the newest snapshot.
    fn due_step(&self, core: &Core, snapshot: Index) -> Option<(Index, Step)> {
        let m = core.membership();
        let is_idle = !core.has_pending_change() && !m.is_joint();
        let has_caught_up = |id| {
            core.progress(id).is_some_and(|p| p.state() == ProgressState::Replicate && p.matched() >= core.commit())
        };
        let is_probed = |id| core.progress(id).is_some_and(|p| p.state() == ProgressState::Probe);
        let step = match self.member {
            Some(id) if core.awaits_added(id) => Step::Probe,
            Some(id) if is_probed(id) => (snapshot >= m.change_id).then_some(Step::Offer)?,
            Some(id) if m.promotions.contains_key(&id) => (is_idle && has_caught_up(id)).then_some(Step::Promote)?,
            _ => (is_idle && is_unconfirmed(core)).then_some(Step::Confirm)?,
        };
        Some((m.change_id, step)).filter(|step| Some(*step) > self.expedited)
    }
}

fn is_unconfirmed(core: &Core) -> bool {
    !core.membership().removed.is_empty() && !core.removed_may_go()
}
