//! A replica's pending admin requests: leader transfers, membership changes and replacements.
//!
//! A request that needs a leader waits until there is a leader. A leader passes the request to its core. A follower
//! forwards a change as a proposal and a transfer as a message; the leader's refusal carries its reason.
//!
//! Invariants: a change succeeds when it has taken effect on this replica, and is refused only if it never will.
//! A change is proposed again only if a later term proves that it was not appended, or as part of a replacement, whose
//! steps are conditional on the preceding change.

mod drain;
pub(crate) mod leader_transfer;
pub(crate) mod membership;
mod placement;
pub mod replace;
mod settle;

use crate::group::admin::AdminRequest;
use crate::replica::Replica;
use crate::replica::admin::leader_transfer::{Transfer, TransferRequester};
use crate::replica::admin::membership::Change;
use crate::replica::admin::replace::Replace;
use crate::replica::admin::settle::Settle;
use crate::replica::context::{Deferred, StepContext};
use crate::util::NEVER;
use longboat_raft::{Core, Index, Message, Time};
use longboat_rsm::RequestError;

/// The most pending admin requests per replica.
const ADMIN_REQUESTS_MAX: usize = 1024;
/// The heartbeat intervals after which a possibly lost request is repeated.
const RETRY_HEARTBEATS: u64 = 4;

#[derive(Debug, Default)]
pub(crate) struct AdminState {
    transfers: Vec<Transfer>,
    /// Followers that requested a transfer from this leader.
    requesters: Vec<TransferRequester>,
    changes: Vec<Change>,
    replaces: Vec<Replace>,
    settles: Vec<Settle>,
    sequences: u64,
    messages: Vec<Message>,
}

impl AdminState {
    fn count(&self) -> usize {
        self.transfers.len() + self.changes.len() + self.replaces.len() + self.settles.len()
    }

    /// Makes the membership changes that are not proposed yet retry at the next call of `admin_drive`.
    fn try_changes(&mut self) {
        self.changes.iter_mut().for_each(Change::retry);
    }

    fn forget_resolved(&mut self) {
        self.transfers.retain(Transfer::is_open);
        self.changes.retain(Change::is_open);
        self.replaces.retain(Replace::is_open);
        self.settles.retain(Settle::is_open);
    }

    fn deadline(&self, core: &Core, snapshot: Index) -> Time {
        let transfers = self.transfers.iter().map(Transfer::deadline);
        let changes = self.changes.iter().map(Change::deadline);
        let settles = self.settles.iter().map(|settle| settle.deadline(core, snapshot));
        transfers
            .chain(changes)
            .chain(settles)
            .chain(self.replaces.iter().map(Replace::deadline))
            .min()
            .unwrap_or(NEVER)
    }
}

impl Replica {
    /// Accepts a client's request.
    pub(crate) fn admin_request(&mut self, cx: &mut StepContext, now: Time, admin: AdminRequest) {
        if let AdminRequest::Removals(mut reply) = admin {
            return reply.resolve(Ok((self.changed(), self.core.removed_may_go())));
        }
        if let AdminRequest::Elect(mut reply) = admin {
            self.core.expedite_election();
            return reply.resolve(Ok(()));
        }
        self.mark_busy();
        if let AdminRequest::Log(request) = admin {
            return cx.defer(self.at, Deferred::Log(Box::new(request)));
        }
        if !matches!(admin, AdminRequest::Settle(..)) {
            self.core.wake(now);
        }
        let mut state = self.admin.take().unwrap_or_default();
        let full = state.count() >= ADMIN_REQUESTS_MAX;
        match admin {
            AdminRequest::Transfer(_, mut reply) if full => reply.resolve(Err(RequestError::Busy)),
            AdminRequest::Change(_, mut reply) | AdminRequest::Replace(_, mut reply) if full => {
                reply.resolve(Err(RequestError::Busy))
            }
            AdminRequest::Settle(_, mut reply) if full => reply.resolve(Err(RequestError::Busy)),
            AdminRequest::Settle(member, reply) => state.settles.extend(Settle::begin(&self.core, member, reply)),
            AdminRequest::Transfer(to, reply) => {
                state.transfers.push(Transfer::new(to, now, reply));
            }
            AdminRequest::Change(change, reply) => {
                state.changes.push(Change::new(change, now, reply));
            }
            AdminRequest::Replace(what, reply) => state.replaces.push(Replace::new(what, now, reply)),
            AdminRequest::Log(_) | AdminRequest::Removals(_) | AdminRequest::Elect(_) => unreachable!("handled above"),
            AdminRequest::Prefer(replica, mut reply) => {
                self.core.set_preferred(replica);
                reply.resolve(Ok(()));
            }
        }
        self.admin = Some(state);
        self.admin_drive(now);
    }

    /// When the admin requests next need ready handling.
    pub(crate) fn admin_deadline(&self) -> Time {
        self.admin.as_ref().map_or(NEVER, |state| state.deadline(&self.core, self.shared.published.snapshot()))
    }

    pub(crate) fn admin_count(&self) -> usize {
        self.admin.as_ref().map_or(0, |state| state.count())
    }

    /// Advances every request, and fails the expired ones.
    #[inline]
    pub(crate) fn admin_drive(&mut self, now: Time) {
        if self.admin_count() > 0 {
            self.drive_requests(now);
        }
    }

    #[inline(never)]
    fn drive_requests(&mut self, now: Time) {
        let mut state = self.admin.take().expect("admin requests are pending");
        for at in 0..state.transfers.len() {
            self.drive_transfer(now, &mut state, at);
        }
        for change in &mut state.changes {
            self.drive_change(now, change, &mut state.sequences);
        }
        for replace in &mut state.replaces {
            replace.drive(self, now, &mut state.sequences);
        }
        state.settles.iter_mut().for_each(|settle| settle.drive(&mut self.core, self.shared.published.snapshot(), now));
        state.forget_resolved();
        self.admin = Some(state);
    }

    pub(crate) fn retry_after(&self, now: Time) -> Time {
        now.plus_nanos(RETRY_HEARTBEATS * self.heartbeat_nanos())
    }

    /// Takes the requests' outgoing messages.
    pub(crate) fn admin_messages(&mut self) -> Vec<Message> {
        self.admin.as_mut().map(|state| std::mem::take(&mut state.messages)).unwrap_or_default()
    }

    /// Queues a message for [`Replica::admin_messages`].
    pub(crate) fn send_admin_message(&mut self, message: Message) {
        self.admin.get_or_insert_default().messages.push(message);
    }

    /// Fails all requests on stop. Queued requests were never proposed; requests in flight may have taken effect.
    pub(crate) fn admin_fail(&mut self, queued: &RequestError, under_way: &RequestError) {
        let Some(mut state) = self.admin.take() else { return };
        state.transfers.iter_mut().for_each(|transfer| transfer.fail(under_way));
        state.changes.iter_mut().for_each(|change| change.fail(queued, under_way));
        state.replaces.into_iter().for_each(|replace| replace.stop(self, under_way));
    }
}
