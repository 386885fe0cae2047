//! The two servers with ranges, and their requests. Each request uses a new connection.

use longboat_examples::client::{Client, Reply as RespReply};
use longboat_examples::drivers::Result;
use longboat_examples::range::{END, Reply};
use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// A client gives a host up after this long.
const TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Server {
    /// The low-level example.
    RangeKv,
    /// The server on `longboat-ranges`.
    RangeRedis,
}

impl Server {
    pub(crate) fn program(self) -> &'static str {
        match self {
            Self::RangeKv => "range_kv",
            Self::RangeRedis => "range_redis",
        }
    }

    /// The flags that only this server has.
    pub(super) fn flags(self, host: usize) -> String {
        match self {
            Self::RangeKv => format!("--store store-{host}"),
            Self::RangeRedis => "--create 1,2,3 --merge-delay-ms 1000 --timeout-ms 10000".to_owned(),
        }
    }

    /// Succeeds once there is a first range, on the hosts 1 to 3.
    pub(super) fn init(self, address: SocketAddr) -> Result {
        match self {
            Self::RangeKv => ask_line::<Reply>(address, "init 1 2 3").map(drop),
            Self::RangeRedis => ask_resp(address, "RANGES").map(drop),
        }
    }

    pub(super) fn put(self, address: SocketAddr, key: &str, value: &str) -> Result {
        match self {
            Self::RangeKv => ask_line::<Reply>(address, &format!("put {key} {value}")).map(drop),
            Self::RangeRedis => ask_resp(address, &format!("SET {key} {value}")).map(drop),
        }
    }

    pub(super) fn get(self, address: SocketAddr, key: &str) -> Result<Option<String>> {
        match self {
            Self::RangeKv => match ask_line(address, &format!("get {key}"))? {
                Reply::Value(value) => Ok(value),
                other => unexpected(other),
            },
            Self::RangeRedis => match ask_resp(address, &format!("GET {key}"))? {
                RespReply::Bulk(value) => Ok(value.map(String::from_utf8).transpose()?),
                other => unexpected(other),
            },
        }
    }

    /// Returns whether the key existed. Only a server that [merges](Self::merges) has this request.
    pub(super) fn delete(self, address: SocketAddr, key: &str) -> Result<bool> {
        match ask_resp(address, &format!("DEL {key}"))? {
            RespReply::Integer(count) => Ok(count > 0),
            other => unexpected(other),
        }
    }

    /// The groups of the ranges whose first key begins with `prefix`. Only a server that merges has this request.
    pub(super) fn groups_from(self, address: SocketAddr, prefix: &str) -> Result<BTreeSet<u64>> {
        let (reply, mut groups) = (ask_resp(address, "RANGES")?, BTreeSet::new());
        let RespReply::Array(ranges) = &reply else { return unexpected(reply) };
        for range in ranges {
            let RespReply::Simple(text) = range else { return unexpected(range) };
            if let Some((group, _)) = text.split_once(&format!(" \"{prefix}")) {
                groups.insert(group.parse()?);
            }
        }
        Ok(groups)
    }

    /// The numbers of keys and of ranges.
    pub(super) fn count(self, address: SocketAddr) -> Result<(u64, u64)> {
        if self == Self::RangeRedis {
            return match (ask_resp(address, "DBSIZE")?, ask_resp(address, "RANGES")?) {
                (RespReply::Integer(keys), RespReply::Array(ranges)) => Ok((keys.try_into()?, ranges.len() as u64)),
                other => unexpected(other),
            };
        }
        // This precedes every key of the run.
        let (mut from, mut keys, mut ranges) = ("a".to_owned(), 0, 0);
        while from != END {
            (from, keys, ranges) = match ask_line(address, &format!("count {from}"))? {
                Reply::Count(count, end) => (end, keys + count, ranges + 1),
                other => return unexpected(other),
            };
        }
        Ok((keys, ranges))
    }

    /// The host's group and replica IDs.
    pub(super) fn replicas(self, address: SocketAddr) -> Result<Vec<(u64, u64)>> {
        if self == Self::RangeKv {
            return ask_line(address, "replicas");
        }
        let parse = |reply: &RespReply| {
            let RespReply::Simple(text) = reply else { return unexpected(reply) };
            let (group, replica) = text.split_once(' ').ok_or("a replica has no ID")?;
            Ok((group.parse()?, replica.parse()?))
        };
        match ask_resp(address, "REPLICAS")? {
            RespReply::Array(replicas) => replicas.iter().map(parse).collect(),
            other => unexpected(other),
        }
    }

    /// Whether its ranges merge.
    pub(super) fn merges(self) -> bool {
        self == Self::RangeRedis
    }

    /// Merges the range of `key` into its left neighbour.
    pub(super) fn merge(self, address: SocketAddr, key: &str) -> Result {
        ask_resp(address, &format!("MERGE {key}")).map(drop)
    }

    pub(super) fn move_replica(self, address: SocketAddr, (group, replica): (u64, u64), to: u64) -> Result {
        match self {
            Self::RangeKv => ask_line::<Reply>(address, &format!("move {group} {replica} {to}")).map(drop),
            Self::RangeRedis => ask_resp(address, &format!("MOVEREPLICA {group} {replica} {to}")).map(drop),
        }
    }
}

fn ask_line<T: serde::de::DeserializeOwned>(address: SocketAddr, request: &str) -> Result<T> {
    let (mut stream, mut line) = (TcpStream::connect(address)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(format!("{request}\n").as_bytes())?;
    BufReader::new(stream).read_line(&mut line)?;
    serde_json::from_str(&line).map_err(|_| format!("{request:.40}: {line}").into())
}

fn ask_resp(address: SocketAddr, request: &str) -> Result<RespReply> {
    let words: Vec<_> = request.split(' ').map(str::as_bytes).collect();
    match Client::connect(address, TIMEOUT)?.ask(&words)? {
        RespReply::Error(error) => Err(format!("{request:.40}: {error}").into()),
        reply => Ok(reply),
    }
}

fn unexpected<T>(reply: impl std::fmt::Debug) -> Result<T> {
    Err(format!("unexpected reply: {reply:?}").into())
}
