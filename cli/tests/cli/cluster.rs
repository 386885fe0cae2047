//! Hosts with an admin socket in this process, and the `longboat` binary run against them.

use crate::{PATIENCE, Sum, run, said};
use longboat::*;
use serde_json::Value;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};
use tempfile::TempDir;

pub(crate) fn config(dir: &Path, id: u64) -> NodeHostConfig {
    NodeHostConfig {
        data_dir: dir.to_owned(),
        host_id: HostId(id),
        journal_segment_bytes: 1 << 20,
        journal_bytes_max: 64 << 20,
        payload_bytes_max: 128 << 10,
        ..Default::default()
    }
}

pub(crate) fn open_with(dir: &Path, id: u64, change: impl FnOnce(&mut AdminOptions)) -> Result<NodeHost, OpenError> {
    let mut options = HostOptions::default();
    options.admin.enabled = true;
    change(&mut options.admin);
    NodeHost::builder(config(dir, id)).options(options).open()
}

pub(crate) fn open(dir: &Path, id: u64) -> NodeHost {
    open_with(dir, id, |_| {}).unwrap()
}

/// A replica of a group whose members are hosts 1 to `members`. Replica IDs are 10 more than host IDs.
pub(crate) fn spec<S>(group: u64, host: u64, members: u64, machine: S) -> ReplicaSpec<S> {
    let start = ReplicaStart::bootstrap((1..=members).map(|id| (ReplicaId(10 + id), HostId(id))));
    (start, GroupConfig { group: GroupId(group), replica: ReplicaId(10 + host), ..Default::default() }, machine)
}

/// Hosts 1 to 3.
pub(crate) struct Cluster {
    pub(crate) hosts: [NodeHost; 3],
    pub(crate) dirs: [TempDir; 3],
}

impl Cluster {
    /// Starts groups 1 to `groups`, and waits until each has a leader.
    pub(crate) fn start(groups: u64) -> Self {
        let dirs = [(); 3].map(|()| TempDir::new().unwrap());
        let hosts = [0, 1, 2].map(|at| open(dirs[at].path(), at as u64 + 1));
        for (id, host) in (1..).zip(&hosts) {
            for (peer, other) in (1..).zip(&hosts).filter(|(peer, _)| *peer != id) {
                host.set_peer_address(HostId(peer), other.local_address());
            }
            host.start_replicas((1..=groups).map(|group| spec(group, id, 3, Sum(0)))).unwrap();
        }
        hosts.iter().for_each(|host| host.wait_ready(PATIENCE).unwrap());
        Self { hosts, dirs }
    }
}

/// Runs `longboat` with the words of `command`, on a data directory.
pub(crate) fn on(dir: &Path, command: &str) -> Output {
    run(&command.split(' ').chain(["--data-dir", dir.to_str().unwrap()]).collect::<Vec<_>>())
}

/// The output of a command that must succeed.
pub(crate) fn text(dir: &Path, command: &str) -> String {
    let output = on(dir, command);
    assert!(output.status.success(), "{command}: {}", said(&output));
    said(&output)
}

/// The output of a command that must fail.
pub(crate) fn refusal(dir: &Path, command: &str) -> String {
    let output = on(dir, command);
    assert!(!output.status.success(), "{command}: {}", said(&output));
    said(&output)
}

pub(crate) fn json_lines(dir: &Path, command: &str) -> Vec<Value> {
    text(dir, &format!("{command} --json")).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub(crate) fn json(dir: &Path, command: &str) -> Value {
    let [line] = json_lines(dir, command).try_into().unwrap();
    line
}

#[track_caller]
pub(crate) fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in:\n{text}");
}

#[track_caller]
pub(crate) fn assert_printable(text: &str) {
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
}

#[track_caller]
pub(crate) fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let start = Instant::now();
    while !is_so() {
        assert!(start.elapsed() < PATIENCE, "no {what} in {PATIENCE:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
