//! Detects state machines that stall on the snapshot pool while saving, recovering or streaming.
//!
//! Every job that calls a state machine is registered and checked periodically. A job is *stalled* if user code makes
//! no progress (a read, a write or a return) for `snapshot_stall`. It then keeps its thread but releases its save or
//! send permit, and the pool continues with a spare thread if one is left.
//!
//! Without spares, stalled jobs occupy the pool's own threads. Once they occupy all threads, user requests are refused
//! and automatic saves wait, so that no group blocks on a save that cannot run.

use crate::events::{HostEvent, ReplicaEvent};
use crate::group::GroupShared;
use crate::mailbox::apply_queue::ReplicaKey;
use crate::state::HostShared;
use crate::state::snapshots::save_permits::SaveSlot;
use crate::state::snapshots::send_permits::SendPermit;
use crate::state::stalls::StalledMachine;
use longboat_io::{Job, JobState, Progress, Replaced, Spawner};
use longboat_raft::Time;
use parking_lot::Mutex;
use std::sync::Arc;

/// The permit to release if a job stalls.
pub(crate) enum HeldPermit {
    Nothing,
    Save(Arc<SaveSlot>),
    Send(Arc<SendPermit>),
}

/// The last observation of a call.
#[derive(Default)]
struct Seen {
    /// The call's progress mark in user code, and when that mark was first seen.
    at: Option<(u64, Time)>,
    /// Set once a stall is reported. The value says whether a spare thread has taken over the stalled thread's other
    /// work.
    told: Option<bool>,
    /// The job has ended, and emits no more events.
    ended: bool,
}

/// A job that calls a state machine.
struct WatchedCall {
    who: ReplicaKey,
    progress: Arc<Progress>,
    place: HeldPermit,
    seen: Mutex<Seen>,
}

/// The jobs of a host's snapshot pool that call state machines.
#[derive(Default)]
pub struct SnapshotStalls(Mutex<Vec<Arc<WatchedCall>>>);

impl WatchedCall {
    fn emit(&self, host: &HostShared, what: ReplicaEvent) {
        let (group, replica) = (self.who.group, self.who.replica);
        host.events.emit(HostEvent::Replica { group, replica, what });
    }

    /// Records that the call has resumed or ended.
    fn returned(&self, host: &HostShared, ended: bool) {
        // Events are emitted under the lock, to keep them in order.
        let mut seen = self.seen.lock();
        seen.ended = ended;
        if seen.told.take().is_some() {
            tracing::info!(group = %self.who.group, replica = %self.who.replica, "state machine resumed its snapshot operation");
            self.emit(host, ReplicaEvent::SnapshotResumed);
        }
    }

    /// The time of the call's last progress, if the call is in user code.
    fn since(&self, now: Time) -> Option<Time> {
        let mut seen = self.seen.lock();
        let Some(place) = self.progress.place() else {
            seen.at = None;
            return None;
        };
        match seen.at {
            Some((before, since)) if before == place => Some(since),
            _ => {
                seen.at = Some((place, now));
                None
            }
        }
    }

    /// Handles a stall.
    fn stalled(&self, host: &HostShared, spawner: &dyn Spawner) {
        let isolated = match spawner.replace(&self.progress) {
            Replaced::Ended => return,
            Replaced::Yes => true,
            Replaced::NoSpare => false,
        };
        let mut seen = self.seen.lock();
        if seen.ended || seen.told.replace(isolated) == Some(isolated) {
            return;
        }
        tracing::warn!(group = %self.who.group, replica = %self.who.replica, isolated, "state machine stalled in a snapshot operation");
        self.emit(host, ReplicaEvent::SnapshotStalled { isolated });
        drop(seen);
        host.notify_stalled(self.who.group);
        match &self.place {
            HeldPermit::Save(turn) => turn.end(),
            HeldPermit::Send(place) => place.leave(),
            HeldPermit::Nothing => {}
        }
    }
}

impl SnapshotStalls {
    /// Whether a job of this replica was reported as stalled.
    pub(crate) fn is_stalled(&self, who: ReplicaKey) -> bool {
        self.0.lock().iter().any(|call| call.who == who && call.seen.lock().told.is_some())
    }

    /// The currently stalled state machines.
    pub fn list(&self) -> Vec<StalledMachine> {
        let stalled = |call: &Arc<WatchedCall>| {
            let seen = call.seen.lock();
            let (ReplicaKey { group, replica, .. }, since, isolated) = (call.who, seen.at?.1, seen.told?);
            Some(StalledMachine { group, replica, since, isolated, in_snapshot: true })
        };
        self.0.lock().iter().filter_map(stalled).collect()
    }

    /// Checks the pool for stalls.
    pub(crate) fn check(&self, host: &HostShared, spawner: &dyn Spawner, now: Time) {
        // Cloned to release the lock: reporting one job may end another.
        let calls = self.0.lock().clone();
        for call in calls {
            match call.since(now) {
                None => {
                    let told = call.seen.lock().told.is_some();
                    if told {
                        call.returned(host, false);
                    }
                }
                Some(since) if now.nanos_since(since) >= host.config.snapshot_stall_nanos => {
                    call.stalled(host, spawner)
                }
                Some(_) => {}
            }
        }
    }

    /// Wraps a job so that its calls of the replica's state machine are watched.
    pub(crate) fn watch(&self, shared: &Arc<GroupShared>, place: HeldPermit, job: impl Job) -> Box<dyn Job> {
        let progress = Arc::clone(job.progress().expect("a watched job reports progress"));
        let call = Arc::new(WatchedCall { who: ReplicaKey::of(shared), progress, place, seen: Mutex::default() });
        self.0.lock().push(Arc::clone(&call));
        let registered = Registered { call, shared: Arc::clone(shared) };
        Box::new(Watched { job, _registered: registered })
    }
}

struct Watched<J> {
    job: J,
    /// Dropped last, so that the job's outcome is reported before the resume event.
    _registered: Registered,
}

impl<J: Job> Job for Watched<J> {
    fn step(&mut self, budget: usize) -> JobState {
        self.job.step(budget)
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        self.job.progress()
    }
}

struct Registered {
    call: Arc<WatchedCall>,
    shared: Arc<GroupShared>,
}

impl Drop for Registered {
    fn drop(&mut self) {
        let host = &self.shared.host;
        host.snapshot_stalls.0.lock().retain(|call| !Arc::ptr_eq(call, &self.call));
        self.call.returned(host, true);
    }
}

impl std::fmt::Debug for SnapshotStalls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotStalls").field("stalled", &self.list()).finish_non_exhaustive()
    }
}
