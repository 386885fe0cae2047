//! `sharded_kv` as processes, configured by files and flags.

use crate::cluster::{PATIENCE, free_addresses, until};
use longboat_examples::client::{Client, Reply};
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

struct Process {
    child: Child,
    client: Client,
}

fn sharded_kv(dir: &Path, args: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_sharded_kv"));
    command.current_dir(dir).args("--resp 127.0.0.1:0 --groups 2 --die-with-parent".split(' ')).args(args.split(' '));
    command
}

impl Process {
    fn start(dir: &Path, args: &str) -> Self {
        let mut child = sharded_kv(dir, args).stdout(Stdio::piped()).spawn().unwrap();
        let line = BufReader::new(child.stdout.take().unwrap()).lines().next().expect("it starts").unwrap();
        let address = line.rsplit(' ').next().unwrap().parse().unwrap();
        Self { child, client: Client::connect(address, PATIENCE).unwrap() }
    }

    fn ask(&mut self, command: &str) -> Reply {
        self.client.ask(&command.split(' ').map(str::as_bytes).collect::<Vec<_>>()).unwrap()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Writes `ID.toml` for a host of the deployment that the flags use.
fn write_config(dir: &Path, id: u64, peers: &BTreeMap<u64, SocketAddr>, more: &str) {
    let mut text = format!("[host]\nhost_id = {id}\ndeployment_id = 27510\ndata_dir = 'data-{id}'\n");
    text += &format!("listen_address = '{}'\n", peers[&id]);
    text.extend(peers.iter().map(|(id, address)| format!("peers.{id} = '{address}'\n")));
    std::fs::write(dir.join(format!("{id}.toml")), text + more).unwrap();
}

fn flags(id: u64, peers: &BTreeMap<u64, SocketAddr>) -> String {
    let peers: Vec<_> = peers.iter().map(|(id, address)| format!("{id}={address}")).collect();
    format!("--host-id {id} --data data-{id} --peers {}", peers.join(","))
}

fn replicate(from: &mut Process, to: &mut Process, value: &str) {
    until("a write", || from.ask(&format!("SET key {value}")), |reply| *reply == Reply::Simple("OK".into()));
    until("a read", || to.ask("GET key"), |reply| *reply == Reply::Bulk(Some(value.into())));
}

#[test]
fn a_host_from_a_file_works_with_one_from_flags() {
    let (dir, peers) = (TempDir::new().unwrap(), free_addresses(2));
    write_config(dir.path(), 1, &peers, "[group]\nelection_timeout_ms = '0.5s'\n");
    let mut one = Process::start(dir.path(), "--config 1.toml");
    let mut two = Process::start(dir.path(), &flags(2, &peers));
    replicate(&mut one, &mut two, "value");
}

#[test]
fn an_invalid_file_and_a_flag_that_the_file_replaces_are_refused() {
    let dir = TempDir::new().unwrap();
    write_config(dir.path(), 1, &free_addresses(1), "[group]\nsnapshots_kept = 0\n");
    for (args, expected) in [
        ("--config 1.toml", "1.toml:8: group.snapshots_kept is 0: must be from 1 to 64"),
        ("--config 1.toml --election-timeout 900", "cannot be used with"),
        ("--host-id 1", "required arguments"),
    ] {
        let output = sharded_kv(dir.path(), args).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(expected), "{said}");
    }
    assert!(!dir.path().join("data-1").exists());
}
