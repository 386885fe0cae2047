//! A replica's requests that wait outside its core. Usually there are none.
//!
//! Invariant: each request is in one of these queues, and is resolved when it leaves the last queue.

use crate::group::admin::Timeout;
use crate::group::queue::{Chunk, ReadChunk};
use crate::replica::wait_applied::AppliedWaiters;
use crate::util::ShortQueue;
use longboat_raft::lazy_box::Emptied;
use longboat_raft::{Core, Index, ReplicaId, Term, Time};
use longboat_rsm::{RequestError, Stage};
use smallvec::SmallVec;
use std::collections::VecDeque;

/// Reads that wait for an index.
#[derive(Debug)]
pub(crate) struct Asked {
    pub(crate) via: Via,
    pub(crate) since: Time,
    /// No entry of the current term had been handed to the apply worker when the index was requested, so the leader may
    /// refuse the request.
    pub(crate) is_early: bool,
    pub(crate) chunk: ReadChunk,
}

/// How reads are confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Via {
    /// By the core, under this context. Adjacent chunks may share it.
    Core(u64),
    /// By the leader, under this context. The core does not know of the request.
    Leader(u64),
    /// By the members' hosts, in their replies to the read check with this number or a later one.
    Hosts {
        number: u64,
        /// The term in which the members in `confirmed` were found to follow this leader.
        term: Term,
        confirmed: SmallVec<ReplicaId, 2>,
    },
}

impl Via {
    /// Withdraws the request.
    pub(crate) fn give_up(&self, core: &mut Core) {
        if let Self::Core(context) = self {
            core.give_up_read(*context);
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct PendingRequests {
    /// Chunks that wait for a leader.
    pub(crate) parked: VecDeque<Chunk>,
    /// Reads that wait for a read index, oldest first.
    pub(crate) asked: ShortQueue<Asked>,
    /// Reads whose index is known and not yet handed to apply.
    pub(crate) confirmed: Vec<(Index, ReadChunk)>,
    /// Reads that need a new read index request.
    pub(crate) unasked: Vec<ReadChunk>,

    pub(crate) waits: AppliedWaiters,
    /// The deadlines of requests that run elsewhere: snapshots and compactions.
    timeouts: Vec<Timeout>,
}

impl Emptied for PendingRequests {
    const EMPTY: &'static Self = &Self {
        parked: VecDeque::new(),
        asked: ShortQueue::new(),
        confirmed: Vec::new(),
        unasked: Vec::new(),

        waits: AppliedWaiters::new(),
        timeouts: Vec::new(),
    };

    fn is_emptied(&self) -> bool {
        let has_reads = !(self.asked.is_empty() && self.confirmed.is_empty() && self.unasked.is_empty());
        !has_reads && self.parked.is_empty() && self.waits.is_empty() && self.timeouts.is_empty()
    }
}

impl PendingRequests {
    /// Chunks of proposals and of reads.
    pub(crate) fn count(&self) -> usize {
        self.parked.len() + self.reads()
    }

    /// Chunks of reads.
    pub(crate) fn reads(&self) -> usize {
        self.asked.len() + self.confirmed.len() + self.unasked.len()
    }

    /// The number of proposals and reads in all waiting chunks.
    pub(crate) fn requests(&self) -> usize {
        let reads = self.asked.iter().map(|r| &r.chunk).chain(self.confirmed.iter().map(|r| &r.1)).chain(&self.unasked);
        reads.map(|chunk| chunk.reads.len()).chain(self.parked.iter().map(|chunk| chunk.builder.count())).sum()
    }

    /// The earliest request deadline or read retry.
    pub(crate) fn deadline(&self, read_timeout_nanos: u64) -> Time {
        let mut earliest = self.waits.deadline();
        for asked in self.asked.iter() {
            earliest = earliest.min(asked.chunk.deadlines.earliest()).min(asked.since.plus_nanos(read_timeout_nanos));
        }
        if !self.parked.is_empty() {
            earliest = self.parked.iter().map(|chunk| chunk.deadlines.earliest()).fold(earliest, Time::min);
        }
        let earliest = self.unasked.iter().map(|r| r.deadlines.earliest()).fold(earliest, Time::min);
        let earliest = self.confirmed.iter().map(|r| r.1.deadlines.earliest()).fold(earliest, Time::min);
        self.timeouts.iter().map(|t| t.deadline).fold(earliest, Time::min)
    }

    /// Enforces the deadline of a request that runs elsewhere, and forgets the completed requests.
    pub(crate) fn watch(&mut self, timeout: Timeout) {
        self.timeouts.retain(Timeout::is_open);
        self.timeouts.push(timeout);
    }

    /// Fails the expired requests.
    pub(crate) fn expire(&mut self, now: Time, core: &mut Core) {
        let no_leader = RequestError::Timeout { stage: Stage::NoLeader, may_have_applied: false };
        self.parked.retain_mut(|c| c.expire(now, &no_leader));
        let late = RequestError::Timeout { stage: Stage::Quorum, may_have_applied: false };
        let mut abandoned = Vec::new();
        self.asked.retain_mut(|r| {
            let waits = r.chunk.expire(now, &late);
            abandoned.extend((!waits).then(|| r.via.clone()));
            waits
        });
        abandoned.dedup();
        for via in abandoned.iter().filter(|via| self.asked.iter().all(|r| r.via != **via)) {
            via.give_up(core);
        }
        self.confirmed.retain_mut(|r| r.1.expire(now, &late));
        self.unasked.retain_mut(|r| r.expire(now, &late));
        self.waits.expire(now);
        for timeout in self.timeouts.extract_if(.., |t| t.deadline <= now) {
            timeout.expire();
        }
    }

    /// Fails the parked proposals, which will never be applied.
    pub(crate) fn fail_parked(&mut self, error: &RequestError) {
        for chunk in self.parked.drain(..) {
            chunk.fail(error);
        }
    }

    pub(crate) fn fail(&mut self, error: &RequestError) {
        self.fail_parked(error);
        let reads = self.asked.take().into_iter().map(|r| r.chunk).chain(self.unasked.drain(..));
        for r in reads.chain(self.confirmed.drain(..).map(|r| r.1)) {
            r.reads.fail(error);
        }
        self.waits.fail(error);
        for timeout in self.timeouts.drain(..) {
            timeout.fail(error);
        }
    }
}
