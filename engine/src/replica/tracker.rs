//! Tracks proposals from the client queue to their results.
//!
//! Invariants:
//! - The proposing replica completes a proposal, with its state machine's result.
//! - A chunk is proposed again only if it was forwarded, a later term proves that it was not applied, and no later
//!   chunk was committed. So proposals are applied in order.
//! - A leader identifies a chunk by term and first index. The chunk was definitely not applied if another term commits
//!   at that index, or a later term before it.
//! - A forwarded chunk is identified by its sequence numbers. An applied entry completes only its own slot; earlier
//!   slots stay open until they are applied, refused, found lost or timed out.

use crate::group::queue::{Chunk, Deadlines};
use crate::mailbox::Waiter;
use crate::state::flow::memory::{LogMemory, QueueCharge, UNCHARGED_BYTES_MAX};
use crate::util::ShortQueue;
use longboat_raft::lazy_box::Emptied;
use longboat_raft::{Index, LogPos, Origin, ProposeOptions, Run, RunBuilder, Term, Time, sometimes};
use longboat_rsm::{AnyCompletion, RequestError, Stage};
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

/// The most bytes of forwarded entries that a replica keeps for the next leader. Further chunks fail if the leader
/// changes.
const KEPT_BYTES_MAX: usize = 16 << 20;

/// A chunk whose entries were given to the core.
#[derive(Debug)]
pub struct Ticket {
    /// Where the results go: entry `i` has slot `i`.
    pub results: Arc<dyn AnyCompletion>,
    /// The sequence number of the first entry.
    pub first_sequence: u64,
    /// The number of entries.
    pub count: u32,
    /// The clients' deadlines.
    pub deadlines: Deadlines,
    /// Whether `results` has slots for commit notices.
    pub notifies: bool,
}

impl Ticket {
    /// Sends the commit notices of `run`, whose first entry has `first_slot`, and returns its waiter.
    fn committed(&self, first_slot: u32, run: &Run) -> Waiter {
        if self.notifies
            && let Some(commits) = self.results.commits()
        {
            commits.complete(first_slot, (0..run.count()).map(|nth| Ok(Index(run.first().0 + nth as u64))));
        }
        Waiter { results: Arc::clone(&self.results), first_slot }
    }

    /// Resolves the entries from `from` on with an error.
    fn fail(&self, from: u32, error: &RequestError) {
        self.results.fail(from, self.count - from, error);
    }

    fn expire(&mut self, now: Time, error: &RequestError) {
        self.deadlines.expire(now, self.count, &*self.results, error);
    }
}

#[derive(Debug)]
struct Local {
    term: Term,
    first: Index,
    /// Earlier slots were handed to apply, which resolves them.
    next_slot: u32,
    ticket: Ticket,
}

impl Local {
    fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.ticket.count) - 1)
    }
}

#[derive(Debug)]
struct Forwarded {
    /// The term of the leader to which the chunk was sent.
    term: Term,
    ticket: Ticket,
    /// The slots before this one were handed to apply.
    next_slot: u32,
    open: u32,
    /// When to query the leader about the chunk.
    ask_at: Time,
    /// The copy of the chunk's entries. `None` once a later chunk has overtaken this chunk.
    kept: Option<Kept>,
    /// The total size of the copies kept for all chunks that were forwarded before this one. It is a running total, so
    /// only differences are meaningful.
    kept_before: usize,
    /// The chunk was also forwarded in an earlier term.
    is_repeat: bool,
}

/// The entries of a forwarded chunk, to propose them again in a later term.
#[derive(Debug)]
pub(crate) struct Kept {
    pub(crate) run: Run,
    /// Whether the entries are deletions.
    pub(crate) deletes: bool,
    pub(crate) charge: QueueCharge,
}

impl Forwarded {
    fn kept_through(&self) -> usize {
        self.kept_before + self.kept.as_ref().map_or(0, |kept| kept.run.encoded_len())
    }

    /// The sequence number after the chunk's last entry.
    fn end(&self) -> u64 {
        self.ticket.first_sequence + u64::from(self.ticket.count)
    }
}

/// A request handed to the apply worker, which may still time out.
#[derive(Debug)]
struct Handed {
    through: Index,
    results: Arc<dyn AnyCompletion>,
    slots: Range<u32>,
    deadlines: Deadlines,
    /// For reads: the number of read chunks handed over, including this one.
    reads: Option<u64>,
}

/// A replica's requests in flight.
#[derive(Debug, Default)]
pub struct Tracker {
    local: ShortQueue<Local>,
    forwarded: VecDeque<Forwarded>,
    handed: ShortQueue<Handed>,
    /// A lower bound on the deadlines of the tracked requests.
    deadline: Option<Time>,
}

impl Emptied for Tracker {
    const EMPTY: &'static Self =
        &Self { local: ShortQueue::new(), forwarded: VecDeque::new(), handed: ShortQueue::new(), deadline: None };

    fn is_emptied(&self) -> bool {
        self.local.is_empty() && self.handed.is_empty() && self.forwarded.is_empty()
    }
}

impl Tracker {
    /// Frees unused capacity.
    pub(crate) fn shrink(&mut self) {
        self.local.shrink_to_fit();
        self.forwarded.shrink_to_fit();
        self.handed.shrink_to_fit();
    }

    /// When to call [`Tracker::expire`].
    pub fn deadline(&self) -> Time {
        self.deadline.unwrap_or(Time(u64::MAX))
    }

    fn note(&mut self, at: Time) {
        self.deadline = Some(self.deadline().min(at));
    }

    /// Tracks a chunk that this leader appended at `first`.
    #[inline]
    pub fn appended(&mut self, ticket: Ticket, term: Term, first: Index) {
        self.note(ticket.deadlines.earliest());
        self.local.push_back(Local { term, first, next_slot: 0, ticket });
    }

    /// Tracks a chunk forwarded to the leader of `term`, to be queried at `ask_at`.
    pub fn forwarded(&mut self, ticket: Ticket, term: Term, ask_at: Time) {
        self.note(ticket.deadlines.earliest().min(ask_at));
        let open = ticket.count;
        let kept_before = self.forwarded.back().map_or(0, Forwarded::kept_through);
        self.forwarded.push_back(Forwarded {
            term,
            ticket,
            next_slot: 0,
            open,
            ask_at,
            kept: None,
            kept_before,
            is_repeat: false,
        });
    }

    /// Keeps the entries of the chunk that was forwarded last, if there is room.
    pub(crate) fn keep_forwarded(&mut self, memory: &LogMemory, mut kept: Kept, is_repeat: bool) {
        let start = self.forwarded.front().map_or(0, |f| f.kept_before);
        if let Some(last) = self.forwarded.back_mut() {
            let (before, bytes) = (last.kept_before - start, kept.run.encoded_len());
            let is_free = before + bytes <= UNCHARGED_BYTES_MAX;
            if is_free || (before < KEPT_BYTES_MAX && !memory.is_queue_full()) {
                kept.charge.raise(memory, if is_free { 0 } else { bytes }, 0);
                last.kept = Some(kept);
            }
            last.is_repeat = is_repeat;
        }
    }

    /// Whether a chunk that was forwarded before `term` is pending.
    pub(crate) fn has_forwarded_before(&self, term: Term) -> bool {
        self.forwarded.front().is_some_and(|f| f.term < term)
    }

    /// Ends the chunks forwarded before `term`, once an entry of that term is committed. Only the leader of a chunk's
    /// own term appends it, so it cannot appear later. Returns the chunks that can be proposed again, and fails the
    /// other chunks.
    pub(crate) fn take_outlived(&mut self, term: Term) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        while self.has_forwarded_before(term) {
            sometimes!("forwarded-chunk-outlived-by-a-term");
            let f = self.forwarded.pop_front().expect("the queue is not empty");
            let Some(Kept { run, deletes, charge }) = f.kept.filter(|_| f.open == f.ticket.count) else {
                f.ticket.fail(f.next_slot, &RequestError::Dropped);
                continue;
            };
            let Ticket { results: completion, first_sequence, deadlines, notifies, .. } = f.ticket;
            let (builder, options) = (RunBuilder::reopen(&run), ProposeOptions::default());
            chunks.push(Chunk {
                builder,
                completion,
                first_sequence,
                deadlines,
                options,
                closed: true,
                deletes,
                notifies,
                is_repeat: true,
                charge,
            });
        }
        self.drop_closed();
        chunks
    }

    /// Whether the chunk stays pending despite a refusal: it can be sent to the next leader, or it is already being
    /// forwarded for the second time. A refusal does not say which term it is from, so the refusal of a repeated chunk
    /// may concern the earlier attempt.
    pub(crate) fn ignores_refusal(&self, first_sequence: u64, awaits_leader: bool) -> bool {
        let chunk = self.find_forwarded(first_sequence).map(|at| &self.forwarded[at]);
        chunk.is_ok_and(|f| f.is_repeat || (awaits_leader && f.kept.is_some()))
    }

    /// Returns the sequence number below which to query the leader of the current `term`, or 0 if nothing is overdue.
    /// Schedules the next query for `again`.
    pub fn due_forwards(&mut self, now: Time, term: Term, again: Time) -> u64 {
        let Some(last) = self.forwarded.iter().rposition(|f| f.ask_at <= now) else { return 0 };
        let mut before = 0;
        for f in self.forwarded.range_mut(..=last) {
            // Chunks from earlier terms are resolved when an entry of this term is handed to apply.
            f.ask_at = if f.term == term { again } else { Time(u64::MAX) };
            if f.term == term && f.open > 0 {
                before = f.end();
            }
        }
        before
    }

    /// Fails as lost the pending chunks forwarded in `term` with numbers below `before`. Returns whether there were
    /// any.
    pub fn closed(&mut self, term: Term, before: u64) -> bool {
        let mut any = false;
        for f in self.forwarded.iter_mut().filter(|f| f.open > 0 && f.term == term && f.end() <= before) {
            f.ticket.fail(f.next_slot, &RequestError::Dropped);
            (f.open, any) = (0, true);
        }
        self.drop_closed();
        any
    }

    /// Fails a forwarded chunk that the leader refused, and that was therefore not applied.
    pub fn refused(&mut self, first_sequence: u64, error: &RequestError) {
        if let Ok(at) = self.find_forwarded(first_sequence) {
            sometimes!("forwarded-chunk-refused");
            let f = &mut self.forwarded[at];
            f.ticket.fail(f.next_slot, error);
            f.open = 0;
            self.drop_closed();
        }
    }

    /// Handles a log reset to a snapshot at `through`. The chunks that it covers have an unknown outcome.
    pub fn skipped(&mut self, through: LogPos) {
        // Chunks are ordered by term but not by index: a truncated chunk may lie far beyond the next chunk appended. So
        // each chunk is checked against its own index.
        while let Some(front) = self.local.front() {
            let is_covered = front.first <= through.index;
            // Terms never decrease along the log, so no entry of an earlier term can follow the snapshot.
            let is_cut = front.term < through.term;
            sometimes!(is_covered, "chunk-covered-by-an-install");
            if !is_covered && !is_cut {
                break;
            }
            self.pop_local(if is_covered { &RequestError::OutcomeUnknown } else { &RequestError::Dropped });
        }
        for f in self.forwarded.drain(..) {
            f.ticket.fail(f.next_slot, &RequestError::OutcomeUnknown);
        }
    }

    /// Passes the waiter and deadlines of a committed run to the caller. `own` is this replica's origin.
    #[inline(always)]
    pub(crate) fn claim(&mut self, run: &Run, own: Origin) -> Option<(Waiter, Deadlines)> {
        self.match_local(run).or_else(|| self.match_forwarded(run, own))
    }

    /// Returns the waiter of a committed run that is handed to apply. `own` is this replica's origin.
    pub fn handed(&mut self, run: &Run, own: Origin) -> Option<Waiter> {
        let (waiter, deadlines) = self.claim(run, own)?;
        let slots = waiter.first_slot..waiter.first_slot + run.count() as u32;
        self.handed.push_back(Handed {
            through: run.last(),
            results: Arc::clone(&waiter.results),
            slots,
            deadlines,
            reads: None,
        });
        Some(waiter)
    }

    /// Tracks reads that are handed to apply after index `through`, as the replica's read chunk `number`.
    #[inline]
    pub fn handed_reads(
        &mut self,
        results: Arc<dyn AnyCompletion>,
        count: u32,
        (through, number): (Index, u64),
        deadlines: Deadlines,
    ) {
        self.note(deadlines.earliest());
        let reads = Some(number);
        self.handed.push_back(Handed { through, results, slots: 0..count, deadlines, reads });
    }

    #[inline(always)]
    fn match_local(&mut self, run: &Run) -> Option<(Waiter, Deadlines)> {
        while let Some(front) = self.local.front_mut() {
            if front.first > run.last() && front.term >= run.term() {
                return None;
            }
            if front.first > run.last() {
                // Terms never decrease along the log, so the chunk cannot commit. Fail it now: an idle group might not
                // reach its index for a long time.
                sometimes!("chunk-cut-by-a-later-term");
                self.pop_local(&RequestError::Dropped);
            } else if front.last() < run.first() {
                // A snapshot covered its index, so it was never handed to apply.
                self.pop_local(&RequestError::OutcomeUnknown);
            } else if front.term != run.term() {
                // Log matching: with another term at this index, the rest of the chunk can never commit.
                sometimes!("chunk-overwritten-by-another-term");
                self.pop_local(&RequestError::Dropped);
            } else {
                assert!(
                    front.first <= run.first() && run.last() <= front.last(),
                    "a committed run must lie within one chunk: {run:?} of {}..={}",
                    front.first,
                    front.last()
                );
                let first_slot = (run.first().0 - front.first.0) as u32;
                let waiter = front.ticket.committed(first_slot, run);
                if run.last() < front.last() {
                    front.next_slot = first_slot + run.count() as u32;
                    return Some((waiter, front.ticket.deadlines.clone()));
                }
                let deadlines = std::mem::take(&mut front.ticket.deadlines);
                self.local.drop_front();
                return Some((waiter, deadlines));
            }
        }
        None
    }

    #[inline(never)]
    fn pop_local(&mut self, error: &RequestError) {
        let local = self.local.pop_front().expect("the caller checked that the queue is not empty");
        local.ticket.fail(local.next_slot, error);
    }

    #[inline(never)]
    fn match_forwarded(&mut self, run: &Run, own: Origin) -> Option<(Waiter, Deadlines)> {
        // Membership changes have sequence numbers of their own.
        if self.forwarded.is_empty() || run.origin() != own || run.has_config() {
            return None;
        }
        let sequence = run.entries().next().expect("a run has an entry").sequence;
        // Discard the copies of all earlier chunks, even if this run's own chunk has expired. A chunk that a later one
        // has overtaken must not be sent to the next leader.
        self.forwarded.iter_mut().take_while(|f| f.end() <= sequence).for_each(|f| f.kept = None);
        let at = self.find_forwarded(sequence).ok()?;
        let f = &mut self.forwarded[at];
        let first_slot = (sequence - f.ticket.first_sequence) as u32;
        let waiter = f.ticket.committed(first_slot, run);
        let deadlines = f.ticket.deadlines.clone();
        f.next_slot = first_slot + run.count() as u32;
        f.open = f.open.saturating_sub(run.count() as u32);
        self.drop_closed();
        Some((waiter, deadlines))
    }

    fn find_forwarded(&self, sequence: u64) -> Result<usize, usize> {
        self.forwarded.binary_search_by(|f| {
            if sequence < f.ticket.first_sequence {
                std::cmp::Ordering::Greater
            } else if sequence >= f.ticket.first_sequence + u64::from(f.ticket.count) {
                std::cmp::Ordering::Less
            } else {
                std::cmp::Ordering::Equal
            }
        })
    }

    fn drop_closed(&mut self) {
        while self.forwarded.front().is_some_and(|f| f.open == 0) {
            self.forwarded.pop_front();
        }
    }

    /// Records the applied index and the number of answered read chunks. Later requests may overtake a long lookup.
    pub fn applied(&mut self, applied: Index, reads_done: u64) {
        let is_over = |h: &Handed| match h.reads {
            None => h.through <= applied,
            Some(_) => h.results.is_resolved(h.slots.clone()),
        };
        let is_due = |h: &Handed| h.reads.is_none_or(|number| number <= reads_done);
        while self.handed.front().is_some_and(|h| is_due(h) && is_over(h)) {
            self.handed.drop_front();
        }
        if self.handed.front().is_some_and(|h| h.reads.is_some() && (is_due(h) || h.through < applied)) {
            self.handed.retain_mut(|h| !is_over(h));
        }
        if self.is_emptied() {
            self.deadline = None;
        }
    }

    /// Whether the apply worker has requests that are not known to be complete.
    pub fn awaits_apply(&self) -> bool {
        !self.handed.is_empty()
    }

    /// Whether a proposal has no result yet.
    pub(crate) fn has_proposals(&self) -> bool {
        !self.local.is_empty() || !self.forwarded.is_empty() || self.handed.iter().any(|handed| handed.reads.is_none())
    }

    /// The number of chunks in flight.
    pub fn under_way(&self) -> usize {
        self.local.len() + self.forwarded.len() + self.handed.len()
    }

    /// The number of requests in the chunks in flight.
    pub(crate) fn requests(&self) -> usize {
        let local = self.local.iter().map(|local| local.ticket.count - local.next_slot);
        let forwarded = self.forwarded.iter().map(|forwarded| forwarded.open);
        let handed = self.handed.iter().map(|handed| handed.slots.end - handed.slots.start);
        local.chain(forwarded).chain(handed).map(|count| count as usize).sum()
    }

    /// Extends the deadlines of the proposals that this replica has appended as leader, or is applying.
    pub(crate) fn extend_proposals(&mut self, now: Time) {
        self.local.iter_mut().for_each(|local| local.ticket.deadlines.extend_all(now));
        for handed in self.handed.iter_mut().filter(|handed| handed.reads.is_none()) {
            handed.deadlines.extend_all(now);
        }
    }

    /// Extends the deadlines of the reads whose lookups are running, and returns whether there are any. Reads that are
    /// still waiting can be answered elsewhere.
    pub(crate) fn extend_running_read(&mut self, now: Time) -> bool {
        let mut is_running = false;
        for handed in self.handed.iter_mut() {
            if let Some(slot) = handed.results.last_begun() {
                handed.deadlines.extend_request(now, slot);
                is_running = true;
            }
        }
        is_running
    }

    /// Fails the expired requests.
    pub fn expire(&mut self, now: Time) {
        if now < self.deadline() {
            return;
        }
        let quorum = RequestError::Timeout { stage: Stage::Quorum, may_have_applied: true };
        for local in self.local.iter_mut() {
            local.ticket.expire(now, &quorum);
        }
        for f in &mut self.forwarded {
            f.ticket.expire(now, &quorum);
        }
        // A fully expired forwarded chunk is forgotten, though its entries may still be applied.
        self.forwarded.retain(|f| f.ticket.deadlines.earliest() != Time(u64::MAX));
        for h in self.handed.iter_mut() {
            let error = RequestError::Timeout { stage: Stage::Apply, may_have_applied: h.reads.is_none() };
            h.deadlines.expire_within(now, h.slots.clone(), &*h.results, &error);
        }
        let deadlines = self.local.iter().map(|l| l.ticket.deadlines.earliest());
        let deadlines = deadlines.chain(self.forwarded.iter().map(|f| f.ticket.deadlines.earliest().min(f.ask_at)));
        self.deadline = deadlines.chain(self.handed.iter().map(|h| h.deadlines.earliest())).min();
    }

    /// Fails all requests because the replica stops.
    pub fn fail_all(&mut self, error: &RequestError) {
        for local in self.local.take() {
            local.ticket.fail(local.next_slot, error);
        }
        for f in self.forwarded.drain(..) {
            f.ticket.fail(f.next_slot, error);
        }
        for h in self.handed.take() {
            h.results.fail(h.slots.start, h.slots.end - h.slots.start, error);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::util::NEVER;
    use longboat_raft::{EntryKind, ReplicaId, RunBuilder};
    use longboat_rsm::{Completion, Pending};

    const OWN: Origin = Origin { replica: ReplicaId(1), start: 77 };

    fn run(term: u64, first: u64, sequences: Range<u64>, origin: Origin) -> Run {
        let mut chunk = RunBuilder::new();
        sequences.for_each(|s| chunk.push(EntryKind::Command, s, b"x"));
        chunk.seal(Term(term), Index(first), origin)
    }

    fn ticket(first_sequence: u64, count: u32, at: u64) -> (Ticket, Arc<Completion<u32>>) {
        let results = Completion::new();
        let mut deadlines = Deadlines::default();
        deadlines.note(0, Time(at));
        (Ticket { results: results.clone(), first_sequence, count, deadlines, notifies: false }, results)
    }

    fn outcome(results: &Arc<Completion<u32>>, slot: u32) -> Option<Result<u32, RequestError>> {
        Pending::new(Arc::clone(results), slot).wait_timeout(std::time::Duration::ZERO).ok()
    }

    #[test]
    fn a_chunk_is_found_by_its_place_also_piece_by_piece() {
        let mut tracker = Tracker::default();
        let (t, _) = ticket(1, 4, 1000);
        tracker.appended(t, Term(2), Index(10));
        let whole = run(2, 10, 1..5, OWN);
        let first = tracker.handed(&whole.slice(Index(10)..=Index(11)), OWN).expect("has a waiter");
        let second = tracker.handed(&whole.slice(Index(12)..=Index(13)), OWN).expect("has a waiter");
        assert_eq!((first.first_slot, second.first_slot), (0, 2));
        assert!(tracker.handed(&run(2, 14, 9..10, OWN), OWN).is_none());
    }

    #[test]
    fn another_term_at_a_chunks_place_means_that_it_was_not_applied() {
        let mut tracker = Tracker::default();
        let (old, results) = ticket(1, 2, 1000);
        tracker.appended(old, Term(2), Index(10));
        let other = Origin { replica: ReplicaId(2), start: 5 };
        assert!(tracker.handed(&run(3, 10, 1..2, other), OWN).is_none());
        for slot in 0..2 {
            assert_eq!(outcome(&results, slot), Some(Err(RequestError::Dropped)));
        }
    }

    #[test]
    fn a_later_term_before_a_chunks_place_means_that_it_was_not_applied() {
        let mut tracker = Tracker::default();
        let (old, results) = ticket(1, 2, 1000);
        let (new, n) = ticket(3, 1, 1000);
        tracker.appended(old, Term(2), Index(10));
        tracker.appended(new, Term(4), Index(9));
        let other = Origin { replica: ReplicaId(2), start: 5 };
        assert!(tracker.handed(&run(2, 7, 1..2, other), OWN).is_none());
        assert_eq!(outcome(&results, 0), None);
        assert!(tracker.handed(&run(3, 8, 1..2, other), OWN).is_none());
        assert_eq!(outcome(&results, 0), Some(Err(RequestError::Dropped)));
        assert_eq!(outcome(&n, 0), None, "it may still commit");
    }

    #[test]
    fn proposed_entries_are_not_reported_dropped_with_the_rest_of_their_chunk() {
        let mut tracker = Tracker::default();
        let (old, results) = ticket(1, 2, 1000);
        tracker.appended(old, Term(2), Index(10));
        assert!(tracker.handed(&run(2, 10, 1..2, OWN), OWN).is_some());
        assert!(tracker.handed(&run(3, 11, 1..2, Origin { start: 5, ..OWN }), OWN).is_none());
        assert_eq!(outcome(&results, 0), None, "its result comes from the state machine");
        assert_eq!(outcome(&results, 1), Some(Err(RequestError::Dropped)));
    }

    #[test]
    fn entries_skipped_by_a_snapshot_have_an_unknown_outcome() {
        let mut tracker = Tracker::default();
        let (local, l) = ticket(1, 1, 1000);
        let (forwarded, f) = ticket(2, 1, 1000);
        let (behind, b) = ticket(3, 1, 1000);
        tracker.appended(local, Term(2), Index(10));
        tracker.appended(behind, Term(2), Index(20));
        tracker.forwarded(forwarded, Term(5), NEVER);
        tracker.skipped(LogPos::new(Term(3), Index(10)));
        assert_eq!(outcome(&b, 0), Some(Err(RequestError::Dropped)), "it can never commit at its index");
        assert_eq!(outcome(&l, 0), Some(Err(RequestError::OutcomeUnknown)));
        assert_eq!(outcome(&f, 0), Some(Err(RequestError::OutcomeUnknown)));
    }

    #[test]
    fn a_forwarded_chunk_is_found_by_its_sequence_numbers_and_leaves_earlier_ones_open() {
        let mut tracker = Tracker::default();
        let (first, f) = ticket(1, 2, 1000);
        let (second, _) = ticket(3, 2, 1000);
        tracker.forwarded(first, Term(5), NEVER);
        tracker.forwarded(second, Term(5), NEVER);
        let waiter = tracker.handed(&run(5, 20, 3..5, OWN), OWN).expect("has a waiter");
        assert_eq!(waiter.first_slot, 0);
        assert_eq!(outcome(&f, 0), None, "an earlier chunk may still be applied");
        assert!(tracker.handed(&run(5, 22, 1..3, Origin { start: 78, ..OWN }), OWN).is_none(), "another incarnation");
        tracker.refused(1, &RequestError::Dropped);
        assert_eq!(outcome(&f, 1), Some(Err(RequestError::Dropped)));
    }

    #[test]
    fn a_forwarded_chunk_was_not_applied_when_a_later_term_commits_without_it() {
        let mut tracker = Tracker::default();
        let (old, o) = ticket(1, 2, 1000);
        let (new, n) = ticket(3, 1, 1000);
        tracker.forwarded(old, Term(5), NEVER);
        tracker.forwarded(new, Term(6), NEVER);
        assert!(tracker.handed(&run(5, 20, 1..2, OWN), OWN).is_some(), "its first entry is committed");
        let other = Origin { replica: ReplicaId(2), start: 5 };
        assert!(tracker.take_outlived(Term(6)).is_empty(), "its entries were not kept");
        assert!(tracker.handed(&run(6, 21, 1..2, other), OWN).is_none());
        assert_eq!(outcome(&o, 0), None, "its result comes from the state machine");
        assert_eq!(outcome(&o, 1), Some(Err(RequestError::Dropped)));
        assert_eq!(outcome(&n, 0), None);
    }

    #[test]
    fn deadlines_name_the_stage_and_whether_it_may_have_applied() {
        let mut tracker = Tracker::default();
        let (waiting, w) = ticket(1, 1, 100);
        let (handed, h) = ticket(2, 1, 100);
        tracker.appended(handed, Term(2), Index(10));
        tracker.appended(waiting, Term(2), Index(11));
        assert!(tracker.handed(&run(2, 10, 2..3, OWN), OWN).is_some());
        tracker.expire(Time(99));
        assert_eq!((outcome(&w, 0), outcome(&h, 0)), (None, None));
        assert_eq!(tracker.deadline(), Time(100));
        tracker.expire(Time(100));
        let late = |stage| Some(Err(RequestError::Timeout { stage, may_have_applied: true }));
        assert_eq!((outcome(&w, 0), outcome(&h, 0)), (late(Stage::Quorum), late(Stage::Apply)));
        assert_eq!(tracker.deadline(), Time(u64::MAX));
    }
}
