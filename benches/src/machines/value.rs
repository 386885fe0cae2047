//! A state machine in memory whose commands replace one value, and whose queries return it.

use bytes::Bytes;
use longboat::{ConcurrentMachine, Index, MachineError, OutputCodec, StateMachine};
use std::io::{Read, Write};

/// The value. The output of a command is its index.
#[derive(Clone, Debug, Default)]
pub struct Value(Bytes);

impl StateMachine for Value {
    type Command = Bytes;
    type Output = u64;
    type Query = ();
    type Answer = Bytes;

    fn apply(&mut self, index: Index, value: Bytes) -> Result<u64, MachineError> {
        self.0 = value;
        Ok(index.0)
    }

    fn lookup(&self, (): ()) -> Result<Bytes, MachineError> {
        Ok(self.0.clone())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0)?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut value = Vec::new();
        input.read_to_end(&mut value)?;
        self.0 = value.into();
        Ok(())
    }
}

impl ConcurrentMachine for Value {
    type Command = Bytes;
    type Output = u64;
    type Query = ();
    type Answer = Bytes;
    type View = Self;

    fn apply(&mut self, index: Index, value: Bytes) -> Result<u64, MachineError> {
        StateMachine::apply(self, index, value)
    }

    fn view(&self) -> Self {
        self.clone()
    }

    fn lookup(view: &Self, (): ()) -> Result<Bytes, MachineError> {
        StateMachine::lookup(view, ())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        Some(OutputCodec::new())
    }

    fn save(view: &Self, out: &mut dyn Write) -> Result<(), MachineError> {
        StateMachine::save(view, out)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        StateMachine::recover(self, input)
    }
}
