//! The file system and log back end that a host is opened with.

use crate::NodeHostConfig;
use longboat_io::file_system::{FileSystem, Mount};
use longboat_io::{RealDisk, SharedDisk};
use longboat_logdb::{CustomBackend, SharedLogConfig};
use std::sync::Arc;

/// The application's replacements for the operating system's file system and for RocksDB.
#[derive(Clone, Default)]
pub(super) struct Storage {
    pub(super) file_system: Option<Arc<dyn FileSystem>>,
    pub(super) backend: Option<CustomBackend>,
}

impl Storage {
    pub(super) fn disk(&self, config: &NodeHostConfig) -> SharedDisk {
        let Some(custom) = &self.file_system else { return Arc::new(RealDisk) };
        let roots = std::iter::once(&config.data_dir).chain(&config.journal_dir).cloned().collect();
        Arc::new(Mount::new(Arc::clone(custom), roots))
    }

    pub(super) fn log_config(&self, config: &NodeHostConfig) -> SharedLogConfig {
        SharedLogConfig {
            backend: self.backend.clone(),
            custom_file_system: self.file_system.is_some(),
            ..config.log()
        }
    }
}

impl std::fmt::Debug for Storage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (file_system, backend) = (self.file_system.is_some(), self.backend.is_some());
        f.debug_struct("Storage").field("file_system", &file_system).field("backend", &backend).finish()
    }
}

impl NodeHostConfig {
    /// Returns the log store's configuration.
    pub(crate) fn log(&self) -> SharedLogConfig {
        SharedLogConfig {
            journal_dir: self.journal_dir.clone(),
            segment_bytes: self.journal_segment_bytes,
            journal_bytes_max: self.journal_bytes_max,
            ballast_bytes: if self.disk_reserve_bytes == 0 { 0 } else { self.journal_segment_bytes / 4 },
            ..SharedLogConfig::new(&self.data_dir, self.host_id)
        }
    }
}
