//! Clients that retry commands, and a reference model of session deduplication.
//!
//! In a session, a client may retry at any time through any host, even while earlier attempts are in flight. Without
//! one, it retries only when `Attempts` allows it. [`Table`] decides which attempt in the log takes effect. It is
//! written from the documentation of `longboat::sessions` and shares no code with the engine.

use longboat_raft::Rng;
use longboat_raft::{GroupId, Index, SessionCall, SessionId};
use longboat_rsm::RequestError;
use longboat_rsm::retry::{Attempts, ClientSession, NextStep, Series};
use std::collections::{BTreeMap, BTreeSet};

/// The number of results that a session caches.
const WINDOW: usize = 64;

#[derive(Clone, Debug, Default)]
struct SessionState {
    used: Index,
    responded_to: u64,
    applied: BTreeSet<u64>,
}

/// The sessions of one group, derived from its log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Table {
    sessions: BTreeMap<SessionId, SessionState>,
}

impl Table {
    /// Processes the committed entry at `index`. Returns whether it is a command that reaches the state machine.
    pub(crate) fn applies(&mut self, index: Index, call: Option<SessionCall>) -> bool {
        match call {
            None => true,
            Some(SessionCall::Register { sessions_max, history }) => {
                self.sessions.insert(
                    SessionId::registered(index, history),
                    SessionState { used: index, ..SessionState::default() },
                );
                while self.sessions.len() > sessions_max as usize {
                    let oldest = self.sessions.iter().min_by_key(|(_, kept)| kept.used).map(|(id, _)| *id);
                    self.sessions.remove(&oldest.expect("there are too many"));
                }
                false
            }
            Some(SessionCall::Close { session }) => {
                self.sessions.remove(&session);
                false
            }
            Some(SessionCall::Propose { session, series, responded_to }) => {
                let Some(kept) = self.sessions.get_mut(&session) else { return false };
                kept.used = index;
                if responded_to >= series {
                    return false;
                }
                kept.responded_to = kept.responded_to.max(responded_to);
                kept.applied.retain(|s| *s > responded_to);
                if series <= kept.responded_to || kept.applied.contains(&series) || kept.applied.len() >= WINDOW {
                    return false;
                }
                kept.applied.insert(series)
            }
        }
    }
}

/// A command that its client is still tracking.
#[derive(Debug)]
pub(crate) struct Open {
    pub(crate) serial: u64,
    pub(crate) padding: usize,
    pub(crate) series: Series,
    /// The longest list observed before the first attempt, which the command must come after.
    pub(crate) floor: u64,
    attempts: Attempts,
    /// The number of attempts in flight.
    flying: u32,
    /// An attempt has succeeded. Any further attempt must return the same result.
    answered: bool,
    /// The command may be sent again.
    again: bool,
}

/// One client of one group.
#[derive(Debug)]
pub(crate) struct Client {
    pub(crate) group: GroupId,
    sessionless: bool,
    pub(crate) session: Option<ClientSession>,
    registering: bool,
    open: Vec<Open>,
}

/// What a client does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Act {
    Nothing,
    Register,
    Begin,
    /// Resends the open command at this position.
    Send(usize),
    Close(SessionId),
}

/// Identifies an attempt by its client, the client's session at the time, and the command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) client: usize,
    pub(crate) session: SessionId,
    pub(crate) serial: u64,
}

/// What a client concludes from a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Made {
    /// The outcome is still unknown.
    Nothing,
    /// No attempt was or will be applied.
    NeverApplied,
}

/// All clients that retry commands.
#[derive(Debug)]
pub(crate) struct Sessions {
    pub(crate) rng: Rng,
    /// Requests in 1,000 that these clients make.
    pub(crate) permille: u32,
    pub(crate) clients: Vec<Client>,
}

impl Sessions {
    /// No retrying clients.
    pub(crate) fn none() -> Self {
        Self { rng: Rng::new(0), permille: 0, clients: Vec::new() }
    }

    /// Draws up to seven clients per group, most of them with sessions. A seed of zero gives none.
    pub(crate) fn draw(seed: u64, groups: impl Iterator<Item = GroupId>) -> Self {
        if seed == 0 {
            return Self::none();
        }
        let mut rng = Rng::new(seed);
        let permille = *rng.pick(&[0, 200, 500]);
        let mut clients = Vec::new();
        for group in groups {
            for _ in 0..rng.between(1, 7) {
                let sessionless = rng.chance(250);
                let session = sessionless.then(ClientSession::noop);
                clients.push(Client { group, sessionless, session, registering: false, open: Vec::new() });
            }
        }
        if clients.is_empty() { Self::none() } else { Self { rng, permille, clients } }
    }

    /// Picks a random client and its next action.
    pub(crate) fn next(&mut self) -> (usize, Act) {
        let at = self.rng.below(self.clients.len() as u64) as usize;
        let client = &self.clients[at];
        let act = match &client.session {
            None if client.registering => Act::Nothing,
            None => Act::Register,
            Some(session) if !session.is_noop() && self.rng.chance(20) => Act::Close(session.id()),
            Some(_) => {
                let again: Vec<usize> = (0..client.open.len()).filter(|i| client.open[*i].again).collect();
                if !again.is_empty() && self.rng.chance(600) { Act::Send(*self.rng.pick(&again)) } else { Act::Begin }
            }
        };
        (at, act)
    }

    /// Opens a new command and returns its position. `None` if the session cannot take another.
    pub(crate) fn begin(&mut self, at: usize, serial: u64, padding: usize, floor: u64) -> Option<usize> {
        let client = &mut self.clients[at];
        let session = client.session.as_mut()?;
        let series = session.begin()?;
        let attempts = session.attempts();
        let (answered, again) = (false, false);
        client.open.push(Open { serial, padding, series, floor, attempts, flying: 0, answered, again });
        Some(client.open.len() - 1)
    }

    /// Starts an attempt of an open command. Returns the attempt's identity, the command and its session call.
    pub(crate) fn send(&mut self, at: usize, open: usize) -> (Sent, &Open, Option<SessionCall>) {
        let client = &mut self.clients[at];
        let session = client.session.as_ref().expect("commands are of a session");
        let open = &mut client.open[open];
        open.flying += 1;
        // Without a session only a failure allows another attempt.
        open.again = !client.sessionless;
        let sent = Sent { client: at, session: session.id(), serial: open.serial };
        (sent, open, session.call(open.series))
    }

    /// Records a successful attempt. Returns the command's `floor`, or `None` if the client has abandoned the command.
    pub(crate) fn answered(&mut self, sent: Sent) -> Option<u64> {
        let (client, at) = self.find(sent)?;
        let open = &mut client.open[at];
        open.flying -= 1;
        open.answered = true;
        let floor = open.floor;
        // A client with a session sometimes keeps retrying after a success.
        if client.sessionless || self.rng.chance(500) {
            self.give_up(sent);
        }
        Some(floor)
    }

    /// Records a failed attempt.
    pub(crate) fn failed(&mut self, sent: Sent, error: &RequestError) -> Made {
        let gives_up = self.rng.chance(100);
        let Some((client, at)) = self.find(sent) else { return Made::Nothing };
        let open = &mut client.open[at];
        open.flying -= 1;
        let step = open.attempts.failed(error);
        let last = open.flying == 0 && !open.answered;
        let step = if gives_up && last { open.attempts.give_up() } else { step };
        open.again |= matches!(step, NextStep::Retry { .. });
        let expired = *error == RequestError::SessionExpired;
        if expired {
            // All open commands are abandoned with the session.
            client.session = None;
            client.open.clear();
        } else if step == NextStep::NotApplied || step == NextStep::Unknown {
            self.give_up(sent);
        }
        if step == NextStep::NotApplied && last { Made::NeverApplied } else { Made::Nothing }
    }

    /// Records the result of a session registration.
    pub(crate) fn registered(&mut self, client: usize, session: Option<ClientSession>) {
        let client = &mut self.clients[client];
        client.registering = false;
        client.session = session;
    }

    /// Records the start of a session registration.
    pub(crate) fn registers(&mut self, client: usize) {
        self.clients[client].registering = true;
    }

    /// Discards a client's session, which is being closed.
    pub(crate) fn closes(&mut self, client: usize) {
        let client = &mut self.clients[client];
        client.session = None;
        client.open.clear();
    }

    fn find(&mut self, sent: Sent) -> Option<(&mut Client, usize)> {
        let client = &mut self.clients[sent.client];
        client.session.as_ref().filter(|s| s.id() == sent.session)?;
        let at = client.open.iter().position(|o| o.serial == sent.serial)?;
        Some((client, at))
    }

    fn give_up(&mut self, sent: Sent) {
        let Some((client, at)) = self.find(sent) else { return };
        let open = client.open.remove(at);
        if let Some(session) = &mut client.session {
            session.end(open.series);
        }
    }
}
