//! The only host that survives in the middle of a split can still export both halves.

use super::machines::{KEYS, Kind, Step};
use super::shards::{CHILD, PARENT, Shards, TYPE, config};
use super::with_counts;
use crate::cluster::{PATIENCE, until};
use longboat::*;
use std::ops::ControlFlow;
use std::time::Duration;
use tempfile::TempDir;

/// Loses two hosts in `save_split`, and returns the third once it has dropped the child's part.
pub(super) fn lose_two_hosts<M: Kind>(shards: &mut Shards<M>) -> usize {
    let survivor = shards.leader();
    let lost = [(survivor + 1) % 3, (survivor + 2) % 3];
    lost.iter().for_each(|&i| *shards.envs[i].fails_at.lock().unwrap() = Some(Step::Save));
    let parent = shards.group(survivor, PARENT);
    drop(parent.split(CHILD, TYPE, &[50], PATIENCE).unwrap());
    until("the drop", || (parent.stale_read(()).ok()?.to == 50).then_some(()));
    lost.iter().for_each(|&i| shards.cluster.abort(i));
    survivor
}

pub(super) fn a_stale_backup_has_both_halves<M: Kind>() {
    for restarts in [false, true] {
        let mut shards = with_counts::<M>();
        let survivor = lose_two_hosts(&mut shards);
        if restarts {
            shards.cluster.abort(survivor);
            shards.open(survivor);
            shards.group(survivor, CHILD);
            shards.group(survivor, PARENT);
        }
        let (dir, mut options) = (TempDir::new().unwrap(), BackupOptions::default());
        (options.allow_stale, options.barrier_timeout) = (true, Duration::from_millis(200));
        options.export_timeout = PATIENCE / 4;
        let report = shards.host(survivor).backup(dir.path(), options, |_| ControlFlow::Continue(())).unwrap();
        let groups = Vec::from_iter(report.manifest.groups.iter().map(|export| export.group));
        assert_eq!(groups, [PARENT, CHILD], "{:?}", report.manifest.skipped);

        // Each export starts a group of its own, to show what it holds.
        for (export, id) in report.manifest.groups.iter().zip([11, 12]) {
            let name = format!("snapshot-{}-{}", export.group, export.index);
            let mut places = std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path().join(&name));
            let (id, config) = (GroupId(id), config(GroupId(id), survivor));
            let members = InitialMembers::voters([(config.replica, HostId(config.replica.0))]);
            let start = ReplicaStart::from_snapshot(places.find(|path| path.exists()).unwrap(), members);
            shards.host(survivor).start_replica(start, config, || M::build(&shards.envs[survivor], id)).unwrap();
        }
        shards.expect(survivor, GroupId(11), 0..50, &[(10, 1)]);
        shards.expect(survivor, GroupId(12), 50..KEYS, &[(70, 2)]);
    }
}
