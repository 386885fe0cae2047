//! Gets the whole report of one host.

use super::report::{Describe, Report};
use super::{Scope, released};
use crate::Node;
use longboat_engine::calls::CallError;
use longboat_raft::HostId;
use std::time::Duration;

/// The pause before a host is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Asks until the host is ready, or the scope's grace is over.
pub(crate) async fn report_of(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    if scope.down.contains(&host) {
        return Err(CallError::Unreachable);
    }
    let (rpc, until) = (node.rpc(), node.rpc().after(scope.grace));
    loop {
        let report = match pages(node, host, scope).await {
            Err(CallError::NoService) => released::report_of(node, host, scope).await,
            report => report,
        };
        let may_change = report.as_ref().map_or_else(CallError::is_transient, |report| !report.setup.is_ready);
        let has_address = host == rpc.id() || node.host().knows(host);
        if !may_change || !has_address || rpc.now() >= until {
            return report;
        }
        node.sleep(RETRY_PAUSE).await.map_err(|_| CallError::Closed)?;
    }
}

/// Each page has the whole timeout.
async fn pages(node: &Node, host: HostId, scope: &Scope) -> Result<Report, CallError> {
    let page = async |after| {
        let request =
            Describe { after, examination: scope.examination, only: scope.only.clone(), detail: scope.detail };
        let stopped = if host == node.rpc().id() { CallError::Closed } else { CallError::Unreachable };
        node.rpc().ask(host, &request, scope.timeout).await?.ok_or(stopped)
    };
    let mut report = page(None).await?;
    while let Some(after) = report.next {
        report.extend(page(Some(after)).await?);
        report.next.take_if(|next| *next <= after);
    }
    Ok(report)
}
