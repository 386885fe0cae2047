//! A cluster whose hosts have a factory for one kind of state machine, and a parent group on the first three.

use super::machines::{Env, Kind, Shard};
use crate::cluster::{Cluster, PATIENCE, members, until};
use longboat::*;
use std::marker::PhantomData;
use std::sync::Arc;
use tempfile::TempDir;

pub(crate) const PARENT: GroupId = GroupId(1);
pub(crate) const CHILD: GroupId = GroupId(2);
pub(crate) const TYPE: &str = "counters";

pub(crate) struct Shards<M> {
    pub(crate) cluster: Cluster,
    pub(crate) envs: Vec<Arc<Env>>,
    /// The election timeout of all groups but the parent.
    child_timeout_ms: u64,
    storage: TempDir,
    kind: PhantomData<fn() -> M>,
}

pub(crate) fn config(group: GroupId, i: usize) -> GroupConfig {
    GroupConfig {
        group,
        replica: ReplicaId(i as u64 + 1),
        election_timeout_ms: 500,
        heartbeat_interval_ms: 30,
        compaction_overhead: 0,
        ..GroupConfig::default()
    }
}

impl<M: Kind> Shards<M> {
    pub(crate) fn start() -> Self {
        let shards = Self::without_groups(500);
        shards.bootstrap(ReplicaStart::bootstrap(members()), 0..3);
        shards
    }

    pub(crate) fn without_groups(child_timeout_ms: u64) -> Self {
        let (cluster, storage) = (Cluster::start(0, 0), TempDir::new().unwrap());
        let mut shards = Self { cluster, envs: Vec::new(), child_timeout_ms, storage, kind: PhantomData };
        for i in 0..3 {
            shards.cluster.close(i);
            shards.add_env(i);
        }
        (0..3).for_each(|i| shards.open(i));
        shards
    }

    /// Starts the parent by hand, and waits until the new cluster is finalized.
    pub(crate) fn bootstrap(&self, start: ReplicaStart, hosts: std::ops::Range<usize>) {
        for i in hosts {
            let machine = || M::build(&self.envs[i], PARENT);
            self.host(i).start_replica(start.clone(), config(PARENT, i), machine).unwrap();
        }
        until("finalization", || (0..3).all(|i| self.host(i).info().upgrade_finalized).then_some(()));
    }

    fn add_env(&mut self, i: usize) {
        let dir = self.storage.path().join(i.to_string());
        std::fs::create_dir(&dir).unwrap();
        self.envs.push(Env::in_dir(dir));
    }

    pub(crate) fn add_host(&mut self) -> usize {
        let i = self.cluster.add_closed();
        self.add_env(i);
        self.open(i);
        i
    }

    /// Opens host `i`, which resumes its replicas.
    pub(crate) fn open(&mut self, i: usize) {
        let (env, timeout_ms) = (Arc::clone(&self.envs[i]), self.child_timeout_ms);
        let factory = Factory::new(TYPE, move |group, _| Ok(M::build(&env, group)))
            .config(move |group| match group {
                PARENT => config(group, i),
                _ => GroupConfig { election_timeout_ms: timeout_ms, ..config(group, i) },
            })
            .adopts(|group| group == PARENT)
            .on_delete(|_, _| Ok(()));
        self.cluster.hosts[i] = Some(NodeHost::builder(self.cluster.host_config(i)).factory(factory).open().unwrap());
        self.cluster.introduce();
    }

    pub(crate) fn crash_all(&mut self) {
        (0..3).for_each(|i| self.cluster.abort(i));
        self.envs.iter().for_each(|env| *env.fails_at.lock().unwrap() = None);
        (0..3).for_each(|i| self.open(i));
    }

    pub(crate) fn host(&self, i: usize) -> &NodeHost {
        self.cluster.host(i)
    }

    pub(crate) fn group(&self, i: usize, group: GroupId) -> Group<M> {
        until("the replica", || self.host(i).group(group).ok())
    }

    pub(crate) fn leader(&self) -> usize {
        self.leader_of(PARENT)
    }

    /// The host that leads `group`, once all running replicas agree on it.
    pub(crate) fn leader_of(&self, group: GroupId) -> usize {
        until("a leader", || {
            let replicas: Vec<_> = self.cluster.hosts.iter().flatten().filter_map(|h| h.replica(group).ok()).collect();
            let leader = replicas.iter().find(|replica| replica.is_leader())?.leader()?;
            replicas.iter().all(|replica| replica.leader() == Some(leader)).then_some(leader.replica.0 as usize - 1)
        })
    }

    /// Increments a key. Returns its count, or zero if the group does not own it.
    pub(crate) fn increment(&self, i: usize, group: GroupId, key: u64) -> u64 {
        until("a write", || match self.group(i, group).propose(key, PATIENCE).ok()?.wait() {
            Ok(count) => Some(count),
            Err(error) if !error.may_have_applied() => None,
            Err(error) => panic!("increment of {key}: {error}"),
        })
    }

    pub(crate) fn read(&self, i: usize, group: GroupId) -> Shard {
        until("a read", || self.group(i, group).read((), PATIENCE).ok()?.wait().ok())
    }

    /// Asserts a group's range and counts, as host `i` reads them.
    pub(crate) fn expect(&self, i: usize, group: GroupId, keys: std::ops::Range<u64>, counts: &[(u64, u64)]) {
        let shard = self.read(i, group);
        assert_eq!((shard.from..shard.to, Vec::from_iter(shard.counts)), (keys, counts.to_vec()), "{group} on {i}");
    }

    pub(crate) fn split(&self, i: usize, parent: GroupId, child: GroupId, at: u8) -> Result<SplitDone, RequestError> {
        self.host(i).split_group(parent, child, TYPE, &[at], PATIENCE)?.wait()
    }

    /// Saves a snapshot of all that the replica has applied, and compacts its log.
    pub(crate) fn compact(&self, i: usize, group: GroupId) {
        let replica = self.group(i, group);
        let applied = replica.info().applied;
        until("a snapshot", || {
            replica.request_snapshot(SnapshotOptions::default(), PATIENCE).ok()?.wait().ok()?;
            (replica.info().first_index > applied).then_some(())
        });
    }
}
