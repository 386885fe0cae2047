//! Makes a call's first attempt at the local replica without a task, and without a route if the group needs none. Most
//! calls then never become an [`Operation`].
//!
//! Invariant: the attempt's `Completion` holds the only strong reference to the call's state, and the call refers back
//! to it weakly. So dropping a replica with an unresolved attempt also ends the call, which drops the call's reference
//! to the host.

use super::message::{Action, Condition, Failure, Items, Request};
use super::operation::{Operation, Times};
use super::pending::{Caller, Outcome};
use super::route::{HeldLease, Kind};
use super::router::Router;
use crate::retry::AttemptTimeout;
use bytes::Bytes;
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::group::GroupShared;
use longboat_engine::group::client::Parts;
use longboat_raft::{GroupEpoch, GroupId, Time};
use longboat_rsm::{Codec, Completion};
use parking_lot::Mutex;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};
use std::task::{Poll, Wake, Waker};
use std::time::Duration;

/// Begins a call. If the request can go to the local replica unchanged, `enqueue` submits it there.
pub(super) fn start<T: Codec>(
    router: &Arc<Router>,
    (mut request, in_session): (Request, bool),
    times: Times,
    caller: Caller,
    enqueue: impl FnOnce(&GroupShared, &Request, Duration) -> Result<Parts<T>, Failure>,
) {
    let (now, group) = (times.began, request.group);
    let local = (now < times.attempts_end).then(|| prepare(router, &mut request, in_session, now)).flatten();
    let Some((replica, lease)) = local else {
        return Operation::new(router.path(group), request, in_session, None, times, caller).spawn(None);
    };
    let timeout = times.plan_attempt(now, &mut request, AttemptTimeout::FIRST);
    let failure = match catch_unwind(AssertUnwindSafe(|| enqueue(&replica, &request, timeout))) {
        Ok(Ok(parts)) => {
            let (router, action, item) = (Arc::clone(router), request.action, request.items.swap_remove(0));
            let is_unless_retired = request.condition == Some(Condition::UnlessRetired);
            let call = Call { group, action, is_unless_retired, times, lease: lease.map(Box::new), caller };
            let state = Mutex::new(State::Waiting(call));
            let (attempt, slot) = (Arc::downgrade(&parts[0].0), parts[0].1.start);
            return Arc::new(Continuation { state, router, item, attempt, slot }).wake();
        }
        Ok(Err(failure)) => Some(failure),
        // The codec panicked before anything was queued. The retry task will hit the same panic, and report it.
        Err(_) => None,
    };
    Operation::new(router.path(group), request, in_session, lease, times, caller).spawn(failure);
}

/// Returns the local replica if the request has one unconditional item and can be submitted there at once, without a
/// search, a session registration or queueing.
fn prepare(
    router: &Router,
    request: &mut Request,
    in_session: bool,
    now: Time,
) -> Option<(Arc<GroupShared>, Option<HeldLease>)> {
    let is_conditional = request.condition.is_some_and(|condition| condition != Condition::UnlessRetired);
    if request.items.len() != 1 || is_conditional || request.check_size().is_err() {
        return None;
    }
    let (replica, leader) = router.local_replica(request.group)?;
    let (own, history, mut lease) = (replica.host.config.host, replica.history(), None);
    let needs_route = in_session || history.epoch() > FIRST_EPOCH;
    if let Some(shared) =
        if needs_route { Some(router.route(request.group)) } else { router.known_route(request.group) }
    {
        let mut route = shared.lock();
        if !route.accepts(own, history.epoch(), now) || route.obstacle(Kind::of(request), now).is_some() {
            return None;
        }
        route.succeeded(own, Some(leader), history, now);
        drop(route);
        if in_session {
            request.session = Some(lease.insert(HeldLease::take(&shared)?).session());
        }
    }
    router.serves(&replica, request).then_some((replica, lease))
}

/// The state that is needed to end or retry a call. The struct is kept small, because another thread reads it.
struct Call {
    group: GroupId,
    action: Action,
    is_unless_retired: bool,
    times: Times,
    lease: Option<Box<HeldLease>>,
    caller: Caller,
}

enum State<T> {
    Waiting(Call),
    Succeeded(T),
    Ended,
}

/// Continues a call on the thread that resolves its attempt.
struct Continuation<T> {
    state: Mutex<State<T>>,
    router: Arc<Router>,
    item: Bytes,
    attempt: Weak<Completion<T>>,
    slot: u32,
}

impl<T: Codec> Wake for Continuation<T> {
    fn wake(self: Arc<Self>) {
        let attempt = self.attempt.upgrade().expect("the caller holds the completion");
        let Poll::Ready(result) = attempt.poll_slot(self.slot, &Waker::from(Arc::clone(&self))) else { return };
        let (next, error) = result.map_or_else(|e| (State::Ended, Some(e)), |value| (State::Succeeded(value), None));
        let previous = std::mem::replace(&mut *self.state.lock(), next);
        let State::Waiting(Call { group, action, is_unless_retired, times, lease, caller }) = previous else {
            unreachable!("a slot is resolved once")
        };
        let Some(error) = error else {
            drop(lease);
            return caller.deliver(Outcome::Local(LocalResult(self)));
        };
        let items = Items::inline([self.item.clone()]);
        let condition = is_unless_retired.then_some(Condition::UnlessRetired);
        let request = Request { items, condition, ..Request::new(action, group, GroupEpoch::default()) };
        Operation::new(self.router.path(group), request, lease.is_some(), lease.map(|lease| *lease), times, caller)
            .spawn(Some(Failure::failed(error)));
    }
}

/// The result of a first attempt, never encoded. It holds the call's memory, so that the calling thread frees it.
#[derive(Debug)]
pub(super) struct LocalResult(Arc<dyn Any + Send + Sync>);

impl LocalResult {
    /// `T` is the type with which the call was started.
    pub(super) fn take<T: Codec>(self) -> T {
        let continuation: &Continuation<T> = self.0.downcast_ref().expect("a call has one type of result");
        let state = std::mem::replace(&mut *continuation.state.lock(), State::Ended);
        let State::Succeeded(value) = state else { unreachable!("only a success is delivered") };
        value
    }
}
