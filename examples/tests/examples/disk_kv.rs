//! `disk_kv` as a process that is killed again and again, and its state machine on a disk that loses power.

use crate::power;
use bytes::Bytes;
use longboat::{DiskMachine, Index, StopSignal};
use longboat_examples::disk::{DiskKv, Question, Shown};
use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use tempfile::TempDir;
use testkit::Process;

const KILLS: u64 = 12;

fn disk_kv(data: &Path) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_disk_kv"));
    // Few entries between snapshots: the log is let go of many times, and only the storage has what was in it.
    command.arg("--data").arg(data).args(["--snapshot-entries", "200", "--compaction-overhead", "10"]);
    command
}

fn dump(data: &Path) -> BTreeMap<u64, String> {
    let output = disk_kv(data).arg("dump").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let text = String::from_utf8(output.stdout).unwrap();
    let pairs = text.lines().map(|line| line.split_once(' ').unwrap());
    pairs.map(|(key, value)| (key.parse().unwrap(), value.to_owned())).collect()
}

#[test]
fn killed_at_any_moment_it_loses_nothing_and_applies_nothing_twice() {
    let seed = std::env::var("DISK_KV_SEED")
        .ok()
        .and_then(|s| s.parse().ok())
        .unwrap_or_else(|| u64::from(std::process::id()));
    println!("replay: DISK_KV_SEED={seed} cargo test --release -p longboat-examples --test examples disk_kv");
    let mut rng = longboat::driven::Rng::new(seed);
    let data = TempDir::new().unwrap();
    let (mut acknowledged, mut next) = (Vec::new(), 0u64);
    for _ in 0..KILLS {
        let mut child = Process::spawn(disk_kv(data.path()).args(["load", &next.to_string()]).stdout(Stdio::piped()));
        let mut lines = child.take_lines();
        // Killed after some acknowledgements, and then a moment that is not theirs; the rest of what it said counts as
        // well.
        let count = 1 + rng.below(3_000);
        for _ in 0..count {
            acknowledged.push(lines.next().expect("it goes on until it is killed").parse::<u64>().unwrap());
        }
        std::thread::sleep(Duration::from_micros(rng.below(3_000)));
        drop(child);
        acknowledged.extend(lines.filter_map(|line| line.parse::<u64>().ok()));
        next = acknowledged.iter().max().unwrap() + 1_000;
    }
    let found = dump(data.path());
    let lost: Vec<&u64> = acknowledged.iter().filter(|n| !found.contains_key(n)).collect();
    let twice: Vec<_> = found.iter().filter(|(_, value)| *value != "1").collect();
    assert!(lost.is_empty(), "of {} acknowledged, lost: {lost:?}", acknowledged.len());
    assert!(twice.is_empty(), "applied more than once: {twice:?}");
    assert!(found.len() > KILLS as usize, "something was written");
}

#[test]
fn values_survive_a_restart() {
    let data = TempDir::new().unwrap();
    assert!(disk_kv(data.path()).args(["set", "7", "seven"]).status().unwrap().success());
    let output = disk_kv(data.path()).args(["get", "7"]).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stdout), "seven\n");
}

/// What a snapshot holds of a state with one key: the applied index, then the key, with the byte that users' keys begin
/// with, and the value, each after its length.
fn state(applied: u64, value: &[u8]) -> Vec<u8> {
    let mut bytes = applied.to_le_bytes().to_vec();
    for part in [&b"\x01key"[..], value] {
        bytes.extend((part.len() as u32).to_le_bytes());
        bytes.extend(part);
    }
    bytes
}

fn value(reader: &<DiskKv as DiskMachine>::Reader) -> Bytes {
    match DiskKv::lookup(reader, Question::Get("key".into())).unwrap() {
        Shown::Value(Some(value)) => value,
        other => panic!("{other:?}"),
    }
}

/// States that are on the disk.
fn states(dir: &Path) -> usize {
    std::fs::read_dir(dir).unwrap().filter(|entry| entry.as_ref().unwrap().path().is_dir()).count()
}

#[test]
fn replaced_state_is_deleted_with_its_last_reader() {
    let dir = TempDir::new().unwrap();
    let mut kv = DiskKv::new(dir.path());
    assert_eq!(kv.open(&StopSignal::default()).unwrap(), Index::ZERO);
    kv.recover(&mut &state(5, b"one")[..]).unwrap();
    assert_eq!(states(dir.path()), 1, "nobody has read the empty one");
    let reader = kv.reader();
    kv.recover(&mut &state(9, b"two")[..]).unwrap();
    assert_eq!(value(&reader), "one");
    assert_eq!(value(&kv.reader()), "two");
    assert_eq!(states(dir.path()), 2);
    drop(reader);
    assert_eq!(states(dir.path()), 1);
    drop(kv);
    let mut kv = DiskKv::new(dir.path());
    assert_eq!(kv.open(&StopSignal::default()).unwrap(), Index(9));
    assert_eq!(value(&kv.reader()), "two");
}

#[test]
fn the_largest_value_that_a_host_takes_is_recovered() {
    let dir = TempDir::new().unwrap();
    let mut kv = DiskKv::new(dir.path());
    kv.open(&StopSignal::default()).unwrap();
    kv.recover(&mut &state(5, "x".repeat(15 << 20).as_bytes())[..]).unwrap();
    assert_eq!(value(&kv.reader()).len(), 15 << 20);
}

#[test]
fn power_loss_neither_loses_nor_repeats_commands() {
    power::power_loss_neither_loses_nor_repeats_commands();
}
