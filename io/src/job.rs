//! Background jobs: resumable structs, run in small steps on a pool or by the simulator.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

pub use crate::line::Replaced;

/// The result of a job step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JobState {
    /// There is more to do now.
    Again,
    /// The job waits for something external, such as a full queue or a sync in flight. Step the job again a little
    /// later.
    Blocked,
    /// Finished; the job is dropped.
    Done,
}

/// Work that runs in steps. A job reports its own outcome, including when it is dropped early because it panicked or
/// the pool closed.
pub trait Job: Send + 'static {
    /// Does about `budget` bytes of work. Must return; must not wait for other jobs.
    fn step(&mut self, budget: usize) -> JobState;

    /// The stall detector of a job that calls user code, which may never return. The detector must be the same for
    /// every step.
    fn progress(&self) -> Option<&Arc<Progress>> {
        None
    }
}

impl Job for Box<dyn Job> {
    fn step(&mut self, budget: usize) -> JobState {
        (**self).step(budget)
    }

    fn progress(&self) -> Option<&Arc<Progress>> {
        (**self).progress()
    }
}

/// Runs jobs to their end.
pub trait Spawner: Send + Sync + 'static {
    /// Accepts a job and schedules it to run. Never blocks.
    fn spawn(&self, job: Box<dyn Job>);

    /// Like [`Self::spawn`], for a job that may block indefinitely. The job takes no thread from other jobs.
    fn spawn_apart(&self, job: Box<dyn Job>) {
        self.spawn(job);
    }

    /// Like [`Self::spawn_apart`], for a job that holds nothing that a closing host must release.
    fn spawn_detached(&self, job: Box<dyn Job>) {
        self.spawn(job);
    }

    /// Hands the slot of this job's stalled step to a spare thread, so that other jobs can run.
    fn replace(&self, _progress: &Arc<Progress>) -> Replaced {
        Replaced::Ended
    }

    /// Whether stalled steps block all jobs and no spare threads are left.
    fn is_stuck(&self) -> bool {
        false
    }
}

/// Tracks whether a thread is in user code and making progress. That thread writes the counter, and a watchdog reads
/// it.
///
/// Each entry or exit costs one store and no clock read.
#[derive(Debug, Default)]
pub struct Progress {
    /// The number of times that the thread has entered or left user code. Odd while the thread is in user code.
    passes: AtomicU64,
}

impl Progress {
    /// Marks the thread as being in user code until the guard is dropped.
    pub fn inside(&self) -> impl Drop + '_ {
        self.pass();
        Passing(self)
    }

    /// Marks the thread as being outside user code, during a callback from that code, until the guard is dropped.
    pub fn outside(&self) -> impl Drop + '_ {
        self.pass();
        Passing(self)
    }

    fn pass(&self) {
        // There is only one writer at a time, so no update is lost.
        self.passes.store(self.passes.load(Ordering::Relaxed).wrapping_add(1), Ordering::Release);
    }

    /// The progress counter, which changes whenever the thread enters or leaves user code.
    pub fn passes(&self) -> u64 {
        self.passes.load(Ordering::Acquire)
    }

    /// The progress counter, or `None` outside user code. A stalled call keeps returning the same value.
    pub fn place(&self) -> Option<u64> {
        Some(self.passes()).filter(|passes| passes % 2 == 1)
    }
}

struct Passing<'a>(&'a Progress);

impl Drop for Passing<'_> {
    fn drop(&mut self) {
        self.0.pass();
    }
}
