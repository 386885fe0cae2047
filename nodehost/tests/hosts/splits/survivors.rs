//! The only host that survives in the middle of a split can still export both halves.
use super::shards::{CHILD, Kind, PARENT, Shards, TYPE};
use super::with_counts;
use longboat::*;
use std::ops::ControlFlow;
use std::time::Duration;
use testkit::*;

/// Loses two hosts in `save_split`, and returns the third once it has dropped the child's part.
pub(super) fn lose_two_hosts<M: Kind>(shards: &mut Shards<M>) -> u64 {
    let survivor = shards.leader(PARENT);
    let lost = [nth_after(survivor, 1), nth_after(survivor, 2)];
    lost.iter().for_each(|&i| shards.probe(i).fail(Call::SaveSplit));
    let parent = shards.group(survivor, PARENT);
    drop(parent.split(CHILD, TYPE, &[50], TIMEOUT).unwrap());
    until("the drop", || (parent.stale_read(()).ok()?.to == 50).then_some(()));
    lost.iter().for_each(|&i| shards.abort(i));
    survivor
}

pub(super) fn a_stale_backup_has_both_halves<M: Kind>() {
    for restarts in [false, true] {
        let mut shards = with_counts::<M>();
        let survivor = lose_two_hosts(&mut shards);
        if restarts {
            shards.abort(survivor);
            shards.open(survivor);
            shards.group(survivor, CHILD);
            shards.group(survivor, PARENT);
        }
        let (dir, mut options) = (temp_dir(), BackupOptions::default());
        (options.allow_stale, options.barrier_timeout) = (true, Duration::from_millis(200));
        options.export_timeout = TIMEOUT / 4;
        let report = shards.host(survivor).backup(dir.path(), options, |_| ControlFlow::Continue(())).unwrap();
        let groups = Vec::from_iter(report.manifest.groups.iter().map(|export| export.group));
        assert_eq!(groups, [PARENT, CHILD], "{:?}", report.manifest.skipped);

        // Each export starts a group of its own, to show what it holds.
        for (export, id) in report.manifest.groups.iter().zip([11, 12]) {
            let name = format!("snapshot-{}-{}", export.group, export.index);
            let mut places = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path().join(&name));
            let start = ReplicaStart::from_snapshot(places.find(|path| path.exists()).unwrap(), voters([survivor]));
            shards.start_replica(survivor, GroupId(id), start);
        }
        shards.expect(survivor, GroupId(11), 0..50, &[(10, 1)]);
        shards.expect(survivor, GroupId(12), 50..KEYS, &[(70, 2)]);
    }
}
