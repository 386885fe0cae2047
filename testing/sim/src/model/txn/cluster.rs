//! Interleaves the steps of clients and resolvers with the faults, and checks the properties.

use super::Rules;
use super::client::{Client, Outcome, Program, Script};
use super::history::{Event, Values, has_serial_order};
use super::keys::{KEYS, Keys};
use super::resolver::{Resolver, Step};
use super::store::{CLIENTS, Command, Id, Output, Store, Txn};
use crate::model::search::Model;

const RESOLVERS_MAX: usize = 2;
const TIMEOUTS_MAX: usize = 2;

#[derive(Clone, Copy, Debug)]
pub(super) struct Setting {
    /// The first keys of the initial ranges.
    pub(super) starts: Keys,
    /// The keys that exist at first.
    pub(super) present: Keys,
    pub(super) programs: &'static [Program],
    pub(super) resolvers: usize,
    pub(super) faults: Faults,
    /// A setting with a recovery has no splits or merges.
    pub(super) has_recovery: bool,
}

/// How many faults of each kind may happen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Faults {
    pub(super) crashes: u8,
    pub(super) timeouts: u8,
    pub(super) splits: u8,
    pub(super) merges: u8,
    pub(super) restarts: u8,
}

pub(super) struct Cluster {
    setting: Setting,
    rules: Rules,
    actions: Vec<Action>,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct State {
    store: Store,
    clients: [Option<Client>; CLIENTS],
    /// For each client that has begun, the events that had ended by then.
    after: [Option<u8>; CLIENTS],
    resolvers: [Resolver; RESOLVERS_MAX],
    /// The commands that have timed out.
    late: [Option<(Txn, Command)>; TIMEOUTS_MAX],
    faults: Faults,
    recovery: Recovery,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Recovery {
    Never,
    /// The state to which the first range would go back.
    Possible(Store),
    Done {
        after: u8,
        keys: Keys,
        values: Values,
    },
}

/// Where an action has two numbers, the first is the client or the resolver, and the second is the step's first key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Client(Id, usize),
    Resolver(usize, usize),
    /// A resolver finds a transaction's commit record, and begins to clean it up.
    Sweep(usize, Id),
    /// A client sends a command, and gets no reply.
    TimeOut(Id, usize),
    /// A command that has timed out is applied.
    Deliver(usize),
    Crash(Id),
    Split(usize),
    Merge(usize),
    Restart(usize),
    Recover,
}

impl Cluster {
    pub(super) fn new(setting: Setting, rules: Rules) -> Self {
        let mut actions = Vec::new();
        for id in 0..setting.programs.len() as Id {
            actions.extend((0..KEYS).flat_map(|key| [Action::Client(id, key), Action::TimeOut(id, key)]));
            actions.extend((0..setting.resolvers).map(|resolver| Action::Sweep(resolver, id)));
            actions.push(Action::Crash(id));
        }
        for key in 0..KEYS {
            actions.extend((0..setting.resolvers).map(|resolver| Action::Resolver(resolver, key)));
            actions.extend([Action::Split(key), Action::Merge(key), Action::Restart(key)]);
        }
        actions.extend((0..setting.faults.timeouts.into()).map(Action::Deliver));
        actions.extend(setting.has_recovery.then_some(Action::Recover));
        Self { setting, rules, actions }
    }

    fn script(&self, id: Id) -> Script {
        let program = self.setting.programs[usize::from(id)];
        let txn = Txn { id, primary: program.writes().first().unwrap_or(0) as u8 };
        Script { txn, program, rules: self.rules }
    }

    /// Returns `None`, and changes nothing, if the action is disabled.
    fn take(&self, state: &mut State, action: Action) -> Option<()> {
        let rules = self.rules;
        match action {
            Action::Client(id, key) => {
                let script = self.script(id);
                let mut client = state.client(id);
                if let Some(command) = client.command(script, &state.store, key) {
                    client.receive(script, command, state.apply(script.txn, command, rules));
                } else {
                    client.query(script, &state.store, key)?;
                }
                state.update(id, client);
            }
            Action::TimeOut(id, key) => {
                let script = self.script(id);
                let mut client = state.client(id);
                let command = client.command(script, &state.store, key)?;
                client.time_out(script, command);
                state.update(id, client);
                state.faults.timeouts -= 1;
                state.late[usize::from(state.faults.timeouts)] = Some((script.txn, command));
            }
            Action::Deliver(slot) => {
                let (txn, command) = state.late[slot].take()?;
                state.apply(txn, command, rules);
            }
            Action::Crash(id) => {
                let mut client = state.client(id);
                client.crash();
                state.update(id, client);
                state.faults.crashes -= 1;
            }
            Action::Resolver(number, key) => {
                let resolver = state.resolvers[number];
                state.resolvers[number] = match resolver.step(&state.store, key, rules)? {
                    Step::Query(next) => next,
                    Step::Send(txn, command) => resolver.after(command, state.apply(txn, command, rules)),
                };
            }
            Action::Sweep(number, id) => {
                state.resolvers[number] = state.resolvers[number].sweep(&state.store, self.script(id).txn)?;
            }
            Action::Split(key) => state.store.split(key, rules).map(|()| state.faults.splits -= 1)?,
            Action::Merge(key) => state.store.merge(key, rules).map(|()| state.faults.merges -= 1)?,
            Action::Restart(key) => state.store.restart(key, rules).map(|()| state.faults.restarts -= 1)?,
            Action::Recover => {
                let Recovery::Possible(older) = state.recovery else { return None };
                let newer = state.store.values();
                state.store.recover(&older, rules);
                let values = state.store.values();
                let keys = Keys::ALL.filter(|key| values[key] != newer[key]);
                state.recovery = Recovery::Done { after: state.ended(), keys, values };
            }
        }
        Some(())
    }

    /// The event of each client, and then the recovery's event.
    fn events(&self, state: &State) -> [Event; CLIENTS + 1] {
        let mut events = [Event::default(); CLIENTS + 1];
        for (id, program) in (0..).zip(self.setting.programs) {
            let event = state.client(id).event(*program, state.store.has_committed(id));
            events[usize::from(id)] = Event { after: state.after[usize::from(id)].unwrap_or(0), ..event };
        }
        if let Recovery::Done { after, keys, values } = state.recovery {
            events[CLIENTS] = Event { after, values, restores: keys, ..Event::default() };
        }
        events
    }
}

impl State {
    fn client(&self, id: Id) -> Client {
        self.clients[usize::from(id)].expect("the setting has this client")
    }

    /// Stores the client's new state. For the real-time order, a client begins at its first step and ends at its reply,
    /// which is the shortest interval possible.
    fn update(&mut self, id: Id, client: Client) {
        let ended = self.ended();
        self.after[usize::from(id)].get_or_insert(ended);
        self.clients[usize::from(id)] = Some(client);
    }

    /// The events that have ended, as bits. An attempt with an unknown outcome never ends.
    fn ended(&self) -> u8 {
        let is_known = |client: &Client| matches!(client.outcome, Some(Outcome::Committed | Outcome::Aborted));
        let clients = self.clients.iter().map(|client| client.as_ref().is_some_and(is_known));
        let events = clients.chain([matches!(self.recovery, Recovery::Done { .. })]);
        events.enumerate().map(|(event, has_ended)| u8::from(has_ended) << event).sum()
    }

    fn apply(&mut self, txn: Txn, command: Command, rules: Rules) -> Output {
        let output = self.store.apply(txn, command, rules);
        let may_be_lost =
            matches!(command, Command::Commit { .. } | Command::Abandon | Command::Finish { commits: false, .. });
        if let Recovery::Possible(older) = &mut self.recovery
            && !may_be_lost
            && self.store.range(0).covers(command.span(txn))
        {
            *older = self.store;
        }
        output
    }
}

impl Model for Cluster {
    type State = State;
    type Action = Action;

    fn initial(&self) -> State {
        let Setting { starts, present, programs, faults, has_recovery, .. } = self.setting;
        let store = Store::new(starts, present);
        State {
            store,
            clients: std::array::from_fn(|id| programs.get(id).copied().map(Client::new)),
            after: [None; CLIENTS],
            resolvers: [Resolver::Idle; RESOLVERS_MAX],
            late: [None; TIMEOUTS_MAX],
            faults,
            recovery: if has_recovery { Recovery::Possible(store) } else { Recovery::Never },
        }
    }

    fn actions(&self) -> &[Action] {
        &self.actions
    }

    fn may_step(&self, state: &State, action: Action) -> bool {
        let runs = |id| !state.client(id).has_ended();
        match action {
            Action::Client(id, _) => runs(id),
            Action::TimeOut(id, _) => state.faults.timeouts > 0 && runs(id),
            Action::Crash(id) => state.faults.crashes > 0 && runs(id),
            Action::Split(_) => state.faults.splits > 0,
            Action::Merge(_) => state.faults.merges > 0,
            Action::Restart(_) => state.faults.restarts > 0,
            Action::Resolver(..) | Action::Sweep(..) | Action::Deliver(_) | Action::Recover => true,
        }
    }

    fn step(&self, state: &mut State, action: Action) -> Result<(), &'static str> {
        if self.may_step(state, action) {
            self.take(state, action);
        }
        Ok(())
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        for (id, client) in (0..).zip(state.clients.iter().flatten()) {
            match (client.outcome, state.store.has_committed(id)) {
                (Some(Outcome::Committed), false) => return Err("a reported commit has not committed"),
                (Some(Outcome::Aborted), true) => return Err("a reported abort has committed"),
                _ => {}
            }
        }
        let first = || Store::new(self.setting.starts, self.setting.present).values();
        if self.is_settled(state) && !has_serial_order(&self.events(state), first(), state.store.values()) {
            return Err("no serial order explains the reads and the rows");
        }
        Ok(())
    }

    fn is_settled(&self, state: &State) -> bool {
        state.clients.iter().flatten().all(Client::has_ended) && state.store.is_clean()
    }

    fn is_progress(&self, _state: &State, action: Action) -> bool {
        matches!(action, Action::Client(..) | Action::Resolver(..) | Action::Sweep(..))
    }
}
