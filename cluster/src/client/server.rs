//! Executes a client's request at this host's replica, whether the client is local or remote.
//!
//! Invariants: a request is never passed to another host's service, so stale hints cannot form a cycle. A remote
//! command reaches the log only if it decodes here, because an undecodable command would stop every replica. An
//! external client never reaches the catalog.

use super::RemoteMachine;
use super::epochs::LaterEpochs;
use super::message::{Action, Cause, Condition, Failure, NAME_BYTES_MAX, Outcomes, Reply, Request};
use bytes::{Bytes, BytesMut};
use longboat_engine::calls::{self, Access, CallError, Service};
use longboat_engine::config::{CATALOG_FACTORY, RANGE_FACTORY_PREFIX};
use longboat_engine::group::GroupShared;
use longboat_engine::group::client::Parts;
use longboat_engine::group::machine::MachineHandle;
use longboat_engine::state::HostShared;
use longboat_engine::state::metrics::{Operation, RequestTimes};
use longboat_raft::HostId;
use longboat_rsm::{Codec, Payload, Pending, PendingBatch, RequestError, SessionAnswer};
use parking_lot::RwLock;
use smallvec::SmallVec;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// How long a command without a session waits for a replica to become ready before it is refused.
const READY_WAIT: Duration = Duration::from_secs(1);
/// The most that a remote request's timeout is shortened, so that its reply arrives in time.
const REPLY_MARGIN_MAX: Duration = Duration::from_millis(250);

/// Decides whether an external client may propose an encoded command.
pub type CommandFilter = fn(&[u8]) -> bool;

/// [`enqueue_reads`] for a state machine whose answers are `A`.
pub(super) type EnqueueReads<A> = fn(&GroupShared, &Request, Duration) -> Result<Parts<A>, Failure>;

type Execution = Pin<Box<dyn Future<Output = Result<Outcomes, Failure>> + Send>>;

/// The operations of one state machine type, with the type erased.
#[derive(Clone, Copy)]
pub(super) struct MachineType {
    runs: fn(&MachineHandle) -> bool,
    check_command: fn(&Bytes) -> Result<(), Failure>,
    /// Whether an external client may propose an encoded command.
    is_for_clients: CommandFilter,
    execute: fn(Arc<GroupShared>, Request, Duration) -> Execution,
}

impl MachineType {
    /// The type `S`, whose replicas are started as `Started`.
    pub(super) fn of<S: RemoteMachine, Started: 'static>(is_for_clients: CommandFilter) -> Self {
        Self {
            is_for_clients,
            runs: MachineHandle::is::<Started>,
            check_command: |command| decode::<S::Command>(command).map(drop),
            execute: |replica, request, timeout| Box::pin(execute::<S>(replica, request, timeout)),
        }
    }
}

/// The state machine types that a host serves.
pub(super) struct Server {
    pub(super) host: Arc<HostShared>,
    types: RwLock<Vec<(String, MachineType)>>,
    later_epochs: LaterEpochs,
}

impl Server {
    /// Starts answering other hosts, at first with no types.
    pub(super) fn start(host: &Arc<HostShared>) -> Arc<Self> {
        let server =
            Arc::new(Self { host: Arc::clone(host), types: RwLock::default(), later_epochs: LaterEpochs::default() });
        let serving = Arc::clone(&server);
        host.calls.serve_by_group(Service::Client, Request::group_of, move |call| serving.answer(call));
        server
    }

    pub(super) fn add(&self, name: &str, machine: MachineType) {
        assert!(name.len() <= NAME_BYTES_MAX, "the name {name:?} is too long");
        self.types.write().push((name.to_owned(), machine));
    }

    fn answer(&self, call: calls::Request) {
        let admit = || {
            let malformed = || Failure::new(Cause::Failed, "the request is malformed or from a newer build");
            let (name, request) = Request::decode(call.payload()).ok_or_else(malformed)?;
            let denied = || Failure::of_call(CallError::Denied);
            if call.is_external() && (name == CATALOG_FACTORY || self.host.factories.is_catalog(request.group)) {
                return Err(denied());
            }
            let (replica, machine) = self.admit(name, &request, call.is_external())?;
            let needs_leader =
                request.action != Action::Locate && !matches!(request.condition, Some(Condition::Staleness(_)));
            if call.is_external()
                && needs_leader
                && let Some(reason) = crate::locate::cut_off(&replica)
            {
                return Err(Failure::new(Cause::Unavailable, reason));
            }
            if request.action == Action::Propose {
                if call.is_external() && !request.items.iter().all(|command| (machine.is_for_clients)(command)) {
                    return Err(denied());
                }
                request.items.iter().try_for_each(machine.check_command)?;
            }
            Ok((replica, machine, request))
        };
        match admit() {
            Ok((replica, machine, mut request)) => {
                // The endpoint for external clients accounts for a query's result only once it is sent as a reply, so
                // the result must not wait in a task queue.
                let (group, is_eager) = (request.group, call.is_external() && request.action == Action::Read);
                let task = async move {
                    let call = match request.action {
                        Action::Locate | Action::Register | Action::Close => Some(call),
                        Action::Read => call.in_turn(Access::Read).await,
                        Action::Propose => call.in_turn(Access::Write).await,
                    };
                    let Some(call) = call else { return };
                    let remaining = call.remaining();
                    let margin = (remaining / 10).min(REPLY_MARGIN_MAX);
                    if request.action == Action::Read {
                        // A running query must not time out here before the remote call does, or the caller would start
                        // it on another replica.
                        request.extension_ms = request.extension_ms.saturating_add(margin.as_millis() as u32 + 1);
                    }
                    let reply = run(replica, machine, request, remaining - margin).await;
                    call.reply(reply.encode());
                };
                if is_eager { self.host.calls.spawn_eager(group, task) } else { self.host.calls.spawn_for(group, task) }
            }
            Err(failure) => call.reply(Reply::failure(failure).encode()),
        }
    }

    /// Executes a request of this host's own client.
    pub(super) async fn execute(&self, name: &str, request: Request, timeout: Duration) -> Reply {
        match self.admit(name, &request, false) {
            Ok((replica, machine)) => run(replica, machine, request, timeout).await,
            Err(failure) => Reply::failure(failure),
        }
    }

    /// Whether the replica is not the catalog's, and its type is served.
    pub(super) fn offers_externally(&self, replica: &GroupShared) -> bool {
        self.types.read().iter().any(|(name, machine)| name != CATALOG_FACTORY && (machine.runs)(&replica.machine))
    }

    /// Finds and checks the replica. Only an epoch that a host reports can make the replica refuse all clients. An
    /// external client's epoch affects only its own request.
    fn admit(
        &self,
        name: &str,
        request: &Request,
        is_external: bool,
    ) -> Result<(Arc<GroupShared>, MachineType), Failure> {
        let note_epoch = |own| {
            if !is_external && request.action == Action::Locate {
                self.later_epochs.note(request, own);
            }
        };
        let Some(replica) = self.host.group(request.group) else {
            let is_imported = self.host.registry.imports.contains(request.group);
            let stopped = self.host.hosted_replica(request.group);
            let exists = is_imported || stopped.is_some() || self.host.registry.is_quarantined(request.group);
            // The stopped replica may be about to start.
            if let Some(stopped) = stopped {
                note_epoch(stopped.epoch);
            }
            let cause = if exists { Cause::Unavailable } else { Cause::NoReplica };
            return Err(Failure::new(cause, self.host.not_running(request.group)));
        };
        if !replica.witness {
            note_epoch(replica.history().epoch());
        }
        self.check(name, &replica, request).map(|machine| (replica, machine))
    }

    /// Checks a replica's state machine type, epoch and origin against the request.
    pub(super) fn check(&self, name: &str, replica: &GroupShared, request: &Request) -> Result<MachineType, Failure> {
        replica.check_open().map_err(Failure::refused)?;
        if replica.witness {
            return Err(Failure::new(Cause::Unavailable, "the replica is a witness"));
        }
        let history = replica.history();
        let latest = self.later_epochs.latest(request, history.epoch());
        if history.epoch() < latest {
            let detail = format!("the replica is in epoch {}, and the group in {latest}", history.epoch());
            return Err(Failure::new(Cause::Unavailable, detail));
        }
        let machine = self.machine_type(name, replica)?;
        if request.session.is_some_and(|s| s.history.epoch() != history.epoch() || s.history.conflicts_with(history)) {
            return Err(Failure::new(Cause::SessionExpired, "the group was imported or recreated"));
        }
        Ok(machine)
    }

    fn machine_type(&self, name: &str, replica: &GroupShared) -> Result<MachineType, Failure> {
        let types = self.types.read();
        let mismatch =
            |actual| Failure::new(Cause::WrongMachine, format!("the group runs {actual}, not {}", describe(name)));
        let mut matching = types.iter().filter(|(_, machine)| (machine.runs)(&replica.machine));
        match matching.clone().find(|(served, _)| served == name).or_else(|| matching.next()) {
            Some((served, machine)) if served == name => Ok(*machine),
            Some((served, _)) => Err(mismatch(describe(served))),
            None if types.iter().any(|(served, _)| served == name) => Err(mismatch("another type".to_owned())),
            None => Err(Failure::new(Cause::NotServed, "call serve_clients there for the group's state machine type")),
        }
    }
}

/// Describes a served name for people. The served name of a key space includes the name of its machine, which is empty
/// for `Kv`.
fn describe(name: &str) -> String {
    match name.strip_prefix(RANGE_FACTORY_PREFIX).map(|names| names.split_once(':')) {
        Some(Some((_, machine))) => format!("the range machine {machine:?}"),
        Some(None) => "Kv (or another unnamed range machine)".to_owned(),
        None => format!("{name:?}"),
    }
}

async fn run(replica: Arc<GroupShared>, machine: MachineType, request: Request, timeout: Duration) -> Reply {
    match (machine.execute)(Arc::clone(&replica), request, timeout).await {
        Ok(outcomes) => Reply { history: replica.history(), leader: leader_host(&replica), outcomes },
        Err(failure) => Reply::failure(failure),
    }
}

/// Whether the replica leads, or follows a leader and has caught up since it started.
fn is_ready(replica: &GroupShared) -> bool {
    let has_caught_up = || replica.published.has_caught_up() && !replica.published.needs_snapshot();
    !replica.witness && replica.leader().is_some_and(|(_, leader)| leader == replica.replica || has_caught_up())
}

/// The leader's host. Only a ready replica names its leader, so that a search prefers ready replicas.
pub(super) fn leader_host(replica: &GroupShared) -> Option<HostId> {
    let (_, leader) = replica.leader().filter(|_| is_ready(replica))?;
    if leader == replica.replica { Some(replica.host.config.host) } else { replica.membership().host_of(leader) }
}

async fn execute<S: RemoteMachine>(
    replica: Arc<GroupShared>,
    request: Request,
    timeout: Duration,
) -> Result<Outcomes, Failure> {
    let one = |result| Outcomes::inline([Ok(result)]);
    match request.action {
        Action::Locate => Ok(one(Bytes::new())),
        Action::Register => {
            let deadline = replica.deadline_after(timeout);
            let pending = replica.registration().and_then(|call| replica.enqueue_session_call::<S>(call, deadline));
            match pending.map_err(Failure::refused)?.await.map_err(Failure::refused)? {
                SessionAnswer::Registered(session) => Ok(one(encode(&session.0))),
                answer => unreachable!("a registration was answered with {answer:?}"),
            }
        }
        Action::Close => {
            let call = request.session.expect("the decoder requires a session").call;
            let pending = replica.enqueue_session_call::<S>(call, replica.deadline_after(timeout));
            pending.map_err(Failure::refused)?.await.map(|_| one(Bytes::new())).map_err(Failure::refused)
        }
        Action::Propose => propose::<S>(&replica, request, timeout).await,
        Action::Read => Ok(outcomes(enqueue_reads::<S>(&replica, &request, timeout)?).await),
    }
}

pub(super) fn enqueue_reads<S: RemoteMachine>(
    replica: &GroupShared,
    request: &Request,
    timeout: Duration,
) -> Result<Parts<S::Answer>, Failure> {
    let queries = request.items.iter().map(decode).collect::<Result<SmallVec<S::Query, 1>, _>>()?;
    let enqueue = |times: RequestTimes| {
        let times = times.with_extension(request.extension_ms);
        match request.condition {
            Some(Condition::Staleness(bound)) => replica.enqueue_bounded_reads::<S>(queries.into_iter(), bound, times),
            _ => replica.enqueue_reads::<S>(queries.into_iter(), times),
        }
    };
    let part = replica.submit(Operation::Read, request.items.len(), timeout, enqueue);
    Ok(Parts::inline([part.map_err(Failure::refused)?]))
}

pub(super) fn enqueue_commands<S: RemoteMachine>(
    replica: &GroupShared,
    request: &Request,
    timeout: Duration,
) -> Result<Parts<S::Output>, Failure> {
    if request.condition == Some(Condition::Deletion) {
        let commands = request.items.iter().map(decode).collect::<Result<SmallVec<S::Command, 1>, _>>()?;
        let enqueue = |times| replica.enqueue_deletions::<S>(commands.into_iter(), times);
        return replica.submit(Operation::Proposal, request.items.len(), timeout, enqueue).map_err(Failure::refused);
    }
    let call = request.session.map(|session| session.call);
    let enqueue = |times: RequestTimes| {
        replica.enqueue_encoded::<S>(
            call,
            &request.items,
            request.options(),
            times.with_extension(request.extension_ms),
        )
    };
    replica.submit(Operation::Proposal, request.items.len(), timeout, enqueue).map_err(Failure::refused)
}

async fn propose<S: RemoteMachine>(
    replica: &GroupShared,
    request: Request,
    mut timeout: Duration,
) -> Result<Outcomes, Failure> {
    if request.condition == Some(Condition::UnlessRetired) && replica.has_retired() {
        return Err(Failure::new(Cause::Retired, "its range has retired"));
    }
    // A replica that has not heard of the expected term yet would refuse a valid command.
    let is_behind = request.options().expected_term.is_some_and(|term| replica.published.term() < term);
    if is_behind || (request.session.is_none() && !is_ready(replica)) {
        // A cut-off or lagging replica would leave the command pending until its deadline, so first test the replica
        // with a read index request. Unlike a command, the read can be abandoned safely. The read also hastens an
        // election.
        let begun = replica.host.clock.now();
        let read = replica.enqueue_read_index(replica.deadline_after(timeout.min(READY_WAIT)));
        read.map_err(Failure::refused)?.await.map_err(Failure::refused)?;
        timeout = timeout.saturating_sub(Duration::from_nanos(replica.host.clock.now().nanos_since(begun)));
    }
    Ok(outcomes(enqueue_commands::<S>(replica, &request, timeout)?).await)
}

/// Waits for the results in `parts`, and encodes them.
async fn outcomes<T: Codec>(mut parts: Parts<T>) -> Outcomes {
    let outcome = |result: Result<T, RequestError>| result.map(|value| encode(&value)).map_err(Failure::failed);
    if parts.len() == 1 && parts[0].1.len() == 1 {
        let (completion, slots) = parts.swap_remove(0);
        return Outcomes::inline([outcome(Pending::new(completion, slots.start).await)]);
    }
    PendingBatch::new(parts.into_vec()).await.into_iter().map(outcome).collect()
}

pub(super) fn encode<T: Codec>(value: &T) -> Bytes {
    let mut out = BytesMut::new();
    value.encode(&mut out);
    out.freeze()
}

pub(super) fn decode<T: Codec>(bytes: &Bytes) -> Result<T, Failure> {
    T::decode(Payload::new(bytes, 0..bytes.len()))
        .map_err(|error| Failure::new(Cause::Codec, format!("{}: {}", std::any::type_name::<T>(), error.0)))
}
