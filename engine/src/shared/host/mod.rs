//! The state shared by all threads of a host.

pub mod budgets;
pub mod disk_space;
pub mod fencing;
pub mod health;
pub mod incarnations;
pub mod memory;
pub mod peers;
pub mod registry;
pub mod save_permits;
pub mod send_permits;
pub mod snapshot_stalls;
pub mod stalls;
pub mod transfers;

use crate::config::EngineConfig;
use crate::events::{EventQueue, HostEvent};
use crate::shared::group::GroupShared;
use crate::shared::host::budgets::Budgets;
use crate::shared::host::fencing::PeerStores;
use crate::shared::host::health::Health;
use crate::shared::host::incarnations::Incarnations;
use crate::shared::host::peers::PeerTable;
use crate::shared::host::registry::ReplicaRegistry;
use crate::shared::host::snapshot_stalls::SnapshotStalls;
use crate::shared::host::stalls::Stalls;
use crate::shared::host::transfers::Transfers;
use crate::shared::mailbox::Command;
use crate::shared::mailbox::apply::ApplyInbox;
use crate::shared::mailbox::step::WorkerInbox;
use crate::util::heap_trim::ShrinkSignal;
use crate::util::intern::Interner;
use crate::util::notify::Notifier;
use longboat_io::Clock;
use longboat_raft::GroupId;
use longboat_rsm::RequestError;
use longboat_transport::wire::Starts;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

/// What all threads of a host share.
pub struct HostShared {
    /// Settings.
    pub config: EngineConfig,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// Inboxes of the step workers.
    pub workers: Vec<WorkerInbox>,
    /// Inboxes of the apply workers.
    pub apply: Vec<ApplyInbox>,
    /// What replicas have in common.
    pub interner: Interner,
    /// The replicas on this host, by lifecycle state.
    pub registry: ReplicaRegistry,
    /// The memory and disk budgets.
    pub budgets: Budgets,
    /// Whether the host has failed or is closing.
    pub health: Health,
    /// The stores that other hosts have, and who is not to be believed.
    pub stores: PeerStores,
    /// The openings of the own store.
    pub openings: Incarnations,
    /// Counters.
    pub counters: HostCounters,
    /// The other hosts, and what is silent between them and this one.
    pub peers: PeerTable,
    /// What happens, for a listener.
    pub events: EventQueue,
    /// Snapshots on their way between this host and others.
    pub transfers: Transfers,
    /// State machines that hang.
    pub stalls: Stalls,
    /// What the snapshot pool does with state machines.
    pub snapshot_stalls: SnapshotStalls,
    /// Asks the workers to let go of buffers.
    pub shed: ShrinkSignal,
}

impl HostShared {
    /// How often threads that step or apply were woken. One thread may run several workers.
    pub fn thread_wakes(&self) -> u64 {
        let all = self.workers.iter().map(|w| &w.notifier).chain(self.apply.iter().map(|a| &a.notifier));
        let mut distinct: Vec<&Arc<Notifier>> = Vec::new();
        for notifier in all {
            if !distinct.iter().any(|known| Arc::ptr_eq(known, notifier)) {
                distinct.push(notifier);
            }
        }
        distinct.iter().map(|notifier| notifier.wakes()).sum()
    }

    /// What this host has started so far. What is said of a replica that does not run here is said as of this, read before it was
    /// looked for: what moves in later counts itself later.
    pub(crate) fn starts(&self) -> Starts {
        Starts { incarnation: self.config.incarnation, count: self.peers.starts() }
    }

    /// The group's replica on this host.
    pub fn group(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.registry.get(group)
    }

    /// Leaves a command with a worker, or, if the workers are gone, lets go of it: what waits for it is told so.
    pub fn command(&self, worker: usize, command: Command) {
        self.workers[worker].command(command);
    }

    /// The host's threads have ended, and so have the jobs of its pool: what is left of its replicas is let go of, their
    /// state machines with their storage above all, so that this process can open them again. Threads that end may leave
    /// things undone, and the replicas and the host hold each other.
    pub fn release_replicas(&self) {
        for shared in self.registry.take_running() {
            shared.close(RequestError::Stopped);
            if let Some(inbox) = shared.inbox.take() {
                inbox.fail(&RequestError::Stopped);
            }
            // One that is locked is in the hands of a thread that hangs, and goes with it.
            if let Some(locked) = shared.machine.try_lock() {
                shared.release_machine(locked);
            }
        }
        self.apply.iter().for_each(ApplyInbox::clear);
        self.registry.abandon_removals();
    }

    /// No worker runs a round any more.
    pub fn close_mailboxes(&self) {
        self.workers.iter().for_each(WorkerInbox::close);
    }

    /// The log store failed: no message that depends on it leaves, requests end, nothing is retried.
    pub fn fail(&self, reason: &str) {
        if !self.health.fail(reason) {
            return;
        }
        tracing::error!(reason, "log store failed; the host has stopped serving");
        self.events.emit(HostEvent::LogFailed(reason.to_owned()));
        self.wake_workers();
        self.registry.abandon_removals();
    }

    /// Wakes every step worker.
    pub(crate) fn wake_workers(&self) {
        self.workers.iter().for_each(|worker| worker.notifier.notify());
    }
}

impl std::fmt::Debug for HostShared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("HostShared").field("host", &self.config.host).finish_non_exhaustive()
    }
}

/// Counters of a host.
#[derive(Debug, Default)]
pub struct HostCounters {
    /// Messages for groups or replicas that are not here, or from hosts that do not hold their sender.
    pub dropped_unknown: AtomicU64,
    /// Messages of another epoch of their group.
    pub dropped_epoch: AtomicU64,
    /// Messages of members whose hosts lost the stores that they spoke from.
    pub dropped_fenced: AtomicU64,
    /// Frames of hosts that have not shown yet that their store has all that it had.
    pub dropped_doubted: AtomicU64,
    /// Frames that were malformed.
    pub bad_frames: AtomicU64,
    /// Frames that were dropped because a worker had too much waiting.
    pub dropped_full: AtomicU64,
    /// Replicas stopped because of a contradiction in what they were told.
    pub violations: AtomicU64,
    /// Replicas stopped because their state machine failed.
    pub machine_failures: AtomicU64,
}
