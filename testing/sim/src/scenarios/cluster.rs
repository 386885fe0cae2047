//! A fault-free cluster with production settings, in which a scenario makes every request and measures its cost.

use crate::swarm::Swarm;
use crate::workload::client::applied_here;
use crate::{Trace, World};
use longboat_engine::{GroupShared, HostShared, SnapshotOptions};
use longboat_raft::{GroupId, HostId, Rng, Time};
use longboat_rsm::{Pending, RequestError};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

pub(super) const MILLI: u64 = 1_000_000;
pub(super) const SECOND: u64 = 1000 * MILLI;
pub(super) const MIB: u64 = 1 << 20;
/// The host that leads every group at first.
pub(super) const LEADER: HostId = HostId(1);
/// The limit of every request and wait, in simulated time.
const TIMEOUT_NANOS: u64 = 120 * SECOND;
/// The interval at which a client repeats a write.
const RETRY_NANOS: u64 = 250 * MILLI;

pub(super) struct Cluster {
    pub(super) world: World,
    seed: u64,
}

impl Cluster {
    /// Starts three hosts, and waits until every group has replicated a write. [`LEADER`] leads its groups, unless
    /// `configure` removes that preference.
    pub(super) fn start(seed: u64, groups: u64, configure: impl FnOnce(&mut Swarm)) -> Self {
        let mut rng = Rng::new(seed);
        let mut swarm = Swarm::production(&mut rng, groups);
        configure(&mut swarm);
        let mut cluster = Self { world: World::with(rng, swarm, Trace::default()), seed };
        cluster.world.busy = false;
        let groups = cluster.groups();
        let swarm = Arc::clone(&cluster.world.around.swarm);
        let preferred = swarm.preferred.map(|replica| HostId(replica.0));
        let is_led = |w: &World, (group, hosts): &(GroupId, Vec<HostId>)| {
            let may_lead = |host: &HostId| preferred.is_none_or(|first| first == *host || !hosts.contains(&first));
            hosts.iter().any(|host| may_lead(host) && super::disk_full::leads(w, *host, *group))
        };
        cluster.wait("all groups have their leaders", |w| swarm.groups.iter().all(|group| is_led(w, group)));
        cluster.world.clients.expect_progress();
        for group in &groups {
            cluster.propose_via(cluster.world.leader_of(*group).expect("it has a leader"), *group, 0);
        }
        cluster.wait("the writes commit", |w| groups.iter().all(|group| w.clients.has_progressed(*group)));
        cluster.catch_up();
        cluster
    }

    pub(super) fn groups(&self) -> Vec<GroupId> {
        self.world.around.swarm.groups.iter().map(|group| group.0).collect()
    }

    pub(super) fn replica(&self, host: HostId, group: GroupId) -> Arc<GroupShared> {
        self.world.replica(host, group).unwrap_or_else(|| panic!("seed {}: host {host} has failed", self.seed))
    }

    pub(super) fn shared(&self, host: HostId) -> &HostShared {
        &self.world.hosts[host.0 as usize - 1].incarnation.as_ref().expect("the host runs").host.shared
    }

    pub(super) fn deadline(&self) -> Time {
        self.world.now().plus_nanos(TIMEOUT_NANOS)
    }

    pub(super) fn pass(&mut self, nanos: u64) {
        self.world.run_until(self.world.now().plus_nanos(nanos), |_| false);
        assert_eq!(self.world.around.oracle.violation(), None, "seed {}", self.seed);
    }

    /// Runs until the condition holds. Returns the elapsed milliseconds.
    pub(super) fn wait(&mut self, what: &str, mut holds: impl FnMut(&World) -> bool) -> u64 {
        let start = self.world.now();
        let held = holds(&self.world) || self.world.run_until(self.deadline(), holds);
        assert_eq!(self.world.around.oracle.violation(), None, "seed {}", self.seed);
        assert!(held, "seed {}: timed out waiting until {what}", self.seed);
        self.world.now().nanos_since(start) / MILLI
    }

    pub(super) fn outcome<T: Send + 'static>(
        &mut self,
        request: Result<Pending<T>, RequestError>,
    ) -> Result<T, RequestError> {
        let (mut pending, mut outcome) = (request?, Poll::Pending);
        self.wait("a request completes", |_| {
            outcome = Pin::new(&mut pending).poll(&mut Context::from_waker(Waker::noop()));
            outcome.is_ready()
        });
        let Poll::Ready(outcome) = outcome else { unreachable!("the wait has ended") };
        outcome
    }

    /// Proposes a command without waiting for it.
    pub(super) fn propose(&mut self, group: GroupId, bytes: u64) {
        self.propose_via(LEADER, group, bytes);
    }

    /// Like [`Self::propose`], through the replica on `host`.
    pub(super) fn propose_via(&mut self, host: HostId, group: GroupId, bytes: u64) {
        let (replica, deadline) = (self.replica(host, group), self.deadline());
        self.world.clients.write(host, &replica, bytes as usize, deadline);
    }

    /// Proposes through `host` again and again, until each group has committed a command. Returns the elapsed
    /// milliseconds.
    pub(super) fn write_via(&mut self, host: HostId, groups: &[GroupId], bytes: u64) -> u64 {
        let (start, deadline) = (self.world.now(), self.deadline());
        let is_done = |w: &World| groups.iter().all(|group| w.clients.has_progressed(*group));
        self.world.clients.expect_progress();
        while !is_done(&self.world) {
            assert!(self.world.now() < deadline, "seed {}: writes through host {host} do not commit", self.seed);
            for group in groups {
                if !self.world.clients.has_progressed(*group) {
                    self.propose_via(host, *group, bytes);
                }
            }
            self.world.run_until(self.world.now().plus_nanos(RETRY_NANOS), is_done);
            assert_eq!(self.world.around.oracle.violation(), None, "seed {}", self.seed);
        }
        self.world.now().nanos_since(start) / MILLI
    }

    /// Commits one command in each group. Returns the latency of the slowest, in milliseconds.
    pub(super) fn write(&mut self, groups: &[GroupId], bytes: u64) -> u64 {
        self.world.clients.expect_progress();
        groups.iter().for_each(|group| self.propose(*group, bytes));
        self.wait("the writes commit", |w| groups.iter().all(|group| w.clients.has_progressed(*group)))
    }

    /// Keeps writing to `groups` until all other requests have completed. Returns the worst latency, in milliseconds.
    pub(super) fn longest_pause(&mut self, groups: &[GroupId]) -> u64 {
        let mut longest = 0;
        let mut is_busy = true;
        while is_busy {
            // Write once more after the last request has completed, because a slow state machine call completes its
            // requests before the simulated time that it takes has passed.
            is_busy = self.world.clients.open() > 0;
            let errors = self.world.clients.outcomes.errors;
            self.world.clients.expect_progress();
            groups.iter().for_each(|group| self.propose(*group, 0));
            let ended = |w: &World| {
                w.clients.outcomes.errors > errors || groups.iter().all(|group| w.clients.has_progressed(*group))
            };
            longest = longest.max(self.wait("the writes commit or fail", ended));
            self.pass(10 * MILLI);
        }
        longest
    }

    /// Waits until every replica has applied everything. Returns the elapsed milliseconds.
    pub(super) fn catch_up(&mut self) -> u64 {
        self.wait("all replicas have caught up", |w| {
            w.around.swarm.groups.iter().all(|(group, hosts)| {
                let last = w.around.oracle.last_applied(*group);
                hosts.iter().all(|host| w.replica(*host, *group).is_some_and(|replica| applied_here(&replica) >= last))
            })
        })
    }

    /// Requests snapshots of all groups of a host at once, keeping no log, and waits for them.
    pub(super) fn snapshot(&mut self, host: HostId) {
        let options = SnapshotOptions::default().with_compaction_overhead(0);
        let request = |group| self.replica(host, group).enqueue_snapshot(options.clone(), self.deadline());
        let requests: Vec<_> = self.groups().into_iter().map(request).collect();
        for request in requests {
            assert_eq!(self.outcome(request).err(), None, "seed {}: a snapshot on host {host} failed", self.seed);
        }
    }

    /// Kills a host until [`Self::restart`].
    pub(super) fn stop(&mut self, host: HostId) {
        self.world.stop(host, false, 0);
        self.world.hosts[host.0 as usize - 1].restart_at = None;
    }

    pub(super) fn restart(&mut self, host: HostId) {
        self.world.hosts[host.0 as usize - 1].start();
    }

    /// The sum of all replicas' terms, which every election raises.
    pub(super) fn terms(&self) -> u64 {
        let incarnations = self.world.hosts.iter().filter_map(|host| host.incarnation.as_ref());
        incarnations
            .flat_map(|incarnation| incarnation.groups.keys().filter_map(|group| incarnation.core(*group)))
            .map(|core| core.term().0)
            .sum()
    }

    /// Ends the run, prints each (name, value, limit), and panics if a value exceeds its limit.
    pub(super) fn finish(self, measurements: &[(&str, u64, u64)]) {
        let lines: Vec<_> =
            measurements.iter().map(|(name, value, max)| format!("{name}: {value} (limit {max})")).collect();
        let report = format!("seed {}: {}", self.seed, lines.join("; "));
        assert!(measurements.iter().all(|(_, value, max)| value <= max), "{report}");
        assert_eq!(self.world.end().1, None, "seed {}: leaked after the run", self.seed);
        println!("{report}");
    }
}
