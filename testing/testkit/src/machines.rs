//! Any [`State`] as each of the three kinds of state machine.

use crate::{Call, Probe};
use longboat::*;
use std::io::{self, Read, Write};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

/// The words that an on-disk state machine saves in one call.
const PART_WORDS: usize = 100;

/// The logic of a test machine, whose commands and outputs are numbers.
pub trait State: Clone + Default + Send + Sync + 'static {
    /// The type of a query.
    type Query: Send + 'static;
    /// The type of its answer.
    type Answer: Send + 'static;

    /// Applies a command.
    fn apply(&mut self, command: u64) -> u64;
    /// Answers a query.
    fn lookup(&self, query: Self::Query) -> Result<Self::Answer, MachineError>;
    /// Encodes the state. A snapshot holds these words in little-endian order.
    fn to_words(&self) -> Vec<u64>;
    /// Decodes the state.
    fn from_words(words: &[u64]) -> Self;

    /// Removes and returns a child's part.
    fn split(&mut self, _argument: &[u8]) -> Result<Self, SplitRefusal> {
        Err(SplitRefusal::Unsupported)
    }
}

/// A [`State`] as a state machine of any kind.
pub trait TestMachine: Machine<Command = u64, Output = u64> {
    /// An empty machine. An on-disk machine keeps its state in `file`. Without a file, the state is lost when the
    /// machine is dropped.
    fn new(probe: &Probe, file: Option<PathBuf>) -> Self;

    /// An empty machine without a file.
    fn probed(probe: &Probe) -> Self {
        Self::new(probe, None)
    }
}

/// The concurrent kind of an [`InMemory`] machine.
pub type Viewed<M> = Concurrent<M>;
/// The on-disk kind of an [`InMemory`] machine.
pub type Filed<M> = OnDisk<InFile<M>>;

/// An in-memory state machine with sessions.
#[derive(Clone, Debug, Default)]
pub struct InMemory<S> {
    state: S,
    probe: Probe,
    poison: Option<u64>,
    hash_error: u64,
}

impl<S: State> InMemory<S> {
    /// An empty machine that fails at this command, with the message "poisoned".
    pub fn failing_at(command: u64) -> Self {
        Self { poison: Some(command), ..Self::default() }
    }

    /// An empty machine whose hash differs from the hash of other machines with the same state.
    pub fn with_wrong_hash() -> Self {
        Self { hash_error: 1, ..Self::default() }
    }

    /// Removes and returns the child's part of the state. The split must already have been checked.
    fn split_off(&mut self, split: &Split) -> S {
        self.state.split(split.argument()).unwrap()
    }
}

fn to_bytes(words: &[u64]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_le_bytes()).collect()
}

fn read_words(input: &mut dyn Read) -> io::Result<Vec<u64>> {
    let mut bytes = Vec::new();
    input.read_to_end(&mut bytes)?;
    Ok(bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect())
}

/// Reads the words of a snapshot. Fails if it is interrupted.
fn recover_words(probe: &Probe, input: &mut dyn Read, stop: &StopSignal) -> Result<Vec<u64>, MachineError> {
    probe.enter(Call::Recover, Some(stop))?;
    if stop.is_set() { Err(MachineError::user("interrupted")) } else { Ok(read_words(input)?) }
}

impl<S: State> TestMachine for InMemory<S> {
    fn new(probe: &Probe, _: Option<PathBuf>) -> Self {
        Self { probe: probe.clone(), ..Self::default() }
    }
}

impl<S: State> StateMachine for InMemory<S> {
    type Command = u64;
    type Output = u64;
    type Query = S::Query;
    type Answer = S::Answer;

    fn apply(&mut self, _: Index, command: u64) -> Result<u64, MachineError> {
        self.probe.enter(Call::Apply, None)?;
        if self.poison == Some(command) { Err(MachineError::user("poisoned")) } else { Ok(self.state.apply(command)) }
    }

    fn lookup(&self, query: S::Query) -> Result<S::Answer, MachineError> {
        self.probe.enter(Call::Lookup, None)?;
        self.state.lookup(query)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        StateMachine::save_with_stop_signal(self, out, &StopSignal::default())
    }

    /// Reports success when it is interrupted, although it has written nothing.
    fn save_with_stop_signal(&self, out: &mut dyn Write, stop: &StopSignal) -> Result<(), MachineError> {
        self.probe.enter(Call::Save, Some(stop))?;
        if stop.is_set() { Ok(()) } else { Ok(out.write_all(&to_bytes(&self.state.to_words()))?) }
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        StateMachine::recover_with_stop_signal(self, input, &StopSignal::default())
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        recover_words(&self.probe, input, stop).map(|words| self.state = S::from_words(&words))
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        self.probe.enter(Call::CheckSplit, None).map_err(|error| SplitRefusal::rejected(error.to_string()))?;
        self.state.clone().split(split.argument()).map(drop)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        self.probe.enter(Call::SaveSplit, None)?;
        Ok(out.write_all(&to_bytes(&self.clone().split_off(split).to_words()))?)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        self.probe.enter(Call::ApplySplit, None).map(|()| drop(self.split_off(split)))
    }

    fn state_hash(&self) -> Option<u64> {
        let mix = |hash: u64, word| hash.rotate_left(5).wrapping_mul(31) ^ word;
        Some(self.state.to_words().into_iter().fold(0, mix) ^ self.hash_error)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        self.probe.enter(Call::Close, None)
    }
}

impl<S: State> TestMachine for Viewed<InMemory<S>> {
    fn new(probe: &Probe, _: Option<PathBuf>) -> Self {
        Self(InMemory::probed(probe))
    }
}

impl<S: State> ConcurrentMachine for InMemory<S> {
    type Command = u64;
    type Output = u64;
    type Query = S::Query;
    type Answer = S::Answer;
    type View = Self;

    fn apply(&mut self, index: Index, command: u64) -> Result<u64, MachineError> {
        StateMachine::apply(self, index, command)
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn lookup(view: &Self, query: S::Query) -> Result<S::Answer, MachineError> {
        StateMachine::lookup(view, query)
    }

    fn save(view: &Self, out: &mut dyn Write) -> Result<(), MachineError> {
        StateMachine::save(view, out)
    }

    fn save_with_stop_signal(view: &Self, out: &mut dyn Write, stop: &StopSignal) -> Result<(), MachineError> {
        StateMachine::save_with_stop_signal(view, out, stop)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        StateMachine::recover(self, input)
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        StateMachine::recover_with_stop_signal(self, input, stop)
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        StateMachine::check_split(self, split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        StateMachine::save_split(self, split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        StateMachine::apply_split(self, split)
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        StateMachine::close_state_machine(self)
    }
}

/// An on-disk state machine. Its file and its snapshots hold the applied index, then the words of the state.
///
/// The file is replaced after every change, so that a restart finds the file ahead of the newest snapshot. While the
/// machine is open, a file with the extension `open` exists beside it.
#[derive(Debug)]
pub struct InFile<M> {
    machine: M,
    applied: Index,
    /// The copy that lookups read.
    published: Arc<Mutex<M>>,
    file: Option<PathBuf>,
    is_open: bool,
}

impl<S: State> TestMachine for Filed<InMemory<S>> {
    fn new(probe: &Probe, file: Option<PathBuf>) -> Self {
        let machine = InMemory::probed(probe);
        let published = Arc::new(Mutex::new(machine.clone()));
        Self(InFile { machine, applied: Index::ZERO, published, file, is_open: false })
    }
}

impl<S: State> InFile<InMemory<S>> {
    fn to_words(&self) -> Vec<u64> {
        [vec![self.applied.0], self.machine.state.to_words()].concat()
    }

    fn load(&mut self, words: &[u64]) {
        (self.applied, self.machine.state) = (Index(words[0]), S::from_words(&words[1..]));
    }

    fn store(&self) -> Result<(), MachineError> {
        *self.published.lock().unwrap() = self.machine.clone();
        let Some(file) = &self.file else { return Ok(()) };
        std::fs::write(file.with_extension("next"), to_bytes(&self.to_words()))?;
        Ok(std::fs::rename(file.with_extension("next"), file)?)
    }
}

impl<M> Drop for InFile<M> {
    fn drop(&mut self) {
        if let Some(file) = self.file.as_ref().filter(|_| self.is_open) {
            let _ = std::fs::remove_file(file.with_extension("open"));
        }
    }
}

impl<S: State> DiskMachine for InFile<InMemory<S>> {
    type Command = u64;
    type Output = u64;
    type Query = S::Query;
    type Answer = S::Answer;
    type Reader = Arc<Mutex<InMemory<S>>>;
    /// The words that remain to be saved.
    type View = (Vec<u64>, Probe);

    /// Fails while another machine has the file open.
    fn open(&mut self, stop: &StopSignal) -> Result<Index, MachineError> {
        self.machine.probe.enter(Call::Open, Some(stop))?;
        if let Some(file) = self.file.clone() {
            std::fs::File::create_new(file.with_extension("open"))?;
            self.is_open = true;
            if file.exists() {
                self.load(&read_words(&mut std::fs::File::open(file)?)?);
            }
        }
        self.store().map(|()| self.applied)
    }

    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.published)
    }

    fn lookup(reader: &Self::Reader, query: S::Query) -> Result<S::Answer, MachineError> {
        // Clone the machine to release the lock, because the lookup may block or panic.
        let machine = reader.lock().unwrap().clone();
        StateMachine::lookup(&machine, query)
    }

    /// Consumes the commands before it does their work, like a storage engine's write batch.
    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        for (index, command) in Vec::from_iter(commands) {
            assert!(index > self.applied, "entry {index} is applied after entry {}", self.applied);
            outputs.push(StateMachine::apply(&mut self.machine, index, command)?);
            self.applied = index;
        }
        self.store()
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        self.machine.probe.enter(Call::Sync, None)
    }

    fn prepare(&mut self) -> Result<Self::View, MachineError> {
        Ok((self.to_words(), self.machine.probe.clone()))
    }

    fn save_part(view: &mut Self::View, out: &mut dyn Write) -> Result<SavePart, MachineError> {
        Self::save_part_with_stop_signal(view, out, &StopSignal::default())
    }

    /// Reports success when it is interrupted, although it has not written everything.
    fn save_part_with_stop_signal(
        (words, probe): &mut Self::View,
        out: &mut dyn Write,
        stop: &StopSignal,
    ) -> Result<SavePart, MachineError> {
        probe.enter(Call::Save, Some(stop))?;
        if stop.is_set() {
            return Ok(SavePart::Done);
        }
        out.write_all(&to_bytes(words.drain(..words.len().min(PART_WORDS)).as_slice()))?;
        Ok(if words.is_empty() { SavePart::Done } else { SavePart::More })
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.recover_with_stop_signal(input, &StopSignal::default())
    }

    fn recover_with_stop_signal(&mut self, input: &mut dyn Read, stop: &StopSignal) -> Result<(), MachineError> {
        self.load(&recover_words(&self.machine.probe, input, stop)?);
        self.store()
    }

    fn check_split(&self, split: &Split) -> Result<(), SplitRefusal> {
        StateMachine::check_split(&self.machine, split)
    }

    fn save_split(&self, split: &Split, out: &mut dyn Write) -> Result<(), MachineError> {
        out.write_all(&to_bytes(&[split.index().0]))?;
        StateMachine::save_split(&self.machine, split, out)
    }

    fn apply_split(&mut self, split: &Split) -> Result<(), MachineError> {
        StateMachine::apply_split(&mut self.machine, split)?;
        self.applied = split.index();
        self.store()
    }

    fn state_hash(&self) -> Option<u64> {
        StateMachine::state_hash(&self.machine)
    }

    fn close_state_machine(&mut self) -> Result<(), MachineError> {
        StateMachine::close_state_machine(&mut self.machine)
    }
}

/// Discards its commands, which are bytes, and returns their indexes. It has no sessions and cannot split.
#[derive(Debug, Default)]
pub struct Sink;

impl StateMachine for Sink {
    type Command = Vec<u8>;
    type Output = u64;
    type Query = ();
    type Answer = ();

    fn apply(&mut self, index: Index, _: Vec<u8>) -> Result<u64, MachineError> {
        Ok(index.0)
    }

    fn lookup(&self, (): ()) -> Result<(), MachineError> {
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(b"saved state")?)
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        Ok(())
    }
}
