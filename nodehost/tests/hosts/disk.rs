//! On-disk state machines: restarts, streaming to followers, and lost or unopenable storage.

use longboat::*;
use testkit::*;

type Disks = Groups<Filed<List>>;

fn start(groups: u64, snapshot_entries: u64) -> Disks {
    Groups::of_kind(groups, snapshot_entries, |_| {})
}

/// The file of a replica's state machine.
fn storage(disks: &Disks, id: u64, group: u64) -> std::path::PathBuf {
    disks.storage(id).join(group.to_string())
}

/// The bytes of all files below a directory.
fn bytes(dir: &std::path::Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries.map(|e| if e.path().is_dir() { bytes(&e.path()) } else { e.metadata().map_or(0, |m| m.len()) }).sum()
}

fn snapshot_bytes(disks: &Disks, id: u64) -> u64 {
    bytes(&disks.dir(id).join("snapshots"))
}

#[test]
fn on_disk_machine_resumes_from_its_storage_and_its_snapshots_hold_no_state() {
    let mut disks = start(1, 0);
    disks.put_all(1, 1, 0..500);
    disks.put_all(1, 1, 500..510);
    let index = snapshot(&disks.group(1, 1));
    assert!(index.0 >= 510);
    assert_eq!(disks.group(1, 1).info().first_index.0, index.0 - 5 + 1, "compaction_overhead is 5");
    assert!(disks.probe(1).count(Call::Sync) >= 1, "the log is compacted only after a sync");
    assert!((1..2000).contains(&snapshot_bytes(&disks, 1)), "{} bytes", snapshot_bytes(&disks, 1));
    disks.put_all(1, 1, 510..520);
    disks.reopen_all();
    assert_eq!(disks.read(1, 1), (0..520).collect::<Vec<_>>());
    disks.put_all(2, 1, 520..530);
    (1..=3).for_each(|i| assert_eq!(disks.read(i, 1), (0..530).collect::<Vec<_>>()));
    assert_eq!(disks.group(1, 1).info().snapshots_installed, 0);
}

#[test]
fn on_disk_machines_are_compared_at_one_index() {
    let mut disks = start(1, 0);
    disks.put_all(1, 1, 0..50);
    let verify = |disks: &Disks, i: u64| until("a verdict", || disks.group(i, 1).verify(TIMEOUT).unwrap().wait().ok());
    let verdict = verify(&disks, 1);
    assert!(verdict.is_equal() && verdict.hashes.len() == 3, "{verdict:?}");
    disks.put_all(1, 1, 50..60);
    disks.close(3);
    flip_a_bit(&storage(&disks, 3, 1));
    disks.open(3);
    // The replica's stored state must not be mistaken for its state at an earlier index.
    let verdict = verify(&disks, 2);
    assert!(!verdict.is_equal() && verdict.hashes.len() == 3, "{verdict:?}");
    assert_eq!(verdict.hashes[&ReplicaId(1)], verdict.hashes[&ReplicaId(2)]);
}

#[test]
fn an_exported_snapshot_of_an_on_disk_machine_holds_its_state() {
    let disks = start(1, 0);
    disks.put_all(1, 1, 0..500);
    let dir = temp_dir();
    let bytes = bytes(&export(&disks.group(1, 1), &dir));
    assert!(bytes > 500 * 8, "{bytes} bytes");
}

#[test]
fn a_lagging_follower_is_streamed_the_state_without_a_copy_at_the_leader() {
    let mut disks = start(2, 40);
    for g in 1..=2 {
        disks.put_all(1, g, 0..10);
    }
    disks.close(3);
    for g in 1..=2 {
        disks.put_all(1, g, 10..300);
    }
    wait_for("truncated logs", || (1..=2).all(|g| (1..=2).all(|i| disks.group(i, g).info().first_index.0 > 100)));
    disks.open(3);
    for g in 1..=2 {
        assert_eq!(disks.read(3, g), (0..300).collect::<Vec<_>>());
        assert!(disks.group(3, g).info().snapshots_installed >= 1);
    }
    assert!(snapshot_bytes(&disks, 1) + snapshot_bytes(&disks, 2) < 4000, "only metadata is kept here");
    disks.close(3);
    disks.open(3);
    for g in 1..=2 {
        assert_eq!(disks.read(3, g), (0..300).collect::<Vec<_>>());
    }
}

#[test]
fn a_replica_whose_storage_was_lost_gets_a_full_snapshot() {
    let mut disks = start(1, 0);
    disks.put_all(1, 1, 0..200);
    for i in 1..=3 {
        wait_for("all applied", || disks.read(i, 1).len() == 200);
        snapshot(&disks.group(i, 1));
    }
    disks.close(3);
    std::fs::remove_file(storage(&disks, 3, 1)).unwrap();
    disks.open(3);
    assert_eq!(disks.read(3, 1), (0..200).collect::<Vec<_>>());
    disks.put_all(3, 1, 200..210);
    assert_eq!(disks.read(3, 1), (0..210).collect::<Vec<_>>());
    // After a restart, host 3 continues from the snapshot that it was sent.
    disks.close(3);
    disks.open(3);
    assert_eq!(disks.read(3, 1), (0..210).collect::<Vec<_>>());
    assert_eq!(disks.group(3, 1).info().snapshots_installed, 0);
}

#[test]
fn a_replica_whose_storage_was_lost_after_periodic_snapshots_gets_a_full_one() {
    let mut disks = start(1, 40);
    disks.put_all(1, 1, 0..200);
    wait_for("a compaction", || disks.group(3, 1).info().first_index.0 > 100);
    disks.close(3);
    std::fs::remove_file(storage(&disks, 3, 1)).unwrap();
    disks.open(3);
    assert_eq!(disks.read(3, 1), (0..200).collect::<Vec<_>>());
}

#[test]
fn storage_that_can_not_be_opened_stops_its_replica_and_no_other() {
    let mut disks = start(3, 0);
    disks.put_all(1, 1, 0..5);
    disks.close(3);
    disks.hosts.open(3);
    let (host, probes) = (disks[3].clone(), [(); 3].map(|()| Probe::default()));
    probes[1].fail(Call::Open);
    probes[2].panic(Call::Open);
    let machine = |g: u64| Filed::<List>::new(&probes[g as usize - 1], Some(storage(&disks, 3, g)));
    host.start_replicas((1..=3).map(|g| (bootstrap(1..=3), disks.config(3, g), machine(g)))).unwrap();
    assert_eq!(disks.read(3, 1), (0..5).collect::<Vec<_>>());
    for g in [2, 3] {
        wait_for("the replica to stop", || host.replica(GroupId(g)).is_err());
        disks.put_all(1, g, 0..5);
        let error =
            host.start_replica(ReplicaStart::Restart, disks.config(3, g), || machine(g)).expect_err("still broken");
        assert!(matches!(&error, StartError::Machine { group: GroupId(n), .. } if *n == g), "{error}");
        disks.start_replica(3, g).expect("repaired");
        assert_eq!(disks.read(3, g), (0..5).collect::<Vec<_>>());
    }
}

#[test]
fn stopped_replica_closes_its_storage_before_it_can_restart() {
    let disks = start(1, 0);
    disks.put_all(1, 1, 0..5);
    let host = &disks[3];
    let handle = disks.group(3, 1);
    for round in 1..=5 {
        host.stop_replica(GroupId(1)).expect("runs");
        let group = until("another start", || match disks.start_replica(3, 1) {
            Err(StartError::AlreadyStarted(_)) => None,
            started => Some(started.unwrap()),
        });
        disks.put_all(1, 1, round * 5..round * 5 + 5);
        assert_eq!(group.read((), TIMEOUT).unwrap().wait().expect("a read").len() as u64, round * 5 + 5);
    }
    assert!(handle.stale_read(()).is_err(), "a handle of a stopped replica reads nothing");
}

#[test]
fn an_on_disk_machine_has_no_sessions() {
    let disks = start(1, 0);
    disks.put_all(1, 1, 0..1);
    let refused = disks.group(1, 1).register_session(TIMEOUT).expect_err("refused");
    assert_eq!(refused, RequestError::SessionsUnsupported);
}

#[test]
fn a_rollback_rolls_the_storage_back_once() {
    let mut disks = start(1, 0);
    disks.put_all(1, 1, 0..100);
    let target = temp_dir();
    let dir = export(&disks.group(1, 1), &target);
    disks.put_all(1, 1, 100..150);
    assert!(bytes(disks.storage(1)) > 100 * 8);
    disks.roll_back(GroupId(1), &dir, &[1]);
    disks.close(1);
    for round in 0..3 {
        disks.hosts.open(1);
        put(&disks.start_replica(1, 1).expect("starts"), 1000 + round);
        assert_eq!(disks.read(1, 1), Vec::from_iter((0..100).chain(1000..=1000 + round)), "round {round}");
        disks.close(1);
    }
}

#[test]
fn closed_host_has_closed_all_storage() {
    for threads in [Threads::Separate, Threads::Compact] {
        let mut disks = Disks::of_kind(3, 0, move |host| host.config.threads = threads);
        (1..=3).for_each(|g| disks.put_all(1, g, 0..5));
        let handles: Vec<_> = (1..=3).map(|g| disks.group(1, g)).collect();
        (1..=3).for_each(|i| disks.close(i));
        for file in (1..=3).flat_map(|id| [1, 2, 3].map(|g| storage(&disks, id, g))) {
            assert!(file.exists() && !file.with_extension("open").exists(), "{file:?} is open, with {threads:?}");
        }
        assert!(
            handles.iter().all(|group| group.stale_read(()).is_err()),
            "a handle outlives its host and reads nothing"
        );
    }
}

#[test]
fn a_restored_backup_replaces_storage_that_is_ahead_of_it_or_empty() {
    let mut disks = start(1, 0);
    disks.put_all(1, 1, 0..10);
    let backup = complete_backup(&disks[2]);
    disks.put_all(1, 1, 10..20);
    disks.roll_back(GroupId(1), &backup, &[1, 2, 3]);
    (1..=3).for_each(|i| disks.close(i));
    std::fs::remove_file(storage(&disks, 3, 1)).unwrap();
    (1..=3).for_each(|i| disks.open(i));
    (1..=3).for_each(|i| assert_eq!(disks.read(i, 1), Vec::from_iter(0..10)));
}
