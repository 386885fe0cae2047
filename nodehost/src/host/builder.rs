//! The builder that collects a host's settings, listeners, factories and extensions, and opens the host.

use super::extension::{Extension, ExtensionParts};
use super::network::NetworkParts;
use super::storage::Storage;
use super::{NodeHost, OpenError};
use crate::{Factory, FileSystem, HostOptions, Listeners, LogBackend, NodeHostConfig, TlsOptions};
use longboat_cluster::timing::Timing;
use longboat_engine::PeerFile;
use longboat_engine::config::LeasePolicy;
use longboat_logdb::CustomBackend;
use longboat_raft::{GroupId, LEASE_NANOS_MAX};
use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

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
    storage: Storage,
    factories: Vec<Factory>,
    extensions: Vec<Arc<dyn Extension>>,
    leases: Option<LeasePolicy>,
    timing: Timing,
    waives_catalog: bool,
    pub(super) network: NetworkParts,
}

impl NodeHost {
    /// Returns a builder for a host with default options and no listeners.
    pub fn builder(config: NodeHostConfig) -> NodeHostBuilder {
        NodeHostBuilder {
            config,
            options: HostOptions::default(),
            listeners: Listeners::default(),
            storage: Storage::default(),
            factories: Vec::new(),
            extensions: Vec::new(),
            leases: None,
            timing: Timing::DEFAULT,
            waives_catalog: false,
            network: NetworkParts::default(),
        }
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

    /// Sets the timeouts and delays of the cluster layer, for Longboat's own tests. Not part of the public API.
    #[doc(hidden)]
    pub fn timing(self, timing: Timing) -> Self {
        Self { timing, ..self }
    }

    /// Makes the host create groups as release 0.1.4 did, until the host knows of a catalog. For Longboat's own tests.
    /// Not part of the public API.
    #[doc(hidden)]
    pub fn waive_catalog(self) -> Self {
        Self { waives_catalog: true, ..self }
    }

    /// Registers a state machine factory. [`open`](Self::open) then restarts the replicas that it manages.
    pub fn factory(mut self, factory: Factory) -> Self {
        self.factories.push(factory);
        self
    }

    /// Adds a layer that brings its own factories and services, such as the `RangeStore` of `longboat-ranges`.
    /// The extension replaces any earlier extension of the same type.
    pub fn extension<E: Extension>(mut self, extension: E) -> Self {
        self.extensions.retain(|earlier| !(&**earlier as &dyn Any).is::<E>());
        self.extensions.push(Arc::new(extension));
        self
    }

    /// Enables leader leases in the groups for which `covers` is true. After a quorum has confirmed a read, the leader
    /// serves linearizable reads on its own for seven eighths of `duration`. Pass the same arguments on all hosts.
    /// Range: 1 ms to 2 s; 500 ms is typical.
    ///
    /// Lease reads rely on the hosts' clocks. The clock rates must differ by less than an eighth, and no clock may
    /// stop, as the clock of a paused virtual machine can. After a failure, a new leader waits for `duration` before it
    /// serves any request.
    ///
    /// `covers` is called when a replica starts, and must not block. In a cluster that is being upgraded, leases begin
    /// only once the upgrade is finalized.
    ///
    /// A read on a follower still asks the leader. A leader transfer does not wait for `duration`. The catalog group
    /// never uses leases. You can safely add or remove the setting in an existing cluster.
    pub fn read_leases(self, duration: Duration, covers: impl Fn(GroupId) -> bool + Send + Sync + 'static) -> Self {
        let nanos = longboat_engine::calls::nanos(duration);
        Self { leases: Some(LeasePolicy { nanos, covers: Arc::new(covers) }), ..self }
    }

    /// Keeps the data and journal directories on `file_system`. Always open the host with the same file system.
    ///
    /// RocksDB does not use `file_system`, and creates `kv` in the data directory on the operating system's file system
    /// unless a [`log_backend`](Self::log_backend) is set. Paths outside the two directories, such as those of exports,
    /// backups and TLS files, also bypass `file_system`.
    ///
    /// The journal overwrites files in place, so a layer that encrypts or compresses blocks must replace each block
    /// atomically. If a write or a sync of the journal fails, the host stops serving until it is reopened.
    /// `OsFileSystem` is a base for wrappers. Unlike the default file system, `OsFileSystem` does not use direct I/O.
    ///
    /// `nodehost/tests/hosts/own_storage/memory_fs.rs` in the repository is a complete file system in memory that
    /// simulates a power loss.
    pub fn file_system(mut self, file_system: Arc<dyn FileSystem>) -> Self {
        self.storage.file_system = Some(file_system);
        self
    }

    /// Keeps the log store's checkpoints in `backend` instead of RocksDB. The journal stays on the file system.
    ///
    /// A new host needs an empty back end. Each later open needs a back end with the data that the host has stored.
    /// Otherwise `open` fails with [`StoreError::StorageMismatch`](crate::StoreError::StorageMismatch). The back end's
    /// own files belong outside the data directory, or in its subdirectory `backend`.
    ///
    /// Journal files in which much of the data is still needed stay on the file system, and the back end stores
    /// references to them instead of copies of their entries.
    ///
    /// # Examples
    ///
    /// This back end keeps nothing across processes, so it suits only tests.
    /// `nodehost/tests/hosts/own_storage/image_backend.rs` in the repository adds a durable `flush`.
    ///
    /// ```
    /// use longboat::{HostId, LogBackend, NodeHost, NodeHostConfig};
    /// use std::collections::BTreeMap;
    /// use std::sync::{Arc, Mutex};
    /// use std::{io, time::Duration};
    ///
    /// #[derive(Default)]
    /// struct Volatile(Mutex<BTreeMap<Vec<u8>, Vec<u8>>>);
    ///
    /// impl LogBackend for Volatile {
    ///     fn write(&self, batch: &[(&[u8], Option<&[u8]>)]) -> io::Result<()> {
    ///         let mut rows = self.0.lock().expect("not poisoned");
    ///         for &(key, value) in batch {
    ///             match value {
    ///                 Some(value) => rows.insert(key.to_vec(), value.to_vec()),
    ///                 None => rows.remove(key),
    ///             };
    ///         }
    ///         Ok(())
    ///     }
    ///
    ///     fn flush(&self) -> io::Result<()> {
    ///         Ok(())
    ///     }
    ///
    ///     fn floor(&self, key: &[u8]) -> io::Result<Option<(Vec<u8>, Vec<u8>)>> {
    ///         let rows = self.0.lock().expect("not poisoned");
    ///         Ok(rows.range(..=key.to_vec()).next_back().map(|(key, value)| (key.clone(), value.clone())))
    ///     }
    ///
    ///     fn scan(&self, from: &[u8], visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> io::Result<()> {
    ///         self.0.lock().expect("not poisoned").range(from.to_vec()..).all(|(key, value)| visit(key, value));
    ///         Ok(())
    ///     }
    /// }
    ///
    /// fn main() -> Result<(), Box<dyn std::error::Error>> {
    ///     let directory = tempfile::tempdir()?;
    ///     let config = NodeHostConfig { data_dir: directory.path().to_owned(), host_id: HostId(1), ..Default::default() };
    ///     let host = NodeHost::builder(config).log_backend(Arc::new(Volatile::default())).open()?;
    ///     Ok(host.close(Duration::from_secs(30))?)
    /// }
    /// ```
    pub fn log_backend(mut self, backend: Arc<dyn LogBackend>) -> Self {
        self.storage.backend = Some(CustomBackend(backend));
        self
    }

    /// Opens the host like [`NodeHost::open`].
    ///
    /// # Errors
    /// See [`NodeHost::open`]. Also fails if an option or a TLS file is invalid, or the metrics address cannot be
    /// bound.
    pub fn open(mut self) -> Result<NodeHost, OpenError> {
        self.config.validate()?;
        let (mut starts, mut last_steps) = (Vec::new(), Vec::new());
        for extension in &self.extensions {
            let ExtensionParts { factories, start, opened } = extension.prepare(&self.config, &mut self.options)?;
            self.factories.extend(factories);
            starts.push(start);
            last_steps.push(opened);
        }
        self.options.validate()?;
        if self.network.transport.is_none() {
            self.config.check_exposure(&self.options)?;
        }
        if let Some(policy) = &self.leases {
            crate::config::within(
                "the duration of read_leases in ms",
                policy.nanos.div_ceil(1_000_000),
                1,
                LEASE_NANOS_MAX / 1_000_000,
            )?;
        }
        let (dir, admin) = (self.config.data_dir.clone(), self.options.admin.clone());
        let (file, zone) = (PeerFile::new(self.storage.disk(&self.config), &dir), self.options.discovery.zone.clone());
        let metrics = super::metrics::bind(&self.options.metrics)?;
        let endpoint = super::admin::bind(&self.options.endpoint)?;
        let endpoint_options = self.options.endpoint.clone();
        let settings = crate::ops::diagnostics::settings(&self.config, &self.options);
        crate::config::memory_limit::watch_heap();
        let backlog_bytes_max = self.options.streams.backlog_bytes_max;
        let host = NodeHost::assemble(
            self.config,
            self.options,
            self.listeners,
            &self.storage,
            self.network,
            &self.factories,
            self.timing,
        )?;
        if self.waives_catalog {
            host.inner.shared.waive_catalog();
        }
        if let Some(policy) = self.leases {
            host.inner.shared.leases.get_or_init(|| policy);
        }
        if backlog_bytes_max > 0 {
            longboat_cluster::stream::limit_backlogs(&host.inner.node, backlog_bytes_max);
        }
        starts.into_iter().try_for_each(|start| start(&host.cluster())).map_err(OpenError::Extension)?;
        let host = host
            .with_diagnostics(settings)
            .with_metrics(metrics)?
            .with_planner(file, zone)?
            .with_external_clients(endpoint.as_ref(), endpoint_options)?
            .with_admin(&dir, admin, endpoint)?
            .with_resumed();
        last_steps.into_iter().for_each(|opened| opened(&host.cluster()));
        Ok(host)
    }
}
