//! `longboat kv put` and `longboat kv delete`.
//!
//! Invariant: every error says whether the write may have been applied.

use super::cluster::Space;
use super::{Options, with};
use crate::Outcome;
use crate::text::Out;
use clap::Args;
use longboat_ranges::VALUE_BYTES_MAX;
use longboat_txn::{Tx, Version};
use std::error::Error;
use std::ffi::OsString;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

/// The longest lifetime of a key: 100 years.
const TTL_MS_MAX: u64 = 100 * 31_557_600_000;
/// Stands for a missing key in `--if-version`. No write has this version, because a log begins at index 1.
const MISSING: Version = Version(0);

#[derive(Debug, Args)]
pub(crate) struct Put {
    /// The key.
    key: OsString,
    /// The value. Without this argument, the value is the exact bytes of standard input.
    #[arg(allow_negative_numbers = true)]
    value: Option<OsString>,
    /// Let the key expire after this time, up to 100 years. Needs a key space with transactions.
    #[arg(long, value_name = "TIME", value_parser = crate::time_within(1, TTL_MS_MAX))]
    ttl: Option<Duration>,
    #[command(flatten)]
    condition: Condition,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// The key.
    key: OsString,
    #[command(flatten)]
    condition: Condition,
    #[command(flatten)]
    options: Options,
}

#[derive(Clone, Copy, Debug, Args)]
struct Condition {
    /// Fail unless the key has this version, which `get --json` prints. 0 stands for a missing key. Needs a key space
    /// with transactions.
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u128>,
}

impl Put {
    pub(super) fn run(self) -> Outcome<()> {
        let Self { key, value, ttl, condition, options } = self;
        let encoding = options.encoding;
        let key = encoding.decode(key)?;
        let value = value.map_or_else(read_input, |value| encoding.decode(value))?;
        let put = async |tx: Tx| {
            if condition.if_version.is_some() {
                condition.check(&tx, &key).await?;
            }
            match ttl {
                Some(ttl) => tx.put_for(&key[..], &value[..], ttl).await?,
                None => tx.put(&key[..], &value[..]),
            }
            Outcome::Ok(())
        };
        write(&options, &key, |space| match space {
            Space::Plain(_) if ttl.is_some() => Err(lacks_transactions(&options, "--ttl")),
            Space::Plain(_) if condition.if_version.is_some() => Err(lacks_transactions(&options, "--if-version")),
            Space::Plain(kv) => Ok(kv.put(&key[..], &value[..]).wait()?),
            Space::Transactional(db) => db.transact(put).wait(),
        })?;
        Out::with(|out| if encoding.json { out.json(&encoding.object([("key", &key)])) } else { out.line("stored") })
    }
}

impl Delete {
    pub(super) fn run(self) -> Outcome<()> {
        let Self { key, condition, options } = self;
        let encoding = options.encoding;
        let key = encoding.decode(key)?;
        let delete = async |tx: Tx| {
            let exists = condition.check(&tx, &key).await?;
            if exists {
                tx.delete(&key[..]);
            }
            Outcome::Ok(exists)
        };
        let existed = write(&options, &key, |space| match space {
            Space::Plain(_) if condition.if_version.is_some() => Err(lacks_transactions(&options, "--if-version")),
            Space::Plain(kv) => Ok(kv.delete(&key[..]).wait()?),
            Space::Transactional(db) => db.transact(delete).wait(),
        })?;
        Out::with(|out| match encoding.json {
            true => out.json(&with(encoding.object([("key", &key)]), "existed", existed.into())),
            false => out.line(if existed { "deleted" } else { "the key did not exist" }),
        })
    }
}

impl Condition {
    /// Returns whether the key exists.
    async fn check(self, tx: &Tx, key: &[u8]) -> Outcome<bool> {
        let version = tx.entry(key).await?.map(|entry| entry.version);
        match (self.if_version.map(Version), version) {
            (Some(wanted), None) if wanted != MISSING => Err("the key does not exist".into()),
            (Some(wanted), Some(version)) if wanted != version => {
                Err(format!("the key has the version {version}, not {wanted}").into())
            }
            _ => Ok(version.is_some()),
        }
    }
}

fn write<T>(options: &Options, key: &[u8], work: impl FnOnce(Space) -> Outcome<T>) -> Outcome<T> {
    options.with_space(key, work).map_err(|error| {
        let may_have_applied =
            matches!(error.downcast_ref(), Some(longboat_ranges::Error { may_have_applied: true, .. }))
                || matches!(error.downcast_ref(), Some(longboat_txn::Error { may_have_applied: true, .. }));
        if may_have_applied { error } else { format!("{error}; nothing was changed").into() }
    })
}

fn lacks_transactions(options: &Options, flag: &str) -> Box<dyn Error> {
    format!("{flag} needs transactions, which the key space {:?} lacks; see `longboat kv copy`", options.space).into()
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
        return Err(
            format!("standard input exceeds the limit of a value in any key space, {VALUE_BYTES_MAX} bytes").into()
        );
    }
    Ok(value)
}
