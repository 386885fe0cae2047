//! Forwards a split to a host that has a replica of the parent.

use super::propose::{UnknownOnDrop, split};
use super::protocol::{Call, SplitRequest};
use super::service::splittable;
use crate::rpc::{self, Rpc};
use longboat_engine::{HostShared, Reply};
use longboat_raft::{GroupId, HostId};
use longboat_rsm::{Pending, RequestError, SplitDone, SplitError};
use std::time::Duration;

/// How long to look for a replica of the parent while some hosts do not answer, and the pause between two rounds.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
const SEARCH_PAUSE: Duration = Duration::from_millis(20);

/// Splits `child` off `parent` through a replica on any host.
///
/// # Errors
/// As [`split`]. Resolves to [`RequestError::NotHere`] if every host denies having such a replica.
pub fn split_group(
    rpc: &Rpc,
    (parent, child): (GroupId, GroupId),
    (machine_type, argument): (&str, &[u8]),
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    if let Some(local) = splittable(rpc.host(), parent) {
        return split(&local, child, machine_type, argument, timeout);
    }
    let call = Call::Split(SplitRequest::new(parent, child, machine_type, argument)?);
    let deadline = rpc.after(timeout);
    let (pending, reply) = Reply::new(deadline);
    let (mut outcome, host, rpc) = (UnknownOnDrop(reply), rpc.host(), rpc.clone());
    host.calls.spawn(async move {
        let result = async {
            let hosts = Vec::from_iter(rpc.hosts());
            let to = find_parent(rpc.host(), parent, &hosts, (timeout / 2).min(SEARCH_TIMEOUT)).await?;
            let answer = rpc.call(to, &call, rpc.until(deadline)).await;
            answer.unwrap_or_else(|error| match error.may_have_run() {
                true => Err(RequestError::OutcomeUnknown),
                false => Err(RequestError::SplitRefused(SplitError::Unreachable(to))),
            })
        };
        let result = result.await;
        outcome.0.resolve(result.map(|index| SplitDone::new(child, index)));
    });
    Ok(pending)
}

async fn find_parent(
    host: &HostShared,
    parent: GroupId,
    hosts: &[HostId],
    timeout: Duration,
) -> Result<HostId, RequestError> {
    let end = host.clock.now().plus_nanos(timeout.as_nanos() as u64);
    loop {
        let ask = |&to| (to, rpc::call(host, to, &Call::Find { parent }, timeout));
        // A host that does not answer may have the parent.
        let (mut silent, mut may_answer) = (hosts.iter().copied().find(|to| host.peers.is_suspected(*to)), false);
        for (to, call) in hosts.iter().filter(|to| !host.peers.is_suspected(**to)).map(ask).collect::<Vec<_>>() {
            match call.await {
                Ok(Ok(_)) => return Ok(to),
                Ok(Err(_)) => {}
                Err(error) if error.is_transient() => (silent, may_answer) = (Some(to), true),
                Err(_) => {}
            }
        }
        if !may_answer || host.clock.now() >= end {
            let unreachable = |host| RequestError::SplitRefused(SplitError::Unreachable(host));
            return Err(silent.map_or(RequestError::NotHere(parent), unreachable));
        }
        host.calls.sleep(SEARCH_PAUSE).await?;
    }
}
