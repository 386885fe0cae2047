//! Three `sharded_kv` processes on loopback, with their configuration files and logs in one directory.

use super::Result;
use crate::HEALED_WITHIN;
use crate::hosts::{self, GROUPS};
use crate::programs::{longboat, sibling};
use longboat_examples::client::{Client, Reply};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

struct Host {
    raft: SocketAddr,
    resp: SocketAddr,
    metrics: SocketAddr,
    tls_mode: Option<&'static str>,
    process: Option<Process>,
}

/// A server process, killed when dropped.
struct Process {
    child: Child,
    /// An old build does not handle SIGTERM.
    is_old: bool,
}

impl Process {
    fn terminate(mut self) -> Result {
        kill_process(Pid::from_child(&self.child), Signal::TERM)?;
        let status = retry("the process to exit", || Ok(self.child.try_wait()?.ok_or("it still runs")?))?;
        let expected = status.success() || (self.is_old && status.signal() == Some(Signal::TERM.as_raw()));
        if expected { Ok(()) } else { Err(format!("a host ended with {status}").into()) }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot kill process {}: {error}", self.child.id());
        }
    }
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
    addressing: Addressing,
}

impl Cluster {
    pub(super) fn new(dir: &Path, ids: [u64; 3]) -> Result<Self> {
        let addresses = free_addresses(3 * ids.len())?;
        let host = |at: &[SocketAddr]| Host { raft: at[0], resp: at[1], metrics: at[2], tls_mode: None, process: None };
        let hosts = ids.into_iter().zip(addresses.chunks(3).map(host)).collect();
        Ok(Self { dir: dir.to_owned(), hosts, addressing: Addressing::Peers })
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

    /// Starts a host with the flags of release 0.1.0.
    pub(super) fn start_old(&mut self, id: u64, program: &Path) -> Result {
        let peers: Vec<_> = self.hosts.iter().map(|(id, host)| format!("{id}={}", host.raft)).collect();
        let flags = format!("--host-id {id} --peers {} --data data-{id} --snapshot-entries 200", peers.join(","));
        self.spawn(id, program, &flags, true)
    }

    /// Starts a host of this build from its configuration file.
    pub(super) fn start(&mut self, id: u64) -> Result {
        self.write_config(id)?;
        longboat(&self.dir, &format!("config check host-{id}.toml"))?;
        let members: Vec<_> = self.hosts.keys().map(u64::to_string).collect();
        self.spawn(
            id,
            &sibling("sharded_kv")?,
            &format!("--config host-{id}.toml --members {}", members.join(",")),
            false,
        )
    }

    fn spawn(&mut self, id: u64, program: &Path, flags: &str, is_old: bool) -> Result {
        let log = File::options().create(true).append(true).open(self.dir.join(format!("host-{id}.log")))?;
        let child = Command::new(program)
            .args(flags.split(' '))
            .args(["--resp", &self.hosts[&id].resp.to_string(), "--groups", &GROUPS.to_string(), "--die-with-parent"])
            .current_dir(&self.dir)
            .env("NO_COLOR", "1")
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()?;
        self.host(id).process = Some(Process { child, is_old });
        Ok(())
    }

    /// Stops a host with SIGTERM, starts this build, and waits until it is ready.
    pub(super) fn restart(&mut self, id: u64) -> Result {
        self.host(id).process.take().map_or(Ok(()), Process::terminate)?;
        self.start(id)?;
        retry(&format!("host {id} to be ready"), || {
            let mut stream = TcpStream::connect(self.hosts[&id].metrics)?;
            stream.write_all(b"GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
            let mut response = String::new();
            stream.read_to_string(&mut response)?;
            if response.starts_with("HTTP/1.1 200") { Ok(()) } else { Err(response.into()) }
        })
    }

    /// Stops all hosts, and fails if one of them has logged an error.
    pub(super) fn stop(self) -> Result {
        for (id, host) in self.hosts {
            host.process.map_or(Ok(()), Process::terminate)?;
            let log = fs::read_to_string(self.dir.join(format!("host-{id}.log")))?;
            if let Some(line) = log.lines().find(|line| hosts::is_serious(line)) {
                return Err(format!("host {id} logged: {line}").into());
            }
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
        let mut text = format!(
            "[host]\nhost_id = {id}\ndeployment_id = 27510\ndata_dir = \"data-{id}\"\nlisten_address = \"{raft}\"\n"
        );
        if self.addressing != Addressing::Peers {
            let seed = self.hosts.values().next().expect("three hosts").raft;
            text += &format!("[discovery]\ngossip = true\nseeds = [\"localhost:{}\"]\n", seed.port());
        }
        if self.addressing != Addressing::Seed {
            text += "[host.peers]\n";
            let peers = self.hosts.iter().filter(|(peer, _)| **peer != id);
            text.extend(peers.map(|(peer, host)| format!("{peer} = \"{}\"\n", host.raft)));
        }
        text += &format!(
            "[group]\nsnapshot_entries = 200\n[leadership]\nbalance = true\n[metrics]\nlisten_address = \"{metrics}\"\n"
        );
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
        match Client::connect(self.hosts[&id].resp, HEALED_WITHIN)?.ask(&words)? {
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

fn free_addresses(count: usize) -> std::io::Result<Vec<SocketAddr>> {
    let listeners = (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<std::io::Result<Vec<_>>>()?;
    listeners.iter().map(TcpListener::local_addr).collect()
}

/// Repeats `attempt` until it succeeds. The deadline only turns a hang into a failure.
pub(super) fn retry<T>(goal: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > HEALED_WITHIN => {
                return Err(format!("timed out waiting for {goal}: {error}").into());
            }
            Err(_) => std::thread::sleep(Duration::from_millis(50)),
        }
    }
}
