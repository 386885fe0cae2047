//! The `health`, `hosts`, `groups` and `debug_bundle` requests.

use super::super::request::Timeout;
use super::{Failure, Progress, Reply};
use crate::view::{DEFAULT_TIMEOUT, GroupFilter, Hosts};
use crate::{Cluster, ClusterError, GroupId, HostId, NodeHost, PendingCluster};
use serde::Deserialize;
use serde_json::{Value, json};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::{Duration, Instant};

/// How long after a request's timeout the host still waits for its poller thread, before it reports that the poller has
/// stalled.
const STALL_GRACE: Duration = Duration::from_secs(2);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Wait {
    timeout_ms: Option<Timeout>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Selection {
    after: Option<GroupId>,
    #[serde(default)]
    unhealthy: bool,
    host: Option<HostId>,
    limit: Option<usize>,
    timeout_ms: Option<Timeout>,
}

fn timeout(timeout_ms: Option<Timeout>) -> Duration {
    timeout_ms.map_or(DEFAULT_TIMEOUT, Timeout::millis)
}

/// Waits for a view of the cluster. The poller enforces the view's timeout, so this function also gives up by itself in
/// case the poller has stalled.
fn wait<T: Send + 'static>(
    host: &NodeHost,
    timeout_ms: Option<Timeout>,
    reply: &mut Reply,
    view: impl FnOnce(&Cluster, Duration) -> PendingCluster<T>,
) -> Result<T, Failure> {
    let (cluster, timeout) = (host.cluster(), timeout(timeout_ms));
    let (mut view, shared) = (view(&cluster, timeout), cluster.node().host());
    let deadline = crate::after(timeout + STALL_GRACE);
    reply.wait(std::future::poll_fn(|cx| match Pin::new(&mut view).poll(cx) {
        Poll::Pending if Instant::now() >= deadline && shared.has_stalled_poller(shared.clock.now()) => Poll::Ready(
            Err(ClusterError::Timeout("this host's network thread has stalled; ask another host".to_owned())),
        ),
        polled => polled,
    }))
}

/// Returns the cluster's health, and adds lines of text that say what the controller does and waits for.
pub(super) fn health(host: &NodeHost, args: Wait, reply: &mut Reply) -> Result<Value, Failure> {
    let health = wait(host, args.timeout_ms, reply, |cluster, timeout| cluster.health(timeout))?;
    let mut result = serde_json::to_value(&health)?;
    let lines = health
        .controller
        .iter()
        .flat_map(|status| std::iter::once(status.to_string()).chain(status.waiting.iter().map(ToString::to_string)));
    result["controller_report"] = lines.collect();
    Ok(result)
}

/// Lists the hosts and adds their addresses, which the cluster layer does not know.
pub(super) fn hosts(host: &NodeHost, args: Wait, reply: &mut Reply) -> Result<Value, Failure> {
    let Hosts { coverage, hosts, .. } = wait(host, args.timeout_ms, reply, |cluster, timeout| cluster.hosts(timeout))?;
    let (known, mut rows) = (host.hosts(), Vec::new());
    for view in hosts {
        let mut row = serde_json::to_value(&view)?;
        row["address"] = json!(known.iter().find(|known| known.host == view.host).map(|known| &known.address));
        rows.push(row);
    }
    Ok(json!({ "coverage": coverage, "hosts": rows }))
}

pub(super) fn groups(host: &NodeHost, args: Selection, reply: &mut Reply) -> Result<Value, Failure> {
    let mut filter = GroupFilter::default();
    (filter.after, filter.unhealthy, filter.host) = (args.after, args.unhealthy, args.host);
    filter.limit = args.limit.unwrap_or(filter.limit);
    let listed = wait(host, args.timeout_ms, reply, |cluster, timeout| cluster.groups(filter, timeout))?;
    reply.rows(&listed.groups)?;
    Ok(json!({ "coverage": listed.coverage, "remaining": listed.remaining, "next": listed.next }))
}

/// Sends one row per host: that host's files for the debug bundle, or the error that kept it from sending them.
pub(super) fn debug_bundle(host: &NodeHost, args: Wait, reply: &mut Reply) -> Result<Value, Failure> {
    let (cluster, done) = (host.cluster(), AtomicU64::new(0));
    let (node, timeout) = (cluster.node(), timeout(args.timeout_ms));
    let hosts = node.hosts();
    let total = hosts.len() as u64;
    let mut answers = node.rpc().call_all(hosts, &crate::ops::diagnostics::Collect, timeout);
    let progress = || Some(Progress::new("collecting hosts", done.load(Ordering::Relaxed), total));
    while let Some((id, answer)) = reply.wait_with(async { Ok::<_, Failure>(answers.next().await) }, progress)? {
        done.fetch_add(1, Ordering::Relaxed);
        reply.rows(&[match answer {
            Ok(files) => json!({ "host": id, "files": files }),
            Err(error) => json!({ "host": id, "error": error.to_string() }),
        }])?;
    }
    Ok(json!({ "hosts": total }))
}
