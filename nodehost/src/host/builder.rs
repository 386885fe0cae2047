//! Collects what a host is opened with.

use super::{NodeHost, OpenError};
use crate::{HostOptions, Listeners, NodeHostConfig, TlsOptions};

/// Opens a host with options or listeners. Created by [`NodeHost::builder`].
///
/// # Examples
/// ```
/// # use longboat::*;
/// # let directory = tempfile::tempdir()?;
/// # let data_dir = directory.path().to_owned();
/// let config = NodeHostConfig { data_dir, host_id: HostId(1), ..Default::default() };
/// let mut options = HostOptions::default();
/// options.rocksdb.block_cache_bytes = 64 << 20;
/// let host = NodeHost::builder(config).options(options).open()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "call `open` to open the host"]
pub struct NodeHostBuilder {
    config: NodeHostConfig,
    options: HostOptions,
    listeners: Listeners,
}

impl NodeHost {
    /// Returns a builder for a host with default options and no listeners.
    pub fn builder(config: NodeHostConfig) -> NodeHostBuilder {
        NodeHostBuilder { config, options: HostOptions::default(), listeners: Listeners::default() }
    }
}

impl NodeHostBuilder {
    /// Replaces all options.
    pub fn options(self, options: HostOptions) -> Self {
        Self { options, ..self }
    }

    /// Sets [`HostOptions::tls`]. Call this after [`options`](Self::options).
    pub fn tls(mut self, tls: TlsOptions) -> Self {
        self.options.tls = Some(tls);
        self
    }

    /// Reports events to `listeners`.
    pub fn listeners(self, listeners: Listeners) -> Self {
        Self { listeners, ..self }
    }

    /// Opens the host like [`NodeHost::open`].
    ///
    /// # Errors
    /// See [`NodeHost::open`]. Also fails if an option or a TLS file is invalid, or the metrics address cannot be bound.
    pub fn open(self) -> Result<NodeHost, OpenError> {
        self.config.validate()?;
        self.options.validate()?;
        let (dir, admin) = (self.config.data_dir.clone(), self.options.admin.clone());
        let metrics = super::metrics::bind(&self.options.metrics)?;
        NodeHost::assemble(self.config, self.options, self.listeners)?.with_metrics(metrics)?.with_admin(&dir, admin)
    }
}
