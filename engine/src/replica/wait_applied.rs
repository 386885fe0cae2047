//! Requests that wait for a replica to apply an index.
//!
//! Invariant: a request is queued for the apply worker directly after the entries that reach its index.

use crate::group::queue::ReadChunk;
use crate::util::NEVER;
use longboat_raft::{Index, Time};
use longboat_rsm::{RequestError, Stage};
use std::collections::BTreeMap;

/// Requests that may wait at one replica.
const WAITS_MAX: usize = 64 * 1024;

/// The waiting requests of one replica, by index.
#[derive(Debug)]
pub(crate) struct AppliedWaiters {
    by_index: BTreeMap<Index, Vec<ReadChunk>>,
    count: usize,
    /// A lower bound on the deadlines of the waiting requests.
    earliest: Time,
}

impl Default for AppliedWaiters {
    fn default() -> Self {
        Self::new()
    }
}

impl AppliedWaiters {
    pub(crate) const fn new() -> Self {
        Self { by_index: BTreeMap::new(), count: 0, earliest: NEVER }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_index.is_empty()
    }

    /// Adds requests; they are refused when too many wait.
    pub(crate) fn add(&mut self, waits: Vec<(Index, ReadChunk)>) {
        for (index, chunk) in waits {
            if self.count >= WAITS_MAX {
                chunk.reads.fail(&RequestError::Busy);
                continue;
            }
            self.count += 1;
            self.earliest = self.earliest.min(chunk.deadlines.earliest());
            self.by_index.entry(index).or_default().push(chunk);
        }
    }

    /// The earliest deadline.
    pub(crate) fn deadline(&self) -> Time {
        self.earliest
    }

    /// Takes the requests for indexes through `handed`, each with its index.
    pub(crate) fn reached(&mut self, handed: Index) -> Vec<(Index, ReadChunk)> {
        let mut reached = Vec::new();
        while let Some(entry) = self.by_index.first_entry().filter(|e| *e.key() <= handed) {
            let (index, chunks) = entry.remove_entry();
            reached.extend(chunks.into_iter().map(|chunk| (index, chunk)));
        }
        self.count -= reached.len();
        reached
    }

    /// Fails the expired requests.
    pub(crate) fn expire(&mut self, now: Time) {
        if now < self.earliest {
            return;
        }
        let late = RequestError::Timeout { stage: Stage::Apply, may_have_applied: false };
        for chunks in self.by_index.values_mut() {
            chunks.retain_mut(|c| c.expire(now, &late));
        }
        self.by_index.retain(|_, chunks| !chunks.is_empty());
        self.count = self.by_index.values().map(Vec::len).sum();
        let deadlines = self.by_index.values().flatten().map(|c| c.deadlines.earliest());
        self.earliest = deadlines.min().unwrap_or(NEVER);
    }

    pub(crate) fn fail(&mut self, error: &RequestError) {
        for chunk in std::mem::take(self).by_index.into_values().flatten() {
            chunk.reads.fail(error);
        }
    }
}
