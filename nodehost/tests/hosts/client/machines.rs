//! State machines whose queries and results have codecs.

use longboat::*;
use std::io::{Read, Write};
use testkit::*;

/// The query that counts all values.
pub(super) const ALL: u64 = 0;
/// The query whose lookup returns an error.
pub(super) const FAILS: u64 = u64::MAX;
/// The query whose lookup panics.
pub(super) const PANICS: u64 = u64::MAX - 1;

/// Collects values. A command returns its position, and a query counts a value.
pub(super) type Bag = InMemory<Values>;

#[derive(Clone, Default)]
pub(super) struct Values(Vec<u64>);

impl State for Values {
    type Query = u64;
    type Answer = u64;

    fn apply(&mut self, value: u64) -> u64 {
        self.0.apply(value)
    }

    fn lookup(&self, query: u64) -> Result<u64, MachineError> {
        match query {
            FAILS => Err(MachineError::user("a bad query")),
            PANICS => panic!("a worse query"),
            _ => Ok(self.0.iter().filter(|value| query == ALL || **value == query).count() as u64),
        }
    }

    fn to_words(&self) -> Vec<u64> {
        self.0.clone()
    }

    fn from_words(words: &[u64]) -> Self {
        Self(words.to_vec())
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

    fn save(&self, out: &mut dyn Write) -> Result<(), MachineError> {
        Ok(out.write_all(self.0.as_bytes())?)
    }

    fn recover(&mut self, input: &mut dyn Read) -> Result<(), MachineError> {
        self.0 = std::io::read_to_string(input)?;
        Ok(())
    }
}
