//! Writes the store and the backups that `key_space.rs` describes.

use crate::key_space::*;
use crate::layout::{Result, TIMEOUT, connect, wait_for};
use longboat::{BackupManifest, BackupOptions, HostId, NodeHost, RecoverOptions};
use longboat_ranges::KvCommand;
use std::fs;
use std::ops::ControlFlow;
use std::path::Path;

const LOST: u64 = 2;
const COPY: u64 = 3;

pub(crate) fn write_key_space(root: &Path) -> Result {
    let ((host, ranges), (lost, _)) = (open(root, 1)?, open(root, LOST)?);
    connect(&host, &lost);
    wait_for("finalization", || [&host, &lost].iter().all(|host| host.finalize_upgrade().is_ok()));
    ranges.create([1, LOST].map(HostId)).wait()?;
    for [key, value] in ROWS.into_iter().chain([[DELETED, "deleted"]]) {
        ranges.write(KvCommand::Put { key: key.into(), value: value.into() }).wait()?;
    }
    ranges.split_at(BOUNDARY).wait()?;
    let listed = ranges.list(..).wait()?;
    wait_for("the child's record", || {
        let record = host.cluster().group_record(listed[1].group, TIMEOUT).wait();
        record.is_ok_and(|record| record.is_some_and(|record| record.voters == 2))
    });

    lost.close(TIMEOUT)?;
    let report = host.cluster().recover(RecoverOptions::new([HostId(LOST)])).wait()?;
    assert!(report.is_complete(), "{report:?}");
    drop(ranges.watch(WATCH, ..BOUNDARY).wait()?);
    ranges.write(last_command()).wait()?;
    let manifest = back_up(&host, &root.join("backup"))?;
    assert!(manifest.is_complete(), "{manifest:?}");
    host.close(TIMEOUT)?;

    restore(root, "backup", COPY)?;
    let (copy, ranges) = open(root, COPY)?;
    copy.delete_group(ranges.list(..).wait()?[1].group, TIMEOUT).wait()?;
    assert_eq!(back_up(&copy, &root.join("backup-gap"))?.ownership_faults.len(), 1);
    copy.close(TIMEOUT)?;
    Ok([LOST, COPY].iter().try_for_each(|id| fs::remove_dir_all(root.join(format!("host-{id}"))))?)
}

pub(crate) fn back_up(host: &NodeHost, dir: &Path) -> Result<BackupManifest> {
    Ok(host.cluster().backup(dir, BackupOptions::default(), |_| ControlFlow::Continue(())).wait()?.manifest)
}
