//! Formats a running host's answers as text. A field that the host's version lacks is shown as a dash.

use crate::Outcome;
use crate::text::{Out, cell, duration, items, number, size};
use serde_json::Value;

pub(crate) const PEER_COLUMNS: [&str; 3] = ["PEER", "STATE", "GROUPS"];
pub(crate) const TRANSFER_COLUMNS: [&str; 4] = ["GROUP", "SNAPSHOT", "INDEX", "PROGRESS"];

pub(crate) fn status(out: &mut Out, status: &Value) -> Outcome<()> {
    let (log, tls) = (&status["log"], &status["tls"]);
    out.line(format!("host {} at {}: {}", status["host"], cell(&status["address"]), state(status)))?;
    let upgrade = if status["upgrade_finalized"] == true { "finalized" } else { "not finalized" };
    out.field("version", format!("{}, upgrade {upgrade}", cell(&status["version"])))?;
    out.field("store", cell(&status["store"]))?;
    out.field("groups", groups(status))?;
    let (stored, cached) = (size(number(&log["bytes"])), size(number(&log["memory_bytes"])));
    out.field("log", format!("{stored} on disk, {cached} in memory, journal {}% full", log["journal_percent"]))?;
    if tls.is_null() {
        out.field("TLS", "off")?;
    } else {
        out.field("TLS", format!("{}, certificate expires {}", cell(&tls["mode"]), cell(&tls["expires"])))?;
    }
    for stall in items(&status["stalled"]) {
        let elapsed = duration(number(&stall["elapsed_ms"]) / 1e3);
        out.field("stalled", format!("state machine of group {}, for {elapsed}", stall["group"]))?;
    }
    section(out, PEER_COLUMNS, &status["peers"], peer)?;
    section(out, TRANSFER_COLUMNS, &status["transfers"], transfer)
}

/// Prints a table after a blank line, unless it is empty.
fn section<const N: usize>(
    out: &mut Out,
    header: [&str; N],
    list: &Value,
    row: impl Fn(&Value) -> [String; N],
) -> Outcome<()> {
    let rows: Vec<_> = items(list).iter().map(row).collect();
    if rows.is_empty() { Ok(()) } else { out.line("").and_then(|()| out.table(header, &rows)) }
}

pub(crate) fn state(status: &Value) -> String {
    if !status["failed"].is_null() { format!("failed: {}", cell(&status["failed"])) } else { "serving".to_owned() }
}

pub(crate) fn groups(status: &Value) -> String {
    let count = |name: &str| cell(&status[name]);
    let (running, leaders, quiesced) = (count("groups"), count("leaders"), count("quiesced"));
    format!("{running} running, {leaders} led here, {quiesced} quiesced")
}

pub(crate) fn peer(peer: &Value) -> [String; 3] {
    let state = if peer["suspected"] == true { "suspected" } else { "up" };
    [cell(&peer["host"]), state.to_owned(), cell(&peer["shared_groups"])]
}

pub(crate) fn transfer(transfer: &Value) -> [String; 4] {
    let direction = if transfer["direction"] == "sending" { "to" } else { "from" };
    let total = transfer["total_bytes"].as_f64().map(|total| format!(" of {}", size(total))).unwrap_or_default();
    let progress = size(number(&transfer["bytes"])) + &total;
    [cell(&transfer["group"]), format!("{direction} host {}", transfer["host"]), cell(&transfer["index"]), progress]
}
