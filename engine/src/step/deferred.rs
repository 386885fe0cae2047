//! What a step worker does for a group after its visit in the round: records and requests that go behind all that the core has accepted.
//!
//! Invariant: when one of these runs, everything in the group's log is sealed, and everything that was handed out is on its way to
//! apply. So a commit index that is written here never points past what the journal holds before it, an entry is never
//! written by two hands, and a save task stands behind the recovery and the applies that precede it.

use crate::apply::{ApplyItem, ApplyTask};
use crate::events::{HostEvent, ReplicaEvent};
use crate::log::rewrite::ResealJob;
use crate::replica::log::LogRequest;
use crate::shared::group::snapshot::{SaveOutcome, SnapshotRequest};
use crate::shared::group::{GroupShared, reason};
use crate::snapshot::AfterDurable;
use crate::step::StepWorker;
use crate::step::remove::DeleteJob;
use crate::util::backoff::Patience;
use crate::util::ready::SlotRef;
use longboat_io::{Job, JobState};
use longboat_logdb::GroupState;
use longboat_raft::sometimes;
use longboat_rsm::MachineKind;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Something to do for a group after its visit.
pub(crate) enum Late {
    /// A snapshot request.
    Request(SnapshotRequest),
    /// A save has ended.
    Saved(Box<SaveOutcome>),
    /// The store wants to let go of the segment that holds this group's newest words.
    Reseal,
    /// Something was asked of the log.
    Log(Box<LogRequest>),
    /// Log that was held may go.
    Truncate,
}

impl StepWorker {
    /// Does what is due; a group that is still active waits for its next visit.
    pub(crate) fn do_late(&mut self) {
        for (at, late) in std::mem::take(&mut self.late) {
            // What a late task of a replica that has gone holds resolves by being dropped.
            if self.replica_at(at).is_none() {
                continue;
            }
            if self.is_active(at.slot) {
                self.late.push((at, late));
                continue;
            }
            self.guarded(at.slot, |w| match late {
                Late::Request(request) => w.queue_snapshot(at.slot, request),
                Late::Saved(outcome) => w.snapshot_saved(at, *outcome),
                Late::Reseal => w.reseal(at.slot),
                Late::Log(request) => w.log_request(at, *request),
                Late::Truncate => w.truncate_wanted(at),
            });
        }
    }

    fn reseal(&mut self, slot: u32) {
        sometimes!("newest-words-sealed-again");
        let replica = self.replica(slot);
        let mut update = replica.empty_update();
        // With nothing durable beyond the commit index, what is still in flight is in a younger segment anyway.
        let (first, last) = (replica.core.commit().next(), replica.core.durable());
        if first <= last
            && let Some(runs) = replica.core.tail_from(first)
        {
            sometimes!("uncommitted-tail-sealed-again");
            update.cut_tail = Some(first);
            update.runs = runs.into_iter().collect();
        }
        self.push_update(update);
    }

    pub(crate) fn after_durable(&mut self, at: SlotRef, after: AfterDurable) {
        if let AfterDurable::Stopped(state) = after {
            // Its storage may still be in use: until it is not, nobody may open it again.
            let in_use = |s: &Arc<GroupShared>| s.kind == MachineKind::OnDisk && !s.machine_gone.load(Ordering::SeqCst);
            // Filtered, not guarded: a handle that lived through `stopped` would be the last, and free the state machine on this thread.
            match self.host.group(state.group).filter(in_use) {
                Some(shared) => {
                    self.host.unloading.lock().insert(state.group, GroupState::clone(&state));
                    self.reseal_stopped(&shared);
                    self.closing.insert(state.group, (shared, state));
                    return;
                }
                None => return self.stopped(state),
            }
        }
        if let AfterDurable::Quarantined { group, term, vote } = after {
            if let Some(resting) = self.host.quarantined.lock().get_mut(&group) {
                resting.vote = Some((term, vote));
            }
            return;
        }
        if let AfterDurable::Buried(removal, replica) = after {
            let (host, store) = (Arc::clone(&self.host), self.snapshots.store().clone());
            return self.snapshots.spawner.spawn(Box::new(DeleteJob {
                host,
                store,
                removal,
                replica,
                patience: Patience::default(),
            }));
        }
        let snapshots = Arc::clone(&self.snapshots);
        let Some(replica) = self.replica_at(at) else {
            after.abandon();
            return;
        };
        if let AfterDurable::Installed { meta, resets_log: true } = &after
            && replica.seldom.installing == Some(meta.pos.index)
        {
            replica.seldom.installing = None;
            let (shared, items) = (Arc::clone(&replica.shared), vec![ApplyItem::Recover(meta.clone())]);
            self.apply[shared.apply_worker].push(ApplyTask { shared, items });
        }
        let Some(replica) = self.replica_at(at) else { return };
        snapshots.after_durable(replica, after);
        self.activate(at.slot);
    }

    /// If a replica was asked to write its newest words again when it had moved out: nobody would ask again for long.
    fn reseal_stopped(&self, shared: &GroupShared) {
        if shared.take_reasons() & reason::RESEAL != 0 {
            let (host, writer) = (Arc::clone(&self.host), Arc::clone(&self.writer));
            let (reader, group) = (Arc::clone(&self.snapshots.reader), shared.group);
            self.snapshots.housekeeping.spawn(Box::new(ResealJob { host, writer, reader, group }));
        }
    }

    /// A stopped replica may be started again.
    fn stopped(&mut self, state: Box<GroupState>) {
        let mut stopped = self.host.stopped.lock();
        self.host.unloading.lock().remove(&state.group);
        let shared = self.host.groups.write().remove(&state.group);
        let (group, replica) = (state.group, state.bootstrap.replica);
        stopped.insert(group, *state);
        drop(stopped);
        if let Some(shared) = &shared {
            self.reseal_stopped(shared);
        }
        // Maybe the last handle on its state machine: to free gigabytes takes seconds.
        if let Some(shared) = shared.filter(|shared| Arc::strong_count(shared) == 1) {
            self.snapshots.spawner.spawn(Box::new(LetGoJob(Some(shared))));
        }
        self.host.events.tell(HostEvent::Replica { group, replica, what: ReplicaEvent::Stopped });
        self.unloaded(group);
    }

    /// The storage of a stopped replica's state machine is closed.
    pub(crate) fn machine_gone(&mut self, shared: &Arc<GroupShared>) {
        if self.closing.get(&shared.group).is_some_and(|closing| Arc::ptr_eq(&closing.0, shared))
            && let Some((_, state)) = self.closing.remove(&shared.group)
        {
            self.stopped(state);
        }
    }
}

/// Drops what is left of a replica that has stopped.
struct LetGoJob(Option<Arc<GroupShared>>);

impl Job for LetGoJob {
    fn step(&mut self, _budget: usize) -> JobState {
        self.0 = None;
        JobState::Done
    }
}
