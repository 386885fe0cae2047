//! The contents of a group's client queue: proposal chunks, reads and snapshot requests.
//!
//! Invariants: an empty queue costs one pointer, and capacity is never preallocated. A client sets the ready flag after
//! enqueuing, so a worker that clears the flag and then drains misses nothing.

pub use crate::group::deadlines::Deadlines;

use crate::group::snapshot::SnapshotRequest;
use crate::state::flow::memory::{LogMemory, QueueCharge, UNCHARGED_BYTES_MAX};
use crate::util::NEVER;
use longboat_raft::{Index, ProposeOptions, RunBuilder, Time};
use longboat_rsm::{AnyCompletion, AnyReads, RequestError, Stage};
use smallvec::SmallVec;
use std::sync::Arc;

/// Proposals that will become one run.
#[derive(Debug)]
pub struct Chunk {
    /// The entries.
    pub builder: RunBuilder,
    /// Where their results go: entry `i` has slot `i`.
    pub completion: Arc<dyn AnyCompletion>,
    /// The sequence number of the first entry; the others follow.
    pub first_sequence: u64,
    /// The clients' deadlines.
    pub deadlines: Deadlines,
    /// The options shared by all proposals in the chunk.
    pub options: ProposeOptions,
    /// No entry may be added, because the chunk holds deletions or its result type differs from that of commands.
    pub closed: bool,
    /// Whether the chunk holds deletions, which may use the upper half of the disk reserve.
    pub deletes: bool,
    /// Whether `completion` has slots for commit notices.
    pub notifies: bool,
    /// Whether the chunk was forwarded in an earlier term, whose leader did not append it.
    pub is_repeat: bool,
    /// The chunk's share of the host's memory budget.
    pub charge: QueueCharge,
}

impl Chunk {
    /// Moves the proposals to a new chunk, and leaves this one empty.
    pub(crate) fn take(&mut self) -> Self {
        Self {
            builder: std::mem::take(&mut self.builder),
            completion: Arc::clone(&self.completion),
            deadlines: std::mem::take(&mut self.deadlines),
            charge: std::mem::replace(&mut self.charge, QueueCharge::NONE),
            ..*self
        }
    }

    /// Charges the host's memory budget for the growth of a chunk to which a client has added commands.
    #[inline]
    pub(crate) fn charge_growth(&mut self, memory: &LogMemory) {
        self.charge.raise(memory, self.builder.encoded_len(), UNCHARGED_BYTES_MAX);
    }

    /// Charges the host's memory budget for the full size of a chunk that has to wait.
    pub(crate) fn charge_waiting(&mut self, memory: &LogMemory) {
        self.charge.raise(memory, self.builder.encoded_len(), 0);
    }

    /// Fails the expired entries. Returns false if none is left.
    ///
    /// While any entry remains, the whole chunk may still be proposed, so the expired entries must be reported as
    /// possibly applied.
    pub fn expire(&mut self, now: Time, error: &RequestError) -> bool {
        if self.deadlines.earliest() <= now {
            let error = match error {
                RequestError::Timeout { stage, .. } if self.deadlines.reach_beyond(now) => {
                    RequestError::Timeout { stage: *stage, may_have_applied: true }
                }
                other => other.clone(),
            };
            self.deadlines.expire(now, self.builder.count() as u32, &*self.completion, &error);
        }
        self.deadlines.earliest() != NEVER
    }

    /// Resolves every entry with an error.
    pub fn fail(&self, error: &RequestError) {
        // `Removed` would tell the client that its proposal may be in the log. A chunk's entries have not been
        // appended, so report `Dropped` instead.
        let error = if *error == RequestError::Removed { &RequestError::Dropped } else { error };
        self.completion.fail(0, self.builder.count() as u32, error);
    }
}

/// A batch of reads.
#[derive(Debug)]
pub struct ReadChunk {
    /// The queries.
    pub reads: Box<dyn AnyReads>,
    /// The clients' deadlines.
    pub deadlines: Deadlines,
}

impl ReadChunk {
    /// Fails the reads whose deadline has passed; false when none is left.
    pub fn expire(&mut self, now: Time, error: &RequestError) -> bool {
        if self.deadlines.earliest() <= now {
            self.deadlines.expire(now, self.reads.len() as u32, &*self.reads.results(), error);
        }
        self.deadlines.earliest() != NEVER
    }
}

/// Infrequent requests.
#[derive(Debug, Default)]
pub struct Extras {
    /// Read index requests.
    pub index_reads: Option<ReadChunk>,
    /// Whether a quorum must confirm the reads, even if the replica has a lease.
    pub needs_quorum: bool,
    /// Linearizable membership reads.
    pub membership_reads: Option<ReadChunk>,
    /// Requests that wait for an applied index.
    pub waits: Vec<(Index, ReadChunk)>,
}

impl Extras {
    /// How many requests there are.
    pub fn len(&self) -> usize {
        self.index_reads.iter().chain(&self.membership_reads).map(|r| r.reads.len()).sum::<usize>() + self.waits.len()
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The queued requests of one group.
#[derive(Debug, Default)]
pub struct Inbox {
    /// The chunks of proposals. New proposals are added to the last chunk.
    pub chunks: SmallVec<Chunk, 1>,
    /// The chunk to which new reads are added.
    pub reads: Option<ReadChunk>,
    /// A snapshot request that waits for the group's worker.
    pub snapshot: Option<SnapshotRequest>,
    /// Infrequent requests.
    pub extras: Option<Box<Extras>>,
    /// Entries in `chunks`.
    pub entries: usize,
    /// Bytes in `chunks`.
    pub bytes: usize,
}

impl Inbox {
    /// Appends newer requests to this inbox, which must hold only chunks.
    pub(crate) fn join(&mut self, newer: Self) {
        self.entries += newer.entries;
        self.bytes += newer.bytes;
        self.chunks.extend(newer.chunks);
        self.reads = newer.reads;
        self.snapshot = newer.snapshot;
        self.extras = newer.extras;
    }

    /// Fails the proposals whose deadline has passed.
    pub fn expire(&mut self, now: Time) {
        let late = RequestError::Timeout { stage: Stage::Queue, may_have_applied: false };
        let Self { chunks, entries, bytes, .. } = self;
        chunks.retain_mut(|chunk| {
            let waits = chunk.expire(now, &late);
            if !waits {
                *entries -= chunk.builder.count();
                *bytes -= chunk.builder.payload_bytes();
            }
            waits
        });
    }
}

impl Inbox {
    /// Whether nothing is queued.
    pub fn is_empty(&self) -> bool {
        self.chunks.is_empty() && self.reads.is_none() && self.snapshot.is_none() && self.extras.is_none()
    }

    /// The number of proposals and reads.
    pub(crate) fn requests(&self) -> usize {
        self.entries + self.reads.as_ref().map_or(0, |chunk| chunk.reads.len())
    }

    /// Fails all requests, none of which was proposed.
    pub fn fail(self, error: &RequestError) {
        for chunk in &self.chunks {
            chunk.fail(error);
        }
        let extras = self.extras.map(|e| *e).unwrap_or_default();
        let waits = extras.waits.into_iter().map(|w| w.1);
        for r in self.reads.into_iter().chain(extras.index_reads).chain(extras.membership_reads).chain(waits) {
            r.reads.fail(error);
        }
        if let Some(request) = self.snapshot {
            request.complete(Err(error.clone()));
        }
    }
}
