//! The placeholder state machine of a witness.

use super::{DynMachine, MachineError};
use crate::error::RequestError;
use crate::reads::AnyReads;
use crate::slice::TimeSlice;
use longboat_raft::{Index, Run};
use std::io;

/// A state machine without state: it ignores commands and rejects lookups, saves and recoveries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WitnessMachine;

impl DynMachine for WitnessMachine {
    fn apply_slice(&mut self, run: &Run, _after: Index, _slice: TimeSlice<'_>) -> Result<Index, MachineError> {
        Ok(run.last())
    }

    fn lookup(&self, reads: Box<dyn AnyReads>) {
        reads.fail(&RequestError::LookupFailed("a witness has no state".to_owned()));
    }

    fn save(&self, _out: &mut dyn io::Write) -> Result<(), MachineError> {
        Err(MachineError::user("a witness has no state to save"))
    }

    fn recover(&mut self, _input: &mut dyn io::Read) -> Result<(), MachineError> {
        Err(MachineError::user("a witness has no state to recover"))
    }

    fn state_hash(&self) -> Option<u64> {
        None
    }
}
