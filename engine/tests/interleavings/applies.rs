//! An apply worker's tasks, while its runner thread may be replaced at any point.

use crate::Case;
use crate::apply::{ApplyInbox, ApplyItem, ApplyTask, MachineJob, Machines, Round, give_back_late, replace, round};
use crate::group::GroupShared;
use crate::notify::Notifier;
use crate::wakes::LONG;
use longboat_raft::{GroupId, ReplicaId};
use shuttle::thread;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

pub const CASES: &[Case] = &[
    (
        "tasks_are_done_once_and_in_order",
        tasks_are_done_once_and_in_order,
        &["woken-before-it-is-left", "looked-before-it-sleeps"],
    ),
    ("preempted_groups_keep_their_order", preempted_groups_keep_their_order, &["hanging-group-not-busy"]),
    ("items_after_a_job_wait_for_it", items_after_a_job_wait_for_it, &["task-during-recover"]),
    ("exclusive_items_wait_for_views", exclusive_items_wait_for_views, &["task-during-recover"]),
    (
        "view_that_ends_during_runner_replacement_blocks_nothing",
        view_that_ends_during_runner_replacement_blocks_nothing,
        &["waiting-group-held-twice"],
    ),
    (
        "group_runs_on_one_thread_at_a_time",
        group_runs_on_one_thread_at_a_time,
        &["hanging-group-not-busy", "replaced-runner-goes-on"],
    ),
    (
        "only_the_owning_runner_gives_a_group_back",
        only_the_owning_runner_gives_a_group_back,
        &["group-of-another-runner-given-back"],
    ),
    (
        "job_that_ends_during_runner_replacement_blocks_nothing",
        job_that_ends_during_runner_replacement_blocks_nothing,
        &["wait-for-an-ended-job", "waiting-group-held-twice"],
    ),
];

/// Two groups of one apply worker.
struct Model {
    inbox: ApplyInbox,
    groups: [Group; 2],
    remaining: AtomicU32,
    threads: Mutex<Vec<thread::JoinHandle<()>>>,
}

struct Group {
    shared: Arc<GroupShared>,
    /// Whether a thread is inside the state machine.
    held: AtomicBool,
    next: AtomicU32,
    views: AtomicU32,
}

impl Model {
    fn new(items: u32) -> Arc<Self> {
        let group = |n| Group {
            shared: Arc::new(GroupShared { group: GroupId(n), replica: ReplicaId(1) }),
            held: AtomicBool::new(false),
            next: AtomicU32::new(0),
            views: AtomicU32::new(0),
        };
        let (inbox, groups) = (ApplyInbox::new(Notifier::new()), [group(0), group(1)]);
        Arc::new(Self { inbox, groups, remaining: AtomicU32::new(items), threads: Mutex::default() })
    }

    fn spawn(self: &Arc<Self>, act: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let model = Arc::clone(self);
        let spawned = thread::spawn(move || act(&model));
        self.threads.lock().unwrap().push(spawned);
    }

    /// Simulates a call to the group's state machine, and checks that calls are exclusive and in order.
    fn call(&self, shared: &Arc<GroupShared>, number: u32) {
        let group = &self.groups[shared.group.0 as usize];
        assert!(!group.held.swap(true, Ordering::SeqCst), "two threads are in the state machine of {shared:?}");
        thread::yield_now();
        assert_eq!(group.next.fetch_add(1, Ordering::SeqCst), number, "items of {shared:?} ran out of order");
        group.held.store(false, Ordering::SeqCst);
        self.remaining.fetch_sub(1, Ordering::SeqCst);
    }

    /// Runs rounds until all items are done or the runner is replaced.
    fn run(self: &Arc<Self>, runner: u64) {
        self.inbox.notifier.attach(None);
        loop {
            self.inbox.notifier.take();
            let ended = round(&self.inbox, runner, self);
            if self.remaining.load(Ordering::SeqCst) == 0 {
                // Wake the successor, which may be parked.
                return self.inbox.notifier.notify();
            }
            match ended {
                Round::Replaced => return,
                Round::Again => {}
                Round::Done => self.inbox.notifier.park(LONG),
            }
        }
    }

    /// Queues each of a group's items as a separate task.
    fn enqueue(&self, group: usize, items: Vec<ApplyItem>) {
        for item in items {
            let shared = Arc::clone(&self.groups[group].shared);
            self.inbox.push(&mut vec![ApplyTask { shared, items: vec![item] }]);
        }
    }

    /// The watchdog: polls `polls` times, and replaces the runner whenever it is in a call.
    fn watchdog(self: &Arc<Self>, polls: u32) {
        for _ in 0..polls {
            thread::yield_now();
            let Some(runner) = self.inbox.current().and_then(|call| replace(&self.inbox, call)) else { continue };
            self.spawn(move |model| model.run(runner));
        }
    }

    /// Runs each group's items to completion, with `polls` watchdog polls.
    fn check(items: [Vec<ApplyItem>; 2], polls: u32) {
        let model = Self::new(items.iter().map(Vec::len).sum::<usize>() as u32);
        for (group, items) in items.into_iter().enumerate() {
            model.spawn(move |model| model.enqueue(group, items));
        }
        model.spawn(|model| model.run(0));
        model.spawn(move |model| model.watchdog(polls));
        // A thread spawns its successors before it exits, so this joins them all.
        while let Some(thread) = { model.threads.lock().unwrap().pop() } {
            thread.join().unwrap();
        }
        assert_eq!(model.remaining.load(Ordering::SeqCst), 0, "some items were never run");
    }
}

impl Machines for Arc<Model> {
    fn step(&self, shared: &Arc<GroupShared>, number: u32) {
        self.call(shared, number);
    }

    fn begin_job(&self, shared: &Arc<GroupShared>, number: u32) {
        let shared = Arc::clone(shared);
        self.spawn(move |model| {
            model.call(&shared, number);
            model.inbox.job_done(shared, MachineJob::Alone);
        });
    }

    fn begin_view(&self, shared: &Arc<GroupShared>) {
        let shared = Arc::clone(shared);
        self.groups[shared.group.0 as usize].views.fetch_add(1, Ordering::SeqCst);
        self.spawn(move |model| {
            thread::yield_now();
            model.groups[shared.group.0 as usize].views.fetch_sub(1, Ordering::SeqCst);
            model.inbox.job_done(shared, MachineJob::SavedView);
        });
    }

    fn has_no_view(&self, shared: &Arc<GroupShared>) {
        let views = &self.groups[shared.group.0 as usize].views;
        assert_eq!(views.load(Ordering::SeqCst), 0, "{shared:?} still has an open view");
    }
}

fn steps(count: u32) -> Vec<ApplyItem> {
    (0..count).map(ApplyItem::Step).collect()
}

fn tasks_are_done_once_and_in_order() {
    Model::check([steps(3), steps(2)], 0);
}

fn preempted_groups_keep_their_order() {
    use ApplyItem::{Alone, Job, Slow, View};
    Model::check([vec![View(0), Slow(1), Job(2), Slow(3), Alone(4)], vec![Slow(0), Slow(1), Slow(2)]], 4);
}

fn items_after_a_job_wait_for_it() {
    Model::check([vec![ApplyItem::Step(0), ApplyItem::Job(1), ApplyItem::Step(2)], steps(1)], 0);
}

fn exclusive_items_wait_for_views() {
    let items = vec![ApplyItem::View(0), ApplyItem::Step(1), ApplyItem::Alone(2), ApplyItem::Step(3)];
    Model::check([items, steps(1)], 0);
}

fn view_that_ends_during_runner_replacement_blocks_nothing() {
    let items = vec![ApplyItem::View(0), ApplyItem::Alone(1), ApplyItem::View(2), ApplyItem::Alone(3)];
    Model::check([items, steps(1)], 4);
}

fn group_runs_on_one_thread_at_a_time() {
    Model::check([steps(3), steps(2)], 4);
}

/// A fixed schedule that random search rarely finds: the first runner is delayed until its successor has stalled too.
fn only_the_owning_runner_gives_a_group_back() {
    let model = Model::new(0);
    model.spawn(|model| drop(model.inbox.in_use()));
    give_back_late(&model.inbox, &model.groups[0].shared);
}

fn job_that_ends_during_runner_replacement_blocks_nothing() {
    Model::check([vec![ApplyItem::Job(0), ApplyItem::Job(1), ApplyItem::Step(2)], steps(1)], 4);
}
