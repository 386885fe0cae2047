//! Opens a host in one call.

use crate::RangeStore;
use longboat::{ConfigFile, GroupConfig, HostId, NodeHost, OpenError};
use std::path::PathBuf;

impl RangeStore {
    /// Opens a host with this store and the settings of `file`. Call this inside [`longboat::serve`].
    ///
    /// The host has the key spaces of this store, and a [`Kv`](crate::Kv) for each other name in the file's
    /// `ranges.key_spaces`. It creates the missing key spaces in the background, once the cluster is founded and has a
    /// host for each replica. A key space gets three replicas, unless the cluster's policy has another number. A lone
    /// host on loopback founds its own cluster, and creates one replica before the call returns.
    ///
    /// A `[group]` table in the file replaces the settings of [`group_config`](Self::group_config).
    ///
    /// # Errors
    /// See [`NodeHostBuilder::open`](longboat::NodeHostBuilder::open).
    pub fn open(mut self, mut file: ConfigFile) -> Result<NodeHost, OpenError> {
        let default = GroupConfig::default();
        if file.group != default {
            // The store compacts logs by their size, so these two settings keep its values unless the file has others.
            let chosen = |get: fn(&GroupConfig) -> u64, own: &GroupConfig| match get(&file.group) {
                value if value == get(&default) => get(own),
                value => value,
            };
            self = self.group_config(|own| {
                let snapshot_entries = chosen(|config| config.snapshot_entries, own);
                let compaction_overhead = chosen(|config| config.compaction_overhead, own);
                *own = GroupConfig { snapshot_entries, compaction_overhead, ..file.group.clone() };
            });
        }
        file.options.ranges.key_spaces.extend(self.space_names());
        NodeHost::builder(file.host).options(file.options).extension(self).open()
    }

    /// Opens a cluster of one host, for development and tests. Its key spaces are ready when the call returns.
    ///
    /// The host keeps its data in `data_dir` between runs, and listens only on loopback. It has an admin socket for the
    /// `longboat` command, and no endpoint. Dropping the host closes it.
    ///
    /// # Errors
    /// See [`NodeHostBuilder::open`](longboat::NodeHostBuilder::open).
    pub fn open_dev(self, data_dir: impl Into<PathBuf>) -> Result<NodeHost, OpenError> {
        let mut file = ConfigFile::default();
        (file.host.host_id, file.host.data_dir) = (HostId(1), data_dir.into());
        file.options.admin.enabled = true;
        self.open(file)
    }
}
