//! Hosts on temporary directories, and the requests, messages and events that many tests use.

use crate::single_host::{MILLI, SingleHost, voters};
use longboat_engine::{
    AdminRequest, Changed, EngineConfig, GroupShared, ReplicaConfig, SnapshotOptions, SnapshotOutcome,
};
use longboat_io::Clock;
use longboat_io::sim::{SimDisk, SimDiskConfig};
use longboat_raft::{
    Body, ConfigChange, EntryKind, GroupId, Index, LogPos, Origin, ProposeOptions, RunBuilder, Term, Time,
};
use longboat_rsm::{Machine, Pending};
use std::path::Path;
use std::sync::Arc;

/// The deadline of a request that does not time out.
pub const NEVER: Time = Time(u64::MAX);

impl SingleHost {
    /// Opens a host on a directory that is deleted with it.
    pub fn temporary() -> Self {
        Self::temporary_with(Self::engine())
    }

    /// Like [`SingleHost::temporary`], with these settings.
    pub fn temporary_with(config: EngineConfig) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut single = Self::open_set(dir.path(), config);
        single.dir = Some(Box::new(dir));
        single
    }

    /// The settings of replica 1 of this group.
    pub fn config_of(group: u64) -> ReplicaConfig {
        ReplicaConfig { group: GroupId(group), ..Self::config(1) }
    }

    /// Starts a group with one voter, and waits for its election.
    pub fn lead<S: Machine>(&mut self, config: ReplicaConfig, machine: S) -> Arc<GroupShared> {
        let shared = self.start_machine(config, voters(1), machine);
        self.pass(300);
        shared
    }

    /// The time this many milliseconds from now.
    pub fn after(&self, millis: u64) -> Time {
        self.clock.now().plus_nanos(millis * MILLI)
    }
}

/// A simulated disk with a durable directory `/data`.
pub fn data_disk(seed: u64) -> SimDisk {
    let disk = SimDisk::new(seed, SimDiskConfig::default());
    disk.process().create_dir_all(Path::new("/data")).unwrap();
    disk.process().sync_dir(Path::new("/")).unwrap();
    disk
}

/// Proposes commands, and returns the pending result of the first command.
#[track_caller]
pub fn submit<S: Machine>(
    group: &GroupShared,
    commands: impl IntoIterator<Item = S::Command>,
    deadline: Time,
) -> Pending<S::Output> {
    let parts = group.enqueue::<S>(Vec::from_iter(commands).into_iter(), ProposeOptions::default(), deadline);
    let (completion, slots) = parts.unwrap().into_iter().next().unwrap();
    Pending::new(completion, slots.start)
}

/// Requests a membership change.
#[track_caller]
pub fn request_change(group: &Arc<GroupShared>, change: ConfigChange, deadline: Time) -> Pending<Changed> {
    group.request(deadline, |reply| AdminRequest::Change(change, reply)).unwrap()
}

/// Requests a snapshot with the default options.
#[track_caller]
pub fn request_snapshot(group: &GroupShared) -> Pending<SnapshotOutcome> {
    group.enqueue_snapshot(SnapshotOptions::default(), NEVER).unwrap()
}

pub fn heartbeat(commit: u64) -> Body {
    Body::Heartbeat { commit: Index(commit), read_round: 0, delegate: false }
}

/// An append of one entry to a log whose entries all have this term.
pub fn append_one(term: u64, index: u64, commit: u64, kind: EntryKind, payload: &[u8]) -> Body {
    let mut entry = RunBuilder::new();
    entry.push(kind, 0, payload);
    let runs = [entry.seal(Term(term), Index(index), Origin::default())].into_iter().collect();
    let prev = if index == 1 { LogPos::ZERO } else { LogPos::new(Term(term), Index(index - 1)) };
    Body::Append { prev, commit: Index(commit), runs }
}

/// Whether a message is an append with entries.
pub fn has_entries(body: &Body) -> bool {
    matches!(body, Body::Append { runs, .. } if !runs.is_empty())
}
