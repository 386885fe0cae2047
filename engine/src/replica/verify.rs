//! Consistency checks, which compare a group's replicas at one index.
//!
//! A *check* is a no-op entry ([`EntryKind::Check`]) at which every replica's apply worker records the state hash. Once
//! it commits, the requesting replica polls the other members until each has given a final answer or the deadline
//! passes.
//!
//! Invariants: a recorded hash is of the state exactly at the check. Only a few hashes are kept, until the group
//! quiesces. A committed check always yields a report, which lists every member that was not compared.

use crate::group::admin::Reply;
use crate::group::client::typed;
use crate::group::verify::{CHECKS_MAX, ConsistencyReport, NotCompared};
use crate::replica::Replica;
use crate::util::NEVER;
use longboat_raft::{Body, CheckAnswer, Index, Membership, Message, ReplicaId, Run, Term, Time, sometimes};
use longboat_rsm::RequestError;
use std::collections::BTreeMap;

/// The delay before the first poll, which lets the other members commit and apply. It doubles with each poll, up to the
/// heartbeat interval.
const FIRST_PAUSE_NANOS: u64 = 1_000_000;

/// A consistency check in progress on the requesting replica.
#[derive(Debug)]
pub(crate) struct Comparison {
    index: Index,
    answers: BTreeMap<ReplicaId, CheckAnswer>,
    /// The time of the next poll, and the delay after it.
    again: Time,
    pause: u64,
    reply: Reply<ConsistencyReport>,
}

impl Comparison {
    fn is_settled(&self, replica: ReplicaId) -> bool {
        let behind = |a: &CheckAnswer| matches!(a, CheckAnswer::Behind(_));
        self.answers.get(&replica).is_some_and(|a| !behind(a))
    }

    fn report(&self, members: &Membership) -> ConsistencyReport {
        let (mut hashes, mut not_compared) = (BTreeMap::new(), BTreeMap::new());
        for id in members.replicas() {
            let why = match self.answers.get(&id) {
                Some(&CheckAnswer::Hash(hash)) => {
                    hashes.insert(id, hash);
                    continue;
                }
                _ if members.is_witness(id) => NotCompared::Witness,
                Some(CheckAnswer::NoHash) => NotCompared::NoHash,
                Some(&CheckAnswer::Behind(applied)) => NotCompared::Behind(applied),
                Some(CheckAnswer::Skipped) => NotCompared::Skipped,
                None => NotCompared::Unreachable,
            };
            not_compared.insert(id, why);
        }
        ConsistencyReport { index: self.index, hashes, not_compared }
    }
}

impl Replica {
    /// Starts the comparison if the committed check was requested here.
    pub(crate) fn check_committed(&mut self, now: Time, run: &Run) {
        let origin = self.origin;
        let claimed = self.tracker.get_mut().and_then(|tracker| tracker.claim(run, origin));
        let Some((waiter, deadlines)) = claimed else { return };
        let mut reply = Reply::to(typed(&waiter.results), deadlines.earliest());
        if reply.deadline == NEVER {
            // The request has timed out.
            return;
        }
        if self.cold.comparisons.len() >= CHECKS_MAX {
            return reply.resolve(Err(RequestError::Busy));
        }
        let (answers, again) = (BTreeMap::new(), now.plus_nanos(FIRST_PAUSE_NANOS));
        let comparison = Comparison { index: run.first(), answers, again, pause: FIRST_PAUSE_NANOS, reply };
        self.cold.comparisons.push(comparison);
    }

    /// Records a member's answer.
    pub(crate) fn check_answered(&mut self, from: ReplicaId, index: Index, answer: CheckAnswer) {
        let Some(cold) = self.cold.get_mut() else { return };
        for comparison in cold.comparisons.iter_mut().filter(|c| c.index == index && !c.is_settled(from)) {
            comparison.answers.insert(from, answer);
        }
    }

    /// Completes the finished or expired comparisons. Returns the polls that are due.
    pub(crate) fn drive_comparisons(&mut self, now: Time) -> Vec<Message> {
        let mut questions = Vec::new();
        if self.cold.comparisons.is_empty() {
            return questions;
        }
        let (own, pause_max) = (self.config.replica, self.heartbeat_nanos());
        let members = self.core.membership();
        let Some(cold) = self.cold.get_mut() else { return questions };
        cold.comparisons.retain_mut(|c| {
            // Read once and kept: the local hash is dropped if the group quiesces before the others answer.
            if !c.is_settled(own) {
                c.answers.insert(own, self.shared.check_at(c.index));
            }
            let open = members.replicas().filter(|id| !members.is_witness(*id) && !c.is_settled(*id));
            let open: Vec<ReplicaId> = open.collect();
            if open.is_empty() || c.reply.deadline <= now {
                let report = c.report(members);
                sometimes!(report.not_compared.is_empty(), "all-replicas-compared");
                c.reply.resolve(Ok(report));
                return false;
            }
            if c.again <= now {
                c.pause = (2 * c.pause).min(pause_max.max(FIRST_PAUSE_NANOS));
                c.again = now.plus_nanos(c.pause);
                let body = Body::Check { index: c.index };
                let ask = |to: ReplicaId| Message { from: own, to, term: Term::ZERO, body: body.clone() };
                questions.extend(open.into_iter().filter(|id| *id != own).map(ask));
            }
            true
        });
        questions
    }

    /// When the comparisons next need ready handling.
    pub(crate) fn comparisons_deadline(&self) -> Time {
        self.cold.comparisons.iter().map(|c| c.again.min(c.reply.deadline)).min().unwrap_or(NEVER)
    }
}
