//! Hosts with an admin socket in this process, and the `longboat` binary run against them.

use crate::{run, said};
use longboat::*;
use serde_json::Value;
use std::path::Path;
use std::process::Output;
use testkit::*;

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
    NodeHost::builder(config(dir, id)).options(options).waive_catalog().open()
}

pub(crate) fn open(dir: &Path, id: u64) -> NodeHost {
    open_with(dir, id, |_| {}).unwrap()
}

/// A replica of a group whose members are hosts 1 to `members`. Replica IDs are 10 more than host IDs.
pub(crate) fn spec<S>(group: u64, host: u64, members: u64, machine: S) -> ReplicaSpec<S> {
    let start = ReplicaStart::bootstrap((1..=members).map(|id| (ReplicaId(10 + id), HostId(id))));
    (start, GroupConfig { group: GroupId(group), replica: ReplicaId(10 + host), ..Default::default() }, machine)
}

/// Hosts with an admin socket and a small journal.
pub(crate) fn administered(host: &mut Setup) {
    (host.config, host.options.admin.enabled) = (config(&host.config.data_dir, host.id), true);
}

/// Starts groups 1 to `groups` on hosts 1 to 3, and waits until each has a leader.
pub(crate) fn three_hosts(groups: u64) -> Hosts {
    let hosts = Hosts::with_default_timing(3, administered);
    for id in 1..=3 {
        hosts[id].start_replicas((1..=groups).map(|group| spec(group, id, 3, Sum::default()))).unwrap();
    }
    hosts.iter().for_each(|host| host.wait_ready(TIMEOUT).unwrap());
    hosts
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
    let output = on(dir, &format!("{command} --json"));
    assert!(output.status.success(), "{command}: {}", said(&output));
    String::from_utf8_lossy(&output.stdout).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

pub(crate) fn json(dir: &Path, command: &str) -> Value {
    let [line] = json_lines(dir, command).try_into().unwrap();
    line
}

#[track_caller]
pub(crate) fn assert_printable(text: &str) {
    assert!(!text.contains(|c: char| c.is_control() && c != '\n'), "{text:?}");
}
