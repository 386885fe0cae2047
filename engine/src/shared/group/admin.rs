//! Admin requests (leader transfers, membership changes, replacements, leader preferences) and their replies.
//!
//! They travel as worker commands instead of through the client queue, so they add no cost to proposals.
//!
//! Invariant: a [`Reply`] is resolved exactly once, explicitly or on drop.

use crate::shared::group::log::LogRequest;
use longboat_raft::{ConfigChange, Index, Member, Membership, ReplicaId, Term, Time};
use longboat_rsm::{AnyCompletion, Completion, Pending, RequestError, Stage};
use std::sync::Arc;

/// The result of a successful leader transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transferred {
    /// The new leader.
    pub leader: ReplicaId,
    /// The new leader's term.
    pub term: Term,
}

/// The result of a membership change that has taken effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changed {
    /// The ID of this change. A later change that is conditional on it is refused if another change intervenes.
    pub change_id: Index,
    /// The resulting membership.
    pub membership: Arc<Membership>,
}

/// A request on its way to the replica's worker.
#[derive(Debug)]
pub enum AdminRequest {
    /// Hand leadership over.
    Transfer(ReplicaId, Reply<Transferred>),
    /// Change the membership.
    Change(ConfigChange, Reply<Changed>),
    /// Put a new replica in the place of another, step by step.
    Replace(Replacement, Reply<Changed>),
    /// Who is to lead when it can.
    Prefer(Option<ReplicaId>, Reply<()>),
    /// Something about the log.
    Log(LogRequest),
}

/// Which replica takes the place of which.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The voter that goes.
    pub old: ReplicaId,
    /// The replica that comes.
    pub new: ReplicaId,
    /// Where it lives.
    pub member: Member,
}

/// The deadline of a request that is in hands which do not look at it: the replica does. The first outcome wins.
#[derive(Debug)]
pub(crate) struct Timeout {
    /// The request's outcome, in slot 0.
    pub(crate) results: Arc<dyn AnyCompletion>,
    /// When its client gives up.
    pub(crate) deadline: Time,
    /// What it waits for.
    pub(crate) stage: Stage,
}

impl Timeout {
    /// Whether anybody else still has to do with the request.
    pub(crate) fn is_open(&self) -> bool {
        Arc::strong_count(&self.results) > 1
    }

    /// The client waits no longer; what it asked for goes on.
    pub(crate) fn expire(self) {
        self.fail(&RequestError::Timeout { stage: self.stage, may_have_applied: false });
    }

    /// The request ends with this error, if it has not ended yet.
    pub(crate) fn fail(&self, error: &RequestError) {
        self.results.fail(0, 1, error);
    }
}

/// Where the outcome of one request goes.
#[derive(Debug)]
pub struct Reply<T: Send + 'static> {
    results: Option<Arc<Completion<T>>>,
    /// When its client gives up.
    pub deadline: Time,
}

impl<T: Send + 'static> Reply<T> {
    /// A reply, and what its client waits on.
    pub fn new(deadline: Time) -> (Pending<T>, Self) {
        let (pending, results) = Pending::single();
        (pending, Self { results: Some(results), deadline })
    }

    /// A reply to who waits for the only result of `results`.
    pub(crate) const fn to(results: Arc<Completion<T>>, deadline: Time) -> Self {
        Self { results: Some(results), deadline }
    }

    /// Whether the outcome is open.
    pub fn is_open(&self) -> bool {
        self.results.is_some()
    }

    /// Tells the outcome. The first one counts.
    pub fn resolve(&mut self, outcome: Result<T, RequestError>) {
        if let Some(results) = self.results.take() {
            results.complete(0, std::iter::once(outcome));
        }
    }

    /// What its deadline fails while it waits for `stage`.
    pub(crate) fn timeout(&self, stage: Stage) -> Option<Timeout> {
        let results = Arc::clone(self.results.as_ref()?) as Arc<dyn AnyCompletion>;
        Some(Timeout { results, deadline: self.deadline, stage })
    }

    /// Ends the request if its deadline has passed.
    pub fn expire(&mut self, now: Time, stage: Stage, may_have_applied: bool) {
        if self.deadline <= now {
            self.resolve(Err(RequestError::Timeout { stage, may_have_applied }));
        }
    }
}

impl<T: Send + 'static> Drop for Reply<T> {
    /// A request that nobody carried out, because its replica or host is gone, is resolved all the same.
    fn drop(&mut self) {
        self.resolve(Err(RequestError::Stopped));
    }
}
