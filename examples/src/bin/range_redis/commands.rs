//! Runs Redis commands on the range store.

mod pattern;

use crate::cursors::Cursors;
use crate::memory::{Account, Buffer};
use crate::replicas::Replicas;
use crate::{Error, Result};
use bytes::Bytes;
use longboat::HostId;
use longboat_examples::resp::{self, Protocol};
use longboat_ranges::{ErrorKind, Kv, RangeInfo, Ranges, Span};
use parking_lot::Mutex;
use pattern::Pattern;
use std::io;
use std::str::FromStr;
use std::time::Duration;
use tokio::sync::SemaphorePermit;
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
const PAGE_ROWS: usize = 1_000;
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
        Self { kv: kv.clone(), timeout, replicas, cursors: Mutex::default() }
    }

    /// The deadline of a command that starts now, and has `waited` for the memory of its input.
    fn deadline(&self, waited: Duration) -> Instant {
        Instant::now() + self.timeout.saturating_sub(waited)
    }

    /// A handle whose calls end at `deadline`.
    fn kv_until(&self, deadline: Instant) -> Result<Ranges<Kv>> {
        let remaining = deadline.checked_duration_since(Instant::now()).ok_or_else(timed_out)?;
        Ok(self.kv.with_timeout(remaining))
    }

    /// Runs a command. Before it reads values, it reserves their memory in `account`.
    pub(crate) async fn reply(
        &self,
        command: &[Bytes],
        protocol: Protocol,
        account: &mut Account,
        waited: Duration,
    ) -> Vec<u8> {
        let arguments: Vec<&[u8]> = command[1..].iter().map(Bytes::as_ref).collect();
        let mut out = Vec::new();
        let (name, deadline) = (command[0].to_ascii_uppercase(), self.deadline(waited));
        let result = self.execute(&name, &arguments, protocol, account, deadline, &mut out).await;
        out.shrink_to(SHRUNK_BYTES_MIN);
        result.map_or_else(|error| error_reply(&error), |()| out)
    }

    /// Answers `times` equal increments with one write. Returns `None` if the commands must run one by one.
    pub(crate) async fn add_repeatedly(
        &self,
        command: &[Bytes],
        times: usize,
        waited: Duration,
    ) -> Option<Vec<Vec<u8>>> {
        let amount = increment(&command[0].to_ascii_uppercase(), &command[1..])?.ok()?;
        let last = match self.add(&command[1], amount * times as i128, self.deadline(waited)).await {
            Ok(last) => i128::from(last),
            // The first increments may still fit.
            Err(error) if error.to_string() == OVERFLOW => return None,
            Err(error) => return Some(vec![error_reply(&error); times]),
        };
        Some((0..times as i128).rev().map(|later| format!(":{}\r\n", last - later * amount).into_bytes()).collect())
    }

    /// Appends the reply to one command. If it fails, `out` may have a part of it.
    ///
    /// A command that reads several batches or pages gets a new deadline after each.
    async fn execute(
        &self,
        name: &[u8],
        arguments: &[&[u8]],
        protocol: Protocol,
        account: &mut Account,
        mut deadline: Instant,
        out: &mut Vec<u8>,
    ) -> Result {
        let kv = &self.kv_until(deadline)?;
        match (name, arguments) {
            (b"GET", &[key]) => {
                let _permit = self.admit(&[key], 0, VALUE_REPLY_BYTES, account, deadline).await?;
                protocol.write_value(out, self.kv_until(deadline)?.get(key).await?.as_deref());
            }
            (b"MGET", keys @ [_, ..]) => {
                resp::write_array(out, keys.len());
                for keys in keys.chunks(READS_AT_ONCE) {
                    let _permit = self.admit(keys, out.len(), batch_bytes(keys.len()), account, deadline).await?;
                    for value in self.kv_until(deadline)?.get_many(keys.iter().copied()).await? {
                        protocol.write_value(out, value?.as_deref());
                    }
                    if out.len() > REPLY_BYTES_MAX {
                        return Err(format!("the values exceed {REPLY_BYTES_MAX} bytes; ask for fewer keys").into());
                    }
                    account.settle(Buffer::Reply, out.len());
                    deadline = Instant::now() + self.timeout;
                }
            }
            (b"EXISTS", keys @ [_, ..]) => {
                let mut count = 0;
                for keys in keys.chunks(READS_AT_ONCE) {
                    let _permit = self.admit(keys, 0, batch_bytes(keys.len()), account, deadline).await?;
                    let values = self.kv_until(deadline)?.get_many(keys.iter().copied()).await?;
                    count += values.all()?.iter().flatten().count();
                    account.settle(Buffer::Reply, 0);
                    deadline = Instant::now() + self.timeout;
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
            (b"KEYS", &[pattern]) => write_keys(out, &self.keys(pattern, account, deadline).await?),
            (b"SCAN", [cursor, options @ ..]) => {
                let (cursor, keys) = self.scan(number(cursor)?, options, account, deadline).await?;
                resp::write_array(out, 2);
                resp::write_bulk(out, Some(cursor.to_string().as_bytes()));
                write_keys(out, &keys);
            }
            (b"DBSIZE", []) => {
                let (mut rest, mut count) = (Span::ALL, 0);
                while !rest.is_empty() {
                    count += self.page(&mut rest, PAGE_ROWS, 0, account, deadline).await?.len();
                    deadline = Instant::now() + self.timeout;
                }
                resp::write_integer(out, count as i64);
            }
            _ => match increment(name, arguments) {
                Some(amount) => resp::write_integer(out, self.add(arguments[0], amount?, deadline).await?),
                None => self.administer(kv, name, arguments, out).await?,
            },
        }
        Ok(())
    }

    /// Runs the commands that Redis does not have.
    async fn administer(&self, kv: &Ranges<Kv>, name: &[u8], arguments: &[&[u8]], out: &mut Vec<u8>) -> Result {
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
    async fn add(&self, key: &[u8], amount: i128, deadline: Instant) -> Result<i64> {
        // All calls share one timeout, so that the client has its reply before it sends the command again.
        loop {
            let old = self.kv_until(deadline)?.get(key).await?;
            let count = old.as_deref().map_or(Ok(0), integer)?;
            let new = i64::try_from(i128::from(count) + amount).map_err(|_| OVERFLOW)?;
            let kv = self.kv_until(deadline)?;
            if kv.compare_and_set(key, old.as_deref(), Some(new.to_string().as_bytes())).await? {
                return Ok(new);
            }
        }
    }

    /// Reserves `bytes` for a read of `keys`, beside the `held` bytes of the reply. Keep the result while it runs.
    ///
    /// A read cannot be cancelled, so it keeps its memory while its range has no quorum. When memory is short, it
    /// therefore waits for its ranges first, with a call that returns no values.
    async fn admit(
        &self,
        keys: &[&[u8]],
        held: usize,
        bytes: usize,
        account: &mut Account,
        deadline: Instant,
    ) -> Result<Option<SemaphorePermit<'static>>> {
        if account.try_reserve_reply(held + bytes) {
            return Ok(None);
        }
        account.settle(Buffer::Reply, held);
        let mut confirmed = Vec::<RangeInfo>::new();
        for key in keys {
            if !confirmed.iter().any(|range| range.span.contains(key)) {
                confirmed.extend(self.kv_until(deadline)?.list(Span::key(key)).await?);
            }
        }
        Ok(Some(timeout_at(deadline, account.reserve_confirmed(bytes)).await.map_err(|_| timed_out())?))
    }

    /// Returns the first keys of `rest`, and removes them from it. The reply has `held` bytes so far.
    async fn page(
        &self,
        rest: &mut Span,
        rows: usize,
        held: usize,
        account: &mut Account,
        deadline: Instant,
    ) -> Result<Vec<Vec<u8>>> {
        let _permit = self.admit(&[rest.start()], held, PAGE_BYTES, account, deadline).await?;
        let mut scan = self.kv_until(deadline)?.scan(rest.clone()).page_rows(rows as u32);
        let keys = Vec::from_iter(scan.next_page().await?.into_iter().flatten().map(|(key, _)| key));
        *rest = scan.remaining();
        account.settle(Buffer::Reply, held + keys_bytes(&keys));
        Ok(keys)
    }

    async fn keys(&self, pattern: &[u8], account: &mut Account, mut deadline: Instant) -> Result<Vec<Vec<u8>>> {
        let pattern = Pattern::new(pattern)?;
        let mut rest = pattern.span();
        let mut keys = Vec::new();
        while !rest.is_empty() {
            let page = self.page(&mut rest, PAGE_ROWS, keys_bytes(&keys), account, deadline).await?;
            keys.extend(page.into_iter().filter(|key| pattern.matches(key)));
            deadline = Instant::now() + self.timeout;
            if keys.len() > KEYS_MAX {
                return Err(format!("more than {KEYS_MAX} keys match; use a longer prefix, or SCAN").into());
            }
        }
        Ok(keys)
    }

    /// Returns the next cursor, which is 0 at the end, and the matching keys of one page.
    async fn scan(
        &self,
        cursor: u64,
        options: &[&[u8]],
        account: &mut Account,
        deadline: Instant,
    ) -> Result<(u64, Vec<Vec<u8>>)> {
        let mut pattern = Pattern::new(b"*")?;
        let mut count = 10;
        for option in options.chunks(2) {
            match *option {
                [name, text] if is(name, "MATCH") => pattern = Pattern::new(text)?,
                [name, rows] if is(name, "COUNT") => count = number::<usize>(rows)?.min(KEYS_MAX),
                [name, kind] if is(name, "TYPE") && is(kind, "string") => {}
                _ => return Err("the options of SCAN are MATCH, COUNT and TYPE string".into()),
            }
        }
        let (start, restarts) = self.cursors.lock().resume(cursor)?;
        let mut rest = pattern.span().intersection(&Span::new(start, None));
        let mut keys = self.page(&mut rest, count, 0, account, deadline).await?;
        keys.retain(|key| pattern.matches(key));
        Ok((if rest.is_empty() { 0 } else { self.cursors.lock().add(rest.start(), cursor, restarts) }, keys))
    }
}

/// The memory for reading the values of `keys` keys. A batch of several has them both encoded and decoded.
fn batch_bytes(keys: usize) -> usize {
    (2 * keys - 1) * resp::BULK_BYTES_MAX
}

/// The memory for `keys`, and for their copy in the reply.
fn keys_bytes(keys: &[Vec<u8>]) -> usize {
    2 * keys.iter().map(Vec::len).sum::<usize>()
}

/// The error of a command whose deadline has passed before it had an effect.
fn timed_out() -> io::Error {
    io::ErrorKind::TimedOut.into()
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

/// The first word of the reply tells a client whether to send the command again.
pub(crate) fn error_reply(error: &Error) -> Vec<u8> {
    let code = match error.downcast_ref::<longboat_ranges::Error>() {
        Some(error) if error.may_have_applied => "UNKNOWN",
        Some(error) if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed) => "TRYAGAIN",
        None if error.downcast_ref().is_some_and(|error: &io::Error| error.kind() == io::ErrorKind::TimedOut) => {
            "TRYAGAIN"
        }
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
