//! One host with a thousand groups, whose state machines fail, panic or stall on demand.

use longboat::*;
use std::time::Duration;
use testkit::*;

pub(crate) const GROUPS: u64 = 1000;

/// [`Sum`] as any kind of state machine.
pub(crate) trait Summing: TestMachine<Query = (), Answer = u64> {}

impl<M: TestMachine<Query = (), Answer = u64>> Summing for M {}

/// One host with a thousand groups, each led by its only replica.
pub(crate) struct ManyGroups<M> {
    pub(crate) hosts: Hosts,
    pub(crate) host: NodeHost,
    /// The probe of each group. The probes beyond the last group are for groups that a test starts.
    probes: Vec<Probe>,
    kind: std::marker::PhantomData<fn() -> M>,
}

impl<M: Summing> ManyGroups<M> {
    pub(crate) fn open(threads: Threads, change: impl FnOnce(&mut Setup)) -> Self {
        let mut hosts = Hosts::start(0, move |Setup { config, .. }| {
            (config.threads, config.apply_workers, config.snapshot_workers) = (threads, 1, 4);
            (config.apply_stall_ms, config.snapshot_stall_ms) = (50, 50);
        });
        hosts.open_with(1, change);
        let probes: Vec<_> = (0..GROUPS + 10).map(|_| Probe::default()).collect();
        let specs = (1..=GROUPS).map(|g| (bootstrap([1]), group_config(g, 1), M::probed(&probes[g as usize])));
        hosts[1].start_replicas(specs).unwrap();
        Self { host: hosts[1].clone(), hosts, probes, kind: std::marker::PhantomData }
    }

    pub(crate) fn group(&self, group: u64) -> Group<M> {
        self.host.group(GroupId(group)).unwrap()
    }

    pub(crate) fn probe(&self, group: u64) -> &Probe {
        &self.probes[group as usize]
    }

    /// Adds one in each of these groups, all at once.
    pub(crate) fn add_one(&self, groups: impl Iterator<Item = u64>) -> Vec<u64> {
        let pending: Vec<_> = groups.map(|g| self.group(g).propose(1, TIMEOUT).unwrap()).collect();
        pending.into_iter().map(|p| p.wait().expect("a sound group")).collect()
    }

    /// A directory for the export of a group.
    pub(crate) fn export_dir(&self, group: u64) -> std::path::PathBuf {
        let dir = self.hosts.storage(1).join(format!("export-{group}"));
        std::fs::create_dir_all(&dir).unwrap();
        dir
    }

    /// Exports a group.
    pub(crate) fn export(&self, group: u64) -> Result<SnapshotOutcome, RequestError> {
        let options = SnapshotOptions::export_to(self.export_dir(group));
        self.group(group).request_snapshot(options, TIMEOUT)?.wait()
    }

    /// Starts group `new` from the export of `group`.
    pub(crate) fn begin_from(&self, group: u64, new: u64) -> Group<M> {
        let exported = std::fs::read_dir(self.export_dir(group)).unwrap().next().expect("exported").unwrap().path();
        let dir = if exported.is_dir() { exported } else { self.export_dir(group) };
        let start = ReplicaStart::from_snapshot(dir, voters([1]));
        self.host.start_replica(start, group_config(new, 1), || M::probed(self.probe(new))).unwrap()
    }

    pub(crate) fn close(self) {
        self.host.close(Duration::from_secs(10)).expect("closes in order");
    }
}
