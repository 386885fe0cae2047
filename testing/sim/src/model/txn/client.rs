//! One attempt of a transaction: its reads with their checks, and its commit.

use super::history::{Event, Value};
use super::keys::{KEYS, Keys};
use super::resolver::Cleanup;
use super::stamp::{Stamp, Stamps};
use super::store::{Command, Head, Output, Store, Txn};
use super::{Rule, Rules};

/// The reads and writes of a transaction's closure. The transaction's primary key is the first key that it writes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Program {
    pub(super) reads: &'static [Read],
    pub(super) puts: Keys,
    pub(super) deletes: Keys,
    /// Whether the client deletes its key with Expire, if it has read the initial value.
    pub(super) expires: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Read {
    /// Asks the ranges in parallel.
    Get(Keys),
    /// Asks the ranges in turn.
    Scan(Keys),
    /// Requires the initial lease on one key.
    Require(Keys),
}

/// What does not change during an attempt.
#[derive(Clone, Copy)]
pub(super) struct Script {
    pub(super) txn: Txn,
    pub(super) program: Program,
    pub(super) rules: Rules,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Client {
    phase: Phase,
    /// The number of reads that have returned to the closure.
    reads: u8,
    heads: [Option<Head>; KEYS],
    stamps: Stamps,
    /// The written keys that are locked.
    locked: Keys,
    pub(super) outcome: Option<Outcome>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Outcome {
    Committed,
    /// The attempt writes nothing. That includes a closure that only reads.
    Aborted,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Phase {
    Reading {
        is_parallel: bool,
    },
    /// A validation round is in progress for the stamps whose first keys are in `tested`.
    Checking {
        tested: Keys,
        pending: Keys,
        is_unsure: bool,
    },
    Locking,
    Deciding,
    /// The outcome of Decide is unknown.
    Abandoning {
        others: Keys,
    },
    Cleaning(Cleanup),
    Ended,
}

impl Program {
    pub(super) fn writes(self) -> Keys {
        self.puts | self.deletes
    }
}

impl Read {
    fn keys(self) -> Keys {
        let (Self::Get(keys) | Self::Scan(keys) | Self::Require(keys)) = self;
        keys
    }
}

impl Client {
    pub(super) fn new(program: Program) -> Self {
        Self {
            phase: if program.reads.is_empty() { Phase::Locking } else { Phase::Reading { is_parallel: false } },
            reads: 0,
            heads: [None; KEYS],
            stamps: Stamps::default(),
            locked: Keys::NONE,
            outcome: None,
        }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.phase == Phase::Ended
    }

    /// What the closure has seen, and what it has written if it `has_committed`.
    pub(super) fn event(&self, program: Program, has_committed: bool) -> Event {
        let mut event = Event { values: self.heads.map(|head| head.map(|head| head.value)), ..Event::default() };
        for read in &program.reads[..self.reads.into()] {
            let keys = if matches!(read, Read::Require(_)) { &mut event.leases } else { &mut event.reads };
            *keys = *keys | read.keys();
        }
        if has_committed { Event { puts: program.puts, deletes: program.deletes, ..event } } else { event }
    }

    /// Makes the next query that begins at `key`, if there is such a query.
    pub(super) fn query(&mut self, script: Script, store: &Store, key: usize) -> Option<()> {
        match self.phase {
            Phase::Reading { is_parallel } => self.read(script, store, key, is_parallel),
            Phase::Checking { tested, pending, is_unsure } => {
                let part = store.part(pending, key)?;
                let stamps = self.stamps.only(part);
                if !store.range(key).covers(stamps.keys()) || !stamps.hold(store, script.txn.id, script.rules) {
                    self.abort(script);
                    return Some(());
                }
                let is_one_moment = part == self.stamps.firsts();
                let is_unsure = is_unsure || stamps.is_unsure(store.mark(key));
                self.stamps.refresh(part, store.position(key));
                if part != pending {
                    self.phase = Phase::Checking { tested, pending: pending - part, is_unsure };
                } else if is_one_moment || !is_unsure {
                    self.confirmed(script);
                } else if script.rules.has(Rule::RepeatTestsNewestRead) {
                    self.check(script, self.stamps.firsts());
                } else {
                    self.check(script, tested);
                }
                Some(())
            }
            _ => None,
        }
    }

    /// Reads keys up to the first locked one. If the very first key is locked, the read waits.
    fn read(&mut self, script: Script, store: &Store, key: usize, is_parallel: bool) -> Option<()> {
        let read = script.program.reads[usize::from(self.reads)];
        let is_scan = matches!(read, Read::Scan(_));
        let unread = read.keys() - self.stamps.keys();
        let part = store.part(unread, key).filter(|_| !is_scan || unread.first() == Some(key))?;
        let covered: Keys = part.iter().take_while(|key| store.owner(*key).is_none()).collect();
        covered.first()?;
        let is_parallel = is_parallel || (!is_scan && part != unread);
        let at = store.position(key);
        let mut untested = self.stamps.firsts();
        if !is_parallel && store.range(key).covers(self.stamps.keys()) {
            if !self.stamps.hold(store, script.txn.id, script.rules) {
                self.abort(script);
                return Some(());
            }
            self.stamps.refresh(std::mem::take(&mut untested), at);
        }
        covered.iter().for_each(|key| self.heads[key] = store.head(key));
        if is_scan {
            self.stamps.set(key, Stamp::Span { keys: covered, at, heads: store.heads(covered) });
        } else {
            covered.iter().for_each(|key| self.stamps.set(key, Stamp::Key { at, exists: store.head(key).is_some() }));
        }
        if covered != unread {
            self.phase = Phase::Reading { is_parallel };
        } else if script.rules.has(Rule::ReadTestsEarlierReads) {
            self.check(script, if is_parallel { self.stamps.firsts() } else { untested });
        } else {
            self.confirmed(script);
        }
        Some(())
    }

    fn check(&mut self, script: Script, tested: Keys) {
        if tested.is_empty() {
            self.confirmed(script);
        } else {
            self.phase = Phase::Checking { tested, pending: tested, is_unsure: false };
        }
    }

    /// Moves to the next phase, once all stamps are known to have been valid at the same instant.
    fn confirmed(&mut self, script: Script) {
        let Script { program, txn, .. } = script;
        let Some(&read) = program.reads.get(usize::from(self.reads)) else {
            self.phase = if self.locked == program.writes() { Phase::Deciding } else { Phase::Locking };
            return;
        };
        self.reads += 1;
        if let Read::Require(keys) = read {
            let key = keys.first().expect("a lease has a key");
            let Some(head) = self.heads[key].filter(|head| head.value.creator == Value::INITIAL.creator) else {
                return self.abort(script);
            };
            self.stamps.set(key, Stamp::Life { created: head.created });
        }
        if usize::from(self.reads) < program.reads.len() {
            self.phase = Phase::Reading { is_parallel: false };
        } else if program.writes().is_empty() {
            self.end(Outcome::Aborted, None);
        } else if program.expires && self.heads[txn.primary()].is_none_or(|head| head.value != Value::INITIAL) {
            self.abort(script);
        } else {
            self.phase = Phase::Locking;
        }
    }

    /// The next command that begins at `key`, if there is such a command.
    pub(super) fn command(&self, script: Script, store: &Store, key: usize) -> Option<Command> {
        let Script { program, txn, rules } = script;
        let writes = program.writes();
        let deletes = program.deletes;
        let is_primary = key == txn.primary();
        match self.phase {
            Phase::Locking if program.expires => {
                Some(Command::Expire { version: self.heads[key].filter(|_| is_primary)?.version })
            }
            Phase::Locking if self.locked.is_empty() && store.range(key).covers(writes | self.stamps.keys()) => {
                is_primary.then_some(Command::Commit { keys: writes, deletes, stamps: self.stamps })
            }
            Phase::Locking if self.locked.is_empty() && !is_primary && rules.has(Rule::PrimaryIsLockedFirst) => None,
            Phase::Locking => {
                let keys = store.part(writes - self.locked, key)?;
                Some(Command::Prepare { keys, deletes, stamps: self.stamps.of_writes(keys) })
            }
            Phase::Deciding if is_primary => {
                Some(Command::Decide { keys: writes & store.range(key), others: writes - store.range(key) })
            }
            Phase::Abandoning { .. } if is_primary => Some(Command::Abandon),
            Phase::Cleaning(cleanup) => cleanup.command(txn, store, key, rules),
            _ => None,
        }
    }

    /// Takes the reply to `command`.
    pub(super) fn receive(&mut self, script: Script, command: Command, output: Output) {
        let Script { program, rules, .. } = script;
        match (self.phase, command, output) {
            (Phase::Cleaning(cleanup), ..) => self.phase = cleanup.after(command).map_or(Phase::Ended, Phase::Cleaning),
            (Phase::Abandoning { others }, _, Output::Committed)
            | (_, Command::Decide { others, .. }, Output::Done) => {
                self.end(Outcome::Committed, (!others.is_empty()).then_some(Cleanup::complete(others)));
            }
            (.., Output::Gone) if rules.has(Rule::GoneIsUnknown) => {
                self.end(Outcome::Unknown, Some(Cleanup::finish(program.writes(), false)));
            }
            (_, Command::Expire { .. }, _) => self.end(Outcome::Unknown, None),
            (_, Command::Commit { .. }, Output::Done) => self.end(Outcome::Committed, None),
            (_, Command::Prepare { keys, .. }, Output::Done) => self.prepared(script, keys),
            _ => self.abort(script),
        }
    }

    fn prepared(&mut self, script: Script, keys: Keys) {
        let is_first = self.locked.is_empty();
        self.locked = self.locked | keys;
        self.stamps = self.stamps.only(Keys::ALL - self.stamps.of_writes(keys).firsts());
        let is_last = self.locked == script.program.writes();
        let checks = if script.rules.has(Rule::CheckFollowsAllLocks) { is_last } else { is_first };
        if checks {
            self.check(script, self.stamps.firsts());
        } else if is_last {
            self.phase = Phase::Deciding;
        }
    }

    /// Handles a timeout of `command`, which may or may not have been applied.
    pub(super) fn time_out(&mut self, script: Script, command: Command) {
        match command {
            Command::Prepare { .. } => self.abort(script),
            Command::Decide { others, .. } => self.phase = Phase::Abandoning { others },
            _ => self.crash(),
        }
    }

    pub(super) fn crash(&mut self) {
        self.end(self.outcome.unwrap_or(Outcome::Unknown), None);
    }

    /// Aborts the attempt. A client that got no reply to its first Prepare does not know its transaction ID, so it
    /// cannot release that lock.
    fn abort(&mut self, script: Script) {
        let cleanup = Cleanup::finish(script.program.writes(), false);
        self.end(Outcome::Aborted, (!self.locked.is_empty()).then_some(cleanup));
    }

    fn end(&mut self, outcome: Outcome, cleanup: Option<Cleanup>) {
        self.outcome = Some(outcome);
        self.phase = cleanup.map_or(Phase::Ended, Phase::Cleaning);
        // Forgetting the stamps merges states that have the same future.
        self.stamps = Stamps::default();
        self.locked = Keys::NONE;
        self.heads.iter_mut().flatten().for_each(Head::forget_positions);
    }
}
