//! Answers the calls of other hosts about a split.

use super::propose::start;
use super::protocol::{Call, LEASE_MAX, encode_answer};
use crate::rpc;
use longboat_engine::calls::{Request, Service};
use longboat_engine::{GroupShared, HostShared};
use longboat_raft::{GroupId, HostId, Index};
use longboat_rsm::{RequestError, SplitError};
use std::sync::Arc;
use std::time::Duration;

/// How long a host may take to say whether it has a tombstone.
const TOMBSTONE_TIMEOUT: Duration = Duration::from_secs(3);

/// Registers the service.
pub(crate) fn serve(host: &Arc<HostShared>) {
    let weak = Arc::downgrade(host);
    host.calls.serve(Service::Split, move |request| {
        if let (Some(host), Some(call)) = (weak.upgrade(), Call::decode(request.payload())) {
            answer(&host, call, request);
        }
    });
}

fn answer(host: &HostShared, call: Call, request: Request) {
    let answer = match call {
        Call::Check { parent, child, machine_type, lease } => {
            check_child(host, parent, child, machine_type, lease).map_err(RequestError::SplitRefused)
        }
        Call::Release { parent, child } => {
            host.splits.release(parent, child);
            Ok(())
        }
        Call::Find { parent } => splittable(host, parent).map(drop).ok_or(RequestError::GroupNotFound(parent)),
        Call::Removed { child } => host.has_tombstone(child).then_some(()).ok_or(RequestError::GroupNotFound(child)),
        Call::Split(split) => {
            // Leaves time for the answer to arrive.
            let timeout = request.remaining() / 10 * 9;
            let local = splittable(host, split.parent).ok_or(RequestError::GroupNotFound(split.parent));
            let pending = local.and_then(|local| start(&local, split, timeout));
            return host.calls.spawn(async move {
                let result = async { pending?.await }.await;
                request.reply(encode_answer(&result.map(|done| done.index)));
            });
        }
    };
    request.reply(encode_answer(&answer.map(|()| Index::ZERO)));
}

fn check_child(
    host: &HostShared,
    parent: GroupId,
    child: GroupId,
    machine_type: Option<String>,
    lease: Duration,
) -> Result<(), SplitError> {
    let (id, now) = (host.config.host, host.clock.now());
    if host.has_used(parent, child) || host.factories.is_deleted(child) || host.registry.ancestors.contains(child) {
        return Err(SplitError::ChildExists { child, host: id });
    }
    match machine_type {
        Some(name) if !host.factories.has(&name) => return Err(SplitError::NoFactory { machine_type: name, host: id }),
        Some(_) if !host.budgets.disk().takes_snapshots() => return Err(SplitError::DiskFull(id)),
        _ => {}
    }
    let until = now.plus_nanos(lease.min(LEASE_MAX).as_nanos() as u64);
    host.splits.reserve(parent, child, now, until).then_some(()).ok_or(SplitError::ChildExists { child, host: id })
}

/// The local replica of `parent`, if it can split its group.
pub(super) fn splittable(host: &HostShared, parent: GroupId) -> Option<Arc<GroupShared>> {
    let is_member = |shared: &GroupShared| shared.membership().contains(shared.replica);
    host.group(parent).filter(|shared| !shared.witness && !shared.is_stopping() && is_member(shared))
}

/// Resolves to whether a majority of the hosts of a child's first `voters` have a tombstone for the child's group ID. A
/// majority had no such tombstone before the split, so at least one of the tombstones is the child's, and not that of
/// an earlier group with the same ID.
pub(crate) fn is_child_removed(
    host: &HostShared,
    child: GroupId,
    voters: &[HostId],
) -> impl Future<Output = bool> + use<> {
    let calls: Vec<_> =
        voters.iter().map(|to| rpc::call(host, *to, &Call::Removed { child }, TOMBSTONE_TIMEOUT)).collect();
    async move {
        let (count, mut removed) = (calls.len(), 0);
        for call in calls {
            removed += usize::from(matches!(call.await, Ok(Ok(_))));
        }
        2 * removed > count
    }
}
