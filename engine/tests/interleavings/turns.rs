//! Scheduling of a pool's jobs. One job stalls until the others are done, and may be replaced at any point.

use crate::Case;
use crate::line::{Line, Replaced};
use crate::locks::{Condvar, Mutex};
use shuttle::thread;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub const CASES: &[Case] = &[(
    "stalled_step_releases_its_slot_exactly_once",
    stalled_step_releases_its_slot_exactly_once,
    &["hanging-step-keeps-its-slot", "replaced-step-frees-a-slot-twice"],
)];

/// The id of the job that stalls.
const STALLED_ID: usize = 7;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Job {
    /// Blocks until the other jobs are done.
    Stalls,
    /// Runs this many steps.
    Steps(u32),
}

#[derive(Default)]
struct Seen {
    inside: bool,
    done: usize,
}

/// A pool with one slot and one spare. Each turn runs on its own thread.
struct Model {
    line: Line<Job>,
    seen: Mutex<Seen>,
    changed: Condvar,
    /// The number of steps now running, excluding the stalled job.
    steps: AtomicUsize,
    threads: std::sync::Mutex<Vec<thread::JoinHandle<()>>>,
}

impl Model {
    fn spawn(self: &Arc<Self>, act: impl FnOnce(&Arc<Self>) + Send + 'static) {
        let model = Arc::clone(self);
        let spawned = thread::spawn(move || act(&model));
        self.threads.lock().unwrap().push(spawned);
    }

    fn turn(self: &Arc<Self>) {
        let Some((job, id)) = self.line.begin(|job| (*job == Job::Stalls).then_some(STALLED_ID)) else { return };
        let again = self.step(job);
        if self.line.end(id, again) {
            self.spawn(Self::turn);
        }
    }

    fn step(&self, job: Job) -> Option<Job> {
        if let Job::Steps(left) = job {
            assert_eq!(self.steps.fetch_add(1, Ordering::SeqCst), 0, "two steps ran in one slot at once");
            thread::yield_now();
            self.steps.fetch_sub(1, Ordering::SeqCst);
            if left > 1 {
                return Some(Job::Steps(left - 1));
            }
            self.seen.lock().done += 1;
            self.changed.notify_all();
            return None;
        }
        let mut seen = self.seen.lock();
        seen.inside = true;
        self.changed.notify_all();
        while seen.done < 2 {
            self.changed.wait(&mut seen);
        }
        None
    }

    fn join(self: &Arc<Self>, job: Job) {
        self.line.join(job);
        self.spawn(Self::turn);
    }
}

fn stalled_step_releases_its_slot_exactly_once() {
    let model = Arc::new(Model {
        line: Line::new(1, 1),
        seen: Mutex::default(),
        changed: Condvar::new(),
        steps: AtomicUsize::new(0),
        threads: std::sync::Mutex::default(),
    });
    for job in [Job::Steps(2), Job::Stalls, Job::Steps(2)] {
        model.spawn(move |model| model.join(job));
    }
    model.spawn(|model| {
        let mut seen = model.seen.lock();
        while !seen.inside {
            model.changed.wait(&mut seen);
        }
        drop(seen);
        let replaced = model.line.replace(STALLED_ID);
        assert_ne!(replaced, Replaced::NoSpare);
        if replaced == Replaced::Yes {
            model.spawn(Model::turn);
        }
    });
    while let Some(thread) = { model.threads.lock().unwrap().pop() } {
        thread.join().unwrap();
    }
    assert_eq!((model.seen.lock().done, model.line.replaced()), (2, 0), "all jobs must be done");
    for job in [Job::Steps(1); 2] {
        model.line.join(job);
    }
    let turns = [model.line.begin(|_| None), model.line.begin(|_| None)];
    assert_eq!(turns.map(|turn| turn.is_some()), [true, false], "the pool must have exactly one slot again");
}
