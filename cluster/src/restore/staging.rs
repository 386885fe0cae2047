//! A host's staged exports: the directory `restores`, with one export and one file `import` for each replica to come.
//!
//! Invariants:
//! - `import` is written last, once the export is durable and verified.
//! - An export becomes a replica only if the catalog records its epoch, and at most once. It is removed when that
//!   replica is durable, or when no restore can record the export's epoch any more.

use super::turn::{GroupTurn, is_restoring};
use super::{GROUPS_AT_ONCE, REQUEST_TIMEOUT, RETRY_PAUSE, at_a_time};
use crate::backup::FILES;
use crate::catalog::Catalog;
use crate::envelope::{self, FILE_BYTES_MAX};
use crate::epochs::orders::{on_pool, stop_earlier};
use crate::rpc::{Context, Method};
use crate::{ClusterError, Node};
use bytes::Bytes;
use longboat_engine::host::recovery::Import;
use longboat_engine::{HostEvent, PeerFile, ReplicaEvent, Starter};
use longboat_io::SharedDisk;
use longboat_raft::{GroupEpoch, GroupId, History};
use longboat_rsm::snapshot::open_export;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

type Result<T> = std::result::Result<T, ClusterError>;

const DIR: &str = "restores";
const IMPORT: &str = "import";
const MAGIC: &str = "longboat-import";
const VERSION: u32 = 1;

/// Writes a part of one of the [`FILES`] of the export that is to begin this epoch. An epoch has only one export, so a
/// late or repeated part changes nothing.
#[derive(Serialize, Deserialize)]
pub(super) struct Part {
    pub(super) group: GroupId,
    pub(super) history: u64,
    pub(super) file: usize,
    pub(super) offset: u64,
    pub(super) bytes: Bytes,
}

impl Method for Part {
    const ID: u8 = 145;
    type Reply = Result<()>;
}

/// Verifies the export that was written, and makes it durable. A witness needs no export.
#[derive(Serialize, Deserialize)]
pub(super) struct Seal(pub(super) Import);

impl Method for Seal {
    const ID: u8 = 146;
    type Reply = Result<()>;
}

/// Installs the staged exports whose epochs the catalog records. The reply lists the `awaited` epochs that run here,
/// once their replicas have loaded their state.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Install {
    pub(super) awaited: Vec<(GroupId, u64)>,
    /// Whether to remove the staged exports whose epochs the catalog does not record. Only the restore that currently
    /// excludes all other restores may ask for that.
    pub(super) discards: bool,
}

impl Method for Install {
    const ID: u8 = 147;
    type Reply = Result<Vec<GroupId>>;
}

/// Held while a part is written, and while exports are removed.
#[derive(Default)]
struct Activity(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    /// The parts and seals since the host opened.
    writes: u64,
    /// The value of `writes` when nothing was staged.
    empty_at: Option<u64>,
}

/// The directory `restores`. Its methods block.
struct Area {
    disk: SharedDisk,
    dir: PathBuf,
    activity: Arc<Activity>,
}

pub(super) fn serve(node: &Node) {
    node.serve(|node, part: Part, _| async move { in_area(&node, move |area, _| area.write(&part)).await });
    node.serve(|node, Seal(import), _| async move { in_area(&node, move |area, _| area.seal(&import)).await });
    node.serve(install_and_start);
}

async fn in_area<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Area, &Starter) -> io::Result<T> + Send + 'static,
) -> Result<T> {
    let (dir, activity) = (node.local().dir.path(DIR), node.extension_state());
    on_pool(node, move |starter| work(&Area { disk: Arc::clone(starter.export_disk()), dir, activity }, starter)).await
}

impl Area {
    fn path(&self, group: GroupId, history: u64) -> PathBuf {
        self.dir.join(format!("{group}-{history:016x}"))
    }

    fn write(&self, part: &Part) -> io::Result<()> {
        let name = FILES.get(part.file).ok_or_else(|| io::Error::other("an export has no such file"))?;
        let (dir, mut counts) = (self.path(part.group, part.history), self.activity.0.lock());
        counts.writes += 1;
        self.disk.create_dir_all(&dir)?;
        let path = dir.join(name);
        let mut file = if self.disk.exists(&path)? { self.disk.open(&path)? } else { self.disk.create(&path)? };
        file.write_all_at(&part.bytes, part.offset)
    }

    fn seal(&self, import: &Import) -> io::Result<()> {
        self.activity.0.lock().writes += 1;
        let dir = self.path(import.group, import.history);
        self.disk.create_dir_all(&dir)?;
        if !import.is_witness() {
            FILES.iter().try_for_each(|name| self.disk.open(&dir.join(name))?.sync_data())?;
            open_export(&self.disk, &dir).and_then(|mut export| export.drain()).map_err(io::Error::other)?;
        }
        // This also makes the names of the export's files durable.
        self.disk.sync_dir(&dir)?;
        self.files(&dir).write(IMPORT, &envelope::encode(MAGIC, VERSION, import).map_err(io::Error::other)?)?;
        self.dir.ancestors().take(2).try_for_each(|parent| self.disk.sync_dir(parent))
    }

    fn files(&self, dir: &Path) -> PeerFile {
        PeerFile::new(Arc::clone(&self.disk), dir)
    }

    fn list(&self) -> io::Result<Vec<PathBuf>> {
        let names = if self.disk.exists(&self.dir)? { self.disk.list(&self.dir)? } else { Vec::new() };
        Ok(names.into_iter().map(|name| self.dir.join(name)).collect())
    }

    /// What a sealed export is to become. A corrupt file counts as absent: the group then lacks this member.
    fn import(&self, dir: &Path) -> io::Result<Option<Import>> {
        let bytes = self.files(dir).read_bytes(IMPORT, FILE_BYTES_MAX)?;
        Ok(bytes.and_then(|bytes| envelope::decode(MAGIC, VERSION, &bytes).ok()).map(|(_, import)| import))
    }

    /// Removes `import` first, so that a crash leaves no sealed export that lacks files.
    fn remove(&self, dir: &Path) -> io::Result<()> {
        if self.disk.exists(dir)? {
            self.files(dir).remove(IMPORT)?;
        }
        self.disk.remove_dir_all(dir)
    }

    /// Removes all exports, unless a restore has written since the write counter had the value `writes`.
    fn clear(&self, writes: u64) -> io::Result<()> {
        let mut counts = self.activity.0.lock();
        if counts.writes == writes {
            self.list()?.iter().try_for_each(|dir| self.remove(dir))?;
            counts.empty_at = Some(writes);
        }
        Ok(())
    }
}

/// Finishes what an interrupted restore has left on this host, unless a restore is running.
pub(crate) async fn tidy(catalog: &Catalog) -> Result<()> {
    let activity = catalog.node.extension_state::<Activity>();
    // Use `try_lock`: the lock is held during disk writes, and the poller thread must not wait for the disk.
    let unsettled = activity.0.try_lock().map(|counts| (counts.writes, counts.empty_at != Some(counts.writes)));
    let Some((writes, true)) = unsettled else { return Ok(()) };
    if is_restoring(&catalog.summary(REQUEST_TIMEOUT).await?) {
        return Ok(());
    }
    install_recorded(catalog).await?;
    in_area(&catalog.node, move |area, _| area.clear(writes)).await
}

async fn install_and_start(
    node: Arc<Node>,
    Install { awaited, discards }: Install,
    _: Context,
) -> Result<Vec<GroupId>> {
    let writes = in_area(&node, |area, _| Ok(area.activity.0.lock().writes)).await?;
    install_recorded(&node.find_catalog(REQUEST_TIMEOUT).await?).await?;
    if discards {
        in_area(&node, move |area, _| area.clear(writes)).await?;
    }
    let mut running = Vec::new();
    for (group, history) in awaited {
        // An earlier call may have failed to start the replica.
        if node.host().hosted_replica(group).is_some_and(|own| own.history() == History(history)) {
            let _turn = GroupTurn::take(&node, group).await?;
            start(&node, group).await?;
        }
        let Some(own) = node.host().group(group).filter(|own| own.history() == History(history)) else { continue };
        while !own.is_closed() && own.published.applied() < own.published.snapshot() && !own.witness {
            node.sleep(RETRY_PAUSE / 5).await?;
        }
        // A replica that has just been moved away is no failure.
        match own.refusal().filter(|_| node.host().registry.failed().contains(&group)) {
            Some(error) => return Err(failed(&node, format!("the replica of group {group} has stopped: {error}"))),
            None => running.push(group),
        }
    }
    Ok(running)
}

/// Installs every export that it can, and returns the first error.
async fn install_recorded(catalog: &Catalog) -> Result<()> {
    let dirs = in_area(&catalog.node, |area, _| area.list()).await?;
    let installs = dirs.into_iter().map(|dir| install(catalog, dir));
    at_a_time(GROUPS_AT_ONCE, Vec::from_iter(installs)).await.into_iter().collect()
}

async fn install(catalog: &Catalog, dir: PathBuf) -> Result<()> {
    let node = &catalog.node;
    let read = || {
        let dir = dir.clone();
        in_area(node, move |area, _| area.import(&dir))
    };
    let Some(Import { group, .. }) = read().await? else { return Ok(()) };
    let _turn = GroupTurn::take(node, group).await?;
    // Another task may have installed the export meanwhile.
    let Some(import) = read().await? else { return Ok(()) };
    let (history, replica) = (History(import.history), import.replica);
    let record = catalog.group(group, REQUEST_TIMEOUT).await?.filter(|record| !record.is_deleted());
    if !record.is_some_and(|record| record.history() == history && record.hosts.contains(&node.rpc().id())) {
        return Ok(());
    }
    let claim = claim_without_earlier_replica(node, group, history.epoch()).await?;
    // If this host already has a replica, it joined the new epoch without the export and may have voted there, so keep
    // it.
    if node.host().hosted_replica(group).is_none() {
        let (source, index) = (dir.clone(), import.meta.pos.index);
        let stored = on_pool(node, move |starter| starter.store_import(&import, &source).map_err(io::Error::other));
        stored.await?.await.map_err(|error| failed(node, error.to_string()))?;
        tracing::info!(%group, epoch = %history.epoch(), %index, "restored from a backup");
    }
    drop(claim);
    in_area(node, move |area, _| area.remove(&dir)).await?;
    if node.host().factories.machine_of(group, replica).is_none() {
        let what = ReplicaEvent::Restored { epoch: history.epoch() };
        node.host().events.emit(HostEvent::Replica { group, replica, what });
    }
    start(node, group).await
}

/// Deletes any replica of an epoch before `epoch`. The new leader may invite a blank replica until the group is
/// claimed.
async fn claim_without_earlier_replica(node: &Arc<Node>, group: GroupId, epoch: GroupEpoch) -> Result<impl Sized> {
    let earlier = || node.host().hosted_replica(group).filter(|own| own.epoch < epoch);
    let deadline = node.rpc().after(REQUEST_TIMEOUT);
    loop {
        stop_earlier(node, vec![(group, epoch)], node.rpc().after(REQUEST_TIMEOUT)).await?;
        if let Some(old) = earlier() {
            node.placement().remove_obsolete(group, old.replica, old.epoch).await?;
        }
        let claim = node.placement().claim(group, node.rpc().after(REQUEST_TIMEOUT)).await?;
        if earlier().is_none() {
            return Ok(claim);
        } else if node.rpc().now() >= deadline {
            return Err(failed(node, format!("cannot delete the earlier replica of group {group}")));
        }
    }
}

async fn start(node: &Node, group: GroupId) -> Result<()> {
    let _claim = node.placement().claim(group, node.rpc().after(REQUEST_TIMEOUT)).await?;
    on_pool(node, move |starter| starter.start_imported(group).map_err(io::Error::other)).await
}

fn failed(node: &Node, reason: String) -> ClusterError {
    ClusterError::Failed { host: node.rpc().id(), reason }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{HostId, Index, LogPos, Member, Membership, ReplicaId, SnapshotMeta, StoreId, Term};

    #[test]
    fn the_file_import_is_read_and_written_unchanged() {
        const FIXTURE: &[u8] = include_bytes!("../../tests/fixtures/import-1");
        let membership =
            Membership::from_voters([(ReplicaId(4), Member { host: HostId(2), store: StoreId(u128::MAX - 1) })]);
        let meta = SnapshotMeta { pos: LogPos::new(Term(3), Index(9)), membership };
        let import =
            Import { group: GroupId(7), history: 5, replica: ReplicaId(4), meta, factory: Some("kv".to_owned()) };
        let written = envelope::encode(MAGIC, VERSION, &import).expect("is small");
        assert_eq!(String::from_utf8_lossy(&written), String::from_utf8_lossy(FIXTURE));
        assert_eq!(envelope::decode(MAGIC, VERSION, FIXTURE), Ok((VERSION, import)));
    }
}
