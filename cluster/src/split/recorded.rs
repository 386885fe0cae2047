//! Records a split in the catalog: its intent before, and its outcome after.
//!
//! Invariant: the parent's record is read after the intent is committed. A restore records its new epoch before it
//! reads the intents for the last time, so either the restore waits for this split, or this split is refused.

use super::forward::{find_parent, forward, split_group};
use super::propose::{UnknownOnDrop, start};
use super::protocol::SplitRequest;
use super::service::splittable;
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, Intent};
use crate::survey::Inspect;
use crate::{ClusterError, Node};
use longboat_engine::config::FIRST_EPOCH;
use longboat_engine::{GroupShared, Reply};
use longboat_raft::{GroupId, History, HostId, Time};
use longboat_rsm::{Pending, RequestError, SplitDone, SplitError};
use std::sync::Arc;
use std::time::Duration;

/// Like [`split_group`], but the catalog decides whether the child's ID is free.
///
/// # Errors
/// As [`split_group`].
pub fn split_recorded(
    node: &Arc<Node>,
    (parent, child): (GroupId, GroupId),
    (machine_type, argument): (&str, &[u8]),
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    split_range(node, (parent, child), (machine_type, argument), None, timeout)
}

/// Like [`split_recorded`]. Once feature level 5 is finalized, the split is refused if the generation of the parent's
/// range descriptor exceeds `generation_max`, however late the request reaches the leader.
///
/// # Errors
/// As [`split_group`].
pub fn split_range(
    node: &Arc<Node>,
    groups: (GroupId, GroupId),
    arguments: (&str, &[u8]),
    generation_max: Option<u64>,
    timeout: Duration,
) -> Result<Pending<SplitDone>, RequestError> {
    let request = SplitRequest { generation_max, ..SplitRequest::at(node.host(), groups, arguments)? };
    let deadline = node.rpc().after(timeout);
    let (pending, reply) = Reply::new(deadline);
    let (mut outcome, caller) = (UnknownOnDrop(reply), Arc::clone(node));
    node.spawn(async move {
        let result = run(&caller, &request, deadline).await;
        outcome.0.resolve(result);
    });
    Ok(pending)
}

async fn run(node: &Arc<Node>, request: &SplitRequest, deadline: Time) -> Result<SplitDone, RequestError> {
    let (rpc, parent, child) = (node.rpc(), request.parent, request.child);
    let arguments = (request.machine_type.as_str(), &request.argument[..]);
    if node.catalog.get().is_some() && node.catalog_record().is_none() && splittable(node.host(), parent).is_none() {
        ask_for_catalog(node, parent, deadline).await?;
    }
    let Some(catalog) = node.catalog_among(node.hosts(), rpc.until(deadline) / 8).await.map_err(refusal)? else {
        if !node.host().is_catalog_waived() {
            return Err(refusal(ClusterError::without_catalog(node.host())));
        }
        return split_group(rpc, (parent, child), arguments, rpc.until(deadline))?.await;
    };
    let regrows_to = unreported_regrowth(node, &catalog, parent, rpc.until(deadline) / 8).await;
    let (history, token, timeout) = (History::from(FIRST_EPOCH), node.token(), rpc.until(deadline));
    let mut record = GroupRecord::new(GroupState::Splitting, Some(request.machine_type.clone()), history);
    (record.parent, record.voters, record.is_regrowing) = (Some(parent), regrows_to.unwrap_or(0), regrows_to.is_some());
    let intent = Intent::Split { token: Some(token), timeout };
    if let Some(existing) = catalog.begin(child, record, intent, timeout / 2).await.map_err(refusal)? {
        let host = existing.hosts.first().copied().unwrap_or(rpc.id());
        return Err(RequestError::SplitRefused(SplitError::ChildExists { child, host }));
    }
    let result = match current_parent(node, &catalog, parent, deadline).await {
        Ok(Parent::Local(own)) => match start(&own, request.clone(), rpc.until(deadline)) {
            Ok(pending) => pending.await,
            Err(error) => Err(error),
        },
        Ok(Parent::Remote(host)) => forward(rpc, host, request.clone(), deadline).await,
        Err(error) => {
            catalog.finish(Command::SplitRefused(child, token)).await;
            return Err(error);
        }
    };
    match &result {
        Ok(_) => catalog.finish(Command::Created(child, history.0)).await,
        Err(error) if error.may_have_applied() => {}
        Err(_) => catalog.finish(Command::SplitRefused(child, token)).await,
    }
    result
}

/// The replica that is to split.
enum Parent {
    Local(Arc<GroupShared>),
    Remote(HostId),
}

/// Finds a replica of the parent, and refuses a replica whose epoch the catalog knows to have ended. Such a replica may
/// serve until its host has compared it with the catalog, and its child would share keys with the later epoch.
async fn current_parent(
    node: &Arc<Node>,
    catalog: &Catalog,
    parent: GroupId,
    deadline: Time,
) -> Result<Parent, RequestError> {
    let rpc = node.rpc();
    // The rollback is read before the parent's record, because the end of a rollback changes that record.
    let rollback = catalog.rollback(rpc.until(deadline) / 2).await.map_err(refusal)?;
    if rollback.is_some_and(|rollback| rollback.ended.contains_key(&parent)) {
        return Err(RequestError::Superseded);
    }
    let record = catalog.group(parent, rpc.until(deadline) / 2).await.map_err(refusal)?;
    let latest = record.map_or(FIRST_EPOCH, |record| record.epoch);
    let (epoch, found) = match splittable(node.host(), parent) {
        Some(own) => (own.epoch(), Parent::Local(own)),
        None => {
            let host = find_parent(rpc, parent, rpc.until(deadline)).await?;
            if latest <= FIRST_EPOCH {
                return Ok(Parent::Remote(host));
            }
            let answer = rpc.ask(host, &Inspect::of(parent), rpc.until(deadline) / 2).await;
            let replica = answer.ok().and_then(|answer| answer.ok()?.replica);
            (replica.ok_or(RequestError::SplitRefused(SplitError::Unreachable(host)))?.epoch, Parent::Remote(host))
        }
    };
    if epoch < latest { Err(RequestError::Superseded) } else { Ok(found) }
}

/// The number of voters that the parent must regain, if the catalog has not heard of the parent's new epoch yet. The
/// child must regain the same number, and the catalog may hear of the child first.
async fn unreported_regrowth(node: &Arc<Node>, catalog: &Catalog, parent: GroupId, timeout: Duration) -> Option<u8> {
    let (epoch, voters) = match splittable(node.host(), parent) {
        Some(own) => (own.epoch(), own.membership().voters.len()),
        None => {
            let found = node.placement().locate_group(parent, timeout).await.ok()?;
            (found.epoch, found.membership.voters.len())
        }
    };
    if epoch == FIRST_EPOCH {
        return None;
    }
    let record = catalog.group(parent, timeout).await.ok()??;
    record.former_voters().filter(|former| record.epoch < epoch && voters < usize::from(*former))
}

/// Learns of any catalog from a host of the parent. The silence of other hosts does not show that there is no catalog.
async fn ask_for_catalog(node: &Arc<Node>, parent: GroupId, deadline: Time) -> Result<(), RequestError> {
    let rpc = node.rpc();
    let host = find_parent(rpc, parent, rpc.until(deadline)).await?;
    if node.compare_records([host].into(), rpc.until(deadline) / 2).await.map_err(refusal)? {
        return Ok(());
    }
    Err(RequestError::SplitRefused(SplitError::Unreachable(host)))
}

fn refusal(error: ClusterError) -> RequestError {
    match error {
        ClusterError::Closed => RequestError::Stopped,
        ClusterError::NoCatalog => RequestError::NotFinalized { waiting_for: None },
        ClusterError::CatalogUnavailable { reason } => {
            RequestError::SplitRefused(SplitError::CatalogUnavailable(reason))
        }
        error => RequestError::SplitRefused(SplitError::CatalogUnavailable(error.to_string())),
    }
}
