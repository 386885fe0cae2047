//! The job pool's run queue and concurrency limit.
//!
//! A step may stall in user code and keep its thread. The watchdog then *replaces* the step: the step stops counting
//! against the limit, and a spare thread, if one is left, takes its slot.
//!
//! Invariants:
//! - At most `slots` steps are counted and at most `spares` are replaced, so `slots + spares` threads are enough.
//! - A step releases its slot exactly once: when it ends or is replaced, whichever comes first.
//! - A caller that frees a slot while jobs are queued is told to schedule a turn, so no runnable job is left waiting. A
//!   turn that finds no slot or no job is harmless.
//!
//! This module must not know about threads or job types.

use crate::sync::Mutex;
use std::collections::VecDeque;

/// The result of replacing a stalled step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Replaced {
    /// A spare thread has taken over the step's slot, in this call or an earlier call.
    Yes,
    /// No spare thread is left, so the step keeps its slot.
    NoSpare,
    /// The step has ended.
    Ended,
}

/// A step in flight that can be replaced.
struct Step {
    id: usize,
    replaced: bool,
    /// The step was due to be replaced, but no spare thread was left.
    stuck: bool,
}

struct State<J> {
    waiting: VecDeque<J>,
    counted: usize,
    steps: Vec<Step>,
}

/// Jobs that wait for their next step, and the steps in flight.
pub(crate) struct Line<J> {
    slots: usize,
    spares: usize,
    state: Mutex<State<J>>,
}

impl<J> Line<J> {
    /// Allows `slots` concurrent steps, plus `spares` stalled ones.
    pub(crate) fn new(slots: usize, spares: usize) -> Self {
        let state = Mutex::new(State { waiting: VecDeque::new(), counted: 0, steps: Vec::new() });
        Self { slots, spares, state }
    }

    /// Enqueues a job. The caller must schedule a turn.
    pub(crate) fn join(&self, job: J) {
        self.state.lock().waiting.push_back(job);
    }

    /// Dequeues the oldest job if a slot is free. A step with an `id` can be replaced; concurrent steps must have
    /// distinct IDs.
    pub(crate) fn begin(&self, id: impl FnOnce(&J) -> Option<usize>) -> Option<(J, Option<usize>)> {
        let mut state = self.state.lock();
        if state.counted >= self.slots {
            return None;
        }
        let job = state.waiting.pop_front()?;
        if state.waiting.is_empty() {
            // A burst may have queued one job per group, so release the queue's excess capacity.
            const JOBS_KEPT: usize = 256;
            state.waiting.shrink_to(JOBS_KEPT);
        }
        let id = id(&job);
        state.counted += 1;
        state.steps.extend(id.map(|id| Step { id, replaced: false, stuck: false }));
        Some((job, id))
    }

    /// Ends a step and requeues its job if unfinished. Returns whether the caller must schedule a turn.
    pub(crate) fn end(&self, id: Option<usize>, again: Option<J>) -> bool {
        let mut state = self.state.lock();
        let at = id.map(|id| state.steps.iter().position(|s| s.id == id).expect("a step ends once"));
        let step = at.map(|at| state.steps.swap_remove(at));
        let counts = step.is_none_or(|step| !step.replaced);
        if counts || longboat_raft::plant::is("replaced-step-frees-a-slot-twice") {
            state.counted -= 1;
        }
        state.waiting.extend(again);
        !state.waiting.is_empty()
    }

    /// Replaces a stalled step. After [`Replaced::Yes`] the caller must schedule a turn.
    pub(crate) fn replace(&self, id: usize) -> Replaced {
        let mut state = self.state.lock();
        let taken = state.steps.iter().filter(|s| s.replaced).count();
        let Some(step) = state.steps.iter_mut().find(|s| s.id == id) else { return Replaced::Ended };
        if step.replaced {
            return Replaced::Yes;
        }
        step.stuck = taken >= self.spares;
        if step.stuck {
            return Replaced::NoSpare;
        }
        step.replaced = true;
        if !longboat_raft::plant::is("hanging-step-keeps-its-slot") {
            state.counted -= 1;
        }
        Replaced::Yes
    }

    /// Whether every slot is held by a stalled step that could not be replaced. No job can run until such a step ends.
    pub(crate) fn is_stuck(&self) -> bool {
        self.state.lock().steps.iter().filter(|s| s.stuck).count() >= self.slots
    }

    /// Steps that were replaced and have not ended.
    pub(crate) fn replaced(&self) -> usize {
        self.state.lock().steps.iter().filter(|s| s.replaced).count()
    }

    /// Removes and returns all queued jobs.
    pub(crate) fn take_waiting(&self) -> Vec<J> {
        std::mem::take(&mut self.state.lock().waiting).into()
    }
}
