//! Settings and limits of a host and its replicas.

use longboat_raft::{GroupEpoch, GroupId, HostId, ReplicaId};
use longboat_rsm::snapshot::Compression;

/// The size at which a proposal chunk is closed. It fits one append message, so runs need not be split.
pub const CHUNK_BYTES_MAX: usize = 256 * 1024;
/// The sealed but unsynced bytes above which a host's workers pause proposals.
pub const UNSYNCED_BYTES_MAX: u64 = 64 << 20;
/// The bytes of received frames that a worker may queue. Further frames are counted and dropped; Raft resends.
pub const INBOX_BYTES_MAX: usize = 64 << 20;
/// The maximum size of a snapshot chunk.
pub const SNAPSHOT_CHUNK_BYTES: usize = 256 * 1024;
/// The chunk bytes that a host buffers for all its snapshot streams in one direction. One stream may use half.
pub const SNAPSHOT_BUFFER_BYTES: u64 = 64 << 20;
/// The unacknowledged bytes that any snapshot stream may have, even if the host's buffer is full or the receiver
/// advertises no window. Every release accepts twice as much.
pub const SNAPSHOT_WINDOW_BYTES: u64 = 1 << 20;
/// The default of [`EngineConfig::backlog_requests_min`].
pub const BACKLOG_REQUESTS_MIN: usize = 1024;
/// The time after which a round ends and flushes its output.
pub const ROUND_NANOS_MAX: u64 = 1_000_000;
/// The interval between housekeeping checks of the store while the host is busy.
pub const HOUSEKEEPING_NANOS: u64 = 10_000_000;

/// The spare threads of a host. Each stalled state machine occupies one until it returns.
pub const APPLY_SPARES_MAX: usize = 4;

/// Settings of the engine of one host.
#[derive(Clone, Debug)]
pub struct EngineConfig {
    /// This host.
    pub host: HostId,
    /// Step workers.
    pub step_workers: usize,
    /// Apply workers.
    pub apply_workers: usize,
    /// The largest payload of a proposal, in bytes.
    pub payload_bytes_max: usize,
    /// The maximum entries per chunk; at most [`longboat_raft::run::RUN_ENTRIES_MAX`].
    pub chunk_entries_max: usize,
    /// Entries that may wait in the queue of one group.
    pub queue_entries_max: usize,
    /// Bytes that may wait in the queue of one group.
    pub queue_bytes_max: usize,
    /// Reads that may wait in the queue of one group.
    pub queue_reads_max: usize,
    /// The time that a replica may need for its unfinished requests before it refuses more; 0 for no limit.
    pub backlog_nanos_max: u64,
    /// The unfinished requests that a worker's replicas may have together, however long they take.
    pub backlog_requests_min: usize,
    /// The maximum number of concurrent automatic saves.
    pub snapshot_saves_max: usize,
    /// Snapshot streams that this host sends at once.
    pub snapshot_sends_max: usize,
    /// Snapshot streams that this host receives at once.
    pub snapshot_receives_max: usize,
    /// The rate limit for outgoing snapshots; 0 for none.
    pub snapshot_send_bytes_per_s: u64,
    /// The rate limit for incoming snapshots; 0 for none.
    pub snapshot_receive_bytes_per_s: u64,
    /// Bytes of log that each replica keeps in memory although they are durable and applied.
    pub log_cache_bytes_max: usize,
    /// Bytes of log that all replicas of the host may hold in memory; beyond it proposals are refused.
    pub log_memory_bytes_max: u64,
    /// The free disk space below which proposals are refused; 0 for no reserve.
    pub disk_reserve_bytes: u64,
    /// Whether the log writer spaces out small writes while they stall.
    pub sync_pacing: bool,
    /// The seed of election deadlines and random start numbers.
    pub seed: u64,
    /// Increases with every start of this host.
    pub incarnation: u64,
    /// How long a peer may send nothing before it is suspected; 0 for the shortest election timeout on this host.
    pub suspect_after_nanos: u64,
    /// How long a state machine call may last before its worker moves to a spare thread.
    pub apply_stall_nanos: u64,
    /// How long a save, recovery or stream may make no progress before the snapshot pool uses a spare thread.
    pub snapshot_stall_nanos: u64,
    /// The on-disk state machines that one start may open at once. With 1, they are opened in order on its thread.
    pub opens_max: usize,
    /// The log that all replicas together may apply between two of their default snapshots.
    pub unsaved_log_bytes_max: u64,
    /// Whether a new cluster balances the replicas and the leaders of its factories' groups.
    pub balances_new_cluster: bool,
}

/// Settings of one replica.
#[derive(Clone, Debug)]
pub struct ReplicaConfig {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    /// The minimum election timeout. Each deadline is random between one and two times this.
    pub election_timeout_nanos: u64,
    /// Time between a leader's heartbeats, in nanoseconds.
    pub heartbeat_interval_nanos: u64,
    /// Bytes of log in memory that are not applied yet, beyond which the replica's proposals are refused.
    pub unapplied_bytes_max: usize,
    /// Applied entries between automatic snapshots; 0 for default snapshots, which follow the size of the log.
    pub snapshot_entries: u64,
    /// How snapshots are compressed.
    pub snapshot_compression: Compression,
    /// How commands that are proposed here are compressed.
    pub entry_compression: Compression,
    /// Entries that are kept behind a snapshot, so that slow followers need no install.
    pub compaction_overhead: u64,
    /// Whether the log is compacted after each snapshot, or only on request.
    pub auto_compaction: bool,
    /// Snapshots that are kept, at least one. The log reaches back to the oldest of them.
    pub snapshots_kept: u32,
    /// Ask for votes before campaigning (thesis section 9.6).
    pub pre_vote: bool,
    /// A leader that hears from no quorum steps down.
    pub check_quorum: bool,
    /// The idle time after which the group quiesces; 0 for never.
    pub quiesce_after_nanos: u64,
    /// The preferred leader.
    pub preferred: Option<ReplicaId>,
    /// The replica is a witness: it has no state machine.
    pub witness: bool,
    /// The session limit that registrations from this replica carry.
    pub sessions_max: u32,
}

/// The settings that a running replica needs. Timings are in the core's configuration, which replicas share.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaSettings {
    /// The group.
    pub group: GroupId,
    /// The replica on this host.
    pub replica: ReplicaId,
    /// Entries that are kept behind a snapshot.
    pub compaction_overhead: u64,
    /// Snapshots that are kept, at least one.
    pub snapshots_kept: u32,
    /// Whether the log is compacted after each snapshot.
    pub auto_compaction: bool,
}

impl From<&ReplicaConfig> for ReplicaSettings {
    fn from(config: &ReplicaConfig) -> Self {
        Self {
            group: config.group,
            replica: config.replica,
            compaction_overhead: config.compaction_overhead,
            snapshots_kept: config.snapshots_kept,
            auto_compaction: config.auto_compaction,
        }
    }
}

/// The default of [`EngineConfig::unsaved_log_bytes_max`].
pub const UNSAVED_LOG_BYTES_MAX: u64 = 1 << 30;
/// The default of [`ReplicaConfig::compaction_overhead`].
pub const COMPACTION_OVERHEAD: u64 = 1_000;

/// The first epoch of a group's history; imports raise it.
pub const FIRST_EPOCH: GroupEpoch = GroupEpoch(1);
/// The size that a proposal to the catalog may have on any host: a quarter of the smallest journal segment.
pub(crate) const CATALOG_PAYLOAD_BYTES: usize = 256 << 10;
/// The feature level from which the catalog has seats, and so begins every group.
pub const SEATS_LEVEL: u32 = 5;

/// The last possible epoch: session IDs encode it in 16 bits.
pub const EPOCH_MAX: GroupEpoch = GroupEpoch(u16::MAX as u64);

/// The error returned when a configuration field has an invalid value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field} is {value}: {limit}")]
pub struct ConfigError {
    /// The name of the field.
    pub field: &'static str,
    /// The rejected value.
    pub value: String,
    /// The constraint that the value violates.
    pub limit: String,
}

/// The IDs from which a catalog draws an unused one. They are below 2^53, so any JSON reader keeps them exact.
pub const CATALOG_GROUPS: std::ops::Range<u64> = 0x001C_A7A1_0600_0000..0x001C_A7A1_0700_0000;
/// The name of the factory that builds the catalog's replicas.
pub const CATALOG_FACTORY: &str = "longboat.catalog";
/// How the names of the range store's factories begin.
pub const RANGE_FACTORY_PREFIX: &str = "ranges.";

/// The read leases that a host's leaders propose.
#[derive(Clone)]
pub struct LeasePolicy {
    /// The duration of a lease, at most [`longboat_raft::LEASE_NANOS_MAX`].
    pub nanos: u64,
    /// Selects the groups. It is called when a replica starts.
    pub covers: std::sync::Arc<dyn Fn(GroupId) -> bool + Send + Sync>,
}

impl std::fmt::Debug for LeasePolicy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LeasePolicy").field("nanos", &self.nanos).finish_non_exhaustive()
    }
}
