//! A cluster of `test_host` processes.

use longboat_drivers::client::{Client, Reply};
use longboat_drivers::programs::host_table;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;
use testkit::process::{Servers, free_addresses, retry};
use testkit::{TIMEOUT, temp_dir};

pub const GROUPS: u64 = 4;

pub type Keys = BTreeMap<String, String>;

/// Hosts with IDs from 1, which all know each other. Each host's data directory is named after the host's ID.
pub struct Cluster {
    /// Declared first, so that the hosts are killed before their directory is deleted.
    servers: Servers,
    dir: TempDir,
    raft: BTreeMap<u64, SocketAddr>,
    pub resp: BTreeMap<u64, SocketAddr>,
    /// Further flags of the hosts that start from now on.
    pub flags: String,
}

/// The command-line tool, which is built beside the examples.
pub fn longboat(dir: &Path, arguments: &str) -> Output {
    let program = Path::new(env!("CARGO_BIN_EXE_test_host")).with_file_name("longboat");
    Command::new(program).args(arguments.split(' ')).current_dir(dir).output().unwrap()
}

impl Cluster {
    pub fn stopped(hosts: usize, flags: &str) -> Self {
        let addresses = || (1..).zip(free_addresses(hosts).unwrap()).collect();
        let flags = flags.to_owned();
        let cluster =
            Self { servers: Servers::default(), dir: temp_dir(), raft: addresses(), resp: addresses(), flags };
        cluster.raft.keys().for_each(|id| cluster.configure(*id, ""));
        cluster
    }

    pub fn new(hosts: usize, flags: &str) -> Self {
        let mut cluster = Self::stopped(hosts, flags);
        cluster.start_all();
        cluster
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Writes a host's configuration file, with further tables.
    pub fn configure(&self, id: u64, tables: &str) {
        let host = host_table(id, Path::new(&id.to_string()), self.raft[&id], self.raft.clone());
        let group = "[group]\nsnapshot_entries = 100\ncompaction_overhead = 10\n";
        std::fs::write(self.path(&format!("{id}.toml")), format!("{host}{group}{tables}")).unwrap();
    }

    pub fn start(&mut self, id: u64) {
        let flags = format!("--config {id}.toml --listen {} --groups {GROUPS} {}", self.resp[&id], self.flags);
        let mut command = Command::new(env!("CARGO_BIN_EXE_test_host"));
        self.servers.start(id, command.args(flags.split_whitespace()).current_dir(&self.dir), None).unwrap();
        self.done(id, "PING");
    }

    pub fn start_all(&mut self) {
        (1..=self.raft.len() as u64).for_each(|id| self.start(id));
    }

    pub fn kill(&mut self, id: u64) {
        self.servers.kill([id]);
    }

    pub fn terminate(&mut self, id: u64) {
        assert!(self.servers.terminate(id).unwrap().success());
    }

    pub fn kill_all(&mut self) {
        self.servers.kill(self.raft.keys().copied());
    }

    pub fn wipe(&mut self, id: u64) {
        self.kill(id);
        std::fs::remove_dir_all(self.path(&id.to_string())).unwrap();
    }

    /// Repeats a `longboat` command until it succeeds, and returns its output.
    #[track_caller]
    pub fn run(&self, arguments: &str) -> String {
        let attempt = || match longboat(self.dir.path(), arguments) {
            output if output.status.success() => Ok(String::from_utf8(output.stdout)?),
            output => Err(format!("{output:?}").into()),
        };
        retry(arguments, attempt).unwrap()
    }

    /// Sends a command once. An error reply or a broken connection is returned as an error text.
    pub fn ask(&self, id: u64, command: &str) -> Result<Reply, String> {
        let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        match Client::connect(self.resp[&id], TIMEOUT).and_then(|mut client| client.ask(&words)) {
            Ok(Reply::Error(error)) => Err(error),
            reply => reply.map_err(|error| error.to_string()),
        }
    }

    /// Repeats an idempotent command until it succeeds.
    #[track_caller]
    pub fn done(&self, id: u64, command: &str) -> Reply {
        retry(&format!("{command:.60}"), || Ok(self.ask(id, command)?)).unwrap()
    }

    /// Repeats a command until its reply or its error contains `text`.
    #[track_caller]
    pub fn expect(&self, id: u64, command: &str, text: &str) {
        let attempt = || match self.ask(id, command).map_or_else(|error| error, to_text) {
            reply if reply.contains(text) => Ok(()),
            reply => Err(reply.into()),
        };
        retry(&format!("{text:?} from {command}"), attempt).unwrap();
    }

    /// Sets 200 keys to values that start with `prefix`.
    pub fn fill(&self, id: u64, prefix: &str) -> Keys {
        let keys: Keys = (0..200).map(|n| (format!("key{n}"), format!("{prefix}{n}"))).collect();
        keys.iter().for_each(|(key, value)| drop(self.done(id, &format!("SET {key} {value}"))));
        keys
    }

    /// Checks that the cluster has exactly these keys.
    #[track_caller]
    pub fn assert_has(&self, id: u64, keys: &Keys) {
        let names: Vec<_> = keys.keys().map(String::as_str).collect();
        let values = keys.values().map(|value| Reply::Bulk(Some(value.clone().into()))).collect();
        assert_eq!(self.done(id, &format!("MGET {}", names.join(" "))), Reply::Array(values), "host {id}");
        assert_eq!(self.done(id, "DBSIZE"), Reply::Integer(keys.len() as i64), "host {id}");
    }
}

/// The items of an array are on separate lines.
pub fn to_text(reply: Reply) -> String {
    match reply {
        Reply::Simple(text) | Reply::Error(text) => text,
        Reply::Integer(number) => number.to_string(),
        Reply::Bulk(bytes) => String::from_utf8(bytes.unwrap_or_default()).unwrap(),
        Reply::Array(items) => items.into_iter().map(|item| to_text(item) + "\n").collect(),
    }
}
