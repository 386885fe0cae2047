//! A cluster whose hosts have a factory for one kind of state machine, and a parent group on the first three.
use longboat::*;
use std::marker::PhantomData;
use testkit::*;

pub(crate) const PARENT: GroupId = GroupId(1);
pub(crate) const CHILD: GroupId = GroupId(2);
pub(crate) const TYPE: &str = "counters";

/// [`Counters`] as any kind of state machine.
pub(crate) trait Kind: TestMachine<Query = (), Answer = Shard> {}

impl<M: TestMachine<Query = (), Answer = Shard>> Kind for M {}

pub(crate) struct Shards<M>(Hosts, PhantomData<fn() -> M>);

pub(crate) fn config(group: GroupId, id: u64) -> GroupConfig {
    GroupConfig { compaction_overhead: 0, ..group_config(group.0, id) }
}

impl<M: Kind> Shards<M> {
    pub(crate) fn start() -> Self {
        let shards = Self::without_groups(500);
        shards.bootstrap(bootstrap(1..=3), 1..=3);
        shards
    }

    /// All groups but the parent will have this election timeout.
    pub(crate) fn without_groups(election_timeout_ms: u64) -> Self {
        let config = move |group| match group {
            PARENT => config(group, 0),
            _ => GroupConfig { election_timeout_ms, ..config(group, 0) },
        };
        let change = move |factory: Factory| factory.config(config).adopts(|group| group == PARENT);
        Self(Hosts::start(3, move |host| host.factory_with::<M>(TYPE, change)), PhantomData)
    }

    /// Starts the parent by hand, and waits until the hosts are connected.
    pub(crate) fn bootstrap(&self, start: ReplicaStart, hosts: std::ops::RangeInclusive<u64>) {
        hosts.for_each(|id| drop(self.start_replica(id, PARENT, start.clone())));
        self.connected();
    }

    pub(crate) fn start_replica(&self, id: u64, group: GroupId, start: ReplicaStart) -> Group<M> {
        self[id].start_replica(start, config(group, id), || self.machine(id, group)).unwrap()
    }

    /// Crashes and restarts the first three hosts, whose state machines then stop failing.
    pub(crate) fn crash_all(&mut self) {
        (1..=3).for_each(|id| self.abort(id));
        (1..=3).for_each(|id| self.probe(id).clear());
        (1..=3).for_each(|id| self.open(id));
    }

    pub(crate) fn group(&self, id: u64, group: GroupId) -> Group<M> {
        self.0.group(id, group)
    }

    /// Increments a key. Returns its count, or zero if the group does not own it.
    pub(crate) fn increment(&self, id: u64, group: GroupId, key: u64) -> u64 {
        self.put::<M>(id, group, key)
    }

    pub(crate) fn read(&self, id: u64, group: GroupId) -> Shard {
        self.0.read::<M>(id, group)
    }

    /// Asserts a group's range and counts, as a host reads them.
    pub(crate) fn expect(&self, id: u64, group: GroupId, keys: std::ops::Range<u64>, counts: &[(u64, u64)]) {
        let shard = self.read(id, group);
        assert_eq!((shard.from..shard.to, Vec::from_iter(shard.counts)), (keys, counts.to_vec()), "{group} on {id}");
    }

    pub(crate) fn split(&self, id: u64, parent: GroupId, child: GroupId, at: u8) -> Result<SplitDone, RequestError> {
        self[id].cluster().split_group(parent, child, TYPE, &[at], TIMEOUT).wait()
    }

    /// Saves a snapshot of all that the replica has applied, and compacts its log.
    pub(crate) fn compact(&self, id: u64, group: GroupId) {
        let replica = self.group(id, group);
        let applied = replica.info().applied;
        until("a snapshot", || {
            replica.request_snapshot(SnapshotOptions::default(), TIMEOUT).ok()?.wait().ok()?;
            (replica.info().first_index > applied).then_some(())
        });
    }
}

impl<M> std::ops::Deref for Shards<M> {
    type Target = Hosts;

    fn deref(&self) -> &Hosts {
        &self.0
    }
}

impl<M> std::ops::DerefMut for Shards<M> {
    fn deref_mut(&mut self) -> &mut Hosts {
        &mut self.0
    }
}
