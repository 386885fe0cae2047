//! The requests, commands and frames that clients, pollers and other workers queue for a step worker.

use crate::Case;
use crate::client_queue::ClientQueue;
use crate::mailbox::InFrame;
use crate::notify::Notifier;
use crate::ready::{ReadyFlags, SlotRef};
use crate::wakes::LONG;
use crate::worker_inbox::WorkerInbox;
use bytes::Bytes;
use longboat_raft::HostId;
use longboat_transport::Lane;
use shuttle::thread;
use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

pub const CASES: &[Case] = &[
    (
        "requests_are_taken_once_and_in_order",
        requests_are_taken_once_and_in_order,
        &["looked-before-it-moved-in", "put-back-behind", "woken-before-it-is-left", "looked-before-it-sleeps"],
    ),
    ("no_reason_is_lost", no_reason_is_lost, &["looked-before-it-moved-in", "reasons-taken-in-two-steps"]),
    (
        "requests_that_race_with_close_are_resolved_once",
        requests_that_race_with_close_are_resolved_once,
        &["left-in-a-closed-queue"],
    ),
    (
        "commands_are_taken_once_and_in_order",
        commands_are_taken_once_and_in_order,
        &["command-flag-cleared-late", "woken-before-it-is-left", "looked-before-it-sleeps"],
    ),
    (
        "commands_of_a_closed_worker_are_dropped",
        commands_of_a_closed_worker_are_dropped,
        &["gone-asked-before-leaving"],
    ),
    (
        "frames_are_taken_in_order_and_within_their_bound",
        frames_are_taken_in_order_and_within_their_bound,
        &["frames-unbounded"],
    ),
];

const QUEUE: u32 = 1;
const OTHER: u32 = 2;
const AT: SlotRef = SlotRef { slot: 5, generation: 3 };

/// A command that increments a counter when it is dropped.
pub struct Command(u32, Arc<AtomicU32>);

impl Drop for Command {
    fn drop(&mut self) {
        self.1.fetch_add(1, Ordering::SeqCst);
    }
}

/// One worker with one replica.
struct Model {
    inbox: WorkerInbox,
    flags: ReadyFlags,
    queue: ClientQueue<Vec<u32>, &'static str>,
    /// The completed requests with their outcomes, in order of completion.
    ended: Mutex<Vec<(u32, &'static str)>>,
}

impl Model {
    fn new() -> Arc<Self> {
        let (inbox, flags) = (WorkerInbox::new(Notifier::new()), ReadyFlags::new(0));
        Arc::new(Self { inbox, flags, queue: ClientQueue::default(), ended: Mutex::default() })
    }

    fn enlist(&self, place: Option<(usize, SlotRef)>) {
        if let Some((worker, at)) = place {
            assert_eq!((worker, at), (0, AT));
            self.inbox.ready(at);
        }
    }

    fn end(&self, requests: impl IntoIterator<Item = u32>, how: &'static str) {
        self.ended.lock().unwrap().extend(requests.into_iter().map(|r| (r, how)));
    }

    /// Mirrors a client that submits a request.
    fn submit(&self, request: u32) {
        if let Some(error) = self.queue.refusal() {
            return self.end([request], error);
        }
        self.queue.lock().get_or_insert_with(Box::default).push(request);
        self.enlist(self.flags.set(QUEUE));
        if let Some((requests, error)) = self.queue.abandoned() {
            self.end(*requests, error);
        }
    }

    /// Mirrors a step worker: loads the replica, then handles one request each time the replica is ready.
    fn work(&self, until: impl Fn(u32, usize) -> bool) {
        self.inbox.notifier.attach(None);
        self.enlist(self.flags.loaded(AT));
        let mut seen = 0;
        loop {
            self.inbox.notifier.take();
            let mut ready = Vec::new();
            self.inbox.take_ready(&mut ready);
            for _ in &ready {
                seen |= self.flags.take();
                self.handle_ready();
            }
            if until(seen, self.ended.lock().unwrap().len()) {
                return;
            }
            if ready.is_empty() {
                self.inbox.notifier.park(LONG);
            }
        }
    }

    fn handle_ready(&self) {
        let Some(mut requests) = self.queue.take() else { return };
        self.end([requests.remove(0)], "done");
        if !requests.is_empty() {
            self.queue.put_back(requests, |older, newer| older.extend(newer));
            self.enlist(self.flags.set(QUEUE));
        }
    }
}

/// Spawns two clients that submit `each` requests each.
fn clients(model: &Arc<Model>, each: u32) -> Vec<thread::JoinHandle<()>> {
    let client = |n: u32| {
        let model = Arc::clone(model);
        thread::spawn(move || (0..each).for_each(|i| model.submit(10 * n + i)))
    };
    (0..2).map(client).collect()
}

fn join(threads: Vec<thread::JoinHandle<()>>) {
    threads.into_iter().for_each(|t| t.join().unwrap());
}

/// Asserts that each client's numbers appear exactly once and in order.
fn in_order(numbers: &[u32], each: u32) {
    for n in 0..2 {
        let of_one: Vec<u32> = numbers.iter().copied().filter(|i| i / 10 == n).collect();
        assert_eq!(of_one, (10 * n..10 * n + each).collect::<Vec<_>>(), "{numbers:?}");
    }
}

fn requests_are_taken_once_and_in_order() {
    let model = Model::new();
    let others = clients(&model, 3);
    model.work(|_, ended| ended == 6);
    join(others);
    in_order(&model.ended.lock().unwrap().iter().map(|e| e.0).collect::<Vec<_>>(), 3);
}

/// A reason for waking a replica that has no queue entry is recorded only in its flag bit, so that bit must not be
/// lost.
fn no_reason_is_lost() {
    let model = Model::new();
    let mut others = clients(&model, 1);
    let setter = Arc::clone(&model);
    others.push(thread::spawn(move || setter.enlist(setter.flags.set(OTHER))));
    model.work(|seen, ended| ended == 2 && seen & OTHER != 0);
    join(others);
}

fn requests_that_race_with_close_are_resolved_once() {
    let model = Model::new();
    let mut others = clients(&model, 2);
    let fails = Arc::clone(&model);
    // A failing state machine closes its replica from another thread. The first close reason wins.
    others.push(thread::spawn(move || fails.queue.close("failed")));
    model.enlist(model.flags.loaded(AT));
    model.handle_ready();
    model.queue.close("stopped");
    if let Some(requests) = model.queue.take() {
        model.end(*requests, model.queue.refusal().unwrap());
    }
    join(others);
    let mut ended = model.ended.lock().unwrap().clone();
    ended.sort_unstable();
    assert_eq!(ended.iter().map(|e| e.0).collect::<Vec<_>>(), [0, 1, 10, 11], "{ended:?}");
    let why = model.queue.refusal().unwrap();
    assert!(ended.iter().all(|e| e.1 == "done" || e.1 == why), "{ended:?}, closed as {why}");
}

/// Spawns two threads that queue `each` commands each.
fn commanders(model: &Arc<Model>, each: u32, dropped: &Arc<AtomicU32>) -> Vec<thread::JoinHandle<()>> {
    let commander = |n: u32| {
        let (model, dropped) = (Arc::clone(model), Arc::clone(dropped));
        thread::spawn(move || (0..each).for_each(|i| model.inbox.command(Command(10 * n + i, Arc::clone(&dropped)))))
    };
    (0..2).map(commander).collect()
}

fn commands_are_taken_once_and_in_order() {
    let (model, dropped) = (Model::new(), Arc::default());
    let others = commanders(&model, 2, &dropped);
    model.inbox.notifier.attach(None);
    let mut taken = Vec::new();
    loop {
        model.inbox.notifier.take();
        taken.extend(model.inbox.take_commands().iter().map(|c| c.0));
        if taken.len() == 4 {
            break;
        }
        model.inbox.notifier.park(LONG);
    }
    join(others);
    in_order(&taken, 2);
}

fn commands_of_a_closed_worker_are_dropped() {
    let (model, dropped) = (Model::new(), Arc::default());
    let others = commanders(&model, 2, &dropped);
    drop(model.inbox.take_commands());
    model.inbox.close();
    join(others);
    assert_eq!(dropped.load(Ordering::SeqCst), 4, "every command must be dropped, so that its caller is notified");
}

fn frames_are_taken_in_order_and_within_their_bound() {
    let (model, waiting) = (Model::new(), Arc::new(AtomicI64::new(0)));
    let (polls, counted) = (Arc::clone(&model), Arc::clone(&waiting));
    let poller = thread::spawn(move || {
        let mut left = Vec::new();
        for i in 0..6u8 {
            let lane = if i % 3 == 2 { Lane::Control } else { Lane::Bulk };
            if polls.inbox.frame(InFrame { from: HostId(1), lane, frame: Bytes::from(vec![i; 9]) }) {
                left.push(i);
                let limit = crate::config::INBOX_BYTES_MAX as i64 * if lane == Lane::Bulk { 1 } else { 2 };
                // The counter rises after a frame is admitted and falls before it is released, so it never overcounts.
                assert!(counted.fetch_add(9, Ordering::SeqCst) + 9 <= limit, "{left:?}");
            }
            thread::yield_now();
        }
        polls.inbox.notifier.notify();
        left
    });
    model.inbox.notifier.attach(None);
    let mut seen = Vec::new();
    for _ in 0..3 {
        model.inbox.notifier.take();
        let mut frames = Vec::new();
        model.inbox.take_frames(&mut frames);
        for frame in frames {
            seen.push(frame.frame[0]);
            waiting.fetch_sub(9, Ordering::SeqCst);
            model.inbox.frame_done(&frame);
        }
        thread::yield_now();
    }
    let left = poller.join().unwrap();
    let mut rest = Vec::new();
    model.inbox.take_frames(&mut rest);
    seen.extend(rest.iter().map(|f| f.frame[0]));
    assert_eq!(seen, left, "each admitted frame must be taken once, in arrival order");
}
