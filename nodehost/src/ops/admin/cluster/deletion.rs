//! The request that deletes a group. To delete a range, the request must include the range's version, since the range's
//! key span can change at any time.

use super::super::request::Within;
use super::{Failure, Reply, describe_range};
use crate::{ClusterError, GroupId, NodeHost, PlacementError, RangeView};
use longboat_cluster::ownership::FoundRange;
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Instant;

/// The value of `if_version` that deletes a range regardless of its current key span.
const ANY_VERSION: &str = "any";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteGroup {
    group: GroupId,
    timeout_ms: Within<1, 3_600_000>,
    if_version: Option<String>,
}

pub(super) fn delete_group(host: &NodeHost, args: DeleteGroup, reply: &mut Reply) -> Result<Value, Failure> {
    let (cluster, group, timeout) = (host.cluster(), args.group, args.timeout_ms.millis());
    let deadline = crate::after(timeout);
    if args.if_version.is_none() {
        let found = cluster.find_range(group, timeout);
        // Convert an error of the search to the failure that `Cluster::delete_group` would report.
        match reply.wait(async { found.await.map_err(|error| Failure::of(&PlacementError::from(error))) })? {
            FoundRange::None => {}
            FoundRange::Seen(range) => return Err(needs_version(&range)),
            _ => return Err(keys_unknown(group)),
        }
    }
    let timeout = deadline.saturating_duration_since(Instant::now());
    let deletion = match args.if_version.filter(|version| version != ANY_VERSION) {
        Some(version) => reply.wait(named(cluster.delete_range(group, version.parse()?, timeout))),
        None => reply.wait(named(cluster.delete_group(group, timeout))),
    };
    deletion.map(|()| json!({ "group": group }))
}

/// Awaits the deletion. If it fails with a `PlacementError`, that error's variant becomes the failure's `kind`.
async fn named(deletion: impl Future<Output = Result<(), impl Into<ClusterError>>>) -> Result<(), Failure> {
    deletion.await.map_err(|error| match error.into() {
        ClusterError::Placement(error) => Failure::of(&error),
        error => error.into(),
    })
}

fn needs_version(RangeView { group, descriptor, version, .. }: &RangeView) -> Failure {
    let key = |key: &Vec<u8>| format!("\"{}\"", key.escape_ascii());
    let (start, end) = (key(&descriptor.start), descriptor.end.as_ref().map(key).unwrap_or_default());
    let message = format!(
        "group {group} is a range, which can take over other keys at any time, and was last seen with {start}..{end} \
         of {:?}; if you mean to delete all of those, add `--if-version {version}`; without a quorum it may have more \
         keys, so start its hosts or recover it, or give up whatever it has with `--if-version {ANY_VERSION}`",
        descriptor.space
    );
    let mut details = describe_range(*group, descriptor);
    details["version"] = json!(version);
    Failure { details, ..Failure::new("needs_version", message) }
}

fn keys_unknown(group: GroupId) -> Failure {
    let message = format!(
        "group {group} is a range, which may have taken over other keys, and no replica can tell its keys now; start its \
         hosts and replicas, or run `longboat cluster recover` if they are lost; `--if-version {ANY_VERSION}` deletes it \
         with whatever keys it has"
    );
    Failure { details: json!({ "group": group }), ..Failure::new("keys_unknown", message) }
}
