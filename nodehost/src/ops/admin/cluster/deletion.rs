//! The request that deletes a group. A range must be named with its version, since its keys can change at any time.

use super::super::request::Within;
use super::{Failure, Reply, describe_range};
use crate::{ClusterError, GroupId, NodeHost, RangeState, RangeView};
use serde::Deserialize;
use serde_json::{Value, json};
use std::time::Duration;

/// The version that deletes a range whatever keys it has.
const ANY_VERSION: &str = "any";
/// How long the hosts have to tell whether a group is a range.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeleteGroup {
    group: GroupId,
    timeout_ms: Within<1, 3_600_000>,
    if_version: Option<String>,
}

pub(super) fn delete_group(host: &NodeHost, args: DeleteGroup, reply: &mut Reply) -> Result<Value, Failure> {
    let (cluster, group, timeout) = (host.cluster(), args.group, args.timeout_ms.millis());
    tracing::info!(%group, "admin request: delete a group");
    // Ranges merge only with a catalog.
    if args.if_version.is_none() && cluster.record().is_some() {
        let range = reply.wait(cluster.find_range(group, SURVEY_TIMEOUT.min(timeout / 4)))?;
        if let Some(range) = range.filter(|range| range.descriptor.state != RangeState::Retired) {
            return Err(needs_version(&range));
        }
    }
    let deletion = match args.if_version.filter(|version| version != ANY_VERSION) {
        Some(version) => reply.wait(named(cluster.delete_range(group, version.parse()?, timeout))),
        None => reply.wait(named(cluster.delete_group(group, timeout))),
    };
    deletion.map(|()| json!({ "group": group }))
}

/// Names a failure after its placement error, if it has one.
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
        "group {group} is a range, which can take over other keys at any time, and has {start}..{end} of {:?} now; if you \
         mean to delete all of those, add `--if-version {version}`, or `--if-version {ANY_VERSION}` if it has no quorum",
        descriptor.space
    );
    let mut details = describe_range(*group, descriptor);
    details["version"] = json!(version.to_string());
    Failure { details, ..Failure::new("needs_version", message) }
}
