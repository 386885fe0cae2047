//! Translates commands into tasks, and task results into replies.

use super::admin::{self, Admin, Said};
use super::transaction::{self, Queued};
use crate::kv::{Answer, Command, Output, Query, When};
use crate::resp::{self, KEY_BYTES_MAX, Protocol};
use bytes::Bytes;
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// A parsed command.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Request {
    /// An immediate reply that involves no group.
    Reply(Vec<u8>),
    /// The reply, after which the connection closes.
    Quit(Vec<u8>),
    /// A report of the server and its groups; of one section if named.
    Info(Option<String>),
    /// Work for groups, and how to reply to its results.
    Work(Shape, SmallVec<[Work; 1]>),
    /// Switches the protocol, and may name the connection.
    Hello(Protocol, Option<Vec<u8>>),
    /// Names the connection, or removes its name.
    SetName(Vec<u8>),
    GetName,
    Multi,
    Exec,
    Discard,
}

/// A task: one part of a command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Work {
    Write(Command),
    Read(Query),
    Admin(Admin),
}

/// How the results of a command's tasks make up its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// `OK`, or null where a condition did not hold.
    Set,
    /// `OK` once all keys are set.
    SetMany,
    /// A value.
    Value,
    /// An array of values.
    Values,
    /// The sum of all numbers.
    Sum,
    /// An admin reply.
    Said,
    /// The reply of `EXEC`.
    Transaction(Vec<Queued>),
}

/// The result of a task.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Written(Output),
    Answered(Answer),
    Said(Said),
    /// The text of an error reply.
    Failed(String),
}

/// Hashes a key for conflict detection. A collision only orders two commands unnecessarily.
pub(crate) fn key_hash(key: &[u8]) -> u64 {
    key.iter().fold(0xcbf2_9ce4_8422_2325, |hash, &byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}

impl Work {
    /// The size of its keys and values.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Write(command) => command.bytes(),
            Self::Read(query) => query.key().map_or(0, Bytes::len),
            Self::Admin(_) => 0,
        }
    }

    pub(crate) fn is_write(&self) -> bool {
        matches!(self, Self::Write(_))
    }

    /// The hash of its key; `None` if it may concern any key.
    pub(crate) fn key_hash(&self) -> Option<u64> {
        let key = match self {
            Self::Write(command) => command.key(),
            Self::Read(query) => query.key(),
            Self::Admin(_) => None,
        };
        key.map(|key| key_hash(key))
    }
}

/// Parses a command. Unknown commands produce an error reply.
pub(crate) fn interpret(args: &[Bytes], protocol: Protocol) -> Request {
    let Some((name, rest)) = args.split_first() else { return error("ERR empty command") };
    let mut upper = [0; 16];
    let Some(upper) = upper.get_mut(..name.len()) else { return unknown(name) };
    upper.copy_from_slice(name);
    upper.make_ascii_uppercase();
    match (&*upper, rest) {
        (b"GET", [key]) => keyed(rest, |_| Request::Work(Shape::Value, [Work::Read(Query::Get(key.clone()))].into())),
        (b"SET", [key, value, options @ ..]) => set(key, value, options),
        (b"INCR", [key]) => incr(key, Some(1)),
        (b"DECR", [key]) => incr(key, Some(-1)),
        (b"INCRBY", [key, by]) => incr(key, integer(by)),
        (b"DECRBY", [key, by]) => incr(key, integer(by).and_then(i64::checked_neg)),
        (b"DEL", [_, ..]) => each(Shape::Sum, rest, |key| Work::Write(Command::Del { key: key.clone() })),
        (b"EXISTS", [_, ..]) => each(Shape::Sum, rest, |key| Work::Read(Query::Exists(key.clone()))),
        (b"MGET", [_, ..]) => each(Shape::Values, rest, |key| Work::Read(Query::Get(key.clone()))),
        (b"MSET", [_, _, ..]) if rest.len() % 2 == 0 => set_many(rest),
        (b"DBSIZE", []) => Request::Work(Shape::Sum, [Work::Read(Query::Count)].into()),
        (b"LONGBOAT", _) => match admin::interpret(rest) {
            Ok(admin) => Request::Work(Shape::Said, [Work::Admin(admin)].into()),
            Err(text) => error(&text),
        },
        (b"MULTI", []) => Request::Multi,
        (b"EXEC", []) => Request::Exec,
        (b"DISCARD", []) => Request::Discard,
        (b"HELLO", []) => Request::Hello(protocol, None),
        (b"HELLO", [version, options @ ..]) => handshake(version, options),
        (b"CLIENT", [sub, _, _]) if sub.eq_ignore_ascii_case(b"SETINFO") => Request::Reply(b"+OK\r\n".to_vec()),
        (b"CLIENT", [sub, name]) if sub.eq_ignore_ascii_case(b"SETNAME") => named(name, Request::SetName),
        (b"CLIENT", [sub]) if sub.eq_ignore_ascii_case(b"GETNAME") => Request::GetName,
        (b"CLIENT", _) => error("ERR CLIENT takes SETNAME name, GETNAME, or SETINFO attribute value"),
        (b"PING", []) => Request::Reply(b"+PONG\r\n".to_vec()),
        (b"PING" | b"ECHO", [text]) => reply(|out| resp::write_bulk(out, Some(text))),
        (b"QUIT", _) => Request::Quit(b"+OK\r\n".to_vec()),
        (b"SELECT", [number]) if number == "0" => Request::Reply(b"+OK\r\n".to_vec()),
        (b"SELECT", [_]) => error("ERR DB index is out of range, there is only database 0"),
        (b"INFO", _) => Request::Info(rest.first().map(|s| String::from_utf8_lossy(s).to_ascii_lowercase())),
        (b"COMMAND", [sub]) if sub.eq_ignore_ascii_case(b"COUNT") => {
            reply(|out| resp::write_integer(out, COMMANDS.len() as i64))
        }
        (b"COMMAND", _) => reply(|out| resp::write_array(out, 0)),
        (b"CONFIG", [sub, name]) if sub.eq_ignore_ascii_case(b"GET") => config(name, protocol),
        (b"CONFIG", _) => error("ERR only CONFIG GET is supported"),
        (upper, _) if COMMANDS.iter().any(|known| known.as_bytes() == upper) => {
            let name = String::from_utf8_lossy(name).to_ascii_lowercase();
            error(&format!("ERR wrong number of arguments for '{name}' command"))
        }
        _ => unknown(name),
    }
}

const COMMANDS: &[&str] = &[
    "CLIENT", "COMMAND", "CONFIG", "DBSIZE", "DECR", "DECRBY", "DEL", "DISCARD", "ECHO", "EXEC", "EXISTS", "GET",
    "HELLO", "INCR", "INCRBY", "INFO", "LONGBOAT", "MGET", "MSET", "MULTI", "PING", "QUIT", "SELECT", "SET",
];

/// The longest name of a connection.
const NAME_BYTES_MAX: usize = 1024;

const NOT_AN_INTEGER: &str = "ERR value is not an integer or out of range";

fn integer(text: &[u8]) -> Option<i64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn incr(key: &Bytes, by: Option<i64>) -> Request {
    let Some(by) = by else { return error(NOT_AN_INTEGER) };
    each(Shape::Sum, std::slice::from_ref(key), |key| Work::Write(Command::Incr { key: key.clone(), by }))
}

fn handshake(version: &[u8], options: &[Bytes]) -> Request {
    let protocol = match version {
        b"2" => Protocol::Two,
        b"3" => Protocol::Three,
        _ => return error("NOPROTO unsupported protocol version"),
    };
    match options {
        [] => Request::Hello(protocol, None),
        [option, name] if option.eq_ignore_ascii_case(b"SETNAME") => {
            named(name, |name| Request::Hello(protocol, Some(name)))
        }
        _ => error("ERR HELLO takes only a protocol version and SETNAME; there is no authentication"),
    }
}

fn named(name: &[u8], request: impl FnOnce(Vec<u8>) -> Request) -> Request {
    if name.len() > NAME_BYTES_MAX || !name.iter().all(u8::is_ascii_graphic) {
        return error(&format!(
            "ERR a client name has at most {NAME_BYTES_MAX} printable ASCII characters, and no space"
        ));
    }
    request(name.to_vec())
}

fn set(key: &Bytes, value: &Bytes, options: &[Bytes]) -> Request {
    let when = match options {
        [] => When::Always,
        [option] if option.eq_ignore_ascii_case(b"NX") => When::Absent,
        [option] if option.eq_ignore_ascii_case(b"XX") => When::Present,
        _ => return error("ERR syntax error, SET takes NX or XX"),
    };
    keyed(std::slice::from_ref(key), |_| {
        let command = Command::Set { key: key.clone(), value: value.clone(), when };
        Request::Work(Shape::Set, [Work::Write(command)].into())
    })
}

fn set_many(pairs: &[Bytes]) -> Request {
    if pairs.iter().step_by(2).any(|key| key.len() > KEY_BYTES_MAX) {
        return key_too_large();
    }
    // Only the last value of a key is written, so that a retry of one task cannot overwrite another.
    let last: BTreeMap<_, _> = pairs.chunks_exact(2).map(|pair| (&pair[0], &pair[1])).collect();
    let task = |(key, value): (&Bytes, &Bytes)| {
        Work::Write(Command::Set { key: key.clone(), value: value.clone(), when: When::Always })
    };
    Request::Work(Shape::SetMany, last.into_iter().map(task).collect())
}

fn each(shape: Shape, keys: &[Bytes], task: impl Fn(&Bytes) -> Work) -> Request {
    keyed(keys, |keys| Request::Work(shape, keys.iter().map(task).collect()))
}

fn keyed(keys: &[Bytes], request: impl FnOnce(&[Bytes]) -> Request) -> Request {
    if keys.iter().any(|key| key.len() > KEY_BYTES_MAX) { key_too_large() } else { request(keys) }
}

fn key_too_large() -> Request {
    error(&format!("ERR key is above the limit of {KEY_BYTES_MAX} bytes"))
}

/// What redis-benchmark asks for before it starts.
fn config(name: &Bytes, protocol: Protocol) -> Request {
    let value = match name.to_ascii_lowercase().as_slice() {
        b"save" => "",
        b"appendonly" => "yes",
        b"databases" => "1",
        _ => return reply(|out| protocol.write_map(out, 0)),
    };
    reply(|out| {
        protocol.write_map(out, 1);
        resp::write_bulk(out, Some(name));
        resp::write_bulk(out, Some(value.as_bytes()));
    })
}

fn reply(write: impl FnOnce(&mut Vec<u8>)) -> Request {
    let mut out = Vec::new();
    write(&mut out);
    Request::Reply(out)
}

pub(crate) fn error(text: &str) -> Request {
    reply(|out| resp::write_error(out, text))
}

fn unknown(name: &[u8]) -> Request {
    let shown = &name[..name.len().min(64)];
    error(&format!("ERR unknown command '{}'", shown.escape_ascii()))
}

impl Shape {
    /// Appends the reply for `outcomes`, which are in task order. The first failure becomes the reply, but `TRYAGAIN`
    /// promises no effect, so it becomes `UNKNOWN` if any task may have changed something.
    pub(crate) fn write<'a>(
        &self,
        outcomes: impl ExactSizeIterator<Item = &'a Outcome> + Clone,
        protocol: Protocol,
        out: &mut Vec<u8>,
    ) {
        let may_have_changed = |outcome: &Outcome| match outcome {
            Outcome::Failed(text) => text.starts_with("UNKNOWN"),
            Outcome::Written(_) => true,
            _ => false,
        };
        let failed = outcomes.clone().find_map(|outcome| match outcome {
            Outcome::Failed(text) => Some(text.as_str()),
            Outcome::Written(Output::NoNumber) => Some(NOT_AN_INTEGER),
            _ => None,
        });
        if let Some(text) = failed {
            return match text.strip_prefix("TRYAGAIN") {
                Some(why) if outcomes.clone().any(may_have_changed) => {
                    resp::write_error(out, &format!("UNKNOWN command may be partially applied:{why}"));
                }
                _ => resp::write_error(out, text),
            };
        }
        match self {
            Self::SetMany => resp::write_simple(out, "OK"),
            Self::Sum => resp::write_integer(out, outcomes.map(number).sum()),
            Self::Values => {
                resp::write_array(out, outcomes.len());
                outcomes.for_each(|outcome| write_value(outcome, protocol, out));
            }
            Self::Value => outcomes.for_each(|outcome| write_value(outcome, protocol, out)),
            Self::Transaction(replies) => outcomes.for_each(|outcome| match outcome {
                Outcome::Written(Output::Steps(outputs)) => transaction::write_reply(replies, outputs, protocol, out),
                _ => protocol.write_value(out, None),
            }),
            Self::Said => outcomes.for_each(|outcome| match outcome {
                Outcome::Said(said) => said.write(out),
                _ => protocol.write_value(out, None),
            }),
            Self::Set => outcomes.for_each(|outcome| match outcome {
                Outcome::Written(Output::Set) => resp::write_simple(out, "OK"),
                _ => protocol.write_value(out, None),
            }),
        }
    }
}

fn number(outcome: &Outcome) -> i64 {
    match outcome {
        Outcome::Written(Output::Number(number)) => *number,
        Outcome::Answered(Answer::Number(number)) => *number as i64,
        _ => 0,
    }
}

fn write_value(outcome: &Outcome, protocol: Protocol, out: &mut Vec<u8>) {
    match outcome {
        Outcome::Answered(Answer::Value(value)) => protocol.write_value(out, value.as_deref()),
        _ => protocol.write_value(out, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ask(words: &[&'static str]) -> Request {
        let args: Vec<Bytes> = words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect();
        interpret(&args, Protocol::Two)
    }

    fn text(request: Request) -> String {
        match request {
            Request::Reply(bytes) => String::from_utf8(bytes).expect("replies here are text"),
            other => panic!("{other:?} is no reply"),
        }
    }

    fn tasks(request: Request) -> usize {
        match request {
            Request::Work(_, tasks) => tasks.len(),
            other => panic!("{other:?} is no work"),
        }
    }

    #[test]
    fn commands_of_many_keys_become_a_task_for_each() {
        assert_eq!(tasks(ask(&["mget", "a", "b", "a"])), 3);
        assert_eq!(tasks(ask(&["MSET", "a", "1", "b", "2"])), 2);
        assert_eq!(tasks(ask(&["Del", "a"])), 1);
        assert_eq!(tasks(ask(&["MSET", "a", "1", "a", "2"])), 1);
    }

    #[test]
    fn unsupported_command_is_an_error() {
        assert!(text(ask(&["FLUSHALL"])).starts_with("-ERR unknown command 'FLUSHALL'"));
        assert!(text(ask(&["a-name-that-is-longer-than-any"])).starts_with("-ERR unknown command"));
        assert!(text(ask(&["GET"])).starts_with("-ERR wrong number of arguments for 'get'"));
        assert!(text(ask(&["MSET", "a", "1", "b"])).starts_with("-ERR wrong number"));
        assert!(text(ask(&["SET", "a", "1", "EX", "10"])).starts_with("-ERR syntax error"));
        assert!(text(ask(&["SELECT", "1"])).starts_with("-ERR DB index"));
        assert!(text(ask(&["CONFIG", "SET", "save", ""])).starts_with("-ERR"));
        let long = Bytes::from(vec![b'k'; KEY_BYTES_MAX + 1]);
        for words in [&["GET", ""][..], &["MSET", "", "v"], &["SET", "", "v"]] {
            let mut args: Vec<Bytes> = words.iter().map(|word| Bytes::from_static(word.as_bytes())).collect();
            args[1] = long.clone();
            assert!(text(interpret(&args, Protocol::Two)).starts_with("-ERR key is above the limit"));
        }
    }

    #[test]
    fn redis_benchmark_gets_its_configuration() {
        assert_eq!(text(ask(&["CONFIG", "GET", "save"])), "*2\r\n$4\r\nsave\r\n$0\r\n\r\n");
        assert_eq!(text(ask(&["CONFIG", "GET", "nothing"])), "*0\r\n");
    }

    #[test]
    fn results_make_up_the_reply() {
        let reply = |shape: Shape, outcomes: &[Outcome]| {
            let mut out = Vec::new();
            shape.write(outcomes.iter(), Protocol::Two, &mut out);
            String::from_utf8(out).expect("replies here are text")
        };
        let value = |text: &'static str| Outcome::Answered(Answer::Value(Some(text.into())));
        let none = Outcome::Answered(Answer::Value(None));
        let failed = Outcome::Failed("TRYAGAIN no leader".to_owned());
        assert_eq!(reply(Shape::Set, &[Outcome::Written(Output::Set)]), "+OK\r\n");
        assert_eq!(reply(Shape::Set, &[Outcome::Written(Output::NotSet)]), "$-1\r\n");
        assert_eq!(reply(Shape::Values, &[value("a"), none]), "*2\r\n$1\r\na\r\n$-1\r\n");
        let written = || Outcome::Written(Output::Set);
        let half = "-UNKNOWN command may be partially applied: no leader\r\n";
        assert_eq!(reply(Shape::SetMany, &[written(), Outcome::Failed("TRYAGAIN no leader".to_owned())]), half);
        assert_eq!(reply(Shape::Values, &[value("a"), failed]), "-TRYAGAIN no leader\r\n");
        assert_eq!(
            reply(Shape::Sum, &[Outcome::Written(Output::Number(1)), Outcome::Written(Output::Number(2))]),
            ":3\r\n"
        );
        assert!(reply(Shape::Sum, &[Outcome::Written(Output::NoNumber)]).starts_with("-ERR value is not an integer"));
    }
}
