//! Formats a running host's answers as text. A field that the host's version lacks is shown as a dash.

use crate::Outcome;
use crate::text::{Out, cell, duration, items, number, printable, size};
use longboat::{HostHealth, TimelineId, TimelineStatus};
use serde_json::Value;

pub(crate) const PEER_COLUMNS: [&str; 5] = ["PEER", "STATE", "GROUPS", "ADDRESS", "ZONE"];
pub(crate) const GROUP_COLUMNS: [&str; 9] =
    ["GROUP", "REPLICA", "ROLE", "LEADER", "TERM", "COMMIT", "APPLIED", "LAG", "PROBLEM"];
pub(crate) const TRANSFER_COLUMNS: [&str; 4] = ["GROUP", "SNAPSHOT", "INDEX", "PROGRESS"];
/// The state of a host with nothing to report.
pub(crate) const SERVING: &str = "serving";
/// The group IDs that a line of text lists.
const LISTED_MAX: usize = 20;

pub(crate) fn status(out: &mut Out, status: &Value) -> Outcome<()> {
    let log = &status["log"];
    out.line(format!("host {} at {}: {}", status["host"], cell(&status["address"]), state(status)))?;
    let level = &status["feature_level"];
    out.field("version", format!("{} (feature level {level}), upgrade {}", cell(&status["version"]), upgrade(status)))?;
    out.field("store", cell(&status["store"]))?;
    timeline(out, &status["timeline"])?;
    if let Ok(health) = serde_json::from_value::<HostHealth>(status["health"].clone()) {
        let remedy = health.cause().map(|cause| format!(": {}", cause.remedy())).unwrap_or_default();
        out.field("health", format!("{health}{remedy}"))?;
    }
    out.field("groups", groups(status))?;
    if number(&status["unhealthy"]) > 0.0 {
        out.field("", "`longboat cluster health` names the causes")?;
    }
    let counts = ["serving", "merging", "frozen", "checking", "retired"].map(|state| (state, &status["ranges"][state]));
    let counts = counts.iter().filter(|(_, count)| number(count) > 0.0);
    let counts = Vec::from_iter(counts.map(|(state, count)| format!("{count} {state}")));
    if !counts.is_empty() {
        out.field("ranges", counts.join(", "))?;
    }
    let (stored, cached) = (size(number(&log["bytes"])), size(number(&log["memory_bytes"])));
    out.field("log", format!("{stored} on disk, {cached} in memory, journal {}% full", log["journal_percent"]))?;
    tls(out, &status["tls"])?;
    let awaited = Vec::from_iter(items(&status["awaited_peers"]).iter().map(|host| format!("host {host}")));
    if !awaited.is_empty() && status["fenced"].is_null() {
        let peers = awaited.join(", ");
        out.field(
            "warning",
            format!(
                "this host runs no replicas, and cannot tell whether it has lost any until these peers are up and \
                 have started theirs: {peers}"
            ),
        )?;
    }
    let is_refused = status["excluded"] == "not admitted" || !status["disconnected"].is_null();
    let is_by_seed = status["disconnected"].as_str().is_some_and(|why| why.contains("refused by its seed"));
    if status["groups"] == 0 && is_refused && !is_by_seed && status["excluded"] != "retired" {
        let host = &status["host"];
        out.field(
            "warning",
            format!(
                "if this is a new machine, run `longboat cluster replace {host}` on another host; add --address if \
                 this host is a static peer there"
            ),
        )?;
    }
    // A host that is cut off cannot know whether the other hosts have a catalog.
    let is_connected = status["excluded"].is_null() && status["disconnected"].is_null() && awaited.is_empty();
    if status["has_catalog"] == false && is_connected && !items(&status["peers"]).is_empty() {
        out.field("warning", "there is no catalog, so nothing is repaired; run `longboat cluster init`")?;
    }
    let faults = items(&status["peers"]).iter().map(|peer| &peer["fault"]["message"]).filter(|text| !text.is_null());
    items(&status["warnings"]).iter().chain(faults).try_for_each(|warning| out.field("warning", cell(warning)))?;
    for stall in items(&status["stalled"]) {
        let elapsed = duration(number(&stall["elapsed_ms"]) / 1e3);
        out.field("stalled", format!("state machine of group {}, for {elapsed}", stall["group"]))?;
    }
    section(out, PEER_COLUMNS, &status["peers"], peer)?;
    section(out, TRANSFER_COLUMNS, &status["transfers"], transfer)?;
    section(out, ["GROUP", "SPACE", "START", "END", "STATE"], &status["ranges"]["unsettled"], |range| {
        let [group, space, state] = ["group", "space", "state"].map(|name| cell(&range[name]));
        [group, space, key(&range["start"]), key(&range["end"]), state]
    })
}

/// A bound of a range, in quotes.
pub(crate) fn key(key: &Value) -> String {
    if key.is_string() { format!("\"{}\"", cell(key)) } else { cell(&Value::Null) }
}

/// Prints nothing for a cluster that was never restored.
fn timeline(out: &mut Out, timeline: &Value) -> Outcome<()> {
    let Ok(timeline) = serde_json::from_value::<TimelineStatus>(timeline.clone()) else { return Ok(()) };
    if let Some(id) = timeline.id.filter(|id| *id != TimelineId::ZERO) {
        out.field("timeline", id.to_string())?;
    }
    timeline.refused.iter().try_for_each(|problem| out.field("refused", problem.to_string()))
}

/// Describes the finalized level. A host without a cluster gets its level when it founds or joins one.
fn upgrade(status: &Value) -> String {
    let (level, newest) = (&status["finalized_level"], &status["feature_level"]);
    match level.as_u64() < newest.as_u64() && status["excluded"] != "no cluster" {
        true => format!("finalized at level {level}; level {newest} waits for `longboat upgrade finalize`"),
        false => format!("finalized at level {level}"),
    }
}

pub(crate) fn tls(out: &mut Out, tls: &Value) -> Outcome<()> {
    if tls.is_null() {
        return out.field("TLS", "off");
    }
    let reconnecting = if tls["reconnecting"] == true { ", reconnecting" } else { "" };
    out.field("TLS", format!("{}, certificate expires {}{reconnecting}", cell(&tls["mode"]), cell(&tls["expires"])))?;
    tls["reload_error"].as_str().map_or(Ok(()), |error| out.field("TLS files", format!("not reloaded: {error}")))
}

pub(crate) fn group(out: &mut Out, group: &Value) -> Outcome<()> {
    let field = |name: &str| cell(&group[name]);
    let quiesced = if group["quiesced"] == true { ", quiesced" } else { "" };
    out.line(format!("group {}: replica {}, {}{quiesced}", field("group"), field("replica"), field("role")))?;
    let leader = group["leader"].as_u64().map_or_else(|| "none".to_owned(), |leader| format!("replica {leader}"));
    out.field("leader", format!("{leader}, in term {}", field("term")))?;
    let is_empty = group["first_index"].as_u64() > group["last_index"].as_u64();
    let log =
        if is_empty { "empty".to_owned() } else { format!("{} to {}", field("first_index"), field("last_index")) };
    out.field("log", format!("{log}, commit {}, applied {}", field("commit"), field("applied")))?;
    out.field("snapshot index", field("snapshot_index"))?;
    if let range @ Value::Object(_) = &group["range"] {
        let [space, state] = ["space", "state"].map(|name| cell(&range[name]));
        let end = if range["end"].is_null() { String::new() } else { key(&range["end"]) };
        out.field("range", format!("{}..{end} of {space}, {state}", key(&range["start"])))?;
    }
    let header = ["REPLICA", "HOST", "KIND", "STATE", "MATCH", "LAG", "LAST CONTACT"];
    section(out, header, &group["members"], |member| {
        let follower = items(&group["followers"]).iter().find(|follower| follower["replica"] == member["replica"]);
        let follower = follower.unwrap_or(&Value::Null);
        let [replica, host, kind] = ["replica", "host", "kind"].map(|name| cell(&member[name]));
        let [state, matched, lag] = ["state", "match_index", "lag"].map(|name| cell(&follower[name]));
        let state = if member["replica"] == group["leader"] { "leader".to_owned() } else { state };
        let contact = follower["last_contact_ms"].as_f64().map_or_else(|| "-".to_owned(), |ms| duration(ms / 1e3));
        [replica, host, kind, state, matched, lag, contact]
    })?;
    items(&group["diagnoses"]).iter().try_for_each(|diagnosis| {
        out.line("")?;
        out.line(format!("problem: {}", cell(&diagnosis["problem"])))?;
        out.field("cause", cell(&diagnosis["cause"]))?;
        out.field("remedy", cell(&diagnosis["remedy"]))
    })
}

pub(crate) fn drained(out: &mut Out, report: &Value) -> Outcome<()> {
    out.line(format!("leaders moved: {}", report["moved"]))?;
    for (name, meaning) in [("remaining", "still led here"), ("quorum_at_risk", "without a quorum if this host stops")]
    {
        let groups = items(&report[name]);
        if !groups.is_empty() {
            let listed: Vec<_> = groups.iter().take(LISTED_MAX).map(cell).collect();
            let more = if groups.len() > LISTED_MAX { ", ..." } else { "" };
            out.line(format!("groups {meaning}: {} ({}{more})", groups.len(), listed.join(", ")))?;
        }
    }
    items(&report["warnings"]).iter().try_for_each(|warning| out.line(format!("warning: {}", cell(warning))))?;
    out.line(match (report["safe"] == true, report["draining"] == true) {
        (true, _) => "the host is drained, and safe to stop",
        (false, true) => "the host is NOT safe to stop; it keeps draining until `longboat drain --undo`",
        (false, false) => "the host is NOT safe to stop; another request ended the drain",
    })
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
    if !status["failed"].is_null() {
        format!("failed: {}", cell(&status["failed"]))
    } else if !status["fenced"].is_null() {
        format!("fenced: {}", cell(&status["fenced"]["message"]))
    } else if status["excluded"] == "no cluster" && status["disconnected"].is_null() {
        format!("no cluster: {}", longboat::ClusterError::NotFounded)
    } else if !status["excluded"].is_null() {
        let why = status["disconnected"].as_str().filter(|_| status["excluded"] != "retired");
        cell(&status["excluded"]) + &why.map(|why| format!(": {}", printable(why))).unwrap_or_default()
    } else if !status["disconnected"].is_null() {
        format!("disconnected: {}", cell(&status["disconnected"]))
    } else if let Some(health) = ailment(&status["health"]).filter(|_| !is_recovering(&status["health"])) {
        health
    } else if number(&status["no_quorum"]) > 0.0 {
        format!("no quorum in {} of {} groups", status["no_quorum"], status["groups"])
    } else if number(&status["leaderless"]) > 0.0 {
        format!("no leader in {} of {} groups", status["leaderless"], status["groups"])
    } else if status["draining"] == true {
        "draining".to_owned()
    } else if status["caught_up"] == false {
        "not caught up".to_owned()
    } else {
        SERVING.to_owned()
    }
}

/// Describes a host's health if the host is not fit, unless the cause is shown as a separate state.
pub(crate) fn ailment(health: &Value) -> Option<String> {
    let cause = health["cause"].as_str().filter(|cause| !["draining", "unreachable", "failed"].contains(cause));
    cause.map(|_| format!("{} ({})", cell(&health["state"]), cell(&health["cause"])))
}

/// Whether a stall has ended. The host serves, although it takes no leaders yet.
fn is_recovering(health: &Value) -> bool {
    health["state"] == "degraded" && matches!(health["cause"].as_str(), Some("disk_stalled" | "worker_stalled"))
}

pub(crate) fn groups(status: &Value) -> String {
    let [running, leaders, quiesced, stopped, unhealthy] =
        ["groups", "leaders", "quiesced", "stopped", "unhealthy"].map(|name| cell(&status[name]));
    format!("{running} running, {leaders} led here, {quiesced} quiesced, {stopped} stopped, {unhealthy} unhealthy")
}

pub(crate) fn group_row(row: &Value) -> [String; 9] {
    let mut cells = ["group", "replica", "role", "leader", "term", "commit", "applied", "lag", "problem"]
        .map(|name| cell(&row[name]));
    // These conditions are reported at once, before they have lasted long enough to count as a problem.
    let condition = ["leaderless", "under_replicated"].into_iter().find(|name| row[name] == true);
    if let (Some(condition), Value::Null) = (condition, &row["problem"]) {
        cells[8] = condition.to_owned();
    }
    cells
}

pub(crate) fn peer(peer: &Value) -> [String; 5] {
    let state = match (peer["suspected"] == true, peer["connected"] == true) {
        _ if peer["address"].is_null() => "no address",
        _ if !peer["fault"].is_null() => &cell(&peer["fault"]["kind"]).replace('_', " "),
        (true, _) => "suspected",
        (false, true) => "connected",
        (false, false) => "not connected",
    };
    let state = ailment(&peer["health"]).unwrap_or_else(|| state.to_owned());
    [cell(&peer["host"]), state, cell(&peer["shared_groups"]), cell(&peer["address"]), cell(&peer["zone"])]
}

pub(crate) fn transfer(transfer: &Value) -> [String; 4] {
    let direction = if transfer["direction"] == "sending" { "to" } else { "from" };
    let total = transfer["total_bytes"].as_f64().map(|total| format!(" of {}", size(total))).unwrap_or_default();
    let progress = size(number(&transfer["bytes"])) + &total;
    [cell(&transfer["group"]), format!("{direction} host {}", transfer["host"]), cell(&transfer["index"]), progress]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_level_below_the_builds_is_shown_as_waiting() {
        let at = |level: u32| upgrade(&json!({ "finalized_level": level, "feature_level": 5 }));
        assert_eq!(at(5), "finalized at level 5");
        assert_eq!(at(4), "finalized at level 4; level 5 waits for `longboat upgrade finalize`");
    }

    #[test]
    fn a_host_without_a_cluster_waits_for_no_finalization() {
        let status = json!({ "finalized_level": 4, "feature_level": 5, "excluded": "no cluster" });
        assert_eq!(upgrade(&status), "finalized at level 4");
    }
}
