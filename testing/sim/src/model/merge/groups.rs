//! The model of a key space whose ranges merge, split, and are recovered, backed up and restored.
//!
//! Each group is modelled as a single copy of its state, so leader changes and replica moves are not modelled. A
//! command that any driver could have sent may arrive at any later time, any number of times, which models any number
//! of drivers. The catalog's lock is ignored, as if it always expired.
//!
//! A recovery returns a group to any earlier state, and may replay commands that never committed. A group may also be
//! lost, and then be restored with any earlier state, or replaced by `fill_gaps`. Whenever a range begins to serve a
//! key, the model makes one acknowledged write to that key.
//!
//! Invariants:
//! - At most one group serves a key. It has the last acknowledged write or, if a recovery has destroyed that, the
//!   newest copy that was left or has been restored since.
//! - Losing a group, with no other fault, never makes a range serve older rows, even after an earlier recovery has
//!   ended.
//! - After a successful online restore, no range serves rows that are older than those of the restored export.
//! - A complete backup has every key, with the writes from before it began.

mod operator;
mod writes;

use super::admission::{Admission, Manifest};
use super::range::{KEYS, Merge, Range, Rows, State as RangeState, Step, Target, Verdict, Version};
use super::verdict::View;
use super::{Rule, Rules};
use crate::model::search::Model;

const GROUPS: usize = 4;
const MERGES: usize = 2;
/// No run within the budgets reaches this generation, unless commands undo each other for ever.
const GENERATION_MAX: u8 = 32;

type Ranges = [Option<Range>; GROUPS];

/// The first ranges, and how often each event may happen.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    /// The first key of each range.
    pub(super) starts: &'static [u8],
    pub(super) merges: u8,
    pub(super) splits: u8,
    pub(super) recoveries: u8,
    /// The empty ranges that an operator may create. Without any, gaps remain.
    pub(super) fillers: u8,
    /// A frozen range may time out and send Doubt, even though its target remembers the merge.
    pub(super) has_timeouts: bool,
    /// The catalog learns of a child late, and a check may get no answer from its hosts.
    pub(super) has_silent_hosts: bool,
    /// A lost group returns only by an online restore, which may refuse it.
    pub(super) has_admission: bool,
    pub(super) has_backup: bool,
    /// The search begins after these actions, which count against the budgets.
    pub(super) history: &'static [Action],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    ranges: Ranges,
    /// The number of group IDs used so far.
    groups: u8,
    /// For each group, a bit for each of its children.
    children: [u8; GROUPS],
    /// A bit for each child that the catalog does not list.
    unlisted: u8,
    attempts: [Option<Attempt>; MERGES],
    /// Each group's verdict, on its way to the log.
    verdicts: [Option<Proposal>; GROUPS],
    /// For each group, bit n is set if a driver has asked to delete it in epoch n.
    deletions: [u8; GROUPS],
    /// For each group, the replica that a recovery will choose.
    survivors: [Option<Range>; GROUPS],
    /// For each survivor, the manifest of a backup taken when that replica began to lag. Tracked only if
    /// `has_admission` is set.
    manifests: [Option<Manifest>; GROUPS],
    /// For each group, the epoch of its last recovery or restore. Tracked only if `has_admission` is set.
    epochs: [u8; GROUPS],
    /// A bit for each group that is lost. Tracked only if `has_admission` is set.
    lost: u8,
    /// Recoveries and restores so far.
    epoch: u8,
    /// A group was lost or a split replayed, so even the only owner of some keys may stay retired.
    may_need_revival: bool,
    /// A bit for each key that may have outdated rows, because a group reverted or an operator gave up rows. The bit is
    /// cleared once the key is in service and all checks are over.
    may_be_old: u8,
    /// The first key of an empty range that an operator has asked for.
    filler: Option<u8>,
    /// A bit for each key in the gap that the operator has asked to fill.
    given_up: u8,
    /// Empty ranges so far.
    fillers: u8,
    /// A descriptor that a check has read before the others.
    early_read: Option<(u8, Range)>,
    backup: Option<Backup>,
    /// The last write of each key.
    written: Rows,
    /// For each key, bit n is set if a range has served it without write n. Tracked only if `has_admission` is set.
    undone: [u16; KEYS],
    /// The oldest copy of each key that may be served.
    required: Rows,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Attempt {
    merge: Merge,
    source: u8,
    /// A bit for each step that a driver may have sent.
    sent: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Proposal {
    verdict: Verdict,
    version: Version,
    /// For a Seal: how many keys at the end of the range must still be seen served by other ranges before it is sent.
    unconfirmed: u8,
    /// A recovery has happened since this verdict was proposed. Writes that the verdict discards count as lost by that
    /// recovery, since the verdict could equally have been applied first.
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

/// An action of the model. The first number is a group, except in `Apply`, where it names the step's merge.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    /// A driver reads the descriptors of a target and its right neighbour.
    Plan(usize),
    Apply(usize, Step),
    Split(usize, u8),
    /// The catalog learns of a child.
    Report(usize),
    /// A frozen range reads its target.
    Doubt(usize),
    /// A retired range reads the owner of its next key.
    Confirm(usize),
    ReadEarly(usize),
    Check(usize),
    /// A check in which no host answers, so that it learns of groups only from the catalog and from their parents.
    CheckInSilence(usize),
    Obey(usize),
    Delete(usize),
    /// The replica that will survive the next recovery receives no more entries.
    Lag(usize),
    Recover(usize, Tail),
    /// A recovery finds no survivor, or an operator deletes the group.
    Lose(usize),
    /// One round of `fill_gaps`.
    Fill,
    CreateFiller,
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
        for group in 0..setting.starts.len() + usize::from(setting.splits + setting.fillers) {
            actions.extend([Action::Plan, Action::Doubt, Action::Check, Action::Obey].map(|action| action(group)));
            actions.extend([Action::Confirm(group), Action::Delete(group)]);
            if setting.has_silent_hosts {
                actions.extend([Action::Report(group), Action::CheckInSilence(group)]);
            }
            actions.extend(boundaries.clone().map(|key| Action::Split(group, key)));
            actions.extend((!rules.has(Rule::ConsistentView)).then_some(Action::ReadEarly(group)));
            actions.extend(setting.has_backup.then_some(Action::Export(group)));
            if setting.recoveries > 0 {
                actions.extend([Action::Lag(group), Action::Lose(group)]);
                actions.extend(tails.iter().map(|tail| Action::Recover(group, *tail)));
            }
        }
        if setting.fillers > 0 {
            actions.extend([Action::Fill, Action::CreateFiller]);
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
                let child = state.add_child(group, child);
                if self.setting.has_silent_hosts {
                    state.ranges[group].as_mut()?.last_child = Some(child);
                    state.unlisted |= 1 << child;
                }
            }
            Action::Report(group) => state.unlisted &= !(1 << group),
            Action::Doubt(group) => self.doubt(state, group)?,
            Action::Confirm(group) => self.confirm(state, group)?,
            Action::ReadEarly(group) if state.early_read.is_none() && state.any(RangeState::Checking) => {
                state.early_read = Some((group as u8, state.ranges[group]?));
            }
            Action::Check(group) => self.propose_verdict(state, group, state.ranges)?,
            Action::CheckInSilence(group) => self.propose_verdict(state, group, self.listed(state))?,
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
                state.manifests[group] =
                    Manifest::of(&state.ranges, state.groups, state.epoch).filter(|_| self.setting.has_admission);
            }
            Action::Lose(group) if state.ranges[group].is_some() && self.may_recover(state) => {
                self.lose(state, group);
            }
            Action::Fill => self.fill(state)?,
            Action::CreateFiller => {
                let filler = Range::for_gap(state.filler.take()?, self.rules);
                state.add(filler);
                state.fillers += 1;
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
        let target = Target { group: target as u8, version: left.version };
        let merge = Merge { id: id as u8, target, source: idle(source)? };
        state.attempts[id] = Some(Attempt { merge, source: source as u8, sent: bit(Step::Reserve) });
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
                RangeState::Frozen { id, .. } if id == own && attempt.sent & bit(Step::Commit) == 0 => {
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

    fn doubt(&self, state: &mut State, group: usize) -> Option<()> {
        let RangeState::Frozen { id, target } = state.ranges[group]?.state else { return None };
        let is_forgotten = !state.ranges[usize::from(target.group)]?.is_target_of(id);
        if (is_forgotten || self.setting.has_timeouts) && self.rules.has(Rule::FrozenRangeChecks) {
            state.propose(group, Verdict::Doubt)?;
        }
        Some(())
    }

    fn confirm(&self, state: &mut State, group: usize) -> Option<()> {
        let own = state.ranges[group].filter(Range::is_retired)?;
        let begun = state.verdicts[group].filter(|proposal| proposal.unconfirmed > 0);
        let key = begun.map_or(own.start, |proposal| own.end - proposal.unconfirmed);
        let owner = state.ranges.iter().flatten().find(|range| range.serves(key));
        let end = if self.rules.has(Rule::SealOnlyIfServed) { owner?.end } else { own.end };
        let proposal = begun.unwrap_or(Proposal::new(Verdict::Seal, own.version));
        state.verdicts[group] = Some(Proposal { unconfirmed: own.end.saturating_sub(end), ..proposal });
        Some(())
    }

    /// The ranges that a check finds if no host lists any.
    fn listed(&self, state: &State) -> Ranges {
        let mut ranges = [None; GROUPS];
        for (group, range) in state.ranges.into_iter().enumerate() {
            let names = |parent: &Range| parent.state != RangeState::Sealed && parent.last_child == Some(group as u8);
            let is_named = ranges.iter().flatten().any(names) && self.rules.has(Rule::ViewHasLastChild);
            ranges[group] = range.filter(|_| is_named || state.unlisted & (1 << group) == 0);
        }
        ranges
    }

    fn propose_verdict(&self, state: &mut State, group: usize, mut ranges: Ranges) -> Option<()> {
        let own = state.ranges[group]?;
        let early_read = state.early_read.take_if(|_| own.state == RangeState::Checking);
        if let Some((early, range)) = early_read.filter(|(early, _)| usize::from(*early) != group) {
            ranges[usize::from(early)] = Some(range);
        }
        let verdict = View { ranges: &ranges, rules: self.rules }.verdict(group)?;
        state.propose(group, verdict)
    }

    fn obey(&self, state: &mut State, group: usize) -> Option<()> {
        let range = state.ranges[group].as_mut()?;
        let proposal = state.verdicts[group].take_if(|proposal| proposal.unconfirmed == 0)?;
        range.obey(proposal.verdict, self.rules);
        if proposal.verdict == Verdict::Seal {
            state.deletions[group] |= 1 << range.version.epoch;
        }
        if proposal.predates_recovery {
            let range = *range;
            state.accept_rows(&range, range.keys().filter(|key| range.serves(*key)));
            state.accept_losses();
        }
        Some(())
    }

    fn may_recover(&self, state: &State) -> bool {
        state.epoch + (state.survivors.iter().flatten().count() as u8) < self.setting.recoveries
    }

    fn may_split(&self, state: &State) -> bool {
        state.groups < self.setting.starts.len() as u8 + self.setting.splits + state.fillers
    }

    fn may_fill(&self, state: &State) -> bool {
        state.fillers < self.setting.fillers
    }
}

impl Proposal {
    fn new(verdict: Verdict, version: Version) -> Self {
        Self { verdict, version, unconfirmed: 0, predates_recovery: false }
    }
}

impl Attempt {
    /// The group that a step goes to, if it was sent.
    fn receiver(&self, step: Step) -> Option<usize> {
        let is_for_source = matches!(step, Step::Freeze | Step::Retire | Step::Thaw);
        let group = if is_for_source { self.source } else { self.merge.target.group };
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

    fn is_filling(&self) -> bool {
        self.filler.is_some() || self.ranges.iter().flatten().any(Range::is_new_filler)
    }

    /// Returns the new group.
    fn add(&mut self, range: Range) -> u8 {
        self.ranges[usize::from(self.groups)] = Some(range);
        self.groups += 1;
        self.groups - 1
    }

    fn add_child(&mut self, parent: usize, child: Range) -> u8 {
        self.children[parent] |= 1 << self.groups;
        self.add(child)
    }

    fn propose(&mut self, group: usize, verdict: Verdict) -> Option<()> {
        self.verdicts[group] = Some(Proposal::new(verdict, self.ranges[group]?.version));
        Some(())
    }

    fn export(&mut self, group: usize) -> Option<()> {
        let backup = self.backup.as_mut().filter(|it| it.wanted & !it.visited & (1 << group) != 0)?;
        backup.exports[group] = self.ranges[group].filter(Range::claims);
        backup.wanted |= self.children[group];
        backup.visited |= 1 << group;
        Some(())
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
        if let Action::Recover(group, _) = action
            && self.admission(state, group).is_some_and(|admission| admission != Admission::Refused)
            && state.survivors[group].is_some_and(|export| state.has_older_owner(&export))
        {
            return Err("a restore succeeds, and leaves older rows in service");
        }
        let before = state.ranges;
        if self.act(state, action).is_none() || state.ranges == before {
            return Ok(());
        }
        // A verdict is conditional on the version that was checked.
        for (proposal, range) in state.verdicts.iter_mut().zip(&state.ranges) {
            let is_outdated = |proposal: &mut Proposal| range.is_none_or(|range| range.version != proposal.version);
            proposal.take_if(|proposal| is_outdated(proposal) && self.rules.has(Rule::VerdictChecksVersion));
        }
        // Discard an early read once a range begins its check, since a real check reads descriptors only after that.
        let is_checking = |range: &Option<Range>| range.is_some_and(|range| range.state == RangeState::Checking);
        if state.ranges.iter().zip(&before).any(|(range, before)| is_checking(range) && range != before) {
            state.early_read = None;
        }
        self.check(state)?;
        state.use_new_keys(&before, self.setting.has_admission)
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        if (0..KEYS as u8).any(|key| state.servers(key) > 1) {
            return Err("two groups serve a key");
        }
        if state.ranges.iter().flatten().any(|range| range.version.generation > GENERATION_MAX) {
            return Err("a range changes for ever");
        }
        Ok(())
    }

    /// A gap that no operator fills may remain if its keys have no copy, or only one in a retired range that may be
    /// outdated.
    fn is_settled(&self, state: &State) -> bool {
        let (ranges, is_gap) = (state.ranges.iter().flatten(), |key| state.servers(key) == 0);
        let view = View { ranges: &state.ranges, rules: Rules { without: None } };
        let is_in_doubt = |range: &Range| {
            let is_older = |it: &Range| it.end == range.start && it.version.generation <= range.version.generation;
            let is_overlooked = state.epoch == 1 && range.state == RangeState::Retired && ranges.clone().any(is_older);
            let is_outdated = !state.has_last_writes(range) && !is_overlooked;
            state.may_need_revival || is_outdated || range.start.checked_sub(1).is_some_and(is_gap)
        };
        let stays = |range: &Range| range.is_retired() && range.keys().any(is_gap) && is_in_doubt(range);
        let is_lost = |key| state.required[usize::from(key)] == 0 || ranges.clone().any(|it| stays(it) && it.has(key));
        ranges.clone().all(|range| range.state == RangeState::Serving || stays(range))
            && (0..GROUPS).all(|group| view.verdict(group).is_none())
            && (0..KEYS as u8).filter(|key| is_gap(*key)).all(|key| is_lost(key) && !self.may_fill(state))
    }

    /// Only steps that a new leader of the target could take count as progress. That leader knows only the target's
    /// state, holds no catalog lock, and may be unable to read the source's rows.
    fn is_progress(&self, state: &State, action: Action) -> bool {
        match action {
            Action::Apply(id, step) => {
                let target =
                    state.attempts[id].and_then(|attempt| state.ranges[usize::from(attempt.merge.target.group)]);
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
            Action::Check(_) | Action::Confirm(_) | Action::Delete(_) | Action::Fill | Action::CreateFiller => true,
            _ => false,
        }
    }
}

fn bit(step: Step) -> u8 {
    1 << step as u8
}
