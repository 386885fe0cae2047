//! The commands that can be part of a transaction: their numbers of arguments, their keys, and what they read.

use super::is;
use crate::Result;
use bytes::Bytes;
use {Arity::*, KeyArguments::*, Reads::*};

const COMMANDS: [(&str, Arity, KeyArguments, Reads); 33] = [
    ("GET", Exactly(1), First, Values),
    ("SET", AtLeast(2), First, Nothing),
    ("SETNX", Exactly(2), First, Keys),
    ("SETEX", Exactly(3), First, Nothing),
    ("PSETEX", Exactly(3), First, Nothing),
    ("GETSET", Exactly(2), First, Values),
    ("GETDEL", Exactly(1), First, Values),
    ("GETEX", AtLeast(1), First, Values),
    ("INCR", Exactly(1), First, Keys),
    ("DECR", Exactly(1), First, Keys),
    ("INCRBY", Exactly(2), First, Keys),
    ("DECRBY", Exactly(2), First, Keys),
    ("MGET", AtLeast(1), All, Values),
    ("MSET", AtLeast(2), Alternate, Nothing),
    ("MSETNX", AtLeast(2), Alternate, Keys),
    ("DEL", AtLeast(1), All, Keys),
    ("UNLINK", AtLeast(1), All, Keys),
    ("EXISTS", AtLeast(1), All, Keys),
    ("RENAME", Exactly(2), All, Keys),
    ("RENAMENX", Exactly(2), All, Keys),
    ("EXPIRE", AtLeast(2), First, Keys),
    ("PEXPIRE", AtLeast(2), First, Keys),
    ("EXPIREAT", AtLeast(2), First, Keys),
    ("PEXPIREAT", AtLeast(2), First, Keys),
    ("PERSIST", Exactly(1), First, Keys),
    ("TTL", Exactly(1), First, Keys),
    ("PTTL", Exactly(1), First, Keys),
    ("EXPIRETIME", Exactly(1), First, Keys),
    ("PEXPIRETIME", Exactly(1), First, Keys),
    ("KEYS", Exactly(1), NoKey, Span),
    ("DBSIZE", Exactly(0), NoKey, Span),
    ("WATCH", AtLeast(1), All, Keys),
    ("UNWATCH", Exactly(0), NoKey, Nothing),
];

/// A command of the table, with a valid number of arguments. Like Redis, the server checks the arguments themselves
/// only when the command runs.
pub(crate) struct Command<'a> {
    /// In capitals.
    pub(crate) name: &'static str,
    pub(crate) arguments: Vec<&'a [u8]>,
    keys: KeyArguments,
    pub(crate) reads: Reads,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reads {
    Nothing,
    /// The command reads its keys, but has a short reply.
    Keys,
    /// The reply has the values of the command's keys.
    Values,
    Span,
}

#[derive(Clone, Copy)]
enum Arity {
    Exactly(usize),
    AtLeast(usize),
}

#[derive(Clone, Copy)]
enum KeyArguments {
    NoKey,
    First,
    All,
    /// A value follows each key.
    Alternate,
}

impl<'a> Command<'a> {
    /// Returns `None` if the table lacks the command.
    pub(crate) fn parse(words: &'a [Bytes]) -> Option<Result<Self>> {
        let &(name, arity, keys, mut reads) = COMMANDS.iter().find(|(name, ..)| is(&words[0], name))?;
        let arguments = Vec::from_iter(words[1..].iter().map(Bytes::as_ref));
        let is_valid = match arity {
            Exactly(count) => arguments.len() == count,
            AtLeast(count) => arguments.len() >= count,
        };
        if !is_valid {
            return Some(Err(wrong_arguments(name).into()));
        }
        let has_option = |option| name == "SET" && arguments[2..].iter().any(|word| is(word, option));
        if has_option("GET") {
            reads = Values;
        } else if ["NX", "XX", "KEEPTTL"].into_iter().any(has_option) {
            reads = Keys;
        }
        Some(Ok(Self { name, arguments, keys, reads }))
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = &'a [u8]> {
        let (count, step) = match self.keys {
            NoKey => (0, 1),
            First => (1, 1),
            All => (usize::MAX, 1),
            Alternate => (usize::MAX, 2),
        };
        self.arguments.iter().copied().step_by(step).take(count)
    }

    /// Whether the command may run at the same time as the connection's commands on other keys.
    pub(crate) fn is_independent(&self) -> bool {
        self.keys().count() == 1 && self.name != "WATCH"
    }
}

pub(crate) fn wrong_arguments(name: &str) -> String {
    format!("wrong number of arguments for '{}' command", name.to_ascii_lowercase())
}
