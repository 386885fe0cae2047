//! Answers status requests, and checks a worker's replicas for problems to log.
//!
//! Every problem begins with some activity of its replica. So a check examines only the replicas that were active since
//! the last check, or had a problem in that check. Healthy idle groups cost nothing. Checks set no deadline: they run
//! in the rounds that a worker thread makes anyway, at least twice a second.
//!
//! Invariants: nothing here activates a replica. A round examines a bounded number of replicas per check or request.

use crate::group::GroupShared;
use crate::group::admin::Reply;
use crate::replica::Replica;
use crate::replica::status::HostView;
use crate::state::problem_log::ProblemCounts;
use crate::status::problem::Problem;
use crate::status::{GroupSummary, ReplicaStatus};
use crate::step::StepWorker;
use crate::step::table::PREFETCH_AHEAD;
use ahash::AHashMap;
use longboat_raft::{GroupId, Index, Term, Time};
use std::sync::Arc;

/// The replicas examined at a time, which takes about as long as a round may.
const PAGE_REPLICAS: u32 = 1024;
/// The least time between two checks.
const CHECK_NANOS: u64 = 2_000_000_000;
/// The pause after a check for each replica that it examined: about a hundred times the cost.
const PAUSE_NANOS_PER_REPLICA: u64 = 50_000;
/// The election timeouts for which a problem must last before it is logged, so that an ordinary failover is not logged.
const GRACE_TIMEOUTS: u64 = 2;
/// How long a voter may lack entries and receive no entries, before its group counts as under-replicated.
const STUCK_NANOS: u64 = 10_000_000_000;

/// What the checks remember of a slot. It fits the slot's padding.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Checked {
    /// The replica was active since the last check.
    pub(super) is_stale: bool,
    /// The replica's most serious problem in the last check, and the number of earlier checks that found it too.
    problem: Option<Problem>,
    repeats: u8,
}

/// The progress of a worker's checks.
#[derive(Default)]
pub(super) struct HealthCheck {
    due: Time,
    /// The next slot of the check in progress.
    cursor: u32,
    examined: u64,
    /// At least one replica has a problem, whether or not the problem has lasted.
    found_any: bool,
    counts: ProblemCounts,
    /// For each problem, an example replica: the one that has had the problem for the shortest time, given as its
    /// `repeats` count and its slot.
    examples: [Option<(u8, u32)>; Problem::ALL.len()],
}

/// For each leader with a lagging voter: the position of its [slowest](Replica::slowest_voter) voter, and when a check
/// first saw that position.
#[derive(Default)]
pub(super) struct Laggards(AHashMap<GroupId, ((Term, Index), Time)>);

impl Laggards {
    fn note(&mut self, now: Time, replica: &Replica) {
        let group = replica.config.group;
        match replica.slowest_voter() {
            Some(slowest) if self.0.get(&group).is_some_and(|(seen, _)| *seen == slowest) => {}
            Some(slowest) => drop(self.0.insert(group, (slowest, now))),
            None => drop(self.0.remove(&group)),
        }
    }

    /// A voter can answer heartbeats and yet get no entries, as on a link that loses large packets.
    fn is_stuck(&self, now: Time, replica: &Replica) -> bool {
        let noted = self.0.get(&replica.config.group).filter(|(_, since)| now.nanos_since(*since) >= STUCK_NANOS);
        noted.is_some_and(|(seen, _)| replica.slowest_voter() == Some(*seen))
    }
}

impl StepWorker {
    pub(super) fn report_status(&self, now: Time, shared: &Arc<GroupShared>, mut reply: Reply<ReplicaStatus>) {
        let replica = self.table.slot_of(shared).and_then(|slot| self.table.get(slot)).filter(|_| !shared.is_closed());
        let status = replica.map(|replica| {
            let mut status = replica.status(now, &mut HostView::new(&self.cx));
            status.summary.under_replicated |= self.laggards.is_stuck(now, replica);
            status
        });
        shared.admin_request_dequeued();
        reply.resolve(Ok(status.unwrap_or_else(|| shared.unloaded_status())));
    }

    /// Replies with the summaries of a page of slots, and the first slot of the next page if there is one.
    pub(super) fn summarize(&self, first: u32, mut reply: Reply<(Vec<GroupSummary>, Option<u32>)>) {
        let (slots, mut view) = (self.table.slots().end, HostView::new(&self.cx));
        let end = slots.min(first.saturating_add(PAGE_REPLICAS));
        let (mut rows, now) = (Vec::with_capacity(end.saturating_sub(first) as usize), self.host.clock.now());
        for from in (first..end).step_by(PREFETCH_AHEAD) {
            let batch = from..end.min(from + PREFETCH_AHEAD as u32);
            self.table.prefetch(batch.clone());
            let replicas = batch.filter_map(|slot| self.table.get(slot));
            rows.extend(replicas.map(|replica| {
                let mut summary = replica.summary(&replica.examine(&mut view));
                summary.under_replicated |= self.laggards.is_stuck(now, replica);
                summary
            }));
        }
        reply.resolve(Ok((rows, (end < slots).then_some(end))));
    }

    /// Begins or continues a check if one is due. Returns whether it needs another round.
    pub(super) fn check_health(&mut self, now: Time) -> bool {
        if now < self.health.due {
            return false;
        }
        if self.health.cursor > 0 || self.table.take_stale() | std::mem::take(&mut self.health.found_any) {
            self.check_page(now);
            if self.health.cursor < self.table.slots().end {
                return true;
            }
        }
        self.log_problems(now);
        let pause = CHECK_NANOS.max(self.health.examined * PAUSE_NANOS_PER_REPLICA);
        self.health =
            HealthCheck { due: now.plus_nanos(pause), found_any: self.health.found_any, ..Default::default() };
        false
    }

    fn check_page(&mut self, now: Time) {
        let (health, mut view) = (&mut self.health, HostView::new(&self.cx));
        let limit = health.examined + u64::from(PAGE_REPLICAS);
        while health.cursor < self.table.slots().end && health.examined < limit {
            let slot = health.cursor;
            health.cursor += 1;
            let Some((replica, checked)) = self.table.checked(slot) else { continue };
            if !checked.is_stale && checked.problem.is_none() {
                continue;
            }
            self.laggards.note(now, replica);
            let found = replica.examine(&mut view);
            let problem = found.problems().next();
            let repeats = if problem == checked.problem { checked.repeats.saturating_add(1) } else { 0 };
            *checked = Checked { is_stale: false, problem, repeats };
            health.examined += 1;
            health.found_any |= problem.is_some();
            let grace = GRACE_TIMEOUTS * replica.core.shared_config().election_timeout_nanos;
            if u64::from(repeats) * CHECK_NANOS < grace && repeats < u8::MAX {
                continue;
            }
            for at in found.problems().map(|problem| problem as usize) {
                health.counts[at] += 1;
                health.examples[at] = health.examples[at].into_iter().chain([(repeats, slot)]).min();
            }
        }
    }

    /// Reports the counts of a finished check. The first worker adds the replicas that a failure has stopped.
    fn log_problems(&self, now: Time) {
        let (registry, mut counts) = (&self.host.registry, self.health.counts);
        let mut failed = [None; Problem::ALL.len()];
        if self.index == 0 {
            registry.each_failure(|failure| {
                if let Some(problem) = failure.status.problem {
                    counts[problem as usize] += 1;
                    failed[problem as usize].get_or_insert(failure.status.group);
                }
            });
        }
        self.host.log_problems(now, self.index, counts, |problem| {
            let status = match self.health.examples[problem as usize] {
                Some((_, slot)) => self.table.get(slot)?.status(now, &mut HostView::new(&self.cx)),
                None => registry.failure(failed[problem as usize]?)?.status,
            };
            let (group, replica) = (status.group, status.replica);
            Some((group, replica, status.diagnoses.into_iter().find(|diagnosis| diagnosis.problem == problem)?))
        });
    }
}
