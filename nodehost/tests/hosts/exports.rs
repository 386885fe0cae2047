//! Creating and restoring groups from exported snapshots.

use longboat::*;
use std::sync::Arc;
use testkit::*;

fn resume(cluster: &Groups, i: u64) -> Resumed<List> {
    cluster.host(i).resume_all(&cluster.config(i, 1), |_, kind| {
        assert_eq!(kind, ReplicaKind::Voter);
        List::default()
    })
}

#[test]
fn groups_without_a_quorum_resume_from_their_exports_in_a_new_cluster() {
    let mut cluster = Groups::start(2, 0);
    let mut session = until("a session", || cluster.group(1, 1).register_session(TIMEOUT).unwrap().wait().ok());
    let series = session.begin().unwrap();
    let sent = until("an answer", || cluster.group(1, 1).propose_in(&session, series, 7, TIMEOUT).unwrap().wait().ok());
    for g in 1..=2 {
        cluster.put_all(1, g, (0..20).map(|v| 100 * g + v));
    }
    let target = temp_dir();
    (1..=2).for_each(|g| drop(export(&cluster.group(1, g), target.path())));
    cluster.put(1, 1, 999);
    let new = [4, 5];
    cluster.found_from(&[1, 4, 5], &target);
    for i in [1, new[0], new[1]] {
        let resumed = resume(&cluster, i);
        assert_eq!((resumed.groups.len(), resumed.failed.len(), resumed.unknown.len()), (2, 0, 0), "{resumed:?}");
    }
    let expected = |g: u64| -> Vec<u64> {
        let first = (g == 1).then_some(7);
        first.into_iter().chain((0..20).map(|v| 100 * g + v)).collect()
    };
    for i in [1, new[0], new[1]] {
        (1..=2).for_each(|g| assert_eq!(cluster.read(i, g), expected(g), "host {i} group {g}"));
    }
    // The export includes the sessions.
    let again = cluster.group(new[0], 1).propose_in(&session, series, 7, TIMEOUT).unwrap().wait();
    assert_eq!(again, Ok(sent));
    (1..=2).for_each(|g| _ = cluster.put(new[1], g, 5000 + g));
    // The writes that were made after the restore are durable.
    cluster.close_all();
    for i in [1, new[0], new[1]] {
        cluster.hosts.open(i);
        assert_eq!(resume(&cluster, i).groups.len(), 2);
    }
    assert_eq!(cluster.read(1, 2), expected(2).into_iter().chain([5002]).collect::<Vec<_>>());
}

/// A joining member knows nothing of restores. It learns the group's epoch from the replicas that contact it.
#[test]
fn a_restored_group_takes_new_members_and_they_keep_its_epoch() {
    let mut cluster = Groups::start(1, 0);
    cluster.put_all(1, 1, 0..20);
    let target = temp_dir();
    let dir = export(&cluster.group(1, 1), target.path());
    cluster.found_from(&[1], &dir);
    assert_eq!(resume(&cluster, 1).groups.len(), 1);
    let (second, third) = (cluster.add_host(), cluster.add_host());
    let alone = cluster.group(1, 1);
    alone.add_non_voting(ReplicaId(7), HostId(second), TIMEOUT).unwrap().wait().expect("added");
    // The replica learns the epoch at its first start, and keeps its state across a restart.
    for value in [100, 101] {
        let joined = cluster.join(second, 1, 7).expect("joins");
        cluster.put(1, 1, value);
        wait_for("a read at the new member", || read(&joined).ends_with(&[value]));
        cluster.reopen_empty(second);
    }
    let _joined = cluster.join(second, 1, 7).expect("goes on");
    alone.promote(ReplicaId(7), TIMEOUT).unwrap().wait().expect("a voter");
    let replaced = alone.replace_replica(ReplicaId(7), ReplicaId(8), HostId(third), TIMEOUT).unwrap();
    cluster.join(third, 1, 8).expect("joins");
    replaced.wait().expect("replaced");
    let expected: Vec<u64> = (0..20).chain([100, 101]).collect();
    assert_eq!(cluster.read(third, 1), expected);
}

#[test]
fn an_export_with_a_byte_changed_is_refused_wherever_the_byte_is() {
    let mut cluster = Groups::start(1, 0);
    put_batch(&cluster.group(1, 1), 0..200);
    let target = temp_dir();
    let dir = export(&cluster.group(1, 1), target.path());
    cluster.close_all();
    inspect_snapshot(&dir).expect("whole");
    let disk: longboat_io::SharedDisk = Arc::new(longboat_io::RealDisk);
    let store = longboat_rsm::snapshot::SnapshotStore::new(disk, target.path().join("store"));
    let mut seed = 0x9E37_79B9_7F4A_7C15u64;
    for round in 0..5000 {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        let name = ["snapshot.bin", "snapshot.bin", "snapshot.bin", "snapshot.meta"][round % 4];
        let mut bytes = std::fs::read(dir.join(name)).unwrap();
        let whole = bytes.clone();
        let at = (seed >> 33) as usize % bytes.len();
        bytes[at] ^= 1 << (seed >> 20 & 7);
        std::fs::write(dir.join(name), &bytes).unwrap();
        assert!(inspect_snapshot(&dir).is_err(), "{name} with byte {at} changed is taken for good");
        assert!(store.import(&dir, ReplicaId(1), |_| ()).is_err(), "{name} with byte {at} changed is imported");
        if round < 8 {
            let restored = cluster.try_found_from(&[1], &dir, OnlineRestoreOptions::default());
            assert!(
                matches!(restored, Err(OnlineRestoreError::Backup(_))),
                "{name} with byte {at} changed: {restored:?}"
            );
        }
        std::fs::write(dir.join(name), &whole).unwrap();
    }
    inspect_snapshot(&dir).expect("whole again");
    assert_eq!(store.list(GroupId(1), ReplicaId(1)).unwrap(), [], "nothing of them is left");
}

#[test]
fn a_group_splits_off_another_by_its_snapshot() {
    let mut cluster = Groups::start(1, 0);
    cluster.put_all(1, 1, 0..30);
    let target = temp_dir();
    // An export contains the commands that its replica has applied. After a read at that replica, this includes every
    // write.
    assert_eq!(cluster.read(2, 1).len(), 30);
    let dir = export(&cluster.group(2, 1), target.path());
    cluster.put(1, 1, 99);
    let members = || voters(1..=3);
    let start = |cluster: &Groups, id| cluster.start_as(id, 9, ReplicaStart::from_snapshot(&dir, members()));
    let config = cluster.config(1, 9);
    let foreign = ReplicaStart::from_snapshot(&dir, voters([8]));
    let refused = cluster.host(1).start_replica(foreign, config.clone(), List::default).map(drop);
    assert!(matches!(refused, Err(StartError::NotAMember { .. })), "{refused:?}");
    let missing = ReplicaStart::from_snapshot(target.path(), members());
    let refused = cluster.host(1).start_replica(missing, config, List::default).map(drop);
    assert!(matches!(refused, Err(StartError::Snapshot { .. })), "{refused:?}");
    (1..=3).for_each(|i| drop(start(&cluster, i).expect("starts")));
    let mut expected: Vec<u64> = (0..30).collect();
    (1..=3).for_each(|i| assert_eq!(cluster.read(i, 9), expected));
    cluster.put(2, 9, 77);
    assert!(cluster.read(3, 1).ends_with(&[99]), "the old group is its own");
    // The new group continues after a restart with the same start arguments.
    cluster.reopen_all();
    (1..=3).for_each(|i| drop(start(&cluster, i).expect("continues")));
    expected.push(77);
    (1..=3).for_each(|i| assert_eq!(cluster.read(i, 9), expected));
    // The newest snapshot of a host that does not run can be exported, too.
    let index = snapshot(&cluster.group(1, 9));
    cluster.close_all();
    let out = temp_dir();
    let refused = export_snapshot(&cluster.hosts.config(1), GroupId(9), out.path());
    assert!(matches!(refused, Err(ExportError::Stale { .. })), "the other voters may have gone on: {refused:?}");
    let exported = export_latest_snapshot(&cluster.hosts.config(1), GroupId(9), out.path()).expect("exported").dir;
    let info = inspect_snapshot(&exported).expect("whole");
    assert_eq!((info.group, info.meta.pos.index), (GroupId(9), index));
    let none = export_snapshot(&cluster.hosts.config(1), GroupId(1), out.path());
    assert!(matches!(none, Err(ExportError::NoSnapshot(GroupId(1)))), "{none:?}");
}
