//! Writes the cluster that `timeline.rs` describes.

use crate::cluster::{FACTORY, increment};
use crate::layout::{Result, TIMEOUT, connect, wait_for};
use crate::timeline::*;
use longboat::{
    BackupOptions, HostId, InitOptions, InitialMembers, NewGroup, ReplicaId, RestoreOptions, RestorePlacement,
    restore_backup,
};
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

pub(crate) fn write_timeline(root: &Path) -> Result {
    let (backup, forgotten) = (root.join("backup"), root.join(FORGOTTEN));
    write_backup(root, &backup)?;
    fs::create_dir(&forgotten)?;
    fs::rename(root.join("host-3"), forgotten.join("host-3"))?;
    let restore = |id, options| restore_backup(&config(root, id), &backup, options, |_| ControlFlow::Continue(()));
    (1..=3).try_for_each(|id| restore(id, RestoreOptions::default()).map(drop))?;
    serve(root)?;

    let mut options = RestoreOptions::default();
    (options.groups, options.epoch) = (Some([UNCHECKED].into()), Some(UNCHECKED_EPOCH));
    restore(2, options.clone())?;
    options.placement = RestorePlacement::Members(InitialMembers::voters([(ReplicaId(4), HostId(4))]));
    restore(4, options)?;
    // The three lists have one format.
    for list in ["host-2/refused", "host-2/together"] {
        fs::copy(root.join("host-2/unchecked"), root.join(list))?;
    }
    Ok(fs::remove_dir_all(&backup)?)
}

fn write_backup(root: &Path, backup: &Path) -> Result {
    let hosts = [open(root, 1)?, open(root, 2)?, open(root, 3)?];
    (0..3).for_each(|i| connect(&hosts[i], &hosts[(i + 1) % 3]));
    wait_for("finalization", || hosts.iter().all(|host| host.finalize_upgrade().is_ok()));
    let host = &hosts[1];
    host.cluster().init(InitOptions::default()).wait()?;
    for (group, members) in [(SHARED, &[1, 2, 3][..]), (UNCHECKED, &[2])] {
        host.create_group(NewGroup::new(group, FACTORY, members.iter().copied().map(HostId)), TIMEOUT).wait()?;
        increment(host, group, KEY)?;
    }
    let report = host.cluster().backup(backup, BackupOptions::default(), |_| ControlFlow::Continue(())).wait()?;
    assert!(report.manifest.is_complete(), "{report:?}");
    Ok(hosts.iter().try_for_each(|host| host.close(TIMEOUT))?)
}

/// Starts the timeline on hosts 1 and 2, and lets the forgotten host meet it.
fn serve(root: &Path) -> Result {
    let hosts = [open(root, 1)?, open(root, 2)?];
    connect(&hosts[0], &hosts[1]);
    let host = &hosts[1];
    for group in [SHARED, UNCHECKED] {
        assert_count(host, group, 1);
        increment(host, group, KEY)?;
    }
    fs::write(root.join("id"), host.info().timeline.id.ok_or("no timeline")?.to_string())?;
    fs::write(root.join("allocated"), host.cluster().allocate_group_ids(1, TIMEOUT).wait()?[0].0.to_string())?;

    let forgotten = open(&root.join(FORGOTTEN), 3)?;
    connect(&hosts[0], &forgotten);
    wait_for("the file `replaced`", || root.join(FORGOTTEN).join("host-3/replaced").exists());
    Ok(hosts.iter().chain([&forgotten]).try_for_each(|host| host.close(TIMEOUT))?)
}
