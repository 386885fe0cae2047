//! Logs the lasting problems of a host's replicas.
//!
//! Invariant: whatever the number of groups and workers, a host logs one warning per kind of problem and interval.
//! After each warning it logs at most one line to say that the problem has ended. It also logs only a fixed number of
//! state machine failures per interval.

use crate::group::GroupShared;
use crate::state::HostShared;
use crate::status::problem::{Diagnosis, Problem};
use longboat_raft::{GroupId, ReplicaId, Time};
use parking_lot::Mutex;

/// The time between two warnings about the same kind of problem.
const INTERVAL_NANOS: u64 = 30_000_000_000;
/// The state machine failures per interval that are logged as errors. One bad command can fail every group.
const FAILURES_MAX: u32 = 10;

/// The number of replicas with each kind of problem, indexed by [`Problem`].
pub(crate) type ProblemCounts = [u32; Problem::ALL.len()];

/// The rate limits of a host's problem log.
#[derive(Debug)]
pub(crate) struct ProblemLog(Mutex<Limits>);

#[derive(Debug, Default)]
struct Limits {
    /// The latest counts of each step worker.
    counts: Vec<ProblemCounts>,
    warnings: [Warning; Problem::ALL.len()],
    /// The end of the current interval for state machine failures, and their number in it.
    failures: (Time, u32),
}

#[derive(Clone, Copy, Debug, Default)]
struct Warning {
    next: Time,
    /// The problem was logged, and its end was not.
    is_open: bool,
}

impl ProblemLog {
    pub(crate) fn new(workers: usize) -> Self {
        Self(Mutex::new(Limits { counts: vec![ProblemCounts::default(); workers], ..Limits::default() }))
    }
}

impl HostShared {
    /// Stores a worker's problem counts, and logs a warning for each problem whose interval has passed. `example` picks
    /// the replica that the warning names.
    pub(crate) fn log_problems(
        &self,
        now: Time,
        worker: usize,
        counts: ProblemCounts,
        example: impl Fn(Problem) -> Option<(GroupId, ReplicaId, Diagnosis)>,
    ) {
        let mut limits = self.problem_log.0.lock();
        limits.counts[worker] = counts;
        for (at, &problem) in Problem::ALL.iter().enumerate() {
            let groups: u32 = limits.counts.iter().map(|counts| counts[at]).sum();
            let warning = &mut limits.warnings[at];
            if groups == 0 && std::mem::take(&mut warning.is_open) {
                tracing::info!(problem = problem.name(), "no replica has this problem any more");
            } else if counts[at] > 0
                && now >= warning.next
                && let Some((group, replica, Diagnosis { cause, remedy, .. })) = example(problem)
            {
                *warning = Warning { next: now.plus_nanos(INTERVAL_NANOS), is_open: true };
                let what = problem.description();
                tracing::warn_each!(problem = problem.name(), groups, %group, %replica, cause, remedy, "{what}");
            }
        }
    }
}

impl GroupShared {
    /// Logs the failure of the state machine as an error, or at debug level if the rate limit is exceeded.
    pub(crate) fn log_machine_failure(&self, reason: &str) {
        let (group, replica, now) = (self.group, self.replica, self.host.clock.now());
        let nth = {
            let (until, count) = &mut self.host.problem_log.0.lock().failures;
            if now >= *until {
                (*until, *count) = (now.plus_nanos(INTERVAL_NANOS), 0);
            }
            *count = count.saturating_add(1);
            *count
        };
        if nth <= FAILURES_MAX {
            tracing::error!(%group, %replica, reason, "state machine failed; stopping its replica");
        } else {
            tracing::debug!(%group, %replica, reason, "state machine failed; stopping its replica");
        }
    }
}
