//! Deletes a range only if it still has the keys that its caller saw. A small range can take over its neighbour at any
//! time.
//!
//! The deletion holds the catalog's lock as `LockKind::Backup` while it reads the range, and the catalog records the
//! intent to delete only under that lock. The driver of a merge holds the lock as `LockKind::Operation`, so the two
//! exclude each other. The driver continues only if it kept the lock until its target was reserved, and no deletion of
//! either range is recorded. So either the deletion sees the merge or the merge sees the deletion, however slow either
//! is.

use super::{KeySpace, RangeView, Ranges, view};
use crate::catalog::state::{Query, Unfinished};
use crate::catalog::{BRIEF_TIMEOUT, Catalog, Command, GroupRecord, Intent, LockKind, REQUEST_TIMEOUT};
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

/// The version of a range's descriptor. The version changes with each split, each step of a merge, and each recovery or
/// restore.
///
/// The text form is the epoch and the generation, such as `1.7`. The version is serialized as that text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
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

impl From<RangeVersion> for String {
    fn from(version: RangeVersion) -> Self {
        version.to_string()
    }
}

impl TryFrom<String> for RangeVersion {
    type Error = ClusterError;

    fn try_from(text: String) -> Result<Self, ClusterError> {
        text.parse()
    }
}

/// Reads a range linearizably at the host's replica, if the replica is in `epoch` or a later epoch.
#[derive(Serialize, Deserialize)]
struct ReadRange {
    group: GroupId,
    epoch: GroupEpoch,
}

/// What a replica has read.
#[derive(Serialize, Deserialize)]
struct Reading {
    history: u64,
    /// The generation and state of the replica's descriptor, if a factory manages the replica.
    keys: Option<(u64, RangeState)>,
}

impl Method for ReadRange {
    const ID: u8 = 171;
    type Reply = Option<Reading>;
}

pub(crate) fn serve(node: &Node) {
    node.serve(|node, ReadRange { group, epoch }, call| async move {
        let replica =
            node.host().group(group).filter(|own| !own.is_closed() && !own.witness && own.epoch() >= epoch)?;
        replica.read_barrier(call.deadline).await.ok()?;
        let is_managed = node.host().factories.machine_of(group, replica.replica).is_some();
        let keys = replica.descriptor().filter(|_| is_managed).map(|keys| (keys.generation, keys.state));
        Some(Reading { history: replica.history().0, keys })
    });
}

impl Cluster {
    /// Deletes a range like [`delete_group`](Self::delete_group), but only if the range still has the
    /// [version](RangeView::version) that the caller saw. So the call deletes no keys that the range has since taken
    /// over in a merge.
    ///
    /// The call needs the quorums of the catalog and of the range, and is refused while the range takes over its
    /// neighbour. It resolves to [`ClusterError::RangeChanged`] if the version differs, or if the range is deleted
    /// already. A repeated call waits for a deletion that has begun.
    pub fn delete_range(&self, group: GroupId, version: RangeVersion, timeout: Duration) -> PendingCluster<()> {
        self.with_catalog(timeout, move |catalog, left| async move { delete(&catalog, group, version, left).await })
    }

    /// Finds out whether the group's deletion needs a version. The call waits a part of `timeout` for each host.
    #[doc(hidden)]
    pub fn find_range(&self, group: GroupId, timeout: Duration) -> PendingCluster<FoundRange> {
        self.node.run(find(Arc::clone(&self.node), group, timeout))
    }
}

/// The result of [`Cluster::find_range`].
#[doc(hidden)]
#[derive(Debug)]
#[non_exhaustive]
pub enum FoundRange {
    /// The group can be deleted without a version, because it is not a range, is `gone`, or is deleted already.
    None,
    /// The group is a range, and one of its replicas has reported the range's span and version.
    Seen(RangeView),
    /// The group's keys are unknown, because its replicas may be stopped or on hosts that do not answer.
    Hidden,
}

async fn find(node: Arc<Node>, group: GroupId, timeout: Duration) -> Result<FoundRange, ClusterError> {
    let (deadline, per_host) = (node.rpc().after(timeout), REQUEST_TIMEOUT.min(timeout / 8));
    // Ranges merge only with a catalog.
    let Some(catalog) = node.catalog_among(node.hosts(), per_host).await? else { return Ok(FoundRange::None) };
    let scope = Scope { detail: Detail::Ranges, ..Scope::new(per_host, Consult::Never) };
    let survey = Survey::take(&node, &Scope { only: Selection::Groups([group].into()), ..scope }).await?;
    let record = catalog.group(group, node.rpc().until(deadline)).await?;
    if record.as_ref().is_some_and(GroupRecord::is_deleted) {
        return Ok(FoundRange::None);
    }
    let sighting = survey.sightings().find(|sighting| sighting.row.group == group);
    let recorded = record.as_ref().and_then(|record| record.factory.as_ref());
    let Some(factory) = sighting.and_then(|own| own.shape.machine.as_ref()).or(recorded) else {
        return Ok(FoundRange::None);
    };
    if let Some(owners) = Ranges::of(&survey).0.get(&group) {
        return Ok(FoundRange::Seen(view(group, owners)));
    }
    let may_exist = sighting.is_some() || !survey.silent().is_empty() || !survey.coverage().unanswered.is_empty();
    let is_hidden = may_exist
        && (node.host().factories.merges(factory) || KeySpace::may_use(&node, &survey, factory, per_host).await);
    Ok(if is_hidden { FoundRange::Hidden } else { FoundRange::None })
}

async fn delete(
    catalog: &Catalog,
    group: GroupId,
    expected: RangeVersion,
    timeout: Duration,
) -> Result<(), ClusterError> {
    let (node, deadline) = (&catalog.node, catalog.node.rpc().after(timeout));
    let left = || node.rpc().until(deadline);
    let life = match begun(catalog, group, left()).await?.filter(|life| life.epoch() == expected.epoch) {
        Some(life) => life,
        None => {
            // Check once before taking the catalog's lock, so that a range which does not answer never blocks other
            // users of the lock.
            check(catalog, group, expected, deadline).await?;
            let lock = catalog.lock(LockKind::Backup, &format!("the deletion of range {group}"), left()).await?;
            let life = check(catalog, group, expected, deadline).await?;
            lock.begin_deletion(life, left()).await?.then_some(life).ok_or(ClusterError::LockLost)?
        }
    };
    node.placement().finish_deletion(life, &Intent::Delete, left()).await?;
    catalog.finish(Command::Deleted(group, life.history.0)).await;
    Ok(())
}

/// The group epoch whose deletion a caller has begun. The deletion of a merged range does not count as a repeat, since
/// the range's rows still exist.
async fn begun(catalog: &Catalog, group: GroupId, timeout: Duration) -> Result<Option<GroupIdentity>, ClusterError> {
    let from_group = Query::Intents(group.0.checked_sub(1).map(GroupId));
    let first = catalog.read::<Vec<Unfinished>>(&from_group, timeout).await?.into_iter().next();
    Ok(first.filter(|it| it.group == group && it.intent == Intent::Delete).map(|it| it.record.identity(group)))
}

/// Returns the range's identity, if it has the `expected` version.
async fn check(
    catalog: &Catalog,
    group: GroupId,
    expected: RangeVersion,
    deadline: Time,
) -> Result<GroupIdentity, ClusterError> {
    let Reading { history, keys } = read(catalog, ReadRange { group, epoch: expected.epoch }, deadline).await?;
    let life = GroupIdentity::new(group, History(history));
    match keys {
        None => Err(ClusterError::Invalid(format!("group {group} is not a range that a factory manages"))),
        Some((generation, _)) if (life.epoch(), generation) != (expected.epoch, expected.generation) => {
            Err(ClusterError::RangeChanged(group))
        }
        // Refuse, because the merge's `Commit` command may already be in flight, and would give the range more keys.
        Some((_, RangeState::Merging)) => Err(ClusterError::Invalid(format!(
            "range {group} is taking over its right neighbour, so nothing was deleted; that ends once both have a \
             quorum, and gives it another version"
        ))),
        Some(_) => Ok(life),
    }
}

/// Asks all hosts until a replica has read the range, or the catalog says that this epoch of the range has ended.
async fn read(catalog: &Catalog, request: ReadRange, deadline: Time) -> Result<Reading, ClusterError> {
    let (node, rpc, mut turn) = (&catalog.node, catalog.node.rpc(), BRIEF_TIMEOUT);
    while rpc.now() < deadline {
        let record = catalog.group(request.group, rpc.until(deadline).max(BRIEF_TIMEOUT)).await?;
        if record.is_some_and(|record| record.is_deleted() || record.epoch > request.epoch) {
            return Err(ClusterError::RangeChanged(request.group));
        }
        let mut answers = rpc.call_all(node.hosts(), &request, turn.min(rpc.until(deadline)));
        while let Some((_, answer)) = answers.next().await {
            if let Ok(Some(reading)) = answer {
                return Ok(reading);
            }
        }
        turn = turn.saturating_mul(2);
        node.sleep(node.timing().tick.min(rpc.until(deadline))).await?;
    }
    Err(ClusterError::Timeout(format!(
        "no quorum of group {} answers in epoch {}, so nothing was deleted; see `longboat cluster ranges`",
        request.group, request.epoch
    )))
}
