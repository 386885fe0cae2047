//! Drains a replica's client queue into its core. Proposals are parked while there is no leader.

use crate::group::queue::{Chunk, Extras, Inbox, ReadChunk};
use crate::group::reason;
use crate::group::snapshot::SnapshotRequest;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::replica::tracker::{Kept, Ticket};
use crate::util::NEVER;
use longboat_raft::{Proposed, RefusedReason, RefusedWhy, ReplicaId, Time};
use longboat_rsm::RequestError;

/// The proposal bytes drained from a group per pass: one journal record. Each record costs a disk flush and, for new
/// blocks, a file system commit; with 2 MiB in flight, 512 KiB per pass was 20% slower. A full pass delays the worker's
/// other groups by a few milliseconds.
const DRAIN_BYTES_MAX: usize = 4 << 20;

impl Replica {
    /// Acts on the ready flags in `reasons`. `take_proposals` is false while the disk is behind. Returns whether
    /// the replica needs ready handling, which reads that bypass the core do not.
    pub(crate) fn drain(&mut self, cx: &mut StepContext, now: Time, reasons: u32, take_proposals: bool) -> bool {
        if reasons & reason::MAY_SEND != 0 {
            self.sending.has_turn();
        }
        // A request must not wait for this replica's turn to learn that its leader has failed.
        self.sync_suspicions(now, &cx.io.host.peers);
        let (request, only_reads) = self.drain_queue(cx, now, take_proposals).unwrap_or_default();
        if let Some(request) = request {
            if let Some(timeout) = request.timeout() {
                self.waiting.watch(timeout);
            }
            cx.defer(self.at, Deferred::Request(request));
        } else if reasons & reason::SNAPSHOT_DUE != 0 {
            cx.defer(self.at, Deferred::Request(SnapshotRequest::periodic(&self.shared)));
        }
        if reasons & reason::REWRITE != 0 {
            cx.defer(self.at, Deferred::Rewrite);
        }
        if reasons & reason::COMPACT != 0 {
            cx.defer(self.at, Deferred::Compact);
        }
        !only_reads || reasons != reason::QUEUE
    }

    /// Passes the queued requests to the core. `take_proposals` is false while the host has too many unsynced bytes.
    /// Returns the snapshot request, and whether there were only reads; `None` if the queue was empty.
    fn drain_queue(
        &mut self,
        cx: &mut StepContext,
        now: Time,
        take_proposals: bool,
    ) -> Option<(Option<SnapshotRequest>, bool)> {
        let mut inbox = {
            let mut waiting = self.shared.inbox.lock();
            waiting.as_ref().filter(|inbox| !inbox.is_empty())?;
            self.mark_busy();
            // The client that comes next finds a buffer.
            std::mem::replace(&mut *waiting, cx.spares.inbox.take())?
        };
        cx.spares.trackers.fill(&mut self.tracker);
        let only_reads = inbox.chunks.is_empty() && inbox.snapshot.is_none() && inbox.extras.is_none();
        if let Some(extras) = inbox.extras.take() {
            self.start_with_extras(cx, now, inbox.reads.take(), *extras);
        } else if let Some(reads) = inbox.reads.take() {
            self.start_reads(cx, now, reads);
        }
        let snapshot = inbox.snapshot.take();
        self.queued_until = NEVER;
        if inbox.chunks.is_empty() {
            self.put_back(cx, inbox);
            return Some((snapshot, only_reads));
        }
        let bytes_max = self.take_turn(now).min(DRAIN_BYTES_MAX);
        if !take_proposals || bytes_max == 0 || !self.waiting.parked.is_empty() {
            inbox.expire(now);
            self.put_back(cx, inbox);
            return Some((snapshot, only_reads));
        }
        let mut bytes = 0;
        let fits = |chunk: &&Chunk| {
            let before = bytes;
            bytes += chunk.builder.encoded_len();
            before < bytes_max
        };
        let count = inbox.chunks.iter().take_while(fits).count();
        let Inbox { chunks, entries, bytes, .. } = &mut *inbox;
        for chunk in chunks.drain(..count) {
            *entries -= chunk.builder.count();
            *bytes -= chunk.builder.payload_bytes();
            self.propose(now, chunk);
        }
        let has_more = !inbox.chunks.is_empty();
        self.put_back(cx, inbox);
        if has_more {
            // The drained part is written and replicated while the rest is checksummed and sealed.
            self.queued_until = NEVER;
            self.shared.ready(reason::QUEUE);
        }
        Some((snapshot, only_reads))
    }

    #[inline(never)]
    fn start_with_extras(&mut self, cx: &mut StepContext, now: Time, reads: Option<ReadChunk>, extras: Extras) {
        if !extras.waits.is_empty() {
            self.waiting.waits.add(extras.waits);
        }
        for reads in reads.into_iter().chain(extras.index_reads).chain(extras.membership_reads) {
            self.start_reads(cx, now, reads);
        }
    }

    /// Requeues chunks ahead of those that arrived meanwhile, or keeps the emptied buffer.
    fn put_back(&mut self, cx: &mut StepContext, mut inbox: Box<Inbox>) {
        if inbox.chunks.is_empty() {
            inbox.chunks.shrink_to_fit();
            cx.spares.inbox = Some(inbox);
            return;
        }
        inbox.chunks.iter_mut().for_each(|chunk| chunk.charge_waiting(self.shared.host.budgets.memory()));
        self.queued_until = inbox.chunks.iter().map(|c| c.deadlines.earliest()).fold(NEVER, Time::min);
        self.shared.inbox.put_back(inbox, Inbox::join);
    }

    fn propose(&mut self, now: Time, chunk: Chunk) {
        if chunk.builder.is_empty() {
            return;
        }
        if self.is_leaving() {
            return chunk.fail(&RequestError::NoLeader);
        }
        if !self.waiting.parked.is_empty() || self.awaits_term() {
            return self.park(chunk);
        }
        // The disk may have filled up while the chunk was queued.
        if self.shared.host.budgets.disk().refuses_commands().is_some() && !chunk.deletes {
            return chunk.fail(&RequestError::Busy);
        }
        if let Some(why) = self.refuses_split(chunk.builder.control()) {
            return chunk.fail(&RequestError::ConfigRefused(why));
        }
        let Chunk {
            builder,
            completion,
            first_sequence,
            deadlines,
            options,
            closed,
            deletes,
            notifies,
            is_repeat,
            charge,
        } = chunk;
        let count = builder.count() as u32;
        match self.core.propose(now, builder, self.origin, options) {
            Ok(proposed) => {
                completion.measurement().inspect(|measured| measured.start(now));
                let ticket = Ticket { results: completion, first_sequence, count, deadlines, notifies };
                match proposed {
                    Proposed::Appended { term, first, .. } => self.tracker.appended(ticket, term, first),
                    Proposed::Forwarded { .. } => {
                        let ask_at = now.plus_nanos(self.forward_timeout_nanos());
                        self.tracker.forwarded(ticket, self.core.term(), ask_at);
                        if let Some(run) = self.core.last_forwarded().filter(|_| options.expected_term.is_none()) {
                            let kept = Kept { run: run.clone(), deletes, charge };
                            self.tracker.keep_forwarded(self.shared.host.budgets.memory(), kept, is_repeat);
                        }
                    }
                }
            }
            Err(refused) => {
                let chunk = Chunk {
                    builder: *refused.chunk,
                    completion,
                    first_sequence,
                    deadlines,
                    options,
                    closed,
                    deletes,
                    notifies,
                    is_repeat,
                    charge,
                };
                match refusal_of(refused.reason, self.core.leader()) {
                    // Retried when a leader is known or the transfer ends.
                    Refusal::Later => self.park(chunk),
                    Refusal::Final(error) => chunk.fail(&error),
                }
            }
        }
    }

    fn park(&mut self, mut chunk: Chunk) {
        chunk.charge_waiting(self.shared.host.budgets.memory());
        self.waiting.parked.push_back(chunk);
    }

    /// Proposes the parked chunks if there is a leader. Chunks still in the client queue are handled once none is
    /// parked, or when they expire.
    pub(super) fn unpark(&mut self, now: Time) {
        if self.core.leader().is_some() && !self.waiting.parked.is_empty() {
            for chunk in std::mem::take(&mut self.waiting.parked) {
                self.propose(now, chunk);
            }
            self.waiting.shrink();
        }
        if self.queued_until != NEVER && (self.waiting.parked.is_empty() || self.queued_until <= now) {
            self.queued_until = NEVER;
            self.shared.ready(reason::QUEUE);
        }
    }
}

/// How to handle a refused proposal.
pub(crate) enum Refusal {
    /// Retry later.
    Later,
    Final(RequestError),
}

pub(crate) fn refusal_of(why: RefusedWhy, leader: Option<ReplicaId>) -> Refusal {
    match why {
        RefusedWhy::NoLeader | RefusedWhy::Transferring => Refusal::Later,
        RefusedWhy::ConfigChange(why) => Refusal::Final(RequestError::ConfigRefused(why)),
        RefusedWhy::NotLeader => Refusal::Final(RequestError::NotLeader { leader }),
        RefusedWhy::TermChanged { current } => Refusal::Final(RequestError::TermChanged { current }),
        _ => Refusal::Final(RequestError::Busy),
    }
}

/// Maps a leader's refusal to the forwarded request's error.
pub(crate) fn forward_refusal_of(reason: RefusedReason) -> RequestError {
    match reason {
        RefusedReason::Busy => RequestError::Busy,
        RefusedReason::NotLeader => RequestError::Dropped,
        RefusedReason::ConfigChange(why) => RequestError::ConfigRefused(why),
    }
}
