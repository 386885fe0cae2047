//! Writes the cluster that `cluster.rs` describes.

use crate::cluster::*;
use crate::layout::{Result, TIMEOUT, wait_for};
use longboat::{BackupOptions, CursorOptions, GroupId, HostId, NewGroup, RebalanceOptions, SnapshotOptions};
use std::ops::ControlFlow;
use std::path::Path;

pub(crate) fn write_cluster(root: &Path) -> Result {
    std::fs::create_dir(root.join("cluster"))?;
    let host = open(root, 1, None)?;
    let others = (2..=4).map(|id| open(root, id, Some(&host))).collect::<Result<Vec<_>>>()?;
    let all = || std::iter::once(&host).chain(&others);
    wait_for("gossip", || all().all(|h| h.hosts().iter().filter(|h| h.connected && h.zone.is_some()).count() == 4));

    let [first, second, third] = RANGES.map(|(group, _)| group);
    for group in [first, DELETED] {
        host.create_group(NewGroup::new(group, FACTORY, [1, 2, 4].map(HostId)), TIMEOUT).wait()?;
    }
    host.delete_group(DELETED, TIMEOUT).wait()?;
    let increment_in = |owners: [GroupId; 3]| {
        owners.into_iter().zip(KEYS).try_for_each(|(group, key)| increment(&host, group, key).map(drop))
    };
    let cursor = host.cursor(first, CURSOR)?;
    cursor.create(CursorOptions::default(), TIMEOUT).wait()?;
    increment_in([first; 3])?;
    cursor.ack(cursor.read::<u64>(None, KEYS.len(), TIMEOUT).wait()?.next, TIMEOUT).wait()?;

    host.split_group(first, second, FACTORY, &[50], TIMEOUT)?.wait()?;
    increment_in([first, second, second])?;
    let report = host.decommission(HostId(4), &RebalanceOptions::default(), |_| ControlFlow::Continue(()))?;
    assert!(report.retired, "{report:?}");
    for (host, group) in all().take(3).flat_map(|host| [(host, first), (host, second)]) {
        let replica = host.group::<Counters>(group)?;
        replica.read((), TIMEOUT)?.wait()?;
        replica.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    }

    host.split_group(second, third, FACTORY, &[80], TIMEOUT)?.wait()?;
    increment_in([first, second, third])?;
    let backup = host.backup(root.join("cluster/backup"), BackupOptions::default(), |_| ControlFlow::Continue(()))?;
    assert!(backup.manifest.is_complete(), "{backup:?}");
    increment_in([first, second, third])?;
    for host in all().take(3) {
        wait_for("the last child", || host.has_replica(third));
        wait_for("the retirement", || host.hosts().iter().any(|known| known.retired));
    }
    Ok(all().try_for_each(|host| host.close(TIMEOUT))?)
}
