//! A host's part in a rollback: it stops its old replicas for good, and keeps a copy of their state.
//!
//! Invariant: the copy is durable before the host replies, unless an operator has chosen to continue without a copy.
//! The copy has every write that this host has acknowledged, in its export or else in its log.

use super::report::KeptState;
use super::turn::GroupTurn;
use super::{GROUPS_AT_ONCE, REQUEST_TIMEOUT, RETRY_PAUSE, at_a_time};
use crate::epochs::orders::{accept, on_pool, stop_earlier};
use crate::rpc::{Context, Method};
use crate::{ClusterError, Node};
use longboat_engine::{EpochOrder, GroupShared, HostedReplica, ReplicaEvent, SnapshotOptions, Starter};
use longboat_io::SharedDisk;
use longboat_raft::{EntryKind, GroupEpoch, GroupId, HostId, Index};
use longboat_rsm::snapshot::export_path;
use longboat_rsm::{MachineKind, RequestError, SnapshotRefusal};
use serde::{Deserialize, Serialize};
use serde_json::json;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

type Result<T> = std::result::Result<T, ClusterError>;

/// The directory of the copies, within a data directory. An operator deletes them.
const DIR: &str = "rolled-back";
const LOG: &str = "log.jsonl";
/// How long the requests in flight may take before the export begins. Without a quorum they never finish.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);
/// How long one export may take. The export continues if its caller gives up.
pub(super) const EXPORT_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Stops the replicas that are in an earlier epoch than the given epoch. The request can be repeated.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Retire {
    pub(super) groups: BTreeMap<GroupId, GroupEpoch>,
    /// The on-disk groups, each with the index of its latest known export. A stopped replica that is beyond that index
    /// must stay able to start.
    pub(super) exported: BTreeMap<GroupId, Option<Index>>,
    /// Whether to go on if a copy fails.
    pub(super) overwrites_storage: bool,
}

/// What a host has found of one group.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Retired {
    /// The host's replica ran until this request.
    pub(super) was_running: bool,
    /// Set if the host's replica was left alone, because the replica does not run and no export has its state up to
    /// this index.
    pub(super) spared_at: Option<Index>,
    /// Whether a recovery has already chosen the rollback's epoch, or a later epoch, for the group.
    pub(super) is_overtaken: bool,
    /// The hosts of the members that the replica knew.
    pub(super) members: BTreeSet<HostId>,
    pub(super) kept: Option<KeptState>,
}

impl Method for Retire {
    const ID: u8 = 148;
    type Reply = Result<Vec<(GroupId, Retired)>>;
}

pub(super) async fn serve(node: Arc<Node>, request: Retire, _: Context) -> Result<Vec<(GroupId, Retired)>> {
    let (node, request) = (&node, &request);
    let each = request
        .groups
        .iter()
        .map(|(&group, &epoch)| async move { Ok((group, retire(node, group, epoch, request).await?)) });
    at_a_time(GROUPS_AT_ONCE, Vec::from_iter(each)).await.into_iter().collect()
}

async fn retire(node: &Arc<Node>, group: GroupId, epoch: GroupEpoch, request: &Retire) -> Result<Retired> {
    let check_kept = |outcome| match outcome {
        Err(ClusterError::Failed { host, reason }) if !request.overwrites_storage => {
            let remedy =
                "fix that, or copy the group's storage yourself and repeat the rollback with --overwrite-storage";
            Err(ClusterError::Failed {
                host,
                reason: format!("cannot keep the old state of group {group}: {reason}; {remedy}"),
            })
        }
        Err(error @ ClusterError::Failed { .. }) => {
            tracing::warn!(%group, %error, "a rollback goes on without a copy of the old state");
            Ok(())
        }
        outcome => outcome,
    };
    let (host, _turn) = (node.host(), GroupTurn::take(node, group).await?);
    let is_rival = |order: &EpochOrder| order.has_replica() && order.epoch >= epoch;
    let mut retired = Retired {
        is_overtaken: host.stores.recoveries.order(group).is_some_and(|it| is_rival(&it)),
        ..Retired::default()
    };
    let dir = node.local().dir.path(DIR).join(format!("{group}-before-epoch-{epoch}"));
    let is_old = !retired.is_overtaken && host.hosted_replica(group).is_some_and(|own| own.epoch < epoch);
    if is_old {
        let running = host.group(group).filter(|own| !own.is_stopping());
        if let Some(own) = &running {
            let guard = async { Err(guard_reserve(node, own).await) };
            check_kept(futures_lite::future::or(export(node, own, &dir), guard).await)?;
        }
        if let Some(&exported) =
            request.exported.get(&group).filter(|_| running.as_ref().is_none_or(|own| own.is_closed()))
        {
            retired.spared_at =
                unexported_index(node, group, epoch, dir.clone()).await?.filter(|own| Some(*own) > exported);
            if retired.spared_at.is_some() {
                return Ok(retired);
            }
        }
        let deadline = node.rpc().after(REQUEST_TIMEOUT);
        retired.is_overtaken =
            accept(node, vec![EpochOrder::ending(group, epoch)], deadline).await?.iter().any(is_rival);
        // The epoch order does not stop a replica that is still joining, so stop the earlier replicas explicitly.
        stop_earlier(node, vec![(group, epoch)], deadline).await?;
        retired.was_running = running.inspect(|own| own.emit(|| ReplicaEvent::Superseded { by: epoch })).is_some();
        let members = move |starter: &Starter| Ok(starter.stopped_state(group).map(|stopped| stopped.member_hosts()));
        retired.members = on_pool(node, members).await?.unwrap_or_default();
        let dir = dir.clone();
        check_kept(on_pool(node, move |starter| keep_rest(starter, group, &dir)).await)?;
    }
    let id = node.rpc().id();
    let kept = on_pool(node, move |starter| describe(starter.export_disk(), id, group, &dir)).await;
    check_kept(kept.map(|kept| retired.kept = kept)).map(|()| retired)
}

/// The committed index of a replica that does not run, if it may start again and `dir` lacks an export up to that
/// index.
async fn unexported_index(node: &Node, group: GroupId, epoch: GroupEpoch, dir: PathBuf) -> Result<Option<Index>> {
    let host = node.host();
    let is_ended = host.stores.recoveries.order(group).is_some_and(|order| order.epoch >= epoch);
    let has_state = |own: &HostedReplica| !own.is_blank() && !own.membership.is_witness(own.replica);
    let Some(own) = host.hosted_replica(group).filter(|own| has_state(own) && !is_ended) else { return Ok(None) };
    let stored = host.registry.stored(group).map(|state| {
        state.hard_state.commit.max(state.snapshot.map(|snapshot| snapshot.meta.pos.index).unwrap_or_default())
    });
    let committed = stored.unwrap_or(own.applied);
    on_pool(node, move |starter| {
        let disk = starter.export_disk();
        let exported = if disk.exists(&dir)? { exported_index(disk, group, &dir)? } else { None };
        Ok((Some(committed) > exported).then_some(committed))
    })
    .await
}

/// Aborts the replica's export once the disk is below its reserve, where the catalog and the other groups cannot write.
async fn guard_reserve(node: &Node, own: &GroupShared) -> ClusterError {
    let host = node.host();
    while node.sleep(2 * RETRY_PAUSE).await.is_ok() {
        if host.budgets.disk_free_bytes().is_some_and(|free| free < host.config.disk_reserve_bytes) {
            own.abort_snapshots();
            let reason = "its export does not fit above disk_reserve_bytes".to_owned();
            return ClusterError::Failed { host: node.rpc().id(), reason };
        }
    }
    ClusterError::Closed
}

/// Makes a running replica refuse new requests, and exports it. A failed export is an error only for a running on-disk
/// state machine, whose state has no other copy.
async fn export(node: &Node, own: &Arc<GroupShared>, dir: &Path) -> Result<()> {
    own.begin_ending();
    let drained_by = node.rpc().after(DRAIN_TIMEOUT);
    while !own.poll_drained() && node.rpc().now() < drained_by {
        node.sleep(RETRY_PAUSE / 10).await?;
    }
    let path = dir.to_owned();
    // An earlier attempt may have left an older export.
    let prepare = move |starter: &Starter| {
        starter.export_disk().remove_dir_all(&path)?;
        create_durably(starter.export_disk(), &path)
    };
    on_pool(node, prepare).await?;
    let deadline = node.rpc().after(EXPORT_TIMEOUT);
    let error = loop {
        let options = SnapshotOptions::export_to(dir).allow_stale(true).needing_state();
        match async { own.enqueue_snapshot(options, deadline)?.await }.await {
            Ok(_) => return Ok(()),
            Err(RequestError::Busy) if node.rpc().now() < deadline => node.sleep(RETRY_PAUSE).await?,
            Err(error) => break error,
        }
    };
    let has_no_state =
        matches!(error, RequestError::StateLost | RequestError::SnapshotRefused(SnapshotRefusal::NothingApplied));
    if own.machine.kind() != MachineKind::OnDisk || has_no_state || own.is_closed() {
        return Ok(());
    }
    let reason = format!("its export to {} has failed: {error}", dir.display());
    Err(ClusterError::Failed { host: node.rpc().id(), reason })
}

fn create_durably(disk: &SharedDisk, dir: &Path) -> io::Result<()> {
    disk.create_dir_all(dir)?;
    dir.ancestors().take(3).try_for_each(|dir| disk.sync_dir(dir))
}

/// Keeps the newest snapshot if there is no export, and then the commands that the export lacks.
fn keep_rest(starter: &Starter, group: GroupId, dir: &Path) -> io::Result<()> {
    let (disk, Some(stopped)) = (starter.export_disk(), starter.stopped_state(group)) else { return Ok(()) };
    create_durably(disk, dir)?;
    let index = match exported_index(disk, group, dir)? {
        Some(index) => index,
        None => stopped.export_snapshot(dir).map_err(io::Error::other)?.unwrap_or_default(),
    };
    let (path, mut log) = (dir.join(LOG), None);
    if disk.exists(&path)? {
        disk.remove_file(&path)?;
    }
    for runs in stopped.log_after(index) {
        let entries = runs.iter().flat_map(|run| run.entries());
        let mut lines = String::new();
        for entry in entries.filter(|entry| entry.index > index && entry.kind == EntryKind::Command) {
            let unpacked = longboat_rsm::packed::unpack(&entry).map_err(io::Error::other)?;
            let command = hex::encode(unpacked.as_deref().unwrap_or(entry.payload));
            lines += &format!("{}\n", json!({ "index": entry.index, "term": entry.term, "command": command }));
        }
        if !lines.is_empty() {
            let file = match &mut log {
                Some(file) => file,
                None => log.insert(disk.create(&path)?),
            };
            file.write_all_at(lines.as_bytes(), file.len()?)?;
        }
    }
    log.map_or(Ok(()), |mut file| file.sync_data())?;
    if disk.list(dir)?.is_empty() { disk.remove_dir_all(dir) } else { disk.sync_dir(dir) }
}

fn exported_index(disk: &SharedDisk, group: GroupId, dir: &Path) -> io::Result<Option<Index>> {
    let index_of = |name: &Path| name.to_str()?.strip_prefix(&format!("snapshot-{group}-"))?.parse().ok().map(Index);
    Ok(disk.list(dir)?.iter().filter_map(|name| index_of(name)).max())
}

fn describe(disk: &SharedDisk, host: HostId, group: GroupId, dir: &Path) -> io::Result<Option<KeptState>> {
    if !disk.exists(dir)? {
        return Ok(None);
    }
    let (index, dir) = (exported_index(disk, group, dir)?, std::path::absolute(dir)?);
    let (export, log) = (index.map(|index| export_path(&dir, group, index)), dir.join(LOG));
    Ok(Some(KeptState { host, index: index.unwrap_or_default(), export, log: disk.exists(&log)?.then_some(log) }))
}
