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

/// Groups of the largest worlds.
const GROUPS_MAX: u64 = 200;

impl Swarm {
    /// In some worlds there are more hosts, or more groups.
    pub fn draw_size(&mut self, rng: &mut Rng) {
        if rng.chance(60) {
            self.hosts = rng.between(6, 7);
            let groups = self.groups.len() as u64;
            self.groups = (1..=groups).map(|g| (GroupId(g), members(rng, self.hosts))).collect();
        }
        if rng.chance(30) {
            // A few of them are busy at any moment: the clients' requests are spread over all.
            let (first, count) = (self.groups.len() as u64, rng.magnitude(20, GROUPS_MAX));
            self.groups.extend((first + 1..=count).map(|g| (GroupId(g), members(rng, self.hosts))));
            self.fault_nanos = self.fault_nanos.min(5 * SECOND);
            self.large = (0, 0);
            self.ballast = self.ballast.min(1000);
            // The journal has space for a frame of each group between two of its segments.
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

    /// In some worlds a part of the groups is looked up and saved off views.
    pub fn draw_views(&mut self, rng: &mut Rng) {
        if rng.chance(400) {
            let groups = self.groups.iter().map(|g| g.0).filter(|g| !self.on_disk.contains_key(g));
            self.with_views = groups.filter(|_| rng.chance(500)).collect();
        }
    }

    /// In some worlds hosts have little memory for log, and each replica alone may hold more than its host.
    pub fn draw_memory(&mut self, rng: &mut Rng) {
        if rng.chance(150) {
            self.log_cache_bytes_max = 64 << 10;
            self.log_memory_bytes_max = rng.magnitude(4, 64) << 10;
        }
    }

    /// In some worlds writes and reads fail, too.
    pub fn draw_errors(&mut self, rng: &mut Rng) {
        if rng.chance(200) {
            self.faults.extend((0..2).map(|_| *rng.pick(&[FaultKind::FailedWrite, FaultKind::FailedRead])));
        }
    }

    /// In some worlds a disk loses what it was to read, processes run out of file handles, file systems can only be read; in some hosts
    /// send and receive snapshots no faster than they may, and take few bytes of commands at once.
    pub fn draw_limits(&mut self, rng: &mut Rng) {
        // What one host can't read any more the others must have.
        let safe = self.hosts >= 3 && self.groups.iter().all(|(_, hosts)| hosts.len() >= 3);
        if rng.chance(300) && safe && !self.operations.is_on() {
            self.faults.extend([FaultKind::LostRead; 2]);
        }
        if rng.chance(150) {
            self.faults.push(*rng.pick(&[FaultKind::NoHandles, FaultKind::NoHandles, FaultKind::ReadOnly]));
        }
        if rng.chance(300) {
            // Slow enough that transfers wait for each other, and fast enough that a host has all its groups' within seconds.
            let least = (100_000 + self.ballast as u64) * (1 + self.groups.len() as u64 / 8);
            let mut speed = || if rng.chance(300) { 0 } else { rng.magnitude(least, 20 * least) };
            self.snapshot_bytes_per_s = (speed(), speed());
        }
        if rng.chance(200) {
            self.queue_bytes_max = rng.magnitude(1, 64) as usize * 1024;
        }
    }

    /// In some worlds clients look at what a replica has, or wait until it has enough.
    pub fn draw_local_reads(&mut self, rng: &mut Rng) {
        self.local_permille = if rng.chance(300) { 200 } else { 0 };
    }

    /// In some worlds processes end in other ways than by being killed at rest, and start again with other settings.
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

    /// In some worlds with operators hosts lose what they have, too. Nobody takes voters away there: with those that a host has taken along
    /// too few would be left.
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
        let takes = [Operation::Remove, Operation::Replace, Operation::Joint, Operation::AddWitness];
        self.operations.kinds.retain(|kind| !takes.contains(kind));
        // Data lost from one host's snapshots must survive elsewhere, so a run corrupts snapshots or loses hosts, never
        // both.
        let kinds = [FaultKind::Wipe, FaultKind::PutBack, FaultKind::Rot];
        let rots = rng.chance(250);
        let kinds = if rots { &[FaultKind::RotSnapshot][..] } else { &kinds[..] };
        self.faults.extend((0..rng.between(1, 3)).map(|_| *rng.pick(kinds)));
    }

    /// Half of the worlds have the shipped transport, over connections.
    pub fn draw_streams(&mut self, rng: &mut Rng) {
        let window_bytes = rng.magnitude(2, 256) as usize * 1024;
        let garble_permille = *rng.pick(&[0, 0, 0, 1, 5]);
        self.streams = rng.chance(500).then_some(Streams { window_bytes, garble_permille });
    }

    /// Some worlds live for minutes.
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
        self.faults.retain(|kind| *kind != FaultKind::NoRoom || rng.chance(500));
        if self.faults.is_empty() {
            self.faults.push(FaultKind::Kill);
        }
    }
}
