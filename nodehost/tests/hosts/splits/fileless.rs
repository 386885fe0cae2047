//! An on-disk group whose newest snapshots have no file is moved, backed up and split.

use super::shards::{CHILD, PARENT, TYPE, config};
use longboat::*;
use testkit::*;

type M = Filed<Counters>;

fn start(count: u64) -> Hosts {
    let config = |group| GroupConfig { snapshot_entries: 20, ..config(group, 0) };
    Hosts::start(count, move |s| s.factory_with::<M>(TYPE, |factory| factory.config(config).adopts(|_| true)))
}

/// Increments key 70 until each of the hosts has compacted its log and has no snapshot file. Returns the key's count.
fn compact(hosts: &Hosts, ids: &[u64]) -> u64 {
    let is_fileless = |id: &u64| {
        hosts.group::<M>(*id, PARENT).info().first_index > Index(1) && !has_files(&hosts.dir(*id).join("snapshots"))
    };
    until("compactions without a file", || {
        let written = hosts.put::<M>(ids[0], PARENT, 70);
        ids.iter().all(is_fileless).then_some(written)
    })
}

fn counts(hosts: &Hosts, id: u64, group: GroupId) -> Vec<(u64, u64)> {
    Vec::from_iter(hosts.read::<M>(id, group).counts)
}

#[test]
fn a_group_without_snapshot_files_is_moved_backed_up_and_split() {
    let mut hosts = start(4);
    hosts.connected();
    hosts.finalized();
    hosts.create(PARENT, TYPE, &[1, 2, 3]).unwrap();
    hosts.put::<M>(1, PARENT, 10);
    compact(&hosts, &[1, 2, 3]);
    hosts[1].cluster().move_replica(PARENT, ReplicaId(3), HostId(4), None, TIMEOUT).wait().unwrap();
    // The file that host 4 has received is deleted too.
    let count = compact(&hosts, &[1, 2, 4]);
    hosts.restart(4);
    assert_eq!(counts(&hosts, 4, PARENT), [(10, 1), (70, count)]);

    let mut restored = start(0);
    restored.found_from(&[1], complete_backup(&hosts[4]));
    assert_eq!(counts(&restored, 1, PARENT), [(10, 1), (70, count)]);

    until("the split", || {
        let split = || hosts[1].cluster().split_group(PARENT, CHILD, TYPE, &[50], TIMEOUT).wait().ok();
        split().map(drop).or(hosts[1].has_replica(CHILD).then_some(()))
    });
    for id in [1, 2, 4] {
        hosts.restart(id);
        assert_eq!([PARENT, CHILD].map(|group| counts(&hosts, id, group)), [[(10, 1)], [(70, count)]]);
    }
}
