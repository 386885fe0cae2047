//! The apply worker's inbox and queue, with numbered stand-ins for its tasks.

use crate::group::GroupShared;
pub use longboat_engine::mailbox::MachineJob;
use std::sync::Arc;

#[path = "../../src/mailbox/apply_queue.rs"]
pub(crate) mod apply_queue;
#[path = "../../src/mailbox/apply.rs"]
mod inbox;

pub(crate) use apply_queue::Call;
use apply_queue::Next;
pub use inbox::ApplyInbox;
use std::collections::VecDeque;

/// One work item of a group. The number is its position in the group's order.
#[derive(Debug)]
pub enum ApplyItem {
    /// An ordinary item.
    Step(u32),
    /// An item that uses up the time slice.
    Slow(u32),
    /// An item that runs as a pool job.
    Job(u32),
    /// An item that opens a view, which a job then saves.
    View(u32),
    /// An item that must wait until no view is open.
    Alone(u32),
}

/// The state machine operations that a runner performs.
pub trait Machines {
    /// Runs an item.
    fn step(&self, shared: &Arc<GroupShared>, number: u32);
    /// Starts a job that runs an item and then notifies the inbox.
    fn begin_job(&self, shared: &Arc<GroupShared>, number: u32);
    /// Starts a job that holds a view, and notifies the inbox when the job releases the view.
    fn begin_view(&self, shared: &Arc<GroupShared>);
    /// Asserts that no view is open.
    fn has_no_view(&self, shared: &Arc<GroupShared>);
}

/// The work items of one group, in order.
#[derive(Debug)]
pub struct ApplyTask {
    pub shared: Arc<GroupShared>,
    pub items: ApplyItems,
}

impl ApplyTask {
    pub fn prefetch(_upcoming: &VecDeque<Self>) {}

    pub fn has_exclusive_lookup(&self) -> bool {
        false
    }
}

pub type ApplyItems = Vec<ApplyItem>;

/// The outcome of a runner's round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    Done,
    Again,
    Replaced,
}

/// Mirrors an apply worker's round.
pub fn round(inbox: &ApplyInbox, runner: u64, machines: &impl Machines) -> Round {
    let run = |shared: &Arc<GroupShared>, items: Vec<ApplyItem>| {
        let mut items = VecDeque::from(items);
        while let Some(item) = items.pop_front() {
            match item {
                ApplyItem::Step(n) => machines.step(shared, n),
                ApplyItem::Slow(n) => {
                    machines.step(shared, n);
                    let Some(back) = inbox.queue.preempt(runner, shared, items) else { return };
                    items = back;
                }
                ApplyItem::View(n) => {
                    machines.step(shared, n);
                    inbox.queue.saves(shared);
                    machines.begin_view(shared);
                }
                alone @ ApplyItem::Alone(n) => {
                    items.push_front(alone);
                    let Some(mut back) = inbox.queue.wait_for_views(shared, items) else { return };
                    back.pop_front();
                    items = back;
                    machines.has_no_view(shared);
                    machines.step(shared, n);
                }
                ApplyItem::Job(n) => {
                    machines.begin_job(shared, n);
                    let Some(back) = inbox.queue.wait_for_job(shared, items) else { return };
                    items = back;
                }
            }
        }
    };
    if inbox.refill(runner).is_none() {
        return Round::Replaced;
    }
    let mut before: Option<Arc<GroupShared>> = None;
    while let Next::Task(task) = inbox.next(runner) {
        run(&task.shared, task.items);
        before = Some(task.shared);
    }
    match inbox.queue.next_preempted(runner) {
        Next::Nothing => return Round::Done,
        Next::Task(task) => {
            run(&task.shared, task.items);
            if inbox.rest(runner) {
                return Round::Again;
            }
            before = Some(task.shared);
        }
        Next::Replaced => {}
    }
    if let Some(shared) = before {
        while let Some(items) = inbox.queue.give_back(runner, &shared) {
            run(&shared, items);
        }
    }
    Round::Replaced
}

/// Replaces the runner if it is still in this call. Returns its successor.
pub(crate) fn replace(inbox: &ApplyInbox, call: Call) -> Option<u64> {
    inbox.queue.replace(call)
}

/// A replaced runner hands its group to a job. The job ends, and the runner resumes only after its successor has also
/// been replaced while running that group.
pub fn give_back_late(inbox: &ApplyInbox, shared: &Arc<GroupShared>) {
    let items = |n| vec![ApplyItem::Step(n)];
    inbox.push(&mut (0..2).map(|n| ApplyTask { shared: Arc::clone(shared), items: items(n) }).collect());
    assert_eq!(inbox.refill(0), Some(true));
    assert!(matches!(inbox.next(0), Next::Task(_)));
    let one = replace(inbox, inbox.current().unwrap()).unwrap();
    assert!(inbox.queue.wait_for_job(shared, VecDeque::new()).is_none());
    inbox.job_done(Arc::clone(shared), MachineJob::Alone);
    assert_eq!(inbox.refill(one), Some(true));
    assert!(matches!(inbox.next(one), Next::Task(_)));
    let two = replace(inbox, inbox.current().unwrap()).unwrap();
    assert!(matches!(inbox.next(two), Next::Nothing));
    assert!(inbox.queue.give_back(0, shared).is_none(), "the first runner no longer owns the group");
    let back = inbox.queue.give_back(one, shared).map(|items| items.len());
    assert_eq!((back, inbox.queue.give_back(one, shared).is_none()), (Some(1), true));
}
