//! The result of the `status` request. Its fields are a stable interface: add, but never rename or remove.

use crate::{Direction, NodeHost, StalledMachine, TransferInfo};
use serde_json::{Value, json};

pub(super) fn of(host: &NodeHost) -> Value {
    let info = host.info();
    let tls = host.tls_status().map(|tls| {
        let expires = humantime::format_rfc3339_seconds(tls.expires).to_string();
        json!({ "mode": tls.mode, "expires": expires, "plaintext_connections": tls.plaintext_connections })
    });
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
        "upgrade_finalized": info.upgrade_finalized,
        "tls": tls,
        "groups": info.groups,
        "leaders": info.leaders,
        "quiesced": info.silent,
        "quarantined": info.quarantined.len(),
        "log": log,
        "transport": transport,
        "peers": peers(host),
        "transfers": host.snapshot_transfers().iter().map(transfer).collect::<Value>(),
        "stalled": info.stalled.iter().map(stall).collect::<Value>(),
    })
}

fn peers(host: &NodeHost) -> Value {
    let peer = |(id, shared_groups, suspected): (crate::HostId, u64, bool)| json!({ "host": id.0, "shared_groups": shared_groups, "suspected": suspected });
    host.sharing_peers().into_iter().map(peer).collect()
}

fn transfer(transfer: &TransferInfo) -> Value {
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
    json!({ "group": stall.group.0, "elapsed_ms": stall.lasts.as_millis() as u64, "in_snapshot": stall.in_snapshot })
}
