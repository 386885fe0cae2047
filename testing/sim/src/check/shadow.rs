//! A reference model of a host's journal: the state that results from applying, in order, the updates that its store
//! accepted, and the state from only those reported durable.
//!
//! The model shares no code with the store. The checker compares the model with the state recovered after a crash, and
//! with every outgoing message.

use crate::hash::{chain, entry_hash};
use longboat_logdb::{Bootstrap, GroupState, Record, Seq, SnapshotRecord, Update};
use longboat_raft::{GroupEpoch, HardState, Index, LogPos, ReplicaId, Term};
use std::collections::VecDeque;

/// One entry of a shadowed log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mark {
    /// The entry's term.
    pub term: Term,
    /// The hash of the log through the entry.
    pub chain: u64,
}

/// One replica's stored state after a sequence of updates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fold {
    /// Whether the replica has a bootstrap record.
    pub exists: bool,
    /// The replica's ID.
    pub replica: ReplicaId,
    /// Term, vote and commit.
    pub hard: HardState,
    /// The position before the first entry.
    pub start: LogPos,
    /// The hash of the log through `start`.
    pub start_chain: u64,
    entries: VecDeque<Mark>,
    /// The last bootstrap record.
    bootstrap_record: Option<Box<Bootstrap>>,
    /// The last snapshot record.
    snapshot: Option<Box<SnapshotRecord>>,
}

/// One update, without its payloads.
#[derive(Clone, Debug)]
pub struct Change {
    seq: Seq,
    hard: HardState,
    record: Option<Box<Record>>,
    cut: Option<Index>,
    first: Index,
    entries: Vec<(Term, u64)>,
    compact: Option<LogPos>,
}

impl Change {
    /// Summarizes `update`, which belongs to batch `seq`.
    pub fn of(seq: Seq, update: &Update) -> Self {
        let entries = update.runs.iter().flat_map(|run| {
            let origin = run.origin();
            run.entries().map(move |entry| (entry.term, entry_hash(&entry, origin)))
        });
        Self {
            seq,
            hard: update.hard_state,
            record: update.record.clone(),
            cut: update.cut_tail,
            first: update.runs.first().map_or(Index::ZERO, |r| r.first()),
            entries: entries.collect(),
            compact: update.compact_to,
        }
    }

    /// Whether the update removes the replica's data.
    pub fn removes(&self) -> bool {
        matches!(self.record.as_deref(), Some(Record::Removed { .. }))
    }

    /// Whether the update removes the replica or bootstraps a new one.
    fn replaces_replica(&self) -> bool {
        self.removes() || matches!(self.record.as_deref(), Some(Record::Bootstrap(_)))
    }

    /// The position to which a snapshot resets the log, if any.
    fn resets_to(&self) -> Option<LogPos> {
        match self.record.as_deref() {
            Some(Record::Snapshot(snapshot)) if snapshot.resets_log => Some(snapshot.meta.pos),
            _ => None,
        }
    }

    /// The log positions written: the reset position, then the entries.
    fn positions(&self) -> impl Iterator<Item = LogPos> + '_ {
        let entries = (self.first.0..).zip(&self.entries).map(|(index, (term, _))| LogPos::new(*term, Index(index)));
        self.resets_to().into_iter().chain(entries)
    }
}

impl Fold {
    /// The replica and its epoch. A term or a vote applies only to that replica in that epoch.
    pub fn member(&self) -> Option<(ReplicaId, GroupEpoch)> {
        self.bootstrap_record.as_ref().map(|record| (record.replica, record.epoch))
    }

    /// The last entry.
    pub fn last(&self) -> LogPos {
        match self.entries.back() {
            Some(mark) => LogPos::new(mark.term, Index(self.start.index.0 + self.entries.len() as u64)),
            None => self.start,
        }
    }

    /// The entry at `index`; `None` outside of the log.
    pub fn at(&self, index: Index) -> Option<Mark> {
        let offset = index.0.checked_sub(self.start.index.0)?;
        if offset == 0 {
            return Some(Mark { term: self.start.term, chain: self.start_chain });
        }
        self.entries.get(offset as usize - 1).copied()
    }

    /// Whether the log holds this entry, or has compacted it.
    pub fn holds(&self, pos: LogPos) -> bool {
        pos.index < self.start.index || self.at(pos.index).is_some_and(|m| m.term == pos.term)
    }

    /// Whether the log has an entry with the index of `pos` but a different term.
    fn conflicts_at(&self, pos: LogPos) -> bool {
        self.at(pos.index).is_some_and(|mark| mark.term != pos.term)
    }

    /// Applies one update. `committed` gives the hash of the committed log through a position. Returns the indexes
    /// written, with the hash of the log through each.
    ///
    /// # Errors
    /// Describes how the update conflicts with the current state.
    pub fn apply(
        &mut self,
        change: &Change,
        committed: impl Fn(LogPos) -> Option<u64>,
    ) -> Result<Vec<(Index, Mark)>, String> {
        if change.removes() {
            *self = Self::default();
            return Ok(Vec::new());
        }
        if let Some(Record::Bootstrap(bootstrap_record)) = change.record.as_deref() {
            *self = Self {
                exists: true,
                replica: bootstrap_record.replica,
                bootstrap_record: Some(Box::new(bootstrap_record.clone())),
                ..Self::default()
            };
        }
        if !self.exists {
            return Err("an update comes before the replica's bootstrap record".to_owned());
        }
        if let Some(Record::Snapshot(snapshot)) = change.record.as_deref() {
            self.snapshot = Some(Box::new(snapshot.clone()));
        }
        if let Some(pos) = change.resets_to() {
            let known =
                committed(pos).ok_or_else(|| format!("installs a snapshot at {pos:?}, which is not committed"))?;
            (self.start, self.start_chain) = (pos, known);
            self.entries.clear();
        }
        self.hard = change.hard;
        if let Some(cut) = change.cut {
            let keep = cut.0.checked_sub(self.start.index.0 + 1);
            let keep = keep.ok_or_else(|| format!("cuts from {cut}, the log starts after {:?}", self.start))?;
            self.entries.truncate(keep as usize);
        }
        let mut written = Vec::with_capacity(change.entries.len());
        if !change.entries.is_empty() && change.first != self.last().index.next() {
            return Err(format!("appends {} after {:?}", change.first, self.last()));
        }
        for &(term, entry) in &change.entries {
            let before = self.entries.back().map_or(self.start_chain, |m| m.chain);
            let mark = Mark { term, chain: chain(before, term.0, entry) };
            self.entries.push_back(mark);
            written.push((self.last().index, mark));
        }
        if let Some(to) = change.compact {
            self.compact(to)?;
        }
        Ok(written)
    }

    fn compact(&mut self, to: LogPos) -> Result<(), String> {
        if to.index <= self.start.index {
            return Ok(());
        }
        let mark = self.at(to.index).filter(|m| m.term == to.term);
        let mark = mark.ok_or_else(|| format!("compacts to {to:?}, the log ends at {:?}", self.last()))?;
        self.entries.drain(..(to.index.0 - self.start.index.0) as usize);
        (self.start, self.start_chain) = (to, mark.chain);
        Ok(())
    }

    /// The first entry of every term.
    fn terms(&self) -> Vec<LogPos> {
        let mut terms: Vec<LogPos> = Vec::new();
        for (i, mark) in self.entries.iter().enumerate() {
            if terms.last().is_none_or(|t| t.term != mark.term) {
                terms.push(LogPos::new(mark.term, Index(self.start.index.0 + 1 + i as u64)));
            }
        }
        terms
    }

    /// Whether a recovered state equals this one.
    fn is(&self, state: Option<&GroupState>) -> bool {
        let Some(state) = state.filter(|s| !s.removed) else { return !self.exists };
        self.exists
            && self.hard == state.hard_state
            && self.start == state.start
            && self.last() == state.last
            && self.terms() == state.terms
            && self.bootstrap_record.as_deref() == Some(&state.bootstrap)
            && self.snapshot.as_deref() == state.snapshot.as_ref()
    }
}

/// The model of one replica's store: its durable state and its pending updates.
#[derive(Clone, Debug, Default)]
pub struct Shadow {
    /// The state that results from the updates reported durable.
    pub durable: Fold,
    pending: VecDeque<Change>,
}

impl Shadow {
    /// The shadow of a store that was written offline.
    pub fn of(durable: Fold) -> Self {
        Self { durable, pending: VecDeque::new() }
    }

    /// Records an update accepted by the store.
    pub fn submitted(&mut self, change: Change) {
        self.pending.push_back(change);
    }

    /// Takes the next pending update whose batch is at or before `seq`.
    pub fn next_durable(&mut self, seq: Seq) -> Option<Change> {
        if self.pending.front()?.seq <= seq { self.pending.pop_front() } else { None }
    }

    /// Finds a position at or below `matched` where the durable log differs from a write that was pending when a
    /// message of `term` was created. A crash could restore the old entry.
    ///
    /// Pending updates from terms before `term` were made before the message. Those from `term` itself are treated the
    /// same way, since that term's leader never overwrites acknowledged entries. Overwrites by a later term's leader
    /// came after the message, and are ignored.
    pub fn replaced_by(&self, matched: Index, term: Term) -> Option<LogPos> {
        let before =
            self.pending.iter().take_while(|change| !change.replaces_replica()).filter(|c| c.hard.term <= term);
        before.flat_map(Change::positions).find(|place| place.index <= matched && self.durable.conflicts_at(*place))
    }

    /// Checks a reopened store, which must hold the durable state plus a prefix of the pending updates. The result
    /// becomes the durable state.
    ///
    /// # Errors
    /// Describes the difference.
    pub fn recovered(
        &mut self,
        state: Option<&GroupState>,
        committed: impl Fn(LogPos) -> Option<u64>,
    ) -> Result<Vec<(Index, Mark)>, String> {
        let mut written = Vec::new();
        let mut fold = self.durable.clone();
        let pending = std::mem::take(&mut self.pending);
        let mut pending = pending.iter();
        while !fold.is(state) {
            let Some(change) = pending.next() else {
                let Fold { hard, start, bootstrap_record, snapshot, .. } = &self.durable;
                let last = self.durable.last();
                let durable = format!("{hard:?} and log {start:?} to {last:?}, {bootstrap_record:?}, {snapshot:?}");
                return Err(match state {
                    Some(s) => format!(
                        "recovered {:?} and log {:?} to {:?}, {:?}, {:?}; durable were {durable}",
                        s.hard_state, s.start, s.last, s.bootstrap, s.snapshot
                    ),
                    None => format!("recovered nothing; durable were {durable}"),
                });
            };
            written.extend(fold.apply(change, &committed)?);
        }
        self.durable = fold;
        Ok(written)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use longboat_raft::{EntryKind, GroupId, Origin, RunBuilder, SnapshotMeta};

    fn update(term: u64, first: u64, count: u64) -> Update {
        let mut builder = RunBuilder::new();
        (0..count).for_each(|i| builder.push(EntryKind::Command, i, &i.to_le_bytes()));
        let run = builder.seal(Term(term), Index(first), Origin::default());
        Update {
            group: GroupId(1),
            hard_state: HardState { term: Term(term), ..HardState::default() },
            runs: [run].into_iter().collect(),
            ..Update::default()
        }
    }

    fn shadow(updates: &[Update]) -> Shadow {
        let mut shadow = Shadow::default();
        let bootstrap = Some(Box::new(Record::Bootstrap(Bootstrap::default())));
        shadow.submitted(Change::of(Seq(1), &Update { record: bootstrap, ..Update::default() }));
        for (i, update) in updates.iter().enumerate() {
            shadow.submitted(Change::of(Seq(i as u64 + 2), update));
        }
        shadow
    }

    fn durable(shadow: &mut Shadow, seq: u64) {
        while let Some(change) = shadow.next_durable(Seq(seq)) {
            shadow.durable.apply(&change, |_| None).expect("fits");
        }
    }

    fn state(fold: &Fold) -> GroupState {
        let (start, last, terms) = (fold.start, fold.last(), fold.terms());
        GroupState { hard_state: fold.hard, start, last, terms, ..GroupState::default() }
    }

    #[test]
    fn store_recovers_at_least_its_durable_data() {
        let mut s = shadow(&[update(1, 1, 3), update(1, 4, 2)]);
        durable(&mut s, 2);
        let earlier = state(&s.durable);
        let mut all = s.clone();
        durable(&mut all, 3);
        let later = state(&all.durable);
        assert!(all.recovered(Some(&earlier), |_| None).is_err());
        assert!(s.clone().recovered(None, |_| None).is_err());
        assert!(s.clone().recovered(Some(&earlier), |_| None).is_ok());
        assert!(s.recovered(Some(&later), |_| None).is_ok());
        assert_eq!(s.durable.last().index, Index(5));
    }

    #[test]
    fn store_recovers_exactly_its_durable_records() {
        let meta = SnapshotMeta { pos: LogPos::new(Term(1), Index(2)), ..SnapshotMeta::default() };
        let saved = SnapshotRecord { meta, bytes: 7, resets_log: false };
        let record = Some(Box::new(Record::Snapshot(saved.clone())));
        let hard_state = HardState { term: Term(1), ..HardState::default() };
        let mut s = shadow(&[update(1, 1, 3), Update { hard_state, record, ..Update::default() }]);
        durable(&mut s, 2);
        let before = state(&s.durable);
        let after = GroupState { snapshot: Some(saved.clone()), ..before.clone() };
        assert!(s.clone().recovered(Some(&after), |_| None).is_ok(), "its record was on its way");
        assert!(s.clone().recovered(Some(&before), |_| None).is_ok());
        durable(&mut s, 3);
        assert!(s.clone().recovered(Some(&before), |_| None).is_err(), "the record is gone");
        let mut other = after.clone();
        other.snapshot.as_mut().expect("it has one").meta.membership.change_id = Index(1);
        assert!(s.clone().recovered(Some(&other), |_| None).is_err(), "with other members");
        let mut other = after.clone();
        other.bootstrap.epoch = GroupEpoch(1);
        assert!(s.clone().recovered(Some(&other), |_| None).is_err(), "in another epoch");
        assert!(s.recovered(Some(&after), |_| None).is_ok());
    }

    /// The durable log has a different entry at the acknowledged index.
    #[test]
    fn pending_write_does_not_count_for_the_entries_it_overwrites() {
        let cut = |term, first| Update { cut_tail: Some(Index(first)), ..update(term, first, 1) };
        let mut s = shadow(&[update(1, 1, 3), cut(3, 2)]);
        durable(&mut s, 2);
        assert_eq!(s.replaced_by(Index(3), Term(3)), Some(LogPos::new(Term(3), Index(2))));
        assert_eq!(s.replaced_by(Index(2), Term(4)), Some(LogPos::new(Term(3), Index(2))));
        assert_eq!(s.replaced_by(Index(1), Term(3)), None, "what is before it stays");
        assert_eq!(s.replaced_by(Index(3), Term(2)), None, "a later leader's came after the message");
        durable(&mut s, 3);
        assert_eq!(s.replaced_by(Index(2), Term(3)), None);
        // The same entries are rewritten so that the oldest segment can be released.
        let mut s = shadow(&[update(1, 1, 3), cut(1, 2)]);
        durable(&mut s, 2);
        assert_eq!(s.replaced_by(Index(2), Term(1)), None);
    }

    #[test]
    fn logs_with_equal_positions_and_different_entries_have_different_hashes() {
        let mut a = shadow(&[update(1, 1, 3), update(2, 4, 1)]);
        let mut b = shadow(&[update(1, 1, 2), Update { cut_tail: Some(Index(2)), ..update(1, 2, 2) }, update(2, 4, 1)]);
        durable(&mut a, 9);
        durable(&mut b, 9);
        assert_eq!(a.durable.last(), b.durable.last());
        assert_ne!(a.durable.at(Index(4)), b.durable.at(Index(4)));
    }
}
