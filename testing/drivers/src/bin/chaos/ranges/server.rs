//! The requests to `range_redis`. Each request uses a new connection.

use longboat_drivers::Result;
use longboat_drivers::client::{Client, Reply};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

/// A client gives up on a host after this long.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn put(address: SocketAddr, key: &str, value: &str) -> Result {
    ask(address, &format!("SET {key} {value}")).map(drop)
}

pub(super) fn get(address: SocketAddr, key: &str) -> Result<Option<String>> {
    match ask(address, &format!("GET {key}"))? {
        Reply::Bulk(value) => Ok(value.map(String::from_utf8).transpose()?),
        other => unexpected(other),
    }
}

/// Returns whether the key existed.
pub(super) fn delete(address: SocketAddr, key: &str) -> Result<bool> {
    match ask(address, &format!("DEL {key}"))? {
        Reply::Integer(count) => Ok(count > 0),
        other => unexpected(other),
    }
}

/// The group and the span of each range.
pub(super) fn ranges(address: SocketAddr) -> Result<Vec<(u64, String)>> {
    list(address, "RANGES")
}

/// The groups of the ranges whose first key begins with `prefix`.
pub(super) fn groups_from(address: SocketAddr, prefix: &str) -> Result<BTreeSet<u64>> {
    let start = format!("\"{prefix}");
    Ok(ranges(address)?.into_iter().filter(|(_, span)| span.starts_with(&start)).map(|(group, _)| group).collect())
}

/// The numbers of keys and of ranges.
pub(super) fn count(address: SocketAddr) -> Result<(u64, u64)> {
    match ask(address, "DBSIZE")? {
        Reply::Integer(keys) => Ok((keys.try_into()?, ranges(address)?.len() as u64)),
        other => unexpected(other),
    }
}

/// The host's group and replica IDs.
pub(super) fn replicas(address: SocketAddr) -> Result<Vec<(u64, u64)>> {
    list(address, "REPLICAS")?.into_iter().map(|(group, replica)| Ok((group, replica.parse()?))).collect()
}

/// Merges the range of `key` into its left neighbour.
pub(super) fn merge(address: SocketAddr, key: &str) -> Result {
    ask(address, &format!("MERGE {key}")).map(drop)
}

pub(super) fn move_replica(address: SocketAddr, (group, replica): (u64, u64), to: u64) -> Result {
    ask(address, &format!("MOVEREPLICA {group} {replica} {to}")).map(drop)
}

/// Returns the group and the rest of each line of the reply.
fn list(address: SocketAddr, request: &str) -> Result<Vec<(u64, String)>> {
    let parse = |line: Reply| {
        let Reply::Simple(text) = line else { return unexpected(line) };
        let (group, rest) = text.split_once(' ').ok_or("a line has only one word")?;
        Ok((group.parse()?, rest.to_owned()))
    };
    match ask(address, request)? {
        Reply::Array(lines) => lines.into_iter().map(parse).collect(),
        other => unexpected(other),
    }
}

fn ask(address: SocketAddr, request: &str) -> Result<Reply> {
    let words: Vec<_> = request.split(' ').map(str::as_bytes).collect();
    match Client::connect(address, TIMEOUT)?.ask(&words)? {
        Reply::Error(error) => Err(format!("{request:.40}: {error}").into()),
        reply => Ok(reply),
    }
}

fn unexpected<T>(reply: Reply) -> Result<T> {
    Err(format!("unexpected reply: {reply:?}").into())
}
