//! Runs Redis commands on the range store.

use crate::cursors::Cursors;
use crate::{Error, Result, TIMEOUT};
use bytes::Bytes;
use longboat::{GroupId, HostId, NodeHost, ReplicaId};
use longboat_examples::resp::{self, Protocol};
use longboat_ranges::{ErrorKind, Kv, Ranges, Span};
use parking_lot::Mutex;
use std::str::FromStr;

/// The most keys in a reply to `KEYS` or `SCAN`.
const KEYS_MAX: usize = 10_000;
/// The values that one command reads at a time.
const READS_AT_ONCE: usize = 64;
const REPLY_BYTES_MAX: usize = 64 << 20;

/// What all connections share.
pub(crate) struct Store {
    host: NodeHost,
    kv: Ranges<Kv>,
    cursors: Mutex<Cursors>,
}

/// The state of one connection.
pub(crate) struct Session<'a> {
    store: &'a Store,
    protocol: Protocol,
    /// Clients send a transaction without waiting for the reply to `MULTI`, so each of its commands must be refused.
    is_in_transaction: bool,
}

impl<'a> Session<'a> {
    pub(crate) fn new(store: &'a Store) -> Self {
        Self { store, protocol: Protocol::Two, is_in_transaction: false }
    }

    pub(crate) async fn reply(&mut self, command: &[Bytes]) -> Vec<u8> {
        let arguments: Vec<&[u8]> = command[1..].iter().map(Bytes::as_ref).collect();
        let mut out = Vec::new();
        if let Err(error) = self.execute(&command[0].to_ascii_uppercase(), &arguments, &mut out).await {
            out.clear();
            resp::write_error(&mut out, &format!("{} {error}", error_code(&error)));
        }
        out
    }

    async fn execute(&mut self, name: &[u8], arguments: &[&[u8]], out: &mut Vec<u8>) -> Result {
        match (name, arguments) {
            (b"MULTI", _) | (b"DISCARD", []) => {
                self.is_in_transaction = name == b"MULTI";
                resp::write_simple(out, "OK");
            }
            (b"EXEC", []) if self.is_in_transaction => {
                self.is_in_transaction = false;
                resp::write_error(out, "EXECABORT transactions are not supported; nothing was applied");
            }
            _ if self.is_in_transaction => return Err("transactions are not supported; use a plain pipeline".into()),
            (b"HELLO", [] | [b"2" | b"3"]) => {
                if let [version] = arguments {
                    self.protocol = if *version == b"3" { Protocol::Three } else { Protocol::Two };
                }
                out.extend(self.protocol.hello());
            }
            (b"HELLO", [_]) => resp::write_error(out, "NOPROTO unsupported protocol version"),
            (b"CLIENT", [verb, ..]) if is(verb, "SETINFO") || is(verb, "SETNAME") => resp::write_simple(out, "OK"),
            (b"SELECT", [b"0"]) => resp::write_simple(out, "OK"),
            (b"PING", []) => resp::write_simple(out, "PONG"),
            (b"PING" | b"ECHO", &[text]) => resp::write_bulk(out, Some(text)),
            _ => self.store.execute(name, arguments, self.protocol, out).await?,
        }
        Ok(())
    }
}

impl Store {
    pub(crate) fn new(host: NodeHost, kv: Ranges<Kv>) -> Self {
        Self { host, kv, cursors: Mutex::default() }
    }

    /// Appends the reply to one command. If it fails, `out` may have a part of it.
    async fn execute(&self, name: &[u8], arguments: &[&[u8]], protocol: Protocol, out: &mut Vec<u8>) -> Result {
        let kv = &self.kv;
        match (name, arguments) {
            (b"GET", &[key]) => protocol.write_value(out, kv.get(key).await?.as_deref()),
            (b"MGET", keys @ [_, ..]) => {
                resp::write_array(out, keys.len());
                for keys in keys.chunks(READS_AT_ONCE) {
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
            (b"INCR", &[key]) => resp::write_integer(out, self.add(key, 1).await?),
            (b"DECR", &[key]) => resp::write_integer(out, self.add(key, -1).await?),
            (b"INCRBY", &[key, by]) => resp::write_integer(out, self.add(key, number::<i64>(by)?.into()).await?),
            (b"DECRBY", &[key, by]) => resp::write_integer(out, self.add(key, -i128::from(number::<i64>(by)?)).await?),
            (b"KEYS", &[pattern]) => write_keys(out, &self.keys(pattern).await?),
            (b"SCAN", [cursor, options @ ..]) => {
                let (cursor, keys) = self.scan(number(cursor)?, options).await?;
                resp::write_array(out, 2);
                resp::write_bulk(out, Some(cursor.to_string().as_bytes()));
                write_keys(out, &keys);
            }
            (b"DBSIZE", []) => {
                let (mut scan, mut count) = (kv.scan(..), 0);
                while let Some(rows) = scan.next_page().await? {
                    count += rows.len();
                }
                resp::write_integer(out, count as i64);
            }
            _ => self.administer(name, arguments, out).await?,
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
            (b"REPLICAS", []) => {
                let replicas = self.host.replicas();
                resp::write_array(out, replicas.len());
                for replica in replicas {
                    resp::write_simple(out, &format!("{} {}", replica.group, replica.replica));
                }
            }
            (b"MOVEREPLICA", &[group, replica, to]) => {
                let (group, replica, to) = (GroupId(number(group)?), ReplicaId(number(replica)?), HostId(number(to)?));
                self.host.cluster().move_replica(group, replica, to, None, TIMEOUT).await?;
                resp::write_simple(out, "OK");
            }
            _ => return Err("unknown command, or wrong number of arguments".into()),
        }
        Ok(())
    }

    /// Retries until no other write comes between the read and the write. A machine of your own would need one command.
    async fn add(&self, key: &[u8], amount: i128) -> Result<i64> {
        loop {
            let old = self.kv.get(key).await?;
            let count: i64 = old.as_deref().map_or(Ok(0), number)?;
            let new = i64::try_from(i128::from(count) + amount).map_err(|_| "increment would overflow")?;
            if self.kv.compare_and_set(key, old.as_deref(), Some(new.to_string().as_bytes())).await? {
                return Ok(new);
            }
        }
    }

    async fn keys(&self, pattern: &[u8]) -> Result<Vec<Vec<u8>>> {
        let (mut scan, mut keys) = (self.kv.scan(matching(pattern)?), Vec::new());
        while let Some(rows) = scan.next_page().await? {
            keys.extend(rows.into_iter().map(|(key, _)| key));
            if keys.len() > KEYS_MAX {
                return Err(format!("more than {KEYS_MAX} keys match; use a longer prefix, or SCAN").into());
            }
        }
        Ok(keys)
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

fn write_keys(out: &mut Vec<u8>, keys: &[Vec<u8>]) {
    resp::write_array(out, keys.len());
    keys.iter().for_each(|key| resp::write_bulk(out, Some(key)));
}

fn matching(pattern: &[u8]) -> Result<Span> {
    let prefix = pattern.strip_suffix(b"*").filter(|prefix| !prefix.iter().any(|byte| b"*?[\\".contains(byte)));
    Ok(Span::prefix(prefix.ok_or("the pattern must be a prefix and a star")?))
}

/// Returns the first word of an error reply, which tells a client whether to send the command again.
fn error_code(error: &Error) -> &'static str {
    match error.downcast_ref::<longboat_ranges::Error>() {
        Some(error) if error.may_have_applied => "UNKNOWN",
        Some(error) if matches!(error.kind, ErrorKind::Timeout | ErrorKind::Closed) => "TRYAGAIN",
        _ => "ERR",
    }
}

fn is(word: &[u8], keyword: &str) -> bool {
    word.eq_ignore_ascii_case(keyword.as_bytes())
}

fn number<T: FromStr>(word: &[u8]) -> Result<T> {
    Ok(str::from_utf8(word).ok().and_then(|text| text.parse().ok()).ok_or("value is not an integer or out of range")?)
}
