//! A stalled state machine call keeps its thread, but blocks no other group. The work of the other threads runs inside
//! the stalled call, so the tests do not depend on timing.

use crate::count::Count;
use crate::fixtures::{NEVER, request_snapshot, submit};
use crate::single_host::{GROUP, MILLI, SingleHost, replica_events, voters};
use longboat_engine::apply::ApplyWorker;
use longboat_engine::state::stalls::StallWatch;
use longboat_engine::{GroupShared, ReplicaEvent, SnapshotOutcome, Start, Worker};
use longboat_io::Clock;
use longboat_raft::{GroupId, Time};
use parking_lot::Mutex;
use std::sync::Arc;
use std::sync::atomic::Ordering;

type Hook = Box<dyn FnOnce() + Send>;

/// The values that a state machine has applied, and the hook that its next `apply` runs.
#[derive(Default)]
struct Hooked {
    values: Mutex<Vec<u64>>,
    hook: Mutex<Option<Hook>>,
}

impl Hooked {
    fn machine(self: &Arc<Self>) -> Count<u64> {
        let hooked = Arc::clone(self);
        Count::new(move |value| {
            if let Some(hook) = hooked.hook.lock().take() {
                hook();
            }
            hooked.values.lock().push(value);
        })
    }
}

/// One group of the fixture.
struct Member {
    shared: Arc<GroupShared>,
    hooked: Arc<Hooked>,
}

/// A host whose groups share one apply worker.
struct Fixture {
    single: Mutex<SingleHost>,
    members: Vec<Member>,
    watch: Mutex<StallWatch>,
}

impl Fixture {
    fn new(groups: u64) -> Arc<Self> {
        let mut single = SingleHost::temporary();
        single.host.shared.events.listen();
        let start = |g: u64| {
            let hooked = Arc::<Hooked>::default();
            Member { shared: single.start_machine(SingleHost::config_of(g), voters(1), hooked.machine()), hooked }
        };
        let members: Vec<_> = (1..=groups).map(start).collect();
        single.pass(500);
        assert!(members.iter().all(|m| m.shared.leader().is_some()), "every group must have a leader");
        let watch = Mutex::new(StallWatch::new(&single.host.shared));
        Arc::new(Self { single: Mutex::new(single), members, watch })
    }

    /// The host's original apply worker.
    fn first(&self) -> ApplyWorker {
        let single = self.single.lock();
        ApplyWorker::new(0, Arc::clone(&single.host.shared), Arc::clone(&single.host.snapshots))
    }

    fn now(&self) -> Time {
        self.single.lock().clock.now()
    }

    fn later(&self, millis: u64) {
        self.single.lock().clock.0.fetch_add(millis * MILLI, Ordering::Relaxed);
    }

    /// Proposes and commits a value in the groups at these positions, without applying it.
    fn put(&self, groups: impl IntoIterator<Item = usize>, value: u64) {
        groups.into_iter().for_each(|group| drop(submit::<Count<u64>>(&self.members[group].shared, [value], NEVER)));
        self.commit();
    }

    fn commit(&self) {
        let mut single = self.single.lock();
        for _ in 0..2 {
            single.step();
            single.write();
        }
        single.step();
    }

    fn values(&self, group: usize) -> Vec<u64> {
        self.members[group].hooked.values.lock().clone()
    }

    /// Makes the group's next `apply` run `hook`.
    fn hook(self: &Arc<Self>, group: usize, hook: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let fixture = Arc::downgrade(self);
        let hook = move || hook(&fixture.upgrade().expect("the fixture is alive"));
        *self.members[group].hooked.hook.lock() = Some(Box::new(hook));
    }

    /// Checks for a stall, and returns the spare worker that takes over, if any.
    fn spare(&self) -> Option<ApplyWorker> {
        let stalled = self.watch.lock().look(self.now());
        let [(at, stalled)] = stalled[..] else { return None };
        self.first().replacing(at, &stalled)
    }

    /// Like [`Fixture::spare`], after the stall timeout has elapsed.
    fn spare_after_timeout(&self) -> Option<ApplyWorker> {
        assert!(self.spare().is_none(), "replaced a call that has only just started");
        self.later(1000);
        self.spare()
    }

    fn stalled(&self) -> Vec<(GroupId, bool)> {
        self.single.lock().host.shared.stalls.list().iter().map(|s| (s.group, s.isolated)).collect()
    }

    /// The stall and resume events reported so far.
    fn reported(&self) -> Vec<(GroupId, ReplicaEvent)> {
        replica_events(&self.single.lock().host.shared)
            .filter(|(_, e)| matches!(e, ReplicaEvent::MachineStalled { .. } | ReplicaEvent::MachineResumed))
            .collect()
    }
}

#[test]
fn stalled_call_blocks_only_its_own_group() {
    let fixture = Fixture::new(3);
    let mut worker = fixture.first();
    let spare: Arc<Mutex<Option<ApplyWorker>>> = Arc::default();
    let seen = Arc::new(Mutex::new(Vec::new()));
    let (kept, reported) = (Arc::clone(&spare), Arc::clone(&seen));
    fixture.hook(0, move |fixture| {
        assert!(fixture.spare().is_none(), "replaced a call when it was first observed");
        fixture.later(999);
        assert!(fixture.spare().is_none(), "replaced a call before the stall timeout");
        fixture.later(1);
        let mut next = fixture.spare().expect("a spare is available");
        let in_use = fixture.single.lock().host.shared.mailboxes.apply(0).in_use();
        assert!(in_use.iter().any(|u| u.0 == GROUP), "the stalled call must still own its group");
        next.run_round(fixture.now());
        reported.lock().push((fixture.values(0), fixture.values(1), fixture.values(2)));
        fixture.put(0..3, 2);
        next.run_round(fixture.now());
        reported.lock().push((fixture.values(0), fixture.values(1), fixture.values(2)));
        assert_eq!(fixture.stalled(), [(GROUP, true)]);
        *kept.lock() = Some(next);
    });
    fixture.put(0..3, 1);
    worker.run_round(fixture.now());
    assert_eq!(
        *seen.lock(),
        [(vec![], vec![1], vec![1]), (vec![], vec![1, 2], vec![1, 2])],
        "the other groups must keep applying"
    );
    assert_eq!(fixture.values(0), [1, 2], "the group must resume in order when its call returns");
    assert_eq!(fixture.stalled(), []);
    let mut next = spare.lock().take().expect("the spare took over");
    fixture.put(0..3, 3);
    next.run_round(fixture.now());
    for group in 0..3 {
        assert_eq!(fixture.values(group), [1, 2, 3]);
    }
    let reported = fixture.reported();
    assert_eq!(reported[0], (GROUP, ReplicaEvent::MachineStalled { isolated: true }));
    assert_eq!(reported[1..], [(GROUP, ReplicaEvent::MachineResumed)]);
}

#[test]
fn a_worker_that_was_replaced_does_nothing_more() {
    let fixture = Fixture::new(2);
    let mut worker = fixture.first();
    let spare: Arc<Mutex<Option<ApplyWorker>>> = Arc::default();
    let kept = Arc::clone(&spare);
    fixture.hook(0, move |fixture| *kept.lock() = fixture.spare_after_timeout());
    fixture.put(0..2, 1);
    worker.run_round(fixture.now());
    assert!(worker.is_replaced());
    assert_eq!(
        (fixture.values(0), fixture.values(1)),
        (vec![1], vec![]),
        "the replaced worker started another group's task"
    );
    worker.run_round(fixture.now());
    assert_eq!(fixture.values(1), []);
    spare.lock().as_mut().expect("the spare took over").run_round(fixture.now());
    assert_eq!(fixture.values(1), [1]);
}

/// Runs rounds as the worker's thread does, because a round may end at its time limit with work left.
fn rounds(worker: &mut ApplyWorker, fixture: &Fixture) {
    while worker.run_round(fixture.now()).again {}
}

/// Five groups stall in turn, each on the spare that replaced the previous worker.
#[test]
fn fifth_stall_blocks_other_groups_and_is_reported() {
    fn stall(fixture: &Arc<Fixture>, group: usize, last: Arc<Mutex<Vec<ApplyWorker>>>) {
        fixture.hook(group, move |fixture| match fixture.spare_after_timeout() {
            Some(mut spare) => {
                assert!(group < 4);
                stall(fixture, group + 1, Arc::clone(&last));
                rounds(&mut spare, fixture);
                last.lock().push(spare);
            }
            None => {
                assert_eq!(group, 4, "expected exactly four spares");
                let five: Vec<_> = (1..=5).map(|g| (GroupId(g), g < 5)).collect();
                assert_eq!(fixture.stalled(), five);
            }
        });
    }
    let fixture = Fixture::new(6);
    let spares: Arc<Mutex<Vec<ApplyWorker>>> = Arc::default();
    stall(&fixture, 0, Arc::clone(&spares));
    fixture.put(0..6, 1);
    let mut worker = fixture.first();
    rounds(&mut worker, &fixture);
    assert!((0..6).all(|group| fixture.values(group) == [1]), "each value must be applied once");
    assert!(fixture.spare().is_none(), "no call must be stalled any more");
    assert_eq!(fixture.stalled(), []);
    let spares = std::mem::take(&mut *spares.lock());
    let replaced: Vec<_> = spares.iter().map(ApplyWorker::is_replaced).collect();
    assert_eq!(replaced, [false, true, true, true], "only the last spare must remain the worker");
    let reported = fixture.reported();
    assert_eq!(reported.iter().filter(|t| t.1 == ReplicaEvent::MachineResumed).count(), 5);
    assert!(reported.contains(&(GroupId(5), ReplicaEvent::MachineStalled { isolated: false })));
}

/// After the stalled call, the group's next item is a save that needs the state machine exclusively. The replaced
/// thread gives up the group, and later entries wait for the save.
#[test]
fn group_continues_with_a_save_after_its_stalled_call_returns() {
    let fixture = Fixture::new(2);
    let mut worker = fixture.first();
    let spare: Arc<Mutex<Option<ApplyWorker>>> = Arc::default();
    let kept = Arc::clone(&spare);
    fixture.hook(0, move |fixture| {
        let mut next = fixture.spare_after_timeout().expect("a spare is available");
        fixture.put(0..2, 2);
        next.run_round(fixture.now());
        assert_eq!((fixture.values(0), fixture.values(1)), (vec![], vec![1, 2]));
        *kept.lock() = Some(next);
    });
    fixture.put(0..2, 1);
    // The first value is committed but not applied, so the save queues behind it.
    let shared = &fixture.members[0].shared;
    let asked = request_snapshot(shared);
    fixture.commit();
    worker.run_round(fixture.now());
    assert!(worker.is_replaced());
    assert_eq!(fixture.values(0), [1], "the second value must queue behind the save");
    let mut next = spare.lock().take().expect("the spare took over");
    next.run_round(fixture.now());
    assert_eq!(fixture.values(0), [1], "applied a value during an exclusive save");
    for _ in 0..4 {
        fixture.single.lock().run_jobs();
        fixture.commit();
        next.run_round(fixture.now());
    }
    let saved = crate::single_host::outcome(asked);
    assert!(matches!(saved, Ok(SnapshotOutcome::Saved { .. })), "{saved:?}");
    assert_eq!(fixture.values(0), [1, 2]);
    fixture.put(0..2, 3);
    next.run_round(fixture.now());
    assert_eq!((fixture.values(0), fixture.values(1)), (vec![1, 2, 3], vec![1, 2, 3]));
}

/// An in-memory replica may restart while a call of its previous start is stalled, and then stall again. The two stalls
/// are tracked separately, each with its own spare.
#[test]
fn replica_restarted_during_a_stall_can_stall_again() {
    let fixture = Fixture::new(1);
    let mut worker = fixture.first();
    let seen = Arc::<Mutex<Vec<usize>>>::default();
    let reported = Arc::clone(&seen);
    fixture.hook(0, move |fixture| {
        let mut spare = fixture.spare_after_timeout().expect("a spare is available");
        assert!(fixture.single.lock().host.starter.stop(GROUP));
        fixture.single.lock().pass(20);
        let again = Arc::<Hooked>::default();
        let (weak, within) = (Arc::downgrade(fixture), Arc::clone(&reported));
        *again.hook.lock() = Some(Box::new(move || {
            let fixture = weak.upgrade().expect("the fixture is alive");
            drop(fixture.spare_after_timeout().expect("a spare is available"));
            within.lock().push(fixture.stalled().len());
        }));
        let shared = fixture.single.lock().start_machine(SingleHost::config(1), Start::Restart, again.machine());
        fixture.single.lock().pass(500);
        assert!(shared.leader().is_some());
        spare.run_round(fixture.now());
        reported.lock().push(fixture.stalled().len());
    });
    fixture.put([0], 1);
    worker.run_round(fixture.now());
    seen.lock().push(fixture.stalled().len());
    assert_eq!(*seen.lock(), [2, 1, 0], "stalls during both calls, after the second, and after the first");
}
