//! Writes the cluster that `catalog.rs` describes.

use crate::catalog::*;
use crate::cluster::*;
use crate::layout::{Result, TIMEOUT, sole_voter, wait_for};
use longboat::{
    BackupOptions, GroupId, HostId, InitOptions, NewGroup, PolicyChange, RecoverOptions, RestoreOptions,
    RestorePlacement, restore_backup,
};
use std::ops::ControlFlow;
use std::path::Path;

pub(crate) fn write_catalog(root: &Path) -> Result {
    std::fs::create_dir_all(root.join("cluster"))?;
    let host = open(root, 1, None)?;
    let others = (2..=3).map(|id| open(root, id, Some(&host))).collect::<Result<Vec<_>>>()?;
    let all = || std::iter::once(&host).chain(&others);
    let await_hosts =
        |count| wait_for("gossip", || all().all(|h| h.hosts().iter().filter(|h| h.connected).count() == count));
    let create = |group, hosts: &[u64]| {
        host.create_group(NewGroup::new(group, FACTORY, hosts.iter().copied().map(HostId)), TIMEOUT).wait()
    };
    let (cluster, [first, second, third]) = (host.cluster(), RANGES.map(|(group, _)| group));
    await_hosts(3);
    create(first, &[1, 2, 3])?;
    cluster.init(InitOptions::default()).wait()?;
    cluster.set_policy(PolicyChange::default().repair_after(Some(REPAIR_AFTER)), TIMEOUT).wait()?;

    let lost = open(root, LOST, Some(&host))?;
    await_hosts(4);
    host.split_group(first, second, FACTORY, &[50], TIMEOUT)?.wait()?;
    create(third, &[1, LOST])?;
    create(DELETED, &[1, 2, 3])?;
    host.delete_group(DELETED, TIMEOUT).wait()?;
    assert_eq!(cluster.allocate_group_ids(3, TIMEOUT).wait()?.pop(), Some(GroupId(LAST_ID)));
    RANGES.into_iter().try_for_each(|(group, key)| increment(&host, group, key).map(drop))?;
    wait_for("the last host's record", || cluster.catalog(TIMEOUT).wait().is_ok_and(|c| c.summary.hosts.len() == 4));

    let (dir, proceed) = (root.join("cluster/backup"), |_| ControlFlow::Continue(()));
    let backup = cluster.backup(&dir, BackupOptions::default(), proceed).wait()?;
    assert!(backup.manifest.is_complete(), "{backup:?}");
    let mut options = RestoreOptions::default();
    options.placement = RestorePlacement::Members(sole_voter(RESTORED));
    restore_backup(&config(root, RESTORED), &dir, options, proceed)?;

    lost.close(TIMEOUT)?;
    let report = cluster.recover(RecoverOptions::new([HostId(LOST)])).wait()?;
    assert!(report.is_complete() && report.groups.len() == 1, "{report:?}");
    wait_for("the new epoch's record", || {
        cluster.group_record(third, TIMEOUT).wait().is_ok_and(|record| record.is_some_and(|record| record.epoch.0 == 2))
    });
    Ok(all().try_for_each(|host| host.close(TIMEOUT))?)
}
