//! A stateless state machine for unit tests.

use crate::split::Split;
use crate::{MachineError, OutputCodec, StateMachine};
use longboat_raft::Index;
use std::io;

/// Returns each command and each query.
pub(crate) struct Echo<const HAS_SESSIONS: bool = true>;

impl<const HAS_SESSIONS: bool> StateMachine for Echo<HAS_SESSIONS> {
    type Command = u64;
    type Output = u64;
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, _index: Index, command: u64) -> Result<u64, MachineError> {
        Ok(command)
    }

    fn lookup(&self, query: u64) -> Result<u64, MachineError> {
        Ok(query)
    }

    fn save(&self, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Ok(())
    }

    fn recover(&mut self, _input: &mut dyn io::Read) -> Result<(), MachineError> {
        Ok(())
    }

    fn apply_split(&mut self, _split: &Split) -> Result<(), MachineError> {
        Ok(())
    }

    fn session_results() -> Option<OutputCodec<u64>> {
        HAS_SESSIONS.then(OutputCodec::new)
    }
}
