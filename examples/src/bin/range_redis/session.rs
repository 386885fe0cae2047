//! The state of one connection, and which of its commands may run at the same time.
//!
//! Invariants:
//! - A command starts only after each earlier command of the connection that may have the same key has ended.
//! - If the server has a password, only `AUTH`, `HELLO` and `QUIT` run before the client has sent it.

use crate::commands::{Store, VALUE_REPLY_BYTES, error_reply, is};
use crate::memory::{Account, Buffer};
use crate::parser::Request;
use crate::password::Password;
use bytes::Bytes;
use longboat_examples::resp::{self, Protocol};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;

/// The commands whose first argument is their only key, unless they take several.
const WITH_ONE_KEY: [&str; 7] = ["GET", "SET", "SETNX", "INCR", "DECR", "INCRBY", "DECRBY"];
const WITH_KEYS: [&str; 3] = ["DEL", "EXISTS", "MGET"];
/// The commands that read the values of their keys.
const READS: [&str; 3] = ["GET", "EXISTS", "MGET"];
/// The reads that start together are expected to return this much, so that a slow client holds little.
const READ_AHEAD_BYTES: usize = 3 << 20;
pub(crate) const NOT_AUTHENTICATED: &[u8] = b"-NOAUTH Authentication required.\r\n";
/// These are the words of Redis, which ioredis recognizes. After any other error, it reconnects forever.
const NO_PASSWORD: &str = "ERR AUTH <password> called without any password configured for the default user";

pub(crate) struct Reply {
    pub(crate) bytes: Vec<u8>,
    /// The memory of a read that has run ahead. Other replies are small, or count in the connection's account.
    account: Option<Account>,
}

/// A command that starts together with others.
struct Started {
    command: Vec<Bytes>,
    account: Option<Account>,
    sender: oneshot::Sender<Reply>,
}

pub(crate) struct Session {
    store: &'static Store,
    password: Option<&'static Password>,
    is_authenticated: bool,
    protocol: Protocol,
    /// Clients send a transaction without waiting for the reply to `MULTI`, so each of its commands must be refused.
    is_in_transaction: bool,
    pub(crate) has_quit: bool,
    /// The requests that have not started.
    pub(crate) waiting: VecDeque<Request>,
    /// How long the input of the latest requests has waited for memory.
    pub(crate) waited: Duration,
    /// The replies to the commands that have started together, in their order.
    running: VecDeque<oneshot::Receiver<Reply>>,
    /// The size of the last reply to a read.
    read_bytes: usize,
}

impl Session {
    pub(crate) fn new(store: &'static Store, password: Option<&'static Password>) -> Self {
        Self {
            store,
            password,
            is_authenticated: password.is_none(),
            protocol: Protocol::Two,
            is_in_transaction: false,
            has_quit: false,
            waiting: VecDeque::new(),
            waited: Duration::ZERO,
            running: VecDeque::new(),
            read_bytes: VALUE_REPLY_BYTES,
        }
    }

    pub(crate) fn is_authenticated(&self) -> bool {
        self.is_authenticated
    }

    /// Returns the next reply, or `None` if all requests are answered or the client has quit.
    pub(crate) async fn next_reply(&mut self, account: &mut Account) -> Option<Reply> {
        if self.has_quit {
            return None;
        }
        // A command that is alone needs no task.
        if self.running.is_empty() && self.waiting.len() > 1 && self.is_authenticated && !self.is_in_transaction {
            self.start_together();
        }
        if let Some(reply) = self.running.pop_front() {
            let reply = reply.await.expect("the task answers each command while this receiver exists");
            if reply.account.is_some() {
                self.read_bytes = reply.bytes.len();
            }
            return Some(reply);
        }
        let request = self.waiting.pop_front()?;
        let bytes = match &request {
            Ok(command) => self.execute(command, account).await,
            Err(problem) => error_reply(&problem.as_str().into()),
        };
        if request.is_ok_and(|command| is_any(&command, &READS)) {
            self.read_bytes = bytes.len();
        }
        account.settle(Buffer::Reply, bytes.len());
        Some(Reply { bytes, account: None })
    }

    /// Starts the waiting commands, up to the first that has not exactly one key, or no memory. Each key gets a task.
    fn start_together(&mut self) {
        let mut by_key = BTreeMap::<Bytes, Vec<_>>::new();
        let mut reads = 0..READ_AHEAD_BYTES / self.read_bytes;
        while let Some(Ok(command)) = self.waiting.front()
            && has_one_key(command)
        {
            let is_read = is_any(command, &READS);
            let account = if is_read { reads.next().and_then(|_| Account::ahead(VALUE_REPLY_BYTES)) } else { None };
            if is_read && account.is_none() {
                break;
            }
            let Some(Ok(command)) = self.waiting.pop_front() else { unreachable!("it was just seen") };
            let (sender, reply) = oneshot::channel();
            by_key.entry(command[1].clone()).or_default().push(Started { command, account, sender });
            self.running.push_back(reply);
        }
        for commands in by_key.into_values() {
            tokio::spawn(run_in_turn(self.store, self.protocol, self.waited, commands));
        }
    }

    async fn execute(&mut self, command: &[Bytes], account: &mut Account) -> Vec<u8> {
        let name = command[0].to_ascii_uppercase();
        let arguments: Vec<&[u8]> = command[1..].iter().map(Bytes::as_ref).collect();
        let mut reply = Vec::new();
        let out = &mut reply;
        match (&name[..], &arguments[..]) {
            (b"QUIT", _) => {
                self.has_quit = true;
                resp::write_simple(out, "OK");
            }
            _ if !self.is_authenticated && name != b"AUTH" && name != b"HELLO" => out.extend(NOT_AUTHENTICATED),
            (b"MULTI", _) | (b"DISCARD", []) => {
                self.is_in_transaction = name == b"MULTI";
                resp::write_simple(out, "OK");
            }
            (b"EXEC", []) if self.is_in_transaction => {
                self.is_in_transaction = false;
                resp::write_error(out, "EXECABORT transactions are not supported; nothing was applied");
            }
            _ if self.is_in_transaction => {
                resp::write_error(out, "ERR transactions are not supported; use a plain pipeline");
            }
            (b"AUTH", [_]) if self.password.is_none() => resp::write_error(out, NO_PASSWORD),
            (b"AUTH", &[password]) => write_outcome(out, self.log_in(b"default", password)),
            (b"AUTH", &[user, password]) => write_outcome(out, self.log_in(user, password)),
            (b"AUTH", _) => resp::write_error(out, "ERR wrong number of arguments for AUTH"),
            (b"HELLO", arguments) => match self.hello(arguments) {
                Ok(()) if self.is_authenticated => out.extend(self.protocol.hello()),
                Ok(()) => out.extend(NOT_AUTHENTICATED),
                Err(error) => resp::write_error(out, error),
            },
            (b"CLIENT", [verb, ..]) if is(verb, "SETINFO") || is(verb, "SETNAME") => resp::write_simple(out, "OK"),
            (b"INFO", sections) => resp::write_bulk(out, Some(info(sections).as_bytes())),
            (b"SELECT", [b"0"]) => resp::write_simple(out, "OK"),
            (b"PING", []) => resp::write_simple(out, "PONG"),
            (b"PING" | b"ECHO", &[text]) => resp::write_bulk(out, Some(text)),
            _ => return self.store.reply(command, self.protocol, account, self.waited).await,
        }
        reply
    }

    /// As in Redis, a server without a password admits the user `default` with any password.
    fn log_in(&mut self, user: &[u8], password: &[u8]) -> Result<(), &'static str> {
        if !self.password.map_or(user == b"default", |expected| expected.admits(user, password)) {
            return Err("WRONGPASS invalid username-password pair");
        }
        self.is_authenticated = true;
        Ok(())
    }

    /// Handles `HELLO [VERSION [AUTH USER PASSWORD] [SETNAME NAME]]`.
    fn hello(&mut self, arguments: &[&[u8]]) -> Result<(), &'static str> {
        let (protocol, mut options) = match arguments {
            [] => (self.protocol, arguments),
            [b"2", options @ ..] => (Protocol::Two, options),
            [b"3", options @ ..] => (Protocol::Three, options),
            _ => return Err("NOPROTO unsupported protocol version"),
        };
        loop {
            options = match options {
                [] => break,
                [option, user, password, rest @ ..] if is(option, "AUTH") => {
                    self.log_in(user, password).map(|()| rest)?
                }
                [option, _, rest @ ..] if is(option, "SETNAME") => rest,
                _ => return Err("ERR syntax error in the options of HELLO"),
            };
        }
        if self.is_authenticated {
            self.protocol = protocol;
        }
        Ok(())
    }
}

/// The text of `INFO [SECTION...]`, which ioredis needs before it sends any command. It has no `redis_version`, from
/// which clients would conclude that the server has all commands of that version.
fn info(wanted: &[&[u8]]) -> String {
    let server =
        concat!("server_name:longboat\r\nlongboat_version:", env!("CARGO_PKG_VERSION"), "\r\nredis_mode:standalone");
    let sections = [
        ("Server", server),
        ("Persistence", "loading:0"),
        ("Replication", "role:master"),
        ("Cluster", "cluster_enabled:0"),
    ];
    let wants = |name: &str| wanted.iter().any(|word| is(word, name));
    let wants_all = wanted.is_empty() || ["default", "all", "everything"].into_iter().any(wants);
    let sections = sections.into_iter().filter(|(name, _)| wants_all || wants(name));
    Vec::from_iter(sections.map(|(name, fields)| format!("# {name}\r\n{fields}\r\n"))).join("\r\n")
}

fn write_outcome(out: &mut Vec<u8>, outcome: Result<(), &str>) {
    match outcome {
        Ok(()) => resp::write_simple(out, "OK"),
        Err(error) => resp::write_error(out, error),
    }
}

/// Runs the commands of one key, until the connection closes.
async fn run_in_turn(store: &Store, protocol: Protocol, waited: Duration, started: Vec<Started>) {
    let (commands, rest): (Vec<_>, Vec<_>) =
        started.into_iter().map(|it| (it.command, (it.account, it.sender))).unzip();
    let mut rest = rest.into_iter();
    for equal in commands.chunk_by(PartialEq::eq) {
        let mut replies = store.add_repeatedly(&equal[0], equal.len(), waited).await.into_iter().flatten();
        for (command, (mut account, sender)) in equal.iter().zip(&mut rest) {
            let bytes = match replies.next() {
                Some(bytes) => bytes,
                None => store.reply(command, protocol, account.as_mut().unwrap_or(&mut Account::new()), waited).await,
            };
            account.iter_mut().for_each(|account| account.settle(Buffer::Reply, bytes.len()));
            if sender.send(Reply { bytes, account }).is_err() {
                return;
            }
        }
    }
}

fn has_one_key(command: &[Bytes]) -> bool {
    command.len() >= 2 && is_any(command, &WITH_ONE_KEY) || command.len() == 2 && is_any(command, &WITH_KEYS)
}

fn is_any(command: &[Bytes], names: &[&str]) -> bool {
    names.iter().any(|name| is(&command[0], name))
}
