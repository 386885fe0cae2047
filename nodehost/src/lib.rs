//! A multi-group Raft engine that runs thousands of replicated state machines in one process.
//!
//! A *group* is one Raft cluster with its own log and state machine. Each member of a group is a *replica*, and runs on
//! a *host*. A [`NodeHost`] runs at most one replica per group, and shares one log store, one transport and a few
//! threads among all of them. Idle groups *quiesce*: they send no messages until they are used again.
//!
//! # Getting started
//!
//! Implement [`StateMachine`], open a [`NodeHost`] and start a replica. Then propose commands and run queries through
//! the returned [`Group`].
//!
//! ```
//! use longboat::{GroupConfig, GroupId, HostId, Index, MachineError, NodeHost, NodeHostConfig, ReplicaId, ReplicaStart, StateMachine};
//! use std::{io, time::Duration};
//!
//! struct Counter(u64);
//!
//! impl StateMachine for Counter {
//!     type Command = u64;
//!     type Output = u64;
//!     type Query = ();
//!     type Answer = u64;
//!
//!     fn apply(&mut self, _index: Index, add: u64) -> Result<u64, MachineError> {
//!         self.0 += add;
//!         Ok(self.0)
//!     }
//!     fn lookup(&self, _query: ()) -> Result<u64, MachineError> {
//!         Ok(self.0)
//!     }
//!     fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
//!         Ok(out.write_all(&self.0.to_le_bytes())?)
//!     }
//!     fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
//!         let mut bytes = [0; 8];
//!         input.read_exact(&mut bytes)?;
//!         self.0 = u64::from_le_bytes(bytes);
//!         Ok(())
//!     }
//! }
//!
//! # let directory = tempfile::tempdir()?;
//! # let data_dir = directory.path().join("host-1");
//! let host = NodeHost::open(NodeHostConfig { data_dir, host_id: HostId(1), ..Default::default() })?;
//! let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
//! let config = GroupConfig { group: GroupId(1), replica: ReplicaId(1), snapshot_entries: 10_000, ..Default::default() };
//! let group = host.start_replica(members, config, || Counter(0))?;
//!
//! let timeout = Duration::from_secs(30);
//! assert_eq!(group.propose(5, timeout)?.wait()?, 5);
//! assert_eq!(group.read((), timeout)?.wait()?, 5);
//! host.close(timeout)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! # Requests and errors
//!
//! Requests do not block. Each returns a [`Pending`] result that you can `.await` on any executor or block on with
//! [`Pending::wait`]. A request can therefore fail in two places: the call fails if the request is not accepted, and
//! the `Pending` resolves to an error if an accepted request does not succeed.
//!
//! A proposal that times out may still be applied. Use a [`Client`], which retries only where that is safe.
//!
//! # Where to go next
//!
//! | Topic | See |
//! | --- | --- |
//! | Configuration, defaults and limits | [`NodeHostConfig`], [`GroupConfig`], [`HostOptions`], [`ConfigFile`] |
//! | Concurrent and on-disk state machines | [`ConcurrentMachine`], [`DiskMachine`] |
//! | Creating, moving and deleting groups from any host | [`Factory`], [`NodeHost::create_group`], [`NodeHost::move_replica`] |
//! | Membership and leadership | [`Replica::change_membership`], [`Replica::replace_replica`], [`Replica::transfer_leader`] |
//! | Commands and snapshots from serde or prost types | `Postcard` and `StateFormat` (feature `postcard`), `Prost` (feature `prost`) |
//! | Testing your state machine | the `testing` module (feature `testing`) |
//! | Any group from any host, with retries | [`NodeHost::client`], [`Client`] |
//! | Client sessions | [`RetryingClient`], [`Group::register_session`] |
//! | Following the commands that a group applies | [`NodeHost::cursor`], [`ChangeStream`] |
//! | Snapshots, backup and disaster recovery | [`Replica::request_snapshot`], [`NodeHost::backup`], [`restore_backup`], [`import_snapshots`] |
//! | Splitting a group | [`Replica::split`], [`NodeHost::split_group`], [`StateMachine::check_split`] |
//! | DNS names, seeds and gossip | [`DiscoveryOptions`], [`NodeHost::hosts`] |
//! | Your own registry or transport | [`Registry`], [`CustomTransport`] |
//! | Adding, removing and repairing hosts | [`NodeHost::rebalance`], [`NodeHost::decommission`], [`NodeHost::repair`], [`planner`] |
//! | Restarting a host | [`NodeHost::drain`], [`NodeHost::resume_all`], [`NodeHost::wait_caught_up`], [`LeadershipOptions`] |
//! | Authentication and encryption | [`TlsOptions`], [`NodeHost::set_tls`] |
//! | Your own storage | [`FileSystem`], [`LogBackend`] |
//! | Finding out what is wrong | [`Replica::status`], [`NodeHost::group_summaries`], [`Problem`] |
//! | Monitoring | [`NodeHost::metrics`], [`Listeners`], [`NodeHost::info`], [`Replica::verify`] |

#![forbid(unsafe_code)]

mod config;
mod group;
mod host;
mod ops;
pub mod planner;
#[cfg(feature = "testing")]
pub mod testing;

/// The `bytes` crate, whose buffer types [`Codec`] uses.
pub use bytes;
pub use config::discovery::DiscoveryOptions;
pub use config::duration::parse_duration;
pub use config::file::{ConfigFile, ConfigFileError};
pub use config::{ConfigError, GroupConfig, NodeHostConfig, Threads};
pub use group::Group;
pub use group::commit_notice::Proposal;
pub use host::events::{LeaderChange, Listeners, MembershipChange, RaftEventListener, SystemEventListener};
pub use host::factory::Factory;
pub use host::{BUILD_VERSION, DrainReport, FEATURE_LEVEL};
pub use host::{HostConflict, KnownHost};
pub use host::{HostInfo, NodeHost, NodeHostBuilder, OpenError, ReplicaSpec, StalledMachine, TlsError};
pub use ops::admin::{AdminClient, AdminError};
pub use ops::backup::{
    BackupError, BackupGroup, BackupManifest, BackupOptions, BackupPhase, BackupProgress, BackupReport,
    BackupVerification, ClusterGroup, ClusterManifest, PendingBackup, RestoreOptions, RestorePlacement, RestoreReport,
    SkipCause, SkippedGroup, abandon_groups, inspect_backup, restore_backup, verify_backup,
};
pub use ops::disk_check::{DiskReport, check_disk};
pub use ops::import::{
    ExportError, Exported, Import, ImportError, Imported, SnapshotInfo, export_latest_snapshot, export_snapshot,
    import_snapshots, inspect_snapshot,
};
/// Internals for the simulator and test drivers. Not part of the public API.
#[doc(hidden)]
pub mod driven {
    pub use crate::host::backup_on;
    pub use crate::ops::backup::{BackupSource, restore_into, restore_on};
    pub use crate::ops::import::import_into;
    pub use longboat_raft::Rng;
}
pub use config::options::{
    AdminOptions, AdmissionOptions, HostOptions, LeadershipOptions, MetricsOptions, RocksDbOptions, TlsOptions,
    TransportOptions,
};
pub use group::members::{ConfigChange, InitialMembers, MemberInfo, ReplicaStart};
pub use group::replica::{GroupInfo, Leader, Replica};
pub use group::retrying::{RetryError, RetryingClient};
pub use group::session::PendingSession;
pub use host::lifecycle::{ReplicaInfo, Resumed};
pub use longboat_cluster::catalog::{
    CatalogLock, ClusterId, ClusterRecord, Contents as CatalogContents, GroupRecord, GroupState, HostRecord,
    HostState as HostStanding, InitOptions, InitReport, LockInfo, LockKind, Policy, PolicyChange, StrayReason,
    StrayReplica, StrayReport, Summary as CatalogSummary,
};
pub use longboat_cluster::client::{
    Client, ClientError, ClientErrorKind, PendingRequest, PendingRequests, RemoteMachine,
};
pub use longboat_cluster::controller::{ControllerStatus, ControllerWait, Fenced};
pub use longboat_cluster::placement::{GroupLocation, NewGroup, PendingPlacement, PlacementError, ReplicaChange};
pub use longboat_cluster::rebalance::{
    HostReport, HostState, RebalanceError, RebalanceOptions, RebalanceProgress, RebalanceReport,
};
pub use longboat_cluster::recovery::{GroupRecovery, RecoverOptions, RecoveryOutcome, RecoveryReport};
pub use longboat_cluster::stream::{
    Change, ChangePage, ChangeStream, Cursor, CursorCall, CursorOptions, Gap, StreamError,
};
pub use longboat_cluster::view;
pub use longboat_cluster::{Cluster, ClusterError, PendingCluster};
pub use longboat_engine::calls::CallError;
pub use longboat_engine::events::{Direction, TransferInfo};
pub use longboat_engine::{
    Changed, CloseError, Compacted, EntryLimits, HostEvent, LogEntries, LogEntry, LogHold, LogInfo, LogPin,
    NotCompared, QuarantinedReplica, ReplicaEvent, SnapshotOptions, SnapshotOutcome, StartError, StoredReplica,
    Transferred, Verdict,
};
pub use longboat_engine::{
    Diagnosis, FollowerState, FollowerStatus, GroupSummary, Problem, ReplicaRole, ReplicaStatus,
};
pub use longboat_engine::{HostedReplica, HostedState, ReplicaPage};
pub use longboat_io::file_system::{FileHandle, FileSystem, OsFileSystem};
pub use longboat_logdb::{LogBackend, LogError, LogStats, OpenError as StoreError, ReadError};
/// Planted bugs, for testing the checkers. Not part of the public API.
#[cfg(feature = "plant")]
#[doc(hidden)]
pub use longboat_raft::plant;
pub use longboat_raft::{
    ChangeError, EntryKind, GroupEpoch, GroupId, HostId, Index, LogPos, Member, Membership, ProposeOptions, ReplicaId,
    ReplicaKind, SessionId, SnapshotMeta, StoreId, Term, Violation,
};
#[cfg(feature = "prost")]
pub use longboat_rsm::codec::Prost;
#[cfg(feature = "postcard")]
pub use longboat_rsm::codec::{Postcard, SavedState, StateError, StateFormat};
pub use longboat_rsm::cursor::{ChangeKind, CursorInfo, StreamPosition};
pub use longboat_rsm::lineage::{SplitChild, SplitParent};
pub use longboat_rsm::retry::{Attempts, ClientSession, NextStep, Series};
pub use longboat_rsm::snapshot::Compression;
pub use longboat_rsm::snapshot::SnapshotError;
pub use longboat_rsm::split::{Split, SplitDone, SplitError, SplitRefusal};
pub use longboat_rsm::{
    Codec, CodecError, Commands, Concurrent, ConcurrentMachine, DiskMachine, Machine, MachineError, MachineKind,
    OnDisk, OutputCodec, Payload, Pending, PendingBatch, RecoveredFile, RecoveredFiles, RequestError, SavePart,
    SnapshotFiles, SnapshotRefusal, Stage, StateMachine, StopSignal, TransferError,
};
pub use longboat_transport::custom::{CustomTransport, DeliverError, SendError, TrafficClass, TransportInbox};
pub use longboat_transport::discovery::{Address, AddressError, AddressSource, Resolver};
pub use longboat_transport::registry::{AddressWatcher, Registry};
pub use longboat_transport::tcp::gossip::DiscoveryError;
pub use longboat_transport::tcp::tls::{TlsMode, TlsStatus, certificate_name};
pub use longboat_transport::{BindError, TransportStats, UpgradeError};
pub use ops::metrics::{Activity, Latencies};
pub use ops::store_reader::{StoreInfo, StoreReader, StoreReaderError, StoredEntry, StoredGroup, VerifiedGroup};

// Each of these types has two public names, and both are stable.
#[doc(no_inline)]
pub use self::{InitialMembers as FirstMembers, RetryError as GaveUp, Verdict as ConsistencyReport};

/// Returns the deadline `timeout` from now, capped so that `Duration::MAX` does not overflow.
pub(crate) fn after(timeout: std::time::Duration) -> std::time::Instant {
    const NEVER: std::time::Duration = std::time::Duration::from_secs(1 << 32);
    let now = std::time::Instant::now();
    now.checked_add(timeout.min(NEVER)).unwrap_or(now)
}
