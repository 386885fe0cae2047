//! Runs the `longboat` binary against real data directories.
#![allow(clippy::unwrap_used)]

mod backup;
#[cfg(feature = "s3")]
mod bucket;
#[cfg(feature = "s3")]
mod bucket_speed;
#[cfg(feature = "s3")]
mod bucket_stores;
mod catalog;
mod cert;
mod cluster;
mod config;
mod config_file;
mod copy;
mod endpoint;
mod health;
mod live;
mod paths;
mod rebalance;
mod recover;
mod reference;
mod remedies;
mod repair;
mod restore;
mod serve;
mod socket;
mod splits;
mod store;
mod strict;
mod terminal;
mod top;
mod view;

use longboat::*;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use tempfile::TempDir;
use testkit::*;

fn host(dir: &Path, id: u64) -> NodeHost {
    let config = NodeHostConfig { data_dir: dir.to_path_buf(), host_id: HostId(id), ..Default::default() };
    NodeHost::builder(config).waive_catalog().open().unwrap()
}

fn start(host: &NodeHost, start: ReplicaStart, replica: u64) -> Group<Sum> {
    let config = GroupConfig { group: GroupId(3), replica: ReplicaId(replica), ..Default::default() };
    host.start_replica(start, config, Sum::default).unwrap()
}

/// A directory of host 1 with a group of one member, whose sum is 42 in the snapshot and 50 in the log.
fn made() -> TempDir {
    let dir = temp_dir();
    let host = host(dir.path(), 1);
    let group = start(&host, ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]), 1);
    assert_eq!(group.propose(42, TIMEOUT).unwrap().wait(), Ok(42));
    snapshot(&group);
    assert_eq!(group.propose(8, TIMEOUT).unwrap().wait(), Ok(50));
    drop(group);
    host.close(TIMEOUT).unwrap();
    dir
}

fn run(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_longboat")).args(args).output().unwrap()
}

fn longboat(args: &[&str]) -> Output {
    run(&[&["snapshot"], args].concat())
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// Asserts whether a command succeeded, and that it printed `text`.
#[track_caller]
fn expect(output: &Output, success: bool, text: &str) {
    assert!(output.status.success() == success && said(output).contains(text), "{}", said(output));
}

#[track_caller]
fn json_of(output: &Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(output)))
}

fn export(data: &Path, to: &Path) -> PathBuf {
    let (data, to) = (data.to_str().unwrap(), to.to_str().unwrap());
    let output = longboat(&[
        "export",
        "--data-dir",
        data,
        "--host-id",
        "1",
        "--group",
        "3",
        "--allow-stale",
        "--to",
        to,
        "--json",
    ]);
    assert!(output.status.success(), "{}", said(&output));
    let line = json_of(&output);
    assert_eq!((&line["group"], &line["epoch"], &line["ok"]), (&3.into(), &1.into(), &true.into()));
    assert_eq!(line["members"][0]["kind"], "voter");
    PathBuf::from(line["dir"].as_str().unwrap())
}

#[test]
fn snapshot_is_exported_inspected_and_verified() {
    let (data, to) = (made(), temp_dir());
    let dir = export(data.path(), to.path());
    let dir = dir.to_str().unwrap();
    expect(&longboat(&["inspect", dir]), true, "replica 1 on host 1, voter");
    expect(&longboat(&["verify", dir]), true, "ok, group 3");
}

#[test]
fn a_directory_that_is_no_host_s_is_refused_and_left_as_it_was() {
    let (empty, to) = (temp_dir(), temp_dir());
    let to = to.path().to_str().unwrap();
    for data in [empty.path().to_owned(), empty.path().join("mistyped")] {
        let data = data.to_str().unwrap();
        expect(
            &longboat(&["export", "--data-dir", data, "--host-id", "1", "--group", "3", "--allow-stale", "--to", to]),
            false,
            "not a Longboat data directory",
        );
    }
    assert_eq!((count_files(empty.path()), count_files(Path::new(to))), (0, 0), "nothing is made");
}

#[test]
fn corruption_and_mistakes_are_refused_with_their_cause() {
    let (data, to) = (made(), temp_dir());
    let dir = export(data.path(), to.path());
    let data = data.path().to_str().unwrap();
    let path = dir.as_path();
    let dir = path.to_str().unwrap();
    let file = path.join("snapshot.bin");
    let mut bytes = std::fs::read(&file).unwrap();
    let at = bytes.len() / 2;
    bytes[at] ^= 4;
    std::fs::write(&file, bytes).unwrap();
    expect(&longboat(&["verify", dir]), false, "corrupt");
    let verified = longboat(&["verify", "--json", dir]);
    let line = json_of(&verified);
    assert_eq!((verified.status.success(), &line["ok"]), (false, &false.into()));
    let to = to.path().to_str().unwrap();
    expect(
        &longboat(&["export", "--data-dir", data, "--host-id", "1", "--group", "9", "--to", to]),
        false,
        "group 9 has no snapshot",
    );
    expect(
        &longboat(&["export", "--data-dir", data, "--host-id", "7", "--group", "3", "--allow-stale", "--to", to]),
        false,
        "belongs to host 1",
    );
}
