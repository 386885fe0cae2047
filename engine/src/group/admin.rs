//! Admin requests (leader transfers, membership changes, replacements, leader preferences) and their replies.
//!
//! Admin requests travel as worker commands instead of through the client queue, so they add no cost to proposals.
//!
//! Invariant: a [`Reply`] is resolved exactly once, explicitly or on drop.

use crate::group::log::LogRequest;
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
    /// The ID of this change. A later change that is conditional on this ID is refused if another change intervenes.
    pub change_id: Index,
    /// The resulting membership.
    pub membership: Arc<Membership>,
}

/// An admin request for a replica's worker.
#[derive(Debug)]
pub enum AdminRequest {
    /// Transfer leadership.
    Transfer(ReplicaId, Reply<Transferred>),
    /// Change the membership.
    Change(ConfigChange, Reply<Changed>),
    /// Replace a replica, in several steps.
    Replace(Replacement, Reply<Changed>),
    /// Set the preferred leader.
    Prefer(Option<ReplicaId>, Reply<()>),
    /// Report the membership, and whether all removals in it are confirmed.
    Removals(Reply<(Changed, bool)>),
    /// Makes a leader finish its membership change without waiting for heartbeat intervals. This includes the catch-up
    /// of the given new member. Resolves when the change is done, the replica stops leading or the deadline passes. The
    /// result says whether the request had to wait.
    Settle(Option<ReplicaId>, Reply<bool>),
    /// Campaign now if there is no leader. Resolves at once.
    Elect(Reply<()>),
    /// A log request.
    Log(LogRequest),
}

/// The parameters of a replica replacement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Replacement {
    /// The voter to remove.
    pub old: ReplicaId,
    /// The replica to add.
    pub new: ReplicaId,
    /// The new replica's location.
    pub member: Member,
}

/// Lets the replica enforce the deadline of a request that runs elsewhere. The first outcome wins.
#[derive(Debug)]
pub(crate) struct Timeout {
    /// The request's outcome, in slot 0.
    pub(crate) results: Arc<dyn AnyCompletion>,
    pub(crate) deadline: Time,
    /// The stage to report on timeout.
    pub(crate) stage: Stage,
}

impl Timeout {
    /// Whether anything other than this handle still refers to the request's result.
    pub(crate) fn is_open(&self) -> bool {
        Arc::strong_count(&self.results) > 1
    }

    /// Times out the client. The operation continues.
    pub(crate) fn expire(self) {
        self.fail(&RequestError::Timeout { stage: self.stage, may_have_applied: false });
    }

    /// Fails the request, unless it is already resolved.
    pub(crate) fn fail(&self, error: &RequestError) {
        self.results.fail(0, 1, error);
    }
}

/// The sending half of a request's result.
#[derive(Debug)]
pub struct Reply<T: Send + 'static> {
    results: Option<Arc<Completion<T>>>,
    /// The client's deadline.
    pub deadline: Time,
}

impl<T: Send + 'static> Reply<T> {
    /// Creates a reply and the client's pending result.
    pub fn new(deadline: Time) -> (Pending<T>, Self) {
        let (pending, results) = Pending::single();
        (pending, Self { results: Some(results), deadline })
    }

    /// A reply that resolves the only slot of `results`.
    pub(crate) const fn to(results: Arc<Completion<T>>, deadline: Time) -> Self {
        Self { results: Some(results), deadline }
    }

    /// Whether the reply is unresolved.
    pub fn is_open(&self) -> bool {
        self.results.is_some()
    }

    /// Resolves the request. The first outcome wins.
    pub fn resolve(&mut self, outcome: Result<T, RequestError>) {
        if let Some(results) = self.results.take() {
            results.complete(0, std::iter::once(outcome));
        }
    }

    /// A handle that times the request out at `stage`.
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
    /// Resolves a request that was abandoned because its replica or host no longer exists.
    fn drop(&mut self) {
        self.resolve(Err(RequestError::Stopped));
    }
}
