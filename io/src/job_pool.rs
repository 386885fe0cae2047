//! The thread pool for background jobs.
//!
//! Invariant: all jobs wait in one FIFO queue. Rayon is not given the jobs, but *turns*: tasks that each run one step
//! of the oldest queued job. Rayon's threads prefer local work to injected work, so a few long or blocked jobs would
//! otherwise starve new ones.
//!
//! A step that stalls in user code keeps its thread. When the watchdog reports the stall, a thread from a spare pool
//! takes over the step's slot. The spare pool is created on the first stall. A job that is expected to block gets a
//! thread of its own.

use crate::job::{Job, JobState, Progress, Replaced, Spawner};
use crate::line::Line;
use parking_lot::{Condvar, Mutex};
use rayon::ThreadPool;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// Bytes of work per step on the real pool: large enough to amortise a task switch, small enough to stop soon.
pub const STEP_BYTES: usize = 1 << 20;
/// Maximum number of spare threads for stalled steps, the same as for apply workers.
pub const SPARES_MAX: usize = 4;

/// The nice value of background threads: requests have priority over snapshots.
const NICENESS: i32 = 5;
/// How long a thread sleeps when all jobs are blocked.
const NAP: Duration = Duration::from_micros(500);
/// How long a thread waits for another turn before it returns to rayon. An idle rayon thread spins first, which costs
/// far more than a short job.
const LINGER: Duration = Duration::from_millis(100);

/// Runs jobs on a rayon pool of its own. A step ends before the next begins, so that many jobs share few threads.
#[derive(Clone)]
pub struct RayonSpawner(Arc<Inner>);

struct Inner {
    name: String,
    /// `None` once closed, so that the threads end although handles remain.
    pool: Mutex<Option<ThreadPool>>,
    /// Spare threads, created on the first stall.
    spares: Mutex<Option<Arc<ThreadPool>>>,
    line: Line<Box<dyn Job>>,
    /// The number of turns queued in `pool`. No thread sleeps waiting for a new turn while any turn is queued.
    queued: Mutex<usize>,
    lingering: Condvar,
    /// Jobs that were spawned and are not done.
    running: AtomicUsize,
    /// Detached jobs that were spawned and are not done. `running` omits them.
    detached: AtomicUsize,
    /// The progress IDs of the jobs that have threads of their own.
    apart: Mutex<Vec<usize>>,
    /// The number of consecutive steps whose job was blocked.
    waiting: AtomicUsize,
    /// Once set, no new step begins.
    closed: AtomicBool,
}

impl RayonSpawner {
    /// A pool of `threads` threads named `name`-0 and so on.
    ///
    /// # Errors
    /// When the operating system can't start the threads.
    pub fn new(name: &str, threads: usize) -> std::io::Result<Self> {
        Self::start(name, threads, true)
    }

    /// Like [`Self::new`], for jobs that requests depend on. Its threads have the priority of the process.
    ///
    /// # Errors
    /// When the operating system can't start the threads.
    pub fn foreground(name: &str, threads: usize) -> std::io::Result<Self> {
        Self::start(name, threads, false)
    }

    fn start(name: &str, threads: usize, is_background: bool) -> std::io::Result<Self> {
        let (name, threads) = (name.to_owned(), threads.max(1));
        let pool = Mutex::new(Some(pool(&name, threads, is_background)?));
        let line = Line::new(threads, SPARES_MAX);
        let (spares, queued, lingering, running, detached, apart, waiting, closed) = Default::default();
        Ok(Self(Arc::new(Inner {
            name,
            pool,
            spares,
            line,
            queued,
            lingering,
            running,
            detached,
            apart,
            waiting,
            closed,
        })))
    }

    /// Jobs that were spawned and are not done.
    pub fn running(&self) -> usize {
        self.0.running.load(Ordering::Acquire)
    }

    /// The [detached](Spawner::spawn_detached) jobs that are not done. They do not count as running.
    pub fn detached(&self) -> usize {
        self.0.detached.load(Ordering::Acquire)
    }

    /// The prefix of the pool's thread names.
    pub fn name(&self) -> &str {
        &self.0.name
    }

    /// Drops the queued jobs, which notify their owners. The owners might otherwise wait forever behind stalled steps.
    /// Running jobs are dropped when their step ends, and then the threads end.
    pub fn close(&self) {
        self.0.closed.store(true, Ordering::SeqCst);
        // Taking the lock ensures that a thread which is about to sleep sees `closed`.
        drop(self.0.queued.lock());
        self.0.lingering.notify_all();
        self.drop_waiting();
        drop(self.0.pool.lock().take());
        drop(self.0.spares.lock().take());
    }

    fn drop_waiting(&self) {
        for job in self.0.line.take_waiting() {
            let_go(job);
            self.0.running.fetch_sub(1, Ordering::AcqRel);
        }
    }

    /// Runs a queued turn, and then runs another turn each time that this thread is woken.
    fn take_turns(self) {
        *self.0.queued.lock() -= 1;
        loop {
            self.turn();
            let mut queued = self.0.queued.lock();
            if *queued > 0
                || self.0.closed.load(Ordering::SeqCst)
                || self.0.lingering.wait_for(&mut queued, LINGER).timed_out()
            {
                return;
            }
        }
    }

    /// Runs one step of the oldest queued job, if a slot is free.
    fn turn(&self) {
        if self.0.closed.load(Ordering::SeqCst) {
            return self.drop_waiting();
        }
        let begun = self.0.line.begin(|job| job.progress().map(id_of));
        let Some((mut job, id)) = begun else { return };
        // The address of the job's progress is the step's ID, so the address must not be reused before the step ends.
        let _progress = job.progress().cloned();
        // A job that panics is dropped, and its `drop` notifies its owner. The pool keeps running.
        let state = std::panic::catch_unwind(AssertUnwindSafe(|| job.step(STEP_BYTES)));
        let again = match state.unwrap_or(JobState::Done) {
            JobState::Done => {
                let_go(job);
                None
            }
            JobState::Again => {
                self.0.waiting.store(0, Ordering::Relaxed);
                Some(job)
            }
            JobState::Blocked => {
                self.nap();
                Some(job)
            }
        };
        let is_done = again.is_none();
        let has_queued = self.0.line.end(id, again);
        // A job counts as running until its step has released its slot.
        self.0.running.fetch_sub(is_done.into(), Ordering::AcqRel);
        if has_queued {
            self.call();
        }
    }

    /// Sleeps briefly if all jobs are blocked on disks or sockets. Sleeping is cheaper than keeping a list of jobs to
    /// wake.
    fn nap(&self) {
        let waiting = self.0.waiting.fetch_add(1, Ordering::Relaxed) + 1;
        if waiting >= self.running() {
            self.0.waiting.store(0, Ordering::Relaxed);
            std::thread::sleep(NAP);
        }
    }

    /// Schedules a turn, on the spare pool too if any step is stalled.
    fn call(&self) {
        let spawner = self.clone();
        match &*self.0.pool.lock() {
            Some(pool) => {
                let mut queued = self.0.queued.lock();
                if !self.0.lingering.notify_one() {
                    *queued += 1;
                    pool.spawn_fifo(move || spawner.take_turns());
                }
            }
            // The pool is closed, so the turn drops the job, which notifies its owner. The turn runs on a new thread,
            // because the caller may hold the owner's lock.
            None => drop(std::thread::Builder::new().spawn(move || spawner.turn())),
        }
        let spares = self.0.spares.lock().as_ref().filter(|_| self.0.line.replaced() > 0).cloned();
        if let Some(spares) = spares {
            let spawner = self.clone();
            spares.spawn_fifo(move || spawner.turn());
        }
    }

    /// Runs `job` on a new thread and counts the job in `count`. Uses the pool if no thread can be started.
    fn spawn_thread(&self, job: Box<dyn Job>, count: fn(&Inner) -> &AtomicUsize) {
        let (inner, (sender, jobs)) = (Arc::clone(&self.0), std::sync::mpsc::channel());
        let run = move || {
            crate::platform::set_thread_niceness(NICENESS);
            if let Ok(job) = jobs.recv() {
                inner.run_apart(job);
                count(&inner).fetch_sub(1, Ordering::AcqRel);
            }
        };
        if std::thread::Builder::new().name(format!("{}-apart", self.0.name)).spawn(run).is_err() {
            return self.spawn(job);
        }
        count(&self.0).fetch_add(1, Ordering::AcqRel);
        sender.send(job).expect("the thread waits for its job");
    }

    /// Creates the spare pool if needed. Returns whether it exists.
    fn has_spares(&self) -> bool {
        let mut spares = self.0.spares.lock();
        if spares.is_none() && !self.0.closed.load(Ordering::SeqCst) {
            match pool(&format!("{}-spare", self.0.name), SPARES_MAX, true) {
                Ok(made) => *spares = Some(Arc::new(made)),
                Err(error) => tracing::error!(%error, "failed to start spare threads for the job pool"),
            }
        }
        spares.is_some()
    }
}

impl Inner {
    fn run_apart(&self, mut job: Box<dyn Job>) {
        // The address of the job's progress is the job's ID.
        let progress = job.progress().cloned();
        let id = progress.as_ref().map(id_of);
        self.apart.lock().extend(id);
        while !self.closed.load(Ordering::SeqCst) {
            match std::panic::catch_unwind(AssertUnwindSafe(|| job.step(STEP_BYTES))).unwrap_or(JobState::Done) {
                JobState::Again => {}
                JobState::Blocked => std::thread::sleep(NAP),
                JobState::Done => break,
            }
        }
        self.apart.lock().retain(|other| Some(*other) != id);
        let_go(job);
    }
}

impl Spawner for RayonSpawner {
    fn spawn(&self, job: Box<dyn Job>) {
        self.0.running.fetch_add(1, Ordering::AcqRel);
        self.0.line.join(job);
        self.call();
    }

    fn spawn_apart(&self, job: Box<dyn Job>) {
        self.spawn_thread(job, |inner| &inner.running);
    }

    fn spawn_detached(&self, job: Box<dyn Job>) {
        self.spawn_thread(job, |inner| &inner.detached);
    }

    fn replace(&self, progress: &Arc<Progress>) -> Replaced {
        if self.0.apart.lock().contains(&id_of(progress)) {
            return Replaced::Yes;
        }
        if !self.has_spares() {
            return Replaced::NoSpare;
        }
        let replaced = self.0.line.replace(id_of(progress));
        if replaced == Replaced::Yes {
            self.call();
        }
        replaced
    }

    fn is_stuck(&self) -> bool {
        self.0.line.is_stuck()
    }
}

/// Drops a job. User code may panic in `drop`, which would make rayon abort the process.
fn let_go(job: Box<dyn Job>) {
    if std::panic::catch_unwind(AssertUnwindSafe(|| drop(job))).is_err() {
        tracing::error!("background job panicked while being dropped");
    }
}

/// A job's progress keeps its address for as long as the job exists.
fn id_of(progress: &Arc<Progress>) -> usize {
    Arc::as_ptr(progress) as usize
}

fn pool(name: &str, threads: usize, is_background: bool) -> std::io::Result<ThreadPool> {
    let name = name.to_owned();
    rayon::ThreadPoolBuilder::new()
        .num_threads(threads)
        .thread_name(move |i| format!("{name}-{i}"))
        .start_handler(move |_| {
            if is_background {
                crate::platform::set_thread_niceness(NICENESS);
            }
        })
        .build()
        .map_err(std::io::Error::other)
}

impl std::fmt::Debug for RayonSpawner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RayonSpawner").field("name", &self.0.name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Condvar;
    use std::sync::Mutex as StdMutex;

    struct Panics(Arc<AtomicUsize>);

    impl Job for Panics {
        fn step(&mut self, _budget: usize) -> JobState {
            panic!("planned");
        }
    }

    impl Drop for Panics {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// A job that sets the flag if its second field is true. Otherwise the job is blocked until another job sets the
    /// flag.
    struct Flag(Arc<AtomicUsize>, bool);

    impl Job for Flag {
        fn step(&mut self, _budget: usize) -> JobState {
            if self.1 {
                self.0.store(1, Ordering::SeqCst);
            }
            if self.0.load(Ordering::SeqCst) == 1 { JobState::Done } else { JobState::Blocked }
        }
    }

    /// A call that does not return before the gate is opened.
    struct Hangs(Arc<Progress>, Arc<(StdMutex<bool>, Condvar)>);

    impl Job for Hangs {
        fn step(&mut self, _budget: usize) -> JobState {
            let _inside = self.0.inside();
            let mut open = self.1.0.lock().expect("nobody panics with it");
            while !*open {
                open = self.1.1.wait(open).expect("nobody panics with it");
            }
            JobState::Done
        }

        fn progress(&self) -> Option<&Arc<Progress>> {
            Some(&self.0)
        }
    }

    /// Waits until `is_so` returns true, or until a long timeout passes.
    fn wait(mut is_so: impl FnMut() -> bool) -> bool {
        for _ in 0..30_000 {
            if is_so() {
                return true;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        false
    }

    #[test]
    fn closing_ends_the_threads_although_a_handle_remains() {
        thread_local!(static HELD: std::cell::Cell<Option<Panics>> = const { std::cell::Cell::new(None) });
        let (spawner, dropped) = (RayonSpawner::new("test", 1).expect("threads"), Arc::new(AtomicUsize::new(0)));
        let held = Panics(Arc::clone(&dropped));
        spawner.0.pool.lock().as_ref().expect("open").install(|| HELD.set(Some(held)));
        spawner.close();
        assert!(wait(|| dropped.load(Ordering::SeqCst) == 1), "the thread ends");
        spawner.spawn(Box::new(Panics(Arc::clone(&dropped))));
        assert!(wait(|| dropped.load(Ordering::SeqCst) == 2), "a late job is dropped");
    }

    #[test]
    fn a_new_job_has_its_turn_while_others_wait_for_it() {
        let (spawner, flag) = (RayonSpawner::new("test", 2).expect("threads"), Arc::new(AtomicUsize::new(0)));
        for _ in 0..3 {
            spawner.spawn(Box::new(Flag(Arc::clone(&flag), false)));
        }
        // Let the blocked jobs occupy the threads.
        std::thread::sleep(Duration::from_millis(5));
        spawner.spawn(Box::new(Flag(Arc::clone(&flag), true)));
        let ended = wait(|| spawner.running() == 0);
        flag.store(1, Ordering::SeqCst);
        assert!(ended, "jobs wait for one that never begins");
    }

    struct PanicsAtLast;

    impl Job for PanicsAtLast {
        fn step(&mut self, _budget: usize) -> JobState {
            JobState::Done
        }
    }

    impl Drop for PanicsAtLast {
        fn drop(&mut self) {
            panic!("planned");
        }
    }

    #[test]
    fn a_job_that_panics_as_it_is_dropped_ends_nothing_else() {
        let spawner = RayonSpawner::new("test", 1).expect("a thread");
        let flag = Arc::<AtomicUsize>::default();
        spawner.spawn(Box::new(PanicsAtLast));
        spawner.spawn(Box::new(Flag(Arc::clone(&flag), true)));
        assert!(wait(|| spawner.running() == 0));
        assert_eq!(flag.load(Ordering::SeqCst), 1);
    }

    #[test]
    fn panicking_job_is_dropped_and_the_pool_continues() {
        let spawner = RayonSpawner::new("test", 1).expect("a thread");
        let dropped = Arc::new(AtomicUsize::new(0));
        for _ in 0..3 {
            spawner.spawn(Box::new(Panics(Arc::clone(&dropped))));
        }
        assert!(wait(|| spawner.running() == 0));
        assert_eq!(dropped.load(Ordering::SeqCst), 3);
    }

    /// The pool has two threads, and six steps stall. Spare threads replace four steps, and the other two block the
    /// pool.
    #[test]
    fn stalled_steps_block_no_job_while_there_are_spares() {
        let spawner = RayonSpawner::new("test", 2).expect("threads");
        let gate = Arc::<(StdMutex<bool>, Condvar)>::default();
        let mut held = Vec::new();
        for at in 0..2 + SPARES_MAX {
            let progress = Arc::<Progress>::default();
            assert_eq!(spawner.replace(&progress), Replaced::Ended, "it has not begun");
            spawner.spawn(Box::new(Hangs(Arc::clone(&progress), Arc::clone(&gate))));
            assert!(wait(|| progress.place().is_some()), "hanging job {at} has its turn");
            let spare = if at < SPARES_MAX { Replaced::Yes } else { Replaced::NoSpare };
            assert!(!spawner.is_stuck());
            assert_eq!(spawner.replace(&progress), spare);
            held.push(progress);
            let done = Arc::new(AtomicUsize::new(0));
            spawner.spawn(Box::new(Flag(Arc::clone(&done), true)));
            if at < 1 + SPARES_MAX {
                assert!(wait(|| done.load(Ordering::SeqCst) == 1), "beside {at} that hang, others have their turns");
            }
        }
        assert!(spawner.is_stuck());
        assert_eq!(spawner.replace(&held[0]), Replaced::Yes, "it was");
        *gate.0.lock().expect("nobody panics with it") = true;
        gate.1.notify_all();
        assert!(wait(|| spawner.running() == 0));
        assert!(!spawner.is_stuck());
        assert_eq!(spawner.replace(&held[0]), Replaced::Ended);
    }

    /// A job that never finishes. Each step waits at the gate.
    struct Endless(Hangs);

    impl Job for Endless {
        fn step(&mut self, budget: usize) -> JobState {
            self.0.step(budget);
            JobState::Blocked
        }
    }

    #[test]
    fn running_job_is_dropped_after_its_step_when_the_pool_closes() {
        let spawner = RayonSpawner::new("test", 1).expect("a thread");
        let (progress, gate) = (Arc::<Progress>::default(), Arc::<(StdMutex<bool>, Condvar)>::default());
        spawner.spawn(Box::new(Endless(Hangs(Arc::clone(&progress), Arc::clone(&gate)))));
        assert!(wait(|| progress.place().is_some()));
        spawner.close();
        *gate.0.lock().expect("nobody panics with it") = true;
        gate.1.notify_all();
        assert!(wait(|| spawner.running() == 0));
    }

    #[test]
    fn jobs_queued_behind_a_stall_can_be_dropped() {
        let spawner = RayonSpawner::new("test", 1).expect("a thread");
        let (progress, gate) = (Arc::<Progress>::default(), Arc::<(StdMutex<bool>, Condvar)>::default());
        spawner.spawn(Box::new(Hangs(Arc::clone(&progress), Arc::clone(&gate))));
        assert!(wait(|| progress.place().is_some()));
        let dropped = Arc::new(AtomicUsize::new(0));
        spawner.spawn(Box::new(Panics(Arc::clone(&dropped))));
        spawner.close();
        assert_eq!((dropped.load(Ordering::SeqCst), spawner.running()), (1, 1));
        *gate.0.lock().expect("nobody panics with it") = true;
        gate.1.notify_all();
        assert!(wait(|| spawner.running() == 0));
    }
}
