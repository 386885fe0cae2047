//! Turns a backup into the directories of a stopped host.

use crate::Result;
use crate::copies::HostCopy;
use longboat::{HostId, HostOptions, NodeHost, NodeHostConfig, verify_backup};
use std::ops::ControlFlow;
use std::path::Path;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(7 * 24 * 3600);

/// Restores only the exports, since the manifest names factories that this program lacks.
pub(crate) fn restore(backup: &Path) -> Result<HostCopy> {
    let mut verified = verify_backup(backup, |_| ControlFlow::Continue(()))?;
    if let Some((_, error)) = verified.corrupt.pop() {
        return Err(error.into());
    }
    let first = verified.manifest.groups.first().filter(|_| verified.manifest.is_complete());
    let export = first.ok_or("the backup is incomplete")?.export_dir(backup);

    let dir = tempfile::tempdir()?;
    let (data_dir, store) = (dir.path().join("data"), dir.path().join("store"));
    std::fs::create_dir(&store)?;
    let config =
        NodeHostConfig { data_dir: data_dir.clone(), host_id: HostId(1), disk_reserve_bytes: 0, ..Default::default() };
    let mut options = HostOptions::default();
    options.cluster.strict = true;
    let host = NodeHost::builder(config).options(options).open()?;
    let exports = export.parent().expect("an export is in its backup");
    let _ = host.cluster().init_from_backup(exports, TIMEOUT, |_| {}).wait()?;
    host.close(TIMEOUT)?;
    HostCopy::new(&data_dir, None, Some(&store))
}
