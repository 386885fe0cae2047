//! The end of a replica: it is told that it was removed and stops, and its data goes when somebody asks for that.
//!
//! Invariants: a tombstone is made only of a group that is unloaded, and the group can't be started under that id from the
//! moment at which the tombstone is on its way, nor under another one before its files are gone, so that the tombstone is
//! written before whatever comes after it; files go when the tombstone is durable, so that nothing that a crash leaves names
//! files that are gone.

use crate::events::ReplicaEvent;
use crate::shared::group::HostShared;
use crate::shared::group::admin::Reply;
use crate::snapshot::AfterDurable;
use crate::step::StepWorker;
use crate::util::backoff::Patience;
use crate::util::ready::SlotRef;
use longboat_io::{Job, JobState};
use longboat_logdb::{GroupState, Record, Update};
use longboat_raft::{GroupId, ReplicaId, Time};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{MachineKind, RequestError};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Somebody waits until a group's data is gone.
#[derive(Debug)]
pub struct Removal {
    pub(crate) group: GroupId,
    pub(crate) reply: Reply<()>,
}

impl StepWorker {
    /// A replica that was told that it is gone for good stops; what waits there is told so.
    pub(crate) fn stop_if_removed(&mut self, now: Time, slot: u32) {
        let replica = self.replica(slot);
        let Some(change) = replica.seldom.removed else { return };
        let shared = Arc::clone(&replica.shared);
        tracing::info!(group = %shared.group, replica = %shared.replica, %change, "replica was removed from its group and stops");
        shared.stopping.store(true, Ordering::SeqCst);
        self.stop(now, slot, &RequestError::Removed, &RequestError::Removed);
        shared.tell(|| ReplicaEvent::Removed { change });
    }

    /// A group's data is to go: now if it is unloaded, else once it is.
    pub(crate) fn remove_data(&mut self, group: GroupId, reply: Reply<()>) {
        let removal = Removal { group, reply };
        // Still loaded, if only because its last words are not durable yet.
        match self.host.group(group) {
            // The one that was meant has stopped, and this is its next life: nobody asked for that to go.
            Some(shared) if !shared.stopping.load(Ordering::SeqCst) => {
                let mut reply = removal.reply;
                reply.resolve(Err(RequestError::StillRunning(group)));
            }
            Some(_) => {
                self.removals.entry(group).or_default().push(removal);
                self.refuse_removals(group);
            }
            None => self.bury(removal),
        }
    }

    /// A replica is unloaded when its storage is closed. With a state machine that hangs nobody knows when that will be: whoever
    /// waits for it is told so.
    pub(crate) fn refuse_removals(&mut self, group: GroupId) {
        let shared = self.host.group(group).filter(|s| s.kind == MachineKind::OnDisk);
        if shared.is_some_and(|s| self.host.hangs(&s)) {
            for mut removal in self.removals.remove(&group).unwrap_or_default() {
                removal.reply.resolve(Err(RequestError::MachineHangs(group)));
            }
        }
    }

    /// The group is unloaded: who waits for that has its turn.
    pub(crate) fn unloaded(&mut self, group: GroupId) {
        for removal in self.removals.remove(&group).unwrap_or_default() {
            self.bury(removal);
        }
    }

    fn bury(&mut self, mut removal: Removal) {
        let group = removal.group;
        let replica = {
            let mut stopped = self.host.stopped.lock();
            // Two were asked for while it was still loaded: the second waits for the first.
            if let Some(waiting) = self.host.burying.lock().get_mut(&group) {
                return waiting.push(removal.reply);
            }
            let Some(state) = stopped.get_mut(&group).filter(|s| !s.removed) else {
                // It was started again meanwhile, or somebody else has removed it.
                let running = self.host.groups.read().contains_key(&group);
                let error = if running { RequestError::StillRunning(group) } else { RequestError::NotHere(group) };
                return removal.reply.resolve(Err(error));
            };
            let mut bootstrap = std::mem::take(&mut state.bootstrap);
            let replica = bootstrap.replica;
            bootstrap.gone.insert(replica);
            bootstrap.membership = Default::default();
            // The tombstone leaves with this round's batch, and a start's bootstrap record leaves at once: it would be overtaken.
            self.host.burying.lock().insert(group, Vec::new());
            // From here on nobody starts it, and nobody writes its words again.
            *state = GroupState { group, bootstrap, removed: true, ..GroupState::default() };
            replica
        };
        let record = Some(Box::new(Record::Removed { replica }));
        self.push_update(Update { group, record, ..Update::default() });
        let nowhere = SlotRef { slot: u32::MAX, generation: 0 };
        self.open.after.push((nowhere, AfterDurable::Buried(removal, replica)));
    }
}

/// Deletes the files of a replica whose tombstone is durable.
pub(crate) struct DeleteJob {
    pub(crate) host: Arc<HostShared>,
    pub(crate) store: SnapshotStore,
    pub(crate) removal: Removal,
    pub(crate) replica: ReplicaId,
    pub(crate) patience: Patience,
}

impl Job for DeleteJob {
    fn step(&mut self, _budget: usize) -> JobState {
        let (group, replica, now) = (self.removal.group, self.replica, self.host.clock.now());
        if self.patience.waits(now) {
            return JobState::Blocked;
        }
        if let Err(error) = self.store.remove_replica(group, replica) {
            if self.patience.fails(now) {
                return JobState::Blocked;
            }
            // Left for the next start, which removes what no record names.
            tracing::warn!(%group, %replica, %error, "files of a removed replica were not deleted");
        }
        // Before the answer: whoever has it may start the group under another id.
        let waiting = self.host.burying.lock().remove(&group).unwrap_or_default();
        self.removal.reply.resolve(Ok(()));
        waiting.into_iter().for_each(|mut reply| reply.resolve(Ok(())));
        JobState::Done
    }
}
