//! The engine: replicas scheduled over fixed pools of workers, their requests, the log writer, snapshots.
//!
//! Workers are plain structs with rounds ([`Worker`]); a thread is a thin shell around them ([`Threads`]), and the
//! simulator calls the same rounds from one thread. Must not know: sockets' and files' real forms, users' types.
#![forbid(unsafe_code)]

pub mod apply;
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
pub use host::start::{Start, StartSpec, Starter};
pub use host::stored::{QuarantinedReplica, StoredReplica};
pub use host::threads::{ThreadLayout, Threads};
pub use host::{Host, HostParts, Notifiers};
pub use plants::PLANTS;
pub use shared::group::GroupShared;
pub use shared::group::admin::{AdminRequest, Changed, Replacement, Reply, Transferred};
pub use shared::group::log::{Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, LogRequest};
pub use shared::group::snapshot::{SnapshotOptions, SnapshotOutcome, SnapshotRequest};
pub use shared::group::verify::{NotCompared, Verdict};
pub use shared::host::HostShared;
pub use shared::host::fencing::{PeerFile, PeerStores, STORE_NOT_KNOWN};
pub use shared::host::incarnations::{Incarnations, StorePosition};
pub use shared::host::stalls::{StallWatch, StalledMachine};
pub use util::worker::{Work, Worker};
