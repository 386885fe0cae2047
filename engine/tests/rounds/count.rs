//! A state machine that counts commands of any type, and calls the test's hooks.

use longboat_raft::Index;
use longboat_rsm::{Codec, MachineError, StateMachine};
use std::io::{Read, Write};

/// A command and a query return the number of commands so far.
pub struct Count<C> {
    count: usize,
    on_apply: Box<dyn Fn(C) + Send + Sync>,
    /// Runs before each of the three parts of a save, and during a recovery.
    pub on_snapshot: Box<dyn Fn() + Send + Sync>,
}

impl<C> Count<C> {
    /// A machine that passes each command to `on_apply`.
    pub fn new(on_apply: impl Fn(C) + Send + Sync + 'static) -> Self {
        Self { count: 0, on_apply: Box::new(on_apply), on_snapshot: Box::new(|| ()) }
    }
}

impl<C: Codec> StateMachine for Count<C> {
    type Command = C;
    type Output = usize;
    type Query = ();
    type Answer = usize;

    fn apply(&mut self, _: Index, command: C) -> Result<usize, MachineError> {
        (self.on_apply)(command);
        self.count += 1;
        Ok(self.count)
    }

    fn lookup(&self, (): ()) -> Result<usize, MachineError> {
        Ok(self.count)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        for part in self.count.to_le_bytes().chunks(3) {
            (self.on_snapshot)();
            out.write_all(part)?;
        }
        Ok(())
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; size_of::<usize>()];
        input.read_exact(&mut bytes)?;
        (self.on_snapshot)();
        self.count = usize::from_le_bytes(bytes);
        Ok(())
    }
}
