//! The safeguards of saving snapshots and compacting the log. Each test fails if its safeguard is removed.

use crate::disk_list::DiskList;
use crate::fixtures::submit;
use crate::list::List;
use crate::single_host::{GROUP, MILLI, SingleHost, outcome, voters};
use crate::three_hosts::{ThreeHosts, write};
use longboat_engine::{
    AdminRequest, EntryLimits, GroupShared, LogHold, LogPin, LogRequest, ReplicaConfig, Reply, SnapshotOptions,
    SnapshotOutcome, Start, Worker,
};
use longboat_io::{Clock, RealDisk, SharedDisk};
use longboat_raft::{GroupId, HostId, Index, ReplicaId};
use longboat_rsm::snapshot::{Compression, verify_export};
use longboat_rsm::{OnDisk, Pending, Reads, RequestError, SnapshotRefusal};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tempfile::TempDir;

/// A host that leads a single-voter group.
pub struct SoleLeader {
    pub dir: Option<TempDir>,
    pub single: SingleHost,
    pub shared: Arc<GroupShared>,
    pub fails: Arc<AtomicBool>,
}

impl SoleLeader {
    pub fn new(change: impl FnOnce(&mut ReplicaConfig)) -> Self {
        let dir = TempDir::new().unwrap();
        let led = Self::on(SingleHost::open(dir.path()), voters(1), change);
        assert_eq!(led.shared.leader().map(|l| l.1), Some(ReplicaId(1)));
        Self { dir: Some(dir), ..led }
    }

    /// Starts or restarts the group on a newly opened host.
    pub fn on(mut single: SingleHost, start: Start, change: impl FnOnce(&mut ReplicaConfig)) -> Self {
        let mut config = SingleHost::config(1);
        change(&mut config);
        let fails = Arc::<AtomicBool>::default();
        let list = List { fails: Arc::clone(&fails), ..List::default() };
        let shared = single.start_machine(config, start, list);
        single.pass_with_jobs(3, 2);
        single.pass(300);
        Self { dir: None, single, shared, fails }
    }

    /// Proposes these values, one entry each, and waits until they are applied.
    pub fn put(&mut self, values: std::ops::Range<u64>) {
        drop(submit::<List>(&self.shared, values, self.single.after(1000)));
        self.single.pass(5);
    }

    pub fn ask(&self, options: SnapshotOptions) -> Result<Pending<SnapshotOutcome>, RequestError> {
        self.shared.enqueue_snapshot(options, longboat_raft::Time(u64::MAX))
    }

    /// Runs the workers and jobs long enough to finish pending work.
    pub fn settle(&mut self) {
        self.single.pass_with_jobs(5, 2);
        self.single.pass(2);
    }

    /// Requests a snapshot and returns the outcome.
    pub fn snapshot(&mut self, options: SnapshotOptions) -> Result<SnapshotOutcome, RequestError> {
        let pending = self.ask(options)?;
        self.settle();
        outcome(pending)
    }

    /// Submits a log request and returns the outcome.
    pub fn log<T: std::fmt::Debug + Send + 'static>(
        &mut self,
        make: impl FnOnce(Reply<T>) -> LogRequest,
    ) -> Result<T, RequestError> {
        let deadline = self.single.clock.now().plus_nanos(10_000 * MILLI);
        let pending = self.shared.request(deadline, |reply| AdminRequest::Log(make(reply)))?;
        self.settle();
        outcome(pending)
    }

    pub fn saved(&mut self) -> Index {
        match self.snapshot(SnapshotOptions::default()) {
            Ok(SnapshotOutcome::Saved { index }) => index,
            other => panic!("{other:?}"),
        }
    }

    /// The state machine's values.
    pub fn values(&self) -> Vec<u64> {
        let machine = self.shared.machine.lock();
        let mut reads = Reads::<List>::new();
        let pending = reads.add(());
        machine.lookup(Box::new(reads));
        outcome(pending).unwrap()
    }

    pub fn applied(&self) -> Index {
        self.shared.published.applied()
    }

    /// The index before the first retained entry.
    pub fn start(&self) -> Index {
        self.shared.published.start()
    }

    /// The indexes of the snapshots on disk.
    pub fn files(&self) -> Vec<Index> {
        self.single.host.snapshots.store().list(GROUP, ReplicaId(1)).unwrap()
    }

    /// Drops the host without a clean shutdown, then reopens it and restarts the group.
    pub fn restart(self, change: impl FnOnce(&mut ReplicaConfig)) -> Self {
        let Self { dir, single, shared, .. } = self;
        drop((single, shared));
        let single = SingleHost::open(dir.as_ref().unwrap().path());
        Self { dir, ..Self::on(single, Start::Restart, change) }
    }
}

#[test]
fn a_second_request_is_busy_while_one_waits() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    let first = led.ask(SnapshotOptions::default()).unwrap();
    assert_eq!(led.ask(SnapshotOptions::default()).map(drop), Err(RequestError::Busy));
    led.settle();
    assert!(matches!(outcome(first), Ok(SnapshotOutcome::Saved { .. })), "the first request must succeed");
}

#[test]
fn witness_refuses_snapshot_requests() {
    let single = SingleHost::temporary();
    let config = ReplicaConfig { witness: true, ..SingleHost::config(2) };
    let shared = single.start_machine(config, Start::Join, List::default());
    let refused = shared.enqueue_snapshot(SnapshotOptions::default(), longboat_raft::Time(u64::MAX)).map(drop);
    assert_eq!(refused, Err(RequestError::SnapshotRefused(SnapshotRefusal::Witness)));
}

#[test]
fn request_without_new_entries_is_ignored() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    led.saved();
    assert_eq!(led.snapshot(SnapshotOptions::default()), Ok(SnapshotOutcome::Ignored));
    led.put(3..4);
    led.saved();
}

#[test]
fn a_request_after_a_failed_save_is_not_ignored() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    led.fails.store(true, Ordering::Relaxed);
    let failed = led.snapshot(SnapshotOptions::default());
    assert!(matches!(&failed, Err(RequestError::Snapshot(text)) if text.contains("told to fail")), "{failed:?}");
    assert!(led.saved() >= Index(3));
}

#[test]
fn export_is_written_even_without_new_entries() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    let index = led.saved();
    let target = TempDir::new().unwrap();
    match led.snapshot(SnapshotOptions::export_to(target.path())) {
        Ok(SnapshotOutcome::Exported { index: of, dir }) => {
            let disk: SharedDisk = Arc::new(RealDisk);
            assert_eq!((of, verify_export(&disk, &dir).unwrap().meta.pos.index), (index, index));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn export_changes_neither_the_snapshot_record_nor_the_log() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    let target = TempDir::new().unwrap();
    let exported = led.snapshot(SnapshotOptions::export_to(target.path()));
    assert!(matches!(exported, Ok(SnapshotOutcome::Exported { .. })), "{exported:?}");
    assert_eq!((led.start(), led.files()), (Index::ZERO, Vec::new()));
    let index = led.saved();
    assert_eq!((led.start(), led.files()), (index, vec![index]), "the export must not count as a saved snapshot");
}

#[test]
fn log_shorter_than_the_overhead_is_not_compacted() {
    let mut led = SoleLeader::new(|config| config.compaction_overhead = 100);
    led.put(0..3);
    led.saved();
    assert_eq!(led.start(), Index::ZERO);
    led.put(3..200);
    let index = led.saved();
    assert_eq!(led.start(), Index(index.0 - 100));
}

#[test]
fn log_is_not_compacted_past_its_snapshot() {
    let mut led = SoleLeader::new(|config| config.compaction_overhead = 100);
    led.put(0..10);
    let (asked, index) = (Index(1000), led.applied());
    let refused = Err(RequestError::SnapshotRefused(SnapshotRefusal::CompactionIndex { asked, index }));
    assert_eq!(led.snapshot(SnapshotOptions::default().with_compaction_index(asked)), refused);
    let taken = led.snapshot(SnapshotOptions::default().with_compaction_index(Index(5)));
    assert_eq!((taken, led.start()), (Ok(SnapshotOutcome::Saved { index }), Index(5)));
    led.put(10..12);
    let index = led.applied();
    let taken = led.snapshot(SnapshotOptions::default().with_compaction_overhead(1));
    assert_eq!((taken, led.start()), (Ok(SnapshotOutcome::Saved { index }), Index(index.0 - 1)));
}

#[test]
fn pinned_log_stays_until_its_lease_ends() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..20);
    let lease = led.single.clock.now().plus_nanos(1_000 * MILLI);
    let pin: LogPin = led.log(|reply| LogRequest::Pin(Index(7), lease, reply)).unwrap();
    let index = led.saved();
    assert_eq!(led.start(), Index(6), "pinned entries were compacted");
    let read = led.log(|reply| LogRequest::Query(Index(7)..Index(10), EntryLimits::default(), reply)).unwrap();
    assert_eq!(read.entries.iter().map(|e| e.index.0).collect::<Vec<_>>(), [7, 8, 9]);
    let info = led.log(LogRequest::Info).unwrap();
    assert_eq!((info.held_by, info.pins[0].0), (LogHold::Pinned { index: Index(7) }, Index(7)));
    let done = led.log(|reply| LogRequest::Compact(None, reply)).unwrap();
    assert_eq!((done.through, done.held_by), (Index(6), LogHold::Pinned { index: Index(7) }));
    // When the lease expires, the pinned entries are compacted.
    led.single.pass(1_100);
    assert_eq!(led.start(), index);
    let gone = led.log(|reply| LogRequest::Pin(Index(7), lease, reply)).map(drop);
    assert_eq!(gone, Err(RequestError::LogRange { first: index.next(), last: index }));
    drop(pin);
}

/// Corrupts a snapshot's file.
fn damage(led: &SoleLeader, index: Index) {
    let dir = led.dir.as_ref().unwrap().path().join(format!("snapshots/{GROUP}/1/snapshot-{index}"));
    crate::single_host::damage_file(&dir.join("snapshot.bin"));
}

fn two_kept(config: &mut ReplicaConfig) {
    config.snapshot_compression = Compression::Lz4;
    config.snapshots_kept = 2;
}

#[test]
fn the_log_reaches_back_to_the_oldest_snapshot_that_is_kept() {
    let mut led = SoleLeader::new(two_kept);
    led.put(0..10);
    let first = led.saved();
    assert_eq!(led.start(), first);
    led.put(10..20);
    let second = led.saved();
    assert_eq!((led.start(), led.files()), (first, vec![first, second]));
    assert_eq!(led.log(LogRequest::Info).unwrap().held_by, LogHold::OlderSnapshot { index: first });
    led.put(20..30);
    let third = led.saved();
    assert_eq!((led.start(), led.files()), (second, vec![second, third]));
    let led = led.restart(two_kept);
    assert_eq!((led.start(), led.files()), (second, vec![second, third]));
    assert_eq!(led.values(), (0..30).collect::<Vec<_>>());
}

#[test]
fn an_older_snapshot_is_brought_up_to_date_by_the_log() {
    let mut led = SoleLeader::new(two_kept);
    led.put(0..10);
    let first = led.saved();
    led.put(10..20);
    let second = led.saved();
    led.put(20..25);
    damage(&led, second);
    let mut led = led.restart(two_kept);
    led.settle();
    assert_eq!(led.values(), (0..25).collect::<Vec<_>>());
    let broken = format!("snapshots/{GROUP}/1/snapshot-{second}.broken");
    assert!(led.dir.as_ref().unwrap().path().join(broken).exists());
    // The corrupt snapshot was the recorded snapshot, so a replacement is saved automatically.
    let files = led.files();
    assert!(files.len() == 2 && files[0] == first && files[1] >= second, "{files:?}");
    let led = led.restart(two_kept);
    assert_eq!(led.values(), (0..25).collect::<Vec<_>>());
}

#[test]
fn machine_without_state_is_not_called() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..10);
    let index = led.saved();
    led.put(10..20);
    damage(&led, index);
    let mut led = led.restart(|_| {});
    // The only voter has no peer to recover from, and must not continue without its lost state.
    led.single.pass(2_000);
    assert_eq!((led.applied(), led.shared.leader()), (Index::ZERO, None));
    let mut reads = Reads::<List>::new();
    let pending = reads.add(());
    led.shared.lookup(None, Box::new(reads));
    assert_eq!(outcome(pending), Err(RequestError::StateLost));
    assert_eq!(led.snapshot(SnapshotOptions::default()), Err(RequestError::StateLost));
}

#[test]
fn snapshots_that_free_most_are_saved_first_and_one_by_one() {
    let mut single = SingleHost::temporary();
    let config = |group| ReplicaConfig { snapshot_entries: 10, ..SingleHost::config_of(group) };
    let groups = [1, 2, 3].map(|group| single.start_machine(config(group), voters(1), List::default()));
    single.pass(300);
    // Group 1's snapshot is due first. Of the others, group 3 would free more log.
    for (shared, count) in groups.iter().zip([20u64, 40, 80]) {
        drop(submit::<List>(shared, 0..count, single.after(10_000)));
        single.pass(5);
    }
    let saved = |single: &SingleHost| -> Vec<u64> {
        let list = |group| single.host.snapshots.store().list(GroupId(group), ReplicaId(1)).unwrap();
        (1..=3).filter(|&group| !list(group).is_empty()).collect()
    };
    assert_eq!(single.host.snapshots.save_permits.running(), 1);
    for expected in [&[1][..], &[1, 3], &[1, 2, 3]] {
        single.run_jobs();
        assert_eq!(saved(&single), expected);
        single.pass(3);
    }
    assert_eq!(single.host.snapshots.save_permits.running(), 0);
}

#[test]
fn an_aborted_save_leaves_nothing() {
    let mut led = SoleLeader::new(|_| {});
    led.put(0..3);
    // Abort the save while it is queued, at the apply worker, and in the pool.
    for rounds in [0, 1, 2] {
        let pending = led.ask(SnapshotOptions::default()).unwrap();
        if rounds > 0 {
            led.single.step();
        }
        if rounds > 1 {
            led.single.pass(2);
        }
        assert!(led.shared.abort_snapshots());
        led.settle();
        assert_eq!(outcome(pending), Err(RequestError::SnapshotAborted), "after {rounds} rounds");
        assert_eq!((led.start(), led.files()), (Index::ZERO, Vec::new()));
    }
    assert!(!led.shared.abort_snapshots(), "no save must be left to abort");
    led.saved();
}

#[test]
fn a_leader_is_woken_when_its_entries_are_durable() {
    let mut led = SoleLeader::new(|_| {});
    drop(submit::<List>(&led.shared, [7], led.single.after(1000)));
    led.single.step();
    let notifier = Arc::clone(&led.single.host.shared.mailboxes.step(0).notifier);
    notifier.take();
    led.single.write();
    assert!(notifier.take(), "the leader was not woken, although its write completes the quorum");
}

#[test]
fn a_leader_is_woken_for_its_disk_when_followers_were_faster() {
    let mut three = ThreeHosts::voters();
    let leader = three.leader();
    let notifier = Arc::clone(&three.one(leader).host.shared.mailboxes.step(0).notifier);
    let propose = |three: &mut ThreeHosts, value: u64| {
        let deadline = three.clock.now().plus_nanos(1_000 * MILLI);
        drop(submit::<OnDisk<DiskList>>(&three.one(leader).shared, [value], deadline));
    };
    // The leader's write completes before any follower responds, so there is no quorum yet.
    propose(&mut three, 1);
    let now = three.clock.now();
    three.one(leader).host.steps[0].run_round(now);
    notifier.take();
    write(three.one(leader), None, now);
    assert!(!notifier.take(), "the leader was woken, although its write alone commits nothing");
    three.until("the value", |three| three.values(leader) == [1]);
    // One follower acknowledges before the leader's write completes, and the other's responses are dropped.
    let muted = HostId(leader % 3 + 1);
    three.wires.filter(move |frame| (frame.from != muted).then_some(frame));
    three.one(leader).writer_paused = true;
    propose(&mut three, 2);
    for _ in 0..4 {
        three.round();
    }
    notifier.take();
    let now = three.clock.now();
    write(three.one(leader), None, now);
    assert!(notifier.take(), "the leader was not woken, although its write completes the quorum");
    three.one(leader).writer_paused = false;
    three.until("both values", |three| three.values(leader) == [1, 2]);
    three.check();
}
