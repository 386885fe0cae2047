//! Groups that share one RocksDB without a write-ahead log.

use bytes::Bytes;
use longboat::{GroupConfig, GroupId, HostId, NodeHost, OnDisk, ReplicaId, ReplicaStart, SnapshotOptions};
use longboat_examples::shared::{FLUSH_PAUSE, SharedStore};
use std::time::Instant;
use testkit::{TIMEOUT, group_config, host_config, temp_dir, wait_for};

const GROUPS: u64 = 200;

#[test]
fn the_snapshots_of_groups_with_sessions_share_their_flushes() {
    let dir = temp_dir();
    let (store, flusher) = SharedStore::open(&dir.path().join("rows")).unwrap();
    let host = NodeHost::open(host_config(dir.path().join("host"), 1)).unwrap();
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let spec = |id| {
        let config = GroupConfig { snapshot_entries: 8, compaction_overhead: 0, ..group_config(id, 1) };
        (members.clone(), config, OnDisk(store.register(GroupId(id))))
    };
    let groups = host.start_replicas((1..=GROUPS).map(spec)).unwrap();
    let (client, value) =
        (host.client::<OnDisk<longboat_examples::shared::Register>>("register").unwrap(), Bytes::from("a"));
    for _ in 0..8 {
        let calls = Vec::from_iter(groups.iter().map(|group| client.propose(group.id(), &value, TIMEOUT)));
        calls.into_iter().for_each(|call| _ = call.wait().unwrap());
    }
    groups[0].request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap().wait().unwrap();
    wait_for("the snapshots", || groups.iter().all(|group| group.info().snapshots_saved > 0));
    assert_eq!(client.read(GroupId(GROUPS), &(), TIMEOUT).wait().unwrap(), value);
    host.close(TIMEOUT).unwrap();
    drop((groups, client, host, store));
    let flushes = flusher.join().unwrap();
    assert!((1..GROUPS / 10).contains(&flushes), "{flushes} flushes");
}

#[test]
fn requested_snapshots_share_their_flushes() {
    let (dir, begun) = (temp_dir(), Instant::now());
    let (store, flusher) = SharedStore::open(&dir.path().join("rows")).unwrap();
    let host = NodeHost::open(host_config(dir.path().join("host"), 1)).unwrap();
    let members = ReplicaStart::bootstrap([(ReplicaId(1), HostId(1))]);
    let spec = |id| (members.clone(), group_config(id, 1), OnDisk(store.register(GroupId(id))));
    let groups = host.start_replicas((1..=GROUPS).map(spec)).unwrap();
    let writes = Vec::from_iter(groups.iter().map(|group| group.propose(Bytes::from("a"), TIMEOUT).unwrap()));
    writes.into_iter().for_each(|write| _ = write.wait().unwrap());
    let requests = groups.iter().map(|group| group.request_snapshot(SnapshotOptions::default(), TIMEOUT).unwrap());
    Vec::from_iter(requests).into_iter().for_each(|snapshot| _ = snapshot.wait().unwrap());
    host.close(TIMEOUT).unwrap();
    drop((groups, host, store));
    let flushes = flusher.join().unwrap();
    // The bound holds on a machine of any speed.
    assert!(FLUSH_PAUSE * flushes as u32 <= begun.elapsed(), "{flushes} flushes in {:?}", begun.elapsed());
}
