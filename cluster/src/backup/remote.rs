//! Runs a group's barrier and export on whichever host can, and copies the export into the backup.
//!
//! Replicas move and split during a backup. So the hosts that the survey found are asked first, but other hosts are
//! asked too.

use super::contents::Export;
use super::directory::{BackupDir, ExportName};
use super::exports::{ExportSpec, export_here};
use super::lease::{CALL_TIMEOUT, FetchError, Lease, WINDOW};
use super::moment::{Exported, PinnedSpan, Pins};
use super::service::{Barrier, CHUNK_BYTES, FILES, Passed, Start, StartPinned, Token};
use super::transfer::{SMALL_BYTES, Transfer};
use super::turns::Turn;
use super::wait::TICK;
use super::{SkipCause, SkippedGroup};
use crate::Node;
use crate::survey::Inspect;
use longboat_raft::{GroupEpoch, GroupId, GroupIdentity, HostId, Index, Relation, stable_hash};
use parking_lot::Mutex;
use std::cell::Cell;
use std::collections::VecDeque;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The first timeout for one host's read barrier. The timeout doubles after each round over the hosts, once a running
/// replica has answered.
const FIRST_TURN: Duration = Duration::from_secs(2);

/// The other hosts, as one attempt at a backup uses them.
pub(super) struct Remote {
    node: Arc<Node>,
    last_token: Cell<Token>,
    /// See [`Transfer::large_download`].
    large_download: Arc<Mutex<()>>,
}

/// An export that is in the backup.
pub(super) enum Stored {
    /// The export has this index, and must still be read back.
    Unverified(Index),
    Verified(Box<Export>),
}

/// Where to look for a group.
#[derive(Clone)]
pub(super) struct Sources {
    /// The hosts that are known to have the group, in the order in which they are asked.
    pub(super) holders: Vec<HostId>,
    /// The hosts whose replicas the group has removed or fenced. These hosts can give only a stale export.
    pub(super) excluded: Vec<HostId>,
    /// The group's identity according to the catalog.
    pub(super) life: Option<GroupIdentity>,
    /// Set if the holders are to export their pins. No other host is asked then.
    pub(super) pinned: Option<PinnedSpan>,
}

impl Remote {
    pub(super) fn new(node: Arc<Node>, seed: u64) -> Self {
        Self { node, last_token: Cell::new(seed), large_download: Arc::default() }
    }

    /// A number that names a spool or a moment.
    pub(super) fn new_token(&self) -> Token {
        self.last_token.update(|token| stable_hash([token]));
        self.last_token.get()
    }

    /// `first`, and then the other known hosts.
    fn hosts(&self, first: &[HostId]) -> Vec<HostId> {
        first.iter().copied().chain(self.node.hosts().into_iter().filter(|host| !first.contains(host))).collect()
    }

    /// Whether the host's replica may be the wanted group, and not a different group with the same ID. An export does
    /// not tell such groups apart.
    async fn may_have(&self, host: HostId, sources: &Sources, timeout: Duration) -> bool {
        let Some(life) = sources.life.filter(|_| !sources.holders.contains(&host)) else { return true };
        let reply = self.node.rpc().call(host, &Inspect { group: life.group, machine: None }, timeout).await;
        let replica = reply.ok().and_then(Result::ok).and_then(|inspection| inspection.replica);
        replica.is_some_and(|replica| replica.identity().relation_to(life) != Relation::Unrelated)
    }

    /// Asks the hosts in turn until some host's replica has passed a barrier.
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
            // Divide the timeout among the hosts that have the group, so that each is asked however short the timeout
            // is.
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
                    // Prefer to report the failure of a running replica, which could still give a stale export, over
                    // that of a stopped replica.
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

    /// Puts an export into `dir`, from the first host that can provide one. A small export releases its concurrency
    /// permit (`turn`) before it is uploaded to a bucket.
    pub(super) async fn export(
        &self,
        spec: ExportSpec,
        sources: &Sources,
        dir: &BackupDir,
        cancelled: &Arc<AtomicBool>,
        turn: &mut Option<Turn<'_>>,
    ) -> Result<Stored, SkippedGroup> {
        let mut failure = None;
        let is_wanted = |_: &HostId| !cancelled.load(Ordering::Relaxed) && dir.check_available().is_ok();
        let hosts = if sources.pinned.is_some() { sources.holders.clone() } else { self.hosts(&sources.holders) };
        for host in hosts.into_iter().take_while(is_wanted) {
            let is_excluded = spec.barrier.is_some() && sources.excluded.contains(&host);
            if is_excluded || !self.may_have(host, sources, CALL_TIMEOUT).await {
                continue;
            }
            // A replica exports only to its host's disk, so a bucket gets this host's exports from the spool too.
            let direct = match host == self.node.rpc().id() && !dir.is_bucket() {
                true => self.export_directly(spec, sources.pinned, dir, cancelled).await.transpose(),
                false => None,
            };
            let outcome = match direct {
                Some(outcome) => outcome.map(Stored::Unverified),
                None => self.fetch(host, (spec, sources.pinned), dir, cancelled, turn).await,
            };
            match outcome {
                Ok(stored) => return Ok(stored),
                Err(skipped) if skipped.cause.needs_other_host() => {}
                Err(skipped) => failure = failure.or(Some(at(host, &skipped))),
            }
        }
        Err(failure.unwrap_or_else(|| nowhere(spec.group)))
    }

    /// Has the local replica write its export into `dir`. Returns `None` if the export is in the spool already.
    async fn export_directly(
        &self,
        spec: ExportSpec,
        pinned: Option<PinnedSpan>,
        dir: &BackupDir,
        cancelled: &AtomicBool,
    ) -> Result<Option<Index>, SkippedGroup> {
        let dir = dir.exports(spec.barrier.is_none());
        let Some(span) = pinned else { return export_here(self.node.host(), spec, &dir, cancelled).await.map(Some) };
        match Pins::export(&self.node, spec, span, &dir, cancelled).await? {
            Exported::AsRequested(index) => Ok(Some(index)),
            Exported::Earlier(..) => Ok(None),
        }
    }

    async fn fetch(
        &self,
        host: HostId,
        (spec, pinned): (ExportSpec, Option<PinnedSpan>),
        dir: &BackupDir,
        cancelled: &Arc<AtomicBool>,
        turn: &mut Option<Turn<'_>>,
    ) -> Result<Stored, SkippedGroup> {
        let failed = |error: &dyn Error| {
            SkippedGroup::new(spec.group, SkipCause::ExportFailed, format_args!("cannot fetch the export: {error}"))
        };
        let token = self.new_token();
        let lease = Lease { node: Arc::clone(&self.node), host, token, cancelled: Arc::clone(cancelled) };
        let started = match pinned {
            Some(span) => self.node.rpc().call(host, &StartPinned(token, spec, span), CALL_TIMEOUT).await,
            None => self.node.rpc().call(host, &Start(token, spec), CALL_TIMEOUT).await,
        };
        started.map_err(|error| failed(&error))??;
        if dir.is_bucket() {
            return self.upload(lease, spec, dir, turn).await.map_err(|error| failed(&*error));
        }
        let copied = copy(&lease, spec, dir).await;
        if copied.is_err() {
            // If this removal fails, the end of the attempt removes the incoming export.
            let _ = dir.remove_incoming(spec.group);
        }
        copied.map(Stored::Unverified).map_err(|error| failed(&*error))
    }

    async fn upload(
        &self,
        lease: Lease,
        spec: ExportSpec,
        dir: &BackupDir,
        turn: &mut Option<Turn<'_>>,
    ) -> Result<Stored, FetchError> {
        let first = lease.read(0, 0).await?;
        drop(turn.take_if(|_| first.file_bytes <= SMALL_BYTES));
        let name = ExportName { group: spec.group, index: first.index, stale: spec.barrier.is_none() };
        let large_download = Arc::clone(&self.large_download);
        let transfer = Transfer { lease: Arc::new(lease), dir: dir.clone(), name, first, large_download };
        Ok(Stored::Verified(Box::new(transfer.run().await?)))
    }
}

/// Copies an export from its spool into a directory, and returns its index.
async fn copy(lease: &Lease, spec: ExportSpec, dir: &BackupDir) -> Result<Index, FetchError> {
    let mut export = ExportName { group: spec.group, index: Index::ZERO, stale: spec.barrier.is_none() };
    dir.remove_incoming(spec.group)?;
    for (number, name) in FILES.into_iter().enumerate() {
        let first = lease.read(number, 0).await?;
        export.index = first.index;
        let mut file = dir.create_incoming(export, name, first.file_bytes)?;
        file.write_all_at(&first.bytes, 0)?;
        let mut offsets = (CHUNK_BYTES..first.file_bytes).step_by(CHUNK_BYTES as usize);
        let mut window = VecDeque::new();
        loop {
            let room = WINDOW - window.len();
            window.extend(offsets.by_ref().take(room).map(|at| (at, lease.read(number, at))));
            let Some((offset, chunk)) = window.pop_front() else { break };
            file.write_all_at(&chunk.await?.bytes, offset)?;
        }
        file.sync_data()?;
    }
    dir.publish_incoming(export)?;
    Ok(export.index)
}

fn is_running(skipped: &SkippedGroup) -> bool {
    matches!(skipped.cause, SkipCause::NoQuorum | SkipCause::Lagging)
}

pub(super) fn at(host: HostId, skipped: &SkippedGroup) -> SkippedGroup {
    SkippedGroup::new(skipped.group, skipped.cause, format_args!("host {host}: {}", skipped.reason))
}

pub(super) fn nowhere(group: GroupId) -> SkippedGroup {
    let reason = "no host that answers has a full replica; see `longboat cluster health`, then repeat the backup";
    SkippedGroup::new(group, SkipCause::Missing, reason)
}
