//! Executes the requests of the admin socket.

use super::request::{Request, Target};
use super::server::Reply;
use super::{cluster, rebalance, status, top};
use crate::{GroupId, HostId, NodeHost, ReplicaId, ReplicaKind, RequestError};
use longboat_cluster::planner::Goal;
use longboat_cluster::restart::groups_at_risk;
use serde_json::{Value, json};
use std::time::Duration;

/// How long the hosts may take to finalize the versions of their factories.
const FINALIZE_TIMEOUT: Duration = Duration::from_secs(10);

/// A request's result. The client receives an error as its message.
pub(super) type Outcome = Result<Value, Box<dyn std::error::Error>>;

/// Runs a request on its connection's thread, which the request may block.
pub(super) fn execute(host: &NodeHost, request: Request, line: &[u8], reply: &mut Reply) -> Outcome {
    match request {
        Request::Cluster { name, .. } => Ok(cluster::execute(host, &name, line, reply)?),
        Request::Status {} => Ok(status::of(host, &host.info(), &host.group_summaries())),
        Request::Ping {} => Ok(json!({})),
        Request::Groups { unhealthy } => groups(host, unhealthy, reply),
        Request::Group { group, timeout_ms } => describe_group(host, GroupId(group), timeout_ms.millis()),
        Request::Top { interval_ms, rows } => top::measure(host, interval_ms.millis(), rows.count(), reply),
        Request::Drain { timeout_ms } => {
            let report = host.drain(timeout_ms.millis())?;
            let mut result = serde_json::to_value(&report)?;
            // Another request may have ended the drain meanwhile.
            let draining = host.is_draining();
            (result["draining"], result["safe"]) = (draining.into(), (draining && report.is_safe()).into());
            Ok(result)
        }
        Request::Compact { group, timeout_ms } => {
            let (replica, timeout) = (host.replica(GroupId(group))?, timeout_ms.millis());
            replica.request_snapshot(crate::SnapshotOptions::default().needing_state(), timeout)?.wait()?;
            replica.request_compaction(None, timeout)?.wait()?;
            Ok(json!({ "group": group, "first_index": describe_group(host, GroupId(group), timeout)?["first_index"] }))
        }
        Request::StopReplica { group, timeout_ms } => {
            if host.cluster().record().is_some_and(|record| record.group == GroupId(group)) {
                return Err("the catalog's replica cannot be stopped".into());
            }
            let quorum_at_risk = is_needed_for_quorum(host, GroupId(group), timeout_ms.millis());
            host.stop_replica(GroupId(group))?;
            Ok(json!({ "group": group, "quorum_at_risk": quorum_at_risk }))
        }
        Request::RemoveData { group, timeout_ms } => {
            let removed = match host.remove_data(GroupId(group)) {
                Err(RequestError::GroupNotFound(_)) => {
                    return Err(format!("this host has no data of group {group}").into());
                }
                removal => removal?.wait_timeout(timeout_ms.millis()),
            };
            removed.map_err(|_| format!("the data of group {group} is still being removed"))??;
            Ok(json!({ "group": group }))
        }
        Request::Undrain {} => {
            host.undrain();
            Ok(json!({ "draining": host.is_draining() }))
        }
        Request::ReloadTls {} => {
            host.reload_tls()?;
            Ok(json!({ "host": host.id().0, "tls": status::tls(host) }))
        }
        Request::Transfer { group, to, timeout_ms } => transfer(host, GroupId(group), to, timeout_ms.millis()),
        Request::Rebalance { options } => rebalance::run(host, Goal::Rebalance, &options, reply),
        Request::Decommission { host: id, options } => {
            rebalance::run(host, Goal::Decommission(HostId(id)), &options, reply)
        }
        Request::UndoDecommission { host: id } => {
            host.cluster().cancel_decommission(HostId(id)).wait()?;
            Ok(json!({ "host": id, "leaving": false }))
        }
        Request::Repair { host: id, options } => rebalance::run(host, Goal::Repair(HostId(id)), &options, reply),
        Request::FinalizeUpgrade {} => {
            host.finalize_upgrade()?;
            let factories = host.cluster().finalize_known_factories(FINALIZE_TIMEOUT).wait()?;
            Ok(json!({
                "host": host.id().0,
                "upgrade_finalized": true,
                "finalized_level": host.finalized_level(),
                "factories": factories.versions,
                "factories_unchecked": factories.unasked.map(|error| error.to_string()),
            }))
        }
    }
}

fn groups(host: &NodeHost, only_unhealthy: bool, reply: &mut Reply) -> Outcome {
    let mut rows = host.group_summaries();
    let total = rows.len();
    rows.retain(|row| !only_unhealthy || status::is_unhealthy(row));
    reply.rows(&rows)?;
    Ok(json!({ "listed": rows.len(), "total": total }))
}

fn describe_group(host: &NodeHost, group: GroupId, timeout: Duration) -> Outcome {
    let status = host.group_status(group)?.wait_timeout(timeout);
    let status = status.map_err(|_| format!("the step worker of group {group} did not answer in time"))??;
    let members = host.replica(group).map(|replica| replica.members()).unwrap_or_default();
    let member = |member: &crate::MemberInfo| {
        let kind = match member.kind {
            ReplicaKind::Voter => "voter",
            ReplicaKind::NonVoting => "non_voting",
            ReplicaKind::Witness => "witness",
        };
        json!({ "replica": member.replica.0, "host": member.host.0, "kind": kind })
    };
    let mut result = serde_json::to_value(status)?;
    result["members"] = members.iter().map(member).collect();
    let range = host.cluster().node().host().group(group).and_then(|replica| replica.descriptor());
    result["range"] = range.map(|range| cluster::describe_range(group, &range)).into();
    Ok(result)
}

/// Whether the group may lack a quorum of up-to-date voters without this host's replica.
fn is_needed_for_quorum(host: &NodeHost, group: GroupId, timeout: Duration) -> bool {
    let at_risk = groups_at_risk(host.cluster().node(), |own| own == group, Duration::ZERO).wait_timeout(timeout);
    !matches!(at_risk, Ok(Ok(groups)) if groups.is_empty())
}

fn transfer(host: &NodeHost, group: GroupId, to: Target, timeout: Duration) -> Outcome {
    let replica = host.replica(group)?;
    let to = match to {
        Target::Replica(id) => ReplicaId(id),
        Target::Host(id) => {
            // A host has two members of a group while one member replaces the other.
            let mut there = replica.members().into_iter().filter(|member| member.host == HostId(id));
            let voter = there.rfind(|member| member.kind == ReplicaKind::Voter);
            voter.ok_or_else(|| format!("group {group} has no voter on host {id}"))?.replica
        }
    };
    let done = replica.transfer_leader(to, timeout)?.wait()?;
    Ok(json!({ "group": group.0, "leader": done.leader.0, "term": done.term.0 }))
}
