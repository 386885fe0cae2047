//! Gets the whole report of one host, directly or through another host.

use super::Scope;
use super::report::{Describe, Report};
use crate::Node;
use crate::rpc::{FanOut, Method};
use longboat_engine::calls::CallError;
use longboat_raft::HostId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// The pause before a host is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Asks a host to fetch a page of the report of a third host, which the caller cannot reach.
#[derive(Serialize, Deserialize)]
struct Relay {
    to: HostId,
    request: Describe,
    timeout: Duration,
}

impl Method for Relay {
    const ID: u8 = 48;
    type Reply = Option<Report>;
}

pub(super) fn serve(node: &Arc<Node>) {
    node.serve(|node: Arc<Node>, Relay { to, request, timeout }, _| async move {
        if node.rpc().is_unreachable(to) {
            return None;
        }
        node.rpc().ask(to, &request, timeout).await.ok().flatten()
    });
}

/// The report of `host`, if one of the `relays` gets it.
pub(super) async fn relayed(node: &Node, host: HostId, relays: &[HostId], scope: &Scope) -> Option<Report> {
    let mut replies = FanOut::new(relays.iter().copied(), |relay| pages(node, host, Some(relay), scope));
    loop {
        if let (_, Ok(report)) = replies.next().await? {
            return Some(report);
        }
    }
}

/// Asks until the host is ready, or the scope's `grace` period is over.
pub(crate) async fn report_of(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    if scope.down.contains(&host) {
        return Err(CallError::Unreachable);
    }
    let (rpc, until) = (node.rpc(), node.rpc().after(scope.grace));
    loop {
        let report = pages(node, host, None, scope).await;
        let may_change = report.as_ref().map_or_else(CallError::is_transient, |report| !report.setup.is_ready);
        let has_address = host == rpc.id() || node.host().knows(host);
        if !may_change || !has_address || rpc.now() >= until {
            return report;
        }
        node.sleep(RETRY_PAUSE).await.map_err(|_| CallError::Closed)?;
    }
}

/// Fetches and joins all pages of a host's report. The scope's timeout applies to each page separately.
async fn pages(node: &Node, host: HostId, relay: Option<HostId>, scope: &Scope) -> Result<Report, CallError> {
    let page = async |after| {
        let request =
            Describe { after, examination: scope.examination, only: scope.only.clone(), detail: scope.detail };
        let stopped = if host == node.rpc().id() { CallError::Closed } else { CallError::Unreachable };
        let timeout = scope.timeout;
        let page = match relay {
            None => node.rpc().ask(host, &request, timeout).await,
            Some(relay) => node.rpc().ask(relay, &Relay { to: host, request, timeout }, timeout).await,
        };
        page?.ok_or(stopped)
    };
    let mut report = page(None).await?;
    while let Some(after) = report.next {
        report.extend(page(Some(after)).await?);
        report.next.take_if(|next| *next <= after);
    }
    report.rows.retain(|row| !row.is_unchecked);
    for (_, trace) in report.traces.iter_mut().filter(|(_, trace)| trace.is_unchecked) {
        (trace.replica, trace.links) = (None, None);
    }
    Ok(report)
}
