//! Requests to the sharded store through the engine's `Client`, at random hosts: in sessions, without, and in batches.
//!
//! Only the client retries. A command is sent to another group only after its group has answered that the key has moved.

use super::{Context, MILLI};
use crate::machines::shard::{Append, KEYS, Length, MACHINE, NOT_OWNER, ROOT, ShardMachine};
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

const CALLERS: usize = 4;
/// The mean time between two requests of a caller.
const REQUEST_NANOS: u64 = 30 * MILLI;

type Task = Pin<Box<dyn Future<Output = ()>>>;
/// The client of each host's latest incarnation.
type Served<S> = Rc<RefCell<BTreeMap<HostId, (Arc<HostShared>, Client<S>)>>>;

trait Shards: RemoteMachine<Command = Append, Output = u64, Query = u64, Answer = Length> {}
impl<S: RemoteMachine<Command = Append, Output = u64, Query = u64, Answer = Length>> Shards for S {}

/// The callers, and a task that starts the client service of each new incarnation.
pub(super) fn tasks(context: &Context) -> Vec<Task> {
    match context.kind {
        MachineKind::Exclusive => tasks_of::<ShardMachine>(context),
        MachineKind::Concurrent => tasks_of::<Concurrent<ShardMachine>>(context),
        MachineKind::OnDisk => tasks_of::<OnDisk<ShardMachine>>(context),
    }
}

fn tasks_of<S: Shards>(context: &Context) -> Vec<Task> {
    let served = Served::<S>::default();
    let caller = |_| {
        let caller = Caller { context: context.clone(), served: Rc::clone(&served), routes: [ROOT; KEYS as usize] };
        Box::pin(caller.run()) as Task
    };
    (0..CALLERS).map(caller).chain([Box::pin(serve(context.clone(), Rc::clone(&served))) as Task]).collect()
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
        if context.is_stopped() { Poll::Ready(()) } else { Poll::Pending }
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
            let key = self.context.rng().below(u64::from(KEYS)) as u8;
            let served = self.context.pick(&self.served.borrow().values().cloned().collect::<Vec<_>>());
            if let Some((host, client)) = served {
                let (context, choice) = (self.context.clone(), self.context.rng().below(10));
                let request = async {
                    match choice {
                        0..3 => self.read(&client, key).await,
                        3..7 => self.write(&client, key, 1).await,
                        7 => self.write(&client.without_sessions(), key, 1).await,
                        _ => self.write(&client, key, choice - 5).await,
                    }
                };
                context.on(&host, request).await;
            }
            self.context.pause(REQUEST_NANOS).await;
        }
    }

    async fn write(&mut self, client: &Client<S>, key: u8, count: u64) {
        let context = self.context.clone();
        let (group, mut floor) = (self.routes[usize::from(key)], context.oracle.floor(key));
        let commands: Vec<_> = (0..count).map(|_| Append { key, serial: context.fresh_number() }).collect();
        let (timeout, was_used) = (context.timeout(), context.oracle.has_written(group));
        let outcomes = match &commands[..] {
            [command] => vec![client.propose(group, command, timeout).await],
            batch => client.propose_batch(group, batch, timeout).await,
        };
        for (command, outcome) in commands.into_iter().zip(outcomes) {
            match outcome {
                Ok(NOT_OWNER) => {
                    context.oracle.not_applied(command);
                    self.reroute(key, group);
                }
                Ok(position) => {
                    context.oracle.written(command, position, floor);
                    context.outcomes.borrow_mut().writes += 1;
                    // The next command of the batch must follow it.
                    floor = position;
                }
                // A replica that has restarted no longer has the outputs of its sessions.
                Err(error)
                    if error.kind == ClientErrorKind::OutputUnavailable && context.kind == MachineKind::OnDisk =>
                {
                    context.oracle.applied_without_output(group, command);
                }
                Err(error) => {
                    if !error.may_have_applied {
                        context.oracle.not_applied(command);
                    }
                    self.failed(key, &error, was_used);
                }
            }
        }
    }

    async fn read(&mut self, client: &Client<S>, key: u8) {
        let context = self.context.clone();
        let (group, floor) = (self.routes[usize::from(key)], context.oracle.floor(key));
        let (timeout, was_used) = (context.timeout(), context.oracle.has_written(group));
        match client.read(group, &key.into(), timeout).await {
            Ok(Length(None)) => self.reroute(key, group),
            Ok(Length(Some(len))) => {
                context.oracle.read(key, len, floor);
                context.outcomes.borrow_mut().reads += 1;
            }
            Err(error) => self.failed(key, &error, was_used),
        }
    }

    fn reroute(&mut self, key: u8, refused_by: GroupId) {
        let owner = self.context.oracle.owner(key);
        if owner == refused_by {
            self.context.oracle.violate(format!("group {owner} refuses key {key}, which it owns"));
        }
        self.routes[usize::from(key)] = owner;
    }

    /// `was_used`: the group had applied a write before the request began.
    fn failed(&mut self, key: u8, error: &ClientError, was_used: bool) {
        use ClientErrorKind::*;
        let oracle = &self.context.oracle;
        match error.kind {
            UnknownGroup if !was_used || oracle.deletion(error.group).is_some() => {
                self.routes[usize::from(key)] = oracle.owner(key);
            }
            Timeout | Interrupted | NotServed | SessionExpired | Closed => {}
            _ => oracle.violate(format!("a client's request failed: {error}")),
        }
    }
}
