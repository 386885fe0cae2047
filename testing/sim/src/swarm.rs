//! The configuration of a run. Each seed enables a random subset of faults and features (swarm testing).

pub(crate) mod large;

use crate::env::network::{NetworkFaults, Streams};
use crate::workload::gray::GrayPlan;
use crate::workload::operator::Operations;
use crate::workload::splits::SplitPlan;
use longboat_engine::{EngineConfig, ReplicaConfig};
use longboat_io::sim::SimDiskConfig;
use longboat_logdb::{KeyValue, SharedLogConfig};
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId, Member, Membership, ReplicaId, StoreId};
use longboat_rsm::snapshot::Compression;
use std::collections::{BTreeMap, BTreeSet};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// The maximum number of entries in one group's queue.
const QUEUE_ENTRIES_MAX: usize = 256;

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultKind {
    /// One direction of a link is cut temporarily.
    Cut,
    /// The hosts are temporarily partitioned into two sets.
    Partition,
    /// A group's leader is cut off, in one direction or both.
    IsolateLeader,
    /// A process is killed and restarted; the page cache survives.
    Kill,
    /// A host loses power and restarts.
    PowerLoss,
    /// A process is killed and restarted, and loses power soon after.
    KillThenPowerLoss,
    /// All hosts lose power at once.
    Blackout,
    /// A sync fails: the host stops serving and is restarted.
    FailedSync,
    /// A sync fails, the host is restarted, and it loses power soon after.
    FailedSyncThenPowerLoss,
    /// A host's syncs stall temporarily.
    Stall,
    /// The syncs of a group's leader stall, and it is cut off for part of that time.
    StallLeader,
    /// A thread is not scheduled for a while.
    Pause,
    /// A host's disk is nearly full for a while.
    LowDiskSpace,
    /// A host's disk is temporarily full, so allocations fail.
    NoDiskSpace,
    /// A host's clock jumps forward by up to a minute.
    ClockForward,
    /// A host's clock is set back: it stands still until it has caught up.
    ClockBack,
    /// A whole process is suspended temporarily.
    Suspend,
    /// The connections between two hosts break.
    Reset,
    /// One direction of a link temporarily has low bandwidth.
    SlowLink,
    /// A host loses its directory.
    Wipe,
    /// A host's directory is rolled back to an older copy.
    PutBack,
    /// A byte of a host's journal is corrupted.
    Corruption,
    /// A byte of one of a host's snapshots is corrupted.
    RotSnapshot,
    /// A write fails. Either only that operation fails, or the host stops serving and is restarted.
    FailedWrite,
    /// Like `FailedWrite`, for a read.
    FailedRead,
    /// Like `FailedWrite`, for creating, renaming or removing a file or directory.
    FailedNaming,
    /// A process crashes during a disk mutation, while it runs or starts.
    Midway,
    /// A host shuts down cleanly and restarts.
    Close,
    /// A state machine returns an error or panics. Its replica stops and is restarted.
    MachineFails,
    /// A read fails permanently.
    LostRead,
    /// A process is temporarily almost out of file descriptors.
    NoHandles,
    /// A host's file system is temporarily read-only.
    ReadOnly,
    /// A host is temporarily slow, stuck or partly connected.
    Gray,
}

impl FaultKind {
    /// The number of leading kinds in `ALL` that the base configuration draws from. Regression seeds depend on it.
    const FIRST: usize = 12;

    /// Every kind.
    pub const ALL: [Self; 33] = [
        Self::Cut,
        Self::Partition,
        Self::IsolateLeader,
        Self::Kill,
        Self::PowerLoss,
        Self::KillThenPowerLoss,
        Self::Blackout,
        Self::FailedSync,
        Self::FailedSyncThenPowerLoss,
        Self::Stall,
        Self::StallLeader,
        Self::Pause,
        Self::LowDiskSpace,
        Self::NoDiskSpace,
        Self::ClockForward,
        Self::ClockBack,
        Self::Suspend,
        Self::Reset,
        Self::SlowLink,
        Self::Wipe,
        Self::PutBack,
        Self::Corruption,
        Self::RotSnapshot,
        Self::FailedWrite,
        Self::FailedRead,
        Self::FailedNaming,
        Self::Midway,
        Self::Close,
        Self::MachineFails,
        Self::LostRead,
        Self::NoHandles,
        Self::ReadOnly,
        Self::Gray,
    ];
    /// The clock, scheduler and link faults, which are drawn separately.
    const OF_THE_WORLD_AROUND: [Self; 5] =
        [Self::ClockForward, Self::ClockBack, Self::Suspend, Self::Reset, Self::SlowLink];
}

/// The configuration of one run.
#[derive(Clone, Debug)]
pub struct Swarm {
    /// Hosts, numbered from 1.
    pub hosts: u64,
    /// The groups, numbered from 1, and the hosts of their replicas.
    pub groups: Vec<(GroupId, Vec<HostId>)>,
    /// The initial members that are witnesses.
    pub witnesses: BTreeSet<(GroupId, HostId)>,
    /// The preferred leader of every group.
    pub preferred: Option<ReplicaId>,
    /// Step workers of a host.
    pub step_workers: usize,
    /// Apply workers of a host.
    pub apply_workers: usize,
    /// The length of the fault phase, in nanoseconds.
    pub fault_nanos: u64,
    /// The mean interval between faults, in nanoseconds.
    pub fault_every_nanos: u64,
    /// The faults of this seed.
    pub faults: Vec<FaultKind>,
    /// The approximate maximum duration of a fault, in nanoseconds.
    pub fault_lasts_nanos: u64,
    /// The network's behaviour during the fault phase.
    pub network: NetworkFaults,
    /// The settings of simulated connections, or `None` for the frame-level network.
    pub streams: Option<Streams>,
    /// The mean interval between client requests, in nanoseconds.
    pub request_every_nanos: u64,
    /// Requests in 1,000 that are reads.
    pub read_permille: u32,
    /// Requests in 1,000 that ask for a snapshot.
    pub snapshot_permille: u32,
    /// The maximum padding of an ordinary write, in bytes.
    pub padding_max: usize,
    /// Requests in 1,000 that are two or three large writes, and the size of each. Their appends span several messages.
    pub large: (u32, usize),
    /// The mean client timeout, in nanoseconds.
    pub timeout_nanos: u64,
    /// The padding of a snapshot, in bytes.
    pub ballast: usize,
    /// The smallest election timeout of every replica, in nanoseconds.
    pub election_timeout_nanos: u64,
    /// The groups whose election timeout differs from `election_timeout_nanos`, with their timeouts in nanoseconds.
    pub election_timeouts: BTreeMap<GroupId, u64>,
    pub(crate) heartbeat_interval_nanos: u64,
    pub(crate) snapshot_entries: u64,
    compaction_overhead: u64,
    /// Snapshots that a replica keeps.
    pub snapshots_kept: u32,
    /// The run lasts minutes.
    pub is_long: bool,
    pub(crate) log_cache_bytes_max: usize,
    pub(crate) log_memory_bytes_max: u64,
    /// The byte limit of one group's queue. The last accepted command may exceed it.
    pub(crate) queue_bytes_max: usize,
    /// A host's snapshot send and receive rate limits, in bytes per second. Zero is unlimited.
    pub(crate) snapshot_bytes_per_s: (u64, u64),
    pre_vote: bool,
    check_quorum: bool,
    /// Idle time before groups quiesce; 0 for never.
    pub quiesce_after_nanos: u64,
    pub(crate) segment_bytes: u64,
    segments_max: u64,
    settle_segments: usize,
    pub(crate) disk: SimDiskConfig,
    /// The operator's settings.
    pub operations: Operations,
    /// The sharded store, if there is one.
    pub splits: Option<SplitPlan>,
    /// The gray faults, which take the place of `faults`.
    pub gray: Option<GrayPlan>,
    /// The groups with on-disk state machines, each with the number of commands between automatic syncs; 0 for never.
    pub on_disk: BTreeMap<GroupId, u64>,
    /// The groups with concurrent state machines, which read and save from views.
    pub with_views: BTreeSet<GroupId>,
    /// Requests in 1,000 that read one replica's local state.
    pub local_permille: u32,
    /// The seed of the clients that retry commands; 0 for none.
    pub sessions: u64,
    /// The seed of the change stream consumers, if there are any.
    pub consumers: Option<u64>,
    /// The maximum duration of a background job's step, in nanoseconds.
    pub job_step_nanos: u64,
    /// The longest time for which a worker's thread is not scheduled after a round, in nanoseconds. Its inputs pile up
    /// meanwhile, and are all handled together in its next round.
    pub deschedule_nanos: u64,
    /// The clock drift of each drifting host, in parts per million.
    pub drift_ppm: BTreeMap<HostId, i64>,
    /// The duration of all groups' read leases; 0 for none.
    pub lease_nanos: u64,
    /// A host alternates between two configurations across restarts.
    pub varies: bool,
    /// The time that applying one entry takes, for in-memory state machines that are slow.
    pub(crate) apply_nanos: BTreeMap<GroupId, u64>,
    /// Uses the production limits instead of the small ones that provoke rare states: see [`Self::production`].
    is_production: bool,
}

impl Swarm {
    /// Draws the base configuration of a run.
    pub fn draw(rng: &mut Rng) -> Self {
        let hosts = *rng.pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5]);
        let count = rng.magnitude(1, 8);
        let groups = (1..=count).map(|g| (GroupId(g), members(rng, hosts))).collect();
        let large =
            if rng.chance(200) { (rng.between(5, 20) as u32, rng.between(90, 200) as usize * 1024) } else { (0, 0) };
        let heartbeat_interval_nanos = rng.between(10, 40) * MILLI;
        let segment_blocks = if large.0 > 0 { rng.between(256, 512) } else { *rng.pick(&[8, 12, 16, 64]) };
        let count = rng.between(2, 6);
        let mut faults: Vec<FaultKind> = (0..count).map(|_| *rng.pick(&FaultKind::ALL[..FaultKind::FIRST])).collect();
        faults.sort_unstable();
        let mut swarm = Self {
            hosts,
            groups,
            witnesses: BTreeSet::new(),
            preferred: None,
            step_workers: *rng.pick(&[1, 1, 2]),
            apply_workers: *rng.pick(&[1, 1, 2]),
            fault_nanos: rng.between(6, 14) * SECOND,
            fault_every_nanos: rng.magnitude(150, 1200) * MILLI,
            faults,
            fault_lasts_nanos: rng.magnitude(200, 3000) * MILLI,
            network: network(rng),
            streams: None,
            request_every_nanos: rng.magnitude(5, 40) * MILLI,
            read_permille: *rng.pick(&[0, 200, 500]),
            snapshot_permille: *rng.pick(&[0, 5, 20]),
            padding_max: *rng.pick(&[0, 32, 300]),
            large,
            timeout_nanos: rng.magnitude(200, 4000) * MILLI,
            ballast: *rng.pick(&[0, 0, 1000, 700_000]),
            election_timeout_nanos: heartbeat_interval_nanos * rng.between(4, 10),
            election_timeouts: BTreeMap::new(),
            heartbeat_interval_nanos,
            snapshot_entries: *rng.pick(&[0, 10, 30, 100]),
            compaction_overhead: *rng.pick(&[0, 3, 20, 100]),
            snapshots_kept: 1,
            is_long: false,
            log_cache_bytes_max: *rng.pick(&[0, 4 << 10, 64 << 10, 4 << 20]),
            log_memory_bytes_max: 1 << 30,
            queue_bytes_max: 4 << 20,
            snapshot_bytes_per_s: (0, 0),
            pre_vote: rng.chance(700),
            check_quorum: rng.chance(700),
            segment_bytes: segment_blocks * 4096,
            segments_max: rng.between(3, 8),
            settle_segments: rng.between(1, 4) as usize,
            disk: disk(rng),
            quiesce_after_nanos: heartbeat_interval_nanos * *rng.pick(&[0, 3, 10, 50]),
            operations: Operations::default(),
            splits: None,
            gray: None,
            on_disk: BTreeMap::new(),
            with_views: BTreeSet::new(),
            local_permille: 0,
            sessions: 0,
            consumers: None,
            job_step_nanos: 0,
            deschedule_nanos: 0,
            drift_ppm: BTreeMap::new(),
            lease_nanos: 0,
            varies: false,
            apply_nanos: BTreeMap::new(),
            is_production: false,
        };
        // Pair a small cache per group with a small memory limit per host.
        if swarm.log_cache_bytes_max == 4 << 10 {
            swarm.log_memory_bytes_max = 128 << 10;
        }
        swarm
    }

    /// Draws the operator's settings. `rng` is a separate generator, so that runs without an operator are unaffected.
    pub fn draw_operations(&mut self, rng: &mut Rng) {
        self.operations = Operations::draw(rng);
        if !self.operations.is_on() {
            return;
        }
        // Leave some hosts free for members that join later.
        for (_, hosts) in &mut self.groups {
            let keep = rng.between(1, hosts.len() as u64) as usize;
            while hosts.len() > keep {
                hosts.remove(rng.below(hosts.len() as u64) as usize);
            }
        }
    }

    /// In half of the runs, gives some groups on-disk state machines. `rng` is a separate generator.
    pub fn draw_machines(&mut self, rng: &mut Rng) {
        if rng.chance(500) {
            let groups: Vec<_> = self.groups.iter().map(|g| g.0).filter(|_| rng.chance(500)).collect();
            self.on_disk = groups.into_iter().map(|g| (g, *rng.pick(&[0, 0, 1, 7, 50]))).collect();
        }
    }

    /// Adds full or nearly full disks to some runs.
    pub fn draw_room(&mut self, rng: &mut Rng) {
        if rng.chance(300) {
            self.faults.extend([*rng.pick(&[
                FaultKind::LowDiskSpace,
                FaultKind::LowDiskSpace,
                FaultKind::NoDiskSpace,
            ])]);
        }
    }

    /// Adds clock drift and jumps, suspended processes, connection resets and slow links to some runs.
    pub fn draw_surroundings(&mut self, rng: &mut Rng) {
        if rng.chance(300) {
            let drift_max = *rng.pick(&[200, 5_000, 50_000]);
            let drifts =
                (1..=self.hosts).map(|host| (HostId(host), rng.below(2 * drift_max + 1) as i64 - drift_max as i64));
            self.drift_ppm = drifts.collect();
        }
        if rng.chance(400) {
            let count = rng.between(1, 3);
            self.faults.extend((0..count).map(|_| *rng.pick(&FaultKind::OF_THE_WORLD_AROUND)));
        }
        if rng.chance(300) {
            self.job_step_nanos = *rng.pick(&[200_000, 2 * MILLI, 20 * MILLI]);
        }
        if self.large.0 > 0 && rng.chance(200) {
            // Make the backlog behind a stalled disk exceed one journal record.
            self.faults.extend([FaultKind::Stall; 2]);
            (self.large.0, self.segments_max, self.fault_lasts_nanos) = (150, 16, 3 * SECOND);
        }
        if self.large.0 == 0 && rng.chance(150) {
            // Small segments with many groups produce many large footers.
            let first = self.groups.len() as u64;
            self.groups.extend((first + 1..=10).map(|g| (GroupId(g), members(rng, self.hosts))));
            (self.segment_bytes, self.disk.sector_bytes) = (8 * 4096, 512);
            self.faults.extend([FaultKind::PowerLoss; 2]);
        }
    }

    /// The one host that may have permanent read errors and corrupt snapshots.
    pub(crate) fn worn_host(&self) -> HostId {
        HostId(1 + self.fault_nanos % self.hosts)
    }

    /// The maximum size of a command in bytes: its padding, serial number and entry overhead.
    pub(crate) fn command_bytes_max(&self) -> u64 {
        self.padding_max.max(self.large.1) as u64 + 100
    }

    /// The most bytes that one group's queue can hold on a host.
    pub(crate) fn queue_bytes(&self) -> u64 {
        QUEUE_ENTRIES_MAX as u64 * self.command_bytes_max()
    }

    /// Sets the heartbeat interval, and an election timeout of `times` intervals.
    pub(crate) fn set_heartbeat(&mut self, nanos: u64, times: u64) {
        self.quiesce_after_nanos = self.quiesce_after_nanos / self.heartbeat_interval_nanos * nanos;
        (self.heartbeat_interval_nanos, self.election_timeout_nanos) = (nanos, nanos * times);
    }

    /// Gives some runs read leases.
    pub fn draw_leases(&mut self, rng: &mut Rng) {
        if rng.chance(300) {
            self.grant_leases(rng);
        }
    }

    /// Turns leases on. Clocks then drift, by less than leases allow, but do not jump.
    pub(crate) fn grant_leases(&mut self, rng: &mut Rng) {
        self.lease_nanos = rng.between(20, 400) * MILLI;
        self.drift_ppm = (1..=self.hosts).map(|host| (HostId(host), *rng.pick(&[-55_000, 0, 55_000]))).collect();
        self.faults.retain(|kind| !matches!(kind, FaultKind::ClockForward | FaultKind::ClockBack));
    }

    /// Removes disk latency and stalls. A recovery from a lost quorum blocks the only thread while it writes snapshots,
    /// so simulated time cannot pass and a delayed write would never complete.
    pub(crate) fn make_disks_prompt(&mut self) {
        (self.disk.latency_nanos, self.disk.jitter_nanos) = (0, 0);
        self.faults.retain(|kind| !matches!(kind, FaultKind::Stall | FaultKind::StallLeader));
    }

    /// The host's clock drift, in parts per million.
    pub fn drift_ppm(&self, host: HostId) -> i64 {
        self.drift_ppm.get(&host).copied().unwrap_or(0)
    }

    /// A configuration of three hosts for scenarios, without random faults.
    pub fn quiet(rng: &mut Rng, groups: u64) -> Self {
        let hosts: Vec<HostId> = (1..=3).map(HostId).collect();
        Self {
            hosts: 3,
            groups: (1..=groups).map(|g| (GroupId(g), hosts.clone())).collect(),
            faults: Vec::new(),
            network: NetworkFaults { latency_nanos: 100_000, jitter_nanos: 200_000, ..NetworkFaults::default() },
            request_every_nanos: 10 * MILLI,
            timeout_nanos: SECOND,
            election_timeout_nanos: 150 * MILLI,
            heartbeat_interval_nanos: 20 * MILLI,
            disk: SimDiskConfig::default(),
            large: (0, 0),
            pre_vote: true,
            check_quorum: true,
            quiesce_after_nanos: 400 * MILLI,
            // A leader with a stalled disk keeps all committed entries in memory; allow a minute's worth.
            log_memory_bytes_max: 1 << 30,
            ..Self::draw(rng)
        }
    }

    /// As [`Self::quiet`], with the production transport and the default timeouts and limits, except for a smaller
    /// journal and disk reserve. Replica 1 is the preferred leader.
    pub(crate) fn production(rng: &mut Rng, groups: u64) -> Self {
        Self {
            is_production: true,
            preferred: Some(ReplicaId(1)),
            streams: Some(Streams { window_bytes: 128 << 10, garble_permille: 0 }),
            step_workers: 1,
            apply_workers: 1,
            election_timeout_nanos: SECOND,
            heartbeat_interval_nanos: 250 * MILLI,
            quiesce_after_nanos: 5 * SECOND,
            ballast: 0,
            snapshot_entries: 0,
            compaction_overhead: 1000,
            log_cache_bytes_max: 1 << 20,
            queue_bytes_max: 64 << 20,
            snapshot_bytes_per_s: (128 << 20, 128 << 20),
            segment_bytes: 4 << 20,
            segments_max: 16,
            ..Self::quiet(rng, groups)
        }
    }

    /// The initial members of a group.
    pub fn first_members(&self, group: GroupId) -> Membership {
        let hosts = self.groups.iter().filter(|g| g.0 == group).flat_map(|g| &g.1);
        let voter = |host: &HostId| (ReplicaId(host.0), Member { host: *host, store: StoreId::ZERO });
        let mut members = Membership::from_voters(hosts.clone().map(voter));
        members.witnesses.extend(hosts.filter(|host| self.is_witness(group, **host)).map(|host| ReplicaId(host.0)));
        members
    }

    /// Whether the group's initial member on this host is a witness.
    pub fn is_witness(&self, group: GroupId, host: HostId) -> bool {
        self.witnesses.contains(&(group, host))
    }

    /// The network after all faults have healed.
    pub fn healed_network(&self) -> NetworkFaults {
        NetworkFaults { latency_nanos: 100_000, jitter_nanos: 200_000, ..NetworkFaults::default() }
    }

    /// The engine settings for one incarnation of a host.
    pub fn engine(&self, host: HostId, seed: u64, incarnation: u64) -> EngineConfig {
        let limit = |small, default| if self.is_production { default } else { small };
        EngineConfig {
            host,
            step_workers: self.step_workers,
            apply_workers: self.apply_workers,
            payload_bytes_max: limit(1 << 20, 4 << 20),
            // A small limit, so that queues hold several chunks.
            chunk_entries_max: if self.is_production { longboat_raft::run::RUN_ENTRIES_MAX } else { 16 },
            queue_entries_max: limit(QUEUE_ENTRIES_MAX, 64 << 10),
            queue_bytes_max: self.queue_bytes_max,
            queue_reads_max: limit(256, 64 << 10),
            backlog_nanos_max: 1_000_000_000,
            backlog_requests_min: longboat_engine::config::BACKLOG_REQUESTS_MIN,
            snapshot_saves_max: limit(2, 4),
            snapshot_sends_max: limit(2, 8),
            snapshot_receives_max: limit(2, 8),
            snapshot_send_bytes_per_s: self.snapshot_bytes_per_s.0,
            snapshot_receive_bytes_per_s: self.snapshot_bytes_per_s.1,
            log_cache_bytes_max: self.log_cache_bytes_max,
            log_memory_bytes_max: self.log_memory_bytes_max,
            disk_reserve_bytes: self.disk_reserve_bytes(),
            seed,
            incarnation,
            sync_pacing: true,
            suspect_after_nanos: 0,
            apply_stall_nanos: 1_000_000_000,
            snapshot_stall_nanos: 5_000_000_000,
            opens_max: 1,
            // With this small limit, the mixed workload triggers the default automatic snapshots after a few dozen
            // entries.
            unsaved_log_bytes_max: match &self.splits {
                Some(plan) if plan.features.has(crate::workload::mixed::Feature::Snapshots) => 256 << 10,
                _ => u64::MAX,
            },
            balances_new_cluster: false,
        }
    }

    /// Like [`Self::engine`], but with different settings on every other start if `varies` is set.
    pub(crate) fn engine_in(&self, starts: u64, host: HostId, seed: u64, incarnation: u64) -> EngineConfig {
        let config = self.engine(host, seed, incarnation);
        if !self.varies || starts.is_multiple_of(2) {
            return config;
        }
        // Change the worker counts, halve the cache per group, and trigger admission control at a low load.
        EngineConfig {
            step_workers: 3 - config.step_workers,
            apply_workers: 3 - config.apply_workers,
            log_cache_bytes_max: config.log_cache_bytes_max / 2,
            backlog_nanos_max: 10_000_000,
            backlog_requests_min: 0,
            ..config
        }
    }

    /// Like [`Self::store`], but with different settings on every other start if `varies` is set.
    pub(crate) fn store_in(&self, starts: u64, host: HostId, seed: u64) -> SharedLogConfig {
        let config = self.store(host, seed);
        if !self.varies || starts.is_multiple_of(2) {
            return config;
        }
        // Segments that earlier starts wrote with the other size remain on disk, so the journal mixes both sizes.
        let halves = self.segment_bytes >= 16 * 4096;
        SharedLogConfig {
            segment_bytes: if halves { self.segment_bytes / 8192 * 4096 } else { self.segment_bytes },
            settle_segments: 5 - config.settle_segments,
            ..config
        }
    }

    /// Settings of a replica.
    pub fn replica(&self, group: GroupId, replica: ReplicaId, witness: bool) -> ReplicaConfig {
        let codec = if self.is_production { 0 } else { replica.0 as usize % 3 };
        ReplicaConfig {
            group,
            replica,
            election_timeout_nanos: *self.election_timeouts.get(&group).unwrap_or(&self.election_timeout_nanos),
            heartbeat_interval_nanos: self.heartbeat_interval_nanos,
            unapplied_bytes_max: 64 << 20,
            snapshot_entries: self.snapshot_entries,
            compaction_overhead: self.compaction_overhead,
            auto_compaction: true,
            snapshots_kept: self.snapshots_kept,
            snapshot_compression: self.compression(replica.0 / 3),
            // Replicas use different codecs, since each must read what any other writes.
            entry_compression: [Compression::None, Compression::Lz4, Compression::Zstd][codec],
            pre_vote: self.pre_vote,
            check_quorum: self.check_quorum,
            quiesce_after_nanos: self.quiesce_after_nanos,
            preferred: self.preferred,
            witness,
            sessions_max: 4,
        }
    }

    /// A replica's snapshot compression. Only runs with `varies` compress snapshots.
    fn compression(&self, number: u64) -> Compression {
        let all = [Compression::None, Compression::Lz4, Compression::Zstd];
        if self.varies { all[(number + self.segments_max) as usize % 3] } else { Compression::None }
    }

    /// Settings of a host's store.
    pub fn store(&self, host: HostId, seed: u64) -> SharedLogConfig {
        let config = SharedLogConfig {
            segment_bytes: self.segment_bytes,
            journal_bytes_max: self.journal_bytes_max(),
            key_value: KeyValue::Memory,
            seed: Some(seed),
            ..SharedLogConfig::new("/data", host)
        };
        if self.is_production {
            return config;
        }
        SharedLogConfig {
            settle_segments: self.settle_segments,
            // A third of the runs checkpoint everything as rows, a third archive whatever they can in place, and a
            // third decide by size.
            archive_span_bytes_min: [u64::MAX, 1, 1 << 10][self.segments_max as usize % 3],
            // A quarter of the runs have batches that span several records.
            record_bytes_max: if self.segments_max.is_multiple_of(4) { 1 << 10 } else { 4 << 20 },
            ..config
        }
    }

    /// The size limit of a host's journal, in bytes.
    pub(crate) fn journal_bytes_max(&self) -> u64 {
        self.segment_bytes * self.segments_max
    }

    /// The disk space that client writes must leave free, in bytes.
    pub fn disk_reserve_bytes(&self) -> u64 {
        // The simulated key-value store is a single file, which needs twice its space while it is rewritten.
        (8 << 20) + 4 * self.segment_bytes
    }

    /// How the hosts' disks behave.
    pub fn disk(&self) -> SimDiskConfig {
        self.disk
    }
}

/// Draws the hosts of a group's initial members.
pub(crate) fn members(rng: &mut Rng, hosts: u64) -> Vec<HostId> {
    let mut members: Vec<HostId> = (1..=hosts).map(HostId).collect();
    let keep = if hosts > 3 && rng.chance(400) { 3 } else { members.len() };
    while members.len() > keep {
        members.remove(rng.below(members.len() as u64) as usize);
    }
    members
}

fn network(rng: &mut Rng) -> NetworkFaults {
    NetworkFaults {
        latency_nanos: rng.magnitude(30_000, MILLI),
        jitter_nanos: rng.magnitude(1_000, 20 * MILLI),
        drop_permille: *rng.pick(&[0, 0, 5, 30, 100]),
        duplicate_permille: *rng.pick(&[0, 10, 100]),
        straggle_permille: *rng.pick(&[0, 0, 10, 50]),
        straggle_nanos: rng.magnitude(20, 2000) * MILLI,
        reorder: rng.chance(500),
    }
}

fn disk(rng: &mut Rng) -> SimDiskConfig {
    SimDiskConfig {
        sector_bytes: *rng.pick(&[512, 4096]),
        latency_nanos: rng.magnitude(50_000, 5 * MILLI),
        jitter_nanos: rng.magnitude(10_000, 30 * MILLI),
        capacity_bytes: u64::MAX,
    }
}
