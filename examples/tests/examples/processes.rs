//! A cluster of `sharded_kv` processes, and helpers for their replies.

use crate::cluster::{TIMEOUT, free_addresses, until};
use longboat_examples::client::{Client, Reply};
use std::collections::BTreeMap;
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use tempfile::TempDir;
use testkit::Process;

pub type Keys = BTreeMap<String, String>;

/// Hosts with two initial groups. The hosts after the first `members` join by a seed.
pub struct Cluster {
    /// First, so that they are killed before their directory is deleted.
    hosts: BTreeMap<u64, (Process, SocketAddr)>,
    pub dir: TempDir,
    pub raft: BTreeMap<u64, SocketAddr>,
    members: u64,
    flags: &'static str,
}

impl Cluster {
    pub fn stopped(members: u64, flags: &'static str) -> Self {
        let (dir, raft) = (TempDir::new().unwrap(), free_addresses(members + 1));
        Self { dir, raft, members, flags, hosts: BTreeMap::new() }
    }

    pub fn start_members(members: u64, flags: &'static str) -> Self {
        let mut cluster = Self::stopped(members, flags);
        (1..=members).for_each(|id| cluster.start(id));
        cluster
    }

    /// Also waits for finalization, which increments need as splits do.
    pub fn new(members: u64, flags: &'static str) -> Self {
        let cluster = Self::start_members(members, flags);
        for id in 1..=members {
            until("finalization", || cluster.ask(id, "INCRBY probe 0"), |reply| *reply == Reply::Integer(0));
        }
        cluster.done(1, "DEL probe");
        cluster
    }

    /// The flags of a host that has the hosts up to `last` as static peers.
    pub fn flags(&self, id: u64, last: u64) -> String {
        let peers: Vec<_> = self.raft.range(..=last).map(|(id, address)| format!("{id}={address}")).collect();
        format!("{} --peers {}", common_flags(id), peers.join(","))
    }

    pub fn command(&self, id: u64, flags: &str) -> Command {
        self.sharded_kv(&match id <= self.members {
            true => format!("{} --gossip --groups 2 {flags}", self.flags(id, self.members)),
            false => format!("{} --listen {} --join {}", common_flags(id), self.raft[&id], self.raft[&1]),
        })
    }

    pub fn sharded_kv(&self, flags: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_sharded_kv"));
        command.current_dir(self.dir.path()).args(["--resp", "127.0.0.1:0", "--die-with-parent"]);
        command.args(flags.split_whitespace());
        command
    }

    /// A `longboat` command in the cluster's directory.
    pub fn longboat(&self, arguments: &str) -> Command {
        let mut command = Command::new(Path::new(env!("CARGO_BIN_EXE_sharded_kv")).with_file_name("longboat"));
        command.args(arguments.split(' ')).current_dir(self.dir.path());
        command
    }

    /// Runs a `longboat` command, which must succeed.
    pub fn run(&self, arguments: &str) {
        let output = self.longboat(arguments).output().unwrap();
        assert!(output.status.success(), "{arguments}: {}", String::from_utf8_lossy(&output.stderr));
    }

    pub fn start(&mut self, id: u64) {
        let line = self.spawn(id, self.command(id, self.flags));
        assert!(line.contains("serves 2 groups"), "{line}");
    }

    /// Starts a host with flags of the caller's choice, and returns the line that it prints.
    pub fn start_with(&mut self, id: u64, flags: &str) -> String {
        self.spawn(id, self.sharded_kv(flags))
    }

    fn spawn(&mut self, id: u64, mut command: Command) -> String {
        let mut child = Process::spawn(command.stdout(Stdio::piped()));
        let line = child.read_line().expect("it starts");
        self.hosts.insert(id, (child, line.rsplit(' ').next().unwrap().parse().unwrap()));
        line
    }

    /// Checks that a host with these flags exits with this error, and acknowledges no write before.
    pub fn assert_refused(&self, flags: &str, expected: &str) {
        let log = self.dir.path().join("refused.log");
        let mut command = self.sharded_kv(flags);
        let mut child = Process::spawn(command.stdout(Stdio::piped()).stderr(File::create(&log).unwrap()));
        let address = child.read_line().map(|line| line.rsplit(' ').next().unwrap().parse().unwrap());
        let write_and_poll = || {
            let client = address.and_then(|address| Client::connect(address, TIMEOUT).ok());
            let reply = client.and_then(|mut client| client.ask(&[b"SET", b"bar", b"guessed"]).ok());
            assert!(matches!(reply, None | Some(Reply::Error(_))), "{flags}: {reply:?}");
            child.0.try_wait().unwrap()
        };
        let status = until("the host to exit", write_and_poll, Option::is_some).unwrap();
        let said = std::fs::read_to_string(log).unwrap();
        assert!(!status.success() && said.contains(expected), "{flags}: {said}");
        assert!(!said.contains('\x1b'), "a log file has colour codes: {said}");
    }

    pub fn kill(&mut self, id: u64) {
        self.hosts.remove(&id).unwrap();
    }

    pub fn kill_all(&mut self) {
        self.hosts.clear();
    }

    pub fn connect(&self, id: u64) -> Client {
        Client::connect(self.hosts[&id].1, 2 * TIMEOUT).unwrap()
    }

    pub fn ask(&self, id: u64, command: &str) -> Reply {
        pipeline(&mut self.connect(id), &[command.to_owned()]).remove(0)
    }

    /// Repeats an idempotent command until it has a result or a permanent error.
    pub fn done(&self, id: u64, command: &str) -> Reply {
        let what = &command[..command.len().min(60)];
        until(what, || self.ask(id, command), |reply| !is_error(reply, "TRYAGAIN") && !is_error(reply, "UNKNOWN"))
    }

    /// Waits until a command fails with `TRYAGAIN` and this cause. It must never succeed, but on a busy machine it may
    /// first be postponed for another cause, or run out of time and answer `UNKNOWN`.
    pub fn assert_postponed(&self, id: u64, command: &str, cause: &str) {
        let is_postponed = |reply: &Reply| {
            assert!(is_error(reply, "TRYAGAIN") || is_error(reply, "UNKNOWN"), "{command}: {reply:?}");
            is_error(reply, "TRYAGAIN") && format!("{reply:?}").contains(cause)
        };
        until(command, || self.ask(id, command), is_postponed);
    }

    /// The slot map as "first last group state" lines.
    pub fn slots(&self, id: u64) -> Vec<String> {
        items(self.done(id, "LONGBOAT SLOTS")).into_iter().map(|range| words(range).join(" ")).collect()
    }

    /// Writes 200 keys with values of at least this size.
    pub fn fill(&self, id: u64, bytes: usize) -> Keys {
        let keys: Keys = (0..200).map(|n| (format!("key{n}"), format!("{n:0bytes$}"))).collect();
        let pairs: String = keys.iter().map(|(key, value)| format!(" {key} {value}")).collect();
        assert_eq!(self.done(id, &format!("MSET{pairs}")), Reply::Simple("OK".into()));
        keys
    }

    pub fn assert_has(&self, id: u64, keys: &Keys) {
        let names: Vec<_> = keys.keys().map(String::as_str).collect();
        let values = words(self.done(id, &format!("MGET {}", names.join(" "))));
        assert!(values.iter().eq(keys.values()), "host {id} has other values");
        assert_eq!(self.done(id, "DBSIZE"), Reply::Integer(keys.len() as i64), "host {id}");
    }
}

fn common_flags(id: u64) -> String {
    format!(
        "--host-id {id} --data {id} --insecure --snapshot-entries 200 --compaction-overhead 20 --election-timeout 1000"
    )
}

pub fn send(client: &mut Client, commands: &[String]) {
    let mut bytes = Vec::new();
    for command in commands {
        Client::write_command(&mut bytes, &command.split(' ').map(str::as_bytes).collect::<Vec<_>>());
    }
    client.send(&bytes).unwrap();
}

pub fn pipeline(client: &mut Client, commands: &[String]) -> Vec<Reply> {
    send(client, commands);
    commands.iter().map(|_| client.reply().unwrap()).collect()
}

pub fn is_error(reply: &Reply, kind: &str) -> bool {
    matches!(reply, Reply::Error(error) if error.starts_with(kind))
}

pub fn items(reply: Reply) -> Vec<Reply> {
    let Reply::Array(items) = reply else { panic!("{reply:?} is not an array") };
    items
}

pub fn word(reply: Reply) -> String {
    match reply {
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => String::from_utf8(bytes.unwrap_or_default()).unwrap(),
        other => panic!("{other:?} is not a number or a string"),
    }
}

pub fn words(reply: Reply) -> Vec<String> {
    items(reply).into_iter().map(word).collect()
}
