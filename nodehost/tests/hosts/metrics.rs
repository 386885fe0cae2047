//! Metrics and probes, and what their tests share.

mod listener;
mod prometheus;
mod slow;
mod values;

use longboat::*;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use tempfile::TempDir;
use testkit::*;

pub(crate) fn listening() -> HostOptions {
    let mut options = HostOptions::default();
    options.metrics.listen_address = Some(([127, 0, 0, 1], 0).into());
    options.metrics.request_timeout_ms = 600_000;
    options
}

fn open(dir: &TempDir, id: u64, options: HostOptions) -> NodeHost {
    NodeHost::builder(host_config(dir, id)).options(options).waive_catalog().open().unwrap()
}

/// Starts a group with one member, and waits until it leads.
fn start_alone<S: Machine>(host: &NodeHost, group: u64, machine: S) -> Group<S> {
    let group = testkit::start_alone(host, group, machine);
    until("leader", || group.leader());
    group
}

/// Starts a group that never has a quorum, because its other member is on a host that does not exist.
fn start_without_quorum(host: &NodeHost, group: u64) -> Group<List> {
    add_absent_peer(host, 2);
    let config = GroupConfig { group: GroupId(group), replica: ReplicaId(1), ..Default::default() };
    host.start_replica(bootstrap(1..=2), config, List::default).unwrap()
}

/// The value of each series, by its name and labels without the common prefix.
fn series(host: &NodeHost) -> BTreeMap<String, f64> {
    let text = host.metrics();
    let samples = text.lines().filter_map(|line| line.strip_prefix("longboat_")?.rsplit_once(' '));
    samples.map(|(name, value)| (name.to_owned(), value.parse().unwrap())).collect()
}

fn await_value(host: &NodeHost, name: &str, value: u64) {
    wait_for(&format!("{name} of {value}"), || series(host)[name] == value as f64);
}

fn connect(address: SocketAddr) -> TcpStream {
    let socket = TcpStream::connect(address).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

/// Reads a response to its end, and returns its status and body.
fn response(mut socket: TcpStream) -> (u16, String) {
    let mut text = String::new();
    socket.read_to_string(&mut text).unwrap();
    let (head, body) = text.split_once("\r\n\r\n").unwrap();
    (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
}

fn send(address: SocketAddr, request: impl AsRef<[u8]>) -> TcpStream {
    let mut socket = connect(address);
    socket.write_all(request.as_ref()).unwrap();
    socket
}

pub(crate) fn get(address: SocketAddr, target: &str) -> (u16, String) {
    response(send(address, format!("GET {target} HTTP/1.0\r\n\r\n")))
}
