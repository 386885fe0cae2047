//! Chooses the host for each attempt, and searches for groups and registers sessions on behalf of all requests.

use super::Local;
use super::message::{Action, Cause, Failure, Reply, Request};
use super::retries::Retries;
use super::route::{HeldLease, Kind, Route, SharedRoute};
use super::route_cache::RouteCache;
use super::server::{decode, leader_host};
use super::versions::{CommandVersions, Needs};
use super::window::Window;
use crate::locate::{AwaitsRestore, IsDeleted, Located, OUTSIDE_CLUSTER, locate};
use crate::rpc::{Losses, Method, Requester};
use longboat_engine::HealthCause;
use longboat_engine::calls::{CallError, PendingCall, Service};
use longboat_engine::config::RANGE_FACTORY_PREFIX;
use longboat_engine::group::GroupShared;
use longboat_raft::{GroupId, History, HostId, SessionId, Time};
use longboat_rsm::Pending;
use parking_lot::{Mutex, MutexGuard};
use std::any::{Any, TypeId};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// The bounds of the timeout of a search or registration. They apply whatever timeout the starting request has.
const SHARED_TIMEOUT_MIN: Duration = Duration::from_secs(1);
const SHARED_TIMEOUT_MAX: Duration = Duration::from_secs(16);

/// The routes of a host's or a connection's clients of one state machine type.
pub(super) struct Router {
    pub(super) name: String,
    /// `None` in an external client.
    local: Option<Local>,
    pub(super) rpc: Requester,
    routes: RouteCache,
    retry_budget: Arc<Retries>,
    windows: Mutex<BTreeMap<HostId, Arc<Window>>>,
    /// See [`Client::limit_unapplied_retries`](super::Client::limit_unapplied_retries).
    pub(super) patience: OnceLock<Duration>,
    /// The state machine's [`EnqueueReads`](super::server::EnqueueReads), if the clients are typed only by its
    /// [messages](super::Messages). Commands can be submitted to a replica with only the message types, but queries
    /// need the real state machine type.
    pub(super) enqueue_reads: OnceLock<Box<dyn Any + Send + Sync>>,
    pub(super) versions: CommandVersions,
}

/// A router together with its cached route to one group.
#[derive(Clone)]
pub(super) struct Path {
    router: Arc<Router>,
    pub(super) route: SharedRoute,
    group: GroupId,
}

impl Router {
    pub(super) fn new(name: &str, machine_type: TypeId, local: Option<Local>, rpc: Requester) -> Self {
        Self {
            name: name.to_owned(),
            routes: RouteCache::new(rpc.local().map_or(1, |host| host.mailboxes.all_step().len())),
            retry_budget: Arc::default(),
            windows: Mutex::default(),
            local,
            rpc,
            patience: OnceLock::new(),
            enqueue_reads: OnceLock::new(),
            versions: CommandVersions::of_type(machine_type),
        }
    }

    pub(super) fn path(self: &Arc<Self>, group: GroupId) -> Path {
        Path { router: Arc::clone(self), route: self.route(group), group }
    }

    /// Gets or creates a route.
    pub(super) fn route(&self, group: GroupId) -> SharedRoute {
        // Keep a route whose epoch is later than the deleted one, because it keeps clients away from superseded
        // replicas.
        self.routes.get_or_add(group, |group, route| {
            let deleted = self.rpc.local().and_then(|host| host.factories.deleted(group));
            deleted.is_some_and(|deleted| deleted.history().epoch() >= route.lock().epoch())
        })
    }

    pub(super) fn known_route(&self, group: GroupId) -> Option<SharedRoute> {
        self.routes.get(group)
    }

    fn losses(&self) -> Losses {
        self.local.as_ref().map(Local::losses).or_else(|| Some(self.rpc.roster()?.losses())).unwrap_or_default()
    }

    /// Asks the hosts to close all sessions, and returns their replies.
    pub(super) fn close_sessions(&self, timeout: Duration) -> Vec<PendingCall> {
        let close = |group| {
            let route = self.routes.get(group)?;
            let mut route = route.lock();
            let (target, request) = (route.target()?, Request::new(Action::Close, group, route.epoch()));
            Some(route.take_sessions().map(move |session| {
                let payload = Request { session: Some(session), ..request.clone() }.encode(&self.name);
                self.rpc.calls().call_watched(target, Service::Client, payload, timeout)
            }))
        };
        self.routes.groups().into_iter().filter_map(close).flatten().collect()
    }

    /// Whether a request through `host` is likely to reach the leader on `leader`, and to be answered without delay.
    fn relays(&self, host: HostId, leader: HostId) -> bool {
        let rpc = &self.rpc;
        let is_prompt = || matches!(rpc.health_cause(host), None | Some(HealthCause::Draining));
        host == leader || (is_prompt() && !(Some(host) == rpc.local_id() && rpc.is_unreachable(leader)))
    }

    /// The local replica and its leader's host, if the replica is ready and can relay to the leader. A follower that is
    /// being replaced is skipped, because its removal could keep it from learning the outcome of a command.
    pub(super) fn local_replica(&self, group: GroupId) -> Option<(Arc<GroupShared>, HostId)> {
        let replica = self.rpc.local()?.group(group)?;
        let own = replica.host.config.host;
        let leader = leader_host(&replica).filter(|leader| self.relays(own, *leader))?;
        (leader == own || !is_being_replaced(&replica)).then_some((replica, leader))
    }

    /// Whether the local replica passes the server's checks for `request`.
    pub(super) fn serves(&self, replica: &GroupShared, request: &Request) -> bool {
        self.local.as_ref().is_some_and(|local| local.server.check(&self.name, replica, request).is_ok())
    }
}

fn is_being_replaced(replica: &GroupShared) -> bool {
    let (id, members) = (replica.replica, replica.membership());
    members.promotions.values().any(|old| *old == Some(id))
        || (members.auto_leave && members.outgoing.contains(&id) && !members.voters.contains(&id))
}

impl Path {
    pub(super) fn rpc(&self) -> &Requester {
        &self.router.rpc
    }

    pub(super) fn patience(&self) -> Option<Duration> {
        self.router.patience.get().copied()
    }

    pub(super) fn now(&self) -> Time {
        self.rpc().now()
    }

    /// Records why a call must be retried, and returns the queue that paces the retries.
    pub(super) fn note_retry(&self, kind: Kind, failure: &Failure) -> Arc<Retries> {
        self.route.lock().note_retry(kind, failure, &self.router.retry_budget)
    }

    /// The window that limits the attempts in flight to `target`. The local host needs no window, because its replicas
    /// refuse what they cannot serve.
    pub(super) fn window(&self, target: HostId) -> Option<Arc<Window>> {
        let get = || Arc::clone(self.router.windows.lock().entry(target).or_default());
        (self.rpc().local_id() != Some(target)).then(get)
    }

    /// The host for the next attempt: the local host if its replica is ready and can relay, or else the cached host. If
    /// there is neither, searches for the group and returns `None`.
    pub(super) async fn target(&self, now: Time, timeout: Duration) -> Result<Option<HostId>, Failure> {
        let local = self.router.local_replica(self.group).map(|(it, _)| (it.host.config.host, it.epoch()));
        let (outcome, is_first) = {
            let mut route = self.route.lock();
            if let Some((own, _)) = local.filter(|(own, epoch)| route.accepts(*own, *epoch, now)) {
                return Ok(Some(own));
            }
            if let Some(target) = route.target() {
                return Ok(Some(target));
            }
            route.search.join()
        };
        if is_first {
            let path = self.clone();
            self.rpc().calls().spawn(async move {
                let found = path.search(timeout.clamp(SHARED_TIMEOUT_MIN, SHARED_TIMEOUT_MAX)).await;
                let flight = std::mem::take(&mut path.route.lock().search);
                flight.finish(found);
            });
        }
        Box::pin(self.within(outcome, timeout, "searching for the group")).await.map(|()| None)
    }

    /// The command versions that `target` must confirm as finalized before `request` is sent to it. This host's own
    /// replica checks for itself.
    pub(super) fn unconfirmed(&self, target: HostId, request: &Request) -> Option<Needs> {
        let rpc = Some(self.rpc()).filter(|rpc| rpc.local_id() != Some(target))?;
        self.router.versions.unconfirmed(rpc.local().map(|host| &host.factories), request)
    }

    pub(super) async fn confirm(&self, target: HostId, needs: Needs, timeout: Duration) -> Result<(), Failure> {
        needs.confirm(self.rpc(), &self.router.versions, target, timeout).await.map_err(|mut failure| {
            if failure.cause.blames_host() {
                self.route.lock().failed(target, self.now());
            }
            failure.at(target);
            failure
        })
    }

    /// Leases `count` sequence numbers. If no session has that many free, registers a session at `target` and returns
    /// `None`.
    pub(super) async fn lease(
        &self,
        target: HostId,
        count: usize,
        timeout: Duration,
    ) -> Result<Option<HeldLease>, Failure> {
        let (outcome, is_first) = {
            let mut route = self.route.lock();
            if let Some(lease) = HeldLease::take_locked(&self.route, &mut route, count) {
                return Ok(Some(lease));
            }
            if !route.may_add_session() {
                return Err(Failure::new(Cause::Busy, "too many commands to the group are in flight"));
            }
            route.registration.join()
        };
        if is_first {
            let path = self.clone();
            self.rpc().calls().spawn(async move {
                let registered = path.register(target, timeout.clamp(SHARED_TIMEOUT_MIN, SHARED_TIMEOUT_MAX)).await;
                let flight = std::mem::take(&mut path.route.lock().registration);
                flight.finish(registered);
            });
        }
        Box::pin(self.within(outcome, timeout, "registering a session")).await.map(|()| None)
    }

    async fn register(&self, target: HostId, timeout: Duration) -> Result<(), Failure> {
        let begun = self.now();
        let reply = self.send(target, self.request(Action::Register), timeout, SHARED_TIMEOUT_MAX, false).await;
        let history = reply.history;
        let id = reply.single().and_then(|id| decode(&id)).map(SessionId);
        // A lost registration only leaves an unused session.
        let id = id.map_err(|failure| Failure { may_have_applied: false, ..failure })?;
        if id.is_zero() {
            return Err(Failure::new(Cause::Failed, format!("host {target} registered an invalid session")));
        }
        self.route.lock().add_session(id, history, self.now().nanos_since(begun));
        Ok(())
    }

    fn request(&self, action: Action) -> Request {
        Request::new(action, self.group, self.route.lock().epoch())
    }

    /// Waits for a shared search or session registration, which may outlast the request.
    async fn within(
        &self,
        outcome: Pending<Result<(), Failure>>,
        timeout: Duration,
        doing: &str,
    ) -> Result<(), Failure> {
        let timer = self.rpc().calls().sleep(timeout.min(SHARED_TIMEOUT_MAX));
        let expiry = async { timer.await.map(|()| Err(Failure::new(Cause::Timeout, doing))) };
        futures_lite::future::or(outcome, expiry).await.unwrap_or_else(|_| Err(Failure::closed()))
    }

    /// Makes one attempt at `target`, and updates the route. An attempt that is slow but not lost may last for `limit`.
    /// `is_brief` marks an attempt that had little time, so its timeout is not blamed on the host.
    pub(super) async fn send(
        &self,
        target: HostId,
        request: Request,
        timeout: Duration,
        limit: Duration,
        is_brief: bool,
    ) -> Reply {
        let reply = self.ask(target, request, timeout, limit).await;
        let mut causes = reply.outcomes.iter().filter_map(|outcome| Some(outcome.as_ref().err()?.cause));
        let blames_host = causes.any(|cause| cause.blames_host() && !(is_brief && cause == Cause::Timeout));
        let (now, mut route) = (self.now(), self.route.lock());
        if reply.history.epoch() > route.epoch() {
            drop(route);
            route = self.route_after_losses();
        }
        if blames_host {
            route.failed(target, now);
        } else if reply.history != History::default() {
            // Other hosts may reach a leader that this host cannot reach.
            let leader =
                reply.leader.filter(|host| route.target() == Some(*host) || !self.router.rpc.is_unreachable(*host));
            route.succeeded(target, leader, reply.history, now);
        }
        reply
    }

    /// Locks the route, and forgets its epoch if a store or catalog was lost since. Use this before sending or raising
    /// the epoch.
    fn route_after_losses(&self) -> MutexGuard<'_, Route> {
        let (losses, mut route) = (self.router.losses(), self.route.lock());
        route.note_losses(losses);
        route
    }

    /// Returns a reply with one outcome per result, or with one failure.
    async fn ask(&self, target: HostId, request: Request, timeout: Duration, limit: Duration) -> Reply {
        let Router { name, local, rpc, .. } = &*self.router;
        let mut reply = if let Some(Local { server, .. }) = local.as_ref().filter(|_| rpc.local_id() == Some(target)) {
            Box::pin(server.execute(name, request, timeout)).await
        } else {
            let results = request.items.len().max(1);
            let is_complete = |reply: &Reply| reply.outcomes.len() == results || matches!(reply.outcomes[..], [Err(_)]);
            let malformed = || Failure { may_have_applied: true, ..Failure::new(Cause::Failed, "malformed reply") };
            let payload = request.encode(name);
            match rpc.calls().call_attempt(target, Service::Client, Some(self.group), payload, timeout, limit).await {
                Ok(reply) => Reply::decode(&reply).filter(is_complete).unwrap_or_else(|| Reply::failure(malformed())),
                Err(error) => Reply::failure(Failure::of_call(error)),
            }
        };
        reply.outcomes.iter_mut().filter_map(|outcome| outcome.as_mut().err()).for_each(|failure| failure.at(target));
        reply
    }

    async fn search(&self, timeout: Duration) -> Result<(), Failure> {
        // An imported replica here supersedes the replicas of earlier epochs, which may not have heard of the import
        // yet.
        let local = self.rpc().local().and_then(|host| super::epochs::superseding(host, self.group));
        self.route_after_losses().learn_epoch(local.unwrap_or_default());
        let found = self.choose_host(timeout).await;
        let mut route = self.route.lock();
        match &found {
            Ok((host, history)) => route.found(*host, *history),
            Err(failure) if failure.cause == Cause::UnknownGroup => route.forget(),
            Err(_) => {}
        }
        found.map(drop)
    }

    /// Chooses the leader's host as soon as it answers. If the leader's host is avoided or unreachable, chooses the
    /// first host that can relay to it. Otherwise waits for all answers, and chooses the best.
    async fn choose_host(&self, timeout: Duration) -> Result<(HostId, History), Failure> {
        let (mut fallback, mut failures) = (None, Vec::new());
        let ask = |host| self.ask(host, self.request(Action::Locate), timeout, SHARED_TIMEOUT_MAX);
        let judge = |host, reply: Reply| {
            let (history, leader) = (reply.history, reply.leader);
            match reply.single() {
                Ok(_) => {
                    let (route, now) = (self.route.lock(), self.now());
                    let is_out_of_reach = |host| route.avoids(host, now) || self.router.rpc.is_unreachable(host);
                    let relays = leader.is_some_and(|leader| self.router.relays(host, leader));
                    let rank = (!route.avoids(host, now), relays, leader.is_some());
                    if rank.0 && relays && leader.is_some_and(|leader| leader == host || is_out_of_reach(leader)) {
                        return Located::Found(Ok((host, history)));
                    }
                    fallback = fallback.max(Some((history.epoch(), rank, host, history.0)));
                }
                Err(failure) if failure.cause == Cause::NoReplica => return Located::Absent,
                Err(failure) if failure.cause.is_transient() => failures.push(failure),
                Err(failure) => return Located::Found(Err(Failure { may_have_applied: false, ..failure })),
            }
            Located::Unavailable
        };
        let was_outside = self.router.rpc.is_outside_cluster();
        let is_absent = match locate(&self.router.rpc, ask, judge).await {
            Located::Found(found) => return found,
            Located::Unavailable => false,
            Located::Absent => true,
        };
        if let Some((_, _, host, history)) = fallback {
            return Ok((host, History(history)));
        }
        let rpc = self.rpc();
        let epoch = self.route.lock().epoch();
        if !failures.is_empty() && self.ask_any(&IsDeleted(self.group, epoch), timeout).await == Some(true) {
            return Err(Failure::new(Cause::UnknownGroup, "it was deleted"));
        }
        if is_absent && rpc.local().is_some_and(|host| host.awaits_cluster() && !host.factories.is_catalog(self.group))
        {
            return Err(Failure::new(Cause::Unavailable, crate::ClusterError::NotFounded));
        }
        // The range store searches again by itself, and must learn that a range is gone.
        let is_range = self.router.name.starts_with(RANGE_FACTORY_PREFIX);
        if is_absent && !is_range {
            let unavailable = |detail| Err(Failure::new(Cause::Unavailable, detail));
            match self.ask_any(&AwaitsRestore(self.group), timeout).await.flatten() {
                Some(false) => {}
                Some(true) => return unavailable("no host has restored it yet; see `longboat cluster health`"),
                None => {
                    return unavailable(
                        "no host has a replica, and the catalog does not say whether it awaits a restore",
                    );
                }
            }
        }
        if let Some(reason) = rpc.isolation() {
            return Err(Failure::new(Cause::Unavailable, reason));
        }
        let hosts = rpc.hosts().len();
        Err(match failures.iter().find(|failure| failure.cause == Cause::NotServed).or(failures.first()) {
            Some(failure) => Failure::new(failure.cause, format!("no replica is available; {}", failure.detail)),
            None if was_outside => Failure::new(Cause::Unavailable, OUTSIDE_CLUSTER),
            None if !is_absent => Failure::new(Cause::Unavailable, "the client has yet to reach a new host"),
            None => Failure::new(Cause::UnknownGroup, format!("none of the {hosts} known hosts has a replica")),
        })
    }

    /// Asks the local host, or else any that can be reached, whether the group is recorded as deleted or as awaiting a
    /// restore. Returns `None` without an answer.
    async fn ask_any<M: Method<Reply: From<bool>>>(&self, question: &M, timeout: Duration) -> Option<M::Reply> {
        let rpc = self.rpc();
        if rpc.local().is_some_and(|host| host.factories.is_catalog(self.group)) {
            return Some(false.into());
        }
        let host = rpc.local_id().or_else(|| rpc.hosts().into_iter().find(|it| !rpc.is_unreachable(*it)))?;
        match rpc.ask(host, question, timeout).await {
            // A host that lacks the method keeps no such record.
            Err(CallError::NoService) => Some(false.into()),
            answer => answer.ok(),
        }
    }
}
