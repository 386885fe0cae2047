//! Several hosts that the test drives. It can drop, hold, modify and replay their frames.

use crate::disk_list::{DiskList, Storage};
use crate::fixtures::{request_change, submit};
use crate::list::List;
use crate::single_host::{GROUP, Jobs, MILLI, SingleHost, TestClock, damage_file, outcome, spec, voters};
use bytes::Bytes;
use longboat_engine::{
    AdminRequest, Compacted, EngineConfig, GroupShared, Host, HostParts, Incarnations, LogRequest, Notifiers, PeerFile,
    PeerStores, ReplicaConfig, SnapshotOptions, SnapshotOutcome, Start, StartSpec, Worker,
};
use longboat_io::sim::SimDisk;
use longboat_io::{Clock, RealDisk, SharedDisk, Spawner};
use longboat_logdb::{KeyValue, SharedLog, SharedLogConfig};
use longboat_raft::{Body, ConfigChange, HostId, Index, Member, ReplicaId, StoreId, Time};
use longboat_rsm::snapshot::SnapshotStore;
use longboat_rsm::{OnDisk, Pending, Reads, RequestError};
use longboat_transport::{FrameSink, Lane, Sent, Transport, TransportStats, wire};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;

/// The most rounds that a helper runs in one loop.
const ROUNDS_MAX: usize = 50;

/// A frame in flight.
#[derive(Clone, Debug)]
pub struct Frame {
    pub from: HostId,
    pub to: HostId,
    pub lane: Lane,
    pub bytes: Bytes,
}

impl Frame {
    /// Whether any Raft message in the frame matches.
    pub fn has(&self, is: fn(&Body) -> bool) -> bool {
        self.lane != Lane::Snapshot && wire::messages(self.bytes.clone()).flatten().any(|m| is(&m.message.body))
    }
}

/// Maps each sent frame to the frame to deliver, if any.
pub type Filter = Box<dyn FnMut(Frame) -> Option<Frame> + Send>;

/// The network between the hosts.
#[derive(Default)]
pub struct Wires {
    arrived: Mutex<Vec<VecDeque<Frame>>>,
    filter: Mutex<Option<Filter>>,
    says: AtomicBool,
}

impl Wires {
    /// Delivers a frame, bypassing the filter.
    pub fn inject(&self, frame: Frame) {
        let mut arrived = self.arrived.lock();
        if let Some(queue) = arrived.get_mut(frame.to.0 as usize - 1) {
            queue.push_back(frame);
        }
    }

    /// Sets the filter for all later frames.
    pub fn filter(&self, filter: impl FnMut(Frame) -> Option<Frame> + Send + 'static) {
        *self.filter.lock() = Some(Box::new(filter));
    }

    /// Drops all frames from and to a host.
    pub fn isolate(&self, host: u64) {
        self.filter(move |frame| (frame.from.0 != host && frame.to.0 != host).then_some(frame));
    }

    /// Holds back the matching frames in the returned list, and delivers all others.
    pub fn hold(&self, mut matches: impl FnMut(&Frame) -> bool + Send + 'static) -> Arc<Mutex<Vec<Frame>>> {
        let held = Arc::<Mutex<Vec<Frame>>>::default();
        let list = Arc::clone(&held);
        self.filter(move |frame| {
            if !matches(&frame) {
                return Some(frame);
            }
            list.lock().push(frame);
            None
        });
        held
    }

    /// Sets whether the sender of a dropped frame gets `Sent::Unreachable`.
    pub fn says_what_is_lost(&self, says: bool) {
        self.says.store(says, Ordering::Relaxed);
    }

    /// Removes the filter.
    pub fn open(&self) {
        *self.filter.lock() = None;
    }
}

struct Wire {
    host: HostId,
    wires: Arc<Wires>,
}

impl Transport for Wire {
    fn send(&self, to: HostId, lane: Lane, parts: &[Bytes]) -> Sent {
        let frame = Frame { from: self.host, to, lane, bytes: parts.concat().into() };
        let frame = match &mut *self.wires.filter.lock() {
            Some(filter) => filter(frame),
            None => Some(frame),
        };
        match frame {
            Some(frame) => self.wires.inject(frame),
            None if self.wires.says.load(Ordering::Relaxed) => return Sent::Unreachable,
            None => {}
        }
        Sent::Queued
    }

    fn poll(&self, sink: &mut dyn FrameSink) -> usize {
        let taken = std::mem::take(&mut self.wires.arrived.lock()[self.host.0 as usize - 1]);
        let count = taken.len();
        for frame in taken {
            sink.frame(frame.from, frame.lane, frame.bytes);
        }
        count
    }

    fn wait(&self, _timeout: Duration) {}
    fn wake(&self) {}
    fn stats(&self) -> TransportStats {
        TransportStats::default()
    }
    fn close(&self) {}
}

/// A host of the three-host fixture.
pub struct One {
    pub host: Host<SharedLog>,
    pub jobs: Arc<Jobs>,
    pub dir: TempDir,
    pub shared: Arc<GroupShared>,
    pub storage: Storage,
    /// Pauses the log writer.
    pub writer_paused: bool,
    /// Pauses the snapshot pool.
    pub pool_paused: bool,
}

/// Runs the log writer until it is idle, completing its writes if the disk is simulated.
pub fn write(one: &mut One, disk: Option<&SimDisk>, now: Time) {
    for _ in 0..ROUNDS_MAX {
        // Bound the loop: on a simulated disk the writer reports more work until its write completes.
        (0..ROUNDS_MAX).find(|_| !one.host.writer.run_round(now).again);
        match disk.and_then(|disk| disk.next_completion()) {
            Some(at) => disk.expect("the disk is simulated").set_now(at),
            None => return,
        }
    }
}

/// Hosts that share one group, by default with an on-disk state machine.
pub struct ThreeHosts {
    pub clock: Arc<TestClock>,
    pub wires: Arc<Wires>,
    /// The hosts by position; `None` if not running.
    pub hosts: Vec<Option<One>>,
    pub change: fn(&mut ReplicaConfig),
    /// The hosts' disks, if they are simulated.
    pub disks: Vec<SimDisk>,
    /// Use an in-memory [`List`] as the state machine instead of a [`DiskList`].
    pub in_memory: bool,
    /// Adjusts each host's settings.
    pub engine: fn(&mut EngineConfig),
    /// Disable the log cache, and use a journal so small that it is checkpointed early.
    pub short: bool,
    /// Wraps the snapshot store's disk of the hosts that start from now on.
    pub snapshot_disk: Box<dyn Fn(SharedDisk) -> SharedDisk + Send>,
}

pub fn member(host: u64) -> Member {
    Member { host: HostId(host), store: StoreId::ZERO }
}

impl ThreeHosts {
    /// The first host leads. The others are learners that have not started yet.
    pub fn new(others: u64, change: fn(&mut ReplicaConfig)) -> Self {
        let mut three = Self::down(others + 1, change);
        three.begin();
        three
    }

    /// Starts the first host as the only voter, and adds the others as learners.
    pub fn begin(&mut self) {
        self.start(1, voters(1));
        self.pass(300);
        for other in 2..=self.hosts.len() as u64 {
            self.add(other);
        }
    }

    /// Three hosts, each with a voter.
    pub fn voters() -> Self {
        let mut three = Self::down(3, |_| {});
        three.bootstrap();
        three
    }

    /// A cluster of `count` hosts, none of which has started.
    pub fn down(count: u64, change: fn(&mut ReplicaConfig)) -> Self {
        let clock = Arc::new(TestClock(AtomicU64::new(1000 * MILLI)));
        let wires = Arc::new(Wires::default());
        *wires.arrived.lock() = (0..count).map(|_| VecDeque::new()).collect();
        let hosts = (0..count).map(|_| None).collect();
        let (disks, snapshot_disk) = (Vec::new(), Box::new(|disk| disk));
        Self { clock, wires, hosts, change, disks, in_memory: false, engine: |_| {}, short: false, snapshot_disk }
    }

    /// Starts all hosts, each with a voter.
    pub fn bootstrap(&mut self) {
        let count = self.hosts.len() as u64;
        (1..=count).for_each(|id| self.start(id, voters(count)));
    }

    /// Waits until all running hosts agree on a running leader, and returns its host.
    pub fn leader(&mut self) -> u64 {
        let agreed = |three: &Self| {
            let mut up = three.hosts.iter().flatten().map(|one| one.shared.leader());
            let first = up.next().flatten()?;
            let is_up = three.hosts[first.1.0 as usize - 1].is_some();
            (is_up && up.all(|leader| leader == Some(first))).then_some(first.1.0)
        };
        self.until("a leader", |three| agreed(three).is_some());
        agreed(self).expect("just found")
    }

    /// Removes a host permanently.
    pub fn kill(&mut self, id: u64) {
        self.hosts[id as usize - 1] = None;
    }

    /// Kills a host with a simulated disk, or cuts its power. Returns its directory and storage.
    pub fn die(&mut self, id: u64, power: bool) -> (TempDir, Storage) {
        let disk = &self.disks[id as usize - 1];
        if power {
            disk.power_loss();
        } else {
            disk.kill();
        }
        let One { host, shared, dir, storage, jobs, .. } = self.hosts[id as usize - 1].take().unwrap();
        jobs.clear();
        drop((host, shared));
        storage.lock().open = false;
        self.wires.arrived.lock()[id as usize - 1].clear();
        (dir, storage)
    }

    /// Starts host `id` and its replica in a new directory.
    pub fn start(&mut self, id: u64, start: Start) {
        self.start_on(id, start, TempDir::new().unwrap(), Storage::default());
    }

    /// Kills and restarts host `id`. The closure may modify or replace its storage.
    pub fn restart(&mut self, id: u64, storage: impl FnOnce(Storage) -> Storage) {
        let One { host, shared, dir, storage: was, .. } = self.hosts[id as usize - 1].take().unwrap();
        drop((host, shared));
        was.lock().open = false;
        self.start_on(id, Start::Restart, dir, storage(was));
    }

    /// Starts host `id` and its replica on an existing directory and storage.
    pub fn start_on(&mut self, id: u64, start: Start, dir: TempDir, storage: Storage) {
        let (disk, path): (SharedDisk, &Path) = match self.disks.get(id as usize - 1) {
            Some(disk) => (disk.process(), Path::new("/data")),
            None => (Arc::new(RealDisk), dir.path()),
        };
        let segment_bytes = if self.short { 32 << 10 } else { 4 << 20 };
        let log = SharedLogConfig {
            segment_bytes,
            journal_bytes_max: if self.short { 4 } else { 16 } * segment_bytes,
            key_value: KeyValue::Memory,
            ..SharedLogConfig::new(path, HostId(id))
        };
        let log = SharedLog::open(Arc::clone(&disk), log).expect("opens");
        let mut config = EngineConfig {
            host: HostId(id),
            seed: id << 32 | self.clock.now().0 >> 20,
            snapshot_sends_max: 4,
            log_cache_bytes_max: if self.short { 0 } else { 1 << 20 },
            incarnation: self.clock.now().0,
            ..SingleHost::engine()
        };
        (self.engine)(&mut config);
        let jobs = Arc::new(Jobs::default());
        let notifiers = Notifiers::separate(&config);
        let file = PeerFile::new(Arc::clone(&disk), path);
        let parts = HostParts {
            config,
            clock: Arc::clone(&self.clock) as Arc<dyn Clock>,
            incarnations: Incarnations::begin(file.clone(), log.store, self.clock.now().0, log.place).expect("written"),
            log,
            stores: PeerStores::open(file).expect("readable"),
            snapshots: SnapshotStore::new((self.snapshot_disk)(disk), path.join("snapshots")),
            spawner: Arc::clone(&jobs) as Arc<dyn Spawner>,
            housekeeping: Arc::clone(&jobs) as Arc<dyn Spawner>,
            cold_reads: Arc::clone(&jobs) as Arc<dyn Spawner>,
            transport: Arc::new(Wire { host: HostId(id), wires: Arc::clone(&self.wires) }),
        };
        let host = Host::new(parts, &notifiers);
        let shared = host.starter.start(vec![self.spec(id, start, &storage)]).expect("starts").remove(0);
        let one = One { host, jobs, dir, shared, storage, writer_paused: false, pool_paused: false };
        self.hosts[id as usize - 1] = Some(one);
    }

    fn spec(&self, id: u64, start: Start, storage: &Storage) -> StartSpec {
        let mut config = SingleHost::config(id);
        (self.change)(&mut config);
        match self.in_memory {
            true => spec(config, start, List::default()),
            false => spec(config, start, OnDisk(DiskList::on(storage))),
        }
    }

    /// Stops the replica on host `id`, and restarts it with the clock temporarily set to `at`.
    pub fn restart_replica_at(&mut self, id: u64, at: Time) {
        let storage = Arc::clone(&self.one(id).storage);
        assert!(self.one(id).host.starter.stop(GROUP));
        (0..ROUNDS_MAX).find(|_| {
            self.round();
            self.one(id).host.shared.group(GROUP).is_none()
        });
        storage.lock().open = false;
        let spec = self.spec(id, Start::Restart, &storage);
        let now = self.clock.0.swap(at.0, Ordering::Relaxed);
        let one = self.one(id);
        one.shared = one.host.starter.start(vec![spec]).expect("the replica has stopped").remove(0);
        self.clock.0.store(now, Ordering::Relaxed);
    }

    pub fn one(&mut self, id: u64) -> &mut One {
        self.hosts[id as usize - 1].as_mut().unwrap()
    }

    fn add(&mut self, id: u64) {
        let change = ConfigChange::add_learner(ReplicaId(id), member(id));
        let deadline = self.clock.now().plus_nanos(5000 * MILLI);
        let pending = request_change(&self.one(1).shared, change, deadline);
        self.pass(20);
        outcome(pending).expect("added");
    }

    /// Starts host `id` with a joining replica.
    pub fn join(&mut self, id: u64) {
        self.start(id, Start::Join);
    }

    /// Advances the clock, running one round per millisecond.
    pub fn pass(&mut self, millis: u64) {
        for _ in 0..millis {
            self.clock.0.fetch_add(MILLI, Ordering::Relaxed);
            self.round();
        }
    }

    /// Runs one round of every worker that is not paused.
    pub fn round(&mut self) {
        let now = self.clock.now();
        for (at, one) in self.hosts.iter_mut().enumerate() {
            let Some(one) = one else { continue };
            one.host.poller.run_round(now);
            one.host.steps[0].run_round(now);
            if !one.writer_paused {
                write(one, self.disks.get(at), now);
            }
            one.host.steps[0].run_round(now);
            one.host.applies[0].run_round(now);
            if !one.pool_paused {
                one.jobs.step_all();
            }
        }
    }

    /// Advances one millisecond without running the step worker or log writer of host `id`.
    pub fn pass_without_steps_of(&mut self, id: u64) {
        let mut one = self.hosts[id as usize - 1].take().expect("the host is running");
        self.pass(1);
        let now = self.clock.now();
        one.host.poller.run_round(now);
        one.host.applies[0].run_round(now);
        one.jobs.step_all();
        self.hosts[id as usize - 1] = Some(one);
    }

    /// Runs the step worker of host `id` and then its apply worker, whose results stay queued.
    pub fn pass_without_steps_after_apply_of(&mut self, id: u64) {
        let now = self.clock.now();
        let one = self.one(id);
        for _ in 0..3 {
            one.host.steps[0].run_round(now);
        }
        one.host.applies[0].run_round(now);
    }

    /// Advances time until `done` holds.
    pub fn until(&mut self, what: &str, mut done: impl FnMut(&mut Self) -> bool) {
        for _ in 0..20_000 {
            if done(self) {
                return;
            }
            self.pass(1);
        }
        panic!("timed out waiting for {what}");
    }

    /// Advances time until a request completes.
    pub fn wait<T: std::fmt::Debug + Send + 'static>(&mut self, mut pending: Pending<T>) -> Result<T, RequestError> {
        for _ in 0..20_000 {
            match pending.wait_timeout(Duration::ZERO) {
                Ok(outcome) => return outcome,
                Err(open) => pending = open,
            }
            self.pass(1);
        }
        panic!("the request never completed");
    }

    /// Proposes these values on the first host and waits until they are applied there.
    pub fn put(&mut self, values: std::ops::Range<u64>) {
        self.put_on(1, values);
    }

    /// Proposes these values on a host and waits until they are applied there.
    pub fn put_on(&mut self, id: u64, values: std::ops::Range<u64>) {
        let values: Vec<u64> = values.collect();
        let shared = Arc::clone(&self.one(id).shared);
        for values in values.chunks(100) {
            let (each, deadline) = (values.iter().copied(), self.clock.now().plus_nanos(10_000 * MILLI));
            drop(match self.in_memory {
                true => submit::<List>(&shared, each, deadline),
                false => submit::<OnDisk<DiskList>>(&shared, each, deadline),
            });
            self.until("applied values", |three| three.state(id).last() == values.last());
        }
    }

    /// Saves a snapshot on host `id`, which by default also compacts its log.
    pub fn save(&mut self, id: u64) -> Result<Index, RequestError> {
        let asked = self.one(id).shared.enqueue_snapshot(SnapshotOptions::default(), Time(u64::MAX))?;
        self.pass(20);
        match asked.wait_timeout(Duration::ZERO).expect("resolved")? {
            SnapshotOutcome::Saved { index } => Ok(index),
            other => panic!("{other:?}"),
        }
    }

    /// Compacts the log of host `id` up to its newest snapshot.
    pub fn compact(&mut self, id: u64) {
        let deadline = self.clock.now().plus_nanos(1000 * MILLI);
        let compact = |reply| AdminRequest::Log(LogRequest::Compact(None, reply));
        let _asked: Pending<Compacted> = self.one(id).shared.request(deadline, compact).unwrap();
        self.pass(50);
    }

    /// Corrupts a snapshot of host `id`.
    pub fn damage_snapshot(&mut self, id: u64, index: Index) {
        let file = format!("snapshots/{GROUP}/{id}/snapshot-{index}/snapshot.bin");
        damage_file(&self.one(id).dir.path().join(file));
    }

    /// Reads the files of a snapshot of host `id`, and returns a function that writes them back.
    pub fn copy_snapshot(&mut self, id: u64, index: Index) -> impl FnOnce() + use<> {
        let dir = self.one(id).dir.path().join(format!("snapshots/{GROUP}/{id}/snapshot-{index}"));
        let files = std::fs::read_dir(&dir).unwrap().map(|file| file.unwrap().path());
        let files: Vec<_> = files.map(|path| (std::fs::read(&path).unwrap(), path)).collect();
        move || {
            std::fs::create_dir(dir).unwrap();
            files.iter().for_each(|(bytes, path)| std::fs::write(path, bytes).unwrap());
        }
    }

    /// The values in a host's on-disk storage.
    pub fn values(&mut self, id: u64) -> Vec<u64> {
        self.one(id).storage.lock().values.clone()
    }

    /// The values in a host's state machine, of either kind.
    pub fn state(&mut self, id: u64) -> Vec<u64> {
        if !self.in_memory {
            return self.values(id);
        }
        let mut reads = Reads::<List>::new();
        let pending = reads.add(());
        self.one(id).shared.lookup(None, Box::new(reads));
        pending.wait_timeout(Duration::ZERO).expect("answered").unwrap_or_default()
    }

    /// Waits until a host has these values.
    pub fn until_values(&mut self, id: u64, values: std::ops::Range<u64>) {
        let values: Vec<u64> = values.collect();
        self.until("equal values", |three| three.state(id) == values);
        self.check();
    }

    /// Asserts that no host has had a failure or an invariant violation.
    pub fn check(&self) {
        for one in self.hosts.iter().flatten() {
            let counters = &one.host.shared.counters;
            let (failures, violations) =
                (counters.machine_failures.load(Ordering::Relaxed), counters.violations.load(Ordering::Relaxed));
            assert_eq!((failures, violations), (0, 0), "host {}", one.host.shared.config.host);
            assert_eq!(one.host.shared.lifecycle.failure(), None, "host {}", one.host.shared.config.host);
        }
    }

    /// The index of the newest snapshot that a host has recorded.
    pub fn recorded(&mut self, id: u64) -> Index {
        self.one(id).shared.published.snapshot()
    }

    pub fn start_index(&mut self, id: u64) -> Index {
        self.one(id).shared.published.start()
    }

    /// The indexes of the snapshots on a host's disk.
    pub fn files(&mut self, id: u64) -> Vec<Index> {
        self.one(id).host.snapshots.store().list(GROUP, ReplicaId(id)).unwrap()
    }
}
