//! Requested, periodic and installed snapshots.

use longboat::*;
use testkit::*;

#[test]
fn a_user_requested_snapshot_truncates_the_log_and_survives_a_restart() {
    let mut cluster = Groups::start(1, 0);
    put_batch(&cluster.group(1, 1), 0..100);
    let group = cluster.group(1, 1);
    let index = snapshot(&group);
    assert!(index.0 >= 100);
    assert_eq!(group.info().first_index.0, index.0 - 5 + 1, "compaction_overhead is 5");
    let again = group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().expect("answered");
    assert_eq!(again, SnapshotOutcome::Ignored);
    cluster.reopen_all();
    assert_eq!(cluster.read(1, 1), (0..100).collect::<Vec<_>>());
    assert_eq!(cluster.group(1, 1).info().snapshot_index, index);
}

#[test]
fn a_follower_that_fell_behind_the_log_gets_a_snapshot() {
    let mut cluster = Groups::start(2, 50);
    let down = nth_after(cluster.leader(1), 1);
    cluster.close(down);
    let up = nth_after(down, 1);
    for g in 1..=2 {
        cluster.leader(g);
        (0..20).for_each(|round| put_batch(&cluster.group(up, g), round * 20..round * 20 + 20));
    }
    wait_for("truncated logs", || (1..=2).all(|g| cluster.group(cluster.leader(g), g).info().first_index.0 > 100));
    cluster.open(down);
    for g in 1..=2 {
        assert_eq!(cluster.read(down, g), (0..400).collect::<Vec<_>>());
        assert!(cluster.group(down, g).info().snapshots_installed >= 1);
    }
    // The installed snapshot is durable on the follower.
    cluster.close(down);
    cluster.open(down);
    for g in 1..=2 {
        assert_eq!(cluster.read(down, g), (0..400).collect::<Vec<_>>());
    }
}

#[test]
fn an_export_is_the_whole_state_and_changes_nothing_of_the_replica() {
    let mut cluster = Groups::start(1, 0);
    put_batch(&cluster.group(1, 1), 0..100);
    let (group, target) = (cluster.group(1, 1), temp_dir());
    let before = group.info();
    let options = SnapshotOptions::export_to(target.path());
    let outcome = group.request_snapshot(options.clone(), TIMEOUT).unwrap().wait().expect("exported");
    let SnapshotOutcome::Exported { index, dir } = outcome else { panic!("{outcome:?}") };
    let disk: longboat_io::SharedDisk = std::sync::Arc::new(longboat_io::RealDisk);
    let header = longboat_rsm::snapshot::verify_export(&disk, &dir).expect("whole");
    assert_eq!((header.group, header.meta.pos.index), (GroupId(1), index));
    let after = group.info();
    assert_eq!(
        (after.snapshot_index, after.first_index, after.snapshots_saved, after.entries_truncated),
        (before.snapshot_index, before.first_index, 0, 0)
    );
    // The replica's own snapshot still has new entries to save. An export succeeds even after that snapshot.
    let own = group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().expect("saved");
    assert_eq!(own, SnapshotOutcome::Saved { index });
    let other = temp_dir();
    let again = group.request_snapshot(SnapshotOptions::export_to(other.path()), TIMEOUT).unwrap().wait();
    assert!(matches!(again, Ok(SnapshotOutcome::Exported { index: i, .. }) if i == index), "{again:?}");
    (1..=3).for_each(|i| cluster.close(i));
}

#[test]
fn snapshot_requests_that_make_no_sense_are_refused_with_the_reason() {
    let cluster = Groups::start(1, 0);
    cluster.put(1, 1, 7);
    let group = cluster.group(1, 1);
    let ask = |options| group.request_snapshot(options, TIMEOUT).and_then(Pending::wait);
    let refused = |refusal| Err(RequestError::SnapshotRefused(refusal));
    let both = SnapshotOptions::default().with_compaction_overhead(1).with_compaction_index(Index(1));
    assert_eq!(ask(both), refused(SnapshotRefusal::TwoOverrides));
    let mixed = SnapshotOptions::export_to("/").with_compaction_overhead(1);
    assert_eq!(ask(mixed), refused(SnapshotRefusal::ExportKeepsLog));
    let nowhere = cluster.dir(1).join("not-there");
    let missing = refused(SnapshotRefusal::ExportDirectory(nowhere.clone()));
    assert_eq!(ask(SnapshotOptions::export_to(nowhere)), missing);
    let beyond = SnapshotOptions::default().with_compaction_index(Index(1_000));
    assert!(matches!(ask(beyond), Err(RequestError::SnapshotRefused(SnapshotRefusal::CompactionIndex { .. }))));
}

#[test]
fn replica_whose_only_snapshot_is_corrupt_requests_one_from_the_leader() {
    let mut cluster = Groups::start(1, 0);
    put_batch(&cluster.group(1, 1), 0..100);
    let down = cluster.leader(1);
    assert_eq!(cluster.read(down, 1).len(), 100);
    let index = snapshot(&cluster.group(down, 1));
    cluster.close(down);
    flip_a_bit(&cluster.dir(down).join(format!("snapshots/1/{down}/snapshot-{index}/snapshot.bin")));
    cluster.open(down);
    // The replica's log is intact and begins behind the snapshot. The replica continues from a snapshot of the leader,
    // and answers.
    wait_for("an install", || cluster.group(down, 1).info().snapshots_installed > 0);
    assert_eq!(cluster.read(down, 1), (0..100).collect::<Vec<_>>());
    cluster.put(down, 1, 100);
    cluster.close(down);
    cluster.open(down);
    assert_eq!(cluster.read(down, 1), (0..=100).collect::<Vec<_>>());
}

#[test]
fn the_log_is_read_held_and_truncated_through_the_group() {
    let cluster = Groups::start(1, 0);
    put_batch(&cluster.group(1, 1), 0..100);
    let group = cluster.group(1, 1);
    let lease = std::time::Duration::from_secs(600);
    let pin = group.pin_log(Index(50), lease, TIMEOUT).unwrap().wait().expect("it is there");
    group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().expect("saved");
    let info = group.log_info(TIMEOUT).unwrap().wait().unwrap();
    assert_eq!((info.first, info.held_by), (Index(50), LogHold::Pinned { index: Index(50) }));
    let read = group.query_entries(Index(50)..Index(60), EntryLimits::default(), TIMEOUT).unwrap().wait().unwrap();
    assert_eq!((read.entries.len(), read.next), (10, Index(60)));
    pin.renew(lease, TIMEOUT).unwrap().wait().expect("it is held");
    drop(pin);
    let through = until("the end of the pin", || {
        let done = group.request_compaction(None, TIMEOUT).unwrap().wait().expect("truncated");
        (done.held_by == LogHold::Overhead).then_some(done.through)
    });
    assert_eq!(group.info().first_index, through.next());
    let gone = group.query_entries(Index(50)..Index(60), EntryLimits::default(), TIMEOUT).unwrap().wait();
    assert!(matches!(gone, Err(RequestError::LogRange { first, .. }) if first == through.next()), "{gone:?}");
}

#[test]
fn entries_that_arrive_during_a_slow_save_get_a_snapshot_of_their_own() {
    let config = |group: GroupId| GroupConfig { snapshot_entries: 10, ..group_config(group.0, 0) };
    let hosts = Hosts::start(1, move |setup| setup.factory_with::<Viewed<Sum>>("sum", |new| new.config(config)));
    hosts.create(GroupId(1), "sum", &[1]).unwrap();
    let write = |count| (0..count).for_each(|_| _ = hosts.put::<Viewed<Sum>>(1, GroupId(1), 1));
    hosts.probe(1).hold(Call::Save);
    write(10);
    hosts.probe(1).wait_until_held();
    write(100);
    hosts.probe(1).release();
    wait_for("a second snapshot", || hosts.group::<Viewed<Sum>>(1, GroupId(1)).info().snapshot_index.0 > 100);
}
