//! Three hosts with groups that the test starts by hand.

use crate::{Hosts, List, Setup, TestMachine, bootstrap, group_config, put, read_once};
use longboat::*;
use std::ops::{Deref, DerefMut};

/// The host that comes `n` places after `id` in the cycle 1, 2, 3.
pub fn nth_after(id: u64, n: u64) -> u64 {
    (id - 1 + n) % 3 + 1
}

/// [`Hosts`] with groups that are numbered from 1. Each group has a voter on each of the first three hosts. Group IDs
/// are plain numbers here.
pub struct Groups<M = List> {
    /// The hosts, for the methods that this type overrides.
    pub hosts: Hosts,
    /// The number of groups that [`open`](Self::open) starts.
    pub count: u64,
    /// The settings of every replica, apart from its IDs.
    pub template: GroupConfig,
    /// Builds the state machine for a host and a group.
    pub machine: fn(&Hosts, u64, GroupId) -> M,
}

impl Groups {
    /// Starts `count` groups of [`List`]s.
    pub fn start(count: u64, snapshot_entries: u64) -> Self {
        Self::of_kind(count, snapshot_entries, |_| {})
    }

    /// Starts `count` groups of [`List`]s without snapshots, on hosts whose settings `configure` changes.
    pub fn start_with(count: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Self {
        Self::of_kind(count, 0, configure)
    }
}

impl<M: TestMachine> Groups<M> {
    /// Starts `count` groups of any test machine.
    pub fn of_kind(count: u64, snapshot_entries: u64, configure: impl Fn(&mut Setup) + Send + Sync + 'static) -> Self {
        let mut groups = Self::new(Hosts::start(3, configure), Hosts::machine);
        groups.template.snapshot_entries = snapshot_entries;
        groups.with_groups(count)
    }
}

impl<M: Machine> Groups<M> {
    /// Wraps hosts, without starting a group yet.
    pub fn new(hosts: Hosts, machine: fn(&Hosts, u64, GroupId) -> M) -> Self {
        let template = GroupConfig {
            election_timeout_ms: 200,
            heartbeat_interval_ms: 30,
            compaction_overhead: 5,
            ..group_config(0, 0)
        };
        Self { hosts, count: 0, template, machine }
    }

    /// Starts the groups 1 to `count`.
    pub fn with_groups(mut self, count: u64) -> Self {
        self.count = count;
        (1..=3).for_each(|id| self.start_replicas(id));
        self
    }

    /// Opens a host and starts its replicas.
    #[track_caller]
    pub fn open(&mut self, id: u64) {
        self.hosts.open(id);
        self.start_replicas(id);
    }

    /// Closes a host and opens it again, without starting its replicas.
    #[track_caller]
    pub fn reopen_empty(&mut self, id: u64) {
        self.close(id);
        self.hosts.open(id);
    }

    /// Closes all hosts, then opens the first three and starts their replicas.
    #[track_caller]
    pub fn reopen_all(&mut self) {
        self.close_all();
        (1..=3).for_each(|id| self.open(id));
    }

    /// Starts a host's replica of every group.
    #[track_caller]
    pub fn start_replicas(&self, id: u64) {
        let spec = |group| (bootstrap(1..=3), self.config(id, group), (self.machine)(self, id, GroupId(group)));
        self[id].start_replicas((1..=self.count).map(spec)).unwrap();
    }

    /// Starts a host's replica of one group.
    pub fn start_as(&self, id: u64, group: u64, start: ReplicaStart) -> Result<Group<M>, StartError> {
        self[id].start_replica(start, self.config(id, group), || (self.machine)(self, id, GroupId(group)))
    }

    /// Starts a host's stopped replica of a group again.
    pub fn start_replica(&self, id: u64, group: u64) -> Result<Group<M>, StartError> {
        self.start_as(id, group, ReplicaStart::Restart)
    }

    /// Starts a replica that joins a group.
    pub fn join(&self, id: u64, group: u64, replica: u64) -> Result<Group<M>, StartError> {
        let config = GroupConfig { replica: ReplicaId(replica), ..self.config(id, group) };
        self[id].start_replica(ReplicaStart::Join, config, || (self.machine)(self, id, GroupId(group)))
    }

    /// The settings of a host's replica of a group.
    pub fn config(&self, id: u64, group: u64) -> GroupConfig {
        GroupConfig { group: GroupId(group), replica: ReplicaId(id), ..self.template.clone() }
    }

    /// A host's running replica of a group.
    #[track_caller]
    pub fn group(&self, id: u64, group: u64) -> Group<M> {
        self[id].group(GroupId(group)).unwrap()
    }

    /// The host that leads a group, once all its running replicas agree on it.
    #[track_caller]
    pub fn leader(&self, group: u64) -> u64 {
        self.hosts.leader(GroupId(group))
    }
}

impl<M: Machine<Command = u64, Query = ()>> Groups<M> {
    /// See [`put`].
    #[track_caller]
    pub fn put(&self, id: u64, group: u64, value: u64) -> M::Output {
        put(&self.group(id, group), value)
    }

    /// Applies each value in turn.
    #[track_caller]
    pub fn put_all(&self, id: u64, group: u64, values: impl IntoIterator<Item = u64>) {
        values.into_iter().for_each(|value| _ = self.put(id, group, value));
    }

    /// See [`read_once`].
    #[track_caller]
    pub fn read(&self, id: u64, group: u64) -> M::Answer {
        read_once(&self.group(id, group))
    }
}

impl<M> Deref for Groups<M> {
    type Target = Hosts;

    fn deref(&self) -> &Hosts {
        &self.hosts
    }
}

impl<M> DerefMut for Groups<M> {
    fn deref_mut(&mut self) -> &mut Hosts {
        &mut self.hosts
    }
}
