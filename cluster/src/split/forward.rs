//! Forwards a split to a host that has a replica of the parent.

use super::propose::{UnknownOnDrop, split};
use super::protocol::{Answer, Call, SplitRequest};
use super::service::splittable;
use crate::locate::{Located, backoff, locate};
use crate::rpc::Rpc;
use longboat_engine::Reply;
use longboat_engine::calls::CallError;
use longboat_raft::{GroupId, HostId, Time};
use longboat_rsm::{Pending, RequestError, SplitDone, SplitError};
use std::time::Duration;

/// How long to look for a replica of the parent while some hosts do not answer.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

/// Splits `child` off `parent` through a replica on any host.
///
/// # Errors
/// As [`split`]. Resolves to [`RequestError::GroupNotFound`] if every host denies having such a replica.
pub fn split_group(
    rpc: &Rpc,
    (parent, child): (GroupId, GroupId),
    (machine_type, argument): (&str, &[u8]),
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    if let Some(local) = splittable(rpc.host(), parent) {
        return split(&local, child, machine_type, argument, timeout);
    }
    let request = SplitRequest::at(rpc.host(), (parent, child), (machine_type, argument))?;
    let deadline = rpc.after(timeout);
    let (pending, reply) = Reply::new(deadline);
    let (mut outcome, host, rpc) = (UnknownOnDrop(reply), rpc.host(), rpc.clone());
    host.calls.spawn(async move {
        let result = async {
            let to = find_parent(&rpc, parent, timeout).await?;
            forward(&rpc, to, request, deadline).await
        };
        let result = result.await;
        outcome.0.resolve(result);
    });
    Ok(pending)
}

/// Has the replica on another host split its group.
pub(super) async fn forward(
    rpc: &Rpc,
    to: HostId,
    request: SplitRequest,
    deadline: Time,
) -> Result<SplitDone, RequestError> {
    let (child, call) = (request.child, Call::Split(request));
    match rpc.call(to, &call, rpc.until(deadline)).await {
        Ok(answer) => answer.map(|index| SplitDone::new(child, index)),
        Err(error) if error.may_have_run() => Err(RequestError::OutcomeUnknown),
        Err(_) => Err(RequestError::SplitRefused(SplitError::Unreachable(to))),
    }
}

/// Finds a host with a replica of the parent, within a part of the split's `timeout`.
pub(super) async fn find_parent(rpc: &Rpc, parent: GroupId, timeout: Duration) -> Result<HostId, RequestError> {
    let timeout = (timeout / 2).min(SEARCH_TIMEOUT);
    let end = rpc.after(timeout);
    loop {
        let ask = |to| rpc.ask(to, &Call::Find { parent }, timeout);
        let (mut unreachable, mut may_answer) = (rpc.id(), false);
        let judge = |to, reply: Result<Answer, CallError>| match reply {
            Ok(Ok(_)) => Located::Found(to),
            Ok(Err(_)) => Located::Absent,
            Err(error) => {
                may_answer |= error.is_transient() && !rpc.is_unreachable(to);
                unreachable = to;
                Located::Unavailable
            }
        };
        match locate(rpc, ask, judge).await {
            Located::Found(to) => return Ok(to),
            Located::Absent => return Err(RequestError::GroupNotFound(parent)),
            Located::Unavailable if may_answer && rpc.now() < end => {}
            Located::Unavailable => return Err(RequestError::SplitRefused(SplitError::Unreachable(unreachable))),
        }
        rpc.host().calls.sleep(backoff(timeout.saturating_sub(rpc.until(end)))).await?;
    }
}
