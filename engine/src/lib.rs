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
//! - [`shared`]: state shared between threads (host, group handles, mailboxes).
//! - [`net`]: outgoing messages, host heartbeats and failure detection.
//! - [`client`]: the client for groups on any host, and the service that answers it.
//! - [`log`]: the write pipeline, the log writer and background reads.
//! - [`snapshot`]: jobs that save, recover, send, receive and delete snapshots.
//! - [`apply`]: the workers that call state machines.
//! - [`replica`]: one replica's Raft core and pending requests.
//! - [`step`]: the workers that own and advance replicas.
//! - [`host`]: assembly, replica start-up and threads.
#![forbid(unsafe_code)]

pub mod apply;
pub mod client;
pub mod config;
pub mod error;
pub mod events;
pub mod host;
pub mod log;
pub mod net;
pub mod plants;
pub mod replica;
pub mod shared;
pub mod snapshot;
pub mod step;
pub mod util;

pub use config::{EPOCH_MAX, EngineConfig, ReplicaConfig};
pub use error::{CloseError, StartError};
pub use events::{EventQueue, HostEvent, ReplicaEvent};
pub use host::placement::{GroupLocation, NewGroup, PendingPlacement, Placement, PlacementError, ReplicaChange};
pub use host::start::{Start, StartSpec, Starter};
pub use host::stored::{QuarantinedReplica, StoredReplica};
pub use host::stored_lineage::stored_lineage;
pub use host::threads::{ThreadLayout, Threads};
pub use host::worker_thread::is_worker_thread;
pub use host::{Host, HostParts, Notifiers};
pub use plants::PLANTS;
pub use shared::calls;
pub use shared::group::GroupShared;
pub use shared::group::admin::{AdminRequest, Changed, Replacement, Reply, Transferred};
pub use shared::group::log::{Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, LogRequest};
pub use shared::group::snapshot::{SnapshotOptions, SnapshotOutcome, SnapshotRequest};
pub use shared::group::verify::{NotCompared, Verdict};
pub use shared::host::HostShared;
pub use shared::host::catalog::Catalog;
pub use shared::host::factories::{BuiltReplica, MachineFactory};
pub use shared::host::fencing::{PeerFile, PeerStores, STORE_NOT_KNOWN};
pub use shared::host::hosted::{HostedReplica, HostedState, ReplicaPage};
pub use shared::host::incarnations::{Incarnations, StorePosition};
pub use shared::host::leadership::{Balancing, DrainProgress, DrainSurvey};
pub use shared::host::metrics::{Counted, Operation};
pub use shared::host::stalls::{StallWatch, StalledMachine};
pub use shared::status::problem::{Diagnosis, Problem};
pub use shared::status::{FollowerState, FollowerStatus, GroupSummary, ReplicaRole, ReplicaStatus};
pub use util::worker::{Work, Worker};
