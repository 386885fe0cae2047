//! The model of two clients that each increment one key, which a split moves from the parent to the child.
//!
//! Each group is one copy of its state here. Clients register sessions, lose replies, retry at either group and read
//! from either group. A session's ID is the index of the entry that registered it, and the child's log continues from
//! the split index, with no sessions.
//!
//! Invariants: an acknowledged increment is applied exactly once at the key's owner, and no read is stale.

use super::{Rule, Rules};
use crate::model::search::Model;

const CLIENTS: usize = 2;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Side {
    Parent,
    Child,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Group {
    /// The log index. It counts only session registrations and the split, since other entries would add states without
    /// causing new collisions of session IDs.
    index: u8,
    /// Bit n is set if session n exists.
    sessions: u8,
    /// Bit n is set if session n has a cached result.
    results: u8,
    /// The increments of each client.
    applied: [u8; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Client {
    /// The client's session IDs in the parent and in the child.
    sessions: [Option<u8>; 2],
    /// The parent may have applied its command, and has not answered.
    uncertain: bool,
    acknowledged: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct State {
    parent: Group,
    child: Option<Group>,
    clients: [Client; CLIENTS],
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Action {
    Split,
    Register(usize, Side),
    Send(usize, Side),
    SendAndLoseReply(usize, Side),
    Read(Side),
}

pub(super) struct Sessions {
    rules: Rules,
    actions: Vec<Action>,
}

impl Sessions {
    pub(super) fn new(rules: Rules) -> Self {
        let mut actions = vec![Action::Split];
        for side in [Side::Parent, Side::Child] {
            actions.push(Action::Read(side));
            for at in 0..CLIENTS {
                actions.extend([
                    Action::Register(at, side),
                    Action::Send(at, side),
                    Action::SendAndLoseReply(at, side),
                ]);
            }
        }
        Self { rules, actions }
    }

    /// Sends a client's command. Returns whether it succeeded, or `None` if it was not sent.
    fn send(&self, state: &mut State, at: usize, side: Side) -> Result<Option<bool>, &'static str> {
        let Client { sessions, uncertain, acknowledged } = state.clients[at];
        if acknowledged || (uncertain && side == Side::Child && self.rules.has(Rule::RetryAtParent)) {
            return Ok(None);
        }
        let inherited = sessions[Side::Parent as usize].filter(|_| !self.rules.has(Rule::SessionsDoNotFollow));
        let is_owner = state.owner().0 == side;
        let (Some(id), Some(group)) = (sessions[side as usize].or(inherited), state.group(side)) else {
            return Ok(None);
        };
        if group.sessions & (1 << id) == 0 {
            return if uncertain { Err("a retry across the split cannot learn its result") } else { Ok(Some(false)) };
        }
        if group.results & (1 << id) == 0 {
            if !is_owner && self.rules.has(Rule::CheckOwnerInApply) {
                return Ok(Some(false));
            }
            group.results |= 1 << id;
            group.applied[at] += 1;
        }
        Ok(Some(true))
    }
}

impl State {
    fn group(&mut self, side: Side) -> Option<&mut Group> {
        match side {
            Side::Parent => Some(&mut self.parent),
            Side::Child => self.child.as_mut(),
        }
    }

    fn owner(&self) -> (Side, Group) {
        self.child.map_or((Side::Parent, self.parent), |child| (Side::Child, child))
    }
}

impl Model for Sessions {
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
            Action::Split if state.child.is_none() => {
                state.parent.index += 1;
                state.child = Some(Group { sessions: 0, results: 0, ..state.parent });
                state.parent.applied = [0; CLIENTS];
                if !self.rules.has(Rule::KeepSessions) {
                    (state.parent.sessions, state.parent.results) = (0, 0);
                }
            }
            Action::Register(at, side) if state.clients[at].sessions[side as usize].is_none() => {
                let Some(group) = state.group(side) else { return Ok(()) };
                group.index += 1;
                group.sessions |= 1 << group.index;
                let id = group.index;
                state.clients[at].sessions[side as usize] = Some(id);
            }
            Action::Send(at, side) => {
                if let Some(acknowledged) = self.send(state, at, side)? {
                    state.clients[at] = Client { uncertain: false, acknowledged, ..state.clients[at] };
                }
            }
            Action::SendAndLoseReply(at, side) => {
                state.clients[at].uncertain |= self.send(state, at, side)?.is_some() && side == Side::Parent;
            }
            Action::Read(side) => {
                let (owner, current) = state.owner();
                let answers = side == owner || !self.rules.has(Rule::CheckOwnerInLookup);
                if answers && state.group(side).is_some_and(|group| group.applied != current.applied) {
                    return Err("a read is stale");
                }
            }
            Action::Split | Action::Register(..) => {}
        }
        Ok(())
    }

    fn check(&self, state: &State) -> Result<(), &'static str> {
        for (client, applied) in state.clients.iter().zip(state.owner().1.applied) {
            if applied > 1 {
                return Err("a write is applied twice");
            }
            if client.acknowledged && applied == 0 {
                return Err("an acknowledged write is lost");
            }
        }
        Ok(())
    }
}
