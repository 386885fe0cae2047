//! The check: what becomes of a range that is checking or retired, given the descriptors of its key space.

use super::range::{Range, State, Verdict};
use super::{Rule, Rules};

/// The descriptors at one moment, by group.
pub(super) struct View<'a> {
    pub(super) ranges: &'a [Option<Range>],
    pub(super) rules: Rules,
}

/// A range and its group.
type Member<'a> = (usize, &'a Range);

impl View<'_> {
    /// `None` means to wait, and to check again.
    pub(super) fn verdict(&self, group: usize) -> Option<Verdict> {
        let own = (group, self.ranges[group].as_ref()?);
        match own.1.state {
            State::Checking => self.of_checking(own),
            State::Retired if self.can_revive(own) => Some(Verdict::Revive),
            State::Retired => {
                let is_served = own.1.keys().all(|key| self.others(own).any(|(_, other)| other.serves(key)));
                (is_served || !self.rules.has(Rule::SealOnlyIfServed)).then_some(Verdict::Seal)
            }
            _ => None,
        }
    }

    fn of_checking(&self, own: Member<'_>) -> Option<Verdict> {
        let overlaps = |start, end| start < own.1.end && own.1.start < end;
        let is_in_merge = self.others(own).any(|(_, other)| match other.state {
            State::Reserved { end, .. } => overlaps(other.end, end) && self.rules.has(Rule::WaitForReservation),
            State::Frozen(_) => overlaps(other.start, other.end) && self.rules.has(Rule::WaitForFrozen),
            _ => false,
        });
        if is_in_merge {
            return None;
        }
        if let Some(key) = own.1.keys().find(|key| self.loses(own, *key)) {
            return Some(Verdict::Yield(key));
        }
        let mut rivals = self.others(own).filter(|(_, other)| overlaps(other.start, other.end));
        let is_contested = rivals.any(|rival| match rival.1.state {
            State::Checking => self.rules.has(Rule::WaitForLoser),
            State::Retired => self.can_revive(rival) && self.rules.has(Rule::WaitForRevival),
            _ => false,
        });
        (!is_contested).then_some(Verdict::Resume)
    }

    fn can_revive(&self, own: Member<'_>) -> bool {
        let start = own.1.start;
        let is_frozen = self.others(own).any(|(_, other)| other.has(start) && matches!(other.state, State::Frozen(_)));
        let is_missed = self.is_missed(own) || !self.rules.has(Rule::RevivalNeedsRollback);
        is_missed && !is_frozen && !self.loses(own, start) && self.rules.has(Rule::RetiredRangeRevives)
    }

    /// Whether another range shows a state from before this one retired.
    fn is_missed(&self, own: Member<'_>) -> bool {
        self.others(own).any(|other| {
            let is_older = other.1.version.generation <= own.1.version.generation
                || !self.rules.has(Rule::RevivalChecksGeneration);
            let key = own.1.start.max(other.1.start);
            let is_rival = other.1.state == State::Checking && own.1.has(key) && other.1.has(key);
            (other.1.claims() && other.1.end == own.1.start && is_older)
                || (is_rival && rank(own, key) > rank(other, key))
        })
    }

    fn loses(&self, own: Member<'_>, key: u8) -> bool {
        let outranks = |other: Member<'_>| other.1.state == State::Checking && rank(other, key) > rank(own, key);
        self.others(own).any(|other| other.1.serves(key) || (other.1.has(key) && outranks(other)))
    }

    fn others(&self, (own, _): Member<'_>) -> impl Iterator<Item = Member<'_>> {
        let ranges = self.ranges.iter().enumerate().filter(move |(group, _)| *group != own);
        ranges.filter_map(|(group, range)| Some((group, range.as_ref()?)))
    }
}

fn rank((group, range): Member<'_>, key: u8) -> (u8, u8, usize) {
    (range.tenure_of(key), range.start, group)
}
