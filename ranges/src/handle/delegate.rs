//! Runs the calls that need the catalog on a host, at the request of an external client. Each is safe to repeat.

use super::Ranges;
use crate::error::{Error, ErrorKind, Result};
use crate::machine::{RangeMachine, check_boundary};
use crate::route::{Deadline, Router, is_unknown};
use longboat::{CallError, HostId};
use longboat_cluster::Node;
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

/// The most time that a host spends on one request, whose client may have left.
const TASK_TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// A call of [`Ranges`], or a step of one. It is sent, so new variants go at the end.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Task {
    Create(Vec<HostId>),
    SplitAt(Vec<u8>),
    ReleaseBoundary(Vec<u8>),
    MergeAt(Vec<u8>),
    /// Makes a boundary that is not fixed.
    Divide(Vec<u8>),
    /// Fails with [`ErrorKind::UnknownKeySpace`] if the catalog says so.
    CheckExists,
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

impl Method for Request {
    const ID: u8 = 177;
    const IS_FOR_CLIENTS: bool = true;
    type Reply = Reply;
}

/// Has some host with the key space run `task`.
pub(crate) async fn delegate(router: &Router, task: Task, timeout: Duration) -> Result<()> {
    let request = Request { space: router.space.clone(), factory: router.factory.clone(), task };
    let (deadline, mut has_effects) = (&mut Deadline::after(&router.rpc, timeout), false);
    while let Err(error) = try_hosts(router, &request, deadline).await {
        has_effects |= error.may_have_applied;
        deadline.retry(error.after_effects(has_effects)).await?;
    }
    Ok(())
}

async fn try_hosts(router: &Router, request: &Request, deadline: &Deadline<'_>) -> Result<()> {
    let (rpc, mut unreached) = (&router.rpc, None);
    let mut hosts = Vec::from_iter(rpc.hosts());
    // Another host comes first each time, since one may be cut off from the others.
    let first = (rpc.now().0 / 1_000).checked_rem(hosts.len() as u64).unwrap_or(0);
    hosts.rotate_left(first as usize);
    for host in hosts {
        match rpc.ask(host, request, deadline.remaining()).await {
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
