//! Runs the calls that need the catalog on a host, at the request of an external client. Each is safe to repeat.
//!
//! A host that the client has given up on may still run its request later, so splits and merges have a condition.

use super::{Ranges, first_group};
use crate::error::{Error, ErrorKind, Result};
use crate::machine::{RangeMachine, check_boundary};
use crate::route::{Deadline, Router, is_unknown};
use crate::split::split;
use longboat::{CallError, Cluster, GroupId, HostId};
use longboat_cluster::Node;
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};
use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

/// The feature level from which hosts take an external client's commands for boundaries, and its conditional tasks.
const CONDITIONS_LEVEL: u32 = 5;
/// The most time that a host spends on one request, whose client may have left.
const TASK_TIMEOUT_MAX: Duration = Duration::from_secs(60);
/// How long a client waits for a host that reaches the catalog, before it takes any host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A call of [`Ranges`], or a step of one. It is sent, so new variants go at the end.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Task {
    Create(Vec<HostId>),
    /// This and the next three tasks have no condition. They are for clients and clusters of release 0.1.4.
    SplitAt(Vec<u8>),
    ReleaseBoundary(Vec<u8>),
    MergeAt(Vec<u8>),
    /// Makes a boundary that is not fixed.
    Divide(Vec<u8>),
    /// Fails with [`ErrorKind::UnknownKeySpace`] if the catalog says so.
    CheckExists,
    /// Succeeds if the host can read the catalog. Release 0.1.4 abandons the request.
    Probe,
    /// Makes one attempt to split `group`, unless it has changed since this generation.
    Split {
        key: Vec<u8>,
        group: GroupId,
        generation: u64,
    },
    /// Merges `source`, which starts at `key`, unless it has merged already.
    Merge {
        key: Vec<u8>,
        source: GroupId,
    },
}

#[derive(Serialize, Deserialize)]
struct Request {
    space: String,
    factory: String,
    task: Task,
}

#[derive(Serialize, Deserialize)]
enum Reply {
    Done,
    Failed {
        kind: ErrorKind,
        may_have_applied: bool,
        detail: String,
    },
    /// The host does not have the key space with this machine.
    GroupNotFound,
}

impl Request {
    fn new(router: &Router, task: Task) -> Self {
        Self { space: router.space.clone(), factory: router.factory.clone(), task }
    }
}

impl Method for Request {
    const ID: u8 = 177;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = Reply;
}

/// Whether this is an external client of a cluster whose upgrade from release 0.1.4 is not finalized.
pub(super) fn may_have_old_hosts(router: &Router) -> bool {
    router.is_external() && router.rpc.finalized_level() < CONDITIONS_LEVEL
}

/// Has some host with the key space run `task`.
pub(crate) async fn delegate(router: &Router, task: Task, timeout: Duration) -> Result<()> {
    let (deadline, mut has_effects) = (&mut Deadline::after(&router.rpc, timeout), false);
    while let Err(error) = delegate_once(router, task.clone(), deadline).await {
        has_effects |= error.may_have_applied;
        deadline.retry(error.after_effects(has_effects)).await?;
    }
    Ok(())
}

/// Like [`delegate`], but ends with the first host that may have run `task`.
pub(super) async fn delegate_once(router: &Router, task: Task, deadline: &Deadline<'_>) -> Result<()> {
    let (rpc, request, mut unreached) = (&router.rpc, Request::new(router, task), None);
    for host in candidates(router, PROBE_TIMEOUT.min(deadline.remaining() / 4)).await {
        match ask_unless_cut_off(router, host, &request, deadline.remaining()).await {
            Ok(Reply::Done) => return Ok(()),
            Ok(Reply::Failed { kind, may_have_applied, detail }) => {
                let kind = if kind == ErrorKind::Closed { ErrorKind::Timeout } else { kind };
                return Err(Error::new(kind, detail).after_effects(may_have_applied));
            }
            Ok(Reply::GroupNotFound) | Err(CallError::NoService) => {}
            Err(error @ CallError::TooLarge { .. }) => return Err(Error::new(ErrorKind::TooLarge, error)),
            Err(error) => {
                let detail = rpc.isolation().unwrap_or_else(|| format!("host {host}: {error}"));
                let failure = Error::new(ErrorKind::Timeout, detail);
                if error.may_have_run() {
                    return Err(failure.after_effects(true));
                }
                unreached = Some(failure);
            }
        }
    }
    let (space, remedy) = (&router.space, "check its name and machine in `RangeStore::space`");
    Err(unreached
        .unwrap_or_else(|| Error::new(ErrorKind::Failed, format!("no host has the key space {space:?}; {remedy}"))))
}

/// The first host to show that it reaches the catalog. A host that is cut off from its peers still answers its clients,
/// and would hold a task until the deadline. If no host shows it, returns all hosts, each time with another host first.
async fn candidates(router: &Router, timeout: Duration) -> Vec<HostId> {
    let rpc = &router.rpc;
    let mut replies = rpc.call_all(rpc.hosts(), &Request::new(router, Task::Probe), timeout);
    while let Some((host, reply)) = replies.next().await {
        if matches!(reply, Ok(Reply::Done)) {
            return vec![host];
        }
    }
    let mut hosts = Vec::from_iter(rpc.hosts());
    let first = (rpc.now().0 / 1_000).checked_rem(hosts.len() as u64).unwrap_or(0);
    hosts.rotate_left(first as usize);
    hosts
}

/// Sends a request. A host that is cut off while it runs the request counts as lost.
async fn ask_unless_cut_off(
    router: &Router,
    host: HostId,
    request: &Request,
    timeout: Duration,
) -> Result<Reply, CallError> {
    let (mut reply, mut cut_off) = (pin!(router.rpc.ask(host, request, timeout)), pin!(await_cut_off(router, host)));
    poll_fn(|cx| match reply.as_mut().poll(cx) {
        // Without a condition, the host's attempt could undo later calls when the host returns.
        Poll::Pending if !may_have_old_hosts(router) => cut_off.as_mut().poll(cx).map(Err),
        polled => polled,
    })
    .await
}

/// Returns once another host reaches the catalog, and `host` does not.
async fn await_cut_off(router: &Router, host: HostId) -> CallError {
    let rpc = &router.rpc;
    while rpc.calls().sleep(PROBE_TIMEOUT).await.is_ok() {
        let replies = rpc.call_all(rpc.hosts(), &Request::new(router, Task::Probe), PROBE_TIMEOUT).all().await;
        let reaches_catalog = |host: &HostId| matches!(replies.get(host), Some(Ok(Reply::Done)));
        if !reaches_catalog(&host) && replies.keys().any(reaches_catalog) {
            return CallError::Disconnected;
        }
    }
    CallError::Closed
}

/// Runs a task in the key space of this name, with the type of its machine erased.
pub(crate) type Runner = fn(Arc<Node>, String, Task, Duration) -> Pin<Box<dyn Future<Output = Result<()>> + Send>>;

/// The [`Runner`] of the machine `M`.
pub(crate) fn run_delegated<M: RangeMachine>(
    node: Arc<Node>,
    space: String,
    task: Task,
    timeout: Duration,
) -> Pin<Box<dyn Future<Output = Result<()>> + Send>> {
    Box::pin(async move {
        let ranges = Ranges::<M>::on(&node, &space)?.with_timeout(timeout);
        match task {
            Task::Create(hosts) => ranges.create(hosts).await,
            Task::SplitAt(key) => ranges.split_at(key).await,
            Task::ReleaseBoundary(key) => ranges.release_boundary(key).await,
            Task::MergeAt(key) => ranges.merge_at(key).await,
            Task::Divide(key) => {
                check_boundary::<M>(&key).map_err(|problem| Error::new(ErrorKind::Invalid, problem))?;
                ranges.divide_at(&key, &mut ranges.deadline()).await.map(drop)
            }
            Task::CheckExists => check_exists(&node, &space, timeout).await,
            Task::Probe => {
                let record = Cluster::new(node).group_record(first_group(&space), timeout);
                record.await.map(drop).map_err(Error::of_cluster)
            }
            Task::Split { key, group, generation } => {
                check_boundary::<M>(&key).map_err(|problem| Error::new(ErrorKind::Invalid, problem))?;
                // The client may name only a range of this key space.
                let deadline = &mut ranges.deadline();
                if ranges.describe_until(&key, deadline).await?.0 != group {
                    return Err(Error::new(ErrorKind::Timeout, format_args!("group {group} has given the key away")));
                }
                split(&node, &ranges.router.factory, group, &key, Some(generation), deadline.remaining()).await
            }
            Task::Merge { key, source } => ranges.merge_group(&key, source, &mut ranges.deadline()).await,
        }
    })
}

async fn check_exists(node: &Arc<Node>, space: &str, timeout: Duration) -> Result<()> {
    match is_unknown(node, space, timeout).await {
        Some(true) => Err(Error::new(ErrorKind::UnknownKeySpace, space)),
        _ => Ok(()),
    }
}

/// Serves the key spaces that are listed, each as its name, its factory and its runner.
pub(crate) fn serve(node: &Node, spaces: Vec<(String, String, Runner)>) {
    node.serve(move |node, Request { space, factory, task }, call| {
        let runner = spaces.iter().find(|known| known.0 == space && known.1 == factory).map(|known| known.2);
        // Leaves time for the reply.
        let timeout = (node.rpc().until(call.deadline) / 8 * 7).min(TASK_TIMEOUT_MAX);
        async move {
            let outcome = match (runner, task) {
                (Some(run), task) => run(node, space, task, timeout).await,
                (None, Task::CheckExists) => check_exists(&node, &space, timeout).await,
                (None, _) => return Reply::GroupNotFound,
            };
            let failed = |Error { kind, may_have_applied, detail }| Reply::Failed { kind, may_have_applied, detail };
            outcome.map_or_else(failed, |()| Reply::Done)
        }
    });
}
