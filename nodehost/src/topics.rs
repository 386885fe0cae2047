//! The public names, by topic. The crate root exports all of them too.
//!
//! Whatever opens or needs a host in this process is behind the feature `host`.

/// Opening and closing a host, and starting its replicas.
pub mod hosts {
    pub use crate::version::{BUILD_VERSION, FEATURE_LEVEL};
    #[cfg(feature = "host")]
    pub use crate::{
        group::members::{InitialMembers, ReplicaStart},
        host::extension::Extension,
        host::lifecycle::{ReplicaInfo, Resumed},
        host::serve::{log_to_stderr, serve},
        host::{DrainReport, NodeHost, NodeHostBuilder, OpenError, ReplicaSpec},
    };
    pub use longboat_engine::{CloseError, QuarantinedReplica, StartError, StoredReplica};
    pub use longboat_transport::UpgradeError;
}

/// The settings of hosts and groups, and configuration files.
pub mod settings {
    pub use crate::config::tls::TlsOptions;
    #[cfg(feature = "host")]
    pub use crate::{
        config::discovery::DiscoveryOptions,
        config::duration::parse_duration,
        config::file::{ConfigFile, ConfigFileError},
        config::options::{
            AdminOptions, AdmissionOptions, ClusterOptions, EndpointOptions, HostOptions, JournalOptions,
            LeadershipOptions, MetricsOptions, RocksDbOptions, TransportOptions,
        },
        config::ranges::{RangeOptions, StreamOptions},
        config::{GroupConfig, NodeHostConfig, Threads},
    };
    pub use longboat_engine::config::ConfigError;
}

/// State machines, their factories, and the encoding of commands and snapshots.
///
/// # Changing the type of a command
///
/// Log entries outlive a release, and old and new hosts exchange them during a rolling upgrade. Upgrade every host
/// before you propose a command that older builds do not know. `Factory::version` enforces that.
///
/// | Change | postcard | prost |
/// | --- | --- | --- |
/// | Rename a field or variant | safe | safe |
/// | Append a variant | safe; an old replica stops if it receives it | safe; an old replica sees an empty `oneof` |
/// | Add a field | breaks old entries; append a variant instead | safe; an old replica ignores it, and may diverge |
/// | Reorder or remove | breaks old entries | safe if tags are kept and never reused |
///
/// # Protocol Buffers
///
/// This needs the `prost` feature.
///
/// ```
/// use longboat::{Codec, Payload, Prost, bytes::BytesMut};
///
/// #[derive(Clone, PartialEq, prost::Message)]
/// struct Deposit {
///     #[prost(string, tag = "1")]
///     account: String,
///     #[prost(uint64, tag = "2")]
///     cents: u64,
/// }
///
/// // In the state machine: `type Command = Prost<Deposit>;`
/// let command = Prost(Deposit { account: "savings".into(), cents: 250 });
/// let mut entry = BytesMut::new();
/// command.encode(&mut entry);
/// assert_eq!(Prost::decode(Payload::borrowed(&entry)), Ok(command));
/// ```
///
/// # Changing the type of the saved state
///
/// This needs the `postcard` feature. Snapshots also travel between hosts. To change the version in a rolling upgrade,
/// first deploy a release that reads the new version but saves the old version.
///
/// ```
/// use longboat::{StateError, StateFormat};
///
/// const FORMAT: StateFormat = StateFormat::new(2).with_bytes_max(1 << 30);
///
/// /// Version 1 had a total. Version 2 adds a count.
/// fn recover(input: &mut dyn std::io::Read) -> Result<(u64, u32), StateError> {
///     let saved = FORMAT.open(input)?;
///     match saved.version() {
///         1 => Ok((saved.decode()?, 0)),
///         _ => saved.decode(),
///     }
/// }
///
/// fn main() -> Result<(), StateError> {
///     let mut snapshot = Vec::new();
///     StateFormat::new(1).save(&40u64, &mut snapshot)?;
///     assert_eq!(recover(&mut &snapshot[..])?, (40, 0));
///     Ok(())
/// }
/// ```
///
/// # Closing a state machine
///
/// `close_state_machine` is called once when a replica stops. An error is returned by `close_replica`, or otherwise by
/// the first `NodeHost::close`.
///
/// - A `DiskMachine` is closed whenever its `open` has succeeded, and is dropped before its replica can start again.
/// - An in-memory state machine whose start is refused may be dropped without a close. The replica's next state machine
///   may start before the previous state machine is closed, so wait for `close_replica` if the two share a resource.
/// - A slow `close_state_machine` or `Drop` can make `NodeHost::close` overrun its deadline. If another call is still
///   running at that deadline, the state machine is closed later, and an error is only logged.
pub mod machines {
    #[cfg(feature = "host")]
    pub use crate::host::factory::Factory;
    #[cfg(feature = "prost")]
    pub use longboat_rsm::codec::Prost;
    #[cfg(feature = "postcard")]
    pub use longboat_rsm::codec::{Postcard, SavedState, StateError, StateFormat};
    pub use longboat_rsm::{
        Codec, CodecError, Commands, Concurrent, ConcurrentMachine, DiskMachine, Machine, MachineError, MachineKind,
        OnDisk, OutputCodec, Payload, RecoveredFile, RecoveredFiles, SavePart, SnapshotFiles, StateMachine, StopSignal,
        SyncRequest,
    };
}

/// Proposals and reads for any group, from any host, with retries.
pub mod clients {
    pub use crate::external::{ConnectError, ConnectOptions, Connection, HostConnection};
    pub use longboat_cluster::client::{
        Client, ClientError, ClientErrorKind, PendingRequest, PendingRequests, RemoteMachine,
    };
    pub use longboat_engine::calls::CallError;
}

/// Handles of local replicas: requests, membership, leadership and the log.
///
/// # Origin mismatches
///
/// A group's *origin* consists of its initial members and the export that it began from, if any. Every message and
/// snapshot chunk carries a fingerprint of the origin. A joining replica learns and stores that fingerprint. Replicas
/// with different origins ignore each other.
///
/// | Situation | Result |
/// | --- | --- |
/// | Two replicas with different origins meet | Both report `ReplicaEvent::OriginMismatch`. A replica that has never had a leader refuses stale and local reads until it has a leader. |
/// | Too few voters share a replica's origin for a quorum | The replica stops with `ReplicaEvent::OriginRejected` and keeps its data. Requests fail with `RequestError::OriginMismatch`. Peers without data cannot stop a replica that has logged a write or a membership change. |
/// | An empty replica finds that a member's host has the group with data | The empty replica stops in the same way, even if it is part of a majority or the only member. A majority with data never stops. |
/// | A restart passes a `bootstrap` list that the group never had | `StartError::MembersMismatch` if the replica is in every quorum. Otherwise the replica may have missed a change, so it starts with `ReplicaEvent::BootstrapIgnored`. |
///
/// If you added a replica and then started it with `bootstrap` instead of `Join`, stop it and start it with `Join`
/// under the **same** ID. Do not call `remove_data`: that retires the ID, which the group may need for its quorum.
///
/// This repair works because `Join` makes a replica forget its initial members if it never had a log entry or a
/// snapshot. The replica keeps its term and vote. For the same reason, do not use `Join` to restart the members of a
/// group that has not yet elected a leader: use `bootstrap` or `Restart`.
///
/// To repair any other mismatch, stop the wrong replica, call `remove_data`, start it with `Join` under a new ID, and
/// call `replace_replica` or `add_voter`. If the rejected replica has the data that you want, start it on its host
/// without peers, export it, and roll the group back to that export with `Cluster::restore`.
///
/// ## Limits of the check
///
/// - A replica learns of a mismatch from its peers, after each start. Until then the replica serves stale reads, and a
///   majority serves all requests. If both origins have a quorum and have accepted writes by then, both continue
///   separately.
/// - Exports are compared by group, epoch, log position and the frequency of each byte value, so that replicas may
///   write equal state in any order. Exports of unrelated clusters therefore match if they differ only in the order of
///   their bytes. Exports that encode equal state in different bytes do not match.
/// - A replica that was imported or joined without a fingerprint, under release 0.1.0, accepts any origin until the
///   group's next import.
pub mod replicas {
    #[cfg(feature = "host")]
    pub use crate::{
        group::Group,
        group::commit_notice::Proposal,
        group::members::{ConfigChange, MemberInfo},
        group::replica::{GroupInfo, Leader, Replica},
    };
    pub use longboat_engine::{
        Changed, Compacted, EntryLimits, LogEntries, LogEntry, LogHold, LogInfo, LogPin, Transferred,
    };
    pub use longboat_raft::{ChangeError, EntryKind, Member, Membership, ProposeOptions, ReplicaKind};
    pub use longboat_rsm::{Pending, PendingBatch, RequestError, Stage, TransferError};
}

/// Client sessions for local replicas. [`Client`](crate::Client) manages its own sessions.
///
/// A failed proposal may still have been applied, so a retry may apply it twice. In a session, the group remembers each
/// command's result and answers a retry with that result. To enable sessions, return `Some(OutputCodec::new())` from
/// the state machine's `session_results`.
///
/// `RetryingClient` manages a session for blocking calls at a local replica, one command at a time.
///
/// # Managing a session yourself
///
/// 1. `register_session` returns a `ClientSession`. The session's ID is random, so the session expires if a restore
///    undoes its registration.
/// 2. `session.begin()` numbers a command, counting from 1. Up to 64 may be open at once; their order in the log is
///    unspecified.
/// 3. `propose_in` sends the command, and tells the group which earlier results the client has received. Retry with the
///    same `Series`. `Attempts` decides whether and when to retry, and remembers whether any attempt may have been
///    applied.
/// 4. `session.end(series)` lets the group discard the result. Do not use the series again.
/// 5. `close_session` removes the session.
///
/// With `ClientSession::noop()` the same code runs without deduplication.
///
/// # Resuming a session
///
/// To keep exactly-once semantics across a client's restart, store the `ClientSession` with the command and its
/// `Series` after `begin` and before the first attempt. After the restart, retry or `end` each series in
/// `outstanding()`.
///
/// Never resume from an older copy, or from one copy in two clients. A new command would get a number that was already
/// used, and would be taken for a retry and not applied.
///
/// # Eviction
///
/// A group keeps at most `sessions_max` sessions and 64 MiB of results. Beyond either limit, all replicas evict the
/// least recently used session. A session whose own results exceed 64 MiB is evicted too. With an on-disk state
/// machine, the limit on results evicts no session. The oldest results are dropped instead, and a retry of their
/// commands fails with `OutputUnavailable`.
///
/// An attempt in an evicted session fails with `SessionExpired` and is not applied, but an earlier attempt may have
/// been. **Do not resend that command in a new session**, where it would count as a first attempt. Set `sessions_max`
/// well above the number of active clients.
///
/// # On-disk state machines
///
/// A `DiskMachine` can use sessions without a change to its storage: Longboat keeps the session table in its own
/// snapshots, and rebuilds it from the log after a restart. Each snapshot of such a group calls `sync`.
///
/// A restart loses the outputs of the commands since the last snapshot, unless you implement `stored_output`. A retry
/// of such a command is not applied again. The retry fails instead:
///
/// | Error | Meaning | What to do |
/// | --- | --- | --- |
/// | `OutputUnavailable` | The command was applied | Do not send it again |
/// | `CommandRefused` | `was_refused` reports that the state machine refused it, so it had no effect | Send it again as a new command |
pub mod sessions {
    #[cfg(feature = "host")]
    pub use crate::{
        group::retrying::{RetryError, RetryingClient},
        group::session::PendingSession,
    };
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
        KeptState, OnlineRestoreError, OnlineRestoreOptions, OnlineRestorePhase, OnlineRestoreProgress,
        OnlineRestoreReport, PendingRestore, ReplacedGroup, RestoreOutcome, RestoredGroup,
    };
    pub use longboat_cluster::upkeep::{InitFromBackupReport, InitOptions, InitReport, StrayReplica, StrayReport};
    pub use longboat_cluster::{
        Cluster, ClusterError, PendingCluster, ShardsReport, StrayReason, UnverifiedGroup, VerifyOptions,
        VerifyOutcome, VerifyProgress, VerifyReport, view,
    };
}

/// Creating, splitting, moving and deleting groups, and rebalancing hosts.
///
/// # Splits
///
/// Implement `check_split`, `save_split` and `apply_split`, and call `Cluster::split_group`. Each replica emits
/// `ReplicaEvent::Split` when it drops the child's part.
///
/// | Property | In the child |
/// | --- | --- |
/// | Members | The parent's replica IDs, roles and hosts. The child starts in epoch 1, and its log continues from the split's index. |
/// | Settings | Not inherited. The child's settings come from the factory. |
/// | Change stream cursors | All, positioned at the split. |
/// | Client sessions | None. Retry a command at the parent, which keeps its sessions, until it answers. If the answer is that the key has moved, send a new command to the child. |
///
/// - The parent's requests pause while each replica writes the child's snapshot. The moved keys stay unavailable until
///   the child has also run `recover` and elected a leader. Both delays grow with the size of the child. A split in
///   place takes the same time at any size.
/// - The child's first snapshot cannot have attached files.
/// - Until the child has committed, the parent's snapshots wait and its membership changes fail with
///   `ChangeError::InFlight`.
/// - Without `pre_vote`, the child's first election may take an election timeout.
/// - A group can have 65,536 children. If an earlier split of the same parent is unfinished, a new split waits for the
///   earlier split for up to half of the new split's timeout.
///
/// # Lineage
///
/// A group's *lineage* records its parent, and the ID and split index of each child, even a deleted child. Read the
/// lineage with `Replica::children`, with `StoreReader::children` on a stopped host, or with `inspect_snapshot` from an
/// export. A range of the range store lists only its last 64 children, and any list may lack the splits that a cluster
/// made below feature level 2.
///
/// A restored group keeps its lineage. A witness has no lineage, and neither has a group that starts with
/// `ReplicaStart::from_snapshot`.
///
/// The lineage also identifies up to 32 earlier ancestors and 256 of their splits. Restores and `cluster health` use
/// the lineage to tell whether two groups own different keys.
///
/// # Limits
///
/// | Item | Limit |
/// | --- | --- |
/// | Factories per host; length of a name | 256; 64 bytes |
/// | Members of a new group | 64 |
/// | Member removals per group | 100,000, which is all that its snapshots can hold |
/// | A host's records of managed replicas and deleted groups (the `placement` file) | 64 MiB |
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
///
/// # Splits and deleted groups
///
/// The child of a split inherits each of the parent's cursors. The inherited cursors are separate: each has its own
/// bound, and is deleted on its own. `CursorInfo::children` lists them.
///
/// **Consume and acknowledge a child's changes before you delete the child.** A deletion destroys the unconsumed
/// changes. A stream that follows splits then behaves as follows:
///
/// | The deleted child | The stream |
/// | --- | --- |
/// | Was fully acknowledged, and deleted before the stream reached it | Continues with its children, without an error |
/// | Was deleted while the stream read it, had unacknowledged changes, or had more than 4,096 children | Yields `UnknownGroup` for it, and follows up to 4,096 of its children |
/// | Left no record, as after a deletion during an upgrade, `remove_data` or a restore | Yields `UnknownGroup` for it after the timeout. Open a stream on each descendant. |
///
/// # Idle streams
///
/// An idle stream means that the group has no new changes. A replica confirms every 2 seconds that there are no new
/// changes, without waking a quiesced group.
///
/// # Restores
///
/// A restored group repeats the changes that were unacknowledged at its export. If a consumer has processed changes
/// that the restore undid, it must start from a copy of the state again.
///
/// # Limits
///
/// | Limit | Value |
/// | --- | --- |
/// | Lag of a cursor (`CursorOptions::lag_bytes_max`) | 32 MiB by default; not 0, and at most 128 MiB. A change counts its encoded, uncompressed command plus 96 bytes. |
/// | Cursors per group | 64 |
/// | Name | 1 to 64 ASCII letters, digits, `.`, `-` and `_` |
/// | Page | 4,096 changes or 1 MiB; a larger command is sent alone |
/// | Splits that one cursor acknowledges | 16,384; one more expires it |
///
/// A group with an on-disk state machine loses its cursors if only one member has the state, and that member's newest
/// snapshot is unreadable.
///
/// If `streams.backlog_bytes_max` is set, the health check warns when the backlog reaches half of that limit. The
/// backlogs of cursors with the same name are added together. A cursor can expire only while its group has a quorum.
pub mod streams {
    pub use longboat_cluster::stream::{
        Change, ChangePage, ChangeStream, Cursor, CursorCall, CursorOptions, Gap, StreamError,
    };
    pub use longboat_rsm::cursor::{ChangeKind, CursorInfo, StreamPosition};
}

/// Snapshots, exports, backups and restores.
///
/// # Exports
///
/// An export is a self-contained directory with the state of one group. It contains every write that was acknowledged
/// before it was requested. If the group has no quorum, `allow_stale` exports what the local replica has applied.
///
/// An export from a stopped host copies the newest snapshot, so it does not work for on-disk state machines.
/// `export_snapshot` refuses if the group has other voters, or the log has writes after that snapshot.
/// `export_latest_snapshot` accepts both cases, and reports how far the log goes.
///
/// # Slow volumes
///
/// A running host first writes an export to its data directory and then copies it, so a slow or frozen volume delays
/// neither commands nor snapshots. Two kinds of export go straight to their destination instead: an export that would
/// leave less than twice `disk_reserve_bytes` free, and an export of an on-disk state machine that exceeds 256 MiB.
/// During such a direct export, the replica's snapshots wait for the volume. If the replica has a plain `StateMachine`,
/// its commands wait too. The snapshots of other plain state machines wait up to `snapshot_stall_ms` for a direct
/// export.
///
/// An aborted export stays unfinished until the volume responds. A host allows 256 unfinished exports, or eight times
/// `snapshot_saves_max` if that is more, and refuses further exports with `ExportsStalled`.
///
/// A process cannot end while one of its threads is blocked on a frozen volume. The process keeps its open files and
/// sockets until the volume responds. So that a new process can start meanwhile, close the host and then your own
/// listeners and storage before you exit.
pub mod snapshots {
    #[cfg(feature = "host")]
    pub use crate::{
        ops::export::{ExportError, Exported, export_latest_snapshot, export_snapshot},
        ops::export_reader::{ExportReader, ExportedFile},
        ops::snapshot_info::{SnapshotInfo, inspect_snapshot},
    };
    pub use longboat_cluster::backup::{
        BackupError, BackupGroup, BackupLocation, BackupManifest, BackupOptions, BackupPhase, BackupProgress,
        BackupReport, BackupVerification, ClusterGroup, ClusterManifest, MomentObstacle, PendingBackup, SkipCause,
        SkippedGroup, inspect_backup, verify_backup,
    };
    pub use longboat_engine::{SnapshotOptions, SnapshotOutcome};
    pub use longboat_io::check_local_path;
    pub use longboat_raft::SnapshotMeta;
    pub use longboat_rsm::SnapshotRefusal;
    pub use longboat_rsm::snapshot::{Compression, SnapshotError};
}

/// Addresses, discovery, TLS and custom transports.
pub mod networking {
    pub use crate::external::tls::TlsError;
    #[cfg(feature = "host")]
    pub use crate::host::{HostConflict, KnownHost};
    pub use longboat_transport::BindError;
    pub use longboat_transport::custom::{CustomTransport, DeliverError, SendError, TrafficClass, TransportInbox};
    pub use longboat_transport::discovery::{Address, AddressError, AddressSource, Resolver};
    pub use longboat_transport::registry::{AddressWatcher, Registry};
    pub use longboat_transport::tcp::gossip::DiscoveryError;
    pub use longboat_transport::tcp::tls::{CertificateRole, TlsMode, TlsStatus, certificate_name};
}

/// Custom storage, and tools that read a data directory.
///
/// `FileSystem` replaces the operating system's files in `data_dir` and `journal_dir`: the journal, snapshots, the
/// host's identity and its records of peers. `LogBackend` replaces RocksDB, which holds the checkpoints of the journal.
/// Set either or both on the `NodeHostBuilder`.
///
/// # What bypasses a custom file system
///
/// | Files | Where they are |
/// | --- | --- |
/// | RocksDB, unless a `LogBackend` is set | `data_dir/kv` on the operating system's file system. **It holds log entries**, so an encrypting file system also needs a back end. |
/// | Exports, backups, and files named by `save_files` | The operating system's file system, if their path is outside `data_dir` and `journal_dir`. Paths are compared as written. |
/// | TLS and configuration files, and the admin socket | The operating system's file system. The socket needs `data_dir` to exist there. |
/// | The storage of a `DiskMachine` or a `LogBackend` | Wherever you put it. |
///
/// The files that `recover_files` receives are extracted under `data_dir`, so read them through your file system.
///
/// # Opening with the wrong storage
///
/// `open` fails with `StoreError::StorageMismatch`, and leaves the data intact, in these cases:
///
/// - The store was created with a custom back end and none is set, or the reverse.
/// - The back end is empty or belongs to another store.
/// - The back end, or RocksDB beside a custom file system, holds a store whose directory is missing. To wipe a host,
///   empty both.
/// - The store is on the operating system's file system, and the custom file system does not show the store.
///
/// If the file system and the back end are both replaced by empty ones, nothing of the store is visible. The host then
/// starts with a new store ID, and its peers fence its old replicas, as after the loss of a disk.
///
/// A store cannot be converted between RocksDB and a custom back end. Add a new host and move the replicas.
///
/// # Offline tools
///
/// The `longboat` command and the functions that take only a `NodeHostConfig`, such as `export_snapshot`, use the
/// default storage. They cannot open a store on custom storage. Export through the running host instead.
pub mod storage {
    #[cfg(feature = "host")]
    pub use crate::{
        ops::disk_check::{DiskReport, check_disk},
        ops::store_reader::{StoreInfo, StoreReader, StoreReaderError, StoredEntry, StoredGroup, VerifiedGroup},
    };
    pub use longboat_io::file_system::{FileHandle, FileSystem, OsFileSystem};
    pub use longboat_logdb::{LogBackend, LogError, OpenError as StoreError, ReadError};
}

/// Status reports, events, metrics and the admin socket.
pub mod monitoring {
    pub use crate::external::{AdminClient, AdminError};
    #[cfg(feature = "host")]
    pub use crate::{
        host::events::{LeaderChange, Listeners, MembershipChange, RaftEventListener, SystemEventListener},
        host::{HostInfo, StalledMachine},
        ops::metrics::{Activity, Latencies},
    };
    pub use longboat_engine::events::{Direction, SnapshotTransfer};
    pub use longboat_engine::status::timeline::{TimelineId, TimelineProblem, TimelineState, TimelineStatus};
    pub use longboat_engine::{
        ConsistencyReport, Diagnosis, FollowerState, FollowerStatus, GroupSummary, HealthCause, HostEvent, HostHealth,
        NotCompared, Problem, ReplicaEvent, ReplicaRole, ReplicaStatus,
    };
    pub use longboat_logdb::LogStats;
    pub use longboat_raft::Violation;
    pub use longboat_transport::TransportStats;
}

/// Identifiers, and positions in a log.
///
/// # Serde
///
/// The IDs and the other types below implement `Serialize` and `Deserialize` without any feature. Structs use their
/// field names, and enum variants are in `snake_case`.
///
/// | Types | Representation | Deserializing rejects |
/// | --- | --- | --- |
/// | `GroupId`, `ReplicaId`, `HostId`, `SessionId`, `Term`, `Index`, `GroupEpoch` | a number; 0 means none | |
/// | `StoreId` | a decimal string; 128 bits in binary formats | |
/// | `Membership` | its fields | no voters (unless it is empty, as while joining), conflicting roles, a zero or removed ID, a host or promotion without its member |
/// | `InitialMembers` | a list of `MemberInfo` | a replica or host ID that is zero or listed twice |
/// | `ClientSession`, `Series` | its counters; a number | inconsistent counters, a window of more than 64 commands, series 0 |
/// | `Member`, `MemberInfo`, `ReplicaKind`, `Leader`, `LogPos`, `SnapshotMeta` | their fields | |
/// | `HostInfo`, `GroupInfo`, `ReplicaInfo`, `StoredReplica`, `LogInfo`, `SnapshotTransfer`, `TlsStatus`, `ConsistencyReport` and their parts | their fields | |
///
/// Status types gain fields in later releases. Exchange them in a self-describing format such as JSON, and keep them
/// out of commands and snapshots.
pub mod ids {
    pub use longboat_raft::{GroupEpoch, GroupId, HostId, Index, LogPos, ReplicaId, SessionId, StoreId, Term};
}
