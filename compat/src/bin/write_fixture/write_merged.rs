//! Writes `merged/`, a store like that of `key_space.rs` in which the range from "x" on was split off, merged and deleted.
//!
//! | path in `merged/` | content |
//! | --- | --- |
//! | `host-1` | the survivor of two hosts, with the date of its recovery and a snapshot of the catalog |
//! | `backup` | a backup of the cluster, whose splits have nonces |
//! | `source` | the ID of the merged range |

use crate::key_space::*;
use crate::layout::{Result, TIMEOUT, connect, wait_for};
use crate::write_key_space::back_up;
use longboat::{HostId, RecoverOptions, SnapshotOptions};
use longboat_ranges::KvCommand;
use std::fs;
use std::path::Path;

pub(crate) fn write_merged(root: &Path) -> Result {
    let ((host, ranges), (lost, _)) = (open(root, 1)?, open(root, 2)?);
    connect(&host, &lost);
    wait_for("finalization", || [&host, &lost].iter().all(|host| host.finalize_upgrade().is_ok()));
    ranges.create([1, 2].map(HostId)).wait()?;
    for [key, value] in ROWS {
        ranges.write(KvCommand::Put { key: key.into(), value: value.into() }).wait()?;
    }
    [BOUNDARY, "x"].into_iter().try_for_each(|key| ranges.split_at(key).wait())?;
    let source = ranges.list(..).wait()?[2].group;
    fs::write(root.join("source"), source.0.to_string())?;
    ranges.release_boundary("x").wait()?;
    ranges.merge_at("x").wait()?;
    let records = || host.cluster().catalog(TIMEOUT).wait();
    wait_for("the source's deletion", || records().is_ok_and(|catalog| !catalog.groups.contains_key(&source)));

    lost.close(TIMEOUT)?;
    let report = host.cluster().recover(RecoverOptions::new([HostId(2)])).wait()?;
    assert!(report.is_complete(), "{report:?}");
    assert_eq!(ranges.scan(..).collect::<std::result::Result<Vec<_>, _>>()?.len(), ROWS.len());
    assert!(back_up(&host, &root.join("backup"))?.is_complete());
    let catalog = host.cluster().record().ok_or("there is no catalog")?.group;
    host.replica(catalog)?.request_snapshot(SnapshotOptions::default(), TIMEOUT)?.wait()?;
    host.close(TIMEOUT)?;
    Ok(fs::remove_dir_all(root.join("host-2"))?)
}
