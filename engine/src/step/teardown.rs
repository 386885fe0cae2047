//! Finishes the stop of a replica that has left the table, and removes its data on request.
//!
//! Invariants:
//! - A replica can be restarted only when its last batch is durable and its state machine has closed its storage.
//! - A tombstone is written only for a fully stopped replica, and the group cannot start again until its files are
//!   deleted.
//! - Files are deleted only after the tombstone is durable, so no record that survives a crash refers to a missing
//!   file.
//! - The storage of a child that never started is deleted before its parent's tombstone, since only the parent names
//!   it.

use crate::events::{HostEvent, ReplicaEvent};
use crate::group::admin::Reply;
use crate::group::{GroupShared, reason};
use crate::log::pipeline::AfterDurable;
use crate::log::rewrite::RewriteJob;
use crate::replica::context::StepContext;
use crate::state::HostShared;
use ahash::AHashMap;
use longboat_io::{Job, JobState};
use longboat_logdb::{GroupState, Record, Update};
use longboat_raft::{GroupId, ReplicaId};
use longboat_rsm::{MachineKind, RequestError};
use std::sync::Arc;

/// The stops and removals in progress on one step worker.
#[derive(Default)]
pub(super) struct Teardown {
    /// Stopped replicas whose state machine still has its storage open.
    unloading: AHashMap<GroupId, (Arc<GroupShared>, Box<GroupState>)>,
    /// Removal requests that wait for their replica to stop.
    removals: AHashMap<GroupId, Vec<Reply<()>>>,
}

impl Teardown {
    pub(super) fn shrink(&mut self) {
        self.unloading.shrink_to_fit();
        self.removals.shrink_to_fit();
    }

    /// Continues a stop whose last batch is durable.
    pub(super) fn stop_durable(&mut self, cx: &mut StepContext, state: Box<GroupState>) {
        // Keep the handle only if the storage is still open. Otherwise it would become the last handle during
        // `finish_stop`, and drop the state machine on this thread.
        let Some(shared) = cx.io.host.group(state.group).filter(|s| s.machine.holds_storage()) else {
            return self.finish_stop(cx, *state);
        };
        cx.io.host.registry.begin_unloading(GroupState::clone(&state));
        rewrite_if_requested(cx, &shared);
        self.unloading.insert(state.group, (shared, state));
    }

    /// Continues a stop whose state machine has closed its storage.
    pub(super) fn storage_closed(&mut self, cx: &mut StepContext, shared: &Arc<GroupShared>) {
        if self.unloading.get(&shared.group).is_some_and(|(unloading, _)| Arc::ptr_eq(unloading, shared))
            && let Some((_, state)) = self.unloading.remove(&shared.group)
        {
            self.finish_stop(cx, *state);
        }
    }

    fn finish_stop(&mut self, cx: &mut StepContext, state: GroupState) {
        let (group, replica, epoch) = (state.group, state.bootstrap.replica, state.bootstrap.epoch);
        if let Some(shared) = cx.io.host.registry.finish_stop(state) {
            rewrite_if_requested(cx, &shared);
            if Arc::strong_count(&shared) == 1 {
                cx.io.spawner.spawn(Box::new(DropJob(Some(shared))));
            }
        }
        cx.io.host.events.emit(HostEvent::Replica { group, replica, what: ReplicaEvent::Stopped });
        // Retry a pending deletion of the replica, which was refused earlier if its state machine was stalled.
        let host = &cx.io.host;
        let is_deleted =
            host.factories.record_of(group, replica).is_some_and(|managed| managed.deleting == Some(epoch));
        if let Some(hooks) = host.hooks.get().filter(|_| is_deleted && !self.removals.contains_key(&group)) {
            hooks.replica_removed(group, replica, epoch);
        }
        self.run_removals(cx, group);
    }

    /// Removes a group's data, now or as soon as its replica has stopped.
    pub(super) fn remove_data(&mut self, cx: &mut StepContext, group: GroupId, mut reply: Reply<()>) {
        match cx.io.host.group(group) {
            // The replica was restarted since the request was made.
            Some(shared) if !shared.is_stopping() => reply.resolve(Err(RequestError::StillRunning(group))),
            Some(_) => {
                self.removals.entry(group).or_default().push(reply);
                self.refuse_if_stalled(&cx.io.host, group);
            }
            None => remove(cx, group, reply),
        }
    }

    /// Fails the waiting removals if the state machine has stalled, since it may never close its storage.
    pub(super) fn refuse_if_stalled(&mut self, host: &HostShared, group: GroupId) {
        if host
            .group(group)
            .is_some_and(|shared| shared.machine.kind() == MachineKind::OnDisk && host.is_stalled(&shared))
        {
            for mut reply in self.removals.remove(&group).unwrap_or_default() {
                reply.resolve(Err(RequestError::MachineStalled(group)));
            }
        }
    }

    /// Runs the removals that waited for the group's replica to stop.
    pub(super) fn run_removals(&mut self, cx: &mut StepContext, group: GroupId) {
        for reply in self.removals.remove(&group).unwrap_or_default() {
            remove(cx, group, reply);
        }
    }
}

fn remove(cx: &mut StepContext, group: GroupId, reply: Reply<()>) {
    let host = &cx.io.host;
    let parent = host.has_unstarted().then(|| host.registry.stored(group).zip(host.splits.runner())).flatten();
    match (host.registry.begin_removal(group, reply), parent) {
        (Some((_, reply)), Some((parent, runner))) => runner.abandon_children(parent, reply),
        (Some((replica, reply)), None) => write_tombstone(cx, group, replica, reply),
        (None, _) => {}
    }
}

pub(super) fn write_tombstone(cx: &mut StepContext, group: GroupId, replica: ReplicaId, reply: Reply<()>) {
    cx.io.host.forget_last_contact(group);
    cx.pipeline.push(Update { group, record: Some(Box::new(Record::Removed { replica })), ..Update::default() });
    cx.pipeline.after_durable(AfterDurable::Tombstoned { group, replica, reply });
}

/// Serves a rewrite request that arrived after the replica left the table. The log store would not repeat it soon.
fn rewrite_if_requested(cx: &StepContext, shared: &GroupShared) {
    if shared.take_reasons() & reason::REWRITE != 0 {
        let (host, writer) = (Arc::clone(&shared.host), Arc::clone(cx.pipeline.writer()));
        let (reader, group) = (Arc::clone(&cx.io.reader), shared.group);
        cx.io.housekeeping.spawn(Box::new(RewriteJob { host, writer, reader, group }));
    }
}

/// Drops the last handle of a replica on the pool: freeing a large state machine takes seconds.
struct DropJob(Option<Arc<GroupShared>>);

impl Job for DropJob {
    fn step(&mut self, _budget: usize) -> JobState {
        self.0 = None;
        JobState::Done
    }
}
