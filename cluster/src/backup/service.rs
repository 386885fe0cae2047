//! Serves the barriers and exports of a cluster backup that another host takes.
//!
//! An export is written to a spool in the data directory, from which the caller reads it in chunks. Each spool belongs
//! to one task, which deletes it when the caller releases it or stops reading.

use super::exports::{ExportSpec, export_here};
use super::moment::{self, Exported, PinnedSpan, Pins};
use super::{SkipCause, SkippedGroup, barrier};
use crate::Node;
use crate::rpc::Method;
use bytes::Bytes;
use longboat_io::SharedDisk;
use longboat_raft::{GroupEpoch, GroupId, Index, Time};
use longboat_rsm::snapshot::export_path;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The files of an export.
pub(crate) const FILES: [&str; 2] = ["snapshot.bin", "snapshot.meta"];
/// The bytes per reply. Raft appends use the same transport lane, so a larger reply would delay them.
pub(super) const CHUNK_BYTES: u64 = 256 << 10;
/// The most spools of a host: enough for four backups.
const SPOOLS_MAX: usize = 64;
/// How long a spool is kept without a read. The caller may be verifying another large export meanwhile.
const LEASE: Duration = Duration::from_secs(600);
/// How long a read waits for its export, and how often the read and the spool's task look at the spool.
const READ_WAIT: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(5);

/// Runs a read barrier on the host's replica, if the replica is a full member in `epoch` or a later epoch.
#[derive(Serialize, Deserialize)]
pub(super) struct Barrier {
    pub(super) group: GroupId,
    pub(super) epoch: GroupEpoch,
}

/// A barrier that a replica has passed.
#[derive(Serialize, Deserialize)]
pub(super) struct Passed {
    pub(super) epoch: GroupEpoch,
    pub(super) index: Index,
    pub(super) factory: Option<String>,
}

impl Method for Barrier {
    const ID: u8 = 60;
    type Reply = Result<Passed, SkippedGroup>;
}

/// Names a spool. The caller chooses it at random.
pub(super) type Token = u64;

/// Begins an export.
#[derive(Serialize, Deserialize)]
pub(super) struct Start(pub(super) Token, pub(super) ExportSpec);

impl Method for Start {
    const ID: u8 = 61;
    type Reply = Result<(), SkippedGroup>;
}

/// Begins the export of a pin.
#[derive(Serialize, Deserialize)]
pub(super) struct StartPinned(pub(super) Token, pub(super) ExportSpec, pub(super) PinnedSpan);

impl Method for StartPinned {
    const ID: u8 = 185;
    type Reply = Result<(), SkippedGroup>;
}

/// Reads a chunk of one of the [`FILES`]. The reply is `None` while the export runs.
#[derive(Serialize, Deserialize)]
pub(super) struct Read {
    pub(super) token: Token,
    pub(super) file: usize,
    pub(super) offset: u64,
}

/// A part of an exported file.
#[derive(Serialize, Deserialize)]
pub(super) struct Chunk {
    /// The export's index.
    pub(super) index: Index,
    pub(super) file_bytes: u64,
    pub(super) bytes: Bytes,
}

impl Method for Read {
    const ID: u8 = 62;
    type Reply = Result<Option<Chunk>, String>;
}

/// Aborts an export, and deletes its spool.
#[derive(Serialize, Deserialize)]
pub(super) struct Release(pub(super) Token);

impl Method for Release {
    const ID: u8 = 63;
    type Reply = ();
}

struct Spool {
    group: GroupId,
    /// Numbers the directory. The snapshot store remembers each export directory, so the directories are reused.
    slot: usize,
    expires: Mutex<Time>,
    released: AtomicBool,
    pinned: Option<PinnedSpan>,
    /// The export's index, and the directory that it is in.
    outcome: Mutex<Option<Result<(Index, PathBuf), String>>>,
}

struct Service {
    disk: SharedDisk,
    dir: PathBuf,
    spools: Mutex<BTreeMap<Token, Arc<Spool>>>,
}

/// Lets other hosts fetch exports through the directory `dir`, whose earlier contents this deletes.
pub fn serve(node: &Arc<Node>, disk: SharedDisk, dir: PathBuf) {
    if disk.exists(&dir).unwrap_or(false)
        && let Err(error) = disk.remove_dir_all(&dir)
    {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove the exports of an interrupted backup");
    }
    moment::serve(node, Arc::clone(&disk), dir.clone());
    let service = Arc::new(Service { disk, dir, spools: Mutex::default() });
    node.serve(|node: Arc<Node>, Barrier { group, epoch }, call| async move {
        let replica = barrier::full_replica(node.host(), group, epoch)?;
        // Give the barrier only three quarters of the remaining time, so that the reply arrives before the caller's
        // deadline.
        let index = barrier::pass(&replica, node.rpc().until(call.deadline) * 3 / 4).await?;
        Ok(Passed { epoch: replica.epoch(), index, factory: node.host().factories.machine_of(group, replica.replica) })
    });
    let this = Arc::clone(&service);
    node.serve(move |node, Start(token, spec), _| std::future::ready(this.start(&node, token, spec, None)));
    let this = Arc::clone(&service);
    node.serve(move |node, StartPinned(token, spec, span), _| {
        std::future::ready(this.start(&node, token, spec, Some(span)))
    });
    let this = Arc::clone(&service);
    node.serve(move |node, read: Read, _| Arc::clone(&this).read(node, read));
    node.serve(move |node, Release(token), _| {
        service.spool(token).inspect(|spool| spool.release(&node));
        std::future::ready(())
    });
}

impl Spool {
    async fn export(&self, node: &Node, spec: ExportSpec, dir: &Path) -> Result<(Index, PathBuf), SkippedGroup> {
        let Some(span) = self.pinned else {
            return Ok((export_here(node.host(), spec, dir, &self.released).await?, dir.to_owned()));
        };
        match Pins::export(node, spec, span, dir, &self.released).await? {
            Exported::AsRequested(index) => Ok((index, dir.to_owned())),
            Exported::Earlier(index, dir) => Ok((index, dir)),
        }
    }

    fn release(&self, node: &Node) {
        self.released.store(true, Ordering::Relaxed);
        // An export of pinned state polls `released`, so only other exports need an explicit abort.
        let is_running = self.outcome.lock().is_none() && self.pinned.is_none();
        if let Some(replica) = node.host().group(self.group).filter(|_| is_running) {
            replica.abort_snapshots();
        }
    }
}

impl Service {
    fn spool(&self, token: Token) -> Option<Arc<Spool>> {
        self.spools.lock().get(&token).cloned()
    }

    fn start(
        self: &Arc<Self>,
        node: &Arc<Node>,
        token: Token,
        spec: ExportSpec,
        pinned: Option<PinnedSpan>,
    ) -> Result<(), SkippedGroup> {
        if pinned.is_none() {
            barrier::full_replica(node.host(), spec.group, spec.epoch)?;
        }
        let mut spools = self.spools.lock();
        let free = (0..SPOOLS_MAX).find(|slot| spools.values().all(|spool| spool.slot != *slot));
        let Some(slot) = free.filter(|_| !spools.contains_key(&token)) else {
            return Err(SkippedGroup::new(spec.group, SkipCause::ExportFailed, "too many backups are running"));
        };
        let (expires, released, outcome) = (Mutex::new(node.rpc().after(LEASE)), false.into(), Mutex::default());
        let spool = Arc::new(Spool { group: spec.group, slot, expires, released, pinned, outcome });
        spools.insert(token, Arc::clone(&spool));
        drop(spools);
        node.spawn(Arc::clone(self).run(Arc::clone(node), token, spool, spec));
        Ok(())
    }

    async fn run(self: Arc<Self>, node: Arc<Node>, token: Token, spool: Arc<Spool>, spec: ExportSpec) {
        let dir = self.dir.join(spool.slot.to_string());
        let (disk, path) = (Arc::clone(&self.disk), dir.clone());
        let outcome = match on_pool(&node, move || disk.remove_dir_all(&path).and(disk.create_dir_all(&path))).await {
            Ok(()) => spool.export(&node, spec, &dir).await.map_err(|skipped| skipped.reason),
            Err(error) => Err(error),
        };
        *spool.outcome.lock() = Some(outcome);
        let is_needed = || !spool.released.load(Ordering::Relaxed) && node.rpc().now() < *spool.expires.lock();
        while is_needed() && node.sleep(4 * POLL).await.is_ok() {}
        let disk = Arc::clone(&self.disk);
        if let Err(error) = on_pool(&node, move || disk.remove_dir_all(&dir)).await {
            tracing::debug!(%error, "cannot remove a fetched export");
        }
        self.spools.lock().remove(&token);
    }

    async fn read(self: Arc<Self>, node: Arc<Node>, read: Read) -> Result<Option<Chunk>, String> {
        let spool = self.spool(read.token).ok_or("the export has expired, or the host has restarted")?;
        let name = FILES.get(read.file).ok_or("the export has no such file")?;
        *spool.expires.lock() = node.rpc().after(LEASE);
        let until = node.rpc().after(READ_WAIT);
        let (index, dir) = loop {
            let outcome = spool.outcome.lock().clone();
            match outcome {
                Some(outcome) => break outcome?,
                None if node.rpc().now() >= until => return Ok(None),
                None => node.sleep(POLL).await.map_err(|error| error.to_string())?,
            }
        };
        let path = export_path(&dir, spool.group, index).join(name);
        let read_chunk = move || {
            let file = self.disk.open_read(&path)?;
            let file_bytes = file.len()?;
            let mut bytes = vec![0; file_bytes.saturating_sub(read.offset).min(CHUNK_BYTES) as usize];
            file.read_exact_at(&mut bytes, read.offset)?;
            Ok(Some(Chunk { index, file_bytes, bytes: bytes.into() }))
        };
        on_pool(&node, read_chunk).await
    }
}

pub(super) async fn on_pool<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let outcome = node.placement().on_pool(move |_, _| Ok(work())).await;
    outcome.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
}
