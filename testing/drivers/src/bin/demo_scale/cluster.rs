//! The server processes of one cluster on loopback, with their data and logs in one directory.
//!
//! The cluster gets its load through front ends, and its commands at an endpoint. Both use certificates.

use crate::connection::{Connection, integer};
use crate::{backup, ranges};
use longboat::{AdminClient, TlsOptions};
use longboat_drivers::programs::{longboat, longboat_with, sibling};
use longboat_drivers::{DEADLINE, Result, retry};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::process::{Servers, check_log, free_addresses};

/// A short timeout, so that the run waits little for merges and for ranges without a quorum.
const RANGE_TIMEOUT_MS: u64 = 2_000;
const MERGE_DELAY_MS: u64 = 3_000;
/// A merge delay that is longer than any run.
const NO_MERGES_MS: u64 = 24 * 3_600_000;
const FRONT_ENDS: usize = 2;
/// A front end's key in the table of processes is this number plus its port.
const FRONT_END_KEYS: u64 = 1_000_000;

/// The data from which the founding hosts start.
#[derive(Clone, Copy)]
pub(crate) enum Origin {
    Empty,
    Backup,
}

struct Host {
    raft: SocketAddr,
    resp: SocketAddr,
    endpoint: SocketAddr,
}

/// The cluster's processes. Dropping this value kills them.
pub(crate) struct Cluster {
    dir: PathBuf,
    origin: Origin,
    /// The founding hosts, which know each other's addresses. Later hosts join through the first founder, and
    /// `longboat` commands run there.
    founders: Vec<u64>,
    hosts: BTreeMap<u64, Host>,
    /// The addresses at which the front ends serve clients.
    front_ends: Vec<SocketAddr>,
    servers: Servers,
}

impl Cluster {
    /// Assigns addresses, and starts no host.
    pub(crate) fn new(dir: &Path, origin: Origin, founders: &[u64], others: &[u64]) -> Result<Self> {
        let of_hosts = 3 * (founders.len() + others.len());
        let mut addresses = free_addresses(of_hosts + FRONT_ENDS)?;
        let front_ends = addresses.split_off(of_hosts);
        let hosts = addresses.chunks(3).map(|at| Host { raft: at[0], resp: at[1], endpoint: at[2] });
        let hosts = founders.iter().chain(others).copied().zip(hosts).collect();
        let (founders, servers) = (founders.to_vec(), Servers::default());
        Ok(Self { dir: dir.to_owned(), origin, founders, hosts, front_ends, servers })
    }

    /// Starts the founders for the first time, and waits until each serves every group.
    pub(crate) fn found(&mut self) -> Result {
        let founders = self.founders.clone();
        self.issue_certificates()?;
        self.spawn(&founders)?;
        for &id in &founders {
            self.wait(&format!("host {id} to open"), |cluster| cluster.replicas(id))?;
        }
        self.run(&match self.origin {
            Origin::Empty => "cluster init --new".to_owned(),
            Origin::Backup => format!("cluster init --new --from {}", backup::DIR),
        })?;
        self.await_service(&founders)?;
        self.front_ends.clone().into_iter().try_for_each(|address| self.start_front_end(address))
    }

    /// The directory of this cluster's certificates.
    fn tls(&self) -> String {
        format!("tls-{}", self.founders[0])
    }

    fn issue_certificates(&self) -> Result {
        let (dir, hosts) = (self.tls(), crate::list(&Vec::from_iter(self.hosts.keys().copied())));
        self.run_offline(&format!("cert init --dir {dir} --hosts {hosts}"))?;
        ["admin", "client"].into_iter().try_for_each(|role| {
            self.run_offline(&format!("cert issue --dir {dir} --role {role} --name demo --deployment-id 0")).map(drop)
        })
    }

    fn tls_flags(&self, role: &str) -> String {
        let dir = self.tls();
        format!("--tls-ca {dir}/ca.pem --tls-cert {dir}/{role}-demo.pem --tls-key {dir}/{role}-demo.key")
    }

    /// Starts a front end that is given only the first founder's endpoint, and discovers the other hosts.
    fn start_front_end(&mut self, address: SocketAddr) -> Result {
        let (endpoint, tls) = (self.hosts[&self.founders[0]].endpoint, self.tls_flags("client"));
        let flags = format!("--endpoints {endpoint} {tls} --listen {address} --timeout-ms {RANGE_TIMEOUT_MS}");
        let (mut command, key) = (Command::new(sibling("range_redis")?), FRONT_END_KEYS + u64::from(address.port()));
        let log = self.dir.join(format!("front-end-{}.log", address.port()));
        self.servers.start(key, command.args(flags.split(' ')).current_dir(&self.dir), Some(&log))?;
        let mut connection = Connection::new(&[address]);
        self.wait("a front end to serve every group", |_| integer(&connection.ask("DBSIZE")?).map(drop))
    }

    /// Starts or restarts hosts, and waits until each serves every group.
    pub(crate) fn start(&mut self, ids: &[u64]) -> Result {
        self.spawn(ids)?;
        self.await_service(ids)
    }

    fn spawn(&mut self, ids: &[u64]) -> Result {
        for &id in ids {
            std::fs::write(self.dir.join(format!("host-{id}.toml")), self.config_file(id))?;
            let mut command = Command::new(sibling("range_redis")?);
            command.args(self.flags(id).split(' ')).current_dir(&self.dir);
            command.env("RUST_LOG", std::env::var_os("RUST_LOG").unwrap_or_else(|| "info".into()));
            self.servers.start(id, &mut command, Some(&self.log(id)))?;
        }
        Ok(())
    }

    fn await_service(&mut self, ids: &[u64]) -> Result {
        ids.iter().try_for_each(|&id| {
            let mut connection = Connection::new(&[self.address(id)]);
            self.wait(&format!("host {id} to serve every group"), |_| integer(&connection.ask("DBSIZE")?).map(drop))
        })
    }

    fn flags(&self, id: u64) -> String {
        let common = format!("--config host-{id}.toml --listen {} --timeout-ms {RANGE_TIMEOUT_MS}", self.address(id));
        let limits = match self.origin {
            Origin::Empty => format!("--split-bytes {} --merge-delay-ms {MERGE_DELAY_MS}", ranges::SPLIT_BYTES),
            // Range boundaries must not change, so that the recovery check knows the keys of each reported group.
            Origin::Backup => format!("--merge-delay-ms {NO_MERGES_MS}"),
        };
        format!("{common} {limits} --create {}", crate::list(&self.founders))
    }

    fn config_file(&self, id: u64) -> String {
        let (Host { raft, endpoint, .. }, seed, tls) =
            (&self.hosts[&id], self.hosts[&self.founders[0]].raft, self.tls());
        let mut lines = vec![
            "[admin]\nenabled = true\n[cluster]\nstrict = true".to_owned(),
            format!("[discovery]\ngossip = true\nseeds = ['{seed}']\n[endpoint]\nlisten_address = '{endpoint}'"),
            format!(
                "[tls]\nca_file = '{tls}/ca.pem'\ncertificate_file = '{tls}/host-{id}.pem'\nkey_file = '{tls}/host-{id}.key'"
            ),
            format!("[host]\nhost_id = {id}\ndata_dir = 'data-{id}'\nlisten_address = '{raft}'"),
        ];
        if self.founders.contains(&id) {
            lines.extend(self.founders.iter().map(|peer| format!("peers.{peer} = '{}'", self.hosts[peer].raft)));
        }
        lines.join("\n")
    }

    /// Sends SIGKILL to all these hosts, and only then waits for them to exit. Fails if a host had already exited.
    pub(crate) fn kill(&mut self, ids: &[u64]) -> Result {
        self.servers.check_running()?;
        self.servers.kill(ids.iter().copied());
        Ok(())
    }

    /// Stops a decommissioned host, which must have no replica left, and deletes its data.
    pub(crate) fn remove(&mut self, id: u64) -> Result {
        self.wait(&format!("host {id} to drop its replicas"), |cluster| match cluster.replicas(id)? {
            replicas if replicas.is_empty() => Ok(()),
            replicas => Err(format!("it still has {replicas:?}").into()),
        })?;
        let status = self.servers.terminate(id)?;
        if !status.success() {
            return Err(format!("host {id} did not shut down cleanly: {status}").into());
        }
        Ok(std::fs::remove_dir_all(self.dir.join(format!("data-{id}")))?)
    }

    /// Runs a `longboat` command at a running host, and returns its output.
    pub(crate) fn run(&self, command: &str) -> Result<String> {
        let first = self.founders[0];
        let command = format!("{command} --endpoint {} {}", self.hosts[&first].endpoint, self.tls_flags("admin"));
        // Use an absolute path, because the host does not know this process's working directory.
        let backup = std::path::absolute(self.dir.join(backup::DIR))?;
        let words =
            command.split(' ').map(|word| if word == backup::DIR { backup.as_os_str() } else { OsStr::new(word) });
        longboat_with(&self.dir, &Vec::from_iter(words))
    }

    /// Runs a `longboat` command that needs no running host.
    pub(crate) fn run_offline(&self, command: &str) -> Result<String> {
        longboat(&self.dir, command)
    }

    pub(crate) fn set_policy(&mut self, flags: &str) -> Result {
        self.wait("the catalog", |cluster| cluster.run(&format!("cluster set {flags}")).map(drop))
    }

    pub(crate) fn await_health(&mut self) -> Result {
        self.wait("a healthy cluster", |cluster| cluster.run("cluster health").map(drop))
    }

    /// Runs a `longboat` command that moves replicas, and returns the number of its steps.
    pub(crate) fn operate(&self, command: &str) -> Result<usize> {
        let output = self.run(&format!("{command} --json --timeout {}s", DEADLINE.as_secs()))?;
        let report: Value = serde_json::from_str(output.lines().last().unwrap_or_default())?;
        Ok(report["steps"].as_array().ok_or_else(|| format!("`longboat {command}` printed {output:?}"))?.len())
    }

    /// Returns the role of each of a host's replicas, by group.
    fn replicas(&self, id: u64) -> Result<BTreeMap<u64, String>> {
        let mut replicas = BTreeMap::new();
        let parse = |row: &Value| Some((row["group"].as_u64()?, row["role"].as_str()?.to_owned()));
        let note = |rows: Value| replicas.extend(rows.as_array().into_iter().flatten().filter_map(parse));
        let [ca, certificate, key] =
            ["ca.pem", "admin-demo.pem", "admin-demo.key"].map(|name| self.dir.join(self.tls()).join(name));
        let tls = TlsOptions::new(ca, certificate, key);
        let admin = AdminClient::at_endpoint(self.hosts[&id].endpoint.to_string(), Some(&tls))?;
        admin.request(&json!({ "command": "groups" }), DEADLINE, note)?;
        Ok(replicas)
    }

    /// Repeats `attempt` until it succeeds, but fails at once if a host exits.
    pub(crate) fn wait<T>(&mut self, goal: &str, mut attempt: impl FnMut(&Self) -> Result<T>) -> Result<T> {
        retry(goal, || match self.servers.check_running() {
            Ok(()) => attempt(self).map(Ok),
            Err(error) => Ok(Err(error)),
        })?
    }

    /// Fails if a host has exited by itself, or has logged an error or a panic.
    pub(crate) fn check_health(&mut self) -> Result {
        let logs = self.hosts.keys().map(|&id| self.log(id));
        logs.filter(|log| log.exists()).try_for_each(|log| check_log(&log))?;
        self.servers.check_running()
    }

    pub(crate) fn running(&self) -> Vec<u64> {
        self.hosts.keys().copied().filter(|&id| self.servers.runs(id)).collect()
    }

    /// Returns a host's address for clients.
    fn address(&self, id: u64) -> SocketAddr {
        self.hosts[&id].resp
    }

    /// Returns the client addresses of the front ends.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.front_ends.clone()
    }

    fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("host-{id}.log"))
    }
}
