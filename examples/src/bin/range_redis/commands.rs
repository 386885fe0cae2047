//! Runs Redis commands on the range store.

use crate::cursors::Cursors;
use crate::memory::{Account, Buffer};
use crate::replicas::Replicas;
use crate::{Error, Result};
use bytes::Bytes;
use longboat::HostId;
use longboat_examples::resp::{self, Protocol};
use longboat_ranges::{ErrorKind, Kv, Ranges, Span};
use parking_lot::Mutex;
use std::str::FromStr;
use std::time::Duration;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, timeout_at};

/// The most keys in a reply to `KEYS` or `SCAN`.
const KEYS_MAX: usize = 10_000;
/// The values that one command reads at a time.
const READS_AT_ONCE: usize = 32;
const REPLY_BYTES_MAX: usize = 64 << 20;
/// The largest reply with one value.
pub(crate) const VALUE_REPLY_BYTES: usize = resp::BULK_BYTES_MAX + 64;
/// The memory for a page of a scan, which has about 1 MiB and one more row, and for a reply with its keys.
const PAGE_BYTES: usize = 4 << 20;
/// A smaller reply keeps its spare capacity.
const SHRUNK_BYTES_MIN: usize = 4 << 10;
const NOT_AN_INTEGER: &str = "value is not an integer or out of range";
const OVERFLOW: &str = "increment would overflow";

/// What all connections share.
pub(crate) struct Store {
    kv: Ranges<Kv>,
    timeout: Duration,
    replicas: Option<Replicas>,
    cursors: Mutex<Cursors>,
}

impl Store {
    pub(crate) fn new(kv: &Ranges<Kv>, timeout: Duration, replicas: Option<Replicas>) -> Self {
        Self { kv: kv.with_timeout(timeout), timeout, replicas, cursors: Mutex::default() }
    }

    /// Runs a command. Before it reads values, it reserves their memory in `account`.
    pub(crate) async fn reply(&self, command: &[Bytes], protocol: Protocol, account: &mut Account) -> Vec<u8> {
        let arguments: Vec<&[u8]> = command[1..].iter().map(Bytes::as_ref).collect();
        let mut out = Vec::new();
        let result = self.execute(&command[0].to_ascii_uppercase(), &arguments, protocol, account, &mut out).await;
        out.shrink_to(SHRUNK_BYTES_MIN);
        result.map_or_else(|error| error_reply(&error), |()| out)
    }

    /// Answers `times` equal increments with one write. Returns `None` if the commands must run one by one.
    pub(crate) async fn add_repeatedly(&self, command: &[Bytes], times: usize) -> Option<Vec<Vec<u8>>> {
        let amount = increment(&command[0].to_ascii_uppercase(), &command[1..])?.ok()?;
        let last = match self.add(&command[1], amount * times as i128).await {
            Ok(last) => i128::from(last),
            // The first increments may still fit.
            Err(error) if error.to_string() == OVERFLOW => return None,
            Err(error) => return Some(vec![error_reply(&error); times]),
        };
        Some((0..times as i128).rev().map(|later| format!(":{}\r\n", last - later * amount).into_bytes()).collect())
    }

    /// Appends the reply to one command. If it fails, `out` may have a part of it.
    async fn execute(
        &self,
        name: &[u8],
        arguments: &[&[u8]],
        protocol: Protocol,
        account: &mut Account,
        out: &mut Vec<u8>,
    ) -> Result {
        let kv = &self.kv;
        match (name, arguments) {
            (b"GET", &[key]) => {
                account.reserve(Buffer::Reply, VALUE_REPLY_BYTES).await;
                protocol.write_value(out, kv.get(key).await?.as_deref());
            }
            (b"MGET", keys @ [_, ..]) => {
                resp::write_array(out, keys.len());
                for keys in keys.chunks(READS_AT_ONCE) {
                    account.reserve(Buffer::Reply, out.len() + batch_bytes(keys.len())).await;
                    for value in kv.get_many(keys.iter().copied()).await? {
                        protocol.write_value(out, value?.as_deref());
                    }
                    if out.len() > REPLY_BYTES_MAX {
                        return Err(format!("the values exceed {REPLY_BYTES_MAX} bytes; ask for fewer keys").into());
                    }
                }
            }
            (b"EXISTS", keys @ [_, ..]) => {
                let mut count = 0;
                for keys in keys.chunks(READS_AT_ONCE) {
                    account.reserve(Buffer::Reply, batch_bytes(keys.len())).await;
                    count += kv.get_many(keys.iter().copied()).await?.all()?.iter().flatten().count();
                }
                resp::write_integer(out, count as i64);
            }
            (b"SET", &[key, value]) => {
                kv.put(key, value).await?;
                resp::write_simple(out, "OK");
            }
            (b"SET", &[key, value, option]) if is(option, "NX") => {
                if kv.compare_and_set(key, None, Some(value)).await? {
                    resp::write_simple(out, "OK");
                } else {
                    protocol.write_value(out, None);
                }
            }
            (b"SET", [_, _, _, ..]) => return Err("the only option of SET is NX; keys do not expire".into()),
            (b"SETNX", &[key, value]) => {
                resp::write_integer(out, kv.compare_and_set(key, None, Some(value)).await?.into());
            }
            (b"MSET", [_, _, ..]) if arguments.len().is_multiple_of(2) => {
                let rows: Vec<_> = arguments.chunks(2).map(|row| (row[0], row[1])).collect();
                kv.put_many(rows).await?.all()?;
                resp::write_simple(out, "OK");
            }
            (b"DEL", keys @ [_, ..]) => {
                let existed = kv.delete_many(keys.iter().copied()).await?.all()?;
                resp::write_integer(out, existed.into_iter().map(i64::from).sum());
            }
            (b"KEYS", &[pattern]) => write_keys(out, &self.keys(pattern, account).await?),
            (b"SCAN", [cursor, options @ ..]) => {
                account.reserve(Buffer::Reply, PAGE_BYTES).await;
                let (cursor, keys) = self.scan(number(cursor)?, options).await?;
                resp::write_array(out, 2);
                resp::write_bulk(out, Some(cursor.to_string().as_bytes()));
                write_keys(out, &keys);
            }
            (b"DBSIZE", []) => {
                account.reserve(Buffer::Reply, PAGE_BYTES).await;
                let (mut scan, mut count) = (kv.scan(..), 0);
                while let Some(rows) = scan.next_page().await? {
                    count += rows.len();
                }
                resp::write_integer(out, count as i64);
            }
            _ => match increment(name, arguments) {
                Some(amount) => resp::write_integer(out, self.add(arguments[0], amount?).await?),
                None => self.administer(name, arguments, out).await?,
            },
        }
        Ok(())
    }

    /// Runs the commands that Redis does not have.
    async fn administer(&self, name: &[u8], arguments: &[&[u8]], out: &mut Vec<u8>) -> Result {
        let kv = &self.kv;
        match (name, arguments) {
            (b"RANGES", []) => {
                let ranges = kv.list(..).await?;
                resp::write_array(out, ranges.len());
                for range in ranges {
                    resp::write_simple(out, &format!("{} {}", range.group, range.span));
                }
            }
            (b"SPLIT", &[key]) => {
                kv.split_at(key).await?;
                kv.release_boundary(key).await?;
                resp::write_simple(out, "OK");
            }
            (b"MERGE", &[key]) => {
                let start = kv.list(Span::key(key)).await?.remove(0).span.start().to_vec();
                kv.merge_at(start).await?;
                resp::write_simple(out, "OK");
            }
            (b"FILLGAPS", hosts @ [_, ..]) => {
                let hosts: Vec<_> = hosts.iter().map(|host| number(host).map(HostId)).collect::<Result<_>>()?;
                kv.fill_gaps(hosts).await?;
                resp::write_simple(out, "OK");
            }
            (b"REPLICAS", []) => self.replicas()?.list(out),
            (b"MOVEREPLICA", &[group, replica, to]) => {
                self.replicas()?.move_one([group, replica, to]).await?;
                resp::write_simple(out, "OK");
            }
            _ => return Err("unknown command, or wrong number of arguments".into()),
        }
        Ok(())
    }

    fn replicas(&self) -> Result<&Replicas> {
        Ok(self.replicas.as_ref().ok_or("this server is not a host")?)
    }

    /// Retries until no other write comes between the read and the write. A machine of your own would need one command.
    async fn add(&self, key: &[u8], amount: i128) -> Result<i64> {
        // All calls share one timeout, so that the client has its reply before it sends the command again.
        let deadline = Instant::now() + self.timeout;
        loop {
            let old = timeout_at(deadline, self.kv.get(key)).await??;
            let count = old.as_deref().map_or(Ok(0), integer)?;
            let new = i64::try_from(i128::from(count) + amount).map_err(|_| OVERFLOW)?;
            let kv = self.kv.with_timeout(deadline - Instant::now());
            if kv.compare_and_set(key, old.as_deref(), Some(new.to_string().as_bytes())).await? {
                return Ok(new);
            }
        }
    }

    async fn keys(&self, pattern: &[u8], account: &mut Account) -> Result<Vec<Vec<u8>>> {
        let (mut scan, mut keys) = (self.kv.scan(matching(pattern)?), Vec::new());
        loop {
            // The reply copies the keys.
            account.reserve(Buffer::Reply, 2 * keys.iter().map(Vec::len).sum::<usize>() + PAGE_BYTES).await;
            let Some(rows) = scan.next_page().await? else { return Ok(keys) };
            keys.extend(rows.into_iter().map(|(key, _)| key));
            if keys.len() > KEYS_MAX {
                return Err(format!("more than {KEYS_MAX} keys match; use a longer prefix, or SCAN").into());
            }
        }
    }

    /// Returns the next cursor, which is 0 at the end, and one page of keys.
    async fn scan(&self, cursor: u64, options: &[&[u8]]) -> Result<(u64, Vec<Vec<u8>>)> {
        let (mut span, mut count) = (Span::ALL, 10);
        for option in options.chunks(2) {
            match *option {
                [name, pattern] if is(name, "MATCH") => span = matching(pattern)?,
                [name, rows] if is(name, "COUNT") => count = number::<usize>(rows)?.min(KEYS_MAX),
                _ => return Err("the options of SCAN are MATCH and COUNT".into()),
            }
        }
        let start = self.cursors.lock().next_key(cursor);
        let start = start.ok_or("the cursor has expired, or is from another server; start again at 0")?;
        let mut scan = self.kv.scan(span.intersection(&Span::new(start, None))).page_rows(count as u32);
        let keys = scan.next_page().await?.into_iter().flatten().map(|(key, _)| key).collect();
        let rest = scan.remaining();
        Ok((if rest.is_empty() { 0 } else { self.cursors.lock().add(rest.start(), cursor) }, keys))
    }
}

/// The memory for reading the values of `keys` keys. A batch of several has them both encoded and decoded.
fn batch_bytes(keys: usize) -> usize {
    (2 * keys - 1) * resp::BULK_BYTES_MAX
}

/// Returns the amount that the command adds, if it is an increment or a decrement.
fn increment(name: &[u8], arguments: &[impl AsRef<[u8]>]) -> Option<Result<i128>> {
    match (name, arguments) {
        (b"INCR", [_]) => Some(Ok(1)),
        (b"DECR", [_]) => Some(Ok(-1)),
        (b"INCRBY", [_, by]) => Some(integer(by.as_ref()).map(i128::from)),
        (b"DECRBY", [_, by]) => Some(integer(by.as_ref()).map(|by| -i128::from(by))),
        _ => None,
    }
}

fn write_keys(out: &mut Vec<u8>, keys: &[Vec<u8>]) {
    resp::write_array(out, keys.len());
    keys.iter().for_each(|key| resp::write_bulk(out, Some(key)));
}

fn matching(pattern: &[u8]) -> Result<Span> {
    let prefix = pattern.strip_suffix(b"*").filter(|prefix| !prefix.iter().any(|byte| b"*?[\\".contains(byte)));
    Ok(Span::prefix(prefix.ok_or("the pattern must be a prefix and a star")?))
}

/// The first word of the reply tells a client whether to send the command again.
pub(crate) fn error_reply(error: &Error) -> Vec<u8> {
    let code = match error.downcast_ref::<longboat_ranges::Error>() {
        Some(error) if error.may_have_applied => "UNKNOWN",
        Some(error) if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed) => "TRYAGAIN",
        None if error.is::<Elapsed>() => "TRYAGAIN",
        _ => "ERR",
    };
    let mut out = Vec::new();
    resp::write_error(&mut out, &format!("{code} {error}"));
    out
}

pub(crate) fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

pub(crate) fn number<T: FromStr>(word: &[u8]) -> Result<T> {
    Ok(str::from_utf8(word).ok().and_then(|text| text.parse().ok()).ok_or(NOT_AN_INTEGER)?)
}

/// Like Redis, it refuses `007`, `+7` and `-0`.
fn integer(word: &[u8]) -> Result<i64> {
    let integer: i64 = number(word)?;
    if integer.to_string().as_bytes() == word { Ok(integer) } else { Err(NOT_AN_INTEGER.into()) }
}
