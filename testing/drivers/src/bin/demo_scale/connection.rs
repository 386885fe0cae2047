//! A RESP connection that fails over between hosts, and accessors for replies.

use longboat_drivers::client::{Client, Reply};
use longboat_drivers::{Result, retry};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::time::Duration;

/// The reply timeout. It exceeds the server's command timeout.
const REPLY_WITHIN: Duration = Duration::from_secs(30);

/// Why a request has no final reply.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The request had no effect.
    Refused(String),
    /// The request may have taken effect.
    Unknown(String),
}

impl std::fmt::Display for Failure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Refused(reason) | Self::Unknown(reason)) = self;
        f.write_str(reason)
    }
}

impl std::error::Error for Failure {}

/// A connection to one of several hosts.
pub(crate) struct Connection {
    /// The current host comes first.
    addresses: Vec<SocketAddr>,
    client: Option<Client>,
}

impl Connection {
    pub(crate) fn new(addresses: &[SocketAddr]) -> Self {
        Self { addresses: addresses.to_vec(), client: None }
    }

    /// Sends later requests to the next host.
    pub(crate) fn switch_host(&mut self) {
        self.addresses.rotate_left(1);
        self.client = None;
    }

    /// Sends a space-separated command once, and switches hosts if it fails.
    pub(crate) fn ask(&mut self, command: &str) -> std::result::Result<Reply, Failure> {
        self.exchange(command).inspect_err(|_| self.switch_host())
    }

    fn exchange(&mut self, command: &str) -> std::result::Result<Reply, Failure> {
        let connect = || Client::connect(self.addresses[0], REPLY_WITHIN);
        let client =
            self.client.take().map_or_else(connect, Ok).map_err(|error| Failure::Refused(error.to_string()))?;
        let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        let reply = self.client.insert(client).ask(&words);
        match reply.map_err(|error| Failure::Unknown(error.to_string()))? {
            Reply::Error(error) if error.starts_with("TRYAGAIN") => Err(Failure::Refused(error)),
            Reply::Error(error) if error.starts_with("UNKNOWN") => Err(Failure::Unknown(error)),
            reply => Ok(reply),
        }
    }

    /// Repeats an idempotent command until it has a final reply, which must not be an error.
    pub(crate) fn call(&mut self, command: &str) -> Result<Reply> {
        let name = format!("`{command:.60}`");
        match retry(&name, || Ok(self.ask(command)?))? {
            Reply::Error(error) => Err(format!("{name} failed: {error}").into()),
            reply => Ok(reply),
        }
    }

    /// Reads keys. A missing key is `None`.
    pub(crate) fn get(&mut self, keys: &[&str]) -> Result<Vec<Option<String>>> {
        let reply = self.call(&format!("MGET {}", keys.join(" ")))?;
        let value = |reply: &Reply| match reply {
            Reply::Bulk(None) => Ok(None),
            value => Ok(Some(text(value)?.to_owned())),
        };
        match array(&reply)? {
            values if values.len() == keys.len() => values.iter().map(value).collect(),
            _ => unexpected(&reply),
        }
    }
}

/// Sends idempotent commands from the end of a queue, trying the first address first.
pub(crate) fn send_each(commands: &Mutex<Vec<String>>, addresses: &[SocketAddr]) -> Result {
    // A closure, so that the lock is released before the loop's body.
    let pop = || commands.lock().pop();
    let mut connection = Connection::new(addresses);
    while let Some(command) = pop() {
        while connection.addresses[0] != addresses[0] {
            connection.switch_host();
        }
        connection.call(&command)?;
    }
    Ok(())
}

pub(crate) fn integer(reply: &Reply) -> Result<u64> {
    let Reply::Integer(number) = reply else { return unexpected(reply) };
    Ok(u64::try_from(*number)?)
}

fn text(reply: &Reply) -> Result<&str> {
    let Reply::Bulk(Some(bytes)) = reply else { return unexpected(reply) };
    Ok(std::str::from_utf8(bytes)?)
}

fn array(reply: &Reply) -> Result<&[Reply]> {
    let Reply::Array(items) = reply else { return unexpected(reply) };
    Ok(items)
}

fn unexpected<T>(reply: &Reply) -> Result<T> {
    Err(format!("unexpected reply: {reply:?}").into())
}
