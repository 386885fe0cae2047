//! A client for any group from any host, and the service that answers it. See `docs/guide/client.md`.
//!
//! A request that the local replica does not complete at once is a task of the host's
//! [`Calls`](longboat_engine::calls::Calls), so it needs no thread or runtime and runs in the simulator. Its commands
//! and results are bytes.

mod conditions;
mod direct;
mod epochs;
mod error;
mod hint;
pub mod message;
mod operation;
mod pending;
mod retries;
mod route;
mod route_cache;
mod router;
mod server;
mod stand_in;
mod versions;
mod waiters;
mod window;

pub use error::{ClientError, ClientErrorKind};
pub use pending::{PendingRequest, PendingRequests};
#[doc(hidden)]
pub use retries::{Exit, Place, Retries};
pub use server::CommandFilter;
#[doc(hidden)]
pub use stand_in::{Messages, MessagesOf};
pub use waiters::Ticket;

use crate::identity::ClusterRecord;
use crate::rpc::{Losses, Requester, Rpc};
use bytes::{Bytes, BytesMut};
use longboat_engine::calls::{PendingCall, nanos};
use longboat_engine::group::GroupShared;
use longboat_raft::{GroupEpoch, GroupId, ProposeOptions};
use longboat_rsm::{Codec, Machine, Pending};
use message::{Action, Condition, Items, NAME_BYTES_MAX, Request};
use operation::{Operation, Times};
use parking_lot::Mutex;
use pending::{Caller, Outcome, Submitted};
use router::Router;
use server::{EnqueueReads, MachineType, Server};
use smallvec::SmallVec;
use std::any::TypeId;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

/// A state machine whose outputs, queries and answers can travel between hosts.
///
/// The trait is implemented for every [`Machine`] whose three types implement [`Codec`].
pub trait RemoteMachine: Machine<Output: Codec, Query: Codec, Answer: Codec> {}

impl<S: Machine<Output: Codec, Query: Codec, Answer: Codec>> RemoteMachine for S {}

/// A client for all groups whose state machine is `S`, on any host of the cluster or through a `Connection`.
///
/// A client finds each group, and follows it to a new leader or to other hosts. The client retries a request while a
/// retry is safe. Clones are cheap, can be used from any thread, and share their routes and sessions. A client does not
/// keep its host or connection open.
///
/// Requests that are in flight together have no order, except within a batch.
///
/// # Routing
///
/// A request goes to the local replica if that replica can serve it, and otherwise to the leader's host, in one round
/// trip once the route is cached.
///
/// Stop the old replicas of a group before you import it. Otherwise they keep serving clients until a host that runs
/// the imported group contacts them.
///
/// # Slow requests
///
/// A request is repeated only if there is evidence that it was lost or is not being served, so a slow query runs once,
/// and a large reply crosses a slow link once. The range store and change streams follow the same rules.
///
/// | Situation | The client |
/// | --- | --- |
/// | The query is running, the leader is replicating the command, or the request or its reply is in transit | Waits, until the call's timeout |
/// | The host refuses the request, or the connection breaks | Retries at once |
/// | The host is paused, cut off or stalled, or a frame was lost | Tries another host after about a second |
/// | The leader has not heard from a quorum for an election timeout | Tries another host |
/// | The query waits for a hung disk | Tries another host: after about a second in the range store, and with your own `DiskMachine` once the log's disk has stalled too. If only that machine's own volume hangs, this one call times out |
/// | The query has not started after a second, for example behind a slow query | Tries another replica, and waits twice as long there. The first replica never starts it |
/// | A command in a session has waited for a second at a follower, or at a stalled state machine | Sends it again. The session applies it once |
///
/// A query on a disk that is slow but answers counts as running. A query that is still running at the timeout is not
/// interrupted. A replica counts the timeout from the request's arrival, so a query that was long in transit can start
/// after its caller has timed out.
///
/// A long query of a range, a `ConcurrentMachine` or a `DiskMachine` delays no command. It delays only the queries that
/// arrived together with it. Each apply worker allows 16 such queries at a time. Health reports such a query as a
/// stalled state machine after 60 times `apply_stall_ms`, which is a minute by default.
///
/// A long query beyond those 16, and any query of a `StateMachine`, makes its group wait. Health reports such a query
/// after `apply_stall_ms`, so raise that setting above the duration of your longest query.
///
/// # Outages and overload
///
/// Calls that a group cannot serve now wait in a queue, with reads apart from writes. Only a few of them retry. Once
/// the group answers again, new calls go first. The queued calls are sent in order, as fast as the group can serve them
/// besides the new calls. The queue skips a call that is too close to its deadline to finish. The queue has no limit:
/// it holds the calls that you make within their timeout. While the client's thread is saturated, it reports the
/// timeouts of queued calls up to several seconds late.
///
/// # Sessions
///
/// All clients of a type on one host share a pool of sessions per group. The pool grows on demand, and replaces evicted
/// sessions. A connection has its own pool, and closes those sessions when the connection closes. Other sessions stay
/// until the group evicts them. A host or connection needs one session for every 64 concurrent commands to a group.
/// Keep `sessions_max` above the total for all hosts and connections.
///
/// # Limits
///
/// | Item | Limit | Beyond it |
/// | --- | --- | --- |
/// | Type name | 64 bytes | `ConfigError` |
/// | Request, or remote reply | 65,536 items and about 16 MiB | `TooLarge` |
/// | Commands in sessions, per host and group | 1,024 in flight | They queue |
/// | Requests to another host, per type | 2,048 in flight after the last that has ended | They queue |
/// | Calls per peer | 16,384 and 64 MiB in flight | They queue |
/// | Replies that a full link has not taken, per peer | Twice `log_memory_bytes_max`, or 256 MiB if that is more | The reply is logged and counts as lost, so a command without a session may have been applied |
/// | Cached routes, per type | 262,144 | Idle routes and their sessions are dropped |
pub struct Client<S> {
    router: Arc<Router>,
    uses_sessions: bool,
    machine: PhantomData<fn() -> S>,
}

impl<S: RemoteMachine> Client<S> {
    /// Proposes a command, and resolves to its output.
    ///
    /// If the state machine supports client sessions, the command is retried until `timeout` and applied exactly once
    /// if it succeeds. Otherwise it is retried only while no attempt can have been applied.
    pub fn propose(&self, group: GroupId, command: &S::Command, timeout: Duration) -> PendingRequest<S::Output> {
        self.propose_with(group, command, ProposeOptions::default(), timeout)
    }

    /// Retries a command that was proposed in a client session, and timed out with an unknown outcome. The command is
    /// applied at most once, however often you resume it, whereas another [`propose`](Self::propose) could apply it
    /// twice.
    ///
    /// Returns `None` for any other `error`. The request fails with [`ClientErrorKind::SessionExpired`] if the group
    /// has evicted the session or was restored meanwhile. Resume with any client of this type in the same cluster.
    pub fn resume(&self, error: &ClientError, timeout: Duration) -> Option<PendingRequest<S::Output>> {
        let (group, error::Resumable { command, condition, session }) = (error.group, *error.resumable.clone()?);
        let items = Items::inline([command]);
        let request = Request { items, condition, ..Request::new(Action::Propose, group, GroupEpoch::default()) };
        let ((pending, caller), times) = (Caller::new(), self.times(timeout, timeout));
        Operation::new(self.router.path(group), request, true, None, times, caller).resuming(session).spawn(None);
        Some(PendingRequest::new((pending, Submitted { group, items: 1, writes: true })))
    }

    /// Proposes a command with preconditions, for databases that evaluate commands on the leader.
    ///
    /// With `expected_term`, the command is appended only in that term, and otherwise fails with
    /// [`ClientErrorKind::TermChanged`]. Without `forward`, the command never leaves the client's host, and fails with
    /// [`ClientErrorKind::NotLeader`] unless the local replica leads. The command is retried like [`Client::propose`],
    /// so check [`ClientError::may_have_applied`]: an earlier attempt may have met the preconditions.
    pub fn propose_with(
        &self,
        group: GroupId,
        command: &S::Command,
        options: ProposeOptions,
        timeout: Duration,
    ) -> PendingRequest<S::Output> {
        let condition = (options != ProposeOptions::default()).then_some(Condition::Options(options));
        let request = Request { condition, ..request(Action::Propose, group, [command]) };
        PendingRequest::new(self.submit(request, self.uses_sessions, timeout))
    }

    /// Like [`Client::propose`], for a range that may be deleted once it has retired. The deletion would leave a
    /// command in the range's log with an unknown outcome. So a retired range fails the request with
    /// [`ClientErrorKind::UnknownGroup`], unless an earlier attempt may have been applied. The caller must check that
    /// the local replica has not retired, and that the command decodes.
    #[doc(hidden)]
    pub fn propose_unless_retired(
        &self,
        group: GroupId,
        command: Bytes,
        timeout: Duration,
    ) -> PendingRequest<S::Output> {
        let (items, condition) = (Items::inline([command]), Some(Condition::UnlessRetired));
        let request = Request { items, condition, ..Request::new(Action::Propose, group, GroupEpoch::default()) };
        PendingRequest::new(self.submit(request, self.uses_sessions, timeout))
    }

    /// Like [`Client::propose_unless_retired`], for up to 64 commands of 128 KiB in total. The commands take effect in
    /// order. The request needs feature level 5.
    #[doc(hidden)]
    pub fn propose_series(
        &self,
        group: GroupId,
        commands: impl IntoIterator<Item = Bytes>,
        timeout: Duration,
    ) -> PendingRequests<S::Output> {
        let (items, condition) = (commands.into_iter().collect(), Some(Condition::UnlessRetired));
        let request = Request { items, condition, ..Request::new(Action::Propose, group, GroupEpoch::default()) };
        PendingRequests::new(self.submit(request, self.uses_sessions, timeout))
    }

    /// Proposes a command that frees space, such as a deletion.
    ///
    /// Unlike [`Client::propose`], it may use the upper half of the hosts' `disk_reserve_bytes`, so that an application
    /// can shrink its state while other proposals are refused. A session registration would be refused too, so this
    /// call uses no session: the command is applied at most once, and retried only while no attempt can have been
    /// applied.
    pub fn propose_deletion(
        &self,
        group: GroupId,
        command: &S::Command,
        timeout: Duration,
    ) -> PendingRequest<S::Output> {
        let request = Request { condition: Some(Condition::Deletion), ..request(Action::Propose, group, [command]) };
        PendingRequest::new(self.submit(request, false, timeout))
    }

    /// Proposes commands in order and without a session, so each is applied at most once.
    ///
    /// The batch is not atomic: each command succeeds or fails individually. The commands that are applied take effect
    /// in order.
    pub fn propose_batch<'a>(
        &self,
        group: GroupId,
        commands: impl IntoIterator<Item = &'a S::Command>,
        timeout: Duration,
    ) -> PendingRequests<S::Output> {
        PendingRequests::new(self.submit(request(Action::Propose, group, commands), false, timeout))
    }

    /// Performs a linearizable read. The answer reflects every proposal that completed before this call.
    pub fn read(&self, group: GroupId, query: &S::Query, timeout: Duration) -> PendingRequest<S::Answer> {
        PendingRequest::new(self.submit(request(Action::Read, group, [query]), false, timeout))
    }

    /// Performs a read whose answer reflects every proposal that completed `staleness_max` or longer before this call.
    ///
    /// A replica answers by itself if a quorum has confirmed within the last `staleness_max` that the replica is up to
    /// date. Otherwise this is a [`Client::read`]. A later read may see an older state, if another replica answers it.
    pub fn bounded_read(
        &self,
        group: GroupId,
        query: &S::Query,
        staleness_max: Duration,
        timeout: Duration,
    ) -> PendingRequest<S::Answer> {
        let condition = Some(Condition::Staleness(staleness_max));
        PendingRequest::new(self.submit(Request { condition, ..request(Action::Read, group, [query]) }, false, timeout))
    }

    /// Like [`Client::read`] or [`Client::bounded_read`], but times out after `start_within` if no replica is working
    /// on the query by then. Its caller can then try another group.
    #[doc(hidden)]
    pub fn read_unless_unserved(
        &self,
        group: GroupId,
        query: &S::Query,
        staleness_max: Option<Duration>,
        start_within: Duration,
        timeout: Duration,
    ) -> PendingRequest<S::Answer> {
        let request =
            Request { condition: staleness_max.map(Condition::Staleness), ..request(Action::Read, group, [query]) };
        PendingRequest::new(self.submit_with(request, false, self.times(start_within.min(timeout), timeout)))
    }

    /// Performs several linearizable reads at the same applied index.
    pub fn read_batch<'a>(
        &self,
        group: GroupId,
        queries: impl IntoIterator<Item = &'a S::Query>,
        timeout: Duration,
    ) -> PendingRequests<S::Answer> {
        PendingRequests::new(self.submit(request(Action::Read, group, queries), false, timeout))
    }

    /// Returns a client that registers no sessions, and so applies each command at most once.
    #[must_use]
    pub fn without_sessions(&self) -> Self {
        Self { uses_sessions: false, ..self.clone() }
    }

    /// Declares the command versions of `factory` on a host that lacks that factory. Pass the same arguments as to
    /// `Factory::version`. The host's clients of this type then refuse the commands whose version is not finalized.
    /// Call this method once for each such factory.
    pub fn declare_version(
        &self,
        factory: &str,
        version: u32,
        needs: impl Fn(&S::Command) -> u32 + Send + Sync + 'static,
    ) {
        self.router.versions.declare(factory, version, needs);
    }

    /// Makes a command in a session time out early, after `limit`, if no attempt can have been applied. The caller can
    /// then try another group. The limit holds for all clients of this name on the host. Only the first call of this
    /// method has an effect.
    #[doc(hidden)]
    pub fn limit_unapplied_retries(&self, limit: Duration) {
        self.router.patience.get_or_init(|| limit);
    }

    fn submit(&self, request: Request, in_session: bool, timeout: Duration) -> (Pending<Outcome>, Submitted) {
        self.submit_with(request, in_session, self.times(timeout, timeout))
    }

    fn times(&self, start_within: Duration, timeout: Duration) -> Times {
        let began = self.router.rpc.now();
        Times { began, attempts_end: began.plus_nanos(nanos(start_within)), deadline: began.plus_nanos(nanos(timeout)) }
    }

    fn submit_with(&self, request: Request, in_session: bool, times: Times) -> (Pending<Outcome>, Submitted) {
        let (group, (pending, caller)) = (request.group, Caller::new());
        let submitted = Submitted { group, items: request.items.len(), writes: request.action == Action::Propose };
        if submitted.writes {
            direct::start(&self.router, (request, in_session), times, caller, server::enqueue_commands::<S>);
        } else if let Some(enqueue) = self.router.enqueue_reads.get() {
            let enqueue: &EnqueueReads<S::Answer> = enqueue.downcast_ref().expect("a name has one type of answer");
            direct::start(&self.router, (request, in_session), times, caller, *enqueue);
        } else {
            direct::start(&self.router, (request, in_session), times, caller, server::enqueue_reads::<S>);
        }
        (pending, submitted)
    }
}

impl<S> Clone for Client<S> {
    fn clone(&self) -> Self {
        Self { router: Arc::clone(&self.router), uses_sessions: self.uses_sessions, machine: PhantomData }
    }
}

impl<S> fmt::Debug for Client<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client").field("machine", &self.router.name).finish_non_exhaustive()
    }
}

fn request<'a, T: Codec>(action: Action, group: GroupId, values: impl IntoIterator<Item = &'a T>) -> Request {
    Request { items: encode(values), ..Request::new(action, group, GroupEpoch::default()) }
}

/// Encodes values into one buffer.
fn encode<'a, T: Codec>(values: impl IntoIterator<Item = &'a T>) -> Items {
    let (mut out, mut ranges) = (BytesMut::new(), SmallVec::<_, 1>::new());
    for value in values {
        let start = out.len();
        value.encode(&mut out);
        ranges.push(start..out.len());
    }
    let out = out.freeze();
    if ranges.len() == 1 {
        // Slicing would allocate.
        return Items::inline([out]);
    }
    ranges.into_iter().map(|range| out.slice(range)).collect()
}

/// Returns the current record of the cluster, if there is one.
type RecordSource = Arc<dyn Fn() -> Option<ClusterRecord> + Send + Sync>;

/// The state that only the clients on a host have. An external client lacks it.
#[derive(Clone)]
struct Local {
    server: Arc<Server>,
    record: RecordSource,
}

impl Local {
    fn losses(&self) -> Losses {
        let catalogs = (self.record)().map_or(0, |record| record.generation.saturating_sub(1));
        Losses { stores: self.server.host.stores.recoveries.bans().len(), catalogs }
    }
}

/// The clients of one host with its client service, or the clients of an external client.
pub struct Clients {
    local: Option<Local>,
    rpc: Requester,
    routers: Mutex<Vec<(TypeId, Arc<Router>)>>,
}

impl Clients {
    /// Starts the service.
    pub fn start(rpc: &Rpc) -> Self {
        Self::with_record(rpc, Arc::new(|| None))
    }

    /// Like `start`, but the clients also notice a rebuild of the catalog.
    pub(crate) fn with_record(rpc: &Rpc, record: RecordSource) -> Self {
        epochs::announce_imports(rpc.host(), rpc.hosts().into_iter().collect());
        Self { local: Some(Local { server: Server::start(rpc.host()), record }), ..Self::external(rpc) }
    }

    /// The clients of a process that is no host.
    pub fn external(rpc: &Requester) -> Self {
        Self { local: None, rpc: rpc.clone(), routers: Mutex::default() }
    }

    /// The numbers of lost stores and catalogs that this host knows of. The host reports them to its external clients.
    pub fn losses(&self) -> Losses {
        self.local.as_ref().map(Local::losses).unwrap_or_default()
    }

    /// Asks the hosts to close the sessions of all clients, and returns their replies. Only for an external client.
    pub fn close_sessions(&self, timeout: Duration) -> Vec<PendingCall> {
        let routers = self.routers.lock().clone();
        routers.iter().flat_map(|(_, router)| router.close_sessions(timeout)).collect()
    }

    pub(crate) fn offers_externally(&self, replica: &GroupShared) -> bool {
        self.local.as_ref().is_some_and(|local| local.server.offers_externally(replica))
    }

    /// The version that an encoded command of `factory` needs, if a client has [declared](Client::declare_version) it.
    pub(crate) fn declared_version(&self, factory: &str, command: &[u8]) -> Option<u32> {
        let routers = self.routers.lock().clone();
        routers.iter().filter_map(|(_, router)| router.versions.declared(factory, command)).max()
    }

    /// Serves the replicas that are started as `Started` under `name`, and returns a client for them. `Started` is `S`,
    /// or a wrapper with the same commands, queries and results.
    ///
    /// # Errors
    /// Returns the constraint that the name violates.
    pub fn client<S: RemoteMachine, Started: 'static>(&self, name: &str) -> Result<Client<S>, String> {
        self.named::<S, Started>(name, false, |_| true)
    }

    /// Like [`Clients::client`], for a type that may have several names. External clients may propose only the commands
    /// that are `for_clients`.
    ///
    /// The client's type depends only on the command, output, query and answer types of `S`. An external client that
    /// lacks the state machine passes those [`Messages`] as `S`.
    ///
    /// # Errors
    /// Returns the constraint that the name violates.
    pub fn client_with_alias<S: RemoteMachine>(
        &self,
        name: &str,
        for_clients: CommandFilter,
    ) -> Result<Client<MessagesOf<S>>, String> {
        let Client { router, uses_sessions, .. } = self.named::<S, S>(name, true, for_clients)?;
        router.enqueue_reads.get_or_init(|| Box::new(server::enqueue_reads::<S> as EnqueueReads<S::Answer>));
        Ok(Client { router, uses_sessions, machine: PhantomData })
    }

    fn named<S: RemoteMachine, Started: 'static>(
        &self,
        name: &str,
        is_alias: bool,
        for_clients: CommandFilter,
    ) -> Result<Client<S>, String> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            return Err(format!("must have 1 to {NAME_BYTES_MAX} bytes"));
        }
        let (id, mut routers) = (TypeId::of::<Started>(), self.routers.lock());
        let router = match routers.iter().find(|(known, router)| (*known == id && !is_alias) || router.name == name) {
            Some((known, _)) if *known != id => return Err("already names another state machine type".to_owned()),
            Some((_, router)) if router.name != name => return Err(format!("the type is served as {:?}", router.name)),
            Some((_, router)) => Arc::clone(router),
            None => {
                if let Some(local) = &self.local {
                    local.server.add(name, MachineType::of::<S, Started>(for_clients));
                }
                let router = Arc::new(Router::new(name, id, self.local.clone(), self.rpc.clone()));
                routers.push((id, Arc::clone(&router)));
                router
            }
        };
        Ok(Client { router, uses_sessions: S::session_results().is_some(), machine: PhantomData })
    }
}

impl fmt::Debug for Clients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Clients").finish_non_exhaustive()
    }
}
