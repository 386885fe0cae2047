//! The cases that time an operation under load, rather than a failover.

use super::clients::{Detail, Outcome, Write, measure_during};
use super::{BURST_COMMAND_BYTES, BURST_INTERVAL, LARGE, Run, SMALL};
use crate::BoxError;
use crate::machines::counter::{Counter, Load};
use longboat::{
    Client, GroupConfig, GroupId, HostId, Index, MachineError, RebalanceOptions, ReplicaId, SnapshotOptions,
    StateMachine,
};
use std::io;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};
use testkit::{TIMEOUT, bootstrap, until};

/// The writes beside a slow load, and the entries between snapshots: about a second's worth.
const WRITE_BYTES_PER_S: f64 = (24 << 20) as f64;
const SNAPSHOT_ENTRIES: u64 = 500;
const SLOW_TARGET_SYNC: Duration = Duration::from_millis(1200);
const SPLITS_PER_GROUP: u64 = 3;

impl Run {
    /// The follower on host 3 starts behind the leader's log. It is done once it has applied what was committed a
    /// moment ago.
    pub(super) fn slow_load(&self) -> Result<Outcome, BoxError> {
        let start = |id, load_time| {
            let config = GroupConfig {
                group: GroupId(1),
                replica: ReplicaId(id),
                snapshot_entries: SNAPSHOT_ENTRIES,
                compaction_overhead: 0,
                ..GroupConfig::default()
            };
            self.hosts[id].start_replica(bootstrap(1..=3), config, || SlowLoader(Counter::default(), load_time))
        };
        let replicas = [start(1, Duration::ZERO)?, start(2, Duration::ZERO)?];
        for replica in &replicas {
            until("a compacted log", || {
                replica.propose(SMALL, TIMEOUT).ok()?.wait().ok()?;
                replica.request_snapshot(SnapshotOptions::default(), TIMEOUT).ok()?.wait().ok()?;
                (replica.info().first_index > Index(5)).then_some(())
            });
        }
        let leader = &replicas[self.hosts.leader(GroupId(1)) as usize - 1];
        let follower = start(3, self.duration)?;
        let write = || leader.propose(SMALL, TIMEOUT).is_ok_and(|pending| pending.wait().is_ok());
        Ok(measure_during((0..self.groups).map(|_| Box::new(write) as Write<'_>).collect(), |began| {
            let (mut offered_bytes, mut pending, mut done_s) = (0, Vec::new(), None);
            while done_s.is_none() && began.elapsed() < self.duration + TIMEOUT {
                while (offered_bytes as f64) < began.elapsed().as_secs_f64() * WRITE_BYTES_PER_S {
                    pending.push(leader.propose(Load::Sent(&LARGE[..BURST_COMMAND_BYTES]), TIMEOUT));
                    offered_bytes += BURST_COMMAND_BYTES;
                }
                let commit = leader.info().commit;
                std::thread::sleep(5 * BURST_INTERVAL);
                done_s = (follower.info().applied >= commit).then(|| began.elapsed().as_secs_f64());
            }
            Detail::Operation { done_s, snapshots: follower.info().snapshots_installed }
        }))
    }

    /// The replicas of host 5 can go to host 2, or to the slow host 1.
    pub(super) fn slow_target(&self) -> Result<Outcome, BoxError> {
        self.create_groups(&[3, 4, 5])?;
        let client = self.client_on(3)?;
        self.disk.delay(SLOW_TARGET_SYNC);
        let mut options = RebalanceOptions::default();
        (options.stall_timeout, options.plan.balance) = (TIMEOUT, false);
        Ok(measure_during(writes(&client, self.groups), |began| {
            let report =
                self.hosts[3].cluster().decommission(HostId(5), &options, |_| ControlFlow::Continue(())).wait();
            self.outcome(began, report.map(drop).map_err(Into::into))
        }))
    }

    /// Host 3 is down during the splits, and the split entries are compacted out of the parents' logs. The clients are
    /// on host 4.
    pub(super) fn missed_splits(&mut self) -> Result<Outcome, BoxError> {
        self.create_groups(&[1, 2, 3])?;
        let (client, all) = (self.client_on(4)?, self.groups * (SPLITS_PER_GROUP + 1));
        self.hosts.close(3);
        let parents = || (1..=self.groups).map(GroupId);
        for (parent, child) in parents().cycle().zip(self.groups + 1..=all) {
            let leader = &self.hosts[self.hosts.leader(parent)];
            leader.cluster().split_group(parent, GroupId(child), "counter", &[], TIMEOUT).wait()?;
        }
        for (id, parent) in parents().flat_map(|parent| [(1, parent), (2, parent)]) {
            let replica = self.hosts.group::<Counter>(id, parent);
            replica.read((), TIMEOUT)?.wait()?;
            replica.request_snapshot(SnapshotOptions::default().with_compaction_overhead(0), TIMEOUT)?.wait()?;
        }
        Ok(measure_during(writes(&client, all), |began| {
            let restarts = [3, 1, 2].into_iter().try_for_each(|id| self.restart(id));
            self.outcome(began, restarts)
        }))
    }

    /// Follows the runbook of a rolling restart for one host, which may be down already.
    fn restart(&mut self, id: u64) -> Result<(), BoxError> {
        if self.hosts.ids().contains(&id) {
            let _ = until("a safe drain", || self.hosts[id].drain(TIMEOUT).ok().filter(|report| report.is_safe()));
            self.hosts.close(id);
        }
        self.hosts.open(id);
        self.hosts[id].serve_clients::<Counter>("counter")?;
        self.hosts[id].wait_caught_up(TIMEOUT).map_err(|behind| format!("{} groups are behind", behind.len()).into())
    }

    fn create_groups(&self, on: &[u64]) -> Result<(), BoxError> {
        self.hosts.connected();
        Ok((1..=self.groups).try_for_each(|group| self.hosts.create(GroupId(group), "counter", on).map(drop))?)
    }

    fn client_on(&self, id: u64) -> Result<Client<Counter>, BoxError> {
        self.hosts.iter().try_for_each(|host| host.serve_clients::<Counter>("counter"))?;
        Ok(self.hosts[id].client::<Counter>("counter")?)
    }

    fn outcome(&self, began: Instant, result: Result<(), BoxError>) -> Detail {
        let done_s =
            result.inspect_err(|error| eprintln!("note: {error}")).ok().map(|()| began.elapsed().as_secs_f64());
        let of_host = |host: &longboat::NodeHost| {
            let replicas = host.replicas().into_iter().filter_map(|replica| host.replica(replica.group).ok());
            replicas.map(|replica| replica.info().snapshots_installed).sum::<u64>()
        };
        Detail::Operation { done_s, snapshots: self.hosts.iter().map(of_host).sum() }
    }
}

/// Returns a write for each of the groups `1..=groups`.
pub(super) fn writes(client: &Client<Counter>, groups: u64) -> Vec<Write<'_>> {
    let write = |group| Box::new(move || client.propose(GroupId(group), &SMALL, TIMEOUT).wait().is_ok()) as Write<'_>;
    (1..=groups).map(write).collect()
}

/// A counter that takes this long to load a snapshot.
struct SlowLoader(Counter, Duration);

impl StateMachine for SlowLoader {
    type Command = Load;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, index: Index, command: Load) -> Result<u64, MachineError> {
        self.0.apply(index, command)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        self.0.lookup(())
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        self.0.save(out)
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        std::thread::sleep(self.1);
        self.0.recover(input)
    }
}
