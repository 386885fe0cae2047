//! Detects state machines that stall on an apply worker. See [`super::snapshots::stalls`] for the snapshot pool.
//!
//! The apply queues are checked periodically. A call that lasts for `apply_stall` is *stalled*: its group keeps the
//! thread, and the worker moves to a spare thread (see `mailbox::apply_queue`). Without a spare, the worker's other
//! groups wait until some call returns. Restarting or removing a stopped replica whose state machine is stalled fails
//! instead of waiting.
//!
//! A lookup cannot be preempted either, and a scan may take seconds. So a worker also moves to a spare thread during a
//! *long lookup*, but after only milliseconds. Nothing is reported unless the lookup goes on to stall. A side lookup
//! (see `mailbox::apply_queue`) delays no other work, so it is reported as stalled only much later.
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
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;

/// The duration from which a lookup is long.
pub(crate) const LONG_LOOKUP_NANOS: u64 = 6_000_000;
/// The most long lookups that have a thread to themselves.
const LONG_LOOKUPS_MAX: usize = 16;

/// A side lookup has stalled after this many times `apply_stall`.
const SIDE_LOOKUP_PATIENCE: u64 = 60;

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
    /// The state machine's group.
    pub group: GroupId,
    /// The state machine's replica.
    pub replica: ReplicaId,
    /// When the call was first observed.
    pub since: Time,
    /// Whether the stall is isolated: the worker's other groups continue on a spare thread. If no spare is left, they
    /// wait.
    pub isolated: bool,
    /// Whether the state machine stalled while saving, recovering or streaming. Such a stall affects only other
    /// snapshot jobs.
    pub in_snapshot: bool,
}

/// A host's stalled state machines, oldest first. Each start of a replica has its own entry and spare thread.
#[derive(Debug, Default)]
pub struct Stalls {
    stalled: Mutex<Vec<(ReplicaKey, StalledMachine)>>,
    /// The long lookups, each with the start of its current task. Locked while a lookup is reported as stalled or
    /// returns.
    long_lookups: Mutex<Vec<(ReplicaKey, Time)>>,
    /// A lookup has begun since the last check.
    has_lookups: AtomicBool,
    watchdog: OnceLock<Thread>,
}

impl Stalls {
    /// The currently stalled state machines.
    pub fn list(&self) -> Vec<StalledMachine> {
        self.stalled.lock().iter().map(|s| s.1).collect()
    }

    /// Whether any call has stalled, or has a thread to itself.
    pub(crate) fn has_any(&self) -> bool {
        // A long lookup moves from `long_lookups` to `stalled`, so check the lists in that order. Use `try_lock`,
        // because workers call this in each round and must not wait while a stall is being logged.
        let has_long_lookups = self.long_lookups.try_lock().is_none_or(|lookups| !lookups.is_empty());
        has_long_lookups || !self.stalled.lock().is_empty()
    }

    /// Makes [`Stalls::watch_lookups`] unpark the calling thread.
    pub(crate) fn attach_watchdog(&self) {
        self.watchdog.get_or_init(std::thread::current);
    }

    /// Called before each lookup. The watchdog checks often only while there are lookups, so an idle host is not woken.
    pub(crate) fn watch_lookups(&self) {
        if !self.has_lookups.load(Ordering::Relaxed) && !self.has_lookups.swap(true, Ordering::SeqCst) {
            self.watchdog.get().into_iter().for_each(Thread::unpark);
        }
    }

    /// Claims a thread for a long lookup, if one is left.
    fn takes_thread(&self, who: ReplicaKey, since: Time) -> bool {
        let mut lookups = self.long_lookups.lock();
        let is_free = lookups.len() < LONG_LOOKUPS_MAX && lookups.iter().all(|lookup| lookup.0 != who);
        lookups.extend(is_free.then_some((who, since)));
        is_free
    }

    /// Records that the thread of a long lookup begins another task of its group.
    pub(crate) fn progressed(&self, who: ReplicaKey, now: Time) {
        self.long_lookups.lock().iter_mut().filter(|lookup| lookup.0 == who).for_each(|lookup| lookup.1 = now);
    }

    /// Reports the long lookups that have stalled.
    fn review_lookups(&self, host: &HostShared, now: Time) {
        let has_stalled = |lookup: &mut (ReplicaKey, Time)| now.nanos_since(lookup.1) >= host.config.apply_stall_nanos;
        for (who, since) in self.long_lookups.lock().extract_if(.., has_stalled) {
            self.report(host, who, since, true);
        }
    }

    /// Reports a stall, and claims a spare thread for the worker's other groups if one is left.
    fn takes_spare(&self, host: &HostShared, stalled: &Stalled, since: Time) -> bool {
        let isolated = self.stalled.lock().iter().filter(|s| s.1.isolated).count() < APPLY_SPARES_MAX;
        self.report(host, stalled.call.who, since, isolated);
        isolated
    }

    fn report(&self, host: &HostShared, who: ReplicaKey, since: Time, isolated: bool) {
        let ReplicaKey { group, replica, .. } = who;
        let mut all = self.stalled.lock();
        let known = all.iter_mut().find(|s| s.0 == who).map(|s| &mut s.1);
        if known.as_ref().is_some_and(|known| known.isolated == isolated) {
            return;
        }
        match known {
            Some(known) => known.isolated = isolated,
            None => all.push((who, StalledMachine { group, replica, since, isolated, in_snapshot: false })),
        }
        drop(all);
        tracing::warn!(%group, %replica, isolated, "state machine stalled");
        host.events.emit(HostEvent::Replica { group, replica, what: ReplicaEvent::MachineStalled { isolated } });
        host.notify_stalled(group);
        host.machine_stalled(who, true);
    }

    /// Records that the call has returned and the group has no immediate work.
    pub(crate) fn returned(&self, host: &HostShared, who: ReplicaKey) {
        let ReplicaKey { group, replica, .. } = who;
        self.long_lookups.lock().retain(|lookup| lookup.0 != who);
        let before = {
            let mut all = self.stalled.lock();
            let before = all.len();
            all.retain(|s| s.0 != who);
            before > all.len()
        };
        if before {
            tracing::info!(%group, %replica, "state machine resumed");
            host.machine_stalled(who, false);
            host.events.emit(HostEvent::Replica { group, replica, what: ReplicaEvent::MachineResumed });
        }
    }

    /// Records that the call returned before its worker was replaced, or that no thread could be spawned.
    pub(crate) fn not_replaced(&self, host: &HostShared, stalled: &Stalled) {
        if !stalled.call.can_step_aside {
            self.returned(host, stalled.call.who);
        }
    }

    /// Whether the stalled call still blocks its worker, because no spare thread is left.
    fn is_waited_for(&self, who: ReplicaKey) -> bool {
        self.stalled.lock().iter().any(|s| s.0 == who && !s.1.isolated)
    }
}

impl HostShared {
    pub(crate) fn is_stalled(&self, shared: &Arc<GroupShared>) -> bool {
        let who = ReplicaKey::of(shared);
        self.stalls.stalled.lock().iter().any(|s| s.0 == who) || self.snapshot_stalls.is_stalled(who)
    }

    /// Notifies the group's worker, so that no request waits for a stalled replica to stop.
    pub(crate) fn notify_stalled(&self, group: GroupId) {
        self.command(GroupShared::worker_for(self, group), Command::RefuseStopWaiters(group));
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
    side_lookups: Vec<SideLookup>,
}

#[derive(Debug)]
struct SideLookup {
    worker: usize,
    call: Call,
    since: Time,
    is_reported: bool,
}

impl StallWatch {
    /// A watch over all apply workers of the host.
    pub fn new(host: &Arc<HostShared>) -> Self {
        Self { host: Arc::clone(host), seen: vec![None; host.mailboxes.all_apply().len()], side_lookups: Vec::new() }
    }

    /// Whether a lookup has begun since the last call or may become long, so that the next check is due soon.
    pub(crate) fn is_watching_lookups(&self) -> bool {
        let may_be_long = |(stalled, _): &(Stalled, Time)| stalled.call.has_lookup;
        self.host.stalls.has_lookups.swap(false, Ordering::SeqCst) || self.seen.iter().flatten().any(may_be_long)
    }

    /// Returns the apply workers to replace, while spare threads last. A worker is replaced if one call has lasted for
    /// `apply_stall`, or if it is in a long lookup.
    pub fn look(&mut self, now: Time) -> Vec<(usize, Stalled)> {
        let host = Arc::clone(&self.host);
        host.stalls.review_lookups(&host, now);
        self.review_side_lookups(now);
        let mut stalled = Vec::new();
        for (at, (inbox, seen)) in host.mailboxes.all_apply().iter().zip(&mut self.seen).enumerate() {
            let call = inbox.call();
            if let Some((before, _)) = seen.filter(|&(before, _)| call != Some(before)) {
                // A runner that was replaced reports the end of its own stall. Only a stall without a spare thread is
                // ended here.
                if host.stalls.is_waited_for(before.call.who) {
                    host.stalls.returned(&host, before.call.who);
                }
                *seen = None;
            }
            let Some(call) = call else { continue };
            let (_, since) = *seen.get_or_insert((call, now));
            let is_replaced = match now.nanos_since(since) {
                nanos if call.call.can_step_aside => {
                    let lookup = SideLookup { worker: at, call: call.call, since, is_reported: false };
                    self.side_lookups.extend((nanos >= LONG_LOOKUP_NANOS).then_some(lookup));
                    nanos >= LONG_LOOKUP_NANOS
                }
                nanos if nanos >= host.config.apply_stall_nanos => host.stalls.takes_spare(&host, &call, since),
                nanos => {
                    nanos >= LONG_LOOKUP_NANOS && call.call.has_lookup && host.stalls.takes_thread(call.call.who, since)
                }
            };
            if is_replaced {
                stalled.push((at, call));
            }
        }
        stalled
    }

    fn review_side_lookups(&mut self, now: Time) {
        let host = &self.host;
        self.side_lookups.retain_mut(|lookup| {
            let is_running = host.mailboxes.apply(lookup.worker).queue.has_side_lookup(lookup.call);
            if is_running && now.nanos_since(lookup.since) >= SIDE_LOOKUP_PATIENCE * host.config.apply_stall_nanos {
                host.stalls.report(host, lookup.call.who, lookup.since, true);
                lookup.is_reported = true;
            } else if lookup.is_reported {
                host.stalls.returned(host, lookup.call.who);
            }
            is_running
        });
    }
}

impl ApplyInbox {
    /// The state machine call that the apply worker is executing, if any.
    pub fn call(&self) -> Option<Stalled> {
        self.current().map(|call| Stalled { call })
    }
}
