//! Opens a host in one call.

use super::creation;
use crate::RangeStore;
use longboat::{ConfigError, ConfigFile, GroupConfig, HostId, NodeHost, OpenError};
use longboat_cluster::blocking::block_on;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

/// The ID of every development host. A data directory records its host's ID, so no other host's directory is opened.
const DEV_HOST: HostId = HostId(9999);
/// How long a development host waits for the leaders of its stored ranges.
const ELECTION_WAIT: Duration = Duration::from_secs(30);

impl RangeStore {
    /// Opens a host with this store and the settings of `file`. Call this inside [`longboat::serve`].
    ///
    /// The host has the key spaces of this store, and a [`Kv`](crate::Kv) for each other name in the file's
    /// `ranges.plain_key_spaces`. It creates the missing key spaces in the background, once the cluster is founded and
    /// has a host for each replica. A key space gets three replicas, unless the cluster's policy sets another number.
    /// On a host that has no peers and listens on loopback, a key space gets one replica.
    ///
    /// A `[group]` table in the file replaces the settings of [`group_config`](Self::group_config).
    ///
    /// # Errors
    /// See [`NodeHostBuilder::open`](longboat::NodeHostBuilder::open). Also fails if the data directory has replicas of
    /// a key space that this host is not configured with.
    pub fn open(mut self, mut file: ConfigFile) -> Result<NodeHost, OpenError> {
        let default = GroupConfig::default();
        if file.group != default {
            // The store compacts logs by their size, so these two settings keep the store's values unless the file sets
            // different values.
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
        file.options.ranges.key_spaces.extend(self.wanted().map(|space| space.name));
        NodeHost::builder(file.host).options(file.options).extension(self).open()
    }

    /// Opens a cluster of one host, for development and tests. Its key spaces are ready when the call returns.
    ///
    /// The host has the ID 9999, and listens only on loopback. It keeps its data in `data_dir` between runs, and
    /// reserves about 200 MB there. It has an admin socket for the `longboat` command. Dropping the host closes it.
    ///
    /// # Errors
    /// See [`open`](Self::open). Also fails if `data_dir` belongs to a host with another ID.
    pub fn open_dev(self, data_dir: impl Into<PathBuf>) -> Result<NodeHost, OpenError> {
        self.open_alone(data_dir.into(), None)
    }

    /// Like [`open_dev`](Self::open_dev), with an endpoint for external clients and `longboat kv`. The endpoint has no
    /// TLS, so every user of the machine can read and change the data.
    ///
    /// # Errors
    /// See [`open_dev`](Self::open_dev). Also fails if `endpoint` is not a loopback address, or is in use.
    pub fn open_dev_at(self, data_dir: impl Into<PathBuf>, endpoint: SocketAddr) -> Result<NodeHost, OpenError> {
        if !endpoint.ip().to_canonical().is_loopback() {
            let limit = "must be on loopback, because it has no TLS; use a configuration file instead".to_owned();
            return Err(ConfigError { field: "the endpoint", value: endpoint.to_string(), limit }.into());
        }
        self.open_alone(data_dir.into(), Some(endpoint))
    }

    fn open_alone(self, data_dir: PathBuf, endpoint: Option<SocketAddr>) -> Result<NodeHost, OpenError> {
        let mut file = ConfigFile::default();
        (file.host.host_id, file.host.data_dir) = (DEV_HOST, data_dir);
        (file.options.endpoint.listen_address, file.options.endpoint.insecure) = (endpoint, endpoint.is_some());
        file.options.admin.enabled = true;
        let wanted = Vec::from_iter(self.wanted());
        let host = self.open(file)?;
        block_on(creation::found_with(&host.cluster(), &wanted)).map_err(OpenError::Extension)?;
        // A range that finds no leader must not keep the host from opening, because repairing the range needs a running
        // host.
        let _ = host.wait_ready(ELECTION_WAIT);
        Ok(host)
    }
}
