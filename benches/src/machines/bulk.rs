//! A state machine of configurable size that stores no data, so that the measured memory is the engine's. It generates
//! blocks when it saves and verifies them when it recovers.

use bytes::BytesMut;
use longboat::{Codec, CodecError, Index, MachineError, Payload, StateMachine};
use std::io;
use std::sync::LazyLock;

/// The size of a generated block. A block begins with its own number and the state's numbers, followed by a pattern.
const BLOCK_BYTES: usize = 256 << 10;
/// The size of the numbers at the start of a block.
const HEAD_BYTES: usize = 24;

/// The pattern. It does not compress.
static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let mut rng = longboat_raft::Rng::new(0);
    (0..BLOCK_BYTES / 8).flat_map(|_| rng.next().to_le_bytes()).collect()
});

/// What is proposed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BulkCommand {
    /// Sets the size of the state, in bytes.
    Resize(u64),
    /// Takes space in the log, and has no other effect.
    Noise(&'static [u8]),
    /// A decoded `Noise` command, without its bytes.
    Heard,
}

impl Codec for BulkCommand {
    fn encode(&self, out: &mut BytesMut) {
        match self {
            Self::Resize(bytes) => {
                out.extend_from_slice(&[1]);
                out.extend_from_slice(&bytes.to_le_bytes());
            }
            Self::Noise(bytes) => {
                out.extend_from_slice(&[0]);
                out.extend_from_slice(bytes);
            }
            Self::Heard => unreachable!("a decoded command is never proposed"),
        }
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        match payload.as_slice() {
            [0, ..] => Ok(Self::Heard),
            [1, bytes @ ..] if bytes.len() == 8 => Ok(Self::Resize(word(bytes, 0))),
            _ => Err(CodecError("unknown bulk command".to_owned())),
        }
    }
}

fn word(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..at + 8).map_or(0, |b| u64::from_le_bytes(b.try_into().expect("eight bytes")))
}

/// The state machine.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Bulk {
    bytes: u64,
    count: u64,
}

impl Bulk {
    fn head(&self, block: u64) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        for (at, word) in [block, self.bytes, self.count].into_iter().enumerate() {
            head[at * 8..at * 8 + 8].copy_from_slice(&word.to_le_bytes());
        }
        head
    }

    fn blocks(&self) -> u64 {
        self.bytes.div_ceil(BLOCK_BYTES as u64).max(1)
    }
}

impl StateMachine for Bulk {
    type Command = BulkCommand;
    type Output = u64;
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, _index: Index, command: BulkCommand) -> Result<u64, MachineError> {
        if let BulkCommand::Resize(bytes) = command {
            self.bytes = bytes;
        }
        self.count += 1;
        Ok(self.count)
    }

    fn lookup(&self, _query: ()) -> Result<u64, MachineError> {
        Ok(self.count)
    }

    fn save(&self, out: &mut dyn io::Write) -> Result<(), MachineError> {
        let mut block = PATTERN.clone();
        for number in 0..self.blocks() {
            block[..HEAD_BYTES].copy_from_slice(&self.head(number));
            out.write_all(&block)?;
        }
        Ok(())
    }

    fn recover(&mut self, input: &mut dyn io::Read) -> Result<(), MachineError> {
        let mut block = vec![0; BLOCK_BYTES];
        let (mut number, mut blocks) = (0, 1);
        while number < blocks {
            input.read_exact(&mut block)?;
            if number == 0 {
                *self = Self { bytes: word(&block, 8), count: word(&block, 16) };
                blocks = self.blocks();
            }
            if block[..HEAD_BYTES] != self.head(number) || block[HEAD_BYTES..] != PATTERN[HEAD_BYTES..] {
                return Err(MachineError::user(format!("recovered block {number} differs from the saved one")));
            }
            number += 1;
        }
        Ok(())
    }

    fn state_hash(&self) -> Option<u64> {
        Some(self.bytes.rotate_left(32) ^ self.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_recovers_only_from_its_own_snapshot() {
        let bulk = Bulk { bytes: 600 << 10, count: 7 };
        let mut file = Vec::new();
        bulk.save(&mut file).expect("a vector takes all");
        assert_eq!(file.len(), 3 * BLOCK_BYTES);
        let mut back = Bulk::default();
        back.recover(&mut file.as_slice()).expect("what was saved");
        assert_eq!(back, bulk);
        file[BLOCK_BYTES + 100] ^= 1;
        back.recover(&mut file.as_slice()).expect_err("a byte differs");
    }
}
