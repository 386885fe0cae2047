//! Larger configurations: long runs, more hosts, many groups, retained snapshots and tight memory.
//!
//! Most runs are about ten seconds of constant activity. A long run lasts minutes, with a fault every few seconds:
//! stores recycle their segments many times, directories age, terms and snapshots accumulate, groups quiesce and wake
//! between faults, and 30-second timeouts expire. Each option has its own random generator, so it does not affect the
//! seeds that lack it.

use crate::env::network::Streams;
use crate::swarm::{FaultKind, Swarm, members};
use crate::workload::operator::Operation;
use longboat_raft::Rng;
use longboat_raft::{GroupId, HostId};

const MILLI: u64 = 1_000_000;
const SECOND: u64 = 1_000_000_000;

/// The maximum number of groups in a run.
const GROUPS_MAX: u64 = 200;

impl Swarm {
    /// Gives some runs more hosts or more groups.
    pub fn draw_size(&mut self, rng: &mut Rng) {
        if rng.chance(60) {
            self.hosts = rng.between(6, 7);
            let groups = self.groups.len() as u64;
            self.groups = (1..=groups).map(|g| (GroupId(g), members(rng, self.hosts))).collect();
        }
        if rng.chance(30) {
            // Requests are spread over all groups, so only a few are busy at a time.
            let (first, count) = (self.groups.len() as u64, rng.magnitude(20, GROUPS_MAX));
            self.groups.extend((first + 1..=count).map(|g| (GroupId(g), members(rng, self.hosts))));
            self.fault_nanos = self.fault_nanos.min(5 * SECOND);
            self.large = (0, 0);
            self.ballast = self.ballast.min(1000);
            // A journal segment must have space for one frame of every group.
            self.segment_bytes = self.segment_bytes.max(64 * 4096);
        }
    }

    /// In some runs replicas retain several snapshots, and snapshot files are corrupted.
    pub fn draw_kept_snapshots(&mut self, rng: &mut Rng) {
        if !rng.chance(250) {
            return;
        }
        self.snapshots_kept = rng.between(2, 4) as u32;
        let safe = self.hosts >= 3 && self.groups.iter().all(|(_, hosts)| hosts.len() >= 3);
        if safe && !self.operations.is_on() && rng.chance(600) {
            self.snapshot_entries = self.snapshot_entries.clamp(10, 30);
            self.faults.extend([FaultKind::RotSnapshot; 2]);
        }
    }

    /// In some runs, some groups use the concurrent state machine, which reads and saves from views.
    pub fn draw_views(&mut self, rng: &mut Rng) {
        if rng.chance(400) {
            let groups = self.groups.iter().map(|g| g.0).filter(|g| !self.on_disk.contains_key(g));
            self.with_views = groups.filter(|_| rng.chance(500)).collect();
        }
    }

    /// In some runs, hosts have little log memory: one replica's cache limit may exceed the host's limit.
    pub fn draw_memory(&mut self, rng: &mut Rng) {
        if rng.chance(150) {
            self.log_cache_bytes_max = 64 << 10;
            self.log_memory_bytes_max = rng.magnitude(4, 64) << 10;
        }
    }

    /// In some runs, disk writes and reads also fail.
    pub fn draw_errors(&mut self, rng: &mut Rng) {
        if rng.chance(200) {
            self.faults.extend((0..2).map(|_| *rng.pick(&[FaultKind::FailedWrite, FaultKind::FailedRead])));
        }
    }

    /// Gives some runs permanent read errors, descriptor limits, read-only file systems, snapshot rate limits or small
    /// proposal queues.
    pub fn draw_limits(&mut self, rng: &mut Rng) {
        // Peers must still have the data that one host cannot read.
        let safe = self.hosts >= 3 && self.groups.iter().all(|(_, hosts)| hosts.len() >= 3);
        if rng.chance(300) && safe && !self.operations.is_on() {
            self.faults.extend([FaultKind::LostRead; 2]);
        }
        if rng.chance(150) {
            self.faults.push(*rng.pick(&[FaultKind::NoHandles, FaultKind::NoHandles, FaultKind::ReadOnly]));
        }
        if rng.chance(300) {
            // Slow enough that transfers queue, and fast enough that a host receives all its snapshots within seconds.
            let least = (100_000 + self.ballast as u64) * (1 + self.groups.len() as u64 / 8);
            let mut speed = || if rng.chance(300) { 0 } else { rng.magnitude(least, 20 * least) };
            self.snapshot_bytes_per_s = (speed(), speed());
        }
        if rng.chance(200) {
            self.queue_bytes_max = rng.magnitude(1, 64) as usize * 1024;
        }
    }

    /// In some runs, clients read a replica's local state, immediately or once it has applied a given index.
    pub fn draw_local_reads(&mut self, rng: &mut Rng) {
        self.local_permille = if rng.chance(300) { 200 } else { 0 };
    }

    /// In some runs, processes also crash during disk operations, shut down cleanly or restart with different settings,
    /// and state machines fail.
    pub fn draw_ends(&mut self, rng: &mut Rng) {
        if rng.chance(350) {
            let kinds = [FaultKind::Midway, FaultKind::Midway, FaultKind::Close, FaultKind::FailedNaming];
            self.faults.extend((0..rng.between(1, 3)).map(|_| *rng.pick(&kinds)));
        }
        self.varies = rng.chance(300);
        if self.operations.is_on() && rng.chance(250) {
            self.faults.push(FaultKind::MachineFails);
        }
    }

    /// Adds data loss to some runs with operators. These operators remove no voters, because too few would remain after
    /// a host is lost.
    pub fn draw_losses_among_operators(&mut self, rng: &mut Rng) {
        if self.operations.kinds.is_empty() || self.groups.len() > 20 || !rng.chance(300) {
            return;
        }
        self.hosts = self.hosts.max(4);
        for (_, hosts) in &mut self.groups {
            *hosts = (1..=self.hosts).map(HostId).collect();
            while hosts.len() > 3 {
                hosts.remove(rng.below(hosts.len() as u64) as usize);
            }
        }
        let excluded = [Operation::Remove, Operation::Replace, Operation::Joint, Operation::AddWitness];
        self.operations.kinds.retain(|kind| !excluded.contains(kind));
        // Data lost from one host's snapshots must survive elsewhere, so a run corrupts snapshots or loses hosts, never
        // both.
        let kinds = [FaultKind::Wipe, FaultKind::PutBack, FaultKind::Corruption];
        let corrupts_snapshots = rng.chance(250);
        let kinds = if corrupts_snapshots { &[FaultKind::RotSnapshot][..] } else { &kinds[..] };
        self.faults.extend((0..rng.between(1, 3)).map(|_| *rng.pick(kinds)));
    }

    /// Half of the runs use the production transport over simulated connections.
    pub fn draw_streams(&mut self, rng: &mut Rng) {
        let window_bytes = rng.magnitude(2, 256) as usize * 1024;
        let garble_permille = *rng.pick(&[0, 0, 0, 1, 5]);
        self.streams = rng.chance(500).then_some(Streams { window_bytes, garble_permille });
    }

    /// Makes some runs last for minutes.
    pub fn draw_length(&mut self, rng: &mut Rng) {
        if self.groups.len() > 20 || !rng.chance(250) {
            return;
        }
        self.is_long = true;
        self.fault_nanos = rng.between(120, 480) * SECOND;
        self.fault_every_nanos = rng.magnitude(1_000, 4_000) * MILLI;
        self.fault_lasts_nanos = rng.magnitude(500, 20_000) * MILLI;
        self.request_every_nanos = rng.magnitude(150, 500) * MILLI;
        self.timeout_nanos = rng.magnitude(500, 8_000) * MILLI;
        self.set_heartbeat(rng.between(40, 80) * MILLI, rng.between(4, 8));
        // Large writes and files are slow, and short runs already cover them.
        self.large = (0, 0);
        self.ballast = self.ballast.min(1000);
        self.operations.every_nanos *= 10;
        self.faults.retain(|kind| *kind != FaultKind::NoDiskSpace || rng.chance(500));
        if self.faults.is_empty() {
            self.faults.push(FaultKind::Kill);
        }
    }
}
