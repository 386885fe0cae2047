//! A host's store: snapshots, crashes, a full disk, and stores that belong elsewhere.

use crate::support::*;
use longboat::view::FindingKind;
use longboat::{HostId, OpenError};
use longboat_ranges::{Kv, RangeStore};
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use testkit::{Hosts, TIMEOUT, assert_has, copy_dir, restore_with_deleted, temp_dir, wait_for};

#[test]
fn a_large_range_moves_through_ingested_files_and_survives_a_restart() {
    let mut hosts = start(2, |_| store().log_bytes(1 << 20));
    let first = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&first, 0..40, 500_000);
    first.split_at(key(2)).wait().unwrap();
    move_replica(&hosts[1], range_of(&first, &key(2)).group, 1, 2);
    hosts.restart(2);
    hosts.restart(1);
    assert!(collect(kv(&hosts[1]).scan(..)) == rows);
}

#[test]
fn a_host_that_missed_splits_catches_up_and_keeps_no_old_rows() {
    let (mut hosts, stores) = start_in_memory(4, store().log_bytes(1 << 10));
    let kv = create::<Kv>(&hosts, "kv", 3);
    fill(&kv, 0..40, 1_000);
    hosts.abort(3);
    stores[3].lose_power(|_| 0);
    [10, 30, 20].into_iter().for_each(|boundary| kv.split_at(key(boundary)).wait().unwrap());
    let rows = fill(&kv, 0..40, 500);
    hosts.open(3);
    verify(&hosts, &kv);
    assert!(stores[3].bytes() < 22_000, "{}", stores[3].bytes());

    kv.list(..).wait().unwrap().iter().for_each(|range| move_replica(&hosts[1], range.group, 3, 4));
    wait_for("an empty store", || stores[3].bytes() < 100);
    assert_eq!(collect(kv.scan(..)), rows);
}

#[test]
fn a_retry_gets_its_output_after_every_replica_has_restarted() {
    let mut hosts = Hosts::in_memory(2, |setup| {
        if setup.id == 1 {
            install(setup, store().space::<Lists>("lists"));
        }
    });
    hosts.connected();
    let (local, remote) = (create::<Lists>(&hosts, "lists", 1), handle::<Lists>(&hosts[2], "lists"));
    assert_eq!(remote.write(("a".into(), 1)).wait().unwrap(), 1);
    hosts.network().intercept(|from, _, _| from == 1);
    let unanswered = remote.write(("a".into(), 2));
    wait_for("the command", || local.read("a".into()).wait().unwrap() == [1, 2]);
    assert_eq!(local.write(("a".into(), 3)).wait().unwrap(), 3);
    hosts.restart(1);
    hosts.network().intercept(|_, _, _| false);
    assert_eq!(unanswered.wait().unwrap(), 2);
    assert_eq!(remote.read("a".into()).wait().unwrap(), [1, 2, 3]);
}

#[test]
fn a_full_disk_stops_one_replica_and_loses_nothing() {
    let (mut hosts, stores) = start_in_memory(3, store());
    let kv = create::<Kv>(&hosts, "kv", 3);
    let (mut rows, group) = (fill(&kv, 0..5, 10), range_of(&kv, "").group);
    stores[3].set_full(true);
    rows.extend(fill(&kv, 5..10, 10));
    wait_for("the failure", || {
        hosts[3].replica(group).is_err_and(|error| error.to_string().contains("no storage space"))
    });
    stores[3].set_full(false);
    hosts.restart(3);
    verify(&hosts, &kv);
    assert_eq!(collect(kv.scan(..)), rows);
}

fn refusal(hosts: &mut Hosts, id: u64, store: RangeStore) -> String {
    hosts.try_open_with(id, |setup| install(setup, store)).unwrap_err().to_string()
}

#[test]
fn a_store_opens_only_with_its_own_data_directory() {
    let dirs = temp_dir();
    let (root, dir) = (dirs.path().to_owned(), |name: &str| dirs.path().join(name));
    let mut hosts = start(3, move |id| store().log_bytes(1 << 10).directory(root.join(id.to_string())));
    let rows = fill(&create::<Kv>(&hosts, "kv", 3), 0..20, 500);
    hosts.close_all();
    fs::create_dir(dir("old")).unwrap();
    copy_dir(&dir("1"), &dir("old"));
    hosts.open(1);
    hosts.close(1);

    let at = |path: &Path| store().directory(path);
    assert_has(&refusal(&mut hosts, 1, at(&dir("2"))), "belongs to another data directory");
    assert_has(&refusal(&mut hosts, 1, at(&dir("old"))), "one of them is an old copy");
    assert_has(&refusal(&mut hosts, 1, at(&dir("mistyped"))), "it is empty, but the host has used one before");
    assert_has(&refusal(&mut hosts, 1, store()), "ranges.paired");
    assert!(!dir("mistyped").exists());

    // The remedy for a lost store.
    fs::remove_dir_all(dir("1")).unwrap();
    fs::remove_file(hosts.dir(1).join("ranges.paired")).unwrap();
    (1..=3).for_each(|id| hosts.open(id));
    verify(&hosts, &kv(&hosts[2]));
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);

    hosts.wipe(3);
    assert_has(&refusal(&mut hosts, 3, at(&dir("3"))), "move the store aside");
}

#[test]
fn a_copy_of_a_running_store_is_refused_after_a_rollback() {
    let dirs = temp_dir();
    let (root, dir) = (dirs.path().to_owned(), |name: &str| dirs.path().join(name));
    let mut hosts = start(2, move |id| store().directory(root.join(id.to_string())));
    let own = create::<Kv>(&hosts, "kv", 2);
    own.put("a", "saved").wait().unwrap();
    back_up_whole(&hosts, &dir("backup"));
    own.put("a", "rolled back").wait().unwrap();
    for id in ["1", "2"] {
        fs::create_dir(dir(&format!("old-{id}"))).unwrap();
        copy_dir(&dir(id), &dir(&format!("old-{id}")));
    }
    hosts[1].cluster().delete_group(range_of(&own, "").group, TIMEOUT).wait().unwrap();
    let _ = restore_with_deleted(&hosts[1], dir("backup")).unwrap();
    verify(&hosts, &own);
    hosts.close_all();

    for id in 1..=2 {
        assert_has(&refusal(&mut hosts, id, store().directory(dir(&format!("old-{id}")))), "is an old copy");
        hosts.open(id);
    }
    assert_eq!(kv(&hosts[1]).get("a").wait().unwrap(), Some("saved".into()));
}

#[test]
fn invalid_settings_are_refused_before_anything_is_written() {
    let mut hosts = start(0, |_| store());
    let id = hosts.add_closed();
    for (store, message) in [
        (store().space::<Lists>("kv"), "only once"),
        (store().space::<Kv>(""), "1 to 48 ASCII letters"),
        (store().split_bytes(0), "split_bytes"),
        (store().merge_bytes(3 << 20), "merge_bytes"),
        (store().merge_delay(std::time::Duration::ZERO), "merge_delay"),
        (store().rocksdb_options("level0_no_such_option=1"), "level0_no_such_option"),
        (store().rocksdb_options("compression=kNoCompression; prefix_extractor=fixed:12"), "\"prefix_extractor\", but"),
        (store().rocksdb_options("write_buffer_size=64K{;compaction_style=kCompactionStyleFIFO"), "may only have"),
        (store().rocksdb_options("{compaction_style=kCompactionStyleFIFO}"), "may only have"),
        (store().group_config(|config| config.heartbeat_interval_ms = 0), "heartbeat_interval_ms"),
    ] {
        let error = hosts.try_open_with(id, |setup| install(setup, store)).unwrap_err();
        assert!(matches!(error, OpenError::Config(_)), "{error}");
        assert_has(&error.to_string(), message);
    }
    assert!(!testkit::has_files(hosts.dir(id)));

    let options = "block_based_table_factory={block_size=8K;no_block_cache=false}; write_buffer_size=7M;";
    hosts.open_with(id, |setup| install(setup, store().rocksdb_options(options)));
    assert_has(&fs::read_to_string(hosts.dir(id).join("ranges/LOG")).unwrap(), "write_buffer_size: 7340032");
}

/// Waits for an error of health that names host 3.
fn reports(hosts: &Hosts, kind: FindingKind) {
    wait_for(kind.name(), || {
        let health = hosts[1].cluster().health(TIMEOUT).wait().unwrap();
        !health.healthy && health.findings.iter().any(|found| found.kind == kind && found.hosts == [HostId(3)])
    });
}

/// Overwrites a part of one row in each large table.
fn corrupt_tables(dir: &Path) {
    const OFFSET: u64 = 500_000;
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let tables = paths.filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
    let files = tables.filter_map(|table| fs::File::options().write(true).open(table).ok());
    for file in files.filter(|file| file.metadata().unwrap().len() > 2 * OFFSET) {
        file.write_all_at(&[0xFF; 64], OFFSET).unwrap();
    }
}

#[test]
fn a_corrupt_store_is_reported_until_it_is_replaced_and_other_replicas_answer() {
    let mut hosts = start(3, |_| store());
    // More than the block cache holds.
    let rows = fill(&create::<Kv>(&hosts, "kv", 3), 0..300, 10_000);
    verify(&hosts, &kv(&hosts[1]));
    // Opening turns RocksDB's log into a table.
    hosts.restart(3);
    let dir = hosts.dir(3).join("ranges");
    let local = kv(&hosts[3]);
    wait_for("the replica to stop", || {
        // A compaction can replace a table that the compaction has read before the damage.
        corrupt_tables(&dir);
        // The read that meets the corruption may fail.
        assert!(local.scan(..).collect::<Result<Vec<_>, _>>().ok().is_none_or(|read| read == rows));
        !hosts[3].stopped_groups().is_empty()
    });
    assert!(collect(local.scan(..)) == rows);
    reports(&hosts, FindingKind::StoreCorrupt);
    hosts.restart(3);
    reports(&hosts, FindingKind::StoreCorrupt);

    hosts.close(3);
    fs::rename(&dir, dir.with_extension("old")).unwrap();
    fs::remove_file(dir.with_extension("paired")).unwrap();
    hosts.open(3);
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
    verify(&hosts, &kv(&hosts[3]));
}

#[test]
fn a_store_that_is_moved_under_its_host_is_reported() {
    let hosts = start(3, |_| store());
    create::<Kv>(&hosts, "kv", 3);
    let dir = hosts.dir(3).join("ranges");
    fs::rename(&dir, dir.with_extension("moved")).unwrap();
    reports(&hosts, FindingKind::FilesMissing);
    fs::rename(dir.with_extension("moved"), &dir).unwrap();
    wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
}

#[test]
fn files_that_are_deleted_from_a_running_store_are_reported() {
    let (aside, mut hosts) = (temp_dir(), start(3, |_| store()));
    verify(&hosts, &create::<Kv>(&hosts, "kv", 3));
    // RocksDB turns its log into a table when it opens.
    hosts.restart(3);
    fill(&kv(&hosts[3]), 0..4, 100_000);
    verify(&hosts, &kv(&hosts[3]));
    let dir = hosts.dir(3).join("ranges");
    for part in [".log", "MANIFEST", ".sst"] {
        let names = fs::read_dir(&dir).unwrap().map(|entry| entry.unwrap().file_name());
        let names = Vec::from_iter(names.filter(|name| name.to_string_lossy().contains(part)));
        names.iter().for_each(|name| fs::rename(dir.join(name), aside.path().join(name)).unwrap());
        reports(&hosts, FindingKind::FilesMissing);
        names.iter().for_each(|name| fs::write(dir.join(name), "").unwrap());
        reports(&hosts, FindingKind::FilesMissing);
        names.iter().for_each(|name| fs::rename(aside.path().join(name), dir.join(name)).unwrap());
        wait_for("clean health", || hosts[1].cluster().health(TIMEOUT).wait().unwrap().healthy);
    }
}

#[test]
fn ranges_start_without_the_record_of_their_factory() {
    let mut hosts = start(1, |_| store());
    create::<Kv>(&hosts, "kv", 1).put("key", "value").wait().unwrap();
    hosts.close(1);
    fs::remove_file(hosts.dir(1).join("placement")).unwrap();
    for _ in 0..2 {
        hosts.open(1);
        assert_eq!(collect(kv(&hosts[1]).scan(..)).len(), 1);
        hosts.close(1);
    }
}

#[test]
fn a_first_range_starts_without_that_record_and_without_its_unsynced_rows() {
    let (mut hosts, stores) = start_in_memory(1, store());
    create::<Kv>(&hosts, "kv", 1).put("key", "value").wait().unwrap();
    hosts.abort(1);
    stores[1].lose_power(|_| 0);
    fs::remove_file(hosts.dir(1).join("placement")).unwrap();
    hosts.open(1);
    assert_eq!(collect(kv(&hosts[1]).scan(..)).len(), 1);
}
