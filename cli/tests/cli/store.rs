//! `store inspect`, `store verify`, `log dump` and `checkdisk`.

use crate::cluster::{assert_printable, config, json, json_lines, on, open, refusal, spec, text};
use crate::{run, said};
use longboat::*;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use tempfile::TempDir;
use testkit::*;

const ESCAPES: &[u8] = b"\x1b[2J\xc2\x9b\n";

fn put(group: &Group<Sink>, command: &[u8]) -> u64 {
    group.propose(command.to_vec(), TIMEOUT).unwrap().wait().unwrap()
}

/// A stopped host. Group 1 has a snapshot, compressed entries and a membership change.
fn stopped(change: impl FnOnce(NodeHostConfig) -> NodeHostConfig) -> TempDir {
    let dir = temp_dir();
    let host = NodeHost::open(change(config(dir.path(), 1))).unwrap();
    let mut specs = [1, 2].map(|group| spec(group, 1, 1, Sink));
    specs[0].1.entry_compression = Compression::Lz4;
    let groups = host.start_replicas(specs).unwrap();
    put(&groups[1], b"early entry");
    put(&groups[0], ESCAPES);
    put(&groups[0], &[b'a'; 5000]);
    groups[0].request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    groups[0].add_non_voting(ReplicaId(12), HostId(2), TIMEOUT).unwrap().wait().unwrap();
    host.close(TIMEOUT).unwrap();
    dir
}

/// The modification time and contents of everything under `dir`.
fn tree(dir: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let modified = fs::metadata(dir).unwrap().modified().unwrap();
    let mut found = BTreeMap::from([(dir.to_owned(), (modified, fs::read(dir).unwrap_or_default()))]);
    found.extend(fs::read_dir(dir).into_iter().flatten().flat_map(|entry| tree(&entry.unwrap().path())));
    found
}

/// Flips a bit of `needle` in each file under `dir` that contains it.
fn corrupt(dir: &Path, needle: &[u8]) {
    let flip = |(path, (_, mut bytes)): (PathBuf, (SystemTime, Vec<u8>))| {
        let at = bytes.windows(needle.len()).position(|window| window == needle)?;
        bytes[at] ^= 1;
        fs::write(path, bytes).ok()
    };
    assert!(tree(dir).into_iter().filter_map(flip).count() > 0, "no file has {}", needle.escape_ascii());
}

/// Runs every offline command, checks that they change nothing, and returns the problems that `verify` found.
fn problems(dir: &Path) -> Vec<Value> {
    let before = tree(dir);
    text(dir, "store inspect");
    on(dir, "log dump --group 2");
    let verified = on(dir, "store verify --json");
    assert!(tree(dir) == before, "a file was changed");
    let report: Value = serde_json::from_slice(&verified.stdout).unwrap_or_else(|_| panic!("{}", said(&verified)));
    let problems = report["problems"].as_array().unwrap().clone();
    assert_eq!((verified.status.success(), &report["ok"]), (problems.is_empty(), &problems.is_empty().into()));
    problems
}

#[test]
fn an_intact_store_is_shown_and_left_unchanged() {
    let dir = stopped(|config| config);
    let dir = dir.path();
    // Opening RocksDB for writing would delete this file.
    fs::write(dir.join("kv/000999.sst"), "orphan").unwrap();
    assert_eq!(problems(dir), [""; 0]);
    let store = json(dir, "store inspect");
    let group = &store["groups"][0];
    assert_eq!((&store["host"], &group["replica"], &group["state"]), (&1.into(), &11.into(), &"stored".into()));
    assert_eq!(json(dir, "store verify")["snapshots"], 1);
    assert_has(&text(dir, "store inspect --group 2"), "11=1");

    let entries = json_lines(dir, "log dump --group 1");
    assert_eq!(entries.last().unwrap()["index"], group["last_index"]);
    let commands: Vec<_> = entries.iter().filter(|entry| entry["kind"] == "command").collect();
    assert_eq!(commands[0]["payload_hex"], "1b5b324ac29b0a");
    assert_eq!(
        (&commands[1]["payload_hex"], &commands[1]["index"]),
        (&"61".repeat(5000).into(), &group["snapshot_index"])
    );
    let index = &commands[0]["index"];
    assert_eq!(&json(dir, &format!("log dump --group 1 --from {index} --to {index}")), commands[0]);
    let dump = text(dir, "log dump --group 1");
    assert_printable(&dump);
    for part in [r#""\x1b[2J\xc2\x9b\n""#, "aaaa\"...", "add non-voting member 12 on host 2"] {
        assert_has(&dump, part);
    }
    assert_has(&refusal(dir, "log dump --group 1 --from 99"), "has entries 1 to");
    assert_has(&refusal(dir, "log dump --group 9"), "group 9 has no replica");
}

#[test]
fn a_corrupt_journal_snapshot_and_host_file_are_reported_and_not_repaired() {
    let dir = stopped(|config| config);
    let dir = dir.path();
    corrupt(&dir.join("journal"), b"early entry");
    corrupt(&dir.join("snapshots"), b"saved state");
    fs::write(dir.join("peers"), "garbage").unwrap();
    let found = problems(dir);
    assert_eq!(found.iter().map(|problem| problem["group"].as_u64()).collect::<Vec<_>>(), [None, Some(1), Some(2)]);
    for (problem, part) in found.iter().zip(["peers", "snapshot", "quarantined"]) {
        assert_has(problem["error"].as_str().unwrap(), part);
    }
    assert_has(&refusal(dir, "log dump --group 2"), "quarantined");
}

#[test]
fn a_torn_tail_is_not_a_problem_and_is_not_erased() {
    let dir = stopped(|config| config);
    let path = dir.path().join("journal/00000001.seg");
    let mut bytes = fs::read(&path).unwrap();
    let at = bytes.windows(11).position(|window| window == b"early entry").unwrap();
    bytes[at..].fill(0);
    fs::write(path, bytes).unwrap();
    assert_eq!(problems(dir.path()), [""; 0]);
    assert_has(&text(dir.path(), "store verify"), "incomplete write");
}

#[test]
fn each_host_file_is_verified() {
    let dir = stopped(|config| config);
    // The first corrupt file is reported, and the files are checked in the reverse order of this list.
    for name in ["hosts", "openings", "peers"] {
        fs::write(dir.path().join(name), "garbage").unwrap();
        assert_has(problems(dir.path())[0]["error"].as_str().unwrap(), &format!("/{name}"));
    }
}

#[test]
fn checkpointed_entries_are_read_and_their_corruption_starts_no_rebuild() {
    let dir = temp_dir();
    let dir = dir.path();
    let host = NodeHost::open(NodeHostConfig { journal_bytes_max: 4 << 20, ..config(dir, 1) }).unwrap();
    let groups = host.start_replicas([1, 2].map(|group| spec(group, 1, 1, Sink))).unwrap();
    put(&groups[1], b"early entry");
    // Compacting these leaves so little of each segment that it is copied into RocksDB, not archived.
    wait_for("checkpoint", || {
        put(&groups[0], &[7; 100 << 10]);
        let saved = groups[0].request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait();
        if let Ok(SnapshotOutcome::Saved { .. }) = saved {
            let _ = groups[0].request_compaction(Some(groups[0].info().snapshot_index), TIMEOUT).unwrap().wait();
        }
        host.info().log.checkpointed_entries > 0
    });
    host.close(TIMEOUT).unwrap();
    assert_eq!(problems(dir), [""; 0]);
    assert_ne!(json(dir, "store inspect")["checkpoint_record"], 0);
    assert_has(&text(dir, "log dump --group 2"), "early entry");
    corrupt(&dir.join("kv"), b"early entry");
    assert!(problems(dir).iter().any(|problem| problem["group"] == 2));
    assert_has(&refusal(dir, "log dump --group 2"), "corrupt");
}

#[test]
fn a_running_host_and_a_wrong_directory_are_refused() {
    let dir = temp_dir();
    let commands = ["store inspect", "store verify", "log dump --group 1"];
    for command in commands {
        assert_has(&refusal(dir.path(), command), "not a Longboat data directory");
        assert_has(&refusal(&dir.path().join("mistyped"), command), "not a Longboat data directory");
    }
    assert_eq!(count_files(dir.path()), 0);
    let host = open(dir.path(), 1);
    commands.iter().for_each(|command| assert_has(&refusal(dir.path(), command), "in use by a running host"));
    host.close(TIMEOUT).unwrap();

    let _reader = StoreReader::open(dir.path(), None).unwrap();
    text(dir.path(), "store verify");
    assert!(matches!(NodeHost::open(config(dir.path(), 1)), Err(OpenError::Log(StoreError::Locked(_)))));
}

#[test]
fn a_separate_journal_directory_is_read() {
    let journal = temp_dir();
    let dir = stopped(|config| NodeHostConfig { journal_dir: Some(journal.path().to_owned()), ..config });
    assert_has(&refusal(dir.path(), "store verify"), "--journal-dir");
    let verified = json(dir.path(), &format!("store verify --journal-dir {}", journal.path().display()));
    assert_eq!(verified["groups"], 3, "two groups and the catalog");
}

#[test]
fn checkdisk_measures_and_leaves_no_file() {
    let dir = temp_dir();
    let output = run(&["checkdisk", dir.path().to_str().unwrap(), "--duration", "100ms", "--json"]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", said(&output)));
    let number = |name: &str| report[name].as_u64().unwrap();
    assert!(number("syncs") > 0 && number("bytes_per_s") > 0, "{report}");
    assert!(["sync_p50_us", "sync_p99_us", "sync_max_us"].map(number).is_sorted(), "{report}");
    assert_eq!(output.status.success(), report["verdict"] == "good" || report["verdict"] == "usable");
    assert_eq!(count_files(dir.path()), 0);
    let missing = run(&["checkdisk", dir.path().join("missing").to_str().unwrap()]);
    assert!(!missing.status.success() && said(&missing).contains("cannot check"), "{}", said(&missing));
}
