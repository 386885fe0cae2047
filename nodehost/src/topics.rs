//! The public names, by topic. The crate root exports all of them too.

/// Opening and closing a host, and starting its replicas.
pub mod hosts {
    pub use crate::group::members::{InitialMembers, ReplicaStart};
    pub use crate::host::extension::Extension;
    pub use crate::host::lifecycle::{ReplicaInfo, Resumed};
    pub use crate::host::{
        BUILD_VERSION, DrainReport, FEATURE_LEVEL, NodeHost, NodeHostBuilder, OpenError, ReplicaSpec,
    };
    pub use longboat_engine::{CloseError, QuarantinedReplica, StartError, StoredReplica};
    pub use longboat_transport::UpgradeError;
}

/// The settings of hosts and groups, and configuration files.
pub mod settings {
    pub use crate::config::discovery::DiscoveryOptions;
    pub use crate::config::duration::parse_duration;
    pub use crate::config::file::{ConfigFile, ConfigFileError};
    pub use crate::config::options::{
        AdminOptions, AdmissionOptions, ClusterOptions, HostOptions, JournalOptions, LeadershipOptions, MetricsOptions,
        RocksDbOptions, TlsOptions, TransportOptions,
    };
    pub use crate::config::ranges::{RangeOptions, StreamOptions};
    pub use crate::config::{ConfigError, GroupConfig, NodeHostConfig, Threads};
}

/// State machines, their factories, and the encoding of commands and snapshots.
pub mod machines {
    pub use crate::host::factory::Factory;
    #[cfg(feature = "prost")]
    pub use longboat_rsm::codec::Prost;
    #[cfg(feature = "postcard")]
    pub use longboat_rsm::codec::{Postcard, SavedState, StateError, StateFormat};
    pub use longboat_rsm::{
        Codec, CodecError, Commands, Concurrent, ConcurrentMachine, DiskMachine, Machine, MachineError, MachineKind,
        OnDisk, OutputCodec, Payload, RecoveredFile, RecoveredFiles, SavePart, SnapshotFiles, StateMachine, StopSignal,
    };
}

/// Proposals and reads for any group, from any host, with retries.
pub mod clients {
    pub use longboat_cluster::client::{
        Client, ClientError, ClientErrorKind, PendingRequest, PendingRequests, RemoteMachine,
    };
    pub use longboat_engine::calls::CallError;
}

/// Handles of local replicas: requests, membership, leadership and the log.
pub mod replicas {
    pub use crate::group::Group;
    pub use crate::group::commit_notice::Proposal;
    pub use crate::group::members::{ConfigChange, MemberInfo};
    pub use crate::group::replica::{GroupInfo, Leader, Replica};
    pub use longboat_engine::{
        Changed, Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, Transferred,
    };
    pub use longboat_raft::{ChangeError, EntryKind, Member, Membership, ProposeOptions, ReplicaKind};
    pub use longboat_rsm::{Pending, PendingBatch, RequestError, Stage, TransferError};
}

/// Client sessions for local replicas. [`Client`](crate::Client) manages its own.
pub mod sessions {
    pub use crate::group::retrying::{RetryError, RetryingClient};
    pub use crate::group::session::PendingSession;
    pub use longboat_rsm::retry::{Attempts, ClientSession, NextStep, Series};
}

/// Operations on the whole cluster, and its catalog.
pub mod clusters {
    pub use longboat_cluster::catalog::{
        CatalogLock, Contents as CatalogContents, GroupRecord, GroupState, HostRecord, HostState as HostStanding,
        LockInfo, LockKind, Policy, PolicyChange, Summary as CatalogSummary,
    };
    pub use longboat_cluster::controller::{ControllerStatus, ControllerWait};
    pub use longboat_cluster::fenced::Fenced;
    pub use longboat_cluster::identity::{ClusterId, ClusterRecord};
    pub use longboat_cluster::ownership::{OwnershipFault, RangeMap, RangeVersion, RangeView};
    pub use longboat_cluster::recovery::{
        GroupRecovery, RecoverOptions, RecoveryOutcome, RecoveryPhase, RecoveryProgress, RecoveryReport,
    };
    pub use longboat_cluster::restore::{
        OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress, OnlineRestoreReport,
        PendingRestore, ReplacedGroup, RestoreOutcome, RestoredGroup,
    };
    pub use longboat_cluster::upkeep::{InitFromBackupReport, InitOptions, InitReport, StrayReplica, StrayReport};
    pub use longboat_cluster::{
        Cluster, ClusterError, PendingCluster, StrayReason, UnverifiedGroup, VerifyOptions, VerifyOutcome,
        VerifyProgress, VerifyReport, view,
    };
}

/// Creating, splitting, moving and deleting groups, and rebalancing hosts.
pub mod sharding {
    pub use longboat_cluster::PendingRebalance;
    pub use longboat_cluster::placement::{GroupLocation, NewGroup, PendingPlacement, PlacementError, ReplicaChange};
    pub use longboat_cluster::rebalance::{
        HostReport, HostState, RebalanceError, RebalanceOptions, RebalanceProgress, RebalanceReport,
    };
    pub use longboat_engine::{HostedReplica, HostedState, ReplicaPage};
    pub use longboat_rsm::lineage::{SplitChild, SplitParent};
    pub use longboat_rsm::split::{Split, SplitDone, SplitError, SplitMethod, SplitRefusal};
    pub use longboat_rsm::{RangeDescriptor, RangeState};
}

/// Change streams: following the commands that a group applies.
pub mod streams {
    pub use longboat_cluster::stream::{
        Change, ChangePage, ChangeStream, Cursor, CursorCall, CursorOptions, Gap, StreamError,
    };
    pub use longboat_rsm::cursor::{ChangeKind, CursorInfo, StreamPosition};
}

/// Snapshots, exports, imports, backups and restores.
pub mod snapshots {
    pub use crate::ops::backup::{
        BackupError, BackupGroup, BackupManifest, BackupOptions, BackupPhase, BackupProgress, BackupReport,
        BackupVerification, ClusterGroup, ClusterManifest, PendingBackup, RestoreOptions, RestorePlacement,
        RestoreReport, SkipCause, SkippedGroup, abandon_groups, inspect_backup, restore_backup, verify_backup,
    };
    pub use crate::ops::import::{
        ExportError, Exported, Import, ImportError, Imported, SnapshotInfo, export_latest_snapshot, export_snapshot,
        import_snapshots, inspect_snapshot,
    };
    pub use longboat_engine::{SnapshotOptions, SnapshotOutcome};
    pub use longboat_io::check_local_path;
    pub use longboat_raft::SnapshotMeta;
    pub use longboat_rsm::SnapshotRefusal;
    pub use longboat_rsm::snapshot::{Compression, SnapshotError};
}

/// Addresses, discovery, TLS and custom transports.
pub mod networking {
    pub use crate::host::{HostConflict, KnownHost, TlsError};
    pub use longboat_transport::BindError;
    pub use longboat_transport::custom::{CustomTransport, DeliverError, SendError, TrafficClass, TransportInbox};
    pub use longboat_transport::discovery::{Address, AddressError, AddressSource, Resolver};
    pub use longboat_transport::registry::{AddressWatcher, Registry};
    pub use longboat_transport::tcp::gossip::DiscoveryError;
    pub use longboat_transport::tcp::tls::{TlsMode, TlsStatus, certificate_name};
}

/// Custom storage, and tools that read a data directory.
pub mod storage {
    pub use crate::ops::disk_check::{DiskReport, check_disk};
    pub use crate::ops::store_reader::{
        StoreInfo, StoreReader, StoreReaderError, StoredEntry, StoredGroup, VerifiedGroup,
    };
    pub use longboat_io::file_system::{FileHandle, FileSystem, OsFileSystem};
    pub use longboat_logdb::{LogBackend, LogError, OpenError as StoreError, ReadError};
}

/// Status reports, events, metrics and the admin socket.
pub mod monitoring {
    pub use crate::host::events::{LeaderChange, Listeners, MembershipChange, RaftEventListener, SystemEventListener};
    pub use crate::host::{HostInfo, StalledMachine};
    pub use crate::ops::admin::{AdminClient, AdminError};
    pub use crate::ops::metrics::{Activity, Latencies};
    pub use longboat_engine::events::{Direction, TransferInfo};
    pub use longboat_engine::status::timeline::{TimelineId, TimelineProblem, TimelineState, TimelineStatus};
    pub use longboat_engine::{
        Diagnosis, FollowerState, FollowerStatus, GroupSummary, HealthCause, HostEvent, HostHealth, NotCompared,
        Problem, ReplicaEvent, ReplicaRole, ReplicaStatus, Verdict,
    };
    pub use longboat_logdb::LogStats;
    pub use longboat_raft::Violation;
    pub use longboat_transport::TransportStats;
}

/// Identifiers, and positions in a log.
pub mod ids {
    pub use longboat_raft::{GroupEpoch, GroupId, HostId, Index, LogPos, ReplicaId, SessionId, StoreId, Term};
}
