//! What an operator does: recoveries, restores and `fill_gaps`.

use super::{Attempt, Backup, GROUPS, Groups, State, Tail};
use crate::model::merge::Rule;
use crate::model::merge::admission::{Admission, Census};
use crate::model::merge::range::{KEYS, Range, State as RangeState, Step, Verdict};
use crate::model::merge::verdict::View;

const ALL_KEYS: u8 = (1 << KEYS) - 1;

impl Groups {
    /// Recovers a group from its lagging survivor. For a group that is deleted or gone, this models a restore from an
    /// export.
    pub(super) fn recover(&self, state: &mut State, group: usize, tail: Tail) -> Option<()> {
        let mut range = state.survivors[group]?;
        let mut replay = |id: usize, step| {
            let attempt = state.attempts[id].filter(|attempt| attempt.receiver(step) == Some(group))?;
            range.apply(step, &attempt.merge, self.rules);
            Some(())
        };
        match tail {
            Tail::Empty => {}
            _ if state.ranges[group].is_none() => return None,
            Tail::Step(id, step) => replay(id, step)?,
            Tail::CommitAnd(id, step) => replay(id, Step::Commit).and_then(|()| replay(id, step))?,
            Tail::Split(key) => {
                let mut child = range.split(key, self.rules).filter(|_| self.may_split(state))?;
                if self.rules.has(Rule::ReplayedChildChecks) {
                    child.begin_epoch(state.epoch + 1, self.rules);
                }
                // The protocol cannot tell that this child is older than the child of a committed split, so its older
                // rows are acceptable.
                if state.children[group] != 0 {
                    state.accept_rows(&child, child.keys());
                }
                state.add_child(group, child);
                state.may_need_revival = true;
            }
        }
        // A source that forgets its freeze has reverted to an earlier state too.
        let is_frozen = matches!(range.state, RangeState::Frozen { .. });
        let is_whole = matches!(tail, Tail::Empty) && state.ranges[group] == Some(range) && !is_frozen;
        range.begin_epoch(state.epoch + 1, self.rules);
        if state.ranges[group].is_none() {
            if self.setting.has_admission && self.admission(state, group)? != Admission::Admitted {
                return None;
            }
            // The export's writes are required again, unless a newer copy is left.
            for key in range.keys().map(usize::from) {
                state.required[key] = state.required[key].max(range.rows[key]);
            }
        }
        self.replace(state, group, Some(range));
        if !is_whole {
            state.may_be_old = ALL_KEYS;
        }
        (state.survivors[group], state.manifests[group]) = (None, None);
        state.deletions[group] |= u8::from(range.state == RangeState::Sealed) << state.epoch;
        Some(())
    }

    /// Decides whether an online restore may bring the group back. `None` unless the group is absent and in a backup,
    /// and also during `fill_gaps`, when an operator restores nothing.
    pub(super) fn admission(&self, state: &State, group: usize) -> Option<Admission> {
        let manifest = state.manifests[group].filter(|_| state.ranges[group].is_none() && !state.is_filling())?;
        let State { ranges, children, epochs, lost, .. } = state;
        let census = Census { ranges, children, epochs, lost: *lost, rules: self.rules };
        Some(census.decide(group, &state.survivors[group]?, manifest))
    }

    /// Loses a group. A check in progress can then no longer choose that group's rows, so older rows may return to
    /// service.
    pub(super) fn lose(&self, state: &mut State, group: usize) {
        if state.any(RangeState::Checking) || state.verdicts.iter().flatten().any(|it| it.verdict != Verdict::Seal) {
            state.may_be_old = ALL_KEYS;
        }
        self.replace(state, group, None);
        state.may_need_revival = true;
    }

    /// Records the result of a recovery: the group gets the state `range`, or is gone if that is `None`.
    fn replace(&self, state: &mut State, group: usize, range: Option<Range>) {
        state.ranges[group] = range;
        state.epoch += 1;
        if self.setting.has_admission {
            state.lost = (state.lost & !(1 << group)) | (u8::from(range.is_none()) << group);
            state.epochs[group] = range.map_or(state.epochs[group], |range| range.version.epoch);
        }
        if self.rules.has(Rule::RecoveryListsRanges) {
            state.unlisted = 0;
        }
        state.verdicts.iter_mut().flatten().for_each(|proposal| proposal.predates_recovery = true);
        state.accept_losses();
    }

    /// Restores the whole cluster, if the backup is complete. No message passes into the new timeline.
    pub(super) fn restore(&self, state: &mut State) -> Option<()> {
        let Backup { mut exports, required, .. } = state.backup.filter(|backup| backup.visited == backup.wanted)?;
        let owners = |key| exports.iter().flatten().filter(|range| range.has(key)).count();
        let is_cover = (0..KEYS as u8).all(|key| owners(key) == 1) || !self.rules.has(Rule::BackupChecksCover);
        let is_busy = exports.iter().flatten().any(|range| range.state != RangeState::Serving);
        if !is_cover || (is_busy && self.rules.has(Rule::BackupHasOnlyIdleRanges)) {
            return None;
        }
        exports.iter_mut().flatten().for_each(|range| range.begin_epoch(1, self.rules));
        let attempts = state.attempts.map(|attempt| attempt.map(|attempt| Attempt { sent: 0, ..attempt }));
        let (groups, written) = (state.groups, state.written);
        *state = State { ranges: exports, groups, attempts, epoch: 1, written, required, ..State::default() };
        state.may_be_old = ALL_KEYS;
        Some(())
    }

    pub(super) fn fill(&self, state: &mut State) -> Option<()> {
        if state.any(RangeState::Checking) || state.filler.is_some() {
            return None;
        }
        let (ranges, has_room) = (state.ranges, self.may_fill(state));
        let gap = View { ranges: &ranges, rules: self.rules }.first_gap()?;
        let begins_in_gap = |range: Range| range.is_retired() && gap.contains(&range.start);
        let retired = Vec::from_iter((0..GROUPS).filter(|group| ranges[*group].is_some_and(begins_in_gap)));
        for &group in &retired {
            state.propose(group, Verdict::Revive)?;
        }
        if retired.is_empty() {
            state.filler = Some(has_room.then_some(gap.start)?);
            for key in gap {
                state.given_up |= 1 << key;
                state.required[usize::from(key)] = 0;
            }
        }
        state.may_be_old = ALL_KEYS;
        Some(())
    }
}
