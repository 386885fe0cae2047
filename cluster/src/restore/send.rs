//! Sends an export from the backup to the hosts of its new members, which stage it.

use super::plan::Planned;
use super::reader::BackupReader;
use super::service::ask;
use super::staging::{Part, Seal};
use super::{OnlineRestoreError, at_a_time};
use crate::Node;
use crate::backup::{BackupError, FILES};
use crate::rpc::FanOut;
use bytes::Bytes;
use longboat_raft::HostId;

type Result<T> = std::result::Result<T, OnlineRestoreError>;

/// The bytes per request. Appends share the lane, and wait behind them.
const PART_BYTES: usize = 256 << 10;
/// The bytes of an export that are read at once, and are then in flight to each host.
const WINDOW_BYTES: u64 = 2 << 20;

/// Resolves once each host has verified its copy, and made it durable.
pub(super) async fn stage(node: &Node, backup: &BackupReader, plan: &Planned) -> Result<()> {
    let imports = plan.imports();
    let full = Vec::from_iter(imports.iter().filter(|(_, import)| !import.is_witness()).map(|(host, _)| *host));
    for file in 0..FILES.len() {
        send_file(node, backup, plan, file, &full).await?;
    }
    let deadline = backup.patience().deadline();
    let seals = FanOut::new(imports.keys().copied(), |host| ask(node, host, Seal(imports[&host].clone()), deadline));
    Ok(seals.all().await.into_values().collect::<std::result::Result<_, _>>()?)
}

async fn send_file(node: &Node, backup: &BackupReader, plan: &Planned, file: usize, hosts: &[HostId]) -> Result<()> {
    let (name, group, history) = (plan.export.name(), plan.life.group, plan.life.history.0);
    let opened = backup.read(move |dir| {
        let source = dir.open_file(name, FILES[file]).map_err(BackupError::from)?;
        Ok((source.len().map_err(BackupError::from)?, source))
    });
    let (length, mut source) = opened.await?;
    for start in (0..length).step_by(WINDOW_BYTES as usize) {
        let read = backup.read(move |_| {
            let mut bytes = vec![0; WINDOW_BYTES.min(length - start) as usize];
            source.read_exact_at(&mut bytes, start).map_err(BackupError::from)?;
            Ok((source, Bytes::from(bytes)))
        });
        let window;
        (source, window) = read.await?;
        let deadline = backup.patience().deadline();
        let parts = (0..window.len()).step_by(PART_BYTES).flat_map(|at| hosts.iter().map(move |host| (*host, at)));
        let sent = parts.map(|(host, at)| {
            let bytes = window.slice(at..window.len().min(at + PART_BYTES));
            ask(node, host, Part { group, history, file, offset: start + at as u64, bytes }, deadline)
        });
        at_a_time(usize::MAX, Vec::from_iter(sent)).await.into_iter().collect::<std::result::Result<(), _>>()?;
    }
    Ok(())
}
