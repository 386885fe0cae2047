//! Three `test_host` processes on loopback, with their configuration files and logs in one directory.

use crate::hosts::GROUPS;
use longboat_drivers::client::{Client, Reply};
use longboat_drivers::programs::{host_table, longboat, sibling};
use longboat_drivers::{DEADLINE, Result, retry};
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use testkit::process::{Servers, check_log, free_addresses};

struct Host {
    raft: SocketAddr,
    resp: SocketAddr,
    metrics: SocketAddr,
    tls_mode: Option<&'static str>,
}

/// How the configuration files name the other hosts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Addressing {
    Peers,
    PeersAndSeed,
    Seed,
}

pub(super) struct Cluster {
    dir: PathBuf,
    hosts: BTreeMap<u64, Host>,
    servers: Servers,
    addressing: Addressing,
    /// Whether the hosts begin the groups themselves.
    bootstraps: bool,
}

impl Cluster {
    pub(super) fn new(dir: &Path, ids: [u64; 3]) -> Result<Self> {
        let addresses = free_addresses(3 * ids.len())?;
        let host = |at: &[SocketAddr]| Host { raft: at[0], resp: at[1], metrics: at[2], tls_mode: None };
        let hosts = ids.into_iter().zip(addresses.chunks(3).map(host)).collect();
        Ok(Self {
            dir: dir.to_owned(),
            hosts,
            servers: Servers::default(),
            addressing: Addressing::Peers,
            bootstraps: true,
        })
    }

    /// Makes the hosts wait for `cluster init --new`. Call this method before the hosts start.
    pub(super) fn await_founding(&mut self) {
        self.bootstraps = false;
    }

    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(super) fn client_addresses(&self) -> Vec<SocketAddr> {
        self.hosts.values().map(|host| host.resp).collect()
    }

    fn host(&mut self, id: u64) -> &mut Host {
        self.hosts.get_mut(&id).expect("a host of this cluster")
    }

    fn log(&self, id: u64) -> PathBuf {
        self.dir.join(format!("host-{id}.log"))
    }

    /// Starts a host of this build.
    pub(super) fn start(&mut self, id: u64) -> Result {
        self.start_program(id, &sibling("test_host")?)
    }

    pub(super) fn start_program(&mut self, id: u64, program: &Path) -> Result {
        self.write_config(id)?;
        let config = format!("host-{id}.toml");
        longboat(&self.dir, &format!("config check {config}"))?;
        let members: Vec<_> = self.hosts.keys().map(u64::to_string).collect();
        let mut command = Command::new(program);
        command.args(["--config", &config, "--listen", &self.hosts[&id].resp.to_string()]);
        command.args(["--groups", &GROUPS.to_string()]).current_dir(&self.dir);
        if self.bootstraps {
            command.args(["--members", &members.join(",")]);
        }
        Ok(self.servers.start(id, &mut command, Some(&self.log(id)))?)
    }

    fn terminate(&mut self, id: u64) -> Result {
        if !self.servers.runs(id) {
            return Ok(());
        }
        let status = self.servers.terminate(id)?;
        if status.success() { Ok(()) } else { Err(format!("a host ended with {status}").into()) }
    }

    /// Stops a host with SIGTERM, starts this build, and waits until it is ready.
    pub(super) fn restart(&mut self, id: u64) -> Result {
        self.terminate(id)?;
        self.start(id)?;
        retry(&format!("host {id} to be ready"), || {
            let mut stream = TcpStream::connect(self.hosts[&id].metrics)?;
            stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response.into()) }
        })?;
        retry(&format!("host {id} to answer clients"), || self.ask(id, "PING").map(drop))
    }

    /// Stops all hosts, and fails if one of them has logged an error.
    pub(super) fn stop(mut self) -> Result {
        for id in Vec::from_iter(self.hosts.keys().copied()) {
            self.terminate(id)?;
            check_log(&self.log(id))?;
        }
        Ok(())
    }

    pub(super) fn set_tls_mode(&mut self, id: u64, mode: &'static str) -> Result {
        self.host(id).tls_mode = Some(mode);
        self.write_config(id)
    }

    /// Takes effect at each host's next start.
    pub(super) fn set_addressing(&mut self, addressing: Addressing) {
        self.addressing = addressing;
    }

    /// Takes effect at the host's next start.
    pub(super) fn change_raft_address(&mut self, id: u64) -> Result {
        self.host(id).raft = free_addresses(1)?[0];
        Ok(())
    }

    fn write_config(&self, id: u64) -> Result {
        let Host { raft, metrics, tls_mode, .. } = &self.hosts[&id];
        let peers = self.hosts.iter().filter(|(peer, _)| **peer != id && self.addressing != Addressing::Seed);
        let peers = peers.map(|(peer, host)| (*peer, host.raft));
        let mut text = host_table(id, Path::new(&format!("data-{id}")), *raft, peers);
        if self.addressing != Addressing::Peers {
            let seed = self.hosts.values().next().expect("three hosts").raft;
            text += &format!("[discovery]\ngossip = true\nseeds = [\"localhost:{}\"]\n", seed.port());
        }
        text += &format!(
            "[group]\nsnapshot_entries = 200\n[leadership]\nbalance = true\n[metrics]\nlisten_address = \"{metrics}\"\n"
        );
        if !self.bootstraps {
            text += "[cluster]\nstrict = true\n";
        }
        if let Some(mode) = tls_mode {
            text += &format!("[tls]\nmode = \"{mode}\"\nca_file = \"tls-{id}/ca.pem\"\n");
            text += &format!("certificate_file = \"tls-{id}/host-{id}.pem\"\nkey_file = \"tls-{id}/host-{id}.key\"\n");
        }
        Ok(fs::write(self.dir.join(format!("host-{id}.toml")), text)?)
    }

    /// Runs an admin command that has a one-line reply.
    pub(super) fn ask(&self, id: u64, command: &str) -> Result<String> {
        // Not `hosts::ask`: its short timeout is meant for hosts with injected faults.
        let words: Vec<_> = command.split(' ').map(str::as_bytes).collect();
        match Client::connect(self.hosts[&id].resp, DEADLINE)?.ask(&words)? {
            Reply::Simple(line) => Ok(line),
            other => Err(format!("{command} on host {id}: {other:?}").into()),
        }
    }

    /// Waits until the TLS status of every host contains `text`.
    pub(super) fn await_tls(&self, text: &str) -> Result {
        self.hosts.keys().try_for_each(|&id| {
            retry(&format!("{text} on host {id}"), || match self.ask(id, "LONGBOAT TLS")? {
                status if status.contains(text) => Ok(()),
                status => Err(status.into()),
            })
        })
    }
}
