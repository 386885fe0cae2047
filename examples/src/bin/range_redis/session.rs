//! The state of one connection, and which of its commands may run at the same time.
//!
//! Invariants:
//! - A command starts only after each earlier command of the connection that may have the same key has ended.
//! - If the server has a password, only `AUTH`, `HELLO` and `QUIT` run before the client has sent it.

use crate::Error;
use crate::commands::table::{Command, Reads, wrong_arguments};
use crate::commands::{Store, VALUE_REPLY_BYTES, error_reply, is, shown};
use crate::memory::{Account, Buffer};
use crate::multi::Multi;
use crate::parser::Request;
use crate::password::Password;
use bytes::Bytes;
use longboat_examples::resp::{self, Protocol};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use tokio::sync::oneshot;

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
    multi: Multi,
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
            multi: Multi::default(),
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
        if self.running.is_empty() && self.waiting.len() > 1 && self.is_authenticated && !self.multi.is_open() {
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
            Err(problem) => self.refuse_unread(problem),
        };
        if request.is_ok_and(|command| parse(&command).is_some_and(|command| command.reads == Reads::Values)) {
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
            && let Some(access) = parse(command).filter(Command::is_independent).map(|command| command.reads)
        {
            let is_read = access == Reads::Values;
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
            (b"MULTI" | b"EXEC" | b"DISCARD" | b"WATCH", _) => {
                let reply = self.control_transaction(&name, &arguments, account).await;
                return reply.unwrap_or_else(|error| error_reply(&error));
            }
            _ if self.multi.is_open() => match self.queue(command, &name, &arguments) {
                Ok(()) => resp::write_simple(out, "QUEUED"),
                Err(error) => {
                    self.multi.has_refused_command = true;
                    return error_reply(&error);
                }
            },
            (b"UNWATCH", []) => {
                self.multi = Multi::default();
                resp::write_simple(out, "OK");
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
            _ => match constant_reply(&name, &arguments) {
                Some(reply) => return reply,
                None => return self.store.reply(command, self.protocol, account, self.waited).await,
            },
        }
        reply
    }

    async fn control_transaction(
        &mut self,
        name: &[u8],
        arguments: &[&[u8]],
        account: &mut Account,
    ) -> Result<Vec<u8>, Error> {
        let deadline = self.store.deadline(self.waited);
        let is_open = self.multi.is_open();
        match (name, arguments) {
            (b"MULTI", []) if is_open => return Err("MULTI calls can not be nested".into()),
            (b"MULTI", []) => self.multi.queue = Some(Vec::new()),
            (b"EXEC" | b"DISCARD", []) if !is_open => return Err(format!("{} without MULTI", shown(name)).into()),
            (b"DISCARD", []) => self.multi = Multi::default(),
            (b"EXEC", _) => {
                let multi = std::mem::take(&mut self.multi);
                if !arguments.is_empty() {
                    let problem = wrong_arguments("EXEC");
                    return Ok(format!("-EXECABORT Transaction discarded because of: {problem}\r\n").into_bytes());
                }
                if multi.has_refused_command {
                    return Ok(b"-EXECABORT Transaction discarded because of previous errors.\r\n".to_vec());
                }
                let null: &[u8] = if self.protocol == Protocol::Two { b"*-1\r\n" } else { b"_\r\n" };
                let replies = self.store.exec(&multi, self.protocol, account, deadline).await?;
                return Ok(replies.unwrap_or_else(|| null.to_vec()));
            }
            (b"WATCH", [_, ..]) if is_open => return Err("WATCH inside MULTI is not allowed".into()),
            (b"WATCH", keys @ [_, ..]) => {
                let versions = self.store.versions(keys, account, deadline).await;
                let watched = versions.and_then(|versions| self.multi.watch(keys, versions));
                watched.inspect_err(|_| self.multi.has_failed_watch = true)?;
            }
            _ => {
                self.multi.has_refused_command |= is_open;
                return Err(wrong_arguments(&shown(name)).into());
            }
        }
        Ok(b"+OK\r\n".to_vec())
    }

    fn queue(&mut self, command: &[Bytes], name: &[u8], arguments: &[&[u8]]) -> Result<(), Error> {
        if let Some(reply) = constant_reply(name, arguments) {
            return self.multi.queue_reply(reply);
        }
        let unknown = || format!("unknown command '{}', or not allowed inside a transaction", shown(&command[0]));
        Command::parse(command).ok_or_else(unknown)??;
        self.multi.queue_command(command)
    }

    /// Answers a command that the parser has skipped.
    fn refuse_unread(&mut self, problem: &str) -> Vec<u8> {
        self.multi.has_refused_command |= self.multi.is_open();
        error_reply(&problem.into())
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

/// Answers the commands that need neither the key space nor the state of the connection.
fn constant_reply(name: &[u8], arguments: &[&[u8]]) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    let out = &mut reply;
    match (name, arguments) {
        (b"CLIENT", [verb, ..]) if is(verb, "SETINFO") || is(verb, "SETNAME") => resp::write_simple(out, "OK"),
        (b"INFO", sections) => resp::write_bulk(out, Some(info(sections).as_bytes())),
        (b"SELECT", [b"0"]) => resp::write_simple(out, "OK"),
        (b"PING", []) => resp::write_simple(out, "PONG"),
        (b"PING" | b"ECHO", &[text]) => resp::write_bulk(out, Some(text)),
        _ => return None,
    }
    Some(reply)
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

fn parse(words: &[Bytes]) -> Option<Command<'_>> {
    Command::parse(words)?.ok()
}
