//! `Task`: the work that needs the catalog, and how an external client has a host run it. Each task is safe to repeat.
//!
//! A host that the client has given up on may still run its request later, so splits and merges run only if the range
//! is still the one that the client saw.

use super::route::{Deadline, Router};
use crate::model::error::{Error, ErrorKind, Result};
use longboat::{CallError, GroupId, HostId};
use longboat_cluster::rpc::Method;
use serde::{Deserialize, Serialize};
use std::future::poll_fn;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

/// The feature level from which hosts accept an external client's commands for boundaries, and its conditional tasks.
const CONDITIONS_LEVEL: u32 = 5;
/// How long a client waits for a host that reaches the catalog, before it falls back to trying every host.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// A call of [`Ranges`](super::Ranges), or a step of a call. Tasks are sent over the network, so new variants go just
/// before `FillGaps`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Task {
    Create(Vec<HostId>),
    /// This task and the next three tasks run unconditionally, even if they arrive late. They are for clients and
    /// clusters of release 0.1.4.
    SplitAt(Vec<u8>),
    ReleaseBoundary(Vec<u8>),
    MergeAt(Vec<u8>),
    /// Makes a boundary that is not fixed.
    Divide(Vec<u8>),
    /// Fails with [`ErrorKind::UnknownKeySpace`] if the catalog has no such key space.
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
    /// Only for a host's own handles. This variant has no encoding, so no external client can request it. The variant
    /// must stay last, because serde counts a skipped variant when it encodes, but not when it decodes.
    #[serde(skip)]
    #[cfg_attr(not(feature = "host"), expect(dead_code, reason = "only a driver reads the list"))]
    FillGaps(Vec<HostId>),
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Request {
    pub(crate) space: String,
    pub(crate) factory: String,
    pub(crate) task: Task,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Reply {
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
    router.rpc.local().is_none() && router.rpc.finalized_level() < CONDITIONS_LEVEL
}

/// Has some host with the key space run `task`.
pub(super) async fn delegate(router: &Router, task: Task, timeout: Duration) -> Result<()> {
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

/// Returns the first host to show that it reaches the catalog. A host that is cut off from its peers still answers its
/// clients, and would hold a task until the deadline. If no host reaches the catalog, returns all hosts, with a
/// different host first in each call.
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

/// Sends a request. A host that is cut off while it runs the request is treated as disconnected, without waiting for
/// its reply.
async fn ask_unless_cut_off(
    router: &Router,
    host: HostId,
    request: &Request,
    timeout: Duration,
) -> Result<Reply, CallError> {
    let (mut reply, mut cut_off) = (pin!(router.rpc.ask(host, request, timeout)), pin!(await_cut_off(router, host)));
    poll_fn(|cx| match reply.as_mut().poll(cx) {
        // Only a conditional task is abandoned here. An unconditional task could still run when the host reconnects,
        // and undo later calls.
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
