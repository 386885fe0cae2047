//! Snapshot transfers of two groups between the same hosts, and state machines that stall while their view is sent. The
//! work of the other threads runs inside the stalled call, so the tests do not depend on timing.

use crate::disk_list::{DiskList, Storage};
use crate::fixtures::{NEVER, request_change, request_snapshot, submit};
use crate::single_host::{GROUP, Jobs, events, outcome, voters};
use crate::three_hosts::{ThreeHosts, member};
use longboat_engine::{EngineConfig, GroupShared, HostEvent, ReplicaEvent, Start, StartError};
use longboat_io::{Clock, Replaced};
use longboat_raft::{ConfigChange, GroupId, ReplicaId};
use longboat_rsm::{OnDisk, RequestError};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A second group, whose view does not stall.
const OTHER: GroupId = GroupId(2);

/// Two hosts. The first leads a group with a compacted log. Its pool is stepped separately, so that the hosts keep
/// running while a job is stalled.
struct Fixture {
    three: Mutex<ThreeHosts>,
    jobs: Arc<Jobs>,
    has_stalled: AtomicBool,
}

impl Fixture {
    fn new(engine: fn(&mut EngineConfig)) -> Arc<Self> {
        let mut three = ThreeHosts::down(2, |_| {});
        three.engine = engine;
        three.begin();
        three.put(0..300);
        three.save(1).unwrap();
        let one = three.one(1);
        one.host.shared.events.listen();
        let jobs = Arc::clone(&one.jobs);
        jobs.replaces(Replaced::Yes);
        Arc::new(Self { three: Mutex::new(three), jobs, has_stalled: AtomicBool::new(false) })
    }

    /// Joins the follower, and stalls the view being sent to it while `meanwhile` runs.
    fn stall_view(self: &Arc<Self>, meanwhile: impl FnOnce(&Self) + Send + 'static) {
        let fixture = Arc::downgrade(self);
        let hook = move || {
            let fixture = fixture.upgrade().expect("the fixture is alive");
            meanwhile(&fixture);
            fixture.has_stalled.store(true, Ordering::Relaxed);
        };
        {
            let mut three = self.three.lock();
            let one = three.one(1);
            one.pool_paused = true;
            *one.storage.lock().when_halfway.lock() = Some(Box::new(hook));
            three.join(2);
        }
        self.until("a stalled view", |_| self.has_stalled.load(Ordering::Relaxed));
    }

    fn pass(&self, millis: u64) {
        for _ in 0..millis {
            self.three.lock().pass(1);
            self.jobs.step_all();
        }
    }

    fn until(&self, what: &str, mut done: impl FnMut(&mut ThreeHosts) -> bool) {
        let found = (0..50_000).any(|_| {
            self.pass(1);
            done(&mut self.three.lock())
        });
        assert!(found, "timed out waiting for {what}");
    }

    /// Checks for stalls. Returns each stalled group and whether it is isolated.
    fn check_stalls(&self) -> Vec<(GroupId, bool)> {
        let mut three = self.three.lock();
        let now = three.clock.now();
        let host = &three.one(1).host;
        host.snapshots.check_stalls(now);
        host.shared.snapshot_stalls.list().iter().map(|s| (s.group, s.isolated)).collect()
    }

    /// Advances time to the stall timeout, and checks that the stall is reported exactly then.
    fn wait_for_stall_report(&self) {
        assert_eq!(self.check_stalls(), []);
        self.pass(4999);
        assert_eq!(self.check_stalls(), [], "reported before the stall timeout");
        self.pass(1);
        assert_eq!(self.check_stalls(), [(GROUP, true)]);
    }

    /// Starts the other group on a host.
    fn start_other(&self, id: u64, start: Start) -> (Arc<GroupShared>, Storage) {
        let storage = Storage::default();
        let spec = DiskList::spec(OTHER, id, start, &storage);
        let started = self.three.lock().one(id).host.starter.start(vec![spec]).expect("starts");
        (started.into_iter().next().expect("one replica"), storage)
    }

    /// Gives the other group a compacted log too, and a learner on the second host.
    fn prepare_other(&self) {
        let (shared, storage) = self.start_other(1, voters(1));
        self.pass(300);
        for first in [0, 100, 200] {
            drop(submit::<OnDisk<DiskList>>(&shared, first..first + 100, NEVER));
            self.until("applied values", |_| storage.lock().values.last() == Some(&(first + 99)));
        }
        let saved = request_snapshot(&shared);
        let added = request_change(&shared, ConfigChange::add_learner(ReplicaId(2), member(2)), NEVER);
        self.pass(50);
        outcome(saved).expect("saved");
        outcome(added).expect("added");
    }
}

/// The sender and the receiver have one permit each, and the other group's transfer needs both.
#[test]
fn stalled_stream_releases_its_permits() {
    let fixture = Fixture::new(|config| config.snapshot_sends_max = 1);
    fixture.prepare_other();
    fixture.stall_view(|fixture| {
        let (_, storage) = fixture.start_other(2, Start::Join);
        fixture.wait_for_stall_report();
        assert!(storage.lock().values.is_empty(), "the stalled stream must still hold the receive permit");
        fixture.three.lock().put(300..310);
        let all: Vec<u64> = (0..300).collect();
        fixture.until("the other group's transfer", |_| storage.lock().values == all);
        assert_eq!(fixture.check_stalls(), [(GROUP, true)]);
    });
    let all: Vec<u64> = (0..310).collect();
    fixture.until("another view", |three| three.values(2) == all);
    let mut three = fixture.three.lock();
    three.check();
    let one = three.one(1);
    assert_eq!(one.storage.lock().live_max, 1);
    let reported = events(&one.host.shared);
    let reported = |what| reported.contains(&HostEvent::Replica { group: GROUP, replica: ReplicaId(1), what });
    assert!(reported(ReplicaEvent::SnapshotStalled { isolated: true }) && reported(ReplicaEvent::SnapshotResumed));
}

#[test]
fn stopped_replica_with_a_stalled_view_blocks_no_other() {
    let fixture = Fixture::new(|config| config.snapshot_sends_max = 1);
    let starter = Arc::clone(&fixture.three.lock().one(1).host.starter);
    let (again, storage) = (Arc::clone(&starter), Arc::clone(&fixture.three.lock().one(1).storage));
    fixture.stall_view(move |fixture| {
        assert!(again.stop(GROUP));
        let removal = again.remove_data(GROUP).expect("the replica is stopping");
        let start = || again.start(vec![DiskList::spec(GROUP, 1, Start::Restart, &storage)]).expect_err("still in use");
        fixture.pass(5);
        assert!(
            matches!(start(), StartError::AlreadyStarted(GROUP)),
            "the replica must count as running until the stall timeout"
        );
        fixture.wait_for_stall_report();
        fixture.pass(5);
        assert_eq!(outcome(removal), Err(RequestError::MachineStalled(GROUP)));
        assert!(matches!(start(), StartError::MachineStalled(GROUP)));
        let removal = again.remove_data(GROUP).expect("the replica is stopping");
        fixture.pass(5);
        assert_eq!(outcome(removal), Err(RequestError::MachineStalled(GROUP)));
    });
    fixture.until("the replica to stop", |three| three.one(1).host.shared.group(GROUP).is_none());
    let removal = starter.remove_data(GROUP).expect("the replica has stopped");
    fixture.pass(20);
    outcome(removal).expect("removed");
}

#[test]
fn concurrent_receives_share_the_rate_limit() {
    let fixture = Fixture::new(|config| {
        (config.snapshot_receives_max, config.snapshot_receive_bytes_per_s) = (2, 4 << 20);
    });
    fixture.prepare_other();
    {
        let mut three = fixture.three.lock();
        three.one(1).pool_paused = true;
        three.join(2);
    }
    fixture.start_other(2, Start::Join);
    let mut in_flight = 0;
    let mut left = 0;
    fixture.until("the first transfer to end", |three| {
        let list = three.one(2).host.shared.transfers.list();
        in_flight = in_flight.max(list.len());
        left = list.first().map_or(0, |transfer| transfer.bytes);
        in_flight == 2 && list.len() == 1
    });
    assert!(left >= 512 << 10, "the other transfer has received only {left} bytes");
}
