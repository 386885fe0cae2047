//! Sends an export from the backup to the hosts of its new members, which stage it.

use super::plan::Planned;
use super::reader::BackupReader;
use super::service::ask;
use super::staging::{Part, Seal};
use super::{GROUPS_AT_ONCE, OnlineRestoreError, at_a_time, first_batch};
use crate::Node;
use crate::backup::{BackupDir, BackupError, BackupGroup, FILES};
use crate::rpc::FanOut;
use bytes::Bytes;
use longboat_raft::HostId;
use std::io;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// The bytes per request. Raft appends use the same transport lane, so a larger request would delay them.
const PART_BYTES: usize = 256 << 10;
/// The bytes of an export that are read at once, and are then in flight to each host.
const WINDOW_BYTES: u64 = 2 << 20;
/// The bytes of the exports that are loaded together from a bucket. This amount is less than the memory that the
/// downloads of large exports use.
const LOAD_BYTES: u64 = 32 << 20;

/// Resolves once each host has verified its copies, and made them durable.
pub(super) async fn stage(node: &Node, backup: &BackupReader, plans: &[&Planned]) -> Result<()> {
    let (small, large): (Vec<&Planned>, Vec<_>) =
        plans.iter().copied().partition(|plan| backup.is_bucket() && plan.export.bytes <= WINDOW_BYTES);
    let mut rest = &small[..];
    while !rest.is_empty() {
        let batch = first_batch(rest, LOAD_BYTES, |plan| plan.export.bytes);
        rest = &rest[batch.len()..];
        let exports = Vec::from_iter(batch.iter().map(|plan| plan.export));
        let loaded = backup.read(move |dir| dir.read_all(&exports, |it| it.bytes, |it| load(dir, it))).await?;
        let sent =
            Vec::from_iter(batch.iter().zip(loaded).map(|(plan, files)| stage_one(node, backup, plan, Some(files))));
        at_a_time(GROUPS_AT_ONCE, sent).await.into_iter().collect::<Result<()>>()?;
    }
    let sent = Vec::from_iter(large.into_iter().map(|plan| stage_one(node, backup, plan, None)));
    at_a_time(GROUPS_AT_ONCE, sent).await.into_iter().collect()
}

/// Reads the [`FILES`] of a small export.
fn load(dir: &BackupDir, export: &BackupGroup) -> Result<Vec<Bytes>> {
    let read = |file| {
        let source = dir.open_file(export.name(), file)?;
        let length = source.len()?;
        if length > WINDOW_BYTES {
            return Err(io::Error::other(format!("the export of group {} has grown during the restore", export.group)));
        }
        let mut bytes = vec![0; length as usize];
        source.read_exact_at(&mut bytes, 0).map(|()| Bytes::from(bytes))
    };
    Ok(FILES.into_iter().map(read).collect::<io::Result<_>>().map_err(BackupError::from)?)
}

async fn stage_one(node: &Node, backup: &BackupReader, plan: &Planned, loaded: Option<Vec<Bytes>>) -> Result<()> {
    let imports = plan.imports();
    let hosts = Vec::from_iter(imports.iter().filter(|(_, import)| !import.is_witness()).map(|(host, _)| *host));
    for file in 0..FILES.len() {
        let sender = Sender { node, backup, plan, file, hosts: &hosts };
        match &loaded {
            Some(files) => sender.send_window(0, &files[file]).await?,
            None => sender.send_file().await?,
        }
    }
    let deadline = backup.patience().deadline();
    let seals = FanOut::new(imports.keys().copied(), |host| ask(node, host, Seal(imports[&host].clone()), deadline));
    seals.all().await.into_values().collect::<std::result::Result<(), _>>()?;
    backup.patience().note_progress();
    Ok(())
}

/// Sends one of the [`FILES`] of an export.
struct Sender<'a> {
    node: &'a Node,
    backup: &'a BackupReader,
    plan: &'a Planned,
    file: usize,
    hosts: &'a [HostId],
}

impl Sender<'_> {
    async fn send_file(&self) -> Result<()> {
        let (name, file) = (self.plan.export.name(), self.file);
        let opened = self.backup.read(move |dir| {
            let source = dir.open_file(name, FILES[file]).map_err(BackupError::from)?;
            Ok((source.len().map_err(BackupError::from)?, source))
        });
        let (length, mut source) = opened.await?;
        for start in (0..length).step_by(WINDOW_BYTES as usize) {
            let read = self.backup.read(move |_| {
                let mut bytes = vec![0; WINDOW_BYTES.min(length - start) as usize];
                source.read_exact_at(&mut bytes, start).map_err(BackupError::from)?;
                Ok((source, Bytes::from(bytes)))
            });
            let window;
            (source, window) = read.await?;
            self.send_window(start, &window).await?;
        }
        Ok(())
    }

    async fn send_window(&self, start: u64, window: &Bytes) -> Result<()> {
        let Self { node, backup, plan, file, hosts } = *self;
        let (group, history) = (plan.life.group, plan.life.history.0);
        let deadline = backup.patience().deadline();
        let parts = (0..window.len()).step_by(PART_BYTES).flat_map(|at| hosts.iter().map(move |host| (*host, at)));
        let sent = Vec::from_iter(parts.map(|(host, at)| {
            let bytes = window.slice(at..window.len().min(at + PART_BYTES));
            ask(node, host, Part { group, history, file, offset: start + at as u64, bytes }, deadline)
        }));
        Ok(at_a_time(usize::MAX, sent).await.into_iter().collect::<std::result::Result<(), _>>()?)
    }
}
