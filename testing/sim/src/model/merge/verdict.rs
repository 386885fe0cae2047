//! The check: what becomes of a range that does not serve, given the descriptors of its key space.

use super::range::{KEYS, Range, State, Target, Verdict};
use super::{Rule, Rules};
use std::ops;

/// The minimum tenure after a check. Merges alone never raise a tenure this high.
const CHECKED_TENURE: u8 = 32;

/// The descriptors at one moment, by group.
pub(super) struct View<'a> {
    pub(super) ranges: &'a [Option<Range>],
    pub(super) rules: Rules,
}

/// A range and its group.
type Member<'a> = (usize, &'a Range);

impl View<'_> {
    /// The verdict of the check for `group`. `None` means that the range must wait and check again.
    pub(super) fn verdict(&self, group: usize) -> Option<Verdict> {
        let own = (group, self.ranges[group].as_ref()?);
        match own.1.state {
            State::Checking => self.of_checking(own),
            State::Frozen { target, .. } if self.others(own).all(|(group, _)| group != usize::from(target.group)) => {
                Some(self.without_target(own, target))
            }
            State::Retired | State::Superseded if self.can_revive(own) => Some(Verdict::Revive),
            State::Retired if self.follows_older(own) => Some(Verdict::Yield(own.1.start)),
            _ => None,
        }
    }

    /// The first keys that no range claims.
    pub(super) fn first_gap(&self) -> Option<ops::Range<u8>> {
        let is_claimed = |key: &u8| self.ranges.iter().flatten().any(|range| range.claims() && range.has(*key));
        let start = (0..KEYS as u8).find(|key| !is_claimed(key))?;
        Some(start..(start..KEYS as u8).find(is_claimed).unwrap_or(KEYS as u8))
    }

    fn without_target(&self, own: Member<'_>, target: Target) -> Verdict {
        let before = own.1.start - 1;
        let succeeds = |(_, other): Member<'_>| {
            let is_later = other.claims() && other.version.generation > target.version.generation + 2;
            other.serves(before) || (other.has(before) && is_later && self.rules.has(Rule::SuccessorNeedNotServe))
        };
        let is_lost = !(self.others(own).any(succeeds) && self.rules.has(Rule::SucceededTargetIsNotLost));
        if is_lost && self.rules.has(Rule::SourceOfLostTargetRetires) { Verdict::Retire } else { Verdict::Doubt }
    }

    fn of_checking(&self, own: Member<'_>) -> Option<Verdict> {
        if self.is_in_merge(own) {
            return None;
        }
        if let Some(key) = self.first_lost(own) {
            let has_revivals = self.others(own).any(|other| other.1.is_retired() && self.can_revive(other));
            let keeps_it = |winner: Member<'_>| {
                winner.1.state != State::Checking
                    || !(has_revivals || self.is_in_merge(winner) || self.first_lost(winner).is_some_and(|it| it < key))
            };
            return self.winners(own, key).any(keeps_it).then_some(Verdict::Yield(key));
        }
        let overlaps = |start, end| start < own.1.end && own.1.start < end;
        let mut rivals = self.others(own).filter(|(_, other)| overlaps(other.start, other.end));
        let is_contested = rivals.any(|rival| match rival.1.state {
            State::Checking => self.rules.has(Rule::WaitForLoser),
            State::Retired | State::Superseded => self.can_revive(rival) && self.rules.has(Rule::WaitForRevival),
            _ => false,
        });
        let is_undecided = |other: Member<'_>| match other.1.state {
            State::Frozen { .. } => self.rules.has(Rule::WaitForFrozenNeighbour),
            _ => self.follows_older(other) && self.rules.has(Rule::WaitForRetiredNeighbour),
        };
        if self.others(own).filter(|(_, other)| other.start == own.1.end).any(is_undecided) {
            return None;
        }
        let tenures = self.others(own).map(|(_, other)| other.highest_tenure());
        let above = tenures.max().filter(|_| self.rules.has(Rule::ResumeAboveView));
        (!is_contested).then_some(Verdict::Resume(above.unwrap_or(0).max(CHECKED_TENURE)))
    }

    fn is_in_merge(&self, own: Member<'_>) -> bool {
        let overlaps = |start, end| start < own.1.end && own.1.start < end;
        self.others(own).any(|(_, other)| match other.state {
            State::Reserved { end, .. } => overlaps(other.end, end) && self.rules.has(Rule::WaitForReservation),
            State::Frozen { .. } => overlaps(other.start, other.end) && self.rules.has(Rule::WaitForFrozen),
            _ => false,
        })
    }

    fn first_lost(&self, own: Member<'_>) -> Option<u8> {
        own.1.keys().find(|key| self.loses(own, *key))
    }

    fn can_revive(&self, own: Member<'_>) -> bool {
        let start = own.1.start;
        let is_frozen =
            self.others(own).any(|(_, other)| other.has(start) && matches!(other.state, State::Frozen { .. }));
        let is_missed = self.is_missed(own) || !self.rules.has(Rule::RevivalNeedsRollback);
        is_missed && !is_frozen && !self.loses(own, start) && self.rules.has(Rule::RetiredRangeRevives)
    }

    /// Whether another range has reverted to a state from before this range retired.
    fn is_missed(&self, own: Member<'_>) -> bool {
        let is_outranked = |other: Member<'_>| {
            let key = own.1.start.max(other.1.start);
            let is_rival = other.1.state == State::Checking && own.1.has(key) && other.1.has(key);
            is_rival && rank(own, key) > rank(other, key)
        };
        self.follows_older(own) || self.others(own).any(is_outranked)
    }

    /// Whether the range was merged, and the checking range before it has reverted to a state from before the merge.
    fn follows_older(&self, own: Member<'_>) -> bool {
        let is_older = |other: &Range| {
            other.version.generation <= own.1.version.generation || !self.rules.has(Rule::RevivalChecksGeneration)
        };
        let checks = |other: &Range| {
            other.state == State::Checking || (other.claims() && !self.rules.has(Rule::RevivalNeedsCheck))
        };
        own.1.state == State::Retired
            && self.others(own).any(|(_, other)| checks(other) && other.end == own.1.start && is_older(other))
    }

    fn loses(&self, own: Member<'_>, key: u8) -> bool {
        self.winners(own, key).next().is_some()
    }

    fn winners(&self, own: Member<'_>, key: u8) -> impl Iterator<Item = Member<'_>> {
        let outranks = move |other: Member<'_>| other.1.state == State::Checking && rank(other, key) > rank(own, key);
        self.others(own).filter(move |other| other.1.serves(key) || (other.1.has(key) && outranks(*other)))
    }

    /// The other ranges in the view, without the sealed ones.
    fn others(&self, (own, _): Member<'_>) -> impl Iterator<Item = Member<'_>> {
        let ranges = self.ranges.iter().enumerate().filter(move |(group, _)| *group != own);
        ranges.filter_map(|(group, range)| Some((group, range.as_ref().filter(|it| it.state != State::Sealed)?)))
    }
}

fn rank((group, range): Member<'_>, key: u8) -> (u8, u8, usize) {
    (range.tenure_of(key), range.start, group)
}
