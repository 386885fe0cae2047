//! Requests to the sharded store through the engine's `Client`, at random hosts and at front ends: in sessions,
//! without, and in batches.
//!
//! Only the client retries. A command is sent to another group only after its group has answered that the key has
//! moved.

use super::context::until;
use super::{Context, MILLI};
use crate::check::splits::Floor;
use crate::env::front_ends;
use crate::machines::shard::{Append, KEYS, Length, MACHINE, NOT_OWNER, ROOT, ShardMachine};
use crate::workload::mixed::Feature;
use longboat_cluster::client::{Client, ClientError, ClientErrorKind, RemoteMachine};
use longboat_engine::state::HostShared;
use longboat_raft::{GroupId, HostId};
use longboat_rsm::{Concurrent, MachineKind, OnDisk};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The mean time between two requests of a caller.
const REQUEST_NANOS: u64 = 30 * MILLI;
/// A bounded read must see every write that is at least this old.
const BOUND_NANOS: u64 = 40 * MILLI;

type Task = Pin<Box<dyn Future<Output = ()>>>;
/// The client of each host's latest incarnation.
type Served<S> = Rc<RefCell<BTreeMap<HostId, (Arc<HostShared>, Client<S>)>>>;

trait Shards: RemoteMachine<Command = Append, Output = u64, Query = u64, Answer = Length> {}
impl<S: RemoteMachine<Command = Append, Output = u64, Query = u64, Answer = Length>> Shards for S {}

/// The `callers` at hosts, a caller at each front end, and a task that starts each incarnation's client service.
pub(super) fn tasks(context: &Context, callers: usize) -> Vec<Task> {
    match context.kind {
        MachineKind::Exclusive => tasks_of::<ShardMachine>(context, callers),
        MachineKind::Concurrent => tasks_of::<Concurrent<ShardMachine>>(context, callers),
        MachineKind::OnDisk => tasks_of::<OnDisk<ShardMachine>>(context, callers),
    }
}

fn tasks_of<S: Shards>(context: &Context, callers: usize) -> Vec<Task> {
    let served = Served::<S>::default();
    let caller = || Caller { context: context.clone(), served: Rc::clone(&served), routes: [ROOT; KEYS as usize] };
    let mut tasks = Vec::from_iter((0..callers).map(|_| Box::pin(caller().run()) as Task));
    if context.has(Feature::FrontEnds) {
        tasks.extend((0..front_ends::COUNT).map(|number| Box::pin(caller().run_at_front_end(number)) as Task));
    }
    tasks.push(Box::pin(serve(context.clone(), Rc::clone(&served))));
    tasks
}

async fn serve<S: Shards>(context: Context, served: Served<S>) {
    poll_fn(|_| {
        for host in context.hosts() {
            let (id, mut served) = (host.shared.config.host, served.borrow_mut());
            if !served.get(&id).is_some_and(|(known, _)| Arc::ptr_eq(known, &host.shared)) {
                let clients = host.node.clients();
                served.insert(id, (host.shared, clients.client::<S, S>(MACHINE).expect("the name is valid")));
            }
        }
        let has_callers = Rc::strong_count(&served) > 1;
        if has_callers { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
}

struct Caller<S> {
    context: Context,
    served: Served<S>,
    routes: [GroupId; KEYS as usize],
}

impl<S: Shards> Caller<S> {
    async fn run(mut self) {
        while !self.context.is_stopped() {
            let key = self.context.any_key();
            let served = self.context.pick(&self.served.borrow().values().cloned().collect::<Vec<_>>());
            if let Some((host, client)) = served {
                self.context.clone().on(&host, self.request(&client, key)).await;
            }
            self.context.pause(REQUEST_NANOS).await;
        }
    }

    async fn run_at_front_end(mut self, number: usize) {
        let context = self.context.clone();
        let client = || Some(context.front_end(number)?.clients().client::<S, S>(MACHINE).expect("the name is valid"));
        while !context.is_stopped() {
            if let Some(client) = client() {
                let written = self.request(&client, context.any_key()).await;
                context.outcomes.borrow_mut().front_end_writes += written;
            }
            context.pause(REQUEST_NANOS).await;
        }
        // After the faults, the client must reach every group again, with the routes and sessions that it has.
        for group in context.oracle.live_groups() {
            while let Some(&key) = context.oracle.keys_of(group).first()
                && context.oracle.deletion(group).is_none()
            {
                self.routes[usize::from(key)] = group;
                if let Some(client) = client()
                    && self.write(&client, key, 1).await > 0
                {
                    break;
                }
                context.awaits(format!("front end {number} cannot write to group {group}"));
                context.pause(REQUEST_NANOS).await;
            }
        }
    }

    /// Makes a random request, and returns the number of acknowledged writes.
    async fn request(&mut self, client: &Client<S>, key: u8) -> u64 {
        let choice = self.context.rng().below(10);
        match choice {
            0..3 => {
                self.read(client, key).await;
                0
            }
            3..7 => self.write(client, key, 1).await,
            7 => self.write(&client.without_sessions(), key, 1).await,
            _ => self.write(client, key, choice - 5).await,
        }
    }

    /// Returns the number of acknowledged writes.
    async fn write(&mut self, client: &Client<S>, key: u8, count: u64) -> u64 {
        let context = self.context.clone();
        let (group, mut floor) = (self.routes[usize::from(key)], context.oracle.floor(key));
        let commands: Vec<_> = (0..count).map(|_| Append { key, serial: context.fresh_number() }).collect();
        let (timeout, was_used) = (context.timeout(), context.oracle.has_written(group));
        let outcomes = match &commands[..] {
            [command] => vec![client.propose(group, command, timeout).await],
            batch => client.propose_batch(group, batch, timeout).await,
        };
        let written = outcomes.iter().flatten().filter(|position| **position != NOT_OWNER).count();
        for (command, outcome) in commands.into_iter().zip(outcomes) {
            match outcome {
                Ok(NOT_OWNER) => {
                    context.oracle.not_applied(command, floor);
                    self.reroute(key, group, floor);
                }
                Ok(position) => {
                    context.oracle.written(command, position, floor);
                    context.outcomes.borrow_mut().writes += 1;
                    // The next command of the batch must follow this write.
                    floor.len = position;
                }
                // A replica that has restarted no longer has the outputs of its sessions.
                Err(error)
                    if error.kind == ClientErrorKind::OutputUnavailable && context.kind == MachineKind::OnDisk =>
                {
                    context.oracle.applied_without_output(group, command, floor);
                }
                Err(error) => {
                    if !error.may_have_applied {
                        context.oracle.not_applied(command, floor);
                    }
                    self.failed(key, &error, was_used, floor);
                }
            }
        }
        written as u64
    }

    async fn read(&mut self, client: &Client<S>, key: u8) {
        let context = self.context.clone();
        let (group, floor) = (self.routes[usize::from(key)], context.oracle.floor(key));
        let (timeout, was_used, query) = (context.timeout(), context.oracle.has_written(group), key.into());
        let outcome = if context.has(Feature::BoundedReads) && context.rng().chance(500) {
            // The first read brings the replica up to date, so that it can answer the second read locally. The bound is
            // reduced because the replica's clock may be up to 5.5 % slow.
            let bound = Duration::from_nanos(BOUND_NANOS * 93 / 100);
            let end = context.now().plus_nanos(BOUND_NANOS);
            context.pause(BOUND_NANOS / 2).await;
            drop(client.bounded_read(group, &query, bound, timeout).await);
            until(|| context.now() >= end).await;
            client.bounded_read(group, &query, bound, timeout).await
        } else {
            client.read(group, &query, timeout).await
        };
        match outcome {
            Ok(Length(None)) => self.reroute(key, group, floor),
            Ok(Length(Some(len))) => {
                context.oracle.read(key, len, floor);
                context.outcomes.borrow_mut().reads += 1;
            }
            Err(error) => self.failed(key, &error, was_used, floor),
        }
    }

    fn reroute(&mut self, key: u8, refuser: GroupId, floor: Floor) {
        self.context.oracle.refused(refuser, key, floor);
        self.routes[usize::from(key)] = self.context.oracle.owner(key);
    }

    /// Checks a failed request. `was_used` says whether the group had applied a write before the request began.
    fn failed(&mut self, key: u8, error: &ClientError, was_used: bool, floor: Floor) {
        use ClientErrorKind::*;
        let oracle = &self.context.oracle;
        match error.kind {
            UnknownGroup
                if !was_used || !oracle.is_undisturbed_since(floor) || oracle.deletion(error.group).is_some() =>
            {
                self.routes[usize::from(key)] = oracle.owner(key);
            }
            UnknownGroup if self.context.is_wiped_out(error.group) => {}
            Timeout | Interrupted | NotServed | SessionExpired | Closed => {}
            _ => oracle.violate(format!("a client's request failed: {error}")),
        }
    }
}
