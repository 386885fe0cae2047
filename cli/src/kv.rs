//! `longboat kv`: reads and writes the keys of a ready-made key space of either kind, as an external client.

mod cluster;
mod copy;
mod encoding;
mod write;

use crate::Outcome;
use crate::text::{Out, note};
use clap::{Args, Subcommand};
use cluster::{Cluster, Space};
use encoding::Encoding;
use longboat_ranges::Span;
use longboat_txn::Entry;
use serde_json::Value;
use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::process::ExitCode;
use std::time::UNIX_EPOCH;

/// The key space of `longboat serve --dev`.
pub(crate) const DEFAULT_SPACE: &str = "default";
/// The exit code of `get` for a key that does not exist. Errors have another code, because they say nothing of the key.
const NOT_FOUND: u8 = 3;
/// The most rows that a scan fetches at a time.
const PAGE_ROWS: u32 = 1_000;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Print a key's value; exit with 3 if the key does not exist.
    ///
    /// A pipe or a file gets exactly the value's bytes. A terminal gets an escaped line.
    Get {
        /// The key.
        key: OsString,
        #[command(flatten)]
        options: Options,
    },
    /// Set a key's value.
    Put(write::Put),
    /// Delete a key, if it exists.
    Delete(write::Delete),
    /// Print keys and values in order: an escaped line for each row, with a tab after the key.
    Scan {
        #[command(flatten)]
        scan: Scan,
        #[command(flatten)]
        options: Options,
    },
    /// Copy all keys of a plain key space into a key space with transactions, and verify the copy.
    ///
    /// First stop the writers of both key spaces. After an interruption, repeat the command.
    Copy(copy::CopyKeys),
}

#[derive(Debug, Args)]
pub(crate) struct Scan {
    /// Print only the keys that start with these bytes.
    #[arg(long)]
    prefix: Option<OsString>,
    /// Print only this key and later keys.
    #[arg(long, value_name = "KEY")]
    from: Option<OsString>,
    /// Print only the keys before this key.
    #[arg(long, value_name = "KEY")]
    to: Option<OsString>,
    /// Print at most this many rows.
    #[arg(long, value_name = "ROWS")]
    limit: Option<u32>,
    /// Print the last key first.
    #[arg(long)]
    reverse: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Options {
    #[command(flatten)]
    encoding: Encoding,
    /// The key space.
    #[arg(long, value_name = "NAME", env = "LONGBOAT_SPACE", default_value = DEFAULT_SPACE)]
    space: String,
    #[command(flatten)]
    cluster: Cluster,
}

/// A key with its value, in a key space of either kind.
enum Row {
    Plain(longboat_ranges::Row),
    Transactional(Entry),
}

impl Options {
    /// Connects, runs `work` on the key space, and disconnects. `key` is a key that `work` needs.
    fn with_space<T>(&self, key: &[u8], work: impl FnOnce(Space) -> Outcome<T>) -> Outcome<T> {
        self.cluster.connected(|connection| work(self.cluster.space(connection, &self.space, key)?))
    }
}

impl Row {
    fn key_and_value(&self) -> (&Vec<u8>, &Vec<u8>) {
        match self {
            Self::Plain((key, value)) | Self::Transactional(Entry { key, value, .. }) => (key, value),
        }
    }

    fn json(&self, encoding: Encoding) -> Value {
        let (key, value) = self.key_and_value();
        let mut object = encoding.object([("key", key), ("value", value)]);
        if let Self::Transactional(entry) = self {
            // Versions have 128 bits, which readers of JSON would round.
            object["version"] = entry.version.to_string().into();
            object["created"] = entry.created.to_string().into();
            let since_1970 = entry.expires_at.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
            object["expires_at_ms"] = since_1970.map(|time| time.as_millis() as u64).into();
        }
        object
    }
}

pub(crate) fn run(command: Command) -> ExitCode {
    let outcome = match command {
        Command::Get { key, options } => match get(key, &options) {
            Ok(false) => return ExitCode::from(NOT_FOUND),
            found => found.map(drop),
        },
        Command::Put(put) => put.run(),
        Command::Delete(delete) => delete.run(),
        Command::Scan { scan: which, options } => scan(which, &options),
        Command::Copy(copy) => copy.run(),
    };
    crate::exit_code(outcome.map(|()| true))
}

/// Returns whether the key exists.
fn get(key: OsString, options: &Options) -> Outcome<bool> {
    let encoding = options.encoding;
    let key = encoding.decode(key)?;
    let row = options.with_space(&key, |space| match space {
        Space::Plain(kv) => Ok(kv.get(&key[..]).wait()?.map(|value| Row::Plain((key.clone(), value)))),
        Space::Transactional(db) => Ok(db.entry(&key[..]).wait()?.map(Row::Transactional)),
    })?;
    Out::with(|out| match &row {
        Some(row) if encoding.json => out.json(&row.json(encoding)),
        Some(row) if encoding.hex || io::stdout().is_terminal() => out.cells(&[encoding.text(row.key_and_value().1)]),
        Some(row) => out.exact(row.key_and_value().1),
        None if encoding.json => out.json(&with(encoding.object([("key", &key)]), "value", Value::Null)),
        None => {
            note(format_args!("longboat: the key {} does not exist", encoding.text(&key)));
            Ok(())
        }
    })?;
    Ok(row.is_some())
}

fn scan(Scan { prefix, from, to, limit, reverse }: Scan, options: &Options) -> Outcome<()> {
    let encoding = options.encoding;
    let [prefix, from, to] = [prefix, from, to].map(|key| key.map(|key| encoding.decode(key)).transpose());
    let span = Span::new(from?.unwrap_or_default(), to?).intersection(&Span::prefix(prefix?.unwrap_or_default()));
    let page_rows = limit.map_or(PAGE_ROWS, |limit| limit.min(PAGE_ROWS));
    options.with_space(span.start(), |space| {
        let rows: Box<dyn Iterator<Item = Outcome<Row>>> = match space {
            Space::Plain(kv) => {
                let rows = kv.scan(span.clone()).page_rows(page_rows);
                let rows = if reverse { rows.reverse() } else { rows };
                Box::new(rows.map(|row| Ok(Row::Plain(row?))))
            }
            Space::Transactional(db) => {
                let entries = db.scan(span.clone()).page_rows(page_rows);
                let entries = if reverse { entries.reverse() } else { entries };
                Box::new(entries.map(|entry| Ok(Row::Transactional(entry?))))
            }
        };
        Out::with(|out| {
            for row in rows.take(limit.map_or(usize::MAX, |limit| limit as usize)) {
                let row = row?;
                let (key, value) = row.key_and_value();
                match encoding.json {
                    true => out.json(&row.json(encoding))?,
                    false => out.cells(&[encoding.text(key), encoding.text(value)])?,
                }
            }
            Ok(())
        })
    })
}

fn with(mut object: Value, name: &str, value: Value) -> Value {
    object[name] = value;
    object
}
