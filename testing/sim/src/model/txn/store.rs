//! The ranges of a key space: their rows, their commands, and their splits, merges, restarts and recoveries.

use super::history::{Value, Values};
use super::keys::{KEYS, Keys};
use super::stamp::Stamps;
use super::{Rule, Rules};

/// The number of a transaction's client.
pub(super) type Id = u8;
pub(super) const CLIENTS: usize = 4;

/// How far the log of each initial range is ahead of the log of its left neighbour. This makes a merge move keys to a
/// range with a lower log index.
const INDEX_GAP: u8 = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Store {
    cells: [Cell; KEYS],
    /// The first keys of the ranges.
    starts: Keys,
    /// The replica of each range, indexed by the range's first key.
    replicas: [Replica; KEYS],
    /// For each transaction, the keys that its commit record lists. The record is stored in the row of the primary key.
    records: [Keys; CLIENTS],
    /// Which transactions have committed. Only the checks read this.
    has_committed: [bool; CLIENTS],
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct Replica {
    position: Position,
    mark: Position,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Position {
    pub(super) tenure: u8,
    index: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Cell {
    head: Option<Head>,
    lock: Option<Lock>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Head {
    pub(super) value: Value,
    pub(super) version: Position,
    pub(super) created: Position,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Lock {
    txn: Txn,
    deletes: bool,
    /// The tenure of the Prepare, which a real ID contains.
    tenure: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Txn {
    pub(super) id: Id,
    pub(super) primary: u8,
}

/// The `keys` of a command are in one range. `deletes` are the keys among them that get no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Command {
    Commit { keys: Keys, deletes: Keys, stamps: Stamps },
    Prepare { keys: Keys, deletes: Keys, stamps: Stamps },
    Decide { keys: Keys, others: Keys },
    Abandon,
    Finish { keys: Keys, commits: bool },
    Purge,
    Expire { version: Position },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Output {
    Done,
    Conflict,
    Committed,
    Gone,
}

impl Head {
    pub(super) fn forget_positions(&mut self) {
        self.version = Position::default();
        self.created = Position::default();
    }
}

impl Txn {
    pub(super) fn primary(self) -> usize {
        self.primary.into()
    }
}

impl Command {
    pub(super) fn span(self, txn: Txn) -> Keys {
        match self {
            Self::Commit { keys, stamps, .. } | Self::Prepare { keys, stamps, .. } => keys | stamps.keys(),
            Self::Decide { keys, .. } | Self::Finish { keys, .. } => keys,
            Self::Abandon | Self::Purge | Self::Expire { .. } => Keys::of(txn.primary()),
        }
    }
}

impl Store {
    pub(super) fn new(starts: Keys, present: Keys) -> Self {
        let head = Head { value: Value::INITIAL, version: Position::default(), created: Position::default() };
        let replica = |first: usize| {
            let position = Position { tenure: 0, index: INDEX_GAP * first as u8 };
            if starts.has(first) { Replica { position, mark: position } } else { Replica::default() }
        };
        Self {
            cells: std::array::from_fn(|key| Cell { head: present.has(key).then_some(head), lock: None }),
            starts,
            replicas: std::array::from_fn(replica),
            records: [Keys::NONE; CLIENTS],
            has_committed: [false; CLIENTS],
        }
    }

    /// The keys of the range that has `key`.
    pub(super) fn range(&self, key: usize) -> Keys {
        let start = self.start(key);
        (start..KEYS).take_while(|other| *other == start || !self.starts.has(*other)).collect()
    }

    /// The subset of `keys` that lies in one range, if `first` is its first key. That condition makes exactly one
    /// action correspond to each subset.
    pub(super) fn part(&self, keys: Keys, first: usize) -> Option<Keys> {
        Some(keys & self.range(first)).filter(|part| part.first() == Some(first))
    }

    pub(super) fn position(&self, key: usize) -> Position {
        self.replicas[self.start(key)].position
    }

    pub(super) fn mark(&self, key: usize) -> Position {
        self.replicas[self.start(key)].mark
    }

    pub(super) fn head(&self, key: usize) -> Option<Head> {
        self.cells[key].head
    }

    pub(super) fn heads(&self, keys: Keys) -> u8 {
        keys.iter().map(|key| u8::from(self.head(key).is_some())).sum()
    }

    pub(super) fn values(&self) -> Values {
        self.cells.map(|cell| cell.head.map(|head| head.value))
    }

    pub(super) fn locker(&self, key: usize) -> Option<Txn> {
        self.cells[key].lock.map(|lock| lock.txn)
    }

    pub(super) fn owner(&self, key: usize) -> Option<Id> {
        self.locker(key).map(|txn| txn.id)
    }

    pub(super) fn record(&self, id: Id) -> Option<Keys> {
        Some(self.records[usize::from(id)]).filter(|keys| !keys.is_empty())
    }

    pub(super) fn has_committed(&self, id: Id) -> bool {
        self.has_committed[usize::from(id)]
    }

    pub(super) fn is_clean(&self) -> bool {
        self.cells.iter().all(|cell| cell.lock.is_none()) && self.records.iter().all(|keys| keys.is_empty())
    }

    /// Applies a command. It has no effect if it conflicts, or if its keys are no longer in one range. Such a command
    /// does not advance the log index, which keeps the model finite.
    pub(super) fn apply(&mut self, txn: Txn, command: Command, rules: Rules) -> Output {
        let span = command.span(txn);
        let first = span.first().expect("a command has a key");
        if !self.range(first).covers(span) {
            return Output::Conflict;
        }
        let before = *self;
        let output = self.execute(txn, command, rules);
        if *self != before {
            self.replicas[self.start(first)].position.index += 1;
        }
        output
    }

    fn execute(&mut self, txn: Txn, command: Command, rules: Rules) -> Output {
        let primary = txn.primary();
        let id = usize::from(txn.id);
        match command {
            Command::Commit { keys, stamps, .. } | Command::Prepare { keys, stamps, .. }
                if keys.iter().any(|key| self.owner(key).is_some()) || !stamps.hold(self, txn.id, rules) =>
            {
                return Output::Conflict;
            }
            Command::Commit { keys, deletes, .. } => {
                keys.iter().for_each(|key| self.set(key, txn.id, deletes.has(key), rules));
                self.has_committed[id] = true;
            }
            Command::Prepare { keys, deletes, .. } => {
                for key in keys.iter() {
                    self.cells[key].lock =
                        Some(Lock { txn, deletes: deletes.has(key), tenure: self.position(key).tenure });
                }
            }
            Command::Decide { keys, others } => {
                let tenure = self.position(primary).tenure;
                let is_current = |lock: Lock| lock.tenure == tenure || !rules.has(Rule::DecideNeedsTenure);
                if !self.cells[primary].lock.is_some_and(|lock| lock.txn == txn && is_current(lock)) {
                    return Output::Conflict;
                }
                self.release(txn, keys, true, rules);
                self.records[id] = others;
                self.has_committed[id] = true;
            }
            Command::Abandon if self.locker(primary) == Some(txn) => self.cells[primary].lock = None,
            Command::Abandon if self.record(txn.id).is_some() => return Output::Committed,
            Command::Abandon => return Output::Gone,
            Command::Finish { keys, commits } => self.release(txn, keys, commits, rules),
            Command::Purge => self.records[id] = Keys::NONE,
            Command::Expire { version } => {
                let is_free = self.owner(primary).is_none() || !rules.has(Rule::ExpireSkipsLockedKey);
                let is_due = |head: Head| head.version == version || !rules.has(Rule::ExpireNeedsVersion);
                if is_free && self.head(primary).is_some_and(is_due) {
                    self.set(primary, txn.id, true, rules);
                    self.has_committed[id] = true;
                }
            }
        }
        Output::Done
    }

    fn release(&mut self, txn: Txn, keys: Keys, commits: bool, rules: Rules) {
        for key in keys.iter() {
            if let Some(lock) = self.cells[key].lock.take_if(|lock| lock.txn == txn)
                && commits
            {
                self.set(key, txn.id, lock.deletes, rules);
            }
        }
    }

    fn set(&mut self, key: usize, writer: Id, deletes: bool, rules: Rules) {
        let replica = &mut self.replicas[self.start(key)];
        let version = Position { index: replica.position.index + 1, ..replica.position };
        let old = self.cells[key].head.take();
        if !deletes {
            let value = Value::written(old.map(|head| head.value), writer);
            self.cells[key].head = Some(Head { value, version, created: old.map_or(version, |head| head.created) });
        } else if let Some(head) = old.filter(|_| rules.has(Rule::DeletionRaisesMark)) {
            replica.mark = replica.mark.max(head.created);
        }
    }

    /// Makes a range start at `key`, unless a range starts there already. The child goes on from its parent's position.
    pub(super) fn split(&mut self, key: usize, rules: Rules) -> Option<()> {
        (!self.starts.has(key)).then(|| {
            self.replicas[key].position = self.position(key);
            self.starts = self.starts | Keys::of(key);
            self.start_mark(key, rules);
        })
    }

    /// Merges the range that starts at `key` into its left neighbour, if there are such ranges.
    pub(super) fn merge(&mut self, key: usize, rules: Rules) -> Option<()> {
        (key > 0 && self.starts.has(key)).then(|| {
            let source = std::mem::take(&mut self.replicas[key]).position;
            self.starts = self.starts - Keys::of(key);
            let target = &mut self.replicas[self.start(key)].position;
            target.tenure = target.tenure.max(source.tenure + u8::from(rules.has(Rule::MergeRaisesTenure)));
            target.index += 1;
        })
    }

    /// Restarts the replica of the range that starts at `key`, if there is such a range.
    pub(super) fn restart(&mut self, key: usize, rules: Rules) -> Option<()> {
        self.starts.has(key).then(|| self.start_mark(key, rules))
    }

    /// Takes the first range back to its state in `older`, in a new tenure.
    pub(super) fn recover(&mut self, older: &Self, rules: Rules) {
        self.range(0).iter().for_each(|key| self.cells[key] = older.cells[key]);
        self.replicas[0].position = Position { tenure: self.position(0).tenure + 2, ..older.position(0) };
        self.start_mark(0, rules);
    }

    fn start_mark(&mut self, first: usize, rules: Rules) {
        let replica = &mut self.replicas[first];
        replica.mark = if rules.has(Rule::MarkStartsAtPosition) { replica.position } else { Position::default() };
    }

    fn start(&self, key: usize) -> usize {
        (0..=key).rfind(|first| self.starts.has(*first)).expect("a range starts at the first key")
    }
}
