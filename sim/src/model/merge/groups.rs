//! The model of a key space whose ranges merge, split, and are recovered, backed up and restored.
//!
//! Each group is one copy of its state, so a leader change or a move is no event. A command that any driver could have
//! sent may arrive at any later time, any number of times. That stands for any number of drivers. The catalog's lock
//! excludes nothing, as if it always lapsed.
//!
//! A recovery returns a group to any earlier state, and may replay commands that never committed. A range acknowledges a
//! write to a key whenever it begins to serve it.
//!
//! Invariants: at most one group serves a key. It has the last acknowledged write or, if a recovery has destroyed that,
//! the newest copy that was left. The mere loss of a group revives no retired range. A complete backup has every key, with
//! the writes from before it began.

use super::range::{KEYS, Merge, Range, Rows, State as RangeState, Step, Verdict, Version};
use super::verdict::View;
use super::{Rule, Rules};
use crate::model::search::Model;

const GROUPS: usize = 4;
const MERGES: usize = 2;
/// No run within the budgets gets here, unless commands undo each other for ever.
const GENERATION_MAX: u8 = 32;

/// The first ranges, and how often each event may happen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    /// The first key of each range.
    pub(super) starts: &'static [u8],
    pub(super) merges: u8,
    pub(super) splits: u8,
    pub(super) recoveries: u8,
    /// A frozen range may time out even though nothing was recovered.
    pub(super) has_timeouts: bool,
    pub(super) has_backup: bool,
    /// The search begins after these actions, which count against the budgets.
    pub(super) history: &'static [Action],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    ranges: [Option<Range>; GROUPS],
    /// Group IDs that have been used.
    groups: u8,
    /// For each group, a bit for each of its children.
    children: [u8; GROUPS],
    attempts: [Option<Attempt>; MERGES],
    /// Each group's verdict, on its way to the log.
    verdicts: [Option<Proposal>; GROUPS],
    /// For each group, bit n is set if a driver has asked to delete it in epoch n.
    deletions: [u8; GROUPS],
    /// For each group, the replica that a recovery will choose.
    survivors: [Option<Range>; GROUPS],
    /// Recoveries and restores so far.
    epoch: u8,
    /// Those of them that found a group gone.
    losses: u8,
    /// A descriptor that a check has read before the others.
    early_read: Option<(u8, Range)>,
    backup: Option<Backup>,
    /// The last write of each key.
    written: Rows,
    /// The oldest copy of each key that may be served.
    required: Rows,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Attempt {
    merge: Merge,
    target: u8,
    source: u8,
    /// A bit for each step that a driver may have sent.
    sent: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Proposal {
    verdict: Verdict,
    version: Version,
    /// What it discards counts as lost by that recovery, which could as well have come after it.
    predates_recovery: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Backup {
    /// A bit for each group that existed at the start, or that an export names as a child.
    wanted: u8,
    /// A bit for each group that was exported or omitted.
    visited: u8,
    exports: [Option<Range>; GROUPS],
    required: Rows,
}

/// Its first number is a group, except that a step names its merge.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// A driver reads the descriptors of a target and its right neighbour.
    Plan(usize),
    Apply(usize, Step),
    Split(usize, u8),
    Doubt(usize),
    ReadEarly(usize),
    Check(usize),
    Obey(usize),
    Delete(usize),
    /// The later survivor receives no more entries.
    Lag(usize),
    Recover(usize, Tail),
    /// A recovery finds no survivor, or an operator deletes the group.
    Lose(usize),
    BeginBackup,
    Export(usize),
    Restore,
}

/// The uncommitted entries of a survivor.
#[derive(Clone, Copy, Debug)]
pub(super) enum Tail {
    Empty,
    Step(usize, Step),
    CommitAnd(usize, Step),
    Split(u8),
}

pub(super) struct Groups {
    setting: Setting,
    rules: Rules,
    actions: Vec<Action>,
}

impl Groups {
    pub(super) fn new(setting: Setting, rules: Rules) -> Self {
        use Step::*;
        let (mut actions, mut tails) = (Vec::new(), vec![Tail::Empty]);
        for id in 0..usize::from(setting.merges) {
            for step in [Reserve, Freeze, Commit, Abort, Retire, Thaw, FinishCommit, FinishAbort] {
                actions.push(Action::Apply(id, step));
                tails.push(Tail::Step(id, step));
            }
            tails.extend([FinishCommit, FinishAbort].map(|finish| Tail::CommitAnd(id, finish)));
        }
        let boundaries = (1..KEYS as u8).filter(|_| setting.splits > 0);
        tails.extend(boundaries.clone().map(Tail::Split));
        for group in 0..setting.starts.len() + usize::from(setting.splits) {
            actions.extend([Action::Plan, Action::Doubt, Action::Check, Action::Obey].map(|action| action(group)));
            actions.push(Action::Delete(group));
            actions.extend(boundaries.clone().map(|key| Action::Split(group, key)));
            actions.extend((!rules.has(Rule::ConsistentView)).then_some(Action::ReadEarly(group)));
            actions.extend(setting.has_backup.then_some(Action::Export(group)));
            if setting.recoveries > 0 {
                actions.extend([Action::Lag(group), Action::Lose(group)]);
                actions.extend(tails.iter().map(|tail| Action::Recover(group, *tail)));
            }
        }
        if setting.has_backup {
            actions.extend([Action::BeginBackup, Action::Restore]);
        }
        Self { setting, rules, actions }
    }

    /// Returns `None` if the action is disabled, and has then changed no range.
    fn act(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Plan(target) => self.plan(state, target)?,
            Action::Apply(id, step) => self.apply(state, id, step)?,
            Action::Split(group, key) if self.may_split(state) => {
                let child = state.ranges[group].as_mut()?.split(key, self.rules)?;
                state.add_child(group, child);
            }
            Action::Doubt(group) if self.setting.has_timeouts || state.epoch > 0 => {
                state.ranges[group].as_mut()?.doubt(self.rules);
            }
            Action::ReadEarly(group) if state.early_read.is_none() && state.any(RangeState::Checking) => {
                state.early_read = Some((group as u8, state.ranges[group]?));
            }
            Action::Check(group) => self.propose_verdict(state, group)?,
            Action::Obey(group) => self.obey(state, group)?,
            Action::Delete(group) => {
                let epochs = if self.rules.has(Rule::DeletionChecksEpoch) {
                    1 << state.ranges[group]?.version.epoch
                } else {
                    u8::MAX
                };
                state.ranges[group].take_if(|_| state.deletions[group] & epochs != 0)?;
                (state.deletions[group], state.verdicts[group]) = (0, None);
            }
            Action::Lag(group) if state.survivors[group].is_none() && self.may_recover(state) => {
                state.survivors[group] = Some(state.ranges[group]?);
            }
            Action::Lose(group) if state.ranges[group].is_some() && self.may_recover(state) => {
                state.losses += 1;
                state.replace(group, None);
            }
            Action::Recover(group, tail) => self.recover(state, group, tail)?,
            Action::BeginBackup if state.backup.is_none() && state.epoch == 0 => {
                let (wanted, required) = (state.live(), state.required);
                state.backup = Some(Backup { wanted, visited: 0, exports: [None; GROUPS], required });
            }
            Action::Export(group) => state.export(group)?,
            Action::Restore => self.restore(state)?,
            _ => return None,
        }
        Some(())
    }

    fn plan(&self, state: &mut State, target: usize) -> Option<()> {
        let id = state.attempts[..usize::from(self.setting.merges)].iter().position(Option::is_none)?;
        let idle = |group: usize| state.ranges[group].filter(|range| range.state == RangeState::Serving);
        let left = idle(target)?;
        let source = (0..GROUPS).find(|group| idle(*group).is_some_and(|right| right.start == left.end))?;
        let merge = Merge { id: id as u8, target: left.version, source: idle(source)? };
        state.attempts[id] =
            Some(Attempt { merge, target: target as u8, source: source as u8, sent: bit(Step::Reserve) });
        Some(())
    }

    fn apply(&self, state: &mut State, id: usize, step: Step) -> Option<()> {
        let attempt = state.attempts[id].as_mut()?;
        let range = &mut state.ranges[attempt.receiver(step)?];
        if let Some(range) = range {
            range.apply(step, &attempt.merge, self.rules);
        }
        let own = attempt.merge.id;
        attempt.sent |= match (step, *range) {
            (Step::Retire, _) => bit(Step::FinishCommit),
            (Step::Thaw, _) => bit(Step::FinishAbort),
            (_, Some(range)) => match range.state {
                RangeState::Reserved { id, .. } if id == own => bit(Step::Freeze) | bit(Step::Abort),
                RangeState::Frozen(id) if id == own && attempt.sent & bit(Step::Commit) == 0 => {
                    attempt.merge.source.rows = range.rows;
                    bit(Step::Commit)
                }
                RangeState::Committed(id) if id == own => bit(Step::Retire),
                RangeState::Aborted(id) if id == own => bit(Step::Thaw),
                _ => 0,
            },
            (_, None) => 0,
        };
        Some(())
    }

    fn propose_verdict(&self, state: &mut State, group: usize) -> Option<()> {
        let (mut ranges, own) = (state.ranges, state.ranges[group]?);
        let early_read = state.early_read.take_if(|_| own.state == RangeState::Checking);
        if let Some((early, range)) = early_read.filter(|(early, _)| usize::from(*early) != group) {
            ranges[usize::from(early)] = Some(range);
        }
        let verdict = View { ranges: &ranges, rules: self.rules }.verdict(group)?;
        state.verdicts[group] = Some(Proposal { verdict, version: own.version, predates_recovery: false });
        Some(())
    }

    fn obey(&self, state: &mut State, group: usize) -> Option<()> {
        let (range, proposal) = (state.ranges[group].as_mut()?, state.verdicts[group].take()?);
        range.obey(proposal.verdict, self.rules);
        if proposal.verdict == Verdict::Seal {
            state.deletions[group] |= 1 << range.version.epoch;
        }
        if proposal.predates_recovery && matches!(proposal.verdict, Verdict::Seal | Verdict::Yield(_)) {
            state.accept_losses();
        }
        Some(())
    }

    /// For a group that is deleted or gone, this is a restore from an export.
    fn recover(&self, state: &mut State, group: usize, tail: Tail) -> Option<()> {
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
                state.add_child(group, child);
            }
        }
        range.begin_epoch(state.epoch + 1, self.rules);
        state.replace(group, Some(range));
        state.survivors[group] = None;
        state.deletions[group] |= u8::from(range.state == RangeState::Sealed) << state.epoch;
        Some(())
    }

    /// Restores the whole cluster, if the backup is complete. No message passes into the new timeline.
    fn restore(&self, state: &mut State) -> Option<()> {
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
        Some(())
    }

    fn may_recover(&self, state: &State) -> bool {
        state.epoch + (state.survivors.iter().flatten().count() as u8) < self.setting.recoveries
    }

    fn may_split(&self, state: &State) -> bool {
        state.groups < self.setting.starts.len() as u8 + self.setting.splits
    }
}

impl Attempt {
    /// The group that a step goes to, if it was sent.
    fn receiver(&self, step: Step) -> Option<usize> {
        let group = if matches!(step, Step::Freeze | Step::Retire | Step::Thaw) { self.source } else { self.target };
        (self.sent & bit(step) != 0).then_some(usize::from(group))
    }
}

impl State {
    fn any(&self, state: RangeState) -> bool {
        self.ranges.iter().flatten().any(|range| range.state == state)
    }

    /// A bit for each group that exists.
    fn live(&self) -> u8 {
        (0..GROUPS).map(|group| u8::from(self.ranges[group].is_some()) << group).sum()
    }

    fn servers(&self, key: u8) -> usize {
        self.ranges.iter().flatten().filter(|range| range.serves(key)).count()
    }

    fn add_child(&mut self, parent: usize, child: Range) {
        self.children[parent] |= 1 << self.groups;
        self.ranges[usize::from(self.groups)] = Some(child);
        self.groups += 1;
    }

    fn export(&mut self, group: usize) -> Option<()> {
        let backup = self.backup.as_mut().filter(|it| it.wanted & !it.visited & (1 << group) != 0)?;
        backup.exports[group] = self.ranges[group].filter(Range::claims);
        backup.wanted |= self.children[group];
        backup.visited |= 1 << group;
        Some(())
    }

    /// A recovery gives a group this state, or finds it gone.
    fn replace(&mut self, group: usize, range: Option<Range>) {
        self.ranges[group] = range;
        self.epoch += 1;
        self.verdicts.iter_mut().flatten().for_each(|proposal| proposal.predates_recovery = true);
        self.accept_losses();
    }

    /// Requires no more than the newest copy that is left. A range that must yield a key cannot keep later ones.
    fn accept_losses(&mut self) {
        let is_active = |range: &Range| range.claims() && range.state != RangeState::Checking;
        let must_yield = |range: &Range, key| {
            let mut rivals = self.ranges.iter().flatten().filter(|it| it.state != RangeState::Sealed && it.has(key));
            !is_active(range) && rivals.any(|other| is_active(other) || other.tenure_of(key) > range.tenure_of(key))
        };
        for key in 0..KEYS {
            let is_cut_off = |range: &Range| (range.start..key as u8).any(|earlier| must_yield(range, earlier));
            let copies = self.ranges.iter().flatten().filter(|it| it.state != RangeState::Sealed && !is_cut_off(it));
            self.required[key] = copies.map(|range| range.rows[key]).max().unwrap_or(0).min(self.required[key]);
        }
    }

    /// Each range reads and then writes the keys that it did not serve `before`.
    fn use_new_keys(&mut self, before: &[Option<Range>; GROUPS]) -> Result<(), &'static str> {
        for (range, before) in self.ranges.iter_mut().zip(before) {
            let Some(range) = range else { continue };
            for key in range.keys() {
                if !range.serves(key) || before.is_some_and(|before| before.serves(key)) {
                    continue;
                }
                let key = usize::from(key);
                if range.rows[key] < self.required[key] {
                    return Err("an acknowledged write is lost");
                }
                self.written[key] += 1;
                (range.rows[key], self.required[key]) = (self.written[key], self.written[key]);
            }
        }
        Ok(())
    }
}

impl Model for Groups {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let starts = self.setting.starts;
        let end = |group: usize| starts.get(group + 1).copied().unwrap_or(KEYS as u8);
        let ranges = std::array::from_fn(|group| starts.get(group).map(|start| Range::new(*start, end(group))));
        let (groups, written) = (starts.len() as u8, [1; KEYS]);
        let mut state = State { ranges, groups, written, required: written, ..State::default() };
        for &action in self.setting.history {
            let before = state;
            let stepped = self.step(&mut state, action);
            assert!(stepped.is_ok() && state != before, "the history cannot take {action:?}: {stepped:?}");
        }
        state
    }

    fn actions(&self) -> &[Action] {
        &self.actions
    }

    fn may_step(&self, state: &State, action: Action) -> bool {
        match action {
            Action::Apply(id, step) => state.attempts[id].is_some_and(|attempt| attempt.receiver(step).is_some()),
            Action::Recover(group, _) => state.survivors[group].is_some(),
            Action::Obey(group) => state.verdicts[group].is_some(),
            Action::Delete(group) => state.deletions[group] != 0,
            _ => true,
        }
    }

    fn step(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        let before = state.ranges;
        if self.act(state, action).is_none() || state.ranges == before {
            return Ok(());
        }
        // A verdict is conditional on the version that was checked.
        for (proposal, range) in state.verdicts.iter_mut().zip(&state.ranges) {
            let is_outdated = |proposal: &mut Proposal| range.is_none_or(|range| range.version != proposal.version);
            proposal.take_if(|proposal| is_outdated(proposal) && self.rules.has(Rule::VerdictChecksVersion));
        }
        // A check reads nothing before its range has begun to check.
        let is_checking = |range: &Option<Range>| range.is_some_and(|range| range.state == RangeState::Checking);
        if state.ranges.iter().zip(&before).any(|(range, before)| is_checking(range) && range != before) {
            state.early_read = None;
        }
        self.check(state)?;
        state.use_new_keys(&before)
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        if (0..KEYS as u8).any(|key| state.servers(key) > 1) {
            return Err("two groups serve a key");
        }
        if state.ranges.iter().flatten().any(|range| range.version.generation > GENERATION_MAX) {
            return Err("a range changes for ever");
        }
        if state.epoch == state.losses && state.verdicts.iter().flatten().any(|it| it.verdict == Verdict::Revive) {
            return Err("old rows return, although no group has gone back");
        }
        Ok(())
    }

    /// A recovery may leave a gap, if the keys have no copy, or only one in a retired range that cannot revive.
    fn is_settled(&self, state: &State) -> bool {
        let (ranges, is_gap) = (state.ranges.iter().flatten(), |key| state.servers(key) == 0);
        let view = View { ranges: &state.ranges, rules: Rules { without: None } };
        let stays = |range: &Range| range.state == RangeState::Retired && state.epoch > 0;
        let is_lost = |key| state.required[usize::from(key)] == 0 || ranges.clone().any(|it| stays(it) && it.has(key));
        ranges.clone().all(|range| range.state == RangeState::Serving || stays(range))
            && (0..GROUPS).all(|group| view.verdict(group).is_none())
            && (0..KEYS as u8).filter(|key| is_gap(*key)).all(is_lost)
    }

    /// A new leader of the target knows only its state. It has no lock, and may be unable to read the source's rows.
    fn is_progress(&self, state: &State, action: Action) -> bool {
        match action {
            Action::Apply(id, step) => {
                let target = state.attempts[id].and_then(|attempt| state.ranges[usize::from(attempt.target)]);
                match (step, target.map(|range| range.state)) {
                    (Step::Abort, Some(RangeState::Reserved { id: own, .. }))
                    | (Step::Retire | Step::FinishCommit, Some(RangeState::Committed(own)))
                    | (Step::Thaw | Step::FinishAbort, Some(RangeState::Aborted(own))) => usize::from(own) == id,
                    _ => false,
                }
            }
            // Without a recovery, merges must end without a check.
            Action::Doubt(_) => state.epoch > 0,
            Action::Obey(group) => state.verdicts[group].is_some_and(|proposal| !proposal.predates_recovery),
            Action::Check(_) | Action::Delete(_) => true,
            _ => false,
        }
    }
}

fn bit(step: Step) -> u8 {
    1 << step as u8
}
