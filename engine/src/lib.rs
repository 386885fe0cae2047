//! The engine: schedules replicas on fixed pools of workers, and handles their requests, logs and snapshots.
//!
//! Workers are plain structs that run in rounds ([`Worker`]). [`Threads`] drives them in production; the simulator runs
//! the same rounds on one thread. The engine depends on no concrete socket, file or user type.
//!
//! # Layers
//!
//! Each layer imports only from those listed before it.
//!
//! - [`config`], [`error`], [`events`], [`plants`]: settings and plain data types.
//! - [`util`]: scheduling primitives and small helpers.
//! - [`calls`]: requests and replies between hosts.
//! - [`status`]: the types of status reports.
//! - [`group`], [`mailbox`], [`state`]: what threads share about a replica, a worker and the host.
//! - [`net`]: outgoing messages, host heartbeats and failure detection.
//! - [`log`]: the write pipeline, the log writer and background reads.
//! - [`snapshot`]: jobs that save, recover, send, receive and delete snapshots.
//! - [`apply`]: the workers that call state machines.
//! - [`replica`]: one replica's Raft core and pending requests.
//! - [`step`]: the workers that own and advance replicas.
//! - [`host`]: assembly, replica start-up and threads.
#![forbid(unsafe_code)]

pub mod apply;
pub mod calls;
pub mod config;
pub mod error;
pub mod events;
pub mod group;
pub mod host;
pub mod log;
pub mod mailbox;
pub mod net;
pub mod plants;
pub mod replica;
pub mod snapshot;
pub mod state;
pub mod status;
pub mod step;
pub mod util;

pub use config::{EPOCH_MAX, EngineConfig, ReplicaConfig};
pub use error::{CloseError, StartError};
pub use events::{EventQueue, HostEvent, ReplicaEvent};
pub use group::GroupShared;
pub use group::admin::{AdminRequest, Changed, Replacement, Reply, Transferred};
pub use group::log::{Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, LogRequest};
pub use group::pin::StatePin;
pub use group::snapshot::{SnapshotOptions, SnapshotOutcome, SnapshotRequest};
pub use group::verify::{ConsistencyReport, NotCompared};
pub use host::recovery::ReplicaLog;
pub use host::start::{Start, StartSpec, Starter};
pub use host::stored::{QuarantinedReplica, StoredReplica};
pub use host::stored_lineage::stored_lineage;
pub use host::threads::{ThreadLayout, Threads};
pub use host::worker_thread::is_worker_thread;
pub use host::{Host, HostParts, Notifiers};
pub use plants::PLANTS;
pub use state::HostShared;
pub use state::metrics::{Counted, Operation};
pub use state::peers::fencing::{PeerFile, PeerStores, STORE_NOT_KNOWN};
pub use state::peers::incarnations::{Incarnations, StorePosition};
pub use state::peers::leadership::{Balancing, DrainProgress, DrainSurvey};
pub use state::peers::recoveries::{EpochOrder, Recoveries};
pub use state::peers::timeline::Timeline;
pub use state::registry::factories::{BuiltReplica, MachineFactory};
pub use state::registry::hosted::{HostedReplica, HostedState, ReplicaPage};
pub use state::registry::placement_file::PlacementFile;
pub use state::stalls::{StallWatch, StalledMachine};
pub use status::health::{HealthCause, HostHealth};
pub use status::problem::{Diagnosis, Problem};
pub use status::timeline::{TimelineId, TimelineProblem, TimelineState, TimelineStatus};
pub use status::{FollowerState, FollowerStatus, GroupSummary, ReplicaRole, ReplicaStatus};
pub use util::worker::{Work, Worker};
