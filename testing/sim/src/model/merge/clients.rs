//! The model of the clients of one merge: a writer that retries, readers with a lease, and a watch.
//!
//! The writer increments a key of the source. Replies are lost, and a copy of a command may arrive after its retry. The
//! source's leader may apply Freeze after the replica that the driver reads. The watch is created at any time, over the
//! source, the target or both, and its consumer may crash.
//!
//! Invariants: an increment is applied at most once, and once if it is acknowledged. No read is stale. The watch yields
//! each change of its span in order, and again only after a crash before the acknowledgement.

use super::{Rule, Rules};
use crate::model::search::Model;

const INCREMENTS: usize = 2;
/// How many session sequence numbers the writer may use in each group.
const SEQUENCES: usize = 3;
const TARGET: usize = 0;
const SOURCE: usize = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    groups: [Group; 2],
    phase: Phase,
    /// The source's leader knows that Freeze is committed, but has not applied it yet.
    is_leader_behind: bool,
    /// What the driver has read from the source.
    rows: Option<[u8; INCREMENTS]>,
    has_checked_cursors: bool,
    /// The increment that the writer works on.
    increment: u8,
    /// The writer's command that has no answer yet.
    pending: Option<Command>,
    /// A copy of a command, in the network.
    delayed: Option<Command>,
    /// A bit for each acknowledged increment.
    acknowledged: u8,
    watch: Option<Watch>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    #[default]
    Reserved,
    Frozen,
    Committed,
    Deleted,
    Thawed,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Group {
    /// How often each increment was applied to its copy of the key.
    rows: [u8; INCREMENTS],
    /// The session's result for each sequence number: whether the command was applied.
    results: [Option<bool>; SEQUENCES],
    sequences: u8,
    cursor: Option<Cursor>,
}

/// Sets of increments, as bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Cursor {
    retained: u8,
    yielded: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Command {
    group: u8,
    sequence: u8,
    increment: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Watch {
    span: Span,
    /// The first range whose cursor the watch has yet to create and confirm.
    next: Option<u8>,
    /// A bit for each increment that was applied after the watch opened.
    owed: u8,
    /// A bit for each increment that the consumer has, and has not lost in a crash.
    seen: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Span {
    Target,
    Source,
    Both,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Freeze,
    LeaderAppliesFreeze,
    ReadRows,
    CheckCursors,
    Commit,
    AbortAndThaw,
    DeleteSource,
    Send(usize),
    SendAndLoseReply(usize),
    SendAndDelay(usize),
    DeliverDelayed,
    LeaseRead,
    Watch(Span),
    CreateCursor(usize),
    ConfirmOwner(usize),
    Yield(usize),
    Acknowledge(usize),
    ConsumerCrashes,
}

pub(super) struct Clients {
    rules: Rules,
    actions: Vec<Action>,
}

impl Clients {
    pub(super) fn new(rules: Rules) -> Self {
        use Action::*;
        let mut actions = vec![Freeze, LeaderAppliesFreeze, ReadRows, CheckCursors, Commit, AbortAndThaw, DeleteSource];
        actions.extend([DeliverDelayed, LeaseRead, ConsumerCrashes]);
        actions.extend([Span::Target, Span::Source, Span::Both].map(Watch));
        for action in [Send, SendAndLoseReply, SendAndDelay, CreateCursor, ConfirmOwner, Yield, Acknowledge] {
            actions.extend([TARGET, SOURCE].map(action));
        }
        Self { rules, actions }
    }

    fn drive(&self, state: &mut State, action: Action) {
        let is_frozen = state.phase == Phase::Frozen;
        let is_undecided = is_frozen || state.phase == Phase::Reserved;
        match action {
            Action::Freeze if state.phase == Phase::Reserved => {
                (state.phase, state.is_leader_behind) = (Phase::Frozen, true);
            }
            Action::LeaderAppliesFreeze => state.is_leader_behind = false,
            Action::ReadRows if is_frozen || (is_undecided && !self.rules.has(Rule::ReadRowsWhenFrozen)) => {
                state.rows = Some(state.groups[SOURCE].rows);
            }
            Action::CheckCursors if is_frozen || (is_undecided && !self.rules.has(Rule::CheckCursorsWhenFrozen)) => {
                state.has_checked_cursors |= state.groups[SOURCE].cursor.is_none_or(|cursor| {
                    let read = if self.rules.has(Rule::CursorIsAcknowledged) { 0 } else { cursor.yielded };
                    let is_on_target = state.groups[TARGET].cursor.is_some() || !self.rules.has(Rule::CursorIsOnTarget);
                    cursor.retained == read && is_on_target
                });
            }
            Action::Commit if is_frozen && state.has_checked_cursors => {
                let Some(rows) = state.rows else { return };
                (state.phase, state.groups[TARGET].rows) = (Phase::Committed, rows);
                if let Some(cursor) =
                    state.groups[TARGET].cursor.as_mut().filter(|_| !self.rules.has(Rule::StreamsOmitSteps))
                {
                    cursor.retained |= (0..INCREMENTS).map(|at| rows[at].min(1) << at).sum::<u8>();
                }
            }
            Action::AbortAndThaw if is_undecided => (state.phase, state.is_leader_behind) = (Phase::Thawed, false),
            Action::DeleteSource if state.phase == Phase::Committed => {
                (state.phase, state.groups[SOURCE].cursor) = (Phase::Deleted, None);
            }
            _ => {}
        }
    }

    /// The writer's next command to a group, which is then pending.
    fn command(&self, state: &mut State, group: usize) -> Option<Command> {
        match state.pending {
            Some(pending) if usize::from(pending.group) == group => return Some(pending),
            Some(_) if self.rules.has(Rule::RetryAtSource) => return None,
            _ => {}
        }
        let (sequence, increment) = (state.groups[group].sequences, state.increment);
        let is_known =
            (group == TARGET && state.owner() == TARGET) || (group == SOURCE && state.phase != Phase::Deleted);
        if !is_known || usize::from(increment) == INCREMENTS || usize::from(sequence) == SEQUENCES {
            return None;
        }
        state.groups[group].sequences += 1;
        state.pending = Some(Command { group: group as u8, sequence, increment });
        state.pending
    }

    /// Returns whether the command was applied, now or before, or `None` if its group is deleted.
    fn deliver(&self, state: &mut State, command: Command) -> Option<bool> {
        let at = usize::from(command.group);
        if at == SOURCE && state.phase == Phase::Deleted {
            return None;
        }
        let serves = state.serves(at) || (state.phase == Phase::Frozen && !self.rules.has(Rule::FrozenRefusesWrites));
        let has_sessions = at == state.owner() || self.rules.has(Rule::RetiredKeepsSessions);
        let group = &mut state.groups[at];
        let result = &mut group.results[usize::from(command.sequence)];
        if let Some(applied) = result.filter(|_| has_sessions) {
            return Some(applied);
        }
        *result = (serves || self.rules.has(Rule::SessionKeepsRefusal)).then_some(serves);
        if serves {
            group.rows[usize::from(command.increment)] += 1;
            if let Some(cursor) = &mut group.cursor {
                cursor.retained |= 1 << command.increment;
            }
            if let Some(watch) = state.watch.as_mut().filter(|it| it.next.is_none() && it.span != Span::Target) {
                watch.owed |= 1 << command.increment;
            }
        }
        Some(serves)
    }

    fn write(&self, state: &mut State, action: Action) -> Option<()> {
        match action {
            Action::Send(group) => {
                let command = self.command(state, group)?;
                let result = self.deliver(state, command);
                state.acknowledged |= u8::from(result == Some(true)) << command.increment;
                // If the group is deleted, the call ends with an unknown outcome.
                state.increment += u8::from(result.unwrap_or(self.rules.has(Rule::DeletedMeansUnknown)));
                state.pending = None;
            }
            Action::SendAndLoseReply(group) => {
                let command = self.command(state, group)?;
                self.deliver(state, command);
            }
            Action::SendAndDelay(group) if state.delayed.is_none() => state.delayed = self.command(state, group),
            Action::DeliverDelayed => {
                let command = state.delayed.take()?;
                self.deliver(state, command);
            }
            _ => {}
        }
        Some(())
    }

    fn watch(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        let (owner, serves) = (state.owner(), [TARGET, SOURCE].map(|group| state.serves(group)));
        let Some(watch) = &mut state.watch else { return Ok(()) };
        let visited = watch.next.map(|next| if usize::from(next) == TARGET { TARGET } else { owner });
        match action {
            Action::CreateCursor(group) if visited == Some(group) => {
                state.groups[group].cursor.get_or_insert_default();
            }
            Action::ConfirmOwner(group) if visited == Some(group) && state.groups[group].cursor.is_some() => {
                let confirms = group == TARGET || serves[group] || !self.rules.has(Rule::FrozenRefusesDescribe);
                if confirms {
                    watch.next = (watch.span == Span::Both && group != owner).then_some(SOURCE as u8);
                }
            }
            // The stream of a merged range ends.
            Action::Yield(group) if watch.next.is_none() && (group == TARGET || group == owner) => {
                let Some(cursor) = &mut state.groups[group].cursor else { return Ok(()) };
                let unread = cursor.retained & !cursor.yielded;
                let change = unread.isolate_lowest_one();
                cursor.yielded |= change;
                if change == 0 || (watch.span == Span::Target && self.rules.has(Rule::WatchFiltersBySpan)) {
                    return Ok(());
                }
                watch.receive(change)?;
            }
            Action::Acknowledge(group) => {
                let Some(cursor) = &mut state.groups[group].cursor else { return Ok(()) };
                *cursor = Cursor { retained: cursor.retained & !cursor.yielded, yielded: 0 };
            }
            Action::ConsumerCrashes => {
                for cursor in state.groups.iter_mut().filter_map(|group| group.cursor.as_mut()) {
                    watch.seen &= !std::mem::take(&mut cursor.yielded);
                }
            }
            _ => {}
        }
        Ok(())
    }
}

impl Watch {
    fn receive(&mut self, change: u8) -> Result<(), &'static str> {
        if self.span == Span::Target {
            return Err("a watch yields a change outside its span");
        }
        if self.seen & change != 0 {
            return Err("a watch yields a change twice");
        }
        if self.owed & !self.seen & (change - 1) != 0 {
            return Err("a watch skips a change");
        }
        self.seen |= change;
        Ok(())
    }
}

impl State {
    /// The group that has the writer's key.
    fn owner(&self) -> usize {
        if matches!(self.phase, Phase::Committed | Phase::Deleted) { TARGET } else { SOURCE }
    }

    fn serves(&self, group: usize) -> bool {
        group == self.owner() && self.phase != Phase::Frozen
    }
}

impl Model for Clients {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        State::default()
    }

    fn actions(&self) -> &[Action] {
        &self.actions
    }

    fn step(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        match action {
            Action::Send(_) | Action::SendAndLoseReply(_) | Action::SendAndDelay(_) | Action::DeliverDelayed => {
                self.write(state, action);
            }
            Action::LeaseRead => {
                let misses_freeze = state.is_leader_behind && !self.rules.has(Rule::LeaseReadWaitsForCommit);
                let answers = misses_freeze || !self.rules.has(Rule::FrozenRefusesReads);
                let is_stale = state.groups[SOURCE].rows != state.groups[state.owner()].rows;
                if answers && is_stale && state.phase != Phase::Deleted {
                    return Err("a read is stale");
                }
            }
            Action::Watch(span) => {
                let first = if span == Span::Source { SOURCE } else { TARGET };
                state.watch.get_or_insert(Watch { span, next: Some(first as u8), owed: 0, seen: 0 });
            }
            Action::CreateCursor(_)
            | Action::ConfirmOwner(_)
            | Action::Yield(_)
            | Action::Acknowledge(_)
            | Action::ConsumerCrashes => self.watch(state, action)?,
            _ => self.drive(state, action),
        }
        Ok(())
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        let owner = &state.groups[state.owner()];
        for (increment, applied) in owner.rows.into_iter().enumerate() {
            if applied > 1 {
                return Err("a write is applied twice");
            }
            if applied == 0 && state.acknowledged & (1 << increment) != 0 {
                return Err("an acknowledged write is lost");
            }
        }
        let retained = owner.cursor.map_or(0, |cursor| cursor.retained);
        if state.watch.is_some_and(|watch| watch.owed & !watch.seen & !retained != 0) {
            return Err("a watch can no longer get a change");
        }
        Ok(())
    }
}
