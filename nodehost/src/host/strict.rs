//! The empty file `strict`, with which a data directory records that setting for the offline tools.
//!
//! A directory is checked only when it becomes strict. From then on the host and the tools refuse what would fail the check.

use super::OpenError;
use crate::NodeHostConfig;
use longboat_cluster::identity::read_record;
use longboat_engine::PeerFile;
use longboat_io::SharedDisk;
use longboat_logdb::{Opened, SharedLog};
use std::io;
use std::sync::Arc;

const FILE: &str = "strict";

/// Whether the host of this directory was strict when it last opened.
pub(crate) fn is_recorded(file: &PeerFile) -> io::Result<bool> {
    file.exists(FILE)
}

/// Records the setting of a host that is opening, unless its directory may not become strict.
pub(super) fn record(
    disk: &SharedDisk,
    config: &NodeHostConfig,
    log: &Opened<SharedLog>,
    is_strict: bool,
) -> Result<(), OpenError> {
    let file = PeerFile::new(Arc::clone(disk), &config.data_dir);
    let failed = |error| OpenError::Log(longboat_logdb::OpenError::from(error));
    if !is_strict {
        return file.remove(FILE).map_err(failed);
    } else if is_recorded(&file).map_err(failed)? {
        return Ok(());
    }
    match obstacle(&file, log).map_err(failed)? {
        Some(obstacle) => Err(OpenError::Strict(obstacle.to_owned())),
        None => file.write(FILE, &[]).map_err(failed),
    }
}

fn obstacle(file: &PeerFile, log: &Opened<SharedLog>) -> io::Result<Option<&'static str>> {
    let has_cluster = read_record(file)?.is_some();
    Ok(if !has_cluster && log.groups.iter().any(|group| !group.removed) {
        Some("it has replicas, but belongs to no cluster; start it without `strict`, and run `longboat cluster init`")
    } else {
        None
    })
}
