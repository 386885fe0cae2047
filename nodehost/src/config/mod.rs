//! Host and replica configuration: defaults and validation.
//!
//! A test generates `docs/reference/settings.md` from the doc comments of the fields. Each must say `Required.`, or
//! state its value after `Default:`.

pub(crate) mod discovery;
pub(crate) mod duration;
pub(crate) mod file;
mod hints;
pub(crate) mod ids_serde;
pub(crate) mod memory_limit;
mod mistakes;
pub(crate) mod options;
pub(crate) mod ranges;
pub(crate) mod rocksdb_options;
pub(crate) mod tls;

use longboat_engine::{EngineConfig, ReplicaConfig, StartError};
use longboat_raft::{GroupId, HostId, ReplicaId};
use longboat_rsm::snapshot::Compression;
use longboat_transport::tcp::tls::TlsMode;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

pub(crate) use longboat_engine::config::ConfigError;

fn check(ok: bool, field: &'static str, value: impl ToString, limit: impl ToString) -> Result<(), ConfigError> {
    if ok { Ok(()) } else { Err(ConfigError { field, value: value.to_string(), limit: limit.to_string() }) }
}

pub(crate) fn within(field: &'static str, value: u64, low: u64, high: u64) -> Result<(), ConfigError> {
    check((low..=high).contains(&value), field, value, format!("must be from {low} to {high}"))
}

/// How a host assigns its workers to threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Threads {
    /// [`Compact`](Self::Compact) with fewer than 4 cores, otherwise [`Separate`](Self::Separate).
    #[default]
    Auto,
    /// One thread per worker, plus one that polls the sockets.
    Separate,
    /// One thread polls the sockets, steps groups and applies entries in turn. The log writer has its own thread.
    Compact,
}

/// Configuration of a [`NodeHost`](crate::NodeHost).
///
/// Only `data_dir` and `host_id` are required. All ranges are inclusive and checked by [`validate`](Self::validate).
/// When deserializing, missing fields take their defaults and unknown fields are rejected.
///
/// # Examples
/// ```
/// # use longboat::*;
/// let config = NodeHostConfig {
///     data_dir: "/var/lib/longboat".into(),
///     host_id: HostId(1),
///     listen_address: "192.0.2.1:7000".parse()?,
///     peers: [(HostId(2), "192.0.2.2:7000".parse()?), (HostId(3), "192.0.2.3:7000".parse()?)].into(),
///     ..Default::default()
/// };
/// config.validate()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeHostConfig {
    /// The directory for all durable state. It is created if missing, and locked while the host is open. Required.
    pub data_dir: PathBuf,
    /// A separate directory for the journal (the write-ahead log). Default: `None`, which keeps it under `data_dir`.
    pub journal_dir: Option<PathBuf>,
    /// This host's ID, which is permanently bound to the data directory. Must not be 0. Required.
    #[serde(with = "crate::config::ids_serde::host")]
    pub host_id: HostId,
    /// The cluster's ID. Connections from hosts with a different value are rejected. Default: 0. Any value is valid.
    pub deployment_id: u64,
    /// The address on which to accept connections from peers. Port 0 picks a free port. Beyond loopback it needs
    /// [TLS](crate::TlsOptions) or `insecure`. Default: `127.0.0.1:0`.
    pub listen_address: SocketAddr,
    /// Whether to accept plaintext beyond loopback, so that anyone who reaches the port can read or destroy the data.
    /// The TLS modes `accept` and `dial` need it too. Default: `false`.
    pub insecure: bool,
    /// The IP addresses of the other hosts. In a file they may also be DNS names. Use
    /// [`set_peer_address`](crate::NodeHost::set_peer_address) to change them at runtime, and
    /// [`DiscoveryOptions`](crate::DiscoveryOptions) for DNS names and gossip. Default: empty. Host IDs and ports must
    /// not be 0.
    #[serde(with = "crate::config::ids_serde::peers")]
    pub peers: BTreeMap<HostId, SocketAddr>,
    /// The number of workers that run Raft. They also run the requests of a [`Client`](crate::Client), even on a host
    /// without replicas. Default: 0, meaning one per 4 cores and at least one. Maximum: 256.
    pub step_workers: usize,
    /// The number of workers that apply entries. Default: 0, meaning one per 4 cores and at least one. Maximum: 256.
    pub apply_workers: usize,
    /// The number of threads that save, recover and stream snapshots.
    /// Default: 0, meaning `snapshot_saves_max + 1` and at least 4. Maximum: 256.
    pub snapshot_workers: usize,
    /// How workers are assigned to threads. With `compact`, one thread polls the sockets, steps groups and applies
    /// entries. With `separate`, each worker has its own thread. `auto` chooses `compact` below 4 cores.
    /// Default: [`auto`](Threads::Auto).
    pub threads: Threads,
    /// The maximum size of one proposal.
    /// Default: 4 MiB. Range: 1 byte to a quarter of `journal_segment_bytes`, and at most 15 MiB.
    pub payload_bytes_max: usize,
    /// The maximum number of queued proposals per group. Further proposals fail with
    /// [`Busy`](crate::RequestError::Busy). Default: 65,536. Range: 1 to 2^30.
    pub queue_entries_max: usize,
    /// The maximum total size of queued proposals per group. Further proposals fail with
    /// [`Busy`](crate::RequestError::Busy). Default: 64 MiB. Range: `payload_bytes_max` to 1 TiB.
    pub queue_bytes_max: usize,
    /// The maximum number of queued reads per group. Further reads fail with [`Busy`](crate::RequestError::Busy).
    /// Default: 65,536. Range: 1 to 2^30.
    pub queue_reads_max: usize,
    /// The size of one journal segment. Default: 64 MiB. Range: 1 MiB to 1 GiB, in multiples of 4,096 bytes.
    pub journal_segment_bytes: u64,
    /// A soft limit on the size of the journal. Proposals pause at three times this size. Default: 1 GiB. Range: twice
    /// `journal_segment_bytes` to 1 TiB.
    pub journal_bytes_max: u64,
    /// The size of each replica's cache of durable, applied entries that a lagging follower still needs. All caches
    /// together are limited to an eighth of `log_memory_bytes_max`.
    /// Default: 1 MiB. Range: 0 to 1 GiB.
    pub log_cache_bytes_max: usize,
    /// The memory limit for the log entries of all replicas on the host. Above it, proposals fail with
    /// [`Busy`](crate::RequestError::Busy). Above twice the limit, remote leaders are told to stop sending entries.
    ///
    /// Queued proposals count towards the limit too. At first they cause refusals only in groups that have no leader or
    /// a long queue. Once queued proposals alone take twice the limit, all groups refuse proposals.
    ///
    /// Default: 1 GiB, or an eighth of the process's memory limit if that is less, but at least 16 MiB. Range: 1 MiB to
    /// 1 TiB.
    pub log_memory_bytes_max: u64,
    /// The space to keep free on the log's disk. With less free space, proposals fail with
    /// [`DiskFull`](crate::RequestError::DiskFull), and leaders move to other hosts. With less than half of the reserve
    /// free, entries from remote leaders are rejected too. Reads, snapshots and membership changes continue.
    /// [`propose_deletion`](crate::Group::propose_deletion) may use the upper half of the reserve.
    ///
    /// Default: 256 MiB. Maximum: 1 PiB. A nonzero value is raised to at least four journal segments. 0 disables the
    /// reserve, so a full disk fails the host.
    pub disk_reserve_bytes: u64,
    /// The maximum number of concurrent automatic snapshots. The snapshots that free the most log run first. Requested
    /// snapshots have a separate queue, and so do the exports to each directory. Each of those queues runs 32 groups at
    /// a time, or this number if it is larger. Default: 4. Range: 1 to 1,024.
    pub snapshot_saves_max: usize,
    /// The maximum number of concurrent outgoing snapshot transfers. Default: 8. Range: 1 to 1,024.
    pub snapshot_sends_max: usize,
    /// The maximum number of concurrent incoming snapshot transfers. Default: 8. Range: 1 to 1,024.
    pub snapshot_receives_max: usize,
    /// The combined rate limit for saving and exporting snapshots. Default: 128 MiB/s. 0 means unlimited.
    ///
    /// Each snapshot is charged 256 KiB for its syncs, which also limits the rate of small snapshots. A
    /// [`StateMachine`](crate::StateMachine) applies no entries while it is being saved. State machines of that kind
    /// are therefore saved one at a time, and ahead of the other kinds.
    pub snapshot_save_bytes_per_s: u64,
    /// The combined rate limit for outgoing snapshot transfers. Default: 128 MiB/s. 0 means unlimited.
    pub snapshot_send_bytes_per_s: u64,
    /// The combined rate limit for incoming snapshot transfers. Default: 128 MiB/s. 0 means unlimited.
    pub snapshot_receive_bytes_per_s: u64,
    /// How long a peer may be unreachable before it is suspected to have failed and the groups it led hold elections.
    /// Default: 0, meaning that the peer is reported after the smallest election timeout on this host, and each group
    /// waits for its own election timeout. Maximum: 600,000 ms.
    pub suspect_after_ms: u64,
    /// How long a state machine call may run before it is reported as stalled. The worker's other groups then move to
    /// one of the host's four spare threads. Default: 1,000 ms. Range: 10 to 600,000 ms.
    pub apply_stall_ms: u64,
    /// How long a state machine may go without reading or writing, while it saves, recovers or sends a snapshot, before
    /// it is reported as stalled. Other snapshot jobs then run on one of four spare threads.
    /// Default: 5,000 ms. Range: 10 to 600,000 ms.
    pub snapshot_stall_ms: u64,
}

impl Default for NodeHostConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::new(),
            journal_dir: None,
            host_id: HostId::ZERO,
            deployment_id: 0,
            listen_address: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
            insecure: false,
            peers: BTreeMap::new(),
            step_workers: 0,
            apply_workers: 0,
            snapshot_workers: 0,
            threads: Threads::Auto,
            payload_bytes_max: 4 << 20,
            queue_entries_max: 64 * 1024,
            queue_bytes_max: 64 << 20,
            queue_reads_max: 64 * 1024,
            journal_segment_bytes: 64 << 20,
            journal_bytes_max: 1 << 30,
            log_cache_bytes_max: 1 << 20,
            log_memory_bytes_max: memory_limit::share(8, 16 << 20..=1 << 30),
            disk_reserve_bytes: 256 << 20,
            snapshot_saves_max: 4,
            snapshot_sends_max: 8,
            snapshot_receives_max: 8,
            snapshot_save_bytes_per_s: SNAPSHOT_BYTES_PER_S,
            snapshot_send_bytes_per_s: SNAPSHOT_BYTES_PER_S,
            snapshot_receive_bytes_per_s: SNAPSHOT_BYTES_PER_S,
            suspect_after_ms: 0,
            apply_stall_ms: 1000,
            snapshot_stall_ms: 5000,
        }
    }
}

/// The default snapshot rate limit: a small share of disk and CPU capacity, so that request latency barely changes.
const SNAPSHOT_BYTES_PER_S: u64 = 128 << 20;

/// The maximum number of on-disk state machines that one start call opens in parallel. Opening mostly waits for the
/// disk.
const OPENS_MAX: usize = 16;

/// The maximum number of workers of each kind.
const WORKERS_MAX: u64 = 256;
/// The upper bound of `payload_bytes_max`: an entry must be smaller than a quarter of a 64 MiB segment.
const PAYLOAD_BYTES_LIMIT: u64 = 15 << 20;

impl NodeHostConfig {
    /// Checks every field against its documented limits. Opening a host does this automatically.
    ///
    /// # Errors
    /// Returns an error for the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(!self.data_dir.as_os_str().is_empty(), "data_dir", "empty", "must name a directory")?;
        check(!self.host_id.is_zero(), "host_id", 0, "must not be zero")?;
        for (id, address) in &self.peers {
            check(!id.is_zero(), "peers", format!("0={address}"), "a host id must not be zero")?;
            check(address.port() != 0, "peers", format!("{id}={address}"), "a peer's port must not be zero")?;
        }
        for (field, value) in [
            ("step_workers", self.step_workers),
            ("apply_workers", self.apply_workers),
            ("snapshot_workers", self.snapshot_workers),
        ] {
            within(field, value as u64, 0, WORKERS_MAX)?;
        }
        within("journal_segment_bytes", self.journal_segment_bytes, 1 << 20, 1 << 30)?;
        check(
            self.journal_segment_bytes.is_multiple_of(4096),
            "journal_segment_bytes",
            self.journal_segment_bytes,
            "must be a multiple of 4096",
        )?;
        within("journal_bytes_max", self.journal_bytes_max, 2 * self.journal_segment_bytes, 1 << 40)?;
        let quarter = (self.journal_segment_bytes / 4).min(PAYLOAD_BYTES_LIMIT);
        within("payload_bytes_max", self.payload_bytes_max as u64, 1, quarter)?;
        within("queue_entries_max", self.queue_entries_max as u64, 1, 1 << 30)?;
        within("queue_bytes_max", self.queue_bytes_max as u64, self.payload_bytes_max as u64, 1 << 40)?;
        within("queue_reads_max", self.queue_reads_max as u64, 1, 1 << 30)?;
        within("log_cache_bytes_max", self.log_cache_bytes_max as u64, 0, 1 << 30)?;
        within("log_memory_bytes_max", self.log_memory_bytes_max, 1 << 20, 1 << 40)?;
        within("disk_reserve_bytes", self.disk_reserve_bytes, 0, 1 << 50)?;
        within("snapshot_saves_max", self.snapshot_saves_max as u64, 1, 1024)?;
        within("snapshot_sends_max", self.snapshot_sends_max as u64, 1, 1024)?;
        within("snapshot_receives_max", self.snapshot_receives_max as u64, 1, 1024)?;
        within("apply_stall_ms", self.apply_stall_ms, 10, 600_000)?;
        within("snapshot_stall_ms", self.snapshot_stall_ms, 10, 600_000)?;
        within("suspect_after_ms", self.suspect_after_ms, 0, 600_000)
    }

    /// Whether the Raft port may accept plaintext.
    pub(crate) fn allows_plaintext(&self) -> bool {
        self.listen_address.ip().to_canonical().is_loopback() || self.insecure
    }

    /// Refuses a Raft port that anyone could use. This check is not part of `validate`, because a program may add TLS
    /// or its own transport after it loads a file.
    pub(crate) fn check_exposure(&self, options: &options::HostOptions) -> Result<(), ConfigError> {
        let limit = "beyond loopback it needs [tls] in the mode `require`, or `insecure = true` under [host] on a network \
                     that you trust";
        let requires_tls = options.tls.as_ref().is_some_and(|tls| tls.mode == TlsMode::Require);
        check(requires_tls || self.allows_plaintext(), "listen_address", self.listen_address, limit)
    }

    pub(crate) fn engine(&self, options: &options::HostOptions, seed: u64, incarnation: u64) -> EngineConfig {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let by_cores = |n: usize| {
            if n > 0 {
                n
            } else if cores < 4 {
                1
            } else {
                cores / 4
            }
        };
        EngineConfig {
            host: self.host_id,
            step_workers: by_cores(self.step_workers),
            apply_workers: by_cores(self.apply_workers),
            payload_bytes_max: self.payload_bytes_max,
            chunk_entries_max: longboat_raft::run::RUN_ENTRIES_MAX,
            queue_entries_max: self.queue_entries_max,
            queue_bytes_max: self.queue_bytes_max,
            queue_reads_max: self.queue_reads_max,
            backlog_nanos_max: options.admission.backlog_ms_max * 1_000_000,
            backlog_requests_min: longboat_engine::config::BACKLOG_REQUESTS_MIN,
            snapshot_saves_max: self.snapshot_saves_max,
            snapshot_sends_max: self.snapshot_sends_max,
            snapshot_receives_max: self.snapshot_receives_max,
            snapshot_send_bytes_per_s: self.snapshot_send_bytes_per_s,
            snapshot_receive_bytes_per_s: self.snapshot_receive_bytes_per_s,
            log_cache_bytes_max: self.log_cache_bytes_max,
            log_memory_bytes_max: self.log_memory_bytes_max,
            // The journal allocates whole segments.
            disk_reserve_bytes: match self.disk_reserve_bytes {
                0 => 0,
                bytes => bytes.max(4 * self.journal_segment_bytes),
            },
            sync_pacing: options.journal.sync_pacing,
            seed,
            incarnation,
            suspect_after_nanos: self.suspect_after_ms * 1_000_000,
            apply_stall_nanos: self.apply_stall_ms * 1_000_000,
            snapshot_stall_nanos: self.snapshot_stall_ms * 1_000_000,
            opens_max: OPENS_MAX,
            unsaved_log_bytes_max: longboat_engine::config::UNSAVED_LOG_BYTES_MAX,
            balances_new_cluster: options.cluster.balance,
        }
    }
}

/// Configuration of one replica.
///
/// Only `group` and `replica` are required. All ranges are inclusive. When deserializing, missing fields take their
/// defaults and unknown fields are rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GroupConfig {
    /// The group's ID. Must not be 0. Required. The `[group]` table of a file is a template for all groups, and omits
    /// it.
    #[serde(with = "crate::config::ids_serde::group")]
    pub group: GroupId,
    /// The local replica's ID, which must never be reused within the group. Must not be 0. Required. The `[group]`
    /// table of a file is a template for all groups, and omits it.
    #[serde(with = "crate::config::ids_serde::replica")]
    pub replica: ReplicaId,
    /// The minimum election timeout. Each actual timeout is random, between this value and twice this value.
    /// Default: 1,000 ms. Range: `heartbeat_interval_ms + 1` to 600,000 ms.
    pub election_timeout_ms: u64,
    /// The interval between a leader's heartbeats. Default: 250 ms. Range: 1 to 60,000 ms.
    ///
    /// Heartbeats detect lost messages. A follower that is up to date gets no group heartbeats, because host heartbeats
    /// replace them. This optimization needs `pre_vote`, `check_quorum`, a `quiesce_after_ms` above 0, and a
    /// [`suspect_after_ms`](NodeHostConfig::suspect_after_ms) of at most the election timeout. An interval of a quarter
    /// of the election timeout tolerates three lost or late heartbeats.
    pub heartbeat_interval_ms: u64,
    /// The maximum size of unapplied entries in memory. Above it, the group's proposals fail with
    /// [`Busy`](crate::RequestError::Busy). Default: 64 MiB. Range: 64 KiB to 1 GiB.
    pub unapplied_bytes_max: usize,
    /// The number of applied entries between automatic snapshots. No maximum.
    /// Default: 0, which saves a snapshot once the log is larger than both the last snapshot and the replica's share of
    /// 1 GiB.
    ///
    /// A replica's share is between 256 KiB and 16 MiB. Each entry counts as its size plus 128 bytes. With 0, an
    /// automatic snapshot fails if the state machine writes no state. To save only on request, use `i64::MAX as u64`.
    pub snapshot_entries: u64,
    /// The compression of snapshots, on disk and in transit: `none`, `lz4` or `zstd`.
    /// Default: [`none`](Compression::None).
    #[serde(with = "crate::config::ids_serde::compression")]
    pub snapshot_compression: Compression,
    /// The compression of commands proposed at this replica, in the log and in transit: `none`, `lz4` or `zstd`.
    /// Default: [`none`](Compression::None).
    ///
    /// Members may use different settings. Commands that do not shrink are stored uncompressed. Compression costs CPU
    /// time at the proposer and at every replica that applies the command.
    #[serde(with = "crate::config::ids_serde::compression")]
    pub entry_compression: Compression,
    /// The number of entries to retain before a snapshot's index, so that slow followers can catch up from the log.
    /// Unless you raise this value, a snapshot that `snapshot_entries = 0` triggers retains no entry that the previous
    /// snapshot covers.
    /// Default: 1,000. No maximum.
    pub compaction_overhead: u64,
    /// Whether to compact the log only on request, through [`request_compaction`](crate::Replica::request_compaction)
    /// or the options of a snapshot request. Default: `false`.
    pub disable_auto_compaction: bool,
    /// The number of snapshots to retain. Older snapshots are a fallback if the newest is corrupt, so the log is
    /// retained back to the oldest one. Default: 1. Range: 1 to 64.
    pub snapshots_kept: u32,
    /// Whether to run a pre-vote before each election, so that a partitioned replica does not disrupt its group (Raft
    /// thesis, section 9.6). Default: `true`.
    pub pre_vote: bool,
    /// Whether a leader steps down when it loses contact with a quorum (Raft thesis, section 6.2). Default: `true`.
    pub check_quorum: bool,
    /// How long a group must be idle before it quiesces. A quiesced replica makes its commit index durable, sends no
    /// messages and frees its buffers. Use the same value for all members, because a member that never quiesces keeps
    /// the others active. Default: 5,000 ms. Range: `heartbeat_interval_ms` to 86,400,000 ms (one day), or 0 to never
    /// quiesce.
    pub quiesce_after_ms: u64,
    /// The replica that should lead whenever it is caught up; see
    /// [`set_preferred_leader`](crate::Replica::set_preferred_leader). Use the same value for all members. Default: 0,
    /// meaning no preference.
    #[serde(with = "crate::config::ids_serde::replica")]
    pub preferred_leader: ReplicaId,
    /// The maximum number of client sessions in the group. Above it, the least recently used session is evicted, so set
    /// it well above the number of concurrent clients. The value is replicated with each session that is registered at
    /// this replica. Default: 4,096. Range: 1 to 65,536.
    pub sessions_max: u32,
}

impl Default for GroupConfig {
    fn default() -> Self {
        Self {
            group: GroupId::ZERO,
            replica: ReplicaId::ZERO,
            election_timeout_ms: 1_000,
            heartbeat_interval_ms: 250,
            unapplied_bytes_max: 64 << 20,
            snapshot_entries: 0,
            snapshot_compression: Compression::None,
            entry_compression: Compression::None,
            compaction_overhead: longboat_engine::config::COMPACTION_OVERHEAD,
            disable_auto_compaction: false,
            snapshots_kept: 1,
            pre_vote: true,
            check_quorum: true,
            quiesce_after_ms: 5_000,
            preferred_leader: ReplicaId::ZERO,
            sessions_max: 4_096,
        }
    }
}

impl GroupConfig {
    /// Checks every field against its documented limits. Starting a replica does this automatically.
    ///
    /// # Errors
    /// Returns an error for the first invalid field.
    pub fn validate(&self) -> Result<(), ConfigError> {
        check(!self.group.is_zero(), "group", 0, "must not be zero")?;
        check(!self.replica.is_zero(), "replica", 0, "must not be zero")?;
        within("unapplied_bytes_max", self.unapplied_bytes_max as u64, 1 << 16, 1 << 30)?;
        within("snapshots_kept", self.snapshots_kept.into(), 1, 64)?;
        within("heartbeat_interval_ms", self.heartbeat_interval_ms, 1, 60_000)?;
        let above = format!("must be above heartbeat_interval_ms, {}", self.heartbeat_interval_ms);
        check(
            self.election_timeout_ms > self.heartbeat_interval_ms,
            "election_timeout_ms",
            self.election_timeout_ms,
            above,
        )?;
        within("election_timeout_ms", self.election_timeout_ms, 2, 600_000)?;
        within("sessions_max", self.sessions_max.into(), 1, longboat_rsm::session::SESSIONS_LIMIT.into())?;
        if self.quiesce_after_ms == 0 {
            return Ok(());
        }
        within("quiesce_after_ms", self.quiesce_after_ms, self.heartbeat_interval_ms, 86_400_000)
    }

    /// Validates the configuration and converts it for the engine.
    pub(crate) fn checked(&self) -> Result<ReplicaConfig, StartError> {
        self.validate().map_err(|e| StartError::Config(e.to_string()))?;
        Ok(ReplicaConfig {
            group: self.group,
            replica: self.replica,
            election_timeout_nanos: self.election_timeout_ms * 1_000_000,
            heartbeat_interval_nanos: self.heartbeat_interval_ms * 1_000_000,
            unapplied_bytes_max: self.unapplied_bytes_max,
            snapshot_entries: self.snapshot_entries,
            snapshot_compression: self.snapshot_compression,
            entry_compression: self.entry_compression,
            compaction_overhead: self.compaction_overhead,
            auto_compaction: !self.disable_auto_compaction,
            snapshots_kept: self.snapshots_kept,
            pre_vote: self.pre_vote,
            check_quorum: self.check_quorum,
            quiesce_after_nanos: self.quiesce_after_ms * 1_000_000,
            preferred: Some(self.preferred_leader).filter(|r| !r.is_zero()),
            witness: false,
            sessions_max: self.sessions_max,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> NodeHostConfig {
        NodeHostConfig { data_dir: "data".into(), host_id: HostId(1), ..NodeHostConfig::default() }
    }

    fn group() -> GroupConfig {
        GroupConfig { group: GroupId(1), replica: ReplicaId(1), ..GroupConfig::default() }
    }

    #[test]
    fn the_defaults_are_within_their_limits() {
        assert_eq!(host().validate(), Ok(()));
        assert_eq!(group().validate(), Ok(()));
    }

    #[test]
    fn an_error_names_the_field_the_value_and_the_limit() {
        let e = NodeHostConfig { host_id: HostId::ZERO, ..host() }.validate().expect_err("zero id");
        assert_eq!((e.field, e.to_string()), ("host_id", "host_id is 0: must not be zero".to_owned()));
        let e = NodeHostConfig { payload_bytes_max: 1 << 30, ..host() }.validate().expect_err("too large");
        assert_eq!(e.field, "payload_bytes_max");
        assert!(e.to_string().contains("1073741824") && e.to_string().contains("15728640"), "{e}");
        let e = GroupConfig { quiesce_after_ms: 1, ..group() }.validate().expect_err("below a heartbeat");
        assert_eq!((e.field, e.to_string().contains("from 250 to")), ("quiesce_after_ms", true));
        let e = GroupConfig { election_timeout_ms: 100, ..group() }.validate().expect_err("not above");
        assert_eq!((e.field, e.value.as_str()), ("election_timeout_ms", "100"));
    }
}
