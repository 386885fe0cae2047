//! The reference state machine, and the results that every replica must show at each index.
//!
//! Invariant: the reference applies each committed command once, in a batch of its own, before any replica does.

use super::{Checkable, QueryGenerator};
use crate::testing::Random;
use crate::testing::batch::seal;
use longboat_raft::{EntryKind, Index, Run, RunBuilder};
use longboat_rsm::{Codec, DynMachine, MachineError, MachineKind, Payload, Pending, Reads, RequestError};
use longboat_rsm::{RecoveredFiles, Split, SplitMethod, StopSignal, WitnessMachine};
use std::collections::BTreeMap;
use std::fmt::Debug;

/// The number of generated queries whose answers are recorded for each state of the reference.
pub(super) const QUERIES: usize = 32;
/// The most characters of one value in a message.
const SHOWN_CHARS_MAX: usize = 400;

pub(super) struct Oracle<S: Checkable> {
    reference: Box<dyn DynMachine>,
    applied: Index,
    query: QueryGenerator<S>,
    seed: u64,
    /// The payload and output of each command.
    commands: BTreeMap<Index, (Vec<u8>, S::Output)>,
    /// The state at index zero, and after each command and split.
    states: BTreeMap<Index, State<S>>,
    /// The number of initial commands that only set the group up.
    setup: u64,
    /// The index of the last setup command or split.
    baseline: Index,
    has_effect: bool,
}

/// The observable part of a state machine's state: its hash, and its answers to the generated queries.
struct State<S: Checkable> {
    hash: Option<u64>,
    answers: Vec<Result<S::Answer, RequestError>>,
}

impl<S: Checkable> Oracle<S> {
    pub(super) fn new(
        mut reference: Box<dyn DynMachine>,
        query: QueryGenerator<S>,
        seed: u64,
        setup: u64,
    ) -> Result<Self, MachineError> {
        let stored = reference.open(&StopSignal::default())?;
        if !stored.is_zero() {
            return Err(MachineError::user(format!("new storage is at index {stored}; keep it in the given Storage")));
        }
        let (applied, commands, states, baseline, has_effect) = Default::default();
        let mut oracle = Self { reference, applied, query, seed, commands, states, setup, baseline, has_effect };
        oracle.states.insert(Index::ZERO, oracle.observe(&*oracle.reference, Index::ZERO, QUERIES));
        Ok(oracle)
    }

    /// The last committed index that any replica has been given.
    pub(super) fn applied(&self) -> Index {
        self.applied
    }

    pub(super) fn command_count(&self) -> u64 {
        self.commands.len() as u64
    }

    /// Whether a command has visibly changed the reference's state hash, answers or outputs.
    pub(super) fn has_effect(&self) -> bool {
        self.has_effect
    }

    /// The index of the last command or split at or before `index`, or zero.
    pub(super) fn last_command(&self, index: Index) -> Index {
        self.states.range(..=index).next_back().map_or(Index::ZERO, |(index, _)| *index)
    }

    /// Applies the entries of a committed run that the reference has not seen.
    pub(super) fn advance(&mut self, run: &Run) -> Result<(), String> {
        for entry in run.entries() {
            if entry.index <= self.applied {
                continue;
            }
            let mut alone = RunBuilder::new();
            if entry.kind == EntryKind::Command {
                alone.push(EntryKind::Command, 0, entry.payload);
            } else {
                alone.push(EntryKind::Empty, 0, &[]);
            }
            let (output, completion) = Pending::<S::Output>::single();
            let applied = self.reference.apply_run(&seal(alone, entry.index), Some((&*completion, 0)));
            applied
                .map_err(|error| format!("command {} at index {}: {error}", Self::show(entry.payload), entry.index))?;
            self.applied = entry.index;
            if entry.kind == EntryKind::Command {
                let output = output.wait().map_err(|error| format!("index {}: {error}", entry.index))?;
                self.commands.insert(entry.index, (entry.payload.to_vec(), output));
                self.states.insert(entry.index, self.observe(&*self.reference, entry.index, QUERIES));
                if self.command_count() <= self.setup {
                    self.baseline = entry.index;
                } else if !self.has_effect {
                    self.has_effect = self.differs_from_baseline();
                }
            }
        }
        Ok(())
    }

    /// Compares the state hashes if they exist, because refused commands can change the outputs without changing the
    /// state.
    fn differs_from_baseline(&self) -> bool {
        let (before, now) = (&self.states[&self.baseline], self.observe(&*self.reference, self.baseline, QUERIES));
        if before.hash.is_some() {
            return now.hash != before.hash;
        }
        let mut outputs = self.commands.range(self.baseline.next()..).map(|(_, (_, output))| output);
        let (first, last) = (outputs.next(), outputs.next_back());
        now.answers.iter().flatten().ne(before.answers.iter().flatten()) || last.is_some_and(|last| Some(last) != first)
    }

    pub(super) fn accepts(&self, split: &Split) -> bool {
        self.reference.check_split(split).is_ok()
    }

    /// Applies an accepted split as the engine does, and returns `child` with the part of the state that has moved to
    /// it. `rebuild` creates the child's state machine again.
    pub(super) fn split(
        &mut self,
        split: &Split,
        mut child: Self,
        rebuild: impl FnOnce() -> Result<Box<dyn DynMachine>, MachineError>,
    ) -> Result<Self, MachineError> {
        let (index, is_on_disk) = (split.index(), self.reference.kind() == MachineKind::OnDisk);
        if is_on_disk && self.reference.split_in_place(split)? == SplitMethod::InPlace {
            // The child's storage was opened before the split gave it a state, so it must be opened again.
            child.reference = Box::new(WitnessMachine);
            child.reference = rebuild()?;
            let stored = child.reference.open(&StopSignal::default())?;
            if stored != index {
                return Err(MachineError::user(format!(
                    "the child opens at index {stored}; store the split's, {index}"
                )));
            }
        } else {
            let mut state = Vec::new();
            self.reference.save_split(split, &mut state)?;
            child.reference.recover(&mut &state[..])?;
            child.reference.recover_files(&RecoveredFiles::default())?;
            child.reference.recovered_at(index, index);
            self.reference.apply_split(split)?;
        }
        let mut entry = RunBuilder::new();
        entry.push(EntryKind::Empty, 0, &[]);
        self.reference.apply_run(&seal(entry, index), None)?;
        for oracle in [self, &mut child] {
            (oracle.applied, oracle.baseline) = (index, index);
            oracle.states.insert(index, oracle.observe(&*oracle.reference, index, QUERIES));
        }
        Ok(child)
    }

    /// Describes how a replica's output for the command at `index` differs, if it does.
    pub(super) fn check_output(&self, index: Index, output: &S::Output) -> Result<(), String> {
        let (payload, expected) = &self.commands[&index];
        if output == expected {
            return Ok(());
        }
        let (command, output, expected) = (Self::show(payload), shown(output), shown(expected));
        Err(format!("command {command} at index {index} returned {output}, but {expected} on the reference"))
    }

    /// Compares a replica that has applied the log through `index`, with at most [`QUERIES`] queries. Returns the
    /// number of equal answers.
    pub(super) fn check_state(&self, replica: &dyn DynMachine, index: Index, queries: usize) -> Result<u64, String> {
        let command = self.last_command(index);
        let (found, expected) = (self.observe(replica, command, queries), &self.states[&command]);
        for (number, (found, expected)) in found.answers.iter().zip(&expected.answers).enumerate() {
            // Error messages may name a path, which differs between replicas.
            if found.as_ref().ok() != expected.as_ref().ok() {
                let query = shown(&self.queries(command).nth(number).expect("each answer has a query"));
                let (found, expected) = (shown(found), shown(expected));
                return Err(format!(
                    "at index {index}, query {query} returned {found}, but {expected} on the reference"
                ));
            }
        }
        if found.hash != expected.hash {
            return Err(format!(
                "at index {index}, state_hash is {:?}, but {:?} on the reference",
                found.hash, expected.hash
            ));
        }
        Ok(found.answers.iter().flatten().count() as u64)
    }

    fn observe(&self, machine: &dyn DynMachine, command: Index, queries: usize) -> State<S> {
        let mut reads = Reads::<S>::new();
        let answers: Vec<_> = self.queries(command).take(queries).map(|query| reads.add(query)).collect();
        machine.lookup(Box::new(reads));
        State { hash: machine.state_hash(), answers: answers.into_iter().map(Pending::wait).collect() }
    }

    /// The queries for the state after `command`. They are generated again for each use, so they need not be `Clone`.
    fn queries(&self, command: Index) -> impl Iterator<Item = S::Query> {
        let mut random = Random::new(self.seed ^ Random::new(command.0).next_u64());
        (0..QUERIES).map(move |_| (self.query)(&mut random))
    }

    fn show(payload: &[u8]) -> String {
        S::Command::decode(Payload::borrowed(payload)).map_or_else(|_| shown(&payload), |command| shown(&command))
    }
}

fn shown(value: &impl Debug) -> String {
    let text = format!("{value:?}");
    match text.char_indices().nth(SHOWN_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text,
    }
}
