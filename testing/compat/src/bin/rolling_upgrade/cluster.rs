//! Three processes that are started and stopped one by one, each with the program of either build.

use crate::{HOSTS, RELEASED_LEVEL};
use longboat_drivers::client::{Client, Reply};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use tempfile::TempDir;
use testkit::process::{DEADLINE, Result, Servers, free_addresses, retry};

/// Empty stores in `level-L/host-N`, as a release of feature level L creates them. A cluster of 0.1.4 on these stores
/// stays at that level until it is finalized.
const OLDER_STORES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/servers/unfinalized.tar.gz");
/// Enough keys to put some in every group.
const KEYS: usize = 40;

/// A directory with programs.
pub(crate) struct Build {
    pub(crate) name: &'static str,
    pub(crate) dir: PathBuf,
}

impl Build {
    pub(crate) fn new(name: &'static str, dir: &str) -> Result<Self> {
        Ok(Self { name, dir: std::path::absolute(dir)? })
    }
}

pub(crate) struct Builds {
    pub(crate) old: Build,
    pub(crate) new: Build,
}

impl Builds {
    /// The host that each step of an upgrade restarts, with its build. The third step is a rollback.
    pub(crate) fn steps(&self) -> [(usize, &Build); 5] {
        [(0, &self.new), (1, &self.new), (0, &self.old), (2, &self.new), (0, &self.new)]
    }
}

/// Hosts are numbered from 0 here, and their IDs from 1.
pub(crate) struct Cluster {
    pub(crate) processes: Servers<usize>,
    /// The program and its flags.
    command: Vec<&'static str>,
    /// Further tables for the configuration files of the hosts that start from now on.
    pub(crate) settings: String,
    raft: Vec<SocketAddr>,
    pub(crate) endpoints: Vec<SocketAddr>,
    pub(crate) resp: Vec<SocketAddr>,
    /// The value of every key of [`Cluster::write_and_read`].
    pub(crate) value: u64,
    pub(crate) dir: TempDir,
}

impl Cluster {
    /// A cluster of `test_host`, whose logs are short.
    pub(crate) fn of_test_hosts(level: u32, flags: &[&'static str]) -> Result<Self> {
        let mut cluster = Self::new(level, [&["test_host", "--groups", "4", "--members", "1,2,3"], flags].concat())?;
        cluster.settings += "[group]\nsnapshot_entries = 50\ncompaction_overhead = 20\n";
        Ok(cluster)
    }

    pub(crate) fn new(level: u32, command: Vec<&'static str>) -> Result<Self> {
        let dir = tempfile::tempdir()?;
        if level < RELEASED_LEVEL {
            let mut tar = Command::new("tar");
            tar.args(["-xzf", OLDER_STORES, "--strip-components=1", &format!("level-{level}")]).current_dir(&dir);
            tar.status()?.success().then_some(()).ok_or("cannot unpack the older stores")?;
        }
        Ok(Self {
            processes: Servers::default(),
            command,
            settings: String::new(),
            raft: free_addresses(HOSTS)?,
            endpoints: free_addresses(HOSTS)?,
            resp: free_addresses(HOSTS)?,
            value: 0,
            dir,
        })
    }

    pub(crate) fn data(&self, host: usize) -> PathBuf {
        self.dir.path().join(format!("host-{}", host + 1))
    }

    /// Writes the host's configuration file, and returns its path.
    pub(crate) fn configure(&self, host: usize) -> Result<PathBuf> {
        let id = host + 1;
        let mut config = format!("{}[admin]\nenabled = true\n", self.settings);
        config += &format!("[endpoint]\nlisten_address = '{}'\ninsecure = true\n", self.endpoints[host]);
        config += &format!("[host]\nhost_id = {id}\ndata_dir = 'host-{id}'\nlisten_address = '{}'\n", self.raft[host]);
        config += "[host.peers]\n";
        for (address, peer) in self.raft.iter().zip(1..).filter(|(_, peer)| *peer != id) {
            config += &format!("{peer} = '{address}'\n");
        }
        let file = self.dir.path().join(format!("host-{id}.toml"));
        std::fs::write(&file, config)?;
        Ok(file)
    }

    /// Kills the host if it runs, and starts it.
    pub(crate) fn start(&mut self, host: usize, build: &Build) -> Result {
        let file = self.configure(host)?;
        let mut command = Command::new(build.dir.join(self.command[0]));
        command.args(&self.command[1..]).args(["--listen", &self.resp[host].to_string(), "--config"]).arg(file);
        Ok(self.processes.start(host, command.current_dir(&self.dir).env("RUST_LOG", "error"), None)?)
    }

    pub(crate) fn start_all(&mut self, builds: &[&Build]) -> Result {
        builds.iter().enumerate().try_for_each(|(host, build)| self.start(host, build))
    }

    /// Runs a build's `longboat` at a host, and returns its output.
    pub(crate) fn longboat(&self, build: &Build, host: usize, arguments: &str) -> Result<String> {
        let mut command = Command::new(build.dir.join("longboat"));
        command.args(arguments.split(' ')).arg("--data-dir").arg(self.data(host));
        let output = command.current_dir(&self.dir).output()?;
        let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
        if !output.status.success() {
            return Err(format!("`longboat {arguments}` failed: {stdout}{stderr}").into());
        }
        Ok(stdout.into_owned())
    }

    /// Repeats a `longboat` command at the first host until it succeeds.
    pub(crate) fn administer(&self, build: &Build, arguments: &str) -> Result<String> {
        retry(arguments, || self.longboat(build, 0, arguments))
    }

    /// Waits until a `longboat` command at the first host prints `text`, whether or not it succeeds.
    pub(crate) fn expect_output(&self, build: &Build, arguments: &str, text: &str) -> Result {
        retry(&format!("\"{text}\" from `longboat {arguments}`"), || {
            let said = self.longboat(build, 0, arguments).unwrap_or_else(|error| error.to_string());
            if said.contains(text) { Ok(()) } else { Err(said.into()) }
        })
    }

    /// Repeats a command of space-separated words until it succeeds.
    pub(crate) fn send(&self, host: usize, command: &str) -> Result<Reply> {
        retry(command, || ask(self.resp[host], &Vec::from_iter(command.split(' '))))
    }

    pub(crate) fn write_and_read(&mut self, writer: usize, reader: usize) -> Result {
        self.value += 1;
        for key in 0..KEYS {
            self.send(writer, &format!("SET {key} {}", self.value))?;
        }
        self.read(reader)
    }

    pub(crate) fn read(&self, host: usize) -> Result {
        (0..KEYS).try_for_each(|key| match self.send(host, &format!("GET {key}"))? {
            Reply::Bulk(Some(value)) if value == self.value.to_string().as_bytes() => Ok(()),
            other => Err(format!("key {key} on host {} is {other:?}, expected {}", host + 1, self.value).into()),
        })
    }

    /// Waits until a host's store has finalized exactly `level`. The store version is 3 plus that level.
    pub(crate) fn expect_level(&self, host: usize, level: u32) -> Result {
        let store = self.data(host).join("store");
        retry(&format!("host {} to be at level {level}", host + 1), || match u32::from(std::fs::read(&store)?[8]) {
            version if version == 3 + level => Ok(()),
            version => Err(format!("its store has version {version}").into()),
        })
    }

    pub(crate) fn expect_levels(&self, level: u32) -> Result {
        (0..HOSTS).try_for_each(|host| self.expect_level(host, level))
    }

    /// Reads a field of a test host's `INFO`.
    pub(crate) fn counter(&self, host: usize, name: &str) -> Result<u64> {
        let Reply::Bulk(Some(text)) = self.send(host, "INFO")? else { return Err("INFO is not text".into()) };
        let text = String::from_utf8(text)?;
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        Ok(value.ok_or_else(|| format!("INFO has no field {name}"))?.parse()?)
    }

    /// Waits until a field of a test host's `INFO` has reached `least`.
    pub(crate) fn await_counter(&self, host: usize, name: &str, least: u64) -> Result {
        retry(&format!("{name} of host {} to reach {least}", host + 1), || match self.counter(host, name)? {
            count if count >= least => Ok(()),
            count => Err(format!("it is {count}").into()),
        })
    }
}

pub(crate) fn ask(address: SocketAddr, command: &[&str]) -> Result<Reply> {
    let args: Vec<_> = command.iter().map(|word| word.as_bytes()).collect();
    match Client::connect(address, DEADLINE)?.ask(&args)? {
        Reply::Error(error) => Err(error.into()),
        reply => Ok(reply),
    }
}
