//! Tracks which part of a replica's state is durable while writes are in flight.
//!
//! The core seals its unwritten changes into a numbered *batch* and returns a [`PersistToken`] for it. Batches become
//! durable in order. The core keeps stepping meanwhile, so the entries of an in-flight batch may be overwritten in
//! memory before they reach the disk.
//!
//! Invariant: `durable` covers only entries that are both on disk and still in the log. When batch n completes,
//! `durable` becomes min(last index of n, lowest tail cut of any later batch - 1). Terms are never compared, so it does
//! not matter how often an index was overwritten. This module must not depend on messages, roles or the meaning of
//! votes.

use crate::ids::{Index, ReplicaId, Term, Time};
use crate::plant;
use crate::sometimes;
use smallvec::SmallVec;

/// Identifies a sealed batch. Pass tokens to [`crate::Core::persisted`] in the order they were issued.
#[must_use = "a batch whose token is lost never counts as durable"]
#[derive(Debug, PartialEq, Eq)]
pub struct PersistToken {
    sequence: u64,
    last: Index,
}

impl PersistToken {
    /// The batch's number, starting from 1 when the core is created.
    pub fn sequence(&self) -> u64 {
        self.sequence
    }

    /// The last index of the log when the batch was sealed.
    pub fn last(&self) -> Index {
        self.last
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Batch {
    sequence: u64,
    sealed_at: Time,
    last: Index,
    cut: Option<Index>,
    ballot: Ballot,
    changes_ballot: bool,
}

/// A term, and the candidate that this replica voted for in that term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Ballot {
    pub(super) term: Term,
    pub(super) vote: ReplicaId,
}

/// The log changes since the last batch was sealed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Unsealed {
    pub(super) cut_tail: Option<Index>,
    /// The first log index that is not part of any sealed batch yet.
    pub(super) append_from: Index,
}

/// The in-flight batches, and what is durable.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Durability {
    sequence: u64,
    batches: SmallVec<Batch, 1>,
    durable: Index,
    /// The last log index that will be on disk once all sealed batches are durable.
    sealed_last: Index,
    sealed_ballot: Ballot,
    /// The lowest index at which the log's tail was cut since the last batch was sealed.
    cut: Option<Index>,
    /// The log was reset to a snapshot since the last batch was sealed.
    reset: bool,
}

impl Durability {
    /// Creates the tracker for restored state, all of which is durable.
    pub(super) fn restored(last: Index, ballot: Ballot) -> Self {
        Self {
            sequence: 0,
            batches: SmallVec::new(),
            durable: last,
            sealed_last: last,
            sealed_ballot: ballot,
            cut: None,
            reset: false,
        }
    }

    /// The last index of the log's durable prefix.
    pub(super) fn durable(&self) -> Index {
        self.durable
    }

    /// Prefetches the batches, unless they are stored inline.
    #[inline]
    pub(super) fn prefetch(&self) {
        if self.batches.spilled() {
            crate::prefetch::prefetch_range(self.batches.as_ptr().addr(), 2 * size_of::<Batch>());
        }
    }

    /// Releases unused capacity.
    pub(super) fn shrink(&mut self) {
        self.batches.shrink_to_fit();
    }

    /// The term and vote that will be on disk once all sealed batches are durable.
    pub(super) fn sealed_ballot(&self) -> Ballot {
        self.sealed_ballot
    }

    /// Whether `ballot`, which must be the replica's current term and vote, is already durable.
    pub(super) fn is_durable(&self, ballot: Ballot) -> bool {
        ballot == self.sealed_ballot && !self.batches.iter().any(|batch| batch.changes_ballot)
    }

    /// Whether any sealed batch is not durable yet.
    #[inline]
    pub(super) fn in_flight(&self) -> bool {
        !self.batches.is_empty()
    }

    /// When the oldest in-flight batch was sealed.
    pub(super) fn oldest_sealed(&self) -> Option<Time> {
        self.batches.first().map(|batch| batch.sealed_at)
    }

    /// The entries from `from` on were removed from the log.
    pub(super) fn cut_tail(&mut self, from: Index) {
        self.durable = self.durable.min(from.prev());
        // Entries that were never sealed into a batch were never written, so removing only such entries needs no
        // truncation on disk.
        if from <= self.sealed_last {
            self.sealed_last = from.prev();
            self.cut = Some(self.cut.map_or(from, |cut| cut.min(from)));
        }
    }

    /// The log was replaced by a snapshot through `last`. Nothing counts as durable until the reset is durable.
    pub(super) fn reset(&mut self, last: Index) {
        self.durable = Index::ZERO;
        self.sealed_last = last;
        self.cut = None;
        self.reset = true;
    }

    /// Whether there is anything to write: entries, a cut, a reset, or a new term or vote. A new commit index alone
    /// does not count.
    #[inline]
    pub(super) fn is_dirty(&self, last: Index, ballot: Ballot) -> bool {
        self.reset || self.cut.is_some() || last != self.sealed_last || ballot != self.sealed_ballot
    }

    /// Seals all changes so far into a new batch, which may be empty.
    #[inline(always)]
    pub(super) fn seal(&mut self, now: Time, last: Index, ballot: Ballot) -> (Unsealed, PersistToken) {
        assert!(last >= self.sealed_last, "log ends at {last}, before what was sealed, {}", self.sealed_last);
        let unsealed = Unsealed { cut_tail: self.cut, append_from: self.sealed_last.next() };
        self.sequence += 1;
        // A reset removes everything that was in the log before it.
        let cut = if self.reset { Some(Index(1)) } else { self.cut };
        let changes_ballot = ballot != self.sealed_ballot;
        self.batches.push(Batch { sequence: self.sequence, sealed_at: now, last, cut, ballot, changes_ballot });
        self.sealed_last = last;
        self.sealed_ballot = ballot;
        self.cut = None;
        self.reset = false;
        (unsealed, PersistToken { sequence: self.sequence, last })
    }

    /// Records that the oldest batch is durable. Returns the term and vote of that batch.
    #[inline]
    pub(super) fn complete(&mut self, token: &PersistToken) -> Ballot {
        let batch = self.batches.first().expect("got a persist token, but no batch is in flight");
        assert_eq!(batch.sequence, token.sequence, "batches must complete in the order they were sealed");
        let Batch { last, ballot, .. } = *batch;
        if self.batches.len() > 1 {
            self.batches.remove(0);
        } else {
            self.batches.pop();
        }
        let pending = if self.reset { Some(Index(1)) } else { self.cut };
        let lowest_cut = if self.in_flight() { self.lowest_cut(pending) } else { pending };
        sometimes!(lowest_cut.is_some_and(|cut| cut <= last), "written-entries-overwritten-since");
        let durable = match lowest_cut {
            Some(cut) if !plant::is("aba-token") => last.min(cut.prev()),
            _ => last,
        };
        // A batch never ends before the previous batch, unless it truncates the log, and `durable` already excludes the
        // truncated entries. So the durable index cannot decrease.
        assert!(durable >= self.durable, "durable index goes back from {} to {durable}", self.durable);
        self.durable = durable;
        ballot
    }

    /// The lowest index at which the log is truncated, by `pending` or by any batch in flight.
    #[inline(never)]
    fn lowest_cut(&self, pending: Option<Index>) -> Option<Index> {
        self.batches.iter().filter_map(|b| b.cut).chain(pending).min()
    }
}

/// For the model checker, which copies cores with in-flight batches.
#[cfg(feature = "model")]
impl Durability {
    /// Another token for the oldest in-flight batch.
    pub(super) fn oldest_token(&self) -> Option<PersistToken> {
        self.batches.first().map(|b| PersistToken { sequence: b.sequence, last: b.last })
    }

    /// Hashes everything except batch numbers and seal times. Batch numbers only enforce order, and no model has a disk
    /// timeout.
    pub(super) fn hash_without_numbers<H: std::hash::Hasher>(&self, state: &mut H) {
        use std::hash::Hash as _;
        let Self { sequence: _, batches, durable, sealed_last, sealed_ballot, cut, reset } = self;
        state.write_usize(batches.len());
        for Batch { sequence: _, sealed_at: _, last, cut, ballot, changes_ballot } in batches {
            (last, cut, ballot, changes_ballot).hash(state);
        }
        (durable, sealed_last, sealed_ballot, cut, reset).hash(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start() -> Durability {
        Durability::restored(Index(10), Ballot::default())
    }

    #[test]
    fn entries_are_durable_when_their_batch_is() {
        let mut d = start();
        assert!(!d.is_dirty(Index(10), Ballot::default()) && d.is_dirty(Index(12), Ballot::default()));
        let (what, token) = d.seal(Time::ZERO, Index(12), Ballot::default());
        assert_eq!(what, Unsealed { cut_tail: None, append_from: Index(11) });
        assert_eq!(d.durable(), Index(10));
        d.complete(&token);
        assert_eq!(d.durable(), Index(12));
    }

    #[test]
    fn batches_are_counted_from_1() {
        let mut d = start();
        let numbers = [12, 12, 14].map(|last| d.seal(Time::ZERO, Index(last), Ballot::default()).1.sequence());
        assert_eq!(numbers, [1, 2, 3]);
    }

    #[test]
    fn an_old_batch_does_not_make_overwritten_indexes_durable() {
        let mut d = start();
        let (_, first) = d.seal(Time::ZERO, Index(12), Ballot::default());
        d.cut_tail(Index(11));
        let (what, second) = d.seal(Time::ZERO, Index(12), Ballot::default());
        assert_eq!(what, Unsealed { cut_tail: Some(Index(11)), append_from: Index(11) });
        d.cut_tail(Index(12));
        let (_, third) = d.seal(Time::ZERO, Index(13), Ballot::default());
        d.complete(&first);
        assert_eq!(d.durable(), Index(10));
        d.complete(&second);
        assert_eq!(d.durable(), Index(11));
        d.complete(&third);
        assert_eq!(d.durable(), Index(13));
    }

    #[test]
    #[should_panic(expected = "batches must complete in the order they were sealed")]
    fn a_batch_does_not_complete_before_an_earlier_one() {
        let mut d = start();
        let _first = d.seal(Time::ZERO, Index(12), Ballot::default());
        let (_, second) = d.seal(Time::ZERO, Index(13), Ballot::default());
        d.complete(&second);
    }

    #[test]
    fn a_cut_of_entries_that_no_batch_holds_is_not_written() {
        let mut d = start();
        d.cut_tail(Index(12));
        let (what, token) = d.seal(Time::ZERO, Index(11), Ballot::default());
        assert_eq!(what, Unsealed { cut_tail: None, append_from: Index(11) });
        d.complete(&token);
        assert_eq!(d.durable(), Index(11));
    }

    #[test]
    fn a_cut_not_yet_sealed_counts_too() {
        let mut d = start();
        let (_, first) = d.seal(Time::ZERO, Index(12), Ballot::default());
        d.cut_tail(Index(11));
        d.complete(&first);
        assert_eq!(d.durable(), Index(10));
    }

    #[test]
    fn a_reset_makes_nothing_durable_until_it_is() {
        let mut d = start();
        let (_, first) = d.seal(Time::ZERO, Index(12), Ballot::default());
        d.reset(Index(40));
        d.complete(&first);
        assert_eq!(d.durable(), Index::ZERO);
        let (what, second) = d.seal(Time::ZERO, Index(41), Ballot::default());
        assert_eq!(what, Unsealed { cut_tail: None, append_from: Index(41) });
        d.complete(&second);
        assert_eq!(d.durable(), Index(41));
    }
}
