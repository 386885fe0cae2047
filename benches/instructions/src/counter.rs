//! A state machine that only counts bytes, so that the counts are the engine's.

use bytes::BytesMut;
use longboat_raft::Index;
use longboat_rsm::{Codec, CodecError, MachineError, Payload, StateMachine};
use std::io::{Read, Write};

const COMMAND_BYTES: usize = 128;

/// A command that is copied into the log, and not out of it.
pub(crate) struct Command;

impl Codec for Command {
    fn encode(&self, out: &mut BytesMut) {
        out.extend_from_slice(&[7; COMMAND_BYTES]);
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        match payload.len() {
            COMMAND_BYTES => Ok(Self),
            bytes => Err(CodecError(format!("expected {COMMAND_BYTES} bytes, found {bytes}"))),
        }
    }
}

/// Commands and queries return the bytes applied so far.
#[derive(Default)]
pub(crate) struct Counter(u64);

impl StateMachine for Counter {
    type Command = Command;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _: Index, _: Command) -> Result<u64, MachineError> {
        self.0 += COMMAND_BYTES as u64;
        Ok(self.0)
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(self.0)
    }

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(&self.0.to_le_bytes())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        let mut bytes = [0; size_of::<u64>()];
        input.read_exact(&mut bytes)?;
        self.0 = u64::from_le_bytes(bytes);
        Ok(())
    }
}
