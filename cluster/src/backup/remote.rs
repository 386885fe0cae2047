//! Runs a group's barrier and export on whichever host can, and copies the export into the backup.
//!
//! Replicas move and split meanwhile, so the hosts that the survey found are only asked first.

use super::directory::{BackupDir, ExportName};
use super::exports::{ExportSpec, export_here};
use super::service::{Barrier, CHUNK_BYTES, Chunk, FILES, Passed, Read, Release, Start, Token};
use super::wait::TICK;
use super::{SkipCause, SkippedGroup};
use crate::Node;
use crate::survey::Inspect;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, Index, Relation, stable_hash};
use std::cell::Cell;
use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The time of a host's first turn at a barrier. It doubles with each round that a replica has answered.
const FIRST_TURN: Duration = Duration::from_secs(2);
const EXPORT_CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The attempts at each chunk, and the chunks in flight per export.
const READ_ATTEMPTS: usize = 3;
const WINDOW: usize = 4;

/// The other hosts, as one attempt at a backup uses them.
pub(super) struct Remote {
    node: Arc<Node>,
    last_token: Cell<Token>,
}

/// Where to look for a group.
#[derive(Clone)]
pub(super) struct Sources {
    /// The hosts that are known to have it, in the order in which they are asked.
    pub(super) holders: Vec<HostId>,
    /// The hosts whose replicas it has removed or fenced. They can give only a stale export.
    pub(super) excluded: Vec<HostId>,
    /// The incarnation that the catalog records.
    pub(super) life: Option<GroupIdentity>,
}

/// Releases a spool when dropped. If that request is lost, the spool expires.
struct Lease<'a>(&'a Node, HostId, Token);

impl Drop for Lease<'_> {
    fn drop(&mut self) {
        drop(self.0.rpc().call(self.1, &Release(self.2), EXPORT_CALL_TIMEOUT));
    }
}

impl Remote {
    pub(super) fn new(node: Arc<Node>, seed: u64) -> Self {
        Self { node, last_token: Cell::new(seed) }
    }

    /// `first`, and then the other known hosts.
    fn hosts(&self, first: &[HostId]) -> Vec<HostId> {
        first.iter().copied().chain(self.node.hosts().into_iter().filter(|host| !first.contains(host))).collect()
    }

    /// Whether the host's replica may be the wanted group, and not another with its ID. An export does not tell them
    /// apart.
    async fn may_have(&self, host: HostId, sources: &Sources, timeout: Duration) -> bool {
        let Some(life) = sources.life.filter(|_| !sources.holders.contains(&host)) else { return true };
        let reply = self.node.rpc().call(host, &Inspect { group: life.group, machine: None }, timeout).await;
        let replica = reply.ok().and_then(Result::ok).and_then(|inspection| inspection.replica);
        replica.is_some_and(|replica| replica.identity().relation_to(life) != Relation::Unrelated)
    }

    /// Asks the hosts in turn until one's replica has passed a barrier.
    pub(super) async fn barrier(
        &self,
        (group, epoch): (GroupId, GroupEpoch),
        sources: &Sources,
        timeout: Duration,
    ) -> Result<(HostId, Passed), SkippedGroup> {
        let (rpc, mut turn, mut failure) = (self.node.rpc(), FIRST_TURN, nowhere(group));
        let deadline = rpc.after(timeout);
        loop {
            let hosts = self.hosts(&sources.holders);
            // Every holder gets a turn, however short the timeout.
            let share = timeout / u32::try_from(sources.holders.len().max(1)).unwrap_or(u32::MAX);
            for host in hosts {
                if rpc.now() >= deadline {
                    return Err(failure);
                } else if !self.may_have(host, sources, turn.min(share)).await {
                    continue;
                }
                match rpc.call(host, &Barrier { group, epoch }, turn.min(share)).await {
                    Ok(Ok(_)) if sources.excluded.contains(&host) => {
                        let reason = "only a removed or fenced replica has a quorum; see `longboat cluster health`";
                        failure = at(host, &SkippedGroup::new(group, SkipCause::NoQuorum, reason));
                    }
                    Ok(Ok(passed)) => return Ok((host, passed)),
                    // A replica that could give a stale export says more than one that is stopped.
                    Ok(Err(skipped))
                        if is_running(&skipped) || !(is_running(&failure) || skipped.cause.needs_other_host()) =>
                    {
                        failure = at(host, &skipped)
                    }
                    Ok(Err(_)) | Err(_) => {}
                }
            }
            let is_deleted = self.node.host().deleted_life(group).is_some_and(|deleted| deleted.epoch() >= epoch);
            if is_deleted || self.node.sleep(TICK).await.is_err() {
                return Err(nowhere(group));
            }
            if is_running(&failure) {
                turn = turn.saturating_mul(2);
            }
        }
    }

    /// Puts an export into `dir`, from the first host that can provide one. Returns its index.
    pub(super) async fn export(
        &self,
        spec: ExportSpec,
        sources: &Sources,
        dir: &BackupDir,
        cancelled: &AtomicBool,
    ) -> Result<Index, SkippedGroup> {
        let mut failure = None;
        let is_wanted = |_: &HostId| !cancelled.load(Ordering::Relaxed) && dir.check_available().is_ok();
        for host in self.hosts(&sources.holders).into_iter().take_while(is_wanted) {
            let is_excluded = spec.barrier.is_some() && sources.excluded.contains(&host);
            if is_excluded || !self.may_have(host, sources, EXPORT_CALL_TIMEOUT).await {
                continue;
            }
            // A replica exports only to its host's disk, so a bucket gets this host's exports from the spool too.
            let outcome = match host == self.node.rpc().id() && !dir.is_bucket() {
                true => export_here(self.node.host(), spec, &dir.exports(spec.barrier.is_none()), cancelled).await,
                false => self.fetch(host, spec, dir, cancelled).await,
            };
            match outcome {
                Ok(index) => return Ok(index),
                Err(skipped) if skipped.cause.needs_other_host() => {}
                Err(skipped) => failure = failure.or(Some(at(host, &skipped))),
            }
        }
        Err(failure.unwrap_or_else(|| nowhere(spec.group)))
    }

    async fn fetch(
        &self,
        host: HostId,
        spec: ExportSpec,
        dir: &BackupDir,
        cancelled: &AtomicBool,
    ) -> Result<Index, SkippedGroup> {
        let failed = |error: &dyn Error| {
            SkippedGroup::new(spec.group, SkipCause::ExportFailed, format_args!("cannot fetch the export: {error}"))
        };
        self.last_token.set(stable_hash([self.last_token.get()]));
        let lease = Lease(&self.node, host, self.last_token.get());
        self.node
            .rpc()
            .call(host, &Start(lease.2, spec), EXPORT_CALL_TIMEOUT)
            .await
            .map_err(|error| failed(&error))??;
        let copied = self.copy(&lease, spec, dir, cancelled).await;
        if copied.is_err() {
            // The end of the attempt removes it otherwise.
            let _ = dir.remove_incoming(spec.group);
        }
        copied.map_err(|error| failed(&*error))
    }

    async fn copy(
        &self,
        lease: &Lease<'_>,
        spec: ExportSpec,
        dir: &BackupDir,
        cancelled: &AtomicBool,
    ) -> Result<Index, Box<dyn Error>> {
        let mut export = ExportName { group: spec.group, index: Index::ZERO, stale: spec.barrier.is_none() };
        dir.remove_incoming(spec.group)?;
        for (number, name) in FILES.into_iter().enumerate() {
            let first = self.read(lease, number, 0, cancelled).await?;
            export.index = first.index;
            if number == 0 && dir.has_uploaded(export)? {
                break;
            }
            let mut file = dir.create_incoming(export, name, first.file_bytes)?;
            file.write_all_at(&first.bytes, 0)?;
            let mut offsets = (CHUNK_BYTES..first.file_bytes).step_by(CHUNK_BYTES as usize);
            let mut window = VecDeque::new();
            loop {
                let room = WINDOW - window.len();
                window.extend(offsets.by_ref().take(room).map(|at| (at, self.read(lease, number, at, cancelled))));
                let Some((offset, chunk)) = window.pop_front() else { break };
                file.write_all_at(&chunk.await?.bytes, offset)?;
            }
            file.sync_data()?;
        }
        dir.publish_incoming(export)?;
        Ok(export.index)
    }

    /// Requests a chunk at once. The future waits for the export, and repeats a request that was lost.
    fn read<'a>(
        &self,
        lease: &'a Lease<'_>,
        file: usize,
        offset: u64,
        cancelled: &'a AtomicBool,
    ) -> impl Future<Output = Result<Chunk, Box<dyn Error>>> + use<'a> {
        let (node, host, token): (&'a Node, _, _) = (lease.0, lease.1, lease.2);
        let ask = move || node.rpc().call(host, &Read { token, file, offset }, EXPORT_CALL_TIMEOUT);
        let mut call = ask();
        async move {
            let mut failures = 0;
            loop {
                match call.await {
                    _ if cancelled.load(Ordering::Relaxed) => return Err("the backup was cancelled".into()),
                    Ok(Ok(Some(chunk))) => return Ok(chunk),
                    Ok(Ok(None)) => failures = 0,
                    Ok(Err(reason)) => return Err(reason.into()),
                    Err(error) if failures + 1 == READ_ATTEMPTS => return Err(error.into()),
                    Err(_) => {
                        failures += 1;
                        node.sleep(TICK).await?;
                    }
                }
                call = ask();
            }
        }
    }
}

fn is_running(skipped: &SkippedGroup) -> bool {
    matches!(skipped.cause, SkipCause::NoQuorum | SkipCause::Lagging)
}

fn at(host: HostId, skipped: &SkippedGroup) -> SkippedGroup {
    SkippedGroup::new(skipped.group, skipped.cause, format_args!("host {host}: {}", skipped.reason))
}

pub(super) fn nowhere(group: GroupId) -> SkippedGroup {
    let reason = "no host that answers has a full replica; see `longboat cluster health`, then repeat the backup";
    SkippedGroup::new(group, SkipCause::Missing, reason)
}
