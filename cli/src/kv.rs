//! `longboat kv`: reads and writes the keys of a ready-made key space, as an external client.

mod encoding;

use crate::Outcome;
use crate::target::ENDPOINT_VARIABLE;
use crate::text::{Out, note};
use clap::{Args, Subcommand};
use encoding::Encoding;
use longboat::{ConnectOptions, Connection, TlsOptions};
use longboat_ranges::{Call, Kv, Ranges, Span, VALUE_BYTES_MAX};
use serde_json::Value;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Read};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// The key space of `longboat serve --dev`.
pub(crate) const DEFAULT_SPACE: &str = "default";
/// The exit code of `get` for a key that does not exist. Errors have another code, because they say nothing of the key.
const NOT_FOUND: u8 = 3;
/// The most rows that a scan fetches at a time.
const PAGE_ROWS: u32 = 1_000;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const HEADING: &str = "The cluster";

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
    Put {
        /// The key.
        key: OsString,
        /// The value. Without this argument, the value is the exact bytes of standard input.
        #[arg(allow_negative_numbers = true)]
        value: Option<OsString>,
        #[command(flatten)]
        options: Options,
    },
    /// Delete a key, if it exists.
    Delete {
        /// The key.
        key: OsString,
        #[command(flatten)]
        options: Options,
    },
    /// Print keys and values in order: an escaped line for each row, with a tab after the key.
    Scan {
        #[command(flatten)]
        scan: Scan,
        #[command(flatten)]
        options: Options,
    },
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
    /// How long to wait for the connection, and then for each request, up to 1h.
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = crate::time_within(1, 3_600_000))]
    timeout: Duration,
    /// The endpoint of any host. The command must also reach the endpoints of the other hosts.
    #[arg(long, value_name = "NAME:PORT", env = ENDPOINT_VARIABLE, help_heading = HEADING)]
    endpoint: String,
    /// The certificate of the cluster's CA.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CA", help_heading = HEADING)]
    #[arg(requires_all = ["tls_cert", "tls_key"])]
    tls_ca: Option<PathBuf>,
    /// A certificate with the role client or admin.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_CERT", help_heading = HEADING, requires = "tls_ca")]
    tls_cert: Option<PathBuf>,
    /// The key of that certificate.
    #[arg(long, value_name = "FILE", env = "LONGBOAT_TLS_KEY", help_heading = HEADING, requires = "tls_ca")]
    tls_key: Option<PathBuf>,
}

impl Options {
    /// Connects, runs `work` on the key space, and disconnects.
    fn connected<T>(&self, work: impl FnOnce(&Ranges<Kv>) -> Outcome<T>) -> Outcome<T> {
        let plain = ConnectOptions::new([&self.endpoint]).timeout(self.timeout);
        let connection = Connection::open(match (&self.tls_ca, &self.tls_cert, &self.tls_key) {
            (Some(ca), Some(certificate), Some(key)) => plain.tls(TlsOptions::new(ca, certificate, key)),
            _ => plain,
        })?;
        let outcome = work(&Ranges::connect(&connection, &self.space)?.with_timeout(self.timeout));
        connection.close(CLOSE_TIMEOUT);
        outcome
    }

    /// Like [`Self::connected`], for a write. Every error says whether the write may have been applied.
    fn write<T: Send + 'static>(&self, call: impl FnOnce(&Ranges<Kv>) -> Call<T>) -> Outcome<T> {
        self.connected(|kv| Ok(call(kv).wait()?)).map_err(|error| match error.downcast_ref() {
            Some(longboat_ranges::Error { may_have_applied: true, .. }) => error,
            _ => format!("{error}; nothing was changed").into(),
        })
    }
}

pub(crate) fn run(command: Command) -> ExitCode {
    let outcome = match command {
        Command::Get { key, options } => match get(key, &options) {
            Ok(false) => return ExitCode::from(NOT_FOUND),
            found => found.map(drop),
        },
        Command::Put { key, value, options } => put(key, value, &options),
        Command::Delete { key, options } => delete(key, &options),
        Command::Scan { scan: which, options } => scan(which, &options),
    };
    crate::exit_code(outcome.map(|()| true))
}

/// Returns whether the key exists.
fn get(key: OsString, options: &Options) -> Outcome<bool> {
    let encoding = options.encoding;
    let key = encoding.decode(key)?;
    let value = options.connected(|kv| Ok(kv.get(key.clone()).wait()?))?;
    Out::with(|out| match &value {
        Some(value) if encoding.json => out.json(&encoding.object([("key", &key), ("value", value)])),
        Some(value) if encoding.hex || io::stdout().is_terminal() => out.cells(&[encoding.text(value)]),
        Some(value) => out.exact(value),
        None if encoding.json => out.json(&with(encoding.object([("key", &key)]), "value", Value::Null)),
        None => {
            note(format_args!("longboat: the key {} does not exist", encoding.text(&key)));
            Ok(())
        }
    })?;
    Ok(value.is_some())
}

fn put(key: OsString, value: Option<OsString>, options: &Options) -> Outcome<()> {
    let encoding = options.encoding;
    let key = encoding.decode(key)?;
    let value = value.map_or_else(read_input, |value| encoding.decode(value))?;
    options.write(|kv| kv.put(key.clone(), value))?;
    Out::with(|out| if encoding.json { out.json(&encoding.object([("key", &key)])) } else { out.line("stored") })
}

fn read_input() -> Outcome<Vec<u8>> {
    if io::stdin().is_terminal() {
        return Err("pass the value as an argument, or through a pipe or a file as standard input".into());
    }
    let mut value = Vec::new();
    io::stdin().take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value)?;
    // A script may have left out the value by mistake, as with an unquoted variable.
    if value.is_empty() {
        return Err("standard input is empty; to store an empty value, pass '' as the value".into());
    }
    if value.len() > VALUE_BYTES_MAX {
        return Err(format!("standard input exceeds the limit of a value, {VALUE_BYTES_MAX} bytes").into());
    }
    Ok(value)
}

fn delete(key: OsString, options: &Options) -> Outcome<()> {
    let encoding = options.encoding;
    let key = encoding.decode(key)?;
    let existed = options.write(|kv| kv.delete(key.clone()))?;
    Out::with(|out| match encoding.json {
        true => out.json(&with(encoding.object([("key", &key)]), "existed", existed.into())),
        false => out.line(if existed { "deleted" } else { "the key did not exist" }),
    })
}

fn scan(Scan { prefix, from, to, limit, reverse }: Scan, options: &Options) -> Outcome<()> {
    let encoding = options.encoding;
    let [prefix, from, to] = [prefix, from, to].map(|key| key.map(|key| encoding.decode(key)).transpose());
    let span = Span::new(from?.unwrap_or_default(), to?).intersection(&Span::prefix(prefix?.unwrap_or_default()));
    options.connected(|kv| {
        let rows = kv.scan(span).page_rows(limit.map_or(PAGE_ROWS, |limit| limit.min(PAGE_ROWS)));
        let rows = if reverse { rows.reverse() } else { rows };
        Out::with(|out| {
            for row in rows.take(limit.map_or(usize::MAX, |limit| limit as usize)) {
                let (key, value) = row?;
                match encoding.json {
                    true => out.json(&encoding.object([("key", &key), ("value", &value)]))?,
                    false => out.cells(&[encoding.text(&key), encoding.text(&value)])?,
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
