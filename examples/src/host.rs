//! A host of the key-value server: one `NodeHost`, with replicas of any of the groups, that serves all keys.

mod admin;
mod agreement;
mod catalog;
mod changes;
mod claims;
mod cluster;
mod epochs;
mod layout;
mod lives;
mod machines;
mod reconcile;
mod requests;
mod reshard;
mod startup;
mod upkeep;
mod watcher;

use crate::kv::{Answer, Command, Output, Query};
use crate::server::admin::{Admin, Answering};
use crate::server::{Failure, Results, Shards};
use crate::slot_map::{NO_GROUP, SlotMap, is_map};
use cluster::Cluster;
use epochs::Epochs;
pub use layout::Layout;
use lives::Lives;
use longboat::{ConfigFile, GroupConfig, GroupId, GroupInfo, HostId, Listeners, NodeHost, NodeHostConfig, StartError};
use machines::Machines;
use requests::{propose, read};
use startup::{Doubt, Gate, Startup};
use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::fmt::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use watcher::Watcher;

/// The time that requests in progress get when a host is dropped.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);
/// The deployment ID, which keeps out other applications that use the same ports.
const DEPLOYMENT: u64 = 0x6b76;

const NO_OWNER: &str = "no group has this slot; restore its group, or give up its keys with LONGBOAT RECREATE";

/// A host's settings. All but `host_id` and `data` are the same on every host.
#[derive(Clone, Debug)]
pub struct Settings {
    /// This host.
    pub host_id: u64,
    /// The raft addresses of all hosts, this one included.
    pub peers: BTreeMap<u64, SocketAddr>,
    /// The hosts that bootstrap every group, or all hosts if empty. Others must be told to join. A host that lost its
    /// directory must not list itself: see [`longboat::ReplicaStart::Bootstrap`].
    pub members: BTreeSet<u64>,
    /// The number of groups. The data directory records it, and refuses another.
    pub groups: u16,
    /// The data directory.
    pub data: PathBuf,
    /// See [`GroupConfig::snapshot_entries`].
    pub snapshot_entries: u64,
    /// See [`GroupConfig::compaction_overhead`].
    pub compaction_overhead: u64,
    /// See [`GroupConfig::election_timeout_ms`].
    pub election_timeout_ms: u64,
}

impl Settings {
    /// The configuration file that these settings stand for.
    ///
    /// # Errors
    /// Fails if `peers` lacks this host.
    pub fn config(&self) -> Result<ConfigFile, String> {
        let own = self
            .peers
            .get(&self.host_id)
            .ok_or_else(|| format!("peers contains no host {}; add this host's address", self.host_id))?;
        let others = self.peers.iter().filter(|(id, _)| **id != self.host_id);
        let mut file = ConfigFile::default();
        file.host = NodeHostConfig {
            data_dir: self.data.clone(),
            host_id: HostId(self.host_id),
            deployment_id: DEPLOYMENT,
            listen_address: *own,
            peers: others.map(|(id, address)| (HostId(*id), *address)).collect(),
            ..NodeHostConfig::default()
        };
        file.group = GroupConfig {
            election_timeout_ms: self.election_timeout_ms,
            heartbeat_interval_ms: (self.election_timeout_ms / 10).max(1),
            snapshot_entries: self.snapshot_entries,
            compaction_overhead: self.compaction_overhead,
            ..GroupConfig::default()
        };
        Ok(file)
    }
}

/// A running host. Dropping it closes it.
pub struct KvHost {
    host: NodeHost,
    host_id: HostId,
    has_seeds: bool,
    /// The file from which `LONGBOAT TLS RELOAD` takes the TLS settings.
    config_path: Option<PathBuf>,
    layout: Layout,
    machines: Arc<Machines>,
    cluster: Arc<Cluster>,
    gate: Arc<Gate>,
    watcher: Watcher,
    /// Caches `HostInfo::upgrade_finalized`, which never reverts.
    upgraded: AtomicBool,
}

impl std::fmt::Debug for KvHost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KvHost").field("host", &self.host).field("layout", &self.layout).finish_non_exhaustive()
    }
}

impl Drop for KvHost {
    fn drop(&mut self) {
        self.cluster.stop();
        // The threads of splits and merges may still have handles.
        if let Err(error) = self.host.close(DROP_TIMEOUT) {
            tracing::warn!(%error, "cannot close the host");
        }
        self.machines.release();
    }
}

impl KvHost {
    /// Opens the host and restarts its replicas, except quarantined ones. A new host bootstraps the initial groups and
    /// serves keys once other hosts have confirmed its settings: see [`KvHost::wait_until_serving`].
    ///
    /// # Errors
    /// Fails if a setting is invalid, or the directory or address cannot be used.
    pub fn open(settings: &Settings) -> Result<Self, Box<dyn Error>> {
        let layout = Layout { groups: settings.groups, members: settings.members.clone(), ..Layout::default() };
        Self::open_with(settings.config()?, layout, Listeners::default())
    }

    /// Like [`KvHost::open`], from a configuration file and with event listeners. The first start of a
    /// [joining](Layout::join) host blocks until it has reached the cluster.
    ///
    /// # Errors
    /// As [`KvHost::open`].
    pub fn open_with(file: ConfigFile, mut layout: Layout, listeners: Listeners) -> Result<Self, Box<dyn Error>> {
        let record = layout.prepare(&file)?;
        let machines = Arc::new(Machines::new(&file));
        if record.has_layout {
            machines.choose(layout.on_disk);
        }
        let snapshots = layout::snapshot_kinds(&file);
        let builder = NodeHost::builder(file.host.clone()).options(file.options.clone()).listeners(listeners);
        let statement = (record.has_layout || !layout.join).then(|| Machines::stating(&layout.statement()));
        let factories = machines.factories().into_iter().chain(statement);
        let host = factories.fold(builder, |builder, factory| builder.factory(factory)).open()?;
        if !record.has_layout && layout.join {
            layout.learn(&host)?;
        }
        layout.check_storage(&file, &host, record, &snapshots)?;
        machines.choose(layout.on_disk);
        for (group, error) in host.resume_managed() {
            match error {
                // Other groups are unaffected.
                StartError::Corrupt { .. } | StartError::CorruptUnknown { .. } => {
                    tracing::error!(%group, %error, "skipping a corrupt replica; replace it under a new ID");
                }
                StartError::Removed { .. } | StartError::AlreadyStarted(_) | StartError::BeingRemoved(_) => {}
                error => return Err(error.into()),
            }
        }
        let is_restored = !Epochs::local(&host, file.host.host_id)?.is_empty();
        let lives = Lives::load(&file.host.data_dir, host.info().timeline.id, is_restored)?;
        let cluster = Arc::new(Cluster::new(host.clone(), &layout, lives)?);
        let gate = Startup::new(&cluster, &machines, &layout, &file, record)?.run()?;
        let watcher = Watcher::start(&cluster, &gate, file.options.discovery.gossip && !layout.join)?;
        upkeep::start(&cluster, &machines, &gate, &layout, &file)?;
        let (host_id, has_seeds) = (file.host.host_id, !file.options.discovery.seeds.is_empty());
        let upgraded = AtomicBool::new(false);
        Ok(Self { host, host_id, has_seeds, config_path: None, layout, machines, cluster, gate, watcher, upgraded })
    }

    /// Blocks until the host serves keys. A new or restored host first needs other hosts, and answers `TRYAGAIN`.
    ///
    /// # Errors
    /// Fails if the settings are not those of the cluster. The host then never serves keys.
    pub fn wait_until_serving(&self) -> Result<(), String> {
        self.gate.wait()
    }

    /// The results of a batch, if the host does not serve the group's keys.
    fn refusal<T: Send + 'static>(&self, group: GroupId, count: usize) -> Option<Results<T>> {
        let failure = match self.gate.check() {
            Ok(()) if group == NO_GROUP => Failure::Transient(NO_OWNER.to_owned()),
            Ok(()) => return None,
            Err(Doubt::Wait(reason)) => Failure::Transient(reason),
            Err(Doubt::Refuse(error)) => Failure::Final(format!("ERR {error}")),
        };
        Some(Box::pin(std::future::ready((0..count).map(|_| Err(failure.clone())).collect())))
    }

    /// Sends a batch once it is known that the group is in an incarnation that may serve. `send` gets the time that is
    /// left.
    fn after_check<T: Send + 'static>(
        &self,
        group: GroupId,
        count: usize,
        timeout: Duration,
        send: impl FnOnce(Arc<Cluster>, Duration) -> Results<T> + Send + 'static,
    ) -> Results<T> {
        let (cluster, begun) = (Arc::clone(&self.cluster), Instant::now());
        Box::pin(async move {
            let checked = cluster.check_life(group).await;
            // A short attempt would make unknown outcomes likely.
            let left = timeout.checked_sub(begun.elapsed()).filter(|left| *left > timeout / 2);
            match checked.and_then(|()| left.ok_or_else(|| Failure::Transient(format!("group {group} is slow")))) {
                Ok(left) => send(cluster, left).await,
                Err(failure) => (0..count).map(|_| Err(failure.clone())).collect(),
            }
        })
    }

    /// Returns the number of groups that the cluster began with.
    pub fn initial_groups(&self) -> u16 {
        self.layout.groups
    }

    /// Makes `LONGBOAT TLS RELOAD` apply the `[tls]` table of this file. Without one it only reloads the certificates.
    #[must_use]
    pub fn reloading_from(mut self, config_path: Option<PathBuf>) -> Self {
        self.config_path = config_path;
        self
    }

    /// Shuts the host down cleanly. Killing it instead also loses no acknowledged write.
    ///
    /// # Errors
    /// Fails if in-flight work does not finish in time.
    pub fn close(&self, deadline: Duration) -> Result<(), Box<dyn Error>> {
        self.cluster.stop();
        Ok(self.host.close(deadline)?)
    }

    fn write_totals(&self, infos: &[GroupInfo], out: &mut String) -> std::fmt::Result {
        let info = self.host.info();
        let sum = |figure: fn(&GroupInfo) -> u64| infos.iter().map(figure).sum::<u64>();
        write!(
            out,
            "# Longboat\r\nhost_id:{}\r\ngroups:{}\r\ngroups_led:{}\r\n",
            info.host, info.groups, info.leaders
        )?;
        write!(out, "applied_index:{}\r\n", sum(|i| i.applied.0))?;
        write!(out, "snapshots_saved:{}\r\n", sum(|i| i.snapshots_saved))?;
        write!(out, "snapshots_installed:{}\r\n", sum(|i| i.snapshots_installed))?;
        write!(out, "entries_truncated:{}\r\n", sum(|i| i.entries_truncated))?;
        write!(out, "log_bytes:{}\r\njournal_segments:{}\r\n", info.log.log_bytes, info.log.segments)?;
        write!(out, "journal_bytes_written:{}\r\nlog_syncs:{}\r\n", info.log.journal_bytes_written, info.log.syncs)?;
        write!(out, "log_entries:{}\r\nframes_refused:{}\r\n\r\n", info.log.entries, info.transport.closed_bad)
    }

    fn write_groups(infos: &[GroupInfo], out: &mut String) -> std::fmt::Result {
        out.push_str("# Groups\r\n");
        for i in infos {
            let leader = i.leader.map_or(0, |replica| replica.0);
            write!(
                out,
                "group{}:leader={leader},term={},commit={},applied={},first={},last={},snapshot={}\r\n",
                i.group, i.term, i.commit, i.applied, i.first_index, i.last_index, i.snapshot_index
            )?;
        }
        out.push_str("\r\n");
        Ok(())
    }
}

impl Shards for KvHost {
    fn slot_map(&self) -> Arc<SlotMap> {
        self.cluster.slot_map()
    }

    fn refresh_slot_map(&self) {
        self.watcher.wake();
    }

    fn propose(&self, group: GroupId, commands: &[Command], timeout: Duration) -> Results<Output> {
        if let Some(refusal) = self.refusal(group, commands.len()) {
            return refusal;
        }
        if self.cluster.is_admitted(group, Instant::now()) {
            return propose(Arc::clone(&self.cluster), group, commands, timeout);
        }
        let commands = commands.to_vec();
        self.after_check(group, commands.len(), timeout, move |cluster, left| propose(cluster, group, &commands, left))
    }

    fn read(&self, group: GroupId, queries: &[Query], timeout: Duration) -> Results<Answer> {
        if let Some(refusal) = self.refusal(group, queries.len()) {
            return refusal;
        }
        let queries = queries.to_vec();
        // A count of all keys succeeds only if every group confirms its range, so the groups check each other.
        if matches!(queries[..], [Query::CountIn(_)]) || self.cluster.is_admitted(group, Instant::now()) {
            return read(Arc::clone(&self.cluster), group, queries, timeout);
        }
        self.after_check(group, queries.len(), timeout, move |cluster, left| read(cluster, group, queries, left))
    }

    fn is_upgraded(&self) -> bool {
        if !self.upgraded.load(Ordering::Relaxed) {
            let upgraded = match self.layout.members.len() {
                _ if self.host.info().upgrade_finalized => true,
                // A host that joined may not know the hosts of release 0.1.0, which do not gossip.
                0 => false,
                // It may have yet to meet its seeds.
                _ if self.has_seeds && self.gate.check().is_err() => false,
                // A single host has no rolling upgrade to wait for.
                1 if self.host.hosts().len() == 1 => self.host.finalize_upgrade().is_ok(),
                _ => self.host.require_finalized().is_ok(),
            };
            self.upgraded.fetch_or(upgraded, Ordering::Relaxed);
        }
        self.upgraded.load(Ordering::Relaxed)
    }

    fn admin(&self, admin: Admin, timeout: Duration) -> Answering {
        self.admin(admin, timeout)
    }

    fn info(&self, section: Option<&str>, out: &mut String) {
        let has_keys = self.host.replicas().into_iter().filter(|info| info.machine.is_some() && !is_map(info.group));
        let infos: Vec<_> = has_keys.filter_map(|info| Some(self.host.replica(info.group).ok()?.info())).collect();
        let wanted = |name| section.is_none_or(|section| matches!(section, "all" | "everything") || section == name);
        let mut written = Ok(());
        if wanted("longboat") {
            written = self.write_totals(&infos, out);
        }
        if wanted("groups") {
            written = written.and(Self::write_groups(&infos, out));
        }
        written.expect("writing to a string can't fail");
    }
}
