//! The result of the `status` request. Its fields are a stable interface: add, but never rename or remove.

use super::cluster::describe_range;
use crate::{Direction, GroupSummary, HostInfo, NodeHost, RangeState, ReplicaRole, SnapshotTransfer, StalledMachine};
use longboat_cluster::fenced::FenceReports;
use longboat_transport::LinkFault;
use serde_json::{Value, json};

/// The maximum number of unsettled ranges, such as merging ones, that the status lists individually.
const RANGES_MAX: usize = 20;

pub(crate) fn of(host: &NodeHost, info: &HostInfo, groups: &[GroupSummary]) -> Value {
    let log = json!({
        "bytes": info.log.log_bytes,
        "memory_bytes": info.log_memory_bytes,
        "journal_percent": info.log.pressure_percent,
        "entries_written": info.log.entries,
        "bytes_written": info.log.journal_bytes_written,
        "syncs": info.log.syncs,
    });
    let transport = json!({
        "bytes_sent": info.transport.bytes_sent,
        "bytes_received": info.transport.bytes_received,
        "frames_dropped": info.transport.dropped_full + info.transport.dropped_unreachable,
    });
    json!({
        "host": info.host.0,
        // As text, because many JSON readers round large numbers.
        "store": info.store.to_string(),
        "version": env!("CARGO_PKG_VERSION"),
        "address": host.local_address(),
        "failed": info.failed,
        "timeline": info.timeline,
        "draining": host.is_draining(),
        "health": host.health_of(info.host),
        "caught_up": host.is_caught_up(),
        "upgrade_finalized": info.upgrade_finalized,
        "finalized_level": info.finalized_level,
        "feature_level": crate::FEATURE_LEVEL,
        "tls": tls(host),
        "groups": info.groups,
        "leaders": info.leaders,
        "quiesced": info.quiesced,
        "stopped": groups.iter().filter(|row| row.role == ReplicaRole::Stopped).count(),
        "unhealthy": groups.iter().filter(|row| is_unhealthy(row)).count(),
        "no_quorum": groups.iter().filter(|row| row.problem == Some(crate::Problem::NoQuorum)).count(),
        "leaderless": groups.iter().filter(|row| row.leaderless).count(),
        "excluded": host.exclusion(),
        "awaited_peers": awaited_peers(host),
        "disconnected": host.disconnection(),
        "warnings": host.warning_texts(),
        "has_catalog": host.cluster().record().is_some(),
        "fenced": host.cluster().fenced().map(|fenced| json!({ "count": fenced.count, "groups": fenced.groups, "message": fenced.to_string() })),
        "quarantined": info.quarantined.len(),
        "ranges": ranges(host),
        "log": log,
        "transport": transport,
        "peers": peers(host),
        "transfers": host.snapshot_transfers().iter().map(transfer).collect::<Value>(),
        "stalled": info.stalled.iter().map(stall).collect::<Value>(),
    })
}

/// For a host without replicas, the peers that have not yet reported whether the host has lost replicas.
fn awaited_peers(host: &NodeHost) -> Value {
    let cluster = host.cluster();
    let node = cluster.node();
    let is_empty = node.host().registry.running_count() == 0;
    FenceReports::of(node).awaited(node).into_iter().filter(|_| is_empty).map(|peer| peer.0).collect()
}

/// Counts the running ranges by the state of their descriptors, and lists the ranges that are in a merge or a check.
fn ranges(host: &NodeHost) -> Value {
    let running = host.cluster().node().host().registry.running();
    let mut ranges = Vec::from_iter(running.iter().filter_map(|replica| Some((replica.group, replica.descriptor()?))));
    let count = |state| ranges.iter().filter(|(_, range)| range.state == state).count();
    let mut result = json!({
        "serving": count(RangeState::Serving),
        "merging": count(RangeState::Merging),
        "frozen": count(RangeState::Frozen),
        "checking": count(RangeState::Checking),
        "retired": count(RangeState::Retired),
    });
    ranges.retain(|(_, range)| !matches!(range.state, RangeState::Serving | RangeState::Retired));
    ranges.sort_by(|(_, one), (_, other)| (&one.space, &one.start).cmp(&(&other.space, &other.start)));
    result["unsettled"] = ranges.iter().take(RANGES_MAX).map(|(group, range)| describe_range(*group, range)).collect();
    result
}

pub(super) fn tls(host: &NodeHost) -> Option<Value> {
    host.tls_status().map(|tls| {
        json!({
            "mode": tls.mode,
            "expires": humantime::format_rfc3339_seconds(tls.expires).to_string(),
            "plaintext_connections": tls.plaintext_connections,
            "reconnecting": tls.reconnecting,
            "reload_error": host.tls_reload_error(),
        })
    })
}

pub(crate) fn is_unhealthy(row: &GroupSummary) -> bool {
    row.problem.is_some() || row.leaderless || row.under_replicated
}

/// Describes this host's peers: the hosts that it knows of, and the hosts of its groups' members.
fn peers(host: &NodeHost) -> Value {
    let mut peers = std::collections::BTreeMap::new();
    for known in host.hosts().into_iter().filter(|known| known.host != host.id() && !known.retired) {
        let peer = json!({
            "host": known.host.0,
            "address": known.address,
            "zone": known.zone,
            "connected": known.connected,
            "suspected": false,
            "shared_groups": 0,
        });
        peers.insert(known.host, peer);
    }
    for (id, shared_groups, suspected) in host.sharing_peers() {
        let unknown = || json!({ "host": id.0, "address": null, "zone": null, "connected": false });
        let peer = peers.entry(id).or_insert_with(unknown);
        (peer["shared_groups"], peer["suspected"]) = (shared_groups.into(), suspected.into());
    }
    for (id, peer) in &mut peers {
        peer["health"] = json!(host.health_of(*id));
        let describe = |fault: LinkFault| json!({ "kind": kind_of(&fault), "message": format!("host {id} {fault}") });
        peer["fault"] = host.link_fault(*id).map(describe).into();
    }
    peers.into_values().collect()
}

fn kind_of(fault: &LinkFault) -> &'static str {
    match fault {
        LinkFault::Tls(_) => "tls_failure",
        LinkFault::Refused(..) => "refused",
        LinkFault::WrongAddress(..) => "wrong_address",
        LinkFault::NoDialBack => "one_way",
    }
}

fn transfer(transfer: &SnapshotTransfer) -> Value {
    json!({
        "group": transfer.group.0,
        "direction": if transfer.direction == Direction::Sending { "sending" } else { "receiving" },
        "host": transfer.host.0,
        "index": transfer.index.0,
        "bytes": transfer.bytes,
        "total_bytes": transfer.total,
    })
}

fn stall(stall: &StalledMachine) -> Value {
    json!({ "group": stall.group.0, "elapsed_ms": stall.elapsed.as_millis() as u64, "in_snapshot": stall.in_snapshot })
}
