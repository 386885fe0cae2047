//! State machines that stall in the snapshot pool. The work of the other threads runs inside the stalled call, so the
//! tests do not depend on timing.

use crate::count::Count;
use crate::fixtures::{NEVER, submit};
use crate::single_host::{Jobs, MILLI, SingleHost, outcome, replica_events, voters};
use longboat_engine::{GroupShared, ReplicaConfig, ReplicaEvent, SnapshotOptions, StalledMachine};
use longboat_io::{Clock, Replaced};
use longboat_raft::{GroupId, Index, ReplicaId, Time};
use longboat_rsm::{RequestError, SnapshotRefusal};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs inside a save, before each part, and inside a recovery.
type Hook = Box<dyn FnMut() + Send>;
/// Holds a state machine's hook.
type HookSlot = Arc<Mutex<Option<Hook>>>;

/// A counter that calls the hook in the returned slot while saving and recovering.
fn hooked() -> (Count<u64>, HookSlot) {
    let (mut machine, slot) = (Count::new(drop), HookSlot::default());
    let shared = Arc::clone(&slot);
    machine.on_snapshot = Box::new(move || {
        let mut hook = shared.lock().take();
        hook.iter_mut().for_each(|hook| hook());
        *shared.lock() = hook;
    });
    (machine, slot)
}

/// A host with one save permit, and two groups that snapshot every ten entries.
struct Fixture {
    single: Mutex<SingleHost>,
    jobs: Arc<Jobs>,
    groups: [(Arc<GroupShared>, HookSlot); 2],
}

impl Fixture {
    fn new() -> Arc<Self> {
        let mut single = SingleHost::temporary();
        single.host.shared.events.listen();
        let groups = [1, 2].map(|group| {
            let config = ReplicaConfig { group: GroupId(group), snapshot_entries: 10, ..SingleHost::config(1) };
            let (machine, hook) = hooked();
            (single.start_machine(config, voters(1), machine), hook)
        });
        single.pass(300);
        let jobs = single.jobs();
        Arc::new(Self { single: Mutex::new(single), jobs, groups })
    }

    /// Applies `count` entries in the group at this position.
    fn put(&self, group: usize, count: u64) {
        drop(submit::<Count<u64>>(&self.groups[group].0, 0..count, NEVER));
        self.single.lock().pass(5);
    }

    /// Runs the workers, and all jobs except one that is currently in a step.
    fn settle(&self) {
        for _ in 0..20 {
            self.single.lock().pass(2);
            self.jobs.step_all();
        }
        self.single.lock().pass(2);
    }

    fn hook(self: &Arc<Self>, group: usize, mut hook: impl FnMut(&Arc<Self>) + Send + 'static) {
        let fixture = Arc::downgrade(self);
        *self.groups[group].1.lock() = Some(Box::new(move || hook(&fixture.upgrade().expect("the fixture is alive"))));
    }

    /// Advances the clock and checks for stalls. Returns each stalled group and whether it is isolated.
    fn check_stalls(&self, after_millis: u64) -> Vec<(u64, bool)> {
        let single = self.single.lock();
        single.clock.0.fetch_add(after_millis * MILLI, Ordering::Relaxed);
        single.host.snapshots.check_stalls(single.clock.now());
        let stalled = single.host.shared.snapshot_stalls.list();
        assert!(stalled.iter().all(|s| s.in_snapshot));
        stalled.iter().map(|s: &StalledMachine| (s.group.0, s.isolated)).collect()
    }

    fn saved(&self, group: usize) -> Vec<Index> {
        let shared = &self.groups[group].0;
        self.single.lock().host.snapshots.store().list(shared.group, ReplicaId(1)).unwrap()
    }

    fn log_begins_at(&self, group: usize) -> u64 {
        self.groups[group].0.published.start().0
    }

    fn running(&self) -> usize {
        self.single.lock().host.snapshots.save_permits.running()
    }

    /// The stall and resume events reported so far.
    fn reported(&self) -> Vec<(u64, ReplicaEvent)> {
        replica_events(&self.single.lock().host.shared)
            .map(|(group, what)| (group.0, what))
            .filter(|(_, e)| matches!(e, ReplicaEvent::SnapshotStalled { .. } | ReplicaEvent::SnapshotResumed))
            .collect()
    }
}

#[test]
fn stalled_save_releases_its_permit() {
    let fixture = Fixture::new();
    fixture.put(0, 20);
    fixture.put(1, 20);
    assert_eq!(fixture.running(), 1, "the second save must wait for the permit");
    let mut has_stalled = false;
    fixture.hook(0, move |fixture| {
        if std::mem::replace(&mut has_stalled, true) {
            return;
        }
        fixture.settle();
        assert_eq!(
            (fixture.check_stalls(0), fixture.check_stalls(4999)),
            (vec![], vec![]),
            "reported before the stall timeout"
        );
        assert_eq!(fixture.check_stalls(1), [], "reported although the pool says that the step has ended");
        fixture.jobs.replaces(Replaced::NoSpare);
        assert_eq!(fixture.check_stalls(0), [(1, false)]);
        fixture.jobs.replaces(Replaced::Yes);
        assert_eq!(fixture.check_stalls(0), [(1, true)], "the save must be isolated once a spare is free");
        assert_eq!(fixture.check_stalls(0), [(1, true)]);
        fixture.settle();
        assert_eq!(fixture.saved(1).len(), 1, "the second group must get the permit");
        assert!(fixture.log_begins_at(1) >= 20, "the second group's log must be compacted");
        fixture.put(1, 20);
        fixture.settle();
        assert!(fixture.log_begins_at(1) >= 40, "the second group must keep saving and compacting");
        assert_eq!((fixture.saved(0), fixture.running()), (vec![], 0));
    });
    fixture.settle();
    assert!(fixture.log_begins_at(0) >= 20, "the stalled save must complete when it resumes");
    assert_eq!((fixture.check_stalls(0), fixture.running()), (vec![], 0), "the permit must be released exactly once");
    let stalled = |isolated| (1, ReplicaEvent::SnapshotStalled { isolated });
    assert_eq!(fixture.reported(), [stalled(false), stalled(true), (1, ReplicaEvent::SnapshotResumed)]);
}

#[test]
fn slow_save_that_makes_progress_is_not_stalled() {
    let fixture = Fixture::new();
    fixture.jobs.replaces(Replaced::Yes);
    fixture.hook(0, |fixture| {
        for _ in 0..3 {
            assert_eq!(fixture.check_stalls(2400), []);
        }
    });
    fixture.put(0, 20);
    fixture.settle();
    assert_eq!(fixture.saved(0).len(), 1);
    assert_eq!(fixture.reported(), []);
}

#[test]
fn resumed_save_can_stall_again() {
    let fixture = Fixture::new();
    fixture.jobs.replaces(Replaced::Yes);
    fixture.hook(0, |fixture| {
        assert_eq!(fixture.check_stalls(1), [], "reported although the save has made progress");
        assert_eq!(fixture.check_stalls(5000), [(1, true)]);
    });
    fixture.put(0, 20);
    fixture.settle();
    let once = [(1, ReplicaEvent::SnapshotStalled { isolated: true }), (1, ReplicaEvent::SnapshotResumed)];
    assert_eq!(fixture.reported(), [&once[..], &once[..], &once[..]].concat());
}

#[test]
fn no_save_starts_while_all_pool_threads_are_stalled() {
    let fixture = Fixture::new();
    fixture.jobs.is_stuck(true);
    fixture.put(0, 20);
    fixture.put(1, 20);
    assert_eq!(fixture.running(), 0, "due saves must wait while the pool is stalled");
    let ask = |options| fixture.groups[0].0.enqueue_snapshot(options, Time(u64::MAX)).unwrap();
    let (saved, exported) =
        (ask(SnapshotOptions::default()), SnapshotOptions::export_to(std::env::temp_dir().join("nowhere")));
    fixture.single.lock().pass(2);
    let refused = Err(RequestError::SnapshotRefused(SnapshotRefusal::PoolStalled));
    assert_eq!(outcome(saved), refused);
    let exported = ask(exported);
    fixture.single.lock().pass(2);
    assert_eq!(outcome(exported), refused);
    assert_eq!(fixture.check_stalls(1), []);
    fixture.settle();
    assert_eq!(fixture.saved(0), [], "a save ran in a stalled pool");
    fixture.jobs.is_stuck(false);
    assert_eq!(fixture.check_stalls(1), []);
    fixture.settle();
    assert_eq!((fixture.saved(0).len(), fixture.saved(1).len()), (1, 1), "both saves must run once the pool resumes");
    assert_eq!(fixture.running(), 0);
}

#[test]
fn stalled_recovery_is_reported_and_continues() {
    let fixture = Fixture::new();
    fixture.jobs.replaces(Replaced::Yes);
    fixture.put(0, 20);
    fixture.settle();
    assert_eq!(fixture.saved(0).len(), 1);
    assert!(fixture.single.lock().host.starter.stop(GroupId(1)));
    fixture.single.lock().pass(5);
    let (machine, hook) = hooked();
    let within = Arc::downgrade(&fixture);
    *hook.lock() = Some(Box::new(move || {
        let fixture = within.upgrade().expect("the fixture is alive");
        assert_eq!((fixture.check_stalls(0), fixture.check_stalls(5000)), (vec![], vec![(1, true)]));
    }));
    let config = SingleHost::config_of(1);
    let again = fixture.single.lock().start_machine(config, longboat_engine::Start::Restart, machine);
    fixture.settle();
    fixture.single.lock().pass(300);
    assert!(again.leader().is_some(), "the replica must finish its recovery");
    assert_eq!(fixture.reported().len(), 2);
}
