//! Serves other hosts' requests about cursors from the local replicas, as the change stream service.
//!
//! Invariant: a replica that may be stale answers only if it has changes to return, which is safe because they are
//! committed. It returns a refusal or an empty page only after a read barrier, so a partitioned replica causes an error
//! instead of silence.

use crate::Node;
use longboat_engine::calls::{self, Access, CallError, Service};
use longboat_engine::group::GroupShared;
use longboat_engine::state::HostShared;
use longboat_raft::{ControlKind, GroupId, Time};
use longboat_rsm::RequestError;
use longboat_rsm::cursor::wire::{self, Read, Request, Response};
use longboat_rsm::cursor::{CursorInfo, Page, Refusal, StreamPosition, Update, Updated};
use longboat_rsm::lineage::Remains;
use std::sync::Arc;
use std::time::Duration;

/// How long a stream waits for a page that is slow to arrive but not known to be lost. The page may spend half of this
/// waiting for its turn on the link.
pub(super) const PAGE_TRANSFER_MAX: Duration = Duration::from_secs(240);

/// Registers the service.
pub(crate) fn serve(node: &Arc<Node>) {
    let weak = Arc::downgrade(node);
    node.host().calls.serve(Service::ChangeStream, move |call| {
        let (Some(node), Some((group, request))) = (weak.upgrade(), Request::decode(call.payload())) else { return };
        let host = node.host();
        let Some(shared) = host.group(group).filter(|shared| !shared.witness) else {
            return call.reply(absence(host, group).encode());
        };
        if call.is_external() && !node.offers_externally(&shared) {
            return call.refuse(CallError::Denied);
        }
        if call.is_external()
            && let Some(reason) = crate::locate::cut_off(&shared)
        {
            return call.reply(Response::Unavailable { reason: reason.to_owned(), may_have_applied: false }.encode());
        }
        // Leaves time for the reply.
        let deadline = shared.deadline_after(call.remaining() / 8 * 7);
        let is_stream = matches!(&request, Request::Read(_, read) if !read.wait.is_zero());
        host.calls.spawn(async move {
            let response = respond(&shared, request, deadline).await.unwrap_or_else(|error| Response::Unavailable {
                reason: error.to_string(),
                may_have_applied: error.may_have_applied(),
            });
            reply(call, response, is_stream).await;
        });
    });
}

/// Sends pages no faster than the connection can carry them. Until it is sent, a page shares its memory with the
/// cursor's changes.
async fn reply(call: calls::Request, response: Response, caller_waits: bool) {
    let has_changes = matches!(&response, Response::Page(page) if !page.changes.is_empty());
    let wait_max = if caller_waits { PAGE_TRANSFER_MAX } else { call.remaining() } / 2;
    let call = if has_changes { call.in_turn_within(Access::Stream, wait_max).await } else { Some(call) };
    if let Some(call) = call {
        call.reply(response.encode());
    }
}

/// The response of a host that runs no replica with state.
fn absence(host: &HostShared, group: GroupId) -> Response {
    if host.registry.imports.contains(group) || host.hosted_replica(group).is_some() {
        return Response::Inactive;
    }
    let merged = || host.factories.catalog()?.is_only_merged(group).then(Remains::default);
    let remains = host.factories.remains(group).and_then(|bytes| Remains::decode(&bytes));
    remains.or_else(merged).map_or(Response::GroupNotFound, Response::Deleted)
}

async fn respond(shared: &GroupShared, request: Request, deadline: Time) -> Result<Response, RequestError> {
    shared.check_open()?;
    if shared.machine.is_lost() {
        return Err(RequestError::StateLost);
    }
    // A joining replica does not know its epoch yet.
    if shared.membership().hosts.is_empty() || shared.published.is_origin_disputed() {
        return Err(RequestError::NoLeader);
    }
    let outcome = match request {
        Request::List => Ok(Response::Cursors(list(shared, deadline).await?.0)),
        Request::Prepare => {
            let (cursors, fence) = list(shared, deadline).await?;
            Ok(Response::Prepared(cursors, fence))
        }
        Request::Update(name, how) => update(shared, &name, how, deadline).await?.map(|c| Response::Cursors(vec![c])),
        Request::Read(name, how) => read(shared, &name, how, deadline).await?.map(Response::Page),
    };
    Ok(outcome.unwrap_or_else(Response::Refused))
}

/// After a read barrier, returns the group's cursors and the fence position against which stale creations are refused.
async fn list(shared: &GroupShared, deadline: Time) -> Result<(Vec<CursorInfo>, StreamPosition), RequestError> {
    shared.enqueue_read_index(deadline)?.await?;
    Ok(shared.cursors().map(|cursors| (cursors.list(), cursors.fence())).unwrap_or_default())
}

pub(super) async fn update(
    shared: &GroupShared,
    name: &str,
    update: Update,
    deadline: Time,
) -> Result<Updated, RequestError> {
    let entry = wire::encode_entry(shared.epoch(), name, update);
    match update {
        Update::Create { .. } | Update::CreateOnce { .. } => {
            shared.enqueue_control(ControlKind::Cursor, &entry, deadline)
        }
        // All other cursor updates release changes, which take space in snapshots.
        _ => shared.enqueue_control_deletion(ControlKind::Cursor, &entry, deadline),
    }?
    .await
}

async fn read(
    shared: &GroupShared,
    name: &str,
    Read { after, changes_max, wait }: Read,
    deadline: Time,
) -> Result<Result<Page, Refusal>, RequestError> {
    let page = || shared.cursors().ok_or(Refusal::Unknown)?.read(name, after, changes_max as usize);
    let has_advanced = |page: &Page| after != Some(page.next);
    if !wait.is_zero()
        && after.is_some()
        && let Some(page) = page().ok().filter(has_advanced)
    {
        return Ok(Ok(page));
    }
    let until = shared.deadline_after(wait).min(deadline);
    shared.enqueue_read_index(deadline)?.await?;
    loop {
        let applied = shared.published.applied();
        let idle = match page() {
            Ok(_) if after > Some(StreamPosition::new(shared.epoch(), applied)) => return Ok(Err(Refusal::Ahead)),
            Ok(page) if !has_advanced(&page) && !wait.is_zero() => page,
            outcome => return Ok(outcome),
        };
        match shared.enqueue_wait(applied.next(), until)?.await {
            Ok(_) if shared.host.clock.now() < until => {}
            Ok(_) | Err(RequestError::Timeout { .. }) => return Ok(Ok(idle)),
            Err(error) => return Err(error),
        }
    }
}
