//! The server processes, with a proxy for each ordered pair.

use crate::network::Endpoint;
use crate::proxy::{LinkFaults, Proxy};
use longboat_drivers::client::{Client, Reply};
use longboat_drivers::programs::{host_table, longboat, sibling};
use longboat_drivers::retry;
use rustix::process::{Pid, Resource, Rlimit, Signal, getrlimit, prlimit};
use std::collections::BTreeMap;
use std::error::Error;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use testkit::process::{Servers, is_serious};

/// The number of hosts. The first three bootstrap all groups; the fourth joins and leaves them.
pub(crate) const HOSTS: usize = 4;
pub(crate) const FIRST_MEMBERS: usize = 3;
/// The number of groups.
pub(crate) const GROUPS: u64 = 16;
/// The timeout of admin commands.
const ADMIN_WITHIN: Duration = Duration::from_secs(2);

/// Error logs expected from a process that ran out of disk space or file descriptors.
const EXHAUSTION_ERRORS: &[&str] = &["log store failed", "journal write failed", "log store housekeeping failed"];
/// The error that peers log about a host that lost its directory, followed by that host's ID.
const STORE_CHANGED_ERROR: &str = "peer's store ID changed; its old replicas are fenced and must be replaced host=";
/// Part of the error that a host logs about itself after losing its directory.
const FENCED_ERROR: &str = "because it has been started on an empty or wrong data directory";

/// The settings in which the kinds of run differ.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    pub(crate) tls: bool,
    pub(crate) compaction_overhead: u64,
    pub(crate) balance_leaders: bool,
}

/// One process lifetime of a host.
#[derive(Clone, Copy, Debug)]
struct Incarnation {
    /// The offset in the log file at which this process's output starts.
    from: u64,
    /// The process ran out of disk space or file descriptors, so it may exit.
    exhausted: bool,
}

#[derive(Debug)]
struct Host {
    endpoint: Endpoint,
    data: PathBuf,
    /// The stderr output of all incarnations.
    log: PathBuf,
    plugged: bool,
    /// Whether the current process is paused, and whether it is out of file descriptors.
    stopped: bool,
    starved: bool,
    incarnations: Vec<Incarnation>,
    /// The host lost its directory, so it must join groups instead of bootstrapping them.
    is_wiped: bool,
}

impl Host {
    /// Returns whether an injected fault explains the log line at offset `at`.
    fn is_explained(&self, at: u64, line: &str, wiped: &[usize]) -> bool {
        let incarnation = self.incarnations.iter().rfind(|incarnation| incarnation.from <= at);
        let exhausted = incarnation.is_some_and(|incarnation| incarnation.exhausted)
            && EXHAUSTION_ERRORS.iter().any(|words| line.contains(words));
        let is_fenced = self.is_wiped && line.contains(FENCED_ERROR);
        exhausted || is_fenced || wiped.iter().any(|n| line.contains(&format!("{STORE_CHANGED_ERROR}{} ", n + 1)))
    }
}

/// The hosts' processes. Dropping this value kills them.
#[derive(Debug)]
pub(crate) struct Hosts {
    binary: PathBuf,
    dir: PathBuf,
    settings: Settings,
    servers: Servers<usize>,
    hosts: Vec<Host>,
    /// Keyed by (source, destination).
    proxies: BTreeMap<(usize, usize), Proxy>,
}

impl Hosts {
    /// Starts all hosts, with their configuration files, logs and certificates in `dir`.
    pub(crate) fn start(
        dir: &Path,
        data: [PathBuf; HOSTS],
        endpoints: Vec<Endpoint>,
        settings: Settings,
    ) -> Result<Self, Box<dyn Error>> {
        let binary = sibling("test_host")?;
        if settings.tls {
            longboat(dir, "cert init --dir tls --hosts 1,2,3,4")?;
        }
        let host = |(n, (endpoint, data)): (usize, (Endpoint, PathBuf))| Host {
            endpoint,
            data,
            log: dir.join(format!("host-{}.log", n + 1)),
            plugged: true,
            stopped: false,
            starved: false,
            incarnations: Vec::new(),
            is_wiped: false,
        };
        let hosts: Vec<Host> = endpoints.into_iter().zip(data).enumerate().map(host).collect();
        let mut proxies = BTreeMap::new();
        for (from, to) in pairs() {
            proxies.insert((from, to), Proxy::start(hosts[from].endpoint.proxies, hosts[to].endpoint.raft)?);
        }
        let mut all = Self { binary, dir: dir.to_owned(), settings, servers: Servers::default(), hosts, proxies };
        for n in 0..HOSTS {
            std::fs::write(all.config_path(n), all.config(n))?;
            all.start_host(n)?;
        }
        Ok(all)
    }

    fn config_path(&self, n: usize) -> PathBuf {
        self.dir.join(format!("host-{}.toml", n + 1))
    }

    fn config(&self, n: usize) -> String {
        let Settings { tls, compaction_overhead, balance_leaders } = self.settings;
        let Host { endpoint, data, .. } = &self.hosts[n];
        let id = n as u64 + 1;
        let peers = (0..HOSTS).filter(|to| *to != n).map(|to| (to as u64 + 1, self.proxies[&(n, to)].address()));
        let mut text = host_table(id, data, endpoint.raft, peers);
        if !tls && !endpoint.raft.ip().is_loopback() {
            text += "insecure = true\n";
        }
        if tls {
            text += "[tls]\nca_file = 'tls/ca.pem'\n";
            text += &format!("certificate_file = 'tls/host-{id}.pem'\nkey_file = 'tls/host-{id}.key'\n");
        }
        text += "[cluster]\nbalance = false\n";
        text += "[group]\nelection_timeout_ms = 300\nheartbeat_interval_ms = 30\nsnapshot_entries = 500\n";
        text + &format!("compaction_overhead = {compaction_overhead}\n[leadership]\nbalance = {balance_leaders}\n")
    }

    /// Keeps the controller from changing any members. The run chooses the members of each group, and the IDs of all
    /// new replicas.
    pub(crate) fn stop_repairs(&self) -> Result<(), Box<dyn Error>> {
        retry("the policy", || longboat(&self.dir, "cluster set --repair-after off --data-dir host-1")).map(drop)
    }

    pub(crate) fn start_host(&mut self, n: usize) -> io::Result<()> {
        let config = self.config_path(n);
        let host = &mut self.hosts[n];
        let members = (1..=FIRST_MEMBERS).filter(|id| !(host.is_wiped && *id == n + 1));
        let members: Vec<_> = members.map(|id| id.to_string()).collect();
        let from = std::fs::metadata(&host.log).map_or(0, |log| log.len());
        host.incarnations.push(Incarnation { from, exhausted: false });
        let mut command = host.endpoint.command(&self.binary);
        command.arg("--config").arg(config).args(["--listen", &host.endpoint.resp.to_string()]);
        command.args(["--groups", &GROUPS.to_string(), "--members", &members.join(",")]);
        self.servers.start(n, &mut command, Some(&host.log))?;
        (host.stopped, host.starved) = (false, false);
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub(crate) fn kill(&mut self, n: usize) {
        self.servers.kill([n]);
    }

    /// Kills a host and deletes its data directory.
    pub(crate) fn wipe(&mut self, n: usize) -> io::Result<()> {
        self.kill(n);
        self.hosts[n].is_wiped = true;
        std::fs::remove_dir_all(&self.hosts[n].data)
    }

    /// SIGSTOP, or SIGCONT.
    pub(crate) fn set_stopped(&mut self, n: usize, stopped: bool) -> io::Result<()> {
        let host = &mut self.hosts[n];
        if self.servers.runs(n) && host.stopped != stopped {
            self.servers.signal(n, if stopped { Signal::STOP } else { Signal::CONT })?;
            host.stopped = stopped;
        }
        Ok(())
    }

    /// Lowers a host's file descriptor limit to its current usage, or restores it.
    pub(crate) fn set_starved(&mut self, n: usize, starved: bool) -> io::Result<()> {
        let host = &mut self.hosts[n];
        let Some(pid) = self.servers.pid(n).filter(|_| host.starved != starved) else { return Ok(()) };
        let maximum = getrlimit(Resource::Nofile).maximum;
        let current = if starved {
            Some(std::fs::read_dir(format!("/proc/{}/fd", pid.as_raw_nonzero()))?.count() as u64)
        } else {
            maximum
        };
        prlimit(Some(pid), Resource::Nofile, Rlimit { current, maximum })?;
        host.starved = starved;
        self.allow_exit(n);
        Ok(())
    }

    pub(crate) fn set_plugged(&mut self, n: usize, plugged: bool) -> io::Result<()> {
        let host = &mut self.hosts[n];
        if host.plugged != plugged {
            host.endpoint.set_plugged(plugged)?;
            host.plugged = plugged;
        }
        Ok(())
    }

    pub(crate) fn have_cables(&self) -> bool {
        self.hosts.iter().all(|host| host.endpoint.has_cable())
    }

    /// Allows the host's current process to exit.
    pub(crate) fn allow_exit(&mut self, n: usize) {
        if let Some(incarnation) = self.hosts[n].incarnations.last_mut() {
            incarnation.exhausted = true;
        }
    }

    pub(crate) fn may_end(&self, n: usize) -> bool {
        self.hosts[n].incarnations.last().is_some_and(|incarnation| incarnation.exhausted)
    }

    pub(crate) fn pid(&self, n: usize) -> Option<Pid> {
        self.servers.pid(n)
    }

    pub(crate) fn runs(&self, n: usize) -> bool {
        self.servers.runs(n)
    }

    /// Returns the status of a host that exited on its own, and marks it as not running.
    pub(crate) fn ended(&mut self, n: usize) -> io::Result<Option<ExitStatus>> {
        self.servers.take_exited(n)
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.hosts.iter().map(|host| host.endpoint.resp).collect()
    }

    /// Sets the faults of every link from a function of (sender, receiver).
    pub(crate) fn set_link_faults(&self, link_faults: impl Fn(usize, usize) -> LinkFaults) {
        for (&(from, to), proxy) in &self.proxies {
            proxy.set_towards(link_faults(from, to));
            proxy.set_back(link_faults(to, from));
        }
    }

    /// Cuts all connections of a host.
    pub(crate) fn cut(&self, n: usize) {
        self.proxies.iter().filter(|((from, to), _)| *from == n || *to == n).for_each(|(_, proxy)| proxy.cut());
    }

    /// Returns the number of bytes that the proxies corrupted.
    pub(crate) fn corrupted(&self) -> u64 {
        self.proxies.values().map(Proxy::corrupted).sum()
    }

    /// Fails if a host logged an error or panic that no injected fault explains.
    pub(crate) fn check_logs(&self) -> Result<(), Box<dyn Error>> {
        let wiped: Vec<usize> = (0..HOSTS).filter(|n| self.hosts[*n].is_wiped).collect();
        let mut found = Vec::new();
        for host in &self.hosts {
            let said = std::fs::read_to_string(&host.log)?;
            let mut at = 0;
            for line in said.split_inclusive('\n') {
                if is_serious(line) && !host.is_explained(at, line, &wiped) {
                    found.push(format!("{}: {}", host.log.display(), line.trim_end()));
                }
                at += line.len() as u64;
            }
        }
        if found.is_empty() {
            Ok(())
        } else {
            Err(format!("unexpected errors in host logs:\n{}", found.join("\n")).into())
        }
    }

    /// Runs an admin command and returns whether it succeeded.
    pub(crate) fn admin(&self, n: usize, command: &str) -> bool {
        matches!(ask(self.hosts[n].endpoint.resp, command), Some(Reply::Simple(_)))
    }
}

/// Starts a joining replica in place of a removed one. Returns whether the host gave a final reply.
pub(crate) fn join(address: SocketAddr, group: u64, replica: u64) -> bool {
    // Fails harmlessly if a replica is running or there is no data.
    let _ = ask(address, &format!("LONGBOAT FORGET {group}"));
    let reply = ask(address, &format!("LONGBOAT JOIN {group} {replica}"));
    reply.is_some_and(|reply| !matches!(reply, Reply::Error(error) if error.starts_with("TRYAGAIN")))
}

/// Returns the group that has a key.
pub(crate) fn group_of(address: SocketAddr, key: &str) -> Result<u64, Box<dyn Error>> {
    retry("the group of a key", || match ask(address, &format!("LONGBOAT GROUP {key}")) {
        Some(Reply::Integer(group)) => Ok(group.try_into()?),
        other => Err(format!("{other:?}").into()),
    })
}

/// Sends an admin command to a RESP address.
pub(crate) fn ask(address: SocketAddr, command: &str) -> Option<Reply> {
    let words: Vec<&[u8]> = command.split(' ').map(str::as_bytes).collect();
    Client::connect(address, ADMIN_WITHIN).and_then(|mut client| client.ask(&words)).ok()
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to))).filter(|(from, to)| from != to)
}

/// A small tmpfs for one host's directory. It is unmounted on drop.
#[derive(Debug)]
pub(crate) struct SmallDisk {
    dir: PathBuf,
    bytes: u64,
}

impl SmallDisk {
    pub(crate) fn mount(dir: &Path, bytes: u64) -> Option<Self> {
        std::fs::create_dir_all(dir).ok()?;
        let mounted = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "tmpfs"])
            .arg(dir)
            .stderr(Stdio::null())
            .status();
        mounted.is_ok_and(|status| status.success()).then(|| Self { dir: dir.to_owned(), bytes })
    }

    /// Returns the host's data directory.
    pub(crate) fn data(&self) -> PathBuf {
        self.dir.join("data")
    }

    /// Fills the disk until `left` bytes are free. With 0, an allocation error is expected.
    pub(crate) fn fill_to(&self, left: u64) {
        let Ok(room) = rustix::fs::statvfs(&self.dir) else { return };
        let free = room.f_bavail * room.f_frsize;
        let filler = || -> io::Result<()> {
            let file = File::create(self.dir.join("filler"))?;
            rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, free.saturating_sub(left).max(1))?;
            Ok(())
        };
        if let Err(error) = filler() {
            eprintln!("cannot fill {} ({} bytes) to {left} bytes free: {error}", self.dir.display(), self.bytes);
        }
    }

    pub(crate) fn empty(&self) {
        // The file is missing if creating it failed.
        let _ = std::fs::remove_file(self.dir.join("filler"));
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let unmounted = Command::new("umount").arg("-l").arg(&self.dir).status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("{} could not be unmounted", self.dir.display());
        }
    }
}
