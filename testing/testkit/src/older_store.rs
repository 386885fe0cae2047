//! Stores that do not finalize this build's feature level by themselves.

use longboat::NodeHostConfig;
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::{LogDb, SharedLog, SharedLogConfig};
use std::sync::Arc;

/// Creates a store that appears to have been created by a build of a lower feature level.
pub fn older_store(config: &NodeHostConfig) {
    let (disk, host): (SharedDisk, _) = (Arc::new(RealDisk), config.host_id);
    // A store ID that is derived from a seed does not encode a feature level.
    let log = SharedLogConfig {
        seed: Some(host.0),
        segment_bytes: config.journal_segment_bytes,
        journal_bytes_max: config.journal_bytes_max,
        ..SharedLogConfig::new(&config.data_dir, host)
    };
    let mut opened = SharedLog::open(disk, log).unwrap();
    assert_eq!(longboat_logdb::created_level(opened.store), 4);
    opened.log.close().unwrap();
}
