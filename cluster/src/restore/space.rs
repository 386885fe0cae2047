//! Refuses a rollback that would fill a host's disk. Its groups would stay stopped, since the catalog could not commit
//! its end.

use crate::rpc::{Context, Method};
use crate::{ClusterError, Node};
use longboat_engine::config::RANGE_FACTORY_PREFIX;
use longboat_raft::GroupId;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// Asks a host whether its part of a rollback fits above its disk reserve.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct CheckSpace {
    /// The groups whose old state the host keeps if it has them, each with the group's size in the backup.
    pub(super) kept: Vec<(GroupId, u64)>,
    /// The size of the exports that the host gets.
    pub(super) staged_bytes: u64,
}

impl Method for CheckSpace {
    const ID: u8 = 149;
    type Reply = Result<(), ClusterError>;
}

pub(super) async fn serve(node: Arc<Node>, request: CheckSpace, _: Context) -> Result<(), ClusterError> {
    let host = node.host();
    let copy_bytes = |&(group, exported): &(GroupId, u64)| {
        let own = host.group(group).filter(|own| !own.witness)?;
        // Groups that are not ranges report their sizes in any unit.
        let factory = host.factories.machine_of(group, own.replica);
        let reported =
            node.sizes.of(group).filter(|_| factory.is_some_and(|name| name.starts_with(RANGE_FACTORY_PREFIX)));
        Some(reported.unwrap_or(exported).max(own.published.snapshot_bytes()))
    };
    // Count the staged bytes twice, because installing a staged export copies it into a snapshot.
    let needed =
        request.kept.iter().filter_map(copy_bytes).fold(request.staged_bytes.saturating_mul(2), u64::saturating_add);
    let available = host.budgets.disk_free_bytes().map(|free| free.saturating_sub(host.config.disk_reserve_bytes));
    let Some(available) = available.filter(|available| *available < needed) else { return Ok(()) };
    let reason = format!(
        "the rollback needs about {needed} bytes for the backup and a copy of the old state, but only {available} are free \
         above disk_reserve_bytes; free some space, or roll back fewer groups at a time"
    );
    Err(ClusterError::Failed { host: node.rpc().id(), reason })
}
