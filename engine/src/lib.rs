//! The engine: replicas scheduled over fixed pools of workers, their requests, the log writer, snapshots.
//!
//! Workers are plain structs with rounds ([`Worker`]); a thread is a thin shell around them ([`Threads`]), and the
//! simulator calls the same rounds from one thread. Must not know: sockets' and files' real forms, users' types.

pub mod apply;
pub mod config;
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

pub use config::{EngineConfig, ReplicaConfig};
pub use events::{EventQueue, HostEvent, ReplicaEvent};
pub use host::start::{Start, StartError, StartSpec, Starter};
pub use host::stored::{QuarantinedReplica, StoredReplica};
pub use host::threads::{CloseError, ThreadLayout, Threads};
pub use host::{Host, HostParts, Notifiers};
pub use plants::PLANTS;
pub use replica::log::{Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, LogRequest};
pub use replica::verify::{NotCompared, Verdict};
pub use shared::group::admin::{Changed, Rare, Replacement, Reply, Transferred};
pub use shared::group::snapshot::{SnapshotOptions, SnapshotOutcome, SnapshotRequest};
pub use shared::group::{GroupShared, HostShared};
pub use shared::host::fencing::{PeerFile, PeerStores, STORE_NOT_KNOWN};
pub use shared::host::incarnations::{Openings, Standing};
pub use shared::host::stalls::{StallWatch, StalledMachine};
pub use step::epochs::EPOCH_MAX;
pub use util::worker::{Work, Worker};
