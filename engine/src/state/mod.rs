//! The state shared by all threads of a host.

pub mod flow;
mod founding;
pub mod hooks;
pub mod lifecycle;
pub mod metrics;
pub mod peers;
pub(crate) mod problem_log;
pub mod registry;
pub mod snapshots;
pub mod stalls;
pub(crate) mod state_proofs;
mod status;
pub mod storage_reads;
pub mod store_writes;
mod upgrade;
mod vitals;

use crate::calls::Calls;
use crate::config::EngineConfig;
use crate::events::{EventQueue, HostEvent};
use crate::group::GroupShared;
use crate::mailbox::Command;
use crate::mailbox::apply::ApplyInbox;
use crate::mailbox::workers::Mailboxes;
use crate::state::flow::budgets::Budgets;
use crate::state::hooks::Hooks;
use crate::state::lifecycle::Lifecycle;
use crate::state::metrics::Metrics;
use crate::state::peers::PeerTable;
use crate::state::peers::fencing::PeerStores;
use crate::state::peers::incarnations::Incarnations;
use crate::state::peers::leadership::Leadership;
use crate::state::peers::links::Links;
use crate::state::problem_log::ProblemLog;
use crate::state::registry::ReplicaRegistry;
use crate::state::registry::factories::Factories;
use crate::state::registry::machine_closes::MachineCloses;
use crate::state::registry::splits::Splits;
use crate::state::snapshots::stalls::SnapshotStalls;
use crate::state::snapshots::transfers::Transfers;
use crate::state::stalls::Stalls;
use crate::state::vitals::Vitals;
use crate::util::{Interner, ShrinkSignal};
use longboat_io::Clock;
use longboat_raft::{GroupId, HostId, stable_hash};
use longboat_rsm::{RequestError, panic_text};
use longboat_transport::Transport;
use longboat_transport::wire::Starts;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Weak};

/// The state shared by all threads of a host.
pub struct HostShared {
    /// Settings.
    pub config: EngineConfig,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The transport. Weak, because replica handles outlive a closed host.
    pub(crate) transport: Weak<dyn Transport>,
    /// Requests and replies between hosts.
    pub calls: Arc<Calls>,
    /// The inboxes of the step and apply workers.
    pub mailboxes: Mailboxes,
    /// Values that replicas have in common.
    pub interner: Interner,
    pub(crate) state_proofs: state_proofs::StateProofs,
    /// The replicas on this host, by lifecycle state.
    pub registry: ReplicaRegistry,
    /// The state machine factories.
    pub factories: Factories,
    /// Which groups this host proposes read leases for, if any. Set before a replica starts.
    pub leases: std::sync::OnceLock<crate::config::LeasePolicy>,
    /// See [`Self::waive_catalog`].
    pub(crate) waives_catalog: AtomicBool,
    /// The cluster layer, if there is one.
    pub hooks: Hooks,
    /// The state machines of stopping replicas.
    pub(crate) machine_closes: MachineCloses,
    /// The memory and disk budgets.
    pub budgets: Budgets,
    /// The pauses of new commands that backups have requested.
    pub(crate) holds: flow::holds::Holds,
    /// Whether the host has failed or is closing.
    pub lifecycle: Lifecycle,
    /// The measurements behind this host's health.
    pub(crate) vitals: Vitals,
    /// The state of draining and leader balancing.
    pub leadership: Leadership,
    /// The peers' store IDs and fenced members.
    pub stores: PeerStores,
    /// The incarnations of this host's store.
    pub incarnations: Incarnations,
    /// Counters.
    pub counters: HostCounters,
    /// Latencies, request failures and event counts.
    pub metrics: Metrics,
    /// The peers, and the sums of their quiesced groups.
    pub peers: PeerTable,
    /// The state of the connections to the peers.
    pub(crate) links: Links,
    /// The rate limits of the log lines about problems.
    pub(crate) problem_log: ProblemLog,
    /// The listener's event queue.
    pub events: EventQueue,
    /// The snapshot transfers in progress.
    pub transfers: Transfers,
    /// State machines stalled on apply workers.
    pub stalls: Stalls,
    /// The watch over state machine calls on the snapshot pool.
    pub snapshot_stalls: SnapshotStalls,
    /// The children of splits that are reserved or being created.
    pub splits: Splits,
    /// Asks the workers to shrink their buffers.
    pub(crate) shrink: ShrinkSignal,
}

impl HostShared {
    /// The number of replica starts on this host, with its incarnation. When building a stop notice, read this before
    /// looking up the replica, so that any later start of the replica has a higher count than the notice.
    pub(crate) fn starts(&self) -> Starts {
        Starts { incarnation: self.config.incarnation, count: self.peers.starts() }
    }

    /// A number that differs between calls, between hosts, and between the cluster's states before and after a restore.
    pub fn nonce(&self) -> u64 {
        stable_hash([self.config.seed, self.config.incarnation, self.clock.now().0])
    }

    /// Whether `host` has an address, and is not retired.
    pub fn knows(&self, host: HostId) -> bool {
        self.transport.upgrade().is_some_and(|transport| transport.knows(host))
    }

    /// The group's replica on this host.
    pub fn group(&self, group: GroupId) -> Option<Arc<GroupShared>> {
        self.registry.get(group)
    }

    /// Whether the group's replica is stopping, and nothing is known to keep it from finishing.
    pub fn is_about_to_stop(&self, group: GroupId) -> bool {
        let Some(shared) = self.group(group).filter(|shared| shared.is_stopping()) else { return false };
        let is_stuck = shared.is_closed() && shared.machine.holds_storage() && self.is_stalled(&shared);
        !is_stuck && !self.lifecycle.has_failed() && !self.lifecycle.is_closing()
    }

    /// Sends a command to a worker. If the worker has exited, the command is dropped, which fails its request.
    pub fn command(&self, worker: usize, command: Command) {
        self.mailboxes.step(worker).command(command);
    }

    /// Drops the remaining replicas after all threads and jobs have ended, so that this process can reopen their
    /// storage. Exiting threads may leave work undone, and replicas and host form a reference cycle.
    pub fn release_replicas(&self) {
        if self.close_machines().is_err() {
            self.machine_closes.abandon();
        }
        for shared in self.registry.take_running().into_iter().chain(self.machine_closes.closed()) {
            shared.close(RequestError::Stopped);
            if let Some(inbox) = shared.inbox.take() {
                inbox.fail(&RequestError::Stopped);
            }
            // A state machine that is still in use is closed and dropped by its last user.
            if let Some(locked) = shared.machine.try_lock().filter(|_| shared.is_machine_closed()) {
                shared.release_machine(locked);
            }
        }
        self.mailboxes.all_apply().iter().for_each(ApplyInbox::clear);
        self.registry.abandon_removals();
    }

    /// Fails the host after a log store failure: held messages are dropped, requests fail, and nothing is retried.
    pub fn fail(&self, reason: &str) {
        self.stop_serving(reason, || tracing::error!(reason, "log store failed; the host has stopped serving"));
    }

    /// Fails the host because a factory is older than its cluster allows.
    pub fn fail_as_outdated(&self, reason: &str) {
        self.stop_serving(reason, || tracing::error!(reason, "this build is outdated; the host has stopped serving"));
    }

    /// Runs `work`, without which the host cannot serve. If it panics, fails the host and returns `None`.
    pub fn fail_on_panic<T>(&self, work: impl FnOnce() -> T) -> Option<T> {
        let fail = |panic: Box<dyn Any + Send>| {
            let thread = std::thread::current();
            let reason = format!("thread {} panicked: {}", thread.name().unwrap_or("?"), panic_text(&*panic));
            self.stop_serving(&reason, || tracing::error!(reason, "a thread failed; the host has stopped serving"));
        };
        catch_unwind(AssertUnwindSafe(work)).map_err(fail).ok()
    }

    /// Calls `log` and emits the event, unless an earlier failure has done so already.
    pub(crate) fn stop_serving(&self, reason: &str, log: impl FnOnce()) {
        self.lifecycle.fail(reason);
        let Some(first) = self.lifecycle.announce() else { return };
        log();
        self.events.emit(HostEvent::LogFailed(first));
        self.halt(reason);
    }

    /// Stops serving without telling the application. Call [`Self::stop_serving`] once the reason is durable.
    pub(crate) fn halt(&self, reason: &str) {
        self.lifecycle.fail(reason);
        self.mailboxes.wake_step_workers();
        self.registry.abandon_removals();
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
    /// Messages dropped because their group or replica is not on this host, or because the sending replica is not a
    /// member on the host that they came from.
    pub dropped_unknown: AtomicU64,
    /// Messages of another epoch or origin of their group.
    pub dropped_epoch: AtomicU64,
    /// Messages from fenced members.
    pub dropped_fenced: AtomicU64,
    /// Frames from peers that have not passed the rollback check.
    pub dropped_doubted: AtomicU64,
    /// Frames that were malformed.
    pub bad_frames: AtomicU64,
    /// Frames dropped because a worker's mailbox was full.
    pub dropped_full: AtomicU64,
    /// Replicas stopped by an invariant violation.
    pub violations: AtomicU64,
    /// Replicas stopped because their state machine failed.
    pub machine_failures: AtomicU64,
}
