//! The `ranges` request.

use super::super::request::Timeout;
use super::{Failure, Reply};
use crate::view::DEFAULT_TIMEOUT;
use crate::{GroupId, NodeHost, RangeDescriptor, RangeMap, RangeView};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Selection {
    space: Option<String>,
    timeout_ms: Option<Timeout>,
}

pub(super) fn ranges(host: &NodeHost, args: Selection, reply: &mut Reply) -> Result<Value, Failure> {
    let timeout = args.timeout_ms.map_or(DEFAULT_TIMEOUT, Timeout::millis);
    let RangeMap { ranges, faults, unreachable, stopped, .. } = reply.wait(host.cluster().ranges(timeout))?;
    let is_selected = |space: &String| args.space.as_ref().is_none_or(|selected| selected == space);
    let row = |RangeView { group, descriptor, version, leader, hosts, size, .. }: &RangeView| {
        let mut row = describe_range(*group, descriptor);
        (row["size"], row["leader"], row["hosts"]) = (json!(size), json!(leader), json!(hosts));
        row["version"] = json!(version);
        row
    };
    reply.rows(&Vec::from_iter(ranges.iter().filter(|range| is_selected(&range.descriptor.space)).map(row)))?;
    let faults = Vec::from_iter(faults.iter().filter(|fault| is_selected(&fault.space)).map(ToString::to_string));
    Ok(json!({ "faults": faults, "unreachable": unreachable, "stopped": stopped }))
}

/// Describes a range as JSON. Keys are shown as ASCII, with other bytes escaped, such as `\x00`.
pub(in super::super) fn describe_range(group: GroupId, range: &RangeDescriptor) -> Value {
    let text = |key: &Vec<u8>| key.escape_ascii().to_string();
    json!({
        "space": range.space, "start": text(&range.start), "end": range.end.as_ref().map(text),
        "generation": range.generation, "state": range.state, "group": group,
    })
}
