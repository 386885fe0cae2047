//! Leader transfer requests. A follower forwards the request to its leader, which reports the outcome.

use crate::group::admin::{Reply, Transferred};
use crate::replica::Replica;
use crate::replica::admin::AdminState;
use crate::status::health::HealthCause;
use crate::util::NEVER;
use longboat_raft::{Body, Message, ReplicaId, Role, Term, Time, TransferAnswer, TransferOutcome, TransferRefused};
use longboat_rsm::{RequestError, Stage, TransferError};

/// The most follower requests, including retries, that may wait for a transfer on a leader.
const REQUESTERS_MAX: usize = 256;

/// A locally requested leader transfer.
#[derive(Debug)]
pub(super) struct Transfer {
    to: ReplicaId,
    /// This replica, as leader, has already asked its own core to start the transfer.
    asked_here: bool,
    /// The ID of the forwarded request. Responses to earlier requests, from another leader or for the same target, are
    /// ignored.
    question: Option<u64>,
    again: Time,
    reply: Reply<Transferred>,
}

/// A follower's transfer request, as the leader tracks it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TransferRequester {
    pub(crate) replica: ReplicaId,
    pub(crate) question: u64,
    pub(crate) to: ReplicaId,
}

impl Transfer {
    pub(super) fn new(to: ReplicaId, now: Time, reply: Reply<Transferred>) -> Self {
        Self { to, asked_here: false, question: None, again: now, reply }
    }

    pub(super) fn is_open(&self) -> bool {
        self.reply.is_open()
    }

    pub(super) fn deadline(&self) -> Time {
        self.again.min(self.reply.deadline)
    }

    pub(super) fn fail(&mut self, error: &RequestError) {
        self.reply.resolve(Err(error.clone()));
    }
}

impl Replica {
    pub(super) fn drive_transfer(&mut self, now: Time, state: &mut AdminState, at: usize) {
        let transfer = &mut state.transfers[at];
        let (leader, to) = (self.core.leader(), transfer.to);
        if leader == Some(to) {
            let done = Transferred { leader: to, term: self.core.term() };
            return transfer.reply.resolve(Ok(done));
        }
        let health = self.host_of(to).map(|host| self.shared.host.health_of(host)).unwrap_or_default();
        // A target that this host cannot reach may still be in touch with the leader.
        if health.sheds_leaders() && health.cause() != Some(HealthCause::Unreachable) {
            let is_draining = health.cause() == Some(HealthCause::Draining);
            let why = if is_draining { TransferError::Draining(to) } else { TransferError::Unhealthy(to) };
            return transfer.reply.resolve(Err(RequestError::TransferFailed(why)));
        }
        if self.core.role() == Role::Leader {
            if !transfer.asked_here {
                transfer.again = NEVER;
                self.has_new_input = true;
                self.take_applied();
                match self.core.transfer_leader(now, to) {
                    Ok(()) => transfer.asked_here = true,
                    Err(why) => transfer.reply.resolve(Err(RequestError::TransferFailed(why.into()))),
                }
            }
        } else if let Some(leader) = leader
            && !transfer.asked_here
            && transfer.again <= now
        {
            transfer.again = self.retry_after(now);
            // Unique across restarts, like read index contexts.
            let question = *transfer.question.get_or_insert_with(|| self.next_context());
            state.messages.push(self.message(leader, Body::Transfer { to, question }));
        } else if leader.is_none() {
            // No timer is needed: the next leader is asked as soon as it is known.
            transfer.again = NEVER;
        }
        let transfer = &mut state.transfers[at];
        let stage = if leader.is_none() { Stage::NoLeader } else { Stage::Quorum };
        transfer.reply.expire(now, stage, true);
    }

    fn message(&self, to: ReplicaId, body: Body) -> Message {
        Message { from: self.config.replica, to, term: Term::ZERO, body }
    }

    /// Handles the end of a transfer on the leader.
    pub(crate) fn admin_transfer_ended(&mut self, to: ReplicaId, outcome: TransferOutcome) {
        let term = self.core.term();
        let own = self.config.replica;
        let leads = self.core.leader() == Some(to);
        let Some(state) = &mut self.admin else { return };
        for t in state.transfers.iter_mut().filter(|t| t.to == to && t.asked_here) {
            t.reply.resolve(match outcome {
                TransferOutcome::Done if leads => Ok(Transferred { leader: to, term }),
                // A new term has begun. If its leader is not the target, that leader is asked for the transfer next.
                TransferOutcome::Done => {
                    t.asked_here = false;
                    continue;
                }
                failed => Err(RequestError::TransferFailed(failed.into())),
            });
        }
        for TransferRequester { replica, question, .. } in
            state.requesters.extract_if(.., |requester| requester.to == to)
        {
            let body = Body::TransferAnswer { to, question, answer: TransferAnswer::Ended(outcome) };
            state.messages.push(Message { from: own, to: replica, term: Term::ZERO, body });
        }
        state.try_changes();
        state.forget_resolved();
    }

    /// Handles a follower's transfer request.
    pub(crate) fn asked_to_transfer(&mut self, now: Time, requester: TransferRequester) {
        self.core.wake(now);
        self.take_applied();
        let mut state = self.admin.take().unwrap_or_default();
        let TransferRequester { replica, question, to } = requester;
        let answer = match self.core.transfer_leader(now, to) {
            Ok(()) if state.requesters.contains(&requester) || state.requesters.len() >= REQUESTERS_MAX => None,
            Ok(()) => {
                state.requesters.push(requester);
                None
            }
            Err(TransferRefused::AlreadyLeader) => Some(TransferAnswer::Ended(TransferOutcome::Done)),
            Err(why) => Some(TransferAnswer::Refused(why)),
        };
        if let Some(answer) = answer {
            state.messages.push(self.message(replica, Body::TransferAnswer { to, question, answer }));
        }
        self.admin = Some(state);
    }

    /// Handles the leader's response to a transfer request.
    pub(crate) fn transfer_answered(
        &mut self,
        now: Time,
        from: ReplicaId,
        requester: TransferRequester,
        answer: TransferAnswer,
    ) {
        let TransferRequester { question, to, .. } = requester;
        let term = self.core.term();
        let leader = self.core.leader();
        let still_leads = leader == Some(from);
        let timeout = self.retry_after(now);
        let Some(state) = &mut self.admin else { return };
        let asked = |t: &&mut Transfer| t.question == Some(question);
        for t in state.transfers.iter_mut().filter(|t| t.to == to && !t.asked_here).filter(asked) {
            match answer {
                TransferAnswer::Ended(TransferOutcome::Done) if leader == Some(to) => {
                    t.reply.resolve(Ok(Transferred { leader: to, term }));
                }
                // The new leader's term is known only once this replica follows it.
                TransferAnswer::Ended(TransferOutcome::Done) => t.again = timeout,
                // The current leader is asked as soon as it is known.
                TransferAnswer::Refused(TransferRefused::NotLeader) => {
                    t.again = if still_leads { t.again } else { now };
                }
                TransferAnswer::Ended(failed) => t.reply.resolve(Err(RequestError::TransferFailed(failed.into()))),
                TransferAnswer::Refused(why) => t.reply.resolve(Err(RequestError::TransferFailed(why.into()))),
            }
        }
        state.forget_resolved();
    }

    /// Handles a leader change, after which the previous leader may never respond.
    pub(crate) fn admin_leader_changed(&mut self, now: Time) {
        if let Some(state) = &mut self.admin {
            for t in state.transfers.iter_mut().filter(|t| !t.asked_here) {
                (t.again, t.question) = (now, None);
            }
            state.try_changes();
        }
    }
}
