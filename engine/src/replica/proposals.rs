//! Drains a replica's client queue into its core. Proposals are parked while there is no leader.

use crate::group::queue::{Chunk, Extras, Inbox, ReadChunk};
use crate::group::reason;
use crate::group::snapshot::SnapshotRequest;
use crate::replica::Replica;
use crate::replica::context::{Deferred, StepContext};
use crate::replica::tracker::{Kept, Ticket};
use crate::state::flow::memory::QueueCharge;
use crate::util::NEVER;
use longboat_raft::{Proposed, RefusedReason, RefusedWhy, ReplicaId, Time};
use longboat_rsm::RequestError;
use std::sync::Arc;

/// The proposal bytes drained from a group per pass: one journal record. Each record costs a disk flush and, for new
/// blocks, a file system commit; with 2 MiB in flight, 512 KiB per pass was 20% slower. A full pass delays the worker's
/// other groups by a few milliseconds.
const DRAIN_BYTES_MAX: usize = 4 << 20;

impl Replica {
    /// Acts on the ready flags in `reasons`. `take_proposals` is false while a backup has paused the group's commands,
    /// and while the disk is behind. Returns whether the replica needs ready handling. Reads that bypass the core need
    /// none.
    pub(crate) fn drain(&mut self, cx: &mut StepContext, now: Time, reasons: u32, take_proposals: bool) -> bool {
        if reasons & reason::MAY_SEND != 0 {
            self.sending.has_turn();
        }
        // Update the suspected hosts now, so that a request does not wait for the rate-limited wakeup that would tell
        // this replica that its leader has failed.
        self.sync_suspicions(now, &cx.io.host.peers);
        let (request, only_reads) = self.drain_queue(cx, now, take_proposals).unwrap_or_default();
        // A requested snapshot stands in for an automatic snapshot, but an export does not.
        let is_covered = request.as_ref().is_some_and(|request| request.export_to().is_none());
        if let Some(request) = request {
            if let Some(timeout) = request.timeout() {
                self.waiting.watch(timeout);
            }
            cx.defer(self.at, Deferred::Request(request));
        }
        if reasons & reason::SNAPSHOT_DUE != 0 && !is_covered {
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

    /// Passes the queued requests to the core. Returns the snapshot request, and whether there were only reads; `None`
    /// if the queue was empty.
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
            // Leave a spare buffer in the queue for the next client.
            std::mem::replace(&mut *waiting, cx.spares.inbox.take())?
        };
        cx.spares.trackers.fill(&mut self.tracker);
        let only_reads = inbox.chunks.is_empty() && inbox.snapshot.is_none() && inbox.extras.is_none();
        if let Some(extras) = inbox.extras.take() {
            self.start_with_extras(cx, now, inbox.reads.take(), *extras);
        } else if let Some(reads) = inbox.reads.take() {
            self.start_reads(cx, now, reads, true);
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
        self.propose_queued(now, &mut inbox, bytes_max);
        let has_more = !inbox.chunks.is_empty();
        self.put_back(cx, inbox);
        if has_more {
            // Continue in a later round, so that the chunks proposed so far are written and replicated while the
            // remaining chunks are checksummed and sealed.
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
            self.start_reads(cx, now, reads, !extras.needs_quorum);
        }
    }

    /// Requeues chunks ahead of the chunks that arrived meanwhile, or keeps the emptied buffer.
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

    /// Proposes or parks the first chunks of `inbox`, until they have reached `bytes_max`.
    fn propose_queued(&mut self, now: Time, inbox: &mut Inbox, bytes_max: usize) {
        let (mut count, mut bytes) = (0, 0);
        for chunk in &mut inbox.chunks {
            (count, bytes) = (count + 1, bytes + chunk.builder.encoded_len());
            inbox.entries -= chunk.builder.count();
            inbox.bytes -= chunk.builder.payload_bytes();
            self.propose(now, chunk);
            if bytes >= bytes_max {
                break;
            }
        }
        if count == inbox.chunks.len() { inbox.chunks.clear() } else { drop(inbox.chunks.drain(..count)) }
    }

    /// Proposes, parks or fails the chunk's entries. The chunk is borrowed because the struct is too large to move
    /// cheaply, and the caller drops what is left of it.
    fn propose(&mut self, now: Time, chunk: &mut Chunk) {
        if chunk.builder.is_empty() {
            return;
        }
        if self.is_leaving() {
            return chunk.fail(&RequestError::NoLeader);
        }
        if !self.waiting.parked.is_empty() || self.awaits_term() {
            return self.park(chunk.take());
        }
        // The disk may have filled up while the chunk was queued.
        if self.shared.host.budgets.disk().refuses_commands().is_some() && !chunk.deletes {
            return chunk.fail(&RequestError::Busy);
        }
        if let Some(why) = self.refuses_split(chunk.builder.control()) {
            return chunk.fail(&RequestError::ConfigRefused(why));
        }
        let Chunk { first_sequence, options, deletes, notifies, is_repeat, .. } = *chunk;
        let count = chunk.builder.count() as u32;
        let proposed = match self.core.propose_from(now, &mut chunk.builder, self.origin, options) {
            Ok(proposed) => proposed,
            Err(why) => match refusal_of(why, self.core.leader()) {
                // Retried when a leader is known or the transfer ends.
                Refusal::Later => return self.park(chunk.take()),
                Refusal::Final(error) => return chunk.fail(&error),
            },
        };
        chunk.completion.measurement().inspect(|measured| measured.start(now));
        let (results, deadlines) = (Arc::clone(&chunk.completion), std::mem::take(&mut chunk.deadlines));
        let ticket = Ticket { results, first_sequence, count, deadlines, notifies };
        let charge = std::mem::replace(&mut chunk.charge, QueueCharge::NONE);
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

    fn park(&mut self, mut chunk: Chunk) {
        chunk.charge_waiting(self.shared.host.budgets.memory());
        self.waiting.parked.push_back(chunk);
    }

    /// Proposes the parked chunks if there is a leader. Chunks still in the client queue are handled once none is
    /// parked, or when they expire.
    pub(super) fn unpark(&mut self, now: Time) {
        if self.core.leader().is_some() && !self.waiting.parked.is_empty() {
            for mut chunk in std::mem::take(&mut self.waiting.parked) {
                self.propose(now, &mut chunk);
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
