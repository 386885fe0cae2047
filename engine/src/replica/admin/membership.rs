//! Membership change requests. A follower forwards the change as a proposal; the leader's refusal carries its reason.
//!
//! Invariant: a change succeeds when it has taken effect on this replica, and is refused only if it never will.

use crate::group::admin::{Changed, Reply};
use crate::replica::Replica;
use crate::replica::admin::replace::Replace;
use crate::replica::proposals::{Refusal, forward_refusal_of, refusal_of};
use crate::util::NEVER;
use longboat_raft::{
    ConfigChange, EntryKind, Index, LogPos, ProposeOptions, Proposed, RefusedForward, Run, Term, Time,
};
use longboat_rsm::{RequestError, Stage};
use std::sync::Arc;

/// Set in the sequence numbers of changes, to separate them from the contiguous sequence numbers of commands.
const CHANGE_SEQUENCES: u64 = 1 << 63;

/// A locally requested membership change.
#[derive(Debug)]
pub(super) struct Change {
    change: ConfigChange,
    progress: ChangeState,
    reply: Reply<Changed>,
}

impl Change {
    pub(super) fn new(change: ConfigChange, now: Time, reply: Reply<Changed>) -> Self {
        Self { change, progress: ChangeState::Waiting { again: now }, reply }
    }

    pub(super) fn is_open(&self) -> bool {
        self.reply.is_open()
    }

    pub(super) fn deadline(&self) -> Time {
        match self.progress {
            ChangeState::Waiting { again } | ChangeState::Forwarded(_, _, again) => again.min(self.reply.deadline),
            _ => self.reply.deadline,
        }
    }

    /// Makes a change that is not proposed yet due at once.
    pub(super) fn retry(&mut self) {
        if let ChangeState::Waiting { again } = &mut self.progress {
            *again = Time::ZERO;
        }
    }

    pub(super) fn fail(&mut self, queued: &RequestError, under_way: &RequestError) {
        let is_queued = matches!(self.progress, ChangeState::Waiting { .. });
        self.reply.resolve(Err(if is_queued { queued } else { under_way }.clone()));
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChangeState {
    /// Waits for a leader, or for the end of a transfer.
    Waiting {
        /// When to retry at the latest.
        again: Time,
    },
    /// In this leader's log.
    Appended(Term, Index),
    /// Forwarded to this term's leader with this sequence number, and when to query its outcome.
    Forwarded(Term, u64, Time),
    /// In effect, and possibly waiting to leave the joint configuration.
    Leaving,
}

pub(crate) enum ChangeOutcome {
    Open,
    InEffect,
    Dropped,
    Unknown,
}

impl ChangeState {
    /// The outcome that a committed run implies for this change, proposed by `own`.
    pub(crate) fn outcome(self, run: &Run, own: longboat_raft::Origin) -> ChangeOutcome {
        match self {
            Self::Appended(term, index) if run.last() >= index => match run.first() <= index && run.term() == term {
                true => ChangeOutcome::InEffect,
                // Log matching: another term at the change's index means that the change can never commit.
                false if run.first() <= index => ChangeOutcome::Dropped,
                // The change's index was skipped without being handed to apply.
                false => ChangeOutcome::Unknown,
            },
            // Terms never decrease along the log, so the change cannot follow a later term.
            Self::Appended(term, _) if run.term() > term => ChangeOutcome::Dropped,
            Self::Forwarded(term, sequence, _) => {
                let has = |run: &Run| run.entries().any(|e| e.kind == EntryKind::Config && e.sequence == sequence);
                if run.has_config() && run.origin() == own && has(run) {
                    ChangeOutcome::InEffect
                } else if run.term() > term {
                    // A forwarded change is appended only by the leader of the term in which it was sent, before any
                    // entry of a later term.
                    ChangeOutcome::Dropped
                } else {
                    ChangeOutcome::Open
                }
            }
            _ => ChangeOutcome::Open,
        }
    }
}

impl Replica {
    pub(super) fn drive_change(&mut self, now: Time, change: &mut Change, sequences: &mut u64) {
        // Retry only when the delay has passed. Retrying a blocked change in every round would keep the step worker
        // busy with this replica.
        if let ChangeState::Waiting { again } = change.progress
            && again <= now
        {
            match self.propose_change(now, &change.change, sequences) {
                Ok(progress) => change.progress = progress,
                Err(Refusal::Later) => change.progress = ChangeState::Waiting { again: self.retry_after(now) },
                Err(Refusal::Final(error)) => change.reply.resolve(Err(error)),
            }
        }
        // Complete the change after ready handling has published the membership, instead of at the commit. The caller
        // may read the membership at once.
        let members = self.core.membership();
        if change.progress == ChangeState::Leaving && !(members.is_joint() && members.auto_leave) {
            change.reply.resolve(Ok(self.changed()));
        }
        let waits = matches!(change.progress, ChangeState::Waiting { .. });
        change.reply.expire(now, if waits { Stage::NoLeader } else { Stage::Quorum }, !waits);
    }

    pub(crate) fn propose_change(
        &mut self,
        now: Time,
        change: &ConfigChange,
        sequences: &mut u64,
    ) -> Result<ChangeState, Refusal> {
        self.check_placement(change).map_err(|why| Refusal::Final(RequestError::ConfigRefused(why)))?;
        *sequences += 1;
        let sequence = CHANGE_SEQUENCES | *sequences;
        let options = ProposeOptions::default();
        let mut change = change.clone();
        self.shared.host.stores.fill_in(&mut change, self.core.membership());
        let proposed = self.core.propose_change(now, change, sequence, self.origin, options);
        // A refusal produces no output.
        self.has_new_input |= proposed.is_ok();
        match proposed {
            Ok(Proposed::Appended { term, first, .. }) => Ok(ChangeState::Appended(term, first)),
            Ok(Proposed::Forwarded { .. }) => {
                let ask_at = now.plus_nanos(self.forward_timeout_nanos());
                Ok(ChangeState::Forwarded(self.core.term(), sequence, ask_at))
            }
            Err(refused) => Err(refusal_of(refused.reason, self.core.leader())),
        }
    }

    /// The effective membership, in the form that a successful membership change returns.
    pub(crate) fn changed(&self) -> Changed {
        let membership = Arc::new(self.core.membership().clone());
        Changed { change_id: membership.change_id, membership }
    }

    /// Handles a committed run whose changes have taken effect.
    pub(crate) fn admin_committed(&mut self, run: &Run) {
        let Some(mut state) = self.admin.take() else { return };
        for c in &mut state.changes {
            match c.progress.outcome(run, self.origin) {
                ChangeOutcome::Open => {}
                ChangeOutcome::InEffect => c.progress = ChangeState::Leaving,
                // The leader changed before it appended the change.
                ChangeOutcome::Dropped if matches!(c.progress, ChangeState::Forwarded(..)) => {
                    c.progress = ChangeState::Waiting { again: Time::ZERO };
                }
                ChangeOutcome::Dropped => c.reply.resolve(Err(RequestError::Dropped)),
                ChangeOutcome::Unknown => c.reply.resolve(Err(RequestError::OutcomeUnknown)),
            }
        }
        state.replaces.iter_mut().for_each(|r| r.committed(run, self.origin));
        state.forget_resolved();
        self.admin = Some(state);
    }

    /// Handles a log reset to a snapshot. The changes that it covers have an unknown outcome.
    pub(crate) fn admin_skipped(&mut self, through: LogPos) {
        let Some(mut state) = self.admin.take() else { return };
        for c in &mut state.changes {
            let error = match c.progress {
                ChangeState::Appended(_, index) if index <= through.index => RequestError::OutcomeUnknown,
                // As for commands: no entry of an earlier term can follow the snapshot.
                ChangeState::Appended(term, _) if term < through.term => RequestError::Dropped,
                ChangeState::Forwarded(..) => RequestError::OutcomeUnknown,
                _ => continue,
            };
            c.reply.resolve(Err(error));
        }
        state.replaces.iter_mut().for_each(Replace::ask_again);
        state.forget_resolved();
        self.admin = Some(state);
    }

    /// Handles a refused forward. Returns whether it belonged to an admin request. With `awaits_leader`, a change stays
    /// pending until the next leader is known.
    pub(crate) fn admin_refused(&mut self, refused: &RefusedForward, awaits_leader: bool) -> bool {
        if refused.first_sequence & CHANGE_SEQUENCES == 0 {
            return false;
        }
        let Some(state) = &mut self.admin else { return true };
        let is_it =
            |progress: ChangeState| matches!(progress, ChangeState::Forwarded(_, s, _) if s == refused.first_sequence);
        let error = forward_refusal_of(refused.reason);
        for c in state.changes.iter_mut().filter(|c| !awaits_leader && is_it(c.progress)) {
            c.reply.resolve(Err(error.clone()));
        }
        for r in state.replaces.iter_mut().filter(|r| is_it(r.progress())) {
            r.refused(&error);
        }
        state.forget_resolved();
        true
    }

    /// Like `Tracker::due_forwards`, for changes.
    pub(crate) fn admin_due_forwards(&mut self, now: Time, term: Term, again: Time) -> u64 {
        let Some(state) = &mut self.admin else { return 0 };
        let changes = state.changes.iter_mut().map(|c| &mut c.progress);
        let mut before = 0;
        for progress in changes.chain(state.replaces.iter_mut().filter_map(Replace::progress_mut)) {
            if let ChangeState::Forwarded(of, sequence, ask_at) = progress
                && *ask_at <= now
            {
                *ask_at = if *of == term { again } else { NEVER };
                before = if *of == term { before.max(*sequence + 1) } else { before };
            }
        }
        before
    }

    /// Like `Tracker::closed`, for changes.
    pub(crate) fn admin_closed(&mut self, term: Term, before: u64) {
        let Some(state) = &mut self.admin else { return };
        let is_it =
            |progress: ChangeState| matches!(progress, ChangeState::Forwarded(t, s, _) if t == term && s < before);
        for c in state.changes.iter_mut().filter(|c| is_it(c.progress)) {
            c.reply.resolve(Err(RequestError::Dropped));
        }
        for r in state.replaces.iter_mut().filter(|r| is_it(r.progress())) {
            r.refused(&RequestError::Dropped);
        }
        state.forget_resolved();
    }

    /// Passes a read index response to the admin request that asked for it, if any.
    pub(crate) fn admin_read_ready(&mut self, context: u64, index: Option<Index>) {
        if let Some(state) = &mut self.admin {
            state.replaces.iter_mut().for_each(|r| r.read_ready(context, index));
        }
    }
}
