//! Assembles a host from its parts, in the same way for real threads and for the simulator.

pub mod first_state;
pub(crate) mod load_log;
pub(crate) mod open_machine;
pub mod poller;
pub mod recovery;
mod replaced;
mod restart_check;
mod split;
pub mod start;
pub mod stored;
pub(crate) mod stored_lineage;
pub mod threads;
pub(crate) mod worker_thread;

use crate::apply::ApplyWorker;
use crate::calls::Calls;
use crate::config::EngineConfig;
use crate::events::EventQueue;
use crate::host::poller::Poller;
use crate::host::start::Starter;
use crate::log::inbox::WriterInbox;
use crate::log::writer::LogWriter;
use crate::mailbox::workers::Mailboxes;
use crate::net::timeline::{Dismissal, Gate};
use crate::snapshot::SnapshotIo;
use crate::state::flow::budgets::Budgets;
use crate::state::lifecycle::Lifecycle;
use crate::state::metrics::Metrics;
use crate::state::peers::PeerTable;
use crate::state::peers::fencing::PeerStores;
use crate::state::peers::incarnations::Incarnations;
use crate::state::peers::leadership::Leadership;
use crate::state::problem_log::ProblemLog;
use crate::state::registry::ReplicaRegistry;
use crate::state::snapshots::stalls::SnapshotStalls;
use crate::state::snapshots::transfers::Transfers;
use crate::state::stalls::Stalls;
use crate::state::{HostCounters, HostShared};
use crate::step::StepWorker;
use crate::util::{Interner, Notifier};
use longboat_io::{Clock, Spawner};
use longboat_logdb::{LogDb, Opened};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_transport::Transport;
use std::sync::Arc;

/// The inputs of [`Host::new`].
pub struct HostParts<L: LogDb> {
    /// Settings.
    pub config: EngineConfig,
    /// The clock.
    pub clock: Arc<dyn Clock>,
    /// The log store, just opened.
    pub log: Opened<L>,
    /// The peers' known store IDs.
    pub stores: PeerStores,
    /// The incarnations of this host's store.
    pub incarnations: Incarnations,
    /// The snapshots' files.
    pub snapshots: SnapshotStore,
    /// Runs snapshot work.
    pub spawner: Arc<dyn Spawner>,
    /// Runs log store jobs and cold reads, which must not queue behind saves and recoveries.
    pub housekeeping: Arc<dyn Spawner>,
    /// Runs the reads of uncached entries, which must not wait behind checkpoints.
    pub cold_reads: Arc<dyn Spawner>,
    /// The transport.
    pub transport: Arc<dyn Transport>,
}

/// The replica ID in the tombstone of a group that an offline restore has undone. The host treats the group as never
/// stored.
const FORGOTTEN: longboat_raft::ReplicaId = longboat_raft::ReplicaId(0xFFF2 << 48);

/// One notifier per thread, shared by the workers that it runs.
#[derive(Debug)]
pub struct Notifiers {
    /// The notifier of each step worker.
    pub step: Vec<Arc<Notifier>>,
    /// The notifier of each apply worker.
    pub apply: Vec<Arc<Notifier>>,
    /// The log writer's notifier.
    pub writer: Arc<Notifier>,
}

impl Notifiers {
    /// A thread for each worker.
    pub fn separate(config: &EngineConfig) -> Self {
        Self {
            step: (0..config.step_workers).map(|_| Notifier::new()).collect(),
            apply: (0..config.apply_workers).map(|_| Notifier::new()).collect(),
            writer: Notifier::new(),
        }
    }

    /// Creates the notifiers for two threads: one for all step and apply workers, and one for the log writer.
    pub fn compact(config: &EngineConfig) -> Self {
        let one = Notifier::new();
        Self {
            step: (0..config.step_workers).map(|_| Arc::clone(&one)).collect(),
            apply: (0..config.apply_workers).map(|_| Arc::clone(&one)).collect(),
            writer: Notifier::new(),
        }
    }
}

/// A host's shared state and workers, to be driven by threads or by a simulator.
#[derive(Debug)]
pub struct Host<L: LogDb> {
    /// The shared state.
    pub shared: Arc<HostShared>,
    /// Starts and stops replicas.
    pub starter: Arc<Starter>,
    /// Snapshots.
    pub snapshots: Arc<SnapshotIo>,
    /// Step workers.
    pub steps: Vec<StepWorker>,
    /// Apply workers.
    pub applies: Vec<ApplyWorker>,
    /// The log writer.
    pub writer: LogWriter<L>,
    /// The log writer's inbox.
    pub writer_inbox: Arc<WriterInbox>,
    /// Reads the sockets.
    pub poller: Poller,
}

impl<L: LogDb> Host<L> {
    /// Assembles a host, and deletes orphaned snapshot files.
    pub fn new(parts: HostParts<L>, notifiers: &Notifiers) -> Self {
        let HostParts {
            config,
            clock,
            log,
            stores,
            incarnations,
            snapshots,
            spawner,
            housekeeping,
            cold_reads,
            transport: link,
        } = parts;
        let gate = Arc::new(Gate::new(Arc::clone(&link), Arc::clone(&stores.timeline)));
        let transport = Arc::clone(&gate) as Arc<dyn Transport>;
        let config = EngineConfig { incarnation: incarnations.incarnation(), ..config };
        let identity = (config.host, incarnations.store(), config.incarnation);
        let shared = Arc::new(HostShared {
            calls: Calls::new(
                identity,
                Arc::clone(&clock),
                Arc::downgrade(&transport),
                config.log_memory_bytes_max,
                &notifiers.step,
            ),
            budgets: Budgets::new(&config),
            holds: Default::default(),
            registry: ReplicaRegistry::default(),
            leases: std::sync::OnceLock::new(),
            waives_catalog: Default::default(),
            factories: Default::default(),
            hooks: Default::default(),
            machine_closes: Default::default(),
            lifecycle: Lifecycle::default(),
            vitals: Default::default(),
            leadership: Leadership::new(notifiers.step.len()),
            stores,
            incarnations,
            config,
            clock,
            transport: Arc::downgrade(&link),
            mailboxes: Mailboxes::new(&notifiers.step, &notifiers.apply),
            interner: Interner::default(),
            state_proofs: Default::default(),
            counters: HostCounters::default(),
            metrics: Metrics::new(notifiers.step.len(), notifiers.apply.len()),
            peers: PeerTable::default(),
            links: Default::default(),
            problem_log: ProblemLog::new(notifiers.step.len()),
            events: EventQueue::default(),
            transfers: Transfers::default(),
            stalls: Stalls::default(),
            snapshot_stalls: SnapshotStalls::default(),
            splits: Default::default(),
            shrink: Default::default(),
        });
        Dismissal::of(&shared).into_iter().for_each(|dismissal| dismissal.fail(&shared));
        let reader = log.log.reader();
        let writer_inbox = WriterInbox::new(Arc::clone(&notifiers.writer));
        let io = SnapshotIo::new(
            Arc::clone(&shared),
            snapshots.with_disk_full_flag(Arc::clone(&shared.budgets.disk().blocks_snapshots)),
            [spawner, Arc::clone(&housekeeping), cold_reads],
            Arc::clone(&transport),
            reader,
        );
        let (loaders, arrivals): (Vec<_>, Vec<_>) =
            notifiers.step.iter().map(|_| crossbeam_channel::unbounded()).unzip();
        let stored = log.groups.into_iter().filter(|state| state.bootstrap.replica != FORGOTTEN).collect();
        let starter = Starter::new(Arc::clone(&writer_inbox), Arc::clone(&io), loaders, stored);
        shared.splits.set_runner(Arc::downgrade(&starter) as _);
        let step = |(i, arrivals)| StepWorker::new(i, arrivals, Arc::clone(&writer_inbox), Arc::clone(&io));
        let steps = arrivals.into_iter().enumerate().map(step).collect();
        let applies =
            (0..notifiers.apply.len()).map(|i| ApplyWorker::new(i, Arc::clone(&shared), Arc::clone(&io))).collect();
        let (inbox, out) = (Arc::clone(&writer_inbox), Arc::clone(&transport));
        let writer = LogWriter::new(log.log, Arc::clone(&shared), out, inbox, housekeeping);
        let poller = Poller::new(Arc::clone(&shared), gate, Arc::clone(&io));
        Self { shared, starter, snapshots: io, steps, applies, writer, writer_inbox, poller }
    }
}
