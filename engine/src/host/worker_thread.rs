//! A thread that runs several workers in turn, and the watchdog that replaces it when a state machine stalls.
//!
//! Invariants:
//! - One thread at a time holds the poller and step workers, and never during a state machine call, so a stall does not
//!   lock them. The replacement thread takes them over together with the apply queues.
//! - While a call is stalled, the apply workers have a thread of their own, so that further stalls block nothing else.
//! - A replaced thread only finishes the tasks of its stalled group, then exits.
//! - A panic fails the host, but the thread goes on, so that its workers fail their requests and a close ends it.

use crate::apply::ApplyWorker;
use crate::snapshot::SnapshotIo;
use crate::state::HostShared;
use crate::state::stalls::{LONG_LOOKUP_NANOS, StallWatch, Stalled};
use crate::util::{Notifier, Work, Worker};
use crossbeam_channel::bounded;
use longboat_io::Clock;
use longboat_raft::Time;
use longboat_transport::Transport;
use parking_lot::Mutex;
use std::cell::Cell;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Bounds each sleep, so that a lost wakeup would cause only a delay, and idle workers still check for problems.
const PARK_MAX: Duration = Duration::from_millis(500);

/// The pause between rounds of a thread that can no longer wait for its sockets.
const FAILED_PAUSE: Duration = Duration::from_millis(20);

/// The most rounds in which a worker drains its work at shutdown.
const LAST_ROUNDS_MAX: usize = 10_000;

/// Workers that one thread runs in turn.
pub(crate) struct WorkerThread {
    name: String,
    shared: Arc<HostShared>,
    notifier: Arc<Notifier>,
    transport: Option<Arc<dyn Transport>>,
    stop: Arc<AtomicBool>,
    /// The poller and step workers, locked only during their own rounds.
    workers: Mutex<Vec<Box<dyn Worker>>>,
    /// Set once nothing reads the sockets, or waiting for them has panicked.
    is_broken: AtomicBool,
    /// Its apply workers, by index.
    applies: Range<usize>,
    /// Set if it has both kinds of workers.
    detached: Option<Detached>,
    /// The current thread and its stalled predecessors.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The state of apply workers that have left the thread of the step workers.
#[derive(Default)]
struct Detached {
    is_active: AtomicBool,
    /// Their mailboxes still wake the step workers' thread, which passes that on.
    notifier: Notifier,
    /// They wait here for that thread once the stalls have ended.
    returning: Mutex<Vec<ApplyWorker>>,
}

impl WorkerThread {
    pub(crate) fn new(
        name: String,
        shared: &Arc<HostShared>,
        notifier: &Arc<Notifier>,
        transport: Option<Arc<dyn Transport>>,
        stop: &Arc<AtomicBool>,
        workers: Vec<Box<dyn Worker>>,
        applies: Range<usize>,
    ) -> Arc<Self> {
        let (shared, notifier, stop) = (Arc::clone(shared), Arc::clone(notifier), Arc::clone(stop));
        let detached = (!workers.is_empty() && !applies.is_empty()).then(Detached::default);
        let (workers, is_broken, threads) = (Mutex::new(workers), AtomicBool::new(false), Mutex::default());
        Arc::new(Self { name, shared, notifier, transport, stop, workers, is_broken, applies, detached, threads })
    }

    /// Starts the first thread.
    pub(crate) fn start(self: &Arc<Self>, applies: Vec<ApplyWorker>) -> std::io::Result<()> {
        let worker_thread = Arc::clone(self);
        self.spawn(move || worker_thread.run(applies))
    }

    fn spawn(&self, work: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
        let thread = spawn(self.name.clone(), &self.shared, work)?;
        let mut threads = self.threads.lock();
        threads.retain(|t| !t.is_finished());
        threads.push(thread);
        Ok(())
    }

    /// Runs rounds until the host stops or the thread is replaced.
    fn run(&self, mut applies: Vec<ApplyWorker>) {
        self.notifier.attach(self.transport.clone());
        let clock = Arc::clone(&self.shared.clock);
        loop {
            self.notifier.take();
            let stopping = self.stop.load(Ordering::SeqCst);
            let (again, next) = self.run_workers();
            if let Some(detached) = self.detached.as_ref().filter(|it| it.is_active.load(Ordering::SeqCst)) {
                detached.notifier.notify();
                applies = std::mem::take(&mut *detached.returning.lock());
                detached.is_active.store(applies.is_empty(), Ordering::SeqCst);
            }
            let Some(applied) = self.run_applies(&mut applies) else { return };
            if applied.did {
                let now = clock.now();
                self.shared.fail_on_panic(|| self.workers.lock().iter_mut().for_each(|worker| worker.after_apply(now)));
            }
            if again || applied.again {
                continue;
            }
            if stopping {
                return;
            }
            self.park(until(&*clock, earlier(next, applied.next)));
        }
    }

    fn park(&self, timeout: Duration) {
        if self.is_broken.load(Ordering::Relaxed) {
            std::thread::sleep(FAILED_PAUSE);
        } else if self.shared.fail_on_panic(|| self.notifier.park(timeout)).is_none() {
            self.is_broken.store(true, Ordering::Relaxed);
        }
    }

    /// Runs only the apply workers, until no call is stalled.
    fn run_detached(&self, detached: &Detached, mut applies: Vec<ApplyWorker>) {
        detached.notifier.attach(None);
        loop {
            detached.notifier.take();
            let stopping = self.stop.load(Ordering::SeqCst);
            let Some(work) = self.run_applies(&mut applies) else { return };
            if stopping && !work.again {
                return;
            }
            // The flag is read under the lock, since the other thread takes no workers after its last round.
            let mut returning = detached.returning.lock();
            if !self.shared.stalls.has_any() && !self.stop.load(Ordering::SeqCst) {
                *returning = applies;
                return self.notifier.notify();
            }
            drop(returning);
            if !work.again {
                detached.notifier.park(until(&*self.shared.clock, work.next));
            }
        }
    }

    /// Continues the work of a thread that has stalled.
    fn take_over(self: &Arc<Self>, applies: Vec<ApplyWorker>) {
        let Some(detached) = &self.detached else { return self.run(applies) };
        if !detached.is_active.swap(true, Ordering::SeqCst) {
            let this = Arc::clone(self);
            if self.spawn(move || this.run(Vec::new())).is_err() {
                detached.is_active.store(false, Ordering::SeqCst);
                return self.run(applies);
            }
        }
        self.run_detached(detached, applies);
    }

    /// Returns `None` if the thread must end.
    fn run_applies(&self, applies: &mut [ApplyWorker]) -> Option<Work> {
        let mut all = Work::idle();
        for worker in applies {
            let work = round_or_end(&self.shared, worker).unwrap_or(Work::idle());
            if worker.is_replaced() {
                return None;
            }
            all = Work { did: all.did | work.did, again: all.again | work.again, next: earlier(all.next, work.next) };
        }
        Some(all)
    }

    fn run_workers(&self) -> (bool, Option<Time>) {
        let (mut again, mut next, mut nth) = (false, None, 0);
        let has_ended = |worker: &mut Box<dyn Worker>| {
            if nth == 1 {
                // The first of several is the poller. It notifies the workers that follow, which need no second round for that.
                self.notifier.take();
            }
            nth += 1;
            let Some(work) = round_or_end(&self.shared, &mut **worker) else { return true };
            again |= work.again;
            next = earlier(next, work.next);
            false
        };
        for ended in self.workers.lock().extract_if(.., has_ended) {
            self.is_broken.store(true, Ordering::Relaxed);
            // These fail the commands of a step worker, and the calls of a poller.
            self.shared.mailboxes.close();
            self.shared.fail_on_panic(|| drop(ended));
        }
        (again, next)
    }

    /// Replaces the thread that is in the `stalled` call, and returns whether that succeeded. Changes nothing if no
    /// thread can be spawned.
    fn replace(self: &Arc<Self>, template: &ApplyWorker, at: usize, stalled: Stalled) -> bool {
        let (worker_thread, template) = (Arc::clone(self), template.another());
        let (sender, told) = bounded(1);
        let spawned = self.spawn(move || {
            let spare = template.replacing(at, &stalled);
            let _ = sender.send(spare.is_some());
            if let Some(spare) = spare {
                let beside =
                    worker_thread.applies.clone().filter(|&other| other != at).map(|other| template.beside(other));
                let mut applies: Vec<_> = beside.collect();
                applies.push(spare);
                worker_thread.take_over(applies);
            }
        });
        spawned.is_ok() && told.recv().unwrap_or(false)
    }

    /// Shuts down the poller and step workers of a stalled thread that was not replaced, so that their clients do not
    /// wait forever. If the thread resumes, it no longer has these workers.
    pub(crate) fn finish_workers(&self) {
        let workers = self.workers.try_lock().map(|mut workers| std::mem::take(&mut *workers));
        for mut worker in workers.into_iter().flatten() {
            let goes_on = |_: &usize| round_or_end(&self.shared, &mut *worker).is_some_and(|work| work.again);
            (0..LAST_ROUNDS_MAX).take_while(goes_on).count();
        }
    }

    /// Wakes the thread to check whether it should stop.
    pub(crate) fn wake(&self) {
        self.notifier.notify();
        self.detached.iter().for_each(|detached| detached.notifier.notify());
    }

    /// Whether all threads, including replaced ones, have exited.
    pub(crate) fn has_ended(&self) -> bool {
        self.threads.lock().iter().all(JoinHandle::is_finished)
    }

    /// Joins its threads, which have ended. Returns whether one of them panicked.
    pub(crate) fn join(&self) -> bool {
        let threads = std::mem::take(&mut *self.threads.lock());
        threads.into_iter().map(JoinHandle::join).filter(Result::is_err).count() > 0
    }

    pub(crate) fn name(&self) -> &str {
        &self.name
    }
}

/// The thread that replaces stalled worker threads.
pub(crate) struct Watchdog {
    stop: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

impl Watchdog {
    /// Starts watching. Replacement apply workers are derived from `template`.
    pub(crate) fn start(
        name: String,
        shared: &Arc<HostShared>,
        worker_threads: Vec<Arc<WorkerThread>>,
        template: ApplyWorker,
        snapshots: Arc<SnapshotIo>,
    ) -> std::io::Result<Self> {
        let (mut watch, shared) = (StallWatch::new(shared), Arc::clone(shared));
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        // A stall is detected within 1.25 times its threshold.
        let stall_nanos = shared.config.apply_stall_nanos.min(shared.config.snapshot_stall_nanos);
        let every = Duration::from_nanos(stall_nanos / 4).max(Duration::from_millis(1));
        let thread = spawn(name, &Arc::clone(&shared), move || {
            shared.stalls.attach_watchdog();
            while !stopped.load(Ordering::SeqCst) {
                for (at, stalled) in watch.look(shared.clock.now()) {
                    let worker_thread = worker_threads.iter().find(|worker_thread| worker_thread.applies.contains(&at));
                    let replaced =
                        worker_thread.is_some_and(|worker_thread| worker_thread.replace(&template, at, stalled));
                    if !replaced {
                        shared.stalls.not_replaced(&shared, &stalled);
                    }
                }
                snapshots.check_stalls(shared.clock.now());
                if watch.is_watching_lookups() {
                    std::thread::sleep(every.min(Duration::from_nanos(LONG_LOOKUP_NANOS / 2)));
                } else {
                    std::thread::park_timeout(every);
                }
            }
        })?;
        Ok(Self { stop, thread })
    }

    pub(crate) fn stop(self) {
        self.stop.store(true, Ordering::SeqCst);
        self.thread.thread().unpark();
        if self.thread.join().is_err() {
            tracing::error!("the state machine watchdog panicked");
        }
    }
}

thread_local! {
    static IS_WORKER: Cell<bool> = const { Cell::new(false) };
}

/// Whether the calling thread runs a host's workers, and so must not wait for them.
pub fn is_worker_thread() -> bool {
    IS_WORKER.get()
}

/// Starts a thread whose panic fails the host.
pub(crate) fn spawn(
    name: String,
    shared: &Arc<HostShared>,
    work: impl FnOnce() + Send + 'static,
) -> std::io::Result<JoinHandle<()>> {
    let shared = Arc::clone(shared);
    std::thread::Builder::new().name(name).spawn(move || {
        IS_WORKER.set(true);
        shared.fail_on_panic(work);
    })
}

/// Runs one round. A panic that was not isolated to a group fails the host.
pub(crate) fn round(shared: &HostShared, worker: &mut dyn Worker) -> Option<Work> {
    shared.fail_on_panic(|| worker.run_round(shared.clock.now()))
}

/// Like [`round`], but after a panic runs another, in which the worker sees the host's failure and notifies its
/// waiters. Returns `None` if that panics too.
fn round_or_end(shared: &HostShared, worker: &mut dyn Worker) -> Option<Work> {
    round(shared, worker).or_else(|| round(shared, worker))
}

fn earlier(a: Option<Time>, b: Option<Time>) -> Option<Time> {
    match (a, b) {
        (Some(a), Some(b)) => Some(a.min(b)),
        (a, b) => a.or(b),
    }
}

pub(crate) fn until(clock: &dyn Clock, next: Option<Time>) -> Duration {
    next.map_or(PARK_MAX, |t| Duration::from_nanos(t.nanos_since(clock.now())).min(PARK_MAX))
}
