//! `Kv`: a ready-made machine for keys and values.

use crate::model::codec::blob;
use crate::model::machine::RangeMachine;
use crate::model::rows::{Abort, Rows};
use crate::model::span::Span;
use serde::{Deserialize, Serialize};

/// A machine for plain keys and values. [`Ranges<Kv>`](crate::Ranges#impl-Ranges<Kv>) has a method for each of its
/// requests.
#[derive(Clone, Copy, Debug)]
pub struct Kv;

/// A write of [`Kv`]. A [watch](crate::Ranges::watch) yields only the writes that changed something.
// Logs keep these commands, so new variants go at the end.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum KvCommand {
    /// Sets a key's value.
    Put {
        /// The key.
        #[serde(with = "blob")]
        key: Vec<u8>,
        /// The key's new value.
        #[serde(with = "blob")]
        value: Vec<u8>,
    },
    /// Deletes a key.
    Delete {
        /// The key.
        key: Vec<u8>,
    },
    /// Sets or deletes a key if it has the expected value.
    CompareAndSet {
        /// The key.
        key: Vec<u8>,
        /// `None` expects that the key does not exist.
        expected: Option<Vec<u8>>,
        /// `None` deletes the key.
        value: Option<Vec<u8>>,
    },
    /// Deletes the keys of a span within one range.
    DeleteSpan(Span),
}

/// The result of a [`KvCommand`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum KvOutput {
    /// The command took effect.
    Done,
    /// There was nothing to delete, or the key did not have the expected value.
    Skipped,
}

impl RangeMachine for Kv {
    type Command = KvCommand;
    type Output = KvOutput;
    /// A key.
    type Query = Vec<u8>;
    /// The key's value.
    type Answer = Option<Vec<u8>>;
    const NAME: &str = "";
    const SPLITS_BY_LOAD: bool = true;

    fn frees_space(command: &KvCommand) -> bool {
        match command {
            KvCommand::Put { .. } => false,
            KvCommand::CompareAndSet { value, .. } => value.is_none(),
            KvCommand::Delete { .. } | KvCommand::DeleteSpan(_) => true,
        }
    }

    fn command_span(command: &KvCommand) -> Span {
        match command {
            KvCommand::Put { key, .. } | KvCommand::Delete { key } | KvCommand::CompareAndSet { key, .. } => {
                Span::key(key)
            }
            KvCommand::DeleteSpan(span) => span.clone(),
        }
    }

    fn query_span(key: &Vec<u8>) -> Span {
        Span::key(key)
    }

    fn apply(rows: &mut Rows<'_>, command: KvCommand) -> Result<KvOutput, Abort> {
        match command {
            KvCommand::Put { key, value } => rows.put(key, value)?,
            KvCommand::Delete { key } if rows.get(&key)?.is_some() => rows.delete(key)?,
            KvCommand::CompareAndSet { key, expected, value } if rows.get(&key)? == expected => match value {
                Some(value) => rows.put(key, value)?,
                None if expected.is_some() => rows.delete(key)?,
                None => {}
            },
            KvCommand::DeleteSpan(span) if rows.delete_span(&span)? => {}
            _ => return Ok(KvOutput::Skipped),
        }
        Ok(KvOutput::Done)
    }

    fn lookup(rows: &Rows<'_>, key: Vec<u8>) -> Result<Option<Vec<u8>>, Abort> {
        rows.get(key)
    }
}
