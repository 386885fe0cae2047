//! The states of the common test machines.

use crate::{InMemory, State};
use longboat::bytes::BytesMut;
use longboat::{Codec, CodecError, MachineError, Payload, SplitRefusal};
use std::collections::BTreeMap;

/// Adds up its commands. A command and a query return the sum.
pub type Sum = InMemory<u64>;
/// Appends its commands. A command returns the length, and a query the values.
pub type List = InMemory<Vec<u64>>;
/// A command increments a key and returns its count, or zero if another group owns the key. A split's argument is one
/// byte: the child's first key.
pub type Counters = InMemory<Shard>;

/// The number of keys that new [`Counters`] own.
pub const KEYS: u64 = 100;

impl State for u64 {
    type Query = ();
    type Answer = u64;

    fn apply(&mut self, value: u64) -> u64 {
        *self += value;
        *self
    }

    fn lookup(&self, (): ()) -> Result<u64, MachineError> {
        Ok(*self)
    }

    fn to_words(&self) -> Vec<u64> {
        vec![*self]
    }

    fn from_words(words: &[u64]) -> Self {
        words[0]
    }
}

impl State for Vec<u64> {
    type Query = ();
    type Answer = Self;

    fn apply(&mut self, value: u64) -> u64 {
        self.push(value);
        self.len() as u64
    }

    fn lookup(&self, (): ()) -> Result<Self, MachineError> {
        Ok(self.clone())
    }

    fn to_words(&self) -> Vec<u64> {
        self.clone()
    }

    fn from_words(words: &[u64]) -> Self {
        words.to_vec()
    }
}

/// The state of [`Counters`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Shard {
    /// The first key that the shard owns.
    pub from: u64,
    /// The key after the shard's last key.
    pub to: u64,
    /// The counts that are not zero.
    pub counts: BTreeMap<u64, u64>,
}

impl Default for Shard {
    fn default() -> Self {
        Self { from: 0, to: KEYS, counts: BTreeMap::new() }
    }
}

impl State for Shard {
    type Query = ();
    type Answer = Self;

    fn apply(&mut self, key: u64) -> u64 {
        if !(self.from..self.to).contains(&key) {
            return 0;
        }
        self.counts.entry(key).or_default().apply(1)
    }

    fn lookup(&self, (): ()) -> Result<Self, MachineError> {
        Ok(self.clone())
    }

    fn to_words(&self) -> Vec<u64> {
        [self.from, self.to].into_iter().chain(self.counts.iter().flat_map(|(key, count)| [*key, *count])).collect()
    }

    fn from_words(words: &[u64]) -> Self {
        Self { from: words[0], to: words[1], counts: words[2..].chunks(2).map(|pair| (pair[0], pair[1])).collect() }
    }

    fn split(&mut self, argument: &[u8]) -> Result<Self, SplitRefusal> {
        let at = match argument {
            [at] if (self.from + 1..self.to).contains(&u64::from(*at)) => u64::from(*at),
            _ => return Err(SplitRefusal::rejected("outside the range")),
        };
        Ok(Self { from: at, to: std::mem::replace(&mut self.to, at), counts: self.counts.split_off(&at) })
    }
}

/// Lets a [`Client`](longboat::Client) call [`Counters`].
impl Codec for Shard {
    fn encode(&self, out: &mut BytesMut) {
        out.extend(self.to_words().into_iter().flat_map(u64::to_le_bytes));
    }

    fn decode(payload: Payload<'_>) -> Result<Self, CodecError> {
        Ok(Self::from_words(&Vec::from_iter(payload.as_chunks().0.iter().copied().map(u64::from_le_bytes))))
    }
}
