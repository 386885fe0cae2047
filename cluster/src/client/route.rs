//! What a host's clients know about one group: where to send requests, and the sessions that they share.
//!
//! Hosts are only hints here: a wrong hint only wastes one attempt. Invariant: a session's sequence number is leased to
//! one command, and never leased again.

use super::message::{Action, Cause, Condition, Failure, InSession, Request};
use super::retries::Retries;
use crate::rpc::Losses;
use longboat_raft::{GroupEpoch, History, HostId, SessionCall, SessionId, Time};
use longboat_rsm::retry::{ClientSession, Series};
use longboat_rsm::{Completion, Pending};
use parking_lot::Mutex;
use smallvec::SmallVec;
use std::sync::Arc;

/// The most sessions per host and group. Each carries 64 concurrent commands.
const SESSIONS_MAX: usize = 16;
/// How long a host is avoided after a failed attempt, so that hints do not lead straight back to it.
const AVOID_NANOS: u64 = 5_000_000_000;

pub(super) type SharedRoute = Arc<Mutex<Route>>;

#[derive(Default)]
pub(super) struct Route {
    /// The highest epoch in any reply, or of the local replica, since a store or the catalog was last lost.
    epoch: GroupEpoch,
    losses: Losses,
    target: Option<HostId>,
    /// Hosts, and until when they are avoided.
    avoided: Vec<(HostId, Time)>,
    sessions: SmallVec<Session, 1>,
    /// The number of sessions ever added. It serves as a session's key, because session IDs may repeat after the group
    /// is restored or recreated.
    added: u64,
    registration_nanos: u64,
    troubles: Vec<Trouble>,
    pub(super) search: Flight,
    pub(super) registration: Flight,
}

/// A class of calls that a group tends to either all serve or all refuse. With a full disk, for example, it serves only
/// reads and deletions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Read,
    /// Holds the base-2 logarithm of the staleness bound in milliseconds.
    BoundedRead(Option<u32>),
    Write,
    ConditionalWrite,
    Deletion,
}

impl Kind {
    pub(super) fn of(request: &Request) -> Self {
        match request.condition {
            Some(Condition::Staleness(bound)) => Self::BoundedRead(bound.as_millis().checked_ilog2()),
            Some(Condition::Options(_)) => Self::ConditionalWrite,
            Some(Condition::Deletion) => Self::Deletion,
            _ if request.action == Action::Read => Self::Read,
            _ => Self::Write,
        }
    }
}

/// The state of one kind of call, once a call of that kind has had to retry.
struct Trouble {
    kind: Kind,
    retries: Arc<Retries>,
    /// The failure that a queued call reports. Its cause is transient, and it says that nothing was applied.
    last_failure: Failure,
}

struct Session {
    key: u64,
    history: History,
    state: ClientSession,
}

/// The consecutive sequence numbers of some commands in one of the sessions.
struct Lease {
    key: u64,
    series: Series,
    count: usize,
    session: InSession,
}

/// A lease that ends when it is dropped. The drop locks the route. The command must not be sent again afterwards.
pub(super) struct HeldLease {
    route: SharedRoute,
    lease: Lease,
}

impl HeldLease {
    /// Leases a sequence number, if one of the route's sessions has a free one.
    pub(super) fn take(route: &SharedRoute) -> Option<Self> {
        Self::take_locked(route, &mut route.lock(), 1)
    }

    /// Like `take`, for `count` numbers. The caller has already locked the route.
    pub(super) fn take_locked(route: &SharedRoute, locked: &mut Route, count: usize) -> Option<Self> {
        Some(Self { lease: locked.lease(count)?, route: Arc::clone(route) })
    }

    pub(super) fn session(&self) -> InSession {
        self.lease.session
    }

    /// Ends the lease, and takes its session out of the pool.
    pub(super) fn expire(self) {
        self.route.lock().sessions.retain(|session| session.key != self.lease.key);
    }
}

impl Drop for HeldLease {
    fn drop(&mut self) {
        self.route.lock().release(&self.lease);
    }
}

impl Route {
    pub(super) fn epoch(&self) -> GroupEpoch {
        self.epoch
    }

    pub(super) fn learn_epoch(&mut self, epoch: GroupEpoch) {
        self.epoch = self.epoch.max(epoch);
    }

    /// Forgets the epoch if a store or catalog was lost since the last call. A search with the old epoch would make the
    /// hosts of a new group with the same ID refuse all their clients. Forgetting is safe: the recovery or rebuild has
    /// asked every host, and so has found the superseded replicas.
    pub(super) fn note_losses(&mut self, losses: Losses) {
        if std::mem::replace(&mut self.losses, losses) != losses {
            self.epoch = GroupEpoch::default();
        }
    }

    pub(super) fn target(&self) -> Option<HostId> {
        self.target
    }

    pub(super) fn avoids(&self, host: HostId, now: Time) -> bool {
        self.avoided.iter().any(|(avoided, until)| *avoided == host && now < *until)
    }

    /// Whether requests may go to a replica in `epoch` on `host`.
    pub(super) fn accepts(&self, host: HostId, epoch: GroupEpoch, now: Time) -> bool {
        epoch >= self.epoch && !self.avoids(host, now)
    }

    /// Records the host that a search has chosen.
    pub(super) fn found(&mut self, host: HostId, history: History) {
        self.avoided.retain(|(avoided, _)| *avoided != host);
        self.succeeded(host, None, history, Time::ZERO);
    }

    /// Records a reply of `host`. Later requests go to the leader that the reply names.
    pub(super) fn succeeded(&mut self, host: HostId, leader: Option<HostId>, history: History, now: Time) {
        if history.epoch() >= self.epoch {
            self.epoch = history.epoch();
            let usable = |host: &HostId| !self.avoids(*host, now);
            self.target = leader.filter(usable).or(Some(host).filter(usable)).or(self.target);
        }
    }

    pub(super) fn failed(&mut self, host: HostId, now: Time) {
        self.target.take_if(|target| *target == host);
        self.avoided.retain(|(avoided, until)| *avoided != host && now < *until);
        self.avoided.push((host, now.plus_nanos(AVOID_NANOS)));
    }

    /// Records why a call must be retried, and returns the queue that paces the retries.
    pub(super) fn note_retry(&mut self, kind: Kind, failure: &Failure, budget: &Arc<Retries>) -> Arc<Retries> {
        let retries = self.retries(kind).unwrap_or_else(|| Retries::within(budget));
        let cause = if failure.cause.is_transient() { failure.cause } else { Cause::Busy };
        let last_failure = Failure::new(cause, &failure.detail);
        self.troubles.retain(|trouble| trouble.kind != kind);
        self.troubles.reserve_exact(1);
        self.troubles.push(Trouble { kind, retries: Arc::clone(&retries), last_failure });
        retries
    }

    pub(super) fn retries(&self, kind: Kind) -> Option<Arc<Retries>> {
        self.trouble(kind).map(|trouble| Arc::clone(&trouble.retries))
    }

    pub(super) fn all_retries(&self) -> Vec<Arc<Retries>> {
        self.troubles.iter().map(|trouble| Arc::clone(&trouble.retries)).collect()
    }

    /// Returns the queue for this kind of call and the cause of the last failure, if the queue is stalled. A new call
    /// must then join the queue. Bounded reads and conditional writes are exempt, because the group may well meet their
    /// own condition.
    pub(super) fn obstacle(&self, kind: Kind, now: Time) -> Option<(Arc<Retries>, Cause)> {
        if matches!(kind, Kind::BoundedRead(_) | Kind::ConditionalWrite) {
            return None;
        }
        let trouble = self.trouble(kind).filter(|trouble| trouble.retries.is_stalled(now))?;
        Some((Arc::clone(&trouble.retries), trouble.last_failure.cause))
    }

    /// What to tell a call that has only waited in the queue.
    pub(super) fn last_failure(&self, kind: Kind) -> Option<Failure> {
        self.trouble(kind).map(|trouble| trouble.last_failure.clone())
    }

    fn trouble(&self, kind: Kind) -> Option<&Trouble> {
        self.troubles.iter().find(|trouble| trouble.kind == kind)
    }

    /// Forgets a group that no longer exists.
    pub(super) fn forget(&mut self) {
        (self.epoch, self.target, self.sessions) = (GroupEpoch::default(), None, SmallVec::new());
    }

    /// Leases `count` sequence numbers from the first session that has that many free.
    fn lease(&mut self, count: usize) -> Option<Lease> {
        self.sessions.iter_mut().find_map(|Session { key, history, state }| {
            let series = state.begin_many(count)?;
            Some(Lease {
                key: *key,
                series,
                count,
                session: InSession { call: state.call(series)?, history: *history },
            })
        })
    }

    fn release(&mut self, lease: &Lease) {
        if let Some(session) = self.sessions.iter_mut().find(|session| session.key == lease.key) {
            session.state.end_many(lease.series, lease.count);
        }
    }

    /// Gives up the sessions, and returns the calls that close them.
    pub(super) fn take_sessions(&mut self) -> impl Iterator<Item = InSession> + use<> {
        std::mem::take(&mut self.sessions).into_iter().map(|Session { history, state, .. }| InSession {
            call: SessionCall::Close { session: state.id() },
            history,
        })
    }

    pub(super) fn may_add_session(&self) -> bool {
        self.sessions.len() < SESSIONS_MAX
    }

    /// How long the last registration took. A command takes about as long.
    pub(super) fn registration_nanos(&self) -> u64 {
        self.registration_nanos
    }

    pub(super) fn add_session(&mut self, id: SessionId, history: History, registration_nanos: u64) {
        (self.added, self.registration_nanos) = (self.added + 1, registration_nanos);
        self.sessions.reserve_exact(1);
        self.sessions.push(Session { key: self.added, history, state: ClientSession::new(id) });
    }
}

/// Work that concurrent requests share: the first starts it, and all receive its outcome.
#[derive(Default)]
pub(super) struct Flight {
    completion: Option<Arc<Completion<Result<(), Failure>>>>,
    waiters: u32,
}

impl Flight {
    /// Returns the future outcome, and whether the caller must start the work.
    pub(super) fn join(&mut self) -> (Pending<Result<(), Failure>>, bool) {
        let completion = Arc::clone(self.completion.get_or_insert_with(Completion::new));
        self.waiters += 1;
        (Pending::new(completion, self.waiters - 1), self.waiters == 1)
    }

    /// Wakes the waiters. Remove this `Flight` from its route before the call.
    pub(super) fn finish(self, outcome: Result<(), Failure>) {
        if let Some(completion) = self.completion {
            completion.complete(0, std::iter::repeat_n(Ok(outcome), self.waiters as usize));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: HostId = HostId(1);
    const B: HostId = HostId(2);

    #[test]
    fn a_hint_to_a_failed_host_is_ignored_for_a_while() {
        let mut route = Route::default();
        route.succeeded(A, Some(B), History(1), Time(0));
        assert_eq!(route.target(), Some(B));
        route.failed(B, Time(0));
        assert_eq!(route.target(), None);
        route.succeeded(A, Some(B), History(1), Time(AVOID_NANOS - 1));
        assert_eq!(route.target(), Some(A));
        route.succeeded(A, Some(B), History(1), Time(AVOID_NANOS));
        assert_eq!(route.target(), Some(B));
    }

    #[test]
    fn an_epoch_is_kept_until_the_next_loss() {
        let (mut route, losses) = (Route::default(), Losses { stores: 2, catalogs: 0 });
        route.note_losses(losses);
        route.learn_epoch(GroupEpoch(2));
        route.note_losses(losses);
        assert!(!route.accepts(A, GroupEpoch(1), Time(0)));
        route.note_losses(Losses { catalogs: 1, ..losses });
        assert!(route.accepts(A, GroupEpoch(1), Time(0)));
    }

    #[test]
    fn a_lease_of_a_dropped_session_does_not_affect_a_new_one_with_its_id() {
        let mut route = Route::default();
        route.add_session(SessionId(5), History(1), 0);
        let old = route.lease(1).expect("a free number");
        route.forget();
        route.add_session(SessionId(5), History(1), 0);
        let _open = route.lease(1);
        route.release(&old);
        let call = route.lease(1).map(|lease| lease.session.call);
        assert_eq!(call, Some(SessionCall::Propose { session: SessionId(5), series: 2, responded_to: 0 }));
    }
}
