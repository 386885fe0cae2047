//! Clears locks and records: a reader that has met a lock, the sweeper, or a client after its own decision.

use super::keys::Keys;
use super::store::{Command, Output, Store, Txn};
use super::{Rule, Rules};

/// A reader that has met a lock, or the sweeper.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Resolver {
    Idle,
    Asking(Txn, Keys),
    Abandoning(Txn, Keys),
    Cleaning(Txn, Cleanup),
}

/// The Finish and Purge commands that remain to be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Cleanup {
    keys: Keys,
    commits: bool,
    purges: bool,
}

impl Resolver {
    /// Advances the resolver. If it is idle, it finds the lock on `key`. Otherwise it takes its next step, provided
    /// that `key` is that step's first key.
    pub(super) fn step(self, store: &Store, key: usize, rules: Rules) -> Option<Step> {
        Some(match self {
            Self::Idle => {
                let txn = store.locker(key)?;
                Step::Query(Self::Asking(txn, store.range(key).filter(|key| store.locker(key) == Some(txn))))
            }
            Self::Asking(txn, _) | Self::Abandoning(txn, _) if key != txn.primary() => return None,
            Self::Asking(txn, keys) if store.locker(key) == Some(txn) => Step::Query(Self::Abandoning(txn, keys)),
            Self::Asking(txn, keys) => {
                Step::Query(Self::Cleaning(txn, Cleanup::finish(keys, store.record(txn.id).is_some())))
            }
            Self::Abandoning(txn, _) => Step::Send(txn, Command::Abandon),
            Self::Cleaning(txn, cleanup) => Step::Send(txn, cleanup.command(txn, store, key, rules)?),
        })
    }

    pub(super) fn after(self, command: Command, output: Output) -> Self {
        match self {
            Self::Abandoning(txn, keys) => Self::Cleaning(txn, Cleanup::finish(keys, output == Output::Committed)),
            Self::Cleaning(txn, cleanup) => cleanup.after(command).map_or(Self::Idle, |rest| Self::Cleaning(txn, rest)),
            Self::Idle | Self::Asking(..) => unreachable!("{self:?} sends no command"),
        }
    }

    /// Makes an idle resolver find the commit record of `txn`, and begin to clean it up.
    pub(super) fn sweep(self, store: &Store, txn: Txn) -> Option<Self> {
        let keys = store.record(txn.id).filter(|_| self == Self::Idle)?;
        Some(Self::Cleaning(txn, Cleanup::complete(keys)))
    }
}

pub(super) enum Step {
    /// The resolver's state after the query.
    Query(Resolver),
    Send(Txn, Command),
}

impl Cleanup {
    pub(super) fn finish(keys: Keys, commits: bool) -> Self {
        Self { keys, commits, purges: false }
    }

    /// Finishes all `keys` of a record, and purges the record.
    pub(super) fn complete(keys: Keys) -> Self {
        Self { keys, commits: true, purges: true }
    }

    /// The next command that begins at `key`.
    pub(super) fn command(self, txn: Txn, store: &Store, key: usize, rules: Rules) -> Option<Command> {
        let may_purge = self.purges && (self.keys.is_empty() || !rules.has(Rule::PurgeFollowsFinish));
        if may_purge && key == txn.primary() {
            return Some(Command::Purge);
        }
        Some(Command::Finish { keys: store.part(self.keys, key)?, commits: self.commits })
    }

    /// What remains after `command` has succeeded.
    pub(super) fn after(mut self, command: Command) -> Option<Self> {
        match command {
            Command::Finish { keys, .. } => self.keys = self.keys - keys,
            _ => self.purges = false,
        }
        (self.purges || !self.keys.is_empty()).then_some(self)
    }
}
