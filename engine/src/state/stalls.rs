//! Detects state machines that stall on an apply worker. See [`super::snapshots::stalls`] for the snapshot pool.
//!
//! The apply queues are checked periodically. A call that lasts for `apply_stall` is *stalled*: its group keeps the
//! thread, and the worker moves to a spare one (see `mailbox::apply_queue`). Without a spare, the worker's
//! other groups wait until some call returns. Restarting or removing a stopped replica whose state machine is stalled
//! fails instead of waiting.
//!
//! This module only decides; the driver of the workers manages the threads.

use crate::config::APPLY_SPARES_MAX;
use crate::events::{HostEvent, ReplicaEvent};
use crate::group::GroupShared;
use crate::mailbox::Command;
use crate::mailbox::apply::ApplyInbox;
use crate::mailbox::apply_queue::{Call, ReplicaKey};
use crate::state::HostShared;
use longboat_raft::{GroupId, ReplicaId, Time};
use parking_lot::Mutex;
use std::sync::Arc;

/// A stalled state machine call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stalled {
    pub(crate) call: Call,
}

impl Stalled {
    /// The group and replica of the call.
    pub fn of(&self) -> (GroupId, ReplicaId) {
        (self.call.who.group, self.call.who.replica)
    }
}

/// A stalled state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StalledMachine {
    /// Its group.
    pub group: GroupId,
    /// Its replica.
    pub replica: ReplicaId,
    /// When the call was first observed.
    pub since: Time,
    /// Whether the stall is isolated: the worker's other groups continue on a spare thread. If no spare is left, they
    /// wait.
    pub others_go_on: bool,
    /// It stalled while saving, recovering or streaming, which affects only other snapshot jobs.
    pub in_snapshot: bool,
}

/// A host's stalled state machines, oldest first. Each incarnation of a replica has its own entry and spare thread.
#[derive(Debug, Default)]
pub struct Stalls(Mutex<Vec<(ReplicaKey, StalledMachine)>>);

impl Stalls {
    /// The currently stalled state machines.
    pub fn list(&self) -> Vec<StalledMachine> {
        self.0.lock().iter().map(|s| s.1).collect()
    }

    /// Reports a stall, and claims a spare thread for the worker's other groups if one is left.
    fn takes_spare(&self, host: &HostShared, stalled: &Stalled, since: Time) -> bool {
        let ((group, replica), who) = (stalled.of(), stalled.call.who);
        let mut all = self.0.lock();
        let others_go_on = all.iter().filter(|s| s.1.others_go_on).count() < APPLY_SPARES_MAX;
        let known = all.iter_mut().find(|s| s.0 == who).map(|s| &mut s.1);
        if known.as_ref().is_some_and(|known| known.others_go_on == others_go_on) {
            return others_go_on;
        }
        match known {
            Some(known) => known.others_go_on = others_go_on,
            None => all.push((who, StalledMachine { group, replica, since, others_go_on, in_snapshot: false })),
        }
        drop(all);
        tracing::warn!(%group, %replica, others_go_on, "state machine stalled");
        host.events.emit(HostEvent::Replica { group, replica, what: ReplicaEvent::MachineStalled { others_go_on } });
        host.notify_stalled(group);
        host.machine_stalled(who, true);
        others_go_on
    }

    /// Records that the call has returned and the group has no immediate work.
    pub(crate) fn returned(&self, host: &HostShared, who: ReplicaKey) {
        let ReplicaKey { group, replica, .. } = who;
        let before = {
            let mut all = self.0.lock();
            let before = all.len();
            all.retain(|s| s.0 != who);
            before > all.len()
        };
        if before {
            tracing::info!(%group, %replica, "state machine resumed");
            host.machine_stalled(who, false);
            host.events.emit(HostEvent::Replica { group, replica, what: ReplicaEvent::MachineReturned });
        }
    }

    /// Records that the call returned before its worker was replaced, or that no thread could be spawned.
    pub(crate) fn not_replaced(&self, host: &HostShared, stalled: &Stalled) {
        self.returned(host, stalled.call.who);
    }

    /// Whether the call's worker waits for it, for lack of a spare.
    fn is_waited_for(&self, who: ReplicaKey) -> bool {
        self.0.lock().iter().any(|s| s.0 == who && !s.1.others_go_on)
    }
}

impl HostShared {
    pub(crate) fn is_stalled(&self, shared: &Arc<GroupShared>) -> bool {
        let who = ReplicaKey::of(shared);
        self.stalls.0.lock().iter().any(|s| s.0 == who) || self.snapshot_stalls.is_stalled(who)
    }

    /// Notifies the group's worker, so that no request waits for a stalled replica to stop.
    pub(crate) fn notify_stalled(&self, group: GroupId) {
        self.command(GroupShared::worker_for(self, group), Command::MachineHangs(group));
    }

    /// Tells the replica whether its applies are stalled, so that another member can lead meanwhile.
    fn machine_stalled(&self, who: ReplicaKey, is_stalled: bool) {
        if let Some(shared) = self.group(who.group).filter(|shared| ReplicaKey::of(shared) == who) {
            self.command(GroupShared::worker_for(self, who.group), Command::MachineStalled(shared, is_stalled));
        }
    }
}

/// Detects stalled calls.
#[derive(Debug)]
pub struct StallWatch {
    host: Arc<HostShared>,
    /// Each apply worker's last observed call, and when it was first seen.
    seen: Vec<Option<(Stalled, Time)>>,
}

impl StallWatch {
    /// A watch over all apply workers of the host.
    pub fn new(host: &Arc<HostShared>) -> Self {
        Self { host: Arc::clone(host), seen: vec![None; host.mailboxes.all_apply().len()] }
    }

    /// Returns the apply workers to replace: those in one call for `apply_stall`, while spares last.
    pub fn look(&mut self, now: Time) -> Vec<(usize, Stalled)> {
        let host = Arc::clone(&self.host);
        let mut stalled = Vec::new();
        for (at, (inbox, seen)) in host.mailboxes.all_apply().iter().zip(&mut self.seen).enumerate() {
            let call = inbox.call();
            if let Some((before, _)) = seen.filter(|&(before, _)| call != Some(before)) {
                // A replaced worker reports its own return.
                if host.stalls.is_waited_for(before.call.who) {
                    host.stalls.returned(&host, before.call.who);
                }
                *seen = None;
            }
            let Some(call) = call else { continue };
            let (_, since) = *seen.get_or_insert((call, now));
            if now.nanos_since(since) >= host.config.apply_stall_nanos && host.stalls.takes_spare(&host, &call, since) {
                stalled.push((at, call));
            }
        }
        stalled
    }
}

impl ApplyInbox {
    /// The call that the worker is in, if it is in one.
    pub fn call(&self) -> Option<Stalled> {
        self.current().map(|call| Stalled { call })
    }
}
