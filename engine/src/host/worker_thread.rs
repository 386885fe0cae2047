//! A thread that runs several workers in turn, and the watchdog that replaces it when a state machine stalls.
//!
//! Invariants:
//! - One thread at a time holds the poller and step workers, and never during a state machine call, so a stall does not
//!   lock them. The replacement thread takes them over together with the apply queues.
//! - A slow call keeps the poller and step workers waiting for at most a quarter of the shortest election timeout. They
//!   then move to a new thread, long before the call counts as stalled, or the peers would suspect this host.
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

/// The watchdog's checks per shortest election timeout. An apply round that spans two checks is slow.
const CHECKS_PER_TIMEOUT: u64 = 8;

/// An apply round shorter than this never counts as slow, since a batch of commands may be sized to take nearly this
/// long.
const SLOW_ROUND_NANOS_MIN: u64 = 10_000_000;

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
    /// The indexes of the thread's apply workers.
    applies: Range<usize>,
    /// Set if the thread runs both step workers and apply workers.
    phase: Option<Mutex<Phase>>,
    /// Wakes detached apply workers. Their mailboxes still wake the step workers' thread, which passes the wake-up on.
    detached_notifier: Notifier,
    /// The current thread and its stalled predecessors.
    threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Which thread has the apply workers. The *step thread* is the one that runs the poller and the step workers.
enum Phase {
    /// The step thread has the apply workers, but is not running them.
    Stepping,
    /// The step thread is running the apply workers. Holds the time at which the watchdog first saw this round.
    Applying(Option<Time>),
    /// The apply workers have a thread of their own.
    Detached,
    /// The apply workers wait for the step thread to take them back.
    Returning(Vec<ApplyWorker>),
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
        let phase = (!workers.is_empty() && !applies.is_empty()).then(|| Mutex::new(Phase::Stepping));
        let (workers, is_broken, threads) = (Mutex::new(workers), AtomicBool::new(false), Mutex::default());
        Arc::new(Self {
            name,
            shared,
            notifier,
            transport,
            stop,
            workers,
            is_broken,
            applies,
            phase,
            detached_notifier: Notifier::default(),
            threads,
        })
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
            self.begin_applying(&mut applies);
            let Some(applied) = self.run_applies(&mut applies) else { return };
            if !applies.is_empty() && !self.end_applying() {
                return self.run_detached(applies);
            }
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

    /// Takes back returning apply workers, or wakes detached apply workers.
    fn begin_applying(&self, applies: &mut Vec<ApplyWorker>) {
        let Some(mut phase) = self.phase.as_ref().map(Mutex::lock) else { return };
        match &mut *phase {
            Phase::Detached => return self.detached_notifier.notify(),
            Phase::Returning(returning) => *applies = std::mem::take(returning),
            Phase::Stepping | Phase::Applying(_) => {}
        }
        *phase = Phase::Applying(None);
    }

    /// Returns false if the poller and step workers have moved to another thread.
    fn end_applying(&self) -> bool {
        let Some(mut phase) = self.phase.as_ref().map(Mutex::lock) else { return true };
        let has_workers = matches!(*phase, Phase::Applying(_));
        if has_workers {
            *phase = Phase::Stepping;
        }
        has_workers
    }

    /// Moves the poller and step workers to a new thread, if they have waited for one apply round for `nanos`. Changes
    /// nothing if no thread can be spawned.
    fn detach_after(self: &Arc<Self>, nanos: u64, now: Time) {
        let Some(mut phase) = self.phase.as_ref().map(Mutex::lock) else { return };
        if let Phase::Applying(since) = &mut *phase
            && now.nanos_since(*since.get_or_insert(now)) >= nanos
            && self.start(Vec::new()).is_ok()
        {
            *phase = Phase::Detached;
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
    fn run_detached(&self, mut applies: Vec<ApplyWorker>) {
        let phase = self.phase.as_ref().expect("only a thread with both kinds of workers detaches");
        self.detached_notifier.attach(None);
        loop {
            self.detached_notifier.take();
            let stopping = self.stop.load(Ordering::SeqCst);
            let Some(work) = self.run_applies(&mut applies) else { return };
            if stopping && !work.again {
                return;
            }
            // Read the stop flag under the lock, because the step thread does not take apply workers back after its
            // last round.
            let mut phase = phase.lock();
            if !self.shared.stalls.has_any() && !self.stop.load(Ordering::SeqCst) {
                *phase = Phase::Returning(applies);
                return self.notifier.notify();
            }
            drop(phase);
            if !work.again {
                self.detached_notifier.park(until(&*self.shared.clock, work.next));
            }
        }
    }

    /// Continues the work of a thread that has stalled.
    fn take_over(self: &Arc<Self>, applies: Vec<ApplyWorker>) {
        self.detach_after(0, self.shared.clock.now());
        if self.end_applying() { self.run(applies) } else { self.run_detached(applies) }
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
                // If there are several workers, the first is the poller. The poller notifies the workers that follow
                // it, and they need no second round for that notification.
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
            // Closing the mailboxes fails a step worker's commands. Dropping a poller fails its calls.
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
        self.detached_notifier.notify();
    }

    /// Whether all threads, including replaced ones, have exited.
    pub(crate) fn has_ended(&self) -> bool {
        self.threads.lock().iter().all(JoinHandle::is_finished)
    }

    /// Joins the current and the replaced threads, which must have ended. Returns whether any thread panicked.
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
                let timeout = shared.peers.shortest_timeout().unwrap_or(u64::MAX);
                let slow_nanos = (timeout / CHECKS_PER_TIMEOUT).max(SLOW_ROUND_NANOS_MIN);
                let now = shared.clock.now();
                worker_threads.iter().for_each(|worker_thread| worker_thread.detach_after(slow_nanos, now));
                snapshots.check_stalls(now);
                if watch.is_watching_lookups() {
                    std::thread::sleep(every.min(Duration::from_nanos(LONG_LOOKUP_NANOS / 2)));
                } else {
                    std::thread::park_timeout(every.min(Duration::from_nanos(slow_nanos)));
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

/// Like [`round`], but after a panic runs another round, in which the worker sees the host's failure and notifies its
/// waiters. Returns `None` if the second round panics too.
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
