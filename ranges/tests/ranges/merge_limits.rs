//! What keeps two ranges apart, for a while or for good, and merges on slow and full disks.

use crate::support::*;
use longboat::RangeState::{Retired, Serving};
use longboat::{BackupOptions, FileSystem, HealthCause, HostId, LockKind, OsFileSystem, ReplicaKind};
use longboat_ranges::testing::ManualMerge;
use longboat_ranges::testing::MergeStep::*;
use longboat_ranges::{ErrorKind, Kv};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::{Duration, Instant};
use testkit::{Hosts, SlowDisk, TIMEOUT, assert_has, temp_dir, until, wait_for};

const SOON: Duration = Duration::from_millis(100);

#[test]
fn a_range_that_has_just_split_or_is_busy_does_not_merge() {
    const DELAY: Duration = Duration::from_millis(300);
    let hosts = start(1, |_| store().split_bytes(64 << 10).merge_delay(DELAY));
    let kv = create::<Kv>(&hosts, "kv", 1);
    // The idle neighbour of the busy range also tries to merge at the boundary. In the case without writes, only the
    // recent split delays the merge.
    for (busy, writing) in [("a", 3 * DELAY), ("x", 3 * DELAY), ("x", Duration::ZERO)] {
        let begun = Instant::now();
        divide(&kv, "m");
        // An upper bound on the longest time for which the range has gone without a write.
        let (mut last, mut calm) = (begun, Duration::ZERO);
        while begun.elapsed() < writing && starts(&kv).len() == 2 {
            let before = Instant::now();
            kv.put(busy, [0; 100]).wait().unwrap();
            (last, calm) = (before, calm.max(last.elapsed()));
            std::thread::sleep(DELAY / 20);
        }
        wait_for("the merge", || starts(&kv).len() == 1);
        assert!(calm.max(last.elapsed()) >= DELAY, "{busy} for {writing:?}");
    }
}

#[test]
fn the_halves_of_a_split_merge_only_far_below_its_size() {
    let hosts = start(1, |_| store().split_bytes(16 << 10).merge_delay(SOON / 10));
    let kv = create::<Kv>(&hosts, "kv", 1);
    fill(&kv, 0..20, 1_000);
    wait_for("the split", || starts(&kv).len() == 2);
    let halves = kv.list(..).wait().unwrap();
    kv.delete_span(key(3)..key(17)).wait().unwrap();
    std::thread::sleep(5 * SOON);
    assert_eq!(range_of(&kv, &key(19)).group, halves[1].group);
    kv.delete_span(key(17)..).wait().unwrap();
    wait_for("the merge", || starts(&kv).len() == 1);
}

#[test]
fn rows_that_exceed_a_command_never_freeze_their_range() {
    let hosts = start(1, |_| store().merge_delay(SOON / 10));
    let kv = create::<Kv>(&hosts, "kv", 1);
    // The keys and values of these rows alone would fit into a command.
    fill(&kv, 1..5, hosts.config(1).payload_bytes_max / 4 - key(1).len());
    kv.put(key(0), "").wait().unwrap();
    // The split follows the writes, since empty halves could begin to merge before their boundary is fixed.
    kv.split_at(key(1)).wait().unwrap();
    let generation = || hosts[1].cluster().ranges(TIMEOUT).wait().unwrap().ranges[0].descriptor.generation;
    let before = generation();
    kv.release_boundary(key(1)).wait().unwrap();
    let error = kv.merge_at(key(1)).wait().unwrap_err();
    assert_eq!(error.kind, ErrorKind::TooLarge);
    assert_has(&error.detail, "payload_bytes_max");
    std::thread::sleep(2 * SOON);
    assert_eq!(generation(), before, "the left range was reserved");
    kv.delete(key(1)).wait().unwrap();
    wait_for("the merge", || starts(&kv).len() == 1);
}

#[test]
fn a_range_does_not_merge_into_one_with_fewer_replicas() {
    let (hosts, _) = start_in_memory(3, store().merge_delay(SOON));
    let kv = create::<Kv>(&hosts, "kv", 1);
    kv.split_at("m").wait().unwrap();
    let [left, right] = ["a", "x"].map(|key| range_of(&kv, key).group);
    let add = |group, host, kind| {
        until("a replica", || hosts[1].cluster().add_replica(group, HostId(host), kind, None, TIMEOUT).wait().ok());
    };
    [2, 3].into_iter().for_each(|host| add(right, host, ReplicaKind::Voter));
    kv.release_boundary("m").wait().unwrap();
    for host in [2, 3] {
        let error = kv.merge_at("m").wait().unwrap_err();
        assert_eq!((error.kind, error.may_have_applied), (ErrorKind::Invalid, false));
        assert_has(&error.detail, "the right one has 3 voting");
        std::thread::sleep(2 * SOON);
        assert_eq!(range_of(&kv, "x").group, right);
        add(left, host, ReplicaKind::Voter);
    }
    wait_for("the merge", || starts(&kv).len() == 1);
}

#[test]
fn a_merge_neither_overtakes_a_waiting_backup_nor_runs_beside_it() {
    let (hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let (kv, cluster) = (create::<Kv>(&hosts, "kv", 1), hosts[1].cluster());
    divide(&kv, "m");
    let waits = |kind| {
        let locks = cluster.catalog(TIMEOUT).wait().unwrap().summary.locks;
        locks.iter().any(|lock| lock.kind == kind && !lock.granted)
    };
    let earlier = cluster.exclude_backups("an earlier merge", TIMEOUT).wait().unwrap();
    let ((started, has_started), (resume, resumed)) = (channel(), channel::<()>());
    let backup = cluster.backup(dir.path(), BackupOptions::default(), move |progress| {
        if progress.groups_total > 0 {
            _ = (started.send(()), resumed.recv());
        }
        ControlFlow::Continue(())
    });
    wait_for("the backup's request", || waits(LockKind::Backup));
    let merge = kv.merge_at("m");
    wait_for("the merge's request", || waits(LockKind::Operation));
    drop(earlier);
    has_started.recv().unwrap();

    // The last attempts of such a call have almost no time. On a busy machine, the first attempt may also run out of
    // time.
    wait_for("five errors in a row that name the backup", || {
        let error = || kv.with_timeout(SOON).merge_at("m").wait().unwrap_err();
        (0..5).all(|_| error().detail.contains("a backup at host 1"))
    });
    assert_eq!(starts(&kv).len(), 2);
    drop(resume);
    assert!(backup.wait().unwrap().manifest.is_complete());
    merge.wait().unwrap();
    assert_eq!(starts(&kv).len(), 1);
}

#[test]
fn a_merge_ends_although_its_source_is_slower_than_its_steps() {
    let disk = SlowDisk::default();
    let slow = disk.clone();
    let hosts = Hosts::start(2, move |setup| {
        let disk = if setup.id == 2 { slow.clone() } else { SlowDisk::default() };
        setup.builder(|builder| builder.extension(manual_store(NEVER)).file_system(Arc::new(disk)));
    });
    let kv = create::<Kv>(&hosts, "kv", 1);
    divide(&kv, "m");
    move_replica(&hosts[1], range_of(&kv, "x").group, 1, 2);
    let merge = ManualMerge::plan(&kv, "m", SOON / 2).wait().unwrap();
    disk.delay(2 * SOON);
    send(&merge, &kv, &[Reserve, Freeze]);
    assert_eq!(at_rest(&hosts[1], Serving).len(), 2);
    kv.merge_at("m").wait().unwrap();
    disk.recover();
}

fn open_below_reserve(hosts: &mut Hosts) {
    let free = OsFileSystem::default().free_bytes(hosts.dir(1)).unwrap().unwrap();
    hosts.open_with(1, |setup| setup.config.disk_reserve_bytes = free / 2 * 3);
    let cause = || hosts[1].cluster().node().host().own_health().cause();
    wait_for("a measurement of the disk", || cause() == Some(HealthCause::LowDiskSpace));
}

#[test]
fn below_the_disk_reserve_paused_ranges_return_to_service() {
    let (mut hosts, dir) = (start(1, |_| manual_store(NEVER)), temp_dir());
    let first = create::<Kv>(&hosts, "kv", 1);
    let rows = fill(&first, 0..4, 10);
    (1..4).for_each(|boundary| divide(&first, &key(boundary)));
    back_up_whole(&hosts, dir.path());
    for (boundary, steps) in [(1, &[Reserve, Freeze][..]), (3, &[Reserve, Freeze, Commit][..])] {
        send(&ManualMerge::plan(&first, &key(boundary), 5 * SOON).wait().unwrap(), &first, steps);
    }
    hosts.close(1);
    open_below_reserve(&mut hosts);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
    at_rest(&hosts[1], Retired);

    // Restored ranges check their keys.
    hosts.found_from(&[1], &dir);
    hosts.close(1);
    open_below_reserve(&mut hosts);
    assert_eq!(collect(kv(&hosts[1]).scan(..)), rows);
}

#[test]
fn below_the_disk_reserve_deletions_pass_and_free_their_space() {
    let mut hosts = Hosts::start(2, |setup| {
        if setup.id == 1 {
            install(setup, manual_store(NEVER));
        }
    });
    hosts.connected();
    let rows = fill(&create::<Kv>(&hosts, "kv", 1), 0..100, 10_000);
    hosts.close(1);
    open_below_reserve(&mut hosts);
    let (local, remote) = (kv(&hosts[1]), kv(&hosts[2]));
    let stored = || {
        let files = std::fs::read_dir(hosts.dir(1).join("ranges")).unwrap().map(Result::unwrap);
        let tables = files.filter(|file| file.path().extension().is_some_and(|it| it == "sst"));
        tables.map(|file| file.metadata().map_or(0, |it| it.len())).sum::<u64>()
    };
    assert_eq!(local.with_timeout(SOON).put(key(0), "refused").wait().unwrap_err().kind, ErrorKind::Timeout);
    assert!(stored() > 1_000_000);

    local.delete_span(key(30)..).wait().unwrap();
    wait_for("the space of the span", || stored() < 400_000);
    assert!(remote.delete(key(1)).wait().unwrap());
    assert!(local.compare_and_set(key(2), Some(&rows[2].1), None).wait().unwrap());
    remote.delete_span(key(3)..).wait().unwrap();
    wait_for("the space of single rows", || stored() < 100_000);
    assert_eq!(collect(local.scan(..)), rows[..1]);
}

#[test]
fn the_end_of_a_merge_is_logged() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let writer = Arc::new(log.reopen().unwrap());
    // Only a global `tracing` subscriber receives the events of the hosts' threads.
    let subscriber = tracing_subscriber::fmt().with_env_filter("longboat_ranges::host::machine=info").with_ansi(false);
    subscriber.with_writer(writer).init();
    let hosts = start(1, |_| manual_store(NEVER).space::<Kv>("logged"));
    let kv = create::<Kv>(&hosts, "logged", 1);
    divide(&kv, "m");
    let merge = plan(&kv, "m");
    send(&merge, &kv, &[Reserve, Abort, Thaw, FinishAbort]);
    kv.merge_at("m").wait().unwrap();
    for event in ["a merge was aborted", "a merge has finished"] {
        let line = format!("{event} group={} source={}", merge.target, merge.source);
        wait_for(event, || std::fs::read_to_string(log.path()).unwrap().contains(&line));
    }
}
