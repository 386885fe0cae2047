//! Transfers of two groups between the same hosts, and state machines that hang while a view of them is sent. What other threads would do
//! meanwhile is done within the call that hangs, so that nothing depends on time.

use crate::alone::{Alone, GROUP, Jobs, outcome};
use crate::shelf::{Shelf, Storage};
use crate::trio::{Trio, member};
use longboat_engine::{
    AdminRequest, Changed, EngineConfig, GroupShared, HostEvent, ReplicaConfig, ReplicaEvent, SnapshotOptions, Start,
    StartError, StartSpec,
};
use longboat_io::{Clock, Replaced};
use longboat_raft::{ConfigChange, GroupId, Membership, ProposeOptions, ReplicaId, Time};
use longboat_rsm::{Machine, OnDisk, Pending, RequestError};
use parking_lot::Mutex;
use std::any::TypeId;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A group beside the one whose view hangs.
const OTHER: GroupId = GroupId(2);

/// Two hosts. The first leads a group whose log begins behind its snapshot; its pool is stepped apart
/// from the hosts, which go on while a job hangs.
struct Stage {
    trio: Mutex<Trio>,
    jobs: Arc<Jobs>,
    has_hung: AtomicBool,
}

fn spec(group: GroupId, id: u64, start: Start, storage: &Storage) -> StartSpec {
    let config = ReplicaConfig { group, ..Alone::config(id) };
    let machine = OnDisk(Shelf::on(storage)).into_dyn();
    StartSpec { start, config, machine, machine_type: TypeId::of::<OnDisk<Shelf>>() }
}

impl Stage {
    fn new(engine: fn(&mut EngineConfig)) -> Arc<Self> {
        let mut trio = Trio::down(2, |_| {});
        trio.engine = engine;
        trio.begin();
        trio.put(0..300);
        trio.save(1).unwrap();
        let one = trio.one(1);
        one.host.shared.events.listen();
        let jobs = Arc::clone(&one.jobs);
        jobs.replaces(Replaced::Yes);
        Arc::new(Self { trio: Mutex::new(trio), jobs, has_hung: AtomicBool::new(false) })
    }

    /// The follower joins, and the view that it is sent hangs for as long as `meanwhile` takes.
    fn hangs(self: &Arc<Self>, meanwhile: impl FnOnce(&Self) + Send + 'static) {
        let stage = Arc::downgrade(self);
        let hook = move || {
            let stage = stage.upgrade().expect("the test holds it");
            meanwhile(&stage);
            stage.has_hung.store(true, Ordering::Relaxed);
        };
        {
            let mut trio = self.trio.lock();
            let one = trio.one(1);
            one.pool_stands = true;
            *one.storage.lock().when_halfway.lock() = Some(Box::new(hook));
            trio.join(2);
        }
        self.until("a view that hangs", |_| self.has_hung.load(Ordering::Relaxed));
    }

    fn pass(&self, millis: u64) {
        for _ in 0..millis {
            self.trio.lock().pass(1);
            self.jobs.step_all();
        }
    }

    fn until(&self, what: &str, mut done: impl FnMut(&mut Trio) -> bool) {
        let found = (0..50_000).any(|_| {
            self.pass(1);
            done(&mut self.trio.lock())
        });
        assert!(found, "no {what}");
    }

    /// The watch looks. Returns what it has found to hang.
    fn look(&self) -> Vec<(GroupId, bool)> {
        let mut trio = self.trio.lock();
        let now = trio.clock.now();
        let host = &trio.one(1).host;
        host.snapshots.check_stalls(now);
        host.shared.snapshot_stalls.list().iter().map(|s| (s.group, s.others_go_on)).collect()
    }

    /// Passes the time after which a state machine is said to hang.
    fn is_noticed(&self) {
        assert_eq!(self.look(), []);
        self.pass(4999);
        assert_eq!(self.look(), [], "it has not lasted for long enough");
        self.pass(1);
        assert_eq!(self.look(), [(GROUP, true)]);
    }

    /// The other group starts on a host.
    fn start_other(&self, id: u64, start: Start) -> (Arc<GroupShared>, Storage) {
        let storage = Storage::default();
        let spec = spec(OTHER, id, start, &storage);
        let started = self.trio.lock().one(id).host.starter.start(vec![spec]).expect("starts");
        (started.into_iter().next().expect("one"), storage)
    }

    /// The other group's log begins behind a snapshot, too, and it has a member on the second host.
    fn prepare_other(&self) {
        let first = Membership::from_voters([(ReplicaId(1), member(1))]);
        let (shared, storage) = self.start_other(1, Start::Bootstrap(Arc::new(first)));
        self.pass(300);
        let values: Vec<u64> = (0..300).collect();
        for values in values.chunks(100) {
            let (last, options) = (values[99], ProposeOptions::default());
            shared.enqueue::<OnDisk<Shelf>>(values.iter().copied(), options, Time(u64::MAX)).unwrap();
            self.until("applied values", |_| storage.lock().values.last() == Some(&last));
        }
        let saved = shared.enqueue_snapshot(SnapshotOptions::default(), Time(u64::MAX)).unwrap();
        let change = ConfigChange::add_learner(ReplicaId(2), member(2));
        let added: Pending<Changed> =
            shared.request(Time(u64::MAX), |reply| AdminRequest::Change(change, reply)).unwrap();
        self.pass(50);
        outcome(saved).expect("saved");
        outcome(added).expect("added");
    }
}

/// Sender and receiver have one place each: the other group's follower needs both.
#[test]
fn a_stream_that_hangs_gives_its_places_to_others() {
    let stage = Stage::new(|config| config.snapshot_sends_max = 1);
    stage.prepare_other();
    stage.hangs(|stage| {
        let (_, storage) = stage.start_other(2, Start::Join);
        stage.is_noticed();
        assert!(storage.lock().values.is_empty(), "the receiver waits for what may yet come");
        stage.trio.lock().put(300..310);
        let all: Vec<u64> = (0..300).collect();
        stage.until("place for the other group", |_| storage.lock().values == all);
        assert_eq!(stage.look(), [(GROUP, true)]);
    });
    let all: Vec<u64> = (0..310).collect();
    stage.until("another view", |trio| trio.values(2) == all);
    let mut trio = stage.trio.lock();
    trio.check();
    let one = trio.one(1);
    assert_eq!(one.storage.lock().live_max, 1);
    one.host.shared.events.close();
    let told: Vec<_> = std::iter::from_fn(|| one.host.shared.events.next()).collect();
    let told = |what| told.contains(&HostEvent::Replica { group: GROUP, replica: ReplicaId(1), what });
    assert!(told(ReplicaEvent::SnapshotStalled { others_go_on: true }) && told(ReplicaEvent::SnapshotReturned));
}

#[test]
fn stopped_replica_with_a_stalled_view_blocks_no_other() {
    let stage = Stage::new(|config| config.snapshot_sends_max = 1);
    let starter = Arc::clone(&stage.trio.lock().one(1).host.starter);
    let (again, storage) = (Arc::clone(&starter), Arc::clone(&stage.trio.lock().one(1).storage));
    stage.hangs(move |stage| {
        assert!(again.stop(GROUP));
        let removal = again.remove_data(GROUP).expect("it is stopping");
        let start = || again.start(vec![spec(GROUP, 1, Start::Restart, &storage)]).expect_err("its storage is in use");
        stage.pass(5);
        assert!(matches!(start(), StartError::AlreadyStarted(GROUP)), "it may let go of it yet");
        stage.is_noticed();
        stage.pass(5);
        assert_eq!(outcome(removal), Err(RequestError::MachineHangs(GROUP)));
        assert!(matches!(start(), StartError::MachineHangs(GROUP)));
        let removal = again.remove_data(GROUP).expect("it is stopping");
        stage.pass(5);
        assert_eq!(outcome(removal), Err(RequestError::MachineHangs(GROUP)));
    });
    stage.until("an end", |trio| trio.one(1).host.shared.group(GROUP).is_none());
    let removal = starter.remove_data(GROUP).expect("it has stopped");
    stage.pass(20);
    outcome(removal).expect("removed");
}

#[test]
fn two_that_are_received_share_the_limit() {
    let stage = Stage::new(|config| {
        (config.snapshot_receives_max, config.snapshot_receive_bytes_per_s) = (2, 4 << 20);
    });
    stage.prepare_other();
    {
        let mut trio = stage.trio.lock();
        trio.one(1).pool_stands = true;
        trio.join(2);
    }
    stage.start_other(2, Start::Join);
    let mut on_their_way = 0;
    let mut left = 0;
    stage.until("the end of the first", |trio| {
        let list = trio.one(2).host.shared.transfers.list();
        on_their_way = on_their_way.max(list.len());
        left = list.first().map_or(0, |transfer| transfer.bytes);
        on_their_way == 2 && list.len() == 1
    });
    assert!(left >= 512 << 10, "the other one has {left} bytes");
}
