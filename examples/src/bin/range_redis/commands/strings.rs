//! What the commands of the table do. The same code runs alone, inside `EXEC`, and on a plain key space.
//!
//! Invariant: a command that refuses its arguments has written nothing, because the rest of an `EXEC` still commits.

use super::expiry::{self, Time};
use super::pattern::Pattern;
use super::table::{Command, wrong_arguments};
use super::{SYNTAX_ERROR, integer, is, write_keys};
use crate::Result;
use crate::keys::{Expiry, Keys, Value, check_reply};
use longboat_examples::resp::{self, Protocol};
use longboat_ranges::Span;

pub(super) const OVERFLOW: &str = "increment or decrement would overflow";

/// The options of `SET` and `GETEX`.
#[derive(Default)]
struct Options {
    /// `NX` or `XX`.
    must_exist: Option<bool>,
    returns_old: bool,
    /// `None` keeps the key's deadline.
    expiry: Option<Expiry>,
}

/// Appends the command's reply. After an error, `out` may have a part of the reply.
pub(super) async fn run(keys: &mut Keys<'_>, command: &Command<'_>, protocol: Protocol, out: &mut Vec<u8>) -> Result {
    let name = command.name;
    match (name, &command.arguments[..]) {
        ("GET", &[key]) => write_value(out, protocol, keys.get(key).await?.as_ref()),
        ("SET", &[key, bytes, ref options @ ..]) => {
            let options = Options::parse(name, options)?;
            match set(keys, key, bytes, &options).await? {
                (_, old) if options.returns_old => write_value(out, protocol, old.as_ref()),
                (true, _) => resp::write_simple(out, "OK"),
                (false, _) => protocol.write_value(out, None),
            }
        }
        ("SETNX", &[key, bytes]) => {
            let options = Options { must_exist: Some(false), returns_old: false, expiry: Some(Expiry::Never) };
            resp::write_integer(out, set(keys, key, bytes, &options).await?.0.into());
        }
        ("GETSET", &[key, bytes]) => {
            let options = Options { must_exist: None, returns_old: true, expiry: Some(Expiry::Never) };
            write_value(out, protocol, set(keys, key, bytes, &options).await?.1.as_ref());
        }
        ("SETEX" | "PSETEX", &[key, lifetime, bytes]) => {
            keys.put(key, bytes, Time::of_command(name).positive(name, lifetime)?).await?;
            resp::write_simple(out, "OK");
        }
        ("GETDEL", &[key]) => loop {
            let old = keys.get(key).await?;
            if old.is_none() || keys.replace(key, old.as_ref(), None).await? {
                break write_value(out, protocol, old.as_ref());
            }
        },
        ("GETEX", &[key, ref options @ ..]) => {
            let expiry = Options::parse(name, options)?.expiry;
            let old = keys.get(key).await?;
            if let (Some(value), Some(expiry)) = (&old, expiry)
                && expiry != Value::kept_expiry(old.as_ref())
            {
                keys.put(key, &value.bytes, expiry).await?;
            }
            write_value(out, protocol, old.as_ref());
        }
        ("INCR" | "DECR" | "INCRBY" | "DECRBY", &[key, ..]) => {
            let amount = increment(command).expect("the command is an increment")?;
            resp::write_integer(out, add(keys, key, amount).await?);
        }
        ("MGET", names) => {
            resp::write_array(out, names.len());
            for value in keys.get_many(names).await? {
                write_value(out, protocol, value.as_ref());
                check_reply(out.len())?;
            }
        }
        ("EXISTS", names) => resp::write_integer(out, keys.get_many(names).await?.iter().flatten().count() as i64),
        ("DEL" | "UNLINK", names) => resp::write_integer(out, keys.delete(names).await? as i64),
        ("MSET" | "MSETNX", words) if !words.len().is_multiple_of(2) => return Err(wrong_arguments(name).into()),
        ("MSET", words) => {
            keys.put_many(words).await?;
            resp::write_simple(out, "OK");
        }
        ("MSETNX", words) => {
            keys.transaction(name)?;
            let names = Vec::from_iter(command.keys());
            let is_free = keys.get_many(&names).await?.iter().all(Option::is_none);
            if is_free {
                keys.put_many(words).await?;
            }
            resp::write_integer(out, is_free.into());
        }
        ("RENAME", &[from, to]) => {
            rename(keys, from, to, true).await?;
            resp::write_simple(out, "OK");
        }
        ("RENAMENX", &[from, to]) => resp::write_integer(out, rename(keys, from, to, false).await?.into()),
        ("EXPIRE" | "PEXPIRE" | "EXPIREAT" | "PEXPIREAT", &[key, time, ref options @ ..]) => {
            resp::write_integer(out, expiry::expire(keys, name, key, time, options).await?.into());
        }
        ("PERSIST", &[key]) => resp::write_integer(out, expiry::persist(keys, key).await?.into()),
        ("TTL" | "PTTL" | "EXPIRETIME" | "PEXPIRETIME", &[key]) => {
            resp::write_integer(out, expiry::report(keys, name, key).await?);
        }
        ("KEYS", &[pattern]) => {
            let pattern = Pattern::new(pattern)?;
            write_keys(out, &keys.list(pattern.span(), |key| pattern.matches(key)).await?);
        }
        ("DBSIZE", []) => resp::write_integer(out, keys.list(Span::ALL, |_| true).await?.len() as i64),
        // Inside a transaction, whose end forgets the watched keys anyway.
        ("UNWATCH", []) => resp::write_simple(out, "OK"),
        _ => unreachable!("the table admits no {name} with {} arguments here", command.arguments.len()),
    }
    Ok(())
}

/// Returns the amount that the command adds, if it is an increment or a decrement.
pub(super) fn increment(command: &Command<'_>) -> Option<Result<i128>> {
    match (command.name, &command.arguments[..]) {
        ("INCR", _) => Some(Ok(1)),
        ("DECR", _) => Some(Ok(-1)),
        ("INCRBY", [_, by]) => Some(integer(by).map(i128::from)),
        ("DECRBY", [_, by]) => {
            Some(integer(by).and_then(|by| Ok(by.checked_neg().ok_or("decrement would overflow")?.into())))
        }
        _ => None,
    }
}

/// Returns the new count. The key keeps its deadline.
pub(super) async fn add(keys: &mut Keys<'_>, key: &[u8], amount: i128) -> Result<i64> {
    loop {
        let old = keys.get(key).await?;
        let count = old.as_ref().map_or(Ok(0), |old| integer(&old.bytes))?;
        let new = i64::try_from(i128::from(count) + amount).map_err(|_| OVERFLOW)?;
        let text = new.to_string();
        if keys.replace(key, old.as_ref(), Some((text.as_bytes(), Value::kept_expiry(old.as_ref())))).await? {
            return Ok(new);
        }
    }
}

/// Returns whether the key was set, and its old value if the options needed that value.
async fn set(keys: &mut Keys<'_>, key: &[u8], bytes: &[u8], options: &Options) -> Result<(bool, Option<Value>)> {
    // A write that reads nothing cannot conflict.
    if let Options { must_exist: None, returns_old: false, expiry: Some(expiry) } = *options {
        return keys.put(key, bytes, expiry).await.map(|()| (true, None));
    }
    loop {
        let old = keys.get(key).await?;
        if options.must_exist.is_some_and(|must_exist| must_exist != old.is_some()) {
            return Ok((false, old));
        }
        let expiry = options.expiry.unwrap_or_else(|| Value::kept_expiry(old.as_ref()));
        if keys.replace(key, old.as_ref(), Some((bytes, expiry))).await? {
            return Ok((true, old));
        }
    }
}

/// Returns whether the key has moved. The key keeps its deadline.
async fn rename(keys: &mut Keys<'_>, from: &[u8], to: &[u8], replaces: bool) -> Result<bool> {
    keys.transaction("RENAME")?;
    let old = keys.get(from).await?.ok_or("no such key")?;
    if from == to || !replaces && keys.get(to).await?.is_some() {
        return Ok(false);
    }
    keys.put(to, &old.bytes, Value::kept_expiry(Some(&old))).await?;
    keys.replace(from, Some(&old), None).await
}

impl Options {
    /// As in Redis, an option may be repeated, but not combined with a rival.
    fn parse(name: &str, words: &[&[u8]]) -> Result<Self> {
        let is_set = name == "SET";
        let mut options = Self::default();
        let mut timing = None::<(&[u8], Option<(Time, &[u8])>)>;
        let mut words = words.iter().copied();
        while let Some(word) = words.next() {
            let is_only_timing = timing.is_none_or(|(earlier, _)| earlier.eq_ignore_ascii_case(word));
            if is_set && (is(word, "NX") || is(word, "XX")) && options.must_exist != Some(is(word, "NX")) {
                options.must_exist = Some(is(word, "XX"));
            } else if is_set && is(word, "GET") {
                options.returns_old = true;
            } else if is_only_timing && is(word, if is_set { "KEEPTTL" } else { "PERSIST" }) {
                timing = Some((word, None));
            } else if let Some(time) = Time::of_option(word).filter(|_| is_only_timing) {
                timing = Some((word, Some((time, words.next().ok_or(SYNTAX_ERROR)?))));
            } else {
                return Err(SYNTAX_ERROR.into());
            }
        }
        options.expiry = match timing {
            Some((_, Some((time, number)))) => Some(time.positive(name, number)?),
            Some((_, None)) => (!is_set).then_some(Expiry::Never),
            None => is_set.then_some(Expiry::Never),
        };
        Ok(options)
    }
}

fn write_value(out: &mut Vec<u8>, protocol: Protocol, value: Option<&Value>) {
    protocol.write_value(out, value.map(|value| &value.bytes[..]));
}
