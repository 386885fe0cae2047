//! Deletes a range only if it still has the keys that its caller saw. A small one can take over its neighbour at any time.
//!
//! The deletion holds the catalog's lock as a backup does, while it reads the range and records its intent. The driver of a
//! merge holds it as an operation, and goes on only if it has kept it until its target was reserved, and no deletion of
//! that is recorded. So one of the two sees the other.

use super::{RangeView, Ranges, view};
use crate::backup::barrier;
use crate::catalog::{Catalog, Command, GroupRecord, GroupState, Intent, LockKind, TICK};
use crate::rpc::Method;
use crate::survey::{Consult, Detail, Scope, Selection, Survey};
use crate::{Cluster, ClusterError, Node, PendingCluster};
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, History, Time};
use longboat_rsm::RangeState;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// One state of a range's descriptor. It changes with each split, each step of a merge, and each recovery or restore.
///
/// Its text is the epoch and the generation, such as `1.7`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RangeVersion {
    /// The group's epoch.
    pub epoch: GroupEpoch,
    /// The descriptor's [generation](longboat_rsm::RangeDescriptor::generation).
    pub generation: u64,
}

impl fmt::Display for RangeVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.epoch, self.generation)
    }
}

impl FromStr for RangeVersion {
    type Err = ClusterError;

    fn from_str(text: &str) -> Result<Self, ClusterError> {
        let parse = |(epoch, generation): (&str, &str)| {
            Some(Self { epoch: GroupEpoch(epoch.parse().ok()?), generation: generation.parse().ok()? })
        };
        let invalid = || ClusterError::Invalid("a range's version is two numbers, such as 1.7".to_owned());
        text.split_once('.').and_then(parse).ok_or_else(invalid)
    }
}

/// Reads a range linearizably at the host's replica, if that is in `epoch` or a later one.
#[derive(Serialize, Deserialize)]
struct ReadRange {
    group: GroupId,
    epoch: GroupEpoch,
}

/// What a replica has read.
#[derive(Serialize, Deserialize)]
struct Reading {
    history: u64,
    /// Its descriptor's generation and state.
    keys: Option<(u64, RangeState)>,
}

impl Method for ReadRange {
    const ID: u8 = 171;
    type Reply = Option<Reading>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(|node, ReadRange { group, epoch }, call| async move {
        let replica = barrier::full_replica(node.host(), group, epoch).ok()?;
        barrier::pass(&replica, node.rpc().until(call.deadline)).await.ok()?;
        let keys = replica.descriptor().map(|keys| (keys.generation, keys.state));
        Some(Reading { history: replica.history().0, keys })
    });
}

impl Cluster {
    /// Deletes a range like [`delete_group`](Self::delete_group), but only if it still has the [version](RangeView::version)
    /// that the caller saw. So it deletes no keys that the range has taken over in a merge since.
    ///
    /// It needs the quorums of the catalog and of the range, and waits for merges that are under way. It resolves to
    /// [`ClusterError::RangeChanged`] if the version differs, or if the range is merging or deleted already.
    pub fn delete_range(&self, group: GroupId, version: RangeVersion, timeout: Duration) -> PendingCluster<()> {
        self.with_catalog(timeout, move |catalog, left| async move { delete(&catalog, group, version, left).await })
    }

    /// The range as the hosts that answer within `timeout` know it. `None` does not prove that the group is no range.
    #[doc(hidden)]
    pub fn find_range(&self, group: GroupId, timeout: Duration) -> PendingCluster<Option<RangeView>> {
        let (node, only) = (Arc::clone(&self.node), Selection::Groups([group].into()));
        self.node.run(async move {
            let scope = Scope { detail: Detail::Ranges, only, ..Scope::new(timeout, Consult::Never) };
            let survey = Survey::take(&node, &scope).await?;
            Ok(Ranges::of(&survey).0.get(&group).map(|owners| view(group, owners)))
        })
    }
}

async fn delete(
    catalog: &Catalog,
    group: GroupId,
    expected: RangeVersion,
    timeout: Duration,
) -> Result<(), ClusterError> {
    let (node, deadline) = (&catalog.node, catalog.node.rpc().after(timeout));
    let left = || node.rpc().until(deadline);
    let lock = catalog.lock(LockKind::Backup, &format!("the deletion of range {group}"), timeout).await?;
    let record = catalog.group(group, left()).await?;
    if record.is_some_and(|record| record.is_deleted() || record.epoch > expected.epoch) {
        return Err(ClusterError::RangeChanged(group));
    }
    let Reading { history, keys } = read(node, ReadRange { group, epoch: expected.epoch }, deadline).await?;
    let history = History(history);
    let (generation, state) = keys.ok_or_else(|| ClusterError::Invalid(format!("group {group} is not a range")))?;
    // The Commit of a merge may be on its way.
    if (RangeVersion { epoch: history.epoch(), generation }) != expected || state == RangeState::Merging {
        return Err(ClusterError::RangeChanged(group));
    }
    lock.check(left()).await?;
    let record = GroupRecord::new(GroupState::Deleting, None, history);
    if catalog.begin(group, record, Intent::Delete, left()).await?.is_some() {
        return Err(ClusterError::RangeChanged(group));
    }
    drop(lock);
    node.placement().finish_deletion(GroupIdentity::new(group, history), &Intent::Delete, left()).await?;
    catalog.finish(Command::Deleted(group, history.0)).await;
    Ok(())
}

async fn read(node: &Arc<Node>, request: ReadRange, deadline: Time) -> Result<Reading, ClusterError> {
    let (rpc, mut turn) = (node.rpc(), TICK);
    while rpc.now() < deadline {
        let mut answers = rpc.call_all(node.hosts(), &request, turn.min(rpc.until(deadline)));
        while let Some((_, answer)) = answers.next().await {
            if let Ok(Some(reading)) = answer {
                return Ok(reading);
            }
        }
        turn = turn.saturating_mul(2);
        node.sleep(TICK.min(rpc.until(deadline))).await?;
    }
    Err(ClusterError::Timeout(format!(
        "no quorum of group {} answers in epoch {}, so nothing was deleted; see `longboat cluster health`",
        request.group, request.epoch
    )))
}
