//! Runs Redis commands on the key space, within their time and their memory.

mod expiry;
mod pattern;
mod strings;
pub(crate) mod table;

use crate::cursors::Cursors;
use crate::keys::{Keys, READS_AT_ONCE, check_reply};
use crate::memory::{Account, Buffer};
use crate::multi::{Multi, Queued};
use crate::replicas::Replicas;
use crate::space::{Finder, Space, remaining, timed_out, with_handle};
use crate::{Error, Result};
use bytes::Bytes;
use longboat::HostId;
use longboat_examples::resp::{self, Protocol};
use longboat_ranges::{RangeInfo, Span};
use longboat_txn::{ErrorKind, Version};
use parking_lot::Mutex;
use pattern::Pattern;
use std::io;
use std::str::FromStr;
use std::time::Duration;
use table::{Command, Reads};
use tokio::sync::SemaphorePermit;
use tokio::time::{Instant, timeout_at};

/// The largest reply with one value.
pub(crate) const VALUE_REPLY_BYTES: usize = resp::BULK_BYTES_MAX + 64;
/// The memory for a page of a scan, which has about 1 MiB and one more row, and for a reply with its keys.
const PAGE_BYTES: usize = 4 << 20;
const PAGE_ROWS: u32 = 1_000;
/// The most keys in a reply to `SCAN`.
const COUNT_MAX: usize = 10_000;
/// A smaller reply keeps its spare capacity.
const SHRUNK_BYTES_MIN: usize = 4 << 10;
/// The part of a client's word that an error repeats.
const SHOWN_BYTES_MAX: usize = 128;
const NOT_AN_INTEGER: &str = "value is not an integer or out of range";
const SYNTAX_ERROR: &str = "syntax error";

/// What all connections share.
pub(crate) struct Store {
    finder: &'static Finder,
    timeout: Duration,
    replicas: Option<Replicas>,
    cursors: Mutex<Cursors>,
}

/// The key space, and the memory that a command keeps while it reads.
type Admitted = (&'static Space, Option<SemaphorePermit<'static>>);

impl Store {
    pub(crate) fn new(finder: &'static Finder, timeout: Duration, replicas: Option<Replicas>) -> Self {
        Self { finder, timeout, replicas, cursors: Mutex::default() }
    }

    /// The deadline of a command that starts now, and has `waited` for the memory of its input.
    pub(crate) fn deadline(&self, waited: Duration) -> Instant {
        Instant::now() + self.timeout.saturating_sub(waited)
    }

    /// Runs a command outside `MULTI`. Before it reads values, it reserves their memory in `account`.
    pub(crate) async fn reply(
        &self,
        words: &[Bytes],
        protocol: Protocol,
        account: &mut Account,
        waited: Duration,
    ) -> Vec<u8> {
        let deadline = self.deadline(waited);
        let result = match Command::parse(words) {
            Some(Err(error)) => Err(error),
            // A count is of use for a key space of any size, so outside `MULTI` it is no transaction.
            Some(Ok(command)) if command.name != "DBSIZE" => self.run(&command, protocol, account, deadline).await,
            _ => self.run_without_transaction(words, account, deadline).await,
        };
        let mut out = result.unwrap_or_else(|error| error_reply(&error));
        out.shrink_to(SHRUNK_BYTES_MIN);
        out
    }

    /// Answers `times` equal increments with one write. Returns `None` if the commands must run one by one.
    pub(crate) async fn add_repeatedly(&self, words: &[Bytes], times: usize, waited: Duration) -> Option<Vec<Vec<u8>>> {
        let amount = strings::increment(&Command::parse(words)?.ok()?)?.ok()?;
        let key = &words[1][..];
        let deadline = self.deadline(waited);
        let add = async {
            let space = self.finder.find(key, deadline).await?;
            space
                .run(deadline, |mut keys| async move { strings::add(&mut keys, key, amount * times as i128).await })
                .await
        };
        let last = match add.await {
            Ok(last) => i128::from(last),
            // The first increments may still fit.
            Err(error) if error.to_string() == strings::OVERFLOW => return None,
            Err(error) => return Some(vec![error_reply(&error); times]),
        };
        Some((0..times as i128).rev().map(|later| format!(":{}\r\n", last - later * amount).into_bytes()).collect())
    }

    /// Returns the versions of the keys of a `WATCH`.
    pub(crate) async fn versions(
        &self,
        names: &[&[u8]],
        account: &mut Account,
        deadline: Instant,
    ) -> Result<Vec<Option<Version>>> {
        let (space, _permit) = self.admit(names, read_bytes(names.len()), account, deadline).await?;
        let values = space.run(deadline, |mut keys| async move {
            keys.transaction("WATCH")?;
            keys.get_many(names).await
        });
        Ok(values.await?.into_iter().map(|value| value?.version).collect())
    }

    /// Runs the queued commands as one transaction. Returns `None` if a watched key has changed.
    pub(crate) async fn exec(
        &self,
        multi: &Multi,
        protocol: Protocol,
        account: &mut Account,
        deadline: Instant,
    ) -> Result<Option<Vec<u8>>> {
        let mut steps = Vec::new();
        let mut read = Vec::from_iter(multi.watched.keys().map(Vec::as_slice));
        let mut first_key = read.first().copied();
        let mut reads_span = false;
        for queued in multi.queue.iter().flatten() {
            match queued {
                Queued::Reply(reply) => steps.push(Step::Reply(reply)),
                Queued::Command(words) => {
                    let command = Command::parse(words).expect("only commands of the table are queued")?;
                    read.extend(command.keys().filter(|_| command.reads != Reads::Nothing));
                    first_key = first_key.or_else(|| command.keys().next());
                    reads_span |= command.reads == Reads::Span;
                    steps.push(Step::Run(command));
                }
            }
        }
        self.finder.find(first_key.unwrap_or_default(), deadline).await?;
        let bytes = read_bytes(if reads_span { usize::MAX } else { read.len() });
        let (space, _permit) = self.admit(&read, bytes, account, deadline).await?;
        let (steps, read) = (&steps, &read);
        let transaction = space.run(deadline, |mut keys| async move {
            keys.transaction("MULTI")?;
            // One read of all keys saves a round trip for each command. The watched keys are first.
            let values = keys.get_many(read).await?;
            let versions = values.into_iter().map(|value| value?.version);
            let is_unchanged = versions.zip(multi.watched.values()).all(|(version, watched)| version == *watched);
            if multi.has_failed_watch || !is_unchanged {
                return Ok(None);
            }
            run_steps(&mut keys, steps, protocol).await.map(Some)
        });
        transaction.await
    }

    async fn run(
        &self,
        command: &Command<'_>,
        protocol: Protocol,
        account: &mut Account,
        deadline: Instant,
    ) -> Result<Vec<u8>> {
        let span;
        let mut names = Vec::from_iter(command.keys());
        let bytes = match command.reads {
            Reads::Nothing => 0,
            // Such commands are the bulk of pipelines, and drop their one value at once.
            Reads::Keys if names.len() == 1 => 0,
            Reads::Keys | Reads::Values => read_bytes(names.len()),
            Reads::Span => {
                span = Pattern::new(command.arguments[0])?.span();
                names.push(span.start());
                read_bytes(usize::MAX)
            }
        };
        let (space, _permit) = self.admit(&names, bytes, account, deadline).await?;
        let transaction = space.run(deadline, |mut keys| async move {
            let mut out = Vec::new();
            strings::run(&mut keys, command, protocol, &mut out).await.map(|()| out)
        });
        transaction.await
    }

    /// Runs the commands that read page by page, and the commands that Redis does not have.
    async fn run_without_transaction(
        &self,
        words: &[Bytes],
        account: &mut Account,
        mut deadline: Instant,
    ) -> Result<Vec<u8>> {
        let arguments = Vec::from_iter(words[1..].iter().map(Bytes::as_ref));
        let mut reply = Vec::new();
        let out = &mut reply;
        match (&words[0].to_ascii_uppercase()[..], &arguments[..]) {
            (b"SCAN", [cursor, options @ ..]) => {
                let (cursor, keys) = self.scan(number(cursor)?, options, account, deadline).await?;
                resp::write_array(out, 2);
                resp::write_bulk(out, Some(cursor.to_string().as_bytes()));
                write_keys(out, &keys);
            }
            (b"DBSIZE", []) => {
                let mut rest = Span::ALL;
                let mut count = 0;
                while !rest.is_empty() {
                    count += self.page(&mut rest, PAGE_ROWS, account, deadline).await?.len();
                    deadline = Instant::now() + self.timeout;
                }
                resp::write_integer(out, count as i64);
            }
            (b"RANGES", []) => {
                let ranges = self.finder.find(&[], deadline).await?.list(Span::ALL, deadline).await?;
                resp::write_array(out, ranges.len());
                for range in ranges {
                    resp::write_simple(out, &format!("{} {}", range.group, range.span));
                }
            }
            (b"SPLIT", &[key]) => {
                let space = self.finder.find(key, deadline).await?;
                let timeout = remaining(deadline)?;
                with_handle!(space, timeout, |handle| handle.split_at(key)).await?;
                with_handle!(space, timeout, |handle| handle.release_boundary(key)).await?;
                resp::write_simple(out, "OK");
            }
            (b"MERGE", &[key]) => {
                let space = self.finder.find(key, deadline).await?;
                let timeout = remaining(deadline)?;
                let start = space.list(Span::key(key), deadline).await?.remove(0).span.start().to_vec();
                with_handle!(space, timeout, |handle| handle.merge_at(start)).await?;
                resp::write_simple(out, "OK");
            }
            (b"FILLGAPS", hosts @ [_, ..]) => {
                let hosts: Vec<_> = hosts.iter().map(|host| number(host).map(HostId)).collect::<Result<_>>()?;
                self.replicas()?;
                let space = self.finder.find(&[], deadline).await?;
                let timeout = remaining(deadline)?;
                with_handle!(space, timeout, |handle| handle.fill_gaps(hosts)).await?;
                resp::write_simple(out, "OK");
            }
            (b"REPLICAS", []) => self.replicas()?.list(out),
            (b"MOVEREPLICA", &[group, replica, to]) => {
                self.replicas()?.move_one([group, replica, to]).await?;
                resp::write_simple(out, "OK");
            }
            _ => return Err(format!("unknown command '{}', or wrong number of arguments", shown(&words[0])).into()),
        }
        Ok(reply)
    }

    fn replicas(&self) -> Result<&Replicas> {
        Ok(self.replicas.as_ref().ok_or("this server is not a host")?)
    }

    /// Finds the key space, and reserves `bytes` for a read of `keys`. Keep the result while the read runs.
    ///
    /// A read cannot be cancelled, so it keeps its memory while its range has no quorum. When memory is short, it
    /// therefore waits for its ranges first, with a call that returns no values.
    async fn admit(&self, keys: &[&[u8]], bytes: usize, account: &mut Account, deadline: Instant) -> Result<Admitted> {
        let space = self.finder.find(keys.first().copied().unwrap_or_default(), deadline).await?;
        if bytes == 0 || account.try_reserve_reply(bytes) {
            return Ok((space, None));
        }
        account.settle(Buffer::Reply, 0);
        let mut confirmed = Vec::<RangeInfo>::new();
        for key in keys {
            if !confirmed.iter().any(|range| range.span.contains(key)) {
                confirmed.extend(space.list(Span::key(key), deadline).await?);
            }
        }
        Ok((space, Some(timeout_at(deadline, account.reserve_confirmed(bytes)).await.map_err(|_| timed_out())?)))
    }

    /// Returns the first keys of `rest`, and removes them from it.
    async fn page(&self, rest: &mut Span, rows: u32, account: &mut Account, deadline: Instant) -> Result<Vec<Vec<u8>>> {
        let (space, _permit) = self.admit(&[rest.start()], PAGE_BYTES, account, deadline).await?;
        let keys = space.page(rest, rows, deadline).await?;
        // The reply has a copy of the keys.
        account.settle(Buffer::Reply, 2 * keys.iter().map(Vec::len).sum::<usize>());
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
                [name, rows] if is(name, "COUNT") => count = number::<usize>(rows)?.min(COUNT_MAX),
                [name, kind] if is(name, "TYPE") && is(kind, "string") => {}
                _ => return Err("the options of SCAN are MATCH, COUNT and TYPE string".into()),
            }
        }
        let (start, restarts) = self.cursors.lock().resume(cursor)?;
        let mut rest = pattern.span().intersection(&Span::new(start, None));
        let mut keys = self.page(&mut rest, count as u32, account, deadline).await?;
        keys.retain(|key| pattern.matches(key));
        Ok((if rest.is_empty() { 0 } else { self.cursors.lock().add(rest.start(), cursor, restarts) }, keys))
    }
}

enum Step<'a> {
    Run(Command<'a>),
    Reply(&'a [u8]),
}

/// As in Redis, a command that refuses its arguments or its key's value has its error as its reply, and the other
/// commands still take effect. A failure of the store ends the whole transaction.
async fn run_steps(keys: &mut Keys<'_>, steps: &[Step<'_>], protocol: Protocol) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    resp::write_array(&mut out, steps.len());
    for step in steps {
        let result = match step {
            Step::Run(command) => strings::run(keys, command, protocol, &mut out).await,
            Step::Reply(reply) => {
                out.extend_from_slice(reply);
                Ok(())
            }
        };
        // Only a reply that is too large ends in its middle.
        check_reply(out.len())?;
        match result {
            Err(error) if error.is::<longboat_txn::Error>() => return Err(error),
            Err(error) => out.extend(error_reply(&error)),
            Ok(()) => {}
        }
    }
    Ok(out)
}

/// The memory for reading the values of `keys` keys, which are there both encoded and decoded. The memory for one batch
/// of a plain key space also covers the copies of all that a transaction may read.
fn read_bytes(keys: usize) -> usize {
    match keys {
        0 => 0,
        1 => VALUE_REPLY_BYTES,
        _ => (2 * keys.min(READS_AT_ONCE) - 1) * resp::BULK_BYTES_MAX,
    }
}

fn write_keys(out: &mut Vec<u8>, keys: &[Vec<u8>]) {
    resp::write_array(out, keys.len());
    keys.iter().for_each(|key| resp::write_bulk(out, Some(key)));
}

/// The first word of the reply tells a client whether to send the command again.
pub(crate) fn error_reply(error: &Error) -> Vec<u8> {
    use longboat_ranges::ErrorKind::{Closed, Timeout};
    let (code, advice) = if let Some(error) = error.downcast_ref::<longboat_txn::Error>() {
        match error.kind {
            _ if error.may_have_applied => ("UNKNOWN", ""),
            // A host gets `Invalid` until it has learned that the key space of its cluster is plain.
            ErrorKind::Timeout | ErrorKind::Closed | ErrorKind::Invalid => ("TRYAGAIN", ""),
            ErrorKind::TooLarge => ("ERR", "; use fewer or smaller keys at a time, and SCAN in place of KEYS"),
            _ => ("ERR", ""),
        }
    } else {
        match error.downcast_ref::<longboat_ranges::Error>() {
            Some(error) if error.may_have_applied => ("UNKNOWN", ""),
            Some(error) if matches!(error.kind, Timeout | Closed) => ("TRYAGAIN", ""),
            None if error.downcast_ref().is_some_and(|error: &io::Error| error.kind() == io::ErrorKind::TimedOut) => {
                ("TRYAGAIN", "")
            }
            _ => ("ERR", ""),
        }
    };
    let mut out = Vec::new();
    resp::write_error(&mut out, &format!("{code} {error}{advice}"));
    out
}

/// The start of a client's word, for an error.
pub(crate) fn shown(word: &[u8]) -> String {
    word[..word.len().min(SHOWN_BYTES_MAX)].escape_ascii().to_string()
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
