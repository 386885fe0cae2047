//! The history of one key set, in the format of `porcupine/model.go`.

use super::request::{Reply, Request, Results, Step};
use serde::Serialize;
use std::ops::Range;

/// A history is full at this many entries, or this many unknown outcomes. Each unknown outcome can double the checker's
/// work.
const ENTRIES_MAX: usize = 2_000;
const UNKNOWN_MAX: usize = 4;

#[derive(Default, Serialize)]
pub(super) struct History(Vec<Entry>);

#[derive(Serialize)]
struct Entry {
    id: u64,
    client: usize,
    start: u64,
    end: u64,
    outcome: Outcome,
    steps: Vec<Step>,
    results: Results,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
pub(super) enum Outcome {
    Committed,
    Aborted,
    Unknown,
}

impl History {
    /// Notes a request that ran during `nanos`. A client that was killed gives no reply.
    ///
    /// The writes of a transaction that has failed without an effect are left out, so no read may see them.
    pub(super) fn note(&mut self, client: usize, nanos: Range<u64>, request: &Request, reply: Option<Reply>) {
        let Reply { committed, aborted, is_unknown } =
            reply.unwrap_or(Reply { committed: None, aborted: Results::new(), is_unknown: true });
        let mut push = |outcome, steps: &[Step], results| {
            let steps = steps.to_vec();
            self.0.push(Entry { id: request.id, client, start: nanos.start, end: nanos.end, outcome, steps, results });
        };
        let taken = &request.steps[..aborted.len()];
        if !taken.iter().all(Step::writes) {
            push(Outcome::Aborted, taken, aborted);
        }
        if let Some(results) = committed {
            push(Outcome::Committed, &request.steps, results);
        } else if is_unknown && request.steps.iter().any(Step::writes) {
            push(Outcome::Unknown, &request.steps, Results::new());
        }
    }

    pub(super) fn count(&self, outcome: Outcome) -> usize {
        self.0.iter().filter(|entry| entry.outcome == outcome).count()
    }

    pub(super) fn is_full(&self) -> bool {
        self.0.len() >= ENTRIES_MAX || self.count(Outcome::Unknown) >= UNKNOWN_MAX
    }
}
