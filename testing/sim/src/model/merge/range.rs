//! The replicated state of one range, and the commands that change it. A refused command changes nothing.

use super::{Rule, Rules};
use std::ops;

pub(super) const KEYS: usize = 3;

/// For each key, the number of the last write that a copy has. Zero is no copy.
pub(super) type Rows = [u8; KEYS];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Range {
    pub(super) start: u8,
    pub(super) end: u8,
    pub(super) version: Version,
    pub(super) state: State,
    pub(super) rows: Rows,
    pub(super) last_child: Option<u8>,
    tenure: u8,
    annex: Option<Annex>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Version {
    pub(super) epoch: u8,
    pub(super) generation: u8,
}

/// The keys that a Commit has added to a range. They keep their own tenure until the Commit is known to be final.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Annex {
    start: u8,
    tenure: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum State {
    Serving,
    Reserved { id: u8, end: u8 },
    Committed(u8),
    Aborted(u8),
    Frozen { id: u8, target: Target },
    Checking,
    Retired,
    Superseded,
    Sealed,
}

/// The target of a merge, as its driver first read it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Target {
    pub(super) group: u8,
    pub(super) version: Version,
}

/// What the commands of one merge carry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Merge {
    pub(super) id: u8,
    pub(super) target: Target,
    /// The source as its driver first read it. The rows are those that were read after Freeze.
    pub(super) source: Range,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Reserve,
    Freeze,
    Commit,
    Abort,
    Retire,
    Thaw,
    FinishCommit,
    FinishAbort,
}

/// The outcome of a check, which is a command too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Verdict {
    Doubt,
    Retire,
    /// The range serves again, with a tenure above this value.
    Resume(u8),
    /// Gives up the keys from this one on.
    Yield(u8),
    Revive,
    Seal,
}

impl Range {
    pub(super) fn new(start: u8, end: u8) -> Self {
        let (version, state) = (Version::default(), State::Serving);
        Self { start, end, version, state, rows: [1; KEYS], last_child: None, tenure: 0, annex: None }.trimmed()
    }

    /// An empty range for the gap at `start`.
    pub(super) fn for_gap(start: u8, rules: Rules) -> Self {
        let state = if rules.has(Rule::FillerChecks) { State::Checking } else { State::Serving };
        Self { state, rows: [0; KEYS], ..Self::new(start, KEYS as u8) }
    }

    pub(super) fn keys(&self) -> ops::Range<u8> {
        self.start..self.end
    }

    pub(super) fn has(&self, key: u8) -> bool {
        self.keys().contains(&key)
    }

    pub(super) fn serves(&self, key: u8) -> bool {
        self.has(key) && self.claims() && !matches!(self.state, State::Frozen { .. } | State::Checking)
    }

    /// Whether the range serves its keys, or could resume serving them without first being revived.
    pub(super) fn claims(&self) -> bool {
        !self.is_retired() && self.state != State::Sealed
    }

    /// Whether it has given up its keys, and keeps their rows.
    pub(super) fn is_retired(&self) -> bool {
        matches!(self.state, State::Retired | State::Superseded)
    }

    pub(super) fn tenure_of(&self, key: u8) -> u8 {
        self.annex.filter(|annex| key >= annex.start).map_or(self.tenure, |annex| annex.tenure)
    }

    pub(super) fn highest_tenure(&self) -> u8 {
        self.annex.map_or(self.tenure, |annex| annex.tenure.max(self.tenure))
    }

    pub(super) fn is_new_filler(&self) -> bool {
        self.rows == [0; KEYS] && self.state != State::Sealed
    }

    pub(super) fn is_target_of(&self, merge: u8) -> bool {
        matches!(self.state, State::Reserved { id, .. } | State::Committed(id) | State::Aborted(id) if id == merge)
    }

    pub(super) fn apply(&mut self, step: Step, merge: &Merge, rules: Rules) {
        let Merge { id, target, source } = *merge;
        let is_at = |version: Version| {
            self.version.generation == version.generation
                && (self.version.epoch == version.epoch || !rules.has(Rule::CommandsCheckEpoch))
        };
        match (step, self.state) {
            (Step::Reserve, State::Serving) if is_at(target.version) || !rules.has(Rule::ReserveChecksGeneration) => {
                self.enter(State::Reserved { id, end: source.end });
            }
            (Step::Freeze, State::Serving) if is_at(source.version) || !rules.has(Rule::FreezeChecksGeneration) => {
                self.enter(State::Frozen { id, target });
            }
            (Step::Commit, State::Reserved { id: own, .. }) if own == id || !rules.has(Rule::CommitChecksId) => {
                self.commit(merge, rules);
            }
            (Step::Commit, State::Aborted(own)) if own == id && !rules.has(Rule::FirstDecisionWins) => {
                self.commit(merge, rules);
            }
            (Step::Abort, State::Reserved { id: own, .. }) if own == id => self.enter(State::Aborted(id)),
            (Step::Retire, State::Frozen { id: own, .. }) if own == id => self.retire(),
            (Step::Thaw, State::Frozen { id: own, .. }) if own == id || !rules.has(Rule::ThawChecksId) => {
                self.tenure += if rules.has(Rule::ThawRaisesTenure) { 2 } else { 0 };
                self.enter(State::Serving);
            }
            (Step::Thaw, State::Serving) if is_at(source.version) && rules.has(Rule::ThawFencesFreeze) => {
                self.enter(State::Serving);
            }
            (Step::FinishCommit, State::Committed(own)) | (Step::FinishAbort, State::Aborted(own)) if own == id => {
                self.settle();
            }
            (Step::FinishAbort, State::Committed(own)) if own == id && !rules.has(Rule::FinishNamesDecision) => {
                self.settle();
            }
            _ => {}
        }
    }

    fn commit(&mut self, Merge { id, source, .. }: &Merge, rules: Rules) {
        for key in source.keys() {
            self.rows[usize::from(key)] = source.rows[usize::from(key)];
        }
        self.annex = Some(Annex { start: source.start, tenure: source.tenure + 1 });
        if !rules.has(Rule::AnnexHasOwnTenure) {
            self.join_annex();
        }
        self.end = source.end;
        self.version.generation = self.version.generation.max(source.version.generation + 1);
        self.enter(State::Committed(*id));
    }

    /// Returns the child.
    pub(super) fn split(&mut self, key: u8, rules: Rules) -> Option<Self> {
        let may_split = self.state == State::Serving || (self.claims() && !rules.has(Rule::OnlyIdleRangeSplits));
        if !may_split || !self.has(key) || key == self.start {
            return None;
        }
        self.tenure += if rules.has(Rule::SplitKeepsTenure) { 0 } else { 2 };
        self.enter(self.state);
        let child = Self { start: key, state: State::Serving, last_child: None, ..*self }.trimmed();
        *self = Self { end: key, ..*self }.trimmed();
        Some(child)
    }

    /// Begins a new epoch, as when the engine reports a recovery or a restore.
    pub(super) fn begin_epoch(&mut self, epoch: u8, rules: Rules) {
        self.version.epoch = epoch;
        let keeps_merge = matches!(self.state, State::Reserved { .. }) && !rules.has(Rule::NewEpochEndsMerge);
        if self.claims() && !keeps_merge && rules.has(Rule::NewEpochChecks) {
            self.state = State::Checking;
        }
    }

    pub(super) fn obey(&mut self, verdict: Verdict, rules: Rules) {
        match verdict {
            Verdict::Doubt if rules.has(Rule::NoThawOnTimeout) => self.enter(State::Checking),
            Verdict::Doubt => self.enter(State::Serving),
            Verdict::Retire => self.retire(),
            Verdict::Resume(above) => {
                self.settle();
                self.tenure = self.tenure.max(above);
                self.tenure += if rules.has(Rule::ResumeRaisesTenure) { 2 } else { 0 };
            }
            Verdict::Yield(key) if key == self.start => {
                let is_final = self.state == State::Retired || rules.has(Rule::LoserIsSuperseded);
                self.enter(if is_final { State::Superseded } else { State::Retired });
            }
            Verdict::Yield(end) => {
                *self = Self { end, annex: self.annex.filter(|annex| annex.start < end), ..*self }.trimmed();
                self.enter(State::Checking);
            }
            Verdict::Revive if rules.has(Rule::RevivedRangeChecks) => self.enter(State::Checking),
            Verdict::Revive => self.settle(),
            Verdict::Seal if rules.has(Rule::SealBeforeDeletion) => self.enter(State::Sealed),
            Verdict::Seal => {}
        }
    }

    /// Retires a frozen range, and gives it the generation that its target has after Commit.
    fn retire(&mut self) {
        if let State::Frozen { target, .. } = self.state {
            self.version.generation = self.version.generation.max(target.version.generation + 1);
            self.enter(State::Retired);
        }
    }

    fn settle(&mut self) {
        self.join_annex();
        self.enter(State::Serving);
    }

    fn join_annex(&mut self) {
        self.tenure = self.annex.take().map_or(self.tenure, |annex| annex.tenure.max(self.tenure));
    }

    fn enter(&mut self, state: State) {
        self.state = state;
        self.version.generation += 1;
    }

    fn trimmed(self) -> Self {
        Self { rows: std::array::from_fn(|key| if self.has(key as u8) { self.rows[key] } else { 0 }), ..self }
    }
}
