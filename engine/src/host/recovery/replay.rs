//! Applies a stopped replica's whole log, and saves the first snapshot of its new epoch.
//!
//! Entries after the commit index are applied too, since they may have been acknowledged. Membership changes have no
//! effect: they never reach a state machine, and the snapshot has its own members.
//!
//! Invariants:
//! - The first snapshot of a split's child is durable before the parent drops the child's part of the state or, after a
//!   split in place, applies any further entry.
//! - An interrupted replay can be repeated: on-disk storage skips the entries that it has.

use crate::config::ReplicaConfig;
use crate::error::StartError;
use crate::host::load_log::READ_BYTES;
use crate::host::open_machine::{Opened, StartPoint};
use crate::host::restart_check::memberships;
use crate::host::split::prepare_child;
use crate::host::start::Starter;
use crate::host::stored::is_blank;
use crate::state::peers::recoveries::NewEpoch;
use crate::state::state_proofs::{asks_for_snapshots, has_command};
use longboat_io::{Job, JobState, STEP_BYTES};
use longboat_logdb::{GroupState, ReadError, SnapshotRecord};
use longboat_raft::{GroupId, Guard, Index, LogPos, Member, Membership, ReplicaId, Run, SnapshotMeta};
use longboat_rsm::snapshot::{
    Content, Prepared, RecoverJob, RecoverTask, SaveJob, SaveTask, SharedMachine, SnapshotError, SnapshotHeader,
};
use longboat_rsm::split::{SplitBegin, SplitEntry, is_stored, replay_run};
use longboat_rsm::{MachineError, MachineKind, WitnessMachine, panic_text};
use parking_lot::Mutex;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The pause before a job that waits for the disk takes another step.
const BLOCKED_PAUSE: Duration = Duration::from_micros(200);

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReplayError {
    /// The replica's state is lost, so another survivor must be chosen.
    #[error("{0}")]
    Lost(String),
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
}

type Result<T> = std::result::Result<T, ReplayError>;
type Report<T> = Box<dyn FnOnce(std::result::Result<T, SnapshotError>) + Send>;

struct Replay<'a> {
    starter: &'a Starter,
    config: &'a ReplicaConfig,
    machine: SharedMachine,
    /// The state machine may no longer be in its initial state.
    may_have_state: Arc<AtomicBool>,
}

impl Starter {
    /// Returns the record of the saved snapshot. The state machine in `opened` is at that snapshot afterwards.
    pub(super) fn replay(
        &self,
        config: &ReplicaConfig,
        opened: &mut Opened,
        old: &GroupState,
        new: NewEpoch,
    ) -> Result<SnapshotRecord> {
        let name = (old.group, new.replica, old.bootstrap.epoch);
        let start = StartPoint::find(opened, self.snapshots.store(), name, old.snapshot.as_ref());
        if let Some(reason) = &opened.failed {
            return Err(ReplayError::Failed(reason.clone()));
        }
        let machine = Arc::new(Mutex::new(std::mem::replace(&mut opened.machine, Box::new(WitnessMachine))));
        let replay = Replay { starter: self, config, machine, may_have_state: Arc::default() };
        let result = std::panic::catch_unwind(AssertUnwindSafe(|| replay.run(start, old, new)));
        std::mem::swap(&mut opened.machine, &mut *replay.machine.lock());
        let record = result.unwrap_or_else(|panic| Err(ReplayError::Failed(panic_text(&*panic))));
        match &record {
            Ok(_) => opened.has = opened.machine.storage().map_or(Index::ZERO, |storage| storage.applied),
            Err(ReplayError::Lost(_) | ReplayError::Machine(MachineError::StateObsolete(_))) => {
                self.host.stores.recoveries.set_unusable(old.group, new.replica)
            }
            Err(_) => {}
        }
        record
    }
}

impl Replay<'_> {
    fn run(&self, start: StartPoint, old: &GroupState, new: NewEpoch) -> Result<SnapshotRecord> {
        let mut applied = self.restore(start, old)?;
        while applied < old.last.index {
            let runs = self.starter.reader.entries(old.group, applied.next(), old.last.index, READ_BYTES);
            let runs = runs.map_err(|error| match error {
                ReadError::Damaged(_) => ReplayError::Lost(error.to_string()),
                _ => ReplayError::Failed(error.to_string()),
            })?;
            for run in runs {
                self.apply(&run, old.hard_state.commit)?;
                self.may_have_state.fetch_or(has_command(&run) || SplitEntry::of(&run).is_some(), Ordering::Relaxed);
                applied = run.last();
            }
        }
        let mut machine = self.machine.lock();
        let (kind, storage) = (machine.kind(), machine.storage());
        // The snapshot's index is one past the log, so that its file replaces no other file.
        let index = storage.map_or(applied, |storage| storage.applied.max(applied)).next();
        let content = if kind == MachineKind::OnDisk { Content::Metadata } else { Content::Full };
        if kind == MachineKind::OnDisk {
            machine.resume_at(index, Index::ZERO)?;
        }
        let mut prepared = Prepared::new(&self.machine, &mut **machine, content)?;
        // This snapshot replaces the last copy of the log, so verify that the state machine's `save` is not a stub.
        if content == Content::Full
            && self.may_have_state.load(Ordering::Relaxed)
            && !asks_for_snapshots(self.config.snapshot_entries)
        {
            let proof = self.starter.host.state_proof(old.group, new.replica);
            prepared = prepared.requiring_state(&mut **machine, proof)?;
        }
        drop(machine);
        let base = old.snapshot.as_ref().map_or(&old.bootstrap.membership, |snapshot| &snapshot.meta.membership);
        let former = memberships(&*self.starter.reader, old, base).unwrap_or_else(|| vec![base.clone()]);
        let pos = LogPos::new(old.hard_state.term.max(old.last.term).next(), index);
        self.save(prepared, (old.group, new), self.only_voter(pos, &former), (kind, content))
    }

    /// Brings the state machine to a snapshot, and returns the index after which the log is applied.
    fn restore(&self, start: StartPoint, old: &GroupState) -> Result<Index> {
        if start.guard != Guard::None {
            return Err(ReplayError::Lost("the state machine's storage is behind the replica's snapshot".to_owned()));
        }
        let newest = old.snapshot.as_ref().map_or(Index::ZERO, |snapshot| snapshot.meta.pos.index);
        if start.recover.is_none() {
            return Ok(newest);
        }
        let (store, group, replica) = (self.starter.snapshots.store().clone(), old.group, self.config.replica);
        let older = store.list(group, replica)?.into_iter().rev().filter(|at| (old.start.index..newest).contains(at));
        let (machine, older, stop) = (Arc::clone(&self.machine), older.collect(), Arc::default());
        let task = |on_done| RecoverTask { machine, group, replica, index: newest, older, store, stop, on_done };
        let may_have_state = Arc::clone(&self.may_have_state);
        let on_state = move || may_have_state.store(true, Ordering::Relaxed);
        match self.finish(|on_done| RecoverJob::new(task(on_done)).on_state(on_state)) {
            Ok(used) => Ok(used.pos.index),
            Err(error) if error.is_unusable() => Err(ReplayError::Lost(error.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    /// Applies a run. The replica knows the entries through `commit` to be committed.
    fn apply(&self, run: &Run, commit: Index) -> Result<()> {
        if let Some(SplitEntry::Begin(begin)) = SplitEntry::of(run) {
            let host = &self.starter.host;
            // The split may never have been committed and its child is deleted, so applying it would leave the child's
            // keys without an owner.
            let is_abandoned = run.first() > commit && host.factories.is_deleted(begin.child);
            let has_happened = is_stored(&**self.machine.lock(), &begin.at(run.first()));
            if is_abandoned && has_happened {
                // The storage has given the keys to the child, and the keys were deleted with the child.
                let withdrawn = host.stores.recoveries.withdraw_whole(self.config.group);
                withdrawn.map_err(|error| ReplayError::Failed(error.to_string()))?;
            }
            if !self.seed_child(run, &begin)? {
                host.delete_unstarted(begin.child, self.config.replica).map_err(ReplayError::Failed)?;
            }
            if is_abandoned && !has_happened {
                return Ok(self.machine.lock().apply_run(run, None)?);
            }
        }
        Ok(replay_run(&mut **self.machine.lock(), run)?)
    }

    /// Saves the first snapshot of a split's child, if no survivor has the child. Returns whether that snapshot exists.
    fn seed_child(&self, run: &Run, begin: &SplitBegin) -> Result<bool> {
        let (host, child, split) = (&self.starter.host, begin.child, begin.at(run.first()));
        let stored = host.registry.stored(child);
        let new = host.stores.recoveries.pending(child, stored.as_ref()).filter(|new| new.is_child);
        let has_state = stored.as_ref().is_some_and(|state| !is_blank(state))
            || host.hosted_replica(child).is_some_and(|hosted| !hosted.membership.hosts.is_empty());
        let Some(new) = new.filter(|_| !has_state && !host.factories.is_deleted(child)) else { return Ok(false) };
        if self.starter.first_snapshot(child, new)?.is_some() {
            return Ok(true);
        }
        let machine = self.machine.lock();
        let was_applied = is_stored(&**machine, &split);
        let may_be_unfinished = machine.storage().is_some_and(|storage| storage.last_command == split.index());
        if !may_be_unfinished && (was_applied || machine.check_split(&split).is_err()) {
            return Ok(false);
        }
        drop(machine);
        let failed = |reason| ReplayError::Failed(format!("cannot split off group {child}: {reason}"));
        let built = match host.prepare_replica(&begin.machine_type, child, new.replica, false) {
            Ok(built) => built.machine,
            Err(StartError::Removed { .. }) => return Ok(false),
            Err(error) => return Err(failed(error.to_string())),
        };
        let kind = built.kind();
        if was_applied {
            // Only a split in place has left the child's state in the storage.
            match Opened::open(built, &host.lifecycle.closing_signal()) {
                Opened { failed: Some(reason), .. } => return Err(failed(reason)),
                Opened { has, .. } if has != split.index() => return Ok(false),
                _ => {}
            }
        }
        host.note_unstarted(child, &begin.machine_type);
        let parent = (self.config.group, &self.machine);
        let (prepared, content) = prepare_child(parent, &mut **self.machine.lock(), &split, kind)?;
        let store = self.starter.snapshots.store();
        if content == Content::Metadata {
            store.trust_storage(child, new.replica)?;
        } else if kind == MachineKind::OnDisk {
            store.distrust_storage(child, new.replica, new.epoch)?;
        }
        let meta = self.only_voter(LogPos::new(run.term(), run.first()), std::slice::from_ref(&begin.members));
        self.save(prepared, (child, new), meta, (kind, content)).map(|_| true)
    }

    /// The metadata of a snapshot in which this replica has replaced all `former` members.
    fn only_voter(&self, pos: LogPos, former: &[Membership]) -> SnapshotMeta {
        let (host, own) = (&self.starter.host, self.config.replica);
        let member = Member { host: host.config.host, store: host.incarnations.store() };
        let used = former.iter().flat_map(|members| members.replicas().chain(members.removed.iter().copied()));
        let removed = used.filter(|id: &ReplicaId| *id != own).collect();
        let membership = Membership { removed, change_id: pos.index, ..Membership::from_voters([(own, member)]) };
        SnapshotMeta { pos, membership }
    }

    fn save(
        &self,
        prepared: Prepared,
        (group, NewEpoch { epoch, replica, .. }): (GroupId, NewEpoch),
        meta: SnapshotMeta,
        (kind, content): (MachineKind, Content),
    ) -> Result<SnapshotRecord> {
        let prepared = prepared.in_epoch(epoch, meta.pos.index)?;
        let compression = self.config.snapshot_compression;
        let header = SnapshotHeader { group, epoch, meta, kind, content, compression, ..SnapshotHeader::default() };
        // The group is unavailable until this file exists, so it is not throttled.
        let (store, stop) = (self.starter.snapshots.store().clone().with_write_limit(0), Arc::default());
        let task = |on_done| SaveTask { prepared, header, replica, store, export_to: None, stop, on_done };
        let saved = self.finish(|on_done| SaveJob::new(task(on_done)))?;
        Ok(SnapshotRecord { meta: saved.meta, bytes: saved.bytes, resets_log: true })
    }

    /// Runs a job of the snapshot pool on this thread.
    fn finish<T: Send + 'static, J: Job>(
        &self,
        job: impl FnOnce(Report<T>) -> J,
    ) -> std::result::Result<T, SnapshotError> {
        let (report, outcome) = crossbeam_channel::bounded(1);
        let mut job = job(Box::new(move |result| drop(report.send(result))));
        while !self.starter.host.lifecycle.is_closing() {
            match job.step(STEP_BYTES) {
                JobState::Again => {}
                JobState::Blocked => std::thread::sleep(BLOCKED_PAUSE),
                JobState::Done => break,
            }
        }
        drop(job);
        outcome.try_recv().unwrap_or(Err(SnapshotError::Stopped))
    }
}
