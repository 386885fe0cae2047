//! State machines whose queries and results have codecs.

use longboat::*;
use parking_lot::Mutex;
use std::io::{Read, Write};
use std::sync::Arc;

/// The query that counts all values.
pub(super) const ALL: u64 = 0;
/// The query whose lookup returns an error.
pub(super) const FAILS: u64 = u64::MAX;
/// The query whose lookup panics.
pub(super) const PANICS: u64 = u64::MAX - 1;

fn no_snapshots<T>() -> Result<T, MachineError> {
    Err(MachineError::user("snapshots are not expected"))
}

/// Collects values. A command returns its position, and a query counts a value.
#[derive(Default)]
pub(super) struct Bag(Vec<u64>);

impl StateMachine for Bag {
    type Command = u64;
    type Output = u64;
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, _: Index, value: u64) -> Result<u64, MachineError> {
        self.0.push(value);
        Ok(self.0.len() as u64)
    }

    fn lookup(&self, query: u64) -> Result<u64, MachineError> {
        match query {
            FAILS => Err(MachineError::user("a bad query")),
            PANICS => panic!("a worse query"),
            _ => Ok(self.0.iter().filter(|value| query == ALL || **value == query).count() as u64),
        }
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(self.0.iter().try_for_each(|value| out.write_all(&value.to_le_bytes()))?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = Vec::new();
        input.read_to_end(&mut bytes)?;
        self.0 = bytes.as_chunks().0.iter().map(|value| u64::from_le_bytes(*value)).collect();
        Ok(())
    }
}

/// A [`Bag`] as an on-disk state machine, which has no sessions.
#[derive(Default)]
pub(super) struct DiskBag(Arc<Mutex<Bag>>);

impl DiskMachine for DiskBag {
    type Command = u64;
    type Output = u64;
    type Query = u64;
    type Answer = u64;
    type Reader = Arc<Mutex<Bag>>;
    type View = ();

    fn open(&mut self, _: &StopSignal) -> Result<Index, MachineError> {
        Ok(Index::ZERO)
    }

    fn reader(&self) -> Self::Reader {
        Arc::clone(&self.0)
    }

    fn lookup(reader: &Self::Reader, query: u64) -> Result<u64, MachineError> {
        reader.lock().lookup(query)
    }

    fn apply_batch(&mut self, commands: &mut Commands<'_, u64>, outputs: &mut Vec<u64>) -> Result<(), MachineError> {
        for (index, value) in commands {
            outputs.push(self.0.lock().apply(index, value)?);
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<(), MachineError> {
        Ok(())
    }

    fn prepare(&mut self) -> Result<(), MachineError> {
        no_snapshots()
    }

    fn save_part((): &mut (), _: &mut dyn Write) -> Result<SavePart, MachineError> {
        no_snapshots()
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        no_snapshots()
    }
}

/// Keeps the last text, without sessions.
#[derive(Default)]
pub(super) struct Texts(String);

impl StateMachine for Texts {
    type Command = String;
    type Output = ();
    type Query = ();
    type Answer = String;

    fn apply(&mut self, _: Index, text: String) -> Result<(), MachineError> {
        self.0 = text;
        Ok(())
    }

    fn lookup(&self, (): ()) -> Result<String, MachineError> {
        Ok(self.0.clone())
    }

    fn save(&self, _: &mut dyn Write) -> Result<(), MachineError> {
        no_snapshots()
    }

    fn recover(&mut self, _: &mut dyn Read) -> Result<(), MachineError> {
        no_snapshots()
    }
}
